"""Runs of backups. A run names its cluster, a backup of each space as of one moment, and a backup of the keys.

What a run names stays for as long as the run does: a run is stored after its backups, and deleted before them.
"""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence, Set
from contextlib import suppress
from dataclasses import astuple
from datetime import datetime, timedelta
from functools import partial
from typing import Final, NamedTuple

import msgspec

import lastgood
from lastgood.connection.calls import if_there
from lastgood.files import in_parallel
from lastgood_server.tools.backups import keys
from lastgood_server.tools.backups.begin import Same
from lastgood_server.tools.backups.cut import AT_ONCE
from lastgood_server.tools.backups.documents import (
    VERSION,
    Backup,
    Gone,
    NoBackup,
    Owner,
    Packed,
    Run,
    SpaceInRun,
    ended_by,
    facts_of,
    is_id,
    moment_of,
    next_id,
    owner_among,
    rfc3339,
    runs_name,
    seal_document,
)
from lastgood_server.tools.backups.packs import Choice
from lastgood_server.tools.backups.repository import BackupList, Repository
from lastgood_server.tools.backups.retention import Dated, Keep, closure, kept
from lastgood_server.tools.streams.format import DamagedStream, NewerStream

RUNS_AT_ONCE: Final = 2


class Scope(NamedTuple):
    """Spaces that a run covers: those with these names in a cluster, or all that begin with `prefix`."""

    cluster: Owner
    prefix: str | None
    spaces: Sequence[str]

    @property
    def folder(self) -> str:
        return runs_name(self.cluster.folder, self.prefix, self.spaces)

    async def infos(self, store: lastgood.Store) -> dict[str, lastgood.SpaceInfo]:
        """Returns the spaces as they are now, without those that don't exist."""
        found: dict[str, lastgood.SpaceInfo] = {}
        if self.prefix is not None:
            return {info.name: info async for info in store.spaces(self.prefix)}

        async def look(name: str) -> None:
            if info := await if_there(store.space_info(name)):
                found[name] = info

        await in_parallel(self.spaces, AT_ONCE, look)
        return found


async def last_run(repository: Repository, scope: Scope) -> Run | None:
    """Returns the newest run that can be read. If there is none, the next run just checks and stores more."""
    before = scope._replace(cluster=scope.cluster._replace(key=""))  # folder name of releases before 0.4.0
    for folder in dict.fromkeys((scope.folder, before.folder)):
        names = [one.name async for one in repository.objects.find(f"runs/{folder}/")]
        for name in reversed(names):
            found, _ = await repository.read_all([name], Run)
            if found:
                return found[0]
    return None


async def begun(repository: Repository) -> set[str]:
    """Returns the spaces that have an unfinished backup."""
    return {one.name.split("/")[1] async for one in repository.objects.find("intents/")}


async def unchanged(
    repository: Repository, run: Run | None, infos: Mapping[str, lastgood.SpaceInfo]
) -> dict[str, Same]:
    """Returns the spaces whose last backup has a whole chain and, by `infos`, still has their present state."""
    held = run.spaces if run is not None else {}
    same: dict[str, Same] = {}

    async def look(name: str) -> None:
        with suppress(NoBackup, DamagedStream):
            same[name] = Same(infos[name], (await repository.whole_lineage(name, held[name].backup))[-1])

    alike = [name for name, info in infos.items() if name in held and held[name].facts == facts_of(info)]
    await in_parallel([name for name in alike if held[name].depth], AT_ONCE, look)
    return same


