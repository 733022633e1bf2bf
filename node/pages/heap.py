"""Page heap: for each page size one memory-mapped file of page slots, with a reference count for each slot.

Slot 0 is the absent page: it reads as zeros, is never written and never freed. A slot with more than one reference, or
one that a frozen leaf refers to, is never written (invariant 3). Slot numbers are local to a node: nothing replicated
may depend on them.

The arrays lie in reserved address space that is touched only as far as slots exist, so they never move. Threads that
hash can therefore write digests of slots that they refer to while the file grows.
"""

from __future__ import annotations

import mmap
import os
from collections import deque
from collections.abc import Callable, Mapping
from itertools import zip_longest
from typing import Any, Final, TypeAlias

import numpy as np
import numpy.typing as npt

from lastgood import linux
from lastgood_server.node.pages.damage import Repairable
from lastgood_server.node.pages.digest import (
    DIGEST_BYTES,
    Buffer,
    digests_of,
    page_digest,
    page_digests,
    zero_page_digest,
)
from lastgood_server.wal.checks import FailStop, invariant
from lastgood_server.wal.disk import Disk, is_disk_full, read_or_nothing

U8 = npt.NDArray[np.uint8]
U32 = npt.NDArray[np.uint32]

HASHED: Final = 1  # flag: the digest of the slot is that of its bytes
VERIFIED: Final = 2  # flag: the bytes were written or checked since the file was opened
ADDRESS_BYTES: Final = 128 << 30  # most bytes of one heap; reserves 21 bytes of address space for each slot
EXTENT_BYTES: Final = 4 << 20  # by which a small file grows; a larger one grows by a quarter
EXTENT_BYTES_MAX: Final = 64 << 20
FREE_BATCH: Final = 4_096  # free slots in a Python list, for `alloc`; the others are in arrays
COLLECTED_LEAVES: Final = 128  # dead leaves whose slots are freed at once
PART_BYTES: Final = 1 << 20  # bytes written back at once, for which the journal's fdatasync may have to wait
ROUNDS_MAX: Final = 4  # rounds of writing back, while more is written meanwhile
PARTS_FEW: Final = 8  # dirty parts that are left to the sync
MANY_PAGES: Final = 8  # for so many or more, NumPy is faster than one page after the other
ONE: Final = np.uint32(1)


class HeapFull(Exception):
    """There is no room for `needed` more slots of `page_size`. Raised before any effect."""

    def __init__(self, page_size: int, needed: int, detail: str) -> None:
        self.page_size = page_size
        self.needed = needed
        super().__init__(f"no room for {needed} pages of {page_size} bytes: {detail}")


class RottenSlot(Repairable):
    """The stored bytes of a slot don't match its digest. `settled`: the slot was repaired, or is used for other
    bytes."""

    def __init__(self, heap: Heap, slot: int, expected: bytes, found: bytes) -> None:
        self.heap = heap
        self.path = heap.path
        self.slot = slot
        super().__init__(f"{heap.path} slot {slot}: expected digest {expected.hex()}, found {found.hex()}")

    @property
    def settled(self) -> bool:
        return self.slot not in self.heap.rotten


class StillRotten(OSError):
    """A slot was written again with the right bytes and still reads wrong: the medium does not keep them."""


def distinct(slots: U32) -> U32:
    """Returns the different values of `slots`, ascending. Many times faster than `np.unique`, which hashes."""
    ordered = np.sort(slots)
    first = np.ones(len(ordered), bool)
    np.not_equal(ordered[1:], ordered[:-1], out=first[1:])
    return ordered[first]


def runs_of(numbers: npt.NDArray[Any]) -> list[tuple[int, int]]:
    """Returns ranges (first, count) of consecutive numbers. There must be at least one number."""
    starts = np.concatenate(([0], np.flatnonzero(np.diff(numbers.astype(np.int64)) != 1) + 1))
    counts = np.diff(np.append(starts, len(numbers)))
    return list(zip(numbers[starts].tolist(), counts.tolist(), strict=True))


def free_nothing(nbytes: int) -> bool:
    """Default for `free_disk`."""
    return False


def _reserved(nbytes: int) -> mmap.mmap:
    flags = mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS | linux.MAP_NORESERVE
    return mmap.mmap(-1, nbytes, flags=flags)


