"""`lastgood backup restore`: restores one space, all spaces, or keys."""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import AsyncIterator, Awaitable, Iterable
from contextlib import aclosing, nullcontext
from datetime import datetime

import click
from msgspec import UNSET

import lastgood
from lastgood.files import in_parallel
from lastgood_server.tools.backups import keys, runs
from lastgood_server.tools.backups.begin import has_state_of, living, owner_of
from lastgood_server.tools.backups.cut import AT_ONCE
from lastgood_server.tools.backups.documents import Backup, NoBackup, Origin, Owner, Packed
from lastgood_server.tools.backups.keys import KeysBackup
from lastgood_server.tools.backups.pack_format import Item
from lastgood_server.tools.backups.packs import Packs
from lastgood_server.tools.backups.progress import CombinedProgress, Counted, told
from lastgood_server.tools.backups.repository import Repository
from lastgood_server.tools.backups.restoring import restore as restore_backup
from lastgood_server.tools.backups.unpacking import SMALL_AT_ONCE, Unpacking, content_of
from lastgood_server.tools.cli.backup_report import LARGE_SPACE_BYTES, LARGE_SPACE_CONCURRENCY, SpaceReport
from lastgood_server.tools.cli.client import Client, Failure
from lastgood_server.tools.cli.output import paced, size_text, warn
from lastgood_server.tools.cli.send import made_of, way_back
from lastgood_server.tools.streams.format import DamagedStream
from lastgood_server.tools.streams.incoming import Received
from lastgood_server.tools.streams.sinks import Progress


def _summarize_names(names: list[str]) -> str:
    return f"{len(names)} spaces, such as {names[0]}" if len(names) > 1 else names[0]


