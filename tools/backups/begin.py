"""Begins backups: takes snapshots of several spaces at one moment, and announces in the repository what will be
made."""

from __future__ import annotations

import asyncio
import dataclasses
import hashlib
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Final, NamedTuple

import msgspec

import lastgood
from lastgood.connection.calls import if_there
from lastgood.files import in_parallel
from lastgood_server.tools.backups.cut import AT_ONCE, LABEL, Cutter
from lastgood_server.tools.backups.documents import (
    VERSION,
    Backup,
    Intent,
    NoBackup,
    Origin,
    Owner,
    SpaceInRun,
    backup_id,
    moment_of,
    rfc3339,
)
from lastgood_server.tools.backups.objects import StorageFailed
from lastgood_server.tools.backups.repository import Repository
from lastgood_server.tools.streams.format import DamagedStream
from lastgood_server.tools.streams.outgoing import beside, root_of

NONE_KNOWN: Final[Mapping[str, SpaceInRun]] = {}
BEGINNING: Final = timedelta(hours=1)
WORKING_S: Final = 3600.0
"""Interval at which a client confirms that it still works on a backup. After `repository.STALE` without that it
counts as dead."""
Now = Callable[[], datetime]


def now_utc() -> datetime:
    return datetime.now(UTC)


@dataclass(frozen=True)
class Made:
    """A finished backup. `went_on`: an earlier attempt had begun it. `unchanged`: it is from an earlier run, and
    still has the present state."""

    backup: Backup
    went_on: bool
    unchanged: bool = False


class Same(NamedTuple):
    """A space that, as far as is known, has not changed since its last backup."""

    info: lastgood.SpaceInfo
    backup: Backup


NONE_SAME: Final[Mapping[str, Same]] = {}


@dataclass(frozen=True)
class Begun:
    """A backup that was begun: its snapshot is pinned, and the repository has its intent. For `went_on` see `Made`."""

    handle: lastgood.Space
    snapshot: lastgood.Snapshot
    intent: Intent
    base: Backup | None
    went_on: bool
    owner: Owner


async def begin(
    store: lastgood.Store,
    repository: Repository,
    spaces: Sequence[str],
    *,
    full_every: int,
    latest: Mapping[str, SpaceInRun] = NONE_KNOWN,
    same: Mapping[str, Same] = NONE_SAME,
    cutter: Cutter | None = None,
    now: Now = now_utc,
) -> dict[str, Begun | Made | Exception]:
    """Takes snapshots of all spaces at one moment, and begins a backup of each.

    A backup builds on the newest one, unless that would make a chain of more than `full_every`. `latest`: the newest
    backups, if known, to avoid searching long histories. Spaces that are still the `same` at that moment need no
    backup. `cutter`: if other spaces belong to the moment too.

    If an earlier run was interrupted, this continues it: `Made` are the backups that it had finished. A space that
    fails does not stop the others.
    """
    outcomes: dict[str, Begun | Made | Exception] = {}
    fresh: dict[str, lastgood.Space] = {}
    owner = await owner_of(store)

    async def look(name: str) -> None:
        if name in same:
            fresh[name] = lastgood.Space(await store.home(name), same[name].info)
            return
        try:
            handle = await store.space(name)
            found = await _go_on(repository, handle, owner, now)
        except Exception as error:
            outcomes[name] = error
            return
        if found is None:
            fresh[name] = handle
        else:
            outcomes[name] = found

    await in_parallel(dict.fromkeys(spaces), AT_ONCE, look)
    moments = {one.snapshot.created for one in outcomes.values() if isinstance(one, Begun)}
    for name in [one for one in fresh if one not in same] if moments else ():
        origin = await living(store, name)
        for backup in await repository.backups(name):
            if backup.origin == origin and backup.created in moments:
                outcomes[name] = Made(backup, True)
                fresh.pop(name, None)
    cutter = cutter or Cutter(store)
    cut, holder = await cutter.cut(fresh), holder_of(repository)
    outcomes.update(cutter.failed)
    needless = [one for one in cut if _holds(same.get(one.space), one, latest, full_every)]
    outcomes.update({one.space: Made(same[one.space].backup, False, True) for one in needless})
    cut = [one for one in cut if one.space not in outcomes]

    async def pin_first(snapshot: lastgood.Snapshot) -> None:
        if fresh[snapshot.space].uid != snapshot.uid:  # the space was recreated just before the moment
            fresh[snapshot.space] = await store.space(snapshot.space)
            check_same_space(fresh[snapshot.space].uid, snapshot)
        await pin(fresh[snapshot.space], snapshot, holder)

    # Pins all snapshots before the first request to the repository, which may take minutes, while spaces drop old
    # snapshots.
    pins = await asyncio.gather(*map(pin_first, cut), return_exceptions=True)

    async def announce(pinned: tuple[lastgood.Snapshot, BaseException | None]) -> None:
        snapshot, failure = pinned
        handle = fresh[snapshot.space]
        try:
            if failure is not None:
                raise failure
            base = await _base(repository, handle, owner, full_every, latest.get(handle.name))
            outcomes[handle.name] = Begun(
                handle, snapshot, *await _begin(repository, snapshot, base, now), False, owner
            )
        except Exception as error:
            outcomes[handle.name] = error

    await in_parallel(zip(cut, pins, strict=True), AT_ONCE, announce)
    dropped = (_in_any_epoch(fresh[one.space], partial(fresh[one.space].delete_snapshot, one)) for one in needless)
    await asyncio.gather(*dropped, return_exceptions=True)  # if this fails, they expire
    return {name: outcomes[name] for name in dict.fromkeys(spaces)}


