"""Rollbacks of only what is bad, on one state machine, while others write: beside a twin that keeps every state."""

from __future__ import annotations

import asyncio
import copy
import random
from contextlib import contextmanager
from types import SimpleNamespace

import pytest

from lastgood import requests
from lastgood.answers import SpacesRolledBack
from lastgood.memento.anything import pack_anything, unpack_anything
from lastgood.memento.placing import place, read_placed
from lastgood_server.cluster.answer import Answer, ProblemError
from lastgood_server.cluster.sandbox import last_good as mending
from lastgood_server.cluster.sandbox.process import StateRefusal
from lastgood_server.cluster.service import conditions
from lastgood_server.cluster.service.rollback import selective
from lastgood_server.cluster.service.rollback.point_in_time import BulkRollbacks
from lastgood_server.cluster.service.rollback.selective import Selective
from lastgood_server.node.log.commands import (
    AbortUpdateOp,
    CreateSpaceOp,
    DeleteSpaceOp,
    OpenUpdateOp,
    RaiseLevel,
    RollbackSpacesOp,
    StagePart,
    TakeSnapshotsOp,
    Tick,
    Tx,
)
from lastgood_server.node.log.levels import LEVEL, Build
from lastgood_server.node.log.results import Refusal
from lastgood_server.node.reads.long_reads import at_once
from lastgood_server.node.reads.pinned import pin_snapshot
from tests.effort import first
from tests.unit.cluster.sandbox.twin import twin
from tests.unit.node.rig import Rig

PAGE = 4096


class Leader:
    """`between` is called wherever others may come between; `states` has all states of each space, newest first."""

    def __init__(self, names: list[str]) -> None:
        self.rig, self.between, self.deferred = Rig(), lambda: None, frozenset()
        self.rig.one(RaiseLevel(Build(LEVEL, "new")))
        self.rig.apply(*map(CreateSpaceOp, names))
        self.states: dict[str, list[dict]] = {name: [] for name in names}
        self.refused = self.steps = 0
        pipeline = SimpleNamespace(deferring=self.deferring)
        host = SimpleNamespace(machine=self.rig.machine, pipeline=pipeline)
        reads = SimpleNamespace(
            sliced=self.sliced, pieces=self.pieces, back_from=self.back_from, pin_or_before=self.past, pin=self.pin
        )
        reads.piece = lambda pinned, start, stop: asyncio.sleep(0, pinned.read(start, stop))
        reads.caught_up = lambda: asyncio.sleep(0)
        writes = SimpleNamespace(
            need=lambda *told: None, replayed=lambda args: False, writers_of=lambda names: [],
            roll_back_spaces=self.roll_back_spaces,
        )  # fmt: skip
        staging = SimpleNamespace(run=self.stage, end=lambda stage: self.rig.one(Tx("", [], stage=stage)))
        self.selective = Selective(host, reads, writes, staging, BulkRollbacks(host, reads, writes, None, staging))
        self.selective.do = self.do

    @contextmanager
    def deferring(self, names, seconds):
        self.deferred = names
        yield
        self.deferred = frozenset()

    async def sliced(self, begin):
        found = at_once(begin())
        self.between()
        return found

    async def pieces(self, pinned, start, stop):
        yield pinned.read(start, stop)

    async def back_from(self, pinned, *, steps_max):
        self.between()
        found = at_once(self.rig.machine.back_slices(pinned.space, pinned.lvc, steps_max=min(steps_max, 3)))
        self.steps += len(conditions.unwrap(found))
        return found

    async def past(self, name, at, consistency):
        return conditions.unwrap(at_once(self.rig.machine.past_slices(name, int(at.removeprefix("lvc:")))))

    async def pin(self, name, ref, consistency):
        if ref.startswith("lvc:"):
            return await self.past(name, ref, consistency)
        return conditions.unwrap(pin_snapshot(self.rig.machine.registry, name, ref))

    async def do(self, task):
        self.between()
        try:
            return mending.do(task)
        except StateRefusal as refusal:
            raise ProblemError(refusal.code, str(refusal)) from None

    async def stage(self, tx, commit, reply, *, prefix):
        ((_, raw),) = tx.writes
        for number, start in enumerate(range(0, len(raw), 1_000)):
            self.rig.one(StagePart(f"{prefix}s", number, [(start, raw[start : start + 1_000])]))
        commit(Tx("", [], stage=f"{prefix}s", stage_parts=number + 1), reply)

    def roll_back_spaces(self, operation, args, reply, nbytes=0):
        self.between()
        done = self.rig.one(operation)
        if isinstance(done, Refusal):
            self.refused += 1
            reply(conditions.refusal(done))
        else:
            body = SpacesRolledBack(done.prefix, done.changed, done.writes, 0, 0, f"@{done.undo}", done.epoch)
            reply(Answer(200, body))

    def save(self, name: str, state: dict) -> None:
        if name not in self.deferred:
            content = self.rig.bytes_of(name)
            after, writes = place(pack_anything(state), PAGE, read_placed(content) if content else None)
            self.rig.one(Tx(name, [(at, memoryview(data)) for at, data in writes], size=after.size))
            self.states[name].insert(0, copy.deepcopy(state))

    def load(self, name: str) -> dict:
        return unpack_anything(read_placed(self.rig.bytes_of(name)).memento)

    async def ask(self, **args) -> SpacesRolledBack:
        answers: list[Answer] = []
        if waiting := self.selective.post_rollbacks(requests.PostRollbacks(**{"prefix": "a", **args}), answers.append):
            await waiting
        assert answers[0].status == 200, answers[0].body
        return answers[0].body


