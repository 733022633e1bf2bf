"""`lastgood apply`: makes the cluster match a set of YAML files, either once or continuously."""

import asyncio
import signal
from collections.abc import Awaitable, Callable, Iterator
from contextlib import suppress
from functools import partial
from operator import attrgetter
from pathlib import Path
from typing import Any, Final, Literal, NamedTuple

import click
from msgspec import UNSET
from msgspec.structs import asdict

import lastgood
from lastgood_server.tools.backups.documents import Owner
from lastgood_server.tools.backups.runs import Scope
from lastgood_server.tools.cli.argument_types import all_option, checked_prefix
from lastgood_server.tools.cli.client import EXIT_REFUSED, Client, as_usage_error, client_options, to_failure
from lastgood_server.tools.cli.extensions.apply.apply_backups import BackupScheduler
from lastgood_server.tools.cli.extensions.apply.apply_routes import (
    ReleaseRunner,
    RouteChange,
    apply_route,
    differing_routes,
)
from lastgood_server.tools.cli.output import Output, announce_if_slow, escape_controls, json_text, print_notices
from lastgood_server.tools.desired import (
    DesiredSpace,
    DesiredState,
    InvalidDesiredState,
    find_desired_files,
    read_desired,
)

POLL_INTERVAL_S: Final = 2.0
SHOWN_RULE_FIELDS: Final = ("default", "cohorts", "weights", "targets")
IMMUTABLE_SPACE_FIELDS: Final = ("page_size", "max_pages")
PAST_TENSE: Final = {"create": "created", "change": "changed", "delete": "deleted"}


class Change(NamedTuple):
    """A difference between the files and the cluster, with the function that eliminates it."""

    action: Literal["create", "change", "delete"]
    kind: Literal["space", "route"]
    name: str
    fields: dict[str, tuple[Any, Any]]  # the current and the desired value of each field that differs
    execute: Callable[[], Awaitable[Any]]


@click.command(
    epilog="\b\nExample:\n  lastgood apply games.yaml --dry-run\n  lastgood apply /srv/checkout/lastgood --watch"
)
@click.argument("path", metavar="FILE|DIR", type=click.Path(exists=True, path_type=Path))
@click.option("--dry-run", is_flag=True, help="Print the differences without applying them.")
@click.option(
    "--watch", is_flag=True, help="Keep running: watch the files, revert outside changes and run scheduled backups."
)
@click.option("--prune", is_flag=True, help="With --prefix or --all: delete the spaces that no file declares.")
@click.option("--prefix", default=None, help="With --prune: only spaces with this prefix.")
@all_option()
@client_options
def apply(
    client: Client, path: Path, dry_run: bool, watch: bool, prune: bool, prefix: str | None, allows_all: bool
) -> None:
    """Configure spaces, policies, routes and backups from YAML files, and print each difference.

    Nothing is applied if any file has an error. Settings omitted from the files keep their values.
    """
    if watch and (dry_run or prune):
        raise click.UsageError("--watch cannot be combined with --prune or --dry-run")
    if (prefix is not None or allows_all) and not prune:
        raise click.UsageError("--prefix and --all require --prune")
    prune_prefix = checked_prefix(prefix, allows_all)
    if prune and prune_prefix is None:
        raise click.UsageError(
            "--prune would delete every space that no file declares, including those that programs have created; "
            "add --prefix PREFIX, or --all if that is intended"
        )
    if watch and not (path.is_file() or path.is_dir()):
        raise click.UsageError(f"{path} can be read only once: --watch needs a file or a directory")
    if watch:
        with (
            suppress(KeyboardInterrupt, asyncio.CancelledError),
            announce_if_slow(f"watching {path}; press Ctrl-C to stop"),
        ):
            asyncio.run(_watch(client, path))
        return
    with as_usage_error(InvalidDesiredState):
        desired = read_desired(find_desired_files(path, prunes=prune))
    if prune and not desired.spaces:
        raise click.UsageError(f"{path} declares no spaces, so --prune would delete all spaces")
    failure_count = client.run(
        lambda store: _apply_once(client.out, store, desired, prune_prefix, dry_run, ReleaseRunner(client))
    )
    if desired.backups:
        click.echo(f"backups are made while `lastgood apply --watch` runs: {', '.join(desired.backups)}", err=True)
    if failure_count:
        raise SystemExit(EXIT_REFUSED)


