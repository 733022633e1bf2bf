"""Computes checksums of the replicated state directly from leaves and slots, independently of the product's digests.

A checksum is None if a page is corrupt and the node has not detected that yet. Such a state cannot be compared.
"""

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
# A leaf's block contains versions, slot numbers and marks, in that order (node/pages/page_table.py). These are byte
# offsets in it. A mark is the dirty-tracking interval in which a page was last written.
VERSIONS_STOP = 2048
MARKS_START = 3072

Facts = tuple[object, ...]  # metadata values that are only compared for equality


def encoded_crc(value: object) -> int:
    """Returns the checksum of an outcome, a list of outcomes, or any other value that msgspec can encode."""
    normalized = [_normalize(item) for item in value] if isinstance(value, list) else _normalize(value)
    return crc32(_encode(normalized))


def _normalize(outcome: object) -> object:
    """Converts the numbers of a policy to floats, as a restore does, because 0 and 0.0 are encoded differently."""
    if isinstance(outcome, Replayed):
        return ("replayed", _normalize(outcome.result))
    if not isinstance(outcome, SpaceDone):
        return outcome
    numbers = [value for value in msgspec.structs.astuple(outcome.info.policy) if value is not msgspec.UNSET]
    policy = [None if value is None else float(value) for value in numbers]
    return (outcome.created, msgspec.structs.replace(outcome.info, policy=PolicyRecord()), policy)


class CachedPage(NamedTuple):
    """The content of a slot when it was last read, with its checksums."""

    content: bytes
    checksum: int
    digest: bytes | None  # the result of `page_digest`, or None if it has not been needed yet


Memory = dict[Heap, dict[int, CachedPage]]  # the page cache, by heap and slot


class Look:
    """Computes the checksums of page tables at one instant, and reads each shared leaf only once.

    An instance must be discarded before the state changes. `page_cache` may be reused, because a cached checksum is
    used only after the page has been compared with the cached content.
    """

    def __init__(self, page_cache: Memory) -> None:
        self._leaf_checksums: dict[Leaf, int | None] = {}
        self._page_cache = page_cache

    def sum_of(self, leaves: Leaves) -> int | None:
        """Returns a checksum of a page table's versions, marks and data. It is valid only within this process."""
        checksums: list[tuple[int, int]] = []
        for number in sorted(leaves):
            leaf = leaves[number]
            if leaf not in self._leaf_checksums:
                self._leaf_checksums[leaf] = self._leaf_checksum(leaf)
            leaf_checksum = self._leaf_checksums[leaf]
            if leaf_checksum is None:
                return None
            checksums.append((number, leaf_checksum))
        return hash(tuple(checksums))

    def _leaf_checksum(self, leaf: Leaf) -> int | None:
        block = bytes(leaf.block)
        heap = leaf.heap
        cache_by_slot = self._page_cache.setdefault(heap, {})
        page_size = heap.page_size
        # Slot numbers differ between nodes, so they are excluded.
        parts: list[object] = [block[:VERSIONS_STOP], block[MARKS_START:]]
        used_positions = leaf.slots.nonzero()[0].tolist()
        parts += used_positions
        for position in used_positions:
            slot = leaf.slot_of[position]
            page = bytes(heap.view[slot * page_size : (slot + 1) * page_size])
            cached_page = cache_by_slot.get(slot)
            if cached_page is None or cached_page.content != page:
                cached_page = cache_by_slot[slot] = CachedPage(page, hash(page), None)
            is_unverified = heap.flag_of[slot] & (HASHED | VERIFIED) == HASHED
            if is_unverified:
                if cached_page.digest is None:
                    cached_page = cache_by_slot[slot] = cached_page._replace(digest=page_digest(page))
                if cached_page.digest != heap.digests[slot].tobytes():
                    return None
            parts.append(cached_page.checksum)
        return hash(tuple(parts))


def space_sum(space: SpaceState, hasher: Look) -> int | None:
    """Returns a checksum of a space's metadata, dirty-page tracking, undo window, snapshot list and current data."""
    window = space.window
    snapshots = [
        (snapshot.id, sorted(snapshot.pins), snapshot.covered, snapshot.due_ms) for snapshot in space.snapshots.values()
    ]
    metadata = (
        space.uid, space.name, space.lvc, space.epoch, space.size, space.pages, space.log_seq, space.snapshot_seq,
        space.snapshot_lvc, tuple(space.context()), window.first_lvc, len(window), window.bytes,
        space.interval_due_ms, sorted(window.retained),
        space.seen, space.taken, space.gone, space.deleted_periods, space.previous_settings, space.last_change(),
        space.update, space.state, snapshots,
    )  # fmt: skip
    data_checksum = hasher.sum_of(space.table.leaves)
    return None if data_checksum is None else hash((_encode(metadata), data_checksum))


def space_mark(space: SpaceState) -> Facts:
    """Returns metadata that is cheap to collect and changes whenever the space's data changes."""
    return (
        space.lvc, space.epoch, space.snapshot_seq, len(space.snapshots), space.pinned_snapshot_count,
        space.interval_due_ms, space.update, space.seen, space.gone,
        space.window.first_lvc, sum([len(snapshot.pins) for snapshot in space.snapshots.values()]),
    )  # fmt: skip


def common_facts(machine: StateMachine) -> Facts:
    """Returns the replicated metadata that belongs to no space. It is cheap enough to collect after every entry."""
    registry = machine.registry
    events = registry.events
    idempotency = registry.idempotency
    sessions = tuple(
        (session_id, session.ack, tuple(session.results), session.used_ms)
        for session_id, session in idempotency.sessions.items()
    )
    updates = registry.updates
    bulk = registry.bulk
    stages = tuple(
        (name, stage.nbytes, len(stage.parts), stage.due_ms) for name, stage in registry.stages.stages.items()
    )
    return (
        registry.required_build, registry.now_ms, registry.epoch_counter, registry.undo_index.meta, registry.purged_ms,
        registry.has_atomic_saves,
        events.seq, *map(len, events.rings), registry.authors.checksum,
        len(idempotency.keys), idempotency.session_seq, tuple(sorted(sessions)), tuple(sorted(stages)),
        len(registry.by_name),
        bulk.seq, len(bulk.operations), bulk.materialized_count(bulk.taken), tuple(map(astuple, bulk.pending)),
        tuple(bulk.fences), tuple(sorted(bulk.retired_fence_seqs)),
        len(registry.deleted_spaces), registry.deadlines.table.checksum, registry.deadlines.priors.checksum,
        registry.deadlines.space_count, registry.locks.table.checksum, registry.locks.leases.checksum,
        updates.seq, tuple(updates.open.values()), tuple(sorted(updates.ended)), updates.open_spaces,
        idempotency.reserve_rows, updates.overflow.space_count,
    )  # fmt: skip
