"""Records and describes the updates and releases that were open during a run.

A run backs up the current states, including the writes of an open update, because most updates are confirmed. If one
is rolled back instead, a restore of that run brings its writes back, and nothing can roll them back again.
"""

from collections.abc import Awaitable, Callable, Sequence
from datetime import datetime

from msgspec import UNSET

import lastgood
from lastgood.routes.key_layout import ROUTES_PREFIX
from lastgood_server.tools.backups.documents import (
    OpenUpdate,
    Run,
    directory_of,
    id_of,
    rfc3339,
    time_of_id,
    timestamp_of,
)
from lastgood_server.tools.backups.repository import Repository
from lastgood_server.tools.backups.runs import Scope
from lastgood_server.tools.backups.stored_runs import read_runs, run_names


def unconfirmed_during_run(
    scope: Scope, at_start: Sequence[lastgood.Update], at_end: Sequence[lastgood.Update]
) -> list[OpenUpdate]:
    """Returns the updates whose writes a run may contain, given the cluster's updates before and after it.

    This includes those that were rolled back during the run.
    """
    ended_ids = {update.id for update in at_start if update.state != "open"}
    latest_by_id = {update.id: update for update in (*at_start, *at_end) if update.id not in ended_ids}
    records = [record_of(update) for _, update in sorted(latest_by_id.items()) if update.state != "confirmed"]
    return [record for record in records if record.keys is not None or _covers_scope(record, scope)]


def record_of(update: lastgood.Update) -> OpenUpdate:
    prefix = None if update.prefix is UNSET else update.prefix
    names = [part.space for part in update.spaces if prefix is None or not part.space.startswith(prefix)]
    if prefix is None and update.count is not UNSET:  # It has too many spaces to list, so any may be affected.
        prefix = ""
    return OpenUpdate(
        id=update.id, label=update.label, opened=update.opened, prefix=prefix, spaces=names, keys=update.keys
    )


def _covers_scope(update: OpenUpdate, scope: Scope) -> bool:
    if scope.prefix is not None:
        return update.overlaps_prefix(scope.prefix)
    return update.covers_any(scope.spaces)


async def runs_that_made(repository: Repository, backup_id: str) -> list[Run]:
    """Returns the first run of each scope that ended after a backup had begun. One of them may have made it."""
    first_names: dict[str, str] = {}
    for name in await run_names(repository):
        if timestamp_of(id_of(name)) >= timestamp_of(backup_id):
            first_names.setdefault(directory_of(name), name)
    runs, _ = await read_runs(repository, [*first_names.values()])
    return runs


async def newest_run(repository: Repository, directory: str, is_wanted: Callable[[Run], Awaitable[bool]]) -> Run | None:
    """Returns the newest intact run of a scope that `is_wanted` accepts."""
    for name in reversed(await run_names(repository, directory)):
        runs, _ = await read_runs(repository, [name])
        if runs and await is_wanted(runs[0]):
            return runs[0]
    return None


def is_release(update: OpenUpdate) -> bool:
    return update.keys is not None and update.keys.startswith(ROUTES_PREFIX)


def describe(update: OpenUpdate) -> str:
    """Returns a noun phrase for an update. That of a release covers its route, and has its version as the label."""
    details = f"update {update.id}, opened {update.opened}"
    if is_release(update):
        service = (update.keys or "").removeprefix(ROUTES_PREFIX).removesuffix("/")
        return f"the release {update.label!r} of {service} ({details})"
    return f"the update {update.label!r} ({details})"


async def describe_last_run_before(repository: Repository, directory: str, updates: Sequence[OpenUpdate]) -> str:
    """Returns a sentence that names the scope's last run before these updates were opened, and how to restore it."""
    first_opened = min(datetime.fromisoformat(update.opened) for update in updates)
    run_ids = map(id_of, await run_names(repository, directory))
    run_id = max((run_id for run_id in run_ids if time_of_id(run_id) < first_opened), default=None)
    if run_id is None:
        return "The repository has no run from before that"
    return f"The last run before that is {run_id}; restore it with --all --at {rfc3339(time_of_id(run_id))}"
