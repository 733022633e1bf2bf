"""Runs every fuzz target on its stored inputs, and on reproducible mutations of them."""

import random
from struct import Struct

import pytest

from lastgood_server.chaos.fuzz.__main__ import CORPUS, corpus_of
from lastgood_server.chaos.fuzz.mutate import mutations
from lastgood_server.chaos.fuzz.targets import TARGETS

MUTATIONS = 400
SLOW = {"command-applied": 60, "journal-segment-sealed": 60, "config": 100, "cluster-file": 100}


@pytest.mark.parametrize("name", TARGETS)
def test_stored_inputs_do_not_crash_target(name):
    kept = corpus_of(name)
    assert kept, "a target has a corpus"
    for raw in kept:
        TARGETS[name](raw)


@pytest.mark.parametrize("name", TARGETS)
def test_mutated_inputs_do_not_crash_target(name):
    for raw in mutations(corpus_of(name), random.Random(20), SLOW.get(name, MUTATIONS)):
        TARGETS[name](raw)


def test_every_corpus_has_a_target():
    assert {path.name for path in CORPUS.iterdir()} == set(TARGETS)


def test_mutations_expose_decoder_that_trusts_length_field():

    def trusting(raw: bytes) -> None:
        if len(raw) >= 4 and raw[0] == 0:
            (count,) = Struct(">I").unpack_from(raw)
            for at in range(min(count, 100)):
                raw[4 + at]

    with pytest.raises(IndexError):
        for raw in mutations([bytes(8)], random.Random(20), 200):
            trusting(raw)
