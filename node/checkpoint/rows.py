"""The binary format of the checkpoint's keys and values (see "Checkpoint" in docs/internals/format.md).

LMDB has no checksums, so every value ends with a CRC-32 of its key and content. Page tables refer to
leaves by id, so a leaf that many snapshots share is stored only once.
"""

import struct
from collections.abc import Callable, Sequence
from operator import itemgetter
from struct import Struct as Layout
from typing import Any, Final

import lz4.block
import msgspec
import numpy as np
import numpy.typing as npt
from isal.isal_zlib import crc32

from lastgood_server.node.pages.digest import DIGEST_BYTES, LEAF_PAGES
from lastgood_server.node.pages.heap import Heap
from lastgood_server.node.pages.page_table import BLOCK_BYTES, SLOTS_OFFSET, Leaf, Leaves
from lastgood_server.node.state.image import REPLICATED_TABLES, SnapshotMeta, SpaceMeta, StateMeta
from lastgood_server.wal.checks import Corrupt, invariant

CHECKPOINT_VERSION: Final = 1
HEAP_VERSION: Final = 1  # stored in the checkpoint, because a heap file has no header

# These are the names of the LMDB tables.
STATE: Final = "state"
LEAF: Final = "leaf"
SPACE: Final = "space"
SNAPSHOT: Final = "snapshot"
RETAINED: Final = "held"  # the page tables that undo records retain
WINDOW: Final = "window"
TABLES: Final = (STATE, LEAF, SPACE, SNAPSHOT, RETAINED, WINDOW, *(table.name for table in REPLICATED_TABLES))
# These tables were added after feature level 1, so older checkpoints lack them.
OPTIONAL_TABLES: Final = frozenset(table.name for table in REPLICATED_TABLES if table.level > 1)

HEADER_KEY: Final = b"head"
U64: Final = Layout(">Q")
U64_PAIR: Final = Layout(">QQ")
CRC: Final = Layout(">I")
LEAF_HEADER: Final = Layout(">BBHI")  # log2 of the page size, codec, present pages, size of the encoded block
invariant(LEAF_HEADER.size == 8, "LEAF_HEADER must match docs/internals/format.md", size=LEAF_HEADER.size)
# These are the codecs of a leaf's block.
RAW_BLOCK: Final = 0
LZ4_BLOCK: Final = 1

_LEAF_ID: Final = Layout("<Q")
_LEAF_NUMBER_BYTES: Final = 4
SMALL_TABLE_LEAVES: Final = 64  # up to this number of leaves, plain Python is faster than NumPy


class CheckpointHeader(msgspec.Struct, array_like=True, frozen=True):
    """Identifies the state in a checkpoint. `undo_tail` is the end of the undo log at that state."""

    checkpoint_version: int
    heap_version: int
    index: int
    term: int
    prev_index: int
    prev_term: int
    digest: bytes
    undo_tail: int
    next_leaf_id: int
    meta: StateMeta


class SpaceRow(msgspec.Struct, array_like=True, frozen=True):
    """A space with its live page table and the bounds of its undo window."""

    meta: SpaceMeta
    window_first_lvc: int
    window_count: int
    leaves: bytes  # encoded by `pack_table`


class SnapshotRow(msgspec.Struct, array_like=True, frozen=True):
    """A snapshot with its page table."""

    meta: SnapshotMeta
    leaves: bytes  # encoded by `pack_table`


class WindowRow(msgspec.Struct, array_like=True, frozen=True):
    """A chunk of an undo window: the records from the LVC in its key on, as one little-endian array per column."""

    rows: int  # the number of records
    columns: tuple[bytes, ...]


encode: Final = msgspec.msgpack.Encoder().encode


def decode(raw: bytes | memoryview, row_type: Any, path: str) -> Any:
    """Decodes a msgpack value of type `row_type`, or raises Corrupt.

    The checksum has already been verified, so a failure means that an incompatible release wrote the value.
    """
    try:
        return msgspec.msgpack.decode(raw, type=row_type)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise Corrupt(path, 0, f"a value of type {getattr(row_type, '__name__', row_type)}", str(error)) from error


