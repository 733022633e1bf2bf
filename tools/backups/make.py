"""Makes, checks and restores backups. The command line does this: it reads snapshots from nodes, and writes to a folder
or bucket.

`repository.py` defines the layout of the storage, and which backups are deleted.
"""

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
    Made,
    Now,
    check_same_space,
    holder_of,
    let_go,
    now_utc,
    without_base,
    working,
)
from lastgood_server.tools.backups.documents import VERSION, Backup, life_of, prefix_of, rfc3339, table_name
from lastgood_server.tools.backups.objects import NoObject, Objects, ObjectTooLarge
from lastgood_server.tools.backups.parts import PartsSource, open_parts, put_stream
from lastgood_server.tools.backups.progress import told
from lastgood_server.tools.backups.repository import Repository
from lastgood_server.tools.streams.format import DamagedStream, NewerStream, StreamHead
from lastgood_server.tools.streams.incoming import Received, receive
from lastgood_server.tools.streams.outgoing import (
    Moved,
    Outgoing,
    PageDigests,
    Rows,
    StreamBase,
    choose,
    decode_rows,
    look_at,
    rows_of,
)
from lastgood_server.tools.streams.sinks import Pages, Progress, StateEnd, enough_pages
from lastgood_server.wal.checks import invariant

HELD_BYTES_MAX: Final = 48 << 20
"""Limit for first parts that a restore keeps in memory, to avoid reading them twice."""
_CHAIN: Final = blake3(derive_key_context="lastgood 2026 backup chain v1")


async def make(
    store: lastgood.Store,
    repository: Repository,
    begun: Begun,
    *,
    codec: PageCodec,
    progress: Progress | None = None,
    now: Now = now_utc,
) -> Made:
    """Finishes a backup that was begun. Raises LastgoodError, StorageFailed, DamagedStream, WrongPage, NoBackup."""
    handle, snapshot = begun.handle, begun.snapshot
    try:
        begun, outgoing = await _look_at(repository, begun, now)
        async with working(repository, begun.intent, now):
            backup = await _store(store, repository, begun, outgoing, codec, progress, now)
        await repository.commit(backup, {*backup.parts, *backup.table_names})
    except lastgood.NotFound:
        # Another client has finished the same backup first, and deleted the snapshot.
        ready = [one for one in await repository.backups(handle.name) if one.id == begun.intent.id]
        if not ready:
            raise
        return Made(ready[0], True)
    with suppress(lastgood.LastgoodError):  # the backup is valid in any case; a later run deletes a snapshot that stays
        await let_go(handle, snapshot, holder_of(repository))
    return Made(backup, begun.went_on)


async def _look_at(repository: Repository, begun: Begun, now: Now) -> tuple[Begun, Outgoing]:
    """Finds the pages to store. If the digests of the base are damaged, makes a full backup instead."""
    if begun.base is not None:
        try:
            return begun, await look_at(begun.handle, begun.snapshot, _base(repository, begun.base))
        except (DamagedStream, NoObject, ObjectTooLarge):
            begun = await without_base(repository, begun, now)
    return begun, await look_at(begun.handle, begun.snapshot, None)


async def _store(
    store: lastgood.Store,
    repository: Repository,
    begun: Begun,
    outgoing: Outgoing,
    codec: PageCodec,
    progress: Progress | None,
    now: Now,
) -> Backup:
    """Stores the missing objects: first the tables of digests, then the stream."""
    handle, intent = begun.handle, begun.intent
    info = await handle.info()
    check_same_space(info.uid, begun.snapshot)
    prefix = prefix_of(handle.name, intent.id)
    tables = await put_tables(repository.objects, prefix, rows_of(handle, begun.snapshot))
    place, packed = repository.objects.place, codec.name.lower()
    async with told(store, "backup", outgoing, place, progress, codec=packed) as teller:
        nbytes, there = await put_stream(
            outgoing, repository.objects, prefix, codec, ours=True, progress=teller.progress
        )
        teller.told.resumes = int(there > 0)
    head = outgoing.head
    born, before = info.created, begun.base
    life = before.life if before is not None else life_of(await repository.backups(handle.name), head.uid, born)
    return Backup(
        version=VERSION,
        id=intent.id,
        space=handle.name,
        uid=head.uid,
        born=born,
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
        tables=tables,
        cluster=begun.owner.name,
        cluster_key=begun.owner.key,
        max_pages=info.max_pages,
    )


