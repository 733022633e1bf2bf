"""Opens a node's storage, loads the newest checkpoint, and makes the heaps and the undo log consistent with it.

The caller then replays the journal from the checkpoint's index. Time and memory depend on the number of page table
leaves and not on the amount of data, because a page is read and verified only on its first use.

rows.py defines the stored rows, each of which ends with a checksum. Loading also builds the in-memory index of those
rows, and refills the *ballast*, the emergency reserve of disk space (ballast.py).
"""

import gc
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from dataclasses import dataclass
from itertools import islice, pairwise, repeat
from operator import itemgetter
from pathlib import PurePosixPath
from struct import Struct as Layout
from types import GenericAlias
from typing import Any, Final

import numpy as np

from lastgood_server.node.checkpoint.ballast import Ballast
from lastgood_server.node.checkpoint.checkpointer import Storage
from lastgood_server.node.checkpoint.row_index import (
    LIVE_PAGE_TABLE,
    SNAPSHOT_PAGE_TABLE,
    UNDO_PAGE_TABLE,
    PageTableId,
    RowIndex,
    SnapshotFields,
    StoredSpace,
)
from lastgood_server.node.checkpoint.rows import (
    CHECKPOINT_VERSION,
    CRC,
    HEADER_KEY,
    HEAP_VERSION,
    LEAF,
    RETAINED,
    SNAPSHOT,
    SPACE,
    STATE,
    TABLES,
    U64,
    U64_PAIR,
    WINDOW,
    CheckpointHeader,
    SnapshotRow,
    SpaceRow,
    WindowRow,
    adopt_leaf,
    append_checksum,
    decode,
    have_valid_checksums,
    unpack_leaf,
    unpack_leaf_ids,
    unpack_table,
    verify_and_strip_checksum,
)
from lastgood_server.node.checkpoint.store import CheckpointBackend, CheckpointStore, no_fault
from lastgood_server.node.log.levels import THIS_BUILD, Build, require_level
from lastgood_server.node.pages.digest_table import DigestTable
from lastgood_server.node.pages.heap import Heap, HeapSet, U8Array, U32Array
from lastgood_server.node.pages.page_table import Leaf, Leaves
from lastgood_server.node.state.image import (
    REPLICATED_TABLES,
    Base,
    FrozenState,
    SnapshotImage,
    SpaceImage,
    WindowImage,
)
from lastgood_server.node.state.packed import PACKED_VERSIONS, AnyImage, Packed
from lastgood_server.node.state.packed_batches import ROWS_PER_BATCH, RecoverySummary, SpaceImages
from lastgood_server.node.state.packed_checkpoint import decode_checkpoint_rows
from lastgood_server.node.tables.rows import RowsImage, Table
from lastgood_server.node.undo.record import stored_pieces
from lastgood_server.node.undo.window import columns_of
from lastgood_server.wal.checks import Corrupt
from lastgood_server.wal.disk import Disk
from lastgood_server.wal.frame import NO_INCARNATION
from lastgood_server.wal.undo_log import UndoConfig, UndoLog

CHECKPOINT_DIRECTORY: Final = "checkpoint"
UNDO_DIRECTORY: Final = "undo"
HEAP_DIRECTORY: Final = "heap"
JOURNAL_DIRECTORY: Final = "journal"
BALLAST_FILE: Final = "ballast"
BALLAST_BYTES: Final = 16 << 20
INCARNATION_KEY: Final = b"owner"
SAMPLED_PAGES: Final = 64
DECODE_BATCH_ROWS: Final = 4_096
MSGPACK_ARRAY32_TAG: Final = 0xDD
MSGPACK_ARRAY_HEADER: Final = Layout(">BI")
CORRUPT_PAGES_MIN: Final = 2  # fewer corrupt pages in a sample do not indicate a wrong heap file


