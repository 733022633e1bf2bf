"""Pins the states that many small spaces had after one log entry, for backups.

A *packed* space is held as compact bytes instead of objects, and unpacking it is slow (node/state/space_cache.py).
`space.gone` describes the deletion of a space, and is None while the space exists.

To *pin* a state is to keep its pages unchanged while it is read. `resolved` returns a space with its pending bulk
operations applied.
"""

from collections.abc import Generator, Iterable, Iterator
from typing import Final

from lastgood_server.node.reads.at_time import existed_at, lvc_at_log_time
from lastgood_server.node.reads.long_reads import finish_deferred_table_work, pin_version
from lastgood_server.node.reads.pinned import PinnedVersion, StateAtIndex, pin_live
from lastgood_server.node.rollback.catch_up import resolved
from lastgood_server.node.state.registry import Registry
from lastgood_server.node.state.space import SnapshotState
from lastgood_server.node.state.space_cache import DeletedName, SpaceMetadata

BATCH_BYTES: Final = 1 << 20


def pin_at_index(
    registry: Registry, uids: Iterable[int], index: int, source: str | int
) -> Iterator[list[StateAtIndex | None] | None]:
    """Pins the states after the entry `index`, in the order of `uids`, until they amount to BATCH_BYTES.

    To read the snapshots that the entry took, pass their label as `source`. To rebuild the states from the undo log,
    pass the entry's wall time. Yields None where other work may run, and finally a list that has None for each space
    that is not found at that entry.
    """
    states: list[StateAtIndex | None] = []
    batch_bytes = 0
    for uid in uids:
        if isinstance(source, str):
            state = _pin_from_snapshot(registry, uid, index, source)
        else:
            state = yield from _pin_from_undo_log(registry, uid, index, source)
        states.append(state)
        if state is not None:
            batch_bytes += sum(map(len, state.holders)) + (state.pinned_if_small.size if state.pinned_if_small else 0)
        if batch_bytes >= BATCH_BYTES:
            break
        yield None
    yield states


def _pin_from_snapshot(registry: Registry, uid: int, index: int, label: str) -> StateAtIndex | None:
    if (stored_space := registry.by_uid.get(uid)) is None:
        return None
    space = resolved(registry, stored_space)
    for snapshot in space.snapshots.values():
        snapshot_info = snapshot.facts
        if snapshot_info.label == label and snapshot_info.index == index:
            pinned = PinnedVersion(
                space.name,
                uid,
                snapshot_info.size,
                snapshot_info.lvc,
                snapshot_info.epoch,
                snapshot,
                space.heap,
                snapshot.leaves,
            )
            return _with_metadata(space, pinned)
    return None


def _pin_from_undo_log(
    registry: Registry, uid: int, index: int, at_ms: int
) -> Generator[None, None, StateAtIndex | None]:
    """Reconstructs the state after the entry. A space that has not changed since then stays packed."""
    space = registry.metadata_of(uid)
    log_time = registry.clock.position_after(index, at_ms)
    if space is None or not existed_at(space, log_time):
        return None
    key = DeletedName(space.name, uid)  # identifies the space by uid, whether or not it is deleted
    lvc = next(lvc_at_log_time(registry, space, log_time))  # an exact index needs no search, so the result comes first
    if not isinstance(lvc, int):
        return _with_metadata(space, None)
    yield from finish_deferred_table_work(registry, key)
    pinned: object = pin_live(registry, key, freeze=True)
    if isinstance(pinned, PinnedVersion) and pinned.lvc != lvc:
        for pinned in pin_version(registry, key, lvc):
            if pinned is None:
                yield None
    return _with_metadata(space, pinned if isinstance(pinned, PinnedVersion) else None)


def _with_metadata(space: SpaceMetadata, pinned: PinnedVersion | None) -> StateAtIndex:
    """Combines a state with the current epoch of its space, and the names of the pins on the space's snapshots."""
    pins = (
        snapshot.pins if isinstance(snapshot, SnapshotState) else snapshot.facts.pins
        for snapshot in space.snapshots.values()
    )
    holders = sorted(set[str]().union(*pins))
    return StateAtIndex(pinned, space.epoch if space.gone is None else None, holders)