def _base(repository: Repository, backup: Backup) -> StreamBase:
    return StreamBase(bytes.fromhex(backup.root), lambda: stored_rows(repository.objects, backup.prefix, backup.tables))


# ---------------------------------------------------------------- checking


async def check(repository: Repository, backup: Backup, backups: Sequence[Backup], progress: Progress | None) -> int:
    """Reads a whole backup, and checks three things: its table of digests has the right root, the stream has exactly
    the pages that differ from the base's table, and each page has its digest. So a chain is right if each of its
    backups is.

    Returns the bytes of the pages read. Raises DamagedStream, NoObject, NoBackup, StorageFailed.
    """
    base = repository.chain(backup, backups)[-2] if backup.base is not None else None
    source = await open_parts(repository.objects, backup.prefix)
    _agree(backup, source.head)
    below = _base(repository, base).rows() if base is not None else None
    rows = stored_rows(repository.objects, backup.prefix, backup.tables)
    chosen, root = await choose(rows, below, page_size=backup.page_size, size=backup.size)
    if root.hex() != backup.root:
        raise DamagedStream(f"the digests of {backup.id} produce root {root.hex()}, expected {backup.root}")
    if len(chosen) != backup.pages:
        raise DamagedStream(f"{backup.id} has {backup.pages} pages, but {len(chosen)} differ from its base backup")
    digests = PageDigests(stored_rows(repository.objects, backup.prefix, backup.tables), backup.page_size)
    wanted = chosen.frames(source.head.frame_pages)
    done = 0
    async with aclosing(source.items(0)) as items:
        async for item in items:
            if isinstance(item, StateEnd):
                continue
            number, pages = next(wanted, (None, None))
            if pages is None or number != item.frame.number or runs_of(pages) != item.frame.runs:
                raise DamagedStream(
                    f"frame {item.frame.number} of {backup.id} does not contain the expected changed pages"
                )
            if page_digests(item.frame.data, backup.page_size) != await digests.of(pages):
                raise DamagedStream(
                    f"frame {item.frame.number} of {backup.id} contains pages that do not match their digests"
                )
            done += len(item.frame.data)
            if progress is not None:
                progress(done, source.bytes_in_all)
    return done


def _agree(backup: Backup, head: StreamHead) -> None:
    said = (backup.root, backup.base_root, backup.page_size, backup.size, backup.pages)
    base = head.base.hex() if head.base is not None else None
    if said != (head.root.hex(), base, head.page_size, head.size, head.pages):
        raise DamagedStream(f"backup.json of {backup.id} does not match its stream header")


# ---------------------------------------------------------------- bringing back


class Chain:
    """A full backup and those that build on it, read one after the other as a single stream."""

    def __init__(self, sources: list[PartsSource], *, drill: bool = False, max_pages: int | None = None) -> None:
        """A drill gets an identity of its own: it must not share its space with a restore of the same backup,
        because it deletes that at the end."""
        last = sources[-1].head
        self.head = msgspec.structs.replace(last, base=None)
        identity = _CHAIN.copy()
        if drill:
            identity.update(b"drill")
        for source in sources:
            identity.update(source.identity)
        self.identity = bytes(identity.digest(16))
        self.frames_in_all = sum(source.frames_in_all for source in sources)
        self.bytes_in_all = sum(source.bytes_in_all for source in sources)
        self.max_pages = max_pages or enough_pages(max(source.head.size for source in sources), last.page_size)
        self._sources = sources

    @property
    def moved(self) -> Moved:
        return Moved(sum(source.moved.nbytes for source in self._sources))

    async def items(self, first: int) -> AsyncGenerator[Pages | StateEnd, None]:
        """Yields the frames, numbered across all backups. Starting right after a complete state, it first cuts the
        space to that state's size."""
        before = 0
        for place, source in enumerate(self._sources):
            stop = before + source.frames_in_all
            if first >= stop and place + 1 < len(self._sources):
                if first == stop:
                    yield StateEnd(source.head.size)
            else:
                async with aclosing(source.items(max(0, first - before))) as items:
                    async for item in items:
                        if isinstance(item, Pages):
                            frame = item.frame._replace(number=item.frame.number + before)
                            yield Pages(frame, item.size)
                        else:
                            yield item
            before = stop


