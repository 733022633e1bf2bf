"""Reads all of a small space at once. Nothing is pinned, and a packed space stays packed."""

from __future__ import annotations

from msgspec import Struct

from lastgood.memento.small import BYTES_MAX
from lastgood_server.node.pages.heap import RottenSlot
from lastgood_server.node.pages.page_table import slot_of
from lastgood_server.node.state.packed import Row
from lastgood_server.node.state.registry import Registry
from lastgood_server.node.state.space import SpaceState


class SmallSpace(Struct, gc=False):
    """Present content and version of a space."""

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
    try:
        return SmallSpace(bytes(heap.page(slot)[:size]) if slot else bytes(size), uid, epoch, lvc)
    except RottenSlot:
        return None
