"""An in-memory index of the checkpoint file (the *ledger*), which lets a checkpoint write only what has changed.

`CheckpointPlan` compares a frozen state with the ledger. Its `tables` method yields the rows to write and can be
retried. The ledger changes only in `apply_to_ledger`, after the commit, so it always describes the durable checkpoint.

The live state, snapshots and undo records share page table leaves, so each leaf is stored once and its *owners* are
counted. The undo window of a space is stored in *chunks*, and each checkpoint adds one. A packed space stores all of
this in a single row, and does not appear in the ledger.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Final

from lastgood_server.node.checkpoint.rows import (
    CHECKPOINT_VERSION,
    HEAD_KEY,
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
    CheckpointHead,
    SnapshotRow,
    SpaceRow,
    WindowRow,
    changed_ids,
    encode,
    list_ids,
    pack_leaf,
    pack_table,
    seal,
)
from lastgood_server.node.checkpoint.store import Row
from lastgood_server.node.pages.page_table import Leaf, Leaves
from lastgood_server.node.state.image import REPLICATED, Base, FrozenState, SnapshotImage, SpaceImage, WindowImage
from lastgood_server.node.state.packed import Packed, store, stored_images
from lastgood_server.node.tables.rows import RowsImage, Table
from lastgood_server.wal.checks import invariant

LIVE: Final = 0  # kinds of owners of leaves
OF_SNAPSHOT: Final = 1
OF_RECORD: Final = 2  # an undo record that retains whole leaves
CHUNKS_MAX: Final = 32  # chunks of one window before they are joined

ColumnsOf = Callable[[int, int], tuple[bytes, ...]]  # uid, first LVC of a stored chunk -> columns
Owner = tuple[int, int, int]  # uid, kind, id of the snapshot or LVC of the record (0 for the live state)
SnapshotFields = tuple[frozenset[str], bytes | None]  # those that can change: pins, digest of the content


class StoredSpace:
    """Lists the rows that the checkpoint file contains for one space."""

    __slots__ = ("chunks", "retained", "snapshots")

    def __init__(self) -> None:
        self.snapshots: dict[int, SnapshotFields] = {}
        self.retained: set[int] = set()  # LVCs of undo records that retain leaves
        self.chunks: list[tuple[int, int]] = []  # first LVC and rows of each chunk of the window, ascending


class Ledger:
    """Index of the stored leaves, their owners, and the rows of each space that is not packed."""

    def __init__(self, next_leaf_id: int = 1) -> None:
        self.next_leaf_id = next_leaf_id
        self.leaf_refs: dict[int, int] = {}
        self.owners: dict[Owner, bytes] = {}  # the ids of its leaves, as they are stored
        self.spaces: dict[int, StoredSpace] = {}


class CheckpointPlan:
    """The row changes that bring the checkpoint file up to date with a frozen state.

    With `replace`, all rows are rewritten, for example after a snapshot transfer. The ledger must then be empty.
    """

    def __init__(
        self,
        ledger: Ledger,
        frozen: FrozenState,
        digests: Mapping[int, bytes],
        columns_of: ColumnsOf,
        *,
        replace: bool = False,
    ) -> None:
        self.ledger = ledger
        self.frozen = frozen
        self.new_leaves: dict[int, tuple[int, Leaf]] = {}  # id() of the leaf -> its new id
        self.next_leaf_id = ledger.next_leaf_id
        self.owners: dict[Owner, bytes | None] = {}
        self.spaces: dict[int, StoredSpace | None] = {}
        self.ref_changes: dict[int, int] = {}
        self.rows: dict[str, list[Row]] = {name: [] for name in (SPACE, SNAPSHOT, RETAINED, WINDOW)}
        self.cleared: tuple[str, ...] = (*(table.name for table in REPLICATED), WINDOW, SPACE) if frozen.whole else ()
        if replace:
            invariant(frozen.whole and not ledger.spaces, "a whole state replaces what is stored")
            self.cleared = tuple(table for table in TABLES if table != STATE)
        self._replace = replace
        self._columns_of = columns_of
        self._digests = digests
        images = self._images = stored_images(frozen.spaces)
        for uid in sorted(images):
            image = images[uid]
            if isinstance(image, Packed):
                if uid in ledger.spaces:
                    self._delete_space(uid, ledger.spaces[uid])
            else:
                self._space(uid, image, ledger.spaces.get(uid) or StoredSpace())
        for uid in sorted(ledger.spaces.keys() - images.keys() if frozen.whole else frozen.gone_spaces):
            self.rows[SPACE].append((U64.pack(uid), None))
            if uid in ledger.spaces:
                self._delete_space(uid, ledger.spaces[uid])

    # ------------------------------------------------------------ spaces

    def _space(self, uid: int, image: SpaceImage, stored_space: StoredSpace) -> None:
        """Plans the rows of a space that is not packed."""
        now = self.spaces[uid] = StoredSpace()
        page_table = self._set_leaves((uid, LIVE, 0), image.leaves)
        row = SpaceRow(image.meta, image.window.first_lvc, image.window.count, page_table)
        self._put(SPACE, U64.pack(uid), encode(row))
        self._snapshots(uid, image.snapshots, stored_space, now)
        for lvc, leaves in image.window.retained.items():
            now.retained.add(lvc)
            if lvc not in stored_space.retained:
                self._put(RETAINED, U64_PAIR.pack(uid, lvc), self._set_leaves((uid, OF_RECORD, lvc), leaves))
        for lvc in stored_space.retained - now.retained:
            self._delete_owner(RETAINED, U64_PAIR.pack(uid, lvc), (uid, OF_RECORD, lvc))
        self._window(uid, image.window, [] if self.frozen.whole else stored_space.chunks, now)

    def _snapshots(
        self, uid: int, images: Iterable[SnapshotImage], stored_space: StoredSpace, now: StoredSpace
    ) -> None:
        for image in images:
            snapshot_id = image.meta.facts.id
            fields = now.snapshots[snapshot_id] = (frozenset(image.meta.facts.pins), image.meta.root)
            if stored_space.snapshots.get(snapshot_id) == fields:
                continue
            owner = (uid, OF_SNAPSHOT, snapshot_id)
            if snapshot_id in stored_space.snapshots:  # the leaves of a snapshot never change
                page_table, _ = pack_table(image.leaves, self.id_of)
            else:
                page_table = self._set_leaves(owner, image.leaves)
            self._put(SNAPSHOT, U64_PAIR.pack(uid, snapshot_id), encode(SnapshotRow(image.meta, page_table)))
        for snapshot_id in stored_space.snapshots.keys() - now.snapshots.keys():
            self._delete_owner(SNAPSHOT, U64_PAIR.pack(uid, snapshot_id), (uid, OF_SNAPSHOT, snapshot_id))

    def _window(self, uid: int, window: WindowImage, chunks: list[tuple[int, int]], now: StoredSpace) -> None:
        """Stores the newest undo records as one more chunk. Joins all chunks when there are too many."""
        kept = [chunk for chunk in chunks if chunk[0] + chunk[1] > window.first_lvc]
        for start, _ in chunks[: len(chunks) - len(kept)]:
            self.rows[WINDOW].append((U64_PAIR.pack(uid, start), None))
        columns, start = window.columns, window.rows_from_lvc
        rows = window.first_lvc + window.count - start
        stored = sum(kept[-1]) - start if kept else 0
        if stored > 0:  # the image has the whole window, because the space was packed meanwhile
            columns = tuple(column[stored * (len(column) // rows) :] for column in columns)
            start, rows = start + stored, rows - stored
        if (
            len(kept) >= CHUNKS_MAX
        ):  # the rows are written in this order, so the new one may have the key of a deleted one
            for old, _ in kept:
                self.rows[WINDOW].append((U64_PAIR.pack(uid, old), None))
            pieces = [*(self._columns_of(uid, old) for old, _ in kept), columns]
            columns = tuple(map(b"".join, zip(*pieces, strict=True)))
            start, rows, kept = kept[0][0], window.first_lvc + window.count - kept[0][0], []
        if rows > 0:
            self._put(WINDOW, U64_PAIR.pack(uid, start), encode(WindowRow(rows, columns)))
            kept = [*kept, (start, rows)]
        now.chunks = kept

    def _delete_space(self, uid: int, stored_space: StoredSpace) -> None:
        """Deletes all rows of a space except that in SPACE."""
        self.spaces[uid] = None
        self._release_leaves((uid, LIVE, 0))
        for snapshot_id in stored_space.snapshots:
            self._delete_owner(SNAPSHOT, U64_PAIR.pack(uid, snapshot_id), (uid, OF_SNAPSHOT, snapshot_id))
        for lvc in stored_space.retained:
            self._delete_owner(RETAINED, U64_PAIR.pack(uid, lvc), (uid, OF_RECORD, lvc))
        for start, _ in stored_space.chunks:
            self.rows[WINDOW].append((U64_PAIR.pack(uid, start), None))

    # ------------------------------------------------------------ leaves

    def id_of(self, leaf: Leaf) -> int:
        """Returns the id under which a leaf is stored, assigning a new one if necessary.

        With `replace`, all leaves get new ids. Their `stored_id` changes only after the commit, because the old state
        may share them and remains in use if the disk is full.
        """
        # An id is missing there if the leaf's space was packed meanwhile, because its leaves are then no rows.
        if leaf.stored_id in self.ledger.leaf_refs and not self._replace:
            return leaf.stored_id
        id_and_leaf = self.new_leaves.get(id(leaf))
        if id_and_leaf is None:
            id_and_leaf = self.new_leaves[id(leaf)] = (self.next_leaf_id, leaf)
            self.next_leaf_id += 1
        return id_and_leaf[0]

    def _set_leaves(self, owner: Owner, leaves: Leaves) -> bytes:
        """Records that `owner` now refers to these leaves. Returns its page table, as it is stored."""
        page_table, ids = pack_table(leaves, self.id_of)
        added_ids, removed_ids = changed_ids(self.ledger.owners.get(owner, b""), ids)
        self.owners[owner] = ids
        changes = self.ref_changes
        for leaf_id in added_ids:
            changes[leaf_id] = changes.get(leaf_id, 0) + 1
        for leaf_id in removed_ids:
            changes[leaf_id] = changes.get(leaf_id, 0) - 1
        return page_table

    def _delete_owner(self, table: str, key: bytes, owner: Owner) -> None:
        """Deletes a row that owned leaves."""
        self.rows[table].append((key, None))
        self._release_leaves(owner)

    def _release_leaves(self, owner: Owner) -> None:
        self.owners[owner] = None
        for leaf_id in list_ids(self.ledger.owners[owner]):
            self.ref_changes[leaf_id] = self.ref_changes.get(leaf_id, 0) - 1

    def _put(self, table: str, key: bytes, value: bytes) -> None:
        self.rows[table].append((key, seal(key, value)))

    def _dead_leaves(self) -> list[int]:
        refs = self.ledger.leaf_refs
        return [
            leaf_id for leaf_id, change in self.ref_changes.items() if leaf_id in refs and refs[leaf_id] + change == 0
        ]

    # ------------------------------------------------------------ rows

    def tables(self, base: Base, undo_tail: int) -> Iterator[tuple[str, Iterable[Row] | None]]:
        """Yields the rows to write, table by table; None empties the table."""
        for table in self.cleared:
            yield table, None
        yield LEAF, self._leaf_rows()
        yield from self.rows.items()
        if self._digests:
            yield SPACE, self._packed_rows()
        frozen = self.frozen
        for replicated_table in REPLICATED:
            yield replicated_table.name, _rows(replicated_table, frozen.tables[replicated_table.name])
        head = CheckpointHead(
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
        yield STATE, [(HEAD_KEY, seal(HEAD_KEY, encode(head)))]

    def _leaf_rows(self) -> Iterator[Row]:
        for leaf_id, leaf in self.new_leaves.values():
            key = U64.pack(leaf_id)
            yield key, seal(key, pack_leaf(leaf))
        for leaf_id in self._dead_leaves():
            yield U64.pack(leaf_id), None

    def _packed_rows(self) -> Iterator[Row]:
        for uid in sorted(self._digests):
            key, image = U64.pack(uid), self._images[uid]
            if isinstance(image, Packed):
                yield key, seal(key, store(image, self._digests[uid]))

    def settle(self) -> None:
        """Records the plan in the ledger and in the leaves, once it is durable."""
        ledger = self.ledger
        for new_leaf_id, leaf in self.new_leaves.values():
            leaf.stored_id = new_leaf_id
        ledger.next_leaf_id = self.next_leaf_id
        for leaf_id, change in self.ref_changes.items():
            owner_count = ledger.leaf_refs.get(leaf_id, 0) + change
            invariant(owner_count >= 0, "the number of owners is never negative", leaf=leaf_id)
            if owner_count:
                ledger.leaf_refs[leaf_id] = owner_count
            else:
                ledger.leaf_refs.pop(leaf_id, None)
        for owner, ids in self.owners.items():
            if ids is None:
                ledger.owners.pop(owner, None)
            else:
                ledger.owners[owner] = ids
        for uid, stored_space in self.spaces.items():
            if stored_space is None:
                ledger.spaces.pop(uid, None)
            else:
                ledger.spaces[uid] = stored_space


def _rows(table: Table, image: RowsImage) -> Iterator[Row]:
    encode_key = table.names.encode
    for name, row in image.rows.items():
        key = encode_key(name)
        yield key, seal(key, encode(row))
    for name in image.gone:
        yield encode_key(name), None
