"""Read-only database file for SQLite, whose bytes are fetched in blocks. It has one version, so it needs no locks."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

import apsw

Fetch = Callable[[int, int], bytes]
"""Returns bytes of a database by offset and length. Raises an `apsw.Error`."""

BLOCK_BYTES: Final = 64 << 10
AHEAD_BLOCKS_MAX: Final = 16  # fetched at once during sequential reads
KEPT_BLOCKS: Final = 64  # SQLite caches pages itself; these are for pages that it reads next
FORMATS: Final = slice(18, 20)  # in the header: 2 and 2 mean that the database uses a write-ahead log
NO_LOG: Final = b"\x01\x01"


class PagesFile:
    """Implements `apsw.VFSFile`. Hides from SQLite that the database may have used a write-ahead log: the pages are
    complete."""

    xDeviceCharacteristics = staticmethod(partial(int, apsw.SQLITE_IOCAP_IMMUTABLE))  # noqa: N815
    """Not a Python function: SQLite ignores errors of this call, so Ctrl-C would be lost."""

    def __init__(self, fetch: Fetch, size: int) -> None:
        self._fetch = fetch
        self._size = size
        self._blocks: dict[int, bytes] = {}
        self._ahead = 1
        self._next = 0  # the block after the last one fetched
        self._touched: deque[int] = deque(maxlen=KEPT_BLOCKS)  # blocks of which a single page was fetched

    def xRead(self, amount: int, offset: int) -> bytes:  # noqa: N802
        number, start = divmod(offset, BLOCK_BYTES)
        if self._is_stray(number) and offset + amount <= self._size:
            self._touched.append(number)
            return self._fetch_all(offset, amount)
        data = self._block(number)[start : start + amount]
        while len(data) < amount and (number + 1) * BLOCK_BYTES < self._size:
            number += 1
            data += self._block(number)[: amount - len(data)]
        return data

    def _is_stray(self, number: int) -> bool:
        """Tells whether to fetch only the page of this block that is asked for, which takes half the time: in a large
        database a lookup by key seldom needs its neighbours."""
        if number in self._blocks or self._size <= KEPT_BLOCKS * BLOCK_BYTES:
            return False
        return number not in (0, self._next) and number not in self._touched

    def _fetch_all(self, offset: int, length: int) -> bytes:
        data = self._fetch(offset, length)
        if len(data) != length:
            raise apsw.IOError(f"received {len(data)} of {length} bytes at offset {offset}")
        return data

    def _block(self, number: int) -> bytes:
        found = self._blocks.get(number)
        if found is not None:
            return found
        offset = number * BLOCK_BYTES
        if offset >= self._size:
            return b""
        self._ahead = min(2 * self._ahead, AHEAD_BLOCKS_MAX) if number == self._next else 1
        wanted = min(self._ahead * BLOCK_BYTES, self._size - offset)
        data = self._fetch_all(offset, wanted)
        if number == 0 and len(data) > FORMATS.stop:
            data = data[: FORMATS.start] + NO_LOG + data[FORMATS.stop :]
        self._next = number + self._ahead
        for at in range(0, wanted, BLOCK_BYTES):
            self._blocks[number + at // BLOCK_BYTES] = data[at : at + BLOCK_BYTES]
        while len(self._blocks) > KEPT_BLOCKS:
            del self._blocks[next(iter(self._blocks))]
        return self._blocks[number]

    def _patch(self, writes: Sequence[tuple[int, bytes]], size: int) -> None:
        """Brings the blocks that were fetched up to date with a commit."""
        if size != self._size:
            end = min(size, self._size) // BLOCK_BYTES
            self._blocks = {number: block for number, block in self._blocks.items() if number < end}
            self._size = size
        for offset, data in writes:
            for number in range(offset // BLOCK_BYTES, (offset + len(data) - 1) // BLOCK_BYTES + 1):
                block = self._blocks.get(number)
                at = number * BLOCK_BYTES
                if block is not None and offset < at + len(block):
                    first, stop = max(offset, at), min(offset + len(data), at + len(block))
                    self._blocks[number] = (
                        block[: first - at] + data[first - offset : stop - offset] + block[stop - at :]
                    )

    def went_back(self) -> bool:
        return False

    def xFileSize(self) -> int:  # noqa: N802
        return self._size

    def xWrite(self, data: bytes, offset: int) -> None:  # noqa: N802
        raise apsw.ReadOnlyError("this version of the database is no longer available")

    def xTruncate(self, size: int) -> None: ...  # noqa: N802
    def xSync(self, flags: int) -> None: ...  # noqa: N802
    def xClose(self) -> None: ...  # noqa: N802
    def xLock(self, level: int) -> None: ...  # noqa: N802
    def xUnlock(self, level: int) -> None: ...  # noqa: N802

    def xCheckReservedLock(self) -> bool:  # noqa: N802
        return False

    def xFileControl(self, op: int, pointer: int) -> bool:  # noqa: N802
        return False

    def xSectorSize(self) -> int:  # noqa: N802
        return 4096
