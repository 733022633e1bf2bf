"""Stores the digests of all pages of a backup's snapshot (docs/internals/format.md, "Digests of a backup").

The next backup uses them to find the changed pages, even if this backup's snapshot has been deleted. `backup verify`
checks the stored pages against them. Each object is a table with one row for each leaf of 256 pages.
"""

import asyncio
from collections.abc import AsyncIterator
from struct import Struct
from typing import Final

from blake3 import blake3

from lastgood_server.node.pages.digest import DIGEST_BYTES
from lastgood_server.node.reads.pinned import DIGEST_ROW
from lastgood_server.tools.backups.documents import Backup, table_name
from lastgood_server.tools.backups.objects import ObjectStorage
from lastgood_server.tools.backups.repository import Repository
from lastgood_server.tools.streams.format import DamagedStream, NewerStream
from lastgood_server.tools.streams.outgoing import StreamBase
from lastgood_server.tools.streams.page_selection import DigestRows, decode_rows
from lastgood_server.wal.checks import invariant

MAGIC: Final = b"LGDR"
TABLE_VERSION: Final = 1
TABLE_HEADER: Final = Struct(">4sHHI16s")  # magic, version, reserved (0), row count, digest
ROWS_MAX: Final = 4096  # per object
invariant(TABLE_HEADER.size == 28, "docs/internals/format.md, digests of a backup", size=TABLE_HEADER.size)
_TABLE_HASHER: Final = blake3(derive_key_context="lastgood 2026 backup digests v1")


def encode_table(rows: DigestRows) -> bytes:
    """Encodes the rows of one object."""
    body = b"".join([DIGEST_ROW.pack(leaf, row) for leaf, row in rows.items()])
    return TABLE_HEADER.pack(MAGIC, TABLE_VERSION, 0, len(rows), _digest(body)) + body


def decode_table(raw: bytes | memoryview) -> DigestRows:
    """Decodes the rows of one object. Raises DamagedStream, NewerStream."""
    if len(raw) < TABLE_HEADER.size:
        raise DamagedStream(f"digest table has an invalid length of {len(raw)} bytes")
    magic, version, reserved, row_count, digest = TABLE_HEADER.unpack_from(raw)
    if magic != MAGIC or reserved:
        raise DamagedStream(f"invalid digest table magic {bytes(magic)!r}, expected {MAGIC!r}")
    if version != TABLE_VERSION:
        raise NewerStream(f"unsupported digest table version {version}, expected {TABLE_VERSION}")
    body = memoryview(raw)[TABLE_HEADER.size :]
    if len(body) != row_count * DIGEST_ROW.size or row_count > ROWS_MAX or _digest(body) != digest:
        raise DamagedStream(f"digest table with {row_count} rows failed checksum verification")
    try:
        return decode_rows(body)
    except ValueError as error:
        raise DamagedStream(str(error)) from error


def _digest(body: bytes | memoryview) -> bytes:
    hasher = _TABLE_HASHER.copy()
    hasher.update(body)
    return bytes(hasher.digest(DIGEST_BYTES))


async def put_tables(objects: ObjectStorage, prefix: str, batches: AsyncIterator[DigestRows]) -> int:
    """Stores all rows. Returns the number of objects."""
    pending_rows: DigestRows = {}
    table_count = 0

    async def flush(rows_min: int) -> None:
        nonlocal pending_rows, table_count
        while len(pending_rows) >= rows_min:
            rows = list(pending_rows.items())
            pending_rows = dict(rows[ROWS_MAX:])
            table = await asyncio.to_thread(encode_table, dict(rows[:ROWS_MAX]))
            await objects.put(table_name(prefix, table_count), table)
            table_count += 1

    async for batch in batches:
        pending_rows.update(batch)
        await flush(rows_min=ROWS_MAX)
    await flush(rows_min=1)
    return table_count


async def stored_rows(objects: ObjectStorage, prefix: str, table_count: int) -> AsyncIterator[DigestRows]:
    """Yields all rows, an object at a time. Raises ObjectNotFound, DamagedStream."""
    last_leaf = -1
    for number in range(table_count):
        rows = await asyncio.to_thread(decode_table, await objects.get(table_name(prefix, number)))
        if rows and next(iter(rows)) <= last_leaf:
            raise DamagedStream(f"{table_name(prefix, number)} is out of order")
        last_leaf = next(reversed(rows), last_leaf)
        yield rows


def stream_base_of(repository: Repository, backup: Backup) -> StreamBase:
    """Returns a backup's root and stored digests, as the base for an incremental stream."""
    return StreamBase(bytes.fromhex(backup.root), lambda: stored_rows(repository.objects, backup.prefix, backup.tables))
