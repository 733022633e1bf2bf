"""Adds and removes the snapshots of a packed space (see packed.py) without unpacking their page tables."""

from itertools import zip_longest
from typing import Final

import msgspec

from lastgood_server.node.state.image import SnapshotMeta
from lastgood_server.node.state.packed import (
    BASIC_FORMAT,
    COLD_HEADER,
    SLOT_BYTES,
    VERSION_BYTES_PER_SLOT_BYTE,
    ColdFields,
    ColdFieldsWithRollbacks,
    Packed,
    PackedTable,
    Row,
    Trailer,
    decode_cold_fields,
    decode_trailer,
    has_timers_or_deletions,
    last_change_offset,
    live_table_of,
    slots_offset,
)
from lastgood_server.node.state.space import SnapshotState, SpaceState

_encode: Final = msgspec.msgpack.Encoder().encode


class PackedSnapshots:
    """Edits the list of snapshots in a row, while their page tables stay packed.

    `tail` is the end of the row: the *cold* section (name, policy and other fields that writes do not change), the
    slots of the snapshots, and a trailer with their roots. No undo record of the row may retain pages.
    """

    def __init__(self, row: Row, tail: bytes) -> None:
        self._tail = tail
        name_bytes = tail[0]
        policy_bytes = tail[1]
        self._name_stop = COLD_HEADER.size + name_bytes
        self._policy_stop = self._name_stop + policy_bytes
        self._cold_fields = cold_fields = decode_cold_fields(tail[self._policy_stop : last_change_offset(row)])
        roots = decode_trailer(tail[row.cold_bytes + SLOT_BYTES * row.snapshot_slot_count :]).roots
        # Snapshot ID -> (metadata, page table, slots, root).
        self._existing_snapshots: dict[int, tuple[SnapshotMeta, PackedTable, bytes, bytes | None]] = {}
        self.leaf_count = 0  # the leaves of all snapshots, where an empty snapshot counts as one
        slots_stop = row.cold_bytes
        for meta, table, root in zip_longest(cold_fields.snapshots, cold_fields.tables, roots):
            slots_start = slots_stop
            for _, versions_and_marks in table:
                slots_stop += len(versions_and_marks) // VERSION_BYTES_PER_SLOT_BYTE
            self._existing_snapshots[meta.facts.id] = meta, table, tail[slots_start:slots_stop], root
            self.leaf_count += len(table) or 1

    def load_into(self, space: SpaceState) -> None:
        """Sets the attributes that a partly unpacked space needs to manage snapshots. The snapshots have no leaves."""
        cold_fields = self._cold_fields
        space.name = self._tail[COLD_HEADER.size : self._name_stop].decode()
        space.previous_settings = None
        space.snapshot_seq = cold_fields.snapshot_seq
        space.snapshot_lvc = cold_fields.snapshot_lvc
        space.removed_labels = cold_fields.removed_labels
        space.taken = cold_fields.bulk_snapshots
        space.gone = cold_fields.deletion
        space.deleted_periods = cold_fields.deleted_periods
        space.snapshots = {}
        space.labels = {}
        space.snapshot_ids_by_ring = {}
        space.pinned_snapshot_count = 0
        for meta in cold_fields.snapshots:
            space.add_snapshot(SnapshotState(meta.facts, {}, meta.dirty_counters, meta.due_ms))

    def encode(self, space: SpaceState, live: Packed) -> tuple[Row, bytes]:
        """Returns the fixed fields and the tail of a row that has the current snapshots of `space`.

        `live` is the packed form of the current state, whose pages the new snapshots share.
        """
        row = live.row
        live_table = live_table_of(live.raw, row)
        live_slots = live.raw[slots_offset(row) : slots_offset(row) + SLOT_BYTES * row.live_slot_count]
        snapshots = [
            self._existing_snapshots.get(snapshot_id)
            or (
                SnapshotMeta(snapshot.facts, dirty_counters=snapshot.after, due_ms=snapshot.due_ms, root=None),
                live_table,
                live_slots,
                None,
            )
            for snapshot_id, snapshot in space.snapshots.items()
        ]
        metas, tables, slots, roots = zip(*snapshots, strict=True) if snapshots else ((),) * 4

        cold_fields = self._cold_fields
        fields = (
            cold_fields.created_ms, cold_fields.forked_from, cold_fields.interval_due_ms, space.snapshot_seq,
            space.snapshot_lvc, space.removed_labels, space.taken, cold_fields.deletion, cold_fields.deleted_periods,
            tables, metas,
        )  # fmt: skip
        new_cold_fields = (
            ColdFieldsWithRollbacks(*fields, cold_fields.rollbacks) if cold_fields.rollbacks else ColdFields(*fields)
        )
        encoded_cold_fields = _encode(new_cold_fields)
        snapshot_slots = b"".join(slots)
        trailer = _encode(Trailer(roots if any(roots) else (), retained=()))

        row.version = BASIC_FORMAT  # the new tail lacks the last change; the caller adds it
        row.cold_bytes = self._policy_stop + len(encoded_cold_fields)
        row.has_timers_or_deletions = has_timers_or_deletions(
            cold_fields.interval_due_ms, metas, cold_fields.deletion or cold_fields.deleted_periods
        )
        row.snapshots = len(metas)
        row.snapshot_slot_count = len(snapshot_slots) // SLOT_BYTES
        return row, b"".join((self._tail[: self._policy_stop], encoded_cold_fields, snapshot_slots, trailer))
