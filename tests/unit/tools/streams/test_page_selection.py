"""Tests the selection of the pages that a stream contains."""

import random

import numpy as np
import pytest

from lastgood_server.node.pages.digest import LEAF_PAGES, leaf_digest, page_digest, root_digest, zero_page_digest
from lastgood_server.node.pages.heap import consecutive_ranges
from lastgood_server.node.reads.pinned import DIGEST_ROW
from lastgood_server.tools.streams.page_selection import PageSet, RowCursor, decode_rows, digests_of, select_pages

PAGE = 4096
ZERO = zero_page_digest(PAGE)


def rows(pages: dict[int, bytes]) -> dict[int, bytes]:
    made = {}
    for leaf in sorted({page >> 8 for page in pages}):
        made[leaf] = b"".join(
            page_digest(pages[page]) if page in pages else ZERO for page in range(leaf << 8, (leaf + 1) << 8)
        )
    return made


async def batches(table: dict[int, bytes], count: int):
    items = list(table.items())
    for at in range(0, len(items), count):
        yield dict(items[at : at + count])


def some(seed: int, pages: int, bound: int) -> dict[int, bytes]:
    chance = random.Random(seed)
    return {chance.randrange(bound): chance.randbytes(8) * 512 for _ in range(pages)}


@pytest.mark.parametrize("seed", range(20))
async def test_selected_pages_match_a_reference_implementation(seed: int) -> None:
    chance = random.Random(seed)
    bound = chance.choice([1, 300, 5000])
    old = some(seed, chance.randrange(200), chance.choice([bound, 3 * bound]))
    new = {page: data for page, data in old.items() if page < bound and chance.random() < 0.8}
    new |= some(seed + 99, chance.randrange(1, 100), bound)
    new |= {chance.randrange(bound): bytes(PAGE)}  # written with zeros: no different from never written
    base = old if chance.random() < 0.7 else None
    size = bound * PAGE - chance.randrange(PAGE)

    blank = bytes(PAGE)
    expected = [page for page in range(bound) if new.get(page, blank) != (base or {}).get(page, blank)]
    table = rows(new)
    chosen, root = await select_pages(
        batches(table, chance.randrange(1, 4)),
        batches(rows(base), chance.randrange(1, 4)) if base is not None else None,
        page_size=PAGE,
        size=size,
    )
    assert root == root_digest(PAGE, size, [(leaf, leaf_digest(row)) for leaf, row in table.items()])
    assert len(chosen) == len(expected)
    frame_pages = chance.randrange(1, 40)
    for first in (0, chance.randrange(len(expected) // frame_pages + 1)):
        found = list(chosen.frames(frame_pages, first))
        assert [number for number, _ in found] == list(range(first, -(-len(expected) // frame_pages)))
        assert [page for _, pages in found for page in pages.tolist()] == expected[first * frame_pages :]
        for _, pages in found:
            flat = [page for start, count in consecutive_ranges(pages) for page in range(start, start + count)]
            assert flat == pages.tolist()
            digests = b"".join(page_digest(new.get(page, blank)) for page in pages.tolist())
            assert digests_of(table, pages, PAGE) == digests


async def test_cursor_returns_rows_up_to_the_requested_leaf() -> None:
    table = {leaf: bytes(16 * LEAF_PAGES) for leaf in (1, 2, 5, 9)}
    cursor = RowCursor(batches(table, 2))
    assert list(await cursor.take_through(0)) == []
    assert list(await cursor.take_through(4)) == [1, 2]
    assert list(await cursor.take_through(5)) == [5]
    assert list(await cursor.take_through(None)) == [9]
    assert list(await cursor.take_through(None)) == []


def test_incomplete_or_unordered_rows_are_rejected() -> None:
    row = bytes(16 * LEAF_PAGES)
    assert decode_rows(DIGEST_ROW.pack(3, row)) == {3: row}
    for raw in (b"x", DIGEST_ROW.pack(3, row) + b"x", DIGEST_ROW.pack(3, row) * 2):
        with pytest.raises(ValueError, match="rows"):
            decode_rows(raw)
    with pytest.raises(ValueError, match="order"):
        decode_rows(DIGEST_ROW.pack(3, row) + DIGEST_ROW.pack(1, row))


def test_empty_page_set_has_no_frames() -> None:
    chosen = PageSet()
    chosen.add(4, np.zeros(LEAF_PAGES, np.bool_))
    assert (len(chosen), list(chosen.frames(16)), list(chosen.frames(16, 3))) == (0, [], [])
