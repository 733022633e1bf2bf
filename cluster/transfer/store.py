"""Stores the data of an incoming snapshot transfer, and determines what is still missing.

Received pages go into free heap slots, and everything else into the progress file, so the transfer can resume after a
restart. All data is identified by digest, and stays usable when the sender or the checkpoint changes.

For each manifest, `compare` yields the requests for leaves and chunks. Once those have arrived, `plan` yields the
requests for pages. After the final `sync`, `leaves` and `chunks` supply the new state.

- Data is stored only after it has been verified.
- A planned slot is released only after the progress file has durably stopped claiming it.
- `done_bytes` never decreases during a transfer.
- Slots are allocated and released on the event loop, through `on_loop`. The other work runs on the transfer's threads.

The package docstring defines leaves, chunks and slots. A page's *ordinal* is its row number in a `SlotPool`. Numbered
invariants are those of docs/internals/architecture.md.
"""

from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from itertools import pairwise
from typing import Any, Final

import numpy as np

from lastgood_server.cluster.telemetry.logs import get_log
from lastgood_server.cluster.threads import REAL_THREADS, Threads
from lastgood_server.cluster.transfer import compression, frames
from lastgood_server.cluster.transfer.digest_index import NO_SLOT, DigestIndex, first_occurrences
from lastgood_server.cluster.transfer.frames import FrameKind, InvalidTransferData, PageCodec
from lastgood_server.cluster.transfer.fresh_pages import FreshPages, group_by_pool
from lastgood_server.cluster.transfer.leaf_entries import (
    ENTRIES_PER_LEAF,
    LeafEntries,
    decode_leaf,
    decode_leaves,
    encode_leaf,
    merge,
)
from lastgood_server.cluster.transfer.local_pages import LocalState
from lastgood_server.cluster.transfer.loop_calls import OnLoop
from lastgood_server.cluster.transfer.manifest import (
    UNDO_CHUNK,
    Manifest,
    chunk_digest,
    chunk_rows,
    decode_manifest,
    encode_manifest,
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
    encode_plan,
    encode_spans,
)
from lastgood_server.cluster.transfer.receiver import FetchRequest
from lastgood_server.cluster.transfer.round import Round, WantedLeaf, digest_rows
from lastgood_server.cluster.transfer.slot_pool import SlotPool, allocate_slots, find_outdated_pages, release_slots
from lastgood_server.cluster.transfer.undo_refs import decode_refs
from lastgood_server.node.checkpoint.store import CheckpointDiskFull
from lastgood_server.node.pages.digest import DIGEST_BYTES, leaf_digest
from lastgood_server.node.pages.heap import HeapFull, HeapSet, U32Array
from lastgood_server.wal.checks import invariant

log = get_log("cluster.transfer")
SLOTS_PER_RELEASE: Final = 65_536
# The limit on received data that the newest manifest no longer lists. Above it, the progress file is rewritten
# without such chunks, and the slots of such pages are freed.
STALE_BYTES_MAX: Final = 32 << 20


