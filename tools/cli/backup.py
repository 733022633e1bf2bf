"""`lastgood backup …`: makes, checks and restores backups of spaces in a directory or bucket."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import astuple
from datetime import datetime
from typing import Any, Final, NamedTuple, TypeVar

import click
from msgspec import UNSET
from msgspec.structs import asdict

import lastgood
from lastgood.connection.calls import if_there
from lastgood.files import in_parallel
from lastgood.names import is_space_name
from lastgood_server.cluster.transfer.frames import CODEC_NAMES, PageCodec
from lastgood_server.tools.backups import keys, runs
from lastgood_server.tools.backups.begin import AT_ONCE, Begun, Made, begin, has_state_of, living, now_utc, owner_of
from lastgood_server.tools.backups.keys import KeysBackup, Saved
from lastgood_server.tools.backups.make import check, make
from lastgood_server.tools.backups.make import restore as bring_back
from lastgood_server.tools.backups.progress import CombinedProgress, tell_backed_up
from lastgood_server.tools.backups.repository import Backup, BackupList, Keep, NoBackup, Origin, Owner, Repository, Run
from lastgood_server.tools.backups.runs import Scope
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
@click.option("--keep-last", type=click.IntRange(0), default=0, help="Keep the newest so many runs.  [default: all]")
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
    """Back up what changed since the last backup, then delete old runs as the --keep options say.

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
    """List backups, oldest first, also damaged ones; without SPACE and --json also the runs. Needs no cluster.

    The exit status is 1 if there is none of the named space, or a directory has none at all.
    """
    out = Output(as_json=as_json)
    ran: list[tuple[str, str, str, int, str]] = []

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
        if not as_json:
            ran.extend([_row_of(run) async for _, run in runs.all_runs(repository) if isinstance(run, Run)])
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
        if ran:
            out.say("")
            out.table(["run", "cluster", "over", "spaces", "keys"], sorted(ran))

    out.document([*({**asdict(one), "problem": None} for one in good), *bad], show)


def _row_of(run: Run) -> tuple[str, str, str, int, str]:
    over = "named spaces" if run.prefix is None else f"--prefix {run.prefix!r}"
    return run.id, str(run.owner), over, len(run.spaces), run.keys if isinstance(run.keys, str) else ""


