"""Pins a snapshot of each of many spaces, for backups."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple

from lastgood_server.node.log.results import SnapshotInfo
from lastgood_server.node.reads.pinned import PinnedVersion
from lastgood_server.node.rollback.catch_up import resolved
from lastgood_server.node.state.registry import Registry
from lastgood_server.node.state.roots import root_of_leaves

SNAPSHOT_BYTES_MAX: Final = 256 << 10
ENOUGH_BYTES: Final = 1 << 20


class Labelled(NamedTuple):
    """A snapshot; `pinned` is None if it is large. `epoch`: of the space now, None if that is deleted. `holders`: of
    all its snapshots."""

    info: SnapshotInfo
    root: bytes | None
    pinned: PinnedVersion | None
    epoch: int | None
    holders: list[str]


def pin_labelled(
    registry: Registry, uids: Iterable[int], label: str, index: int | None
) -> Iterator[list[Labelled | None] | None]:
    """Finds the newest snapshot with that label, and index if given, of each space, until there are ENOUGH_BYTES."""
    found, nbytes = list[Labelled | None](), 0
    for uid in uids:
        found.append(one := _labelled(registry, uid, label, index))
        if one is not None:
            nbytes += sum(map(len, one.holders)) + (one.pinned.size if one.pinned else 0)
        if nbytes >= ENOUGH_BYTES:
            break
        yield None
    yield found


def _labelled(registry: Registry, uid: int, label: str, index: int | None) -> Labelled | None:
    if (stored := registry.by_uid.get(uid)) is None:
        return None
    space = resolved(registry, stored)
    snapshots = list(space.snapshots.values())
    meant = [one for one in snapshots if one.facts.label == label and index in (None, one.facts.index)]
    if not meant:
        return None
    snapshot = max(meant, key=lambda one: one.id)
    facts, root, pinned = snapshot.facts, snapshot.root, None
    if facts.size <= SNAPSHOT_BYTES_MAX:
        root = root or root_of_leaves(space.heap, snapshot.leaves, facts.size)
        pinned = PinnedVersion(
            space.name, uid, facts.size, facts.lvc, facts.epoch, snapshot, space.heap, snapshot.leaves
        )
    holders = sorted({holder for one in snapshots for holder in one.pins})
    return Labelled(snapshot.info(), root, pinned, space.epoch if space.gone is None else None, holders)
