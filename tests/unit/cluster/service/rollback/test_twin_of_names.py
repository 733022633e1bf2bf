"""A moment means the spaces that had the names then: compared with a naive twin that copies all after each entry.

Names are used again all the time: spaces are made, deleted, restored and made anew, and go back alone or together, by
label, by time and to before an update, on a node that restarts. What leads there is the leader's own code.
"""

from __future__ import annotations

import asyncio
from pathlib import Path
from random import Random
from typing import Any

import pytest

from lastgood import requests
from lastgood_server.cluster.answer import Answer, ProblemError
from lastgood_server.cluster.storage import archivist as archivists
from lastgood_server.cluster.storage import known_states
from lastgood_server.node.apply import applier as apply
from lastgood_server.node.log.commands import (
    AbortUpdateOp,
    ConfirmUpdateOp,
    CreateSpaceOp,
    DeleteSpaceOp,
    OpenUpdateOp,
    RestoreSpaceOp,
    TakeSnapshotsOp,
    Tick,
    Tx,
)
from lastgood_server.node.log.limits import StateLimits
from lastgood_server.node.log.results import Refusal
from tests.effort import first
from tests.unit.cluster.service.rollback.leader import AHEAD_MS, Leader, shown

NAMES = ["a1", "a2", "b1"]

Spaces = dict[str, tuple[int, bytes]]  # by name: uid and content


class Twin:
    """What there was after each entry."""

    def __init__(self, service: Leader) -> None:
        self.service = service
        self.was: list[tuple[int, Spaces]] = []  # ascending times
        self.moments: list[tuple[str, str, Spaces]] = []  # prefix, label or update, and what there was
        self.update: tuple[int, str, Spaces] | None = None  # the open one, its prefix, and what there was
        self.now: Spaces = {}
        self.closed: Spaces = {}  # under `name/uid`: those that can be restored
        self.keep()

    def keep(self) -> None:
        self.was.append((self.service.now_ms + AHEAD_MS, dict(self.now)))

    def at(self, at_ms: int) -> Spaces:
        return next((spaces for made_ms, spaces in reversed(self.was) if made_ms <= at_ms), {})

    def go_back(self, prefix: str, then: Spaces, *, keep_new: bool) -> None:
        """The prefix becomes what it was; with `keep_new` what has come since stays, whatever its name."""
        uids = {uid for uid, _ in then.values()}
        for name, (uid, _) in list(self.now.items()):
            if name.startswith(prefix) and uid not in uids and not keep_new:
                self.close(name)
        for name, (uid, content) in then.items():
            if name.startswith(prefix) and (name not in self.now or self.now[name][0] == uid):
                self.now[name] = uid, content
                self.closed.pop(f"{name}/{uid}", None)

    def close(self, name: str) -> None:
        uid, content = self.now.pop(name)
        self.closed[f"{name}/{uid}"] = uid, content


