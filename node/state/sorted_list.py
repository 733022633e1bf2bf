"""A sorted list that stays fast with millions of items."""

from bisect import bisect_left, bisect_right, insort
from collections.abc import Iterable, Iterator
from itertools import chain
from typing import Any, Final, Protocol

ITEMS_PER_CHUNK: Final = 1_024


class _Ordered(Protocol):
    def __lt__(self, other: Any, /) -> bool: ...


class SortedList[Item: _Ordered]:
    """It is stored in chunks, so that an insertion or removal shifts only one chunk."""

    def __init__(self, items: Iterable[Item] = ()) -> None:
        sorted_items = sorted(items)
        self._chunks = [
            sorted_items[offset : offset + ITEMS_PER_CHUNK] for offset in range(0, len(sorted_items), ITEMS_PER_CHUNK)
        ]
        self._first_items = [chunk[0] for chunk in self._chunks]

    def __len__(self) -> int:
        return sum(map(len, self._chunks))

    def add(self, item: Item) -> None:
        if not self._chunks:
            self._chunks = [[item]]
            self._first_items = [item]
            return
        chunk_index = max(0, bisect_right(self._first_items, item) - 1)
        chunk = self._chunks[chunk_index]
        insort(chunk, item)
        self._first_items[chunk_index] = chunk[0]
        if len(chunk) > 2 * ITEMS_PER_CHUNK:
            self._chunks[chunk_index : chunk_index + 1] = [chunk[:ITEMS_PER_CHUNK], chunk[ITEMS_PER_CHUNK:]]
            self._first_items.insert(chunk_index + 1, chunk[ITEMS_PER_CHUNK])

    def remove(self, item: Item) -> None:
        chunk_index = bisect_right(self._first_items, item) - 1
        chunk = self._chunks[chunk_index]
        del chunk[bisect_left(chunk, item)]
        if chunk:
            self._first_items[chunk_index] = chunk[0]
        else:
            del self._chunks[chunk_index], self._first_items[chunk_index]

    def count_before(self, item: Item) -> int:
        """Returns how many items sort before `item`, which need not be in the list."""
        chunk_index = bisect_right(self._first_items, item) - 1
        return (
            0
            if chunk_index < 0
            else sum(map(len, self._chunks[:chunk_index])) + bisect_left(self._chunks[chunk_index], item)
        )

    def first_from(self, start: Item) -> Item | None:
        """Returns the first item from `start` on, or None."""
        chunk_index = bisect_right(self._first_items, start)
        if chunk_index and not (chunk := self._chunks[chunk_index - 1])[-1] < start:
            return chunk[bisect_left(chunk, start)]
        return self._first_items[chunk_index] if chunk_index < len(self._chunks) else None

    def since(self, start: Item) -> Iterator[Item]:
        """Yields the items from `start` on. Adding or removing an item invalidates the iterator."""
        if not self._chunks:
            return iter(())
        chunk_index = max(0, bisect_right(self._first_items, start) - 1)
        chunk = self._chunks[chunk_index]
        return chain(chunk[bisect_left(chunk, start) :], chain.from_iterable(self._chunks[chunk_index + 1 :]))
