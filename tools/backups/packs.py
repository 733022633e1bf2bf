"""The packs of one folder of runs: finds backups in them, adds packs, and takes backups out.

    packs/<runs>/<id>-<number>.pack     backups of many small spaces; stored first and deleted last
    packs/<runs>/<id>-<number>.index    a copy of its beginning, so that either names what the other has lost
    packs/<runs>/<id>.json              which backups are deleted, but still in their packs
    packs/<runs>-<day>/…                the same objects, for backups that were retired on that day (`retiring.py`)

No object is changed, and there are no locks. A client deletes a pack only after it has itself copied what stays, under
a name that sorts later. So whoever misses a pack lists again, and finds the copy.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Mapping, Sequence, Set
from contextlib import suppress
from datetime import datetime
from random import Random
from typing import Final, NamedTuple, TypeVar

import msgspec

from lastgood_server.tools.backups.documents import (
    VERSION,
    DropList,
    Packed,
    decode_document,
    is_id,
    next_id,
    seal_document,
)
from lastgood_server.tools.backups.objects import NoObject, Objects, ObjectTooLarge, StorageFailed
from lastgood_server.tools.backups.pack_format import (
    PACK_BYTES,
    Content,
    Item,
    decode_index,
    decode_pack,
    encode_pack,
    index_section,
    weight,
)
from lastgood_server.tools.streams.format import DamagedStream, NewerStream

PACKS_PREFIX: Final = "packs/"
INDEX_CACHE_BYTES_MAX: Final = 16 << 20  # of indexes, as they are stored
ID_CHARS: Final = 25
ERASE_ROUNDS_MAX: Final = 20
_PACK_FILE_PATTERN: Final = re.compile(r"(.{25}-[0-9]{6})\.(?:pack|index)")
T = TypeVar("T")
BackupFilter = Callable[[Packed], bool]


class _PackReplaced(Exception):
    """Another client has copied the pack's remaining backups and deleted the pack."""


class Unreadable(DamagedStream):
    """The storage is available, but fails to return this object. The failure may be temporary."""


