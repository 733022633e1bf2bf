"""A peer that is slower than the usual patience is waited for longer, and a cut is noticed as fast as ever."""

from __future__ import annotations

import threading
import time

import pytest

from lastgood_server.cluster.consensus.seams import Base
from lastgood_server.cluster.transfer.bulk_client import TransferStopped
from lastgood_server.cluster.transfer.wire import Silent

SILENCE_MS = 50
ANSWER_S = 0.15  # three times as long: two connections are given up before the first answer
GIVE_UP_S = 30.0  # it takes two


def dialled(world, monkeypatch, ends):
    """How much silence is borne at each dial, when they end like that."""
    borne, ends = [], list(ends)

    def dial(*_, connect_ms, silence_ms, **__):
        assert connect_ms == SILENCE_MS
        borne.append(silence_ms)
        if len(borne) == len(ends):
            client.closed.set()
        raise ends[len(borne) - 1]

    monkeypatch.setattr("lastgood_server.cluster.transfer.bulk_client.dial", dial)
    client = (
        world.node().open().client([("", 0)], Base(1, 1, 0, 1, b""), settings=world.settings(silence_ms=SILENCE_MS))
    )
    with pytest.raises(TransferStopped):
        client.run()
    return [silence_ms // SILENCE_MS for silence_ms in borne]


def test_who_is_silent_and_can_be_reached_gets_twice_as_long(world, monkeypatch):
    assert dialled(world, monkeypatch, [Silent()] * 7) == [1, 2, 4, 8, 16, 16, 16]


def test_who_cannot_be_reached_was_cut_off(world, monkeypatch):
    cut = ConnectionRefusedError()
    assert dialled(world, monkeypatch, [Silent(), cut, Silent(), Silent(), cut, cut, cut]) == [1, 2, 1, 2, 4, 1, 1]


def test_a_sender_that_needs_longer_for_every_answer_is_not_asked_in_circles(world):
    source = world.source().fill(2)
    held = source.publish()
    find = held.pages.slots

    def slowly(page_size, digests):
        time.sleep(ANSWER_S)
        return find(page_size, digests)

    held.pages.slots = slowly
    server = world.serve(source)
    node = world.node().open()
    client = node.client([server.address], world.base_of(held), settings=world.settings(silence_ms=SILENCE_MS))
    given_up = threading.Timer(GIVE_UP_S, client.close)
    given_up.start()
    try:
        client.run()
    finally:
        given_up.cancel()
    assert node.image(held.manifest) == world.image_of(source)
    assert node.registry.rows()[0].done_bytes == 2 << 20
