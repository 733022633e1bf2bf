"""The names of repairs, and the summaries of their runs, which nodes read from a repair's record for the history."""

from typing import Annotated, Final

import msgspec
from msgspec import Meta, Struct

from lastgood.api.names import is_simple_name

SPACE_PREFIX: Final = "repair."
NAME_CHARS_MAX: Final = 100
RUNS_MAX: Final = 16  # the most recent runs, which the history shows
RUNS_BYTES_MAX: Final = 32 << 10
_RUNS_MEMBER: Final = b',"runs":'
_TimeMs = Annotated[int, Meta(gt=0, lt=1 << 47)]


class RunSummary(Struct, frozen=True):
    """Describes a run that has changed spaces.

    `lvc` is a version of the record that the run wrote, which identifies its author. `spaces` is the number of changed
    spaces, and `named` lists the first few.
    """

    is_undo: bool
    began_ms: _TimeMs
    at_ms: _TimeMs
    lvc: Annotated[int, Meta(gt=0, lt=1 << 62)]
    spaces: int
    named: list[str]


def decode_run_summaries(tail: bytes) -> list[RunSummary]:
    """Returns the runs that the end of a line or a record lists, if any."""
    _, member_name, remainder = tail[-RUNS_BYTES_MAX:].rpartition(_RUNS_MEMBER)
    if not member_name:
        return []
    rest_of_line, _, _ = remainder.partition(b"\n")
    try:
        runs = msgspec.json.decode(rest_of_line[:-1], type=list[RunSummary])  # without the line's closing brace
    except ValueError, RecursionError, msgspec.MsgspecError:
        return []
    return runs[-RUNS_MAX:]


def check_name(name: str) -> None:
    """Raises ValueError for an invalid name of a repair."""
    if not is_simple_name(name) or len(name) > NAME_CHARS_MAX:
        raise ValueError(
            f"{name!r:.120} is not a valid repair name; use up to {NAME_CHARS_MAX} letters, digits, '.', '_' or '-'"
        )
