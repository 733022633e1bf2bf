"""Reads streams (serialized snapshots or deltas) from files, pipes and clusters.

`tools/backups/parts.py` reads them from object storage.
"""

import asyncio
import os
from collections.abc import AsyncGenerator
from io import BufferedReader
from typing import BinaryIO, NamedTuple, Protocol

from lastgood_server.node.writes.catalogue import SPACE_BYTES_DEFAULT, SPACE_BYTES_MAX
from lastgood_server.tools.streams.format import (
    FRAME,
    PAGES_FRAME,
    DamagedStream,
    EndFrame,
    PageFrame,
    StreamDecoder,
    StreamHeader,
    TruncatedStream,
    decode_stream_frame_header,
)
from lastgood_server.tools.streams.outgoing import ByteCounter, OutgoingStream, read_frames


class Pages(NamedTuple):
    """A frame of pages. `size` is the size in bytes of the entire state to which the pages belong."""

    frame: PageFrame
    size: int


class StateEnd(NamedTuple):
    """Marks the end of a complete state, whose size is `size`."""

    size: int


def fallback_max_pages(size: int, page_size: int) -> int:
    """Returns a `max_pages` for a space whose limit is unknown: the default, or the maximum if `size` exceeds that."""
    return (SPACE_BYTES_DEFAULT if size <= SPACE_BYTES_DEFAULT else SPACE_BYTES_MAX) // page_size


class StreamSource(Protocol):
    """A readable stream, or a chain of streams that is read as one. `header` describes the final state."""

    @property
    def header(self) -> StreamHeader: ...
    @property
    def identity(self) -> bytes: ...  # a digest that identifies the stream, so that a transfer can be resumed
    @property
    def total_frames(self) -> int: ...
    @property
    def total_bytes(self) -> int: ...
    @property
    def max_pages(self) -> int: ...
    @property
    def byte_counter(self) -> ByteCounter: ...
    def items(self, first_frame: int) -> AsyncGenerator[Pages | StateEnd]:
        """Yields the page frames and the verified end of each state. Raises DamagedStream.

        The caller does not need the frames before `first_frame`, so a source may skip them.
        """
        ...


class SingleStreamSource:
    """The base class for sources that read a single stream."""

    def __init__(self, header: StreamHeader, identity: bytes) -> None:
        self.header = header
        self.identity = identity
        self.total_frames = header.frames
        self.total_bytes = header.total_bytes
        self.max_pages = fallback_max_pages(header.size, header.page_size)
        self.byte_counter = ByteCounter()


class ClusterSource(SingleStreamSource):
    """Reads a stream directly from a cluster, without encoding or compressing it."""

    def __init__(self, outgoing: OutgoingStream) -> None:
        super().__init__(outgoing.header, outgoing.identity)
        self._outgoing = outgoing

    async def items(self, first_frame: int) -> AsyncGenerator[Pages | StateEnd]:
        size = self.header.size
        async for pages in read_frames(self._outgoing, lambda frame: Pages(frame, size), first_frame=first_frame):
            self.byte_counter.nbytes += len(pages.frame.data)
            self._outgoing.byte_counter.nbytes += len(pages.frame.data)
            yield pages
        yield StateEnd(size)


class ByteSource(SingleStreamSource):
    """Reads a stream from a file or a pipe."""

    def __init__(
        self, decoder: StreamDecoder, header: StreamHeader, file: BufferedReader, byte_counter: ByteCounter
    ) -> None:
        super().__init__(header, decoder.identity)
        self._decoder = decoder
        self._file = file
        self.byte_counter = byte_counter

    @classmethod
    async def open(cls, descriptor: int) -> ByteSource:
        """Reads the header of a stream. Raises DamagedStream, OSError."""
        return await cls._open_stream(os.fdopen(descriptor, "rb", closefd=False))

    @classmethod
    async def _open_stream(cls, file: BufferedReader) -> ByteSource:
        decoder = StreamDecoder()
        byte_counter = ByteCounter()
        header = await asyncio.to_thread(_read_frame, decoder, file, byte_counter, 0)
        if not isinstance(header, StreamHeader):
            raise DamagedStream("the stream does not begin with a header")
        return cls(decoder, header, file, byte_counter)

    async def next_stream(self) -> ByteSource | None:
        """Returns the next stream in the file or pipe, or None at its end. Raises DamagedStream or OSError."""
        while await asyncio.to_thread(self._file.peek, 1):
            if self._decoder.ended:
                return await self._open_stream(self._file)
            # Skips the rest of the current stream, which was not read because the cluster already had its state.
            await asyncio.to_thread(_read_frame, self._decoder, self._file, self.byte_counter, 0)
        return None

    async def items(self, first_frame: int) -> AsyncGenerator[Pages | StateEnd]:
        while True:
            frame = await asyncio.to_thread(_read_frame, self._decoder, self._file, self.byte_counter, first_frame)
            if isinstance(frame, EndFrame):
                yield StateEnd(self.header.size)
                return
            if isinstance(frame, PageFrame):
                yield Pages(frame, self.header.size)


def _read_frame(
    decoder: StreamDecoder, file: BinaryIO, byte_counter: ByteCounter, first_frame: int
) -> StreamHeader | PageFrame | EndFrame:
    """Reads the next frame with blocking I/O. If the file is seekable, page frames before `first_frame` are skipped."""
    while True:
        raw_header = file.read(FRAME.size)
        if not raw_header:
            raise TruncatedStream("the stream is truncated: its end marker is missing")
        frame = decode_stream_frame_header(raw_header)
        byte_counter.nbytes += len(raw_header)
        if frame.kind == PAGES_FRAME and frame.number < first_frame and file.seekable():
            file.seek(frame.body_bytes, os.SEEK_CUR)
            continue
        body = file.read(frame.body_bytes)
        byte_counter.nbytes += len(body)
        return decoder.take(frame, body)  # verifies and decodes the frame
