"""Unpacks only those parts of a packed space that a small write needs, and packs them again. The other parts stay
packed: they are neither read nor made anew."""

from __future__ import annotations

from struct import Struct as Layout
from typing import Final

from lastgood_server.node.pages.page_table import FEW, SLOTS, Few, Table
from lastgood_server.node.state.packed import LEAF, ROW, Packed, policy_at, retain
from lastgood_server.node.state.space import Left, SpaceState
from lastgood_server.node.undo.window import ENTRY, UndoWindow

_LEAVES: Final = {few: Layout(f"{LEAF.format}{few}Q{few}I") for few in FEW}
_new = object.__new__
_unpack_row, _pack_row = ROW.unpack_from, ROW.pack
_ENTRY_BYTES: Final = ENTRY.size


def has_entries(space: SpaceState, writes: list[tuple[int, memoryview]]) -> bool:
    """Tells whether a partly unpacked space has the entries of all pages of a small transaction."""
    leaves, page_size = space.table.leaves, space.page_size
    for offset, _ in writes:
        page = offset // page_size
        leaf = leaves.get(page >> 8)
        if leaf is None or page & 255 >= len(leaf.slot_of):
            return False
    return True


def unpack_partly(packed: Packed) -> SpaceState:
    """Makes the object of a packed space with the parts that small writes need. `Spaces.open` adds the rest."""
    raw, heap = packed.raw, packed.heap
    space: SpaceState = _new(SpaceState)
    row = _unpack_row(raw)
    space.heap, space.page_size = heap, heap.page_size
    (
        _, counted, _, leaves, records, first_lvc, space.pages, space.interval, space.baseline_interval,
        space.chain, space.max_pages, uid, space.epoch, space.lvc, space.size, space.log_seq, space.seen,
        space.last_snapshot, space.baseline, space.dirty_pages, space.baseline_dirty_pages, space.transactions,
    ) = row[8:]  # fmt: skip
    space.uid = uid
    table = space.table = Table(heap)
    at = ROW.size
    slots_at = at + LEAF.size * leaves + 12 * row[4]
    records_at = slots_at + 4 * row[4]
    ref_of = heap.ref_of
    for _ in range(leaves):
        few = raw[at + 4]
        leaf = Few(heap, table.generation)
        number, _, *said = _LEAVES[few].unpack_from(raw, at)
        leaf.version_of, leaf.mark_of = said[:few], said[few:]
        slots = leaf.slot_of = [*SLOTS[few].unpack_from(raw, slots_at)]
        for slot in slots:
            if slot:
                ref_of[slot] += 1
        table.leaves[number] = leaf
        at += LEAF.size + 12 * few
        slots_at += 4 * few
    lasting_at = records_at + _ENTRY_BYTES * records
    space.window = UndoWindow(uid, first_lvc, raw[records_at:lasting_at], counted)
    lasting = raw[lasting_at:]
    space.policy = policy_at(lasting, 0)
    space.left = packed, row, lasting
    space.owner = 0  # one that has an owner is not packed
    return space


def repack(space: SpaceState, left: Left, *, for_good: bool = False) -> Packed:
    """Packs a partly unpacked space again after small writes. `left`: the parts that stayed packed.

    `for_good`: the object is no longer used, so its references to slots go to the row.
    """
    _, row, lasting = left
    heap, window = space.heap, space.window
    ref_of = heap.ref_of
    leaves: dict[int, Few] = space.table.leaves  # type: ignore[assignment]
    said, slots = [], []
    for number, leaf in leaves.items():
        slot_of = leaf.slot_of
        few = len(slot_of)
        said.append(_LEAVES[few].pack(number, few, *leaf.version_of, *leaf.mark_of))
        slots.append(SLOTS[few].pack(*slot_of))
        if for_good:
            leaf.slot_of = []
            continue
        for slot in slot_of:
            if slot:
                ref_of[slot] += 1
    entries = window.stored_entries()
    fixed = _pack_row(
        *row[:8], window.retained_bytes, window.bytes, row[10], len(said), len(entries) // _ENTRY_BYTES,
        window.first_lvc, space.pages, space.interval, space.baseline_interval, space.chain, space.max_pages,
        space.uid, space.epoch, space.lvc, space.size, space.log_seq, space.seen, space.last_snapshot, space.baseline,
        space.dirty_pages, space.baseline_dirty_pages, space.transactions,
    )  # fmt: skip
    found = Packed(heap, b"".join((fixed, *said, *slots, entries, lasting)))
    if row[5]:
        retain(heap, lasting[row[7] : row[7] + 4 * row[5]])
    space.left = found, row, lasting
    return found
