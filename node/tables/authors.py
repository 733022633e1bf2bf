"""Records the authors of changes: the token, the program and the address of each request.

Each distinct author is a row of a replicated table, and a change stores only the 4-byte number of that row. Numbers are
never reused. An author whose row was evicted gets a new number with its next change.

The author that has been silent longest is evicted first. To avoid a write for every change, the last use is recorded
only as a *period*. A new period begins every hour, and after each hundredth of AUTHORS_MAX new authors, so that a flood
of them cannot evict one that is still writing. Within a period, the lowest number is evicted first. Below level
AUTHOR_LAST_USE, the period is always 0, and is not stored.

Bounded tables are shared among *tenants*. An author's tenant is its token, or else its program without the version.
"""

import re
import sys
from bisect import bisect_left, insort
from typing import Final

from lastgood.api.operation import Author
from lastgood_server.node.tables.rows import Rows

# Apply depends on these: a change needs a new feature level (node/log/levels.py).
AUTHORS_MAX: Final = 100_000
PERIOD_MS: Final = 3_600_000
PERIODS_PER_TABLE: Final = 100
_PROGRAM_VERSION: Final = re.compile(r"[ /]([^ /]*\d.*|[^ /]*)$")  # from the first word with a digit, or the last word


class AuthorTable:
    """Maps authors to numbers, starting at 1, and back. Only apply modifies it."""

    def __init__(self) -> None:
        self.seq = 0  # the newest number
        self.table = Rows[int, Author](newest=lambda: self.seq)
        self.last_uses = Rows[int, int](newest=lambda: self.seq)  # number -> period of its last use
        self.numbers: dict[Author, int] = {}
        self.checksum = 0  # of the numbers and their periods, for audits
        self._eviction_order: list[tuple[int, int]] = []  # (period, number), ascending
        self._now_ms: int | None = None
        self._period = 0
        # The author of each operation in the current log entry; 0 or empty if unknown.
        self.entry_authors: list[int] = []

    def get(self, number: int) -> Author | None:
        """Returns the author with that number; None if the change had no author or its row has been dropped."""
        return self.table.rows.get(number)

    def tenant_of(self, author: Author | int) -> str:
        """Returns the tenant of an author or its number. All unknown authors share the empty name."""
        row = self.get(author) if isinstance(author, int) else author
        # The name is interned because a million idempotency keys may refer to it.
        return "" if row is None else sys.intern(row.token or _PROGRAM_VERSION.sub("", row.program))

    def response_fields(self, number: int, by: str | None = None) -> tuple[str | None, str | None, str | None]:
        """Returns the token, program and address for a response. `by` is the token to report for an unknown author."""
        author = self.get(number)
        return (by, None, None) if author is None else (author.token, author.program, author.address)

    def set_time(self, now_ms: int | None) -> None:
        """Sets the replicated time of the following uses. It is None below level AUTHOR_LAST_USE."""
        self._now_ms = now_ms
        authors_per_period = max(1, AUTHORS_MAX // PERIODS_PER_TABLE)
        self._period = 0 if now_ms is None else 1 + now_ms // PERIOD_MS + self.seq // authors_per_period

    def use(self, author: Author | int) -> int:
        """Records a request by an author or its number, and returns the number. An unknown author is added."""
        number = author if isinstance(author, int) else self.numbers.get(author) or self._add(author)
        if self.last_uses.rows.get(number, 0) != self._period and number in self.table.rows:
            self._unindex(number)
            self.last_uses.put(number, self._period)
            self._index(number)
        return number

    def _add(self, author: Author) -> int:
        if len(self.numbers) >= AUTHORS_MAX:
            _, evicted_number = self._eviction_order[0]
            self._remove(evicted_number)
        self.seq += 1
        self.set_time(self._now_ms)  # The new author may begin a period.
        self.numbers[author] = self.seq
        self.table.put(self.seq, author)
        self._index(self.seq)
        return self.seq

    def _remove(self, number: int) -> None:
        self._unindex(number)
        del self.numbers[self.table.rows[number]]
        self.table.drop(number)
        if number in self.last_uses.rows:
            self.last_uses.drop(number)

    def _index(self, number: int) -> None:
        period = self.last_uses.rows.get(number, 0)
        insort(self._eviction_order, (period, number))
        self.checksum += _checksum_of(period, number)

    def _unindex(self, number: int) -> None:
        period = self.last_uses.rows.get(number, 0)
        del self._eviction_order[bisect_left(self._eviction_order, (period, number))]
        self.checksum -= _checksum_of(period, number)

    def restore(self, rows: dict[int, Author], last_uses: dict[int, int]) -> None:
        """Loads the rows of a checkpoint."""
        self.table.rows.update(sorted(rows.items()))
        self.last_uses.rows.update(last_uses)
        self.numbers = {author: number for number, author in self.table.rows.items()}
        self.seq = max(rows, default=0)  # An author is evicted only when a newer one is added.
        self._eviction_order = sorted((last_uses.get(number, 0), number) for number in rows)
        self.checksum = sum(_checksum_of(period, number) for period, number in self._eviction_order)


def _checksum_of(period: int, number: int) -> int:
    return (period + 1) * number
