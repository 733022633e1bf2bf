"""Temporary storage for the states that a repair needs between checking and saving a space."""

import os
import zlib
from tempfile import TemporaryFile
from typing import IO, Final, Protocol

FASTEST_LEVEL: Final = 1
type SpoolLocation = tuple[int, int]  # offset and length


class Compressor(Protocol):
    """A module that compresses, such as `zlib`."""

    def compress(self, piece: bytes | memoryview, level: int, /) -> bytes: ...
    def decompress(self, piece: bytes, /) -> bytes: ...


class Spool:
    """A temporary file of compressed pieces. Consecutive states are nearly equal, so they need little disk space."""

    def __init__(self, codec: Compressor = zlib, file: IO[bytes] | None = None) -> None:
        self._codec = codec
        self._file = file or TemporaryFile(prefix="lastgood-repair-")  # noqa: SIM115

    def put(self, piece: bytes | memoryview) -> SpoolLocation:
        offset = self._file.seek(0, os.SEEK_END)
        length = self._file.write(self._codec.compress(piece, FASTEST_LEVEL))
        return offset, length

    def get(self, location: SpoolLocation) -> bytes:
        offset, length = location
        self._file.seek(offset)
        return self._codec.decompress(self._file.read(length))

    def close(self) -> None:
        self._file.close()
