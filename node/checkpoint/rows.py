"""Rows of the checkpoint: keys, values and their checksums (docs/format.md, "checkpoint"). This file owns their bytes.

Every value ends with a CRC-32 over key and value, because LMDB has none. Leaves have ids of their own, so that a leaf
that many snapshots share is stored once; page tables name them as (leaf_no, leaf id).
"""

from __future__ import annotations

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

from lastgood_server.node.pages.digest import DIGEST_BYTES
from lastgood_server.node.pages.heap import Heap
from lastgood_server.node.pages.page_table import BLOCK_BYTES, Leaf, Leaves
from lastgood_server.node.state.image import REPLICATED, SnapshotMeta, SpaceMeta, StateMeta
from lastgood_server.wal.checks import Corrupt, invariant

CHECKPOINT_VERSION: Final = 1
HEAP_VERSION: Final = 1  # a heap file is pages and nothing else, so its version stands here

STATE: Final = "state"
LEAF: Final = "leaf"
SPACE: Final = "space"
SNAPSHOT: Final = "snapshot"
RETAINED: Final = "held"
WINDOW: Final = "window"
TABLES: Final = (STATE, LEAF, SPACE, SNAPSHOT, RETAINED, WINDOW, *(table.name for table in REPLICATED))
LATER_TABLES: Final = frozenset(table.name for table in REPLICATED if table.level > 1)  # older checkpoints lack them

HEAD_KEY: Final = b"head"
U64: Final = Layout(">Q")
U64_PAIR: Final = Layout(">QQ")
CRC: Final = Layout(">I")
LEAF_HEAD: Final = Layout(">BBHI")  # page_shift codec pages block_bytes
invariant(LEAF_HEAD.size == 8, "docs/format.md, table checkpoint leaf", size=LEAF_HEAD.size)
RAW_BLOCK: Final = 0
LZ4_BLOCK: Final = 1

_ID: Final = Layout("<Q")  # of a leaf, in a page table
SMALL_TABLE: Final = 64  # leaves up to which plain Python is faster than NumPy


class CheckpointHead(msgspec.Struct, array_like=True, frozen=True):
    """Identifies the state that a checkpoint holds. `undo_tail`: the end of the undo log at that state."""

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
    leaves: bytes


class SnapshotRow(msgspec.Struct, array_like=True, frozen=True):
    meta: SnapshotMeta
    leaves: bytes


class WindowRow(msgspec.Struct, array_like=True, frozen=True):
    """Columns of undo records of LVCs from the one in the key on, as arrays' bytes (little-endian)."""

    rows: int
    columns: tuple[bytes, ...]


encode: Final = msgspec.msgpack.Encoder().encode


def decode(raw: bytes | memoryview, kind: Any, path: str) -> Any:
    """Decodes a msgpack value of type `kind`. Raises Corrupt: its checksum was right, so another version wrote it."""
    try:
        return msgspec.msgpack.decode(raw, type=kind)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise Corrupt(path, 0, f"a value of type {getattr(kind, '__name__', kind)}", str(error)) from error


def seal(key: bytes, value: bytes) -> bytes:
    """Adds the checksum that stored values have."""
    return value + CRC.pack(crc32(value, crc32(key)))


def unseal(path: str, table: str, key: bytes, stored: bytes) -> memoryview:
    """Removes the checksum of a stored value. Raises Corrupt, which names table and key."""
    if len(stored) < CRC.size:
        raise Corrupt(f"{path}#{table}/{key.hex()}", 0, "a checksum", f"{len(stored)} bytes")
    view = memoryview(stored)
    value = view[: -CRC.size]
    (expected,) = CRC.unpack(view[-CRC.size :])
    found = crc32(value, crc32(key))
    if found != expected:
        raise Corrupt(f"{path}#{table}/{key.hex()}", 0, f"crc {expected:08x}", f"{found:08x}")
    return value


def are_sealed(keys: Sequence[bytes], stored: Sequence[bytes]) -> bool:
    """Tells whether all these rows have the right checksums. Avoids a copy of each value: the CRC runs over the stored
    checksum too, and the result then depends only on that."""
    ends = b"".join(map(_SUM_OF, stored))
    if len(ends) != CRC.size * len(stored):
        return False
    found = np.fromiter(map(crc32, stored, map(crc32, keys)), np.uint32, len(stored))
    parts = np.frombuffer(ends, np.uint8).reshape(-1, CRC.size)
    for place, after in enumerate(_AFTER):
        found ^= after[parts[:, place]]
    return not found.any()


def _sum_after(stored: int) -> int:
    """Returns the checksum of a value followed by its own checksum."""
    return crc32(CRC.pack(stored), stored)


