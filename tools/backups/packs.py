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
    Dropped,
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
    index_in,
    weight,
)
from lastgood_server.tools.streams.format import DamagedStream, NewerStream

FOLDER: Final = "packs/"
CACHED_BYTES_MAX: Final = 16 << 20  # of indexes, as they are stored
ID_CHARS: Final = 25
ERASE_ROUNDS_MAX: Final = 20
_NAME: Final = re.compile(r"(.{25}-[0-9]{6})\.(?:pack|index)")
T = TypeVar("T")
Choice = Callable[[Packed], bool]


class _Moved(Exception):
    """Another client has deleted the pack, and copied what stays."""


class Unreadable(DamagedStream):
    """The storage refuses this object, but works otherwise. That may pass."""


class Index(NamedTuple):
    """The backups of a pack, and the places of the deleted ones among them."""

    pack: str
    backups: list[Packed]
    dropped: Set[int]

    def living(self) -> list[Packed]:
        return [one for place, one in enumerate(self.backups) if place not in self.dropped]

    def is_thin_without(self, places: Iterable[int]) -> bool:
        """Tells whether the pack is thin once the backups in these places are deleted."""
        return is_thin(sum(weight(self.backups[at]) for at in {*places, *self.dropped}), sum(map(weight, self.backups)))


def is_thin(deleted_weight: int, whole_weight: int) -> bool:
    """Tells whether so much of a pack is deleted that the rest is worth copying."""
    return 2 * deleted_weight >= whole_weight


def retired_folder(folder: str, at: datetime) -> str:
    """Returns the folder for backups that are retired from `folder` at that time, which is in UTC."""
    return f"{folder}-{at:%Y%m%d}"


def is_retired(folder: str) -> bool:
    return "-" in folder