def check_same_space(uid: int, snapshot: lastgood.Snapshot) -> None:
    """Raises NotFound unless the snapshot belongs to the space with this uid, which has its name now."""
    if uid != snapshot.uid:
        raise lastgood.NotFound(f"space {snapshot.space!r} was deleted during the backup; run the command again")


async def begin_full(
    repository: Repository, handle: lastgood.Space, snapshot: lastgood.Snapshot, owner: Owner
) -> Begun:
    """Begins a full backup of a snapshot that exists."""
    await pin(handle, snapshot, holder_of(repository))
    return Begun(handle, snapshot, await _begin_full(repository, snapshot, now_utc), None, False, owner)


def _holds(same: Same | None, snapshot: lastgood.Snapshot, latest: Mapping[str, SpaceInRun], full_every: int) -> bool:
    """Tells whether the last backup has the state of the snapshot, and no full backup is due."""
    if same is None or latest[snapshot.space].depth > full_every:
        return False
    # With older disks a cluster counts the same LVCs again.
    return (same.backup.uid, same.backup.lvc, same.backup.root) == (snapshot.uid, snapshot.lvc, snapshot.root)


async def _go_on(repository: Repository, handle: lastgood.Space, owner: Owner, now: Now) -> Begun | None:
    """Returns the backup of this space that an earlier attempt has begun, if it can be finished."""
    found = await _begun(repository, handle, now())
    holder = holder_of(repository)
    await let_go_abandoned(repository, handle, holder, now())
    if found is None:
        return None
    intent, snapshot, base = found
    await pin(handle, snapshot, holder)
    return Begun(handle, snapshot, intent, base, True, owner)


async def let_go_abandoned(repository: Repository, handle: lastgood.Space, holder: str, now: datetime) -> None:
    """Removes snapshots of attempts that were abandoned: no intent names them, and they are not new."""
    intents = await repository.intents(handle.name)
    async for snapshot in handle.snapshots():
        begun = now - moment_of(snapshot.created) < BEGINNING
        if holder in snapshot.pins and not begun and not any(intent.is_of(snapshot) for intent in intents):
            await let_go(handle, snapshot, holder)


async def owner_of(store: lastgood.Store) -> Owner:
    """Returns the cluster that backups are of; of a fleet, its first one."""
    fleet = await store.fleet()
    return Owner.of(await (store if fleet is None else fleet.first).cluster())


async def has_state_of(store: lastgood.Store, backup: Backup) -> bool:
    """Tells whether a space has the root of its backup."""
    handle = await store.space(backup.space)
    snapshot = await handle.snapshot(label=f"{LABEL}-check", ttl_s=BEGINNING.total_seconds())
    await _in_any_epoch(handle, partial(handle.delete_snapshot, snapshot))
    return snapshot.root == backup.root


async def living(store: lastgood.Store, name: str) -> Origin | None:
    """Returns the space that has this name in the cluster now."""
    found = await if_there(store.space_info(name))
    return None if found is None else Origin(found.name, found.uid, found.created)


@asynccontextmanager
async def working(
    repository: Repository, intent: Intent, now: Now, every_s: float = WORKING_S
) -> AsyncGenerator[None, None]:
    """Confirms regularly that a client works on the backup, while the block runs. Otherwise it would count as
    abandoned."""

    async def say() -> None:
        while True:
            await asyncio.sleep(every_s)
            with suppress(StorageFailed):  # the next confirmation is soon enough
                await repository.say(msgspec.structs.replace(intent, begun=rfc3339(now())))

    async with beside(say()):
        yield


