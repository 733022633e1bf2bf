"""One run of `lastgood backup run`: backs up each space that has changed, and the keys."""

from __future__ import annotations

import asyncio
from contextlib import nullcontext
from dataclasses import astuple
from random import Random
from typing import Final, NamedTuple

import click
from msgspec.structs import asdict

import lastgood
from lastgood.connection.calls import if_there
from lastgood.files import in_parallel
from lastgood_server.cluster.transfer.frames import PageCodec
from lastgood_server.tools.backups import deleting, keys, retiring, runs
from lastgood_server.tools.backups.begin import Begun, Made, begin, now_utc, owner_of
from lastgood_server.tools.backups.cut import AT_ONCE, Cutter
from lastgood_server.tools.backups.documents import Backup, Owner, Packed, Run
from lastgood_server.tools.backups.keys import Saved
from lastgood_server.tools.backups.make import make
from lastgood_server.tools.backups.packing import Outcome, Packing
from lastgood_server.tools.backups.progress import CombinedProgress, tell_backed_up
from lastgood_server.tools.backups.pruning import Pruning
from lastgood_server.tools.backups.repository import Repository
from lastgood_server.tools.backups.retention import Keep
from lastgood_server.tools.backups.runs import Scope
from lastgood_server.tools.backups.stored_runs import Named
from lastgood_server.tools.cli.backup_report import LARGE_AT_ONCE, LARGE_BYTES, Report, at_place
from lastgood_server.tools.cli.client import Client, Failure
from lastgood_server.tools.cli.output import paced, readable, size_text
from lastgood_server.tools.cli.send import (
    CAUGHT,
    BucketOptions,
    stopped,
)
from lastgood_server.tools.cli.update import tell_on_trial
from lastgood_server.tools.streams.outgoing import WrongPage

TURNS_MAX: Final = 3  # of one run: each finishes what killed runs have begun, and the last one saves the present


class Chosen(NamedTuple):
    """Spaces to back up: those named, or else all with this prefix."""

    spaces: tuple[str, ...]
    prefix: str | None


class Rules(NamedTuple):
    """Rules for which backups to keep, and how often to make a full one. `anew`: back everything up again, changed
    or not."""

    keep: Keep
    full_every: int
    keep_deleted_s: int | None
    purge_deleted_s: int | None
    anew: bool


