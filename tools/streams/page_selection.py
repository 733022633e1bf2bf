"""Selects the pages of a snapshot to send: those that differ from a base, or else all that are not zero.

Digests are read from a cluster or a backup, in ascending batches of rows. A row has the digests of one leaf of the
Merkle tree, which covers 256 pages. The batches are compared as they arrive, and the result takes one bit per page, so
little memory is needed.
"""

from collections.abc import AsyncIterator, Iterator
from typing import Any

import numpy as np
import numpy.typing as npt

from lastgood_server.node.pages.digest import DIGEST_BYTES, LEAF_PAGES, leaf_digest, root_digest, zero_page_digest
from lastgood_server.node.reads.pinned import DIGEST_ROW

DigestRows = dict[int, bytes]
"""Maps leaf numbers, in ascending order, to the concatenated digests of each leaf's 256 pages."""
Digests = npt.NDArray[Any]


def decode_rows(raw: bytes | memoryview) -> DigestRows:
    """Decodes rows of digests. Raises ValueError if they are not complete and ascending."""
    if len(raw) % DIGEST_ROW.size:
        raise ValueError(f"{len(raw)} bytes do not divide into digest rows of {DIGEST_ROW.size} bytes")
    rows = dict(DIGEST_ROW.iter_unpack(raw))
    leaves = list(rows)
    if len(rows) * DIGEST_ROW.size != len(raw) or leaves != sorted(leaves):
        raise ValueError("digest rows are out of order")
    return rows


class RowCursor:
    """Reads the digest rows of a snapshot or a base, and fetches batches only when they are needed."""

    def __init__(self, batches: AsyncIterator[DigestRows]) -> None:
        self._batches = batches
        self._rows: DigestRows = {}
        self._is_exhausted = False

    async def take_through(self, leaf: int | None) -> DigestRows:
        """Consumes and returns the rows up to and including this leaf, or all remaining rows if it is None."""
        while not self._is_exhausted and (leaf is None or not self._rows or next(reversed(self._rows)) < leaf):
            batch = await anext(self._batches, None)
            if batch is None:
                self._is_exhausted = True
            else:
                self._rows.update(batch)
        consumed_rows = {number: row for number, row in self._rows.items() if leaf is None or number <= leaf}
        self._rows = {number: row for number, row in self._rows.items() if number not in consumed_rows}
        return consumed_rows


class PageSet:
    """A set of pages, stored as leaves in ascending order with a bit for each of their pages."""

    def __init__(self) -> None:
        self._leaves: list[int] = []
        self._bitmaps: list[bytes] = []
        self._pages_before = [0]  # the number of pages before each leaf, followed by the total

    def add(self, leaf: int, mask: npt.NDArray[np.bool_]) -> None:
        """Adds the pages of a leaf that are set in `mask`. Leaves must be added in ascending order."""
        count = int(np.count_nonzero(mask))
        if count:
            self._leaves.append(leaf)
            self._bitmaps.append(np.packbits(mask).tobytes())
            self._pages_before.append(self._pages_before[-1] + count)

    def __len__(self) -> int:
        return self._pages_before[-1]

    def pages(self, position: int) -> npt.NDArray[np.int64]:
        """Returns the page numbers of the leaf at that position."""
        mask = np.unpackbits(np.frombuffer(self._bitmaps[position], np.uint8))
        return np.flatnonzero(mask).astype(np.int64) + self._leaves[position] * LEAF_PAGES

    def frames(self, frame_pages: int, first_frame: int = 0) -> Iterator[tuple[int, npt.NDArray[np.int64]]]:
        """Yields (number, pages) for each frame from `first_frame` on. All but the last have `frame_pages` pages."""
        skipped_pages = first_frame * frame_pages
        first_position = max(0, int(np.searchsorted(self._pages_before, skipped_pages, side="right")) - 1)
        pending_arrays: list[npt.NDArray[np.int64]] = []
        pending_count = 0
        number = first_frame
        for position in range(first_position, len(self._leaves)):
            pages = self.pages(position)
            if position == first_position:
                pages = pages[skipped_pages - self._pages_before[first_position] :]
            pending_arrays.append(pages)
            pending_count += len(pages)
            while pending_count >= frame_pages:
                pending_pages = np.concatenate(pending_arrays)
                yield number, pending_pages[:frame_pages]
                pending_arrays = [pending_pages[frame_pages:]]
                pending_count -= frame_pages
                number += 1
        if pending_count:
            yield number, np.concatenate(pending_arrays)


class PageDigests:
    """Looks up digests of pages in batches of rows. Pages must be requested in ascending order."""

    def __init__(self, batches: AsyncIterator[DigestRows], page_size: int) -> None:
        self._cursor = RowCursor(batches)
        self._page_size = page_size
        self._rows: DigestRows = {}

    async def of(self, pages: npt.NDArray[np.int64]) -> bytes:
        """Returns the concatenated digests of these pages."""
        first_leaf = int(pages[0]) // LEAF_PAGES
        last_leaf = int(pages[-1]) // LEAF_PAGES
        available_rows = self._rows | await self._cursor.take_through(last_leaf)
        self._rows = {leaf: row for leaf, row in available_rows.items() if leaf >= first_leaf}
        return digests_of(self._rows, pages, self._page_size)


def digests_of(rows: DigestRows, pages: npt.NDArray[np.int64], page_size: int) -> bytes:
    """Returns the concatenated digests of these pages. A leaf without a row contains only zero pages."""
    zero_row = zero_page_digest(page_size) * LEAF_PAGES
    page_leaves = pages // LEAF_PAGES
    digests = []
    for leaf in np.unique(page_leaves).tolist():
        positions_in_leaf = pages[page_leaves == leaf] % LEAF_PAGES
        digests.append(_digest_matrix(rows.get(leaf, zero_row))[positions_in_leaf].tobytes())
    return b"".join(digests)


async def select_pages(
    snapshot_rows: AsyncIterator[DigestRows], base: AsyncIterator[DigestRows] | None, *, page_size: int, size: int
) -> tuple[PageSet, bytes]:
    """Returns the pages within `size` that differ from `base`, and the root computed from `snapshot_rows`.

    Without a base, it selects every page that is not all zeros.
    """
    zero_row = zero_page_digest(page_size) * LEAF_PAGES
    page_count = -(-size // page_size)
    selected_pages = PageSet()
    leaf_digests: list[tuple[int, bytes]] = []
    base_cursor = RowCursor(base) if base is not None else None

    def compare(rows: DigestRows, base_rows: DigestRows) -> None:
        for leaf in sorted(rows.keys() | base_rows.keys()):
            row = rows.get(leaf, zero_row)
            if leaf in rows:
                leaf_digests.append((leaf, leaf_digest(row)))
            differing_bytes = _digest_matrix(row) != _digest_matrix(base_rows.get(leaf, zero_row))
            mask = differing_bytes.any(axis=1)
            mask[max(0, page_count - leaf * LEAF_PAGES) :] = False
            selected_pages.add(leaf, mask)

    async for rows in snapshot_rows:
        if rows:
            last_leaf = next(reversed(rows))
            compare(rows, await base_cursor.take_through(last_leaf) if base_cursor is not None else {})
    if base_cursor is not None:
        compare({}, await base_cursor.take_through(None))
    return selected_pages, root_digest(page_size, size, leaf_digests)


def _digest_matrix(row: bytes) -> Digests:
    return np.frombuffer(row, np.uint8).reshape(LEAF_PAGES, DIGEST_BYTES)