_SUM_OF: Final = itemgetter(slice(-CRC.size, None))
# The CRC is linear: each byte contributes its own term. The first byte's term includes the constant.
_AFTER: Final = [
    np.array([_sum_after(byte << shift) ^ (_sum_after(0) if shift < 24 else 0) for byte in range(256)], np.uint32)
    for shift in (24, 16, 8, 0)
]


# ---------------------------------------------------------------- page tables and leaves


def pack_table(leaves: Leaves, id_of: Callable[[Leaf], int]) -> tuple[bytes, bytes]:
    """Packs a page table: leaf numbers (u32), then leaf ids (u64), little-endian. Also returns the part with the
    ids."""
    count = len(leaves)
    if count <= SMALL_TABLE:
        numbers = struct.pack(f"<{count}I", *leaves)
        ids = struct.pack(f"<{count}Q", *map(id_of, leaves.values()))
    else:
        numbers = np.fromiter(leaves.keys(), np.dtype("<u4"), count).tobytes()
        ids = np.fromiter(map(id_of, leaves.values()), np.dtype("<u8"), count).tobytes()
    return numbers + ids, ids


def unpack_table(raw: bytes) -> tuple[list[int], bytes]:
    """Inverse of `pack_table`: returns leaf numbers, and the part with the ids."""
    count = len(raw) // 12
    return np.frombuffer(raw, "<u4", count).tolist(), bytes(raw[4 * count :])


def list_ids(ids: bytes) -> list[int]:
    """Decodes leaf ids."""
    return [found for (found,) in _ID.iter_unpack(ids)]


def changed_ids(old: bytes, new: bytes) -> tuple[list[int], list[int]]:
    """Returns added ids and removed ids. Each id occurs once in a table."""
    if old == new:
        return [], []
    if not old:
        return list_ids(new), []
    if len(new) <= 8 * SMALL_TABLE and len(old) <= 8 * SMALL_TABLE:
        before, after = set(list_ids(old)), set(list_ids(new))
        return list(after - before), list(before - after)
    left, right = np.frombuffer(old, "<u8"), np.frombuffer(new, "<u8")
    came: list[int] = np.setdiff1d(right, left, assume_unique=True).tolist()
    went: list[int] = np.setdiff1d(left, right, assume_unique=True).tolist()
    return came, went


def pack_leaf(leaf: Leaf) -> bytes:
    """Packs a frozen and hashed leaf: head, block, digests of its present pages, digest of the leaf."""
    digest = leaf.digest
    if digest is None:
        invariant(False, "a leaf is hashed before it is stored")
        digest = b""
    slots = leaf.slots
    present = slots[slots != 0]
    block = bytes(leaf.block)
    codec = LZ4_BLOCK
    packed = lz4.block.compress(block, store_size=False)
    if len(packed) >= len(block):
        codec, packed = RAW_BLOCK, block
    head = LEAF_HEAD.pack(leaf.heap.page_size.bit_length() - 1, codec, len(present), len(packed))
    return b"".join((head, packed, leaf.heap.digests.take(present, 0).tobytes(), digest))


class StoredLeaf(msgspec.Struct, frozen=True):
    """A leaf as it was stored. `digests` are those of the present pages, in the order of their positions."""

    page_size: int
    block: bytes
    slots: npt.NDArray[np.uint32]
    digests: npt.NDArray[np.uint8]
    digest: bytes


def unpack_leaf(raw: memoryview, path: str) -> StoredLeaf:
    """Inverse of `pack_leaf`. Raises Corrupt."""
    try:
        shift, codec, count, block_bytes = LEAF_HEAD.unpack_from(raw)
        at = LEAF_HEAD.size + block_bytes
        packed = raw[LEAF_HEAD.size : at]
        block = bytes(packed) if codec == RAW_BLOCK else lz4.block.decompress(packed, uncompressed_size=BLOCK_BYTES)
        digests = np.frombuffer(raw, np.uint8, count * DIGEST_BYTES, at).reshape(count, DIGEST_BYTES)
        digest = bytes(raw[at + count * DIGEST_BYTES :])
        slots = np.frombuffer(block, np.uint32, 256, 2048)
    except (ValueError, struct.error, lz4.block.LZ4BlockError) as error:
        raise Corrupt(path, 0, "a leaf", str(error)) from error
    present = slots[slots != 0]
    if len(block) != BLOCK_BYTES or len(digest) != DIGEST_BYTES or len(present) != count:
        raise Corrupt(path, 0, f"a leaf of {count} pages", f"{len(present)} pages, digest of {len(digest)} bytes")
    return StoredLeaf(1 << shift, block, present, digests, digest)


def adopt_leaf(heap: Heap, stored: StoredLeaf, identity: int) -> Leaf:
    """Makes the leaf in memory, with references to its slots. Their pages count as unverified."""
    leaf = Leaf.adopt(heap, stored.block)
    leaf.digest = stored.digest
    leaf.stored_id = identity
    heap.adopt(stored.slots, stored.digests)
    return leaf
