"""Translates a condition into a *filter*: a test of keys that is true for every state that can match."""

from collections.abc import Iterable, Mapping
from itertools import groupby
from typing import Final, NamedTuple

from lastgood_server.cluster.sandbox.index_keys import Range, ranges_of, successor
from lastgood_server.cluster.sandbox.where import Comparison, Path, Term

SPANS_MAX: Final = 8  # a column with more ranges that are not single keys gets one range for each kind of key


class KeyRanges(NamedTuple):
    """Selects the rows whose key in a column lies in one of the ranges, which are sorted and disjoint."""

    column: str
    ranges: list[Range]


class Group(NamedTuple):
    """Filters that are joined by `and` or `or`. At most one of them is a `KeyRanges` of each column."""

    keyword: str
    parts: list[Filter]


type Filter = KeyRanges | Group


def narrow(term: Term, columns: Mapping[Path, str]) -> Filter | None:
    """Returns None if the indexed fields exclude no state."""
    if isinstance(term, Comparison):
        column = columns.get(term.path)
        ranges = None if column is None else ranges_of(term)
        return None if column is None or ranges is None else KeyRanges(column, union(ranges))
    is_or = term.keyword == "or"
    parts: list[Filter] = []
    for inner_term in term.terms:
        part = narrow(inner_term, columns)
        if part is None and is_or:
            return None
        if part is not None:
            parts += part.parts if isinstance(part, Group) and part.keyword == term.keyword else [part]
    ranges_by_column: dict[str, list[Range]] = {}
    for column, ranges in (part for part in parts if isinstance(part, KeyRanges)):
        if is_or or column not in ranges_by_column:
            ranges_by_column.setdefault(column, []).extend(ranges)
        else:
            ranges_by_column[column] = intersection(ranges_by_column[column], ranges)
    groups = [part for part in parts if isinstance(part, Group)]
    parts = [*(KeyRanges(column, union(ranges)) for column, ranges in ranges_by_column.items()), *groups]
    if not parts:  # an empty `or` comes from `in ()`, which nothing matches
        return KeyRanges(next(iter(columns.values())), []) if is_or else None
    return parts[0] if len(parts) == 1 else Group(term.keyword, parts)


def union(ranges: Iterable[Range]) -> list[Range]:
    """Returns sorted, disjoint ranges that contain all these keys. They contain others too if there are many spans."""
    merged: list[Range] = []
    for start, stop in sorted(ranges):
        if merged and start <= merged[-1][1]:
            merged[-1] = merged[-1][0], max(stop, merged[-1][1])
        else:
            merged.append((start, stop))
    has_many_spans = len(merged) > SPANS_MAX and sum(not is_single_key(keys) for keys in merged) > SPANS_MAX
    return one_range_per_kind(merged) if has_many_spans else merged


def one_range_per_kind(ranges: list[Range]) -> list[Range]:
    kinds = ([*members] for _, members in groupby(ranges, key=lambda keys: keys[0][0]))
    return [(members[0][0], members[-1][1]) for members in kinds]


def intersection(first: list[Range], second: list[Range]) -> list[Range]:
    """Intersects two lists of sorted, disjoint ranges."""
    overlaps = []
    first_index = second_index = 0
    while first_index < len(first) and second_index < len(second):
        first_start, first_stop = first[first_index]
        second_start, second_stop = second[second_index]
        if (start := max(first_start, second_start)) < (stop := min(first_stop, second_stop)):
            overlaps.append((start, stop))
        first_index += first_stop == stop
        second_index += second_stop == stop
    return overlaps


def is_single_key(keys: Range) -> bool:
    return keys[1] == successor(keys[0])


def sql_tests(column: str, ranges: list[Range], parameters: list[bytes | str | int]) -> list[str]:
    """Returns SQL expressions of which one is true for each key in the ranges, and appends their parameters."""
    single_keys = [keys[0] for keys in ranges if is_single_key(keys)]
    spans = [keys for keys in ranges if not is_single_key(keys)]
    parameters += single_keys
    parameters += (bound for span in spans for bound in span)
    tests = [f"{column} in ({', '.join('?' * len(single_keys))})"] if single_keys else []
    return tests + [f"{column} >= ? and {column} < ?"] * len(spans)


def sql_of(key_filter: Filter, parameters: list[bytes | str | int]) -> str:
    """Returns the filter as an SQL expression, and appends its parameters. A `+` keeps SQLite from using an index."""
    if isinstance(key_filter, KeyRanges):
        return f"({' or '.join(sql_tests(f'+{key_filter.column}', key_filter.ranges, parameters)) or 0})"
    return f"({f' {key_filter.keyword} '.join([sql_of(part, parameters) for part in key_filter.parts])})"
