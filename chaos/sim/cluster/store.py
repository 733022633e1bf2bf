"""Fake of `node.checkpoint.store.CheckpointStore` on a simulated disk.

Like LMDB, a transaction writes its data beside the previous data and syncs it. Then one small page within one sector
says which of the two is current, so a crash leaves the old checkpoint or the new one. Both stores pass
tests/contract/test_checkpoint_store.py. `in_place` is a planted bug that overwrites the current image.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from struct import Struct
from typing import Final
from zlib import crc32

import msgspec

from lastgood_server.node.checkpoint.store import NoRoom, Writer
from lastgood_server.wal.checks import Corrupt, FailStop
from lastgood_server.wal.disk import Disk, File, is_disk_full

META: Final = Struct(">QQII")  # transaction, bytes of its image, crc of the image, crc of the fields before
META_AT: Final = (0, 512)
PAGE_BYTES: Final = 4096

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(dict[str, list[tuple[bytes, bytes]]]).decode


def _no_fault(step: str) -> None:
    """Nothing fails."""


class SimCheckpointStore:
    """See the module. One thread at a time; `write` is the only thing that changes it."""

    def __init__(
        self,
        disk: Disk,
        folder: str,
        tables: Iterable[str],
        *,
        fault: Callable[[str], None] = _no_fault,
        in_place: bool = False,
    ) -> None:
        """Opens or makes the files in `folder`. Raises Corrupt, or OSError."""
        self.path = f"{folder}/data.mdb"
        self._fault = fault
        self._in_place = in_place
        disk.makedirs(folder)
        fresh = not disk.exists(self.path)
        self._meta: File = disk.open(self.path, create=True)
        self._images = [disk.open(f"{folder}/image-{number}", create=True) for number in (0, 1)]
        if fresh:
            disk.fsync_dir(folder)
        self._transaction = 0
        self._tables: dict[str, dict[bytes, bytes]] = {name: {} for name in tables}
        self._load()
        for file in (*self._images, self._meta):  # the data may be only in the cache, as in the real store
            file.fdatasync()

    def _load(self) -> None:
        found: list[tuple[int, int, int]] = []
        written = False
        for offset in META_AT:
            raw = self._meta.pread(META.size, offset)
            if len(raw) == META.size and any(raw):
                written = True
                transaction, nbytes, crc, own_crc = META.unpack(raw)
                if crc32(raw[:-4]) == own_crc:
                    found.append((transaction, nbytes, crc))
        if not found:
            if written:
                raise Corrupt(self.path, 0, "a checkpoint's head", "damaged")
            return
        transaction, nbytes, crc = max(found)
        image = self._images[transaction % 2].pread(nbytes, 0)
        if crc32(image) != crc:
            raise Corrupt(self.path, 0, f"the image of transaction {transaction}", "damaged bytes")
        self._transaction = transaction
        for name, rows in _decode(image).items():
            self._tables[name] = dict(rows)

    @property
    def map_bytes(self) -> int:
        return 1 << 30

    @property
    def used_bytes(self) -> int:
        return sum(file.size() for file in self._images) + PAGE_BYTES

    def write(self, writer: Writer) -> None:
        """Commits all that `writer` yields as (table, rows), durably, or nothing. Raises NoRoom or FailStop."""
        tables = {name: dict(rows) for name, rows in self._tables.items()}
        for table, rows in writer():
            if rows is None:
                tables[table].clear()
            else:
                for key, value in rows:
                    if value is None:
                        tables[table].pop(key, None)
                    else:
                        tables[table][key] = bytes(value)
            self._fault(f"written {table}")
        self._fault("before commit")
        try:
            self._commit(tables)
        except OSError as error:
            if is_disk_full(error):
                raise NoRoom(str(error)) from error
            raise FailStop("the checkpoint cannot be committed", path=self.path, error=str(error)) from error
        self._tables = tables
        self._fault("committed")

    def _commit(self, tables: dict[str, dict[bytes, bytes]]) -> None:
        image = _encode({name: sorted(rows.items()) for name, rows in tables.items()})
        transaction = self._transaction + 1
        target = self._images[self._transaction % 2 if self._in_place else transaction % 2]
        target.fallocate(len(image))
        target.pwrite(image, 0)
        target.fdatasync()
        head = META.pack(transaction, len(image), crc32(image), 0)[:-4]
        before = self._meta.pread(META.size, META_AT[transaction % 2]).ljust(META.size, b"\0")
        self._meta.pwrite(head + crc32(head).to_bytes(4, "big"), META_AT[transaction % 2])
        try:
            self._meta.fdatasync()
        except OSError:
            # The cache still has the new head, marked clean. LMDB restores the old head (mdb_env_write_meta), so that
            # no reader trusts a checkpoint that the next power cut would remove.
            self._meta.pwrite(before, META_AT[transaction % 2])
            raise
        self._transaction = transaction

    def get(self, table: str, key: bytes) -> bytes | None:
        return self._tables[table].get(key)

    def rows(self, table: str) -> Iterator[tuple[bytes, bytes]]:
        """All rows of a table in the order of their keys."""
        yield from sorted(self._tables[table].items())

    def rows_after(self, table: str, key: bytes | None, bytes_max: int) -> list[tuple[bytes, bytes]]:
        """Rows with keys above `key` (None: from the first), about `bytes_max` of them, at least one."""
        found: list[tuple[bytes, bytes]] = []
        nbytes = 0
        for row in self.rows(table):
            if (key is None or row[0] > key) and nbytes < bytes_max:
                found.append(row)
                nbytes += len(row[0]) + len(row[1])
        return found

    def write_anew(self, writer: Writer) -> None:
        """All that `writer` yields becomes the whole content. Raises NoRoom or FailStop."""
        self.write(lambda: [*((name, None) for name in self._tables), *writer()])

    def close(self) -> None:
        for file in (self._meta, *self._images):
            file.close()
