"""Parts of a checkpoint as a transfer sends them: the manifest that lists them by digest, entries of leaves (blocks of
a page table), and undo records in chunks. Encodes them from a frozen state, and builds a state from them."""

from __future__ import annotations

from array import array
from bisect import bisect_left
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import islice
from operator import itemgetter
from struct import Struct as Layout
from typing import Any, Final, NamedTuple

import lz4.block
import msgspec
import numpy as np

from lastgood_server.cluster.telemetry.logs import get_log
from lastgood_server.cluster.threads import REAL_THREADS, Threads
from lastgood_server.cluster.transfer.frames import Damaged
from lastgood_server.cluster.transfer.wire import OnLoop
from lastgood_server.node.log.levels import KV, NAMES, WIDE
from lastgood_server.node.log.results import AnyUpdate, KvRow
from lastgood_server.node.machine import StateMachine
from lastgood_server.node.pages.digest import DIGEST_BYTES, LEAF_PAGES, domain, page_digest, zero_page_digest
from lastgood_server.node.pages.heap import HASHED, U8, U32, Heap, RottenSlot, distinct, readable, runs_of
from lastgood_server.node.pages.page_table import MARKS_AT, SLOTS_AT, Leaf, Leaves
from lastgood_server.node.state.image import (
    BLOB,
    BULK,
    EVENT,
    KEY,
    KV_LOG,
    KV_ROW,
    REPLICATED,
    SESSION,
    STAGE,
    UPDATE,
    FrozenState,
    KeyImage,
    SessionImage,
    SnapshotImage,
    SnapshotMeta,
    SpaceImage,
    SpaceMeta,
    StageImage,
    StateMeta,
    WindowImage,
)
from lastgood_server.node.state.packed import AnyImage, Borrowed, SpaceImages
from lastgood_server.node.state.roots import hash_leaf
from lastgood_server.node.tables.events import EventRecord
from lastgood_server.node.tables.keys import KvChange
from lastgood_server.node.tables.rows import RowsImage, Table
from lastgood_server.node.undo.record import Pieces, decode_record
from lastgood_server.node.undo.window import CHUNK_BYTES as PIECE_BYTES_MAX
from lastgood_server.wal.checks import Corrupt, invariant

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
MANIFEST_BYTES_MAX: Final = 1 << 30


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
        raise Damaged("manifest digest")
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


class LeafEntries(msgspec.Struct, frozen=True, eq=False):
    """Entries of one leaf, as columns over all 256 positions: `present` bool, `versions` u64, `marks` u32, `digests`
    (256, 16) u8.

    An absent page has a digest of zeros here, although the leaf digest counts it as a zero page.
    """

    present: np.ndarray
    versions: np.ndarray
    marks: np.ndarray
    digests: np.ndarray

    def meta_digest(self) -> bytes:
        """Digest of all columns but the page digests, which the leaf digest covers."""
        versions, marks = self.versions.astype("<u8", copy=False), self.marks.astype("<u4", copy=False)
        return _meta((np.packbits(self.present).tobytes(), versions.tobytes(), marks.tobytes()))


def page_digests_of(entries: LeafEntries, page_size: int) -> np.ndarray:
    """Page digests of all 256 positions as the leaf digest covers them: an absent page counts as a page of zeros."""
    zero = np.frombuffer(zero_page_digest(page_size), np.uint8)
    return np.where(entries.present[:, None], entries.digests, zero)


def empty_entries() -> LeafEntries:
    return LeafEntries(
        np.zeros(ENTRIES, bool),
        np.zeros(ENTRIES, np.uint64),
        np.zeros(ENTRIES, np.uint32),
        np.zeros((ENTRIES, 16), np.uint8),
    )


def encode_leaf(leaf_id: int, entries: LeafEntries, *, since: int = 0, compress: bool = True) -> bytes:
    """Packs the entries with a version above `since`; if `since` is 0, all that are not empty."""
    sent = entries.versions > since if since else entries.present | (entries.versions > 0) | (entries.marks > 0)
    at = np.flatnonzero(sent)
    columns = b"".join(
        (
            at.astype(np.uint8).tobytes(),
            entries.present[at].astype(np.uint8).tobytes(),
            entries.versions[at].astype("<u8").tobytes(),
            entries.marks[at].astype("<u4").tobytes(),
        )
    )
    codec = ENTRIES_RAW
    if compress and columns:
        packed = lz4.block.compress(columns, store_size=False)
        if len(packed) < len(columns):
            codec, columns = ENTRIES_LZ4, packed
    digests = entries.digests[at].tobytes()  # the digests don't compress
    return LEAF_HEAD.pack(leaf_id, len(at), codec, 0, len(columns)) + columns + digests


def decode_leaves(body: bytes | memoryview) -> list[tuple[int, np.ndarray, LeafEntries, bytes]]:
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
        digests = np.frombuffer(view, np.uint8, 16 * count, offset + packed_bytes).reshape(count, 16)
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


