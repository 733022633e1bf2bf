"""Reads the candidates of a listing from the table of an index, in steps that each read a bounded number of rows.

There are two plans. If few rows lie in the ranges of some column, `look_up` reads all of them and sorts those that pass
the filter. Otherwise, `walk` follows the order of the listing. Exact counts decide between them: SQLite's own
statistics cannot tell a rare status from a common one, and collecting them would block the event loop.

A *cursor* is the position of a row in a listing: its name, or in an ordered listing `KEY-NAME`, with the key in
hexadecimal. Cursors compare as text, because `-` precedes all digits.
"""

import re
from typing import Final, NamedTuple

import msgspec

from lastgood_server.cluster.sandbox.index_keys import BOOLEAN, END, Range
from lastgood_server.cluster.service.indexes.filters import (
    SPANS_MAX,
    Filter,
    Group,
    KeyRanges,
    intersection,
    one_range_per_kind,
    sql_of,
    sql_tests,
    union,
)
from lastgood_server.cluster.service.indexes.table import IndexTable, RewrittenRows

STEP_ROWS_MAX: Final = 2_048
STEP_TESTS_MAX: Final = 12 * STEP_ROWS_MAX  # a step with a long filter reads fewer rows
REWRITTEN_ROWS_MIN: Final = 128  # a step examines more of them than a slice of a pass writes, so that it catches up
AFTER_NAMES: Final = "\x7f"  # follows every character of a name
ORDERED_CURSOR: Final = re.compile(r"((?:[0-9A-F]{2})+)-([!-~]+)")

type Parameters = list[bytes | str | int]
type Position = tuple[bytes, str]  # a key and a name


class Order(NamedTuple):
    column: str
    is_descending: bool


class Step(NamedTuple):
    """The next candidates of a listing."""

    versions: dict[str, str]  # by cursor, in any order
    end: str | None  # the cursor up to which they are complete, or None at the end of the listing


def format_cursor(key: bytes, name: str) -> str:
    return f"{key.hex().upper()}-{name}"


