"""The entries of a leaf as a snapshot transfer sends them (docs/internals/format.md, "Leaf entries").

A leaf is a block of a page table with 256 positions. For each position, an entry holds whether a page is present, and
its version, digest and *mark*, which is the number of the dirty-tracking interval in which it was last written
(node/pages/page_table.py). A page's *slot*, its place in the heap, is local to a node and is not sent.

An entry is sent if its page is present, or if it has a version or a mark. A rollback can leave a version on an absent
page. A receiver that has an older version of a leaf requests only the newer entries, and adds them with `merge`.
"""

from collections.abc import Iterable
from functools import lru_cache
from struct import Struct as Layout
from typing import Final, NamedTuple

import lz4.block
import numpy as np

from lastgood_server.cluster.transfer.frames import InvalidTransferData
from lastgood_server.node.pages.digest import DIGEST_BYTES, absent_digests, make_domain_hasher
from lastgood_server.node.pages.page_table import MARKS_OFFSET, SLOTS_OFFSET, CompactLeaf, Leaf
from lastgood_server.node.state.roots import page_digests_in
from lastgood_server.wal.checks import invariant

_hash_metadata = make_domain_hasher("lastgood 2026 transfer leaf metadata v1")

ENTRIES_PER_LEAF: Final = 256
# leaf ID, entry count, codec of the columns, 0, size of the columns
LEAF_HEADER: Final = Layout(">IHBBI")
invariant(LEAF_HEADER.size == 12, "the leaf header must match docs/internals/format.md", size=LEAF_HEADER.size)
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
        presence_count = len(present.rstrip(b"\0"))
        version_count = (len(versions.rstrip(b"\0")) + 7) // 8
        mark_count = (len(marks.rstrip(b"\0")) + 3) // 4
        count = max(presence_count, version_count, mark_count)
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
            codec = ENTRIES_LZ4
            columns = compressed
    # Digests are incompressible, so they follow the compressed columns.
    return LEAF_HEADER.pack(leaf_id, len(positions), codec, 0, len(columns)) + columns + entries.digests


def decode_leaves(body: bytes | memoryview) -> list[tuple[int, bytes, LeafEntries, bytes]]:
    """Decodes a LEAVES body. Raises InvalidTransferData.

    For each leaf, it returns the ID, the positions that were sent, the entries and their encoded bytes.
    """
    view = memoryview(body)
    offset = 0
    leaves = []
    while offset < len(view):
        if len(view) - offset < LEAF_HEADER.size:
            raise InvalidTransferData("leaf entries end with a truncated header")
        leaf_id, count, codec, reserved, column_bytes = LEAF_HEADER.unpack_from(view, offset)
        start = offset
        offset += LEAF_HEADER.size
        stop = offset + column_bytes + DIGEST_BYTES * count
        if count > ENTRIES_PER_LEAF or reserved != 0 or stop > len(view):
            raise InvalidTransferData(
                f"leaf {leaf_id} has an invalid header: {count} entries in {len(view) - offset} bytes"
            )
        columns = _decompress_columns(view[offset : offset + column_bytes], codec, count * (ENTRY_BYTES - DIGEST_BYTES))
        digests = bytes(view[offset + column_bytes : stop])
        positions, entries = _decode_columns(leaf_id, columns, count, digests)
        leaves.append((leaf_id, positions, entries, bytes(view[start:stop])))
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
            raise InvalidTransferData(f"cannot decompress the leaf entries: {error}") from error
    else:
        raise InvalidTransferData(f"leaf entries have the unknown codec {codec}")
    if len(columns) != raw_bytes:
        raise InvalidTransferData(f"the leaf entries have {len(columns)} bytes, expected {raw_bytes}")
    return columns


def _decode_columns(leaf_id: int, columns: bytes, count: int, digests: bytes) -> tuple[bytes, LeafEntries]:
    """Returns the positions that were sent, and a leaf with the entries at those positions."""
    positions = columns[:count]
    present = columns[count : 2 * count].translate(_TO_FLAG)
    versions = columns[2 * count : 10 * count]
    marks = columns[10 * count :]
    entries = LeafEntries(present, versions, marks, digests)
    if ALL_POSITIONS.startswith(positions):  # Without gaps, each entry is already at its position.
        return positions, _trim_empty_tail(*entries)
    if positions != bytes(sorted(set(positions))):
        raise InvalidTransferData(f"leaf {leaf_id}: positions out of order")
    return positions, _replace_entries(EMPTY, positions, entries)


def _replace_entries(base: LeafEntries, positions: bytes, new_columns: Iterable[bytes]) -> LeafEntries:
    indexes = np.frombuffer(positions, np.uint8)
    columns = zip(base.padded(), new_columns, COLUMN_WIDTHS, strict=True)
    return _trim_empty_tail(*[_replace_in_column(column, indexes, values, width) for column, values, width in columns])


def merge(base: LeafEntries, positions: bytes, newer: LeafEntries) -> LeafEntries:
    """Returns a copy of `base` with the entries at `positions` taken from `newer`.

    The caller must verify the digests of the result.
    """
    indexes = np.frombuffer(positions, np.uint8)
    columns = zip(newer.padded(), COLUMN_WIDTHS, strict=True)
    return _replace_entries(base, positions, [_as_rows(column, width)[indexes].tobytes() for column, width in columns])


def entries_of(leaf: Leaf) -> LeafEntries:
    """Returns the entries of a frozen leaf whose pages are hashed."""
    if isinstance(leaf, CompactLeaf):
        slot_bytes = leaf.packed_slots
        versions_and_marks = leaf.versions_and_marks
        slot_list = memoryview(slot_bytes).cast("I").tolist()
        if all(slot_list):  # A leaf without gaps is faster to convert without NumPy.
            versions = versions_and_marks[: 8 * len(slot_list)]
            marks = versions_and_marks[8 * len(slot_list) :]
            return LeafEntries(b"\1" * len(slot_list), versions, marks, page_digests_in(leaf.heap, slot_list))
    else:
        block = bytes(leaf.block)
        slot_bytes = block[SLOTS_OFFSET:MARKS_OFFSET]
        versions_and_marks = block[:SLOTS_OFFSET] + block[MARKS_OFFSET:]
    slots = np.frombuffer(slot_bytes, np.uint32)
    is_present = slots != 0
    digests = leaf.heap.digests.take(slots, 0)
    digests[~is_present] = 0
    versions = versions_and_marks[: 8 * len(slots)]
    marks = versions_and_marks[8 * len(slots) :]
    return _trim_empty_tail(is_present.tobytes(), versions, marks, digests.tobytes())