class Saving:
    """One run. If a space fails, the rest is saved anyway."""

    def __init__(self, client: Client, place: str, chosen: Chosen, rules: Rules, codec: PageCodec) -> None:
        self._client, self._out, self._place = client, client.out, place
        self._chosen, self._rules, self._codec = chosen, rules, codec
        self.report = Report(client.out)
        self._by_undo = True

    def run(self, bucket: BucketOptions) -> Failure | None:
        """Runs the backup. Returns the last failure, None if there was none."""
        try:
            self._client.run(lambda store: at_place(self._place, bucket, lambda found: self._work(store, found)))
        except Failure as error:
            self.report.failed.append(error)
        except CAUGHT as error:
            self.report.failed.append(stopped(error))
        self.report.sum_up()
        return self.report.failed[-1] if self.report.failed else None

    async def _work(self, store: lastgood.Store, repository: Repository) -> None:
        prefix, rules = self._chosen.prefix, self._rules
        scope = Scope(await owner_of(store), prefix, self._chosen.spaces)
        last, infos = await runs.last_run(repository, scope), await scope.infos(store)
        if prefix is not None and (fleet := await store.fleet()) is not None and fleet.down:
            # The run must not count, or the spaces of that cluster would seem to be deleted.
            self.report.failed.append(stopped(lastgood.Unavailable(f"no backup of cluster {', '.join(fleet.down)}")))
            click.echo(self.report.failed[-1].message, err=True)
        elif not infos and prefix is not None and (last is None or last.space != scope.folder):
            # Without an earlier run, the prefix may be misspelled. Otherwise all its spaces have been deleted.
            if not prefix and (saved := await self._save_keys(store, repository, scope.cluster)):
                await self._prune_keys(repository, saved, Named(repository), rules_changed=False)
                await tell_backed_up(store, scope, repository.objects.place)
                return
            raise lastgood.NotFound(f"no space begins with {prefix!r}")
        await tell_on_trial(store, self._chosen.spaces, prefix, self._out.say)
        self.report.expect(len(infos))
        done = await self._make_present(store, repository, scope, infos, last)
        saved = await self._save_keys(store, repository, scope.cluster)
        backups = {name: one.backup for name, one in done.items()}
        rules_changed = last is not None and last.keep != astuple(rules.keep)
        due = {name for name, one in done.items() if rules_changed or not one.unchanged}
        packs = await repository.packs(scope.folder)
        pruning = Pruning(repository, packs, scope.cluster, rules.keep, backups)
        await pruning.point(due)
        retire_before = ""
        if not self.report.failed:
            await self._note(repository, scope, last, backups, infos, saved)
            retire_before = "" if last is None else last.id
            await self._expire(repository, scope, backups)
        del done, infos, last  # the rules need their memory
        if rules.keep.everything and not rules_changed:  # only leftovers are removed, and histories are long
            due = {name for name in due if backups[name].base is None}
        await self._prune(pruning, due, retire_before)
        if rules.anew:
            await retiring.repair_indexes(repository, scope.folder)
        for damage in packs.damaged.values():
            click.echo(readable(f"warning: {damage}; this run does not need it"), err=True)
        await self._prune_keys(repository, saved, pruning.named, rules_changed=rules_changed)
        if not self.report.failed:
            await tell_backed_up(store, scope, repository.objects.place)

    async def _make_present(
        self,
        store: lastgood.Store,
        repository: Repository,
        scope: Scope,
        infos: dict[str, lastgood.SpaceInfo],
        last: Run | None,
    ) -> dict[str, Made]:
        """Makes backups of the present state, all of one moment. Finishes first what killed runs have begun."""
        done: dict[str, Made] = {}
        for turn in range(TURNS_MAX):
            by_undo = self._by_undo
            made = await self._make_all(store, repository, scope, infos, last, turn)
            if by_undo and not self._by_undo:
                self._out.say(
                    "the undo log no longer covers every small space at the backup time; retrying with snapshots"
                )
                infos.clear()
                infos |= await scope.infos(store)
                made = await self._make_all(store, repository, scope, infos, last, turn)
            done = {name: one for name, one in done.items() if name in infos} | made
            resumed = [one.backup for one in made.values() if one.went_on and not isinstance(one.backup, Packed)]
            if not any([await _has_changed(store, one) for one in resumed]) or (turn and self.report.failed):
                return done
        self.report.failed.append(Failure("other runs keep starting backups of these spaces; run the command again"))
        return done

    async def _make_all(
        self,
        store: lastgood.Store,
        repository: Repository,
        scope: Scope,
        infos: dict[str, lastgood.SpaceInfo],
        last: Run | None,
        turn: int,
    ) -> dict[str, Made]:
        """Makes a backup of each space, unless its last one has the same state."""
        unfinished = await runs.begun(repository)
        packing = Packing(store, repository, await repository.packs(scope.folder), scope, infos)
        await packing.choose(last, unfinished, Random(), anew=self._rules.anew)
        names = [name for name in self._chosen.spaces or infos if name not in packing.spaces]
        last = None if turn or self._rules.anew else last
        same = await runs.unchanged(
            repository, last, {name: infos[name] for name in (infos.keys() & names) - unfinished}
        )
        cutter, latest = (
            Cutter(store, packing.spaces, scope.prefix, by_undo=self._by_undo),
            last.spaces if last is not None else {},
        )
        begun = await begin(
            store, repository, names, full_every=self._rules.full_every, latest=latest, same=same, cutter=cutter
        )
        done: dict[str, Made] = {}
        deleted: set[str] = set()
        large = asyncio.Semaphore(LARGE_AT_ONCE)

        def take(name: str, outcome: Outcome) -> None:
            if isinstance(outcome, Made):
                self._tell(outcome)
                done[name] = outcome
            else:
                begun[name] = outcome

        async def end(name: str) -> None:
            made = begun[name]
            snapshot = made.snapshot if isinstance(made, Begun) else cutter.snapshots.get(name)
            with self.report.telling(name):
                try:
                    if isinstance(made, Exception):
                        raise made
                    if isinstance(made, Begun):
                        async with large if made.snapshot.size > LARGE_BYTES else nullcontext():
                            made = await make(store, repository, made, codec=self._codec, progress=progress.part(name))
                    take(name, made)
                except (lastgood.LastgoodError, WrongPage):  # reads by name may have reached a recreated space
                    if (
                        scope.prefix is None
                        or name not in infos
                        or await _exists(store, name, (snapshot or infos[name]).uid)
                    ):
                        raise
                    deleted.add(name)
                    await repository.discard(name, snapshot, now_utc())

        with paced(self._out, f"backup {self._place}") as report:
            progress = CombinedProgress(report)
            with self.report.telling(f"{len(packing.spaces)} small spaces"):
                await packing.save(cutter, now_utc(), progress.part(""), take)
            self._by_undo &= not packing.needs_snapshots
            await in_parallel(begun, AT_ONCE, end)
        for backup in await packing.save_deleted(cutter, deleted, now_utc()):
            take(backup.space, Made(backup, False))
        for name in sorted(deleted - done.keys()):
            del infos[name]
            text = f"{name}: skipped, because it was deleted during the run"
            self.report.line({"space": name, "skipped": True}, text, "deleted spaces skipped")
        for name in unfinished - infos.keys():
            if scope.prefix is not None and name.startswith(scope.prefix):  # a killed run had begun its backup
                await repository.discard(name, None, now_utc())
        return done

    async def _save_keys(self, store: lastgood.Store, repository: Repository, owner: Owner) -> Saved | None:
        saved = await keys.save(store, repository, owner, now_utc(), anew=self._rules.anew)
        if saved is not None and saved.fresh:
            one = saved.backup
            self._out.line({"keys": one.keys, "id": one.id, "index": one.index}, f"{one.keys} keys: backup {one.id}")
        return saved

    async def _note(
        self,
        repository: Repository,
        scope: Scope,
        last: Run | None,
        backups: dict[str, Backup],
        infos: dict[str, lastgood.SpaceInfo],
        saved: Saved | None,
    ) -> None:
        """Stores the complete run, and deletes old runs."""
        if last is not None:
            await deleting.note_deleted_spaces(repository, scope, last, backups, now_utc())
        await runs.note_run(repository, scope, last, backups, infos, self._rules.keep, now_utc(), saved)

    async def _expire(self, repository: Repository, scope: Scope, backups: dict[str, Backup]) -> None:
        """Applies --purge-deleted and --keep-deleted."""
        for period_s, purge in ((self._rules.purge_deleted_s, True), (self._rules.keep_deleted_s, False)):
            if period_s is None:
                continue
            async for name, ids in deleting.Expiry(repository, scope, backups, period_s, now_utc(), purge=purge).run():
                text = f"{name} no longer exists: deleted {len(ids)}{'' if purge else ', kept the last'}"
                self.report.line({"space": name, "deleted": ids}, text, "old backups deleted", len(ids))

    async def _prune(self, pruning: Pruning, due: set[str], retire_before: str) -> None:
        """Deletes old backups that no run names, by the rules. An error here does not affect the new backups."""
        packed: dict[str, list[str]] = {}
        with self.report.telling("packs"):
            packed = await pruning.of_packs(due, now_utc(), retire_before=retire_before)

        async def prune(name: str) -> None:
            gone = packed.get(name, [])
            with self.report.telling(name):
                gone += await pruning.of_space(name, now_utc())
            if gone:
                text = f"{name}: deleted {len(gone)} under the retention policy"
                self.report.line({"space": name, "deleted": gone}, text, "old backups deleted", len(gone))

        await in_parallel(sorted(due), AT_ONCE, prune)

    async def _prune_keys(
        self, repository: Repository, saved: Saved | None, named: Named, *, rules_changed: bool
    ) -> None:
        if saved is not None and (saved.fresh or rules_changed) and not self._rules.keep.everything:
            await keys.prune(repository, saved.backup, self._rules.keep, await named.runs())

    def _tell(self, made: Made) -> None:
        one = made.backup
        kind = "full" if one.base is None else "incremental"
        text = f"{one.space}: {kind} backup {one.id}, {one.pages} page{'s' * (one.pages != 1)}, {size_text(one.bytes)}"
        if made.unchanged:
            text = f"{one.space}: unchanged since backup {one.id}"
        document = {**asdict(one), "went_on": made.went_on, "unchanged": made.unchanged}
        self.report.line(document, text, "spaces unchanged" if made.unchanged else "spaces backed up")


async def _exists(store: lastgood.Store, name: str, uid: int) -> bool:
    info = await if_there(store.space_info(name))
    return info is not None and info.uid == uid


async def _has_changed(store: lastgood.Store, backup: Backup) -> bool:
    """Tells whether the space has changed since the backup, or has been deleted."""
    now = await if_there(store.space_info(backup.space))
    return now is None or (now.uid, now.lvc) != (backup.uid, backup.lvc)