class Plan:
    """Finds the rows under a prefix that pass a filter, ordered by a key or by name."""

    def __init__(self, table: IndexTable, prefix: str, key_filter: Filter | None, order: Order | None) -> None:
        self._table = table
        self._prefix = prefix
        self._filter = key_filter
        self.order = order
        self._test_parameters: Parameters = [prefix, prefix + AFTER_NAMES]
        self._test = "+name >= ? and +name < ?"
        if key_filter is not None:
            self._test += f" and {sql_of(key_filter, self._test_parameters)}"
        self._rows_max = min(STEP_ROWS_MAX, STEP_TESTS_MAX // self._test.count("+") + 1)
        self._label = "name" if order is None else f"hex({order.column}) || '-' || name"
        self._is_walking = False
        self._rewritten: RewrittenRows | None = None  # since the previous step of an ordered listing
        self._start: str | None = None  # the cursor that precedes the first step

    def next_step(self, after: str | None, count: int) -> Step:
        """Returns up to `count` candidates that follow a cursor, and those that a pass has just moved before it."""
        if self._rewritten is None:
            step = self._step_after(after, count)
            if self.order is not None and step.end is not None:
                self._start = after
                self._rewritten = RewrittenRows()
                self._table.observers.add(self._rewritten)
            return step
        names = self._rewritten.names
        name_count = min(len(names), max(self._rows_max, REWRITTEN_ROWS_MIN))
        moved = self._rows_before(after or "", [names.pop() for _ in range(name_count)])
        step = Step({}, after) if names else self._step_after(after, count)
        return Step(moved | step.versions, step.end)

    def _rows_before(self, end: str, names: list[str]) -> dict[str, str]:
        """Returns the candidates with these names that lie in the part of the listing that the steps have passed."""
        if not names:
            return {}
        source: Parameters = [msgspec.json.encode(names).decode()]
        versions = self.look_up(("select value from json_each(?)", source), self._start, len(names)).versions
        return {cursor: version for cursor, version in versions.items() if not self.precedes(end, cursor)}

    def precedes(self, first_cursor: str, second_cursor: str) -> bool:
        return first_cursor > second_cursor if self._is_descending else first_cursor < second_cursor

    def _step_after(self, after: str | None, count: int) -> Step:
        if not self._is_walking and (source := self._small_source()) is not None:
            return self.look_up(source, after, count)
        self._is_walking = True
        return self.walk(after, count)

    # ------------------------------------------------------------ lookups

    def _small_source(self) -> tuple[str, Parameters] | None:
        """Returns a query for at most `rows_max` names, which include all candidates."""
        if self._filter is not None and (smallest := self._smallest(self._filter, self._rows_max)) is not None:
            return _names_in(smallest[1])
        under_prefix = "select name from spaces where name >= ? and name < ?", self._test_parameters[:2]
        # A walk in the order of a key would also read the rows that a longer prefix excludes.
        is_narrow = self.order is not None and self._table.row_count > self._rows_max and not self._spans_table()
        return under_prefix if is_narrow and self._count(under_prefix, self._rows_max) is not None else None

    def _spans_table(self) -> bool:
        query = "select (select min(name) from spaces) >= ? and (select max(name) from spaces) < ?"
        return bool(self._table.select(query, self._test_parameters[:2]))

    def _smallest(self, key_filter: Filter, rows_max: int) -> tuple[int, list[KeyRanges]] | None:
        """Returns the ranges with the fewest rows that cover the filter, and their row count, if it is in the limit."""
        if isinstance(key_filter, KeyRanges):
            row_count = self._count(_names_in([key_filter]), rows_max)
            return None if row_count is None else (row_count, [key_filter])
        if key_filter.keyword == "and":
            smallest = None
            for part in key_filter.parts:
                smallest = self._smallest(part, rows_max if smallest is None else smallest[0]) or smallest
            return smallest
        total_count = 0
        all_ranges: list[KeyRanges] = []
        for part in key_filter.parts:
            if (smallest := self._smallest(part, rows_max - total_count)) is None:
                return None
            total_count += smallest[0]
            all_ranges += smallest[1]
        if len(all_ranges) > SPANS_MAX:  # SQLite limits the number of queries in a union
            all_ranges = _merge_by_column(all_ranges)
            merged_count = self._count(_names_in(all_ranges), rows_max)
            return None if merged_count is None else (merged_count, all_ranges)
        return total_count, all_ranges

    def _count(self, source: tuple[str, Parameters], rows_max: int) -> int | None:
        query, parameters = source
        row_count: int = self._table.select(f"select count(*) from ({query} limit ?)", [*parameters, rows_max + 1])
        return row_count if row_count <= rows_max else None

    def look_up(self, source: tuple[str, Parameters], after: str | None, count: int) -> Step:
        """Reads all rows whose names `source` selects."""
        names, parameters = source
        bounds: Parameters
        if self.order is None:
            within, bounds, order_by = "+name > ?", [after or ""], "name"
        else:
            column, is_descending = self.order
            lower, upper = self._bounds((BOOLEAN, END), after)
            within, bounds = f"(+{column}, +name) > (?, ?) and (+{column}, +name) < (?, ?)", [*lower, *upper]
            order_by = f"+{column} desc, +name desc" if is_descending else f"+{column}, +name"
        return self._select(
            f"spaces where name in ({names}) and {within} and {self._test} order by {order_by}",
            [*parameters, *bounds, *self._test_parameters],
            count,
        )

    # ------------------------------------------------------------ walks

    def walk(self, after: str | None, count: int) -> Step:
        """Reads the next rows in the order of the listing."""
        if self.order is None:
            start = max(self._prefix, f"{after or ''}\0")
            rows = "spaces where name >= ? and name < ? order by name"
            return self._walk_rows(rows, [start, self._prefix + AFTER_NAMES], count)
        column, is_descending = self.order
        rows = (
            f"spaces indexed by by_{column} where ({column}, name) > (?, ?) and ({column}, name) < (?, ?) order by "
            + (f"{column} desc, name desc" if is_descending else f"{column}, name")
        )
        ranges = self._ranges_to_walk(column)
        versions: dict[str, str] = {}
        for keys in reversed(ranges) if is_descending else ranges:
            lower, upper = self._bounds(keys, after)
            if lower < upper:
                step = self._walk_rows(rows, [*lower, *upper], count - len(versions), self._rows_max // len(ranges))
                versions |= step.versions
                if step.end is not None:
                    return Step(versions, step.end)
        return Step(versions, None)

    def _ranges_to_walk(self, column: str) -> list[Range]:
        """Returns the keys that have a place in the order, without those that the filter certainly excludes."""
        key_filter = self._filter
        ranges = [(BOOLEAN, END)]
        for part in key_filter.parts if isinstance(key_filter, Group) and key_filter.keyword == "and" else [key_filter]:
            if isinstance(part, KeyRanges) and part.column == column:
                ranges = intersection(ranges, part.ranges)
        return ranges if len(ranges) <= SPANS_MAX else one_range_per_kind(ranges)

    def _walk_rows(self, rows: str, bounds: Parameters, count: int, rows_max: int | None = None) -> Step:
        rows_max = self._rows_max if rows_max is None else max(1, rows_max)
        parameters = [*bounds, rows_max, *self._test_parameters]
        step = self._select(f"(select * from {rows} limit ?) where {self._test}", parameters, count)
        if step.end is not None:
            return step
        last_cursor = self._table.select(f"select {self._label} from {rows} limit 1 offset ?", [*bounds, rows_max - 1])
        return Step(step.versions, last_cursor)

    # ------------------------------------------------------------ both plans

    def _bounds(self, keys: Range, after: str | None) -> tuple[Position, Position]:
        """Returns the exclusive bounds of the rows in a range that follow a cursor. No row has an empty name."""
        lower, upper = (keys[0], ""), (keys[1], "")
        if not after:
            return lower, upper
        key, _, name = after.partition("-")
        position = bytes.fromhex(key), name
        return (lower, min(upper, position)) if self._is_descending else (max(lower, position), upper)

    @property
    def _is_descending(self) -> bool:
        return self.order is not None and self.order.is_descending

    def _select(self, rows: str, parameters: Parameters, count: int) -> Step:
        query = f"select {self._label} as label, version from {rows} limit ?"
        versions = self._table.select_versions(query, [*parameters, count])
        last = min if self._is_descending else max
        return Step(versions, last(versions) if len(versions) == count else None)


def _names_in(all_ranges: list[KeyRanges]) -> tuple[str, Parameters]:
    parameters: Parameters = []
    queries = [
        f"select name from spaces indexed by by_{column} where {test}"
        for column, ranges in all_ranges
        for test in sql_tests(column, ranges, parameters)
    ]
    return " union all ".join(queries) or "select null where 0", parameters


def _merge_by_column(all_ranges: list[KeyRanges]) -> list[KeyRanges]:
    ranges_by_column: dict[str, list[Range]] = {}
    for column, ranges in all_ranges:
        ranges_by_column.setdefault(column, []).extend(ranges)
    return [KeyRanges(column, union(ranges)) for column, ranges in ranges_by_column.items()]
