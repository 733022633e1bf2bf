"""Runs of backups: which backups are of the same moment, and which spaces need none because they have not changed."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from dataclasses import astuple
from datetime import datetime, timedelta
from typing import NamedTuple

import msgspec

import lastgood
from lastgood.connection.calls import if_there
from lastgood.files import in_parallel
from lastgood_server.tools.backups.begin import AT_ONCE, Same
from lastgood_server.tools.backups.repository import (
    VERSION,
    Backup,
    Dated,
    Gone,
    Keep,
    NoBackup,
    Owner,
    Repository,
    Run,
    SpaceInRun,
    ended_by,
    facts_of,
    is_id,
    kept,
    moment_of,
    new_id,
    owner_among,
    rfc3339,
    runs_name,
    seal_document,
)
from lastgood_server.tools.streams.format import DamagedStream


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


async def unchanged(
    repository: Repository, run: Run | None, infos: Mapping[str, lastgood.SpaceInfo]
) -> dict[str, Same]:
    """Returns the spaces whose last backup exists and, according to `infos`, still has their present state."""
    held = run.spaces if run is not None else {}
    begun = {one.name.split("/")[1] async for one in repository.objects.find("intents/")}
    same: dict[str, Same] = {}

    async def look(name: str) -> None:
        found = await repository.look_up(name, held[name].backup)
        if found is not None:
            same[name] = Same(infos[name], found)

    alike = [name for name, info in infos.items() if name in held and held[name].facts == facts_of(info)]
    await in_parallel([name for name in alike if name not in begun], AT_ONCE, look)
    return same


async def deleted_spaces(
    repository: Repository, last: Run | None, backups: Mapping[str, Backup], now: datetime
) -> list[Gone]:
    """Lists spaces that this cluster no longer has, including those whose name now belongs to another space."""
    if last is None:
        return []
    found = []
    for one in last.gone:
        present = backups.get(one.space)
        before = await repository.look_up(one.space, one.backup) if present is not None else None
        if present is None or (before is not None and before.origin != present.origin):  # else it was restored
            found.append(one)
    for name, held in last.spaces.items():
        present = backups.get(name)
        if present is not None and (present.id == held.backup or present.base is not None):
            continue  # the same space: the first backup of another one has no base
        before = await repository.look_up(name, held.backup) if present is not None else None
        if present is None or (before is not None and before.origin != present.origin):
            found.append(Gone(name, held.backup, rfc3339(now)))
    return found


async def expire(repository: Repository, gone: list[Gone], keep_s: float, now: datetime) -> dict[str, list[str]]:
    """Deletes all but the last backup of spaces that were deleted at least `keep_s` ago, and removes them from the
    list.

    Returns the ids of the deleted backups by space. Raises DamagedStream.
    """
    deleted: dict[str, list[str]] = {}
    for one in [one for one in gone if now - moment_of(one.since) >= timedelta(seconds=keep_s)]:
        backup = await repository.look_up(one.space, one.backup)
        if backup is not None:
            deleted[one.space] = await repository.prune(backup.origin, Keep(last=1), now)
        gone.remove(one)
    return deleted


async def note_run(
    repository: Repository,
    scope: Scope,
    last: Run | None,
    backups: Mapping[str, Backup],
    infos: Mapping[str, lastgood.SpaceInfo],
    keep: Keep,
    now: datetime,
    gone: list[Gone],
) -> None:
    """Stores which backups are of one moment, and deletes old runs by the rules in `keep`. `gone`: see
    `deleted_spaces`.

    Of several consecutive runs with the same result only the first and the last stay, which show since when it was so.
    """
    before = last.spaces if last is not None else {}
    spaces: dict[str, SpaceInRun] = {}
    for name, backup in sorted(backups.items()):
        if name in before and before[name].backup == backup.id:
            spaces[name] = before[name]
        else:
            depth = len(await repository.lineage(name, backup.id))
            spaces[name] = SpaceInRun(backup.id, depth, facts_of(msgspec.structs.replace(infos[name], lvc=backup.lvc)))
    identity = new_id(now)
    if last is not None and identity <= last.id:  # the clock was set back
        identity = new_id(moment_of(last.id[:16]) + timedelta(seconds=1))
    run = Run(
        version=VERSION,
        id=identity,
        space=scope.folder,
        cluster=scope.cluster.name,
        cluster_key=scope.cluster.key,
        prefix=scope.prefix,
        keep=astuple(keep),
        spaces=spaces,
        gone=gone,
    )
    folder = f"runs/{scope.folder}/"
    await repository.objects.put(f"{folder}{run.id}.json", seal_document(msgspec.json.encode(run)))
    there = [one.name.removeprefix(folder).removesuffix(".json") async for one in repository.objects.find(folder)]
    there = [one for one in there if is_id(one)]
    old = set(there) - kept([Dated(one, moment_of(one[:16]), None) for one in there], keep, run.id)
    if last is not None and last.spaces == spaces:
        before_last = [f"{folder}{one}.json" for one in there if one < last.id][-1:]
        if [one.spaces for one in (await repository.read_all(before_last, Run))[0]] == [spaces]:
            old.add(last.id)
    for one in sorted(old):
        await repository.objects.delete(f"{folder}{one}.json")


async def _run_names(repository: Repository) -> list[str]:
    """Lists the objects of all runs, in each folder oldest first. Other files, such as Thumbs.db, are left out."""
    found = [one.name async for one in repository.objects.find("runs/")]
    return [name for name in found if name.count("/") == 2 and is_id(name.split("/")[2].removesuffix(".json"))]


def _newest(names: Iterable[str]) -> set[str]:
    """Returns the last name of each folder."""
    return set({name.split("/")[1]: name for name in names}.values())


async def damaged_runs(repository: Repository) -> AsyncIterator[tuple[str, DamagedStream]]:
    """Reads all runs. Yields the names of those that can't be read, with the reason."""
    for name in await _run_names(repository):
        for damage in (await repository.read_all([name], Run))[1].items():
            yield damage


