"""Stores what an incoming state transfer receives, and finds out what is still missing.

`TransferStore` compares the sender's manifest with this node's data, and makes the requests for the rest. Received
pages go into free slots of the heaps, everything else into a progress file, so a restart continues the transfer.
Leaves, chunks and pages are identified by digest and stay usable when the sending node or the checkpoint changes.

Threads of the transfer call it. Only changes to the free slots of heaps run on the event loop, through `on_loop`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import pairwise
from typing import Any, Final

import numpy as np

from lastgood_server.cluster.telemetry.logs import get_log
from lastgood_server.cluster.threads import REAL_THREADS, Threads
from lastgood_server.cluster.transfer import frames
from lastgood_server.cluster.transfer.frames import Damaged, FrameKind, PageCodec
from lastgood_server.cluster.transfer.fresh_pages import FreshPages, joined_by_pool
from lastgood_server.cluster.transfer.local_pages import NO_SLOT, DigestIndex, FrozenLocal, first_of_each
from lastgood_server.cluster.transfer.manifest import (
    ENTRIES,
    UNDO,
    LeafEntries,
    Manifest,
    chunk_digest,
    chunk_rows,
    decode_leaf,
    decode_leaves,
    decode_manifest,
    encode_leaf,
    encode_manifest,
    merge,
)
from lastgood_server.cluster.transfer.progress_file import (
    KEY_BYTES,
    PAGE_SIZE_BYTES,
    SPAN,
    LoadedRecord,
    ProgressFile,
    ProgressRecord,
    SlotPlan,
    decode_plan,
    encode_durable,
    encode_plan,
)
from lastgood_server.cluster.transfer.receiver import FetchRequest
from lastgood_server.cluster.transfer.round import (
    Round,
    WantedLeaf,
    digest_rows,
)
from lastgood_server.cluster.transfer.slot_pool import (
    SlotPool,
    outdated_rows,
    release_slots,
    take_slots,
)
from lastgood_server.cluster.transfer.undo_chunks import decode_refs
from lastgood_server.cluster.transfer.wire import OnLoop
from lastgood_server.node.checkpoint.store import NoRoom
from lastgood_server.node.pages.digest import DIGEST_BYTES, leaf_digest
from lastgood_server.node.pages.heap import (
    U32,
    HeapFull,
    HeapSet,
)
from lastgood_server.wal.checks import invariant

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
        whole, kept = list[WantedLeaf](), dict[bytes, bytes]()
        for (leaf_id, at, entries, sent), (_, since) in zip(decoded, asked, strict=True):
            complete = merge(current.older[leaf_id], at, entries) if since else entries
            key = current.key(leaf_id)
            if leaf_digest(complete.page_digests(current.page_size(leaf_id))) + complete.meta_digest() != key:
                if not since:
                    raise Damaged(f"leaf {leaf_id} does not match its digests")
                whole.append(WantedLeaf(leaf_id, 0))
                continue
            kept[key] = encode_leaf(leaf_id, complete) if since else sent
        with self._lock:
            self._progress.append_all(ProgressRecord.LEAF, map(b"".join, kept.items()))
            self._leaves |= kept
            return tuple(current.request_leaves(whole))

    def take_chunks(self, ask: FetchRequest, body: bytes, codec: PageCodec) -> None:
        """Verifies and keeps chunks. Raises Damaged."""
        rows = self._current_round().chunk_rows(ask)
        raw, stops = frames.unpack(body, codec, ask.nbytes), rows["raw_bytes"].cumsum().tolist()
        if self._keep_chunks(rows, [raw[start:stop] for start, stop in pairwise([0, *stops])], 1.0):
            raise Damaged("a chunk does not match its digest")

    def take_refs(self, ask: FetchRequest, body: bytes, codec: PageCodec) -> tuple[FetchRequest, ...]:
        """Verifies and keeps chunks, whose pages it fills in from local data. Returns requests for chunks with pages
        that are not here. Raises Damaged."""
        current = self._current_round()
        raw_bytes, packed = frames.decode_refs_body(body)
        rows, raw = current.chunk_rows(ask), frames.unpack(packed, codec, raw_bytes)
        chunks = decode_refs(memoryview(raw), rows["raw_bytes"].tolist(), self._find_pages)
        left = self._keep_chunks(rows, chunks, len(raw) / max(ask.nbytes, 1))
        whole = [current.wanted_chunks[ask.start + at] for at in left]
        with self._lock:
            return tuple(current.request_chunks(FrameKind.GET_CHUNKS, whole))

    def _keep_chunks(self, rows: np.ndarray, chunks: Iterable[bytes | None], came_share: float) -> list[int]:
        """Keeps the chunks that have the digests of their rows, and returns the positions of the others. `came_share`:
        of their bytes came over the wire."""
        kept, left, undo_bytes = dict[bytes, bytes](), [], 0
        for at, ((digest, _, purpose), chunk) in enumerate(zip(chunk_rows(rows), chunks, strict=True)):
            if chunk is None or chunk_digest(chunk) != digest:
                left.append(at)
            else:
                kept[digest] = chunk
                undo_bytes += len(chunk) * (purpose == UNDO)
        with self._lock:
            offsets = self._progress.append_all(ProgressRecord.CHUNK, map(b"".join, kept.items()))
            for (digest, chunk), offset in zip(kept.items(), offsets, strict=True):
                self._chunks[digest] = offset + DIGEST_BYTES, len(chunk)
            self._undo_left -= undo_bytes
            self._undo_done += int(undo_bytes * came_share)
            self.done_bytes += int(undo_bytes * came_share)
        return left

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
        for pool, ordinals in joined_by_pool([self._current_round().pages_of(ask) for ask in asks]).items():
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
        digests = digest_rows(entries.present_digests() for entries in leaves)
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