class Packs:
    """`damaged`: objects that were found to be, by name. `unknown`: packs of which it can't be told what they hold.
    Methods raise StorageFailed and NewerStream."""

    def __init__(self, objects: Objects, folder: str) -> None:
        self.objects, self.folder, self.prefix = objects, folder, f"{FOLDER}{folder}/"
        self.damaged: dict[str, DamagedStream] = {}
        self.unknown: dict[str, DamagedStream] = {}
        self._files: dict[str, int] = {}  # with their sizes
        self._dropped: dict[str, dict[str, str]] = {}  # `Dropped.packs` by file
        self._cached: dict[str, bytes] = {}
        self._unindexed: dict[str, bytes] = {}  # indexes that had to be taken from their packs

    # ------------------------------------------------------------ reading

    async def refresh(self) -> None:
        """Lists the folder."""
        missed: set[str] = set()
        while True:
            self._files = {
                one.name.removeprefix(self.prefix): one.nbytes async for one in self.objects.find(self.prefix)
            }
            files = {file for file in self._files if file.endswith(".json") and is_id(file[:-5])} - missed
            self._dropped = {file: packs for file, packs in self._dropped.items() if file in files}
            try:
                for file in sorted(files - self._dropped.keys()):
                    self._dropped[file] = await self._read_dropped(self.prefix + file)
            except NoObject:  # another has taken its place
                missed.add(file)
            else:
                return

    async def _read_dropped(self, name: str) -> dict[str, str]:
        try:
            return decode_document(name, await self.objects.get(name), Dropped).packs
        except NewerStream:
            raise
        except (DamagedStream, ObjectTooLarge) as error:  # its backups are listed again, until the rules drop them
            self.damaged[name] = DamagedStream(str(error))
            return {}

    @property
    def names(self) -> set[str]:
        """Names of the packs, without folder and suffix."""
        return {found[1] for file in self._files if (found := _NAME.fullmatch(file)) and is_id(file[:ID_CHARS])}

    def _bits(self, pack: str) -> int:
        bits = 0
        for packs in self._dropped.values():
            bits |= int(packs.get(pack, "0"), 16)
        return bits

    async def indexes(
        self, *, first: Collection[str] = (), among: Callable[[str], bool] = bool
    ) -> AsyncIterator[Index]:
        """Yields the indexes that can be read, newest first, but before all those of the ids `first`. `among`: chooses
        packs by name."""
        done: set[str] = set()
        while left := list(filter(among, self.names - done)):
            for pack in sorted(left, key=lambda name: (name[:ID_CHARS] in first, name), reverse=True):
                done.add(pack)
                with suppress(_Moved):
                    if (index := await self._index(pack)) is not None:
                        yield index

    async def _index(self, pack: str) -> Index | None:
        def with_bytes(raw: bytes) -> tuple[bytes, list[Packed]]:
            return raw, decode_index(raw)

        found = with_bytes(self._cached[pack]) if pack in self._cached else await self._get(pack, "index", with_bytes)
        if found is None:
            if (found := await self._get(pack, "pack", lambda raw: with_bytes(index_in(raw)))) is None:
                self.unknown[pack] = self.damaged[f"{self.prefix}{pack}.pack"]
                return None
            self._unindexed[pack] = found[0]
        self._cache(pack, found[0])
        return Index(pack, found[1], {place for place, bit in enumerate(f"{self._bits(pack):b}"[::-1]) if bit == "1"})

    def _cache(self, pack: str, raw: bytes) -> None:
        # There is a retired folder for every day, so their caches would have no common limit.
        if not is_retired(self.folder) and sum(map(len, self._cached.values())) < CACHED_BYTES_MAX:
            self._cached[pack] = raw

    async def _get(self, pack: str, suffix: str, decode: Callable[[bytes], T]) -> T | None:
        """Reads an object; None if it is damaged or lost. Raises _Moved."""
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
                    raise _Moved from None
                self.damaged[name] = DamagedStream(f"{name} is missing")
        return None

    async def contents(self, index: Index, wanted: Iterable[Packed]) -> list[tuple[Packed, Content | DamagedStream]]:
        """Reads these backups of a pack. Returns none if they have moved: `indexes` then yields their new pack too."""
        if not (wanted := list(wanted)):
            return []
        try:
            items = await self._get(index.pack, "pack", decode_pack)
        except _Moved:
            return []
        name, found = f"{self.prefix}{index.pack}.pack", {(one.space, one.id): content for one, content in items or ()}
        lost = self.damaged.get(name) or DamagedStream(f"{name} lacks backups that its index lists")
        return [(one, found.get((one.space, one.id), lost)) for one in wanted]

    async def find(self, ids: Mapping[str, str], checked: Set[str] = frozenset()) -> AsyncIterator[Packed]:
        """Yields those of these backups, given by space, that exist. Those in the packs `checked` must be sound too."""
        left = dict(ids)
        if left:
            async for index in self.indexes(first=set(ids.values())):
                found = [one for one in index.living() if left.get(one.space) == one.id]
                if index.pack in checked:
                    found = [one for one, content in await self.contents(index, found) if isinstance(content, Content)]
                for one in found:
                    del left[one.space]
                    yield one
                if not left:
                    return

    def sample(self, bytes_max: int, chance: Random) -> set[str]:
        """Returns random packs of about so many bytes, and all that are missing."""
        sizes = {pack: self._files.get(f"{pack}.pack", 0) for pack in sorted(self.names)}
        share = bytes_max / max(1, sum(sizes.values()))
        return {pack for pack, nbytes in sizes.items() if not nbytes or chance.random() < share}

    async def read(self, ids: Mapping[str, str], lost: dict[str, DamagedStream]) -> AsyncIterator[list[Item]]:
        """Yields these backups, given by space, pack by pack. In the end `lost` has those that can't be read."""
        left = dict(ids)
        if left:
            async for index in self.indexes(first=set(ids.values())):
                items = []
                for one, content in await self.contents(
                    index, (it for it in index.backups if left.get(it.space) == it.id)
                ):
                    if isinstance(content, Content):
                        items.append((one, content))
                        del left[one.space]
                        lost.pop(one.space, None)  # two clients may have copied it
                    else:
                        lost[one.space] = content
                yield items
                if not left:
                    return
        for space in left.keys() - lost.keys():
            lost[space] = DamagedStream(f"{self.objects.place} has no pack with backup {left[space]} of {space}")

    # ------------------------------------------------------------ writing

    def next_id(self, now: datetime) -> str:
        return next_id(now, max((name[:ID_CHARS] for name in (*self.names, *self._dropped)), default=None))

    async def put(self, pack: str, items: Sequence[Item]) -> list[Packed]:
        """Stores a pack, and returns its backups."""
        backups, index, whole = encode_pack(items)
        await self.objects.put(f"{self.prefix}{pack}.pack", whole)
        await self._put_index(pack, index)
        self._cache(pack, index)
        return backups

    async def _put_index(self, pack: str, index: bytes) -> None:
        await self.objects.put(f"{self.prefix}{pack}.index", index)
        await self.refresh()
        if f"{pack}.pack" not in self._files:  # another client has replaced it; with its index it would seem lost
            await self.objects.delete(f"{self.prefix}{pack}.index")
            self._files.pop(f"{pack}.index", None)

    async def mend_indexes(self) -> None:
        """Stores the indexes again that were found damaged or missing."""
        for pack in sorted(self._unindexed.keys() & self.names):
            await self._put_index(pack, self._unindexed.pop(pack))

    async def drop(self, places: Mapping[str, Iterable[int]], now: datetime) -> None:
        """Marks backups as deleted: by pack, their places."""
        bits = {pack: self._bits(pack) | sum(1 << place for place in set(places.get(pack, ()))) for pack in self.names}
        packs = {pack: f"{bits[pack]:x}" for pack in sorted(bits) if bits[pack]}
        before = self._dropped
        if list(before.values()) == [packs] * bool(packs):
            return
        marks = Dropped(version=VERSION, id=self.next_id(now), space=self.folder, packs=packs)
        if packs:
            await self.objects.put(f"{self.prefix}{marks.id}.json", seal_document(msgspec.json.encode(marks)))
        self._dropped = {f"{marks.id}.json": packs} if packs else {}
        for file in before:
            await self.objects.delete(self.prefix + file)

    async def repack(self, packs: Iterable[str], is_needed: Choice, now: datetime) -> None:
        """Replaces packs by fewer ones without the deleted backups, except those needed. Leaves a damaged pack while
        anything in it stays. Does nothing if another client has been faster."""
        writer, sources, copied = PackWriter(self, now), set[str](), defaultdict[str, set[str]](set)
        for pack in sorted(packs):
            with suppress(_Moved):
                if (index := await self._index(pack)) is None:
                    continue
                staying = [
                    one for place, one in enumerate(index.backups) if place not in index.dropped or is_needed(one)
                ]
                items = [(one, it) for one, it in await self.contents(index, staying) if isinstance(it, Content)]
                if len(items) == len(staying):
                    sources.add(pack)
                    for one, content in items:
                        if one.space not in copied[one.id]:
                            copied[one.id].add(one.space)
                            await writer.add(one, content)
        await writer.flush()
        await self.refresh()
        # The other client may have erased a space, which these copies would bring back.
        await self.delete(sorted(sources) if sources <= self.names else writer.names)

    async def delete(self, packs: Iterable[str]) -> None:
        """Deletes packs whose remaining backups also exist elsewhere."""
        for pack in packs:
            for file in (f"{pack}.index", f"{pack}.pack"):
                await self.objects.delete(self.prefix + file)
                self._files.pop(file, None)

    async def erase(self, is_meant: Choice, needed: Callable[[], Awaitable[Choice]], now: datetime) -> None:
        """Removes the bytes of these backups. `needed`: finds out which backups runs name now. Raises DamagedStream if
        bytes stay in a damaged pack."""
        for _ in range(ERASE_ROUNDS_MAX):
            await self.refresh()
            places = {}
            async for index in self.indexes():
                if meant := [place for place, one in enumerate(index.backups) if is_meant(one)]:
                    places[index.pack] = meant
            await self.drop(places, now)
            there = [pack for pack in places if f"{pack}.pack" in self._files]
            if sound := [pack for pack in there if f"{self.prefix}{pack}.pack" not in self.damaged]:
                is_needed = await needed()
                for pack in sound:
                    await self.repack([pack], is_needed, now)
            elif there := there or sorted(self.unknown.keys() & self.names):
                damage = self.damaged[f"{self.prefix}{there[0]}.pack"]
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
        """Returns the backups that were stored just now."""
        self._items.append((backup, content))
        self._weight += weight(backup)
        return await self.flush() if self._weight >= PACK_BYTES else []

    async def flush(self) -> list[Packed]:
        items, self._items, self._weight = self._items, [], 0
        if not items:
            return []
        self.names.append(f"{self.id}-{len(self.names):06}")
        return await self._packs.put(self.names[-1], items)