def _columns(leaf_id: int, columns: bytes, count: int, digests: np.ndarray) -> tuple[np.ndarray, LeafEntries]:
    at = np.frombuffer(columns, np.uint8, count).astype(np.intp)
    if count > 1 and not (np.diff(at) > 0).all():
        raise Damaged(f"leaf {leaf_id}: positions out of order")
    entries = empty_entries()
    entries.present[at] = np.frombuffer(columns, np.uint8, count, count) != 0
    entries.versions[at] = np.frombuffer(columns, "<u8", count, 2 * count)
    entries.marks[at] = np.frombuffer(columns, "<u4", count, 10 * count)
    entries.digests[at] = digests
    return at, entries


def merge(base: LeafEntries, at: np.ndarray, newer: LeafEntries) -> LeafEntries:
    """Copy of `base` with the positions `at` taken from `newer`. The caller has to check by digest that this is the
    right leaf."""
    columns = [column.copy() for column in msgspec.structs.astuple(base)]
    for column, changed in zip(columns, msgspec.structs.astuple(newer), strict=True):
        column[at] = changed[at]
    return LeafEntries(*columns)


# ------------------------------------------------------------------
# Reads the undo records of a frozen state: yields them by space and LVC, but reads them in the order of the undo log.
#
# One blob of the log has records of all spaces that one entry wrote to. So the records of many spaces are fetched
# together, and each blob is read once for all of them.

TOGETHER_BYTES: Final = 64 << 20  # bytes of records in memory at once
ROW_BYTES: Final = 128  # memory of a record besides its own bytes
CALL_BYTES: Final = 1 << 20  # blobs read by one call of `ReadPieces`, during which no log entry is applied
CALL_BLOBS: Final = 256


# Reads blobs of the undo log: takes (number, pieces) of each, returns their bytes by number.
ReadPieces = Callable[[list[tuple[int, Pieces]]], dict[int, bytes]]


class _Row(NamedTuple):
    """Undo record of a space: its LVC, and its place in a blob of the undo log."""

    uid: int
    lvc: int
    blob: int
    offset: int
    length: int


def undo_records(
    frozen: FrozenState,
    uids: Iterable[int],
    read: ReadPieces,
    *,
    lvcs: range | None = None,
    together_bytes: int = TOGETHER_BYTES,
) -> Iterator[tuple[int, int, bytes]]:
    """Yields (uid, LVC, record) of the windows of these spaces; only for LVCs in `lvcs` if given."""
    waiting: list[_Row] = []
    nbytes = 0
    for uid in uids:
        for row in _rows(frozen, uid, lvcs):
            waiting.append(row)
            nbytes += row.length + ROW_BYTES
            if nbytes >= together_bytes:
                yield from _fetch(frozen, waiting, read)
                waiting, nbytes = [], 0
    yield from _fetch(frozen, waiting, read)


def _rows(frozen: FrozenState, uid: int, lvcs: range | None) -> Iterator[_Row]:
    window = frozen.spaces[uid].window
    first, stop = 0, window.count
    if lvcs is not None:
        first, stop = max(0, lvcs.start - window.first_lvc), min(stop, lvcs.stop - window.first_lvc)
    _, blobs, offsets, lengths, *_ = window.columns
    places = zip(
        np.frombuffer(blobs, "<u8").tolist(),
        np.frombuffer(offsets, "<u4").tolist(),
        np.frombuffer(lengths, "<u4").tolist(),
        strict=True,
    )
    for at, place in enumerate(islice(places, first, stop), first):
        yield _Row(uid, window.first_lvc + at, *place)


def _fetch(frozen: FrozenState, rows: Sequence[_Row], read: ReadPieces) -> Iterator[tuple[int, int, bytes]]:
    wanted: dict[int, list[int]] = {}
    for number, row in enumerate(rows):
        wanted.setdefault(row.blob, []).append(number)
    records = [b""] * len(rows)
    for call in _read_calls(frozen, wanted):
        for blob, raw in read(call).items():
            for number in wanted[blob]:
                row = rows[number]
                records[number] = raw[row.offset : row.offset + row.length]
    for row, record in zip(rows, records, strict=True):
        yield row.uid, row.lvc, record


def _read_calls(frozen: FrozenState, blobs: Iterable[int]) -> Iterator[list[tuple[int, Pieces]]]:
    """Groups blobs, in the order of the log, into calls of bounded size."""
    call: list[tuple[int, Pieces]] = []
    nbytes = 0
    for blob in sorted(blobs, key=lambda number: frozen.blobs[number][0][0]):
        pieces = frozen.blobs[blob]
        call.append((blob, pieces))
        nbytes += sum(size for _, size in pieces)
        if nbytes >= CALL_BYTES or len(call) == CALL_BLOBS:
            yield call
            call, nbytes = [], 0
    if call:
        yield call


# ------------------------------------------------------------------
# Undo records are sent in chunks that every node cuts at the same places, so that a node knows by digest which ones it
# has.
#
# A chunk never spans two spaces, nor two blocks of 64 LVCs. So when a window drops records at one end and gains some at
# the other, the chunks in between stay the same. The places of whole pages within before-images are known: a node that
# still has such a page needs only its digest.

