"""`lastgood log --follow` prints every new version once and in order."""

from __future__ import annotations

import json
import signal
from contextlib import contextmanager
from functools import partial

import pytest

import lastgood.sync
from tests.system.users import User

pytestmark = pytest.mark.cluster


@contextmanager
def following(user, *words):
    """Yields a function that returns the next entries."""
    accept_ctrl_c = partial(signal.signal, signal.SIGINT, signal.SIG_DFL)  # A test run in the background ignores it.
    with user.start("log", *words, "--follow", "--json", preexec_fn=accept_ctrl_c) as process:
        try:
            yield lambda count: [json.loads(process.stdout.readline()) for _ in range(count)]
            process.send_signal(signal.SIGINT)
            assert (process.stdout.read(), process.wait()) == (b"", 0)
        finally:
            process.kill()


def values_of(entries):
    return [entry["value"] for entry in entries]


def test_follow_prints_each_save_and_rollback(running, tmp_path):
    user = User(running, tmp_path)
    with lastgood.sync.connect(running.endpoints) as store:
        for gold in (1, 2, 3):
            store.put("room", {"gold": gold, "turn": 0})
        store.space("room").snapshot("good")
        with following(user, "room", "gold", "--limit", "2") as field, following(user, "room", "--limit", "1") as state:
            assert (values_of(field(2)), values_of(state(1))) == ([2, 3], [{"gold": 3, "turn": 0}])
            for turn in range(1, 201):
                store.put("room", {"gold": 3 + turn // 2, "turn": turn})
            store.space("room").rollback("good")
            assert values_of(field(101)) == [*range(4, 104), 3]
            entries = state(201)
            logged = [json.loads(line) for line in user.run("log", "room", "--json", "--limit", 201).splitlines()]
            assert entries == logged[::-1]


def test_follow_prints_the_last_saves_of_a_deleted_space_and_continues_with_its_successor(running, tmp_path):
    with lastgood.sync.connect(running.endpoints) as store:
        store.put("hall", {"gold": 0})
        with following(User(running, tmp_path), "hall", "gold", "--limit", "1") as field:
            assert values_of(field(1)) == [0]
            for gold in range(1, 41, 4):
                store.put("hall", {"gold": gold})
                store.put("hall", {"gold": gold + 1})
                store.delete("hall")
                store.put("hall", {"gold": gold + 2})
                assert values_of(field(3)) == [gold, gold + 1, gold + 2]


def test_follow_refuses_a_missing_space_and_a_moment(running, tmp_path):
    user = User(running, tmp_path)
    assert "there is no space" in user.run("log", "missing", "--follow", code=1)
    assert "cannot be combined" in user.run("log", "missing@good", "--follow", code=2)
