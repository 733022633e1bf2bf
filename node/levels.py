"""Feature levels: the log decides what apply does, not the build that runs.

Every node tells the others the highest level that it can do. Once all members can do more than the cluster does, the
leader raises the cluster's level by an entry. From that entry on every node applies the new way, and never the old one
again; whoever replays what is before it applies the old way. So a release that changes what apply decides, stores or
answers sets LEVEL one higher, names its change here, and asks the state where the two ways part:

    LONG_LABELS: Final = 2                   # here: the level from which on labels may be longer

    if registry.level >= LONG_LABELS: …      # in apply, one plain check

`registry.level` is the cluster's, at this entry. Apply has no way to see what the build itself can do: in `node/` only
recovery knows, which refuses the state of a newer cluster (tests/tidy/test_levels.py).
"""

from __future__ import annotations

from importlib.metadata import PackageNotFoundError, version
from typing import Final, NamedTuple

LEVEL: Final = 4  # the highest that this build can do
MANY_RANGES: Final = 2  # a staged transaction may have 16,384 ranges: one for each page of 64 MiB
HOLDERS: Final = 2  # updates know whether their holder lives, labels have a bound of their own, survivors refound
KV: Final = 2  # there are keys and values
RELEASES: Final = 2  # an open update can grow, and takes keys back too
FAIR: Final = 3  # the space that uses most of the undo log loses records first; timed snapshots have their own ring
PACKED: Final = 3  # small spaces are kept and stored as one row each, and there may be ten million
WIDE: Final = 3  # one entry opens, ends and takes back any number of spaces; what was deleted can come back
TAILS: Final = 3  # content that gets shorter within its last page leaves those bytes in the undo log, not the page

NAMES: Final = 4  # each time that a space was deleted and came back counts, for whoever goes back to a time
AUTHORS: Final = 4  # each change has its author
OWNED: Final = 4  # a space can have an owner, and takes writes of nobody else
LINEAGE: Final = 4  # a recovered cluster knows whose successor it is
SELECTIVE: Final = 4  # one entry gives each of many spaces what was made for it
PREPARED: Final = 4  # what many spaces go back to at a time waits until each of them follows
UNDONE: Final = 4  # rollbacks count the changes that they undo, and no earlier rollbacks
THINNED: Final = 4  # few automatic snapshots of the last hour are kept, and none displaces one of a rollback
INVERSE: Final = 4  # to undo a rollback of many spaces changes only those that it changed
CUTS: Final = 4  # many spaces go back to a label of before WIDE, though others were made since
FLEETS: Final = 4  # snapshots, rollbacks and deletions know when they are part of a step over a fleet
WAYS_BACK: Final = 4  # the events of the newest rollbacks of many spaces outlast those of single spaces
KEYS_UNDONE: Final = 4  # one change of keys can be undone, and other keys stay


def _release() -> str:
    try:
        return version("lastgood")
    except PackageNotFoundError:  # run from a checkout that is not installed
        return "not installed"


RELEASE: Final = _release()


class Build(NamedTuple):
    """A release and the highest level that it can do; of a cluster: its level, and a release that can do it."""

    level: int
    release: str


FIRST: Final = Build(1, "")  # also of every node that tells nothing of levels
THIS: Final = Build(LEVEL, RELEASE)


class NewerLevel(Exception):
    """The cluster is at a level that this node can't do. Nothing was changed, and starting it again does not help."""


def require_level(needed: Build, own: Build) -> None:
    """Raises NewerLevel, which says what to do."""
    if needed.level > own.level:
        could = needed.level <= THIS.level  # but for its level_max, which keeps the way back: not "remove it"
        remedy = f"set level_max = {needed.level}" if could else f"install lastgood >= {needed.release}"
        raise NewerLevel(f"the cluster's feature level is {needed.level}, this build can do {own.level}: {remedy}")
