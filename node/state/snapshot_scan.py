"""Reads the snapshots of a space without turning a packed space (see packed.py) into an object."""

from bisect import bisect_left
from collections.abc import Callable, Collection, Iterator

from lastgood_server.node.log.results import SnapshotInfo
from lastgood_server.node.state.packed import unpack
from lastgood_server.node.state.roots import root_of_leaves
from lastgood_server.node.state.space import SpaceState
from lastgood_server.node.state.space_cache import Spaces

type SnapshotFilter = Callable[[SnapshotInfo], bool]
# Snapshots with their roots (content digests), newest first. A root is None if computing it might block the event loop.
type SnapshotScan = Iterator[tuple[SnapshotInfo, bytes | None]]


def scan_space(space: SpaceState, matches: SnapshotFilter, before_id: int) -> SnapshotScan:
    for snapshot_id in _ids_below(space.snapshots, before_id):
        snapshot = space.snapshots[snapshot_id]
        if matches(snapshot.facts):
            yield snapshot.info(), snapshot.root


def _ids_below(ascending_ids: Collection[int], limit: int) -> Iterator[int]:
    """Yields the IDs in descending order. A dict cannot seek, so its keys are copied, but only at the first gap."""
    while limit - 1 in ascending_ids:
        yield (limit := limit - 1)
    ids = [*ascending_ids]
    yield from reversed(ids[: bisect_left(ids, limit)])


def scan_stored(spaces: Spaces, uid: int, matches: SnapshotFilter, before_id: int) -> SnapshotScan:
    """Scans an existing space as it is stored, without its pending bulk operations."""
    packed = spaces.last_packed(uid)
    if packed is None:  # The space is fully unpacked.
        yield from scan_space(spaces.objects[uid], matches, before_id)
    elif packed.row.snapshots and any(matches(meta.facts) for meta in packed.summarize().snapshots.values()):
        for image in reversed(unpack(packed, with_records=False).snapshots):
            info = image.meta.facts
            if info.id < before_id and matches(info):
                yield info, image.meta.root or root_of_leaves(packed.heap, image.leaves, info.size)


def has_stored_label(spaces: Spaces, uid: int, label: str) -> bool:
    """Returns whether a snapshot of an existing space has the label, without its pending bulk operations."""
    packed = spaces.last_packed(uid)
    if packed is None:
        return label in spaces.objects[uid].labels
    return packed.row.snapshots > 0 and any(meta.facts.label == label for meta in packed.summarize().snapshots.values())
