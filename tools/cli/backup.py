"""`lastgood backup …`: makes, checks and restores backups of spaces in a folder or bucket."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable
from contextlib import nullcontext
from dataclasses import astuple
from datetime import datetime
from typing import Any, Final, NamedTuple, TypeVar

import click
from msgspec.structs import asdict

import lastgood
from lastgood.connection.calls import if_there
from lastgood.files import in_parallel
from lastgood.names import is_space_name
from lastgood_server.cluster.transfer.frames import CODEC_NAMES, PageCodec
from lastgood_server.tools.backups import keys
from lastgood_server.tools.backups.begin import AT_ONCE, Begun, Made, begin, living, now_utc
from lastgood_server.tools.backups.make import check, make
from lastgood_server.tools.backups.make import restore as bring_back
from lastgood_server.tools.backups.progress import CombinedProgress, tell_backed_up
from lastgood_server.tools.backups.repository import Backup, BackupList, Keep, NoBackup, Origin, Repository, Run
from lastgood_server.tools.backups.runs import (
    Scope,
    consistent,
    damaged_runs,
    deleted_spaces,
    expire,
    last_run,
    note_run,
    unchanged,
    with_rules_of_others,
)
from lastgood_server.tools.cli.client import REFUSED, Client, Failure, client_options, json_option
from lastgood_server.tools.cli.output import Output, announced, paced, readable, size_text
from lastgood_server.tools.cli.refs import EVERY, SPACE, TIME, Word
from lastgood_server.tools.cli.send import (
    CAUGHT,
    BucketOptions,
    bucket_options,
    codec_option,
    is_bucket,
    made_of,
    open_objects,
    stopped,
    way_back,
)
from lastgood_server.tools.cli.update import tell_on_trial
from lastgood_server.tools.streams.format import DamagedStream
from lastgood_server.tools.streams.sinks import Progress


def _backup_ref(text: str) -> tuple[str, str | None] | None:
    space, at, identity = text.partition("@")
    return (space, identity or None) if is_space_name(space) and bool(at) == bool(identity) else None


REF: Final = Word("space[@backup]", _backup_ref, "is neither SPACE nor SPACE@BACKUP")


@click.group(epilog="\b\nExample:\n  lastgood backup run s3://bucket/backups world --keep-last 24 --keep-daily 14")
def backup() -> None:
    """Back up spaces to a directory or a bucket; verify and restore the backups."""


@backup.command(
    "run",
    epilog="\b\nExample:\n  lastgood backup run /srv/backups world --full-every 30 --keep-last 24 --keep-daily 14\n  "
    "lastgood backup run s3://bucket/backups --prefix room- --every 1h --keep-hourly 48",
)
@click.argument("place", metavar="FOLDER|s3://BUCKET/PREFIX")
@click.argument("spaces", type=SPACE, nargs=-1)
@click.option("--prefix", default=None, help="All spaces with this prefix, instead of naming them; '' for all.")
@click.option("--every", "every_s", type=EVERY, default=None, help="Repeat after 30m, 1h, 1d … until stopped.")
@click.option("--full-every", type=click.IntRange(1), default=30, show_default=True, help="How often a full one.")
@click.option("--full", is_flag=True, help="Make full backups, even of unchanged spaces. Use it after damage.")
@click.option("--keep-last", type=click.IntRange(0), default=0, help="Keep the newest so many.  [default: all]")
@click.option("--keep-hourly", type=click.IntRange(0), default=0, help="… and the newest of so many hours.")
@click.option("--keep-daily", type=click.IntRange(0), default=0, help="… of so many days.")
@click.option("--keep-weekly", type=click.IntRange(0), default=0, help="… of so many weeks.")
@click.option("--keep-monthly", type=click.IntRange(0), default=0, help="… of so many months.")
@click.option(
    "--keep-deleted",
    "keep_deleted_s",
    type=EVERY,
    default=None,
    help="Keep only the last backup of spaces deleted this long ago.",
)
@codec_option
@bucket_options
@client_options
def run(
    client: Client,
    place: str,
    spaces: tuple[str, ...],
    prefix: str | None,
    every_s: int | None,
    full_every: int,
    full: bool,
    keep_deleted_s: int | None,
    codec: str,
    bucket: BucketOptions,
    **keep: int,
) -> None:
    """Back up what changed since the last backup, then delete old backups as the --keep options say.

    All spaces are saved as they were at one moment. An interrupted run is completed first. If a space fails, the others
    are still saved, and the exit status is 1.
    """
    if bool(spaces) == (prefix is not None):
        raise click.UsageError("name spaces, or give --prefix ('' for all spaces)")
    what = Chosen(spaces, prefix)
    kept = Keep(**{name.removeprefix("keep_"): many for name, many in keep.items()})
    rules = Rules(kept, 1 if full else full_every, keep_deleted_s, full)
    begun = False
    while True:
        started = time.monotonic()
        try:
            failed = Saving(client, place, what, rules, CODEC_NAMES[codec]).run(bucket)
        except click.UsageError as error:
            if not begun:
                raise
            failed = Failure(error.message)  # the file with credentials is being replaced
        begun = True
        if every_s is None:
            if failed is not None:
                raise failed
            return
        if failed is not None:
            click.echo(f"Error: {failed.message}", err=True)
        time.sleep(max(0.0, every_s - (time.monotonic() - started)))


def _local(place: str, bucket: BucketOptions, work: Callable[[Repository], Awaitable[T]]) -> T:
    """Runs work that needs no cluster."""
    try:
        with announced(f"reading {place}"):
            return asyncio.run(at_place(place, bucket, work))
    except CAUGHT as error:
        raise stopped(error) from None


@backup.command("list", epilog="\b\nExample:\n  lastgood backup list s3://bucket/backups world")
@click.argument("place", metavar="FOLDER|s3://BUCKET/PREFIX")
@click.argument("space", type=SPACE, required=False)
@bucket_options
@json_option
def list_(place: str, space: str | None, bucket: BucketOptions, as_json: bool) -> None:
    """List backups, oldest first, also damaged ones. Needs no cluster.

    The exit status is 1 if there is none of the named space, or a folder has none at all.
    """
    out = Output(as_json=as_json)

    async def work(repository: Repository) -> list[tuple[str, BackupList]]:
        if space is not None:
            shelf = await repository.shelf(space)
            if not (shelf.backups or shelf.damaged):
                raise NoBackup(f"{place} has no backup of {space}")
            return [(space, shelf)]
        names = await repository.spaces()
        # A bucket has answered at least. A folder may have been misspelled.
        if not (names or is_bucket(place)):
            raise NoBackup(f"{place} has no backup")
        return [(name, await repository.shelf(name)) for name in names]

    found = _local(place, bucket, work)
    good = [one for _, shelf in found for one in shelf.backups]
    unknown = dict.fromkeys(Backup.__struct_fields__)
    bad = [
        unknown | {"space": name, "id": one, "problem": str(error)}
        for name, shelf in found
        for one, error in shelf.damaged.items()
    ]

    def show() -> None:
        members = "space backup=id builds_on=base size pages stored=bytes created root"
        out.show(good, members, size=size_text, bytes=size_text)
        for one in bad:
            out.say(f"{one['space']}@{one['id']} can't be read: {one['problem']}")

    out.document([*({**asdict(one), "problem": None} for one in good), *bad], show)


@backup.command(
    "verify", epilog="\b\nExample:\n  lastgood backup verify /srv/backups\n  lastgood backup verify /srv/backups world"
)
@click.argument("place", metavar="FOLDER|s3://BUCKET/PREFIX")
@click.argument("ref", metavar="[SPACE[@BACKUP]]", type=REF, required=False)
@bucket_options
@json_option
def verify(place: str, ref: tuple[str, str | None] | None, bucket: BucketOptions, as_json: bool) -> None:
    """Read every byte of the backups and compare all checksums. Needs no cluster.

    The exit status is 1 if a backup is damaged or there is none.
    """
    out = Output(as_json=as_json)
    told: list[dict[str, Any]] = []
    bad: list[str] = []

    def tell(space: str | None, identity: str, problem: object, root: str | None = None) -> None:
        """Reports the result for one backup, of a space or of keys."""
        name, words = identity if space is None else f"{space}@{identity}", problem and str(problem)
        told.append({"space": space, "id": identity, "root": root, "ok": words is None, "problem": words})
        if words is not None:
            bad.append(f"{name}: {words}")
        out.say(f"{name}: {words or f'good, root {root}' if space else words or 'good'}")

    async def work(repository: Repository) -> None:
        for space in [ref[0]] if ref is not None else await repository.spaces():
            backups, damaged = await repository.shelf(space)
            chosen = backups
            if ref is not None and ref[1] is not None:
                chosen = repository.chain(await repository.backup(space, ref[1]), backups)
                damaged = {}
            for identity, damage in damaged.items():
                tell(space, identity, damage)
            rotten = set[str]()
            for one in chosen:
                problem: Exception | None = None
                try:
                    with paced(out, f"verify {one.space}@{one.id}") as progress:
                        await check(repository, one, backups, progress)
                    if one.base in rotten:
                        raise DamagedStream(f"builds on {one.base}, which is damaged")
                except CAUGHT as error:
                    problem = error
                    rotten.add(one.id)
                tell(one.space, one.id, problem, one.root)
        if ref is None:
            async for name, wrong in keys.check(repository):
                tell(None, name, wrong)
            async for name, damage in damaged_runs(repository):
                tell(None, name, damage)
        if not told:
            raise NoBackup(f"{place} has no backup" + (f" of {ref[0]}" if ref is not None else ""))

    _local(place, bucket, work)
    out.document(told, lambda: None)
    if bad:
        click.echo(readable(f"Error: {len(bad)} of {len(told)} backups are damaged: {bad[0]}"), err=True)
        click.echo("`lastgood backup run … --full` makes sound ones of what the cluster holds", err=True)
        raise SystemExit(REFUSED)
    out.say(f"{len(told)} backups are good")


@backup.command("delete", epilog="\b\nExample:\n  lastgood backup delete /srv/backups old-world")
@click.argument("place", metavar="FOLDER|s3://BUCKET/PREFIX")
@click.argument("ref", metavar="SPACE[@BACKUP]", type=REF)
@bucket_options
@json_option
def delete(place: str, ref: tuple[str, str | None], bucket: BucketOptions, as_json: bool) -> None:
    """Delete one backup, or all of a space, also the last one. Needs no cluster.

    A backup that others build on is not deleted.
    """
    gone = _local(place, bucket, lambda repository: repository.delete(*ref, now_utc()))
    Output(as_json=as_json).line({"space": ref[0], "deleted": gone}, f"{ref[0]}: deleted {len(gone)}")


@backup.command(
    "restore",
    epilog="\b\nExample:\n  lastgood backup restore s3://bucket/backups world --space world-copy\n  "
    "lastgood backup restore s3://bucket/backups world@20261122T100000Z-0a1b2c3d --replace\n  "
    "lastgood backup restore s3://bucket/backups world --drill\n  "
    "lastgood backup restore s3://bucket/backups --all --prefix room- --at 'yesterday 18:00'",
)
@click.argument("place", metavar="FOLDER|s3://BUCKET/PREFIX")
@click.argument("ref", metavar="[SPACE[@BACKUP]]", type=REF, required=False)
@click.option("--all", "all_", is_flag=True, help="All spaces as they were at the moment of the last run.")
@click.option("--prefix", default=None, help="With --all: only spaces with this prefix, and no keys.")
@click.option(
    "--keys", "keys_below", default=None, metavar="PREFIX", help="The keys with this prefix; '' for all keys."
)
@click.option("--at", type=TIME, default=None, help="With --all or --keys: use the last run that had ended by then.")
@click.option(
    "--cluster", default=None, metavar="ID", help="With --all: the cluster that made them.  [default: this one]"
)
@click.option("--space", "name", type=SPACE, default=None, help="Name of the restored space.  [default: the same]")
@click.option("--replace", is_flag=True, help="Replace an existing space; `lastgood rollback` undoes it.")
@click.option("--drill", is_flag=True, help="Only test the restore, and delete the result.")
@bucket_options
@client_options
def restore(
    client: Client,
    place: str,
    ref: tuple[str, str | None] | None,
    all_: bool,
    prefix: str | None,
    keys_below: str | None,
    at: str | None,
    cluster: str | None,
    name: str | None,
    replace: bool,
    drill: bool,
    bucket: BucketOptions,
) -> None:
    """Restore a backup, by default the newest, or --all with the keys, or --keys alone. A space appears all at once,
    after its checksum was compared.

    Run it again to continue an interrupted restore.
    """
    if drill and (name is not None or replace):
        raise click.UsageError("--drill makes no space: --space and --replace do not go with it")
    if [all_, ref is not None, keys_below is not None].count(True) != 1:
        raise click.UsageError("name one space, or give --all or --keys")
    if (ref is None and name is not None) or (not all_ and prefix is not None) or (ref and (cluster or at)):
        raise click.UsageError("--space is for one space, --prefix, --at and --cluster go with --all")
    restoring = Restoring(client, place, cluster, name, replace=replace, drill=drill)

    async def work(store: lastgood.Store, repository: Repository) -> None:
        restoring.at = None if at is None else await store.when(at)
        if keys_below is not None:
            await restoring.keys(store, repository, keys_below, expected=True)
        elif ref is not None:
            await restoring.one(store, repository, ref)
        else:
            await restoring.all(store, repository, prefix)

    try:
        client.run(lambda store: at_place(place, bucket, lambda repository: work(store, repository)))
    except CAUGHT as error:
        raise stopped(error) from None
    if restoring.failed:
        raise restoring.failed[-1]


# ------------------------------------------------------------------
# `lastgood backup restore`: restores one space, all spaces, or keys.


class Restoring:
    """One restore command. `failed`: what could not be restored; the rest is restored anyway. `name`: for the
    restored space."""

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
        self.failed: list[Failure] = []

    async def one(self, store: lastgood.Store, repository: Repository, ref: tuple[str, str | None]) -> None:
        """Restores one backup of a space, by default the newest."""
        found = await repository.backup(*ref, living=await living(store, ref[0]))
        with paced(self._out, f"restore {found.space}@{found.id}") as progress:
            await self._bring(store, repository, found, progress)

    async def all(self, store: lastgood.Store, repository: Repository, prefix: str | None) -> None:
        """Restores all spaces as of one moment; without a prefix the keys too."""
        owner = await keys.owner_of(store)
        chosen, elsewhere = await consistent(repository, prefix or "", self._cluster, owner, self.at)
        there = {Origin(one.name, one.uid, one.created): one.lvc async for one in store.spaces(prefix or "")}
        large = asyncio.Semaphore(LARGE_AT_ONCE)

        async def bring_one(space: str) -> None:
            try:
                found = (await repository.lineage(space, chosen[space]))[-1]
                if not self._drill and there.get(found.origin) == found.lvc:
                    self._out.say(f"{space} is what its backup {found.id} holds")
                    return
                async with large if found.size > LARGE_BYTES else nullcontext():
                    await self._bring(store, repository, found, combined.part(space))
            except TOLD as error:
                self.failed.append(stopped(error))
                click.echo(f"{space}: {self.failed[-1].message}", err=True)

        with paced(self._out, f"restore {len(chosen)} spaces") as progress:
            combined = CombinedProgress(progress)
            await in_parallel(chosen, AT_ONCE, bring_one)
        for other, names in elsewhere:
            how = f"add --prefix {other.prefix}" if other.prefix else "restore each by its name"
            which = f"{len(names)} spaces, such as {names[0]}" if len(names) > 1 else names[0]
            click.echo(f"warning: another run ({other.id}) has the only or a newer backup of {which}: {how}", err=True)
        if prefix is None:
            await self.keys(store, repository, "", expected=False)

    async def keys(self, store: lastgood.Store, repository: Repository, below: str, *, expected: bool) -> None:
        """Restores the newest keys below a prefix. `expected`: it is an error if there are none."""
        saved = await keys.newest(repository, self._cluster, await keys.owner_of(store), self.at)
        if saved is None:
            if expected:
                raise NoBackup(f"{self._place} has no backup of keys{' from before that time' if self.at else ''}")
            return
        done = await keys.restore(store, repository, saved, below, replace=self._replace, drill=self._drill)
        text = f"{'drill: would restore' if self._drill else 'restored'} {done.written} keys (backup {saved.id})"
        told = {"backup": saved.id, "keys": done.written, "differ": done.differ, "drill": self._drill}
        self._out.line(told, text)
        if done.differ:
            what = f"{len(done.differ)} keys hold something else and stay, as {done.differ[0]}: see --replace"
            self.failed.append(Failure(what))

    async def _bring(self, store: lastgood.Store, repository: Repository, one: Backup, progress: Progress) -> None:
        started = time.monotonic()
        whole, received = await bring_back(
            store, repository, one, name=self._name, replace=self._replace, drill=self._drill, progress=progress
        )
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
        self._out.line(done, text + way_back(done))


# ------------------------------------------------------------------
# One run of `lastgood backup run`: backs up each space that has changed, and the keys.

T = TypeVar("T")
LARGE_BYTES: Final = 16 << 20
LARGE_AT_ONCE: Final = 2  # each takes about 50 MB of memory
TOLD: Final[tuple[type[Exception], ...]] = (*CAUGHT, lastgood.LastgoodError, OSError)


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
    anew: bool


class Saving:
    """One run. `failed`: what could not be backed up; the rest is saved anyway."""

    def __init__(self, client: Client, place: str, chosen: Chosen, rules: Rules, codec: PageCodec) -> None:
        self._client, self._out, self._place = client, client.out, place
        self._chosen, self._rules, self._codec = chosen, rules, codec
        self.failed: list[Failure] = []
        self._complete: dict[str, str] = {}  # backups of the last complete run, which `restore --all` needs

    def run(self, bucket: BucketOptions) -> Failure | None:
        """Runs the backup. Returns the last failure, None if there was none."""
        try:
            self._client.run(lambda store: at_place(self._place, bucket, lambda found: self._work(store, found)))
        except Failure as error:
            self.failed.append(error)
        except CAUGHT as error:
            self.failed.append(stopped(error))
        return self.failed[-1] if self.failed else None

    async def _work(self, store: lastgood.Store, repository: Repository) -> None:
        prefix, rules = self._chosen.prefix, self._rules
        scope = Scope(await keys.owner_of(store), prefix, self._chosen.spaces)
        last, infos = await last_run(repository, scope), await scope.infos(store)
        self._complete = {name: one.backup for name, one in last.spaces.items()} if last is not None else {}
        if prefix is not None and (fleet := await store.fleet()) is not None and fleet.down:
            # The run must not count, or the spaces of that cluster would seem to be deleted.
            self.failed.append(stopped(lastgood.Unavailable(f"no backup of cluster {', '.join(fleet.down)}")))
            click.echo(self.failed[-1].message, err=True)
        elif not infos and prefix is not None:
            if not prefix and await self._save_keys(store, repository, scope):
                await tell_backed_up(store, scope, repository.objects.place)
                return
            raise lastgood.NotFound(f"no space begins with {prefix!r}")
        await tell_on_trial(store, self._chosen.spaces, prefix, self._out.say)
        done = await self._make_all(store, repository, infos, None if rules.anew else last)
        for old in [one.backup for one in done.values() if one.went_on]:
            if await _has_changed(store, old):  # the request was for the present state, all of one moment
                done |= await self._make_all(store, repository, infos, None)
                break
        await self._save_keys(store, repository, scope)
        if self.failed:
            return
        backups = {name: one.backup for name, one in done.items()}
        gone = await deleted_spaces(repository, last, backups, now_utc())
        if rules.keep_deleted_s is not None:
            for name, ids in (await expire(repository, gone, rules.keep_deleted_s, now_utc())).items():
                text = f"{name}, which is no more: deleted {len(ids)}, kept the last"
                self._out.line({"space": name, "deleted": ids}, text)
        await note_run(repository, scope, last, backups, infos, rules.keep, now_utc(), gone)
        await tell_backed_up(store, scope, repository.objects.place)

    async def _make_all(
        self, store: lastgood.Store, repository: Repository, infos: dict[str, lastgood.SpaceInfo], last: Run | None
    ) -> dict[str, Made]:
        """Makes a backup of each space, unless its last one has the same state."""
        names, full_every = list(self._chosen.spaces) or list(infos), self._rules.full_every
        latest = last.spaces if last is not None else {}
        same = await unchanged(repository, last, infos)
        begun = await begin(store, repository, names, full_every=full_every, latest=latest, same=same)
        rules_changed = last is not None and last.keep != astuple(self._rules.keep)
        done: dict[str, Made] = {}
        large = asyncio.Semaphore(LARGE_AT_ONCE)

        async def end(name: str) -> None:
            made = begun[name]
            try:
                if isinstance(made, Exception):
                    raise made
                if isinstance(made, Begun):
                    async with large if made.snapshot.size > LARGE_BYTES else nullcontext():
                        made = await make(store, repository, made, codec=self._codec, progress=progress.part(name))
                self._tell(made)
                done[name] = made
                await self._prune(repository, name, made, rules_changed)
            except TOLD as error:
                self.failed.append(stopped(error))
                click.echo(f"{name}: {self.failed[-1].message}", err=True)

        with paced(self._out, f"backup {self._place}") as report:
            progress = CombinedProgress(report)
            await in_parallel(begun, AT_ONCE, end)
        return done

    async def _prune(self, repository: Repository, name: str, made: Made, rules_changed: bool) -> None:
        """Deletes old backups by the rules. An error here does not affect the new backup, which exists and was
        reported.

        Without rules this only removes leftovers of other clients, and only after a full backup, because histories are
        long.
        """
        keep = self._rules.keep
        if rules_changed or (not made.unchanged and (made.backup.base is None or not keep.everything)):
            spared = self._complete.get(name)
            gone = await repository.prune(made.backup.origin, keep, now_utc(), made=made.backup.id, spared=spared)
            if gone:
                self._out.line({"space": name, "deleted": gone}, f"{name}: deleted {len(gone)} that need not stay")

    async def _save_keys(self, store: lastgood.Store, repository: Repository, scope: Scope) -> bool:
        """Backs up the keys. Returns whether there are any."""
        keep = await with_rules_of_others(repository, scope, self._rules.keep)
        saved = await keys.save(store, repository, keep, now_utc(), anew=self._rules.anew)
        if saved is not None and saved.fresh:
            one = saved.backup
            self._out.line({"keys": one.keys, "id": one.id, "index": one.index}, f"{one.keys} keys: backup {one.id}")
        return saved is not None

    def _tell(self, made: Made) -> None:
        one = made.backup
        kind = "full" if one.base is None else "incremental"
        text = f"{one.space}: {kind} backup {one.id}, {one.pages} pages, {size_text(one.bytes)}"
        if made.unchanged:
            text = f"{one.space}: unchanged since backup {one.id}"
        self._out.line({**asdict(one), "went_on": made.went_on, "unchanged": made.unchanged}, text)


async def at_place(place: str, bucket: BucketOptions, work: Callable[[Repository], Awaitable[T]]) -> T:
    """Runs work on the backups in a folder or bucket."""
    objects = await asyncio.to_thread(open_objects, place, bucket)  # credentials may come over the network
    try:
        return await work(Repository(objects))
    finally:
        await objects.close()


async def _has_changed(store: lastgood.Store, backup: Backup) -> bool:
    """Tells whether the space has changed since the backup."""
    now = await if_there(store.space_info(backup.space))
    return now is not None and (now.uid, now.lvc) != (backup.uid, backup.lvc)
