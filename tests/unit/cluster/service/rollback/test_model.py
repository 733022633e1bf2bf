"""Random histories, each asked in every form of a rollback of many spaces, beside a model that forgets nothing.

Labels and names are used again, rings are small, guards fail, updates and bulk snapshots are forgotten, spaces change
owners, and the node restarts. The laws:

1. A dry run says what the rollback says.
2. A space gets the state of the moment, or the rollback is refused, or it is named and stays. So a filter that matches
   everything equals no filter, or names the spaces that differ.
3. A state that was rolled back is never good, and its author has not changed the space.
4. The answer counts the changes that are overwritten.
5. An undo restores what was there, and touches nothing else.

More of them: `SEEDS=1000 TESTS=full pytest tests/unit/cluster/service/rollback/test_model.py`.
"""

from __future__ import annotations

import os
from itertools import pairwise
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

import pytest
from msgspec.structs import replace

from lastgood import requests
from lastgood_server.node.apply import applier
from lastgood_server.node.log import commands as ops
from lastgood_server.node.log.limits import StateLimits
from lastgood_server.node.tables import bulk
from tests.effort import first
from tests.unit.cluster.service.rollback.leader import Leader, shown
from tests.unit.cluster.service.rollback.two_leaders import TwoLeaders

NAMES = ("a1", "a2", "a3", "b1")
PREFIXES = ("a", "a", "", "a1")


class Change(NamedTuple):
    state: dict[str, int]  # `n` differs in each
    by: str | None  # None: a rollback of a part


class Room(NamedTuple):
    """`line`: the changes that its state follows from, oldest first."""

    uid: int
    line: tuple[Change, ...]

    @property
    def state(self) -> dict[str, int] | None:
        return self.line[-1].state if self.line else None

    def since(self, then: Room) -> tuple[Change, ...]:
        same = [one is other for one, other in zip(self.line, then.line, strict=False)]
        return self.line[[*same, False].index(False) :]


World = dict[str, Room]


class Moment(NamedTuple):
    """`prefix`: None if it is of one space."""

    to: str
    prefix: str | None
    world: World


