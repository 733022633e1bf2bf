"""Bisection finds the first bad version, even if some versions are not retained or are untestable."""

import random
from types import SimpleNamespace
from typing import Any

import pytest

from lastgood.client.bisecting import Bisection
from lastgood.errors import OutsideWindow


class World:
    """A space of which some versions are kept; `bad_from`: the first bad one; `mute`: those that say nothing."""

    def __init__(self, last: int, kept: set[int], bad_from: int, mute: set[int]) -> None:
        self.kept, self.bad_from, self.mute = kept | {last}, bad_from, mute
        self.asked: list[int] = []
        reply = SimpleNamespace(body=b'{"changes":[],"more":false}')
        self.store = SimpleNamespace(door=SimpleNamespace(ask=self._later(reply)))
        self.name, self.info = "room", self._later(SimpleNamespace(lvc=last))

    def _later(self, found: Any) -> Any:
        async def answer(*_: Any) -> Any:
            return found

        return answer

    async def moment(self, at: Any) -> Any:
        return SimpleNamespace(
            uid=1, lvc=int(str(at).removeprefix("lvc:")), at=None, by=None, program=None, address=None, tx_id=None
        )

    async def judge(self, lvc: int) -> bool | None:
        if lvc not in self.kept:
            near = {
                "before_lvc": max((one for one in self.kept if one < lvc), default=None),
                "after_lvc": min((one for one in self.kept if one > lvc), default=None),
            }
            raise OutsideWindow("not kept", extra=near)
        assert lvc not in self.asked
        self.asked.append(lvc)
        return None if lvc in self.mute else lvc < self.bad_from


@pytest.mark.parametrize("seed", range(60))
async def test_finds_the_closest_testable_good_and_bad_versions(seed: int) -> None:
    rng = random.Random(seed)
    last = rng.choice([3, 60, 5_000, 100_000])
    kept = {rng.randrange(last) for _ in range(rng.choice([2, 50, 3_000]))} | {0}
    bad_from = rng.randrange(1, last + 1)
    mute = {one for one in kept if one and rng.random() < rng.choice([0, 0.2])}
    world = World(last, kept, bad_from, mute)
    found = await Bisection(world, world.judge).run(None, None)
    telling = world.kept - mute
    assert (found.good, found.bad) == (
        max(one for one in telling if one < bad_from),
        min(one for one in telling if one >= bad_from),
    )
    assert len(world.asked) < 25 + 3 * len(mute)


async def test_missing_good_version_and_invalid_bounds_are_reported() -> None:
    world = World(9, {3, 5}, 2, {3})
    found = await Bisection(world, world.judge).run(None, None)
    assert (found.good, found.bad) == (None, 5)
    for good, bad, says in (
        (None, "lvc:1", "lvc:1 passes the check"),
        ("lvc:5", None, "lvc:5 fails the check"),
        ("lvc:3", None, "lvc:3 can't be checked"),
        ("lvc:9", None, "not before the bad one"),
    ):
        world = World(9, {1, 3, 5}, 2, {3})
        with pytest.raises(ValueError, match=says):
            await Bisection(world, world.judge).run(good, bad)
