"""Deletes backups that runs still name: on request, or because their space was deleted long ago (`--keep-deleted`).

Each run records the spaces that have been deleted since the previous run. These records are separate objects, so the
size of a run does not depend on how many spaces were ever deleted.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Mapping, Sequence, Set
from datetime import datetime, timedelta
from functools import partial
from typing import Final

import msgspec
from blake3 import blake3

from lastgood.files import in_parallel
from lastgood_server.tools.backups.cut import AT_ONCE
from lastgood_server.tools.backups.documents import (
    VERSION,
    Backup,
    Gone,
    GoneSpaces,
    Owner,
    Packed,
    Run,
    StillNeeded,
    ended_by,
    moment_of,
    rfc3339,
    seal_document,
)
from lastgood_server.tools.backups.repository import BackupList, Repository
from lastgood_server.tools.backups.retention import closure
from lastgood_server.tools.backups.runs import Scope
from lastgood_server.tools.backups.stored_runs import Named, withdraw, without

GONE_MAX: Final = 100_000  # spaces in one object, at most 200 bytes each


async def note_deleted_spaces(
    repository: Repository, scope: Scope, last: Run, backups: Mapping[str, Backup], now: datetime
) -> None:
    """Records the spaces of the last run that no longer exist, including those whose name now belongs to another
    space. `backups`: those of the present run."""
    # The first backup of another space has no base.
    full = [name for name, backup in backups.items() if backup.base is None and name in last.spaces]
    held = {name: last.spaces[name] for name in full if last.spaces[name].backup != backups[name].id}
    packs, packed = await repository.packs(last.space), {name: it.backup for name, it in held.items() if not it.depth}
    recreated = {before.space async for before in packs.find(packed) if before.origin != backups[before.space].origin}

    async def look(name: str) -> None:
        before = await repository.look_up(name, held[name].backup)
        if before is not None and before.origin != backups[name].origin:
            recreated.add(name)

    await in_parallel(held.keys() - packed.keys(), AT_ONCE, look)
    since = rfc3339(now)
    gone = [
        Gone(name, it.backup, since) for name, it in last.spaces.items() if name in recreated or name not in backups
    ]
    await _put_gone(repository, scope.folder, [*last.gone, *gone])


async def _put_gone(repository: Repository, folder: str, gone: Sequence[Gone]) -> set[str]:
    """Stores the records, and returns the names of their objects."""
    ordered, names = sorted(gone, key=lambda record: record.since), set[str]()
    for start in range(0, len(ordered), GONE_MAX):
        records = ordered[start : start + GONE_MAX]
        digest = blake3(msgspec.json.encode(records)).hexdigest(4)
        identity = f"{moment_of(records[0].since):%Y%m%dT%H%M%SZ}-{digest}"
        document = GoneSpaces(version=VERSION, id=identity, space=folder, gone=records)
        names.add(name := f"gone/{folder}/{identity}.json")
        await repository.objects.put(name, seal_document(msgspec.json.encode(document)))
    return names


async def expire(
    repository: Repository, scope: Scope, backups: Mapping[str, Backup], keep_s: float, now: datetime
) -> AsyncIterator[tuple[str, list[str]]]:
    """Deletes all but the last backup of spaces that were deleted at least `keep_s` ago, and their records. Yields each
    space with the ids of its deleted backups. `backups`: those of the present run."""
    prefix, until = f"gone/{scope.folder}/", now - timedelta(seconds=min(keep_s, now.timestamp()))
    names = [entry.name async for entry in repository.objects.find(prefix)]
    names = [name for name in names if ended_by(name.removeprefix(prefix), until)]
    while names:
        batch, gone = set[str](), list[Gone]()
        while names and len(gone) < GONE_MAX:  # each batch reads all runs and indexes
            name = names.pop()
            for document in (await repository.read_all([name], GoneSpaces))[0]:  # if it is corrupt, the backups stay
                batch.add(name)
                gone += document.gone
        due = {record for record in gone if moment_of(record.since) <= until}
        for space, ids in (await _expire(repository, scope.cluster, due, backups, now)).items():
            yield space, ids
        batch -= await _put_gone(repository, scope.folder, [record for record in gone if record not in due])
        await in_parallel(batch, AT_ONCE, repository.objects.delete)


async def _expire(
    repository: Repository, owner: Owner, due: Set[Gone], present: Mapping[str, Backup], now: datetime
) -> dict[str, list[str]]:
    old: dict[str, set[str]] = {}
    shelves = await repository.shelves({record.space for record in due}) if due else {}
    for record in sorted(due):
        backups = shelves[record.space].backups if record.space in shelves else []
        if ids := _expired_ids(record, backups, owner, present.get(record.space)):
            old.setdefault(record.space, set()).update(ids)
    if not old:
        return {}
    named = _withdrawing(repository, old, owner)
    deleted = await _delete(repository, old, shelves, named, now)
    for packs in await repository.all_packs():
        places, thin = dict[str, list[int]](), list[str]()
        async for index in packs.indexes():
            if meant := [place for place, one in enumerate(index.backups) if one.id in deleted.get(one.space, ())]:
                places[index.pack] = meant
                thin += [index.pack] * index.is_thin_without(meant)
        await packs.drop(places, now)
        if thin:
            await packs.repack(thin, await named.choice(packs.folder), now)
    return deleted


def _expired_ids(record: Gone, backups: Sequence[Backup], owner: Owner, present: Backup | None) -> set[str]:
    """Returns all but the last backup of a deleted space, or none if the space was restored in the meantime."""
    last = next((backup for backup in backups if backup.id == record.backup), None)
    if last is None or (present is not None and present.origin == last.origin):
        return set()
    own = [backup for backup in backups if backup.origin == last.origin and backup.may_be_of(owner)]
    if not own or (own[-1] is not last and rfc3339(moment_of(own[-1].created)) > record.since):
        return set()  # its second deletion has a record of its own
    return {backup.id for backup in own} - closure({last.id, own[-1].id}, {one.id: one.base for one in backups})


async def delete(
    repository: Repository, space: str, identity: str | None, now: datetime, *, recreated_too: bool = False
) -> list[str]:
    """Deletes one backup, or all of the only space with this name, and takes them out of the runs; also those that are
    gone already. Returns their ids. Raises what `Repository.deletable` raises."""
    backups, damaged = shelf = await repository.whole_shelf(space)
    lost = await Named(repository).backups(space) - {one.id for one in backups} - damaged.keys()
    # Backups that count as deleted may have bytes left: the rules leave them, and so does a killed delete.
    all_packs = await repository.all_packs()
    for packs in all_packs:
        async for index in packs.indexes():
            lost |= {one.id for place in index.dropped if (one := index.backups[place]).space == space}
    lost -= {one.id for one in backups}
    if identity in lost or (identity is None and lost and not backups):
        old = lost if identity is None else {identity}
    else:
        old = await repository.deletable(space, identity, now, recreated_too=recreated_too)
        old |= lost if identity is None else set()
    named = _withdrawing(repository, {space: old}, None)
    deleted = (await _delete(repository, {space: old}, {space: shelf}, named, now))[space]
    for packs in all_packs:
        await packs.erase(
            lambda one: one.space == space and one.id in deleted, partial(named.choice, packs.folder), now
        )
    if remaining := old.difference(deleted):
        raise StillNeeded(
            f"{space}@{max(remaining)} was not deleted, because a concurrent run builds on it; run the command again"
        )
    return deleted


def _withdrawing(repository: Repository, old: Mapping[str, set[str]], owner: Owner | None) -> Named:
    """Returns a `Named` that takes these backups out of each run that it reads, or only out of those of one cluster.

    It is consulted again after the backups have been marked, so it also reaches runs that were stored in between.
    """

    async def edit(run: Run) -> Run | None:
        spaces = {name for name, ids in old.items() if name in run.spaces and run.spaces[name].backup in ids}
        if not spaces or (owner is not None and not owner.has(run.owner)):
            return run
        if len(spaces) == len(run.spaces):
            await repository.objects.delete(run.name)
            return None
        await withdraw(repository, run, spaces)
        return without(run, spaces)

    return Named(repository, edit)


async def _delete(
    repository: Repository, old: Mapping[str, set[str]], shelves: Mapping[str, BackupList], named: Named, now: datetime
) -> dict[str, list[str]]:
    """Returns those of these backups that no run needs, and deletes them unless they are in packs."""
    await named.read()
    deleted = {}
    for name, ids in old.items():
        packed = ids & {one.id for one in shelves[name].backups if isinstance(one, Packed)}
        free = packed - named.known(name)
        if ids - packed:
            free |= await repository.delete_free(name, ids - packed, now, named.backups)
            await repository.tidy(name, now)
        deleted[name] = sorted(free)
    return deleted
