"""Refuses restores that an open update would undo, and finds the writes of unconfirmed updates in a run."""

from collections.abc import Awaitable, Callable, Collection, Set
from typing import NamedTuple

import lastgood
from lastgood.connection.calls import none_if_not_found
from lastgood_server.cluster.sandbox.tasks import abbreviated_list
from lastgood_server.tools.backups import open_updates
from lastgood_server.tools.backups.documents import OpenUpdate, Run, rfc3339, time_of_id
from lastgood_server.tools.backups.repository import Repository
from lastgood_server.tools.cli.output import shell_quote
from lastgood_server.tools.cli.rollbacks.update import list_open_updates


class Targets(NamedTuple):
    """What a restore would write. `writes_keys` tells whether that includes a key with a given prefix."""

    names: Collection[str]
    writes_keys: Callable[[str], Awaitable[bool]] | None = None

    async def covered_by(self, updates: list[OpenUpdate]) -> list[OpenUpdate]:
        return [
            update
            for update in updates
            if update.covered(self.names)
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


class UnconfirmedChanges(NamedTuple):
    """The targets of a restore that an unconfirmed update had changed, and a description for the user."""

    names: Set[str] = frozenset()
    key_prefixes: tuple[str, ...] = ()
    message: str = ""


async def find_unconfirmed_changes(
    repository: Repository, run: Run, targets: Targets, *, is_whole_run: bool
) -> UnconfirmedChanges:
    """Returns the targets that an unconfirmed update had changed. `is_whole_run` is set if --at selects this run."""
    updates = await targets.covered_by(run.open_updates)
    if not updates:
        return UnconfirmedChanges()
    names = {name for update in updates for name in update.covered(targets.names)}
    key_updates = await targets._replace(names=()).covered_by(updates)
    key_prefixes = tuple(update.keys or "" for update in key_updates)
    affected = targets._replace(names=names)

    async def is_alternative(other: Run) -> bool:
        has_a_target = not names or not names.isdisjoint(other.spaces)
        return has_a_target and not await affected.covered_by(other.open_updates)

    confirmed_run = await open_updates.newest_run(repository, run.space, is_alternative)
    advice = []
    if confirmed_run is not None:
        confirmed_ids = {name: confirmed_run.spaces[name].backup for name in names & confirmed_run.spaces.keys()}
        # These spaces had the same content outside the update.
        names -= {name for name in confirmed_ids.keys() & run.spaces if run.spaces[name].backup == confirmed_ids[name]}
        if example := min(names & confirmed_ids.keys(), default=None):
            reference = shell_quote(f"{example}@{confirmed_ids[example]}")
            advice.append(f"For the newest backup of {example} without such changes, specify {reference}")
        if is_whole_run:
            time_text = rfc3339(time_of_id(confirmed_run.id))
            advice.append(f"To return everything to the newest run without them, use --at {time_text} --replace")
    subjects = [*sorted(names), *(f"the keys under {prefix}" for prefix in key_prefixes)]
    if not subjects:
        return UnconfirmedChanges()
    message = (
        f"run {run.id} contains the unconfirmed changes of {' and '.join(map(open_updates.describe, updates))} in "
        f"{abbreviated_list(subjects)}. A restore makes them permanent, even if they were rolled back after the run"
    )
    return UnconfirmedChanges(names, key_prefixes, ". ".join([message, *advice]))
