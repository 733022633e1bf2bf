"""Maps a wall time to a position in the log: the newest entry at the moment when the leader's clock showed that time.

There is a row for the first entry of each second, and one for each entry that raised `Registry.epoch_counter`, which
includes every entry that creates, deletes or restores a space. A search of the rows therefore also determines exactly
which spaces existed at that time.

Rows are in log order, and their times ascend except where the clock was set back. For example, a machine that has just
started may be an hour ahead until it reaches a time server. If a time occurs twice, the later occurrence is used.
"""

from array import array
from bisect import bisect_right
from datetime import UTC, datetime
from math import ceil
from typing import Final, NamedTuple

import msgspec

from lastgood_server.node.log.limits import POSITION_BITS
from lastgood_server.node.tables.rows import Rows

SECOND_MS: Final = 1_000
ROWS_MAX: Final = 1 << 18  # three days with an entry in each second; 24 bytes each
ROWS_PER_CHUNK: Final = 1_024  # rows are stored and evicted in chunks
FAR_FUTURE: Final = 1 << 62  # greater than any real time, key or counter
_encode: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder(tuple[list[int], list[int], list[int]]).decode

Stamp = tuple[int, int]  # index and wall time of a log entry


class LogTime(NamedTuple):
    """The position in the log that corresponds to the wall time `at_ms`, as lower and upper bounds.

    The key of an entry is its index << POSITION_BITS. Entries with a key below `first` had happened by that time, and
    those from `stop` on had not. Events that raised the counter to at most `counter_min` had happened, and those that
    raised it above `counter_max` had not. Between the bounds, the wall time of the entry or event decides.
    """

    at_ms: int
    first: int = FAR_FUTURE
    stop: int = FAR_FUTURE
    counter_min: int = FAR_FUTURE
    counter_max: int = FAR_FUTURE

    def has_event_happened(self, counter: int, at_ms: int) -> bool:
        """Returns whether the event that raised the counter to this value, at wall time `at_ms`, had happened."""
        return counter <= self.counter_min or (counter <= self.counter_max and at_ms <= self.at_ms)

    def has_entry_happened(self, index: int, at_ms: int) -> bool:
        """Returns whether the log entry `index`, written at wall time `at_ms`, had happened."""
        key = index << POSITION_BITS
        return key < self.first or (key < self.stop and at_ms <= self.at_ms)


