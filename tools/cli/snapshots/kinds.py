"""Explains why a snapshot has its kind. cluster/ui/snapshot-kinds.js does the same for the console.

A snapshot records neither the thresholds of its policy nor, if it is full, how many pages had changed. A figure is
therefore given only if it follows from the snapshots themselves.
"""

from collections import defaultdict
from collections.abc import Iterable, Mapping
from typing import Final

from msgspec.structs import replace

from lastgood import Snapshot
from lastgood_server.tools.cli.output import format_count

type KnownSnapshots = Mapping[tuple[str, int], Snapshot]  # by space and ID

THRESHOLD_TEXTS: Final = {
    "dirty_ratio": "dirty page threshold reached",
    "lvc_delta": "version threshold reached",
    "chain": "chain threshold reached",
}
_OCCASION_TEXTS: Final = {
    "interval": "periodic",
    "first": "periodic",
    "rollback": "before a rollback",
    "update": "before an update",
    "import": "for an import",
    "moment": "target of a rollback",
    "temporary": "temporary",
}


def index_snapshots(snapshots: Iterable[Snapshot]) -> KnownSnapshots:
    return {(snapshot.space, snapshot.id): snapshot for snapshot in snapshots}


def describe_kind(snapshot: Snapshot, known: KnownSnapshots) -> str:
    """Returns a text such as `full: first snapshot`. `known` may have the earlier snapshots of the space."""
    return f"{snapshot.kind}: {_explain(snapshot, known)}"


def describe_kinds(snapshots: Iterable[Snapshot]) -> str:
    """Counts the snapshots of one request, as in `2 full (first snapshot), 3 incremental (4 of 300 pages)`."""
    groups: dict[tuple[str, bool], list[Snapshot]] = defaultdict(list)
    for snapshot in snapshots:
        groups[snapshot.kind, snapshot.id == 1].append(snapshot)
    descriptions = []
    for group in sorted(groups.values(), key=len, reverse=True):
        pages = sum(snapshot.pages for snapshot in group)
        dirty_pages = sum(snapshot.dirty_pages for snapshot in group)
        total = replace(group[0], pages=pages, dirty_pages=dirty_pages)
        descriptions.append(f"{len(group):,} {total.kind} ({_explain(total, {})})")
    return ", ".join(descriptions)


def _explain(snapshot: Snapshot, known: KnownSnapshots) -> str:
    if snapshot.reason in THRESHOLD_TEXTS:
        return _counter_text(snapshot, known) or THRESHOLD_TEXTS[snapshot.reason]
    parts = []
    if snapshot.kind != "full":
        parts.append(_changed_pages_text(snapshot))
    elif snapshot.id == 1 and snapshot.reason != "moment":
        parts.append("first snapshot")
    if snapshot.reason in _OCCASION_TEXTS:
        parts.append(_OCCASION_TEXTS[snapshot.reason])
    # A request also yields a full snapshot if a new baseline is due, and the snapshot does not record which applied.
    return ", ".join(parts) or "new baseline requested or due"


def _changed_pages_text(snapshot: Snapshot) -> str:
    if snapshot.dirty_pages > snapshot.pages:  # The space has shrunk.
        return f"{format_count(snapshot.dirty_pages, 'page')} changed"
    return f"{snapshot.dirty_pages:,} of {format_count(snapshot.pages, 'page')}"


def _counter_text(snapshot: Snapshot, known: KnownSnapshots) -> str | None:
    """Returns the value of the counter that triggered an automatic snapshot, or None if it is unknown."""
    if snapshot.reason == "dirty_ratio" and snapshot.kind == "hybrid":
        percent = 100 * snapshot.dirty_pages // max(1, snapshot.pages)
        return f"{percent}% of the pages changed" if 1 <= percent <= 100 else _changed_pages_text(snapshot)
    if snapshot.reason == "lvc_delta":
        baseline = _previous_baseline(snapshot, known)
        # A rollback starts a new epoch, and restores the counter to an earlier value.
        if baseline is not None and baseline.epoch == snapshot.epoch:
            return f"{format_count(snapshot.lvc - baseline.lvc, 'version')} since snapshot {baseline.id}"
    return None


def _previous_baseline(snapshot: Snapshot, known: KnownSnapshots) -> Snapshot | None:
    """Returns None if the previous baseline is not known, or if a missing snapshot may have been a later one."""
    if snapshot.base is not None:
        return known.get((snapshot.space, snapshot.base))
    earlier = known.get((snapshot.space, snapshot.id - 1))
    while earlier is not None and (earlier.kind == "incremental" or earlier.reason in ("temporary", "moment")):
        earlier = known.get((snapshot.space, earlier.id - 1))
    return earlier
