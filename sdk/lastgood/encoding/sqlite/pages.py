"""A read-only database file for SQLite that fetches its content in blocks. It never changes, so it needs no locks."""

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

import apsw

Fetch = Callable[[int, int], bytes]
"""Returns bytes of a database by offset and length. Raises an `apsw.Error`."""

BLOCK_BYTES: Final = 64 << 10
READ_AHEAD_BLOCKS_MAX: Final = 16  # per request, during sequential reads
CACHED_BLOCKS_MAX: Final = 64  # SQLite has its own page cache, so this only needs to hold the pages that it reads next
FORMAT_VERSIONS: Final = slice(18, 20)  # the file format versions in the header, which are both 2 in WAL mode
NON_WAL_VERSIONS: Final = b"\x01\x01"  # their values without a write-ahead log


class PagesFile:
    """Serves one version of a database to SQLite, with the interface of `apsw.VFSFile`.

    The pages are complete, so the WAL flag in the header is cleared to stop SQLite from looking for a write-ahead log.
    """

    xDeviceCharacteristics = staticmethod(partial(int, apsw.SQLITE_IOCAP_IMMUTABLE))  # noqa: N815
    """This must not be a Python function: SQLite ignores errors from this call, so a Ctrl-C inside it would be lost."""

    def __init__(self, fetch: Fetch, size: int) -> None:
        self._fetch = fetch
        self._size = size
        self._blocks: dict[int, bytes] = {}
        self._read_ahead_blocks = 1
        self._next_block = 0  # the block after the last one fetched
        self._partly_read_blocks: deque[int] = deque(maxlen=CACHED_BLOCKS_MAX)  # only one page of each was fetched

    def xRead(self, amount: int, offset: int) -> bytes:  # noqa: N802
        block_number, start = divmod(offset, BLOCK_BYTES)
        if self._is_random_access(block_number) and offset + amount <= self._size:
            self._partly_read_blocks.append(block_number)
            return self._fetch_exactly(offset, amount)
        data = self._load_block(block_number)[start : start + amount]
        while len(data) < amount and (block_number + 1) * BLOCK_BYTES < self._size:
            block_number += 1
            data += self._load_block(block_number)[: amount - len(data)]
        return data

    def _is_random_access(self, block_number: int) -> bool:
        """Returns whether to fetch only the requested page instead of its entire block, which takes half the time.

        In a large database, a lookup by key seldom needs the neighbouring pages.
        """
        if block_number in self._blocks or self._size <= CACHED_BLOCKS_MAX * BLOCK_BYTES:
            return False
        return block_number not in (0, self._next_block) and block_number not in self._partly_read_blocks

    def _fetch_exactly(self, offset: int, length: int) -> bytes:
        data = self._fetch(offset, length)
        if len(data) != length:
            raise apsw.IOError(f"received {len(data)} of {length} bytes at offset {offset}")
        return data

    def _load_block(self, block_number: int) -> bytes:
        cached_block = self._blocks.get(block_number)
        if cached_block is not None:
            return cached_block
        offset = block_number * BLOCK_BYTES
        if offset >= self._size:
            return b""
        is_sequential = block_number == self._next_block
        self._read_ahead_blocks = min(2 * self._read_ahead_blocks, READ_AHEAD_BLOCKS_MAX) if is_sequential else 1
        length = min(self._read_ahead_blocks * BLOCK_BYTES, self._size - offset)
        data = self._fetch_exactly(offset, length)
        if block_number == 0 and len(data) > FORMAT_VERSIONS.stop:
            data = data[: FORMAT_VERSIONS.start] + NON_WAL_VERSIONS + data[FORMAT_VERSIONS.stop :]
        self._next_block = block_number + self._read_ahead_blocks
        for start in range(0, length, BLOCK_BYTES):
            self._blocks[block_number + start // BLOCK_BYTES] = data[start : start + BLOCK_BYTES]
        while len(self._blocks) > CACHED_BLOCKS_MAX:
            del self._blocks[next(iter(self._blocks))]
        return self._blocks[block_number]

    def _patch_blocks(self, writes: Sequence[tuple[int, bytes]], size: int) -> None:
        """Applies the writes of a commit to the cached blocks."""
        if size != self._size:
            valid_blocks = min(size, self._size) // BLOCK_BYTES
            self._blocks = {
                block_number: block for block_number, block in self._blocks.items() if block_number < valid_blocks
            }
            self._size = size
        for offset, data in writes:
            for block_number in range(offset // BLOCK_BYTES, (offset + len(data) - 1) // BLOCK_BYTES + 1):
                block = self._blocks.get(block_number)
                block_offset = block_number * BLOCK_BYTES
                if block is not None and offset < block_offset + len(block):
                    start = max(offset, block_offset)
                    stop = min(offset + len(data), block_offset + len(block))
                    self._blocks[block_number] = (
                        block[: start - block_offset]
                        + data[start - offset : stop - offset]
                        + block[stop - block_offset :]
                    )

    def consume_rollback_flag(self) -> bool:
        """Returns whether the space was rolled back since the last call. This never affects a fixed version."""
        return False

    def xFileSize(self) -> int:  # noqa: N802
        return self._size

    def xWrite(self, data: bytes, offset: int) -> None:  # noqa: N802
        raise apsw.ReadOnlyError("this version of the database is no longer available")

    def xTruncate(self, size: int) -> None: ...  # noqa: N802
    def xSync(self, flags: int) -> None: ...  # noqa: N802
    def xClose(self) -> None: ...  # noqa: N802
    def xLock(self, lock_level: int) -> None: ...  # noqa: N802
    def xUnlock(self, lock_level: int) -> None: ...  # noqa: N802

    def xCheckReservedLock(self) -> bool:  # noqa: N802
        return False

    def xFileControl(self, op: int, pointer: int) -> bool:  # noqa: N802
        return False

    def xSectorSize(self) -> int:  # noqa: N802
        return 4096
