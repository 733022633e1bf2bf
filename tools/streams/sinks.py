"""Writes streams to pipes and files, and reads them.

A file is written under another name, and gets its own when it is complete. The next attempt continues an unfinished
one.
"""

from __future__ import annotations

import asyncio
import fcntl
import os
from collections.abc import AsyncGenerator, Callable
from contextlib import suppress
from io import BufferedReader
from typing import BinaryIO, Final, NamedTuple, Protocol

from lastgood.files import clear
from lastgood.files.durable import sync_folder
from lastgood_server.cluster.transfer.frames import PageCodec
from lastgood_server.node.writes.catalogue import SPACE_BYTES_DEFAULT, SPACE_BYTES_MAX
from lastgood_server.tools.streams.format import (
    FRAME,
    MAGIC,
    PAGES_FRAME,
    CutStream,
    DamagedStream,
    EndFrame,
    PageFrame,
    StreamDecoder,
    StreamHead,
    decode_frame_head,
    encode_end,
    encode_head,
)
from lastgood_server.tools.streams.outgoing import Moved, Outgoing, encoded_frames, frames_of

Progress = Callable[[int, int], None]
PART: Final = ".part"


class OtherStream(Exception):
    """An unfinished file of another stream is in the way, or another process is writing the file."""


async def write_stream(
    outgoing: Outgoing, descriptor: int, codec: PageCodec, *, first: int = 0, progress: Progress | None = None
) -> int:
    """Writes the head, the frames from `first` on, and the end. Returns the number of bytes. Raises OSError,
    LastgoodError, WrongPage."""
    written = await _write(outgoing, descriptor, encode_head(outgoing.head))
    return written + await _write_rest(outgoing, descriptor, codec, first, progress)


async def write_file(
    outgoing: Outgoing, path: str, codec: PageCodec, *, progress: Progress | None = None
) -> tuple[int, int]:
    """Writes the stream to the file `path`, which appears when it is complete and durable. Continues an earlier
    attempt.

    A device or pipe of that name gets the stream as it comes. Returns the size, and the number of frames that were
    there already. Raises OtherStream if there is an unfinished file of another stream.
    """
    if os.path.exists(path) and not os.path.isfile(path):
        descriptor = await asyncio.to_thread(os.open, path, os.O_WRONLY | os.O_CLOEXEC)  # waits for a pipe's reader
        try:
            return await write_stream(outgoing, descriptor, codec, progress=progress), 0
        finally:
            os.close(descriptor)
    if os.path.islink(path):  # the link stays
        path = os.path.realpath(path)
    unfinished = path + PART
    descriptor = _open_alone(unfinished)
    try:
        first, length = await asyncio.to_thread(_sound, descriptor, outgoing, unfinished)
        await asyncio.to_thread(os.ftruncate, descriptor, length)
        os.lseek(descriptor, length, os.SEEK_SET)
        if length == 0:
            length = await _write(outgoing, descriptor, encode_head(outgoing.head))
        length += await _write_rest(outgoing, descriptor, codec, first, progress)
        await asyncio.to_thread(os.fsync, descriptor)
        await asyncio.to_thread(clear, path)
        os.rename(unfinished, path)
        await asyncio.to_thread(sync_folder, os.path.dirname(path) or ".")
        return length, first
    finally:
        os.close(descriptor)


def _open_alone(path: str) -> int:
    """Opens and locks the file. Raises OtherStream if another process has locked it."""
    while True:
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o666)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            with suppress(FileNotFoundError):
                if os.path.samestat(os.fstat(descriptor), os.stat(path)):
                    return descriptor
        except BlockingIOError:
            os.close(descriptor)
            raise OtherStream(f"{path} is being written by another send") from None
        # Another send has finished before we got the lock, so this is now the complete file.
        os.close(descriptor)


async def _write_rest(
    outgoing: Outgoing, descriptor: int, codec: PageCodec, first: int, progress: Progress | None
) -> int:
    head, written = outgoing.head, 0
    unit = head.frame_pages * head.page_size
    async for number, frame in encoded_frames(outgoing, codec, first=first):
        written += await _write(outgoing, descriptor, frame)
        if progress is not None:
            progress(min((number + 1) * unit, head.bytes_in_all), head.bytes_in_all)
    return written + await _write(outgoing, descriptor, encode_end(outgoing.identity, head))


async def _write(outgoing: Outgoing, descriptor: int, frame: bytes) -> int:
    await asyncio.to_thread(_write_all, descriptor, frame)
    outgoing.moved.nbytes += len(frame)
    return len(frame)


def _write_all(descriptor: int, frame: bytes) -> None:
    with os.fdopen(descriptor, "wb", closefd=False) as file:
        file.write(frame)


