"""The manifest, which lists the parts of a checkpoint by digest, and the entries of leaves (blocks of a page table) as
a transfer sends them."""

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

_meta = domain("lastgood 2026 transfer leaf metadata v1")
_chunk = domain("lastgood 2026 transfer chunk v1")
_manifest = domain("lastgood 2026 transfer manifest v1")


def chunk_digest(raw: bytes | memoryview) -> bytes:
    return _chunk((raw,))


def manifest_digest(body: bytes | memoryview) -> bytes:
    return _manifest((body,))


# ------------------------------------------------------------------
# The manifest lists the parts of a checkpoint by digest, without their bytes.
#
# This file owns its encoding (docs/format.md, "manifest"). All its content follows from the replicated state at
# `index`, and nothing from the node that wrote it (no slot numbers). So two nodes make the same manifest of the same
# index, and any node can continue what another one began to send.

MAGIC: Final = b"LGMF"
VERSION: Final = 1
# magic version 0 | index term prev_index prev_term | content digest | leaves chunks
HEAD: Final = Layout(">4sHHQQQQ16sII")
invariant(HEAD.size == 64, "docs/format.md, table manifest", size=HEAD.size)

LEAF_ROW: Final = np.dtype(
    [
        ("digest", "u1", (16,)),
        ("meta", "u1", (16,)),
        ("uid", "<u8"),
        ("leaf_no", "<u4"),
        ("page_shift", "u1"),
        ("zero", "u1"),
        ("pages", "<u2"),
    ]
)
CHUNK_ROW: Final = np.dtype([("digest", "u1", (16,)), ("raw_bytes", "<u4"), ("purpose", "u1"), ("zero", "u1", (3,))])
invariant(LEAF_ROW.itemsize == 48 and CHUNK_ROW.itemsize == 24, "docs/format.md, table manifest")

CHUNK_BYTES: Final = 256 * 1024  # most raw bytes of one chunk
META: Final = 0  # purpose of a chunk: a part of the encoded state without pages
UNDO: Final = 1  # purpose of a chunk: undo records of the spaces' windows
PAGE_SHIFTS: Final = range(12, 17)
MANIFEST_BYTES_MAX: Final = 1 << 30  # the receiver stores it in one frame, see PAYLOAD_BYTES_MAX in wal/frame.py


_LEAF_ROW: Final = Layout("<16s16sQIBxH")
_CHUNK_ROW: Final = Layout("<16sIB3x")


def chunk_row(raw: bytes, purpose: int) -> bytes:
    """Returns the manifest row of a chunk."""
    return _CHUNK_ROW.pack(chunk_digest(raw), len(raw), purpose)


def chunk_rows(chunks: np.ndarray) -> Iterator[tuple[bytes, int, int]]:
    """Yields digest, size and purpose of each chunk."""
    return _CHUNK_ROW.iter_unpack(chunks.tobytes())


class Manifest(msgspec.Struct, frozen=True, eq=False):
    """List of the parts of one checkpoint. `leaves` (LEAF_ROW) has each distinct leaf once, and its position is the
    leaf's id; `chunks` are CHUNK_ROW.

    `uid` and `leaf_no` of a row name the first place where the leaf is used, so a receiver that has this space can
    request only newer entries. `content` is the digest that the consensus message carries
    (node/checkpoint/checkpointer.py); `digest` is the manifest's own. `prev_index` and `prev_term` name the entry
    before `index`, which the consensus core also needs.
    """

    index: int
    term: int
    prev_index: int
    prev_term: int
    content: bytes
    leaves: np.ndarray
    chunks: np.ndarray
    digest: bytes

    @property
    def encoded_bytes(self) -> int:
        return DIGEST_BYTES + HEAD.size + self.leaves.nbytes + self.chunks.nbytes

    def leaf_rows(self) -> Iterator[tuple[bytes, bytes, int, int, int, int]]:
        """Yields digest, metadata digest, uid, leaf number, log2 of the page size and pages of each leaf."""
        return _LEAF_ROW.iter_unpack(self.leaves.tobytes())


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
    made = Manifest(index, term, prev_index, prev_term, content, leaves, chunks, b"")
    return msgspec.structs.replace(made, digest=manifest_digest(_body(made)))


