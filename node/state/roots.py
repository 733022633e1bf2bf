"""Computes roots of snapshots: digests of the unhashed slots, then of leaves, then the root. In threads, while writes
go on.

A snapshot with few dirty pages is hashed only when its root is requested, or by the next audit or checkpoint, because
most snapshots have been dropped by then. Slots are immutable as long as a snapshot's leaves are referenced, and a job
references them, so no lock is needed.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from typing import Final

import numpy as np

from lastgood.files.hidden_spaces import PREFIX
from lastgood_server.node.pages.digest import DIGEST_BYTES, digests_of, leaf_digest, page_digest, root_digest
from lastgood_server.node.pages.heap import HASHED, U32, Heap
from lastgood_server.node.pages.page_table import Leaf, Leaves
from lastgood_server.node.state.space import SnapshotState, SpaceState
from lastgood_server.wal.checks import invariant

Task = Callable[[], object]
RootReady = Callable[[bytes], None]
BATCH_SNAPSHOTS: Final = 256  # roots passed to the applying thread together
INLINE_PAGES_MAX: Final = 32  # hashing up to so many pages is faster than starting a thread
INLINE_ROOTS_MAX: Final = 64  # per tick of the loop; a request for more may be one for thousands


def hash_leaf(heap: Heap, leaf: Leaf) -> bytes:
    """Returns the digest of a frozen leaf. Hashes slots that have no digest yet, and stores all digests."""
    return leaf.digest or _hash_slots(heap, leaf, _unhashed(heap, leaf))


def _unhashed(heap: Heap, leaf: Leaf) -> list[int]:
    """Returns the slots of the leaf that have no digest yet."""
    few, flag_of = leaf.few(), heap.flag_of
    if few is not None:
        return [slot for slot in few if not flag_of[slot] & HASHED]
    slots = leaf.slots
    unhashed: list[int] = slots[heap.flags.take(slots) & HASHED == 0].tolist()
    return unhashed


def page_digests_in(heap: Heap, slots: list[int]) -> bytes:
    """Returns the digests of the pages in these slots, one after the other. Computes and stores missing ones."""
    flag_of, digest_of, size, found = heap.flag_of, heap.digest_of, heap.page_size, b""
    for slot in slots:
        at = slot * DIGEST_BYTES
        if not flag_of[slot] & HASHED:
            digest_of[at : at + DIGEST_BYTES] = page_digest(heap.view[slot * size : (slot + 1) * size])
            flag_of[slot] |= HASHED
        found += digest_of[at : at + DIGEST_BYTES]
    return found


def _hash_pages(heap: Heap, unhashed: list[int]) -> None:
    size, view, digest_of, flag_of = heap.page_size, heap.view, heap.digest_of, heap.flag_of
    found = digests_of(view[slot * size : (slot + 1) * size] for slot in unhashed)
    for at, slot in enumerate(unhashed):
        digest_of[slot * DIGEST_BYTES : (slot + 1) * DIGEST_BYTES] = found[at * DIGEST_BYTES : (at + 1) * DIGEST_BYTES]
        flag_of[slot] |= HASHED


def _hash_slots(heap: Heap, leaf: Leaf, unhashed: list[int]) -> bytes:
    _hash_pages(heap, unhashed)
    digests = heap.digests.take(leaf.slots, 0)  # four times quicker than `digests[slots]`
    digest = leaf.digest = leaf_digest(digests.tobytes())
    return digest


def root_of_leaves(heap: Heap, leaves: Leaves, size: int) -> bytes:
    """Returns the root of a frozen state."""
    return root_digest(heap.page_size, size, [(number, hash_leaf(heap, leaves[number])) for number in sorted(leaves)])


class Hasher:
    """Computes roots. `submit` runs a task on a worker thread, `post` runs one on the applying thread.

    Tests and the simulation give functions that run the task at once. At most one task of each hasher runs at a time;
    what was queued meanwhile is its next batch.
    """

    def __init__(
        self,
        submit: Callable[[Task], object],
        post: Callable[[Task], object],
        known: Callable[[int], object],
        rotten: Callable[[SnapshotState, int], object],
    ) -> None:
        """Both functions are called on the applying thread: `known` with the uid of each space that got a root,
        `rotten` with bad pages."""
        self._submit = submit
        self._post = post
        self._known = known
        self._rotten = rotten
        self._queue: deque[tuple[Heap, SnapshotState]] = deque()
        self._working = False
        self._at_once = 0  # roots computed in this tick of the loop
        self._waiting: dict[int, list[RootReady]] = {}  # id() of a queued snapshot -> callbacks

    def add(self, space: SpaceState, snapshot: SnapshotState) -> None:
        """Queues a new snapshot. Starts at once if there is much to hash. A full snapshot also compares its pages with
        the disk."""
        if _reads_again(snapshot) or snapshot.facts.dirty_pages > INLINE_PAGES_MAX:
            self._queue_up(space.heap, snapshot)

    def _queue_up(self, heap: Heap, snapshot: SnapshotState) -> None:
        self._queue.append((heap, snapshot))
        if not self._working:
            self._working = True
            self._submit(self._drain)

    def when_known(self, space: SpaceState, snapshot: SnapshotState, ready: RootReady) -> None:
        """Calls `ready` with the root: at once if it is known or quickly computed, else later on the applying
        thread."""
        if snapshot.root is None and self._is_computed_at_once(space.heap, snapshot):
            self._known(space.uid)
        if snapshot.root is not None:
            ready(snapshot.root)
            return
        waiting = self._waiting.get(id(snapshot))
        if waiting is None:
            self._waiting[id(snapshot)] = [ready]
            self._queue_up(space.heap, snapshot)
        else:
            waiting.append(ready)

    def _is_computed_at_once(self, heap: Heap, snapshot: SnapshotState) -> bool:
        """Computes the root if hardly anything is left to hash, and returns whether it did. The number of dirty pages
        alone does not tell, because those of earlier snapshots may not be hashed either."""
        if self._at_once == INLINE_ROOTS_MAX or snapshot.facts.dirty_pages > INLINE_PAGES_MAX:
            return False
        left = [leaf for leaf in snapshot.leaves.values() if leaf.digest is None]
        if len(left) > INLINE_PAGES_MAX:
            return False
        unhashed = [_unhashed(heap, leaf) for leaf in left]
        if sum(map(len, unhashed)) > INLINE_PAGES_MAX:
            return False
        if not self._at_once:
            self._post(self._next_tick)
        self._at_once += 1
        for leaf, slots in zip(left, unhashed, strict=True):
            _hash_slots(heap, leaf, slots)
        self.compute(heap, snapshot)
        return True

    def _next_tick(self) -> None:
        self._at_once = 0

    def compute(self, heap: Heap, snapshot: SnapshotState) -> bytes:
        """Computes the root now. Any thread."""
        root = snapshot.root
        if root is None:
            root = snapshot.root = root_of_leaves(heap, snapshot.leaves, snapshot.facts.size)
        return root

    def _drain(self) -> None:
        """Computes the roots of all queued snapshots in one batch, then re-reads the pages of full ones. Worker
        thread."""
        done: list[SnapshotState] = []
        checks: list[tuple[Heap, SnapshotState, list[tuple[int, U32]]]] = []
        while self._queue and len(done) < BATCH_SNAPSHOTS:
            heap, snapshot = self._queue.popleft()
            if (snapshot.dropped or snapshot.root is not None) and id(snapshot) not in self._waiting:
                continue
            if _reads_again(snapshot) and snapshot.root is None:
                checks.append((heap, snapshot, _hashed_slots(heap, snapshot.leaves)))
            self.compute(heap, snapshot)
            done.append(snapshot)
        self._post(partial(self._finished, done))
        for heap, snapshot, slots in checks:
            for page in _rotten_pages(heap, snapshot, slots):
                self._post(partial(self._rotten, snapshot, page))

    def _finished(self, done: list[SnapshotState]) -> None:
        self._working = False
        for snapshot in done:
            self._known(snapshot.facts.uid)
            root = snapshot.root
            invariant(root is not None, "a hashed snapshot has a root", uid=snapshot.facts.uid, id=snapshot.id)
            for ready in self._waiting.pop(id(snapshot), ()):
                ready(root or b"")
        if self._queue and not self._working:
            self._working = True
            self._submit(self._drain)


def _reads_again(snapshot: SnapshotState) -> bool:
    """True if the snapshot's pages are compared with the disk. Not those of a hidden space: every export and import has
    one, whose first snapshot is full although nobody has asked for that."""
    return snapshot.facts.kind == "full" and not snapshot.facts.space.startswith(PREFIX)


def _hashed_slots(heap: Heap, leaves: Leaves) -> list[tuple[int, U32]]:
    """Returns, by leaf number, the slots that had a digest before. A full snapshot re-reads these."""
    found = []
    for number, leaf in leaves.items():
        slots = leaf.slots
        found.append((number, np.where(heap.flags[slots] & HASHED, slots, np.uint32(0))))
    return found


def _rotten_pages(heap: Heap, snapshot: SnapshotState, slots: list[tuple[int, U32]]) -> Iterator[int]:
    """Returns the pages of the snapshot whose stored bytes no longer match their digest. Stops when the snapshot is
    dropped."""
    for number, row in slots:
        if snapshot.dropped:
            return
        for at in np.flatnonzero(row).tolist():
            if not heap.reread(int(row[at])):
                yield number << 8 | at