class Heap:
    """Slots of `page_size` bytes in the file `path`. Used by the thread that applies. Hashing threads read slots that
    they refer to."""

    def __init__(
        self,
        disk: Disk,
        path: str,
        page_size: int,
        *,
        address_bytes: int = ADDRESS_BYTES,
        extent_bytes: int = EXTENT_BYTES,
        free_disk: Callable[[int], bool] = free_nothing,
    ) -> None:
        """`free_disk`: frees that many bytes of a full disk, for an entry that must be applied, and for the file's
        first slot. Returns False if it can't."""
        self.path = path
        self.page_size = page_size
        self.slots_max = address_bytes // page_size
        self.extent_bytes = extent_bytes
        self.disk = disk
        refs, flags = _reserved(4 * self.slots_max), _reserved(self.slots_max)
        self.refs: U32 = np.frombuffer(refs, np.uint32)
        digests = _reserved(DIGEST_BYTES * self.slots_max)
        self.digests: U8 = np.frombuffer(digests, np.uint8).reshape(-1, DIGEST_BYTES)
        self.flags: U8 = np.frombuffer(flags, np.uint8)
        self.ref_of = memoryview(refs).cast("I")
        self.flag_of = memoryview(flags)
        self.digest_of = memoryview(digests)  # all of them in a row
        self.released: deque[Buffer] = deque()  # slots (u32) of dead leaves, until `collect`; any thread appends
        # Parts of the file with new slots since they were last written back. Only a hint for `write_back`.
        self._part_shift = (PART_BYTES // page_size).bit_length() - 1
        self._begun = bytearray((self.slots_max >> self._part_shift) + 1)
        self.free_disk = free_disk
        self.free: list[int] = []  # the batch that `alloc` pops from
        self._free_rest: list[U32] = []
        self._free_rest_count = 0
        self.rotten: set[int] = set()  # slots that were found rotten and are not repaired
        self.on_rotten: Callable[[Heap, int], object] | None = None  # called once for each, on the thread that finds it
        self.slots = 0  # slots that the file holds
        self.view = memoryview(b"")
        self.zeros = bytes(page_size)
        self._file = disk.open(path, create=True)
        self._remap(self._file.size() // page_size)
        if self.slots == 0:
            self._grow(1)
        else:
            self.rebuild()
        self.refs[0] = 1 << 30
        self.flags[0] = HASHED | VERIFIED
        self.digests[0] = np.frombuffer(zero_page_digest(page_size), np.uint8)

    # ------------------------------------------------------------ room

    @property
    def free_slots(self) -> int:
        """Slots that can be taken without growing the file."""
        return len(self.free) + self._free_rest_count

    @property
    def used_slots(self) -> int:
        """Slots with references, including those of dead leaves."""
        return self.slots - 1 - self.free_slots

    @property
    def slots_left(self) -> int:
        """Slots that can be taken before the heap runs out of addresses, whatever the disk has."""
        return self.slots_max - self.slots + self.free_slots

    def ensure(self, count: int) -> None:
        """Makes sure that `count` slots are free, or raises HeapFull with nothing changed."""
        if self.free_slots >= count:
            return
        self.collect(count)
        missing = count - self.free_slots
        if missing > 0:
            self._grow(missing)

    def alloc(self) -> int:
        """Returns a free slot with one reference, verified and not hashed. Its bytes are undefined."""
        free = self.free
        if not free:
            self._refill()
        slot = free.pop()
        if self.rotten:
            self.rotten.discard(slot)  # its old content is no longer needed
        self.ref_of[slot] = 1
        self.flag_of[slot] = VERIFIED
        self._begun[slot >> self._part_shift] = 1
        return slot

    def take(self, count: int) -> U32:
        """Returns `count` slots as `alloc` does, ascending as far as possible. Raises HeapFull before any effect."""
        self.ensure(count)
        at = max(len(self.free) - count, 0)
        parts = [np.array(self.free[at:], np.uint32)]
        del self.free[at:]
        missing = count - len(parts[0])
        while missing > 0:
            chunk = self._free_rest.pop()
            self._free_rest_count -= len(chunk)
            self._add_free(chunk[missing:])
            parts.append(chunk[:missing])
            missing -= len(parts[-1])
        slots: U32 = np.sort(np.concatenate(parts))
        if self.rotten:
            self.rotten.difference_update(slots.tolist())
        self.refs[slots] = 1
        self.flags[slots] = VERIFIED
        np.frombuffer(self._begun, np.uint8)[slots >> self._part_shift] = 1
        return slots

    def _refill(self) -> None:
        if not self._free_rest:
            self.ensure(1)
        if self.free:
            return
        chunk = self._free_rest.pop()
        self._free_rest_count -= len(chunk)
        if len(chunk) > FREE_BATCH:
            self._add_free(chunk[FREE_BATCH:])
            chunk = chunk[:FREE_BATCH]
        self.free.extend(chunk[::-1].tolist())

    def _add_free(self, slots: U32) -> None:
        if len(slots):  # a file with only slot 0 has no free one
            self._free_rest.append(slots)
            self._free_rest_count += len(slots)

    def _grow(self, count: int) -> None:
        step_bytes = min(max(self.extent_bytes, self.slots * self.page_size // 4), EXTENT_BYTES_MAX)
        # Growing ahead is for speed; it must not take from a nearly full disk what the journal needs.
        step_bytes = min(step_bytes, self.disk.free_bytes(os.path.dirname(self.path)) // 8)
        step = step_bytes // self.page_size
        target = self.slots + max(count, step)
        if target > self.slots_max:
            target = self.slots + count
        if target > self.slots_max:
            raise HeapFull(self.page_size, count, f"a heap holds at most {self.slots_max} pages")
        before = self.slots
        try:
            self._file.fallocate(target * self.page_size)
        except OSError as error:
            if not is_disk_full(error) and target == before + count:
                raise HeapFull(self.page_size, count, str(error)) from error
            # Growing by a step is only for speed, so that it may fail. There should be room for the slots themselves.
            self._file.truncate(before * self.page_size)
            target = before + count
            self._grow_by_need(target, (target - before) * self.page_size)
        self._remap(target)
        first = max(before, 1)
        self._add_free(np.arange(first, target, dtype=np.uint32))

    def _grow_by_need(self, target: int, needed_bytes: int) -> None:
        """Grows the file to exactly `target` slots. The entry was accepted because there was room. If other programs
        have taken that since, the emergency reserve provides it (tests/unit/node/pages/test_heap.py)."""
        try:
            self._file.fallocate(target * self.page_size)
            return
        except OSError as error:
            full = HeapFull(self.page_size, target - self.slots, str(error))
            if not is_disk_full(error) or not self.free_disk(needed_bytes):
                raise full from error
        try:
            self._file.fallocate(target * self.page_size)
        except OSError as error:
            raise full from error

    def _remap(self, slots: int) -> None:
        """Maps the whole file anew. Views of earlier mappings stay valid and show the same bytes."""
        if slots:
            self.view = self._file.map(slots * self.page_size)
        self.slots = slots  # set last, because threads that write back must not use bytes that are not mapped yet

    def write_back(self) -> None:
        """Starts writing most dirty pages to the disk, part by part. Any thread. After an OSError nothing is known
        about them.

        A single `sync` of hundreds of megabytes keeps a disk so busy that the journal's waits for it: for a second
        nothing would be acknowledged.
        """
        for _ in range(ROUNDS_MAX):
            parts = np.flatnonzero(np.frombuffer(bytes(self._begun), np.uint8)).tolist()  # of a copy: more are begun
            for part in parts:
                self._begun[part] = 0
                self._write_part(part)
            if len(parts) <= PARTS_FEW:
                return

    def write_back_slots(self, slots: U32) -> None:
        """Like `write_back`, for the parts that contain `slots`. Takes a fifth less time, because it starts the next
        part before it waits."""
        parts = distinct(slots // np.uint32(1 << self._part_shift)).tolist()
        for part, following in zip_longest(parts, parts[1:]):
            if following is not None:
                self._write_part(following, wait=False)
            self._write_part(part)

    def _write_part(self, part: int, *, wait: bool = True) -> None:
        at = part * PART_BYTES
        self._file.write_back(at, min(PART_BYTES, self.slots * self.page_size - at), wait=wait)

    def sync(self) -> None:
        """Makes all bytes written so far durable. Any thread. After an OSError nothing is known about them."""
        self._file.fdatasync()

    # ------------------------------------------------------------ references

    def retain(self, slots: U32) -> None:
        """Adds one reference to each of `slots`; repeated slots count each time."""
        np.add.at(self.refs, slots.astype(np.intp), ONE)

    def collect(self, wanted: int | None = None) -> None:
        """Removes the references of dead leaves and frees slots without references: of all dead leaves, or until
        `wanted` slots are free."""
        while self.released and (wanted is None or self.free_slots < wanted):
            self.collect_some()

    def collect_some(self) -> None:
        """Like `collect`, for a part of the dead leaves: a millisecond or so, more if very many wait."""
        waiting = len(self.released)
        parts = [self.released.popleft() for _ in range(min(waiting, max(COLLECTED_LEAVES, waiting // 64)))]
        if not parts:
            return
        slots = np.frombuffer(b"".join(parts), np.uint32)
        self.release(slots[slots != 0])

    def reopen(self, slot: int) -> None:
        """Prepares a write in place: checks the bytes and drops the digest. Raises RottenSlot."""
        self.check(slot)
        self.flag_of[slot] = VERIFIED
        self._begun[slot >> self._part_shift] = 1

    def drop(self, slot: int) -> None:
        """Removes one reference from `slot`, at once."""
        left = self.ref_of[slot] - 1
        self.ref_of[slot] = left
        if left == 0:
            self.free.append(slot)

    def release(self, slots: U32) -> None:
        """Like `drop`, for many slots."""
        np.subtract.at(self.refs, slots.astype(np.intp), ONE)
        dead = slots[self.refs[slots] == 0]
        if len(dead):
            self._add_free(distinct(dead))

    def rebuild(self) -> None:
        """Frees exactly the slots that no leaf has retained, after a recovery. `adopt` has set the digests of the
        others."""
        used = self.refs[: self.slots]
        self.released.clear()
        self.free = []
        free = np.flatnonzero(used[1:] == 0).astype(np.uint32) + ONE
        self._free_rest = [free] if len(free) else []
        self._free_rest_count = len(free)

    def adopt(self, slots: U32, digests: U8) -> None:
        """Sets the digests of `slots` at recovery. They count as unverified until they are first read."""
        self.digests[slots] = digests
        self.flags[slots] = HASHED

    # ------------------------------------------------------------ bytes

    def page(self, slot: int) -> memoryview:
        """Returns the checked bytes of a slot. Raises RottenSlot."""
        if self.flag_of[slot] != VERIFIED and slot:
            self.check(slot)
        at = slot * self.page_size
        return self.view[at : at + self.page_size]

    def verify(self, slot: int) -> None:
        """Checks a slot when it is first used after the start."""
        if self.flag_of[slot] & HASHED:
            self._read(slot)
        self.flag_of[slot] |= VERIFIED

    def _read(self, slot: int) -> bytes:
        """Reads a hashed slot by `pread`, because a media error on a mapping would kill the process. Raises
        RottenSlot."""
        page = self.stored(slot)
        expected, found = self.digests[slot].tobytes(), page_digest(page)
        if found != expected:
            self._mark_rotten(slot)
            raise RottenSlot(self, slot, expected, found)
        return page

    def check(self, slot: int) -> None:
        """Compares the bytes with their digest, if known, at each call: a disk may lose what it once returned.

        Takes a few microseconds. Without it, wrong bytes would be copied, get a digest of their own, and stay wrong for
        ever. Raises RottenSlot.
        """
        flags = self.flag_of[slot]
        if not flags & VERIFIED:
            self.verify(slot)
        elif flags & HASHED:
            at = slot * self.page_size
            found = page_digest(self.view[at : at + self.page_size])
            if found != self.digest_of[slot * DIGEST_BYTES : (slot + 1) * DIGEST_BYTES]:
                self._mark_rotten(slot)
                raise RottenSlot(self, slot, self.digests[slot].tobytes(), found)

    def check_all(self, slots: U32) -> None:
        """Like `check`, for many slots; 0 is an absent page. Raises RottenSlot."""
        flags, size, view = self.flags[slots], self.page_size, self.view
        known = slots[(flags == HASHED | VERIFIED) & (slots != 0)]
        found = digests_of(view[slot * size : (slot + 1) * size] for slot in known.tolist())
        if found != self.digests[known].tobytes():
            for slot in known.tolist():
                self.check(slot)
        for slot in slots[flags & VERIFIED == 0].tolist():
            self.check(slot)

    def views(self, slots: U32) -> list[memoryview]:
        """Returns the bytes of many slots, at least one, in as few views as possible. Not checked."""
        size = self.page_size
        return [self.view[first * size : (first + count) * size] for first, count in runs_of(slots)]

    def _mark_rotten(self, slot: int) -> None:
        """Marks a slot as rotten, so that reads fail until it is repaired. Any thread."""
        self.flag_of[slot] = HASHED
        if slot not in self.rotten:
            self.rotten.add(slot)
            if self.on_rotten is not None:
                self.on_rotten(self, slot)

    def copy(self, source: int, *, checked: bool = False) -> int:
        """Returns a new slot with the bytes of `source`. `checked`: they were compared in this very step. Raises
        RottenSlot."""
        size = self.page_size
        if self.flag_of[source] == HASHED:
            page = self._read(source)
            self.flag_of[source] |= VERIFIED
            slot = self.alloc()
            self._file.pwrite(page, slot * size)  # after a start a mapping would first read what is there
            return slot
        if not checked:
            self.check(source)
        slot = self.alloc()
        view = self.view  # another one where the file has grown
        view[slot * size : (slot + 1) * size] = view[source * size : (source + 1) * size]
        return slot

    def overwrite(self, slots: U32, pages: memoryview) -> None:
        """Writes `pages`, one after the other, into slots to which only the caller refers. Their old bytes don't
        matter.

        Uses `pwrite`, because a page fault for each would cost more than the copy.
        """
        self.flags[slots] = VERIFIED
        np.frombuffer(self._begun, np.uint8)[slots >> self._part_shift] = 1
        size, at = self.page_size, 0
        for first, count in runs_of(slots):
            self._file.pwrite(pages[at : at + count * size], first * size)
            at += count * size

    def stored(self, slot: int, count: int = 1) -> bytes:
        """Returns the bytes of a slot (and its neighbours) as the disk has them; b"" if they can't be read, which fits
        no digest.

        Any thread.
        """
        return read_or_nothing(self._file, count * self.page_size, slot * self.page_size)

    def reread(self, slot: int) -> bool:
        """Returns True if the stored bytes of a referenced, hashed slot match its digest. If not, reads of it fail from
        now on.

        Any thread.
        """
        good: bool = page_digest(self.stored(slot)) == self.digests[slot].tobytes()
        if not good:
            self._mark_rotten(slot)
        return good

    def restore(self, pages: Mapping[int, Buffer]) -> None:
        """Writes the right bytes (slot -> page) into rotten slots to which the caller refers, durably. Any thread.

        Writing in place is safe: whenever the power fails, such a slot is right or still rotten. Raises StillRotten if
        the disk does not keep some of them (the others are right then), FailStop if it can't tell.
        """
        size = self.page_size
        for slot, page in pages.items():
            digest = self.digests[slot].tobytes()
            invariant(page_digest(page) == digest, "only what has the digest repairs (invariant 7)", slot=slot)
            self._file.pwrite(page, slot * size)
        try:
            self.sync()
        except OSError as error:
            raise FailStop("a repaired page cannot be made durable", path=self.path, error=str(error)) from error
        lost = []
        for slot in pages:
            if page_digest(self.stored(slot)) != self.digests[slot].tobytes():
                lost.append(slot)
                continue
            self.flag_of[slot] = HASHED | VERIFIED
            self.rotten.discard(slot)
        if lost:
            named = ", ".join(map(str, lost))
            raise StillRotten(f"{self.path} slot {named} does not keep what is written to it")

    def close(self) -> None:
        """Closes the file. Views of it that are still in use stay valid."""
        self._file.close()
        self.view = memoryview(b"")


class HeapSet:
    """The heaps of one node, one for each page size, opened when first needed: `<folder>/pages-<page_size>`."""

    def __init__(self, disk: Disk, folder: str, **options: Any) -> None:
        self.disk = disk
        self.folder = folder
        self._options = options
        self._on_rotten: Callable[[Heap, int], object] | None = None
        self._free_disk: Callable[[int], bool] = free_nothing
        self.held_bytes: Callable[[], int] = lambda: 0  # size of the emergency reserve
        self.spare_bytes = 0  # disk space that reads must leave for writes
        self.heaps: dict[int, Heap] = {}

    def get(self, page_size: int) -> Heap:
        """Returns the heap of that page size. Raises HeapFull if its file can't be made."""
        heap = self.heaps.get(page_size)
        if heap is None:
            try:
                path = f"{self.folder}/pages-{page_size}"
                heap = Heap(self.disk, path, page_size, free_disk=self._free_disk, **self._options)
                self.disk.fsync_dir(self.folder)
            except OSError as error:
                raise HeapFull(page_size, 1, str(error)) from error
            heap.on_rotten = self._on_rotten
            self.heaps[page_size] = heap
        return heap

    def may_take(self, heap: Heap, slots: int) -> bool:
        """True if a read may take that many slots: free ones, or new ones that leave `spare_bytes` on the disk."""
        heap.collect(slots)
        growth = max(0, slots - heap.free_slots) * heap.page_size
        return growth == 0 or (
            growth <= self.disk.free_bytes(self.folder) - self.spare_bytes and slots <= heap.slots_left
        )

    def on_disk_full(self, free_disk: Callable[[int], bool], held_bytes: Callable[[], int]) -> None:
        """Sets the function that frees space if the disk is full while an entry is applied. `held_bytes()`: how much it
        can still free."""
        self._free_disk, self.held_bytes = free_disk, held_bytes
        for heap in self.heaps.values():
            heap.free_disk = free_disk

    def tell_rotten(self, on_rotten: Callable[[Heap, int], object] | None) -> None:
        """Sets the function that is called for each rotten slot, on the thread that finds it. Calls it at once for
        those that are already known."""
        self._on_rotten = on_rotten
        for heap in self.heaps.values():
            heap.on_rotten = on_rotten
            if on_rotten is not None:
                for slot in list(heap.rotten):
                    on_rotten(heap, slot)

    def write_back(self) -> None:
        """See `Heap.write_back`. Any thread."""
        for heap in list(self.heaps.values()):
            heap.write_back()

    def sync(self) -> None:
        """Makes all heaps durable. Any thread."""
        for heap in list(self.heaps.values()):
            heap.sync()

    def close(self) -> None:
        for heap in self.heaps.values():
            heap.close()
        self.heaps.clear()


# ------------------------------------------------------------------
# Comparing many stored pages with their digests at once: neighbours are read together, in slices of a mebibyte.

READ_BYTES: Final = 1 << 20
GAP_PAGES: Final = 8  # gaps up to so many slots are read too: cheaper than one more call

Stored: TypeAlias = Callable[[int, int], bytes]  # bytes of so many slots from the first on, as far as they can be read
Digests: TypeAlias = npt.NDArray[np.uint8]


def sound(heap: Heap, slots: U32) -> np.ndarray:
    """Returns for each of these slots whether its bytes in the heap's file match its digest. The caller has references
    to them. Any thread."""
    return fits(heap.stored, heap.page_size, slots, heap.digests[slots])


def fits(stored: Stored, page_size: int, slots: U32, digests: Digests) -> np.ndarray:
    """Returns for each of these slots whether its bytes match the digest at the same place."""
    good = np.zeros(len(slots), bool)
    order = np.argsort(slots, kind="stable")
    ranked, slice_pages = slots[order].astype(np.int64), max(1, READ_BYTES // page_size)
    apart = (np.diff(ranked) > GAP_PAGES) | (np.diff(ranked // slice_pages) != 0)
    for rows in np.split(order, np.flatnonzero(apart) + 1):
        if len(rows):
            good[rows] = _fits_near(stored, page_size, slots[rows].astype(np.int64), digests[rows])
    return good


def _fits_near(stored: Stored, size: int, slots: np.ndarray, digests: Digests) -> np.ndarray:
    """Does the work of `fits` for ascending slots that lie close together."""
    first = int(slots[0])
    count = int(slots[-1]) - first + 1
    raw = stored(first, count)
    if len(raw) < count * size:
        if count == 1:
            return np.zeros(len(slots), bool)
        # Usually only a sector or two can't be read, and the pages around it are intact.
        alone = [slice(at, at + 1) for at in range(len(slots))]
        return np.concatenate([_fits_near(stored, size, slots[one], digests[one]) for one in alone])
    if not np.array_equal(slots, np.arange(first, first + count)):  # gaps, or a slot that is named twice
        raw = np.frombuffer(raw, np.uint8).reshape(count, size)[slots - first].tobytes()
    found = page_digests(raw, size)
    equal: np.ndarray = (np.frombuffer(found, np.uint8).reshape(-1, DIGEST_BYTES) == digests).all(axis=1)
    return equal


def readable(heap: Heap, found: U32) -> U32:
    """Returns `found`, hashed slots to which the caller has references (0 = none), with 0 in place of rotten ones. Any
    thread.

    Reads and verifies slots that were not read since the heap was opened.
    """
    unread = np.flatnonzero((found != 0) & (heap.flags[found] & VERIFIED == 0))
    if not len(unread):  # the usual case; this runs for each frame of a transfer
        return found
    good = sound(heap, found[unread])
    heap.flags[found[unread[good]]] |= VERIFIED
    for row in unread[~good].tolist():
        if not heap.reread(int(found[row])):
            found[row] = 0
    return found