def append_checksum(key: bytes, value: bytes) -> bytes:
    """Appends the checksum to a value."""
    return value + CRC.pack(crc32(value, crc32(key)))


def verify_and_strip_checksum(path: str, table: str, key: bytes, stored_value: bytes) -> memoryview:
    """Verifies and removes a value's checksum. Raises Corrupt with the table and key."""
    if len(stored_value) < CRC.size:
        raise Corrupt(f"{path}#{table}/{key.hex()}", 0, "a checksum", f"{len(stored_value)} bytes")
    view = memoryview(stored_value)
    value = view[: -CRC.size]
    (expected_crc,) = CRC.unpack(view[-CRC.size :])
    actual_crc = crc32(value, crc32(key))
    if actual_crc != expected_crc:
        raise Corrupt(f"{path}#{table}/{key.hex()}", 0, f"crc {expected_crc:08x}", f"{actual_crc:08x}")
    return value


def have_valid_checksums(keys: Sequence[bytes], stored_values: Sequence[bytes]) -> bool:
    """Returns whether all rows have valid checksums.

    To avoid copying each value, the CRC is computed over its trailing checksum too. For an intact row the result (the
    *residue*) depends only on that checksum, so it can be looked up in tables.
    """
    checksums = b"".join(map(_get_checksum, stored_values))
    if len(checksums) != CRC.size * len(stored_values):
        return False
    residues = np.fromiter(map(crc32, stored_values, map(crc32, keys), strict=False), np.uint32, len(stored_values))
    checksum_bytes = np.frombuffer(checksums, np.uint8).reshape(-1, CRC.size)
    for byte_index, residue_table in enumerate(_RESIDUE_TABLES):
        residues ^= residue_table[checksum_bytes[:, byte_index]]
    return not residues.any()


def _crc_residue(checksum: int) -> int:
    """Returns the checksum of a value followed by its own checksum."""
    return crc32(CRC.pack(checksum), checksum)


_get_checksum: Final = itemgetter(slice(-CRC.size, None))
# A residue is the XOR of one table entry per checksum byte. The residue of 0 must count only once, so it is removed
# from all tables but the first.
_RESIDUE_TABLES: Final = [
    np.array([_crc_residue(byte << shift) ^ (_crc_residue(0) if shift < 24 else 0) for byte in range(256)], np.uint32)
    for shift in (24, 16, 8, 0)
]


# ---------------------------------------------------------------- page tables and leaves


def pack_table(leaves: Leaves, leaf_id_of: Callable[[Leaf], int]) -> tuple[bytes, bytes]:
    """Returns an encoded page table, and its leaf ids separately.

    The encoding is the leaf numbers (u32) followed by the leaf ids (u64), both little-endian.
    """
    count = len(leaves)
    if count <= SMALL_TABLE_LEAVES:
        leaf_numbers = struct.pack(f"<{count}I", *leaves)
        ids = struct.pack(f"<{count}Q", *map(leaf_id_of, leaves.values()))
    else:
        leaf_numbers = np.fromiter(leaves.keys(), np.dtype("<u4"), count).tobytes()
        ids = np.fromiter(map(leaf_id_of, leaves.values()), np.dtype("<u8"), count).tobytes()
    return leaf_numbers + ids, ids


def unpack_table(raw: bytes) -> tuple[list[int], bytes]:
    """Returns the leaf numbers of an encoded page table, and its leaf ids, which stay encoded."""
    count = len(raw) // (_LEAF_NUMBER_BYTES + _LEAF_ID.size)
    return np.frombuffer(raw, "<u4", count).tolist(), bytes(raw[_LEAF_NUMBER_BYTES * count :])


def unpack_leaf_ids(ids: bytes) -> list[int]:
    """Decodes leaf ids."""
    return [leaf_id for (leaf_id,) in _LEAF_ID.iter_unpack(ids)]


