"""All spaces of a node: recently used ones as objects, every other as its packed image (node/state/packed.py).

An object is whole, or has only what small writes need (node/state/partly_unpacked.py). Looking a space up gives the
whole object in each case. Decisions of apply never depend on which it was.

Readers get a space's facts from `Registry.look_up`, and ask `Spaces` for what else they need: neither unpacks it.
"""

from __future__ import annotations

import gc
import weakref
from array import array
from bisect import bisect_left, bisect_right, insort
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import chain
from typing import Final, NamedTuple, TypeAlias

import numpy as np

from lastgood_server.node.log.results import PolicyRecord, SnapshotInfo
from lastgood_server.node.pages.heap import U32, Heap
from lastgood_server.node.pages.page_table import Leaves, slot_of
from lastgood_server.node.state.image import SpaceMeta
from lastgood_server.node.state.packed import (
    AnyImage,
    Brief,
    Packed,
    Row,
    Summary,
    lasting_at,
    policy_at,
    stamp_of,
    unpack,
)
from lastgood_server.node.state.partly_unpacked import change_snapshots, repack
from lastgood_server.node.state.space import SpaceState
from lastgood_server.node.undo.window import Entry, Weight
from lastgood_server.wal.checks import invariant

# How many spaces stay whole. Rolling back an update of 10,000 takes three times as long if each must be unpacked
# first. But each space adds up to sixteen objects to the pauses of the garbage collector.
OBJECTS_MAX: Final = 12_288
PARTLY_FACTOR: Final = 5  # so many times more stay partly unpacked: these are smaller, and the collector skips them
TRIED_AT_ONCE: Final = 2  # spaces that may be packed for each that is used again
UNPACKED_MAX: Final = 128  # before the collector has to look at them
PIECE_NAMES: Final = 1_024
GONE_FEW: Final = 64

SpaceFacts: TypeAlias = Brief | SpaceState  # a space for reading: the fields of `Brief`
Numbers: TypeAlias = Row | SpaceState  # its `size`, `lvc`, `epoch` and `seen`, which cost far less
Tables: TypeAlias = list[tuple[int | None, Leaves]]  # by snapshot; None: the live state, 0: kept by undo records


class FirstPage(NamedTuple):
    """A snapshot, and the slot of its page 0."""

    heap: Heap
    facts: SnapshotInfo
    slot: int
    root: bytes | None