class RestoreJob:
    """Executes one `lastgood backup restore` command. If a space fails, the others are still restored.

    A backup is either *packed* together with those of other small spaces, or stored as its own snapshot *stream*. A
    *drill* tests the restore and then deletes the result.
    """

    def __init__(
        self,
        client: Client,
        location: str,
        cluster: str | None,
        target_name: str | None,
        *,
        replace: bool,
        drill: bool,
    ) -> None:
        self._out, self._location, self._cluster = client.out, location, cluster
        self.at: datetime | None = None
        self._target_name, self._replace, self._drill = target_name, replace, drill
        self.report = SpaceReport(client.out)
        self._existing_lvcs: dict[Origin, int] = {}  # LVCs of the spaces that the cluster has
        self._has_restored = False

    async def restore_space(self, store: lastgood.Store, repository: Repository, ref: tuple[str, str | None]) -> None:
        """Restores one backup of a space, by default the newest."""
        last = await runs.last_runs(repository) if ref[1] is None else []
        backup = await repository.backup(*ref, await living(store, ref[0]), owner=await owner_of(store), runs=last)
        for run in last:
            if backup.owner and backup.owner.is_namesake_of(run.owner) and (run_entry := run.spaces.get(backup.space)):
                warn(
                    f"using the backup of cluster {backup.owner}; to restore that of cluster {run.owner} instead, "
                    f"specify {backup.space}@{run_entry.backup}"
                )
        if isinstance(backup, Packed):
            async with aclosing(Unpacking(store, replace=self._replace, drill=self._drill)) as unpacking:
                content = await content_of(repository, backup)
                await self._await_and_report(
                    backup, unpacking.restore(backup, content, self._target_name or backup.space)
                )
            return
        with paced(self._out, f"restore {backup.space}@{backup.id}") as progress:
            await self._restore_stream(store, repository, backup, progress)

    async def restore_all(self, store: lastgood.Store, repository: Repository, prefix: str | None) -> None:
        """Restores the spaces of one run; without a prefix its keys too."""
        owner = await owner_of(store)
        moment = await runs.consistent(repository, prefix or "", self._cluster, owner, self.at)
        chosen, run, elsewhere, _ = moment
        found: dict[str, Backup] = {}
        saved: KeysBackup | None = None

        async def find(space: str) -> None:
            with self.report.catch_failures(space):
                found[space] = (await repository.whole_lineage(space, chosen[space]))[-1]

        packed = {name: one for name, one in chosen.items() if run is not None and not run.spaces[name].depth}
        await in_parallel([name for name in chosen if name not in packed], AT_ONCE, find)
        packs, packed_bytes = await repository.packs(run.space) if run is not None else None, 0
        if packs is not None:
            packed_bytes = sum([one.size async for items in self._read_packed(packs, packed) for one, _ in items])
        with self.report.catch_failures("keys"):
            saved = await keys.of_run(repository, run) if run is not None and prefix is None else None
        if self.report.failures and self._replace:  # or the cluster would have a mix of two moments
            how = "select spaces by name or with --prefix, or select an earlier run with --at"
            raise NoBackup(
                f"nothing was restored, because {len(self.report.failures)} backups of the run are missing or damaged: "
                f"{how}"
            )
        self._existing_lvcs = {
            Origin(one.name, one.uid, one.created): one.lvc async for one in store.spaces(prefix or "")
        }
        self.report.set_space_count(len(chosen))
        with paced(self._out, f"restore {len(found) + len(packed)} spaces") as report:
            progress = CombinedProgress(report)
            if packs is not None and packed:
                await self._restore_packed(store, packs, packed, packed_bytes, progress.part(""))
            await self._restore_streams(store, repository, found, progress)
        self.report.print_summary()
        for other, names in elsewhere:
            how = f"add --prefix {other.prefix}" if other.prefix else "restore each by its name"
            which = _summarize_names(names)
            click.echo(f"warning: another run ({other.id}) has the only or a newer backup of {which}: {how}", err=True)
        if run is not None and (deleted := [name for name in run.deleted if name.startswith(prefix or "")]):
            click.echo(f"warning: the run's backup of {_summarize_names(deleted)} was deleted on request", err=True)
        if run is not None and not run.spaces:
            click.echo(f"warning: run {run.id} contains no spaces; use --at to select an earlier run", err=True)
        if saved is not None:
            await self._restore_keys_backup(store, repository, saved, "")
        elif run and run.keys is UNSET and prefix is None and any(map(run.owner.has, await keys.owners(repository))):
            click.echo("warning: no keys were restored, because no key backup from that run is retained", err=True)
        if run is not None:
            self._warn_of_other_clusters(run.owner, (other.owner for other in moment.foreign))
        self._fail_if_reinstalled(moment, prefix or "")

    def _warn_of_other_clusters(self, selected_owner: Owner, owners: Iterable[Owner]) -> None:
        other_owners = sorted({owner for owner in owners if not selected_owner.has(owner)})
        if other_owners and self._cluster is None:
            warn(
                f"selected the backups of cluster {selected_owner}, but {self._location} also has backups of "
                f"{', '.join(map(str, other_owners))}; use --cluster to select another cluster"
            )

    def _fail_if_reinstalled(self, moment: runs.OneMoment, prefix: str) -> None:
        """Fails a restore that had no effect because a new cluster was backed up before the lost one was restored."""
        if self._cluster is not None or self._has_restored:
            return
        if (predecessor := runs.unrestored_predecessor(moment, prefix, self._existing_lvcs)) is not None:
            raise NoBackup(
                "no space was restored from this cluster's own backups. An earlier cluster that was also named "
                f"{predecessor.cluster} has backups of spaces that are missing here; to restore them, add "
                f"--cluster {predecessor.owner.folder}"
            )

    async def _read_packed(self, packs: Packs, ids_by_space: dict[str, str]) -> AsyncIterator[list[Item]]:
        """Yields packed backups in batches. Unreadable ones are reported and removed from `ids_by_space`."""
        errors_by_space: dict[str, DamagedStream] = {}
        async for items in packs.read(ids_by_space, errors_by_space):
            yield items
        for name in sorted(errors_by_space):
            self.report.add_failure(name, errors_by_space[name])
            del ids_by_space[name]

    async def _skip_if_identical(self, store: lastgood.Store, backup: Backup) -> bool:
        if self._drill or self._existing_lvcs.get(backup.origin) != backup.lvc or not await has_state_of(store, backup):
            return False
        self.report.add_result(
            None, f"{backup.space} already matches backup {backup.id}", "spaces equal to their backups"
        )
        return True

    async def _restore_packed(
        self, store: lastgood.Store, packs: Packs, ids_by_space: dict[str, str], total_bytes: int, progress: Progress
    ) -> None:
        transfer = Counted(secrets.token_bytes(16), total_bytes)

        async def restore_item(item: Item) -> None:
            backup, content = item
            with self.report.catch_failures(backup.space):
                if not await self._skip_if_identical(store, backup):
                    await self._await_and_report(backup, unpacking.restore(backup, content, backup.space))
            transfer.moved.nbytes += backup.bytes
            reporter.progress(reporter.told.done_bytes + backup.size, total_bytes)

        async with (
            told(store, "restore", transfer, packs.objects.place, progress, codec="zstd") as reporter,
            aclosing(Unpacking(store, replace=self._replace, drill=self._drill)) as unpacking,
        ):
            async for items in self._read_packed(packs, ids_by_space):
                await in_parallel(items, SMALL_AT_ONCE, restore_item)

    async def _restore_streams(
        self, store: lastgood.Store, repository: Repository, backups: dict[str, Backup], progress: CombinedProgress
    ) -> None:
        large_space_slots = asyncio.Semaphore(LARGE_SPACE_CONCURRENCY)

        async def restore_if_different(backup: Backup) -> None:
            with self.report.catch_failures(backup.space):
                if not await self._skip_if_identical(store, backup):
                    async with large_space_slots if backup.size > LARGE_SPACE_BYTES else nullcontext():
                        await self._restore_stream(store, repository, backup, progress.part(backup.space))

        await in_parallel([backups[name] for name in sorted(backups)], AT_ONCE, restore_if_different)

    async def restore_keys(self, store: lastgood.Store, repository: Repository, prefix: str) -> None:
        """Restores the keys with this prefix from a cluster's newest key backup, or the newest as of --at."""
        owner = await runs.whose_keys(repository, self._cluster, await owner_of(store))
        self._warn_of_other_clusters(owner, await keys.owners(repository))
        keys_backup = await keys.newest(repository, owner, self.at)
        if keys_backup is None:
            time_clause = " from before that time" if self.at else ""
            raise NoBackup(f"{self._location} has no backup of keys of {owner}{time_clause}")
        await self._restore_keys_backup(store, repository, keys_backup, prefix)

    async def _restore_keys_backup(
        self, store: lastgood.Store, repository: Repository, keys_backup: KeysBackup, prefix: str
    ) -> None:
        outcome = await keys.restore(store, repository, keys_backup, prefix, replace=self._replace, drill=self._drill)
        self._has_restored |= outcome.written > 0
        text = (
            f"{'drill: would restore' if self._drill else 'restored'} {outcome.written} keys (backup {keys_backup.id})"
        )
        document = {"backup": keys_backup.id, "keys": outcome.written, "differ": outcome.differ, "drill": self._drill}
        self._out.line(document, text)
        if outcome.differ:
            message = (
                f"{len(outcome.differ)} keys with different values were skipped, including {outcome.differ[0]}; use "
                "--replace to overwrite them"
            )
            self.report.failures.append(Failure(message))

    async def _restore_stream(
        self, store: lastgood.Store, repository: Repository, backup: Backup, progress: Progress
    ) -> None:
        name, replace, drill = self._target_name, self._replace, self._drill
        await self._await_and_report(
            backup,
            restore_backup(store, repository, backup, name=name, replace=replace, drill=drill, progress=progress),
        )

    async def _await_and_report(
        self, backup: Backup, pending_restore: Awaitable[tuple[lastgood.Snapshot, Received | None]]
    ) -> None:
        started_s = time.monotonic()
        snapshot, received = await pending_restore
        self._has_restored = True
        document = {
            "backup": backup.id,
            **made_of(received),
            "root": snapshot.root,
            "size": snapshot.size,
            "drill": self._drill,
            "took_s": round(time.monotonic() - started_s, 3),
        }
        what = (
            f"drill: all of {backup.space} came back"
            if self._drill
            else f"restored {document['space']}@{document['snapshot']}"
        )
        text = f"{what}, root {snapshot.root}, {size_text(snapshot.size)} in {document['took_s']:.1f} s (backup {backup.id})"
        summary_label = "spaces came back in the drill" if self._drill else "spaces restored"
        if document["left_snapshot"] is not None:
            summary_label = "spaces replaced (each has a snapshot of its state before)"
        self.report.add_result(document, text + way_back(document), summary_label)
