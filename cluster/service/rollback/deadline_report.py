"""Reports the deadlines and expiries of spaces. A rollback undoes neither, so a wrong TTL survives it."""

from collections.abc import Callable

from msgspec import UNSET, UnsetType

from lastgood.api.answers import Deadlines
from lastgood_server.cluster.answer import rfc3339
from lastgood_server.cluster.service.rollback.select import run_slices_yielding
from lastgood_server.node.machine import StateMachine


async def report_deadlines(
    machine: StateMachine,
    prefix: str,
    since_ms: int,
    is_selected: Callable[[str], bool] = lambda name: True,
    *,
    is_rollback: bool = False,
) -> list[Deadlines] | UnsetType:
    """This cannot fail, so it may follow a rollback that has been committed."""
    counts = await run_slices_yielding(
        machine.rollback_reader.count_deadlines_in_slices(prefix, is_selected, since_ms, is_rollback=is_rollback)
    )
    rows = [
        Deadlines(
            group,
            row.existing,
            row.expired,
            since=rfc3339(row.first_expiry_ms),
            overdue=row.overdue,
            first_deleted=rfc3339(row.first_deleted_ms),
            last_deleted=rfc3339(row.last_deleted_ms),
            purged=rfc3339(row.purged_ms),
        )
        for group, row in counts.items()
    ]
    return rows or UNSET