async def deleted_spaces(
    repository: Repository, last: Run | None, backups: Mapping[str, Backup], now: datetime
) -> list[Gone]:
    """Lists spaces that this cluster no longer has, including those whose name now belongs to another space."""
    if last is None:
        return []
    packs = await repository.packs(last.space)

    async def of_others(packed: Mapping[str, str], ids: Mapping[str, str]) -> set[str]:
        """Returns those spaces whose present backup is of another space than this one. `packed`: may be in packs."""
        differs = {one.space: one.origin != backups[one.space].origin async for one in packs.find(packed)}

        async def look(name: str) -> None:
            before = await repository.look_up(name, ids[name])
            differs[name] = before is not None and before.origin != backups[name].origin

        await in_parallel(ids.keys() - differs.keys(), AT_ONCE, look)
        return {name for name, is_other in differs.items() if is_other}

    found, back = (
        [one for one in last.gone if one.space not in backups],
        [one for one in last.gone if one.space in backups],
    )
    while back:  # several spaces may have had one name
        ids = {one.space: one.backup for one in back}
        others = await of_others(ids, ids)  # the rest was restored
        found += [one for one in back if ids[one.space] == one.backup and one.space in others]
        back = [one for one in back if ids[one.space] != one.backup]
    # The first backup of another space has no base.
    full = [name for name, one in backups.items() if one.base is None and name in last.spaces]
    held = {name: last.spaces[name] for name in full if last.spaces[name].backup != backups[name].id}
    packed = {name: one.backup for name, one in held.items() if not one.depth}
    others = await of_others(packed, {name: one.backup for name, one in held.items() if one.depth})
    return found + [
        Gone(name, one.backup, rfc3339(now))
        for name, one in last.spaces.items()
        if name in others or name not in backups
    ]


async def expire(
    repository: Repository, owner: Owner, gone: list[Gone], keep_s: float, now: datetime
) -> dict[str, list[str]]:
    """Deletes all but the last backup of spaces that were deleted at least `keep_s` ago, and removes them from the
    list. Returns the ids of the deleted backups by space."""
    old: dict[str, set[str]] = {}
    due = {one for one in gone if now - moment_of(one.since) >= timedelta(seconds=keep_s)}
    shelves = await repository.shelves({one.space for one in due}) if due else {}
    for one in sorted(due):
        backups = shelves[one.space].backups if one.space in shelves else []
        for last in [found for found in backups if found.id == one.backup]:
            own = [found.id for found in backups if found.origin == last.origin and found.may_be_of(owner)]
            stay = closure({last.id, *own[-1:]}, {found.id: found.base for found in backups})
            old.setdefault(one.space, set()).update(set(own) - stay)
    gone[:] = [one for one in gone if one not in due]
    if not old:
        return {}
    deleted = await _delete(repository, old, shelves, now, owner)
    for packs in await repository.all_packs():
        places, thin = dict[str, list[int]](), list[str]()
        async for index in packs.indexes():
            if meant := [place for place, one in enumerate(index.backups) if one.id in deleted.get(one.space, ())]:
                places[index.pack] = meant
                thin += [index.pack] * index.is_thin_without(meant)
        await packs.drop(places, now)
        if thin:
            await packs.repack(thin, await Named(repository).choice(packs.folder), now)
    return deleted


async def delete(repository: Repository, space: str, identity: str | None, now: datetime) -> list[str]:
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
        old = await repository.deletable(space, identity, now) | (lost if identity is None else set())
    deleted = (await _delete(repository, {space: old}, {space: shelf}, now, None))[space]
    named = Named(repository)
    for packs in all_packs:
        await packs.erase(
            lambda one: one.space == space and one.id in deleted, partial(named.choice, packs.folder), now
        )
    return deleted


async def _delete(
    repository: Repository,
    old: Mapping[str, set[str]],
    shelves: Mapping[str, BackupList],
    now: datetime,
    owner: Owner | None,
) -> dict[str, list[str]]:
    """Takes these backups out of the runs, all or those of one cluster. Returns those that no run names then, and
    deletes them unless they are in packs."""
    async for _, run in all_runs(repository):
        if isinstance(run, Run) and (owner is None or owner.has(run.owner)):
            spaces = {name: held for name, held in run.spaces.items() if held.backup not in old.get(name, ())}
            deleted = [*run.deleted, *(name for name in run.spaces if name not in spaces)]
            if not spaces:
                await repository.objects.delete(run.name)
            elif deleted != run.deleted:
                await _put(repository, msgspec.structs.replace(run, spaces=spaces, deleted=deleted))
    named, found = Named(repository), {}
    await named.read()
    for name, ids in old.items():
        packed = ids & {one.id for one in shelves[name].backups if isinstance(one, Packed)}
        free = packed - named.known(name)
        if ids - packed:
            free |= await repository.delete_free(name, ids - packed, now, named.backups)
            await repository.tidy(name, now)
        found[name] = sorted(free)
    return found