BLOCK_RECORDS: Final = 64
REFS_HEAD: Final = Layout(">IBBH")  # bytes after this head, log2 of the page size, 0, pages left out


class Place(NamedTuple):
    """Position of a chunk: it begins at byte `start` of the joined records `first_lvc` to `stop_lvc` (half-open) of a
    space."""

    uid: int
    first_lvc: int
    stop_lvc: int
    start: int


class UndoChunk(NamedTuple):
    """One chunk of undo records. `pages`: ascending offsets in `raw` at which whole pages of `page_size` bytes
    begin."""

    raw: bytes
    place: Place
    page_size: int
    pages: list[int]


class _Cutter:
    """Cuts the undo records of one space into chunks."""

    def __init__(self, uid: int, page_size: int) -> None:
        self.uid = uid
        self._page_size = page_size
        self._waiting = bytearray()
        self._pages: list[int] = []
        self._first = self._next = 0
        self._start = 0

    def add(self, lvc: int, record: bytes) -> Iterator[UndoChunk]:
        """Adds the next record. Yields the chunks that it completes."""
        if lvc % BLOCK_RECORDS == 0 or not self._next:
            yield from self.end()
            self._first, self._start = lvc, 0
        if len(record) > self._page_size:
            base = len(self._waiting)
            self._pages += [base + at for at in pages_within(record, self._page_size)]
        self._waiting += record
        self._next = lvc + 1
        while len(self._waiting) >= CHUNK_BYTES:
            yield self._cut(self._chunk_length())

    def _chunk_length(self) -> int:
        """Length of the next chunk. A page is cut in two only if the chunk would be empty otherwise."""
        before = bisect_left(self._pages, CHUNK_BYTES)
        last = self._pages[before - 1] if before else 0
        if last and last + self._page_size > CHUNK_BYTES:
            return last
        return CHUNK_BYTES

    def end(self) -> Iterator[UndoChunk]:
        """Yields the rest as a chunk, if there is any."""
        if self._waiting:
            yield self._cut(len(self._waiting))

    def _cut(self, nbytes: int) -> UndoChunk:
        raw = bytes(self._waiting[:nbytes])
        del self._waiting[:nbytes]
        whole = [at for at in self._pages if at + self._page_size <= nbytes]
        self._pages = [at - nbytes for at in self._pages if at >= nbytes]
        place = Place(self.uid, self._first, self._next, self._start)
        self._start += nbytes
        return UndoChunk(raw, place, self._page_size, whole)


