"""Maps wall times to places in the log: which entry was the newest when the leader's clock showed a given time.

It has a row for the first entry of each second, and one for each entry that raised the counter, such as every entry
that creates, deletes or restores a space. So a search of the rows finds a time, and tells exactly which spaces existed
then.

A leader's clock may jump: a machine that has just started may be an hour ahead until it has asked a time server. Then
the same time occurs twice, and the last one counts.
"""

from __future__ import annotations

from array import array
from bisect import bisect_right
from datetime import UTC, datetime
from typing import Final, NamedTuple, TypeAlias

import msgspec

from lastgood_server.node.log.limits import POSITION_BITS
from lastgood_server.node.tables.rows import Rows

SECOND_MS: Final = 1_000
ROWS_MAX: Final = 1 << 18  # three days with an entry in each second; 24 bytes each
PIECE_ROWS: Final = 1_024  # the oldest rows are dropped a piece at a time
EVER: Final = 1 << 62
_encode: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder(tuple[list[int], list[int], list[int]]).decode

Stamp: TypeAlias = tuple[int, int]  # index and wall time of a log entry


class LogTime(NamedTuple):
    """A wall time `at_ms` as a place in the log.

    Entries with keys below `first` had happened by then, entries from `stop` on had not. Events that raised the counter
    to at most `low` had happened, events that raised it above `high` had not. In between, the event's own wall time
    decides.
    """

    at_ms: int
    first: int = EVER
    stop: int = EVER
    low: int = EVER
    high: int = EVER

    def has(self, counter: int, at_ms: int) -> bool:
        """Tells whether the event that raised the counter to this value, at wall time `at_ms`, had happened."""
        return counter <= self.low or (counter <= self.high and at_ms <= self.at_ms)

    def had(self, index: int, at_ms: int) -> bool:
        """Tells whether the log entry `index`, written at wall time `at_ms`, had happened."""
        key = index << POSITION_BITS
        return key < self.first or (key < self.stop and at_ms <= self.at_ms)


class LogClock:
    """The time line. Changed only by apply."""

    def __init__(self) -> None:
        # Wall time of an entry, its index, and the counter before it. The last row is the newest entry's.
        self._columns = self._walls, self._indexes, self._counters = array("Q"), array("Q"), array("Q")
        self._falls: list[int] = []  # rows at which the clock was set back
        self._stored = False  # from level DELETION_HISTORY on; below, a node only has rows since its start
        self._first = 0  # number of the first piece
        self.table = Rows[int, msgspec.Raw](self._piece, self._pieces)
        self.wall_ms = 0  # of the newest entry

    def see(self, index: int, wall_ms: int, counter: int) -> None:
        """Notes the time of a new entry. `counter`: its value before the entry."""
        walls, self.wall_ms = self._walls, wall_ms
        if len(walls) > 1 and counter == self._counters[-1] and walls[-1] // SECOND_MS == walls[-2] // SECOND_MS:
            for column in self._columns:
                column.pop()
        if walls and wall_ms < walls[-1]:
            if wall_ms // SECOND_MS == walls[-1] // SECOND_MS:
                wall_ms = walls[-1]
            else:
                self._falls.append(len(walls))
        walls.append(wall_ms)
        self._indexes.append(index)
        self._counters.append(counter)
        if self._stored:
            self.table.changed.add(self._first + (len(walls) - 1) // PIECE_ROWS)
        if len(walls) > ROWS_MAX:
            for column in self._columns:
                del column[:PIECE_ROWS]
            self._falls = [row - PIECE_ROWS for row in self._falls if row > PIECE_ROWS]
            self.table.changed.add(self._first)
            self._first += 1

    @property
    def since_ms(self) -> int:
        """The oldest time that is known."""
        return self._walls[0] if self._walls else EVER

    @property
    def newest_ms(self) -> int:
        """The time of the newest entry, even if that was applied before the state was loaded; 0 if it is unknown."""
        return self.wall_ms or (self._walls[-1] if self._walls else 0)

    def elapsed_ms(self, wall_ms: int) -> int:
        """Returns how long after the newest entry that time is, or 0. The same on all nodes from level DELETION_HISTORY
        on."""
        return max(0, wall_ms - self._walls[-1]) if self._walls else 0

    def when(self, at_ms: int) -> LogTime:
        """Returns the last place in the log at which the clock had reached that time."""
        walls, stop = self._walls, len(self._walls)
        if not stop:
            return LogTime(at_ms, first=0, low=0)
        for start in (*reversed(self._falls), 0):
            if walls[start] <= at_ms:
                break
            stop = start
        after = bisect_right(walls, at_ms, start, stop)
        if after == len(walls):
            return LogTime(at_ms)
        key, counter = self._indexes[after] << POSITION_BITS, self._counters[after]
        if not after:  # before all that is known
            return LogTime(at_ms, 0, key, 0, counter)
        is_over = (at_ms + 1) // SECOND_MS > walls[
            after - 1
        ] // SECOND_MS  # the second of that row, and all its entries
        return LogTime(
            at_ms, key if is_over else (self._indexes[after - 1] + 1) << POSITION_BITS, key, counter, counter
        )

    def after(self, index: int, at_ms: int) -> LogTime:
        """Returns the place right after a log entry, which has that time."""
        row, key = bisect_right(self._indexes, index), (index + 1) << POSITION_BITS
        counter = self._counters[row] if row < len(self._counters) else EVER
        return LogTime(at_ms, key, key, counter if row else 0, counter)

    # ------------------------------------------------------------ freezing and recovery

    def store(self) -> None:
        """Begins to store the rows, first that of the present entry. From here on all nodes have the same ones."""
        self._stored, self._falls = True, []
        for column in self._columns:
            del column[:-1]
        self.table.changed.add(self._first)

    def _pieces(self) -> range:
        """Returns the numbers of all pieces."""
        return range(self._first, self._first + self._stored * -(-len(self._walls) // PIECE_ROWS))

    def _piece(self, number: int) -> msgspec.Raw | None:
        if number not in self._pieces():
            return None
        start = (number - self._first) * PIECE_ROWS
        return msgspec.Raw(_encode([column[start : start + PIECE_ROWS].tolist() for column in self._columns]))

    def restore(self, pieces: dict[int, msgspec.Raw]) -> None:
        """Loads the rows of a checkpoint. Raises msgspec.MsgspecError."""
        for number, piece in sorted(pieces.items()):
            self._first = self._first if self._stored else number
            self._stored = True
            for column, rows in zip(self._columns, _decode(piece), strict=True):
                column.extend(rows)
        walls = self._walls
        self._falls = [row for row in range(1, len(walls)) if walls[row] < walls[row - 1]]


def shown(at_ms: int) -> str:
    """Returns a time as the API writes it, to the second."""
    return f"{datetime.fromtimestamp(at_ms // 1000, UTC):%Y-%m-%dT%H:%M:%SZ}"
