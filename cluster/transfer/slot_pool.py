"""The slots (page positions in the heap) into which a snapshot transfer receives its pages.

An expected page is first *planned*, which gives it a slot. It is *verified* once bytes that match its digest have been
written to that slot, and *durable* once they are synced and recorded in the progress file. A page that is no longer
needed keeps its row, with NO_SLOT, so that the numbers of the other rows stay valid.
"""

from collections.abc import Callable, Mapping
from functools import partial
from threading import Lock
from typing import Final

import numpy as np

from lastgood_server.cluster.transfer.digest_index import NO_SLOT, DigestIndex
from lastgood_server.cluster.transfer.frames import InvalidTransferData
from lastgood_server.cluster.transfer.loop_calls import OnLoop
from lastgood_server.node.pages.digest import DIGEST_BYTES, page_digests
from lastgood_server.node.pages.heap import HASHED, VERIFIED, Heap, U8Array, U32Array, consecutive_ranges
from lastgood_server.node.pages.slot_verification import verify_slots
from lastgood_server.wal.checks import invariant
from lastgood_server.wal.disk import File

# The search for pages after a crash ends after this many consecutive bytes without a match.
SEARCH_GAP_BYTES_MAX: Final = 8 << 20
SLOTS_PER_TICK: Final = 65_536  # This many slots occupy the event loop for a millisecond or two.


