"""Keeps the calls that need no handle from writing after the rollback of one of this process's guards.

The nodes reject a handle's writes by their epoch. A call by name therefore reads the epoch, confirms that the update is
still open, and sends that epoch with its write. Creating or restoring a space takes no epoch, so the call checks the
update before and afterwards, and deletes the space again if the rollback came first.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import suppress
from datetime import datetime

from lastgood.answers import SpaceInfo, Update
from lastgood.connection.calls import none_if_not_found
from lastgood.errors import Refused
from lastgood.protocols import Client
from lastgood.requests import DeleteSpace, RestoreSpace
from lastgood.updates import OpenGuard, failed_block_error


async def read_guarded_version(store: Client, guard: OpenGuard, name: str) -> SpaceInfo | None:
    """Returns a version from before any rollback of the guard, or None if there is no such space. Raises StaleEpoch."""
    info = await none_if_not_found(store.space_info(name))
    await guard.check()
    return info


async def create_guarded(
    store: Client, guard: OpenGuard, create: Callable[[], Awaitable[SpaceInfo]], *, is_fork: bool = False
) -> SpaceInfo:
    """Calls `create`, which may return an existing space. The caller has checked the guard. Raises StaleEpoch."""
    info = await create()
    if (update := await guard.rolled_back_update()) is None:
        return info
    # The rollback may have restored an older space of this name, and another client may have filled a new one.
    if _is_created_after(info, update) and (is_fork or not info.size):
        await _delete_if_unchanged(store, info)
    raise failed_block_error(update)


async def restore_guarded(store: Client, guard: OpenGuard, request: RestoreSpace) -> SpaceInfo:
    """Restores a deleted space. Raises StaleEpoch."""
    await guard.check()
    info: SpaceInfo = await store.ask(request)
    if (update := await guard.rolled_back_update()) is None:
        return info
    await _delete_if_unchanged(store, info)
    raise failed_block_error(update)


def _is_created_after(info: SpaceInfo, update: Update) -> bool:
    return update.ended is not None and datetime.fromisoformat(info.created) >= datetime.fromisoformat(update.ended)


async def _delete_if_unchanged(store: Client, info: SpaceInfo) -> None:
    with suppress(Refused):  # the rollback came later and has dealt with the space, or another client has written to it
        await store.ask(DeleteSpace(space=info.name, if_match=f'"{info.uid}-{info.epoch}-{info.lvc}"'))