def _sound(descriptor: int, outgoing: Outgoing, path: str) -> tuple[int, int]:
    """Returns how many frames of this stream the file begins with, and where the last complete one ends. Blocks."""
    decoder, file = StreamDecoder(), os.fdopen(descriptor, "rb", closefd=False)
    frames, length = 0, 0
    while raw := file.read(FRAME.size):
        try:
            frame = decode_frame_head(raw)
            found = decoder.take(frame, file.read(frame.packed_bytes))
        except CutStream as error:
            if length == 0 and raw[:4] != MAGIC[: len(raw)]:
                raise OtherStream(f"{path} exists and is not a stream; move it or choose another path") from error
            break
        except DamagedStream as error:
            if length == 0:
                raise OtherStream(
                    f"{path} exists and is not a stream ({error}); move it or choose another path"
                ) from error
            break
        if isinstance(found, StreamHead) and decoder.identity != outgoing.identity:
            raise OtherStream(
                f"{path} is an unfinished stream of {found.space}@{found.snapshot}; move it or choose another path"
            )
        if isinstance(found, PageFrame):
            if found.number != frames:
                break  # a resumed stream was written here
            frames += 1
        elif not isinstance(found, StreamHead):
            break  # complete except for its name: the end is written again
        length += FRAME.size + frame.packed_bytes
    return frames, length


# ------------------------------------------------------------------
# Sources of streams: a file, a pipe, or a cluster. For a bucket see `parts.py`.


class Pages(NamedTuple):
    """A frame of a state of `size` bytes."""

    frame: PageFrame
    size: int


class StateEnd(NamedTuple):
    """Marks the end of a complete state, whose size is `size`."""

    size: int


def enough_pages(size: int, page_size: int) -> int:
    """Returns `max_pages` for a space whose own is not known: the default, or the highest if the space has outgrown
    that."""
    return (SPACE_BYTES_DEFAULT if size <= SPACE_BYTES_DEFAULT else SPACE_BYTES_MAX) // page_size


class StreamSource(Protocol):
    """One stream, or several that build on each other, read as one. `head` describes the result."""

    @property
    def head(self) -> StreamHead: ...
    @property
    def identity(self) -> bytes: ...
    @property
    def frames_in_all(self) -> int: ...
    @property
    def bytes_in_all(self) -> int: ...
    @property
    def max_pages(self) -> int: ...
    @property
    def moved(self) -> Moved: ...
    def items(self, first: int) -> AsyncGenerator[Pages | StateEnd, None]:
        """Yields frames from `first` or an earlier one on, up to the verified end. Raises DamagedStream."""
        ...


class OneStream:
    """Base of sources that read a single stream."""

    def __init__(self, head: StreamHead, identity: bytes) -> None:
        self.head = head
        self.identity = identity
        self.frames_in_all = head.frames
        self.bytes_in_all = head.bytes_in_all
        self.max_pages = enough_pages(head.size, head.page_size)
        self.moved = Moved()


class ClusterSource(OneStream):
    """Reads a stream directly from a cluster, without packing it."""

    def __init__(self, outgoing: Outgoing) -> None:
        super().__init__(outgoing.head, outgoing.identity)
        self._outgoing = outgoing

    async def items(self, first: int) -> AsyncGenerator[Pages | StateEnd, None]:
        size = self.head.size
        async for pages in frames_of(self._outgoing, lambda frame: Pages(frame, size), first=first):
            self.moved.nbytes += len(pages.frame.data)
            self._outgoing.moved.nbytes += len(pages.frame.data)
            yield pages
        yield StateEnd(size)


class ByteSource(OneStream):
    """Reads a stream from a file or a pipe."""

    def __init__(self, decoder: StreamDecoder, head: StreamHead, file: BufferedReader, moved: Moved) -> None:
        super().__init__(head, decoder.identity)
        self._decoder, self._file, self.moved = decoder, file, moved

    @classmethod
    async def open(cls, descriptor: int) -> ByteSource:
        """Reads the head of a stream. Raises DamagedStream, OSError."""
        return await cls._begin(os.fdopen(descriptor, "rb", closefd=False))

    @classmethod
    async def _begin(cls, file: BufferedReader) -> ByteSource:
        decoder, moved = StreamDecoder(), Moved()
        found = await asyncio.to_thread(_take, decoder, file, moved, 0)
        if not isinstance(found, StreamHead):
            raise DamagedStream("the stream does not begin with a header")
        return cls(decoder, found, file, moved)

    async def following(self) -> ByteSource | None:
        """Returns the next stream of the file or pipe; None at its end. Raises DamagedStream, OSError."""
        while await asyncio.to_thread(self._file.peek, 1):
            if self._decoder.ended:
                return await self._begin(self._file)
            await asyncio.to_thread(_take, self._decoder, self._file, self.moved, 0)  # the cluster had this one
        return None

    async def items(self, first: int) -> AsyncGenerator[Pages | StateEnd, None]:
        while True:
            found = await asyncio.to_thread(_take, self._decoder, self._file, self.moved, first)
            if isinstance(found, EndFrame):
                yield StateEnd(self.head.size)
                return
            if isinstance(found, PageFrame):
                yield Pages(found, self.head.size)


def _take(decoder: StreamDecoder, file: BinaryIO, moved: Moved, first: int) -> StreamHead | PageFrame | EndFrame:
    """Returns the next frame. In a file, skips frames before `first`. Blocks."""
    while True:
        raw = file.read(FRAME.size)
        if not raw:
            raise CutStream("the stream is truncated: its end marker is missing")
        frame = decode_frame_head(raw)
        moved.nbytes += len(raw)
        if frame.kind == PAGES_FRAME and frame.number < first and file.seekable():
            file.seek(frame.packed_bytes, os.SEEK_CUR)
            continue
        body = file.read(frame.packed_bytes)
        moved.nbytes += len(body)
        return decoder.take(frame, body)
