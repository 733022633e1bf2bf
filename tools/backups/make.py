"""Finishes the standalone backups that `begin.py` has begun: reads their snapshots, uploads them and commits them."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, AsyncIterator, Sequence
from contextlib import aclosing, suppress
from struct import Struct as Layout
from typing import Final

import msgspec
from blake3 import blake3

import lastgood
from lastgood_server.cluster.transfer.frames import PageCodec
from lastgood_server.node.pages.digest import DIGEST_BYTES, page_digests
from lastgood_server.node.pages.heap import runs_of
from lastgood_server.node.reads.pinned import DIGEST_ROW
from lastgood_server.tools.backups.begin import (
    Begun,
    Clock,
    Made,
    check_same_space,
    keep_intent_alive,
    now_utc,
    pin_holder,
    release_snapshot,
    restart_as_full,
)
from lastgood_server.tools.backups.documents import VERSION, Backup, backup_prefix, life_number, rfc3339, table_name
from lastgood_server.tools.backups.objects import NoObject, Objects, ObjectTooLarge
from lastgood_server.tools.backups.parts import PartsSource, open_parts, put_stream
from lastgood_server.tools.backups.progress import told
from lastgood_server.tools.backups.repository import Repository
from lastgood_server.tools.streams.format import DamagedStream, NewerStream, StreamHead
from lastgood_server.tools.streams.incoming import Received, receive
from lastgood_server.tools.streams.outgoing import (
    ByteCounter,
    DigestRows,
    Outgoing,
    PageDigests,
    StreamBase,
    decode_rows,
    look_at,
    read_digest_rows,
    select_pages,
)
from lastgood_server.tools.streams.sinks import Pages, Progress, StateEnd, fallback_max_pages
from lastgood_server.wal.checks import invariant

CACHED_BYTES_MAX: Final = 48 << 20
"""Limits the memory in which a restore caches the first part of each backup, which it would otherwise read twice."""
_CHAIN_HASHER: Final = blake3(derive_key_context="lastgood 2026 backup chain v1")


async def make(
    store: lastgood.Store,
    repository: Repository,
    pending: Begun,
    *,
    codec: PageCodec,
    progress: Progress | None = None,
    now: Clock = now_utc,
) -> Made:
    """Uploads and commits a pending backup. Raises LastgoodError, StorageFailed, DamagedStream, WrongPage, NoBackup."""
    handle = pending.handle
    snapshot = pending.snapshot
    try:
        pending, outgoing = await _prepare_stream(repository, pending, now)
        async with keep_intent_alive(repository, pending.intent, now):
            backup = await _upload(store, repository, pending, outgoing, codec, progress, now)
        await repository.commit(backup, {*backup.parts, *backup.table_names})
    except lastgood.NotFound:
        # Another client may have finished the same backup first, and deleted the snapshot.
        for existing_backup in await repository.backups(handle.name):
            if existing_backup.id == pending.intent.id:
                return Made(existing_backup, went_on=True)
        raise
    with suppress(lastgood.LastgoodError):  # the backup is already valid, and a later run deletes a leftover snapshot
        await release_snapshot(handle, snapshot, pin_holder(repository))
    return Made(backup, pending.went_on)


async def _prepare_stream(repository: Repository, pending: Begun, now: Clock) -> tuple[Begun, Outgoing]:
    """Selects the pages to upload. Switches to a full backup if the digests of the base are unreadable."""
    if pending.base is not None:
        try:
            return pending, await look_at(pending.handle, pending.snapshot, stream_base_of(repository, pending.base))
        except (DamagedStream, NoObject, ObjectTooLarge):
            pending = await restart_as_full(repository, pending, now)
    return pending, await look_at(pending.handle, pending.snapshot, None)


async def _upload(
    store: lastgood.Store,
    repository: Repository,
    pending: Begun,
    outgoing: Outgoing,
    codec: PageCodec,
    progress: Progress | None,
    now: Clock,
) -> Backup:
    """Uploads the digest tables and the missing parts of the stream. Returns the document to commit."""
    handle = pending.handle
    intent = pending.intent
    info = await handle.info()
    check_same_space(info.uid, pending.snapshot)
    prefix = backup_prefix(handle.name, intent.id)
    table_count = await put_tables(repository.objects, prefix, read_digest_rows(handle, pending.snapshot))
    async with told(
        store, "backup", outgoing, repository.objects.place, progress, codec=codec.name.lower()
    ) as reporter:
        nbytes, existing_part_count = await put_stream(
            outgoing, repository.objects, prefix, codec, owns_prefix=True, progress=reporter.progress
        )
        reporter.told.resumes = int(existing_part_count > 0)
    head = outgoing.head
    if pending.base is not None:
        life = pending.base.life
    else:
        life = life_number(await repository.backups(handle.name), head.uid, info.created)
    return Backup(
        version=VERSION,
        id=intent.id,
        space=handle.name,
        uid=head.uid,
        born=info.created,
        life=life,
        snapshot=head.snapshot,
        label=head.label,
        lvc=head.lvc,
        epoch=head.epoch,
        created=head.created,
        finished=rfc3339(now()),
        root=head.root.hex(),
        base=intent.base,
        base_root=head.base.hex() if head.base is not None else None,
        page_size=head.page_size,
        size=head.size,
        pages=head.pages,
        bytes=nbytes,
        tables=table_count,
        cluster=pending.owner.name,
        cluster_key=pending.owner.key,
        max_pages=info.max_pages,
    )


def stream_base_of(repository: Repository, backup: Backup) -> StreamBase:
    """Returns a backup's root and stored digests, as the base for an incremental stream."""
    return StreamBase(bytes.fromhex(backup.root), lambda: stored_rows(repository.objects, backup.prefix, backup.tables))


