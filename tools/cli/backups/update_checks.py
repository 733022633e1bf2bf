"""Refuses restores that an update would undo, or that would make the writes of an unconfirmed update permanent."""

from collections.abc import Awaitable, Callable, Collection
from typing import NamedTuple

import lastgood
from lastgood.connection.calls import none_if_not_found
from lastgood_server.cluster.sandbox.tasks import abbreviated_list
from lastgood_server.tools.backups import open_updates
from lastgood_server.tools.backups.documents import OpenUpdate, Run, rfc3339, time_of_id
from lastgood_server.tools.backups.repository import Repository
from lastgood_server.tools.cli.client import Failure
from lastgood_server.tools.cli.output import shell_quote, warn
from lastgood_server.tools.cli.rollbacks.update import list_open_updates


class Targets(NamedTuple):
    """What a restore would write. `writes_keys` tells whether that includes a key with a given prefix."""

    names: Collection[str]
    writes_keys: Callable[[str], Awaitable[bool]] | None = None

    async def covered_by(self, updates: list[OpenUpdate]) -> list[OpenUpdate]:
        return [
            update
            for update in updates
            if update.covers_any(self.names)
            or (update.keys is not None and self.writes_keys is not None and await self.writes_keys(update.keys))
        ]


async def require_no_open_update(store: lastgood.Store, targets: Targets, outcome: str) -> None:
    """Raises UpdateInProgress if the rollback of an open update would undo the restore."""
    updates = await targets.covered_by(list(map(open_updates.record_of, await list_open_updates(store))))
    if not updates:
        return
    update = updates[0]
    remedy = f"`lastgood update abort {update.id}`"
    if not open_updates.is_release(update):  # a release is confirmed by its last step
        remedy = f"`lastgood update confirm {update.id}` or {remedy}"
    raise lastgood.UpdateInProgress(
        f"{outcome}, because {open_updates.describe(update)} is open, and its rollback would undo the "
        f"restore. Wait until it has ended, run {remedy}, or restore only to names that it does not cover"
    )


async def require_no_update_of_new_space(store: lastgood.Store, name: str) -> None:
    """Checks a target that does not exist yet. `Destination.check_target` checks one that does."""
    cluster = await store.home(name)
    if await none_if_not_found(cluster.space_info(name)) is None:
        await require_no_open_update(cluster, Targets([name]), f"{name} was not restored")


async def check_confirmed(
    repository: Repository, run: Run, targets: Targets, *, space: str | None = None, allows_unconfirmed: bool
) -> None:
    """Raises Failure, or only warns, if a target was in an unconfirmed update during the run.

    `space` is set if the user has selected the backup of one space rather than a run.
    """
    updates = await targets.covered_by(run.open_updates)
    if not updates:
        return

    async def is_alternative(other: Run) -> bool:
        has_a_target = not targets.names or any(name in other.spaces for name in targets.names)
        return has_a_target and not await targets.covered_by(other.open_updates)

    confirmed_run = await open_updates.newest_run(repository, run.space, is_alternative)
    if confirmed_run is None:
        advice = "The repository has no such backup without an unconfirmed update"
    elif space is None:
        advice = f"To return all spaces to the newest run without one, use --at {rfc3339(time_of_id(confirmed_run.id))}"
    elif (backup_id := confirmed_run.spaces[space].backup) != run.spaces[space].backup:
        advice = f"For the newest backup without one, specify {shell_quote(f'{space}@{backup_id}')}"
    else:
        return  # The space had the same content outside the update.
    names = sorted(name for name in targets.names if any(update.covers_any([name]) for update in updates))
    scope = f" in {abbreviated_list(names)}" if names else ""
    described_updates = " and ".join(map(open_updates.describe, updates))
    message = (
        f"run {run.id} contains the unconfirmed changes of {described_updates}{scope}. "
        f"A restore makes them permanent, even if they were rolled back after the run. {advice}"
    )
    if not allows_unconfirmed:
        raise Failure(
            f"nothing was restored: {message}. To keep the newer data instead, add --unconfirmed; if the update was "
            "not confirmed later, you can then restore only its spaces from an earlier run"
        )
    warn(message)
