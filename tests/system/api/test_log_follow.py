"""`lastgood log --follow` prints every new version once and in order."""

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
    """Yields a function that returns the next entries. It also has the `process`."""
    accept_ctrl_c = partial(signal.signal, signal.SIGINT, signal.SIG_DFL)  # A test run in the background ignores it.
    with user.start("log", *words, "--follow", "--json", preexec_fn=accept_ctrl_c) as process:

        def next_entries(count):
            return [json.loads(process.stdout.readline()) for _ in range(count)]

        next_entries.process = process
        try:
            yield next_entries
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


def test_follow_repeats_nothing_after_an_earlier_space_is_restored(running, tmp_path):
    with lastgood.sync.connect(running.endpoints) as store:
        store.put("cave", {"gold": 1})
        store.put("cave", {"gold": 2})
        first_uid = store.space("cave").uid
        with following(User(running, tmp_path), "cave", "gold", "--limit", "1") as field:
            assert values_of(field(1)) == [2]
            store.delete("cave")
            store.put("cave", {"gold": 50})
            assert values_of(field(1)) == [50]
            store.delete("cave")
            store.restore_space("cave", uid=first_uid).change(lambda state: state.update(gold=3))
            assert values_of(field(1)) == [3]


@pytest.mark.slow
@pytest.mark.parametrize("ending", ["deleted", "replaced", "restored"])
def test_follow_prints_a_space_that_lived_between_two_polls(running, tmp_path, ending):
    name = f"tent-{ending}"
    with lastgood.sync.connect(running.endpoints) as store:
        store.put(name, {"gold": 0})
        first_uid = store.space(name).uid
        with following(User(running, tmp_path), name, "gold", "--limit", "1") as field:
            assert values_of(field(1)) == [0]
            field.process.send_signal(signal.SIGSTOP)
            for gold in (1, 2, 3):
                store.delete(name)
                store.put(name, {"gold": gold})
            if ending != "replaced":
                store.delete(name)
            if ending == "restored":
                store.restore_space(name, uid=first_uid)
            field.process.send_signal(signal.SIGCONT)
            assert values_of(field(3)) == [1, 2, 3]


def test_follow_refuses_a_missing_space_and_a_moment(running, tmp_path):
    user = User(running, tmp_path)
    assert "there is no space" in user.run("log", "missing", "--follow", code=1)
    assert "cannot be combined" in user.run("log", "missing@good", "--follow", code=2)