class Play:
    """The undo log has all changes, so each millisecond is known."""

    GAPS_MS = (0, 1, 300, 1_000, 5_000)  # between two changes
    BESIDE_MS = (-1, 0, 1, 100)  # from a change to a time that is asked for
    MAY_REFUSE = False

    def __init__(self, folder: Path, seed: int, **limits: int) -> None:
        self.rng = Random(seed)
        many = self.rng.choice([1, 1_024])  # 1: spaces follow bulk operations later
        self.service = Leader(folder, StateLimits(update_spaces_max=many, **limits))
        self.twin = Twin(self.service)
        self.turned = 0

    def step(self) -> None:
        """Something that users do."""
        rng, service, twin = self.rng, self.service, self.twin
        service.now_ms += rng.choice(self.GAPS_MS)
        name, chance = rng.choice(NAMES), rng.random()
        if name not in twin.now:
            late = [one for one in twin.closed if one.startswith(name)]
            if late and chance < 0.5:
                key = rng.choice(late)
                done = service.one(RestoreSpaceOp(name, uid=twin.closed[key][0]))
                if isinstance(done, Refusal):
                    assert done.code == "update_in_progress" and twin.update, done
                else:
                    twin.now[name] = twin.closed.pop(key)
            else:
                made: Any = service.one(CreateSpaceOp(name))
                twin.now[name] = made.info.uid, b""
                twin.closed.pop(f"{name}/{made.info.uid}", None)  # an update keeps it until it ends
        elif chance < 0.3:
            service.one(DeleteSpaceOp(name))
            twin.close(name)
        elif chance < 0.4:
            prefix, label = rng.choice([name[0], ""]), rng.choice("xy")
            assert not isinstance(service.one(TakeSnapshotsOp(prefix=prefix, label=label)), Refusal)
            twin.moments.append((prefix, f"@{label}", dict(twin.now)))
        elif chance < 0.5:
            self.end_update() if twin.update else self.open_update(rng.choice([name[0], ""]))
        elif chance < 0.43:
            service.one(Tick())
        else:
            text = b"%d" % rng.randrange(1 << 30)
            service.one(Tx(name, [(0, memoryview(text))], size=len(text)))
            twin.now[name] = twin.now[name][0], text
        twin.keep()
        if rng.random() < 0.1:
            service.node.checkpoint()
        if rng.random() < 0.05:
            self.restart()

    def restart(self) -> None:
        self.service.restart()

    def is_not_kept(self, answer: Answer) -> bool:
        return self.MAY_REFUSE and answer.status >= 400 and answer.body["code"] == "outside_window"

    def open_update(self, prefix: str) -> None:
        service, twin = self.service, self.twin
        label = f"v{len(twin.moments)}"
        opened: Any = service.one(OpenUpdateOp(label, 600_000_000, prefix=prefix))
        twin.update = opened.id, prefix, dict(twin.now)
        twin.moments.append((prefix, f"update:{label}", dict(twin.now)))

    def end_update(self) -> None:
        assert self.twin.update is not None
        (update, prefix, then), self.twin.update = self.twin.update, None
        if self.rng.random() < 0.5:
            assert not isinstance(self.service.one(ConfirmUpdateOp(update)), Refusal)
        else:
            assert not isinstance(self.service.one(AbortUpdateOp(update)), Refusal)
            self.twin.go_back(prefix, then, keep_new=False)

    async def look(self) -> None:
        """At what a name meant."""
        at_ms, name = self.time(), self.rng.choice(NAMES)
        expected = self.twin.at(at_ms).get(name)
        try:
            pinned = await self.service.reads.pin(name, shown(at_ms), "linearizable")
        except ProblemError as refused:
            assert expected is None or self.is_not_kept(refused.answer), (refused, expected)
        else:
            found = pinned.uid, pinned.read(0, pinned.size)
            assert found == expected, f"{name} at {at_ms}: {found}, right: {expected}"
            if not self.MAY_REFUSE:
                await self.fork(name, at_ms, found[1])

    async def fork(self, name: str, at_ms: int, expected: bytes) -> None:
        """A new space begins as what the name meant."""
        service, origin = self.service, requests.Fork(space=name, snapshot=shown(at_ms))
        made: asyncio.Future[Answer] = asyncio.get_running_loop().create_future()
        waiting: Any = service.one_space.put_space(requests.PutSpace(space="copy", from_=origin), made.set_result)
        await waiting
        assert (await made).status == 201 and service.spaces("copy")["copy"][1] == expected
        service.one(DeleteSpaceOp("copy"))

    def time(self) -> int:
        """Mostly right at, before or after something."""
        rng = self.rng
        made_ms, _ = rng.choice(self.twin.was[-60:])
        return min(made_ms + rng.choice(self.BESIDE_MS), self.service.now_ms + AHEAD_MS)

    async def go_back(self) -> None:
        """One space, or many."""
        rng, service, twin = self.rng, self.service, self.twin
        service.now_ms += rng.choice(self.GAPS_MS)
        at_ms, kind = self.time(), rng.random()
        if kind < 0.3 and twin.now:
            name = rng.choice(sorted(twin.now))
            answer = await service.answer(requests.PostRollback(space=name, at=shown(at_ms)))
            before = twin.at(at_ms).get(name)
            assert (answer.status == 200) == (before is not None) or self.is_not_kept(answer), (answer, before)
            if answer.status == 200:
                twin.now[name] = twin.now[name][0], before[1]
        else:
            prefix, keep_new = rng.choice(["a", "b", "", "a1"]), rng.random() < 0.3
            then, moment = twin.at(at_ms), shown(at_ms)
            if kind < 0.6 and twin.moments:
                prefix, moment, _ = rng.choice(twin.moments)
                then = [was for over, known, was in twin.moments if known == moment and prefix.startswith(over)][-1]
            answer = await service.answer(requests.PostRollbacks(prefix=prefix, at=moment, keep_new=keep_new))
            left = dict(twin.now)
            # A time before the first of them is a mistake, and would delete all.
            there = moment != shown(at_ms) or any(name.startswith(prefix) for name in then)
            assert (answer.status == 200) == there or self.is_not_kept(answer), (answer, then)
            if answer.status == 200:
                twin.go_back(prefix, then, keep_new=keep_new)
            if answer.status == 200 and rng.random() < 0.4:  # its undo, maybe before any space has followed
                compare(self)
                twin.keep()
                service.now_ms += rng.choice(self.GAPS_MS)
                undone = await service.answer(requests.PostRollbacks(at=answer.body.undo))
                assert undone.status == 200, undone
                twin.go_back(prefix, left, keep_new=False)
        self.turned += answer.status == 200
        twin.keep()
        service.now_ms += 1

    async def go_on(self) -> None:
        """Lets background work run."""

    async def run(self) -> None:
        for _ in range(25):
            for _ in range(self.rng.randrange(1, 12)):
                self.step()
                compare(self)
                await self.go_on()
            for _ in range(3):
                await self.look()
            if self.twin.update:
                self.end_update()
                self.twin.keep()
            await self.go_back()
            compare(self)
        assert self.turned > 5
        self.service.archivist.stop()
        self.service.node.close()


