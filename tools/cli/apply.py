"""`lastgood apply`: makes the cluster match a set of YAML files, either once or continuously."""

from __future__ import annotations

import asyncio
import signal
import sys
import time
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from hashlib import sha256
from operator import attrgetter
from pathlib import Path
from typing import Any, Final, Literal, NamedTuple

import click
import msgspec
from msgspec import UNSET
from msgspec.structs import asdict, replace

import lastgood
from lastgood.api.operation import APPLIED_KEYS
from lastgood.requests import KeyStep
from lastgood.routes.changes import move
from lastgood.routes.rules import Rules
from lastgood.routes.state import Draft
from lastgood_server.tools.backups.documents import Owner
from lastgood_server.tools.backups.runs import Scope
from lastgood_server.tools.cli.client import REFUSED, Client, client_options, failure, wrong_usage
from lastgood_server.tools.cli.output import Output, announced, json_text, notice, readable
from lastgood_server.tools.cli.refs import EVERY
from lastgood_server.tools.desired import (
    Desired,
    DesiredRelease,
    DesiredRoute,
    DesiredSpace,
    NotDesired,
    Schedule,
    files_of,
    read_desired,
)

POLL_INTERVAL_S: Final = 2.0
SHOWN_RULE_FIELDS: Final = ("default", "cohorts", "weights", "targets")  # members of a route's rules
IMMUTABLE_SPACE_FIELDS: Final = ("page_size", "max_pages")  # can't be changed after a space was created
PAST_TENSE: Final = {"create": "created", "change": "changed", "delete": "deleted"}


class Change(NamedTuple):
    """A difference between files and cluster: present and desired value by field. `make` applies the change."""

    action: Literal["create", "change", "delete"]
    kind: Literal["space", "route"]
    name: str
    fields: dict[str, tuple[Any, Any]]
    make: Callable[[], Awaitable[Any]]


@click.command(
    epilog="\b\nExample:\n  lastgood apply games.yaml --dry-run\n  lastgood apply /srv/checkout/lastgood --watch"
)
@click.argument("path", metavar="FILE|DIR", type=click.Path(exists=True, path_type=Path))
@click.option("--dry-run", is_flag=True, help="Print the differences without applying them.")
@click.option(
    "--watch", is_flag=True, help="Keep running: watch the files, revert outside changes and run scheduled backups."
)
@click.option(
    "--prune", is_flag=True, help="Delete all spaces that no file declares. `space restore` can restore them."
)
@click.option("--prefix", default=None, help="With --prune: only spaces with this prefix.")
@client_options
def apply(client: Client, path: Path, dry_run: bool, watch: bool, prune: bool, prefix: str | None) -> None:
    """Configure spaces, policies, routes and backups from YAML files, and print each difference.

    Nothing is applied if any file has an error. Settings omitted from the files keep their values.
    """
    if watch and (dry_run or prune):
        raise click.UsageError("--watch cannot be combined with --prune or --dry-run")
    if prefix is not None and not prune:
        raise click.UsageError("--prefix requires --prune")
    if watch and not (path.is_file() or path.is_dir()):
        raise click.UsageError(f"{path} can be read only once: --watch needs a file or a directory")
    if watch:
        with suppress(KeyboardInterrupt, asyncio.CancelledError), announced(f"watching {path}; press Ctrl-C to stop"):
            asyncio.run(_watch(client, path))
        return
    with wrong_usage(NotDesired):
        desired = read_desired(files_of(path))
    if prune and not desired.spaces:
        raise click.UsageError(f"{path} declares no spaces, so --prune would delete all spaces")
    gone = prefix or "" if prune else None
    failure_count = client.run(
        lambda store: _apply_once(client.out, store, desired, gone, dry_run, ReleaseRunner(client))
    )
    if desired.backups:
        click.echo(f"backups are made while `lastgood apply --watch` runs: {', '.join(desired.backups)}", err=True)
    if failure_count:
        raise SystemExit(REFUSED)