def encode_manifest(manifest: Manifest) -> bytes:
    """Packs a manifest: digest (16 bytes), head, leaf rows, chunk rows."""
    return manifest.digest + _body(manifest)


def _body(made: Manifest) -> bytes:
    numbers = (made.index, made.term, made.prev_index, made.prev_term)
    head = HEAD.pack(MAGIC, VERSION, 0, *numbers, made.content, len(made.leaves), len(made.chunks))
    return head + made.leaves.tobytes() + made.chunks.tobytes()


def decode_manifest(raw: bytes | bytearray | memoryview) -> Manifest:
    """Unpacks a manifest and verifies its digest. Raises Damaged."""
    if len(raw) < DIGEST_BYTES + HEAD.size:
        raise Damaged(f"manifest of {len(raw)} bytes")
    digest, body = bytes(raw[:DIGEST_BYTES]), memoryview(raw)[DIGEST_BYTES:]
    magic, version, flags, index, term, prev_index, prev_term, content, leaf_count, chunk_count = HEAD.unpack_from(body)
    if magic != MAGIC or version != VERSION or flags != 0:
        raise Damaged(f"manifest {magic!r} version {version} flags {flags}, known is {MAGIC!r} version {VERSION}")
    if manifest_digest(body) != digest:
        raise Damaged("manifest digest mismatch")
    chunks_at = HEAD.size + leaf_count * LEAF_ROW.itemsize
    if len(body) != chunks_at + chunk_count * CHUNK_ROW.itemsize:
        raise Damaged(f"manifest of {len(body)} bytes for {leaf_count} leaves and {chunk_count} chunks")
    leaves = np.frombuffer(body, LEAF_ROW, leaf_count, HEAD.size)
    chunks = np.frombuffer(body, CHUNK_ROW, chunk_count, chunks_at)
    if not np.isin(leaves["page_shift"], list(PAGE_SHIFTS)).all() or not (chunks["raw_bytes"] <= CHUNK_BYTES).all():
        raise Damaged("manifest rows")
    return Manifest(index, term, prev_index, prev_term, content, leaves, chunks, digest)


# ------------------------------------------------------------------
# Entries of a leaf as a transfer sends them: which pages are present, their versions, marks and digests.
#
# Slots are local and not sent. A leaf has 256 positions. An entry is sent if its page is present, or has a version (a
# rollback can leave a version on an absent page) or a mark. `merge` adds entries above a version to those that the
# receiver already has.

ENTRIES: Final = 256
# leaf id, entries, codec of the columns, 0, bytes of the columns
LEAF_HEAD: Final = Layout(">IHBBI")
invariant(LEAF_HEAD.size == 12, "docs/format.md, table leaf entries", size=LEAF_HEAD.size)
ENTRY_BYTES: Final = 1 + 1 + 8 + 4 + 16  # position, presence, version, mark, digest
ENTRIES_RAW: Final = 0
ENTRIES_LZ4: Final = 1


WIDTHS: Final = (1, 8, 4, DIGEST_BYTES)  # of one entry in each column
POSITIONS: Final = bytes(range(ENTRIES))
_FLAGS: Final = bytes([0] + [1] * 255)
_DIGITS: Final = b"0" + b"1" * 255


