"""Pins the candidates for one page of a listing, in the order of the listing.

The table may lag behind the states, because saves continue while a page is read. An ordered listing therefore takes
its candidates in *batches*: it pins a whole batch, computes the keys of those that have been saved since, and only then
sorts it. Otherwise, a ranking would be unsorted or would lose a leader whose score has just risen. A space that
has moved before the end of an earlier batch arrives with a later one, so the listing finally calls `sort_page`.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Final

from msgspec import Struct

from lastgood.api.answers import StatePage
from lastgood_server.cluster.sandbox.index_keys import BOOLEAN
from lastgood_server.cluster.sandbox.where import Path
from lastgood_server.cluster.service.indexes.plans import Plan, format_cursor
from lastgood_server.cluster.service.indexes.state_keys import SLICE_S, StateKeys
from lastgood_server.cluster.service.indexes.table import version_of
from lastgood_server.cluster.service.reading.barrier import Barrier
from lastgood_server.cluster.service.reading.reads import read_behind_barrier
from lastgood_server.cluster.service.saved.contents import StoredState
from lastgood_server.node.reads.versions import VersionReader

BATCH_SPACES_MIN: Final = 128  # unless every candidate is expected to match


class PinnedRow(Struct, gc=False):
    """A candidate. Without a state, it only advances the cursor of the page."""

    cursor: str
    name: str
    state: StoredState | None = None
    changed_ms: int | None = None


class IndexSearch:
    """Holds the next candidates in `rows`, from which the listing removes them."""

    def __init__(
        self,
        plan: Plan,
        barrier: Barrier,
        keys: StateKeys,
        *,
        versions: VersionReader,
        prefix: str,
        after: str | None,
        order_path: Path | None,
        is_selective: bool,
        find_missing_fields: Callable[[], list[str]],
    ) -> None:
        """`is_selective` means that the index covers the whole condition, so nearly all candidates match."""
        self.rows: deque[PinnedRow] = deque()
        self.is_omitted: Callable[[str], object] = lambda name: False  # such a space is not even pinned
        self.find_missing_fields = find_missing_fields
        self._plan = plan
        self._barrier = barrier
        self._keys = keys
        self._versions = versions
        self._prefix = prefix
        self._order_path = order_path
        self._is_descending = plan.order is not None and plan.order.is_descending
        self._batch_spaces_min = 1 if is_selective else BATCH_SPACES_MIN
        self._start = after or None
        self._passed: str | None = None  # the furthest cursor of the rows that the page has taken from earlier batches
        self._furthest: str | None = None  # the same, including the current batch
        self._after = after or None  # the end of the previous batch
        self._end: str | None = None  # the end of the current batch
        self._has_last_batch = False
        self._unpinned: list[tuple[str, str]] = []  # the cursor and the version in the table
        self._pinned: dict[str, PinnedRow] = {}  # by cursor; includes rows that a save has moved beyond their batch
        self._saved: list[tuple[PinnedRow, StoredState]] = []  # those whose keys may have changed
        self._seen_names: set[str] = set()

    @property
    def is_exhausted(self) -> bool:
        return self._has_last_batch and not self.rows

    async def fill(self, wanted_count: int) -> None:
        """Waits until `rows` is not empty or the search is exhausted. Raises ProblemError."""
        while not self.rows and not self._has_last_batch:
            count = max(wanted_count, self._batch_spaces_min)
            self._batch_spaces_min = BATCH_SPACES_MIN
            await read_behind_barrier(self._barrier, "stale", lambda: self._start_batch(count))  # noqa: B023
            while self._unpinned:
                await read_behind_barrier(self._barrier, "stale", self._pin_some)
            if self._saved and self._order_path is not None:
                await self._move_saved_rows(self._order_path)
            self._finish_batch()
            if not self.rows or self.rows[-1].state is None:
                await asyncio.sleep(0)  # a walk can take many steps

    def sort_page(self, page: StatePage) -> None:
        """Puts the rows that arrived late in their place, and keeps them from moving the page's cursor back."""
        if self._order_path is not None and self._passed is not None:
            page.states.sort(key=lambda row: row.cursor or "", reverse=self._is_descending)
            page.next = page.next and self._later(self._passed, page.next)

    def _start_batch(self, count: int) -> None:
        step = self._plan.next_step(self._after, count)
        self._unpinned = [*step.versions.items()]
        self._end = step.end
        self._pin_some()

    def _pin_some(self) -> None:
        now = asyncio.get_running_loop().time
        until_s = now() + SLICE_S
        is_ordered = self._order_path is not None
        while self._unpinned and now() < until_s:
            cursor, indexed_version = self._unpinned[-1]
            name = cursor.partition("-")[2] if is_ordered else cursor
            is_wanted = name not in self._seen_names and not self.is_omitted(name)
            if is_wanted and (state := self._keys.pin(name)) is not None:
                row = PinnedRow(cursor, name, state, self._versions.changed_ms(state.uid))
                self._seen_names.add(name)
                if is_ordered and version_of(state) != indexed_version:
                    self._saved.append((row, state))
                else:
                    self._pinned[cursor] = row
            self._unpinned.pop()  # only now, because the barrier repeats a read that has met corrupt data

    async def _move_saved_rows(self, path: Path) -> None:
        saved, self._saved = self._saved, []
        all_keys = await self._keys.compute([state for _, state in saved], [path])
        for (row, _), (key,) in zip(saved, all_keys, strict=True):
            if key is not None and key >= BOOLEAN:
                row.cursor = format_cursor(key, row.name)
                if self._start is None or self._plan.precedes(self._start, row.cursor):
                    self._pinned[row.cursor] = row

    def _finish_batch(self) -> None:
        end = self._end
        cursors = sorted(self._pinned, reverse=self._is_descending)
        while cursors and end is not None and self._plan.precedes(end, cursors[-1]):
            cursors.pop()
        self.rows.extend(map(self._pinned.pop, cursors))
        if end is not None and cursors[-1:] != [end]:
            name = end if self._order_path is None else end.partition("-")[2]
            # A walk also passes spaces outside the prefix, whose names and values a limited token must not learn.
            if name.startswith(self._prefix):
                self.rows.append(PinnedRow(end, name))
        self._passed = self._furthest
        if self.rows:
            self._furthest = self._later(self._furthest, self.rows[-1].cursor)
        self._after = end
        self._has_last_batch = end is None

    def _later(self, cursor: str | None, other_cursor: str) -> str:
        return other_cursor if cursor is None or self._plan.precedes(cursor, other_cursor) else cursor
