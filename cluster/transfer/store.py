"""Stores what an incoming state transfer receives, and finds out what is still missing.

`TransferStore` compares the sender's manifest with this node's data, and makes the requests for the rest. Received
pages go into free slots of the heaps, everything else into a progress file, so a restart continues the transfer.
Leaves, chunks and pages are identified by digest and stay usable when the sending node or the checkpoint changes.

Threads of the transfer call it. Only changes to the free slots of heaps run on the event loop, through `on_loop`.
"""

from __future__ import annotations

import enum
from bisect import bisect_right
from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence
from functools import partial
from operator import itemgetter
from struct import Struct as Layout
from threading import Lock
from typing import Any, Final, NamedTuple

import numpy as np
from isal.isal_zlib import crc32

from lastgood_server.cluster.telemetry.logs import get_log
from lastgood_server.cluster.threads import REAL_THREADS, Threads
from lastgood_server.cluster.transfer import frames
from lastgood_server.cluster.transfer.frames import Damaged, FrameKind, PageCodec
from lastgood_server.cluster.transfer.local_pages import NO_SLOT, DigestIndex, FrozenLocal, first_of_each
from lastgood_server.cluster.transfer.manifest import (
    ENTRIES,
    ENTRY_BYTES,
    LEAF_HEAD,
    META,
    PAGE_SHIFTS,
    UNDO,
    LeafEntries,
    Manifest,
    chunk_digest,
    decode_leaf,
    decode_leaves,
    decode_manifest,
    encode_leaf,
    encode_manifest,
    merge,
)
from lastgood_server.cluster.transfer.receiver import FetchRequest
from lastgood_server.cluster.transfer.undo_chunks import decode_refs
from lastgood_server.cluster.transfer.wire import OnLoop
from lastgood_server.node.checkpoint.store import NoRoom
from lastgood_server.node.pages.digest import DIGEST_BYTES, leaf_digest, page_digests
from lastgood_server.node.pages.heap import (
    HASHED,
    U8,
    U32,
    VERIFIED,
    Heap,
    HeapFull,
    HeapSet,
    RottenSlot,
    runs_of,
    sound,
)
from lastgood_server.wal.checks import Corrupt, invariant
from lastgood_server.wal.disk import Disk, File, is_disk_full, read_or_nothing
from lastgood_server.wal.frame import HEAD_BYTES, pack_head, read_payload, unpack_head

# ------------------------------------------------------------------
# Slots for received pages of one page size: their digests, which of them are verified, and which are durable.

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
            raise Damaged(f"some of {len(ordinals)} pages are not what their digests say")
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


# ------------------------------------------------------------------
# One round of a transfer: the comparison of one manifest with this node's data, and lists of what is missing.
#
# A `FetchRequest` names a range of one of these lists. When the sender moves on to a newer checkpoint, a new round
# begins as soon as no request of the old one is under way.

CHUNKS_PER_REQUEST: Final = 256
LEAVES_PER_REQUEST: Final = 64
FEW_PAGES: Final = 8  # a leaf with no more is requested whole: completing an older one would save less than it costs


def _digest_rows(parts: Iterable[bytes]) -> U8:
    return np.frombuffer(b"".join(parts), np.uint8).reshape(-1, DIGEST_BYTES)


class WantedLeaf(NamedTuple):
    """Request for the entries of leaf `leaf_id` with a version above `since` (0 = all)."""

    leaf_id: int
    since: int