class LeafEntries(NamedTuple):
    """Entries of one leaf, as columns: presence (0 or 1), versions (u64), marks (u32) and digests. They end with the
    last entry that is not empty, so a small space costs little. Most leaves have no holes, and need no NumPy.

    An absent page has a digest of zeros here, although the leaf digest counts it as a zero page.
    """

    present: bytes
    versions: bytes
    marks: bytes
    digests: bytes

    def padded(self) -> LeafEntries:
        """Returns the columns over all 256 positions."""
        return LeafEntries(*[column.ljust(ENTRIES * width, b"\0") for column, width in zip(self, WIDTHS, strict=True)])

    def meta_digest(self) -> bytes:
        """Digest of all columns but the page digests, which the leaf digest covers."""
        return _meta_digest(self.present, self.versions, self.marks)

    def present_digests(self) -> bytes:
        """Digests of the pages that are present."""
        if 0 not in self.present:
            return self.digests
        return bytes(_rows(self.digests, DIGEST_BYTES)[np.frombuffer(self.present, bool)].tobytes())

    def page_digests(self, page_size: int) -> bytes:
        """Digests of all 256 positions as the leaf digest covers them: an absent page counts as a page of zeros."""
        absent = absent_digests(page_size)
        if 0 not in self.present:
            return self.digests + absent[len(self.digests) :]
        return _put(absent, np.flatnonzero(np.frombuffer(self.present, bool)), self.present_digests(), DIGEST_BYTES)


EMPTY: Final = LeafEntries(b"", b"", b"", b"")