async def _apply_once(
    out: Output,
    store: lastgood.Store,
    desired: DesiredState,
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
    errors = []
    for change in changes:
        error = await _apply_change(out, change, dry_run=dry_run)
        if error:
            errors.append(error)
    for error in errors:
        _print_error(error)
    if not any(change.action != "change" or change.fields for change in changes):
        out.say("nothing differs")
    return len(errors)


def _print_error(message: str) -> None:
    click.echo(f"Error: {escape_controls(message)}", err=True)


async def _watch(client: Client, path: Path) -> None:
    """Applies differences until SIGTERM. A persistent error is reported only once.

    A difference that appears while the files are unchanged was made by someone else, and is counted as *drift*.
    """
    files = WatchedFiles(path)
    scheduler = BackupScheduler(client)
    releases = ReleaseRunner(client)
    reported_errors: set[str] = set()
    drift_count = 0
    files_changed = False  # remains set until a pass over the new files has completed
    task = asyncio.current_task()
    if task is not None:
        asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, task.cancel)
    try:
        async with client.connect() as connected_store:

            async def start_release(change: RouteChange) -> None:
                releases.start(store, change, _print_error)

            while True:
                errors: set[str] = set()
                try:
                    if files.reload_if_changed():
                        files_changed = True
                except InvalidDesiredState as error:
                    errors.add(str(error))
                try:
                    store = await client.select_cluster(connected_store)
                    idle_routes = {
                        name: route for name, route in files.desired.routes.items() if name not in releases.running
                    }
                    desired = DesiredState(files.desired.spaces, idle_routes, {})
                    for change in await _plan_changes(store, desired, start_release):
                        drift_number = None if files_changed else drift_count + 1
                        error_message = await _apply_change(client.out, change, drift_number=drift_number)
                        if error_message:
                            errors.add(error_message)
                        elif change.fields and not files_changed:
                            drift_count += 1
                    files_changed = False
                    await scheduler.start_due(files.desired.backups)
                except lastgood.LastgoodError as error:
                    errors.add(to_failure(error).message)
                for error_message in sorted(errors - reported_errors):
                    _print_error(error_message)
                reported_errors = errors
                await asyncio.sleep(POLL_INTERVAL_S)
    finally:
        await releases.stop()
        await scheduler.stop()


class WatchedFiles:
    """Tracks the desired state in files that others may edit.

    To avoid reading a partial edit, it reloads the files only when two consecutive polls see the same metadata.
    """

    def __init__(self, path: Path) -> None:
        self.desired = DesiredState({}, {}, {})
        self._path = path
        self._polled_metadata: list[object] = []
        self._loaded_metadata: list[object] = []

    def reload_if_changed(self) -> bool:
        """Polls the files, and returns whether `desired` was reloaded.

        Raises InvalidDesiredState while the files are unreadable or invalid. `desired` then keeps its last valid value.
        """
        files = find_desired_files(self._path)
        try:
            stats = [(path, path.stat()) for path in files]
        except OSError as error:
            raise InvalidDesiredState(f"{error.filename}: {error.strerror}") from None
        metadata: list[object] = [(path, stat.st_ino, stat.st_size, stat.st_mtime_ns) for path, stat in stats]
        is_stable = metadata == self._polled_metadata
        self._polled_metadata = metadata
        if not is_stable or metadata == self._loaded_metadata:
            return False
        self.desired = read_desired(files)
        self._loaded_metadata = metadata
        return True


