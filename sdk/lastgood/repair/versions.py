"""Finds what else has happened to a space that a repair must know of: rollbacks, updates, and its own saves."""

from __future__ import annotations

from datetime import datetime
from typing import Final

from lastgood import answers
from lastgood.connection.calls import PAGE
from lastgood.repair.outcome import Leave
from lastgood.repair.past import values_between
from lastgood.repair.protocols import RepairHandle
from lastgood.requests import ListVersions

LISTED_MAX: Final = 64  # versions that are searched for rollbacks one by one
FOLLOWING_SAVES_MAX: Final = 100  # versions after a repair in which its overwriting is looked for


async def rollbacks(space: RepairHandle, lvc: int, time: datetime | None = None) -> list[int]:
    """Finds the rollbacks and imports that have replaced that version or a later one, after that time. Returns the
    versions that they went back to, 0 where that is not known. Each has left a snapshot of what it replaced, which
    may have been deleted, and has made a version, which may be forgotten or not listed yet."""
    if space.epoch == space.uid:  # its first epoch
        return []
    newest = (await space.info()).lvc
    listed = await _listed_rollbacks(space, lvc, newest)
    found = [one.to_lvc or 0 for one in listed if time is None or datetime.fromisoformat(one.at) > time]
    async for left in space.snapshots():
        if left.reason not in ("rollback", "import") or left.lvc < lvc:
            continue
        if time is not None and datetime.fromisoformat(left.created) <= time:
            continue
        made = await _versions(space, left.lvc, left.lvc + 1)
        if left.reason == "import" or (not made and newest > left.lvc):
            found.append(0)
        elif made and made[0].kind == "rollback":  # one of many spaces also leaves snapshots of those that stay
            found.append(made[0].to_lvc or 0)
    return found


async def _listed_rollbacks(space: RepairHandle, after: int, upto: int) -> list[answers.Version]:
    """Finds the rollbacks between two versions. Each begins an epoch, so most versions need not be looked at."""
    if upto - after <= LISTED_MAX:
        versions = await _versions(space, after, upto)
        listed = [version for version in versions if version.kind == "rollback"]
        if not versions or (oldest := versions[-1]).lvc == after + 1:
            return listed
        # The page may have ended at a gap. If that can hide a rollback, the next page raises OutsideWindow.
        start = await _versions(space, max(0, after - 1), after)
        if oldest.epoch == (start[0].epoch if start else space.uid):
            return listed
        return listed + await _listed_rollbacks(space, after, oldest.lvc - 1)
    first, last = [await _versions(space, lvc - 1, lvc) for lvc in (after + 1, upto)]
    if not last or (first and first[0].epoch == last[0].epoch):
        return [one for one in first if one.kind == "rollback"]
    middle = (after + upto) // 2
    return await _listed_rollbacks(space, after, middle) + await _listed_rollbacks(space, middle, upto)


async def _versions(space: RepairHandle, after: int, upto: int) -> list[answers.Version]:
    """Lists some of the versions between two, newest first, as far as the node has them."""
    if upto <= after:
        return []
    found = await space.store.ask(ListVersions(space=space.name, before=upto + 1, limit=min(PAGE, upto - after)))
    return [one for one in found if one.lvc > after]


async def first_saves(space: RepairHandle, after: int, upto: int) -> list[answers.Version] | None:
    """Returns the first save of each client soon after a version, oldest first and without those of repairs. Returns
    None if the next version is no longer known."""
    versions = (await _versions(space, after, min(upto, after + FOLLOWING_SAVES_MAX)))[::-1]
    if not versions or versions[0].lvc != after + 1:
        return None
    by_client: dict[tuple[str | None, ...], answers.Version] = {}
    for version in versions:
        if version.kind == "write" and not (version.tx_id or "").startswith(("repair:", "undo:")):
            by_client.setdefault((version.by, version.program, version.address), version)
    return [*by_client.values()]


async def version_named(space: RepairHandle, tx_id: str, after: int, upto: int) -> int | None:
    """Finds the version that a transaction made between two others. Raises Leave if some of them are not known."""
    while upto > after and (versions := await _versions(space, after, upto)):
        for version in versions:
            if version.tx_id == tx_id:
                return version.lvc
        upto = versions[-1].lvc - 1
    unknown = upto - after
    async for values in values_between(space, after, upto):  # the archive's
        for value in values:
            if value.tx_id == tx_id:
                return value.lvc
            unknown -= value.tx_id is not None
    if unknown > 0:
        raise Leave(
            "a run was interrupted at this space, and whether it saved is no longer known; check the state and use "
            "another name"
        )
    return None


async def is_in_update(space: RepairHandle, lvc: int) -> bool:
    """Tells whether an update began right before this version, and is still open or was rolled back."""
    info = await space.info()
    if info.state != "updating" and info.epoch == space.epoch:
        return False
    return any([one.lvc == lvc - 1 async for one in space.snapshots() if one.reason == "update"])
