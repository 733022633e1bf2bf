"""Puts the costs and caveats of a rollback into words, so that every client shows the same ones."""

from collections.abc import Iterable, Sequence
from typing import Final, Literal

from msgspec import UNSET
from msgspec.structs import replace

from lastgood.api.answers import ChangedBy, Overwritten, SpacesRolledBack
from lastgood.api.names import describe_paths
from lastgood.conventions.deadline_advice import deadline_warnings
from lastgood.conventions.moments import is_undo_label
from lastgood.conventions.shortened_names import SHORTENED_NAMES_WARNING
from lastgood.encoding.fields.migration_count import CROSSING_ADVICE

LISTED_NAMES_MAX: Final = 20
RELABELLED_NAMES_MAX: Final = 100
UNDECIDABLE_NAMES_MAX: Final = 100

# docs/rollback-reference.md explains each code.
type SkipCode = Literal[
    "created_later", "deleted", "unchanged", "not_covered", "no_good_value", "outside_period", "unknown_author",
    "not_retained", "earlier_state_only", "deleted_member", "ambiguous_item", "not_restorable", "missing_cluster",
    "moved_item", "other_migrations", "thinned_out", "good_after_author", "unknown_undo", "split_trade", "set_member",
]  # fmt: skip
# With these codes, a space keeps its damage because the rollback might have restored a wrong value.
WITHHELD_CODES: Final[frozenset[SkipCode]] = frozenset(
    {"moved_item", "other_migrations", "thinned_out", "good_after_author", "unknown_undo", "split_trade", "set_member"}
)


def migration_warning(result: SpacesRolledBack) -> str:
    """Returns the warning that a node also puts at the end of `notice`, or nothing if no migration is crossed."""
    if not (space := result.crosses_migration_in):
        return ""
    warning = f"Warning: this rollback crosses a migration, for example in {space}"
    return f"{warning}: {CROSSING_ADVICE}. Use `lastgood repair`."


def unknown_paths_refusal(subject: str, paths: str) -> str:
    return f"{subject} has what the condition names: {paths} (write paths as a/b)"


def undecidable_warning(explanations: dict[str, str]) -> str:
    """Names the spaces that a condition has not selected because it is undecidable, and explains the first one."""
    space, explanation = min(explanations.items())
    return f"The condition cannot be evaluated for {_list_names(sorted(explanations))}. In {space}, {explanation}."


def has_unattributed_changes(authors: Iterable[Overwritten | ChangedBy], change_count: int) -> bool:
    """Returns whether some of the changes have no known author, which makes each count by author a lower bound."""
    return sum(author.count for author in authors if author.by or author.program) < change_count


def preview_advice(count: int, *, at_most: bool = False, deleted_count: int = 0, is_undo: bool = False) -> str:
    """Says how many later changes a rollback would discard, and how to keep them."""
    amount = f"{'at most ' if at_most else ''}{_count(count, 'later change')}"
    text = f"This {'undo' if is_undo else 'rollback'} would discard {amount}"
    if deleted_count and is_undo:  # `count` omits the changes of the spaces that are deleted
        text += f" and delete {_count(deleted_count, 'space')}, including any changes since the rollback"
    elif deleted_count:
        text += f" and delete {_count(deleted_count, 'newer space')}"
    if count and not is_undo:
        return f"{text}. If some of the changes were valid, `lastgood repair` is the better choice."
    return f"{text}."