class Spaces:
    """Storage of all spaces, accessed by `ByName` and `ByUid`. `images` are those of the last freeze or newer. The
    image of a space without an object is always its present state."""

    def __init__(self) -> None:
        self.uids: dict[str, int] = {}
        # The `gc.freeze` of a starting node misses an empty plain dict. Each full collection would visit its entries.
        self.objects = defaultdict[int, SpaceState]()
        self.whole = OrderedDict[int, None]()  # uids of the whole ones, oldest first
        self._partly = OrderedDict[int, None]()  # and of the others
        self.images: dict[int, AnyImage] = {}
        self.replaced: list[AnyImage] = []  # since the last freeze; the durable checkpoint may need their pages
        self._newer = set[int]()  # uids of images that no freeze has seen: these can be freed when they are replaced
        self.objects_max = OBJECTS_MAX
        self.packed_snapshots = 0  # of living spaces, as far as no object has them
        self.names = Names()
        self.order = array("Q")  # uids, ascending; some may have gone
        self._gone = 0  # so many of these
        self._unpacked = 0  # since the collector looked
        self.unpack_partly: Callable[[Packed], SpaceState] = _nothing_is_packed
        self.open: Callable[[SpaceState], object] = lambda space: None  # unpacks what `unpack_partly` has left packed
        self.pack: Callable[[SpaceState], Packed | None] = lambda space: None  # None: it has to stay an object
        self.let_go: Callable[[int], object] = lambda uid: None  # hears of each object that went

    def add(self, space: SpaceState) -> None:
        """Adds a new space, unless it is there already."""
        if not self.order or space.uid > self.order[-1]:
            self.order.append(space.uid)
        self.objects[space.uid], self.whole[space.uid] = space, None
        self._pack_some()

    def remove(self, space: SpaceState) -> None:
        """Removes a space for good. The checkpoint may still need its pages."""
        del self.objects[space.uid], self.whole[space.uid]
        self.replace(space.uid, None)
        self._gone += 1
        if self._gone > GONE_FEW + len(self.order) // 2:
            self.order = array("Q", [uid for uid in self.order if uid in self.objects or uid in self.images])
            self._gone = 0

    def __len__(self) -> int:
        return len(self.order) - self._gone

    def name(self, name: str, uid: int) -> None:
        """Gives the name to that space."""
        self.uids[name] = uid
        self.names.add(name)

    def unname(self, name: str) -> None:
        """Frees the name."""
        del self.uids[name]
        self.names.remove(name)

    def rename_all(self, uids: dict[str, int]) -> None:
        """Gives these names to these spaces, and frees all other names."""
        self.uids.clear()
        self.uids.update(uids)
        self.names = Names(uids)

    def replace(self, uid: int, image: AnyImage | None) -> None:
        """Replaces the image of a space, or removes it."""
        before = self.images.get(uid)
        if before is image:
            return
        if uid not in self._newer:
            self._newer.add(uid)
            if before is not None:
                self.replaced.append(before)
        if image is not None:
            self.images[uid] = image
        else:
            del self.images[uid]

    def freeze(self, made: dict[int, AnyImage]) -> None:
        """Takes the images of changed spaces that `replace` has not got, and notes that a freeze has seen all."""
        self.replaced += filter(None, map(self.images.get, made))
        self.images.update(made)
        self._newer.clear()

    def take_replaced(self) -> list[AnyImage]:
        """Returns the images that were replaced since the last call."""
        replaced, self.replaced = self.replaced, []
        return replaced

    def weigh(self, uid: int) -> Weight | None:
        """Returns the weight of a packed space's undo window."""
        image = self.images.get(uid)
        if not isinstance(image, Packed):
            return None
        row = image.row
        return Weight(row.records, row.counted, row.retained_bytes, row.retains != 0)

    def entry(self, uid: int, lvc: int) -> Entry | None:
        """Returns the entry of that LVC in a packed space's undo window, if there is one."""
        packed = self.packed(uid)
        return None if packed is None else packed.entry(lvc)

    def restore(self, images: dict[int, AnyImage], found: Summary, filed: set[int]) -> None:
        """Loads the spaces of a whole state. The caller files those that are not packed, and each of `filed`."""
        self.images = images
        self.order = array("Q", sorted(images))
        named = zip(found.names, found.uids, strict=True)
        # The name of a deleted space may belong to another space by now.
        self.uids.update(((name, uid) for name, uid in named if uid not in filed) if filed else named)
        self.packed_snapshots = found.snapshots
        self.names = Names(self.uids)

    def uid_of(self, name: str) -> int | None:
        """Returns the uid of the space that `ByName` finds by that name."""
        return name.uid if type(name) is Deleted else self.uids.get(name)

    def packed(self, uid: int | None) -> Packed | None:
        """Returns the present state of a space that has no whole object."""
        if (space := self.objects.get(uid or 0)) is not None:
            return None if space.left is None else repack(space, space.left)
        image = self.images.get(uid or 0)
        return image if isinstance(image, Packed) else None

    def last_packed(self, uid: int) -> Packed | None:
        """Like `packed`, but small writes may have followed. A new row would make the next write copy its page."""
        space = self.objects.get(uid)
        return self.packed(uid) if space is None else space.left and space.left[0]

    def brief(self, uid: int) -> Brief | None:
        """Returns the facts of a space that has no whole object."""
        packed = self.last_packed(uid)
        return None if packed is None else packed.brief(self.objects.get(uid))

    # ------------------------------------------------------------ questions that unpack nothing

    def page_size(self, uid: int) -> int:
        """Returns the page size of a space, which stays packed; 0 if there is no such space."""
        space = self.objects.get(uid) or self.packed(uid)
        return 0 if space is None else space.heap.page_size

    def size_max(self, uid: int) -> int:
        """Returns the size limit of a space, which stays packed; 0 if there is no such space."""
        if (space := self.objects.get(uid)) is not None:
            return space.max_pages * space.page_size
        packed = self.packed(uid)
        return 0 if packed is None else packed.row.max_pages * packed.heap.page_size

    def policy(self, uid: int) -> PolicyRecord:
        """Returns the policy of an existing space, which stays packed."""
        packed = None if uid in self.objects else self.packed(uid)
        return self.objects[uid].policy if packed is None else policy_at(packed.raw, lasting_at(packed.row))

    def numbers(self, uid: int) -> Numbers | None:
        if (space := self.objects.get(uid)) is not None:
            return space
        packed = self.packed(uid)
        return None if packed is None else packed.row

    def changed_ms(self, uid: int) -> int | None:
        """Returns the wall time of the last change, without pending bulk operations. The space stays packed."""
        if (space := self.objects.get(uid)) is not None:
            return None if space.changed is None else space.changed[1]
        stamp = None if (packed := self.packed(uid)) is None else stamp_of(packed.raw, packed.row)
        return None if stamp is None else stamp[1]

    def name_of(self, uid: int) -> str:
        """Returns the name of an existing space."""
        return (self.last_packed(uid) or self.objects[uid]).name

    def is_deleted(self, uid: int) -> bool:
        """Tells whether an existing space is deleted, and can be restored."""
        if (packed := self.last_packed(uid)) is None:
            return self.objects[uid].gone is not None
        return packed.is_special and packed.brief().gone is not None

    def is_plainly_at(self, uid: int, lvc: int, seen: int) -> bool:
        """True if a space is certainly living, at that LVC, and has followed bulk operation `seen`."""
        packed = self.packed(uid)
        return packed is not None and packed.is_plainly_at(lvc, seen)

    def newest_key(self, uid: int) -> int:
        """Returns the place of the last change in the log, 0 if the undo window does not have it."""
        if (space := self.objects.get(uid)) is not None:
            return space.window.newest_key
        packed = self.packed(uid)
        return 0 if packed is None else packed.newest_key

    def resting(self, uid: int) -> tuple[SpaceMeta, int] | None:
        """Returns a space's settings and counters, and the first LVC of its undo window. None: it is in use, and
        looking it up costs no more."""
        packed = self.packed(uid)
        return None if packed is None else packed.look()

    def first_page(self, uid: int) -> tuple[Numbers, Heap, int] | None:
        """Returns a space with the slot of its page 0, which is valid within this tick."""
        if (space := self.objects.get(uid)) is not None:
            return space, space.heap, slot_of(space.table.leaves, 0)
        if (packed := self.packed(uid)) is None:
            return None
        row = packed.row
        return row, packed.heap, packed.first_slot(row)

    def first_page_at(self, uid: int, ref: str) -> FirstPage | None:
        """Does the same for the snapshot with that id or `@label`."""
        space = self.objects.get(uid)
        if space is not None and space.left is None:
            found = space.find(ref)
            return None if found is None else FirstPage(space.heap, found.facts, slot_of(found.leaves, 0), found.root)
        packed = self.last_packed(uid)
        if packed is None or (facts_and_slot := packed.snapshot(ref)) is None:
            return None
        return FirstPage(packed.heap, *facts_and_slot, None)

    def frozen(self, uid: int) -> tuple[Heap, Leaves]:
        """Returns the present page table of an existing space, which later writes leave unchanged."""
        if (packed := self.packed(uid)) is not None:
            return packed.heap, packed.leaves()
        table = self.objects[uid].table
        return table.heap, table.freeze()

    def present(self, uid: int) -> tuple[Numbers, Heap, Leaves] | None:
        """Returns a space with its page table, which is valid within this tick."""
        if (space := self.objects.get(uid)) is not None and space.left is None:
            return space, space.heap, space.table.leaves
        packed = self.packed(uid)
        return None if packed is None else (packed.row, packed.heap, packed.leaves())

    def finish_some(self, uid: int) -> bool:
        """Does some of the work that a rollback has left for `frozen`. Returns whether there was any."""
        space = self.objects.get(uid)
        return space is not None and space.table.finish_some()

    def tables_with(self, uid: int, heap: Heap, slots: U32) -> Tables:
        """Returns all page tables of a space, unless they certainly have none of these slots."""
        if (packed := self.packed(uid)) is not None:
            if packed.heap is not heap or not np.isin(np.frombuffer(packed.slots, np.uint32), slots).any():
                return []
            image = unpack(packed)
            live, kept = image.leaves, image.window.retained
            taken = [(snapshot.meta.facts.id, snapshot.leaves) for snapshot in image.snapshots]
        elif (space := self.objects.get(uid)) is not None and space.heap is heap:
            live, kept = space.table.leaves, space.window.retained
            taken = [(identity, snapshot.leaves) for identity, snapshot in space.snapshots.items()]
        else:
            return []
        return [(None, live), *taken, *((0, leaves) for leaves in kept.values())]

    @property
    def snapshots(self) -> int:
        """Snapshots of all living spaces."""
        living = (space for uid in self.whole if (space := self.objects[uid]).gone is None)
        return sum(len(space.snapshots) for space in living) + self.packed_snapshots

    # ------------------------------------------------------------ unpacking and packing

    def use(self, uid: int) -> SpaceState | None:
        """Makes the object of a packed space and returns it; None if there is no such space. The object may lack parts
        that small writes don't need."""
        image = self.images.get(uid)
        if not isinstance(image, Packed):
            return None
        space = self.objects[uid] = self.unpack_partly(image)
        self._partly[uid] = None
        if space.left is not None and space.left[1].retains:  # to evict such a record needs the pages
            self.opened(space)
        self._pack_some()
        return space

    def _collect(self) -> None:
        """Runs the garbage collector on young objects. By itself it only runs when the number of objects grows. Here as
        many are freed as made, and it would find a hundred thousand young ones at once."""
        self._unpacked += 1
        if self._unpacked == UNPACKED_MAX:
            self._unpacked = 0
            if gc.isenabled():
                gc.collect(1)

    def opened(self, space: SpaceState | None) -> SpaceState | None:
        """Adds the missing parts to a space's object."""
        if space is not None and space.left is not None:
            self.open(space)
            self.whole[space.uid] = self._partly.pop(space.uid)
            if space.gone is None:
                self.packed_snapshots -= len(space.snapshots)
            self._collect()
        return space

    def find(self, name: str) -> SpaceState | None:
        """Returns the space of that name for a small write. The object may lack other parts."""
        uid = self.uids.get(name)
        return None if uid is None else self.objects.get(uid) or self.use(uid)

    def make_writable(self, space: SpaceState, writes: list[tuple[int, memoryview]]) -> None:
        """Unpacks more of a space from `find`, if it lacks the entries of a small transaction's pages."""
        leaves, page_size = space.table.leaves, space.page_size
        for offset, _ in writes if space.left is not None else ():
            page = offset // page_size
            leaf = leaves.get(page >> 8)
            if leaf is None or page & 255 >= len(leaf.slot_of):
                self.whole_one(space.uid)
                return

    def change_snapshots(self, space: SpaceState, taken_max: int, change: Callable[[SpaceState], object]) -> bool:
        """Takes and drops snapshots of a living space from `find` without unpacking more of it, if that is possible:
        see node/state/partly_unpacked.py."""
        if (left := space.left) is None or not change_snapshots(space, left, taken_max, change):
            return False
        self.packed_snapshots += (space.left or left)[1].snapshots - left[1].snapshots
        return True

    @property
    def has_many_whole(self) -> bool:
        return len(self.whole) > self.objects_max // 8

    def whole_one(self, uid: int) -> SpaceState | None:
        """Returns the whole object of a space."""
        space = self.objects.get(uid) or self.use(uid)
        if space is not None and space.left is not None:
            self.opened(space)
            self._pack_some()
        return space

    def _pack_some(self) -> None:
        """Packs the oldest objects, so that there are not too many. Spaces in use stay objects."""
        for uids, most in ((self.whole, self.objects_max), (self._partly, PARTLY_FACTOR * self.objects_max)):
            for _ in range(min(TRIED_AT_ONCE, len(uids) - most)):
                self.put_away(next(iter(uids)))

    def pack_oldest(self) -> bool:
        """Tries to pack the oldest object, a whole one first. Returns whether there was one."""
        if not self.objects:
            return False
        self.put_away(next(iter(self.whole or self._partly)))
        return True

    def put_away(self, uid: int, image: Packed | None = None) -> None:
        """Replaces an object by its packed image, which the caller may have made. One that is too large, or to which
        anybody still refers, stays and counts as the newest."""
        space = self.objects[uid]
        image = image or self.pack(space)
        uids = self.whole if space.left is None else self._partly
        uids.move_to_end(uid)
        if image is None:
            return
        self.replace(uid, image)
        counted = len(space.snapshots) if space.left is None and space.gone is None else 0
        there = weakref.ref(space)
        del space, self.objects[uid]
        if (still := there()) is not None:  # its user would continue with a stale object
            self.objects[uid] = still
            return
        del uids[uid]
        self.packed_snapshots += counted
        self.let_go(uid)


