"""Results and exceptions of a repair."""

from collections.abc import Callable

from msgspec import Struct

from lastgood.api.answers import RepairedSpace as RepairedSpace
from lastgood.api.short_repr import short_repr
from lastgood.errors import LastgoodError

type RepairProgressCallback = Callable[[str, int, int], object]
"""A callback that receives the phase (`checked` or `saved`), the number of spaces that completed it, and the total.

With `step_fields`, the phase can also be `checked with whole steps`.
"""


class Leave(Exception):
    """Raise this from a repair function to skip a space. The message gives the reason.

    >>> def repair(case):
    ...     raise lastgood.Leave("under review")
    >>> saved = await room.save({"gold": 170})
    >>> [*(await store.repair("review", repair, names=[room], since="1h ago")).left.values()]
    ['under review']
    """

    __reduce__ = LastgoodError.__reduce__


class Declined(Leave):
    """The user's code has skipped the space, whereas any other `Leave` reports an obstacle."""


class RepairFailed(LastgoodError):
    """A repair stopped because its script failed or another run is in progress. Completed repairs are kept; run it
    again to resume.

    >>> saved = await room.save({"gold": 170})
    >>> await store.repair("forgetful", lambda case: None, names=[room], since="1h ago")
    Traceback (most recent call last):
    lastgood.client.repair.outcome.RepairFailed: ...: the function returned None, not the repaired state
    """


class Repaired(Struct, frozen=True):
    """Result of a repair or its undo, or the predicted result of a dry run.

    seen: Number of spaces examined.
    changed: Names of the spaces that this run has changed.
    earlier: Number of spaces that an earlier run had repaired, or undone.
    left: Maps each skipped space that may still need the repair to the reason.
    declined: Names of the spaces in `left` that the function or script itself has skipped.
    examples: The first 20 changed spaces, with fields that differ.
    warnings: Problems that did not stop the run, such as different responses to the same input.
    thinned: Names of the spaces whose steps are incomplete, because their history has been thinned.
    compared: With `step_fields`, the number of spaces that were also checked with whole steps. Otherwise None.

    >>> saved = await room.save({"gold": 170})
    >>> report = await store.repair("tenfold", lambda case: {"gold": 17}, names=[room], since="1h ago")
    >>> report.changed == [room.name], report.left
    (True, {})
    >>> [(change.path, change.before, change.after) for change in report.examples[0].changes]
    [('/gold', 170, 17)]
    """

    seen: int
    changed: list[str]
    earlier: int
    left: dict[str, str]
    examples: list[RepairedSpace]
    warnings: list[str] = []
    thinned: list[str] = []
    compared: int | None = None
    declined: list[str] = []

    def __repr__(self) -> str:
        return short_repr(self, "seen changed", "earlier left thinned warnings")