class TransferStore:
    """Holds everything that one transfer has received, across connections, senders, manifests and restarts."""

    def __init__(
        self,
        *,
        heaps: HeapSet,
        progress: ProgressFile,
        on_loop: OnLoop,
        threads: Threads = REAL_THREADS,
        frame_bytes: int = frames.PAGES_BYTES_MAX,
        check_disk_space: Callable[[Manifest, int], None] = lambda manifest, nbytes: None,
    ) -> None:
        """`frame_bytes` limits the pages of one request.

        `check_disk_space(manifest, nbytes)` raises CheckpointDiskFull if the install would not fit on the disk after
        `nbytes` more have been stored. It is called before a heap grows, because heaps never shrink.
        """
        self._check_disk_space = check_disk_space
        self._stale_bytes_max = STALE_BYTES_MAX
        self._heaps = heaps
        self._frame_bytes = frame_bytes
        self._progress = progress
        self._on_loop = on_loop
        self._lock = threads.lock()
        self._sync_lock = threads.lock()
        self._hash_lock = threads.lock()
        self._pools: dict[int, SlotPool] = {}  # by page size
        self._leaves: dict[bytes, bytes] = {}  # leaf key (digest + metadata digest) -> encoded entries
        self._chunks: dict[bytes, tuple[int, int]] = {}  # digest -> offset and length in the progress file
        self.unsynced_pages = FreshPages(progress, self._lock, self._sync_lock)
        self._has_searched_slots = True  # False while slots may hold pages that an earlier process did not record
        self._round: Round | None = None
        # A cache by page size. An index is dropped when more of its pages become durable.
        self._durable_indexes: dict[int, DigestIndex] = {}
        self._lost_ordinals: dict[int, np.ndarray] = {}  # the pages that no peer has, by page size
        self.stored_manifest: Manifest | None = None  # the newest manifest
        self._recorded_manifest_digest = b""  # identifies the last manifest in the progress file
        self.transfer: str | None = None  # the transfer's ID, or None if no transfer has begun
        self.done_bytes = 0  # received pages and undo records, without the pages that were filled in locally
        self._undo_done_bytes = 0  # the part of `done_bytes` that consists of undo records
        self._undo_missing_bytes = 0
        self._pages_missing_bytes = 0

    # ------------------------------------------------------------ across restarts

    def open(self) -> bool:
        """Loads the progress file and takes references to its slots. Returns whether there is a transfer to resume.

        It must run on the event loop, after recovery and before the heap allocates any slot.
        """
        records = self._progress.open()
        try:
            self._load(records)
        except InvalidTransferData as error:
            log.warning("transfer.leftovers_dropped", path=self._progress.path, reason=str(error))
            self._delete_file()
            return False
        for pool in self._pools.values():
            pool.retain()
            pool.heap.rebuild_free_lists()
        self._has_searched_slots = not self._pools
        return bool(self._pools or self.stored_manifest)

    def _load(self, records: Sequence[LoadedRecord]) -> None:
        """Loads the records of an earlier process, before any slot is referenced.

        Raises InvalidTransferData if a record has an unknown format. It also does so if a slot holds other data, which
        means that the file comes from a backup or another node. Discarding the file is safe, because its data can be
        requested again.
        """
        for record in records:
            try:
                self._load_record(record)
            except (ValueError, LookupError) as error:
                raise InvalidTransferData(
                    f"invalid {record.kind.name} record at offset {record.offset}: {error}"
                ) from error
        for pool in self._pools.values():
            pool.check_slots_unused()

    def _load_record(self, record: LoadedRecord) -> None:
        payload = record.payload
        if record.kind is ProgressRecord.NAME:
            self.transfer = str(payload, "utf-8")
        elif record.kind is ProgressRecord.MANIFEST:
            self.stored_manifest = decode_manifest(bytes(payload))
            self._recorded_manifest_digest = self.stored_manifest.digest
        elif record.kind is ProgressRecord.LEAF:
            body = bytes(payload[KEY_BYTES:])
            self._leaves[bytes(payload[:KEY_BYTES])] = body
            decode_leaf(body)  # validates the entries
        elif record.kind is ProgressRecord.CHUNK:
            nbytes = record.nbytes - DIGEST_BYTES
            if nbytes < 0:
                raise InvalidTransferData(f"truncated chunk of {record.nbytes} bytes")
            self._chunks[bytes(payload[:DIGEST_BYTES])] = record.offset + DIGEST_BYTES, nbytes
        elif record.kind is ProgressRecord.PLAN:
            plan = decode_plan(payload)
            self._pool(plan.page_size).add(plan.slots, plan.digests)
        else:
            self._load_spans(record)

    def _load_spans(self, record: LoadedRecord) -> None:
        """Applies a DURABLE or RELEASED record to its pool."""
        page_size = int.from_bytes(record.payload[:PAGE_SIZE_BYTES], "big")
        pool = self._pools[page_size]
        for start, stop in np.frombuffer(record.payload, SPAN, offset=PAGE_SIZE_BYTES).tolist():
            if not start < stop <= len(pool):
                raise InvalidTransferData(f"the span from {start} to {stop} is invalid for {len(pool)} planned pages")
            if record.kind is ProgressRecord.DURABLE:
                pool.verified[start:stop] = True
                pool.durable[start:stop] = True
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
            pool = self._pools[page_size] = SlotPool(self._heaps.get(page_size), self._hash_lock)
        return pool

    @property
    def exists(self) -> bool:
        return self._progress.exists

    @property
    def is_open(self) -> bool:
        return self._progress.is_open

    def set_transfer_id(self, transfer_id: str) -> None:
        """Stores the transfer's ID, which stays the same across connections and restarts."""
        self._progress.append(ProgressRecord.NAME, transfer_id.encode())
        self.transfer = transfer_id

    def remove_file(self) -> None:
        """Durably deletes the progress file, but keeps the references to its slots. Any thread may call this."""
        self._progress.remove()

    def release_some(self, count: int) -> bool:
        """Releases a batch of slots after `remove_file`, and returns whether any remain. Runs on the event loop."""
        invariant(not self._progress.exists, "the progress file must be deleted before its slots are released")
        for page_size, pool in list(self._pools.items()):
            if pool.release(count):
                return True
            del self._pools[page_size]
        return False

    def forget(self) -> None:
        """Resets everything in memory, after the last slot was released."""
        self._leaves.clear()
        self._chunks.clear()
        self.unsynced_pages.clear()
        self._durable_indexes.clear()
        self._round = self.stored_manifest = self.transfer = None
        self._lost_ordinals = {}
        self._recorded_manifest_digest = b""
        self._has_searched_slots = True
        self.done_bytes = self._undo_done_bytes = self._undo_missing_bytes = self._pages_missing_bytes = 0

    @property
    def total_bytes(self) -> int:
        """The size of the pages and undo records that have been received or are known to be missing."""
        return self.done_bytes + self._undo_missing_bytes + self._pages_missing_bytes

    @property
    def stale_bytes(self) -> int:
        """The size of the chunks in the progress file that the newest manifest does not list."""
        if self.stored_manifest is None:
            return 0
        listed_digests = {digest.tobytes() for digest in self.stored_manifest.chunks["digest"]}
        return sum(nbytes for digest, (_, nbytes) in self._chunks.items() if digest not in listed_digests)

    def compact(self, manifest: Manifest, *, with_chunks: bool = True) -> None:
        """Rewrites the progress file without the leaves and chunks that `manifest` does not list.

        If `with_chunks` is False, all chunks are dropped. Raises CheckpointDiskFull, which leaves the old file intact.
        """
        listed_digests = {digest.tobytes() for digest in manifest.chunks["digest"]}
        listed_leaf_keys = {row["digest"].tobytes() + row["meta"].tobytes() for row in manifest.leaves}
        with self._sync_lock, self._lock:
            bytes_before = self._progress.nbytes
            retained_digests = [digest for digest in self._chunks if with_chunks and digest in listed_digests]
            self._leaves = {key: body for key, body in self._leaves.items() if key in listed_leaf_keys}

            def records() -> Iterator[tuple[ProgressRecord, tuple[bytes, ...]]]:
                yield ProgressRecord.NAME, ((self.transfer or "").encode(),)
                yield ProgressRecord.MANIFEST, (encode_manifest(manifest),)
                for key, body in self._leaves.items():
                    yield ProgressRecord.LEAF, (key, body)
                for page_size, pool in self._pools.items():
                    yield ProgressRecord.PLAN, (encode_plan(SlotPlan(page_size, pool.slots, pool.digests)),)
                    yield ProgressRecord.DURABLE, encode_spans(page_size, np.flatnonzero(pool.durable))
                for digest in retained_digests:
                    yield ProgressRecord.CHUNK, (digest, self._progress.read(*self._chunks[digest]))

            offsets = self._progress.rewrite(records())
            self._recorded_manifest_digest = manifest.digest
            chunk_offsets = offsets[len(offsets) - len(retained_digests) :]  # The chunks are the last records.
            moved_chunks = {}
            for digest, offset in zip(retained_digests, chunk_offsets, strict=True):
                _, nbytes = self._chunks[digest]
                moved_chunks[digest] = offset + DIGEST_BYTES, nbytes
            self._chunks = moved_chunks
        log.info("transfer.progress_compacted", before_bytes=bytes_before, bytes=self._progress.nbytes)

    def discard(self) -> None:
        """Durably deletes the progress file, and then releases its slots. Runs on the event loop."""
        self.remove_file()
        while self.release_some(SLOTS_PER_RELEASE):
            pass
        self.forget()

    # ------------------------------------------------------------ what is missing

    def compare(self, manifest: Manifest, local: LocalState) -> tuple[FetchRequest, ...]:
        """Starts a round, and returns requests for the leaves and chunks that this node lacks.

        Raises CheckpointDiskFull.
        """
        # After a crash, pages that were written but not yet recorded need not be requested again.
        if not self._has_searched_slots:
            self._has_searched_slots = True
            for pool in self._pools.values():
                self.unsynced_pages.add(pool, pool.find_written())
        local.index_for(manifest)
        # This precedes the disk space check, so that stale chunks can be dropped if that fails.
        self.stored_manifest = manifest
        if self.stale_bytes > self._stale_bytes_max:
            self.compact(manifest)
        with self._lock:
            self._round = Round(manifest, local, self._leaves, self._frame_bytes)
            requests = self._round.compare(self._chunks)
            missing_chunks = manifest.chunks[self._round.wanted_chunks]
            self._undo_missing_bytes = int(missing_chunks["raw_bytes"][missing_chunks["purpose"] == UNDO_CHUNK].sum())
            self._pages_missing_bytes = 0
        self._check_disk_space(manifest, int(missing_chunks["raw_bytes"].sum()))
        with self._lock:
            if self._recorded_manifest_digest != manifest.digest:
                self._progress.append(ProgressRecord.MANIFEST, encode_manifest(manifest))
                self._recorded_manifest_digest = manifest.digest
        return tuple(requests)

    def plan(self) -> tuple[FetchRequest, ...]:
        """Allocates slots for the missing pages, records them in the file, and returns the requests for the pages.

        Raises HeapFull or CheckpointDiskFull if the pages do not fit.
        """
        wanted_digests = self._current_round().page_digests()
        self._free_outdated(wanted_digests, self._stale_bytes_max)
        try:
            return self._plan(wanted_digests)
        except HeapFull, CheckpointDiskFull:
            if not self._free_outdated(wanted_digests, 0):
                raise
            return self._plan(wanted_digests)

    def _free_outdated(self, wanted_digests: dict[int, np.ndarray], tolerated_bytes: int) -> bool:
        """Frees the slots of unneeded pages if they exceed `tolerated_bytes`. Returns whether it freed any.

        Otherwise, each newer checkpoint would need disk space for all of its changes, until the disk is full. No
        request for these pages is in flight during planning.
        """
        outdated_ordinals = find_outdated_pages(self._pools, wanted_digests)
        if sum(len(ordinals) * page_size for page_size, ordinals in outdated_ordinals.items()) <= tolerated_bytes:
            return False
        self.sync()
        for page_size, ordinals in outdated_ordinals.items():
            with self._lock:
                self._progress.append(ProgressRecord.RELEASED, *encode_spans(page_size, ordinals))
            self._progress.sync()  # The record must be durable before any of these slots can be reused.
            release_slots(self._on_loop, self._pools[page_size].heap, self._pools[page_size].clear(ordinals))
        return True

    def _plan(self, wanted_digests: dict[int, np.ndarray]) -> tuple[FetchRequest, ...]:
        current_round = self._current_round()
        current_round.wanted_pages = []
        self._lost_ordinals = {}
        self._durable_indexes.clear()
        requests: list[FetchRequest] = []
        needed_bytes = missing_bytes = 0
        for page_size, digests in sorted(wanted_digests.items()):
            pool = self._pools.get(page_size) or self._on_loop(partial(self._pool, page_size))
            distinct_rows = first_occurrences(digests)
            local_slots = current_round.local.reusable_slots(page_size, digests[distinct_rows])
            needed_rows = distinct_rows[local_slots == NO_SLOT]
            needed_bytes += len(needed_rows) * page_size
            ordinals = self._assign_ordinals(pool, digests[needed_rows])
            ordinals = ordinals[~pool.verified[ordinals]]
            missing_bytes += len(ordinals) * page_size
            requests += current_round.request_pages(pool, ordinals)
        with self._lock:
            # The reported progress never decreases, even if a newer manifest no longer lists some of the received data.
            self.done_bytes = max(self.done_bytes, self._undo_done_bytes + needed_bytes - missing_bytes)
            self._pages_missing_bytes = missing_bytes
        return tuple(requests)

    def _current_round(self) -> Round:
        current_round = self._round
        if current_round is None:
            raise LookupError("nothing has been compared yet")
        return current_round

    def _check_growth(self, nbytes: int) -> None:
        if self.stored_manifest is not None:
            self._check_disk_space(self.stored_manifest, nbytes)

    def _assign_ordinals(self, pool: SlotPool, digests: np.ndarray) -> np.ndarray:
        """Returns the ordinal of each digest in the pool.

        Pages that no earlier plan contains get new rows and slots.
        """
        planned_ordinals = np.flatnonzero(pool.slots != NO_SLOT)
        # The index returns 0 for an unknown digest, so it stores each ordinal plus 1.
        index = DigestIndex(pool.digests[planned_ordinals], (planned_ordinals + 1).astype(np.uint32))
        ordinals = index.find(digests).astype(np.int64) - 1
        del index  # It can be large, and is not needed while slots are allocated.
        new_rows = np.flatnonzero(ordinals < 0)
        if len(new_rows):
            slots = allocate_slots(self._on_loop, pool.heap, len(new_rows), self._check_growth)
            plan = SlotPlan(pool.heap.page_size, slots, digests[new_rows])
            try:
                with self._lock:
                    self._progress.append(ProgressRecord.PLAN, encode_plan(plan))
                    first_ordinal = pool.add(slots, plan.digests)
            except CheckpointDiskFull:
                self._on_loop(partial(pool.heap.release, slots))
                raise
            ordinals[new_rows] = np.arange(first_ordinal, first_ordinal + len(new_rows))
        return ordinals

    # ------------------------------------------------------------ requests and responses

    def encode_request(self, request: FetchRequest) -> bytes:
        return self._current_round().encode_request(request)

    def store_leaves(self, request: FetchRequest, body: bytes) -> tuple[FetchRequest, ...]:
        """Verifies and stores leaves. Raises InvalidTransferData.

        If merging newer entries into a local leaf does not produce the expected digests, it returns a request for the
        whole leaf.
        """
        current_round = self._current_round()
        received_leaves = decode_leaves(body)
        requested_leaves = current_round.wanted_leaves[request.start : request.stop]
        if [leaf_id for leaf_id, _, _, _ in received_leaves] != [leaf.leaf_id for leaf in requested_leaves]:
            raise InvalidTransferData("the received leaves are not the requested ones")
        leaves_to_refetch = list[WantedLeaf]()
        verified_leaves = dict[bytes, bytes]()
        for (leaf_id, positions, entries, encoded_entries), (_, since) in zip(
            received_leaves, requested_leaves, strict=True
        ):
            all_entries = merge(current_round.older_entries[leaf_id], positions, entries) if since else entries
            key = current_round.key(leaf_id)
            digest = leaf_digest(all_entries.page_digests(current_round.page_size(leaf_id)))
            if digest + all_entries.meta_digest() != key:
                if not since:
                    raise InvalidTransferData(f"leaf {leaf_id} does not match its digests")
                leaves_to_refetch.append(WantedLeaf(leaf_id, 0))
                continue
            verified_leaves[key] = encode_leaf(leaf_id, all_entries) if since else encoded_entries
        with self._lock:
            self._progress.append_all(ProgressRecord.LEAF, map(b"".join, verified_leaves.items()))
            self._leaves |= verified_leaves
            return tuple(current_round.request_leaves(leaves_to_refetch))

    def store_chunks(self, request: FetchRequest, body: bytes, codec: PageCodec) -> None:
        """Verifies and stores chunks. Raises InvalidTransferData."""
        rows = self._current_round().chunk_rows(request)
        raw = compression.decompress_body(body, codec, request.nbytes)
        stops = rows["raw_bytes"].cumsum().tolist()
        chunks = [raw[start:stop] for start, stop in pairwise([0, *stops])]
        invalid_positions = self._store_valid_chunks(rows, chunks, transferred_fraction=1.0)
        if invalid_positions:
            raise InvalidTransferData("a chunk does not match its digest")

    def store_refs(self, request: FetchRequest, body: bytes, codec: PageCodec) -> tuple[FetchRequest, ...]:
        """Completes the chunks of a REFS response with local pages, and verifies and stores them.

        Returns requests for the full form of the chunks that could not be completed. Raises InvalidTransferData.
        """
        current_round = self._current_round()
        raw_bytes, compressed = frames.decode_refs_body(body)
        rows = current_round.chunk_rows(request)
        raw = compression.decompress_body(compressed, codec, raw_bytes)
        chunks = decode_refs(memoryview(raw), rows["raw_bytes"].tolist(), self._find_pages)
        invalid_positions = self._store_valid_chunks(rows, chunks, len(raw) / max(request.nbytes, 1))
        chunks_to_refetch = [current_round.wanted_chunks[request.start + position] for position in invalid_positions]
        with self._lock:
            return tuple(current_round.request_chunks(FrameKind.GET_CHUNKS, chunks_to_refetch))

    def _store_valid_chunks(
        self, rows: np.ndarray, chunks: Iterable[bytes | None], transferred_fraction: float
    ) -> list[int]:
        """Stores the chunks that match the digests of their manifest rows, and returns the positions of the others.

        `transferred_fraction` is the share of their bytes that came from the sender, and thus counts as progress.
        """
        valid_chunks = dict[bytes, bytes]()
        invalid_positions = []
        undo_bytes = 0
        for position, ((digest, _, purpose), chunk) in enumerate(zip(chunk_rows(rows), chunks, strict=True)):
            if chunk is None or chunk_digest(chunk) != digest:
                invalid_positions.append(position)
            else:
                valid_chunks[digest] = chunk
                if purpose == UNDO_CHUNK:
                    undo_bytes += len(chunk)
        with self._lock:
            offsets = self._progress.append_all(ProgressRecord.CHUNK, map(b"".join, valid_chunks.items()))
            for (digest, chunk), offset in zip(valid_chunks.items(), offsets, strict=True):
                self._chunks[digest] = offset + DIGEST_BYTES, len(chunk)
            self._undo_missing_bytes -= undo_bytes
            self._undo_done_bytes += int(undo_bytes * transferred_fraction)
            self.done_bytes += int(undo_bytes * transferred_fraction)
        return invalid_positions

    def _find_pages(self, page_size: int, digests: np.ndarray) -> list[memoryview] | None:
        heap = self._heaps.heaps.get(page_size)
        if heap is None:
            return None
        return self._current_round().find_pages(heap, digests)

    def store_pages(
        self, request: FetchRequest, body: memoryview, codec: PageCodec
    ) -> tuple[int, tuple[FetchRequest, ...]]:
        """Verifies received pages and writes them to their slots.

        Returns their size in bytes, and requests for the pages that the sender lacks. Raises InvalidTransferData.
        """
        current_round = self._current_round()
        pool, ordinals = current_round.pages_of(request)
        is_included, payload = frames.split_pages(body, len(ordinals))
        received_ordinals = ordinals[is_included]
        nbytes = len(received_ordinals) * pool.heap.page_size
        pages = payload if codec is PageCodec.RAW else memoryview(compression.decompress_body(payload, codec, nbytes))
        pool.write(received_ordinals, pages)
        self.unsynced_pages.add(pool, received_ordinals)
        with self._lock:
            self.done_bytes += nbytes
            self._pages_missing_bytes -= nbytes
            missing_at_peer = (
                () if is_included.all() else tuple(current_round.request_pages(pool, ordinals[~is_included]))
            )
        return nbytes, missing_at_peer

    def sync(self) -> None:
        """Makes all verified pages durable. After an OSError the transfer has to stop."""
        for page_size in self.unsynced_pages.sync():
            self._durable_indexes.pop(page_size, None)

    # ------------------------------------------------------------ reading the result

    @property
    def local(self) -> LocalState:
        """This node's own state, with which the manifest was compared."""
        return self._current_round().local

    def mark_lost(self, requests: Sequence[FetchRequest]) -> None:
        """Marks the pages of these requests as lost.

        Their slots get the expected digests, but remain unverified. Every read therefore checks them and fails, until a
        repair supplies the bytes (invariant 7).
        """
        for pool, ordinals in group_by_pool([self._current_round().pages_of(request) for request in requests]).items():
            pool.heap.adopt(pool.slots[ordinals], pool.digests[ordinals])
            self._lost_ordinals[pool.heap.page_size] = ordinals
            self._durable_indexes.pop(pool.heap.page_size, None)

    def report_lost_pages(self) -> int:
        """Rereads the lost pages, so that the heaps report them as corrupt, and returns their number.

        It is called once page tables refer to them.
        """
        pools = [(self._pools[page_size], ordinals) for page_size, ordinals in self._lost_ordinals.items()]
        return sum(
            not pool.heap.reverify_slot(slot) for pool, ordinals in pools for slot in pool.slots[ordinals].tolist()
        )

    def leaves(self, leaf_ids: Sequence[int]) -> list[object | tuple[LeafEntries, U32Array]]:
        """Returns each of these leaves, either as a local `Leaf` or as its received entries and their 256 slots.

        Raises InvalidTransferData as `_slots_of` does.
        """
        current_round = self._current_round()
        leaves: list[Any] = [current_round.local_leaves.get(leaf_id) for leaf_id in leaf_ids]
        positions_by_page_size: dict[int, list[int]] = {}
        for position, leaf_id in enumerate(leaf_ids):
            if leaves[position] is None:
                positions_by_page_size.setdefault(current_round.page_size(leaf_id), []).append(position)
        for page_size, positions in positions_by_page_size.items():
            entries = [decode_leaf(self._leaves[current_round.key(leaf_ids[position])]) for position in positions]
            for position, leaf_entries, slots in zip(
                positions, entries, self._slots_of(page_size, entries), strict=True
            ):
                leaves[position] = leaf_entries, slots
        return leaves

    def _slots_of(self, page_size: int, leaves: Sequence[LeafEntries]) -> U32Array:
        """Returns a row of 256 slots for each leaf.

        Raises InvalidTransferData if a local page has been found corrupt since planning. The next attempt requests that
        page.
        """
        is_present = np.frombuffer(b"".join(entries.present.ljust(ENTRIES_PER_LEAF, b"\0") for entries in leaves), bool)
        digests = digest_rows(entries.present_digests() for entries in leaves)
        page_slots = self._durable_index(page_size).find(digests)
        is_local = page_slots == NO_SLOT
        if is_local.any():
            page_slots[is_local] = self._current_round().local.reusable_slots(page_size, digests[is_local])
        unreadable_count = np.count_nonzero(page_slots == NO_SLOT)
        if unreadable_count:
            raise InvalidTransferData(
                f"{unreadable_count} pages that were here when the transfer was planned can't be read any more"
            )
        slots = np.zeros((len(leaves), ENTRIES_PER_LEAF), np.uint32)
        slots[is_present.reshape(-1, ENTRIES_PER_LEAF)] = page_slots
        return slots

    def _durable_index(self, page_size: int) -> DigestIndex:
        """Returns an index of the received pages that are durable, and of those that are marked as lost."""
        index = self._durable_indexes.get(page_size)
        if index is None:
            pool = self._pools[page_size]
            ordinals = np.concatenate(
                (np.flatnonzero(pool.durable), self._lost_ordinals.get(page_size, np.empty(0, np.intp)))
            )
            index = self._durable_indexes[page_size] = DigestIndex(pool.digests[ordinals], pool.slots[ordinals])
        return index

    def chunks(self, purpose: int) -> Iterator[bytes]:
        """Yields the manifest's chunks with this purpose, from the progress file or this node's undo log.

        Raises InvalidTransferData if a chunk is corrupt. The next attempt requests it again.
        """
        current_round = self._current_round()
        rows = current_round.manifest.chunks[current_round.manifest.chunks["purpose"] == purpose]
        batch_numbers = np.cumsum(rows["raw_bytes"], dtype=np.int64) >> 20  # A batch holds about 1 MiB.
        batch_starts = np.flatnonzero(np.diff(batch_numbers)) + 1
        for batch in np.split(rows["digest"], batch_starts):
            digests = [digest.tobytes() for digest in batch]
            local_digests = [digest for digest in digests if digest not in self._chunks]
            local_chunks = (
                dict(zip(local_digests, current_round.local.read_undo_chunks(local_digests), strict=True))
                if local_digests
                else {}
            )
            for digest in digests:
                raw = local_chunks[digest] if digest in local_chunks else self._progress.read(*self._chunks[digest])
                if chunk_digest(raw) != digest:
                    with self._lock:
                        self._chunks.pop(digest, None)  # so that it is requested again
                    origin = "the undo log" if digest in local_chunks else self._progress.path
                    raise InvalidTransferData(f"a chunk does not read back from {origin} as it was written")
                yield raw
