"""Finds the change that broke a state, by a binary search over the versions of a space that are kept."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final

import msgspec

from lastgood import requests
from lastgood.answers import Bisected, StateDiff
from lastgood.errors import OutsideWindow, UnsupportedMediaType
from lastgood.protocols import Handle, MomentLike

Judge = Callable[[int], Awaitable[bool | None]]
"""Tells whether the state of an LVC is good, None if it can't. Raises OutsideWindow if that state is not kept."""

EMPTY_MAX: Final = 16  # so many of the oldest states may be neither good nor bad
# Where to look between a good and a bad version, in 64ths: first the middle, then elsewhere if `judge` can't tell.
PLACES: Final = sorted(range(1, 64), key=lambda place: int(f"{place:06b}"[::-1], 2))
_DIFF: Final = msgspec.json.Decoder(StateDiff).decode


class Search:
    """Binary search that calls `judge` once for each version."""

    def __init__(self, space: Handle, judge: Judge, decode: Callable[[bytes], StateDiff] = _DIFF) -> None:
        self._space, self._judge, self._decode = space, judge, decode
        self._known: dict[int, bool | None] = {}

    async def run(self, good: MomentLike | None, bad: MomentLike | None) -> Bisected:
        """Returns the first bad version. Raises ValueError if the state of `good` is not good, or that of `bad` not
        bad."""
        last = (await self._space.info()).lvc if bad is None else (await self._space.moment(bad)).lvc
        if await self._verdict(last) is not False:
            words = "passes the check" if self._known[last] else "can't be checked"
            raise ValueError(f"the state of lvc:{last} {words}; specify a moment at which it was bad")
        if good is None:
            first = await self._oldest(last)
        else:
            first = (await self._space.moment(good)).lvc
            if first >= last:
                raise ValueError(f"the good moment (lvc:{first}) is not before the bad one (lvc:{last})")
            if await self._verdict(first) is not True:
                words = "fails the check" if self._known[first] is False else "can't be checked"
                raise ValueError(f"the state of lvc:{first} {words}; specify a moment at which it was good")
        if self._known.get(first) is not True:
            return await self._told(None, first)
        return await self._told(*await self._narrowed(first, last))

    async def _verdict(self, lvc: int) -> bool | None:
        if lvc not in self._known:
            self._known[lvc] = await self._judge(lvc)
        return self._known[lvc]

    async def _oldest(self, last: int) -> int:
        """Returns the oldest version that can be judged."""
        after = -1
        for _ in range(EMPTY_MAX):
            found = await self._near(after + 1, after, last)
            if found is None:
                break
            after = found
            if self._known[found] is not None:
                return found
        return last

    async def _narrowed(self, good: int, bad: int) -> tuple[int, int]:
        """Returns a good and a bad version with none between them that can be judged."""
        while True:
            for place in PLACES:
                found = await self._near(good + (bad - good) * place // 64, good, bad)
                if found is None:
                    return good, bad
                if self._known[found] is not None:
                    break
            else:
                return good, bad
            if self._known[found]:
                good = found
            else:
                bad = found

    async def _near(self, lvc: int, low: int, high: int) -> int | None:
        """Judges version `lvc`, or the next one to it that is kept, and returns it. None if none is kept between
        `low` and `high`."""
        lvc = max(lvc, low + 1)
        while low < lvc < high:
            try:
                await self._verdict(lvc)
            except OutsideWindow as error:
                near = [one for one in (error.before_lvc, error.after_lvc) if one is not None and low < one < high]
                if not near or near[0] == lvc:
                    return None
                lvc = near[0]
            else:
                return lvc
        return None

    async def _told(self, good: int | None, bad: int) -> Bisected:
        made = await self._space.moment(f"lvc:{bad}")
        found = StateDiff([], False)
        if good is not None:
            args = requests.DiffState(space=self._space.name, from_=f"lvc:{good}", to=f"lvc:{bad}")
            try:
                found = self._decode((await self._space.store.door.ask(args)).body)
            except UnsupportedMediaType:
                pass  # other bytes have no fields
        return Bisected(good, bad, made.at, made.by, made.tx_id, found.changes, found.more, made.program, made.address)
