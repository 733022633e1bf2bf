"""Moves the packed backups of deleted spaces out of the directory that every run lists and reads.

A backup is *retired* once its space has been deleted and no retained run references it. Otherwise, the cost of a run
would grow with all spaces that ever existed. Retired backups are stored in ordinary packs, in one directory per day.

A backup is copied before its original is marked as deleted. A reader therefore always finds it, provided that it lists
the retired directories after reading the others, as `Repository.walk_packs` does.
"""

from collections.abc import AsyncIterator, Set
from datetime import datetime, timedelta

from lastgood_server.tools.backups.pack_format import Content
from lastgood_server.tools.backups.packs import PACKS_PREFIX, BackupFilter, Packs, PackWriter, retired_directory
from lastgood_server.tools.backups.repository import UPLOAD_DURATION_MAX, Repository


async def retire(
    repository: Repository, packs: Packs, source_packs: Set[str], is_retirable: BackupFilter, now: datetime
) -> None:
    """Copies the retirable backups out of `source_packs`, and marks the originals as deleted. Skips corrupt packs."""
    target = await repository.packs(retired_directory(packs.directory, now))
    if not target.names:  # sweeps only once a day, because it visits every directory
        await repository.objects.sweep(PACKS_PREFIX, now - UPLOAD_DURATION_MAX)
    writer = PackWriter(target, now)
    copied_positions: dict[str, list[int]] = {}
    copied_backups: set[tuple[str, str]] = set()  # concurrent clients may have left a backup in two packs
    async for index in packs.indexes(name_filter=source_packs.__contains__):
        position_of = {backup: position for position, backup in enumerate(index.backups)}
        for backup, content in await packs.contents(index, filter(is_retirable, index.remaining_backups())):
            if isinstance(content, Content):
                if (backup.space, backup.id) not in copied_backups:
                    copied_backups.add((backup.space, backup.id))
                    await writer.add(backup, content)
                copied_positions.setdefault(index.pack, []).append(position_of[backup])
    await writer.flush()
    await packs.refresh()
    if copied_positions.keys() <= packs.names:
        await packs.drop(copied_positions, now)
    else:  # another client may have erased a space, which the copies would bring back
        await target.delete(writer.names)


async def retired_between(
    repository: Repository, directory: str, start: datetime, end: datetime
) -> AsyncIterator[Packs]:
    """Yields the packs retired from `directory` on each day of the period, without listing those of other days."""
    for day in range((end.date() - start.date()).days + 1):
        yield await repository.packs(retired_directory(directory, start + timedelta(days=day)))


async def repair_indexes(repository: Repository, directory: str) -> None:
    """Replaces the corrupt indexes of retired packs, which ordinary runs do not read."""
    for packs in await repository.all_packs():
        if packs.directory.startswith(f"{directory}-"):
            async for _ in packs.indexes():
                pass  # reading the indexes detects the corrupt ones
            await packs.repair_indexes()