@lru_cache(256)  # small spaces have few different ones
def _meta_digest(present: bytes, versions: bytes, marks: bytes) -> bytes:
    bits = int(present.translate(_DIGITS).ljust(ENTRIES, b"0"), 2).to_bytes(ENTRIES // 8)
    return _meta((bits + versions.ljust(8 * ENTRIES, b"\0") + marks.ljust(4 * ENTRIES, b"\0"),))


def _rows(column: bytes, width: int) -> np.ndarray:
    return np.frombuffer(column, np.uint8).reshape(-1, width)


def _put(column: bytes, at: np.ndarray, values: bytes, width: int) -> bytes:
    """Returns a copy of the column with `values` at these positions."""
    rows = _rows(column, width).copy()
    rows[at] = _rows(values, width)
    return rows.tobytes()


def _trimmed(present: bytes, versions: bytes, marks: bytes, digests: bytes) -> LeafEntries:
    count = len(present)
    if not present.endswith(b"\1"):
        count = max(len(present.rstrip(b"\0")), -(-len(versions.rstrip(b"\0")) // 8), -(-len(marks.rstrip(b"\0")) // 4))
    return LeafEntries(present[:count], versions[: 8 * count], marks[: 4 * count], digests[: DIGEST_BYTES * count])


def encode_leaf(leaf_id: int, entries: LeafEntries, *, since: int = 0, compress: bool = True) -> bytes:
    """Packs the entries with a version above `since`; if `since` is 0, all that are not empty."""
    at = POSITIONS[: len(entries.present)]
    if since or 0 in entries.present:
        sent = np.frombuffer(entries.versions, "<u8") > since
        if not since:
            sent |= np.frombuffer(entries.present, bool) | (np.frombuffer(entries.marks, "<u4") > 0)
        at = _rows(at, 1)[sent].tobytes()
        entries = LeafEntries(*[_rows(one, width)[sent].tobytes() for one, width in zip(entries, WIDTHS, strict=True)])
    columns = at + entries.present + entries.versions + entries.marks
    codec = ENTRIES_RAW
    if compress and columns:
        packed = lz4.block.compress(columns, store_size=False)
        if len(packed) < len(columns):
            codec, columns = ENTRIES_LZ4, packed
    return LEAF_HEAD.pack(leaf_id, len(at), codec, 0, len(columns)) + columns + entries.digests  # these don't compress


def decode_leaves(body: bytes | memoryview) -> list[tuple[int, bytes, LeafEntries, bytes]]:
    """Unpacks a LEAVES body. Returns (leaf id, positions that were sent, entries, their packed bytes) of each leaf.
    Raises Damaged."""
    view, offset, found = memoryview(body), 0, []
    while offset < len(view):
        if len(view) - offset < LEAF_HEAD.size:
            raise Damaged("leaf entries end in a header")
        leaf_id, count, codec, zero, packed_bytes = LEAF_HEAD.unpack_from(view, offset)
        began, offset = offset, offset + LEAF_HEAD.size
        stop = offset + packed_bytes + 16 * count
        if count > ENTRIES or zero != 0 or stop > len(view):
            raise Damaged(f"leaf {leaf_id}: {count} entries in {len(view) - offset} bytes")
        columns = _unpack(view[offset : offset + packed_bytes], codec, count * (ENTRY_BYTES - 16))
        digests = bytes(view[offset + packed_bytes : stop])
        found.append((leaf_id, *_columns(leaf_id, columns, count, digests), bytes(view[began:stop])))
        offset = stop
    return found


def decode_leaf(body: bytes) -> LeafEntries:
    ((_, _, entries, _),) = decode_leaves(body)
    return entries


def _unpack(packed: memoryview, codec: int, raw_bytes: int) -> bytes:
    if codec == ENTRIES_RAW:
        columns = bytes(packed)
    elif codec == ENTRIES_LZ4:
        try:
            columns = lz4.block.decompress(packed, uncompressed_size=raw_bytes)
        except (lz4.block.LZ4BlockError, ValueError) as error:
            raise Damaged(f"leaf entries: {error}") from error
    else:
        raise Damaged(f"leaf entries of codec {codec}")
    if len(columns) != raw_bytes:
        raise Damaged(f"leaf entries of {len(columns)} bytes, expected {raw_bytes}")
    return columns


def _columns(leaf_id: int, columns: bytes, count: int, digests: bytes) -> tuple[bytes, LeafEntries]:
    at, present = columns[:count], columns[count : 2 * count].translate(_FLAGS)
    sent = LeafEntries(present, columns[2 * count : 10 * count], columns[10 * count :], digests)
    if POSITIONS.startswith(at):
        return at, _trimmed(*sent)
    if at != bytes(sorted(set(at))):
        raise Damaged(f"leaf {leaf_id}: positions out of order")
    return at, _with(EMPTY, at, sent)


def _with(base: LeafEntries, at: bytes, values: Iterable[bytes]) -> LeafEntries:
    places = np.frombuffer(at, np.uint8)
    columns = zip(base.padded(), values, WIDTHS, strict=True)
    return _trimmed(*[_put(column, places, new, width) for column, new, width in columns])


def merge(base: LeafEntries, at: bytes, newer: LeafEntries) -> LeafEntries:
    """Copy of `base` with the positions `at` taken from `newer`. The caller has to check by digest that this is the
    right leaf."""
    places, columns = np.frombuffer(at, np.uint8), zip(newer.padded(), WIDTHS, strict=True)
    return _with(base, at, [_rows(column, width)[places].tobytes() for column, width in columns])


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
    return _trimmed(present.tobytes(), facts[: 8 * len(slots)], facts[8 * len(slots) :], digests.tobytes())


def leaf_row(leaf: Leaf, uid: int, leaf_no: int) -> tuple[bytes, bytes]:
    """Returns the manifest row of a frozen leaf, and its digest + metadata digest."""
    digest = _small_digest(leaf) if isinstance(leaf, Small) else hash_leaf(leaf.heap, leaf)
    entries, page_shift = entries_of(leaf), leaf.heap.page_size.bit_length() - 1
    meta = entries.meta_digest()
    return _LEAF_ROW.pack(digest, meta, uid, leaf_no, page_shift, entries.present.count(1)), digest + meta


def _small_digest(leaf: Small) -> bytes:
    """Digest of a small leaf, without making its block."""
    slots, heap = memoryview(leaf.numbers).cast("I").tolist(), leaf.heap
    return leaf.digest or leaf_digest(
        page_digests_in(heap, slots) + absent_digests(heap.page_size)[len(slots) * DIGEST_BYTES :]
    )