async def _apply_once(
    out: Output,
    store: lastgood.Store,
    desired: Desired,
    prune_prefix: str | None,
    dry_run: bool,
    releases: ReleaseRunner,
) -> int:
    """Applies all differences, and returns the number that could not be applied.

    Unless `prune_prefix` is None, it also deletes the spaces with that prefix that no file declares.
    """
    changes = await _plan_changes(store, desired, partial(releases.run, store))
    if prune_prefix is not None:
        undeclared = [info async for info in store.spaces(prune_prefix) if info.name not in desired.spaces]
        changes += [Change("delete", "space", info.name, {}, lastgood.Space(store, info).delete) for info in undeclared]
    errors = [error for change in changes if (error := await _apply_change(out, change, dry_run=dry_run))]
    for error in errors:
        click.echo(f"Error: {readable(error)}", err=True)
    if not any(change.action != "change" or change.fields for change in changes):
        out.say("nothing differs")
    return len(errors)


async def _watch(client: Client, place: Path) -> None:
    """Applies differences until SIGTERM. Reports a problem once, and again only if it was solved in between."""
    followed, schedules, releases = WatchedFiles(place), BackupScheduler(client), ReleaseRunner(client)
    told: set[str] = set()
    drift, is_new = 0, False
    task = asyncio.current_task()
    if task is not None:
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
    try:
        async with client.connect() as store:

            async def start(change: RouteChange) -> None:
                releases.start(store, change, lambda text: click.echo(f"Error: {readable(text)}", err=True))

            while True:
                troubles: set[str] = set()
                try:
                    is_new = followed.look() or is_new
                except NotDesired as error:
                    troubles.add(str(error))
                try:
                    routes = {
                        name: one for name, one in followed.desired.routes.items() if name not in releases.running
                    }
                    desired = Desired(followed.desired.spaces, routes, {})
                    for change in await _plan_changes(store, desired, start):
                        count = None if is_new else drift + 1
                        trouble = await _apply_change(client.out, change, drift=count)
                        drift += bool(change.fields) and not (is_new or trouble)
                        troubles |= {trouble} - {""}
                    is_new = False
                    await schedules.look(followed.desired.backups)
                except lastgood.LastgoodError as error:
                    troubles.add(failure(error).message)
                for trouble in sorted(troubles - told):
                    click.echo(f"Error: {readable(trouble)}", err=True)
                told = troubles
                await asyncio.sleep(POLL_INTERVAL_S)
    finally:
        await releases.stop()
        await schedules.stop()


class WatchedFiles:
    """Files that others may change. A change counts when the files were the same in two looks."""

    def __init__(self, place: Path) -> None:
        self.desired = Desired({}, {}, {})
        self._path = place
        self._seen: list[object] = []
        self._read: list[object] = []

    def look(self) -> bool:
        """Returns whether `desired` has changed. Raises NotDesired while the files can't be used; the last usable
        state stays."""
        files = files_of(self._path)
        try:
            stats = [(path, path.stat()) for path in files]
        except OSError as error:
            raise NotDesired(f"{error.filename}: {error.strerror}") from None
        now: list[object] = [(path, stat.st_ino, stat.st_size, stat.st_mtime_ns) for path, stat in stats]
        before, self._seen = self._seen, now
        if now != before or now == self._read:
            return False
        self.desired = read_desired(files)
        self._read = now
        return True


async def _plan_changes(
    store: lastgood.Store, desired: Desired, release: Callable[[RouteChange], Awaitable[None]]
) -> list[Change]:
    """Returns spaces and routes that are missing or differ from the files. `release` applies changes of a route that
    need a release."""
    infos = await Scope(Owner("", ""), None, list(desired.spaces)).infos(store)
    found = []
    for name, space in desired.spaces.items():
        info = infos.get(name)
        fields = {field: (info and attrgetter(field)(info), value) for field, value in _declared_settings(space)}
        if info is None:
            make: Callable[[], Awaitable[Any]] = partial(store.space, name, create=True, **asdict(space))
            found.append(Change("create", "space", name, fields, make))
        elif differing := {field: pair for field, pair in fields.items() if pair[0] != pair[1]}:
            make = partial(lastgood.Space(store, info).set_policy, space.policy or lastgood.Policy())
            found.append(Change("change", "space", name, differing, make))
    for route in await differing_routes(store, desired.routes):
        now = route.draft.state.rules
        fields = {field: (now and getattr(now, field), getattr(route.rules, field)) for field in SHOWN_RULE_FIELDS}
        fields = {field: pair for field, pair in fields.items() if pair[0] != pair[1] and (now or pair[1])}
        action: Literal["create", "change"] = "change" if now else "create"
        make_it = partial(release, route) if route.release else partial(apply_route, store, route)
        found.append(Change(action, "route", route.service, fields, make_it))
    return found


