"""Stores a stream as the objects `part-00000000`, `part-00000001` and so on, whose concatenation is the stream.

Each part has a fixed number of frames, so its pages are known before it is encoded. An interrupted upload resumes with
the missing parts, and a part that is uploaded twice has the same pages. S3 multipart uploads are not used, because the
client would have to remember an upload ID, and abandoned uploads leave invisible data behind.
"""

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Callable
from functools import partial
from typing import Any, Final

from lastgood_server.cluster.transfer.frames import PageCodec
from lastgood_server.tools.backups.objects import ObjectExists, ObjectNotFound, ObjectStorage, ObjectTooLarge
from lastgood_server.tools.streams.format import (
    DamagedStream,
    PageFrame,
    StreamDecoder,
    StreamHeader,
    TruncatedStream,
    encode_end,
    encode_stream_header,
    split_frames,
)
from lastgood_server.tools.streams.outgoing import ByteCounter, OutgoingStream, encoded_frames, run_pipelined
from lastgood_server.tools.streams.sinks import ConflictingStream, Progress
from lastgood_server.tools.streams.sources import Pages, SingleStreamSource, StateEnd

PART_FRAMES: Final = 16
PARALLEL_UPLOADS: Final = 3
READ_AHEAD_PARTS: Final = 3
_FIRST_PART: Final = 0


def part_name(prefix: str, number: int) -> str:
    return f"{prefix}part-{number:08d}"