def change(rng: random.Random, state: dict) -> dict:
    state, name = copy.deepcopy(state), rng.choice(["ann", "bob", "cy"])
    state["players"].setdefault(name, {})["gold"] = rng.randrange(-1, 5)
    state["gold"], state["note"] = rng.randrange(-1, 5), rng.randrange(1_000)
    return state


@pytest.mark.parametrize("seed", first(5, range(40)))
async def test_as_the_twin_does_it_while_others_write(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    """Whoever writes during the rollback loses nothing: each result is made of the state that it replaces."""
    rng = random.Random(seed)
    monkeypatch.setattr(selective, "INLINE_BYTES_MAX", rng.choice([0, 1 << 20]))
    monkeypatch.setattr(selective, "LOOKED_AT", 4)
    monkeypatch.setattr(selective, "STEPS", (seed % 2 + 1, 16))  # so that most pasts are long enough for a shortcut
    monkeypatch.setattr(selective, "NAMES_A_TICK", rng.choice([1, 4, 5, 99]))
    names = [f"a{number}" for number in range(12)]
    leader, rolled_back = Leader([*names, "b1"]), set()
    for name in [*names, "b1"]:
        leader.save(name, {"players": {}, "gold": 1, "note": 0})
    for _ in range(12):
        for _ in range(rng.choice([5, 40])):
            name = rng.choice([*names, "b1"])
            leader.save(name, change(rng, leader.states[name][0]))
        where = rng.choice(["gold < 0", "players/*/gold < 0"])
        only = rng.choice([None, "gold", "note", "players/*/gold"])

        def write() -> None:
            if rng.random() < 0.15:
                name = rng.choice([*names, "b1"])
                leader.save(name, change(rng, leader.states[name][0]))

        leader.between = write
        done = await leader.ask(where=where, only=requests.UNSET if only is None else only)
        leader.between = lambda: None
        assert done.changed == len(done.spaces)
        switched = {one.space for one in done.spaces}
        for name in leader.states:
            history = leader.states[name]
            now = leader.load(name)
            if name not in switched:
                assert now == history[0], "nobody touched it"
                continue
            standing = [state for state in history if id(state) not in rolled_back]
            assert now == twin(standing, where, only)
            if only is None:
                rolled_back.update(map(id, standing[: standing.index(now)]))
            history.insert(0, now)
        if done.undo and rng.random() < 0.5:
            undone = await leader.ask(to=done.undo, only="gold")
            assert {one.space for one in undone.spaces} <= switched
            for name in switched:
                before, now = leader.states[name][1], leader.load(name)
                assert now == leader.states[name][0] | {"gold": before["gold"]}
                leader.states[name].insert(0, now)
        for _ in range(rng.choice([0, 3])):
            leader.rig.one(Tick())
    leader.rig.check_references()


async def test_what_has_no_good_state_is_named_and_stays() -> None:
    leader = Leader(["a1", "a2", "a3"])
    for gold in (-1, -2):
        leader.save("a1", {"gold": gold})
    for gold in (3, -2):
        leader.save("a2", {"gold": gold})
    leader.save("a3", {"gems": 1})
    seen = await leader.ask(where="gold < 0", dry_run=True)
    assert (seen.changed, seen.seen, seen.without, seen.undo) == (1, 3, ["a1"], None)
    (one,) = seen.spaces
    assert (one.space, one.lvc, one.changes[0].before, one.changes[0].after) == ("a2", 1, -2, 3)
    done = await leader.ask(where="gold < 0")
    assert done.without == ["a1"] and [leader.load(name) for name in ("a1", "a2", "a3")] == [
        {"gold": -2}, {"gold": 3}, {"gems": 1},
    ]  # fmt: skip
    again = await leader.ask(where="gold < 0")
    assert (again.changed, again.undo, again.without) == (0, None, ["a1"])


@pytest.mark.parametrize("only", [requests.UNSET, "gold"])
async def test_no_state_that_was_rolled_back_counts_as_good(only) -> None:
    """A mend of the bad value has failed, and went back."""
    leader = Leader(["a1"])
    for gold in (17, -1):
        leader.save("a1", {"gold": gold})
    leader.rig.one(OpenUpdateOp("mend", 60_000, ["a1"]))
    for gold in range(999, 1_020):
        leader.save("a1", {"gold": gold})
    leader.rig.one(AbortUpdateOp(1))
    await leader.ask(where="gold < 0", only=only)
    assert leader.load("a1") == {"gold": 17}


async def test_content_that_only_programs_can_read_stays() -> None:
    leader = Leader(["a1", "a2"])
    leader.save("a1", {"gold": 1})
    leader.save("a1", {"gold": -1})
    leader.rig.one(Tx("a2", [(0, memoryview(b"gold < 0"))]))
    done = await leader.ask(where="gold < 0")
    assert (done.changed, done.seen, done.without) == (1, 2, [])
    with pytest.raises(ProblemError, match="none of 2 spaces has what the condition names: gems < 0"):
        await leader.ask(where="gems < 0")


async def test_back_to_a_label_only_some_and_only_a_part() -> None:
    leader = Leader(["a1", "a2", "b1"])
    for name in leader.states:
        leader.save(name, {"gold": 1, "note": "old"})
    leader.rig.one(TakeSnapshotsOp(prefix="", label="good"))
    for name in leader.states:
        leader.save(name, {"gold": 2, "note": "new"})
    done = await leader.ask(to="@good", names=["a2", "b1"], only="gold")
    assert [one.space for one in done.spaces] == ["a2"], "the prefix counts too"
    assert leader.load("a2") == {"gold": 1, "note": "new"} and leader.load("a1")["gold"] == 2
    await leader.ask(to="@good", where="gold == 2")
    assert leader.load("a1") == {"gold": 1, "note": "old"} and leader.load("a2")["note"] == "new"


async def test_a_space_that_is_newer_than_the_label_is_named_and_stays() -> None:
    leader = Leader(["a1"])
    leader.save("a1", {"gold": 1})
    leader.rig.one(TakeSnapshotsOp(prefix="a", label="good"))
    leader.rig.one(CreateSpaceOp("a2"))
    leader.states["a2"] = []
    leader.save("a2", {"gold": -1})
    done = await leader.ask(to="@good", where="gold < 0")
    assert done.changed == 0 and [one[:3] for one in done.without] == ["a2:"]


async def test_to_undo_a_rollback_of_a_part_changes_only_what_that_changed() -> None:
    """Ann has won since, and she keeps it, however often it goes to and fro."""
    leader = Leader(["a1"])
    leader.save("a1", {"ann": {"gold": 5}, "bob": {"gold": 7}})
    leader.save("a1", {"ann": {"gold": 5}, "bob": {"gold": -7}})
    done = await leader.ask(where="*/gold < 0", only="*/gold")
    leader.save("a1", {"ann": {"gold": 9}, "bob": {"gold": 7}, "cy": {"gold": 1}})
    for bob, prefix in ((-7, "a"), (7, None), (-7, None)):
        done = await leader.ask(prefix=prefix, to=done.undo, only="*/gold")
        assert leader.load("a1") == {"ann": {"gold": 9}, "bob": {"gold": bob}, "cy": {"gold": 1}}


@pytest.mark.parametrize("whole", [False, True])
@pytest.mark.parametrize("spaces", [{"prefix": "a"}, {"prefix": None, "names": ["a1", "a2"]}])
async def test_the_undo_of_a_part_leaves_spaces_that_the_rollback_had_left(spaces: dict, whole: bool) -> None:
    leader = Leader(["a1", "a2"])
    for name in leader.states:
        leader.save(name, {"gold": 5})
    leader.rig.one(TakeSnapshotsOp(prefix="a", label="good"))
    leader.save("a1", {"gold": -1})
    if whole:
        undo = f"@{leader.rig.one(RollbackSpacesOp(prefix='a', to='@good')).undo}"
    else:
        undo = (await leader.ask(where="gold < 0", only="gold")).undo
    leader.save("a2", {"gold": 6})
    done = await leader.ask(to=undo, only="gold", **spaces)
    assert (leader.load("a1"), leader.load("a2"), done.without) == ({"gold": -1}, {"gold": 6}, [])


def spoiled(*names: str) -> Leader:
    """Makes spaces whose gold has gone from 5 to -1."""
    leader = Leader([*names])
    for name in names:
        leader.save(name, {"gold": 5})
        leader.save(name, {"gold": -1})
    return leader


@pytest.mark.parametrize("spaces", [{"prefix": "a"}, {"prefix": None, "names": ["a1"]}])
async def test_an_undo_with_the_prefix_leaves_the_other_spaces_there(spaces: dict) -> None:
    leader = spoiled("a1", "a2")
    leader.save("a2", {"gold": 6})
    undo = (await leader.ask(where="gold < 0", **spaces)).undo
    leader.save("a2", {"gold": 7})
    leader.rig.one(CreateSpaceOp("a3"))
    done = await leader.ask(to=undo)
    assert (done.prefix, done.changed, leader.load("a1"), leader.load("a2")) == ("a", 1, {"gold": -1}, {"gold": 7})
    assert "a3" in leader.rig.machine.registry.by_name


async def test_an_undo_never_goes_beyond_its_prefix() -> None:
    leader = spoiled("a1", "b1")
    undo = (await leader.ask(prefix="", where="gold < 0")).undo
    leader.rig.one(CreateSpaceOp("a2"))
    with pytest.raises(ProblemError, match="is of 2 spaces, 1 of them below 'a'"):
        await leader.ask(to=undo)
    await leader.ask(to=undo, names=["a1"])
    assert (leader.load("a1"), leader.load("b1")) == ({"gold": -1}, {"gold": 5})
    assert (await leader.ask(prefix="b", to=undo)).changed == 1


async def test_the_undo_of_a_part_names_the_spaces_that_are_deleted() -> None:
    leader = spoiled("a1", "a2", "b1")
    undo = (await leader.ask(prefix="", where="gold < 0", only="gold")).undo
    leader.rig.apply(DeleteSpaceOp("a2"), DeleteSpaceOp("b1"))
    done = await leader.ask(to=undo, only="gold")
    assert (done.changed, done.seen, done.without) == (1, 2, [f"a2: {selective.DELETED}"])
    leader.rig.one(DeleteSpaceOp("a1"))
    done = await leader.ask(prefix=None, to=undo, only="gold")
    assert done.without == [f"{name}: {selective.DELETED}" for name in leader.states]


@pytest.mark.parametrize(
    ("spaces", "gold"), [({"prefix": "a"}, 1), ({"prefix": None}, 1), ({"prefix": None, "names": ["a1"]}, 2)]
)
async def test_a_label_means_the_same_snapshot_as_in_a_full_rollback(spaces: dict, gold: int) -> None:
    leader = Leader(["a1", "a2"])
    leader.save("a1", {"gold": 1})
    leader.rig.one(TakeSnapshotsOp(prefix="a", label="good"))
    leader.save("a1", {"gold": 2})
    leader.rig.one(TakeSnapshotsOp(["a1"], label="good"))
    leader.save("a1", {"gold": 3})
    done = await leader.ask(to="@good", only="gold", **spaces)
    assert (leader.load("a1"), done.without) == ({"gold": gold}, [])


async def test_the_long_past_of_a_busy_space_is_read_once() -> None:
    """To read it takes longer than its players leave it alone. Cy has never had good gold."""
    leader = Leader(["a1"])
    for gold in (3, 5):
        leader.save("a1", {"ann": {"gold": gold}, "turn": 0})
    bad = {"ann": {"gold": -1}, "cy": {"gold": -1}}
    for turn in range(100):
        leader.save("a1", bad | {"turn": turn})
    turns = [100]

    def play() -> None:
        if turns and leader.steps > 50:
            leader.save("a1", bad | {"turn": turns.pop()})

    leader.between = play
    done = await leader.ask(where="*/gold < 0", only="*/gold")
    assert leader.load("a1") == {"ann": {"gold": 5}, "cy": {"gold": -1}, "turn": 100}
    assert (done.without, done.spaces[0].lvc) == (["a1: cy"], 2)
    assert leader.steps < 110


async def test_spaces_that_all_change_all_the_time_go_back(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(selective, "LAST_FEW", 1)
    leader = Leader(["a1", "a2", "a3"])

    def play(gold: int = -1) -> None:
        for name, states in leader.states.items():
            leader.save(name, {"gold": gold, "turn": len(states)})

    play(17)
    play()
    leader.between = play
    assert (await leader.ask(where="gold < 0", only="gold")).changed == 3


async def test_a_space_that_is_deleted_meanwhile_does_not_stop_the_others() -> None:
    leader = Leader(["a1", "a2"])
    for gold in (5, *range(-9, 0)):
        leader.save("a1", {"gold": gold})
        leader.save("a2", {"gold": gold})
    leader.between = lambda: leader.steps and leader.rig.one(DeleteSpaceOp("a2"))
    assert [one.space for one in (await leader.ask(where="gold < 0")).spaces] == ["a1"]


async def test_back_to_when_it_was_empty_or_as_bad() -> None:
    leader = Leader(["a1", "a2"])
    leader.save("a2", {"gold": -1})
    leader.rig.one(TakeSnapshotsOp(prefix="", label="then"))
    leader.save("a1", {"gold": -1})
    done = await leader.ask(to="@then", where="gold < 0")
    assert (done.changed, leader.rig.bytes_of("a1"), done.without) == (1, b"", [f"a2: {mending.SAME}"])


async def test_an_open_update_refuses_the_dry_run_too() -> None:
    leader = Leader(["a1"])
    for gold in (5, -1):
        leader.save("a1", {"gold": gold})
    leader.rig.one(OpenUpdateOp("v2", 60_000, ["a1"]))
    with pytest.raises(ProblemError) as refused:
        await leader.ask(where="gold < 0", dry_run=True)
    assert refused.value.answer.body["code"] == "update_in_progress"


async def test_a_space_is_named_if_nobody_knows_who_has_changed_it() -> None:
    leader = Leader(["a1"])
    leader.selective.reads.author = leader.rig.machine.registry.authors.facts
    for gold in (5, -1):
        leader.save("a1", {"gold": gold})
    assert (await leader.ask(where="gold < 0", changed_by="game")).without == [f"a1: {selective.BY_UNKNOWN}"]


@pytest.mark.parametrize(
    ("args", "told"),
    [
        ({"where": "gold <"}, "character 7"),
        ({"only": "gold"}, "name a moment"),
        ({"names": ["a1"]}, "name a moment"),
        ({"names": ["a9"], "to": "@good"}, "there is no space 'a9'"),
        ({"names": ["a1"], "prefix": "b", "to": "@good"}, "no space begins with 'b' among these names"),
        ({"where": "gold < 0", "to": "@typo"}, "'@typo' is not known"),
        ({"names": ["a1"], "prefix": None, "to": "@typo"}, "'@typo' is not known"),
        ({"only": "gold", "update": "typo"}, "'update:typo' is not known"),
        ({"only": "gold", "update": "v2", "to": "@good"}, "at most one of to, update and at"),
        ({"only": "gold", "at": "@bad", "to": "@good"}, "at most one of to, update and at"),
        ({"only": "gold", "at": "lvc:3"}, "many spaces go back to a time"),
        ({"names": ["a1", "a1"], "at": "lvc:3"}, "many spaces go back to a time"),
        ({"where": "gold < 0", "keep_new": True}, "nothing but these spaces changes"),
    ],
)
async def test_what_can_not_be_meant_is_refused(args: dict, told: str) -> None:
    leader = Leader(["a1"])
    leader.save("a1", {"gold": -1})
    with pytest.raises(ProblemError, match=told):
        await leader.ask(**args)
