"""Decides whether a call has left something undone. Python then raises `Incomplete`, and the command exits with 1.

Each `…_shortfall` function describes what is missing from a report, and returns None if nothing is.
"""

from collections.abc import Awaitable, Sequence
from typing import Final, cast

from lastgood.api.answers import ChangedFields, Changes, SpacesRolledBack
from lastgood.client.repair.outcome import Repaired
from lastgood.conventions.moments import is_undo_label
from lastgood.conventions.rollback_caveats import WITHHELD_CODES
from lastgood.errors import Incomplete

REASONS_SHOWN_MAX: Final = 3


def fail_if_incomplete[T](report: T, shortfall: str | None) -> T:
    if shortfall is not None:
        raise Incomplete(shortfall, result=report)
    return report


async def even_if_incomplete[T](call: Awaitable[T]) -> T:
    """Returns the report of a call, for a caller that examines it itself."""
    try:
        return await call
    except Incomplete as error:
        return cast(T, error.result)


def rollback_shortfall(report: SpacesRolledBack, to: object, *, filters: Sequence[object] = ()) -> str | None:
    """Spaces that were opened or closed since the moment are normal, except in an undo.

    `filters` are the values of the options that select spaces: `where`, `by` and `names`.
    """
    if report.split_by_groups:
        sides = [
            f"undone in {trade.space}, remains in {trade.other or 'another space'}" for trade in report.one_sided or ()
        ]
        return (
            f"{_describe('trades are split, because spaces changed between the groups', sides)}. Use "
            f"`lastgood repair`, or undo all groups with `lastgood rollback {report.undo}`"
        )
    is_whole_undo = is_undo_label(to) and all(value is None for value in filters)
    # During a rolling upgrade, the leader may send no codes. Any skipped space may then still be damaged.
    has_unknown_reasons = report.without and not report.skipped_counts
    withholds_values = not WITHHELD_CODES.isdisjoint(report.skipped_counts)
    is_partial_undo = report.lost or (is_whole_undo and report.skipped_counts)
    if not (report.incomplete or has_unknown_reasons or withholds_values or is_partial_undo):
        return None
    withheld_spaces = {space for space, codes in report.skipped.items() if not WITHHELD_CODES.isdisjoint(codes)}
    entries = sorted(report.without or (), key=lambda entry: entry.partition(":")[0] not in withheld_spaces)
    reasons = [f"{space}: it has been removed permanently" for space in report.lost] + entries
    return _describe("some spaces were not rolled back", reasons)


def repair_shortfall(report: Repaired) -> str | None:
    """A space that the user's code has declined is not missing from the repair."""
    declined_spaces = set(report.declined)
    reasons = [f"{space}: {reason}" for space, reason in report.left.items() if space not in declined_spaces]
    return _describe("some spaces were skipped", reasons) if reasons else None


def changes_shortfall(report: Changes) -> str | None:
    if not report.incomplete:
        return None
    return _describe("some changes are missing", [f"{space}: {reason}" for space, reason in report.incomplete.items()])


def fields_shortfall(report: ChangedFields) -> str | None:
    if any(skipped.reason == "gap" for skipped in report.not_examined):
        return "some saves were not examined, because the history has a gap"
    return "none of the sampled saves could be examined" if report.not_examined and not report.sampled else None


def listing_shortfall(unreadable: dict[str, str]) -> str | None:
    if not unreadable:
        return None
    return _describe("the listing is incomplete", [f"{space}: {reason}" for space, reason in unreadable.items()])


def _describe(summary: str, reasons: list[str]) -> str:
    if not reasons:  # the groups before an interruption have left only their counts
        return summary
    omitted_count = len(reasons) - REASONS_SHOWN_MAX
    suffix = f"; and {omitted_count:,} more" if omitted_count > 0 else ""
    return f"{summary}: {'; '.join(reasons[:REASONS_SHOWN_MAX])}{suffix}"
