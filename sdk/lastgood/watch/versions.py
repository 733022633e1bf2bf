"""Reports new versions of spaces as they come: `Store.watch` and `Space.watch`."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from contextlib import aclosing
from typing import Final, Protocol

from lastgood.api.spaces import SpacesWatched, SpaceVersion, WatchSpaces
from lastgood.errors import NoAnswer, Refused, Unavailable
from lastgood.protocols import Client

WAIT_S: Final = 300.0
WAIT_SHARE: Final = 3  # share of a call's time limit: the rest is for finding another node
AGAIN_S: Final = 0.5


class _FleetWatcher(Protocol):
    """A fleet, which watches all its clusters."""

    def watch(self, prefix: str) -> AsyncGenerator[SpaceVersion, None]: ...


class _Watcher(Client, Protocol):
    """A client that may belong to a fleet."""

    async def fleet(self) -> _FleetWatcher | None: ...


async def watched(
    store: _Watcher, space: str | None, prefix: str | None, index: int | None, wait: float | None
) -> SpacesWatched:
    """See `Store.watched`."""
    left_s = WAIT_S if wait is None else wait
    while True:
        turn_s = min(left_s, store.timing.timeout_s / WAIT_SHARE)
        left_s -= turn_s
        asked = WatchSpaces(space=space, prefix=prefix, index=index, wait=f"{round(turn_s * 1000)}ms")
        found: SpacesWatched = await store.ask(asked)
        if index is None or found.spaces != [] or left_s <= 0:
            return found
        index = found.index


async def watch(store: _Watcher, space: str | None, prefix: str | None) -> AsyncGenerator[SpaceVersion, None]:
    """See `Store.watch`."""
    known: dict[str, SpaceVersion] = {}
    index: int | None = None
    while True:
        try:
            if space is None and (fleet := await store.fleet()) is not None:
                break
            found = await watched(store, space, prefix, index, None)
            changed = found.spaces
            if changed is None:  # the node can't say which: list all, as new as the answer
                changed = [
                    SpaceVersion(one.name, one.uid, one.epoch, one.lvc, one.state) async for one in store.spaces(prefix)
                ]
                there = {one.name for one in changed}
                changed += [SpaceVersion(name, 0, 0, 0, "deleted") for name in known if name not in there]
        except (Unavailable, NoAnswer, Refused) as error:
            if isinstance(error, Refused) and not error.retryable:
                raise
            await asyncio.sleep(AGAIN_S)
            continue
        index = found.index
        for one in changed:
            if known.get(one.name) == one:
                continue
            known[one.name] = one
            if one.state == "deleted" and space is None:
                del known[one.name]
            yield one
    async with aclosing(fleet.watch(prefix or "")) as versions:
        async for one in versions:
            yield one