class Named:
    """Backups and keys that the runs of all clusters name. Each coroutine looks for new runs, and reads only those."""

    def __init__(self, repository: Repository) -> None:
        self._repository, self._reading = repository, asyncio.Lock()
        self._runs: dict[str, Run | None] = {}  # by name, without their spaces; None if it can't be read
        self._backups: dict[str, dict[str, list[str]]] = {}  # by folder and space; sets would take too much memory

    async def read(self) -> None:
        """Raises NewerStream. A damaged run needs nothing, because it can't be restored."""
        names = await _run_names(self._repository)
        async with self._reading:
            async for name, run in _read(self._repository, [name for name in names if name not in self._runs]):
                if isinstance(run, NewerStream):
                    raise run
                self._runs[name] = msgspec.structs.replace(run, spaces={}, gone=[]) if isinstance(run, Run) else None
                spaces = self._backups.setdefault(name.split("/")[1], {})
                for space, held in run.spaces.items() if isinstance(run, Run) else ():
                    ids, identity = spaces.setdefault(space, []), sys.intern(held.backup)
                    if not ids or ids[-1] is not identity:
                        ids.append(identity)

    def of(self, folder: str, space: str) -> Sequence[str]:
        """Returns the backups of a space that the runs of one folder name."""
        return self._backups.get(folder, {}).get(space, ())

    def known(self, space: str) -> set[str]:
        return {identity for spaces in self._backups.values() for identity in spaces.get(space, ())}

    async def backups(self, space: str) -> set[str]:
        await self.read()
        return self.known(space)

    async def choice(self, folder: str) -> Choice:
        """Returns a function that tells whether a run names a backup in the packs of that folder."""
        await self.read()
        spaces = self._backups.get(folder, {})
        return lambda one: one.id in spaces.get(one.space, ())

    async def runs(self) -> list[Run]:
        """Returns the runs without their spaces."""
        await self.read()
        return [run for run in self._runs.values() if run is not None]


async def note_run(
    repository: Repository,
    scope: Scope,
    last: Run | None,
    backups: Mapping[str, Backup],
    infos: Mapping[str, lastgood.SpaceInfo],
    keep: Keep,
    now: datetime,
    gone: list[Gone],
    saved: keys.Saved | None,
) -> None:
    """Stores the run, and deletes old runs over the same spaces by the rules in `keep`. `gone`: see `deleted_spaces`.

    Of several consecutive runs with the same result only the first and the last stay, which show since when it was so.
    Raises NoBackup if another client deletes one of the backups just now.
    """
    before = last.spaces if last is not None else {}
    spaces: dict[str, SpaceInRun] = {}
    for name, backup in sorted(backups.items()):
        if name in before and before[name].backup == backup.id:
            spaces[name] = before[name]
        else:
            depth = 0 if isinstance(backup, Packed) else len(await repository.lineage(name, backup.id))
            spaces[name] = SpaceInRun(backup.id, depth, facts_of(msgspec.structs.replace(infos[name], lvc=backup.lvc)))
    run = Run(
        version=VERSION,
        id=next_id(now, None if last is None else last.id),
        space=scope.folder,
        cluster=scope.cluster.name,
        cluster_key=scope.cluster.key,
        prefix=scope.prefix,
        keep=astuple(keep),
        spaces=spaces,
        gone=gone,
        keys=None if saved is None else saved.backup.id,
    )
    folder = f"runs/{scope.folder}/"
    await _put(repository, run)

    new = {name: held for name, held in spaces.items() if held != before.get(name)}
    if lost := await _lost(
        repository, scope, new
    ):  # asked only now: a client that begins to delete later finds the run
        await repository.objects.delete(run.name)
        which = f"{min(lost)}@{spaces[min(lost)].backup}"
        raise NoBackup(f"{repository.objects.place}: {which} was deleted concurrently; run the command again")
    there = [one.name.removeprefix(folder).removesuffix(".json") async for one in repository.objects.find(folder)]
    there = [one for one in there if is_id(one)]
    old = set(there) - kept([Dated(one, moment_of(one[:16]), None) for one in there], keep, run.id)
    if last is not None and (last.spaces, last.keys) == (spaces, run.keys):
        before_last = [f"{folder}{one}.json" for one in there if one < last.id][-1:]
        found, _ = await repository.read_all(before_last, Run)
        if [(one.spaces, one.keys) for one in found] == [(spaces, run.keys)]:
            old.add(last.id)
    for one in sorted(old):
        await repository.objects.delete(f"{folder}{one}.json")


