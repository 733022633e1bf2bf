"""Checksums of replicated state that are independent of the product's digests: leaves and slots are read raw.

A part is None if it can't be compared, because a page has rotted and the node has not noticed yet.
"""

from __future__ import annotations

from typing import NamedTuple
from zlib import crc32

import msgspec
from msgspec.structs import astuple

from lastgood_server.node.log.results import PolicyRecord, Replayed, SpaceDone
from lastgood_server.node.machine import StateMachine
from lastgood_server.node.pages.digest import page_digest
from lastgood_server.node.pages.heap import HASHED, VERIFIED, Heap
from lastgood_server.node.pages.page_table import Leaf, Leaves
from lastgood_server.node.state.space import SpaceState

_encode = msgspec.msgpack.Encoder(order="sorted").encode
VERSIONS_STOP = 2048  # of a leaf's block (node/pages/page_table.py): versions, then slots, then marks
MARKS_START = 3072

Facts = tuple[object, ...]


def encoded_crc(thing: object) -> int:
    """Checksum of an outcome, a list of them, or anything else that msgspec encodes."""
    return crc32(_encode([_plain(one) for one in thing] if isinstance(thing, list) else _plain(thing)))


def _plain(thing: object) -> object:
    """0 and 0.0 are equal, but not their bytes: a restored policy holds floats."""
    if isinstance(thing, Replayed):
        return ("replayed", _plain(thing.result))
    if not isinstance(thing, SpaceDone):
        return thing
    numbers = [value for value in msgspec.structs.astuple(thing.info.policy) if value is not msgspec.UNSET]
    policy = [None if value is None else float(value) for value in numbers]
    return (thing.created, msgspec.structs.replace(thing.info, policy=PolicyRecord()), policy)


class HeldDigest(NamedTuple):
    """Content of a slot when it was last read, with its checksums."""

    content: bytes
    sum: int
    digest: bytes | None  # by the product's function; None: not asked yet


Memory = dict[Heap, dict[int, HeldDigest]]


class Look:
    """Page tables at one moment: a leaf that several of them share is read once. Kept for no longer.

    `memory` spares the sums of bytes that are what they were: they are compared, not believed.
    """

    def __init__(self, memory: Memory) -> None:
        self._leaves: dict[Leaf, int | None] = {}
        self._memory = memory

    def sum_of(self, leaves: Leaves) -> int | None:
        """Checksum of versions, marks and bytes of a page table; good within this process (`hash` of bytes)."""
        found: list[tuple[int, int]] = []
        for number in sorted(leaves):
            leaf = leaves[number]
            if leaf not in self._leaves:
                self._leaves[leaf] = self._leaf(leaf)
            of_leaf = self._leaves[leaf]
            if of_leaf is None:
                return None
            found.append((number, of_leaf))
        return hash(tuple(found))

    def _leaf(self, leaf: Leaf) -> int | None:
        block, heap = bytes(leaf.block), leaf.heap
        held = self._memory.setdefault(heap, {})
        flags, view, size = heap.flag_of, heap.view, heap.page_size
        found: list[object] = [block[:VERSIONS_STOP], block[MARKS_START:]]
        used = leaf.slots.nonzero()[0].tolist()
        found += used
        for at in used:
            slot = leaf.slot_of[at]
            page, known = bytes(view[slot * size : (slot + 1) * size]), held.get(slot)
            if known is None or known.content != page:
                known = held[slot] = HeldDigest(page, hash(page), None)
            if flags[slot] & (HASHED | VERIFIED) == HASHED:  # not verified yet
                if known.digest is None:
                    known = held[slot] = known._replace(digest=page_digest(page))
                if known.digest != heap.digests[slot].tobytes():
                    return None
            found.append(known.sum)
        return hash(tuple(found))


def space_sum(space: SpaceState, look: Look) -> int | None:
    """The live state of a space: facts, dirtiness, bounds of its undo window, living snapshots by name, bytes."""
    window = space.window
    facts = (
        space.uid, space.name, space.lvc, space.epoch, space.size, space.pages, space.log_seq, space.snapshot_seq,
        space.snapshot_lvc, tuple(space.context()), window.first_lvc, len(window), window.bytes,
        space.interval_due_ms, sorted(window.retained),
        space.seen, space.taken, space.gone, space.away, space.before, space.last_change(),
        space.update, space.state, [(s.id, sorted(s.pins), s.covered, s.due_ms) for s in space.snapshots.values()],
    )  # fmt: skip
    of_bytes = look.sum_of(space.table.leaves)
    return None if of_bytes is None else hash((_encode(facts), of_bytes))


def space_mark(space: SpaceState) -> Facts:
    """Returns cheap facts that change whenever the space's bytes do."""
    return (
        space.lvc, space.epoch, space.snapshot_seq, len(space.snapshots), space.pinned, space.interval_due_ms,
        space.update, space.seen, space.gone,
        space.window.first_lvc, sum([len(s.pins) for s in space.snapshots.values()]),
    )  # fmt: skip


def common_facts(machine: StateMachine) -> Facts:
    """Returns the facts that belong to no space. Cheap enough for every entry."""
    registry = machine.registry
    events, book = registry.events, registry.idempotency
    sessions = tuple((n, s.ack, tuple(s.results), s.used_ms) for n, s in book.sessions.items())
    updates, bulk = registry.updates, registry.bulk
    stages = tuple(
        (name, stage.nbytes, len(stage.parts), stage.due_ms) for name, stage in registry.stages.stages.items()
    )
    return (
        registry.needs, registry.now_ms, registry.counter, registry.book.meta, registry.purged_ms,
        registry.has_atomic_saves,
        events.seq, len(events.snapshot_ring), len(events.other_ring),
        len(book.keys), book.session_seq, tuple(sorted(sessions)), tuple(sorted(stages)), len(registry.by_name),
        bulk.seq, len(bulk.operations), bulk.touched(bulk.taken), tuple(map(astuple, bulk.pending)), len(registry.gone),
        updates.seq, tuple(updates.open.values()), tuple(sorted(updates.ended)), updates.open_spaces,
    )  # fmt: skip
