"""Slots for received pages of one page size: their digests, which of them are verified, and which are durable."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from threading import Lock
from typing import Final

import numpy as np

from lastgood_server.cluster.transfer.frames import Damaged
from lastgood_server.cluster.transfer.local_pages import NO_SLOT, DigestIndex
from lastgood_server.cluster.transfer.wire import OnLoop
from lastgood_server.node.pages.digest import DIGEST_BYTES, page_digests
from lastgood_server.node.pages.heap import HASHED, U8, U32, VERIFIED, Heap, runs_of
from lastgood_server.node.pages.slot_verification import sound
from lastgood_server.wal.checks import invariant
from lastgood_server.wal.disk import File

SEARCH_BYTES: Final = 8 << 20  # the search after a kill ends when so many bytes in a row held no page that was wanted
TAKE_BATCH: Final = 65_536  # slots taken in one tick of the loop: a millisecond or two


class SlotPool:
    """Table of the expected pages of one size: digest, slot of the heap, verified, durable. The number of a row is the
    page's ordinal.

    The transfer keeps a reference to each slot until `release`. The loop thread calls `retain` and `release`; verifying
    threads call the rest, each for its own ordinals.
    """

    def __init__(self, heap: Heap, hashing: Lock) -> None:
        """`hashing`: lock that all pools of a transfer share. Hashing releases the GIL for every page, and two threads
        that hash at once wait for one another twice as long as they hash."""
        self.heap = heap
        self._hashing = hashing
        self._file: File = heap.disk.open(heap.path)  # the heap's file, opened once more
        self.slots: U32 = np.empty(0, np.uint32)
        self.digests: U8 = np.empty((0, 16), np.uint8)
        self.verified: np.ndarray = np.empty(0, bool)
        self.durable: np.ndarray = np.empty(0, bool)

    def __len__(self) -> int:
        return len(self.slots)

    def add(self, slots: U32, digests: U8) -> int:
        """Appends rows for pages that will be received into `slots`, which the caller has taken. Returns the first new
        ordinal."""
        first = len(self.slots)
        self.slots = np.concatenate((self.slots, slots))
        self.digests = np.concatenate((self.digests, digests))
        self.verified = np.concatenate((self.verified, np.zeros(len(slots), bool)))
        self.durable = np.concatenate((self.durable, np.zeros(len(slots), bool)))
        return first

    def require_own(self) -> None:
        """Checks the loaded plan after a restart, before `retain`. Raises Damaged if a slot is listed twice, or is in
        use by anything but this install.

        A progress file from a backup would give such a slot another digest: right pages would count as rotten, and a
        repair would overwrite them with what that digest names.
        """
        slots = self.slots[(self.slots != NO_SLOT) & (self.slots < self.heap.slots)]
        if len(np.unique(slots)) != len(slots):
            raise Damaged(f"{self.heap.path}: a slot is planned twice")
        inside = np.where(self.slots < self.heap.slots, self.slots, NO_SLOT)
        used = (inside != NO_SLOT) & (self.heap.refs[inside] > 0)
        same = (self.heap.flags[inside] & HASHED != 0) & (self.heap.digests[inside] == self.digests).all(axis=1)
        taken = self.slots[used & ~(same & self.durable)]  # a committed install refers to what was durable
        if len(taken):
            raise Damaged(f"{self.heap.path}: {len(taken)} slots, the first {taken[0]}, are in use for other pages")

    def retain(self) -> None:
        """Takes a reference to every slot after a restart, before the heap hands any out. Slots past the end of the
        heap become NO_SLOT."""
        self.slots[self.slots >= self.heap.slots] = NO_SLOT
        self.durable &= self.slots != NO_SLOT
        self.verified &= self.slots != NO_SLOT
        used = self.slots != NO_SLOT
        self.heap.retain(self.slots[used])
        done = used & self.durable
        self.heap.adopt(self.slots[done], self.digests[done])

    def release(self, count: int) -> bool:
        """Releases this pool's references to up to `count` slots. Slots that a leaf refers to stay in use. Returns True
        if there are more."""
        slots = self.slots[:count]
        self.heap.release(slots[slots != NO_SLOT])
        self.slots = self.slots[count:]
        if len(self.slots) == 0:
            self.close()
        return len(self.slots) > 0

    def close(self) -> None:
        """Closes the pool's own handle of the heap file."""
        self._file.close()

    def write(self, ordinals: np.ndarray, received: memoryview) -> None:
        """Verifies received pages by their digests and writes them to their slots. Raises Damaged and writes nothing if
        one differs.

        Pages are hashed while they are still in the processor's cache, and written by `pwrite`: a page fault for each
        of them would cost more.
        """
        if not len(ordinals) and not len(received):
            return  # the sender lacks all pages of this request
        size = self.heap.page_size
        with self._hashing:
            found = page_digests(received, size)
        wanted = self.digests[ordinals]
        if len(found) != wanted.size or found != wanted.tobytes():
            raise Damaged(f"some of {len(ordinals)} pages do not match their digests")
        slots = self.slots[ordinals]
        invariant((slots != NO_SLOT).all(), "a received page has a slot (invariant 7)")
        at = 0
        for first, count in runs_of(slots):
            self._file.pwrite(received[at : at + count * size], first * size)
            at += count * size
        self._mark_verified(ordinals)

    def _mark_verified(self, ordinals: np.ndarray) -> None:
        slots = self.slots[ordinals].astype(np.intp)
        self.heap.digests[slots] = self.digests[ordinals]
        self.heap.flags[slots] = HASHED | VERIFIED
        self.verified[ordinals] = True

    def clear(self, ordinals: np.ndarray) -> U32:
        """Clears these rows. Returns their slots, to which the transfer still has references."""
        slots = self.slots[ordinals]
        used: U32 = slots[slots != NO_SLOT]
        self.slots[ordinals] = NO_SLOT
        self.verified[ordinals] = self.durable[ordinals] = False
        return used

    def find_written(self) -> np.ndarray:
        """Finds pages that were written after the last durable record, when the process was killed. Returns their
        ordinals.

        Pages arrive roughly in order, so the search ends after `SEARCH_BYTES` without a match.
        """
        missing = np.flatnonzero(~self.verified & (self.slots != NO_SLOT))
        step = max(1, (1 << 20) // self.heap.page_size)
        found, idle_bytes = [], 0
        for at in range(0, len(missing), step):
            part = missing[at : at + step]
            hits = part[self._are_written(part)]
            if len(hits):
                self._rewrite(hits)
                self._mark_verified(hits)
                found.append(hits)
                idle_bytes = 0
            else:
                idle_bytes += len(part) * self.heap.page_size
                if idle_bytes >= SEARCH_BYTES:
                    break
        return np.concatenate(found) if found else np.empty(0, np.int64)

    def _rewrite(self, ordinals: np.ndarray) -> None:
        """Writes these pages once more, so that the next sync covers them.

        They may be in the page cache only: the system reports a failed write once, to an earlier process, and then
        treats the pages as written."""
        size = self.heap.page_size
        for first, count in runs_of(self.slots[ordinals]):
            self._file.pwrite(self._file.pread(count * size, first * size), first * size)

    def _are_written(self, ordinals: np.ndarray) -> np.ndarray:
        """True for each ordinal whose page is already in the file."""
        slots = self.slots[ordinals]
        self.heap.adopt(slots, self.digests[ordinals])
        hits = sound(self.heap, slots)
        self.heap.flags[slots[~hits]] = VERIFIED  # no match: bytes without meaning, as in a fresh slot
        return hits


def outdated_rows(pools: Mapping[int, SlotPool], wanted: Mapping[int, np.ndarray]) -> dict[int, np.ndarray]:
    """Rows of each pool that have a slot, but whose page is not among the `wanted` digests, by page size."""
    found = {}
    for page_size, pool in pools.items():
        rows = np.flatnonzero(pool.slots != NO_SLOT)
        digests = wanted.get(page_size, np.empty((0, DIGEST_BYTES), np.uint8))
        named = DigestIndex(digests, np.ones(len(digests), np.uint32)).find(pool.digests[rows])
        if not named.all():
            found[page_size] = rows[named == 0]
    return found


def release_slots(on_loop: OnLoop, heap: Heap, slots: U32) -> None:
    """Releases one reference to each of these slots, a batch in each tick of the loop."""
    for start in range(0, len(slots), TAKE_BATCH):
        on_loop(partial(heap.release, slots[start : start + TAKE_BATCH]))


def _free_some(heap: Heap, wanted: int) -> bool:
    """Frees slots of leaves that are no longer used, for a millisecond or so: a replaced state leaves a hundred
    thousand. Returns True if there are more, and fewer than `wanted` slots are free."""
    if heap.free_slots >= wanted or not heap.released:
        return False
    heap.collect_some()
    return True


def take_slots(on_loop: OnLoop, heap: Heap, count: int, check_room: Callable[[int], None]) -> U32:
    """Takes `count` slots, in ascending order. Raises HeapFull before it takes any, and what `check_room` raises for
    the bytes by which the heap has to grow."""
    while on_loop(partial(_free_some, heap, count)):
        pass
    check_room(max(0, count - heap.free_slots) * heap.page_size)
    on_loop(partial(heap.ensure, count))
    parts, left = [], count
    try:
        while left > 0:
            parts.append(on_loop(partial(heap.take, min(TAKE_BATCH, left))))
            left -= len(parts[-1])
    except Exception:
        for part in parts:
            on_loop(partial(heap.release, part))
        raise
    return np.sort(np.concatenate(parts))
