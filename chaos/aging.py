"""Gives a new cluster the bulk operations of many days in a few seconds, for tests of a cluster that is not young."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final

import lastgood
from lastgood.files import in_parallel
from lastgood_server.node.log.limits import StateLimits

# Operations on fewer spaces are applied immediately, so they leave no pending work in idle spaces.
IDLE_ROOMS: Final = StateLimits().update_spaces_max + 76
CONCURRENCY: Final = 32
DEPLOY_DEADLINE_S: Final = 3_600.0


async def create_idle_rooms(store: lastgood.Store, prefix: str) -> None:
    """Creates IDLE_ROOMS small rooms, whose names are the prefix and a number of four digits."""

    async def create(name: str) -> None:
        await store.put(name, {"room": name, "gold": 0})

    await in_parallel([f"{prefix}{number:04}" for number in range(IDLE_ROOMS)], CONCURRENCY, create)


async def age(
    store: lastgood.Store, prefix: str, hours: int, play: Callable[[int], Awaitable[object]] | None = None
) -> None:
    """Labels the prefix `hour-N` for each hour, with a deploy every second hour and a rollback every eighth.

    `play` is called with the hour before each label. Aborted deploys and rollbacks change only the epochs.
    """
    for hour in range(hours):
        if play is not None:
            await play(hour)
        await store.snapshot_many(prefix=prefix, label=f"hour-{hour}")
        if hour % 2:
            update = await store.updates.open(prefix=prefix, label=f"deploy-{hour}", deadline_s=DEPLOY_DEADLINE_S)
            await (store.updates.abort if hour % 20 == 1 else store.updates.confirm)(update)
        elif hour % 8 == 2:
            await store.rollback(prefix=prefix, to=f"@hour-{hour}")