class SlotPool:
    """A table of the expected pages of one size. A page's row number is called its *ordinal*.

    The pool holds a reference to each slot until `release`. `retain` and `release` run on the event loop. Threads that
    call the other methods concurrently must use different ordinals.
    """

    def __init__(self, heap: Heap, hash_lock: Lock) -> None:
        """All pools of a transfer share `hash_lock`. Hashing releases the GIL for every page, so two threads that hash
        concurrently would spend twice as long waiting for each other as hashing.
        """
        self.heap = heap
        self._hash_lock = hash_lock
        self._file: File = heap.disk.open(heap.path)  # a second handle of the heap's file
        self.slots: U32Array = np.empty(0, np.uint32)
        self.digests: U8Array = np.empty((0, 16), np.uint8)
        self.verified: np.ndarray = np.empty(0, bool)
        self.durable: np.ndarray = np.empty(0, bool)

    def __len__(self) -> int:
        return len(self.slots)

    def add(self, slots: U32Array, digests: U8Array) -> int:
        """Appends rows for pages whose `slots` the caller has allocated. Returns the first new ordinal."""
        first_ordinal = len(self.slots)
        self.slots = np.concatenate((self.slots, slots))
        self.digests = np.concatenate((self.digests, digests))
        self.verified = np.concatenate((self.verified, np.zeros(len(slots), bool)))
        self.durable = np.concatenate((self.durable, np.zeros(len(slots), bool)))
        return first_ordinal

    def check_slots_unused(self) -> None:
        """Raises InvalidTransferData if a loaded plan lists a slot twice, or one that holds other data.

        A progress file that was restored from a backup could otherwise assign a wrong digest to a slot in use. The
        intact page would then count as corrupt, and a repair would overwrite it. Call this before `retain`.
        """
        slots = self.slots[(self.slots != NO_SLOT) & (self.slots < self.heap.slots)]
        if len(np.unique(slots)) != len(slots):
            raise InvalidTransferData(f"{self.heap.path}: a slot is planned twice")
        valid_slots = np.where(self.slots < self.heap.slots, self.slots, NO_SLOT)
        is_in_use = (valid_slots != NO_SLOT) & (self.heap.refs[valid_slots] > 0)
        has_same_digest = (self.heap.flags[valid_slots] & HASHED != 0) & (
            self.heap.digests[valid_slots] == self.digests
        ).all(axis=1)
        # If the install was committed just before the restart, the state legitimately uses the durable pages.
        conflicts = self.slots[is_in_use & ~(has_same_digest & self.durable)]
        if len(conflicts):
            raise InvalidTransferData(
                f"{self.heap.path}: {len(conflicts)} slots are in use for other pages (the first is {conflicts[0]})"
            )

    def retain(self) -> None:
        """Takes a reference to every slot after a restart, before the heap allocates any.

        Slots beyond the end of the heap become NO_SLOT.
        """
        self.slots[self.slots >= self.heap.slots] = NO_SLOT
        self.durable &= self.slots != NO_SLOT
        self.verified &= self.slots != NO_SLOT
        has_slot = self.slots != NO_SLOT
        self.heap.retain(self.slots[has_slot])
        is_durable = has_slot & self.durable
        self.heap.adopt(self.slots[is_durable], self.digests[is_durable])

    def release(self, count: int) -> bool:
        """Releases up to `count` slots, and returns whether any remain. Slots that a leaf references stay in use."""
        slots = self.slots[:count]
        self.heap.release(slots[slots != NO_SLOT])
        self.slots = self.slots[count:]
        if len(self.slots) == 0:
            self.close()
        return len(self.slots) > 0

    def close(self) -> None:
        """Closes the pool's own handle of the heap file."""
        self._file.close()

    def write(self, ordinals: np.ndarray, pages: memoryview) -> None:
        """Verifies received pages and writes them to their slots.

        The pages are hashed while they are still in the CPU cache. They are written with `pwrite`, because writing to
        the memory map would cost a page fault each.

        Raises InvalidTransferData, and writes nothing, if a page does not match its digest.
        """
        if not len(ordinals) and not len(pages):
            return  # The sender lacks all pages of this request.
        page_size = self.heap.page_size
        with self._hash_lock:
            actual_digests = page_digests(pages, page_size)
        expected_digests = self.digests[ordinals]
        if len(actual_digests) != expected_digests.size or actual_digests != expected_digests.tobytes():
            raise InvalidTransferData(f"some of {len(ordinals)} pages do not match their digests")
        slots = self.slots[ordinals]
        invariant((slots != NO_SLOT).all(), "every received page must have a slot")
        offset = 0
        for first_slot, count in consecutive_ranges(slots):
            self._file.pwrite(pages[offset : offset + count * page_size], first_slot * page_size)
            offset += count * page_size
        self._mark_verified(ordinals)

    def _mark_verified(self, ordinals: np.ndarray) -> None:
        slots = self.slots[ordinals].astype(np.intp)
        self.heap.digests[slots] = self.digests[ordinals]
        self.heap.flags[slots] = HASHED | VERIFIED
        self.verified[ordinals] = True

    def clear(self, ordinals: np.ndarray) -> U32Array:
        """Clears these rows and returns their slots, whose references it does not release."""
        slots = self.slots[ordinals]
        cleared_slots: U32Array = slots[slots != NO_SLOT]
        self.slots[ordinals] = NO_SLOT
        self.verified[ordinals] = self.durable[ordinals] = False
        return cleared_slots

    def find_written(self) -> np.ndarray:
        """Finds the pages that a crashed process wrote but did not record, and returns their ordinals.

        Pages arrive roughly in order, so the search ends after a long stretch without a match.
        """
        unverified_ordinals = np.flatnonzero(~self.verified & (self.slots != NO_SLOT))
        pages_per_batch = max(1, (1 << 20) // self.heap.page_size)
        hits_by_batch = []
        gap_bytes = 0
        for start in range(0, len(unverified_ordinals), pages_per_batch):
            batch = unverified_ordinals[start : start + pages_per_batch]
            hits = batch[self._are_written(batch)]
            if len(hits):
                self._rewrite(hits)
                self._mark_verified(hits)
                hits_by_batch.append(hits)
                gap_bytes = 0
            else:
                gap_bytes += len(batch) * self.heap.page_size
                if gap_bytes >= SEARCH_GAP_BYTES_MAX:
                    break
        return np.concatenate(hits_by_batch) if hits_by_batch else np.empty(0, np.int64)

    def _rewrite(self, ordinals: np.ndarray) -> None:
        """Writes these pages again, so that the next sync covers them.

        They may exist only in the page cache: the kernel reports a failed write once, perhaps to an earlier process,
        and then treats the pages as clean.
        """
        page_size = self.heap.page_size
        for first_slot, count in consecutive_ranges(self.slots[ordinals]):
            self._file.pwrite(self._file.pread(count * page_size, first_slot * page_size), first_slot * page_size)

    def _are_written(self, ordinals: np.ndarray) -> np.ndarray:
        """Returns for each ordinal whether its slot already contains the expected page."""
        slots = self.slots[ordinals]
        self.heap.adopt(slots, self.digests[ordinals])
        matches = verify_slots(self.heap, slots)
        self.heap.flags[slots[~matches]] = VERIFIED  # The other slots lose their digests again, as if newly allocated.
        return matches


def find_outdated_pages(
    pools: Mapping[int, SlotPool], wanted_digests: Mapping[int, np.ndarray]
) -> dict[int, np.ndarray]:
    """Returns, by page size, the ordinals of the pages that have a slot but are not among `wanted_digests`."""
    ordinals_by_page_size = {}
    for page_size, pool in pools.items():
        ordinals = np.flatnonzero(pool.slots != NO_SLOT)
        digests = wanted_digests.get(page_size, np.empty((0, DIGEST_BYTES), np.uint8))
        is_wanted = DigestIndex(digests, np.ones(len(digests), np.uint32)).find(pool.digests[ordinals])
        if not is_wanted.all():
            ordinals_by_page_size[page_size] = ordinals[is_wanted == 0]
    return ordinals_by_page_size


def release_slots(on_loop: OnLoop, heap: Heap, slots: U32Array) -> None:
    """Releases one reference to each of these slots, a batch in each tick of the loop."""
    for start in range(0, len(slots), SLOTS_PER_TICK):
        on_loop(partial(heap.release, slots[start : start + SLOTS_PER_TICK]))


def _reclaim_some_slots(heap: Heap, needed_slot_count: int) -> bool:
    """Frees the slots of some unused leaves, unless enough slots are free. Returns whether it did any work.

    A replaced state can leave a hundred thousand such leaves, so each call works for only about a millisecond.
    """
    if heap.free_slots >= needed_slot_count or not heap.pending_releases:
        return False
    heap.collect_some()
    return True


def allocate_slots(on_loop: OnLoop, heap: Heap, count: int, check_disk_space: Callable[[int], None]) -> U32Array:
    """Allocates `count` slots, and returns them in ascending order.

    `check_disk_space` is first called with the bytes by which the heap must grow. If it raises, or if the heap raises
    HeapFull, no slot is allocated.
    """
    while on_loop(partial(_reclaim_some_slots, heap, count)):
        pass
    check_disk_space(max(0, count - heap.free_slots) * heap.page_size)
    on_loop(partial(heap.ensure_free_slots, count))
    batches = []
    remaining = count
    try:
        while remaining > 0:
            batches.append(on_loop(partial(heap.take, min(SLOTS_PER_TICK, remaining))))
            remaining -= len(batches[-1])
    except Exception:
        for batch in batches:
            on_loop(partial(heap.release, batch))
        raise
    return np.sort(np.concatenate(batches))
