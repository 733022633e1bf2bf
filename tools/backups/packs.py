"""Reads, adds and removes the backups in one directory of packs.

    packs/<runs>/<id>-<number>.pack     the backups of many small spaces; stored before its index, and deleted after it
    packs/<runs>/<id>-<number>.index    a copy of the pack's index, so that the list survives the loss of either object
    packs/<runs>/<id>.json              a drop list: backups that have been deleted, but are still in their packs
    packs/<runs>-<day>/…                the same objects, for backups that were retired on that day (`retiring.py`)

A backup is deleted in two steps. First it is *dropped*, that is, added to a drop list. Its data is removed later, when
the other backups of its pack are copied to a new pack. The *weight* of a backup is its approximate uncompressed size.

Objects are immutable, and there are no locks. A client deletes a pack only after it has itself copied the remaining
backups to a pack whose name sorts later. A reader that finds a pack missing therefore lists again, and finds the copy.
"""

import re
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Mapping, Sequence, Set
from contextlib import suppress
from datetime import datetime
from random import Random
from typing import Final, NamedTuple

import msgspec

from lastgood_server.tools.backups.documents import (
    ID_CHARS,
    VERSION,
    DropList,
    PackedBackup,
    append_document_checksum,
    decode_document,
    is_id,
    next_id,
)
from lastgood_server.tools.backups.objects import ObjectNotFound, ObjectStorage, ObjectTooLarge, StorageFailed
from lastgood_server.tools.backups.pack_format import (
    PACK_BYTES,
    Content,
    PackItem,
    decode_index,
    decode_pack,
    encode_pack,
    index_section,
    weight,
)
from lastgood_server.tools.streams.format import DamagedStream, NewerStream

PACKS_PREFIX: Final = "packs/"
INDEX_CACHE_BYTES_MAX: Final = 16 << 20  # indexes are cached in compressed form
ERASE_ROUNDS_MAX: Final = 20
_PACK_FILE_PATTERN: Final = re.compile(r"(.{25}-[0-9]{6})\.(?:pack|index)")
BackupFilter = Callable[[PackedBackup], bool]


class _PackReplaced(Exception):
    """Another client has copied the pack's remaining backups and deleted the pack."""


class Unreadable(DamagedStream):
    """The storage is available, but fails to return this object. The failure may be temporary."""


class PackIndex(NamedTuple):
    """Lists the backups in a pack. `dropped` has the positions of those that have been deleted."""

    pack: str
    backups: list[PackedBackup]
    dropped: Set[int]

    def remaining_backups(self) -> list[PackedBackup]:
        return [backup for position, backup in enumerate(self.backups) if position not in self.dropped]

    def is_sparse_without(self, positions: Iterable[int]) -> bool:
        """Returns whether the pack would be sparse after dropping the backups at these positions."""
        deleted_weight = sum(weight(self.backups[position]) for position in {*positions, *self.dropped})
        return is_sparse(deleted_weight, sum(map(weight, self.backups)))


def is_sparse(deleted_weight: int, total_weight: int) -> bool:
    """Returns whether at least half of a pack is deleted, which makes it worth rewriting."""
    return 2 * deleted_weight >= total_weight


def retired_directory(directory: str, at: datetime) -> str:
    """Returns the directory for backups that are retired from `directory` at this time, which must be in UTC."""
    return f"{directory}-{at:%Y%m%d}"


def is_retired(directory: str) -> bool:
    return "-" in directory


