"""Refuses restores that an update would undo, or that would make the writes of an unconfirmed update permanent."""

from collections.abc import Collection

import lastgood
from lastgood_server.tools.backups import open_updates
from lastgood_server.tools.backups.documents import OpenUpdate, Run, rfc3339, time_of_id
from lastgood_server.tools.backups.repository import Repository
from lastgood_server.tools.cli.client import Failure
from lastgood_server.tools.cli.output import shell_quote, warn
from lastgood_server.tools.cli.rollbacks.update import list_open_updates


def _covering(updates: list[OpenUpdate], names: Collection[str], key_prefix: str | None) -> list[OpenUpdate]:
    return [
        update
        for update in updates
        if (key_prefix is not None and update.overlaps_keys(key_prefix)) or update.covers_any(names)
    ]


async def require_no_open_update(store: lastgood.Store, names: Collection[str], key_prefix: str | None = None) -> None:
    """Raises UpdateInProgress if the rollback of an open update would undo a restore of these spaces or keys."""
    updates = list(map(open_updates.record_of, await list_open_updates(store)))
    for update in _covering(updates, names, key_prefix):
        raise lastgood.UpdateInProgress(
            f"nothing was restored, because {open_updates.describe(update)} is open, and its rollback would undo the "
            f"restore. First run `lastgood update confirm {update.id}` or `lastgood update abort {update.id}`"
        )


async def check_confirmed(
    repository: Repository,
    run: Run,
    names: Collection[str],
    key_prefix: str | None,
    *,
    space: str | None = None,
    allows_unconfirmed: bool,
) -> None:
    """Raises Failure, or only warns, if these spaces or keys were in an unconfirmed update during the run.

    `space` is set if the user has selected the backup of one space rather than a run.
    """
    updates = _covering(run.open_updates, names, key_prefix)
    if not updates:
        return

    def is_alternative(other: Run) -> bool:
        return (space is None or space in other.spaces) and not _covering(other.open_updates, names, key_prefix)

    confirmed_run = await open_updates.newest_run(repository, run.space, is_alternative)
    if confirmed_run is None:
        advice = "The repository has no such backup without an unconfirmed update"
    elif space is None:
        advice = f"For the newest run without one, use --at {rfc3339(time_of_id(confirmed_run.id))}"
    elif (backup_id := confirmed_run.spaces[space].backup) != run.spaces[space].backup:
        advice = f"For the newest backup without one, specify {shell_quote(f'{space}@{backup_id}')}"
    else:
        return  # The space had the same content outside the update.
    message = (
        f"run {run.id} contains the unconfirmed changes of {' and '.join(map(open_updates.describe, updates))}. "
        f"A restore makes them permanent, even if they were rolled back after the run. {advice}"
    )
    if not allows_unconfirmed:
        raise Failure(f"nothing was restored: {message}. To restore the changes anyway, add --unconfirmed")
    warn(message)
