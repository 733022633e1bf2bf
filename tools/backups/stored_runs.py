"""Reads and writes the objects that describe runs.

The object of a run is never changed: a client that rewrote it could overwrite the change of another client, or bring
back a run that the retention rules have just deleted. Instead, a client that deletes backups stores a `Withdrawal`,
and readers apply all withdrawals of the run.
"""

import asyncio
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence, Set
from typing import Final

import msgspec
from blake3 import blake3

from lastgood_server.tools.backups.documents import (
    ID_CHARS,
    VERSION,
    Run,
    Withdrawal,
    append_document_checksum,
    directory_of,
    id_of,
    is_id,
)
from lastgood_server.tools.backups.packs import BackupFilter
from lastgood_server.tools.backups.repository import Repository
from lastgood_server.tools.streams.format import DamagedStream, NewerStream

RUNS_PER_BATCH: Final = 2


async def put_run(repository: Repository, run: Run) -> None:
    await repository.objects.put(run.name, append_document_checksum(msgspec.json.encode(run)))


async def run_names(repository: Repository, directory: str | None = None) -> list[str]:
    """Returns the object names of runs, oldest first within each directory. Ignores foreign files such as Thumbs.db."""
    names = [
        entry.name async for entry in repository.objects.find("runs/" if directory is None else f"runs/{directory}/")
    ]
    return [name for name in names if name.count("/") == 2 and is_id(id_of(name))]


async def read_runs(repository: Repository, names: Sequence[str]) -> tuple[list[Run], dict[str, DamagedStream]]:
    """Returns these runs without their withdrawn spaces, and the errors of those that can't be read."""
    runs, damaged = await repository.read_all(names, Run)
    return [without_spaces(run, await withdrawn_spaces(repository, run)) for run in runs], damaged


async def _read_in_batches(
    repository: Repository, names: Sequence[str]
) -> AsyncIterator[tuple[str, Run | DamagedStream]]:
    """Yields each name with its run or its error. Batches are small, because each run lists all of its spaces."""
    for start in range(0, len(names), RUNS_PER_BATCH):
        runs, damaged = await read_runs(repository, names[start : start + RUNS_PER_BATCH])
        for run in runs:
            yield run.name, run
        for name, error in damaged.items():
            yield name, error


async def all_runs(repository: Repository) -> AsyncIterator[tuple[str, Run | DamagedStream]]:
    """Yields the name of every run, with the run or with the error that prevents reading it."""
    async for name, run in _read_in_batches(repository, await run_names(repository)):
        yield name, run


def without_spaces(run: Run, spaces: Set[str]) -> Run:
    """Returns the run as it is after the backups of these spaces were deleted."""
    if not spaces:
        return run
    remaining = {name: reference for name, reference in run.spaces.items() if name not in spaces}
    return msgspec.structs.replace(run, spaces=remaining, deleted=sorted({*run.deleted, *spaces}))


async def withdrawn_spaces(repository: Repository, run: Run) -> set[str]:
    """Returns the spaces that have been withdrawn from a run."""
    _, spaces = await _read_withdrawals(repository, run)
    return spaces


async def _read_withdrawals(repository: Repository, run: Run) -> tuple[list[str], set[str]]:
    """Returns the names of a run's withdrawals, and their spaces. A corrupt withdrawal is ignored: `verify` then
    reports its backups as missing, and `backup delete` withdraws them again."""
    names: list[str] = []
    while True:
        previous_names = names
        names = [entry.name async for entry in repository.objects.find(_withdrawal_prefix(run))]
        withdrawals, damaged = await repository.read_all(names, Withdrawal)
        # If a listed object has disappeared, another client has merged it into a new one, so the listing is retried.
        if len(withdrawals) + len(damaged) == len(names) or names == previous_names:
            return names, {space for withdrawal in withdrawals for space in withdrawal.spaces}


def _withdrawal_prefix(run: Run) -> str:
    return f"withdrawn/{run.space}/{run.id}-"