class PlayByArchive(Play):
    """The undo log has hardly anything, and the archive lags, stops half way through a tick, and is hit by crashes. A
    time seconds away from any change is refused or right."""

    GAPS_MS = (0, 4_000, 4_000, 8_000)
    BESIDE_MS = (-2_000, 2_000)
    MAY_REFUSE = True
    tick: asyncio.Future[None] | None = None

    def time(self) -> int:
        made_ms, _ = self.rng.choice(self.twin.was[-30:])
        return min(made_ms + self.rng.choice(self.BESIDE_MS), self.twin.was[-1][0] - 2_000)

    def restart(self) -> None:
        if self.tick is not None:
            self.tick.cancel()
        if self.rng.random() < 0.5:
            self.service.archivist._archive.close()  # without the deltas that wait
        self.tick = None
        super().restart()

    async def go_on(self) -> None:
        archivist = self.service.archivist
        if self.tick is None or self.tick.done():
            self.tick and self.tick.result()
            self.turns = asyncio.Semaphore(0)

            async def in_turn(work: Any) -> Any:
                await self.turns.acquire()
                return work()

            archivist._do_gently = in_turn
            self.tick = asyncio.ensure_future(archivist.tick())
        for _ in range(self.rng.choice([0, 1, 2, 9, 9])):
            self.turns.release()
            await asyncio.sleep(0)


def compare(play: Play) -> None:
    service, twin = play.service, play.twin
    assert service.spaces() == twin.now
    deleted = service.node.machine.deleted_spaces("", limit=1_000)
    assert sorted(space.uid for space in deleted if space.name in NAMES) == sorted(
        uid for uid, _ in twin.closed.values()
    )


@pytest.mark.parametrize("seed", first(6, range(60)))
async def test_a_moment_means_who_had_the_name_then(seed: int, tmp_path: Path, monkeypatch) -> None:
    monkeypatch.setattr(apply, "FOLLOWING_AN_ENTRY", 8 * (seed % 2))
    await Play(tmp_path, seed).run()


@pytest.mark.parametrize("seed", first(6, [141, *range(30)]))
async def test_a_lagging_archive_refuses_a_moment_or_is_right(seed: int, tmp_path: Path, monkeypatch) -> None:
    rng = Random(seed)
    monkeypatch.setattr(archivists, "PAIRS_AT_ONCE", 1)
    monkeypatch.setattr(known_states, "KNOWN_BYTES_MAX", rng.choice([1, 1 << 20]))
    monkeypatch.setattr(apply, "FOLLOWING_AN_ENTRY", rng.choice([0, 1]))
    await PlayByArchive(tmp_path, seed, undo_bytes_total=rng.choice([300, 1_000, 5_000])).run()