class Round:
    """Comparison of one manifest with this node's data, and the requests that follow from it.

    `received`: leaves from earlier rounds or processes, by digest + metadata digest."""

    def __init__(
        self,
        manifest: Manifest,
        local: FrozenLocal,
        received: Mapping[bytes, bytes],
        frame_bytes: int = frames.PAGES_BYTES_MAX,
    ) -> None:
        self.manifest = manifest
        self.local = local
        self.local_leaves: dict[int, object] = {}  # leaf id -> a leaf that this node has, by reference
        self.older: dict[int, LeafEntries] = {}  # leaf id -> older entries of this node, to be completed by newer ones
        self.wanted_leaves: list[WantedLeaf] = []
        self.wanted_chunks: list[int] = []
        self.pages: list[tuple[int, SlotPool, np.ndarray]] = []  # first position, pool, ordinals in it
        self._received = received
        self._frame_bytes = frame_bytes

    def compare(self, chunks: Container[bytes]) -> list[FetchRequest]:
        """Returns requests for all chunks and leaves that this node lacks. `chunks`: digests of those already
        received."""
        missing: dict[int, list[int]] = {META: [], UNDO: []}
        for number, (digest, _, purpose) in enumerate(self.manifest.chunk_rows()):
            if digest not in chunks and not (purpose == UNDO and self.local.has_undo(digest)):
                missing[purpose].append(number)
        leaves = []
        for leaf_id, (digest, meta, uid, leaf_no, _, pages) in enumerate(self.manifest.leaf_rows()):
            if digest + meta in self._received:
                continue
            here = self.local.leaf(digest, meta)
            if here is not None:
                self.local_leaves[leaf_id] = here
                continue
            lvc, entries = (pages > FEW_PAGES and self.local.older_leaf(uid, leaf_no)) or (0, None)
            if entries is not None:
                self.older[leaf_id] = entries
            leaves.append(WantedLeaf(leaf_id, since=lvc))
        # If this node has any leaves, it asks for undo records with digests in place of pages.
        undo = FrameKind.GET_REFS if self.local.heaps else FrameKind.GET_CHUNKS
        asks = self.request_chunks(FrameKind.GET_CHUNKS, missing[META]) + self.request_chunks(undo, missing[UNDO])
        return asks + self.request_leaves(leaves)

    # ------------------------------------------------------------ leaves and pages of the manifest

    def page_size(self, leaf_id: int) -> int:
        return 1 << int(self.manifest.leaves["page_shift"][leaf_id])

    def key(self, leaf_id: int) -> bytes:
        """Digest + metadata digest of a leaf."""
        return self.manifest.leaves[leaf_id : leaf_id + 1].tobytes()[:KEY_BYTES]

    def wanted(self) -> dict[int, np.ndarray]:
        """Digests of the pages of all leaves that had to be received, in the order of the manifest, by page size."""
        parts: dict[int, list[bytes]] = {}
        for leaf_id, (digest, meta, _, _, page_shift, _) in enumerate(self.manifest.leaf_rows()):
            if leaf_id not in self.local_leaves:
                entries = decode_leaf(self._received[digest + meta])
                parts.setdefault(1 << page_shift, []).append(entries.present_digests())
        return {size: _digest_rows(rows) for size, rows in parts.items()}

    def find_pages(self, heap: Heap, digests: U8) -> list[memoryview] | None:
        """Returns these pages, from slots or undo records. None if this node lacks one of them."""
        found: list[memoryview] = []
        for slot, digest in zip(self.local.slots(heap.page_size, digests).tolist(), digests, strict=True):
            if slot != NO_SLOT:
                try:
                    found.append(heap.page(slot))
                    continue
                except RottenSlot:  # rotted since it was last read; the heap has reported it
                    pass
            undone = self.local.undo_page(digest.tobytes(), heap.page_size)
            if undone is None:
                return None
            found.append(undone)
        return found

    # ------------------------------------------------------------ requests

    def request_chunks(self, kind: FrameKind, numbers: list[int]) -> list[FetchRequest]:
        """Makes requests for these chunks, each answered by at most one frame."""
        start, sizes = len(self.wanted_chunks), self.manifest.chunks["raw_bytes"]
        self.wanted_chunks += numbers
        asks = []
        while start < len(self.wanted_chunks):
            at, nbytes = start, 0
            while at < len(self.wanted_chunks) and at - start < CHUNKS_PER_REQUEST:
                size = int(sizes[self.wanted_chunks[at]])
                if at > start and nbytes + size > frames.FRAME_BYTES:
                    break
                at, nbytes = at + 1, nbytes + size
            asks.append(FetchRequest(kind, start, at, nbytes))
            start = at
        return asks

    def chunk_rows(self, ask: FetchRequest) -> np.ndarray:
        """Rows of the manifest for the chunks of a request."""
        return self.manifest.chunks[self.wanted_chunks[ask.start : ask.stop]]

    def request_leaves(self, leaves: list[WantedLeaf]) -> list[FetchRequest]:
        """Makes requests for these leaves, each answered by one frame."""
        first = len(self.wanted_leaves)
        self.wanted_leaves += leaves
        asks = []
        for at in range(first, len(self.wanted_leaves), LEAVES_PER_REQUEST):
            stop = min(at + LEAVES_PER_REQUEST, len(self.wanted_leaves))
            pages = self.manifest.leaves["pages"][[wanted.leaf_id for wanted in self.wanted_leaves[at:stop]]]
            nbytes = len(pages) * LEAF_HEAD.size + int(pages.sum()) * ENTRY_BYTES
            asks.append(FetchRequest(FrameKind.GET_LEAVES, at, stop, nbytes))
        return asks

    def request_pages(self, pool: SlotPool, ordinals: np.ndarray) -> list[FetchRequest]:
        """Makes requests for these pages of a pool."""
        first = self.pages[-1][0] + len(self.pages[-1][2]) if self.pages else 0
        self.pages.append((first, pool, ordinals))
        size = pool.heap.page_size
        step, end = max(1, self._frame_bytes // size), first + len(ordinals)
        asks = []
        for at in range(first, end, step):
            stop = min(at + step, end)
            asks.append(FetchRequest(FrameKind.GET_PAGES, at, stop, (stop - at) * size))
        return asks

    def pages_of(self, ask: FetchRequest) -> tuple[SlotPool, np.ndarray]:
        """Pool and ordinals of the pages of a request."""
        first, pool, ordinals = self.pages[bisect_right(self.pages, ask.start, key=itemgetter(0)) - 1]
        return pool, ordinals[ask.start - first : ask.stop - first]

    def body_of(self, ask: FetchRequest) -> bytes:
        """Encodes a request for the sender."""
        if ask.kind is FrameKind.GET_LEAVES:
            rows = np.array(self.wanted_leaves[ask.start : ask.stop], np.uint64).reshape(-1, 2)
            return frames.encode_leaf_asks(rows[:, 0], rows[:, 1])
        if ask.kind in (FrameKind.GET_CHUNKS, FrameKind.GET_REFS):
            return frames.encode_chunk_asks(np.array(self.wanted_chunks[ask.start : ask.stop]))
        pool, ordinals = self.pages_of(ask)
        return frames.encode_page_asks(pool.heap.page_size, pool.digests[ordinals])


# ------------------------------------------------------------------
# Received pages on their way to the disk.


class FreshPages:
    """Pages that are verified and written to their slots, but not yet durable."""

    def __init__(self, progress: ProgressFile, lock: Lock, syncing: Lock) -> None:
        """`lock`: held for each append to `progress`. `syncing`: held for a whole sync."""
        self._progress = progress
        self._lock = lock
        self._syncing = syncing
        self._waiting: list[tuple[SlotPool, np.ndarray]] = []  # not yet being written to disk
        self._writing: list[tuple[SlotPool, np.ndarray]] = []  # already being written; used under `syncing`
        self.nbytes = 0  # of all these pages

    def add(self, pool: SlotPool, ordinals: np.ndarray) -> None:
        if len(ordinals):
            with self._lock:
                self._waiting.append((pool, ordinals))
                self.nbytes += len(ordinals) * pool.heap.page_size

    def forget(self) -> None:
        self._waiting.clear()
        self._writing.clear()
        self.nbytes = 0

    def write_back(self) -> None:
        """Starts writing received pages to disk, so that the disk is always busy and a sync takes little time. Raises
        OSError."""
        with self._syncing:
            self._start_writing()

    def _start_writing(self) -> None:
        with self._lock:
            fresh, self._waiting = self._waiting, []
        for pool, ordinals in _joined(fresh).items():
            pool.heap.write_back_slots(pool.slots[ordinals])
        # Only after write-back succeeded: the system reports an error once, and the sync after it would succeed.
        self._writing += fresh

    def sync(self) -> list[int]:
        """Syncs the pages, then appends and syncs the record that lists them. Returns the page sizes that have more
        durable pages now.

        After an OSError the transfer has to stop.
        """
        with self._syncing:  # a second caller finds the pages of the first one durable
            self._start_writing()
            done, self._writing = _joined(self._writing), []
            for pool in done:
                pool.heap.sync()
            try:
                with self._lock:
                    for pool, ordinals in done.items():
                        self._progress.append(ProgressRecord.DURABLE, *encode_durable(pool.heap.page_size, ordinals))
            except NoRoom:  # these pages are not requested again: tests/unit/cluster/transfer/test_no_room.py
                self._writing = list(done.items())
                raise
            self._progress.sync()
            # A plan may be replacing these columns by longer ones: marks in the old ones would be lost.
            with self._lock:
                for pool, ordinals in done.items():
                    pool.durable[ordinals] = True
                    self.nbytes -= len(ordinals) * pool.heap.page_size
            return [pool.heap.page_size for pool in done]


def _joined(pages: list[tuple[SlotPool, np.ndarray]]) -> dict[SlotPool, np.ndarray]:
    parts: dict[SlotPool, list[np.ndarray]] = {}
    for pool, ordinals in pages:
        parts.setdefault(pool, []).append(ordinals)
    return {pool: np.concatenate(several) for pool, several in parts.items()}


log = get_log("cluster.transfer")
RELEASE_BATCH: Final = 65_536  # slots
# Data that the newest manifest no longer names may take this much space. With more, the progress file is rewritten
# without such chunks, and the slots of such pages are freed.
STALE_BYTES_MAX: Final = 32 << 20


class TransferStore:
    """Everything that one transfer has received. It outlives connections, senders, manifests and, by its file, the
    process."""

    def __init__(
        self,
        *,
        heaps: HeapSet,
        progress: ProgressFile,
        on_loop: OnLoop,
        threads: Threads = REAL_THREADS,
        frame_bytes: int = frames.PAGES_BYTES_MAX,
        check_room: Callable[[Manifest, int], None] = lambda manifest, nbytes: None,
    ) -> None:
        """`frame_bytes`: upper bound for the pages of one request. `check_room` raises NoRoom if the install of a
        manifest would not fit on the disk after so many further bytes. It is asked first, because a heap never gives
        back what it has taken."""
        self._check_room = check_room
        self._stale_bytes_max = STALE_BYTES_MAX
        self._heaps = heaps
        self._frame_bytes = frame_bytes
        self._progress = progress
        self._on_loop = on_loop
        self._lock = threads.lock()
        self._sync_lock = threads.lock()
        self._hashing = threads.lock()
        self._pools: dict[int, SlotPool] = {}
        self._leaves: dict[bytes, bytes] = {}  # received: digest + metadata digest -> entries as they came
        self._chunks: dict[bytes, tuple[int, int]] = {}  # received: digest -> offset and length in the progress file
        self.fresh = FreshPages(progress, self._lock, self._sync_lock)
        self._searched = True  # for pages that an earlier process has written and not recorded
        self._round: Round | None = None
        # By page size: index of durable pages, dropped when more become durable.
        self._received: dict[int, DigestIndex] = {}
        self._lost: dict[int, np.ndarray] = {}  # page size -> ordinals of pages that no peer has
        self.held: Manifest | None = None  # the newest manifest
        self._stored = b""  # digest of the last manifest in the progress file
        self.transfer: str | None = None  # name; None if nothing was begun
        self.done_bytes = 0  # received pages and undo records, counted as they came over the wire
        self._undo_done = 0  # part of these that are undo records
        self._undo_left = 0
        self._pages_left = 0

    # ------------------------------------------------------------ across restarts

    def open(self) -> bool:
        """Loads the progress file and takes references to its slots. Runs after recovery, before the heap hands out any
        slot.

        Returns True if an earlier process left anything useful. Loop thread.
        """
        records = self._progress.open()
        try:
            self._load(records)
        except Damaged as error:
            log.warning("transfer.leftovers_dropped", path=self._progress.path, reason=str(error))
            self._delete_file()
            return False
        for pool in self._pools.values():
            pool.retain()
            pool.heap.rebuild()
        self._searched = not self._pools
        return bool(self._pools or self.held)

    def _load(self, records: Sequence[LoadedRecord]) -> None:
        """Loads the records of an earlier process, before any slot is referenced.

        Raises Damaged for records of another version, and if a slot is in use for other bytes: then the file comes from
        a backup or from another node. The caller drops the whole file, which only saves requests.
        """
        for record in records:
            try:
                self._load_record(record)
            except (ValueError, LookupError) as error:
                raise Damaged(f"a {record.kind.name} record at {record.offset}: {error}") from error
        for pool in self._pools.values():
            pool.require_own()

    def _load_record(self, record: LoadedRecord) -> None:
        payload = record.payload
        if record.kind is ProgressRecord.NAME:
            self.transfer = str(payload, "utf-8")
        elif record.kind is ProgressRecord.MANIFEST:
            self.held = decode_manifest(bytes(payload))
            self._stored = self.held.digest
        elif record.kind is ProgressRecord.LEAF:
            self._leaves[bytes(payload[:KEY_BYTES])] = body = bytes(payload[KEY_BYTES:])
            decode_leaf(body)
        elif record.kind is ProgressRecord.CHUNK:
            nbytes = record.nbytes - DIGEST_BYTES
            if nbytes < 0:
                raise Damaged(f"a chunk of {record.nbytes} bytes")
            self._chunks[bytes(payload[:DIGEST_BYTES])] = record.offset + DIGEST_BYTES, nbytes
        elif record.kind is ProgressRecord.PLAN:
            plan = decode_plan(payload)
            self._pool(plan.page_size).add(plan.slots, plan.digests)
        else:
            pool = self._pools[int.from_bytes(payload[:PAGE_SIZE_BYTES], "big")]
            for start, stop in np.frombuffer(payload, SPAN, -1, PAGE_SIZE_BYTES).tolist():
                if not start < stop <= len(pool):
                    raise Damaged(f"pages {start} to {stop} of {len(pool)} planned ones")
                if record.kind is ProgressRecord.DURABLE:
                    pool.verified[start:stop] = pool.durable[start:stop] = True
                else:
                    pool.clear(np.arange(start, stop))

    def _delete_file(self) -> None:
        """Deletes the progress file durably, and starts as if there had been none."""
        for pool in self._pools.values():
            pool.close()
        self._pools.clear()
        self._progress.remove()
        self.forget()

    def _pool(self, page_size: int) -> SlotPool:
        pool = self._pools.get(page_size)
        if pool is None:
            pool = self._pools[page_size] = SlotPool(self._heaps.get(page_size), self._hashing)
        return pool

    @property
    def exists(self) -> bool:
        return self._progress.exists

    @property
    def is_open(self) -> bool:
        return self._progress.is_open

    def name(self, transfer: str) -> None:
        """Stores the name of the transfer, which it keeps across connections and restarts."""
        self._progress.append(ProgressRecord.NAME, transfer.encode())
        self.transfer = transfer

    def remove_file(self) -> None:
        """Deletes the progress file durably. The slots stay referenced. Any thread."""
        self._progress.remove()

    def release_some(self, count: int) -> bool:
        """Releases up to `count` slots, after `remove_file`. Returns True if there are more. Loop thread."""
        invariant(not self._progress.exists, "the progress file goes before its slots")
        for page_size, pool in list(self._pools.items()):
            if pool.release(count):
                return True
            del self._pools[page_size]
        return False

    def forget(self) -> None:
        """Resets everything in memory, after the last slot was released."""
        self._leaves.clear()
        self._chunks.clear()
        self.fresh.forget()
        self._received.clear()
        self._round = self.held = self.transfer = None
        self._lost, self._stored = {}, b""
        self._searched = True
        self.done_bytes = self._undo_done = self._undo_left = self._pages_left = 0

    @property
    def total_bytes(self) -> int:
        """Bytes of pages and undo records: those received, and those known to be missing."""
        return self.done_bytes + self._undo_left + self._pages_left

    @property
    def stale_bytes(self) -> int:
        """Bytes of chunks in the progress file that the newest manifest does not name."""
        if self.held is None:
            return 0
        named = {digest.tobytes() for digest in self.held.chunks["digest"]}
        return sum(nbytes for digest, (_, nbytes) in self._chunks.items() if digest not in named)

    def compact(self, manifest: Manifest, *, with_chunks: bool = True) -> None:
        """Rewrites the progress file without leaves and chunks that `manifest` does not name; without all chunks if
        `with_chunks` is False.

        Raises NoRoom, and keeps the old file.
        """
        named = {digest.tobytes() for digest in manifest.chunks["digest"]}
        keys = {row["digest"].tobytes() + row["meta"].tobytes() for row in manifest.leaves}
        with self._sync_lock, self._lock:
            before = self._progress.nbytes
            chunks = [digest for digest in self._chunks if with_chunks and digest in named]
            self._leaves = {key: body for key, body in self._leaves.items() if key in keys}

            def records() -> Iterator[tuple[ProgressRecord, tuple[bytes, ...]]]:
                yield ProgressRecord.NAME, ((self.transfer or "").encode(),)
                yield ProgressRecord.MANIFEST, (encode_manifest(manifest),)
                for key, body in self._leaves.items():
                    yield ProgressRecord.LEAF, (key, body)
                for page_size, pool in self._pools.items():
                    yield ProgressRecord.PLAN, (encode_plan(SlotPlan(page_size, pool.slots, pool.digests)),)
                    yield ProgressRecord.DURABLE, encode_durable(page_size, np.flatnonzero(pool.durable))
                for digest in chunks:
                    yield ProgressRecord.CHUNK, (digest, self._progress.read(*self._chunks[digest]))

            offsets = self._progress.rewrite(records())
            self._stored = manifest.digest
            self._chunks = {
                digest: (offset + DIGEST_BYTES, self._chunks[digest][1])
                for digest, offset in zip(chunks, offsets[len(offsets) - len(chunks) :], strict=True)
            }
        log.info("transfer.progress_compacted", before_bytes=before, bytes=self._progress.nbytes)

    def discard(self) -> None:
        """Drops the whole transfer at once: deletes the file durably, then releases its slots. Loop thread."""
        self.remove_file()
        while self.release_some(RELEASE_BATCH):
            pass
        self.forget()

    # ------------------------------------------------------------ what is missing

    def compare(self, manifest: Manifest, local: FrozenLocal) -> tuple[FetchRequest, ...]:
        """Returns requests for the leaves and chunks of `manifest` that this node lacks. Worker thread. Raises
        NoRoom."""
        # After a kill: finds pages written after the last durable record, instead of requesting them.
        if not self._searched:
            self._searched = True
            for pool in self._pools.values():
                self.fresh.add(pool, pool.find_written())
        local.open_for(manifest)
        self.held = manifest  # also without room: what it does not name may have to go then
        if self.stale_bytes > self._stale_bytes_max:
            self.compact(manifest)
        with self._lock:
            self._round = Round(manifest, local, self._leaves, self._frame_bytes)
            asks = self._round.compare(self._chunks)
            chunks = manifest.chunks[self._round.wanted_chunks]
            self._undo_left, self._pages_left = int(chunks["raw_bytes"][chunks["purpose"] == UNDO].sum()), 0
        self._check_room(manifest, int(chunks["raw_bytes"].sum()))
        with self._lock:
            if self._stored != manifest.digest:
                self._progress.append(ProgressRecord.MANIFEST, encode_manifest(manifest))
                self._stored = manifest.digest
        return tuple(asks)

    def plan(self) -> tuple[FetchRequest, ...]:
        """Takes slots for missing pages, writes this plan to the file, and returns requests for the pages. Worker
        thread.

        Raises HeapFull or NoRoom if the pages don't fit.
        """
        wanted = self._current_round().wanted()
        self._free_outdated(wanted, self._stale_bytes_max)
        try:
            return self._plan(wanted)
        except (HeapFull, NoRoom):
            if not self._free_outdated(wanted, 0):
                raise
            return self._plan(wanted)

    def _free_outdated(self, wanted: dict[int, np.ndarray], kept_bytes: int) -> bool:
        """Frees slots of pages that are no longer wanted, if they take more than `kept_bytes`. Returns True if it freed
        any.

        Without this, each newer checkpoint would take room for all that has changed, until the disk is full. No request
        for these pages is under way now.
        """
        found = outdated_rows(self._pools, wanted)
        if sum(len(rows) * page_size for page_size, rows in found.items()) <= kept_bytes:
            return False
        self.sync()
        for page_size, rows in found.items():
            with self._lock:
                self._progress.append(ProgressRecord.GIVEN_BACK, *encode_durable(page_size, rows))
            self._progress.sync()  # before any of them can be written
            release_slots(self._on_loop, self._pools[page_size].heap, self._pools[page_size].clear(rows))
        return True

    def _plan(self, wanted: dict[int, np.ndarray]) -> tuple[FetchRequest, ...]:
        current = self._current_round()
        current.pages, self._lost = [], {}
        self._received.clear()
        asks: list[FetchRequest] = []
        total = missing = 0
        for page_size, digests in sorted(wanted.items()):
            pool = self._pools.get(page_size) or self._on_loop(partial(self._pool, page_size))
            distinct = first_of_each(digests)
            rows = distinct[current.local.slots(page_size, digests[distinct]) == NO_SLOT]
            total += len(rows) * page_size
            ordinals = self._ordinals(pool, digests[rows])
            ordinals = ordinals[~pool.verified[ordinals]]
            missing += len(ordinals) * page_size
            asks += current.request_pages(pool, ordinals)
        with self._lock:
            # The progress shown to users never goes back, even if a newer manifest does not name all that was received.
            self.done_bytes = max(self.done_bytes, self._undo_done + total - missing)
            self._pages_left = missing
        return tuple(asks)

    def _current_round(self) -> Round:
        current = self._round
        if current is None:
            raise LookupError("nothing has been compared yet")
        return current

    def _check_growth(self, nbytes: int) -> None:
        if self.held is not None:
            self._check_room(self.held, nbytes)

    def _ordinals(self, pool: SlotPool, digests: np.ndarray) -> np.ndarray:
        """Finds the ordinal of each digest in the pool: one of an earlier plan, or a new one with a slot of its own."""
        usable = np.flatnonzero(pool.slots != NO_SLOT)
        known = DigestIndex(pool.digests[usable], (usable + 1).astype(np.uint32)).find(digests).astype(np.int64) - 1
        new = np.flatnonzero(known < 0)
        if len(new):
            slots = take_slots(self._on_loop, pool.heap, len(new), self._check_growth)
            plan = SlotPlan(pool.heap.page_size, slots, digests[new])
            try:
                with self._lock:
                    self._progress.append(ProgressRecord.PLAN, encode_plan(plan))
                    first = pool.add(slots, plan.digests)
            except NoRoom:
                self._on_loop(partial(pool.heap.release, slots))
                raise
            known[new] = np.arange(first, first + len(new))
        return known

    # ------------------------------------------------------------ asking and taking

    def body_of(self, ask: FetchRequest) -> bytes:
        return self._current_round().body_of(ask)

    def take_leaves(self, ask: FetchRequest, body: bytes) -> tuple[FetchRequest, ...]:
        """Verifies and keeps leaf entries. Returns new requests for leaves that the node must get whole. Raises
        Damaged."""
        current = self._current_round()
        decoded = decode_leaves(body)
        asked = current.wanted_leaves[ask.start : ask.stop]
        if [leaf_id for leaf_id, _, _, _ in decoded] != [wanted.leaf_id for wanted in asked]:
            raise Damaged("leaves that were not asked for")
        whole: list[WantedLeaf] = []
        for (leaf_id, at, entries, sent), (_, since) in zip(decoded, asked, strict=True):
            complete = merge(current.older[leaf_id], at, entries) if since else entries
            key = current.key(leaf_id)
            if leaf_digest(complete.page_digests(current.page_size(leaf_id))) + complete.meta_digest() != key:
                if not since:
                    raise Damaged(f"leaf {leaf_id} is not what its digests say")
                whole.append(WantedLeaf(leaf_id, 0))
                continue
            kept = encode_leaf(leaf_id, complete) if since else sent
            with self._lock:
                self._progress.append(ProgressRecord.LEAF, key, kept)
                self._leaves[key] = kept
        with self._lock:
            return tuple(current.request_leaves(whole))

    def take_chunks(self, ask: FetchRequest, body: bytes, codec: PageCodec) -> None:
        """Verifies and keeps chunks. Raises Damaged."""
        rows = self._current_round().chunk_rows(ask)
        raw, at = frames.unpack(body, codec, ask.nbytes), 0
        for row in rows:
            nbytes = int(row["raw_bytes"])
            self._keep_chunk(row, raw[at : at + nbytes], nbytes)
            at += nbytes

    def take_refs(self, ask: FetchRequest, body: bytes, codec: PageCodec) -> tuple[FetchRequest, ...]:
        """Verifies and keeps chunks, whose pages it fills in from local data. Returns requests for chunks with pages
        that are not here. Raises Damaged."""
        current = self._current_round()
        raw_bytes, packed = frames.decode_refs_body(body)
        rows, raw = current.chunk_rows(ask), frames.unpack(packed, codec, raw_bytes)
        sizes = rows["raw_bytes"].tolist()
        whole = []
        numbers = current.wanted_chunks[ask.start : ask.stop]
        chunks = decode_refs(memoryview(raw), sizes, self._find_pages)
        for number, row, chunk in zip(numbers, rows, chunks, strict=True):
            if chunk is None or chunk_digest(chunk) != row["digest"].tobytes():
                whole.append(number)
            else:
                self._keep_chunk(row, chunk, len(raw) * len(chunk) // max(ask.nbytes, 1))
        with self._lock:
            return tuple(current.request_chunks(FrameKind.GET_CHUNKS, whole))

    def _keep_chunk(self, row: np.void, raw: bytes, came_bytes: int) -> None:
        digest = row["digest"].tobytes()
        if chunk_digest(raw) != digest:
            raise Damaged("a chunk is not what its digest says")
        with self._lock:
            offset = self._progress.append(ProgressRecord.CHUNK, digest, raw)
            self._chunks[digest] = (offset + DIGEST_BYTES, len(raw))
            if row["purpose"] == UNDO:
                self._undo_left -= len(raw)
                self._undo_done += came_bytes
                self.done_bytes += came_bytes

    def _find_pages(self, page_size: int, digests: np.ndarray) -> list[memoryview] | None:
        heap = self._heaps.heaps.get(page_size)
        if heap is None:
            return None
        return self._current_round().find_pages(heap, digests)

    def take_pages(self, ask: FetchRequest, body: memoryview, codec: PageCodec) -> tuple[int, tuple[FetchRequest, ...]]:
        """Verifies received pages and writes them to their slots. Returns their size in bytes, and requests for the
        pages that the sender lacks. Raises Damaged."""
        current = self._current_round()
        pool, ordinals = current.pages_of(ask)
        here, packed = frames.split_pages(body, len(ordinals))
        came = ordinals[here]
        nbytes = len(came) * pool.heap.page_size
        pool.write(came, packed if codec is PageCodec.RAW else memoryview(frames.unpack(packed, codec, nbytes)))
        self.fresh.add(pool, came)
        with self._lock:
            self.done_bytes += nbytes
            self._pages_left -= nbytes
            absent = () if here.all() else tuple(current.request_pages(pool, ordinals[~here]))
        return nbytes, absent

    def sync(self) -> None:
        """Makes all verified pages durable. After an OSError the transfer has to stop."""
        for page_size in self.fresh.sync():
            self._received.pop(page_size, None)

    # ------------------------------------------------------------ the end

    @property
    def local(self) -> FrozenLocal:
        """This node's own data, as it was compared."""
        return self._current_round().local

    def lose(self, asks: Sequence[FetchRequest]) -> None:
        """Stores the pages of these requests as lost: their slots get the digests, but count as not verified. So every
        read compares them and fails, until a repair finds the bytes (invariant 7)."""
        for pool, ordinals in _joined([self._current_round().pages_of(ask) for ask in asks]).items():
            pool.heap.adopt(pool.slots[ordinals], pool.digests[ordinals])
            self._lost[pool.heap.page_size] = ordinals
            self._received.pop(pool.heap.page_size, None)

    def report_lost(self) -> int:
        """Reports the lost pages to their heaps as rotten, once page tables refer to them. Returns their number."""
        pools = [(self._pools[page_size], ordinals) for page_size, ordinals in self._lost.items()]
        return sum(not pool.heap.reread(slot) for pool, ordinals in pools for slot in pool.slots[ordinals].tolist())

    def leaves(self, leaf_ids: Sequence[int]) -> list[object | tuple[LeafEntries, U32]]:
        """Leaves of these ids: local ones by reference, received ones as entries with the 256 slots that hold their
        pages.

        Raises Damaged as `_slots_of` does.
        """
        current = self._current_round()
        found: list[Any] = [current.local_leaves.get(leaf_id) for leaf_id in leaf_ids]
        received: dict[int, list[int]] = {}
        for at, leaf_id in enumerate(leaf_ids):
            if found[at] is None:
                received.setdefault(current.page_size(leaf_id), []).append(at)
        for page_size, places in received.items():
            entries = [decode_leaf(self._leaves[current.key(leaf_ids[at])]) for at in places]
            for at, leaf, slots in zip(places, entries, self._slots_of(page_size, entries), strict=True):
                found[at] = leaf, slots
        return found

    def _slots_of(self, page_size: int, leaves: Sequence[LeafEntries]) -> U32:
        """Slots of the pages of each leaf, a row of 256 for each. Raises Damaged if a page has rotted since the plan:
        it is requested again then.

        No page table refers to an unverified byte as if it were data (invariant 7).
        """
        present = np.frombuffer(b"".join(entries.present.ljust(ENTRIES, b"\0") for entries in leaves), bool)
        digests = _digest_rows(entries.present_digests() for entries in leaves)
        found = self._received_index(page_size).find(digests)
        rest = found == NO_SLOT
        if rest.any():
            found[rest] = self._current_round().local.slots(page_size, digests[rest])
        lost = np.count_nonzero(found == NO_SLOT)
        if lost:
            raise Damaged(f"{lost} pages that were here when the transfer was planned can't be read any more")
        slots = np.zeros((len(leaves), ENTRIES), np.uint32)
        slots[present.reshape(-1, ENTRIES)] = found
        return slots

    def _received_index(self, page_size: int) -> DigestIndex:
        index = self._received.get(page_size)
        if index is None:
            pool = self._pools[page_size]
            rows = np.concatenate((np.flatnonzero(pool.durable), self._lost.get(page_size, np.empty(0, np.intp))))
            index = self._received[page_size] = DigestIndex(pool.digests[rows], pool.slots[rows])
        return index

    def chunks(self, purpose: int) -> Iterator[bytes]:
        """Reads back the manifest's chunks of that purpose, from the progress file or this node's undo log. Raises
        Damaged; the chunk is requested again then."""
        current = self._current_round()
        rows = current.manifest.chunks[current.manifest.chunks["purpose"] == purpose]
        mebibyte = np.cumsum(rows["raw_bytes"], dtype=np.int64) >> 20
        for some in np.split(rows["digest"], np.flatnonzero(np.diff(mebibyte)) + 1):
            digests = [digest.tobytes() for digest in some]
            own = [digest for digest in digests if digest not in self._chunks]
            local = dict(zip(own, current.local.undo(own), strict=True)) if own else {}
            for digest in digests:
                raw = local[digest] if digest in local else self._progress.read(*self._chunks[digest])
                if chunk_digest(raw) != digest:
                    with self._lock:
                        self._chunks.pop(digest, None)  # so that it is requested again
                    place = "the undo log" if digest in local else self._progress.path
                    raise Damaged(f"a chunk does not read back from {place} as it was written")
                yield raw


# ------------------------------------------------------------------
# Progress file of an incoming transfer: has received leaves and chunks, and lists received pages with their slots, so
# that nothing is requested twice.
#
# It is an append-only file of frames (wal/frame.py) after a salt. Pages are synced before the record that lists them.
# After a kill, records that were written but not synced are still there; after a power cut the file ends earlier. Pages
# after the last `DURABLE` record count only once they were read and hashed again. The file is deleted durably before
# any of its slots can be used for something else: otherwise a power cut could bring it back with claims about slots
# that hold other bytes by now.

MAGIC: Final = b"LGTP"
VERSION: Final = 1
FILE_HEAD: Final = Layout(">4sHHQ")  # magic, version, 0, salt
invariant(FILE_HEAD.size == 16, "docs/format.md, table progress file", size=FILE_HEAD.size)
FILE_NAME: Final = "transfer-in"
NEW_NAME: Final = "transfer-in.new"
PLAN_HEAD: Final = Layout(">II")  # page size, pages
PAGE_SIZES: Final = frozenset(1 << shift for shift in PAGE_SHIFTS)
PAGE_SIZE_BYTES: Final = 4  # before the spans of a DURABLE or GIVEN_BACK record
KEY_BYTES: Final = 2 * DIGEST_BYTES  # of a leaf
SPAN: Final = np.dtype([("start", "<u4"), ("stop", "<u4")])


class ProgressRecord(enum.IntEnum):
    """Kinds of records in the progress file."""

    MANIFEST = 33  # an encoded manifest
    LEAF = 34  # digest and metadata digest (16 bytes each), then one leaf's entries as they travel
    CHUNK = 35  # digest (16 bytes), then the raw bytes
    PLAN = 36  # page size u32, pages u32, slots u32[] little-endian, digests 16[]: where expected pages will go
    DURABLE = 37  # page size u32, then spans (start, stop) of ordinals, u32 little-endian: verified and durable
    NAME = 38  # of the transfer, utf-8
    GIVEN_BACK = 39  # as DURABLE: the slots of these pages were freed, because the newest manifest does not name them


KINDS: Final = frozenset(ProgressRecord)


class SlotPlan(NamedTuple):
    """Slots of the heap of `page_size` into which these pages will be received. Ordinals continue from one plan to the
    next."""

    page_size: int
    slots: U32
    digests: U8


class LoadedRecord(NamedTuple):
    """One record as read back: its kind, its payload (for a chunk only the digest), and the place of the payload in the
    file."""

    kind: ProgressRecord
    payload: memoryview
    offset: int
    nbytes: int


def encode_plan(plan: SlotPlan) -> bytes:
    """Payload of a PLAN record."""
    head = PLAN_HEAD.pack(plan.page_size, len(plan.slots))
    return head + plan.slots.astype("<u4").tobytes() + plan.digests.tobytes()


def decode_plan(payload: memoryview) -> SlotPlan:
    """Inverse of `encode_plan`. Raises Damaged: as the record's checksum was right, another version must have written
    it."""
    if len(payload) < PLAN_HEAD.size:
        raise Damaged(f"a plan of {len(payload)} bytes")
    page_size, count = PLAN_HEAD.unpack_from(payload)
    if len(payload) != PLAN_HEAD.size + 20 * count or page_size not in PAGE_SIZES:
        raise Damaged(f"a plan of {count} slots for pages of {page_size} bytes in {len(payload)} bytes")
    slots = np.frombuffer(payload, "<u4", count, PLAN_HEAD.size).astype(np.uint32)
    digests = np.frombuffer(payload, np.uint8, 16 * count, PLAN_HEAD.size + 4 * count).reshape(count, 16)
    return SlotPlan(page_size, slots, digests.copy())


def spans_of(ordinals: np.ndarray) -> np.ndarray:
    """Half-open spans that cover exactly `ordinals` (any order, no repeats)."""
    if len(ordinals) == 0:
        return np.empty(0, SPAN)
    ordered = np.sort(ordinals)
    breaks = np.flatnonzero(np.diff(ordered) != 1)
    spans = np.empty(len(breaks) + 1, SPAN)
    spans["start"] = ordered[np.concatenate(([0], breaks + 1))]
    spans["stop"] = ordered[np.concatenate((breaks, [len(ordered) - 1]))] + 1
    return spans


def encode_durable(page_size: int, ordinals: np.ndarray) -> tuple[bytes, bytes]:
    """Parts of a DURABLE or GIVEN_BACK record for these ordinals of a page size."""
    return page_size.to_bytes(4, "big"), spans_of(ordinals).tobytes()


class ProgressFile:
    """Reads and appends to the progress file. Callers serialise their calls; `sync` may run beside `append`."""

    def __init__(self, disk: Disk, folder: str, *, name: str = FILE_NAME) -> None:
        self.path = f"{folder}/{name}"
        self._disk = disk
        self._folder = folder
        self._file: File | None = None
        self._salt = 0
        self.nbytes = 0
        self._frames = 0

    @property
    def exists(self) -> bool:
        return self._file is not None or self._disk.exists(self.path)

    @property
    def is_open(self) -> bool:
        return self._file is not None

    def open(self) -> list[LoadedRecord]:
        """Opens or creates the file and returns its complete records. Cuts off a torn or damaged tail, which nothing
        relies on.

        Raises NoRoom if a new file does not fit on the disk, and OSError. The file is not open then.
        """
        unfinished = f"{self._folder}/{NEW_NAME}"
        try:
            if self._disk.exists(unfinished):  # left by a crash in `rewrite`
                self._disk.unlink(unfinished)
            self._file = self._disk.open(self.path, create=True)
            if not self._read_head(self.read(0, FILE_HEAD.size)):
                self._begin(self._file)
                return []
            # The process that wrote the file may have ended before its sync: content and name may be in the cache only.
            self._file.fdatasync()
            self._disk.fsync_dir(self._folder)
        except OSError as error:
            self.close()
            if is_disk_full(error):
                raise NoRoom(str(error)) from error
            raise
        records = self._read_records(self._file.size())
        self._file.truncate(self.nbytes)
        return records

    def _begin(self, file: File) -> None:
        self._salt = int.from_bytes(self._disk.entropy(8), "big")
        file.truncate(0)
        file.pwrite(FILE_HEAD.pack(MAGIC, VERSION, 0, self._salt), 0)
        file.fdatasync()
        self._disk.fsync_dir(self._folder)
        self.nbytes, self._frames = FILE_HEAD.size, 0

    def _read_head(self, raw: bytes) -> bool:
        if len(raw) < FILE_HEAD.size:
            return False
        magic, version, _, self._salt = FILE_HEAD.unpack(raw)
        return bool(magic == MAGIC and version == VERSION)

    def _read_records(self, size: int) -> list[LoadedRecord]:
        """Reads records one by one, so that of a gibibyte of undo records only the digests stay in memory."""
        found = []
        self.nbytes, self._frames = FILE_HEAD.size, 0
        while self.nbytes < size:
            salt = self._salt & 0xFFFFFFFF
            first = unpack_head(self.read(self.nbytes, HEAD_BYTES), 0, salt)
            raw = self.read(self.nbytes, HEAD_BYTES + first.payload_bytes) if first is not None else b""
            try:
                head, payload = read_payload(raw, self.path, self.nbytes, salt)
            except Corrupt:
                break
            if head.seq != self._frames + 1 or head.kind not in KINDS:
                break
            kind = ProgressRecord(head.kind)
            if kind is ProgressRecord.CHUNK:
                payload = memoryview(bytes(payload[:DIGEST_BYTES]))
            found.append(LoadedRecord(kind, payload, self.nbytes + HEAD_BYTES, head.payload_bytes))
            self._frames += 1
            self.nbytes += HEAD_BYTES + head.payload_bytes
        return found

    def append(self, kind: ProgressRecord, *parts: bytes) -> int:
        """Writes one record and returns the offset of its payload. It is durable after the next `sync`.

        Raises NoRoom on a full disk, where a partly written record does not count, and OSError.
        """
        file = self._opened()
        payload_bytes, crc = 0, 0
        for part in parts:
            payload_bytes += len(part)
            crc = crc32(part, crc)
        head = pack_head(kind, payload_bytes, self._frames + 1, 0, crc, self._salt & 0xFFFFFFFF)
        offset = self.nbytes
        try:
            file.pwritev((head, *parts), offset)
        except OSError as error:
            if is_disk_full(error):
                raise NoRoom(str(error)) from error
            raise
        self._frames += 1
        self.nbytes = offset + HEAD_BYTES + payload_bytes
        return offset + HEAD_BYTES

    def rewrite(self, records: Iterable[tuple[ProgressRecord, tuple[bytes, ...]]]) -> list[int]:
        """Replaces the file by one with these records. Returns the offsets of their payloads.

        The new file is durable on return; a crash before that leaves the old one. Raises NoRoom, and keeps the old
        file, and OSError. `records` may read the old file.
        """
        fresh = ProgressFile(self._disk, self._folder, name=NEW_NAME)
        try:
            fresh.open()
            offsets = [fresh.append(kind, *parts) for kind, parts in records]
            fresh.sync()
        except NoRoom:
            fresh.remove()
            raise
        self._disk.rename(fresh.path, self.path)
        self._disk.fsync_dir(self._folder)
        self._opened().close()
        self._file, self._salt, self.nbytes, self._frames = fresh._file, fresh._salt, fresh.nbytes, fresh._frames
        return offsets

    def read(self, offset: int, nbytes: int) -> bytes:
        """Reads from the file; returns no bytes where the disk can't read them."""
        return read_or_nothing(self._opened(), nbytes, offset) if nbytes else b""

    def sync(self) -> None:
        """Makes all records appended so far durable."""
        self._opened().fdatasync()

    def remove(self) -> None:
        """Deletes the file durably. Only then may its slots be freed."""
        self.close()
        if self._disk.exists(self.path):
            self._disk.unlink(self.path)
            self._disk.fsync_dir(self._folder)
        self.nbytes = self._frames = 0

    def close(self) -> None:
        """Closes the file and leaves it for the next process."""
        if self._file is not None:
            self._file.close()
            self._file = None

    def _opened(self) -> File:
        file = self._file
        if file is None:
            raise OSError(f"{self.path} is not open")
        return file