async def pin(handle: lastgood.Space, snapshot: lastgood.Snapshot, holder: str) -> None:
    """Pins the snapshot for the backup."""
    await _in_any_epoch(handle, lambda: handle.pin(snapshot, holder))


async def let_go(handle: lastgood.Space, snapshot: lastgood.Snapshot, holder: str) -> None:
    """Unpins and deletes the snapshot, which the backup no longer needs."""
    await _in_any_epoch(handle, lambda: handle.unpin(snapshot, holder))
    await if_there(_in_any_epoch(handle, lambda: handle.delete_snapshot(snapshot)))  # it may have expired


async def _in_any_epoch(handle: lastgood.Space, ask: Callable[[], Awaitable[object]]) -> None:
    """Repeats a call after a rollback of the space: snapshots survive it, so it does not matter to a backup."""
    uid = handle.uid
    while True:
        try:
            await ask()
            return
        except lastgood.StaleEpoch:
            await handle.resync()
            if handle.uid != uid:  # now another space has that name
                raise


def holder_of(repository: Repository) -> str:
    """Returns the name under which snapshots are pinned. It depends on the repository, so any client can continue
    the backup. It must match BACKUP_HOLDER, or the pin would prevent the deletion of the space."""
    return f"backup-{hashlib.sha256(repository.objects.place.encode()).hexdigest()[:16]}"


async def _begun(
    repository: Repository, handle: lastgood.Space, now: datetime
) -> tuple[Intent, lastgood.Snapshot, Backup | None] | None:
    """Finds a backup that was begun and can be finished: its snapshot and the backups that it builds on still exist."""
    for intent in await repository.intents(handle.name):
        if intent.uid != handle.uid or await repository.is_there(handle.name, intent.id):
            continue
        snapshot = await if_there(handle.get_snapshot(intent.snapshot))
        if snapshot is None or not intent.is_of(snapshot):
            continue
        if not await repository.stays(handle.name, intent.id, intent.base):
            continue
        intent = msgspec.structs.replace(intent, begun=rfc3339(now))
        if await repository.begin(intent):
            try:
                chain = await repository.whole_lineage(handle.name, intent.base) if intent.base is not None else [None]
            except (NoBackup, DamagedStream):
                await repository.give_up(intent)
            else:
                return intent, snapshot, chain[-1]
    return None


async def _begin(
    repository: Repository, snapshot: lastgood.Snapshot, base: Backup | None, now: Now
) -> tuple[Intent, Backup | None]:
    """Announces the backup, and makes sure that its base stays. If it does not, begins a full backup."""
    if base is not None:
        intent = _intent(snapshot, base.id, now())
        if await repository.begin(intent):
            return intent, base
        await repository.give_up(intent)
    return await _begin_full(repository, snapshot, now), None


async def _begin_full(repository: Repository, snapshot: lastgood.Snapshot, now: Now) -> Intent:
    """Announces a full backup, which needs no other."""
    intent = _intent(snapshot, None, now())
    await repository.say(intent)
    return intent


async def without_base(repository: Repository, begun: Begun, now: Now) -> Begun:
    """Begins a full backup of the same snapshot, because the digests of the base can't be read."""
    intent = await _begin_full(repository, begun.snapshot, now)
    await repository.give_up(begun.intent)
    return dataclasses.replace(begun, intent=intent, base=None)


def _intent(snapshot: lastgood.Snapshot, base: str | None, now: datetime) -> Intent:
    return Intent(
        version=VERSION,
        id=backup_id(snapshot, base),
        space=snapshot.space,
        uid=snapshot.uid,
        snapshot=snapshot.id,
        root=root_of(snapshot).hex(),
        base=base,
        begun=rfc3339(now),
    )


async def _base(
    repository: Repository, handle: lastgood.Space, owner: Owner, full_every: int, latest: SpaceInRun | None
) -> Backup | None:
    """Returns the backup to build on; None if a full one is due, or the chain of the last one is not whole."""
    last = None if latest is None else await repository.look_up(handle.name, latest.backup)
    if last is None or last.uid != handle.uid:  # another space had the name
        origin, doomed = await living(handle.store, handle.name), await repository.doomed(handle.name)
        own = [one for one in await repository.backups(handle.name) if one.origin == origin and one.may_be_of(owner)]
        last = next((one for one in reversed(own) if one.id not in doomed), None)
    if last is None or last.page_size != handle.page_size:
        return None
    try:
        return last if len(await repository.whole_lineage(handle.name, last.id)) < full_every else None
    except (NoBackup, DamagedStream):
        return None
