"""Unpacks only those parts of a packed space that a small write needs, and packs them again. The other parts stay
packed: they are neither read nor made anew."""

from __future__ import annotations

import ctypes
from collections.abc import Callable
from struct import Struct as Layout
from typing import Final

from lastgood_server.node.pages.page_table import FEW, SLOTS, Few, Table
from lastgood_server.node.state.packed import (
    FACTS_BYTES,
    LEAF,
    LEAVES_MAX,
    PLAIN,
    ROW,
    SLOT_BYTES,
    STAMP,
    STAMPED,
    Packed,
    PackedSnapshots,
    Row,
    policy_at,
    retain,
    stamp_at,
)
from lastgood_server.node.state.space import Left, SpaceState
from lastgood_server.node.undo.window import ENTRY, UndoWindow

_LEAVES: Final = {few: Layout(f"{LEAF.format}{few}Q{few}I") for few in FEW}
_new = object.__new__
_unpack_row, _pack_row = ROW.unpack_from, ROW.pack
_ENTRIES_AT: Final = LEAF.size - 1  # in the head of a leaf
_ENTRY_BYTES: Final = ENTRY.size
# Hides an object from the garbage collector; it is still freed with its last reference. The parts of a space form no
# cycle, and to visit those of 50,000 spaces would stop the node for longer than an election timeout.
_untrack: Final = ctypes.PYFUNCTYPE(None, ctypes.py_object)(("PyObject_GC_UnTrack", ctypes.pythonapi))


def unpack_partly(packed: Packed) -> SpaceState:
    """Makes the object of a packed space with the parts that small writes need. `Spaces.open` adds the rest."""
    raw, heap = packed.raw, packed.heap
    space: SpaceState = _new(SpaceState)
    row = Row(*_unpack_row(raw))
    space.heap, space.page_size, space.max_pages = heap, heap.page_size, row.max_pages
    space.uid, space.epoch, space.lvc = row.uid, row.epoch, row.lvc
    space.size, space.pages = row.size, row.pages
    space.log_seq, space.seen, space.transactions = row.log_seq, row.seen, row.transactions
    space.interval, space.baseline_interval, space.chain = row.interval, row.baseline_interval, row.chain
    space.last_snapshot, space.baseline = row.last_snapshot, row.baseline
    space.dirty_pages, space.baseline_dirty_pages = row.dirty_pages, row.baseline_dirty_pages
    table = space.table = Table(heap)
    parts: list[object] = [space, table, table.leaves]
    at = ROW.size
    slots_at = at + LEAF.size * row.leaves + FACTS_BYTES * row.live
    records_at = slots_at + SLOT_BYTES * row.live
    ref_of = heap.ref_of
    for _ in range(row.leaves):
        few = raw[at + _ENTRIES_AT]
        leaf = Few(heap, table.generation)
        number, _, *said = _LEAVES[few].unpack_from(raw, at)
        leaf.version_of, leaf.mark_of = said[:few], said[few:]
        slots = leaf.slot_of = [*SLOTS[few].unpack_from(raw, slots_at)]
        for slot in slots:
            if slot:
                ref_of[slot] += 1
        table.leaves[number] = leaf
        parts += leaf, slots, leaf.version_of, leaf.mark_of
        at += LEAF.size + FACTS_BYTES * few
        slots_at += SLOT_BYTES * few
    lasting_at = records_at + _ENTRY_BYTES * row.records
    space.window = UndoWindow(row.uid, row.first_lvc, raw[records_at:lasting_at], row.counted)
    lasting = raw[lasting_at:]
    space.policy = policy_at(lasting, 0)
    space.changed = None
    if row.version == STAMPED:
        index, wall_ms, space.window.evicted = STAMP.unpack_from(lasting, stamp_at(row))
        space.changed = index, wall_ms
    space.left = packed, row, lasting
    space.owner = 0  # one that has an owner is not packed
    for part in (*parts, space.window):
        _untrack(part)
    return space


def change_snapshots(space: SpaceState, left: Left, taken_max: int, change: Callable[[SpaceState], object]) -> bool:
    """Lets `change` take up to so many snapshots of a partly unpacked space, and drop others. It must not read their
    pages. Returns False, with nothing changed, if the space might be too large for a row then."""
    snapshots, table = PackedSnapshots(*left[1:]), space.table
    if snapshots.leaves + (1 + taken_max) * max(1, len(table.leaves)) > LEAVES_MAX:
        return False
    live, generation = repack(space, left), table.generation
    snapshots.fill(space)
    change(space)
    table.generation = generation  # the row gets references of its own to the slots, so the leaves stay writable
    _pack(space, *snapshots.packed(space, live))
    del space.snapshots, space.labels, space.filed
    return True


def repack(space: SpaceState, left: Left) -> Packed:
    """Returns the present row of a partly unpacked space. `left`: the parts that stayed packed."""
    packed, row, lasting = left
    return packed if row.lvc == space.lvc and row.first_lvc == space.window.first_lvc else _pack(space, row, lasting)


def _pack(space: SpaceState, row: Row, lasting: bytes) -> Packed:
    heap, window = space.heap, space.window
    row.lvc, row.first_lvc = space.lvc, window.first_lvc
    ref_of = heap.ref_of
    leaves: dict[int, Few] = space.table.leaves  # type: ignore[assignment]
    said, slots = [], []
    for number, leaf in leaves.items():
        slot_of = leaf.slot_of
        few = len(slot_of)
        said.append(_LEAVES[few].pack(number, few, *leaf.version_of, *leaf.mark_of))
        slots.append(SLOTS[few].pack(*slot_of))
        for slot in slot_of:
            if slot:
                ref_of[slot] += 1
    entries = memoryview(window.entries)[window.head * _ENTRY_BYTES :]
    version, stamp = (STAMPED, STAMP.pack(*space.changed, window.evicted)) if space.changed else (PLAIN, b"")
    before, after = lasting[: stamp_at(row)], lasting[row.lasting_bytes :]
    fixed = _pack_row(
        version, row.is_special, row.retains, row.snapshots, row.live, row.taken, row.retained,
        len(before) + len(stamp), window.retained_bytes, window.bytes, row.page_shift, len(said),
        len(entries) // _ENTRY_BYTES,
        window.first_lvc, space.pages, space.interval, space.baseline_interval, space.chain, space.max_pages,
        space.uid, space.epoch, space.lvc, space.size, space.log_seq, space.seen, space.last_snapshot, space.baseline,
        space.dirty_pages, space.baseline_dirty_pages, space.transactions,
    )  # fmt: skip
    found = Packed(heap, b"".join((fixed, *said, *slots, entries, before, stamp, after)))
    if row.taken:
        retain(heap, after[: SLOT_BYTES * row.taken])
    space.left = found, row, lasting
    return found