def with_caveats(result: SpacesRolledBack) -> SpacesRolledBack:
    """Derives `advice` and `warnings` from the other fields of a result."""
    advice = ""
    is_undo = bool(result.overwritten) or is_undo_label(result.to)
    if result.dry_run and (result.changed or result.made or result.writes):
        advice = preview_advice(result.writes, at_most=bool(result.at_most), deleted_count=result.made, is_undo=is_undo)
        if (result.by_others or result.after_period) and not is_undo:
            advice = _unrelated_changes_advice(result)
    warnings = _selection_warnings(result)
    if result.crosses_migration_in:
        warnings.append(migration_warning(result))
    if is_undo and result.writes:
        if result.dry_run:
            verb = "may overwrite" if result.at_most else "would overwrite"
        else:
            verb = "may have overwritten" if result.at_most else "overwrote"
        names = _list_names([*result.overwritten], has_more=sum(result.overwritten.values()) < result.writes)
        warnings.append(f"This undo {verb} later changes in {names}.")
    if result.deletion_risk:
        warnings.append(
            f"Newer spaces may be deleted permanently, because {result.deletion_risk}. A rollback with --keep-new "
            "(`keep_new`) leaves them in place."
        )
    if result.lost:
        warnings.append(
            f"The undo cannot restore {_count(len(result.lost), 'space')}, which the cluster has removed permanently: "
            f"{_list_names(result.lost)}."
        )
    if result.unknown_undos:
        warnings.append(
            f"The rollback was not undone in {_list_names([*result.unknown_undos])}. You can instead roll back all "
            f"of {describe_paths(result.only or '')} to the state before the rollback, but that also discards the "
            "later changes to it."
        )
    if result.skipped_trades:
        sides = [f"{trade.space} with {trade.other or 'another space'}" for trade in result.skipped_trades]
        warnings.append(f"Spaces are skipped so that these trades are not split: {_list_names(sides)}.")
    if result.undecidable:
        warnings.append(undecidable_warning(result.undecidable))
    if result.unexamined:
        warnings.append(
            f"The search did not examine {_count(result.unexamined, 'version')} after the period. A value may have "
            "recovered since, and become bad again legitimately."
        )
    if "outside_period" in result.skipped_counts:
        warnings.append(
            "A value that was already bad at the start of the period is not rolled back, but the incident may have "
            "made it worse. To correct such values, use `lastgood repair`."
        )
    if result.approximate:
        warnings.append(
            f"The result is approximate for {_list_names(result.approximate)}. The history has been thinned, so the "
            "search may have missed the last good value."
        )
    return replace(result, advice=advice, warnings=warnings + deadline_warnings(result.deadlines or ()))


def _unrelated_changes_advice(result: SpacesRolledBack) -> str:
    """Leads with the discarded changes that the incident did not cause, because they are probably valid."""
    is_partial = has_unattributed_changes(result.authors or (), result.writes)
    amounts = []
    if result.by_others:
        amounts.append(f"{'at least ' if is_partial else ''}{_count(result.by_others, 'change')} by other authors")
    if result.after_period:
        # For entire states, this count follows from the version numbers, and is always exact.
        bound = "at least " if is_partial and result.only else ""
        amounts.append(f"{bound}{_count(result.after_period, 'change')} made after the period")
    total = f"{'at most ' if result.at_most else ''}{_count(result.writes, 'later change')}"
    text = f"This rollback would discard {' and '.join(amounts)}, out of {total}."
    if result.at_most or (is_partial and result.by_others is not UNSET):
        text += " Not all changes could be examined."
    return f"{text} To keep the valid changes, use `lastgood repair` instead."


def ambiguous_label_refusal(label: str, prefixes: Sequence[str]) -> str | None:
    """Explains why a rollback to a label without a prefix is refused, or returns None if at most one prefix has it."""
    if len(prefixes) < 2 or is_undo_label(label):
        return None
    choices = " or ".join(f"--prefix {prefix}" if prefix else "--all" for prefix in prefixes[:LISTED_NAMES_MAX])
    return f"snapshots {label} were taken of several prefixes; select one with {choices} (`prefix` in Python and HTTP)"


def outdated_label_refusal(label: str, taken: str, relabelled_names: Sequence[str]) -> str:
    return (
        f"{label} is the snapshot that was taken of all these spaces together at {taken}, but there are newer "
        f"snapshots {label} of {_list_names([*relabelled_names])}. To use the shared snapshot, add --shared-snapshot "
        "(shared_snapshot=True). To use the newest one of each space, pass --names (names=) without --prefix"
    )


def _selection_warnings(result: SpacesRolledBack) -> list[str]:
    """Warns if the prefix or the label may select other spaces or states than the user meant."""
    warnings = []
    if result.also_selected:
        warnings.append(
            f"The prefix {result.prefix!r} is the name of a space, but also selects others, such as "
            f"{result.also_selected}. To roll back only that space, select it by name."
        )
    if result.may_miss_shortened:
        warnings.append(SHORTENED_NAMES_WARNING)
    if result.relabelled:
        warnings.append(
            f"There are newer snapshots {result.to} of {_list_names(result.relabelled)}. They are not used, because "
            "the label refers to the snapshot that was taken of all spaces together. To use the newest one of each "
            "space, select the spaces by name (--names) and omit the prefix."
        )
    return warnings


def _count(count: int, noun: str) -> str:
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def _list_names(names: list[str], *, has_more: bool = False) -> str:
    if not names:
        return "some spaces"
    suffix = " and other spaces" if has_more or len(names) > LISTED_NAMES_MAX else ""
    return ", ".join(names[:LISTED_NAMES_MAX]) + suffix
