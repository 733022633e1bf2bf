"""Computes the digest of a small space, which is the same whether or not the space is packed (see packed.py)."""

from typing import Final

from lastgood_server.node.pages.digest import make_domain_hasher
from lastgood_server.node.pages.heap import Heap
from lastgood_server.node.state.image import SpaceImage
from lastgood_server.node.state.packed import (
    HEADER,
    ROW,
    SLOT_BYTES,
    Packed,
    Row,
    encode_replicated_sections,
    slots_offset,
)
from lastgood_server.node.state.roots import page_digests_in
from lastgood_server.node.undo.window import ENTRY

_digest: Final = make_domain_hasher("lastgood v1 small space")


def packed_digest(packed: Packed) -> bytes:
    """Returns the digest of a packed space's metadata, page contents and page presence. Any thread may call it."""
    digest = packed.digest
    if digest is None:
        raw = packed.raw
        row = Row(*ROW.unpack_from(raw))
        live_slots_start = slots_offset(row)
        live_slots_stop = live_slots_start + SLOT_BYTES * row.live_slot_count
        # The cold section holds the name, policy and snapshots. It follows the undo entries, which are not hashed.
        cold_start = live_slots_stop + ENTRY.size * row.records
        cold_stop = cold_start + row.cold_bytes
        metadata = raw[HEADER.size : live_slots_start] + raw[cold_start:cold_stop]
        slots = (
            raw[live_slots_start:live_slots_stop] + raw[cold_stop : cold_stop + SLOT_BYTES * row.snapshot_slot_count]
        )
        digest = packed.digest = _digest_of(packed.heap, metadata, slots)
    return digest


def small_space_digest(image: SpaceImage) -> bytes | None:
    """Returns the digest that a space would have if it were packed; None if it is too large."""
    slots: list[bytes] = []
    meta = image.meta
    window = image.window
    sections = encode_replicated_sections(
        meta, image.leaves, image.snapshots, window.first_lvc, window.count, meta.policy.changed or None, slots
    )
    tables = (image.leaves, *(snapshot.leaves for snapshot in image.snapshots))
    heap = next((leaf.heap for leaves in tables for leaf in leaves.values()), None)
    return None if sections is None else _digest_of(heap, b"".join(sections), b"".join(slots))


def _digest_of(heap: Heap | None, metadata: bytes, slots: bytes) -> bytes:
    slot_numbers = memoryview(slots).cast("I").tolist()
    page_digests = page_digests_in(heap, slot_numbers) if heap is not None else b""
    presence = bytes(map(bool, slot_numbers))
    return _digest((b"".join((metadata, page_digests, presence)),))