class PackIndex(NamedTuple):
    """Lists the backups in a pack. `dropped` has the positions of those that have been deleted."""

    pack: str
    backups: list[Packed]
    dropped: Set[int]

    def living(self) -> list[Packed]:
        return [backup for position, backup in enumerate(self.backups) if position not in self.dropped]

    def is_sparse_without(self, positions: Iterable[int]) -> bool:
        """Tells whether the pack is thin once the backups in these places are deleted."""
        return is_sparse(
            sum(weight(self.backups[at]) for at in {*positions, *self.dropped}), sum(map(weight, self.backups))
        )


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

    def __init__(self, objects: Objects, directory: str) -> None:
        self.objects, self.folder, self.prefix = objects, directory, f"{PACKS_PREFIX}{directory}/"
        self.damaged: dict[str, DamagedStream] = {}
        self.unknown: dict[str, DamagedStream] = {}
        self._file_sizes: dict[str, int] = {}  # with their sizes
        self._drop_lists: dict[str, dict[str, str]] = {}  # `Dropped.packs` by file
        self._index_cache: dict[str, bytes] = {}
        self._recovered_indexes: dict[str, bytes] = {}  # indexes that had to be taken from their packs

    # ------------------------------------------------------------ reading

    async def refresh(self) -> None:
        """Lists the folder."""
        missed: set[str] = set()
        while True:
            self._file_sizes = {
                backup.name.removeprefix(self.prefix): backup.nbytes async for backup in self.objects.find(self.prefix)
            }
            files = {file for file in self._file_sizes if file.endswith(".json") and is_id(file[:-5])} - missed
            self._drop_lists = {file: packs for file, packs in self._drop_lists.items() if file in files}
            try:
                for file in sorted(files - self._drop_lists.keys()):
                    self._drop_lists[file] = await self._read_drop_list(self.prefix + file)
            except NoObject:  # another has taken its place
                missed.add(file)
            else:
                return

    async def _read_drop_list(self, name: str) -> dict[str, str]:
        try:
            return decode_document(name, await self.objects.get(name), DropList).packs
        except NewerStream:
            raise
        except (DamagedStream, ObjectTooLarge) as error:  # its backups are listed again, until the rules drop them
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
        def with_bytes(raw: bytes) -> tuple[bytes, list[Packed]]:
            return raw, decode_index(raw)

        found = (
            with_bytes(self._index_cache[pack])
            if pack in self._index_cache
            else await self._read_object(pack, "index", with_bytes)
        )
        if found is None:
            if (found := await self._read_object(pack, "pack", lambda raw: with_bytes(index_section(raw)))) is None:
                self.unknown[pack] = self.damaged[f"{self.prefix}{pack}.pack"]
                return None
            self._recovered_indexes[pack] = found[0]
        self._cache_index(pack, found[0])
        return PackIndex(
            pack,
            found[1],
            {position for position, bit in enumerate(f"{self._dropped_bitmap(pack):b}"[::-1]) if bit == "1"},
        )

    def _cache_index(self, pack: str, raw: bytes) -> None:
        # There is a retired folder for every day, so their caches would have no common limit.
        if not is_retired(self.folder) and sum(map(len, self._index_cache.values())) < INDEX_CACHE_BYTES_MAX:
            self._index_cache[pack] = raw

    async def _read_object(self, pack: str, suffix: str, decode: Callable[[bytes], T]) -> T | None:
        """Reads and decodes an object. Returns None if it is corrupt, unreadable or missing. Raises _PackReplaced."""
        name = f"{self.prefix}{pack}.{suffix}"
        try:
            return decode(await self.objects.get(name))
        except NewerStream as error:
            raise NewerStream(f"{name}: {error}") from None
        except (DamagedStream, ObjectTooLarge) as error:
            self.damaged[name] = DamagedStream(f"{name} is damaged: {error}")
        except StorageFailed as error:
            await self.refresh()  # fails if all of the storage does
            self.damaged[name] = Unreadable(f"{name} can't be read: {error}")
        except NoObject:
            if suffix == "pack":  # a killed client may leave a pack without its index, but not the reverse
                await self.refresh()
                if pack not in self.names:
                    raise _PackReplaced from None
                self.damaged[name] = DamagedStream(f"{name} is missing")
        return None

    async def contents(
        self, index: PackIndex, backups: Iterable[Packed]
    ) -> list[tuple[Packed, Content | DamagedStream]]:
        """Returns each of these backups of a pack with its content, or with the error that prevents reading it.

        If the pack has been replaced, the result is empty, and the ongoing `indexes` call yields the new pack later.
        """
        if not (backups := list(backups)):
            return []
        try:
            items = await self._read_object(index.pack, "pack", decode_pack)
        except _PackReplaced:
            return []
        name, found = (
            f"{self.prefix}{index.pack}.pack",
            {(backup.space, backup.id): content for backup, content in items or ()},
        )
        lost = self.damaged.get(name) or DamagedStream(f"{name} lacks backups that its index lists")
        return [(backup, found.get((backup.space, backup.id), lost)) for backup in backups]

    async def find(
        self, ids_by_space: Mapping[str, str], packs_to_verify: Set[str] = frozenset()
    ) -> AsyncIterator[Packed]:
        """Yields the requested backups that exist. Those in `packs_to_verify` are read, and skipped unless intact."""
        pending_ids = dict(ids_by_space)
        if pending_ids:
            async for index in self.indexes(preferred_ids=set(ids_by_space.values())):
                matches = [backup for backup in index.living() if pending_ids.get(backup.space) == backup.id]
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
    ) -> AsyncIterator[list[Item]]:
        """Yields the requested backups with their contents, one pack at a time. Adds failures to `errors`, by space."""
        pending_ids = dict(ids_by_space)
        if pending_ids:
            async for index in self.indexes(preferred_ids=set(ids_by_space.values())):
                items = []
                for backup, content in await self.contents(
                    index, (it for it in index.backups if pending_ids.get(it.space) == it.id)
                ):
                    if isinstance(content, Content):
                        items.append((backup, content))
                        del pending_ids[backup.space]
                        errors.pop(backup.space, None)  # two clients may have copied it
                    else:
                        errors[backup.space] = content
                yield items
                if not pending_ids:
                    return
        for space in pending_ids.keys() - errors.keys():
            errors[space] = DamagedStream(
                f"{self.objects.place} has no pack with backup {pending_ids[space]} of {space}"
            )

    # ------------------------------------------------------------ writing

    def next_id(self, now: datetime) -> str:
        """Returns an ID that sorts after those of all known packs and drop lists."""
        return next_id(now, max((name[:ID_CHARS] for name in (*self.names, *self._drop_lists)), default=None))

    async def put(self, pack: str, items: Sequence[Item]) -> list[Packed]:
        """Stores a pack, and returns its backups."""
        backups, index, encoded_pack = encode_pack(items)
        await self.objects.put(f"{self.prefix}{pack}.pack", encoded_pack)
        await self._put_index(pack, index)
        self._cache_index(pack, index)
        return backups

    async def _put_index(self, pack: str, index: bytes) -> None:
        await self.objects.put(f"{self.prefix}{pack}.index", index)
        await self.refresh()
        if f"{pack}.pack" not in self._file_sizes:  # another client has replaced it; with its index it would seem lost
            await self.objects.delete(f"{self.prefix}{pack}.index")
            self._file_sizes.pop(f"{pack}.index", None)

    async def repair_indexes(self) -> None:
        """Rewrites the .index objects that earlier reads found corrupt or missing."""
        for pack in sorted(self._recovered_indexes.keys() & self.names):
            await self._put_index(pack, self._recovered_indexes.pop(pack))

    async def drop(self, positions: Mapping[str, Iterable[int]], now: datetime) -> None:
        """Marks backups as deleted: by pack, their places."""
        bits = {
            pack: self._dropped_bitmap(pack) | sum(1 << position for position in set(positions.get(pack, ())))
            for pack in self.names
        }
        packs = {pack: f"{bits[pack]:x}" for pack in sorted(bits) if bits[pack]}
        before = self._drop_lists
        if list(before.values()) == [packs] * bool(packs):
            return
        marks = DropList(version=VERSION, id=self.next_id(now), space=self.folder, packs=packs)
        if packs:
            await self.objects.put(f"{self.prefix}{marks.id}.json", seal_document(msgspec.json.encode(marks)))
        self._drop_lists = {f"{marks.id}.json": packs} if packs else {}
        for file in before:
            await self.objects.delete(self.prefix + file)

    async def repack(self, packs: Iterable[str], is_needed: BackupFilter, now: datetime) -> None:
        """Replaces packs by fewer ones without the deleted backups, except those needed. Leaves a damaged pack while
        anything in it stays. Does nothing if another client has been faster."""
        writer, sources, copied = PackWriter(self, now), set[str](), defaultdict[str, set[str]](set)
        for pack in sorted(packs):
            with suppress(_PackReplaced):
                if (index := await self._read_index(pack)) is None:
                    continue
                staying = [
                    backup
                    for position, backup in enumerate(index.backups)
                    if position not in index.dropped or is_needed(backup)
                ]
                items = [(backup, it) for backup, it in await self.contents(index, staying) if isinstance(it, Content)]
                if len(items) == len(staying):
                    sources.add(pack)
                    for backup, content in items:
                        if backup.space not in copied[backup.id]:
                            copied[backup.id].add(backup.space)
                            await writer.add(backup, content)
        await writer.flush()
        await self.refresh()
        # The other client may have erased a space, which these copies would bring back.
        await self.delete(sorted(sources) if sources <= self.names else writer.names)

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
            elif corrupt_packs := affected_packs or sorted(self.unknown.keys() & self.names):
                damage = self.damaged[f"{self.prefix}{corrupt_packs[0]}.pack"]
                raise DamagedStream(f"{damage}; it may still contain data from the space until you delete that object")
            else:
                return
        raise StorageFailed(f"{self.objects.place}: other clients keep copying the backups: try again")


class PackWriter:
    """Collects backups, and stores a pack whenever one is full."""

    def __init__(self, packs: Packs, now: datetime) -> None:
        self.id, self.names = packs.next_id(now), list[str]()
        self._packs, self._items, self._weight = packs, list[Item](), 0

    async def add(self, backup: Packed, content: Content) -> list[Packed]:
        """Adds a backup to the current pack. If this fills the pack, stores it and returns its backups."""
        self._items.append((backup, content))
        self._weight += weight(backup)
        return await self.flush() if self._weight >= PACK_BYTES else []

    async def flush(self) -> list[Packed]:
        items, self._items, self._weight = self._items, [], 0
        if not items:
            return []
        self.names.append(f"{self.id}-{len(self.names):06}")
        return await self._packs.put(self.names[-1], items)
