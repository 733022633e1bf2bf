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
from lastgood_server.tools.backups.restoring import restore as bring_back
from lastgood_server.tools.backups.unpacking import SMALL_AT_ONCE, Unpacking, content_of
from lastgood_server.tools.cli.backup_report import LARGE_AT_ONCE, LARGE_BYTES, Report
from lastgood_server.tools.cli.client import Client, Failure
from lastgood_server.tools.cli.output import paced, size_text, warn
from lastgood_server.tools.cli.send import made_of, way_back
from lastgood_server.tools.streams.format import DamagedStream
from lastgood_server.tools.streams.incoming import Received
from lastgood_server.tools.streams.sinks import Progress


def _some(names: list[str]) -> str:
    return f"{len(names)} spaces, such as {names[0]}" if len(names) > 1 else names[0]


class Restoring:
    """One restore command. If a space fails, the rest is restored anyway. `name`: for the restored space."""

    def __init__(
        self,
        client: Client,
        place: str,
        cluster: str | None,
        name: str | None,
        *,
        replace: bool,
        drill: bool,
    ) -> None:
        self._out, self._place, self._cluster = client.out, place, cluster
        self.at: datetime | None = None
        self._name, self._replace, self._drill = name, replace, drill
        self.report = Report(client.out)
        self._there: dict[Origin, int] = {}  # LVCs of the spaces that the cluster has
        self._has_restored = False

    async def one(self, store: lastgood.Store, repository: Repository, ref: tuple[str, str | None]) -> None:
        """Restores one backup of a space, by default the newest."""
        last = await runs.last_runs(repository) if ref[1] is None else []
        found = await repository.backup(*ref, await living(store, ref[0]), owner=await owner_of(store), runs=last)
        for run in last:
            if found.owner and found.owner.is_namesake_of(run.owner) and (held := run.spaces.get(found.space)):
                warn(
                    f"using the backup of cluster {found.owner}; to restore that of cluster {run.owner} instead, "
                    f"specify {found.space}@{held.backup}"
                )
        if isinstance(found, Packed):
            async with aclosing(Unpacking(store, replace=self._replace, drill=self._drill)) as unpacking:
                content = await content_of(repository, found)
                await self._tell(found, unpacking.restore(found, content, self._name or found.space))
            return
        with paced(self._out, f"restore {found.space}@{found.id}") as progress:
            await self._bring(store, repository, found, progress)

    async def all(self, store: lastgood.Store, repository: Repository, prefix: str | None) -> None:
        """Restores the spaces of one run; without a prefix its keys too."""
        owner = await owner_of(store)
        moment = await runs.consistent(repository, prefix or "", self._cluster, owner, self.at)
        chosen, run, elsewhere, _ = moment
        found: dict[str, Backup] = {}
        saved: KeysBackup | None = None

        async def find(space: str) -> None:
            with self.report.telling(space):
                found[space] = (await repository.whole_lineage(space, chosen[space]))[-1]

        packed = {name: one for name, one in chosen.items() if run is not None and not run.spaces[name].depth}
        await in_parallel([name for name in chosen if name not in packed], AT_ONCE, find)
        packs, packed_bytes = await repository.packs(run.space) if run is not None else None, 0
        if packs is not None:
            packed_bytes = sum([one.size async for items in self._read(packs, packed) for one, _ in items])
        with self.report.telling("keys"):
            saved = await keys.of_run(repository, run) if run is not None and prefix is None else None
        if self.report.failed and self._replace:  # or the cluster would have a mix of two moments
            how = "select spaces by name or with --prefix, or select an earlier run with --at"
            raise NoBackup(
                f"nothing was restored, because {len(self.report.failed)} backups of the run are missing or damaged: "
                f"{how}"
            )
        self._there = {Origin(one.name, one.uid, one.created): one.lvc async for one in store.spaces(prefix or "")}
        self.report.expect(len(chosen))
        with paced(self._out, f"restore {len(found) + len(packed)} spaces") as report:
            progress = CombinedProgress(report)
            if packs is not None and packed:
                await self._bring_packed(store, packs, packed, packed_bytes, progress.part(""))
            await self._bring_all(store, repository, found, progress)
        self.report.sum_up()
        for other, names in elsewhere:
            how = f"add --prefix {other.prefix}" if other.prefix else "restore each by its name"
            which = _some(names)
            click.echo(f"warning: another run ({other.id}) has the only or a newer backup of {which}: {how}", err=True)
        if run is not None and (deleted := [name for name in run.deleted if name.startswith(prefix or "")]):
            click.echo(f"warning: the run's backup of {_some(deleted)} was deleted on request", err=True)
        if run is not None and not run.spaces:
            click.echo(f"warning: run {run.id} contains no spaces; use --at to select an earlier run", err=True)
        if saved is not None:
            await self._bring_keys(store, repository, saved, "")
        elif run and run.keys is UNSET and prefix is None and any(map(run.owner.has, await keys.owners(repository))):
            click.echo("warning: no keys were restored, because no key backup from that run is retained", err=True)
        if run is not None:
            self._warn_of_other_clusters(run.owner, (other.owner for other in moment.foreign))
        self._fail_if_reinstalled(moment, prefix or "")

    def _warn_of_other_clusters(self, chosen: Owner, owners: Iterable[Owner]) -> None:
        others = sorted({owner for owner in owners if not chosen.has(owner)})
        if others and self._cluster is None:
            warn(
                f"selected the backups of cluster {chosen}, but {self._place} also has backups of "
                f"{', '.join(map(str, others))}; use --cluster to select another cluster"
            )

    def _fail_if_reinstalled(self, moment: runs.OneMoment, prefix: str) -> None:
        """Fails a restore that had no effect because a new cluster was backed up before the lost one was restored."""
        if self._cluster is not None or self._has_restored:
            return
        if (lost := runs.unrestored_predecessor(moment, prefix, self._there)) is not None:
            raise NoBackup(
                "no space was restored from this cluster's own backups. An earlier cluster that was also named "
                f"{lost.cluster} has backups of spaces that are missing here; to restore them, add "
                f"--cluster {lost.owner.folder}"
            )

    async def _read(self, packs: Packs, ids: dict[str, str]) -> AsyncIterator[list[Item]]:
        """Yields these backups. Reports those that can't be read, and removes them from `ids`."""
        lost: dict[str, DamagedStream] = {}
        async for items in packs.read(ids, lost):
            yield items
        for name in sorted(lost):
            self.report.fail(name, lost[name])
            del ids[name]

    async def _is_needless(self, store: lastgood.Store, one: Backup) -> bool:
        if self._drill or self._there.get(one.origin) != one.lvc or not await has_state_of(store, one):
            return False
        self.report.line(None, f"{one.space} already matches backup {one.id}", "spaces equal to their backups")
        return True

    async def _bring_packed(
        self, store: lastgood.Store, packs: Packs, ids: dict[str, str], nbytes: int, progress: Progress
    ) -> None:
        counted = Counted(secrets.token_bytes(16), nbytes)

        async def bring(item: Item) -> None:
            one, content = item
            with self.report.telling(one.space):
                if not await self._is_needless(store, one):
                    await self._tell(one, unpacking.restore(one, content, one.space))
            counted.moved.nbytes += one.bytes
            teller.progress(teller.told.done_bytes + one.size, nbytes)

        async with (
            told(store, "restore", counted, packs.objects.place, progress, codec="zstd") as teller,
            aclosing(Unpacking(store, replace=self._replace, drill=self._drill)) as unpacking,
        ):
            async for items in self._read(packs, ids):
                await in_parallel(items, SMALL_AT_ONCE, bring)

    async def _bring_all(
        self, store: lastgood.Store, repository: Repository, found: dict[str, Backup], progress: CombinedProgress
    ) -> None:
        large = asyncio.Semaphore(LARGE_AT_ONCE)

        async def bring(one: Backup) -> None:
            with self.report.telling(one.space):
                if not await self._is_needless(store, one):
                    async with large if one.size > LARGE_BYTES else nullcontext():
                        await self._bring(store, repository, one, progress.part(one.space))

        await in_parallel([found[name] for name in sorted(found)], AT_ONCE, bring)

    async def keys(self, store: lastgood.Store, repository: Repository, below: str) -> None:
        """Restores the newest keys of one cluster below a prefix."""
        owner = await runs.whose_keys(repository, self._cluster, await owner_of(store))
        self._warn_of_other_clusters(owner, await keys.owners(repository))
        saved = await keys.newest(repository, owner, self.at)
        if saved is None:
            when = " from before that time" if self.at else ""
            raise NoBackup(f"{self._place} has no backup of keys of {owner}{when}")
        await self._bring_keys(store, repository, saved, below)

    async def _bring_keys(self, store: lastgood.Store, repository: Repository, saved: KeysBackup, below: str) -> None:
        done = await keys.restore(store, repository, saved, below, replace=self._replace, drill=self._drill)
        self._has_restored |= done.written > 0
        text = f"{'drill: would restore' if self._drill else 'restored'} {done.written} keys (backup {saved.id})"
        told = {"backup": saved.id, "keys": done.written, "differ": done.differ, "drill": self._drill}
        self._out.line(told, text)
        if done.differ:
            what = (
                f"{len(done.differ)} keys with different values were skipped, including {done.differ[0]}; use "
                "--replace to overwrite them"
            )
            self.report.failed.append(Failure(what))

    async def _bring(self, store: lastgood.Store, repository: Repository, one: Backup, progress: Progress) -> None:
        name, replace, drill = self._name, self._replace, self._drill
        await self._tell(
            one, bring_back(store, repository, one, name=name, replace=replace, drill=drill, progress=progress)
        )

    async def _tell(self, one: Backup, restoring: Awaitable[tuple[lastgood.Snapshot, Received | None]]) -> None:
        started = time.monotonic()
        whole, received = await restoring
        self._has_restored = True
        done = {
            "backup": one.id,
            **made_of(received),
            "root": whole.root,
            "size": whole.size,
            "drill": self._drill,
            "took_s": round(time.monotonic() - started, 3),
        }
        what = f"drill: all of {one.space} came back" if self._drill else f"restored {done['space']}@{done['snapshot']}"
        text = f"{what}, root {whole.root}, {size_text(whole.size)} in {done['took_s']:.1f} s (backup {one.id})"
        counted = "spaces came back in the drill" if self._drill else "spaces restored"
        if done["left_snapshot"] is not None:
            counted = "spaces replaced (each has a snapshot of its state before)"
        self.report.line(done, text + way_back(done), counted)
