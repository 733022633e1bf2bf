"""Reads the snapshots of a space without turning a packed space (see packed.py) into an object."""

from collections.abc import Callable, Iterator

from lastgood_server.node.log.results import SnapshotInfo
from lastgood_server.node.state.packed import unpack
from lastgood_server.node.state.roots import root_of_leaves
from lastgood_server.node.state.space import SpaceState
from lastgood_server.node.state.space_cache import Spaces

type SnapshotFilter = Callable[[SnapshotInfo], bool]
# Snapshots with their roots (content digests), newest first. A root is None if computing it might block the event loop.
type SnapshotScan = Iterator[tuple[SnapshotInfo, bytes | None]]


def scan_space(space: SpaceState, matches: SnapshotFilter) -> SnapshotScan:
    for snapshot in reversed(space.snapshots.values()):
        if matches(snapshot.facts):
            yield snapshot.info(), snapshot.root


def scan_stored(spaces: Spaces, uid: int, matches: SnapshotFilter) -> SnapshotScan:
    """Scans an existing space as it is stored, without its pending bulk operations."""
    packed = spaces.last_packed(uid)
    if packed is None:  # The space is fully unpacked.
        yield from scan_space(spaces.objects[uid], matches)
    elif packed.row.snapshots and any(matches(meta.facts) for meta in packed.summarize().snapshots.values()):
        for image in reversed(unpack(packed, with_records=False).snapshots):
            info = image.meta.facts
            if matches(info):
                yield info, image.meta.root or root_of_leaves(packed.heap, image.leaves, info.size)
