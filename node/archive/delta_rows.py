"""Compresses deltas into the rows of the samples file, and reads them back (store.py).

The differences of one delta can take 80 MiB, so this module never holds them twice. It compresses and decompresses
large rows as streams, and reads large differences only on request, because most lookups need only the headers.
"""

import sqlite3
from array import array
from collections.abc import Iterable, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import Any, Final

import zstandard

from lastgood_server.node.archive.deltas import (
    DELTA_HEADER,
    PADDING,
    Delta,
    Differences,
    StoredDifferences,
    decode,
    encoded_parts,
)
from lastgood_server.node.pages.digest import Buffer

SMALL_BYTES_MAX: Final = 256 << 10  # rows and differences up to this size may be copied freely
CHUNK_BYTES: Final = 1 << 20  # large, because the archive's thread waits for the GIL after each chunk
FRAME_HEADER_BYTES_MAX: Final = 18
# The arguments of `RowCodec.read`, as SQL. SQLite would return a large body through a second copy.
ID_AND_BODY_SQL: Final = f"rowid, CASE WHEN length(body) <= {SMALL_BYTES_MAX} THEN CAST(body AS BLOB) END"
ROW_SQL: Final = f"{ID_AND_BODY_SQL}, checksums"


@dataclass
class DeltaRow:
    """Consecutive deltas, newest first, with the columns `body` and `checksums` in which they are stored."""

    newer_lvc: int
    older_lvc: int
    until_ms: int
    body: Buffer
    checksums: bytes

    def take_body(self) -> Buffer:
        """Returns the body and drops this reference to it, so that it is freed as soon as the caller has used it."""
        body = self.body
        self.body = b""
        return body


class RowCodec:
    """Encodes and decodes rows. Its methods raise ZstdError or struct.error if a row is corrupt."""

    def __init__(self, connection: sqlite3.Connection) -> None:
        self._sql = connection
        self._compressor = zstandard.ZstdCompressor(level=1, write_checksum=True)
        self._decompressor = zstandard.ZstdDecompressor()

    def compress(self, parts: Sequence[Buffer]) -> Buffer:
        """Returns the body of a row whose content is the concatenation of `parts`."""
        nbytes = sum(map(len, parts))
        if nbytes <= CHUNK_BYTES:
            return self._compressor.compress(b"".join(parts))
        stream = self._compressor.compressobj(size=nbytes)
        body = bytearray()
        for part in parts:
            for start in range(0, len(part), CHUNK_BYTES):
                body += stream.compress(memoryview(part)[start : start + CHUNK_BYTES])
        body += stream.flush()
        return body

    def encode(self, *deltas: Delta) -> DeltaRow:
        """Returns the row of consecutive deltas, given newest first. Their differences must be in memory."""
        body = self.compress([part for delta in deltas for part in encoded_parts(delta)])
        checksums = pack_checksums(delta.checksum for delta in deltas)
        newest = deltas[0]
        return DeltaRow(newest.newer_lvc, deltas[-1].lvc, newest.until_ms, body, checksums)

    def read(
        self,
        row_id: int,
        body: Buffer | None,
        checksums: bytes | None = None,
        *,
        table: str = "step",
        in_full: bool = False,
    ) -> list[Delta]:
        """Verifies a row and returns its deltas, newest first. If `body` is None, it is read from the table.

        Large differences are returned as `StoredDifferences`, unless `in_full` is set.
        """
        checksum_values = iter(array("Q", checksums or b""))
        if body is not None and zstandard.frame_content_size(body) <= SMALL_BYTES_MAX:
            return decode(self._decompressor.decompress(body), checksum_values)
        source: AbstractContextManager[Any] = (
            self._sql.blobopen(table, "body", row_id, readonly=True) if body is None else nullcontext(body)
        )
        with source as compressed, self._decompressor.stream_reader(compressed, CHUNK_BYTES, closefd=False) as stream:
            frame_header = compressed[:FRAME_HEADER_BYTES_MAX]
            content = _Content(stream, zstandard.frame_content_size(frame_header))
            deltas = []
            while content.remaining_bytes:
                deltas.append(_read_delta(content, row_id, next(checksum_values, 0), in_full=in_full))
            stream.read(1)  # reaches the end of the frame, where its checksum is verified
            return deltas


class _Content:
    """The decompressed content of a row. Its length is checked first, because a corrupt header may claim any size."""

    def __init__(self, stream: zstandard.ZstdDecompressionReader, nbytes: int) -> None:
        self._stream = stream
        self.remaining_bytes = nbytes

    def read(self, nbytes: int) -> bytes:
        if nbytes > self.remaining_bytes or len(part := self._stream.read(nbytes)) < nbytes:
            raise zstandard.ZstdError("the row ends within a delta")
        self.remaining_bytes -= nbytes
        return part

    def skip(self, nbytes: int) -> bytes:
        """Returns nothing in place of the bytes that `read` would return."""
        for start in range(0, nbytes, CHUNK_BYTES):
            self.read(min(CHUNK_BYTES, nbytes - start))
        return b""


def _read_delta(content: _Content, row_id: int, checksum: int, *, in_full: bool) -> Delta:
    *metadata, page_count, word_count = DELTA_HEADER.unpack(content.read(DELTA_HEADER.size))
    is_loaded = in_full or 8 * word_count <= SMALL_BYTES_MAX
    read_or_skip = content.read if is_loaded else content.skip
    columns = Differences(
        words=read_or_skip(8 * word_count),
        pages=content.read(8 * page_count),
        crcs=read_or_skip(4 * page_count),
        counts=read_or_skip(4 * page_count),
        positions=read_or_skip(2 * word_count),
    )
    content.skip(len(PADDING[word_count & 3]))
    return Delta._make((*metadata, columns if is_loaded else StoredDifferences(row_id, columns.pages), checksum))


def pack_checksums(checksums: Iterable[int]) -> bytes:
    return array("Q", checksums).tobytes()