async def _plan_changes(
    store: lastgood.Store, desired: DesiredState, run_release: Callable[[RouteChange], Awaitable[None]]
) -> list[Change]:
    """Returns a change for each space and route that is missing or differs from the files.

    Route changes that require a release are executed through `run_release`.
    """
    # `Scope` is used only to fetch the metadata of the named spaces, so it needs no cluster identity (`Owner`).
    infos = await Scope(Owner("", ""), (), list(desired.spaces)).infos(store)
    changes = []
    for name, space in desired.spaces.items():
        info = infos.get(name)
        fields = {field: (info and attrgetter(field)(info), value) for field, value in _declared_settings(space)}
        if info is None:
            create_space = partial(store.space, name, create=True, **asdict(space))
            changes.append(Change("create", "space", name, fields, create_space))
        elif differing_fields := {field: (old, new) for field, (old, new) in fields.items() if old != new}:
            set_policy = partial(lastgood.Space(store, info).set_policy, space.policy or lastgood.Policy())
            changes.append(Change("change", "space", name, differing_fields, set_policy))
    for route in await differing_routes(store, desired.routes):
        # `draft.state` is the route as it is currently stored.
        action: Literal["create", "change"] = "change" if route.draft.state.rules else "create"
        execute = partial(run_release, route) if route.release else partial(apply_route, store, route)
        changes.append(Change(action, "route", route.service, _differing_rule_fields(route), execute))
    return changes


def _differing_rule_fields(route: RouteChange) -> dict[str, tuple[Any, Any]]:
    """Returns the current and desired values that differ. For a new route, it omits empty values."""
    current_rules = route.draft.state.rules
    fields = {}
    for field in SHOWN_RULE_FIELDS:
        current_value = current_rules and getattr(current_rules, field)
        desired_value = getattr(route.rules, field)
        if current_value != desired_value and (current_rules or desired_value):
            fields[field] = (current_value, desired_value)
    return fields


def _declared_settings(space: DesiredSpace) -> Iterator[tuple[str, Any]]:
    """Yields the name and value of each setting that the file specifies."""
    for field in IMMUTABLE_SPACE_FIELDS:
        if (value := getattr(space, field)) is not None:
            yield field, value
    if space.policy is None:
        return
    for field in lastgood.Policy.__struct_fields__:
        value = getattr(space.policy, field)
        value_if_omitted = UNSET if field in ("ttl_s", "baseline") else None  # a TTL of null means "never expires"
        if value is not value_if_omitted:
            yield f"policy.{field}", value


async def _apply_change(out: Output, change: Change, *, dry_run: bool = False, drift_number: int | None = None) -> str:
    """Applies and prints a change. Returns an error message, which is empty on success."""
    action, kind, name, fields, execute = change
    if action == "change":
        for field in IMMUTABLE_SPACE_FIELDS:
            if field in fields:
                before, after = fields[field]
                return f"space {name}: {field} is {before} and cannot be changed, but the files specify {after}"
    try:
        if not dry_run:
            print_notices(await execute())
    except lastgood.LastgoodError as error:
        return f"{kind} {name}: {to_failure(error).message}"
    if action == "change" and not fields:
        # The route already matched its file. `execute` only stored the digest that marks the declaration as applied.
        return ""
    _print_change(out, change, dry_run=dry_run, drift_number=drift_number)
    return ""


def _print_change(out: Output, change: Change, *, dry_run: bool, drift_number: int | None) -> None:
    action, kind, name, fields, _ = change
    field_texts = []
    for field, (before, after) in fields.items():
        if action == "create":
            field_texts.append(f"{field}={_format_value(after)}")
        else:
            field_texts.append(f"{field}: {_format_value(before)} -> {_format_value(after)}")
    verb = action if dry_run else PAST_TENSE[action]
    subject = name if kind == "space" else f"route {name}"
    text = f"{verb} {subject} {', '.join(field_texts)}".rstrip()
    if drift_number is not None:
        text += f" (drift {drift_number})"
    changes = {field: {"before": before, "after": after} for field, (before, after) in fields.items()}
    out.line({"action": action, kind: name, "done": not dry_run, "drift": drift_number, "changes": changes}, text)


def _format_value(value: Any) -> str:
    return json_text(value) if isinstance(value, tuple | dict) else str(value)