# ---------------------------------------------------------------- checking


async def check(repository: Repository, backup: Backup, backups: Sequence[Backup], progress: Progress | None) -> int:
    """Verifies a backup, and returns the total size of its pages. `backups` must include its bases.

    It checks that the digest tables produce the backup's root, that the stream contains exactly the pages that differ
    from the base's tables, and that each page matches its digest. A chain is therefore intact if each of its backups
    passes. Raises DamagedStream, NoObject, NoBackup or StorageFailed.
    """
    base = repository.chain(backup, backups)[-2] if backup.base is not None else None
    source = await open_parts(repository.objects, backup.prefix)
    check_head_matches(backup, source.head)
    base_rows = stream_base_of(repository, base).rows() if base is not None else None
    rows = stored_rows(repository.objects, backup.prefix, backup.tables)
    changed_pages, root = await select_pages(rows, base_rows, page_size=backup.page_size, size=backup.size)
    if root.hex() != backup.root:
        raise DamagedStream(f"the digests of {backup.id} produce root {root.hex()}, expected {backup.root}")
    if len(changed_pages) != backup.pages:
        raise DamagedStream(
            f"{backup.id} has {backup.pages} pages, but {len(changed_pages)} differ from its base backup"
        )
    digests = PageDigests(stored_rows(repository.objects, backup.prefix, backup.tables), backup.page_size)
    expected_frames = changed_pages.frames(source.head.frame_pages)
    done_bytes = 0
    async with aclosing(source.items(0)) as items:
        async for item in items:
            if isinstance(item, StateEnd):
                continue
            number, pages = next(expected_frames, (None, None))
            if pages is None or number != item.frame.number or runs_of(pages) != item.frame.runs:
                raise DamagedStream(
                    f"frame {item.frame.number} of {backup.id} does not contain the expected changed pages"
                )
            if page_digests(item.frame.data, backup.page_size) != await digests.of(pages):
                raise DamagedStream(
                    f"frame {item.frame.number} of {backup.id} contains pages that do not match their digests"
                )
            done_bytes += len(item.frame.data)
            if progress is not None:
                progress(done_bytes, source.bytes_in_all)
    return done_bytes


def check_head_matches(backup: Backup, head: StreamHead) -> None:
    """Raises DamagedStream if backup.json and the stream's header describe different states."""
    expected = (backup.root, backup.base_root, backup.page_size, backup.size, backup.pages)
    base_root = head.base.hex() if head.base is not None else None
    if expected != (head.root.hex(), base_root, head.page_size, head.size, head.pages):
        raise DamagedStream(f"backup.json of {backup.id} does not match its stream header")


# ---------------------------------------------------------------- bringing back