def open_storage(
    disk: Disk,
    directory: str,
    heaps: HeapSet,
    *,
    undo_config: UndoConfig | None = None,
    ballast_bytes: int = BALLAST_BYTES,
    checkpoint_directory: str | None = None,
    incarnation: bytes = NO_INCARNATION,
    fault: Callable[[str], None] = no_fault,
    open_store: Callable[..., CheckpointBackend] = CheckpointStore,
    build: Build = THIS_BUILD,
    on_opening: Callable[[str], None] = lambda path: None,
) -> Storage:
    """Opens the checkpoint, heaps and undo log in `directory`, at the newest durable checkpoint.

    Pass any `storage.recovered_state` to `StateMachine.restore` before any slot is allocated. `incarnation` is
    the random ID of the data directory, and files of another incarnation are rejected. LMDB needs a real
    directory, so with a simulated disk, pass `checkpoint_directory` or a different `open_store`. `fault` lets tests
    inject failures. `on_opening` receives the path of each part before it is read.

    Raises Corrupt for invalid data, and FailStop or OSError if the disk fails. Raises NewerLevel, before reading
    anything else, if `build` does not support the state's feature level. On an error, the store and the undo log are
    closed.
    """
    root = PurePosixPath(directory)
    disk.makedirs(directory)
    with ExitStack() as cleanup:
        checkpoint_directory = checkpoint_directory or str(root / CHECKPOINT_DIRECTORY)
        on_opening(checkpoint_directory)
        store = open_store(checkpoint_directory, TABLES, fault=fault)
        cleanup.callback(store.close)
        header = read_header(store)
        if header is not None:
            require_level(header.meta.extended_meta.required_build, build)
        on_opening(str(root / UNDO_DIRECTORY))
        undo = UndoLog.open(disk, str(root / UNDO_DIRECTORY), undo_config or UndoConfig(), incarnation)
        cleanup.callback(undo.close)
        ballast = Ballast(disk, str(root / BALLAST_FILE), ballast_bytes)
        heaps.set_disk_full_callback(ballast.release_bytes, lambda: ballast.held_bytes)
        undo.set_disk_full_callback(ballast.release_bytes)
        on_opening(checkpoint_directory)
        if incarnation != NO_INCARNATION:
            # This must precede recovery, which truncates the undo log to match the checkpoint.
            check_incarnation(store, incarnation)
        storage = _recover_storage(store, undo, ballast, heaps, on_opening)
        if incarnation != NO_INCARNATION:
            incarnation_row = (INCARNATION_KEY, append_checksum(INCARNATION_KEY, incarnation))
            storage.incarnation_row = incarnation_row
            if store.get(STATE, INCARNATION_KEY) is None:
                store.write(lambda: [(STATE, [incarnation_row])])
        cleanup.pop_all()  # on success, everything stays open
    return storage


def _recover_storage(
    store: CheckpointBackend, undo: UndoLog, ballast: Ballast, heaps: HeapSet, on_opening: Callable[[str], None]
) -> Storage:
    checkpoint = load_checkpoint(store, heaps)
    on_opening(undo.path)
    if checkpoint is None:
        undo.truncate_to(0)
        ballast.refill()
        return Storage(store, undo, ballast, RowIndex(), base=None, recovered_state=None)
    undo.truncate_to(checkpoint.header.undo_tail)
    # The live records of the undo log are the stored pieces of all blobs (groups of undo records).
    undo.set_live_records(piece for pieces in checkpoint.frozen.blobs.values() for piece in stored_pieces(pieces))
    undo.require_headers()
    for heap in heaps.heaps.values():
        heap.rebuild_free_lists()
    ballast.refill()
    header = checkpoint.header
    base = Base(header.index, header.term, header.prev_index, header.prev_term, header.digest)
    return Storage(store, undo, ballast, checkpoint.row_index, base, checkpoint.frozen)


def check_incarnation(store: CheckpointBackend, incarnation: bytes) -> None:
    """Raises Corrupt if the checkpoint belongs to another data directory.

    The slot numbers in a checkpoint are meaningful only for the heaps of its own data directory.
    """
    incarnation_row = store.get(STATE, INCARNATION_KEY)
    if incarnation_row is None:
        return
    stored_incarnation = bytes(verify_and_strip_checksum(store.path, STATE, INCARNATION_KEY, incarnation_row))
    if stored_incarnation != incarnation:
        raise Corrupt(
            store.path, 0, f"a checkpoint of incarnation {incarnation.hex()}", f"incarnation {stored_incarnation.hex()}"
        )


