"""Decides which spaces are also checked with whole steps, to verify the user's selection of their fields.

A script that reads an omitted field may fail to notice. It then computes wrong states, or finds nothing to repair.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from typing import Any, Final

from lastgood.states.differences import diff_fields

CHANGED_SPACES_MAX: Final = 2  # spaces that the script changes when it has only the selected fields
UNCHANGED_SPACES_MAX: Final = 8
COMPARED_CHANGES_MAX: Final = 10_000


class StepSample:
    def __init__(self) -> None:
        self._counts = Counter[bool]()  # by whether the script changed the space
        self._uncompared_names: list[str] = []
        self._takes_all = False

    def take(self, name: str, *, is_changed: bool) -> bool:
        """Returns whether a space must be compared."""
        count_max = CHANGED_SPACES_MAX if is_changed else UNCHANGED_SPACES_MAX
        if self._counts[is_changed] < count_max or self._takes_all:
            self._counts[is_changed] += 1
            return True
        self._uncompared_names.append(name)
        return False

    def extend_if_nothing_changed(self) -> Sequence[str]:
        """Returns the spaces to check again. A sample cannot confirm that there is nothing to repair."""
        self._takes_all = not self._counts[True]
        return sorted(self._uncompared_names) if self._takes_all else ()


def first_dependent_path(selected: Any, whole: Any, repeated: Any) -> str | None:
    """Returns a path at which the result with whole steps differs from that with selected fields.

    `repeated` is a later result with selected fields. Values that differ in it too, such as timestamps, are ignored.
    """
    volatile_paths = {change.path for change in diff_fields(selected, repeated, COMPARED_CHANGES_MAX)[0]}
    differences, has_more = diff_fields(selected, whole, COMPARED_CHANGES_MAX)
    paths = [change.path for change in differences if has_more or change.path not in volatile_paths]
    return (paths[0] or "/") if paths else None