def pages_within(record: bytes, page_size: int) -> list[int]:
    """Offsets in the record at which whole, aligned pages of its before-images begin."""
    found = []
    images = len(record)
    for image in reversed(decode_record(memoryview(record)).ranges):  # a record ends with its before-images, in order
        images -= len(image.before)
        first = -(-image.offset // page_size) * page_size
        stop = image.offset + len(image.before)
        found += [images + at - image.offset for at in range(first, stop - page_size + 1, page_size)]
    return sorted(found)


def undo_chunks(frozen: FrozenState, read: ReadPieces) -> Iterator[UndoChunk]:
    """Cuts all undo records of a state into chunks, in the order of spaces and LVCs."""
    cutter = _Cutter(0, 0)
    for uid, lvc, record in undo_records(frozen, sorted(frozen.spaces), read):
        if cutter.uid != uid:
            yield from cutter.end()
            cutter = _Cutter(uid, frozen.spaces[uid].meta.page_size)
        yield from cutter.add(lvc, record)
    yield from cutter.end()


def read_chunk(frozen: FrozenState, read: ReadPieces, place: Place, nbytes: int) -> bytes:
    """Reads a chunk of `nbytes` bytes again."""
    lvcs = range(place.first_lvc, place.stop_lvc)
    found = bytearray()
    for _, _, record in undo_records(frozen, [place.uid], read, lvcs=lvcs, together_bytes=CHUNK_BYTES):
        found += record
        if len(found) >= place.start + nbytes:
            break
    return bytes(found[place.start : place.start + nbytes])


# ---------------------------------------------------------------- chunks without the pages that the other node has


def encode_refs(raw: bytes, page_size: int, pages: list[int]) -> bytes:
    """Packs a chunk with digests in place of its pages."""
    parts, at = [], 0
    for start in pages:
        parts.append(raw[at:start])
        at = start + page_size
    parts.append(raw[at:])
    offsets = np.array(pages, "<u4").tobytes()
    digests = b"".join([page_digest(memoryview(raw)[start : start + page_size]) for start in pages])
    body = b"".join((offsets, digests, *parts))
    return REFS_HEAD.pack(len(body), page_size.bit_length() - 1, 0, len(pages)) + body


# Page size, digests -> the pages, None if this node lacks one.
FindPages = Callable[[int, np.ndarray], list[memoryview] | None]


def decode_refs(body: memoryview, sizes: list[int], find: FindPages) -> list[bytes | None]:
    """Unpacks a REFS body into the chunks of `sizes` bytes, with pages from `find`. A chunk is None if one of its pages
    is not here.

    Raises Damaged. The caller has to check each chunk by its digest.
    """
    found: list[bytes | None] = []
    at = 0
    for nbytes in sizes:
        if len(body) - at < REFS_HEAD.size:
            raise Damaged("references end in a head")
        length, shift, zero, count = REFS_HEAD.unpack_from(body, at)
        at += REFS_HEAD.size
        if shift not in PAGE_SHIFTS or zero or length > len(body) - at:
            raise Damaged(f"{count} references of {length} bytes")
        found.append(_fill(body[at : at + length], nbytes, 1 << shift, count, find))
        at += length
    if at != len(body):
        raise Damaged(f"{len(body) - at} bytes after the last reference")
    return found


def _fill(body: memoryview, nbytes: int, page_size: int, count: int, find: FindPages) -> bytes | None:
    literals_at = count * (4 + DIGEST_BYTES)
    if len(body) < literals_at or len(body) - literals_at + count * page_size != nbytes:
        raise Damaged(f"{count} references and {len(body) - literals_at} bytes for a chunk of {nbytes}")
    offsets = np.frombuffer(body, "<u4", count).astype(np.int64)
    if count and ((np.diff(offsets) < page_size).any() or offsets[-1] + page_size > nbytes):
        raise Damaged("references out of order")
    digests = np.frombuffer(body, np.uint8, count * DIGEST_BYTES, 4 * count).reshape(count, DIGEST_BYTES)
    pages = find(page_size, digests) if count else []
    if pages is None:
        return None
    parts: list[memoryview] = []
    at, literal = 0, literals_at
    for offset, page in zip(offsets.tolist(), pages, strict=True):
        parts += [body[literal : literal + offset - at], page]
        literal += offset - at
        at = offset + page_size
    parts.append(body[literal:])
    return b"".join(parts)


# ------------------------------------------------------------------
# Index of pages by digest, so that a node does not request pages that it has anywhere.

NO_SLOT: Final = 0  # the heap never uses this slot


def _halves(digests: U8) -> tuple[np.ndarray, np.ndarray]:
    """Splits digests into two columns of 64-bit numbers: sorting these is many times faster than sorting bytes."""
    wide = np.ascontiguousarray(digests).reshape(-1, 16).view(np.uint64)
    return wide[:, 0], wide[:, 1]


class DigestIndex:
    """Maps digests to slots of one heap. Built from arrays and queried with arrays. Slot 0 = not here."""

    def __init__(self, digests: U8, slots: U32) -> None:
        first, second = _halves(digests)
        order = np.argsort(first, kind="stable")
        ordered = first[order]
        if len(order) > 1 and (ordered[1:] == ordered[:-1]).any():  # rare; this sort takes three times as long
            order = np.lexsort((second, first))
        self._first, self._second, self._slots = first[order], second[order], slots[order]

    def find(self, digests: U8) -> U32:
        """Returns for each digest a slot with that page, or 0."""
        found = np.zeros(len(digests), np.uint32)
        if len(self._first) == 0 or len(digests) == 0:
            return found
        first, second = _halves(digests)
        at = np.searchsorted(self._first, first)
        at[at == len(self._first)] = 0
        near = self._first[at] == first
        hit = near & (self._second[at] == second)
        found[hit] = self._slots[at[hit]]
        # Two digests with equal first halves are made only on purpose, but even then one must not be taken for the
        # other.
        for row in np.flatnonzero(near & ~hit).tolist():
            place = int(at[row])
            while place < len(self._first) and self._first[place] == first[row]:
                if self._second[place] == second[row]:
                    found[row] = self._slots[place]
                    break
                place += 1
        return found


def first_of_each(digests: U8) -> np.ndarray:
    """Positions of the first occurrence of each distinct digest, ascending."""
    first, second = _halves(digests)
    ordered = np.sort(first)
    if not (ordered[1:] == ordered[:-1]).any():  # the usual case, and four times as fast
        return np.arange(len(first))
    order = np.lexsort((second, first))  # stable: equal digests stay in the order of their places
    new = np.ones(len(order), bool)
    new[1:] = (first[order[1:]] != first[order[:-1]]) | (second[order[1:]] != second[order[:-1]])
    return np.sort(order[new])


# ------------------------------------------------------------------
# A checkpoint that is being sent: its leaves stay referenced, so their slots are neither written nor reused. It is made
# from a frozen state and lives as long as a transfer needs it. It never changes, so reading takes no lock.


def entries_of(leaf: Leaf) -> LeafEntries:
    """Entries of a frozen leaf whose pages are hashed."""
    block = leaf.block  # read once: a small leaf builds its block at each access
    slots = np.frombuffer(block, np.uint32, LEAF_PAGES, SLOTS_AT)
    present = slots != 0
    digests = np.where(present[:, None], leaf.heap.digests.take(slots, 0), np.uint8(0))
    versions, marks = np.frombuffer(block, np.uint64, LEAF_PAGES), np.frombuffer(block, np.uint32, LEAF_PAGES, MARKS_AT)
    return LeafEntries(present, versions, marks, digests)


def leaf_row(leaf: Leaf, uid: int, leaf_no: int) -> tuple[bytes, bytes]:
    """Returns the manifest row of a frozen leaf, and its digest + metadata digest."""
    row = np.zeros((), LEAF_ROW)
    digest, entries = hash_leaf(leaf.heap, leaf), entries_of(leaf)
    meta = entries.meta_digest()
    row["digest"] = np.frombuffer(digest, np.uint8)
    row["meta"] = np.frombuffer(meta, np.uint8)
    row["uid"], row["leaf_no"] = uid, leaf_no
    row["page_shift"] = leaf.heap.page_size.bit_length() - 1
    row["pages"] = int(np.count_nonzero(entries.present))
    return row.tobytes(), digest + meta


class PinnedPages:
    """Pages of a frozen state, found by digest. Its references to the leaves keep their slots from being reused. Any
    thread.

    `index`: of the state. `prepare` builds the index of digests, which takes a while; otherwise the first lookup does.
    """

    def __init__(self, index: int, leaves: Sequence[Leaf], threads: Threads = REAL_THREADS) -> None:
        self.index = index
        self.heaps: dict[int, Heap] = {leaf.heap.page_size: leaf.heap for leaf in leaves}
        self._leaves = leaves
        self._lock = threads.lock()
        self._tables: dict[int, DigestIndex] = {}

    @property
    def prepared(self) -> bool:
        return len(self._tables) == len(self.heaps)

    def prepare(self) -> None:
        """Builds the index of digests: about 50 ms for 1 GiB."""
        for heap in self.heaps.values():
            self._table(heap)

    def slots(self, page_size: int, digests: np.ndarray) -> U32:
        """Returns for each digest the slot of that page; NO_SLOT if the page is not here, or rotten.

        Verifies pages that were not read since the heap was opened.
        """
        heap = self.heaps.get(page_size)
        if heap is None:
            return np.zeros(len(digests), np.uint32)
        return readable(heap, self._table(heap).find(digests))

    def views(self, page_size: int, slots: U32) -> list[memoryview]:
        """Bytes of these slots, without copying them. Adjacent slots share a view."""
        if len(slots) == 0:
            return []
        view = self.heaps[page_size].view
        return [view[first * page_size : (first + count) * page_size] for first, count in runs_of(slots)]

    def _table(self, heap: Heap) -> DigestIndex:
        with self._lock:
            table = self._tables.get(heap.page_size)
            if table is None:
                slots = distinct(np.concatenate([leaf.slots for leaf in self._leaves if leaf.heap is heap]))
                slots = slots[(slots != NO_SLOT) & (heap.flags[slots] & HASHED != 0)]
                table = self._tables[heap.page_size] = DigestIndex(heap.digests[slots], slots)
            return table


# ------------------------------------------------------------------
# Data that the receiver already has, as a transfer looks it up: leaves by digest, leaves by place, pages by digest.

log = get_log("cluster.transfer")
TICK_BYTES: Final = 4 << 20  # undo records read in one tick of the loop; no piece of a blob is longer


class FrozenLocal(PinnedPages):
    """Frozen state of the receiver before the transfer. Nothing in it is written or reused as long as this object
    lives.

    Made in a worker thread, because it hashes all leaves that have no digest yet. Rotten leaves count as missing.
    """

    def __init__(self, frozen: FrozenState, read: ReadPieces, threads: Threads) -> None:
        """`read`: reads blobs of this node's undo log."""
        leaves = readable_leaves(frozen)
        super().__init__(frozen.meta.applied_index, leaves, threads)
        self._frozen = frozen
        self._read = read
        self._undo: dict[bytes, Place] | None = None  # chunk digest -> its place; None before the first `has_undo`
        # Page digest -> its chunk's digest, the chunk's length, offset of the page.
        self._undo_pages: dict[bytes, tuple[bytes, int, int]] = {}
        self._last_read: tuple[bytes, bytes] = (b"", b"")  # chunk and its bytes
        self._readable = {id(leaf) for leaf in leaves}
        self._by_content = {hash_leaf(leaf.heap, leaf) + entries_of(leaf).meta_digest(): leaf for leaf in leaves}

    def leaf(self, digest: bytes, meta: bytes) -> Leaf | None:
        """Leaf with these digests; None if this node lacks it."""
        return self._by_content.get(digest + meta)

    def older_leaf(self, uid: int, leaf_no: int) -> tuple[int, LeafEntries] | None:
        """Returns the present entries of a space's leaf, and the LVC that they are of, so that only newer entries have
        to be requested. None if this node lacks that leaf."""
        image = self._frozen.spaces.get(uid)
        leaf = image.leaves.get(leaf_no) if image is not None else None
        if image is None or leaf is None or not (id(leaf) in self._readable or isinstance(leaf, Borrowed)):
            return None
        return image.meta.lvc, entries_of(leaf)

    def has_undo(self, digest: bytes) -> bool:
        """True if this node has the chunk of undo records with that digest. The first call reads and hashes all
        records."""
        if self._undo is None:
            self._undo = {}
            try:
                for chunk in undo_chunks(self._frozen, self._read):
                    self._add_undo(chunk)
            except Corrupt as error:
                log.warning("transfer.undo_unreadable", reason=str(error))
        return digest in self._undo

    def _add_undo(self, chunk: UndoChunk) -> None:
        digest = chunk_digest(chunk.raw)
        if self._undo is not None:
            self._undo[digest] = chunk.place
        raw, size = memoryview(chunk.raw), chunk.page_size
        for at in chunk.pages:
            self._undo_pages[page_digest(raw[at : at + size])] = digest, len(raw), at

    def undo(self, digest: bytes, nbytes: int) -> bytes:
        """Reads a chunk of this node's undo records. Raises Corrupt."""
        return read_chunk(self._frozen, self._read, (self._undo or {})[digest], nbytes)

    def undo_page(self, digest: bytes, page_size: int) -> memoryview | None:
        """Returns a page from this node's undo records; None if it is not there or can't be read. The page is not
        verified: the caller checks the digest of the chunk that it becomes part of."""
        place = self._undo_pages.get(digest)
        if place is None:
            return None
        chunk, nbytes, at = place
        last, raw = self._last_read
        if last != chunk:
            try:
                raw = self.undo(chunk, nbytes)
            except Corrupt:
                return None
            self._last_read = chunk, raw
        return memoryview(raw)[at : at + page_size]


def read_pieces(machine: StateMachine, on_loop: OnLoop, wanted: list[tuple[int, Pieces]]) -> dict[int, bytes]:
    """Reads blobs of this node's undo log. Any thread but the loop's. Raises Corrupt.

    Takes one tick of the loop, or several for much data: a staged transaction leaves a blob of hundreds of megabytes.
    """
    log_read = machine.registry.book.log.read
    batch: list[tuple[int, int]] = []
    found: dict[int, list[bytes]] = {number: [] for number, _ in wanted}

    def read() -> None:
        for number, position in batch:
            found[number].append(log_read(position))

    nbytes = 0
    for number, pieces in wanted:
        for position, size in pieces:
            if batch and nbytes + size > TICK_BYTES:
                on_loop(read)
                batch, nbytes = [], 0
            batch.append((number, position))
            nbytes += size
    on_loop(read)
    return {number: b"".join(parts) for number, parts in found.items()}


def readable_leaves(frozen: FrozenState) -> list[Leaf]:
    """Hashes and returns the distinct leaves of a frozen state, except rotten ones. Worker thread."""
    found: dict[int, Leaf] = {}
    for leaf in _leaves_of(frozen):
        if id(leaf) not in found:
            try:
                hash_leaf(leaf.heap, leaf)
            except RottenSlot:
                continue
            found[id(leaf)] = leaf
    return list(found.values())


def _leaves_of(frozen: FrozenState) -> Iterator[Leaf]:
    for image in frozen.spaces.values():
        yield from image.leaves.values()
        for snapshot in image.snapshots:
            yield from snapshot.leaves.values()
        for leaves in image.window.retained.values():
            yield from leaves.values()


# ------------------------------------------------------------------
# Encodes the whole state at one index: meta chunks, undo chunks and distinct leaves; and decodes it again.
#
# The encoded bytes follow from the replicated state alone: page tables name leaves by their position in the manifest,
# undo records are ordered by space and LVC, and local data (roots, positions in the undo log) is left out.

# Approximate size of the blobs in which the receiver writes undo records of a space to its undo log.
BLOB_BYTES: Final = 1 << 20
TABLE_ROW: Final = np.dtype([("leaf_no", "<u4"), ("leaf_id", "<u4")])


class WindowWire(msgspec.Struct, array_like=True, frozen=True):
    """Undo window of a space without its records. Columns are little-endian arrays; `retained` maps LVCs to page
    tables."""

    first_lvc: int
    count: int
    keys: bytes  # u64
    lengths: bytes  # u32
    counted: bytes  # u64
    seqs: bytes  # u64
    pages: bytes  # u32
    retained: list[tuple[int, bytes]]


class SpaceWire(msgspec.Struct, array_like=True, frozen=True):
    meta: SpaceMeta
    table: bytes
    snapshots: list[tuple[SnapshotMeta, bytes]]
    window: WindowWire


class StateWire(msgspec.Struct, array_like=True, frozen=True):
    """State without leaves, pages and undo records."""

    meta: StateMeta
    spaces: list[msgspec.Raw]  # of SpaceWire
    snapshot_events: list[EventRecord]
    other_events: list[EventRecord]
    keys: list[tuple[str, KeyImage]]
    sessions: list[tuple[int, SessionImage]]
    stages: list[tuple[str, StageImage]]
    updates: list[AnyUpdate] = []


class KvStateWire(StateWire, array_like=True, frozen=True):
    """State with keys, their values and their past changes. Sent from level KV on.

    Below that level a node of an older release, which has no keys, may send the same state, and the bytes must be
    equal."""

    kv: list[tuple[str, KvRow]] = []
    kv_log: list[KvChange] = []


class BulkStateWire(KvStateWire, array_like=True, frozen=True):
    """State with bulk snapshots and bulk rollbacks (node/tables/bulk.py) too. Sent from level WIDE on."""

    bulk: list[tuple[bytes, bytes]] = []


class TablesStateWire(BulkStateWire, array_like=True, frozen=True):
    """State with all later tables too, by name and as checkpoints store them. Sent from level NAMES on.

    A further table needs no new struct."""

    tables: dict[str, list[tuple[bytes, msgspec.Raw]]] = {}


LATER: Final = {table.name: table for table in REPLICATED if table.level >= NAMES}

_encode: Final = msgspec.msgpack.Encoder().encode
_decode_space: Final = msgspec.msgpack.Decoder(SpaceWire).decode
_decode: Final = msgspec.msgpack.Decoder(TablesStateWire).decode


class LeafBook:
    """List of the distinct leaves of a state, in the order in which they are first found. A leaf's position is its
    id."""

    def __init__(self, on_leaf: Callable[[], None] = lambda: None) -> None:
        """`on_leaf` is called after each leaf that had to be hashed."""
        self._on_leaf = on_leaf
        self.leaves: list[Leaf] = []
        self.rows: list[bytes] = []
        self._by_object: dict[int, int] = {}
        self._alive: list[Leaf] = []  # keeps the leaves alive: Python would give the `id` of a deleted one to another
        self._by_content: dict[tuple[int, bytes], int] = {}

    def table(self, uid: int, leaves: Leaves) -> bytes:
        """Packs a page table as rows (leaf_no, leaf id), ascending. Hashes leaves that have no digest yet. Raises
        RottenSlot."""
        rows = np.empty(len(leaves), TABLE_ROW)
        for at, leaf_no in enumerate(sorted(leaves)):
            rows[at] = leaf_no, self._id(leaves[leaf_no], uid, leaf_no)
        return rows.tobytes()

    def _id(self, leaf: Leaf, uid: int, leaf_no: int) -> int:
        known = self._by_object.get(id(leaf))
        if known is None:
            row, content = leaf_row(leaf, uid, leaf_no)
            key = leaf.heap.page_size, content
            known = self._by_content.setdefault(key, len(self.leaves))
            if known == len(self.leaves):
                self.leaves.append(leaf)
                self.rows.append(row)
            self._by_object[id(leaf)] = known
            self._alive.append(leaf)
            self._on_leaf()
        return known


def encode_state(frozen: FrozenState, book: LeafBook) -> bytes:
    """Packs a whole state without leaves and undo records. Adds its leaves to `book`."""
    invariant(frozen.whole, "only a whole state travels", index=frozen.meta.applied_index)
    # Encoded one by one: there may be a million spaces.
    spaces = [msgspec.Raw(_encode(_encode_space(uid, frozen.spaces[uid], book))) for uid in sorted(frozen.spaces)]
    rest: dict[str, Any] = {}
    if frozen.meta.raised.needs.level >= KV:
        rest = {"kv": _sorted(frozen, KV_ROW), "kv_log": [row for _, row in _sorted(frozen, KV_LOG)]}
    if frozen.meta.raised.needs.level >= WIDE:
        rest["bulk"] = [(key, bytes(row)) for key, row in _sorted(frozen, BULK)]
    kind = BulkStateWire
    if frozen.meta.raised.needs.level >= NAMES:
        kind = TablesStateWire
        rest["tables"] = {
            name: [(table.names.encode(key), msgspec.Raw(_encode(row))) for key, row in _sorted(frozen, table)]
            for name, table in LATER.items()
        }
    events = _sorted(frozen, EVENT)
    wire = (kind if "bulk" in rest else KvStateWire if rest else StateWire)(
        meta=msgspec.structs.replace(frozen.meta, blob_no=0),
        spaces=spaces,
        snapshot_events=[event for name, event in events if not name & 1],
        other_events=[event for name, event in events if name & 1],
        keys=sorted(frozen.tables[KEY.name].rows.items(), key=lambda item: (item[1].due_ms, item[0])),
        sessions=_sorted(frozen, SESSION),
        stages=_sorted(frozen, STAGE),
        updates=[info for _, info in _sorted(frozen, UPDATE)],
        **rest,
    )
    return _encode(wire)


def _sorted(frozen: FrozenState, table: Table) -> list[tuple[Any, Any]]:
    return sorted(frozen.tables[table.name].rows.items(), key=itemgetter(0))


def _encode_space(uid: int, image: SpaceImage, book: LeafBook) -> SpaceWire:
    snapshots = [
        (msgspec.structs.replace(snapshot.meta, root=None), book.table(uid, snapshot.leaves))
        for snapshot in image.snapshots
    ]
    window = image.window
    keys, _, _, lengths, counted, seqs, pages = window.columns
    retained = [(lvc, book.table(uid, leaves)) for lvc, leaves in sorted(window.retained.items())]
    wire = WindowWire(window.first_lvc, window.count, keys, lengths, counted, seqs, pages, retained)
    return SpaceWire(image.meta, book.table(uid, image.leaves), snapshots, wire)


# ---------------------------------------------------------------- decoding


def decode_state(raw: bytes) -> TablesStateWire:
    """Unpacks a state. Raises Damaged: as the digests were right, a version that this one does not know must have
    written it."""
    try:
        return _decode(raw)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise Damaged(f"a state that this version does not know: {error}") from error


Take = Callable[[int], bytes]  # reads the next bytes of the received undo records
Append = Callable[[list[bytes]], list[int]]  # writes blobs to this node's undo log, returns their positions


class _Blobs:
    """Writes received undo records to this node's undo log, and numbers the blobs that have them."""

    def __init__(self, append: Append) -> None:
        self.pieces: dict[int, Pieces] = {}
        self.next_no = 1
        self._append = append

    def write(self, lengths: list[int], take: Take) -> tuple[bytes, bytes]:
        """Writes the records of one window. Returns the columns `blobs` (u64) and `offsets` (u32) that say where they
        are."""
        numbers, offsets = array("Q"), array("I")
        group: list[bytes] = []
        size = 0
        for length in lengths:
            numbers.append(self.next_no)
            offsets.append(size)
            group.append(take(length))
            size += length
            if size >= BLOB_BYTES:
                self._flush(group)
                group, size = [], 0
        if group:
            self._flush(group)
        return numbers.tobytes(), offsets.tobytes()

    def _flush(self, group: list[bytes]) -> None:
        joined = b"".join(group)
        parts = [joined[at : at + PIECE_BYTES_MAX] for at in range(0, len(joined), PIECE_BYTES_MAX)]
        positions = self._append(parts)
        self.pieces[self.next_no] = tuple(
            (position, len(part)) for position, part in zip(positions, parts, strict=True)
        )
        self.next_no += 1


Pack = Callable[[list[SpaceImage]], list[AnyImage]]
PACKED_TOGETHER: Final = 128  # spaces at a time, which takes a millisecond or two


def unpacked(images: list[SpaceImage]) -> list[AnyImage]:
    """Leaves spaces as they are, for nodes whose feature level has no packed spaces."""
    return [*images]


def build_frozen(
    wire: TablesStateWire, leaf_of: Callable[[int], Leaf], take: Take, append: Append, pack: Pack = unpacked
) -> FrozenState:
    """Builds a whole state of this node: gets leaves by id, writes undo records to its undo log, and packs spaces with
    `pack`.

    Raises msgspec.MsgspecError, ValueError or LookupError if the parts contradict each other.
    """

    def table(raw: bytes) -> Leaves:
        return {int(leaf_no): leaf_of(int(leaf_id)) for leaf_no, leaf_id in np.frombuffer(raw, TABLE_ROW).tolist()}

    blobs = _Blobs(append)
    spaces: dict[int, AnyImage] = {}
    made: list[SpaceImage] = []

    def pack_made() -> None:
        spaces.update(zip([image.meta.uid for image in made], pack(made), strict=True))
        made.clear()

    for raw_space in wire.spaces:
        space = _decode_space(raw_space)
        sent = space.window
        numbers, offsets = blobs.write(np.frombuffer(sent.lengths, "<u4").tolist(), take)
        window = WindowImage(
            first_lvc=sent.first_lvc,
            count=sent.count,
            rows_from_lvc=sent.first_lvc,
            columns=(sent.keys, numbers, offsets, sent.lengths, sent.counted, sent.seqs, sent.pages),
            retained={lvc: table(raw) for lvc, raw in sent.retained},
        )
        snapshots = tuple(SnapshotImage(meta, table(raw)) for meta, raw in space.snapshots)
        made.append(SpaceImage(space.meta, table(space.table), snapshots, window))
        if len(made) == PACKED_TOGETHER:
            pack_made()
    pack_made()
    first_change = wire.meta.raised.kv.log_seq - len(wire.kv_log) + 1
    events = [(event, 0) for event in wire.snapshot_events] + [(event, 1) for event in wire.other_events]
    tables: dict[Table, dict[Any, Any]] = {
        KEY: dict(wire.keys),
        SESSION: dict(wire.sessions),
        STAGE: dict(wire.stages),
        UPDATE: {info.id: info for info in wire.updates},
        EVENT: {event.seq << 1 | ring: event for event, ring in events},
        BLOB: blobs.pieces,
        KV_ROW: dict(wire.kv),
        KV_LOG: dict(enumerate(wire.kv_log, first_change)),
        BULK: {key: msgspec.Raw(row) for key, row in wire.bulk},
    }
    for name, later in LATER.items():
        rows = wire.tables.get(name, [])
        tables[later] = {later.names.decode(key): msgspec.msgpack.decode(row, type=later.kind) for key, row in rows}
    return FrozenState(
        meta=msgspec.structs.replace(wire.meta, blob_no=blobs.next_no),
        whole=True,
        spaces=SpaceImages(spaces),
        tables={table.name: RowsImage(rows) for table, rows in tables.items()},
    )
