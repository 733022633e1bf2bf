"""Reads all of a small space at once. Nothing is pinned, and a packed space stays packed."""

from __future__ import annotations

from typing import NamedTuple

from msgspec import Struct

from lastgood.memento.small import BYTES_MAX
from lastgood_server.node.log.results import SnapshotInfo
from lastgood_server.node.pages.digest import DIGEST_BYTES, absent_digests, leaf_digest, page_digest, root_digest
from lastgood_server.node.pages.heap import Heap, RottenSlot
from lastgood_server.node.pages.page_table import Leaves, slot_of
from lastgood_server.node.state.packed import Brief, Row, unpack
from lastgood_server.node.state.registry import Registry
from lastgood_server.node.state.space import SpaceState
from lastgood_server.node.tables.bulk import BulkOperation, BulkSnapshot


class SmallSpace(Struct, gc=False):
    """Content and version of a space."""

    content: bytes
    uid: int
    epoch: int
    lvc: int


def read_small(registry: Registry, name: str) -> SmallSpace | None:
    """Reads a space of at most BYTES_MAX. Returns None where the caller has to pin the space, which also tells what is
    wrong: it is larger, unknown or damaged, or a rollback of many spaces has yet to reach it."""
    spaces, bulk = registry.spaces, registry.bulk
    uid = spaces.uids.get(name)
    if uid is None:
        return None
    facts: SpaceState | Row
    if (space := spaces.objects.get(uid)) is not None:
        facts, heap, slot = space, space.heap, slot_of(space.table.leaves, 0)
    elif (packed := spaces.packed(uid)) is not None:
        facts, heap = packed.row, packed.heap
        slot = packed.first_slot(facts)
    else:
        return None
    size, epoch, lvc = facts.size, facts.epoch, facts.lvc
    if size > BYTES_MAX:
        return None
    if facts.seen != bulk.seq or uid in bulk.replacements:
        whole = registry.look_up(uid)
        if whole is None or bulk.reverts(whole):
            return None
        epoch = bulk.epoch_of(whole)
    content = _content(heap, slot, size)
    return None if content is None else SmallSpace(content, uid, epoch, lvc)


def read_small_snapshot(registry: Registry, name: str, ref: str) -> tuple[SmallSpace, bytes] | None:
    """Reads a snapshot, given by id or `@label`, and returns it with its root. Returns None as `read_small` does."""
    spaces, bulk = registry.spaces, registry.bulk
    space = registry.look_up(spaces.uids.get(name))
    if space is None:
        return None
    root = None
    pending = [one for one in bulk.since(space.seen) if one.covers(space)] if space.seen != bulk.seq else None
    if pending:  # the space has not changed since the newest of them
        is_meant = _takes(pending[-1], ref) and space.uid not in bulk.replacements
        found = read_small(registry, name) if is_meant else None
    elif (snapshot := _find(registry, space, ref)) is not None and snapshot.facts.size <= BYTES_MAX:
        heap, facts, leaves, root = snapshot
        content = _content(heap, slot_of(leaves, 0), facts.size)
        found = None if content is None else SmallSpace(content, space.uid, facts.epoch, facts.lvc)
    else:
        return None
    return None if found is None else (found, root or _root(found.content, spaces.page_size(space.uid)))


def _takes(operation: BulkOperation, ref: str) -> bool:
    """Tells whether a bulk operation does nothing but take a snapshot of that `@label`."""
    if type(operation) is not BulkSnapshot or operation.update or operation.fence:
        return False
    return ref.startswith("@") and operation.label == ref[1:]


class _Snapshot(NamedTuple):
    heap: Heap
    facts: SnapshotInfo
    leaves: Leaves
    root: bytes | None


def _find(registry: Registry, space: Brief | SpaceState, ref: str) -> _Snapshot | None:
    if isinstance(space, SpaceState):
        found = space.find(ref)
        return None if found is None else _Snapshot(space.heap, found.facts, found.leaves, found.root)
    packed = registry.spaces.packed(space.uid)
    if packed is not None:
        for image in reversed(unpack(packed).snapshots):
            facts = image.meta.facts
            if facts.label == ref[1:] if ref.startswith("@") else str(facts.id) == ref:
                return _Snapshot(packed.heap, facts, image.leaves, image.meta.root)
    return None


def _root(content: bytes, page_size: int) -> bytes:
    """Computes the root of a state of one page."""
    digests = page_digest(content.ljust(page_size, b"\0")) + absent_digests(page_size)[DIGEST_BYTES:]
    return root_digest(page_size, len(content), [(0, leaf_digest(digests))])


def _content(heap: Heap, slot: int, size: int) -> bytes | None:
    try:
        return heap.page(slot)[:size].tobytes() if slot else bytes(size)
    except RottenSlot:
        return None
