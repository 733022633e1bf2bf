"""Finishes the standalone backups that `begin.py` has begun: reads their snapshots, uploads them and commits them.

The package's docstring defines the terms, and `documents.Backup` explains the stored fields.
"""

from contextlib import suppress

import lastgood
from lastgood_server.cluster.transfer.frames import PageCodec
from lastgood_server.tools.backups.begin import (
    BackupResult,
    Clock,
    PendingBackup,
    check_same_space,
    keep_intent_alive,
    now_utc,
    pin_holder,
    release_snapshot,
    restart_as_full,
)
from lastgood_server.tools.backups.digest_tables import put_tables, stream_base_of
from lastgood_server.tools.backups.documents import Backup, backup_prefix, backup_version, life_number, rfc3339
from lastgood_server.tools.backups.objects import ObjectNotFound, ObjectTooLarge
from lastgood_server.tools.backups.parts import put_stream
from lastgood_server.tools.backups.progress import report_transfer
from lastgood_server.tools.backups.repository import Repository
from lastgood_server.tools.streams.format import DamagedStream
from lastgood_server.tools.streams.outgoing import OutgoingStream, prepare_stream, read_digest_rows
from lastgood_server.tools.streams.sinks import Progress


async def make(
    store: lastgood.Store,
    repository: Repository,
    pending: PendingBackup,
    *,
    codec: PageCodec,
    progress: Progress | None = None,
    now: Clock = now_utc,
) -> BackupResult:
    """Uploads and commits a pending backup.

    Raises LastgoodError, StorageFailed, DamagedStream, PageDigestMismatch, BackupNotFound.
    """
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
                return BackupResult(existing_backup, resumed=True)
        raise
    with suppress(lastgood.LastgoodError):  # the backup is already valid, and a later run deletes a leftover snapshot
        await release_snapshot(handle, snapshot, pin_holder(repository))
    return BackupResult(backup, pending.resumed)


async def _prepare_stream(
    repository: Repository, pending: PendingBackup, now: Clock
) -> tuple[PendingBackup, OutgoingStream]:
    """Selects the pages to upload. Switches to a full backup if the digests of the base are unreadable."""
    if pending.base is not None:
        try:
            return pending, await prepare_stream(
                pending.handle, pending.snapshot, stream_base_of(repository, pending.base)
            )
        except DamagedStream, ObjectNotFound, ObjectTooLarge:
            pending = await restart_as_full(repository, pending, now)
    return pending, await prepare_stream(pending.handle, pending.snapshot, None)


async def _upload(
    store: lastgood.Store,
    repository: Repository,
    pending: PendingBackup,
    outgoing: OutgoingStream,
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
    async with report_transfer(
        store, "backup", outgoing, repository.objects.location, progress, codec=codec.name.lower()
    ) as reporter:
        nbytes, existing_part_count = await put_stream(
            outgoing, repository.objects, prefix, codec, owns_prefix=True, progress=reporter.progress
        )
        reporter.report.resumes = int(existing_part_count > 0)
    header = outgoing.header
    if pending.base is not None:
        life = pending.base.life
    else:
        life = life_number(await repository.backups(handle.name), header.uid, info.created)
    return Backup(
        version=backup_version(header.expires),
        id=intent.id,
        space=handle.name,
        uid=header.uid,
        born=info.created,
        life=life,
        snapshot=header.snapshot,
        label=header.label,
        lvc=header.lvc,
        epoch=header.epoch,
        created=header.created,
        finished=rfc3339(now()),
        root=header.root.hex(),
        base=intent.base,
        base_root=header.base.hex() if header.base is not None else None,
        page_size=header.page_size,
        size=header.size,
        pages=header.pages,
        bytes=nbytes,
        tables=table_count,
        cluster=pending.owner.name,
        cluster_key=pending.owner.key,
        max_pages=info.max_pages,
        expires=header.expires,
    )