def _declared_settings(space: DesiredSpace) -> Iterator[tuple[str, Any]]:
    """Yields the settings that a file names. A time to live may be null, which means forever."""
    for field in IMMUTABLE_SPACE_FIELDS:
        if (value := getattr(space, field)) is not None:
            yield field, value
    for field in lastgood.Policy.__struct_fields__ if space.policy is not None else ():
        value = getattr(space.policy, field)
        if value is not (UNSET if field == "ttl_s" else None):
            yield f"policy.{field}", value


async def _apply_change(out: Output, change: Change, *, dry_run: bool = False, drift: int | None = None) -> str:
    """Applies a change and prints it. Returns why that failed, or an empty text."""
    action, kind, name, fields, make = change
    if action == "change" and (fixed := [field for field in IMMUTABLE_SPACE_FIELDS if field in fields]):
        before, after = fields[fixed[0]]
        return f"space {name}: {fixed[0]} is {before} and cannot be changed, but the files specify {after}"
    try:
        if not dry_run:
            notice(await make())
    except lastgood.LastgoodError as error:
        return f"{kind} {name}: {failure(error).message}"
    if action == "change" and not fields:
        return ""  # nothing to change, and now that is noted
    told = {"action": action, kind: name, "done": not dry_run, "drift": drift}
    pairs = {field: (_format_value(before), _format_value(after)) for field, (before, after) in fields.items()}
    shown = [
        f"{field}={after}" if action == "create" else f"{field}: {before} -> {after}"
        for field, (before, after) in pairs.items()
    ]
    what = name if kind == "space" else f"route {name}"
    text = f"{action if dry_run else PAST_TENSE[action]} {what} {', '.join(shown)}".rstrip()
    changes = {field: {"before": before, "after": after} for field, (before, after) in fields.items()}
    out.line({**told, "changes": changes}, text if drift is None else f"{text} (drift {drift})")
    return ""


def _format_value(value: Any) -> str:
    return json_text(value) if isinstance(value, tuple | dict) else str(value)


# ------------------------------------------------------------------
# Routes from files. A file is only applied when it has changed: later changes by people and releases stay.
#
# Beside each route the cluster stores which rules were last applied. So a route that was rolled back stays as it is,
# and a route in the middle of a release is left alone.

CHANGE_REASON: Final = "applied from a file"


class RouteChange(NamedTuple):
    """A pending update of a route to the version and rules that a file declares."""

    service: str
    draft: Draft
    version: str
    rules: Rules
    mark_applied: KeyStep
    release: DesiredRelease | None  # to be used if the default version changes


async def differing_routes(store: lastgood.Store, routes: Mapping[str, DesiredRoute]) -> list[RouteChange]:
    """Lists routes that are missing, or whose file has changed since it was applied."""
    found = []
    for service, route in routes.items():
        digest = sha256(msgspec.json.encode(route)).hexdigest().encode()
        applied = await store.kv.get(APPLIED_KEYS + service)
        draft = await store.routes.draft(service)
        if draft.state.rules is not None and applied is not None and applied.value == digest:
            continue
        version = route.version or route.default
        before = draft.state.version
        if before == version and draft.state.rules is not None:
            before = draft.state.rules.previous
        members = {name: getattr(route, name) for name in Rules.__struct_fields__}
        rules = Rules(**{**members, "previous": before})
        mark_applied = KeyStep(
            "cas", APPLIED_KEYS + service, digest, index=0 if applied is None else applied.modify_index
        )
        now = draft.state.rules
        release = None if now is None or now.default == route.default else route.release
        found.append(RouteChange(service, draft, version, rules, mark_applied, release))
    return found


async def apply_route(store: lastgood.Store, change: RouteChange) -> None:
    """Stores the new rules of a route. Raises Conflict if the route has changed since it was read."""
    steps = [*change.draft.steps(change.version, change.rules), change.mark_applied]
    if change.draft.state.spaces is None:
        await store.kv.txn(steps, CHANGE_REASON)
    else:
        await move(store, change.draft, steps, CHANGE_REASON)


