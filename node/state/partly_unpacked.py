"""Unpacks only the parts of a packed space that a small write needs, and packs them again.

A partly unpacked `SpaceState` has its counters, policy, live page table and undo window. Its other attributes are
unset. Their encoded form, the *tail* of the row, stays in `SpaceState.packed_parts` and is copied into the next row
without being decoded. The tail begins with the *cold* section, which holds the name, policy and snapshots (packed.py).
"""

import ctypes
from collections.abc import Callable
from struct import Struct as Layout
from typing import Final

from lastgood_server.node.pages.page_table import COMPACT_ENTRY_COUNTS, PACKED_SLOT_LAYOUTS, SparseLeaf, Table
from lastgood_server.node.state.packed import (
    BASIC_FORMAT,
    LAST_CHANGE,
    LAST_CHANGE_FORMAT,
    LEAF,
    LEAVES_MAX,
    ROW,
    SLOT_BYTES,
    VERSION_AND_MARK_BYTES,
    Packed,
    Row,
    last_change_offset,
    policy_at,
    retain_slots,
)
from lastgood_server.node.state.packed_snapshots import PackedSnapshots
from lastgood_server.node.state.space import PackedParts, SpaceState
from lastgood_server.node.undo.window import ENTRY, UndoWindow

# The header, page versions and page marks of a leaf, by its number of entries.
_LEAF_LAYOUTS: Final = {
    entry_count: Layout(f"{LEAF.format}{entry_count}Q{entry_count}I") for entry_count in COMPACT_ENTRY_COUNTS
}
_new_uninitialized = object.__new__
_unpack_row = ROW.unpack_from
_pack_row = ROW.pack
_ENTRY_COUNT_OFFSET: Final = LEAF.size - 1  # within the header of a leaf
_ENTRY_BYTES: Final = ENTRY.size
# Hides an object from the garbage collector. It is still freed with its last reference. The parts of a space form no
# cycle, and visiting those of 50,000 spaces would pause the node for longer than an election timeout.
_untrack: Final = ctypes.PYFUNCTYPE(None, ctypes.py_object)(("PyObject_GC_UnTrack", ctypes.pythonapi))


def unpack_partly(packed: Packed) -> SpaceState:
    """Creates an object with the attributes that small writes need. `Spaces.unpack_fully` adds the rest."""
    raw = packed.raw
    heap = packed.heap
    space: SpaceState = _new_uninitialized(SpaceState)
    row = Row(*_unpack_row(raw))
    space.heap = heap
    space.page_size = heap.page_size
    space.max_pages = row.max_pages
    space.uid = row.uid
    space.epoch = row.epoch
    space.lvc = row.lvc
    space.size = row.size
    space.pages = row.pages
    space.log_seq = row.log_seq
    space.seen = row.seen  # the last bulk operation with which the space has caught up
    space.transactions = row.transactions
    space.interval = row.interval
    space.baseline_interval = row.baseline_interval
    space.chain = row.chain
    space.last_snapshot = row.last_snapshot
    space.baseline = row.baseline
    space.dirty_pages = row.dirty_pages
    space.baseline_dirty_pages = row.baseline_dirty_pages
    table = space.table = Table(heap)
    untracked_parts: list[object] = [space, table, table.leaves]
    leaf_offset = ROW.size
    slot_offset = leaf_offset + LEAF.size * row.leaves + VERSION_AND_MARK_BYTES * row.live_slot_count
    records_offset = slot_offset + SLOT_BYTES * row.live_slot_count
    reference_counts = heap.ref_of
    for _ in range(row.leaves):
        entry_count = raw[leaf_offset + _ENTRY_COUNT_OFFSET]
        leaf = SparseLeaf(heap, table.generation)
        leaf_number, _, *versions_and_marks = _LEAF_LAYOUTS[entry_count].unpack_from(raw, leaf_offset)
        leaf.version_of = versions_and_marks[:entry_count]
        leaf.mark_of = versions_and_marks[entry_count:]
        slots = leaf.slot_of = [*PACKED_SLOT_LAYOUTS[entry_count].unpack_from(raw, slot_offset)]
        for slot in slots:
            if slot:
                reference_counts[slot] += 1
        table.leaves[leaf_number] = leaf
        untracked_parts += leaf, slots, leaf.version_of, leaf.mark_of
        leaf_offset += LEAF.size + VERSION_AND_MARK_BYTES * entry_count
        slot_offset += SLOT_BYTES * entry_count
    tail_offset = records_offset + _ENTRY_BYTES * row.records
    # `row.counted` is the number of bytes that count against the undo limits.
    space.window = UndoWindow(row.uid, row.first_lvc, raw[records_offset:tail_offset], row.counted)
    tail = raw[tail_offset:]
    space.policy = policy_at(tail, 0)
    space.last_change_stamp = None
    if row.version == LAST_CHANGE_FORMAT:
        index, wall_ms, space.window.last_evicted_index = LAST_CHANGE.unpack_from(tail, last_change_offset(row))
        space.last_change_stamp = index, wall_ms
    space.packed_parts = packed, row, tail
    space.owner = 0  # A space that has an owner is never packed.
    for part in (*untracked_parts, space.window):
        _untrack(part)
    return space


