"""An in-memory index of the checkpoint file, which lets a checkpoint write only what has changed.

`CheckpointPlan` compares a frozen state with the row index. Its `tables` method yields the rows to write and can be
retried. The row index changes only in `apply_to_row_index`, after the commit, so it describes the durable checkpoint.

The live state, snapshots and undo records share page table leaves, so each leaf is stored once and the
page tables that refer to it are counted. The undo window of a space is stored in *chunks*, and each checkpoint adds
one. A packed space (node/state/packed.py) stores all of this in a single row, and does not appear in the row index.
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Final

from lastgood_server.node.checkpoint.rows import (
    CHECKPOINT_VERSION,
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
    append_checksum,
    diff_leaf_ids,
    encode,
    pack_leaf,
    pack_table,
    unpack_leaf_ids,
)
from lastgood_server.node.checkpoint.store import Row
from lastgood_server.node.pages.page_table import Leaf, Leaves
from lastgood_server.node.state.image import (
    REPLICATED_TABLES,
    Base,
    FrozenState,
    SnapshotImage,
    SpaceImage,
    WindowImage,
)
from lastgood_server.node.state.packed import Packed
from lastgood_server.node.state.packed_batches import stored_images
from lastgood_server.node.state.packed_checkpoint import encode_checkpoint_row
from lastgood_server.node.tables.rows import RowsImage, Table
from lastgood_server.wal.checks import invariant

LIVE_PAGE_TABLE: Final = 0
SNAPSHOT_PAGE_TABLE: Final = 1
UNDO_PAGE_TABLE: Final = 2  # an undo record that retains entire leaves
CHUNKS_MAX: Final = 32  # the chunks of a window are merged when there are this many

ColumnReader = Callable[[int, int], tuple[bytes, ...]]  # returns the columns of the chunk at (uid, first LVC)
PageTableId = tuple[int, int, int]  # uid, *_PAGE_TABLE kind, and the snapshot id or record LVC (0 for the live state)
SnapshotFields = tuple[frozenset[str], bytes | None]  # the mutable fields of a snapshot: its pins and its root


class StoredSpace:
    """Lists the rows that the checkpoint file contains for one space."""

    __slots__ = ("chunks", "retained", "snapshots")

    def __init__(self) -> None:
        self.snapshots: dict[int, SnapshotFields] = {}
        self.retained: set[int] = set()  # LVCs of undo records that retain leaves
        self.chunks: list[tuple[int, int]] = []  # the (first LVC, record count) of each chunk, in ascending order


class RowIndex:
    """Index of the stored leaves, the page tables that refer to them, and the rows of each unpacked space."""

    def __init__(self, next_leaf_id: int = 1) -> None:
        self.next_leaf_id = next_leaf_id
        self.leaf_refs: dict[int, int] = {}  # the number of page tables that refer to each leaf, by leaf id
        self.leaf_ids_by_page_table: dict[PageTableId, bytes] = {}  # the ids are encoded
        self.spaces: dict[int, StoredSpace] = {}


class CheckpointPlan:
    """The row changes that bring the checkpoint file up to date with a frozen state.

    With `replace`, all rows are rewritten, for example after a snapshot transfer. The row index must then be empty.

    Unless `frozen.whole` is set, `frozen` contains only the changes since the previous freeze.
    `packed_digests` has the digest of each packed space in `frozen`, by uid.
    """

    def __init__(
        self,
        row_index: RowIndex,
        frozen: FrozenState,
        packed_digests: Mapping[int, bytes],
        read_columns: ColumnReader,
        *,
        replace: bool = False,
    ) -> None:
        self.row_index = row_index
        self.frozen = frozen
        self.new_leaves: dict[int, tuple[int, Leaf]] = {}  # maps Python's id(leaf) to (new leaf id, leaf)
        self.next_leaf_id = row_index.next_leaf_id
        # These are the pending changes to the row index. None deletes an item.
        self.leaf_ids_by_page_table: dict[PageTableId, bytes | None] = {}
        self.spaces: dict[int, StoredSpace | None] = {}
        self.ref_changes: dict[int, int] = {}
        self.rows: dict[str, list[Row]] = {name: [] for name in (SPACE, SNAPSHOT, RETAINED, WINDOW)}
        self.cleared_tables: tuple[str, ...] = (
            (*(table.name for table in REPLICATED_TABLES), WINDOW, SPACE) if frozen.whole else ()
        )
        if replace:
            invariant(
                frozen.whole and not row_index.spaces,
                "replacing all rows requires a complete state and an empty row index",
            )
            self.cleared_tables = tuple(table for table in TABLES if table != STATE)
        self._replace = replace
        self._read_columns = read_columns
        self._packed_digests = packed_digests
        images = self._images = stored_images(frozen.spaces)
        for uid in sorted(images):
            image = images[uid]
            if isinstance(image, Packed):
                if uid in row_index.spaces:
                    self._delete_space(uid, row_index.spaces[uid])
            else:
                self._plan_space(uid, image, row_index.spaces.get(uid) or StoredSpace())
        deleted_uids = row_index.spaces.keys() - images.keys() if frozen.whole else frozen.removed_uids
        for uid in sorted(deleted_uids):
            self.rows[SPACE].append((U64.pack(uid), None))
            if uid in row_index.spaces:
                self._delete_space(uid, row_index.spaces[uid])

    # ------------------------------------------------------------ spaces

    def _plan_space(self, uid: int, image: SpaceImage, stored_space: StoredSpace) -> None:
        """Plans the rows of a space that is not packed."""
        planned_space = self.spaces[uid] = StoredSpace()
        page_table = self._set_leaves((uid, LIVE_PAGE_TABLE, 0), image.leaves)
        row = SpaceRow(image.meta, image.window.first_lvc, image.window.count, page_table)
        self._put(SPACE, U64.pack(uid), encode(row))
        self._plan_snapshots(uid, image.snapshots, stored_space, planned_space)
        for lvc, leaves in image.window.retained.items():
            planned_space.retained.add(lvc)
            if lvc not in stored_space.retained:
                self._put(RETAINED, U64_PAIR.pack(uid, lvc), self._set_leaves((uid, UNDO_PAGE_TABLE, lvc), leaves))
        for lvc in stored_space.retained - planned_space.retained:
            self._delete_page_table(RETAINED, U64_PAIR.pack(uid, lvc), (uid, UNDO_PAGE_TABLE, lvc))
        self._plan_window(uid, image.window, [] if self.frozen.whole else stored_space.chunks, planned_space)

    def _plan_snapshots(
        self, uid: int, images: Iterable[SnapshotImage], stored_space: StoredSpace, planned_space: StoredSpace
    ) -> None:
        for image in images:
            snapshot_id = image.meta.facts.id
            fields = planned_space.snapshots[snapshot_id] = (frozenset(image.meta.facts.pins), image.meta.root)
            if stored_space.snapshots.get(snapshot_id) == fields:
                continue
            page_table_id = (uid, SNAPSHOT_PAGE_TABLE, snapshot_id)
            if snapshot_id in stored_space.snapshots:  # the leaves of a snapshot never change
                page_table, _ = pack_table(image.leaves, self._get_or_assign_leaf_id)
            else:
                page_table = self._set_leaves(page_table_id, image.leaves)
            self._put(SNAPSHOT, U64_PAIR.pack(uid, snapshot_id), encode(SnapshotRow(image.meta, page_table)))
        for snapshot_id in stored_space.snapshots.keys() - planned_space.snapshots.keys():
            self._delete_page_table(SNAPSHOT, U64_PAIR.pack(uid, snapshot_id), (uid, SNAPSHOT_PAGE_TABLE, snapshot_id))

    def _plan_window(
        self, uid: int, window: WindowImage, chunks: list[tuple[int, int]], planned_space: StoredSpace
    ) -> None:
        """Deletes expired chunks and adds one with the new undo records. Merges all chunks if there are too many."""
        live_chunks = [(chunk_lvc, count) for chunk_lvc, count in chunks if chunk_lvc + count > window.first_lvc]
        self._delete_chunks(uid, chunks[: len(chunks) - len(live_chunks)])

        columns = window.columns
        start_lvc = window.rows_from_lvc  # the first record in `columns`, which may omit those already stored
        stop_lvc = window.first_lvc + window.count
        if live_chunks:
            last_chunk_lvc, last_chunk_count = live_chunks[-1]
            overlap_count = last_chunk_lvc + last_chunk_count - start_lvc
            if overlap_count > 0:  # the image contains the entire window, because the space was packed in between
                image_record_count = stop_lvc - start_lvc
                # A column has one fixed-size value per record, so the quotient is the size of a value.
                columns = tuple(column[overlap_count * (len(column) // image_record_count) :] for column in columns)
                start_lvc += overlap_count

        if len(live_chunks) >= CHUNKS_MAX:
            # Rows are written in order, so the merged chunk can reuse the key of a chunk that is deleted here.
            self._delete_chunks(uid, live_chunks)
            stored_columns = [self._read_columns(uid, chunk_lvc) for chunk_lvc, _ in live_chunks]
            columns = tuple(map(b"".join, zip(*stored_columns, columns, strict=True)))
            start_lvc, _ = live_chunks[0]
            live_chunks = []

        record_count = stop_lvc - start_lvc
        if record_count > 0:
            self._put(WINDOW, U64_PAIR.pack(uid, start_lvc), encode(WindowRow(record_count, columns)))
            live_chunks = [*live_chunks, (start_lvc, record_count)]
        planned_space.chunks = live_chunks

    def _delete_chunks(self, uid: int, chunks: list[tuple[int, int]]) -> None:
        for chunk_lvc, _ in chunks:
            self.rows[WINDOW].append((U64_PAIR.pack(uid, chunk_lvc), None))

    def _delete_space(self, uid: int, stored_space: StoredSpace) -> None:
        """Deletes all rows of a space except its row in the table SPACE."""
        self.spaces[uid] = None
        self._release_leaves((uid, LIVE_PAGE_TABLE, 0))
        for snapshot_id in stored_space.snapshots:
            self._delete_page_table(SNAPSHOT, U64_PAIR.pack(uid, snapshot_id), (uid, SNAPSHOT_PAGE_TABLE, snapshot_id))
        for lvc in stored_space.retained:
            self._delete_page_table(RETAINED, U64_PAIR.pack(uid, lvc), (uid, UNDO_PAGE_TABLE, lvc))
        self._delete_chunks(uid, stored_space.chunks)

    # ------------------------------------------------------------ leaves

    def _get_or_assign_leaf_id(self, leaf: Leaf) -> int:
        """Returns the id under which a leaf is stored, assigning a new one if necessary.

        With `replace`, all leaves get new ids. Their `stored_id` changes only after the commit, because the old state
        may share them and remains in use if the disk is full.
        """
        # `stored_id` is stale if the space has been packed since, because that deletes the rows of its leaves.
        if leaf.stored_id in self.row_index.leaf_refs and not self._replace:
            return leaf.stored_id
        id_and_leaf = self.new_leaves.get(id(leaf))
        if id_and_leaf is None:
            id_and_leaf = self.new_leaves[id(leaf)] = (self.next_leaf_id, leaf)
            self.next_leaf_id += 1
        leaf_id, _ = id_and_leaf
        return leaf_id

    def _set_leaves(self, page_table_id: PageTableId, leaves: Leaves) -> bytes:
        """Records that a page table now consists of these leaves, and returns its stored form."""
        page_table, ids = pack_table(leaves, self._get_or_assign_leaf_id)
        added_ids, removed_ids = diff_leaf_ids(self.row_index.leaf_ids_by_page_table.get(page_table_id, b""), ids)
        self.leaf_ids_by_page_table[page_table_id] = ids
        changes = self.ref_changes
        for leaf_id in added_ids:
            changes[leaf_id] = changes.get(leaf_id, 0) + 1
        for leaf_id in removed_ids:
            changes[leaf_id] = changes.get(leaf_id, 0) - 1
        return page_table

    def _delete_page_table(self, table: str, key: bytes, page_table_id: PageTableId) -> None:
        """Deletes the row that stores a page table, and releases its leaves."""
        self.rows[table].append((key, None))
        self._release_leaves(page_table_id)

    def _release_leaves(self, page_table_id: PageTableId) -> None:
        self.leaf_ids_by_page_table[page_table_id] = None
        for leaf_id in unpack_leaf_ids(self.row_index.leaf_ids_by_page_table[page_table_id]):
            self.ref_changes[leaf_id] = self.ref_changes.get(leaf_id, 0) - 1

    def _put(self, table: str, key: bytes, value: bytes) -> None:
        self.rows[table].append((key, append_checksum(key, value)))

    def _unreferenced_leaf_ids(self) -> list[int]:
        refs = self.row_index.leaf_refs
        return [
            leaf_id for leaf_id, change in self.ref_changes.items() if leaf_id in refs and refs[leaf_id] + change == 0
        ]

    # ------------------------------------------------------------ rows

    def tables(self, base: Base, undo_tail: int) -> Iterator[tuple[str, Iterable[Row] | None]]:
        """Yields (table name, rows to write). None instead of rows clears the table.

        `base` and `undo_tail`, the position at which the undo log ends, are stored in the checkpoint's header.
        """
        for table in self.cleared_tables:
            yield table, None
        yield LEAF, self._leaf_rows()
        yield from self.rows.items()
        if self._packed_digests:
            yield SPACE, self._packed_rows()
        frozen = self.frozen
        for replicated_table in REPLICATED_TABLES:
            yield replicated_table.name, _replicated_rows(replicated_table, frozen.tables[replicated_table.name])
        header = CheckpointHeader(
            checkpoint_version=CHECKPOINT_VERSION,
            heap_version=HEAP_VERSION,
            index=base.index,
            term=base.term,
            prev_index=base.prev_index,
            prev_term=base.prev_term,
            digest=base.digest,
            undo_tail=undo_tail,
            next_leaf_id=self.next_leaf_id,
            meta=frozen.meta,
        )
        yield STATE, [(HEADER_KEY, append_checksum(HEADER_KEY, encode(header)))]

    def _leaf_rows(self) -> Iterator[Row]:
        for leaf_id, leaf in self.new_leaves.values():
            key = U64.pack(leaf_id)
            yield key, append_checksum(key, pack_leaf(leaf))
        for leaf_id in self._unreferenced_leaf_ids():
            yield U64.pack(leaf_id), None

    def _packed_rows(self) -> Iterator[Row]:
        for uid in sorted(self._packed_digests):
            key = U64.pack(uid)
            image = self._images[uid]
            if isinstance(image, Packed):
                yield key, append_checksum(key, encode_checkpoint_row(image, self._packed_digests[uid]))

    def apply_to_row_index(self) -> None:
        """Records the plan in the row index and in the leaves, once it is durable."""
        row_index = self.row_index
        for new_leaf_id, leaf in self.new_leaves.values():
            leaf.stored_id = new_leaf_id
        row_index.next_leaf_id = self.next_leaf_id
        for leaf_id, change in self.ref_changes.items():
            ref_count = row_index.leaf_refs.get(leaf_id, 0) + change
            invariant(ref_count >= 0, "a leaf's reference count must not be negative", leaf=leaf_id)
            if ref_count:
                row_index.leaf_refs[leaf_id] = ref_count
            else:
                row_index.leaf_refs.pop(leaf_id, None)
        for page_table_id, ids in self.leaf_ids_by_page_table.items():
            if ids is None:
                row_index.leaf_ids_by_page_table.pop(page_table_id, None)
            else:
                row_index.leaf_ids_by_page_table[page_table_id] = ids
        for uid, stored_space in self.spaces.items():
            if stored_space is None:
                row_index.spaces.pop(uid, None)
            else:
                row_index.spaces[uid] = stored_space


def _replicated_rows(table: Table, image: RowsImage) -> Iterator[Row]:
    encode_key = table.names.encode
    for name, row in image.rows.items():
        key = encode_key(name)
        yield key, append_checksum(key, encode(row))
    for name in image.deleted_names:
        yield encode_key(name), None