class Chain:
    """Reads a full backup and its incremental backups in order, as a single stream."""

    def __init__(self, sources: list[PartsSource], *, drill: bool = False, max_pages: int | None = None) -> None:
        last_head = sources[-1].head
        self.head = msgspec.structs.replace(last_head, base=None)
        hasher = _CHAIN_HASHER.copy()
        if drill:
            # A drill deletes its hidden space at the end, so it must not share one with a real restore.
            hasher.update(b"drill")
        for source in sources:
            hasher.update(source.identity)
        self.identity = bytes(hasher.digest(16))
        self.frames_in_all = sum(source.frames_in_all for source in sources)
        self.bytes_in_all = sum(source.bytes_in_all for source in sources)
        self.max_pages = max_pages or fallback_max_pages(
            max(source.head.size for source in sources), last_head.page_size
        )
        self._sources = sources

    @property
    def moved(self) -> ByteCounter:
        return ByteCounter(sum(source.moved.nbytes for source in self._sources))

    async def items(self, first: int) -> AsyncGenerator[Pages | StateEnd, None]:
        """Yields the frames, numbered consecutively across all backups.

        If `first` is at the boundary between two backups, the end of the earlier one is yielded again, because the
        interrupted restore may not have resized the space yet.
        """
        start_frame = 0
        for position, source in enumerate(self._sources):
            end_frame = start_frame + source.frames_in_all
            if first >= end_frame and position + 1 < len(self._sources):
                if first == end_frame:
                    yield StateEnd(source.head.size)
            else:
                async with aclosing(source.items(max(0, first - start_frame))) as items:
                    async for item in items:
                        if isinstance(item, Pages):
                            frame = item.frame._replace(number=item.frame.number + start_frame)
                            yield Pages(frame, item.size)
                        else:
                            yield item
            start_frame = end_frame


async def _open_all(repository: Repository, chain: Sequence[Backup]) -> list[PartsSource]:
    """Opens every stream of a chain, so that a missing or corrupt header is detected before anything is written."""
    sources: list[PartsSource] = []
    for backup in chain:
        source = await open_parts(repository.objects, backup.prefix)
        check_head_matches(backup, source.head)
        sources.append(source)
        if sum(open_source.cached_bytes for open_source in sources) > CACHED_BYTES_MAX:
            source.drop_cache()
    return sources


async def restore(
    store: lastgood.Store,
    repository: Repository,
    backup: Backup,
    *,
    name: str | None,
    replace: bool,
    drill: bool,
    progress: Progress | None = None,
) -> tuple[lastgood.Snapshot, Received | None]:
    """Restores a backup as the space `name`. Raises NoBackup, NoObject, and the errors of `receive`.

    A `drill` only restores it into a hidden space, verifies the root, and deletes that space.
    """
    chain = await repository.read_chain(backup.space, backup.id)
    source = Chain(await _open_all(repository, chain), drill=drill, max_pages=backup.max_pages)
    async with told(store, "restore", source, repository.objects.place, progress) as reporter:
        snapshot, received = await receive(
            store, source, name=name, replace=replace, publish=not drill, progress=reporter.progress
        )
    if drill:
        cluster = await store.home(name or backup.space)
        hidden_space = await cluster.space(snapshot.space)
        await hidden_space.delete()
    return snapshot, received


# ------------------------------------------------------------------
# Digests of all pages of a backup's snapshot, stored beside its stream (docs/format.md, "digests of a backup").
#
# They tell the next backup what has changed, even if the snapshot of this one is gone, and `verify` what each page must
# be. There is a row for each leaf of 256 pages, and 4,096 rows in an object.

MAGIC: Final = b"LGDR"
TABLE_VERSION: Final = 1
TABLE_HEADER: Final = Layout(">4sHHI16s")  # magic, version, reserved (0), row count, digest
ROWS_MAX: Final = 4096  # per object
invariant(TABLE_HEADER.size == 28, "docs/format.md, digests of a backup", size=TABLE_HEADER.size)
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


async def put_tables(objects: Objects, prefix: str, batches: AsyncIterator[DigestRows]) -> int:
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


async def stored_rows(objects: Objects, prefix: str, table_count: int) -> AsyncIterator[DigestRows]:
    """Yields all rows, an object at a time. Raises NoObject, DamagedStream."""
    last_leaf = -1
    for number in range(table_count):
        rows = await asyncio.to_thread(decode_table, await objects.get(table_name(prefix, number)))
        if rows and next(iter(rows)) <= last_leaf:
            raise DamagedStream(f"{table_name(prefix, number)} is out of order")
        last_leaf = next(reversed(rows), last_leaf)
        yield rows
