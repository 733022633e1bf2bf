"""Stores all spaces of a node, and caches the recently used ones as objects.

A space is in one of three forms:

- Packed: it has no object, and its image in `Spaces.images` is its current state (node/state/packed.py).
- Partly unpacked: its object has only what small writes need (node/state/partly_unpacked.py).
- Fully unpacked: its object has all attributes. `SpacesByName` and `SpacesByUid` always return this form.

The decisions of apply never depend on the form. An object is evicted only if nothing else refers to it, so a space
never has two objects. Readers avoid unpacking by using `Registry.metadata_of` and the query methods of `Spaces`.

A partly unpacked object keeps its source in `packed_parts`: (packed image, fixed fields, undecoded bytes). In a fully
unpacked object, `packed_parts` is None. The fixed fields (`Row`) hold only numbers; `row.snapshots` is a count.
"""

import gc
import weakref
from array import array
from collections import OrderedDict, defaultdict
from collections.abc import Callable, Iterator, Mapping
from typing import Final, NamedTuple

import numpy as np

from lastgood_server.node.log.levels import FIRST_LEVEL
from lastgood_server.node.log.results import PolicyRecord, SnapshotInfo
from lastgood_server.node.pages.digest import LEAF_PAGES
from lastgood_server.node.pages.heap import Heap, U32Array
from lastgood_server.node.pages.page_table import Leaves, slot_of
from lastgood_server.node.state.image import SpaceMeta
from lastgood_server.node.state.packed import (
    AnyImage,
    Packed,
    PackedSummary,
    Row,
    cold_offset,
    last_change_of,
    policy_at,
    unpack,
)
from lastgood_server.node.state.packed_batches import RecoverySummary
from lastgood_server.node.state.partly_unpacked import change_snapshots, repack
from lastgood_server.node.state.sorted_list import SortedList
from lastgood_server.node.state.space import SpaceState
from lastgood_server.node.undo.window import UndoEntry, WindowSize
from lastgood_server.wal.checks import invariant

# The number of spaces that stay fully unpacked. Rolling back an update of 10,000 spaces takes three times as long if
# each must be unpacked first, but each space adds up to sixteen objects to the garbage collector's pauses.
OBJECTS_MAX: Final = 12_288
# This multiple of OBJECTS_MAX stays partly unpacked. Such spaces are smaller, and the garbage collector skips them.
PARTLY_UNPACKED_FACTOR: Final = 5
MANY_UNPACKED_DIVISOR: Final = 8  # above 1/N of OBJECTS_MAX, small spaces are packed again as soon as they change
EVICTIONS_PER_ACCESS: Final = 2  # evictions attempted from each full cache when a space is added or unpacked
UNPACKS_PER_GC: Final = 128  # spaces that are fully unpacked between two explicit garbage collections
REMOVED_UIDS_SLACK: Final = 64  # `Spaces.sorted_uids` is rebuilt when its removed uids exceed half of it by this many

type SpaceMetadata = PackedSummary | SpaceState  # a read-only view with the fields of `PackedSummary`
type SpaceCounters = Row | SpaceState  # a much cheaper view with only counters, such as `size` and `lvc`
# Page tables with their snapshot ID. None denotes the live state, and 0 a table that an undo record retains.
type Tables = list[tuple[int | None, Leaves]]


class FirstPage(NamedTuple):
    """A snapshot, and the slot of its page 0."""

    heap: Heap
    snapshot_info: SnapshotInfo
    slot: int
    root: bytes | None  # the digest of its content, if known