@backup.command(
    "verify", epilog="\b\nExample:\n  lastgood backup verify /srv/backups\n  lastgood backup verify /srv/backups world"
)
@click.argument("place", metavar="FOLDER|s3://BUCKET/PREFIX")
@click.argument("ref", metavar="[SPACE[@BACKUP]]", type=REF, required=False)
@bucket_options
@json_option
def verify(place: str, ref: tuple[str, str | None] | None, bucket: BucketOptions, as_json: bool) -> None:
    """Read every byte of the backups, compare all checksums, and check that each run is whole. Needs no cluster.

    The exit status is 1 if a backup is damaged or there is none.
    """
    out = Output(as_json=as_json)
    told: list[dict[str, Any]] = []
    bad: list[str] = []
    sound: dict[tuple[str, str], bool] = {}

    def tell(space: str | None, identity: str, problem: object, root: str | None = None) -> None:
        """Reports the result for one backup, of a space or of keys."""
        name, words = identity if space is None else f"{space}@{identity}", problem and str(problem)
        told.append({"space": space, "id": identity, "root": root, "ok": words is None, "problem": words})
        sound[space or "", identity] = words is None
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
            damaged_keys = {f"{name}/" for (space, name), is_sound in sound.items() if not (space or is_sound)}
            async for name, wrong in runs.broken_runs(repository, sound, damaged_keys):
                tell(None, name, wrong)
        if not told:
            raise NoBackup(f"{place} has no backup" + (f" of {ref[0]}" if ref is not None else ""))

    _local(place, bucket, work)
    out.document(told, lambda: None)
    if bad:
        broken = sum(one.startswith("runs/") for one in bad)
        found = [f"{len(bad) - broken} of {len(told) - broken} backups are damaged"] if len(bad) > broken else []
        found += [f"{broken} runs can't be restored"] if broken else []
        click.echo(readable(f"Error: {', '.join(found)}: {bad[0]}"), err=True)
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

    A backup that others build on is not deleted. Runs keep their other spaces.
    """
    gone = _local(place, bucket, lambda repository: runs.delete(repository, *ref, now_utc()))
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
            await restoring.keys(store, repository, keys_below)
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


@contextmanager
def _telling(failed: list[Failure], what: str) -> Iterator[None]:
    """Reports a failure, adds it to the list, and goes on."""
    try:
        yield
    except TOLD as error:
        failed.append(stopped(error))
        click.echo(f"{what}: {failed[-1].message}", err=True)


def _some(names: list[str]) -> str:
    return f"{len(names)} spaces, such as {names[0]}" if len(names) > 1 else names[0]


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
        last = await runs.last_runs(repository) if ref[1] is None else []
        found = await repository.backup(*ref, await living(store, ref[0]), owner=await owner_of(store), runs=last)
        with paced(self._out, f"restore {found.space}@{found.id}") as progress:
            await self._bring(store, repository, found, progress)

    async def all(self, store: lastgood.Store, repository: Repository, prefix: str | None) -> None:
        """Restores the spaces of one run; without a prefix its keys too."""
        owner = await owner_of(store)
        chosen, run, elsewhere = await runs.consistent(repository, prefix or "", self._cluster, owner, self.at)
        found: dict[str, Backup] = {}
        saved: KeysBackup | None = None

        async def find(space: str) -> None:
            with _telling(self.failed, space):
                found[space] = (await repository.whole_lineage(space, chosen[space]))[-1]

        await in_parallel(chosen, AT_ONCE, find)
        with _telling(self.failed, "keys"):
            saved = await keys.of_run(repository, run) if run is not None and prefix is None else None
        if self.failed and self._replace:  # or the cluster would have a mix of two moments
            how = "restore spaces by --prefix or by name, or an earlier run by --at"
            raise NoBackup(f"nothing was restored, because {len(self.failed)} backups of the run are not whole: {how}")
        await self._bring_all(store, repository, found, prefix or "")
        for other, names in elsewhere:
            how = f"add --prefix {other.prefix}" if other.prefix else "restore each by its name"
            which = _some(names)
            click.echo(f"warning: another run ({other.id}) has the only or a newer backup of {which}: {how}", err=True)
        if run is not None and (deleted := [name for name in run.deleted if name.startswith(prefix or "")]):
            click.echo(f"warning: the run's backup of {_some(deleted)} was deleted on request", err=True)
        if saved is not None:
            await self._bring_keys(store, repository, saved, "")
        elif run and run.keys is UNSET and prefix is None and any(map(run.owner.has, await keys.owners(repository))):
            click.echo("warning: no keys were restored: none of the time of that run are kept", err=True)

    async def _bring_all(
        self, store: lastgood.Store, repository: Repository, found: dict[str, Backup], prefix: str
    ) -> None:
        there = {Origin(one.name, one.uid, one.created): one.lvc async for one in store.spaces(prefix)}
        large = asyncio.Semaphore(LARGE_AT_ONCE)

        async def bring(one: Backup) -> None:
            with _telling(self.failed, one.space):
                if not self._drill and there.get(one.origin) == one.lvc and await has_state_of(store, one):
                    self._out.say(f"{one.space} is what its backup {one.id} holds")
                    return
                async with large if one.size > LARGE_BYTES else nullcontext():
                    await self._bring(store, repository, one, combined.part(one.space))

        with paced(self._out, f"restore {len(found)} spaces") as progress:
            combined = CombinedProgress(progress)
            await in_parallel([found[name] for name in sorted(found)], AT_ONCE, bring)

    async def keys(self, store: lastgood.Store, repository: Repository, below: str) -> None:
        """Restores the newest keys of one cluster below a prefix."""
        owner = await runs.whose_keys(repository, self._cluster, await owner_of(store))
        saved = await keys.newest(repository, owner, self.at)
        if saved is None:
            when = " from before that time" if self.at else ""
            raise NoBackup(f"{self._place} has no backup of keys of {owner}{when}")
        await self._bring_keys(store, repository, saved, below)

    async def _bring_keys(self, store: lastgood.Store, repository: Repository, saved: KeysBackup, below: str) -> None:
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
TURNS_MAX: Final = 3  # of one run: each finishes what killed runs have begun, and the last one saves the present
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
        scope = Scope(await owner_of(store), prefix, self._chosen.spaces)
        last, infos = await runs.last_run(repository, scope), await scope.infos(store)
        if prefix is not None and (fleet := await store.fleet()) is not None and fleet.down:
            # The run must not count, or the spaces of that cluster would seem to be deleted.
            self.failed.append(stopped(lastgood.Unavailable(f"no backup of cluster {', '.join(fleet.down)}")))
            click.echo(self.failed[-1].message, err=True)
        elif not infos and prefix is not None:
            if not prefix and (saved := await self._save_keys(store, repository, scope.cluster)):
                await self._prune(repository, scope.cluster, {}, saved, rules_changed=False)
                await tell_backed_up(store, scope, repository.objects.place)
                return
            raise lastgood.NotFound(f"no space begins with {prefix!r}")
        await tell_on_trial(store, self._chosen.spaces, prefix, self._out.say)
        done = await self._make_present(store, repository, infos, None if rules.anew else last)
        saved = await self._save_keys(store, repository, scope.cluster)
        if not self.failed:
            await self._note(repository, scope, last, {name: one.backup for name, one in done.items()}, infos, saved)
        rules_changed = last is not None and last.keep != astuple(rules.keep)
        await self._prune(repository, scope.cluster, done, saved, rules_changed=rules_changed)
        if not self.failed:
            await tell_backed_up(store, scope, repository.objects.place)

    async def _make_present(
        self, store: lastgood.Store, repository: Repository, infos: dict[str, lastgood.SpaceInfo], last: Run | None
    ) -> dict[str, Made]:
        """Makes backups of the present state, all of one moment. Finishes first what killed runs have begun."""
        done: dict[str, Made] = {}
        for turn in range(TURNS_MAX):
            made = await self._make_all(store, repository, infos, None if turn else last)
            done |= made
            is_old = any([await _has_changed(store, one.backup) for one in made.values() if one.went_on])
            if not is_old or (turn and self.failed):
                return done
        self.failed.append(Failure("other runs keep beginning backups of these spaces: run again"))
        return done

    async def _make_all(
        self, store: lastgood.Store, repository: Repository, infos: dict[str, lastgood.SpaceInfo], last: Run | None
    ) -> dict[str, Made]:
        """Makes a backup of each space, unless its last one has the same state."""
        names, full_every = list(self._chosen.spaces) or list(infos), self._rules.full_every
        latest = last.spaces if last is not None else {}
        same = await runs.unchanged(repository, last, infos)
        begun = await begin(store, repository, names, full_every=full_every, latest=latest, same=same)
        done: dict[str, Made] = {}
        large = asyncio.Semaphore(LARGE_AT_ONCE)

        async def end(name: str) -> None:
            made = begun[name]
            with _telling(self.failed, name):
                if isinstance(made, Exception):
                    raise made
                if isinstance(made, Begun):
                    async with large if made.snapshot.size > LARGE_BYTES else nullcontext():
                        made = await make(store, repository, made, codec=self._codec, progress=progress.part(name))
                self._tell(made)
                done[name] = made

        with paced(self._out, f"backup {self._place}") as report:
            progress = CombinedProgress(report)
            await in_parallel(begun, AT_ONCE, end)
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
        gone, keep_s = await runs.deleted_spaces(repository, last, backups, now_utc()), self._rules.keep_deleted_s
        expired = {} if keep_s is None else await runs.expire(repository, scope.cluster, gone, keep_s, now_utc())
        for name, ids in expired.items():
            text = f"{name}, which is no more: deleted {len(ids)}, kept the last"
            self._out.line({"space": name, "deleted": ids}, text)
        await runs.note_run(repository, scope, last, backups, infos, self._rules.keep, now_utc(), gone, saved)

    async def _prune(
        self, repository: Repository, owner: Owner, done: dict[str, Made], saved: Saved | None, *, rules_changed: bool
    ) -> None:
        """Deletes old backups that no run names, by the rules. An error here does not affect the new backups.

        Without rules this only removes leftovers of other clients, and only after a full backup, because histories are
        long.
        """
        keep, named = self._rules.keep, runs.Named(repository)

        async def prune(made: Made) -> None:
            one, name = made.backup, made.backup.space
            if not (rules_changed or (not made.unchanged and (one.base is None or not keep.everything))):
                return
            with _telling(self.failed, name):
                gone = await repository.prune(
                    one.origin, keep, now_utc(), made=one.id, owner=owner, needed=named.backups
                )
                if gone:
                    self._out.line({"space": name, "deleted": gone}, f"{name}: deleted {len(gone)} that need not stay")

        await in_parallel(done.values(), AT_ONCE, prune)
        if saved is not None and (saved.fresh or rules_changed) and not keep.everything:
            await keys.prune(repository, saved.backup, keep, await named.runs())

    def _tell(self, made: Made) -> None:
        one = made.backup
        kind = "full" if one.base is None else "incremental"
        text = f"{one.space}: {kind} backup {one.id}, {one.pages} pages, {size_text(one.bytes)}"
        if made.unchanged:
            text = f"{one.space}: unchanged since backup {one.id}"
        self._out.line({**asdict(one), "went_on": made.went_on, "unchanged": made.unchanged}, text)


async def at_place(place: str, bucket: BucketOptions, work: Callable[[Repository], Awaitable[T]]) -> T:
    """Runs work on the backups in a directory or bucket."""
    objects = await asyncio.to_thread(open_objects, place, bucket)  # credentials may come over the network
    try:
        return await work(Repository(objects))
    finally:
        await objects.close()


async def _has_changed(store: lastgood.Store, backup: Backup) -> bool:
    """Tells whether the space has changed since the backup."""
    now = await if_there(store.space_info(backup.space))
    return now is not None and (now.uid, now.lvc) != (backup.uid, backup.lvc)