def diff_leaf_ids(old: bytes, new: bytes) -> tuple[list[int], list[int]]:
    """Compares the encoded leaf ids of two page tables, neither with duplicates. Returns (added ids, removed ids)."""
    if old == new:
        return [], []
    if not old:
        return unpack_leaf_ids(new), []
    if len(new) <= _LEAF_ID.size * SMALL_TABLE_LEAVES and len(old) <= _LEAF_ID.size * SMALL_TABLE_LEAVES:
        old_ids = set(unpack_leaf_ids(old))
        new_ids = set(unpack_leaf_ids(new))
        return list(new_ids - old_ids), list(old_ids - new_ids)
    old_array = np.frombuffer(old, "<u8")
    new_array = np.frombuffer(new, "<u8")
    added_ids: list[int] = np.setdiff1d(new_array, old_array, assume_unique=True).tolist()
    removed_ids: list[int] = np.setdiff1d(old_array, new_array, assume_unique=True).tolist()
    return added_ids, removed_ids


def pack_leaf(leaf: Leaf) -> bytes:
    """Encodes a frozen, hashed leaf as a header, its block of entries, its page digests and its own digest."""
    digest = leaf.digest
    if digest is None:
        invariant(False, "a leaf must be hashed before it is stored")
        digest = b""
    slots = leaf.slots
    present_slots = slots[slots != 0]
    block = bytes(leaf.block)
    codec = LZ4_BLOCK
    encoded_block = lz4.block.compress(block, store_size=False)
    if len(encoded_block) >= len(block):
        codec = RAW_BLOCK
        encoded_block = block
    header = LEAF_HEADER.pack(leaf.heap.page_size.bit_length() - 1, codec, len(present_slots), len(encoded_block))
    return b"".join((header, encoded_block, leaf.heap.digests.take(present_slots, 0).tobytes(), digest))


class StoredLeaf(msgspec.Struct, frozen=True):
    """A leaf as it was stored. `digests` are those of the present pages, in the order of their positions."""

    page_size: int
    block: bytes  # the versions, slots and marks of all 256 entries (node/pages/page_table.py)
    slots: npt.NDArray[np.uint32]  # the slots of the present pages
    digests: npt.NDArray[np.uint8]
    digest: bytes  # the digest of the leaf itself


def unpack_leaf(raw: memoryview, path: str) -> StoredLeaf:
    """Inverse of `pack_leaf`. Raises Corrupt."""
    try:
        page_shift, codec, count, block_bytes = LEAF_HEADER.unpack_from(raw)
        digests_offset = LEAF_HEADER.size + block_bytes
        encoded_block = raw[LEAF_HEADER.size : digests_offset]
        block = (
            bytes(encoded_block)
            if codec == RAW_BLOCK
            else lz4.block.decompress(encoded_block, uncompressed_size=BLOCK_BYTES)
        )
        digests = np.frombuffer(raw, np.uint8, count * DIGEST_BYTES, digests_offset).reshape(count, DIGEST_BYTES)
        digest = bytes(raw[digests_offset + count * DIGEST_BYTES :])
        slots = np.frombuffer(block, np.uint32, LEAF_PAGES, SLOTS_OFFSET)
    except (ValueError, struct.error, lz4.block.LZ4BlockError) as error:
        raise Corrupt(path, 0, "a leaf", str(error)) from error
    present_slots = slots[slots != 0]
    if len(block) != BLOCK_BYTES or len(digest) != DIGEST_BYTES or len(present_slots) != count:
        raise Corrupt(path, 0, f"a leaf of {count} pages", f"{len(present_slots)} pages, digest of {len(digest)} bytes")
    return StoredLeaf(1 << page_shift, block, present_slots, digests, digest)


def adopt_leaf(heap: Heap, stored_leaf: StoredLeaf, leaf_id: int) -> Leaf:
    """Creates the leaf in memory, with references to its slots. Their pages count as unverified."""
    leaf = Leaf.adopt(heap, stored_leaf.block)
    leaf.digest = stored_leaf.digest
    leaf.stored_id = leaf_id
    heap.adopt(stored_leaf.slots, stored_leaf.digests)
    return leaf
