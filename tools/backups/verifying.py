"""Verifies standalone backups by reading them completely. This does not need a cluster."""

from collections.abc import Sequence
from contextlib import aclosing

from lastgood_server.node.pages.digest import page_digests
from lastgood_server.node.pages.heap import consecutive_ranges
from lastgood_server.tools.backups.digest_tables import stored_rows, stream_base_of
from lastgood_server.tools.backups.documents import Backup
from lastgood_server.tools.backups.parts import open_parts
from lastgood_server.tools.backups.repository import Repository
from lastgood_server.tools.streams.format import DamagedStream, StreamHeader
from lastgood_server.tools.streams.page_selection import PageDigests, select_pages
from lastgood_server.tools.streams.sinks import Progress
from lastgood_server.tools.streams.sources import StateEnd


async def verify_standalone_backup(
    repository: Repository, backup: Backup, backups: Sequence[Backup], progress: Progress | None
) -> int:
    """Verifies a backup, and returns the total size of its pages. `backups` must include its bases.

    It checks that the digest tables produce the backup's root, that the stream contains exactly the pages that differ
    from the base's tables, and that each page matches its digest. A chain is therefore intact if each of its backups
    passes. Raises DamagedStream, ObjectNotFound, BackupNotFound or StorageFailed.
    """
    base = repository.chain(backup, backups)[-2] if backup.base is not None else None
    source = await open_parts(repository.objects, backup.prefix)
    check_header_matches(backup, source.header)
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
    expected_frames = changed_pages.frames(source.header.frame_pages)
    done_bytes = 0
    async with aclosing(source.items(0)) as items:
        async for item in items:
            if isinstance(item, StateEnd):
                continue
            number, pages = next(expected_frames, (None, None))
            if pages is None or number != item.frame.number or consecutive_ranges(pages) != item.frame.runs:
                raise DamagedStream(
                    f"frame {item.frame.number} of {backup.id} does not contain the expected changed pages"
                )
            if page_digests(item.frame.data, backup.page_size) != await digests.of(pages):
                raise DamagedStream(
                    f"frame {item.frame.number} of {backup.id} contains pages that do not match their digests"
                )
            done_bytes += len(item.frame.data)
            if progress is not None:
                progress(done_bytes, source.total_bytes)
    return done_bytes


def check_header_matches(backup: Backup, header: StreamHeader) -> None:
    """Raises DamagedStream if backup.json and the stream's header describe different states."""
    expected = (backup.root, backup.base_root, backup.page_size, backup.size, backup.pages)
    base_root = header.base.hex() if header.base is not None else None
    if expected != (header.root.hex(), base_root, header.page_size, header.size, header.pages):
        raise DamagedStream(f"backup.json of {backup.id} does not match its stream header")
