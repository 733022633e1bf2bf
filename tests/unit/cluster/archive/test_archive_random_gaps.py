"""Simulates days with pauses, kills, small undo logs and missed changes.

A gap loses only its own moments, and all history that the archive reports as retained is readable and correct.
"""

import random
from pathlib import Path

import pytest

from lastgood_server.node.archive import deltas, drafts, records, run_lookup
from lastgood_server.node.archive.retention_tiers import MINUTE_MS, TIER_INTERVAL_MS
from lastgood_server.node.log.commands import RollbackOp, TakeSnapshotsOp, Tx
from lastgood_server.node.undo import record
from tests.tiers import slow_after
from tests.unit.cluster.archive.archiving import HOUR_MS, World, digest

DAY_MS = 24 * HOUR_MS
SIZES = {"small": 900, "medium": 16_384, "large": 60_000}  # the large one has more pages than one delta may have


class Days:
    """Plays one node, and notes when it may have missed moments."""

    def __init__(self, folder: Path, rng: random.Random) -> None:
        self.rng, self.world = rng, World(folder, undo_bytes=rng.choice([0, 20_000, 200_000]))
        self.world.rig.machine.registry.spaces.objects_max = rng.choice([1, 100])
        self.world.create(*SIZES, "other")
        self.start_ms = self.world.wall_ms
        self.made = {name: {0: self.world.was[name][0]} for name in SIZES}  # LVC -> time and digest
        self.promised_ms = 0  # the longest that `reach` has promised
        self.dark = {name: [(0, self.start_ms + 1_000)] for name in SIZES}

    def change(self, name: str, *, wholly: bool = False) -> None:
        world, rng, size = self.world, self.rng, SIZES[name]
        kind = 0 if wholly else rng.random()
        snapshots = world.rig.machine.snapshots(name)
        if kind < 0.2:
            world.write(name, 0, rng.randbytes(size))
        elif kind < 0.3:
            world.change(name, Tx(name, [], size=rng.choice([0, size // 3, size + 5_000])))
        elif kind < 0.35 and snapshots:
            world.change(name, RollbackOp(name, snapshot=str(rng.choice(snapshots).id)))
        else:
            world.write(name, rng.randrange(size), rng.randbytes(9))
        self.made[name][world.rig.machine.space(name).lvc] = world.was[name][-1]
        if rng.random() < 0.03:
            world.rig.apply(TakeSnapshotsOp([name]))

    async def work(self) -> None:
        names, wholly = self.rng.sample(list(SIZES), self.rng.randint(1, 3)), self.rng.random() < 0.4
        for _ in range(self.rng.choice([1, 3, 14])):
            for name in names * self.rng.choice([1, 1, 3]):
                self.change(name, wholly=wholly)
            await self.world.go_on()

    async def pause(self) -> None:
        self.world.rig.now_ms += 1_000 * self.rng.choice([20, 70, 400, 400, 4_000, 50_000])
        for _ in range(2):
            self.world.write("other", 0, self.rng.randbytes(4))
            await self.world.go_on()

    async def fail(self) -> None:
        """The node is killed or stopped, and may get the changes that it misses only as a copy of the state."""
        world, since_ms = self.world, self.world.wall_ms - MINUTE_MS - 4_000
        if self.rng.random() < 0.7:
            world.kill()
        else:
            world.archivist.stop()
        for _ in range(self.rng.choice([0, 0, 2, 12])):
            world.rig.now_ms += 1_000 * self.rng.choice([1, 1, 500])
            self.change(self.rng.choice(list(SIZES)))
        if is_copied := self.rng.random() < 0.6:
            world.miss()
        world.open()
        await world.go_on()
        for name in SIZES:  # nothing is sampled while the node is down, and a kill loses the last samples
            # A state between two gaps is in no run of this node; only another member could supply it.
            start_ms = max((at_ms for at_ms, _ in world.was[name] if at_ms < since_ms), default=0)
            is_between = is_copied and any(start <= start_ms <= stop for start, stop in self.dark[name])
            self.dark[name] += [(start_ms if is_between else since_ms, world.wall_ms)] * (
                is_copied or name in world.large
            )

    async def check_kept(self, name: str) -> None:
        """Each second of a day is kept, and each full hour."""
        world, now_ms = self.world, self.world.wall_ms
        near = [at_ms + self.rng.randrange(-3_000, 3_000) for at_ms, _ in self.rng.choices(world.was[name], k=8)]
        seconds = [at_ms for at_ms in near if now_ms - DAY_MS < at_ms < now_ms]
        hours = range(self.start_ms, now_ms, HOUR_MS)
        for at_ms in (*seconds, *self.rng.sample(hours, min(6, len(hours)))):
            if at_ms > self.start_ms:
                is_dark = any(start <= at_ms <= stop for start, stop in self.dark[name])
                assert await world.check(name, at_ms) or is_dark, f"{name}, {(now_ms - at_ms) // 1_000} s ago, is lost"

    async def check_reach(self, name: str) -> None:
        world = self.world
        _, *reach = await world.archivist.retained_since(name)
        self.promised_ms = max(self.promised_ms, world.wall_ms - reach[-1])
        for since_ms, span_ms in zip(reach, TIER_INTERVAL_MS, strict=True):
            for at_ms in [] if since_ms is None else [self.rng.randint(since_ms, world.wall_ms) for _ in range(3)]:
                if await world.check(name, at_ms):
                    continue
                refused = await world.at(name, at_ms)
                assert span_ms, f"each second of {name} was promised: {refused}"
                near = [lvc for lvc in map(refused.extra.get, ("before_lvc", "after_lvc")) if lvc is not None]
                assert any(self.distance_ms(name, lvc, at_ms) <= span_ms for lvc in near), f"{span_ms}: {refused}"
                for lvc in near:
                    assert digest(await world.version(name, lvc)) == self.made[name][lvc][1]

    def distance_ms(self, name: str, lvc: int, at_ms: int) -> int:
        made = self.made[name]
        until_ms = min((made[later][0] for later in made if later > lvc), default=at_ms)
        return max(made[lvc][0] - at_ms, at_ms - until_ms)


@pytest.mark.parametrize("seed", slow_after(1, range(8)))
async def test_reported_retention_is_readable_after_random_faults(seed: int, tmp_path: Path, monkeypatch) -> None:
    rng = random.Random(seed)
    monkeypatch.setattr(deltas, "PAGES_MAX", 8)
    for module in (record, records, drafts, run_lookup):
        monkeypatch.setattr(module, "MEDIUM_BYTES", 24_000)  # so that the large space is sampled
    days = Days(tmp_path, rng)
    await days.world.go_on()
    for turn in range(1, 61):
        await rng.choices([days.work, days.pause, days.fail], [5, 4, 1])[0]()
        for name in SIZES if turn % 20 == 0 else ():
            await days.check_kept(name)
            await days.check_reach(name)
    assert 2 * days.promised_ms > days.world.wall_ms - days.start_ms
    days.world.archivist.stop()
