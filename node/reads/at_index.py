"""Pins the states that many small spaces had after one log entry, for backups."""

from __future__ import annotations

from collections.abc import Generator, Iterable, Iterator
from typing import Final

from lastgood_server.node.reads.at_time import lvc_then, was_there
from lastgood_server.node.reads.long_reads import finished, past_of
from lastgood_server.node.reads.pinned import AtIndex, PinnedVersion, pin_live
from lastgood_server.node.rollback.catch_up import resolved
from lastgood_server.node.state.registry import Registry
from lastgood_server.node.state.space import SnapshotState
from lastgood_server.node.state.space_cache import Deleted, SpaceFacts

ENOUGH_BYTES: Final = 1 << 20


def pin_at_index(
    registry: Registry, uids: Iterable[int], index: int, source: str | int
) -> Iterator[list[AtIndex | None] | None]:
    """Finds the states until there are ENOUGH_BYTES; None for a space that was not there. `source`: the label of
    snapshots that the entry took, or its wall time to use the undo log."""
    found, nbytes = list[AtIndex | None](), 0
    for uid in uids:
        if isinstance(source, str):
            one = _of_snapshot(registry, uid, index, source)
        else:
            one = yield from _of_undo_log(registry, uid, index, source)
        found.append(one)
        if one is not None:
            nbytes += sum(map(len, one.holders)) + (one.small.size if one.small else 0)
        if nbytes >= ENOUGH_BYTES:
            break
        yield None
    yield found


def _of_snapshot(registry: Registry, uid: int, index: int, label: str) -> AtIndex | None:
    if (stored := registry.by_uid.get(uid)) is None:
        return None
    space = resolved(registry, stored)
    for one in space.snapshots.values():
        if ((facts := one.facts).label, facts.index) == (label, index):
            return _of(
                space, PinnedVersion(space.name, uid, facts.size, facts.lvc, facts.epoch, one, space.heap, one.leaves)
            )
    return None


def _of_undo_log(registry: Registry, uid: int, index: int, at_ms: int) -> Generator[None, None, AtIndex | None]:
    """A space that has not changed since stays packed."""
    space, then = registry.look_up(uid), registry.clock.after(index, at_ms)
    if space is None or not was_there(space, then):
        return None
    name, lvc = Deleted(space.name, uid), next(lvc_then(registry, space, then))  # an index needs no search
    if not isinstance(lvc, int):
        return _of(space, None)
    yield from finished(registry, name)
    pinned: object = pin_live(registry, name, for_long=True)
    if isinstance(pinned, PinnedVersion) and pinned.lvc != lvc:
        for pinned in past_of(registry, name, lvc):
            if pinned is None:
                yield None
    return _of(space, pinned if isinstance(pinned, PinnedVersion) else None)


def _of(space: SpaceFacts, pinned: PinnedVersion | None) -> AtIndex:
    pins = (one.pins if isinstance(one, SnapshotState) else one.facts.pins for one in space.snapshots.values())
    holders = sorted(set[str]().union(*pins))
    return AtIndex(pinned, space.epoch if space.gone is None else None, holders)