async def _lost(repository: Repository, scope: Scope, spaces: Mapping[str, SpaceInRun]) -> set[str]:
    """Returns the spaces whose backups are gone, or being deleted."""
    lost = set(packed := {name: held.backup for name, held in spaces.items() if not held.depth})
    if packed:
        packs = await repository.packs(scope.folder)
        await packs.refresh()
        async for one in packs.find(packed):
            lost.remove(one.space)

    async def confirm(name: str) -> None:
        if not await repository.stays(name, spaces[name].backup, spaces[name].backup):
            lost.add(name)

    await in_parallel([name for name in spaces if name not in packed], AT_ONCE, confirm)
    return lost


async def _put(repository: Repository, run: Run) -> None:
    await repository.objects.put(run.name, seal_document(msgspec.json.encode(run)))


async def _run_names(repository: Repository) -> list[str]:
    """Lists the objects of all runs, in each folder oldest first. Other files, such as Thumbs.db, are left out."""
    found = [one.name async for one in repository.objects.find("runs/")]
    return [name for name in found if name.count("/") == 2 and is_id(name.split("/")[2].removesuffix(".json"))]


def _newest(names: Iterable[str]) -> set[str]:
    """Returns the last name of each folder."""
    return set({name.split("/")[1]: name for name in names}.values())


async def _read(repository: Repository, names: Sequence[str]) -> AsyncIterator[tuple[str, Run | DamagedStream]]:
    """Yields these runs, or why they can't be read. A few at a time, because each lists all its spaces."""
    for start in range(0, len(names), RUNS_AT_ONCE):
        runs, damaged = await repository.read_all(names[start : start + RUNS_AT_ONCE], Run)
        for run in runs:
            yield run.name, run
        for damage in damaged.items():
            yield damage


async def all_runs(repository: Repository) -> AsyncIterator[tuple[str, Run | DamagedStream]]:
    """Yields the names of all runs, each with the run or with why it can't be read."""
    async for found in _read(repository, await _run_names(repository)):
        yield found


async def last_runs(repository: Repository) -> list[Run]:
    """Returns the last run of each cluster over each choice of spaces, as far as they can be read."""
    return (await repository.read_all(sorted(_newest(await _run_names(repository))), Run))[0]


async def broken_runs(
    repository: Repository, sound: Mapping[str, Mapping[str, bool]], damaged_keys: Set[str]
) -> AsyncIterator[tuple[str | None, str, str]]:
    """Yields (None, name, reason) for each run that can't be restored, and (space, id, reason) for each of its backups
    whose pack is gone. `sound`: by id and space, whether a backup was found to be.
    `damaged_keys`: prefixes of such backups."""
    async for name, run in all_runs(repository):
        if not isinstance(run, Run):
            yield None, name, str(run)
            continue
        bad, packed, lost = list[str](), dict[str, str](), dict[str, DamagedStream]()
        for space, held in run.spaces.items():
            known = sound.get(held.backup, {}).get(space)  # None: made since, or gone
            if known is None and not held.depth:
                packed[space] = held.backup
            elif not (await repository.is_there(space, held.backup) if known is None else known):
                bad.append(f"{space}@{held.backup}")
        if packed:
            packs = await repository.packs(run.space)
            await packs.refresh()
            async for _ in packs.read(packed, lost):
                pass
        bad += [f"{space}@{packed[space]}" for space in sorted(lost)]
        problem = (
            f"{len(bad)} of its {len(run.spaces)} backups are missing or damaged, including {bad[0]}" if bad else None
        )
        try:
            saved = await keys.of_run(repository, run) if isinstance(run.keys, str) else None
            if saved is not None and saved.prefix in damaged_keys:
                problem = problem or f"its keys are damaged (backup {saved.id})"
        except (NoBackup, DamagedStream) as error:
            problem = problem or str(error)
        if problem and [one async for one in repository.objects.find(name)]:  # else its rules have deleted it meanwhile
            for space in sorted(lost):
                yield space, packed[space], str(lost[space])
            yield None, name, problem


