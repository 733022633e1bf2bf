"""The manifest, which lists the leaves and chunks of a checkpoint by digest.

This module owns its format (docs/format.md, "Manifest"). A manifest describes only replicated state, and contains
nothing local to the sender, such as slot numbers. All nodes therefore build the same manifest for the same request and
log index, and any of them can continue a transfer that another began.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from functools import lru_cache
from struct import Struct as Layout
from typing import Final, NamedTuple

import lz4.block
import msgspec
import numpy as np

from lastgood_server.cluster.transfer.frames import Damaged
from lastgood_server.node.pages.digest import (
    DIGEST_BYTES,
    absent_digests,
    domain,
    leaf_digest,
)
from lastgood_server.node.pages.page_table import MARKS_AT, SLOTS_AT, Leaf, Small
from lastgood_server.node.state.roots import hash_leaf, page_digests_in
from lastgood_server.wal.checks import invariant

# ------------------------------------------------------------------
# Digests that only transfers use: 16 bytes of BLAKE3, domain-separated from those of pages, leaves and roots.

_hash_metadata = domain("lastgood 2026 transfer leaf metadata v1")
_hash_chunk = domain("lastgood 2026 transfer chunk v1")
_hash_manifest = domain("lastgood 2026 transfer manifest v1")


def chunk_digest(raw: bytes | memoryview) -> bytes:
    return _hash_chunk((raw,))


def manifest_digest(body: bytes | memoryview) -> bytes:
    return _hash_manifest((body,))


# ------------------------------------------------------------------
# The manifest lists the parts of a checkpoint by digest, without their bytes.
#
# This file owns its encoding (docs/format.md, "manifest"). All its content follows from the replicated state at
# `index`, and nothing from the node that wrote it (no slot numbers). So two nodes make the same manifest of the same
# index, and any node can continue what another one began to send.

MAGIC: Final = b"LGMF"
VERSION: Final = 1
# magic, version, 0, index, term, prev_index, prev_term, content digest, leaf count, chunk count
HEADER: Final = Layout(">4sHHQQQQ16sII")
invariant(HEADER.size == 64, "docs/format.md, table manifest", size=HEADER.size)

LEAF_ROW: Final = np.dtype(
    [
        ("digest", "u1", (16,)),
        ("meta", "u1", (16,)),  # the digest of the presence flags, versions and marks
        ("uid", "<u8"),
        ("leaf_no", "<u4"),
        ("page_shift", "u1"),
        ("zero", "u1"),
        ("pages", "<u2"),
    ]
)
CHUNK_ROW: Final = np.dtype([("digest", "u1", (16,)), ("raw_bytes", "<u4"), ("purpose", "u1"), ("zero", "u1", (3,))])
invariant(LEAF_ROW.itemsize == 48 and CHUNK_ROW.itemsize == 24, "docs/format.md, table manifest")

CHUNK_BYTES: Final = 256 * 1024  # the maximum uncompressed size of a chunk
META: Final = 0  # the purpose of a chunk that holds a part of the encoded state (state_wire.py)
UNDO: Final = 1  # the purpose of a chunk that holds undo records
PAGE_SHIFTS: Final = range(12, 17)  # log2 of the supported page sizes
# The receiver stores a manifest in one record (`PAYLOAD_BYTES_MAX` in wal/frame.py).
MANIFEST_BYTES_MAX: Final = 1 << 30


_LEAF_ROW_LAYOUT: Final = Layout("<16s16sQIBxH")
_CHUNK_ROW_LAYOUT: Final = Layout("<16sIB3x")


def chunk_row(raw: bytes, purpose: int) -> bytes:
    """Returns the manifest row of a chunk."""
    return _CHUNK_ROW_LAYOUT.pack(chunk_digest(raw), len(raw), purpose)


def chunk_rows(chunks: np.ndarray) -> Iterator[tuple[bytes, int, int]]:
    """Yields the digest, size and purpose of each chunk."""
    return _CHUNK_ROW_LAYOUT.iter_unpack(chunks.tobytes())


class Manifest(msgspec.Struct, frozen=True, eq=False):
    """Lists the parts of one checkpoint.

    Each distinct leaf appears once, and its position is its ID. The `uid` and `leaf_no` of its row identify the leaf's
    first use, so that a receiver that has this space can request only the newer entries.
    """

    index: int
    term: int
    prev_index: int  # Raft also needs the index and term of the preceding entry.
    prev_term: int
    content: bytes  # the state's digest, which the Raft message also carries (node/checkpoint/checkpointer.py)
    leaves: np.ndarray  # rows of LEAF_ROW
    chunks: np.ndarray  # rows of CHUNK_ROW
    digest: bytes  # the digest of the manifest itself

    @property
    def encoded_bytes(self) -> int:
        return DIGEST_BYTES + HEADER.size + self.leaves.nbytes + self.chunks.nbytes

    def leaf_rows(self) -> Iterator[tuple[bytes, bytes, int, int, int, int]]:
        """Yields the digest, metadata digest, uid, leaf number, log2 of the page size and page count of each leaf."""
        return _LEAF_ROW_LAYOUT.iter_unpack(self.leaves.tobytes())


def build_manifest(
    *,
    index: int,
    term: int,
    prev_index: int,
    prev_term: int,
    content: bytes,
    leaves: np.ndarray,
    chunks: np.ndarray,
) -> Manifest:
    invariant(leaves.dtype == LEAF_ROW and chunks.dtype == CHUNK_ROW, "rows of a manifest")
    invariant(len(content) == DIGEST_BYTES, "a content digest", content=content)
    manifest = Manifest(index, term, prev_index, prev_term, content, leaves, chunks, b"")
    return msgspec.structs.replace(manifest, digest=manifest_digest(_encode_body(manifest)))


def encode_manifest(manifest: Manifest) -> bytes:
    """Encodes a manifest as its 16-byte digest, header, leaf rows and chunk rows."""
    return manifest.digest + _encode_body(manifest)


def _encode_body(manifest: Manifest) -> bytes:
    log_position = (manifest.index, manifest.term, manifest.prev_index, manifest.prev_term)
    header = HEADER.pack(MAGIC, VERSION, 0, *log_position, manifest.content, len(manifest.leaves), len(manifest.chunks))
    return header + manifest.leaves.tobytes() + manifest.chunks.tobytes()


def decode_manifest(raw: bytes | bytearray | memoryview) -> Manifest:
    """Decodes a manifest and verifies its digest. Raises Damaged."""
    if len(raw) < DIGEST_BYTES + HEADER.size:
        raise Damaged(f"manifest of {len(raw)} bytes")
    digest, body = bytes(raw[:DIGEST_BYTES]), memoryview(raw)[DIGEST_BYTES:]
    magic, version, flags, index, term, prev_index, prev_term, content, leaf_count, chunk_count = HEADER.unpack_from(
        body
    )
    if magic != MAGIC or version != VERSION or flags != 0:
        raise Damaged(f"manifest {magic!r} version {version} flags {flags}, known is {MAGIC!r} version {VERSION}")
    if manifest_digest(body) != digest:
        raise Damaged("manifest digest mismatch")
    chunks_offset = HEADER.size + leaf_count * LEAF_ROW.itemsize
    if len(body) != chunks_offset + chunk_count * CHUNK_ROW.itemsize:
        raise Damaged(f"manifest of {len(body)} bytes for {leaf_count} leaves and {chunk_count} chunks")
    leaves = np.frombuffer(body, LEAF_ROW, leaf_count, HEADER.size)
    chunks = np.frombuffer(body, CHUNK_ROW, chunk_count, chunks_offset)
    if not np.isin(leaves["page_shift"], list(PAGE_SHIFTS)).all() or not (chunks["raw_bytes"] <= CHUNK_BYTES).all():
        raise Damaged("manifest rows")
    return Manifest(index, term, prev_index, prev_term, content, leaves, chunks, digest)


# ------------------------------------------------------------------
# Entries of a leaf as a transfer sends them: which pages are present, their versions, marks and digests.
#
# Slots are local and not sent. A leaf has 256 positions. An entry is sent if its page is present, or has a version (a
# rollback can leave a version on an absent page) or a mark. `merge` adds entries above a version to those that the
# receiver already has.

ENTRIES_PER_LEAF: Final = 256
# leaf ID, entry count, codec of the columns, 0, size of the columns
LEAF_HEADER: Final = Layout(">IHBBI")
invariant(LEAF_HEADER.size == 12, "docs/format.md, table leaf entries", size=LEAF_HEADER.size)
ENTRY_BYTES: Final = 1 + 1 + 8 + 4 + 16  # position, presence, version, mark, digest
ENTRIES_RAW: Final = 0
ENTRIES_LZ4: Final = 1


COLUMN_WIDTHS: Final = (1, 8, 4, DIGEST_BYTES)  # the bytes per entry in each column of `LeafEntries`
ALL_POSITIONS: Final = bytes(range(ENTRIES_PER_LEAF))
_TO_FLAG: Final = bytes([0] + [1] * 255)  # a table for `bytes.translate` that maps any nonzero byte to 1
_TO_BINARY_DIGIT: Final = b"0" + b"1" * 255


class LeafEntries(NamedTuple):
    """The entries of one leaf, as columns of presence flags (0 or 1), versions (u64), marks (u32) and digests.

    The columns end with the last nonempty entry, so a small space costs little. Most leaves have no gaps, and are
    handled without NumPy. An absent page has an all-zero digest here, although the leaf digest counts it as a page of
    zeros.
    """

    present: bytes
    versions: bytes
    marks: bytes
    digests: bytes

    def padded(self) -> LeafEntries:
        """Returns the columns, padded to all 256 positions."""
        return LeafEntries(
            *[column.ljust(ENTRIES_PER_LEAF * width, b"\0") for column, width in zip(self, COLUMN_WIDTHS, strict=True)]
        )

    def meta_digest(self) -> bytes:
        """Returns the digest of all columns except the page digests, which the leaf digest covers."""
        return _meta_digest(self.present, self.versions, self.marks)

    def present_digests(self) -> bytes:
        """Returns the digests of the pages that are present."""
        if 0 not in self.present:
            return self.digests
        return bytes(_as_rows(self.digests, DIGEST_BYTES)[np.frombuffer(self.present, bool)].tobytes())

    def page_digests(self, page_size: int) -> bytes:
        """Returns the digests of all 256 positions, with that of a page of zeros for each absent page."""
        zero_digests = absent_digests(page_size)
        if 0 not in self.present:
            return self.digests + zero_digests[len(self.digests) :]
        return _replace_in_column(
            zero_digests, np.flatnonzero(np.frombuffer(self.present, bool)), self.present_digests(), DIGEST_BYTES
        )


EMPTY: Final = LeafEntries(b"", b"", b"", b"")


@lru_cache(256)  # Many small spaces have the same metadata.
def _meta_digest(present: bytes, versions: bytes, marks: bytes) -> bytes:
    bitmap = int(present.translate(_TO_BINARY_DIGIT).ljust(ENTRIES_PER_LEAF, b"0"), 2).to_bytes(ENTRIES_PER_LEAF // 8)
    return _hash_metadata(
        (bitmap + versions.ljust(8 * ENTRIES_PER_LEAF, b"\0") + marks.ljust(4 * ENTRIES_PER_LEAF, b"\0"),)
    )


def _as_rows(column: bytes, width: int) -> np.ndarray:
    return np.frombuffer(column, np.uint8).reshape(-1, width)


def _replace_in_column(column: bytes, positions: np.ndarray, values: bytes, width: int) -> bytes:
    """Returns a copy of the column with `values` at these positions."""
    rows = _as_rows(column, width).copy()
    rows[positions] = _as_rows(values, width)
    return rows.tobytes()


def _trim_empty_tail(present: bytes, versions: bytes, marks: bytes, digests: bytes) -> LeafEntries:
    count = len(present)
    if not present.endswith(b"\1"):
        count = max(len(present.rstrip(b"\0")), -(-len(versions.rstrip(b"\0")) // 8), -(-len(marks.rstrip(b"\0")) // 4))
    return LeafEntries(present[:count], versions[: 8 * count], marks[: 4 * count], digests[: DIGEST_BYTES * count])


def encode_leaf(leaf_id: int, entries: LeafEntries, *, since: int = 0, compress: bool = True) -> bytes:
    """Encodes the entries with a version above `since`, or all nonempty entries if `since` is 0."""
    positions = ALL_POSITIONS[: len(entries.present)]
    if since or 0 in entries.present:
        is_selected = np.frombuffer(entries.versions, "<u8") > since
        if not since:
            is_selected |= np.frombuffer(entries.present, bool) | (np.frombuffer(entries.marks, "<u4") > 0)
        positions = _as_rows(positions, 1)[is_selected].tobytes()
        entries = LeafEntries(
            *[
                _as_rows(column, width)[is_selected].tobytes()
                for column, width in zip(entries, COLUMN_WIDTHS, strict=True)
            ]
        )
    columns = positions + entries.present + entries.versions + entries.marks
    codec = ENTRIES_RAW
    if compress and columns:
        compressed = lz4.block.compress(columns, store_size=False)
        if len(compressed) < len(columns):
            codec, columns = ENTRIES_LZ4, compressed
    # Digests are incompressible, so they follow the compressed columns.
    return LEAF_HEADER.pack(leaf_id, len(positions), codec, 0, len(columns)) + columns + entries.digests


def decode_leaves(body: bytes | memoryview) -> list[tuple[int, bytes, LeafEntries, bytes]]:
    """Decodes a LEAVES body. Raises Damaged.

    For each leaf, it returns the ID, the positions that were sent, the entries and their encoded bytes.
    """
    view, offset, leaves = memoryview(body), 0, []
    while offset < len(view):
        if len(view) - offset < LEAF_HEADER.size:
            raise Damaged("leaf entries end in a header")
        leaf_id, count, codec, reserved, column_bytes = LEAF_HEADER.unpack_from(view, offset)
        start, offset = offset, offset + LEAF_HEADER.size
        stop = offset + column_bytes + 16 * count
        if count > ENTRIES_PER_LEAF or reserved != 0 or stop > len(view):
            raise Damaged(f"leaf {leaf_id}: {count} entries in {len(view) - offset} bytes")
        columns = _decompress_columns(view[offset : offset + column_bytes], codec, count * (ENTRY_BYTES - 16))
        digests = bytes(view[offset + column_bytes : stop])
        leaves.append((leaf_id, *_decode_columns(leaf_id, columns, count, digests), bytes(view[start:stop])))
        offset = stop
    return leaves


def decode_leaf(body: bytes) -> LeafEntries:
    ((_, _, entries, _),) = decode_leaves(body)
    return entries


def _decompress_columns(compressed: memoryview, codec: int, raw_bytes: int) -> bytes:
    if codec == ENTRIES_RAW:
        columns = bytes(compressed)
    elif codec == ENTRIES_LZ4:
        try:
            columns = lz4.block.decompress(compressed, uncompressed_size=raw_bytes)
        except (lz4.block.LZ4BlockError, ValueError) as error:
            raise Damaged(f"leaf entries: {error}") from error
    else:
        raise Damaged(f"leaf entries of codec {codec}")
    if len(columns) != raw_bytes:
        raise Damaged(f"leaf entries of {len(columns)} bytes, expected {raw_bytes}")
    return columns


def _decode_columns(leaf_id: int, columns: bytes, count: int, digests: bytes) -> tuple[bytes, LeafEntries]:
    """Returns the positions that were sent, and a leaf with the entries at those positions."""
    positions, present = columns[:count], columns[count : 2 * count].translate(_TO_FLAG)
    entries = LeafEntries(present, columns[2 * count : 10 * count], columns[10 * count :], digests)
    if ALL_POSITIONS.startswith(positions):
        return positions, _trim_empty_tail(*entries)
    if positions != bytes(sorted(set(positions))):
        raise Damaged(f"leaf {leaf_id}: positions out of order")
    return positions, _replace_entries(EMPTY, positions, entries)


def _replace_entries(base: LeafEntries, positions: bytes, new_columns: Iterable[bytes]) -> LeafEntries:
    indexes = np.frombuffer(positions, np.uint8)
    columns = zip(base.padded(), new_columns, COLUMN_WIDTHS, strict=True)
    return _trim_empty_tail(*[_replace_in_column(column, indexes, values, width) for column, values, width in columns])


def merge(base: LeafEntries, positions: bytes, newer: LeafEntries) -> LeafEntries:
    """Returns a copy of `base` with the entries at `positions` taken from `newer`. The caller must verify its
    digests.
    """
    indexes, columns = np.frombuffer(positions, np.uint8), zip(newer.padded(), COLUMN_WIDTHS, strict=True)
    return _replace_entries(base, positions, [_as_rows(column, width)[indexes].tobytes() for column, width in columns])


def entries_of(leaf: Leaf) -> LeafEntries:
    """Entries of a frozen leaf whose pages are hashed."""
    if isinstance(leaf, Small):
        numbers, facts = leaf.numbers, leaf.facts
        if all(few := memoryview(numbers).cast("I").tolist()):
            split = 8 * len(few)
            return LeafEntries(b"\1" * len(few), facts[:split], facts[split:], page_digests_in(leaf.heap, few))
    else:
        block = bytes(leaf.block)
        numbers, facts = block[SLOTS_AT:MARKS_AT], block[:SLOTS_AT] + block[MARKS_AT:]
    slots = np.frombuffer(numbers, np.uint32)
    present, digests = slots != 0, leaf.heap.digests.take(slots, 0)
    digests[~present] = 0
    return _trim_empty_tail(present.tobytes(), facts[: 8 * len(slots)], facts[8 * len(slots) :], digests.tobytes())


def leaf_row(leaf: Leaf, uid: int, leaf_no: int) -> tuple[bytes, bytes]:
    """Returns the manifest row of a frozen leaf, and its key, which is its digest followed by its metadata digest."""
    digest = _small_leaf_digest(leaf) if isinstance(leaf, Small) else hash_leaf(leaf.heap, leaf)
    entries, page_shift = entries_of(leaf), leaf.heap.page_size.bit_length() - 1
    meta_digest = entries.meta_digest()
    return _LEAF_ROW_LAYOUT.pack(
        digest, meta_digest, uid, leaf_no, page_shift, entries.present.count(1)
    ), digest + meta_digest


def _small_leaf_digest(leaf: Small) -> bytes:
    """Returns the digest of a small leaf without expanding it to a full block."""
    slots, heap = memoryview(leaf.numbers).cast("I").tolist(), leaf.heap
    return leaf.digest or leaf_digest(
        page_digests_in(heap, slots) + absent_digests(heap.page_size)[len(slots) * DIGEST_BYTES :]
    )