async def _open_all(repository: Repository, chain: Sequence[Backup]) -> list[PartsSource]:
    """Opens the streams of a chain, to find missing or damaged beginnings before anything is written."""
    sources: list[PartsSource] = []
    for one in chain:
        source = await open_parts(repository.objects, one.prefix)
        _agree(one, source.head)
        sources.append(source)
        if sum(found.held_bytes for found in sources) > HELD_BYTES_MAX:
            source.forget()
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
    """Restores a backup as the space `name`. With `drill` it arrives in a hidden space, its root is compared, and it is
    deleted.

    Raises the exceptions of `receive`, NoBackup, NoObject.
    """
    chain = await repository.lineage(backup.space, backup.id)
    source = Chain(await _open_all(repository, chain), drill=drill, max_pages=backup.max_pages)
    async with told(store, "restore", source, repository.objects.place, progress) as teller:
        whole, received = await receive(
            store, source, name=name, replace=replace, publish=not drill, progress=teller.progress
        )
    if drill:
        await (await (await store.home(name or backup.space)).space(whole.space)).delete()
    return whole, received


# ------------------------------------------------------------------
# Digests of all pages of a backup's snapshot, stored beside its stream (docs/format.md, "digests of a backup").
#
# They tell the next backup what has changed, even if the snapshot of this one is gone, and `verify` what each page must
# be. There is a row for each leaf of 256 pages, and 4,096 rows in an object.

MAGIC: Final = b"LGDR"
TABLE_VERSION: Final = 1
HEAD: Final = Layout(">4sHHI16s")  # magic version 0 rows digest
ROWS_MAX: Final = 4096
invariant(HEAD.size == 28, "docs/format.md, digests of a backup", size=HEAD.size)
_TABLE: Final = blake3(derive_key_context="lastgood 2026 backup digests v1")


def encode_table(rows: Rows) -> bytes:
    """Encodes the rows of one object."""
    body = b"".join([DIGEST_ROW.pack(leaf, row) for leaf, row in rows.items()])
    return HEAD.pack(MAGIC, TABLE_VERSION, 0, len(rows), _digest(body)) + body


def decode_table(raw: bytes | memoryview) -> Rows:
    """Decodes the rows of one object. Raises DamagedStream, NewerStream."""
    if len(raw) < HEAD.size:
        raise DamagedStream(f"digest table has an invalid length of {len(raw)} bytes")
    magic, version, zero, count, digest = HEAD.unpack_from(raw)
    if magic != MAGIC or zero:
        raise DamagedStream(f"invalid digest table magic {bytes(magic)!r}, expected {MAGIC!r}")
    if version != TABLE_VERSION:
        raise NewerStream(f"unsupported digest table version {version}, expected {TABLE_VERSION}")
    body = memoryview(raw)[HEAD.size :]
    if len(body) != count * DIGEST_ROW.size or count > ROWS_MAX or _digest(body) != digest:
        raise DamagedStream(f"digest table with {count} rows failed checksum verification")
    try:
        return decode_rows(body)
    except ValueError as error:
        raise DamagedStream(str(error)) from error


def _digest(body: bytes | memoryview) -> bytes:
    hasher = _TABLE.copy()
    hasher.update(body)
    return bytes(hasher.digest(DIGEST_BYTES))


async def put_tables(objects: Objects, prefix: str, batches: AsyncIterator[Rows]) -> int:
    """Stores all rows. Returns the number of objects."""
    held: Rows = {}
    count = 0

    async def put(least: int) -> None:
        nonlocal held, count
        while len(held) >= least:
            rows = list(held.items())
            held = dict(rows[ROWS_MAX:])
            table = await asyncio.to_thread(encode_table, dict(rows[:ROWS_MAX]))
            await objects.put(table_name(prefix, count), table)
            count += 1

    async for batch in batches:
        held.update(batch)
        await put(ROWS_MAX)
    await put(1)
    return count


async def stored_rows(objects: Objects, prefix: str, count: int) -> AsyncIterator[Rows]:
    """Yields all rows, an object at a time. Raises NoObject, DamagedStream."""
    last = -1
    for number in range(count):
        rows = await asyncio.to_thread(decode_table, await objects.get(table_name(prefix, number)))
        if rows and next(iter(rows)) <= last:
            raise DamagedStream(f"{table_name(prefix, number)} is out of order")
        last = next(reversed(rows), last)
        yield rows