def _nothing_is_packed(packed: Packed) -> SpaceState:
    invariant(False, "who packs spaces unpacks them", name=packed.name)
    raise AssertionError


class ByUid(Mapping[int, SpaceState]):
    """Spaces by uid."""

    def __init__(self, spaces: Spaces) -> None:
        self._spaces = spaces

    def get(self, uid: int, default: None = None) -> SpaceState | None:  # type: ignore[override]
        return self._spaces.whole_one(uid)

    def __getitem__(self, uid: int) -> SpaceState:
        space = self.get(uid)
        if space is None:
            raise KeyError(uid)
        return space

    def __contains__(self, uid: object) -> bool:
        return uid in self._spaces.objects or uid in self._spaces.images

    def __iter__(self) -> Iterator[int]:
        return filter(self.__contains__, self._spaces.order[:])

    def __reversed__(self) -> Iterator[int]:
        return filter(self.__contains__, reversed(self._spaces.order))

    def __len__(self) -> int:
        return len(self._spaces)


class Deleted(str):
    """Name by which this node's own readers find a deleted space that can be restored. Requests can't contain one,
    because their names are plain text, and its text is no valid name."""

    __slots__ = ("uid",)

    def __new__(cls, name: str, uid: int) -> Deleted:
        made = super().__new__(cls, f"{name} (deleted)")
        made.uid = uid
        return made

    # Several deleted spaces may have had the same name, and must not share an entry of a dict.
    def __eq__(self, other: object) -> bool:
        return self.uid == other.uid if isinstance(other, Deleted) else super().__eq__(other)

    def __ne__(self, other: object) -> bool:
        return not self == other

    __hash__ = str.__hash__

    uid: int