class Packs:
    """Manages one directory of packs, based on its most recent listing.

    Reads record corrupt objects in `damaged` and continue. Methods can raise StorageFailed and NewerStream.
    """

    def __init__(self, objects: ObjectStorage, directory: str) -> None:
        self.objects = objects
        self.directory = directory
        self.prefix = f"{PACKS_PREFIX}{directory}/"
        self.damaged: dict[str, DamagedStream] = {}  # by object name
        self.unknown_contents: dict[str, DamagedStream] = {}  # packs for which neither copy of the index is readable
        self._file_sizes: dict[str, int] = {}
        self._drop_lists: dict[str, dict[str, str]] = {}  # `DropList.packs`, by file name
        self._index_cache: dict[str, bytes] = {}
        self._recovered_indexes: dict[str, bytes] = {}  # read from packs whose .index object is missing or corrupt

    async def refresh(self) -> None:
        """Lists the directory, and reads any new drop lists."""
        replaced_files: set[str] = set()
        while True:
            self._file_sizes = {
                entry.name.removeprefix(self.prefix): entry.nbytes async for entry in self.objects.find(self.prefix)
            }
            drop_files = {
                file for file in self._file_sizes if file.endswith(".json") and is_id(file.removesuffix(".json"))
            }
            drop_files -= replaced_files
            self._drop_lists = {file: bitmaps for file, bitmaps in self._drop_lists.items() if file in drop_files}
            try:
                for file in sorted(drop_files - self._drop_lists.keys()):
                    self._drop_lists[file] = await self._read_drop_list(self.prefix + file)
            except ObjectNotFound:  # another client has replaced this drop list, so list again to find the new one
                replaced_files.add(file)
            else:
                return

    async def _read_drop_list(self, name: str) -> dict[str, str]:
        try:
            return decode_document(name, await self.objects.get(name), DropList).packs
        except NewerStream:
            raise
        except (DamagedStream, ObjectTooLarge) as error:  # the dropped backups reappear until they are pruned again
            self.damaged[name] = DamagedStream(str(error))
            return {}

    @property
    def names(self) -> set[str]:
        """The names of the packs, without directory and suffix."""
        return {
            match[1]
            for file in self._file_sizes
            if (match := _PACK_FILE_PATTERN.fullmatch(file)) and is_id(file[:ID_CHARS])
        }

    def _dropped_bitmap(self, pack: str) -> int:
        bitmap = 0
        for drop_list in self._drop_lists.values():
            bitmap |= int(drop_list.get(pack, "0"), 16)
        return bitmap

    async def indexes(
        self, *, preferred_ids: Collection[str] = (), name_filter: Callable[[str], bool] = bool
    ) -> AsyncIterator[PackIndex]:
        """Yields the readable indexes of the packs that pass `name_filter`, including packs discovered along the way.

        Packs whose names start with one of `preferred_ids` come first. Otherwise, the order is newest first.
        """
        visited_packs: set[str] = set()
        while unvisited_packs := list(filter(name_filter, self.names - visited_packs)):
            for pack in sorted(
                unvisited_packs, key=lambda name: (name[:ID_CHARS] in preferred_ids, name), reverse=True
            ):
                visited_packs.add(pack)
                with suppress(_PackReplaced):
                    if (index := await self._read_index(pack)) is not None:
                        yield index

    async def _read_index(self, pack: str) -> PackIndex | None:
        """Reads a pack's index from the cache, the .index object or the pack itself. Raises _PackReplaced."""

        def decode(raw: bytes) -> tuple[bytes, list[PackedBackup]]:
            return raw, decode_index(raw)

        raw_and_backups = (
            decode(self._index_cache[pack])
            if pack in self._index_cache
            else await self._read_object(pack, "index", decode)
        )
        needs_recovery = raw_and_backups is None
        if needs_recovery:
            raw_and_backups = await self._read_object(pack, "pack", lambda raw: decode(index_section(raw)))
        if raw_and_backups is None:
            self.unknown_contents[pack] = self.damaged[f"{self.prefix}{pack}.pack"]
            return None
        raw_index, backups = raw_and_backups
        if needs_recovery:
            self._recovered_indexes[pack] = raw_index
        self._cache_index(pack, raw_index)
        bits_lowest_first = f"{self._dropped_bitmap(pack):b}"[::-1]
        return PackIndex(pack, backups, {position for position, bit in enumerate(bits_lowest_first) if bit == "1"})

    def _cache_index(self, pack: str, raw: bytes) -> None:
        # Retired packs are not cached. They have one directory per day, so the total would be unbounded.
        if not is_retired(self.directory) and sum(map(len, self._index_cache.values())) < INDEX_CACHE_BYTES_MAX:
            self._index_cache[pack] = raw

    async def _read_object[T](self, pack: str, suffix: str, decode: Callable[[bytes], T]) -> T | None:
        """Reads and decodes an object. Returns None if it is corrupt, unreadable or missing. Raises _PackReplaced."""
        name = f"{self.prefix}{pack}.{suffix}"
        try:
            return decode(await self.objects.get(name))
        except NewerStream as error:
            raise NewerStream(f"{name}: {error}") from None
        except (DamagedStream, ObjectTooLarge) as error:
            self.damaged[name] = DamagedStream(f"{name} is damaged: {error}")
        except StorageFailed as error:
            await self.refresh()  # raises if the entire storage is unavailable
            self.damaged[name] = Unreadable(f"{name} can't be read: {error}")
        except ObjectNotFound:
            if suffix == "pack":  # a killed client may leave a pack without its index, but not the reverse
                await self.refresh()
                if pack not in self.names:
                    raise _PackReplaced from None
                self.damaged[name] = DamagedStream(f"{name} is missing")
        return None

    async def contents(
        self, index: PackIndex, backups: Iterable[PackedBackup]
    ) -> list[tuple[PackedBackup, Content | DamagedStream]]:
        """Returns each of these backups of a pack with its content, or with the error that prevents reading it.

        If the pack has been replaced, the result is empty, and the ongoing `indexes` call yields the new pack later.
        """
        backups = list(backups)
        if not backups:
            return []
        try:
            items = await self._read_object(index.pack, "pack", decode_pack)
        except _PackReplaced:
            return []
        name = f"{self.prefix}{index.pack}.pack"
        contents = {(backup.space, backup.id): content for backup, content in items or ()}
        error = self.damaged.get(name) or DamagedStream(f"{name} lacks backups that its index lists")
        return [(backup, contents.get((backup.space, backup.id), error)) for backup in backups]

    async def find(
        self, ids_by_space: Mapping[str, str], packs_to_verify: Set[str] = frozenset()
    ) -> AsyncIterator[PackedBackup]:
        """Yields the requested backups that exist. Those in `packs_to_verify` are read, and skipped unless intact."""
        pending_ids = dict(ids_by_space)
        if pending_ids:
            async for index in self.indexes(preferred_ids=set(ids_by_space.values())):
                matches = [backup for backup in index.remaining_backups() if pending_ids.get(backup.space) == backup.id]
                if index.pack in packs_to_verify:
                    matches = [
                        backup
                        for backup, content in await self.contents(index, matches)
                        if isinstance(content, Content)
                    ]
                for backup in matches:
                    del pending_ids[backup.space]
                    yield backup
                if not pending_ids:
                    return

    def sample(self, bytes_max: int, rng: Random) -> set[str]:
        """Returns random packs that total about `bytes_max`, and all packs whose .pack object is missing or empty."""
        sizes = {pack: self._file_sizes.get(f"{pack}.pack", 0) for pack in sorted(self.names)}
        probability = bytes_max / max(1, sum(sizes.values()))
        return {pack for pack, nbytes in sizes.items() if not nbytes or rng.random() < probability}

    async def read(
        self, ids_by_space: Mapping[str, str], errors: dict[str, DamagedStream]
    ) -> AsyncIterator[list[PackItem]]:
        """Yields the requested backups with their contents, one pack at a time. Adds failures to `errors`, by space."""
        pending_ids = dict(ids_by_space)
        if pending_ids:
            async for index in self.indexes(preferred_ids=set(ids_by_space.values())):
                items = []
                matches = (backup for backup in index.backups if pending_ids.get(backup.space) == backup.id)
                for backup, content in await self.contents(index, matches):
                    if isinstance(content, Content):
                        items.append((backup, content))
                        del pending_ids[backup.space]
                        errors.pop(backup.space, None)  # another pack may have held a corrupt copy of the same backup
                    else:
                        errors[backup.space] = content
                yield items
                if not pending_ids:
                    return
        for space in pending_ids.keys() - errors.keys():
            errors[space] = DamagedStream(
                f"{self.objects.location} has no pack with backup {pending_ids[space]} of {space}"
            )

    def next_id(self, now: datetime) -> str:
        """Returns an ID that sorts after those of all known packs and drop lists."""
        return next_id(now, max((name[:ID_CHARS] for name in (*self.names, *self._drop_lists)), default=None))

    async def put(self, pack: str, items: Sequence[PackItem]) -> list[PackedBackup]:
        """Stores a pack, and returns its backups."""
        backups, index, encoded_pack = encode_pack(items)
        await self.objects.put(f"{self.prefix}{pack}.pack", encoded_pack)
        await self._put_index(pack, index)
        self._cache_index(pack, index)
        return backups

    async def _put_index(self, pack: str, index: bytes) -> None:
        await self.objects.put(f"{self.prefix}{pack}.index", index)
        await self.refresh()
        if f"{pack}.pack" not in self._file_sizes:
            # Another client has already replaced the pack. An index without its pack would look like data loss.
            await self.objects.delete(f"{self.prefix}{pack}.index")
            self._file_sizes.pop(f"{pack}.index", None)

    async def repair_indexes(self) -> None:
        """Rewrites the .index objects that earlier reads found corrupt or missing."""
        for pack in sorted(self._recovered_indexes.keys() & self.names):
            await self._put_index(pack, self._recovered_indexes.pop(pack))

    async def drop(self, positions: Mapping[str, Iterable[int]], now: datetime) -> None:
        """Marks the backups at these positions of each pack as deleted, and merges all drop lists into one."""
        bitmaps: dict[str, str] = {}
        for pack in sorted(self.names):
            new_bits = sum(1 << position for position in set(positions.get(pack, ())))
            if bitmap := self._dropped_bitmap(pack) | new_bits:
                bitmaps[pack] = f"{bitmap:x}"
        old_lists = self._drop_lists
        is_up_to_date = list(old_lists.values()) == ([bitmaps] if bitmaps else [])
        if is_up_to_date:
            return
        drop_list = DropList(version=VERSION, id=self.next_id(now), space=self.directory, packs=bitmaps)
        if bitmaps:
            await self.objects.put(
                f"{self.prefix}{drop_list.id}.json", append_document_checksum(msgspec.json.encode(drop_list))
            )
        self._drop_lists = {f"{drop_list.id}.json": bitmaps} if bitmaps else {}
        for file in old_lists:
            await self.objects.delete(self.prefix + file)

    async def compact_drop_lists(self, now: datetime) -> None:
        """Merges the drop lists, and removes their entries for packs that no longer exist."""
        await self.drop({}, now)

    async def repack(self, packs: Iterable[str], is_referenced: BackupFilter, now: datetime) -> None:
        """Replaces these packs with new ones that omit the dropped backups, unless a run references them.

        A corrupt pack is left in place as long as any of its backups must be retained. If another client replaces one
        of the copied packs concurrently, the new packs are discarded.
        """
        writer = PackWriter(self, now)
        copied_packs: set[str] = set()
        copied_spaces_by_id = defaultdict[str, set[str]](set)  # concurrent clients may have left a backup in two packs
        for pack in sorted(packs):
            with suppress(_PackReplaced):
                if (index := await self._read_index(pack)) is None:
                    continue
                retained_backups = [
                    backup
                    for position, backup in enumerate(index.backups)
                    if position not in index.dropped or is_referenced(backup)
                ]
                items = [
                    (backup, content)
                    for backup, content in await self.contents(index, retained_backups)
                    if isinstance(content, Content)
                ]
                if len(items) != len(retained_backups):
                    continue
                copied_packs.add(pack)
                for backup, content in items:
                    if backup.space not in copied_spaces_by_id[backup.id]:
                        copied_spaces_by_id[backup.id].add(backup.space)
                        await writer.add(backup, content)
        await writer.flush()
        await self.refresh()
        if copied_packs <= self.names:
            await self.delete(sorted(copied_packs))
        else:  # another client may have erased a space, which the copies would bring back
            await self.delete(writer.names)

    async def delete(self, packs: Iterable[str]) -> None:
        """Deletes packs whose remaining backups also exist elsewhere."""
        for pack in packs:
            for file in (f"{pack}.index", f"{pack}.pack"):
                await self.objects.delete(self.prefix + file)
                self._file_sizes.pop(file, None)

    async def erase(
        self, is_selected: BackupFilter, read_references: Callable[[], Awaitable[BackupFilter]], now: datetime
    ) -> None:
        """Drops the selected backups and removes their data, by rewriting every pack that contains one.

        `read_references` returns a filter for the backups that runs currently reference. Raises DamagedStream if data
        may remain in a corrupt pack.
        """
        for _ in range(ERASE_ROUNDS_MAX):
            await self.refresh()
            positions = {}
            async for index in self.indexes():
                if selected_positions := [
                    position for position, backup in enumerate(index.backups) if is_selected(backup)
                ]:
                    positions[index.pack] = selected_positions
            await self.drop(positions, now)
            affected_packs = [pack for pack in positions if f"{pack}.pack" in self._file_sizes]
            if intact_packs := [pack for pack in affected_packs if f"{self.prefix}{pack}.pack" not in self.damaged]:
                is_referenced = await read_references()
                for pack in intact_packs:
                    await self.repack([pack], is_referenced, now)
            elif corrupt_packs := affected_packs or sorted(self.unknown_contents.keys() & self.names):
                damage = self.damaged[f"{self.prefix}{corrupt_packs[0]}.pack"]
                raise DamagedStream(f"{damage}; it may still contain data from the space until you delete that object")
            else:
                return
        raise StorageFailed(f"{self.objects.location}: other clients keep copying the backups: try again")


class PackWriter:
    """Collects backups, and stores a pack whenever one is full."""

    def __init__(self, packs: Packs, now: datetime) -> None:
        self.id = packs.next_id(now)
        self.names: list[str] = []  # the packs written so far
        self._packs = packs
        self._items: list[PackItem] = []
        self._weight = 0

    async def add(self, backup: PackedBackup, content: Content) -> list[PackedBackup]:
        """Adds a backup to the current pack. If this fills the pack, stores it and returns its backups."""
        self._items.append((backup, content))
        self._weight += weight(backup)
        return await self.flush() if self._weight >= PACK_BYTES else []

    async def flush(self) -> list[PackedBackup]:
        """Stores the current pack unless it is empty, and returns its backups."""
        items = self._items
        self._items = []
        self._weight = 0
        if not items:
            return []
        self.names.append(f"{self.id}-{len(self.names):06}")
        return await self._packs.put(self.names[-1], items)