def change_snapshots(
    space: SpaceState, packed_parts: PackedParts, new_snapshots_max: int, change: Callable[[SpaceState], object]
) -> bool:
    """Lets `change` take up to `new_snapshots_max` snapshots of a partly unpacked space, and remove others.

    `change` must not read the pages of snapshots. Returns False, without changing anything, if the result might be too
    large for a row.
    """
    snapshots = PackedSnapshots(*packed_parts[1:])  # the fixed fields and the tail
    table = space.table
    if snapshots.leaf_count + (1 + new_snapshots_max) * max(1, len(table.leaves)) > LEAVES_MAX:
        return False
    current_packed = repack(space, packed_parts)
    generation = table.generation
    snapshots.load_into(space)
    change(space)
    # Taking a snapshot freezes the leaves by advancing the generation. They can stay writable, because the row gets
    # its own references to the slots.
    table.generation = generation
    _build_row(space, *snapshots.encode(space, current_packed))
    del space.snapshots, space.labels, space.snapshot_ids_by_ring
    return True


def repack(space: SpaceState, packed_parts: PackedParts) -> Packed:
    """Returns the current packed form of a partly unpacked space, reusing the previous one if it is up to date."""
    packed, row, tail = packed_parts
    is_up_to_date = row.lvc == space.lvc and row.first_lvc == space.window.first_lvc
    return packed if is_up_to_date else _build_row(space, row, tail)


def _build_row(space: SpaceState, row: Row, tail: bytes) -> Packed:
    """Encodes the unpacked attributes in front of `tail`. The new row gets its own references to its slots."""
    heap = space.heap
    window = space.window
    row.lvc = space.lvc
    row.first_lvc = window.first_lvc
    reference_counts = heap.ref_of
    leaves: dict[int, SparseLeaf] = space.table.leaves  # type: ignore[assignment]
    encoded_leaves = []
    encoded_slots = []
    for leaf_number, leaf in leaves.items():
        slot_of = leaf.slot_of
        entry_count = len(slot_of)
        encoded_leaves.append(
            _LEAF_LAYOUTS[entry_count].pack(leaf_number, entry_count, *leaf.version_of, *leaf.mark_of)
        )
        encoded_slots.append(PACKED_SLOT_LAYOUTS[entry_count].pack(*slot_of))
        for slot in slot_of:
            if slot:
                reference_counts[slot] += 1
    entries = memoryview(window.entries)[window.head * _ENTRY_BYTES :]
    version, last_change = (
        (LAST_CHANGE_FORMAT, LAST_CHANGE.pack(*space.last_change_stamp, window.last_evicted_index))
        if space.last_change_stamp
        else (BASIC_FORMAT, b"")
    )
    cold_section = tail[: last_change_offset(row)]
    slots_and_trailer = tail[row.cold_bytes :]
    fixed_fields = _pack_row(
        version, row.has_timers_or_deletions, row.retains, row.snapshots,
        row.live_slot_count, row.snapshot_slot_count, row.retained_slot_count,
        len(cold_section) + len(last_change), window.retained_bytes, window.bytes,
        row.page_shift, len(encoded_leaves), len(entries) // _ENTRY_BYTES,
        window.first_lvc, space.pages, space.interval, space.baseline_interval, space.chain, space.max_pages,
        space.uid, space.epoch, space.lvc, space.size, space.log_seq, space.seen, space.last_snapshot, space.baseline,
        space.dirty_pages, space.baseline_dirty_pages, space.transactions,
    )  # fmt: skip
    packed = Packed(
        heap,
        b"".join(
            (fixed_fields, *encoded_leaves, *encoded_slots, entries, cold_section, last_change, slots_and_trailer)
        ),
    )
    if row.snapshot_slot_count:
        retain_slots(heap, slots_and_trailer[: SLOT_BYTES * row.snapshot_slot_count])
    space.packed_parts = packed, row, tail
    return packed