class Spaces:
    """Holds every space as an object or as a packed image, and converts between these forms."""

    def __init__(self) -> None:
        self.uids: dict[str, int] = {}  # by name
        # `gc.freeze` at startup exempts this from garbage collection. It would skip an empty plain dict, which CPython
        # does not track; a defaultdict is always tracked.
        self.objects = defaultdict[int, SpaceState]()
        self.fully_unpacked = OrderedDict[int, None]()  # uids of the fully unpacked spaces, in eviction order
        self._partly_unpacked = OrderedDict[int, None]()  # uids of the other objects, in eviction order
        self.images: dict[int, AnyImage] = {}  # from the last freeze, or newer
        self.replaced: list[AnyImage] = []  # superseded images whose pages the durable checkpoint may still need
        self._unfrozen_uids = set[int]()  # spaces whose image is in no freeze, and can be freed once it is replaced
        self.objects_max = OBJECTS_MAX  # the capacity of `fully_unpacked`
        self.packed_snapshot_count = 0  # number of snapshots in spaces that are neither deleted nor fully unpacked
        self.names = SortedList[str]()
        self.sorted_uids = array("Q")  # all uids in ascending order, including some of removed spaces
        self._removed_count = 0  # number of removed spaces in `sorted_uids`
        self._unpacks_since_gc = 0
        # `Freezer` installs these callbacks.
        self.unpack_partly: Callable[[Packed], SpaceState] = _fail_without_freezer
        self.unpack_rest: Callable[[SpaceState], object] = lambda space: None
        self.pack: Callable[[SpaceState], Packed | None] = lambda space: None  # returns None if it cannot be packed
        self.on_evicted: Callable[[int], object] = lambda uid: None
        # This is called with each name that is bound or released, or whose space is rolled back immediately.
        self.on_content_changed: Callable[[str], object] = lambda name: None

    def add(self, space: SpaceState) -> None:
        """Adds a fully unpacked space. Adding it again is harmless."""
        if not self.sorted_uids or space.uid > self.sorted_uids[-1]:
            self.sorted_uids.append(space.uid)
        self.objects[space.uid] = space
        self.fully_unpacked[space.uid] = None
        self._evict_excess_objects()

    def remove(self, space: SpaceState) -> None:
        """Removes a space permanently. Its last frozen image stays alive, because the checkpoint may need its pages."""
        del self.objects[space.uid], self.fully_unpacked[space.uid]
        self.replace(space.uid, None)
        self._removed_count += 1
        if self._removed_count > REMOVED_UIDS_SLACK + len(self.sorted_uids) // 2:
            self.sorted_uids = array(
                "Q", [uid for uid in self.sorted_uids if uid in self.objects or uid in self.images]
            )
            self._removed_count = 0

    def __len__(self) -> int:
        return len(self.sorted_uids) - self._removed_count

    def bind_name(self, name: str, uid: int) -> None:
        self.uids[name] = uid
        self.names.add(name)
        self.on_content_changed(name)

    def unbind_name(self, name: str) -> None:
        del self.uids[name]
        self.names.remove(name)
        self.on_content_changed(name)

    def replace_name_index(self, uids: dict[str, int]) -> None:
        """Replaces the entire mapping from names to uids."""
        self.uids.clear()
        self.uids.update(uids)
        self.names = SortedList(uids)

    def replace(self, uid: int, image: AnyImage | None) -> None:
        """Replaces the image of a space, or removes the image if `image` is None."""
        old_image = self.images.get(uid)
        if old_image is image:
            return
        if uid not in self._unfrozen_uids:
            self._unfrozen_uids.add(uid)
            if old_image is not None:
                self.replaced.append(old_image)
        if image is not None:
            self.images[uid] = image
        else:
            del self.images[uid]

    def freeze(self, new_images: dict[int, AnyImage]) -> None:
        """Installs the new images that were not passed to `replace`, and records that all images are now frozen."""
        self.replaced += filter(None, map(self.images.get, new_images))
        self.images.update(new_images)
        self._unfrozen_uids.clear()

    def take_replaced(self) -> list[AnyImage]:
        """Returns the images that were replaced since the last call."""
        replaced_images = self.replaced
        self.replaced = []
        return replaced_images

    def undo_window_size(self, uid: int) -> WindowSize | None:
        """Returns the size of a packed space's undo window, or None if its image is not packed."""
        image = self.images.get(uid)
        if not isinstance(image, Packed):
            return None
        row = image.row
        return WindowSize(
            record_count=row.records,
            charged_bytes=row.counted,
            retained_bytes=row.retained_bytes,
            retains_pages=row.retains != 0,
        )

    def undo_entry(self, uid: int, lvc: int) -> UndoEntry | None:
        """Returns the entry of that LVC in a packed space's undo window, if there is one."""
        packed = self.packed(uid)
        return None if packed is None else packed.undo_entry(lvc)

    def restore(self, images: dict[int, AnyImage], summary: RecoverySummary, ever_deleted_uids: set[int]) -> None:
        """Loads the images of a whole state, and binds the names of its packed spaces.

        The caller must index the spaces that are not packed, and those in `ever_deleted_uids`.
        """
        self.images = images
        self.sorted_uids = array("Q", sorted(images))
        names_and_uids = zip(summary.names, summary.uids, strict=True)
        # The name of a deleted space may belong to another space by now.
        self.uids.update(
            ((name, uid) for name, uid in names_and_uids if uid not in ever_deleted_uids)
            if ever_deleted_uids
            else names_and_uids
        )
        self.packed_snapshot_count = summary.snapshot_count
        self.names = SortedList(self.uids)

    def uid_of(self, name: str) -> int | None:
        """Returns the uid of the space that `SpacesByName` finds by that name."""
        return name.uid if type(name) is DeletedName else self.uids.get(name)

    def packed(self, uid: int | None) -> Packed | None:
        """Returns the current state of a space in packed form, or None if it is fully unpacked or does not exist."""
        if (space := self.objects.get(uid or 0)) is not None:
            return None if space.packed_parts is None else repack(space, space.packed_parts)
        image = self.images.get(uid or 0)
        return image if isinstance(image, Packed) else None

    def last_packed(self, uid: int) -> Packed | None:
        """Returns the most recent packed form of a space, which may lack later small writes.

        Unlike `packed`, it does not build a new row, which would force the next write to copy its page.
        """
        space = self.objects.get(uid)
        if space is None:
            return self.packed(uid)
        if space.packed_parts is None:
            return None
        packed, _, _ = space.packed_parts
        return packed

    def packed_summary(self, uid: int) -> PackedSummary | None:
        """Returns the fields that bulk rollbacks and reads need, or None if the space is fully unpacked or missing."""
        packed = self.last_packed(uid)
        return None if packed is None else packed.summarize(self.objects.get(uid))

    # ------------------------------------------------------------ queries that do not unpack a space

    def page_size(self, uid: int) -> int:
        """Returns the page size of a space, or 0 if it does not exist."""
        space = self.objects.get(uid) or self.packed(uid)
        return 0 if space is None else space.heap.page_size

    def size_max(self, uid: int) -> int:
        """Returns the size limit of a space, or 0 if it does not exist."""
        if (space := self.objects.get(uid)) is not None:
            return space.max_pages * space.page_size
        packed = self.packed(uid)
        return 0 if packed is None else packed.row.max_pages * packed.heap.page_size

    def policy(self, uid: int) -> PolicyRecord:
        """Returns the policy of an existing space, which stays packed."""
        packed = None if uid in self.objects else self.packed(uid)
        # The policy is in the row's cold section, the part that writes do not change.
        return self.objects[uid].policy if packed is None else policy_at(packed.raw, cold_offset(packed.row))

    def counters(self, uid: int) -> SpaceCounters | None:
        """Returns the size and counters of a space, or None if it does not exist."""
        if (space := self.objects.get(uid)) is not None:
            return space
        packed = self.packed(uid)
        return None if packed is None else packed.row

    def changed_ms(self, uid: int) -> int | None:
        """Returns the wall time of the last change, without pending bulk operations. The space stays packed."""
        if (space := self.objects.get(uid)) is not None:
            _, wall_ms = space.last_change_stamp or (None, None)
            return wall_ms
        if (packed := self.packed(uid)) is None:
            return None
        _, wall_ms, _ = last_change_of(packed.raw, packed.row) or (None, None, None)
        return wall_ms

    def name_of(self, uid: int) -> str:
        """Returns the name of an existing space."""
        return (self.last_packed(uid) or self.objects[uid]).name

    def is_deleted(self, uid: int) -> bool:
        """Returns whether a space, which must be stored here, is deleted but restorable."""
        if (packed := self.last_packed(uid)) is None:
            return self.objects[uid].gone is not None
        return packed.has_timers_or_deletions and packed.summarize().gone is not None

    def is_certainly_at(self, uid: int, lvc: int, bulk_seq: int) -> bool:
        """Checks cheaply that a space is not deleted, is at `lvc`, and has caught up to bulk operation `bulk_seq`.

        False is inconclusive.
        """
        packed = self.packed(uid)
        return packed is not None and packed.is_certainly_at(lvc, bulk_seq)

    def newest_undo_key(self, uid: int) -> int:
        """Returns the log position (`UndoEntry.key`) of the last change, or 0 if the undo window is empty."""
        if (space := self.objects.get(uid)) is not None:
            return space.window.newest_key
        packed = self.packed(uid)
        return 0 if packed is None else packed.newest_key

    def packed_meta(self, uid: int) -> tuple[SpaceMeta, int] | None:
        """Returns the settings and counters of a packed space, and the first LVC of its undo window.

        Returns None for a fully unpacked space, for which an ordinary lookup is just as cheap.
        """
        packed = self.packed(uid)
        return None if packed is None else packed.read_meta()

    def first_page(self, uid: int) -> tuple[SpaceCounters, Heap, int] | None:
        """Returns the counters and heap of a space, and the slot of its page 0, valid until the caller yields."""
        if (space := self.objects.get(uid)) is not None:
            return space, space.heap, slot_of(space.table.leaves, 0)
        if (packed := self.packed(uid)) is None:
            return None
        row = packed.row
        return row, packed.heap, packed.first_slot(row)

    def first_page_at(self, uid: int, ref: str) -> FirstPage | None:
        """Locates page 0 of the snapshot with this ID or `@label`, which must not be a label of backups.

        The slot is valid until the caller yields.
        """
        space = self.objects.get(uid)
        if space is not None and space.packed_parts is None:
            snapshot = space.find(ref, FIRST_LEVEL)
            return (
                None
                if snapshot is None
                else FirstPage(space.heap, snapshot.facts, slot_of(snapshot.leaves, 0), snapshot.root)
            )
        packed = self.last_packed(uid)
        if packed is None or (info_and_slot := packed.snapshot(ref)) is None:
            return None
        return FirstPage(packed.heap, *info_and_slot, None)

    def freeze_table(self, uid: int) -> tuple[Heap, Leaves]:
        """Returns the heap and an immutable copy of the current page table of an existing space."""
        if (packed := self.packed(uid)) is not None:
            return packed.heap, packed.leaves()
        table = self.objects[uid].table
        return table.heap, table.freeze()

    def current_table(self, uid: int) -> tuple[SpaceCounters, Heap, Leaves] | None:
        """Returns the counters, heap and current page table of a space. The table is valid until the caller yields."""
        if (space := self.objects.get(uid)) is not None and space.packed_parts is None:
            return space, space.heap, space.table.leaves
        packed = self.packed(uid)
        return None if packed is None else (packed.row, packed.heap, packed.leaves())

    def materialize_table_batch(self, uid: int) -> bool:
        """Completes some of a rollback's deferred page table work. Returns whether more remains.

        Without these calls, freezing the table would have to do all of that work in one step.
        """
        space = self.objects.get(uid)
        return space is not None and space.table.materialize_batch()

    def tables_referring_to(self, uid: int, heap: Heap, slots: U32Array) -> Tables:
        """Returns all page tables of a space, or an empty list if a quick check shows that none refers to `slots`."""
        if (packed := self.packed(uid)) is not None:
            if packed.heap is not heap or not np.isin(np.frombuffer(packed.slots, np.uint32), slots).any():
                return []
            image = unpack(packed)
            live_leaves = image.leaves
            retained_tables = image.window.retained
            snapshot_tables = [(snapshot.meta.facts.id, snapshot.leaves) for snapshot in image.snapshots]
        elif (space := self.objects.get(uid)) is not None and space.heap is heap:
            live_leaves = space.table.leaves
            retained_tables = space.window.retained
            snapshot_tables = [(snapshot_id, snapshot.leaves) for snapshot_id, snapshot in space.snapshots.items()]
        else:
            return []
        return [(None, live_leaves), *snapshot_tables, *((0, leaves) for leaves in retained_tables.values())]

    @property
    def snapshots(self) -> int:
        """The number of snapshots in all spaces that are not deleted."""
        unpacked_spaces = (space for uid in self.fully_unpacked if (space := self.objects[uid]).gone is None)
        return sum(len(space.snapshots) for space in unpacked_spaces) + self.packed_snapshot_count

    # ------------------------------------------------------------ unpacking and packing

    def unpack_for_write(self, uid: int) -> SpaceState | None:
        """Unpacks a packed space at least far enough for small writes. Returns None if there is no such space."""
        image = self.images.get(uid)
        if not isinstance(image, Packed):
            return None
        space = self.objects[uid] = self.unpack_partly(image)
        self._partly_unpacked[uid] = None
        if space.packed_parts is not None:
            _, row, _ = space.packed_parts
            if row.retains:  # Evicting an undo record that retains pages requires its leaves.
                self.unpack_fully(space)
        self._evict_excess_objects()
        return space

    def _collect_garbage_if_due(self) -> None:
        """Collects the young generations after every UNPACKS_PER_GC calls.

        Python collects automatically only when the number of objects grows. The cache frees as many objects as it
        creates, so a hundred thousand young objects would accumulate for a single long pause.
        """
        self._unpacks_since_gc += 1
        if self._unpacks_since_gc == UNPACKS_PER_GC:
            self._unpacks_since_gc = 0
            if gc.isenabled():
                gc.collect(1)

    def unpack_fully(self, space: SpaceState | None) -> SpaceState | None:
        """Completes a partly unpacked space in place, and returns it."""
        if space is not None and space.packed_parts is not None:
            self.unpack_rest(space)
            self.fully_unpacked[space.uid] = self._partly_unpacked.pop(space.uid)
            if space.gone is None:
                self.packed_snapshot_count -= len(space.snapshots)
            self._collect_garbage_if_due()
        return space

    def find(self, name: str) -> SpaceState | None:
        """Returns the space with this name, unpacked at least far enough for a small write. It may evict others."""
        uid = self.uids.get(name)
        return None if uid is None else self.objects.get(uid) or self.unpack_for_write(uid)

    def make_writable(self, space: SpaceState, writes: list[tuple[int, memoryview]]) -> None:
        """Fully unpacks a partly unpacked space if its leaves have no entry for a page that `writes` modifies."""
        if space.packed_parts is None:
            return
        leaves = space.table.leaves
        page_size = space.page_size
        for offset, _ in writes:
            page = offset // page_size
            leaf = leaves.get(page // LEAF_PAGES)
            if leaf is None or page % LEAF_PAGES >= len(leaf.slot_of):
                self.get_unpacked(space.uid)
                return

    def change_snapshots(
        self, space: SpaceState, new_snapshots_max: int, change: Callable[[SpaceState], object]
    ) -> bool:
        """Lets `change` take up to `new_snapshots_max` snapshots and remove others, without a full unpack.

        The space must not be deleted. Returns False without calling `change` if the space is fully unpacked or too
        large.
        """
        old_parts = space.packed_parts
        if old_parts is None or not change_snapshots(space, old_parts, new_snapshots_max, change):
            return False
        _, old_row, _ = old_parts
        _, new_row, _ = space.packed_parts or old_parts
        self.packed_snapshot_count += new_row.snapshots - old_row.snapshots
        return True

    @property
    def has_many_unpacked(self) -> bool:
        return len(self.fully_unpacked) > self.objects_max // MANY_UNPACKED_DIVISOR

    def get_unpacked(self, uid: int) -> SpaceState | None:
        """Returns a space, fully unpacking it if necessary."""
        space = self.objects.get(uid) or self.unpack_for_write(uid)
        if space is not None and space.packed_parts is not None:
            self.unpack_fully(space)
            self._evict_excess_objects()
        return space

    def _evict_excess_objects(self) -> None:
        """Tries to evict the oldest objects from each cache that exceeds its capacity."""
        for uids, capacity in (
            (self.fully_unpacked, self.objects_max),
            (self._partly_unpacked, PARTLY_UNPACKED_FACTOR * self.objects_max),
        ):
            for _ in range(min(EVICTIONS_PER_ACCESS, len(uids) - capacity)):
                self.try_evict(next(iter(uids)))

    def pack_oldest(self) -> bool:
        """Tries to evict the oldest object, preferring fully unpacked ones. Returns whether there was any object."""
        if not self.objects:
            return False
        self.try_evict(next(iter(self.fully_unpacked or self._partly_unpacked)))
        return True

    def try_evict(self, uid: int, image: Packed | None = None) -> None:
        """Replaces an object with its packed image, which the caller may supply.

        An object that cannot be packed, or that is still referenced, stays and moves to the end of the eviction order.
        """
        space = self.objects[uid]
        image = image or self.pack(space)
        uids = self.fully_unpacked if space.packed_parts is None else self._partly_unpacked
        uids.move_to_end(uid)
        if image is None:
            return
        self.replace(uid, image)
        snapshot_count = len(space.snapshots) if space.packed_parts is None and space.gone is None else 0
        weak_space = weakref.ref(space)
        del space, self.objects[uid]
        if (referenced_space := weak_space()) is not None:  # Evicting it would leave its user with a stale object.
            self.objects[uid] = referenced_space
            return
        del uids[uid]
        self.packed_snapshot_count += snapshot_count
        self.on_evicted(uid)


def _fail_without_freezer(packed: Packed) -> SpaceState:
    invariant(False, "a `Freezer` must exist before a space is unpacked", name=packed.name)
    raise AssertionError


class SpacesByUid(Mapping[int, SpaceState]):
    """Maps uids to spaces, including restorable deleted ones. Accessing a space unpacks it fully."""

    def __init__(self, spaces: Spaces) -> None:
        self._spaces = spaces

    def get(self, uid: int, default: None = None) -> SpaceState | None:  # type: ignore[override]
        return self._spaces.get_unpacked(uid)

    def __getitem__(self, uid: int) -> SpaceState:
        space = self.get(uid)
        if space is None:
            raise KeyError(uid)
        return space

    def __contains__(self, uid: object) -> bool:
        return uid in self._spaces.objects or uid in self._spaces.images

    def __iter__(self) -> Iterator[int]:
        return filter(self.__contains__, self._spaces.sorted_uids[:])

    def __reversed__(self) -> Iterator[int]:
        return filter(self.__contains__, reversed(self._spaces.sorted_uids))

    def __len__(self) -> int:
        return len(self._spaces)


class DeletedName(str):
    """An internal name by which readers on this node look up a deleted but restorable space.

    A request cannot contain one, because its names are plain strings, and this text is not a valid name.
    """

    __slots__ = ("uid",)

    def __new__(cls, name: str, uid: int) -> DeletedName:
        instance = super().__new__(cls, f"{name} (deleted)")
        instance.uid = uid
        return instance

    # Several deleted spaces may have had the same name, and must not share an entry of a dict.
    def __eq__(self, other: object) -> bool:
        return self.uid == other.uid if isinstance(other, DeletedName) else super().__eq__(other)

    def __ne__(self, other: object) -> bool:
        return not self == other

    __hash__ = str.__hash__

    uid: int


class SpacesByName(Mapping[str, SpaceState]):
    """Maps names to spaces. Accessing a space unpacks it fully."""

    def __init__(self, spaces: Spaces) -> None:
        self._spaces = spaces
        self._uid_of = spaces.uids.get

    def get(self, name: str, default: None = None) -> SpaceState | None:  # type: ignore[override]
        uid = self._uid_of(name)
        if uid is None:
            if type(name) is not DeletedName:
                return None
            uid = name.uid
        return self._spaces.get_unpacked(uid)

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
