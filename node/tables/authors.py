"""Authors of changes: the token, the program and the address that a change came with.

Each different author is a row of a replicated table. A change stores the row's number, which costs 4 bytes. Numbers
only rise, and the oldest rows are dropped first. An author whose row was dropped gets a new one at the next change.
"""

from __future__ import annotations

from typing import Final

from lastgood.api.operation import Author
from lastgood_server.node.tables.rows import Rows

# Apply depends on this: a change needs a new feature level (node/log/levels.py).
AUTHORS_MAX: Final = 100_000


class AuthorBook:
    """Authors by number, from 1. Changed by apply only."""

    def __init__(self) -> None:
        self.seq = 0  # the newest number
        self.table = Rows[int, Author](newest=lambda: self.seq)
        self.numbers: dict[Author, int] = {}
        self.of_entry: list[int] = []  # author of each operation of the present entry; 0 or empty: none

    def get(self, number: int) -> Author | None:
        """Returns the author with that number; None if the change had no author or its row has been dropped."""
        return self.table.rows.get(number)

    def facts(self, number: int, by: str | None = None) -> tuple[str | None, str | None, str | None]:
        """Returns token, program and address, as answers show them. `by`: the token, if nothing else is known."""
        author = self.get(number)
        return (by, None, None) if author is None else (author.token, author.program, author.address)

    def number_of(self, author: Author) -> int:
        """Returns the number of the author's row. Adds the row if it is missing."""
        number = self.numbers.get(author)
        if number is None:
            number = self.seq = self.seq + 1
            self.numbers[author] = number
            self.table.put(number, author)
            oldest = number - AUTHORS_MAX
            if oldest > 0:
                del self.numbers[self.table.rows[oldest]]
                self.table.drop(oldest)
        return number

    def restore(self, rows: dict[int, Author]) -> None:
        """Loads the rows of a checkpoint."""
        self.table.rows.update(sorted(rows.items()))
        self.numbers = {author: number for number, author in self.table.rows.items()}
        self.seq = max(rows, default=0)
