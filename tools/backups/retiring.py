"""Moves the packed backups of deleted spaces out of the folder that every run lists and reads.

A backup is *retired* once its space has been deleted and no retained run contains it. Otherwise, the cost of a run
would grow with all spaces that ever existed. Retired backups are stored in ordinary packs, in one folder per day.

A backup is copied before its original is marked as deleted. A reader therefore always finds it, provided that it lists
the retired folders after reading the others, as `Repository.walk_packs` does.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Set
from datetime import datetime, timedelta

from lastgood_server.tools.backups.pack_format import Content
from lastgood_server.tools.backups.packs import FOLDER, Choice, Packs, PackWriter, retired_folder
from lastgood_server.tools.backups.repository import PUT_MAX, Repository


async def retire(repository: Repository, packs: Packs, sources: Set[str], is_due: Choice, now: datetime) -> None:
    """Copies the due backups of the packs `sources`, and marks the originals as deleted. Skips corrupt packs."""
    target = await repository.packs(retired_folder(packs.folder, now))
    if not target.names:  # once a day, because this visits every folder
        await repository.objects.sweep(FOLDER, now - PUT_MAX)
    writer = PackWriter(target, now)
    copied_places: dict[str, list[int]] = {}
    copied: set[tuple[str, str]] = set()  # concurrent clients may have left a backup in two packs
    async for index in packs.indexes(among=sources.__contains__):
        place_of = {backup: place for place, backup in enumerate(index.backups)}
        for backup, content in await packs.contents(index, filter(is_due, index.living())):
            if isinstance(content, Content):
                if (backup.space, backup.id) not in copied:
                    copied.add((backup.space, backup.id))
                    await writer.add(backup, content)
                copied_places.setdefault(index.pack, []).append(place_of[backup])
    await writer.flush()
    await packs.refresh()
    if copied_places.keys() <= packs.names:
        await packs.drop(copied_places, now)
    else:  # another client may have erased a space, which the copies would bring back
        await target.delete(writer.names)


async def retired_between(repository: Repository, folder: str, start: datetime, end: datetime) -> AsyncIterator[Packs]:
    """Yields the retired packs of a folder of runs for each day of the period, without listing those of other days."""
    for day in range((end.date() - start.date()).days + 1):
        yield await repository.packs(retired_folder(folder, start + timedelta(days=day)))


async def repair_indexes(repository: Repository, folder: str) -> None:
    """Replaces the corrupt indexes of retired packs, which ordinary runs do not read."""
    for packs in await repository.all_packs():
        if packs.folder.startswith(f"{folder}-"):
            async for _ in packs.indexes():
                pass
            await packs.mend_indexes()
