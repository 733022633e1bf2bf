"""Stores a stream as objects `part-00000000` and so on, which make up its bytes when joined.

Each part has 16 frames, so the pages of a part are known before it is made. An interrupted upload continues with the
missing parts, and a part uploaded twice has the same pages. S3's multipart uploads would need an id that a client has
to remember, and leave invisible parts behind.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from functools import partial
from typing import Any, Final

from lastgood_server.cluster.transfer.frames import PageCodec
from lastgood_server.tools.backups.objects import AlreadyThere, NoObject, Objects, ObjectTooLarge
from lastgood_server.tools.streams.format import (
    CutStream,
    DamagedStream,
    PageFrame,
    StreamDecoder,
    StreamHead,
    encode_end,
    encode_head,
    split_frames,
)
from lastgood_server.tools.streams.outgoing import Moved, Outgoing, encoded_frames, in_order
from lastgood_server.tools.streams.sinks import OneStream, OtherStream, Pages, Progress, StateEnd

PART_FRAMES: Final = 16
UPLOADS_OPEN_MAX: Final = 3
PARTS_AHEAD: Final = 3
_FIRST: Final = 0


def part_name(prefix: str, number: int) -> str:
    return f"{prefix}part-{number:08d}"


def parts_of(frames: int) -> int:
    """Returns the number of parts for a stream with so many frames of pages."""
    return max(1, -(-frames // PART_FRAMES))


async def put_stream(
    outgoing: Outgoing,
    objects: Objects,
    prefix: str,
    codec: PageCodec,
    *,
    ours: bool = False,
    progress: Progress | None = None,
) -> tuple[int, int]:
    """Uploads the parts that are missing. Returns the bytes of all parts, and how many were there before.

    Raises OtherStream if another stream is stored under that prefix, StorageFailed, LastgoodError. `ours`: the prefix
    is only used for this stream, so anything else there is damaged, and is overwritten.
    """
    try:
        there = await _there(outgoing, objects, prefix)
    except (OtherStream, DamagedStream, ObjectTooLarge):
        if not ours:
            raise
        there = {}
    head = outgoing.head
    total = sum(there.values())

    async def puts() -> AsyncIterator[Callable[[], Any]]:
        nonlocal total
        for start, stop in _missing(there, parts_of(head.frames)):
            async for number, body in _made(outgoing, codec, start, stop):
                total += len(body)
                outgoing.moved.nbytes += len(body)
                if progress is not None:
                    unit = PART_FRAMES * head.frame_pages * head.page_size
                    progress(min((number + 1) * unit, head.bytes_in_all), head.bytes_in_all)
                if number == _FIRST and not ours:
                    await _claim(outgoing, objects, prefix, body)
                else:
                    yield partial(objects.put, part_name(prefix, number), body)

    async for _ in in_order(puts(), UPLOADS_OPEN_MAX):
        pass
    return total, len(there)


async def _there(outgoing: Outgoing, objects: Objects, prefix: str) -> dict[int, int]:
    """Returns the parts of this stream that are stored already, with their sizes."""
    found = {one.name: one.nbytes async for one in objects.find(f"{prefix}part-")}
    names = {part_name(prefix, number): number for number in range(parts_of(outgoing.head.frames))}
    if foreign := sorted(found.keys() - names.keys()):
        raise OtherStream(f"{objects.place} holds another stream: {foreign[0]}")
    if found:
        try:
            first = await open_parts(objects, prefix)
        except NoObject:
            return {}  # it is unknown to which stream they belong: store all again
        _compare(first, outgoing, objects)
    return {names[name]: nbytes for name, nbytes in found.items()}


def _compare(first: PartsSource, outgoing: Outgoing, objects: Objects) -> None:
    if first.identity != outgoing.identity:
        raise OtherStream(f"{objects.place} holds a stream of {first.head.space}@{first.head.snapshot}")


async def _claim(outgoing: Outgoing, objects: Objects, prefix: str, body: bytes) -> None:
    """Stores the first part, which identifies the stream. Of two streams sent there at once, one fails here."""
    try:
        await objects.create(part_name(prefix, _FIRST), body)
    except AlreadyThere:
        _compare(await open_parts(objects, prefix), outgoing, objects)


def _missing(there: dict[int, int], count: int) -> list[tuple[int, int]]:
    """Returns ranges [start, stop) of missing parts. The first part comes first: it identifies the stream."""
    rows: list[tuple[int, int]] = []
    for number in range(count):
        if number not in there:
            if rows and rows[-1][1] == number and rows[-1][0] != _FIRST:
                rows[-1] = (rows[-1][0], number + 1)
            else:
                rows.append((number, number + 1))
    return rows


async def _made(outgoing: Outgoing, codec: PageCodec, start: int, stop: int) -> AsyncIterator[tuple[int, bytes]]:
    """Makes the parts [start, stop)."""
    head, count = outgoing.head, parts_of(outgoing.head.frames)
    pieces = [encode_head(head)] if start == _FIRST else []
    number = start
    frames = encoded_frames(outgoing, codec, first=start * PART_FRAMES)
    try:
        async for at, frame in frames:
            pieces.append(frame)
            if (at + 1) % PART_FRAMES == 0 and at + 1 < head.frames:
                yield number, b"".join(pieces)
                pieces, number = [], number + 1
                if number == stop:
                    return
    finally:
        await frames.aclose()  # type: ignore[attr-defined]
    if stop == count:
        yield number, b"".join([*pieces, encode_end(outgoing.identity, head)])


class PartsSource(OneStream):
    """Reads the stream under a prefix. Skips parts without wanted frames."""

    def __init__(self, objects: Objects, prefix: str, head: StreamHead, identity: bytes, raw: bytes) -> None:
        super().__init__(head, identity)
        self._objects = objects
        self._prefix = prefix
        self._first: bytes | None = raw
        self.moved = Moved(len(raw))

    @property
    def held_bytes(self) -> int:
        """Size of the part kept in memory: the first one, which was read for the stream's head."""
        return len(self._first or b"")

    def forget(self) -> None:
        """Frees the memory. The first part is read again when it is needed."""
        self._first = None

    async def items(self, first: int) -> AsyncGenerator[Pages | StateEnd, None]:
        decoder, count = StreamDecoder(), parts_of(self.head.frames)
        start = min(first // PART_FRAMES, count - 1)
        head_alone = start != _FIRST  # only the head of the first part is wanted

        async def parts() -> AsyncIterator[Callable[[], Any]]:
            for number in sorted({_FIRST, *range(start, count)}):
                yield partial(self._get, number)

        async for raw in in_order(parts(), PARTS_AHEAD):
            for frame, body in split_frames(raw):
                found = await asyncio.to_thread(decoder.take, frame, body)
                if decoder.identity != self.identity:
                    raise DamagedStream(f"{self._objects.place}: this stream was replaced by another stream")
                if head_alone:
                    break
                if isinstance(found, PageFrame):
                    yield Pages(found, self.head.size)
            head_alone = False
        if not decoder.ended:
            raise CutStream(f"{self._objects.place}: the last part has no end marker")
        yield StateEnd(self.head.size)

    async def _get(self, number: int) -> bytes:
        if number == _FIRST and self._first is not None:
            return self._first
        name = part_name(self._prefix, number)
        try:
            raw = await self._objects.get(name)
            self.moved.nbytes += len(raw)
            return raw
        except NoObject as error:
            raise CutStream(f"part {number} of {parts_of(self.head.frames)} is missing ({error})") from error


async def open_parts(objects: Objects, prefix: str) -> PartsSource:
    """Reads the head of a stream. Raises NoObject if there is none, DamagedStream."""
    raw = await objects.get(part_name(prefix, _FIRST))
    decoder = StreamDecoder()
    for frame, body in split_frames(raw):
        head = decoder.take(frame, body)
        if isinstance(head, StreamHead):
            return PartsSource(objects, prefix, head, decoder.identity, raw)
    raise DamagedStream(f"{part_name(prefix, _FIRST)} is empty")
