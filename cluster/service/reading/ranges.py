"""Finds out which bytes a read asks for, by `Range` or by offset and length, and checks its conditions."""

from __future__ import annotations

import re
from typing import Final, NamedTuple

from lastgood.requests import GetData, GetSnapshotData
from lastgood_server.cluster.answer import About, Answer, problem

_RANGE: Final = re.compile(r"[ \t]*([0-9]{0,19})-([0-9]{0,19})[ \t]*")
_UNIT: Final = re.compile(r"([!#$%&'*+.^_`|~0-9A-Za-z-]+)=(.*)", re.DOTALL)


class Span(NamedTuple):
    """Half-open range of bytes, `start` to `stop`. `status` is 206 if it follows from a Range, else 200."""

    start: int
    stop: int
    status: int


class BadRange(ValueError):
    """Raised for an invalid `Range`. The text says what was expected."""


class RangeAsked(NamedTuple):
    """Parsed `Range`. `first` None: the last `last` bytes; `last` None: up to the end; `last` is inclusive."""

    first: int | None
    last: int | None


def parse_range(header: str) -> RangeAsked | None:
    """Parses a Range header. Returns None for units other than bytes and for several ranges; then everything is sent,
    as RFC 9110 14.2 allows. Raises BadRange if it is invalid."""
    unit = _UNIT.fullmatch(header)
    if unit is not None and unit[1].lower() != "bytes":
        return None
    found: list[RangeAsked] = []
    for piece in unit[2].split(",") if unit is not None else [""]:
        match = _RANGE.fullmatch(piece)
        if match is None or not (match[1] or match[2]):
            raise BadRange(f"Range is {header[:80]!r}, expected bytes=first-last, bytes=first- or bytes=-count")
        first, last = (int(text) if text else None for text in match.groups())
        if first is not None and last is not None and last < first:
            raise BadRange(f"Range is {header[:80]!r}: it ends before it starts")
        found.append(RangeAsked(first, last))
    return found[0] if len(found) == 1 else None


def unsatisfiable(detail: str, size: int) -> Answer:
    """Makes a 416 with the size in `Content-Range`."""
    answer = problem("range_not_satisfiable", detail, size=size)
    answer.headers = {"Content-Range": f"bytes */{size}"}
    return answer


def select(size: int, *, range_header: str | None, offset: int | None, length: int | None) -> Span | Answer:
    """Returns the span of a read of `size` bytes, or a 416. Raises BadRange for an invalid header."""
    asked = parse_range(range_header) if range_header is not None else None
    if asked is not None and size > 0:  # without content a Range is ignored (RFC 9110 14.2): 200 without bytes
        return _of_range(size, asked)
    start = offset or 0
    if start > size:
        return unsatisfiable(f"offset is {start}, but the size is {size}", size)
    stop = size if length is None else min(size, start + length)
    return Span(start, stop, 200)


def _of_range(size: int, asked: RangeAsked) -> Span | Answer:
    if asked.first is None:
        count = asked.last or 0
        if count == 0:
            return unsatisfiable("Range asks for the last 0 bytes", size)
        return Span(max(0, size - count), size, 206)
    if asked.first >= size:
        return unsatisfiable(f"Range starts at {asked.first}, but the size is {size}", size)
    stop = size if asked.last is None else min(size, asked.last + 1)
    return Span(asked.first, stop, 206)


def parse_page_ranges(text: str) -> list[tuple[int, int]]:
    """Parses page numbers, `first` or `first-last`, comma-separated. Returns (first, count) of each. Raises BadRange if
    they don't ascend."""
    found: list[tuple[int, int]] = []
    stop = 0
    for piece in text.split(","):
        low, _, high = piece.partition("-")
        first, last = int(low), int(high or low)
        if first < stop or last < first:
            raise BadRange(
                f"ranges has {piece} after page {stop - 1}, but must be in ascending order"
                if stop
                else f"ranges has an invalid range {piece}"
            )
        found.append((first, last - first + 1))
        stop = last + 1
    return found


# ------------------------------------------------------------------
# Entity tags: `"<uid>-<epoch>-<lvc>"` for live bytes, `"<root>"` for a snapshot; If-Match and If-None-Match.

ANY: Final = "*"
_LIVE: Final = re.compile(r'"([0-9]{1,19})-([0-9]{1,19})-([0-9]{1,19})"')
_CODING: Final = re.compile(r'--?(?:gzip|br|zstd|deflate)"\Z')
_TAG: Final = re.compile(r'(?:W/)?"[\x21\x23-\x7e\x80-\xff]*"')
_LIST: Final = re.compile(rf"[ \t,]*(?:{_TAG.pattern})(?:[ \t]*,[ \t,]*(?:{_TAG.pattern}))*[ \t,]*")


def live_etag(uid: int, epoch: int, lvc: int) -> str:
    return f'"{uid}-{epoch}-{lvc}"'


def snapshot_etag(root: bytes) -> str:
    return f'"{root.hex()}"'


def is_tag_list(text: str) -> bool:
    """True for `*` or a list of entity tags in the form of RFC 9110, which allows empty members."""
    return text == ANY or _LIST.fullmatch(text) is not None


def parse_live(header: str) -> list[tuple[int, int, int]]:
    """Parses live tags as (uid, epoch, lvc). Leaves out others, which no live state can match."""
    if exact := _LIVE.fullmatch(header):  # nearly every save
        return [(int(exact[1]), int(exact[2]), int(exact[3]))]
    found = [_LIVE.fullmatch(tag) for tag in _versions(header)]
    return [(int(match[1]), int(match[2]), int(match[3])) for match in found if match]


def if_match_holds(header: str, etag: str | None) -> bool:
    """Strong comparison (RFC 9110 13.1.1) for reads, whose ranges may be joined. `etag` None: there is no content."""
    if etag is None:
        return False
    return header == ANY or any(tag[0] == etag for tag in _TAG.finditer(header))


def if_none_match_holds(header: str, etag: str | None) -> bool:
    """Weak comparison (RFC 9110 13.1.2). For a read, False means 304."""
    if etag is None:
        return True
    return header != ANY and etag not in _versions(header)


def _versions(header: str) -> list[str]:
    """Returns the tags as a node has sent them. A proxy that compresses an answer puts `W/` before its tag, or the name
    of the coding at its end; the tag still names the same version."""
    return [_CODING.sub('"', tag[0].removeprefix("W/")) for tag in _TAG.finditer(header)]


# ------------------------------------------------------------------
# Decides the answer to a read before any byte is read: first the conditions, then the span (RFC 9110 13.2.2).


def plan_read(args: GetData | GetSnapshotData, *, size: int, etag: str, about: About | None = None) -> Span | Answer:
    """Returns the span to read, or the final answer (304, 412 or 416). The content has `size` bytes and the tag
    `etag`."""
    if args.if_match is not None and not if_match_holds(args.if_match, etag):
        answer = problem("precondition_failed", f"If-Match is {args.if_match[:200]}, but the entity tag is {etag}")
        answer.about = about
        return answer
    if args.if_none_match is not None and not if_none_match_holds(args.if_none_match, etag):
        return Answer(304, None, {"ETag": etag}, about)
    span = select(size, range_header=args.range, offset=args.offset, length=args.length)
    if isinstance(span, Answer):
        span.about = about
        # Tag of the content that has this size, for comparison with If-Range.
        span.headers = {**(span.headers or {}), "ETag": etag}
    return span