class ReleaseRunner:
    """Runs the releases that the files request, each in its own `lastgood release` process.

    A failed release is not retried until its declaration changes. An interrupted release is retried, because it never
    reached a verdict.
    """

    def __init__(self, client: Client) -> None:
        self._client = client
        self.running: dict[str, asyncio.Task[None]] = {}  # by service

    async def run(self, store: lastgood.Store, change: RouteChange) -> None:
        """Runs a release, and returns when the route matches the file. Raises LastgoodError if the release fails."""
        version, release = change.rules.default, change.release or DesiredRelease()
        options = asdict(release) | {"url": (change.rules.targets or {}).get(version)}
        if release.weights is not None:
            options["weights"] = ",".join(f"{weight:g}" for weight in release.weights)
        process = await asyncio.create_subprocess_exec(
            *LASTGOOD_COMMAND, "release", *subprocess_options(self._client, options), change.service, version
        )
        try:
            exit_status = await process.wait()
        except asyncio.CancelledError:
            process.terminate()
            await process.wait()
            raise
        if exit_status:
            await store.kv.txn([change.mark_applied])
            raise lastgood.LastgoodError(f"the release of {version} has failed")
        draft = await store.routes.draft(change.service)
        await apply_route(
            store, change._replace(draft=draft, rules=replace(change.rules, previous=draft.rules.previous))
        )

    def start(self, store: lastgood.Store, change: RouteChange, report_error: Callable[[str], None]) -> None:
        """Runs a release in the background."""

        async def run() -> None:
            try:
                await self.run(store, change)
            except lastgood.LastgoodError as error:
                report_error(f"route {change.service}: {error}")
            finally:
                del self.running[change.service]

        self.running[change.service] = asyncio.create_task(run())

    async def stop(self) -> None:
        """Aborts the running releases, which rolls them back."""
        tasks = list(self.running.values())
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)


# ------------------------------------------------------------------
# Scheduled backups, each as a `lastgood backup run` of its own.

LASTGOOD_COMMAND: Final = (sys.executable, "-P", "-m", "lastgood_server.tools.cli.main")
RETRY_DELAY_S: Final = 60


def subprocess_options(client: Client, given: Mapping[str, Any]) -> list[str]:
    """Returns the options for a command on the same cluster, from those given by name."""
    known = {name: value for name, value in given.items() if value not in (None, False)}
    known |= {"endpoints": ",".join(client.endpoints), "timeout": client.timeout_s}
    known |= {"token_file": client.token_file} if client.token_file else {}
    known |= {"cacert": client.cacert} if client.cacert else {}
    words = [f"--{name.replace('_', '-')}" + ("" if value is True else f"={value}") for name, value in known.items()]
    return [*words, *(["--json"] if client.out.as_json else []), "--"]


class ScheduledRun(NamedTuple):
    """A backup process, and the schedule as it was when the process started."""

    schedule: Schedule
    process: asyncio.subprocess.Process
    started_s: float


class BackupScheduler:
    """Starts the backups that are due. Each schedule has at most one running process.

    The first run starts immediately, because it resumes any interrupted run and stores nothing if nothing has changed.
    """

    def __init__(self, client: Client) -> None:
        self._client = client
        self._last_runs: dict[str, ScheduledRun] = {}

    async def look(self, schedules: Mapping[str, Schedule]) -> None:
        now = time.monotonic()
        for name, schedule in schedules.items():
            last = self._last_runs.get(name)
            if last is None or _is_due(last, schedule, now):
                process = await asyncio.create_subprocess_exec(
                    *LASTGOOD_COMMAND, "backup", "run", *self.words(schedule)
                )
                self._last_runs[name] = ScheduledRun(schedule, process, now)

    def words(self, schedule: Schedule) -> list[str]:
        """Returns the arguments for `lastgood backup run`."""
        given = {name: value for name, value in asdict(schedule).items() if name not in ("to", "every", "spaces")}
        return [*subprocess_options(self._client, given), schedule.to, *schedule.spaces]

    async def stop(self) -> None:
        """Terminates the running backups. The next runs resume them."""
        processes = [run.process for run in self._last_runs.values() if run.process.returncode is None]
        for process in processes:
            process.terminate()
        await asyncio.gather(*(process.wait() for process in processes))


def _is_due(last_run: ScheduledRun, schedule: Schedule, now_s: float) -> bool:
    if last_run.process.returncode is None:
        return False
    interval_s = EVERY.convert(schedule.every, None, None)
    wait_s = interval_s if last_run.process.returncode == 0 else min(interval_s, RETRY_DELAY_S)
    return schedule != last_run.schedule or now_s >= last_run.started_s + wait_s