def verify_heap_sample(heaps: HeapSet) -> None:
    """Reads a sample of each heap's pages, and raises Corrupt if most of them do not match their digests.

    That indicates a wrong heap file. An isolated corrupt page is instead handled when it is first read.
    """
    for heap in heaps.heaps.values():
        used_slots = np.flatnonzero(heap.refs[1 : heap.slots]) + 1  # slot 0 is the absent page
        step = max(1, len(used_slots) // SAMPLED_PAGES)
        sampled_slots = used_slots[::step][: 2 * SAMPLED_PAGES].tolist()
        corrupt_slots = [slot for slot in sampled_slots if not heap.reverify_slot(slot)]
        if len(corrupt_slots) >= CORRUPT_PAGES_MIN and 2 * len(corrupt_slots) > len(sampled_slots):
            expected = f"pages that match their digests ({len(sampled_slots)} sampled)"
            raise Corrupt(heap.path, corrupt_slots[0] * heap.page_size, expected, f"{len(corrupt_slots)} mismatches")


@dataclass
class LoadedCheckpoint:
    header: CheckpointHeader
    frozen: FrozenState
    row_index: RowIndex


def load_checkpoint(store: CheckpointBackend, heaps: HeapSet) -> LoadedCheckpoint | None:
    """Loads the stored state, whose leaves reference slots in `heaps`. Returns None if there is no checkpoint."""
    was_gc_enabled = gc.isenabled()
    gc.disable()  # the loaded objects are long-lived, so the collector would scan them repeatedly for nothing
    try:
        return _CheckpointLoader(store, heaps).load()
    finally:
        if was_gc_enabled:
            gc.enable()


def read_header(store: CheckpointBackend) -> CheckpointHeader | None:
    """Returns the checkpoint's header, or None if there is none. Raises Corrupt for an unknown format version."""
    header_row = store.get(STATE, HEADER_KEY)
    if header_row is None:
        return None
    header: CheckpointHeader = decode(
        verify_and_strip_checksum(store.path, STATE, HEADER_KEY, header_row), CheckpointHeader, store.path
    )
    if (header.checkpoint_version, header.heap_version) != (CHECKPOINT_VERSION, HEAP_VERSION):
        expected = f"checkpoint version {CHECKPOINT_VERSION}, heap version {HEAP_VERSION}"
        raise Corrupt(store.path, 0, expected, f"versions {header.checkpoint_version} and {header.heap_version}")
    return header


class _CheckpointLoader:
    """Reads all tables of a checkpoint."""

    def __init__(self, store: CheckpointBackend, heaps: HeapSet) -> None:
        self.store = store
        self.heaps = heaps
        self.row_index = RowIndex()
        self.leaves: dict[int, Leaf] = {}

    def load(self) -> LoadedCheckpoint | None:
        header = read_header(self.store)
        if header is None:
            return None
        self.row_index.next_leaf_id = header.next_leaf_id
        self._load_leaves()
        snapshots = self._load_snapshots()
        retained_leaves = self._load_retained()
        windows = self._load_windows()
        spaces: dict[int, AnyImage] = {}
        packed_digests, summary, ordinary_rows = self._load_packed(spaces)
        for key, value in ordinary_rows:
            (uid,) = U64.unpack(key)
            row: SpaceRow = self._decode(value, SpaceRow)
            self.row_index.spaces.setdefault(uid, StoredSpace())
            leaves = self._load_page_table((uid, LIVE_PAGE_TABLE, 0), row.leaves, row.meta.page_size)
            window = self._build_window(uid, row, windows.get(uid, []), retained_leaves.get(uid, {}))
            spaces[uid] = SpaceImage(row.meta, leaves, tuple(snapshots.get(uid, ())), window)
        frozen = FrozenState(
            meta=header.meta,
            whole=True,
            spaces=SpaceImages(spaces, summary),
            space_digests=packed_digests,
            tables={table.name: RowsImage(dict(self._load_replicated_table(table))) for table in REPLICATED_TABLES},
        )
        return LoadedCheckpoint(header, frozen, self.row_index)

    # ------------------------------------------------------------ rows

    def _verified_rows(self, table: str) -> Iterator[tuple[bytes, memoryview]]:
        for key, stored_value in self.store.rows(table):
            key_bytes = bytes(key)
            yield key_bytes, verify_and_strip_checksum(self.store.path, table, key_bytes, stored_value)

    def _load_replicated_table(self, table: Table) -> Iterator[tuple[Any, Any]]:
        """Yields the decoded (key, row) pairs of a table. For speed, each batch is decoded as one msgpack array."""
        rows = self.store.rows(table.name)
        decode_key = table.names.decode
        row_type = table.kind
        while batch := list(islice(rows, DECODE_BATCH_ROWS)):
            keys, stored_values = zip(*batch, strict=True)
            self._verify_checksums(table.name, keys, stored_values)
            array_header = MSGPACK_ARRAY_HEADER.pack(MSGPACK_ARRAY32_TAG, len(stored_values))
            encoded_array = b"".join([array_header, *[value[: -CRC.size] for value in stored_values]])
            decoded_rows = self._decode(encoded_array, GenericAlias(list, (row_type,)))
            yield from zip(map(decode_key, keys), decoded_rows, strict=True)

    def _decode(self, value: bytes | memoryview, row_type: object) -> Any:
        return decode(value, row_type, self.store.path)

    def _load_leaves(self) -> None:
        for key, value in self._verified_rows(LEAF):
            (leaf_id,) = U64.unpack(key)
            path = f"{self.store.path}#{LEAF}/{leaf_id}"
            stored_leaf = unpack_leaf(value, path)
            heap = self.heaps.get(stored_leaf.page_size)
            if len(stored_leaf.slots) and int(stored_leaf.slots.max()) >= heap.slots:
                raise Corrupt(
                    heap.path, heap.slots * heap.page_size, f"slot {stored_leaf.slots.max()}", "the end of the file"
                )
            self.leaves[leaf_id] = adopt_leaf(heap, stored_leaf, leaf_id)

    def _load_page_table(self, table_id: PageTableId, raw: bytes, page_size: int | None = None) -> Leaves:
        """Resolves a stored page table to loaded leaves, and records in the row index that it refers to them.

        Raises Corrupt if a leaf is missing, or if `page_size` is given and the leaf has another page size.
        """
        leaf_numbers, packed_ids = unpack_table(raw)
        leaves: Leaves = {}
        refs = self.row_index.leaf_refs
        for leaf_no, leaf_id in zip(leaf_numbers, unpack_leaf_ids(packed_ids), strict=True):
            leaf = self.leaves.get(leaf_id)
            if leaf is None or (page_size is not None and leaf.heap.page_size != page_size):
                location = f"{self.store.path}#{LEAF}/{leaf_id}"
                raise Corrupt(
                    location,
                    0,
                    f"leaf {leaf_no} of page table {table_id}",
                    "no such leaf" if leaf is None else "a leaf with a different page size",
                )
            leaves[leaf_no] = leaf
            refs[leaf_id] = refs.get(leaf_id, 0) + 1
        self.row_index.leaf_ids_by_page_table[table_id] = packed_ids
        return leaves

    # ------------------------------------------------------------ spaces, snapshots and undo windows

    def _load_packed(
        self, spaces: dict[int, AnyImage]
    ) -> tuple[DigestTable, RecoverySummary, list[tuple[bytes, bytes]]]:
        """Adds all packed spaces to `spaces`. Returns their digests and summary, and the rows of the other spaces.

        A packed space is a single row (node/state/packed.py). There may be millions, so they stay encoded.
        """
        ordinary_rows: list[tuple[bytes, bytes]] = []
        digests: list[bytes] = []
        summary = RecoverySummary()
        rows = self.store.rows(SPACE)
        while batch := list(islice(rows, ROWS_PER_BATCH)):
            keys, values = zip(*batch, strict=True)
            self._verify_checksums(SPACE, keys, values)
            format_tags = bytes(map(itemgetter(0), values))
            ordinary_tags = format_tags.translate(None, PACKED_VERSIONS)  # deletes the tags of packed rows
            if ordinary_tags:
                ordinary_rows += [(key, value[: -CRC.size]) for key, value in batch if value[0] not in PACKED_VERSIONS]
                values = tuple(value for value in values if value[0] in PACKED_VERSIONS)
            packed_batch = decode_checkpoint_rows(values, self.store.path, checksum_bytes=CRC.size)
            uids = packed_batch.rows.fixed_fields["uid"].tolist()
            summary.add(uids, packed_batch.rows)
            digests.append(packed_batch.digests)
            slot_page_sizes = np.repeat(packed_batch.page_sizes, packed_batch.slot_counts)
            page_sizes: list[int] = np.unique(packed_batch.page_sizes).tolist()
            for page_size in page_sizes:
                in_this_heap = slot_page_sizes == page_size
                self._adopt_slots(
                    self.heaps.get(page_size), packed_batch.slots[in_this_heap], packed_batch.page_digests[in_this_heap]
                )
            if len(page_sizes) == 1:
                packed_spaces = map(Packed, repeat(self.heaps.get(page_sizes[0])), packed_batch.encoded_rows)
            else:
                packed_spaces = map(
                    Packed,
                    map(self.heaps.get, packed_batch.page_sizes.tolist()),
                    packed_batch.encoded_rows,
                    strict=False,
                )
            spaces.update(zip(uids, packed_spaces, strict=True))
        return DigestTable(np.array(summary.uids, np.uint64), b"".join(digests)), summary, ordinary_rows

    def _verify_checksums(self, table: str, keys: Sequence[bytes], stored_values: Sequence[bytes]) -> None:
        """Verifies a batch of rows, three times as fast as one by one. Raises Corrupt for the first invalid row."""
        if not have_valid_checksums(keys, stored_values):
            for key, value in zip(keys, stored_values, strict=True):
                verify_and_strip_checksum(self.store.path, table, key, value)

    def _adopt_slots(self, heap: Heap, slots: U32Array, page_digests: U8Array) -> None:
        """References the slots of packed spaces and sets their digests. Raises Corrupt for a slot beyond the heap."""
        if len(slots) and int(slots.max()) >= heap.slots:
            raise Corrupt(heap.path, heap.slots * heap.page_size, f"slot {slots.max()}", "the end of the file")
        is_present = slots != 0
        heap.retain(slots[is_present])
        heap.adopt(slots[is_present], page_digests[is_present])

    def _load_snapshots(self) -> dict[int, list[SnapshotImage]]:
        snapshots_by_uid: dict[int, list[SnapshotImage]] = {}
        for key, value in self._verified_rows(SNAPSHOT):
            uid, snapshot_id = U64_PAIR.unpack(key)
            row: SnapshotRow = self._decode(value, SnapshotRow)
            fields: SnapshotFields = (frozenset(row.meta.facts.pins), row.meta.root)
            self.row_index.spaces.setdefault(uid, StoredSpace()).snapshots[snapshot_id] = fields
            leaves = self._load_page_table((uid, SNAPSHOT_PAGE_TABLE, snapshot_id), row.leaves)
            snapshots_by_uid.setdefault(uid, []).append(SnapshotImage(row.meta, leaves))
        return snapshots_by_uid

    def _load_retained(self) -> dict[int, dict[int, Leaves]]:
        """Returns the leaves that undo records retain, by uid and LVC."""
        leaves_by_uid: dict[int, dict[int, Leaves]] = {}
        for key, value in self._verified_rows(RETAINED):
            uid, lvc = U64_PAIR.unpack(key)
            self.row_index.spaces.setdefault(uid, StoredSpace()).retained.add(lvc)
            leaves_by_uid.setdefault(uid, {})[lvc] = self._load_page_table((uid, UNDO_PAGE_TABLE, lvc), bytes(value))
        return leaves_by_uid

    def _load_windows(self) -> dict[int, list[tuple[int, WindowRow]]]:
        """Returns the stored chunks of each undo window as (first LVC, chunk), by uid."""
        chunks_by_uid: dict[int, list[tuple[int, WindowRow]]] = {}
        for key, value in self._verified_rows(WINDOW):
            uid, first_lvc = U64_PAIR.unpack(key)
            row: WindowRow = self._decode(value, WindowRow)
            self.row_index.spaces.setdefault(uid, StoredSpace()).chunks.append((first_lvc, row.rows))
            chunks_by_uid.setdefault(uid, []).append((first_lvc, row))
        return chunks_by_uid

    def _build_window(
        self,
        uid: int,
        row: SpaceRow,
        chunks: list[tuple[int, WindowRow]],
        retained_leaves: dict[int, Leaves],
    ) -> WindowImage:
        """Concatenates the stored chunks of an undo window, omitting records that have since been evicted."""
        first_lvc = row.window_first_lvc
        count = row.window_count
        location = f"{self.store.path}#{WINDOW}/{uid}"
        for (start_lvc, chunk), (next_lvc, _) in pairwise(chunks):
            if start_lvc + chunk.rows != next_lvc:
                raise Corrupt(location, 0, f"undo records from LVC {start_lvc + chunk.rows}", next_lvc)
        columns = tuple(map(b"".join, zip(*(chunk.columns for _, chunk in chunks), strict=True)))
        if not count:  # an empty window
            return WindowImage(first_lvc, 0, first_lvc, columns_of(b""), retained_leaves)
        if chunks:
            start_lvc, _ = chunks[0]
        else:
            start_lvc = first_lvc + 1  # fails the check below
        stored_count = sum(chunk.rows for _, chunk in chunks)
        if start_lvc > first_lvc or start_lvc + stored_count != first_lvc + count:
            expected = f"undo records of LVCs {first_lvc} to {first_lvc + count - 1}"
            raise Corrupt(location, 0, expected, f"{start_lvc} to {start_lvc + stored_count - 1}")
        evicted_count = first_lvc - start_lvc
        # A column has one fixed-size value per record, so the quotient is the size of a value.
        columns = tuple(column[evicted_count * (len(column) // stored_count) :] for column in columns)
        return WindowImage(first_lvc, count, first_lvc, columns, retained_leaves)
