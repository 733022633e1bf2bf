"""Records and describes the updates and releases that were open during a run.

A run backs up the current states, including the writes of an open update, because most updates are confirmed. If one
is rolled back instead, a restore of that run brings its writes back, and nothing can roll them back again.
"""

from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from datetime import datetime, timedelta

from msgspec import UNSET
from msgspec.structs import replace

import lastgood
from lastgood.api.moments import BeforeUpdate
from lastgood.api.requests import GetMoment
from lastgood.client.files import in_parallel
from lastgood.routes.key_layout import ROUTES_PREFIX
from lastgood_server.node.log.commands import CLOCK_SKEW_MS_MAX
from lastgood_server.tools.backups.cut import PARALLEL_SPACES
from lastgood_server.tools.backups.documents import (
    Backup,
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
    return any(map(update.overlaps_prefix, scope.prefixes)) or bool(update.covered(scope.spaces))


async def narrow_to_changes(
    store: lastgood.Store,
    scope: Scope,
    updates: Sequence[OpenUpdate],
    backups: Mapping[str, Backup],
    infos: Mapping[str, lastgood.SpaceInfo],
) -> list[OpenUpdate]:
    """Reduces the updates to the spaces and keys in which the run may contain their writes or deletions."""
    if not updates:
        return []
    deleted_names = {
        space.name
        for prefix in scope.prefixes
        async for space in store.deleted_spaces(prefix)
        if space.held_by is not None and space.name not in backups
    }
    narrowed_updates: list[OpenUpdate] = []
    for update in updates:
        names = update.covered(deleted_names) | await _changed_spaces(store, update, backups, infos)
        keys = update.keys if await _may_have_changed_keys(store, update) else None
        if names or keys is not None:
            narrowed_updates.append(replace(update, prefix=None, spaces=sorted(names), keys=keys))
    return narrowed_updates


async def _changed_spaces(
    store: lastgood.Store, update: OpenUpdate, backups: Mapping[str, Backup], infos: Mapping[str, lastgood.SpaceInfo]
) -> set[str]:
    """Returns the covered spaces whose backups are not known to hold a state from before the update."""
    idle_before = datetime.fromisoformat(update.opened) - timedelta(milliseconds=CLOCK_SKEW_MS_MAX)

    def is_idle(name: str) -> bool:  # This saves a request for each space that last changed long before the update.
        info, backup = infos[name], backups[name]
        is_current = (info.uid, info.lvc) == (backup.uid, backup.lvc)
        return is_current and isinstance(info.changed, str) and datetime.fromisoformat(info.changed) < idle_before

    names = {name for name in update.covered(backups) if not is_idle(name)}

    # The clusters of a fleet know the update under other IDs. Its label may also select a later update, whose snapshot
    # proves nothing about lower versions.
    is_in_fleet = await store.fleet() is not None
    moment = str(BeforeUpdate(update.label if is_in_fleet else str(update.id)))

    async def compare_with_snapshot(name: str) -> None:
        # The space may have been created during the update, or deleted since. It then counts as changed.
        with suppress(lastgood.NotFound, lastgood.OutsideWindow):
            before = await store.ask(GetMoment(space=name, at=moment))
            backup = backups[name]
            if backup.uid == before.uid and (backup.lvc == before.lvc if is_in_fleet else backup.lvc <= before.lvc):
                names.remove(name)

    await in_parallel(sorted(names), PARALLEL_SPACES, compare_with_snapshot)
    return names


async def _may_have_changed_keys(store: lastgood.Store, update: OpenUpdate) -> bool:
    if update.keys is None:
        return False
    changes = await store.kv.history(update.keys, limit=1)
    return not changes or datetime.fromisoformat(changes[0].at) >= datetime.fromisoformat(update.opened)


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