class LogClock:
    """An index of the log by wall time. Only apply modifies it."""

    def __init__(self) -> None:
        # A row has the wall time of an entry, its index, and the counter before it. The last row is the newest entry.
        self._wall_times = array("Q")
        self._indexes = array("Q")
        self._counters = array("Q")
        self._columns = (self._wall_times, self._indexes, self._counters)
        self._backward_jump_rows: list[int] = []  # rows at which the clock was set back
        self._is_persistent = False  # below level DELETION_HISTORY, a node has only the rows since it started
        self._first_chunk = 0  # number of the oldest retained chunk
        self.table = Rows[int, msgspec.Raw](self._encode_chunk, self._chunk_numbers)
        self.wall_ms = 0  # wall time of the newest entry

    def record_entry(self, index: int, wall_ms: int, counter: int) -> None:
        """Records the time of a new entry. `counter` is the registry's counter before that entry."""
        wall_times = self._wall_times
        self.wall_ms = wall_ms
        if (
            len(wall_times) > 1
            and counter == self._counters[-1]
            and wall_times[-1] // SECOND_MS == wall_times[-2] // SECOND_MS
        ):
            # The previous entry neither began a second nor raised the counter, so its row is no longer needed.
            for column in self._columns:
                column.pop()
        if wall_times and wall_ms < wall_times[-1]:
            if wall_ms // SECOND_MS == wall_times[-1] // SECOND_MS:
                wall_ms = wall_times[-1]  # A step back within one second is ignored.
            else:
                self._backward_jump_rows.append(len(wall_times))
        wall_times.append(wall_ms)
        self._indexes.append(index)
        self._counters.append(counter)
        if self._is_persistent:
            self.table.changed.add(self._first_chunk + (len(wall_times) - 1) // ROWS_PER_CHUNK)
        if len(wall_times) > ROWS_MAX:
            for column in self._columns:
                del column[:ROWS_PER_CHUNK]
            self._backward_jump_rows = [
                row - ROWS_PER_CHUNK for row in self._backward_jump_rows if row > ROWS_PER_CHUNK
            ]
            self.table.changed.add(self._first_chunk)
            self._first_chunk += 1

    @property
    def since_ms(self) -> int:
        """The oldest time that is known."""
        return self._wall_times[0] if self._wall_times else FAR_FUTURE

    @property
    def origin_ms(self) -> int:
        """The time at which the clock's rows began, or 0 if the first rows have been evicted."""
        return self._wall_times[0] if self._wall_times and not self._first_chunk else 0

    @property
    def newest_ms(self) -> int:
        """The time of the newest entry, even if that was applied before the state was loaded; 0 if it is unknown."""
        return self.wall_ms or (self._wall_times[-1] if self._wall_times else 0)

    @property
    def newest_row(self) -> Stamp | None:
        """The index and time of the newest entry, which are the same on all nodes that have applied it."""
        return (self._indexes[-1], self._wall_times[-1]) if self._indexes else None

    def row_up_to(self, index: int) -> Stamp | None:
        """Returns the newest row that does not follow the entry `index`, or None if it has been evicted."""
        row = bisect_right(self._indexes, index) - 1
        return (self._indexes[row], self._wall_times[row]) if row >= 0 else None

    def contradicts(self, entry: Stamp) -> bool:
        """Returns whether the applied entry with this index is known to have another time, and so is another entry."""
        index, wall_ms = entry
        if (row := self.row_up_to(index)) is None:
            return False
        _, row_ms = row  # An entry without a row is in the same second as the preceding row.
        return row_ms // SECOND_MS != wall_ms // SECOND_MS

    def elapsed_ms(self, wall_ms: int) -> int:
        """Returns the time from the newest entry to `wall_ms`, but at least 0.

        From level DELETION_HISTORY on, the result is the same on all nodes.
        """
        return max(0, wall_ms - self._wall_times[-1]) if self._wall_times else 0

    def position_at(self, at_ms: int) -> LogTime:
        """Returns the position in the log at which the clock most recently reached `at_ms`."""
        wall_times = self._wall_times
        stop = len(self._wall_times)
        if not stop:
            return LogTime(at_ms, first=0, counter_min=0)
        # Find the newest run of ascending times that begins no later than `at_ms`.
        for start in (*reversed(self._backward_jump_rows), 0):
            if wall_times[start] <= at_ms:
                break
            stop = start
        next_row = bisect_right(wall_times, at_ms, start, stop)
        if next_row == len(wall_times):
            return LogTime(at_ms)  # Every entry had happened by then.
        next_key = self._indexes[next_row] << POSITION_BITS
        counter = self._counters[next_row]
        if not next_row:  # The time precedes all rows.
            return LogTime(at_ms, first=0, stop=next_key, counter_min=0, counter_max=counter)
        # Entries without a row are in the same second as the preceding row. All have happened if that second is over.
        has_second_ended = (at_ms + 1) // SECOND_MS > wall_times[next_row - 1] // SECOND_MS
        first_uncertain_key = next_key if has_second_ended else (self._indexes[next_row - 1] + 1) << POSITION_BITS
        return LogTime(at_ms, first=first_uncertain_key, stop=next_key, counter_min=counter, counter_max=counter)

    def position_after(self, index: int, at_ms: int) -> LogTime:
        """Returns the position immediately after the log entry `index`, whose wall time is `at_ms`."""
        row = bisect_right(self._indexes, index)
        key = (index + 1) << POSITION_BITS
        counter = self._counters[row] if row < len(self._counters) else FAR_FUTURE
        return LogTime(at_ms, first=key, stop=key, counter_min=counter if row else 0, counter_max=counter)

    # ------------------------------------------------------------ freezing and recovery

    def start_persisting(self) -> None:
        """Starts to include the rows in checkpoints.

        Only the row of the current entry is kept, so that all nodes have the same rows from now on.
        """
        self._is_persistent = True
        self._backward_jump_rows = []
        for column in self._columns:
            del column[:-1]
        self.table.changed.add(self._first_chunk)

    def _chunk_numbers(self) -> range:
        """Returns the numbers of the chunks that a checkpoint stores."""
        chunk_count = ceil(len(self._wall_times) / ROWS_PER_CHUNK) if self._is_persistent else 0
        return range(self._first_chunk, self._first_chunk + chunk_count)

    def _encode_chunk(self, number: int) -> msgspec.Raw | None:
        if number not in self._chunk_numbers():
            return None
        start = (number - self._first_chunk) * ROWS_PER_CHUNK
        return msgspec.Raw(_encode([column[start : start + ROWS_PER_CHUNK].tolist() for column in self._columns]))

    def restore(self, chunks: dict[int, msgspec.Raw]) -> None:
        """Loads the rows of a checkpoint. Raises msgspec.MsgspecError."""
        for number, chunk in sorted(chunks.items()):
            if not self._is_persistent:
                self._first_chunk = number
            self._is_persistent = True
            for column, rows in zip(self._columns, _decode(chunk), strict=True):
                column.extend(rows)
        wall_times = self._wall_times
        self._backward_jump_rows = [row for row in range(1, len(wall_times)) if wall_times[row] < wall_times[row - 1]]


def format_wall_time(at_ms: int) -> str:
    """Formats a time as the API does, with a precision of one second."""
    return f"{datetime.fromtimestamp(at_ms // 1000, UTC):%Y-%m-%dT%H:%M:%SZ}"
