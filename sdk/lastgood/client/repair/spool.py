"""Temporary storage for the states that a repair needs between checking and saving a space."""

import os
from tempfile import TemporaryFile
from typing import IO, Final

try:
    from compression.zstd import compress, decompress  # several times faster than zlib
except ImportError:  # an optional part of the standard library
    from zlib import compress, decompress  # type: ignore[assignment]

FASTEST_LEVEL: Final = 1
type SpoolLocation = tuple[int, int]  # offset and length


class Spool:
    """A temporary file of compressed pieces. Consecutive states are nearly equal, so they need little disk space."""

    def __init__(self, file: IO[bytes] | None = None) -> None:
        self._file = file or TemporaryFile(prefix="lastgood-repair-")  # noqa: SIM115

    def put(self, piece: bytes | memoryview) -> SpoolLocation:
        offset = self._file.seek(0, os.SEEK_END)
        length = self._file.write(compress(piece, FASTEST_LEVEL))
        return offset, length

    def get(self, location: SpoolLocation) -> bytes:
        offset, length = location
        self._file.seek(offset)
        return decompress(self._file.read(length))

    def close(self) -> None:
        self._file.close()