class ByName(Mapping[str, SpaceState]):
    """Spaces by name."""

    def __init__(self, spaces: Spaces) -> None:
        self._spaces = spaces
        self._uid = spaces.uids.get

    def get(self, name: str, default: None = None) -> SpaceState | None:  # type: ignore[override]
        uid = self._uid(name)
        if uid is None:
            if type(name) is not Deleted:
                return None
            uid = name.uid
        return self._spaces.whole_one(uid)

    def __getitem__(self, name: str) -> SpaceState:
        space = self.get(name)
        if space is None:
            raise KeyError(name)
        return space

    def __contains__(self, name: object) -> bool:
        return name in self._spaces.uids

    def __iter__(self) -> Iterator[str]:
        return iter(list(self._spaces.uids))

    def __len__(self) -> int:
        return len(self._spaces.uids)


class Names:
    """Sorted names, in pieces, so that adding or removing one moves some hundreds of others and not a million."""

    def __init__(self, names: Iterable[str] = ()) -> None:
        ordered = sorted(names)
        self._pieces = [ordered[at : at + PIECE_NAMES] for at in range(0, len(ordered), PIECE_NAMES)]
        self._firsts = [piece[0] for piece in self._pieces]

    def add(self, name: str) -> None:
        if not self._pieces:
            self._pieces, self._firsts = [[name]], [name]
            return
        at = max(0, bisect_right(self._firsts, name) - 1)
        piece = self._pieces[at]
        insort(piece, name)
        self._firsts[at] = piece[0]
        if len(piece) > 2 * PIECE_NAMES:
            self._pieces[at : at + 1] = [piece[:PIECE_NAMES], piece[PIECE_NAMES:]]
            self._firsts.insert(at + 1, piece[PIECE_NAMES])

    def remove(self, name: str) -> None:
        at = bisect_right(self._firsts, name) - 1
        piece = self._pieces[at]
        del piece[bisect_left(piece, name)]
        if piece:
            self._firsts[at] = piece[0]
        else:
            del self._pieces[at], self._firsts[at]

    def below(self, name: str) -> int:
        """Returns how many names sort before that one, whether it exists or not."""
        at = bisect_right(self._firsts, name) - 1
        return 0 if at < 0 else sum(map(len, self._pieces[:at])) + bisect_left(self._pieces[at], name)

    def since(self, start: str) -> Iterator[str]:
        """Yields names from `start` on. Must not be continued after a name was added or removed."""
        if not self._pieces:
            return iter(())
        at = max(0, bisect_right(self._firsts, start) - 1)
        piece = self._pieces[at]
        return chain(piece[bisect_left(piece, start) :], chain.from_iterable(self._pieces[at + 1 :]))