async def with_rules_of_others(repository: Repository, scope: Scope, keep: Keep) -> Keep:
    """Returns rules that keep all that `keep` does, and all that the rules of the cluster's runs over other spaces do.

    They are for the keys, which all runs save. A run without rules, as one by hand, does not count.
    """
    if keep.everything:
        return keep
    others = [name for name in _newest(await _run_names(repository)) if name.split("/")[1] != scope.folder]
    runs, _ = await repository.read_all(others, Run)
    rules = [astuple(keep), *(run.keep for run in runs if run.owner == scope.cluster)]
    return Keep(*map(max, zip(*rules, strict=True)))


class OneMoment(NamedTuple):
    """Ids of backups of one moment, by space. `elsewhere`: runs over other spaces, each with the names for which it has
    the only backup or a newer one."""

    backups: dict[str, str]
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
        raise DamagedStream(f"{damaged[name]}; it may be the run that you mean: delete it to use the one before")
    runs = [run for run in read if any(name.startswith(prefix) for name in run.spaces)]
    if not runs and cluster is None and at is None:
        return OneMoment(await _of_one_moment(repository, prefix), [])
    place = repository.objects.place
    owner = owner_among([run.owner for run in runs], cluster, living, place) if runs or cluster else living
    runs = [run for run in runs if owner.has(run.owner) and f"runs/{run.space}/{run.id}.json" in ended]
    if not runs:
        when = f" that had ended by {rfc3339(at)}" if at is not None else ""
        raise NoBackup(f"{place} has no run over such spaces of {owner}{when}")
    # A run over all spaces with this prefix wins over newer ones that cover fewer.
    best = max(runs, key=lambda one: (one.prefix is not None and prefix.startswith(one.prefix), one.id))
    backups = {name: held.backup for name, held in best.spaces.items() if name.startswith(prefix)}
    others = [(run, [name for name in _beyond(best, run) if name.startswith(prefix)]) for run in runs]
    return OneMoment(backups, [(run, names) for run, names in others if names])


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
    if not found:
        which = f" of a space that begins with {prefix!r}" if prefix else ""
        raise NoBackup(f"{repository.objects.place} has no backup{which}")
    last = max(found, key=lambda one: moment_of(one.created)).created
    return {one.space: one.id for one in found if one.created == last}