class History:
    def __init__(self, folder: Path, seed: int, kind: Any = Leader) -> None:
        rng = self.rng = Random(seed)
        limits = StateLimits(update_spaces_max=rng.choice([1, 1_024]), updates_kept_max=rng.choice([3, 1_000]))
        self.leader, self.world = kind(folder, limits), World()
        self.moments: list[Moment] = []
        self.times: list[Moment] = []
        self.number = self.done = 0
        for name in NAMES:
            self.make(name)

    def do(self, operation: ops.LogOperation) -> Any:
        self.leader.now_ms += 2
        return self.leader.one(operation)

    def below(self, prefix: str) -> World:
        return {name: room for name, room in self.world.items() if name.startswith(prefix)}

    def check(self) -> None:
        found = {name: (uid, self.leader.load(name)) for name, (uid, _) in self.leader.spaces().items()}
        assert found == {name: (room.uid, room.state) for name, room in self.world.items()}

    # ------------------------------------------------------------ what users do

    def make(self, name: str) -> None:
        policy = {"ring": self.rng.choice([1, 16]), "labelled": self.rng.choice([3, 64, 64])}
        self.world[name] = Room(self.do(ops.CreateSpaceOp(name, policy=policy)).info.uid, ())
        self.save(name, gold=17)

    def save(self, name: str, **values: int) -> None:
        room, by = self.world[name], self.rng.choice(["game 1", "game 2"])
        self.number += 1
        self.leader.now_ms += 2
        state = {**(room.state or {}), "n": self.number, **values}
        self.leader.save(name, state, by)
        self.world[name] = room._replace(line=(*room.line, Change(state, by)))

    def play(self, name: str) -> None:
        self.save(name, **self.rng.choice([{}, {"gold": self.number}, {"gold": -self.number}]))

    def step(self) -> None:
        rng, name, chance = self.rng, self.rng.choice(NAMES), self.rng.random()
        prefix, label = rng.choice(PREFIXES), rng.choice("xy")
        if name not in self.world:
            self.make(name)
        elif chance < 0.06:
            self.do(ops.DeleteSpaceOp(name))
            del self.world[name]
        elif chance < 0.18 and self.below(prefix):
            self.do(ops.TakeSnapshotsOp(prefix=prefix, label=label))
            self.moments.append(Moment(f"@{label}", prefix, self.below(prefix)))
        elif chance < 0.24:
            self.do(ops.TakeSnapshotsOp([name], label=label))
            self.moments.append(Moment(f"@{label}", None, {name: self.world[name]}))
        elif chance < 0.4 and name.startswith(prefix):
            self.guard(name, rng.choice([prefix, None]), label)
        elif chance < 0.43:
            self.do(ops.TakeOverOp(name))
            self.do(ops.TakeOverOp(name, leave=True))
        elif chance < 0.45:
            if rng.random() < 0.7:
                self.leader.node.checkpoint()
            self.leader.restart()
        else:
            self.play(name)
        self.times.append(Moment(shown(self.leader.wall_ms + 1), "", dict(self.world)))

    def guard(self, name: str, prefix: str | None, label: str) -> None:
        before = {name: self.world[name]} if prefix is None else self.below(prefix)
        update = self.do(ops.OpenUpdateOp(label, 60_000, [name] if prefix is None else None, prefix)).id
        self.moments.append(Moment(f"update:{label}", prefix, before))
        self.save(name, gold=999_000 + self.number)
        if self.rng.random() < 0.4:
            self.do(ops.ConfirmUpdateOp(update))
        else:
            self.do(ops.AbortUpdateOp(update))
            self.world |= before

    # ------------------------------------------------------------ what a moment means

    def meant(self, to: str, prefix: str) -> tuple[World, bool] | None:
        """Returns the spaces at that moment, and whether others below the prefix are newer. None: the model has no
        opinion."""
        named = [one for one in self.moments if one.to == to]
        if to.startswith("update:"):
            named = [one for one in named if self.meets(one, prefix)]
            if named and named[-1].prefix is not None:
                return named[-1].world, prefix.startswith(named[-1].prefix)
        elif whole := [one for one in named if one.prefix is not None and prefix.startswith(one.prefix)]:
            # Once nothing is left of a snapshot of a prefix, not even the node can know that there was one.
            return (whole[-1].world, True) if self.leader.registry.bulk.labelled(to[1:], prefix) else None
        own = {room.uid: (name, room) for one in named for name, room in one.world.items()}
        living = {room.uid for room in self.world.values()}
        return dict(own[uid] for uid in sorted(own, key=lambda uid: (uid in living, uid))), False

    @staticmethod
    def meets(moment: Moment, prefix: str) -> bool:
        if moment.prefix is None:
            return any(name.startswith(prefix) for name in moment.world)
        return prefix.startswith(moment.prefix) or moment.prefix.startswith(prefix)

    # ------------------------------------------------------------ the laws

    async def ask(self, **args: Any) -> Any:
        """Runs the dry run and the rollback. Returns None if they are refused."""
        self.leader.now_ms += 2
        seen, done = [await self.leader.answer(requests.PostRollbacks(**args, dry_run=dry)) for dry in (True, False)]
        assert seen.status == done.status, (args, seen, done)
        if done.status != 200:
            assert done.body["code"] in ("not_found", "outside_window"), (args, done)
            return None
        own = {
            name: getattr(done.body, name) for name in ("dry_run", "undo", "epoch", "took_ms", "writers", "prefixes")
        }
        assert replace(seen.body, **own) == done.body, args
        self.done += 1
        return done.body

    async def go_back(self) -> None:
        rng, prefix, before = self.rng, self.rng.choice(PREFIXES), dict(self.world)
        only = rng.choice([None, None, "gold"])
        args: dict[str, Any] = {"prefix": prefix} | ({"only": only} if only else {})
        if rng.random() < 0.25:
            done = await self.to_last_good(args | {"where": "gold < 0"})
        else:
            moment = rng.choice(self.times[-20:] if rng.random() < 0.3 or not self.moments else self.moments)
            meant = (moment.world, True) if moment.to[0].isdigit() else self.meant(moment.to, prefix)
            if meant is None or not self.below(prefix):
                return
            filters = [{"where": "n > 0"}, {"names": [*self.below(prefix)]}, {"changed_by": "game 2"}, {}, {}, {}]
            args |= {"at": moment.to} | rng.choice(filters)
            done = await (self.to_moment if len(args) == 2 else self.chosen_to_moment)(args, *meant)
        self.check()
        if done is not None and done.undo and rng.random() < 0.6:
            await self.undo(done, before, prefix)

    async def to_moment(self, args: dict[str, Any], then: World, deletes: bool) -> Any:
        if (done := await self.ask(**args)) is None:
            return None
        now, there = self.below(args["prefix"]), self.leader.spaces()
        then = {name: room for name, room in then.items() if name.startswith(args["prefix"])}
        if not deletes:  # with snapshots of their own, spaces that were deleted long ago stay so
            then = {name: room for name, room in then.items() if there.get(name, (0,))[0] == room.uid}
        if not done.restored:
            lost = [now[name].since(room) for name, room in then.items()]
            assert done.writes == sum(map(len, lost)) == sum(one.count for one in done.authors or ())
        self.world = {name: room for name, room in self.world.items() if name not in now or not deletes} | then
        return done

    async def chosen_to_moment(self, args: dict[str, Any], then: World, deletes: bool) -> Any:
        if (done := await self.ask(**args)) is None:
            return None
        named, went, writes = {one.partition(":")[0] for one in done.without}, {one.space for one in done.spaces}, 0
        for name, room in self.below(args["prefix"]).items():
            old = then.get(name)
            if old is None or old.uid != room.uid:
                assert name not in went and (name in named or not deletes or "changed_by" in args), name
                continue
            lost, states = room.since(old), [one.state["gold"] for one in room.line[-len(room.since(old)) - 1 :]]
            if "changed_by" in args and name not in went:
                assert name in named or "only" in args or all(one.by != "game 2" for one in lost)
            elif name not in went:
                assert name in named or all(room.state[key] == old.state[key] for key in [args.get("only", "n")])
            else:
                assert "changed_by" not in args or any(one.by == "game 2" for one in lost)
                touched = sum(one != other for one, other in pairwise(states))
                writes += touched if "only" in args else len(lost)
                self.became(name, old, args.get("only"))
        if deletes and "names" not in args:
            assert named >= {name for name in then.keys() - self.world.keys() if name.startswith(args["prefix"])}
        assert done.writes == writes or ("only" in args and done.writes < writes)
        return done

    def became(self, name: str, old: Room, only: str | None) -> None:
        room = self.world[name]
        part = room._replace(line=(*room.line, Change({**room.state, "gold": old.state["gold"]}, None)))
        self.world[name] = old if only is None else part

    async def to_last_good(self, args: dict[str, Any]) -> Any:
        if (done := await self.ask(**args)) is None:
            return None
        named = {one.partition(":")[0] for one in done.without}
        for name, room in self.below(args["prefix"]).items():
            good = [
                room._replace(line=room.line[: at + 1]) for at, one in enumerate(room.line) if one.state["gold"] >= 0
            ]
            had_part = any(one.by is None for one in room.line)
            assert name not in named or had_part
            if room.state["gold"] < 0 and name not in named:
                # An earlier rollback of the gold may have taken the newest good value back.
                got = [one for one in good if one.state["gold"] == self.leader.load(name)["gold"]]
                self.became(name, (got if had_part and "only" in args else good)[-1], args.get("only"))
        return done

    async def undo(self, done: Any, before: World, prefix: str) -> None:
        after = dict(self.world)
        touched = {name for name in before | after if before.get(name) != after.get(name)}
        for name in after:  # players go on: anywhere else, and beside a part that went back
            if name not in touched or done.only:
                self.save(name)
        if (undone := await self.ask(prefix=self.rng.choice([prefix, None]), to=done.undo)) is not None:
            for name in touched - {one.partition(":")[0] for one in undone.without or ()}:
                if done.only:
                    self.became(name, before[name], done.only)
                elif name in before:
                    self.world[name] = before[name]
                else:
                    del self.world[name]
        self.check()


@pytest.mark.parametrize("seed", first(6, range(int(os.environ.get("SEEDS", "30")))))
async def test_every_form_keeps_the_laws(seed: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(applier, "FOLLOWING_AN_ENTRY", 8 * (seed % 2))
    monkeypatch.setattr(bulk, "OPERATIONS_MAX", 12 if seed % 3 == 0 else 256)
    history = History(tmp_path, seed)
    for _ in range(10):
        for _ in range(history.rng.randrange(1, 12)):
            history.step()
        await history.go_back()
    history.leader.close()
    assert history.done


@pytest.mark.parametrize("seed", first(2, range(int(os.environ.get("SEEDS", "10")))))
def test_a_fleet_keeps_the_laws(seed: int, tmp_path: Path) -> None:
    history = History(tmp_path, seed, TwoLeaders)
    for _ in range(10):
        for _ in range(history.rng.randrange(1, 12)):
            history.step()
        assert [*history.go_back().__await__()] == []  # it never waits: the fleet has its own event loop
    history.leader.close()
    assert history.done