def count_parts(frames: int) -> int:
    """Returns the number of parts in a stream that has this many page frames."""
    return max(1, -(-frames // PART_FRAMES))


async def put_stream(
    outgoing: OutgoingStream,
    objects: ObjectStorage,
    prefix: str,
    codec: PageCodec,
    *,
    owns_prefix: bool = False,
    progress: Progress | None = None,
) -> tuple[int, int]:
    """Uploads the missing parts. Returns the total size of all parts, and the number of parts that already existed.

    Raises ConflictingStream if the prefix holds a different stream. With `owns_prefix`, the prefix is reserved for this
    stream, so any other content is considered corrupt and overwritten. Also raises StorageFailed or LastgoodError.
    """
    try:
        existing_parts = await _existing_parts(outgoing, objects, prefix)
    except ConflictingStream, DamagedStream, ObjectTooLarge:
        if not owns_prefix:
            raise
        existing_parts = {}
    header = outgoing.header
    total_bytes = sum(existing_parts.values())

    async def uploads() -> AsyncIterator[Callable[[], Any]]:
        nonlocal total_bytes
        for start, stop in _missing_ranges(existing_parts, count_parts(header.frames)):
            async for number, body in _encode_parts(outgoing, codec, start, stop):
                total_bytes += len(body)
                outgoing.byte_counter.nbytes += len(body)
                if progress is not None:
                    bytes_per_part = PART_FRAMES * header.frame_pages * header.page_size
                    progress(min((number + 1) * bytes_per_part, header.total_bytes), header.total_bytes)
                if number == _FIRST_PART and not owns_prefix:
                    await _claim_prefix(outgoing, objects, prefix, body)
                else:
                    yield partial(objects.put, part_name(prefix, number), body)

    async for _ in run_pipelined(uploads(), PARALLEL_UPLOADS):
        pass
    return total_bytes, len(existing_parts)


async def _existing_parts(outgoing: OutgoingStream, objects: ObjectStorage, prefix: str) -> dict[int, int]:
    """Returns the size of each part of this stream that is already stored, by part number."""
    sizes_by_name = {entry.name: entry.nbytes async for entry in objects.find(f"{prefix}part-")}
    numbers_by_name = {part_name(prefix, number): number for number in range(count_parts(outgoing.header.frames))}
    if foreign_names := sorted(sizes_by_name.keys() - numbers_by_name.keys()):
        raise ConflictingStream(f"{objects.location} holds another stream: {foreign_names[0]}")
    if sizes_by_name:
        try:
            stored_stream = await open_parts(objects, prefix)
        except ObjectNotFound:
            return {}  # without the first part, the others cannot be attributed to a stream
        _check_same_stream(stored_stream, outgoing, objects)
        if stored_stream.header.expires != outgoing.header.expires:
            sizes_by_name.pop(part_name(prefix, _FIRST_PART), None)  # it has the header, so it must be stored again
    return {numbers_by_name[name]: nbytes for name, nbytes in sizes_by_name.items()}


def _check_same_stream(stored_stream: PartsSource, outgoing: OutgoingStream, objects: ObjectStorage) -> None:
    if stored_stream.identity != outgoing.identity:
        raise ConflictingStream(
            f"{objects.location} holds a stream of {stored_stream.header.space}@{stored_stream.header.snapshot}"
        )


async def _claim_prefix(outgoing: OutgoingStream, objects: ObjectStorage, prefix: str, body: bytes) -> None:
    """Stores the first part, which identifies the stream. Of two streams that compete for a prefix, one fails here."""
    try:
        await objects.create(part_name(prefix, _FIRST_PART), body)
    except ObjectExists:
        stored_stream = await open_parts(objects, prefix)
        _check_same_stream(stored_stream, outgoing, objects)
        if stored_stream.header.expires != outgoing.header.expires:
            await objects.put(part_name(prefix, _FIRST_PART), body)


def _missing_ranges(existing_parts: dict[int, int], part_count: int) -> list[tuple[int, int]]:
    """Returns the missing parts as ranges [start, stop). The first part identifies the stream and has its own range."""
    ranges: list[tuple[int, int]] = []
    for number in range(part_count):
        if number in existing_parts:
            continue
        if ranges:
            last_start, last_stop = ranges[-1]
            if last_stop == number and last_start != _FIRST_PART:
                ranges[-1] = (last_start, number + 1)
                continue
        ranges.append((number, number + 1))
    return ranges


async def _encode_parts(
    outgoing: OutgoingStream, codec: PageCodec, start: int, stop: int
) -> AsyncIterator[tuple[int, bytes]]:
    """Yields the number and the bytes of each part in [start, stop)."""
    header = outgoing.header
    part_count = count_parts(header.frames)
    pieces = [encode_stream_header(header)] if start == _FIRST_PART else []
    part_number = start
    frames = encoded_frames(outgoing, codec, first_frame=start * PART_FRAMES)
    try:
        async for frame_number, frame in frames:
            pieces.append(frame)
            ends_part = (frame_number + 1) % PART_FRAMES == 0
            has_more_frames = frame_number + 1 < header.frames
            if ends_part and has_more_frames:
                yield part_number, b"".join(pieces)
                pieces = []
                part_number += 1
                if part_number == stop:
                    return
    finally:
        await frames.aclose()  # type: ignore[attr-defined]
    if stop == part_count:
        yield part_number, b"".join([*pieces, encode_end(outgoing.identity, header)])


class PartsSource(SingleStreamSource):
    """Reads the stream stored under a prefix. When resuming, it skips the parts before the first requested frame."""

    def __init__(
        self, objects: ObjectStorage, prefix: str, header: StreamHeader, identity: bytes, first_part: bytes
    ) -> None:
        super().__init__(header, identity)
        self._objects = objects
        self._prefix = prefix
        self._cached_first_part: bytes | None = first_part
        self.byte_counter = ByteCounter(len(first_part))

    @property
    def cached_bytes(self) -> int:
        """The size of the cached first part, which was read to obtain the stream's header."""
        return len(self._cached_first_part or b"")

    def drop_cache(self) -> None:
        """Frees the memory. The first part is read again when it is needed."""
        self._cached_first_part = None

    async def items(self, first_frame: int) -> AsyncGenerator[Pages | StateEnd]:
        decoder = StreamDecoder()
        part_count = count_parts(self.header.frames)
        start_part = min(first_frame // PART_FRAMES, part_count - 1)
        needs_only_header = start_part != _FIRST_PART  # the decoder needs the header even if its part is skipped

        async def downloads() -> AsyncIterator[Callable[[], Any]]:
            for number in sorted({_FIRST_PART, *range(start_part, part_count)}):
                yield partial(self._read_part, number)

        async for raw in run_pipelined(downloads(), READ_AHEAD_PARTS):
            for frame, body in split_frames(raw):
                content = await asyncio.to_thread(decoder.take, frame, body)
                if decoder.identity != self.identity:
                    raise DamagedStream(f"{self._objects.location}: this stream was replaced by another stream")
                if needs_only_header:
                    break
                if isinstance(content, PageFrame):
                    yield Pages(content, self.header.size)
            needs_only_header = False
        if not decoder.ended:
            raise TruncatedStream(f"{self._objects.location}: the last part has no end marker")
        yield StateEnd(self.header.size)

    async def _read_part(self, number: int) -> bytes:
        if number == _FIRST_PART and self._cached_first_part is not None:
            return self._cached_first_part
        name = part_name(self._prefix, number)
        try:
            raw = await self._objects.get(name)
            self.byte_counter.nbytes += len(raw)
            return raw
        except ObjectNotFound as error:
            raise TruncatedStream(f"part {number} of {count_parts(self.header.frames)} is missing ({error})") from error


async def open_parts(objects: ObjectStorage, prefix: str) -> PartsSource:
    """Opens a stream and reads its header. Raises ObjectNotFound if there is no stream, or DamagedStream."""
    raw = await objects.get(part_name(prefix, _FIRST_PART))
    decoder = StreamDecoder()
    for frame, body in split_frames(raw):
        header = decoder.take(frame, body)
        if isinstance(header, StreamHeader):
            return PartsSource(objects, prefix, header, decoder.identity, raw)
    raise DamagedStream(f"{part_name(prefix, _FIRST_PART)} is empty")
