"""The cursor of a state listing. At a past moment, it has the form `NAME/MOMENT`, and otherwise it is only a name.

The first page resolves the moment, and the cursor carries the result to the other pages. They therefore describe the
same moment on any node, even if the time was relative or the label has been reassigned.
"""

import enum
import re
from typing import Final, NamedTuple

_CURSOR_WITH_MOMENT: Final = re.compile(r"([^/]*)/([ten])([0-9]{1,13})-([0-9]{1,19})")


class MomentKind(enum.StrEnum):
    TIME = "t"
    ENTRY = "e"  # the labelled snapshots that one log entry took of a whole prefix
    NEWEST = "n"  # the newest labelled snapshot of each space, up to a log entry


class ListingMoment(NamedTuple):
    """A resolved moment. For a label, `at_ms` and `log_index` are those of its newest snapshot."""

    kind: MomentKind
    at_ms: int
    log_index: int = 0


def format_cursor(name: str, moment: ListingMoment | None) -> str:
    return name if moment is None else f"{name}/{moment.kind}{moment.at_ms}-{moment.log_index}"


def parse_cursor(cursor: str) -> tuple[str, ListingMoment | None]:
    """Returns the name after which the listing continues, and its moment if the cursor has one."""
    match = _CURSOR_WITH_MOMENT.fullmatch(cursor)
    if match is None:
        return cursor, None
    name, kind, at_ms, log_index = match.groups()
    return name, ListingMoment(MomentKind(kind), int(at_ms), int(log_index))