async def withdraw(repository: Repository, run: Run, spaces: Set[str]) -> None:
    """Removes spaces from a run. The new withdrawal includes and replaces those that exist. It is named after its
    content, so concurrent clients never overwrite each other's spaces."""
    old_names, old_spaces = await _read_withdrawals(repository, run)
    body = msgspec.json.encode(
        Withdrawal(version=VERSION, id=run.id, space=run.space, spaces=sorted(old_spaces | spaces))
    )
    name = f"{_withdrawal_prefix(run)}{blake3(body).hexdigest(8)}.json"
    await repository.objects.put(name, append_document_checksum(body))
    for old_name in sorted(set(old_names) - {name}):
        await repository.objects.delete(old_name)


async def sweep_withdrawals(repository: Repository, directory: str) -> None:
    """Deletes the withdrawals of runs that no longer exist."""
    prefix = f"withdrawn/{directory}/"
    # Withdrawals are listed first. Each is stored after its run, so a run that is missing afterward was deleted.
    names = [entry.name async for entry in repository.objects.find(prefix)]
    runs = set(await run_names(repository, directory)) if names else set()
    for name in names:
        if f"runs/{directory}/{name.removeprefix(prefix)[:ID_CHARS]}.json" not in runs:
            await repository.objects.delete(name)


class ReferencedBackups:
    """Tracks which backups are referenced by the runs of all clusters.

    The asynchronous methods first read any new runs, and the other methods use only the runs already read. `edit` is
    applied to each run when it is first read. It returns what remains of the run, or None if it deleted the run.
    """

    def __init__(self, repository: Repository, edit: Callable[[Run], Awaitable[Run | None]] | None = None) -> None:
        self._repository = repository
        self._edit = edit
        self._refresh_lock = asyncio.Lock()
        self._runs: dict[str, Run | None] = {}  # by object name, without their spaces; None if corrupt or deleted
        self._backup_ids: dict[str, dict[str, list[str]]] = {}  # by directory and space; sets would use too much memory

    async def refresh(self) -> None:
        """Reads new runs. Raises NewerStream. A corrupt run cannot be restored, so it references nothing."""
        names = await run_names(self._repository)
        async with self._refresh_lock:
            new_names = [name for name in names if name not in self._runs]
            async for name, run_or_error in _read_in_batches(self._repository, new_names):
                if isinstance(run_or_error, NewerStream):
                    raise run_or_error
                run = run_or_error if isinstance(run_or_error, Run) else None
                if run is not None and self._edit is not None:
                    run = await self._edit(run)
                self._add_run(name, run)

    def _add_run(self, name: str, run: Run | None) -> None:
        ids_by_space = self._backup_ids.setdefault(directory_of(name), {})
        if run is None:
            self._runs[name] = None
            return
        self._runs[name] = msgspec.structs.replace(run, spaces={}, gone=[])
        for space, reference in run.spaces.items():
            ids = ids_by_space.setdefault(space, [])
            backup_id = sys.intern(reference.backup)
            if not ids or ids[-1] is not backup_id:
                ids.append(backup_id)

    def ids_in(self, directory: str, space: str) -> Sequence[str]:
        """Returns the backups of a space that the runs in one directory reference."""
        return self._backup_ids.get(directory, {}).get(space, ())

    def cached_ids(self, space: str) -> set[str]:
        """Returns the backups of a space that any run references, as of the last refresh."""
        return {backup_id for ids_by_space in self._backup_ids.values() for backup_id in ids_by_space.get(space, ())}

    async def current_ids(self, space: str) -> set[str]:
        await self.refresh()
        return self.cached_ids(space)

    async def reference_filter(self, directory: str) -> BackupFilter:
        """Returns a predicate for whether a run in this directory references a packed backup."""
        await self.refresh()
        ids_by_space = self._backup_ids.get(directory, {})
        return lambda backup: backup.id in ids_by_space.get(backup.space, ())

    async def runs(self) -> list[Run]:
        """Returns the runs without their spaces."""
        await self.refresh()
        return [run for run in self._runs.values() if run is not None]
