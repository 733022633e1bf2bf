"""Restores a standalone backup by streaming its chain into a cluster. `unpacking.py` restores packed backups."""

from collections.abc import AsyncGenerator, Sequence
from contextlib import aclosing
from typing import Final

import msgspec
from blake3 import blake3

import lastgood
from lastgood_server.tools.backups.documents import Backup
from lastgood_server.tools.backups.parts import PartsSource, open_parts
from lastgood_server.tools.backups.progress import report_transfer
from lastgood_server.tools.backups.repository import Repository
from lastgood_server.tools.backups.verifying import check_header_matches
from lastgood_server.tools.streams.incoming import ReceiveResult, receive
from lastgood_server.tools.streams.outgoing import ByteCounter
from lastgood_server.tools.streams.sinks import Progress
from lastgood_server.tools.streams.sources import Pages, StateEnd, fallback_max_pages

CACHED_BYTES_MAX: Final = 48 << 20
"""Limits the memory in which a restore caches the first part of each backup, which it would otherwise read twice."""
_CHAIN_HASHER: Final = blake3(derive_key_context="lastgood 2026 backup chain v1")


class Chain:
    """Reads a full backup and its incremental backups in order, as a single stream."""

    def __init__(
        self,
        sources: list[PartsSource],
        *,
        drill: bool = False,
        max_pages: int | None = None,
        expires: str | None = None,
    ) -> None:
        last_header = sources[-1].header
        self.header = msgspec.structs.replace(last_header, base=None, expires=expires)
        hasher = _CHAIN_HASHER.copy()
        if drill:
            # A drill (test restore) deletes its hidden space, so it must not share one with a real restore.
            hasher.update(b"drill")
        for source in sources:
            hasher.update(source.identity)
        self.identity = bytes(hasher.digest(16))
        self.total_frames = sum(source.total_frames for source in sources)
        self.total_bytes = sum(source.total_bytes for source in sources)
        self.max_pages = max_pages or fallback_max_pages(
            max(source.header.size for source in sources), last_header.page_size
        )
        self._sources = sources

    @property
    def byte_counter(self) -> ByteCounter:
        return ByteCounter(sum(source.byte_counter.nbytes for source in self._sources))

    async def items(self, first_frame: int) -> AsyncGenerator[Pages | StateEnd]:
        """Yields the frames, numbered consecutively across all backups.

        If `first_frame` is at the boundary between two backups, the end of the earlier one is yielded again, because
        the interrupted restore may not have resized the space yet.
        """
        start_frame = 0
        for position, source in enumerate(self._sources):
            end_frame = start_frame + source.total_frames
            if first_frame >= end_frame and position + 1 < len(self._sources):
                if first_frame == end_frame:
                    yield StateEnd(source.header.size)
            else:
                async with aclosing(source.items(max(0, first_frame - start_frame))) as items:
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
        check_header_matches(backup, source.header)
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
    ttl: str | None = None,
    progress: Progress | None = None,
) -> tuple[lastgood.Snapshot, ReceiveResult | None]:
    """Restores a backup as the space `name`. Raises BackupNotFound, ObjectNotFound, and the errors of `receive`.

    A `drill` only restores it into a hidden space, verifies the root, and deletes that space.
    """
    chain = await repository.read_chain(backup.space, backup.id)
    source = Chain(await _open_all(repository, chain), drill=drill, max_pages=backup.max_pages, expires=backup.expires)
    async with report_transfer(store, "restore", source, repository.objects.location, progress) as reporter:
        snapshot, received = await receive(
            store, source, name=name, replace=replace, ttl=ttl, publish=not drill, progress=reporter.progress
        )
    if drill:
        cluster = await store.home(name or backup.space)
        hidden_space = await cluster.space(snapshot.space)
        await hidden_space.delete()
    return snapshot, received
