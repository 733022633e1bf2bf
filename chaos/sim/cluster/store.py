"""Implements the interface of `node.checkpoint.store.CheckpointStore` on a simulated disk.

There are two image files and two meta records, which transactions use alternately. As in LMDB, a transaction first
writes and syncs its data without touching the previous data. It then writes its meta record, which fits in one sector,
so a crash leaves either the old or the new checkpoint. Both stores pass tests/contract/test_checkpoint_store.py.
"""

from collections.abc import Callable, Iterable, Iterator
from struct import Struct
from typing import Final
from zlib import crc32

import msgspec

from lastgood_server.node.checkpoint.store import ChangeSource, CheckpointDiskFull
from lastgood_server.wal.checks import Corrupt, FailStop
from lastgood_server.wal.disk import Disk, File, is_disk_full

META: Final = Struct(">QQII")  # transaction number, image size, image CRC, CRC of the preceding fields
META_OFFSETS: Final = (0, 512)
PAGE_BYTES: Final = 4096
CRC_BYTES: Final = 4
NOMINAL_MAP_BYTES: Final = 1 << 30  # stands in for the size of the memory map of LMDB

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(dict[str, list[tuple[bytes, bytes]]]).decode


def _no_fault(step: str) -> None:
    """The default fault hook, which injects nothing."""


class SimCheckpointStore:
    """Holds a checkpoint's tables in memory, and rewrites all of them at each commit. It is not thread-safe."""

    def __init__(
        self,
        disk: Disk,
        directory: str,
        tables: Iterable[str],
        *,
        fault: Callable[[str], None] = _no_fault,
        in_place: bool = False,
    ) -> None:
        """Opens or creates the files in `directory`. Raises Corrupt or OSError.

        `fault` is called at each step of a write. `in_place` plants a bug that overwrites the current image.
        """
        self.path = f"{directory}/data.mdb"
        self._fault_hook = fault
        self._in_place = in_place
        disk.makedirs(directory)
        is_new = not disk.exists(self.path)
        self._meta_file: File = disk.open(self.path, create=True)
        self._image_files = [disk.open(f"{directory}/image-{number}", create=True) for number in (0, 1)]
        if is_new:
            disk.fsync_dir(directory)
        self._transaction = 0
        self._tables: dict[str, dict[bytes, bytes]] = {name: {} for name in tables}
        self._load()
        for file in (*self._image_files, self._meta_file):  # the data may be only in the cache, as in the real store
            file.fdatasync()

    def _load(self) -> None:
        """Loads the image of the newest transaction that has an intact meta record."""
        intact_records: list[tuple[int, int, int]] = []
        has_meta_record = False
        for offset in META_OFFSETS:
            raw = self._meta_file.pread(META.size, offset)
            if len(raw) == META.size and any(raw):
                has_meta_record = True
                transaction, image_bytes, image_crc, record_crc = META.unpack(raw)
                if crc32(raw[:-CRC_BYTES]) == record_crc:
                    intact_records.append((transaction, image_bytes, image_crc))
        if not intact_records:
            if has_meta_record:
                raise Corrupt(self.path, 0, "a checkpoint's head", "damaged")
            return
        transaction, image_bytes, image_crc = max(intact_records)
        image = self._image_files[transaction % 2].pread(image_bytes, 0)
        if crc32(image) != image_crc:
            raise Corrupt(self.path, 0, f"the image of transaction {transaction}", "damaged bytes")
        self._transaction = transaction
        for name, rows in _decode(image).items():
            self._tables[name] = dict(rows)

    @property
    def map_bytes(self) -> int:
        return NOMINAL_MAP_BYTES

    @property
    def used_bytes(self) -> int:
        return sum(file.size() for file in self._image_files) + PAGE_BYTES

    def write(self, writer: ChangeSource) -> None:
        """Commits the (table, rows) pairs from `writer` atomically and durably.

        Raises CheckpointDiskFull or FailStop.
        """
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
            self._fault_hook(f"written {table}")
        self._fault_hook("before commit")
        try:
            self._commit(tables)
        except OSError as error:
            if is_disk_full(error):
                raise CheckpointDiskFull(str(error)) from error
            raise FailStop("the checkpoint cannot be committed", path=self.path, error=str(error)) from error
        self._tables = tables
        self._fault_hook("committed")

    def _commit(self, tables: dict[str, dict[bytes, bytes]]) -> None:
        image = _encode({name: sorted(rows.items()) for name, rows in tables.items()})
        transaction = self._transaction + 1
        image_file = self._image_files[self._transaction % 2 if self._in_place else transaction % 2]
        image_file.fallocate(len(image))
        image_file.pwrite(image, 0)
        image_file.fdatasync()
        meta_fields = META.pack(transaction, len(image), crc32(image), 0)[:-CRC_BYTES]
        previous_record = self._meta_file.pread(META.size, META_OFFSETS[transaction % 2]).ljust(META.size, b"\0")
        self._meta_file.pwrite(
            meta_fields + crc32(meta_fields).to_bytes(CRC_BYTES, "big"), META_OFFSETS[transaction % 2]
        )
        try:
            self._meta_file.fdatasync()
        except OSError:
            # The cache still has the new record, marked clean. LMDB restores the old one (mdb_env_write_meta), so that
            # no reader trusts a checkpoint that the next power cut would remove.
            self._meta_file.pwrite(previous_record, META_OFFSETS[transaction % 2])
            raise
        self._transaction = transaction

    def get(self, table: str, key: bytes) -> bytes | None:
        return self._tables[table].get(key)

    def rows(self, table: str) -> Iterator[tuple[bytes, bytes]]:
        """Yields all rows of a table in key order."""
        yield from sorted(self._tables[table].items())

    def rows_after(self, table: str, key: bytes | None, bytes_max: int) -> list[tuple[bytes, bytes]]:
        """Returns the rows after `key`, or from the start if it is None, until their size reaches `bytes_max`."""
        batch: list[tuple[bytes, bytes]] = []
        batch_bytes = 0
        for row_key, value in self.rows(table):
            if (key is None or row_key > key) and batch_bytes < bytes_max:
                batch.append((row_key, value))
                batch_bytes += len(row_key) + len(value)
        return batch

    def rewrite_file(self, writer: ChangeSource) -> None:
        """Replaces the entire content with the rows from `writer`. Raises CheckpointDiskFull or FailStop."""
        self.write(lambda: [*((name, None) for name in self._tables), *writer()])

    def close(self) -> None:
        for file in (self._meta_file, *self._image_files):
            file.close()
