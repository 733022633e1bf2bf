"""Reads all of a small space at once. Nothing is pinned, and a packed space stays packed."""

from __future__ import annotations

from lastgood.memento.small import BYTES_MAX
from lastgood_server.node.pages.digest import root_of_data, root_of_digests
from lastgood_server.node.pages.heap import Heap, RottenSlot
from lastgood_server.node.reads.pinned import SmallSpace
from lastgood_server.node.state.registry import Registry
from lastgood_server.node.state.roots import page_digests_in
from lastgood_server.node.tables.bulk import BulkOperation, BulkSnapshot


def read_small(registry: Registry, name: str) -> SmallSpace | None:
    """Reads a space of at most BYTES_MAX. Returns None where the caller has to pin the space, which also tells what is
    wrong: it is larger, unknown or damaged, or a rollback of many spaces has yet to reach it."""
    spaces, bulk = registry.spaces, registry.bulk
    uid = spaces.uids.get(name)
    if uid is None or (found := spaces.first_page(uid)) is None:
        return None
    facts, heap, slot = found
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
    uid = spaces.uids.get(name, 0)
    space = spaces.numbers(uid)
    known = None if space is not None and space.seen == bulk.seq else registry.look_up(uid)
    pending = known and [one for one in bulk.since(known.seen) if one.covers(known)]
    if pending:  # the space has not changed since the newest of them
        if not _takes(pending[-1], ref) or uid in bulk.replacements or (found := read_small(registry, name)) is None:
            return None
        return found, root_of_data(found.content, spaces.page_size(uid))
    if (snapshot := spaces.first_page_at(uid, ref)) is None or snapshot.facts.size > BYTES_MAX:
        return None
    heap, facts, slot, root = snapshot
    if (kept := _content(heap, slot, facts.size)) is None:
        return None
    root = root or root_of_digests(page_digests_in(heap, [slot]), heap.page_size, facts.size)
    return SmallSpace(kept, uid, facts.epoch, facts.lvc), root


def _takes(operation: BulkOperation, ref: str) -> bool:
    """Tells whether a bulk operation does nothing but take a snapshot of that `@label`."""
    if type(operation) is not BulkSnapshot or operation.update or operation.fence:
        return False
    return ref.startswith("@") and operation.label == ref[1:]


def _content(heap: Heap, slot: int, size: int) -> bytes | None:
    try:
        return heap.page(slot)[:size].tobytes() if slot else bytes(size)
    except RottenSlot:
        return None
