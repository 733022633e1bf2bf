"""Records the authors of changes: the token, the program and the address of each request.

Each distinct author is a row of a replicated table, and a change stores only the 4-byte number of that row. Numbers are
never reused, and the oldest rows are evicted first. An author whose row was evicted gets a new number with its next
change.
"""

from __future__ import annotations

from typing import Final

from lastgood.api.operation import Author
from lastgood_server.node.tables.rows import Rows

# Apply depends on this: a change needs a new feature level (node/log/levels.py).
AUTHORS_MAX: Final = 100_000


class AuthorTable:
    """Maps authors to numbers, starting at 1, and back. Only apply modifies it."""

    def __init__(self) -> None:
        self.seq = 0  # the newest number
        self.table = Rows[int, Author](newest=lambda: self.seq)
        self.numbers: dict[Author, int] = {}
        # The author of each operation in the current log entry; 0 or empty if unknown.
        self.entry_authors: list[int] = []

    def get(self, number: int) -> Author | None:
        """Returns the author with that number; None if the change had no author or its row has been dropped."""
        return self.table.rows.get(number)

    def response_fields(self, number: int, by: str | None = None) -> tuple[str | None, str | None, str | None]:
        """Returns the token, program and address for a response. `by` is the token to report for an unknown author."""
        author = self.get(number)
        return (by, None, None) if author is None else (author.token, author.program, author.address)

    def number_of(self, author: Author) -> int:
        """Returns the number of the author's row. Adds the row if it is missing."""
        number = self.numbers.get(author)
        if number is None:
            number = self.seq = self.seq + 1
            self.numbers[author] = number
            self.table.put(number, author)
            evicted_number = number - AUTHORS_MAX
            if evicted_number > 0:
                del self.numbers[self.table.rows[evicted_number]]
                self.table.drop(evicted_number)
        return number

    def restore(self, rows: dict[int, Author]) -> None:
        """Loads the rows of a checkpoint."""
        self.table.rows.update(sorted(rows.items()))
        self.numbers = {author: number for number, author in self.table.rows.items()}
        self.seq = max(rows, default=0)