async def whose_keys(repository: Repository, cluster: str | None, living: Owner) -> Owner:
    """Returns the cluster whose keys are meant, see `owner_among`. A cluster that has runs but no keys counts too."""
    found = {run.owner for run in await last_runs(repository)} | await keys.owners(repository)
    return owner_among(found, cluster, living, repository.objects.place) if found or cluster else living


class OneMoment(NamedTuple):
    """Ids of backups of one moment, by space, and their run; None if the first release made them. `elsewhere`: runs
    over other spaces, each with the names for which it has the only backup or a newer one."""

    backups: dict[str, str]
    run: Run | None
    elsewhere: list[tuple[Run, list[str]]]


async def consistent(
    repository: Repository, prefix: str, cluster: str | None, living: Owner, at: datetime | None = None
) -> OneMoment:
    """Returns the newest backups of one moment, for spaces whose names begin with `prefix`.

    `cluster`: whose backups, see `owner_among`. `at`: only consider runs that had ended by then. Raises NoBackup,
    SeveralSpaces, DamagedStream.
    """
    names = await _run_names(repository)
    ended = _newest(name for name in names if at is None or ended_by(name.split("/")[2], at))
    # A cluster counts even if its runs of that time are deleted: those of another cluster would have the wrong state.
    read, damaged = await repository.read_all(sorted(_newest(names) | ended), Run)
    for name in sorted(damaged.keys() & ended):
        raise DamagedStream(
            f"{damaged[name]}; it may be the requested run, so delete it if you want to use the previous run"
        )
    runs = [run for run in read if any(name.startswith(prefix) for name in run.spaces)]
    if not runs and cluster is None and at is None:
        return OneMoment(await _of_one_moment(repository, prefix), None, [])
    place = repository.objects.place
    owners = {run.owner for run in runs}
    if not prefix and not any(map(living.has, owners)):  # a cluster that has saved only keys is no new one
        owners |= set(filter(living.has, await keys.owners(repository)))
    owner = owner_among(owners, cluster, living, place) if owners or cluster else living
    runs = [run for run in runs if owner.has(run.owner) and run.name in ended]
    if not runs:
        when = f" that had ended by {rfc3339(at)}" if at is not None else ""
        others = ", ".join(sorted(str(one) for one in owners if not owner.has(one)))
        hint = f"; use --cluster to select another: {others}" if others else ""
        raise NoBackup(f"{place} has no run covering the requested spaces of {owner}{when}{hint}")
    # A run over all spaces with this prefix wins over newer ones that cover fewer.
    best = max(runs, key=lambda one: (one.prefix is not None and prefix.startswith(one.prefix), one.id))
    backups = {name: held.backup for name, held in best.spaces.items() if name.startswith(prefix)}
    beyond = [(run, [name for name in _beyond(best, run) if name.startswith(prefix)]) for run in runs]
    return OneMoment(backups, best, [(run, names) for run, names in beyond if names])


def _beyond(chosen: Run, other: Run) -> list[str]:
    """Returns the spaces of which the other run has a newer backup, or which the chosen run does not cover."""
    if other.id > chosen.id:
        held = {name: one.backup for name, one in chosen.spaces.items()}
        return [name for name, one in other.spaces.items() if held.get(name) != one.backup]
    missing = [name for name in other.spaces if name not in chosen.spaces]
    return [name for name in missing if chosen.prefix is None or not name.startswith(chosen.prefix)]


async def _of_one_moment(repository: Repository, prefix: str) -> dict[str, str]:
    """Does the same without stored runs, as the first release left it: snapshots of one run have the same time."""
    found: list[Backup] = []

    async def look(name: str) -> None:
        found.extend(await repository.backups(name))

    await in_parallel([one for one in await repository.spaces() if one.startswith(prefix)], AT_ONCE, look)
    if not found and (prefix or not await repository.all_packs()):
        which = f" of a space that begins with {prefix!r}" if prefix else ""
        raise NoBackup(f"{repository.objects.place} has no backup{which}")
    if not found or any(one.owner for one in found):  # their run failed, so they are not all
        raise NoBackup(
            f"{repository.objects.place} has no complete run covering the requested spaces; restore each space by name"
        )
    last = max(found, key=lambda one: moment_of(one.created)).created
    return {one.space: one.id for one in found if one.created == last}
