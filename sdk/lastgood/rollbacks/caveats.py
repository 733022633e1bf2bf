"""Puts the caveats of a rollback into words, so that every client shows the same ones."""

from __future__ import annotations

from typing import Final

from msgspec import UNSET
from msgspec.structs import replace

from lastgood.answers import SpacesRolledBack

LISTED_NAMES_MAX: Final = 20


def with_caveats(result: SpacesRolledBack) -> SpacesRolledBack:
    """Derives `warnings` from the other fields of a result."""
    warnings = []
    if result.unexamined:
        warnings.append(
            f"The search did not examine {_count(result.unexamined, 'version')} after the period. A value may have "
            "recovered since, and become bad again legitimately."
        )
    if result.approximate:
        warnings.append(
            f"The result is approximate for {_list_names(result.approximate)}. The history has been thinned, so the "
            "search may have missed the last good value."
        )
    return replace(result, warnings=warnings or UNSET)


def _count(count: int, noun: str) -> str:
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def _list_names(names: list[str]) -> str:
    suffix = " and other spaces" if len(names) > LISTED_NAMES_MAX else ""
    return ", ".join(names[:LISTED_NAMES_MAX]) + suffix
