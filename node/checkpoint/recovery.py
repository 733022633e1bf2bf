"""Opens a node's storage: loads the newest checkpoint as a whole state, with heaps and an undo log that agree with it.

The host then replays the journal from the checkpoint's index on. Time and memory grow with the number of leaves, not
with the bytes of the pages: a page is read and checked against its digest when it is first used.
"""

from __future__ import annotations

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

from lastgood_server.node.checkpoint.checkpointer import Storage
from lastgood_server.node.checkpoint.ledger import (
    LIVE,
    OF_RECORD,
    OF_SNAPSHOT,
    Ledger,
    Owner,
    SnapshotFields,
    StoredSpace,
)
from lastgood_server.node.checkpoint.rows import (
    CHECKPOINT_VERSION,
    CRC,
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
    adopt_leaf,
    are_sealed,
    decode,
    list_ids,
    seal,
    unpack_leaf,
    unpack_table,
    unseal,
)
from lastgood_server.node.checkpoint.store import Ballast, CheckpointStore, CheckpointTarget, no_fault
from lastgood_server.node.log.levels import THIS, Build, require_level
from lastgood_server.node.pages.digest import DigestTable
from lastgood_server.node.pages.heap import U8, U32, Heap, HeapSet
from lastgood_server.node.pages.page_table import Leaf, Leaves
from lastgood_server.node.state.image import REPLICATED, Base, FrozenState, SnapshotImage, SpaceImage, WindowImage
from lastgood_server.node.state.packed import (
    PACKED_VERSIONS,
    ROWS_TOGETHER,
    AnyImage,
    Packed,
    SpaceImages,
    Summary,
    load_all,
)
from lastgood_server.node.tables.rows import RowsImage, Table
from lastgood_server.node.undo.record import without_holes
from lastgood_server.node.undo.window import columns_of
from lastgood_server.wal.checks import Corrupt
from lastgood_server.wal.disk import Disk
from lastgood_server.wal.frame import NO_OWNER
from lastgood_server.wal.undo_log import UndoConfig, UndoLog

CHECKPOINT_FOLDER: Final = "checkpoint"
UNDO_FOLDER: Final = "undo"
HEAP_FOLDER: Final = "heap"
JOURNAL_FOLDER: Final = "journal"
BALLAST_FILE: Final = "ballast"
BALLAST_BYTES: Final = 16 << 20
OWNER_KEY: Final = b"owner"
SAMPLED_PAGES: Final = 64
VALUES_TOGETHER: Final = 4_096
ARRAY32: Final = 0xDD  # before the length of an array of msgpack
ARRAY: Final = Layout(">BI")
ROTTEN_MIN: Final = 2


def open_storage(
    disk: Disk,
    folder: str,
    heaps: HeapSet,
    *,
    undo_config: UndoConfig | None = None,
    ballast_bytes: int = BALLAST_BYTES,
    checkpoint_folder: str | None = None,
    owner: bytes = NO_OWNER,
    fault: Callable[[str], None] = no_fault,
    open_store: Callable[..., CheckpointTarget] = CheckpointStore,
    build: Build = THIS,
) -> Storage:
    """Opens checkpoint, heaps and undo log in `folder` at the newest durable checkpoint.

    If `storage.recovered` is not None, give it to `StateMachine.restore` before anything takes a slot. LMDB needs a
    real folder: with a simulated disk, `checkpoint_folder` names one, or `open_store(folder, tables, fault=)` opens
    another store. `owner` is the incarnation of the data folder; files of another one are refused. Raises Corrupt,
    which names file, table or leaf; FailStop or OSError if the disk fails; NewerLevel for a state that `build` can't
    continue, before anything else is read. Closes everything if it raises.
    """
    place = PurePosixPath(folder)
    disk.makedirs(folder)
    with ExitStack() as opened:
        store = open_store(checkpoint_folder or str(place / CHECKPOINT_FOLDER), TABLES, fault=fault)
        opened.callback(store.close)
        head = read_head(store)
        if head is not None:
            require_level(head.meta.raised.needs, build)
        undo = UndoLog.open(disk, str(place / UNDO_FOLDER), undo_config or UndoConfig(), owner)
        opened.callback(undo.close)
        ballast = Ballast(disk, str(place / BALLAST_FILE), ballast_bytes)
        heaps.on_disk_full(ballast.give, lambda: ballast.held_bytes)
        undo.on_disk_full(ballast.give)
        storage = _load(store, undo, ballast, heaps)
        if owner != NO_OWNER:
            _check_owner(store, owner)
        opened.pop_all()  # stays open
    return storage


def _load(store: CheckpointTarget, undo: UndoLog, ballast: Ballast, heaps: HeapSet) -> Storage:
    loaded = load_checkpoint(store, heaps)
    if loaded is None:
        undo.truncate_to(0)
        ballast.hold()
        return Storage(store, undo, ballast, Ledger(), None, None)
    undo.truncate_to(loaded.head.undo_tail)
    undo.recount(piece for pieces in loaded.frozen.blobs.values() for piece in without_holes(pieces))
    undo.require_headers()
    for heap in heaps.heaps.values():
        heap.rebuild()
    ballast.hold()
    head = loaded.head
    base = Base(head.index, head.term, head.prev_index, head.prev_term, head.digest)
    return Storage(store, undo, ballast, loaded.ledger, base, loaded.frozen)


def _check_owner(store: CheckpointTarget, owner: bytes) -> None:
    """Checks that the checkpoint belongs to this data folder, because its leaves name slots of the folder's heaps.
    Raises Corrupt. Stores the owner at first use."""
    stored = store.get(STATE, OWNER_KEY)
    if stored is None:
        store.write(lambda: [(STATE, [(OWNER_KEY, seal(OWNER_KEY, owner))])])
        return
    found = bytes(unseal(store.path, STATE, OWNER_KEY, stored))
    if found != owner:
        raise Corrupt(store.path, 0, f"a checkpoint of incarnation {owner.hex()}", f"one of {found.hex()}")


def require_pages(heaps: HeapSet) -> None:
    """Reads a few pages of each heap. Raises Corrupt if most of them don't match their digests.

    A single rotten page is found when it is first read. Many mean that the heap's file is a different one.
    """
    for heap in heaps.heaps.values():
        used = np.flatnonzero(heap.refs[1 : heap.slots]) + 1
        step = max(1, len(used) // SAMPLED_PAGES)
        sampled = used[::step][: 2 * SAMPLED_PAGES].tolist()
        rotten = [slot for slot in sampled if not heap.reread(slot)]
        if len(rotten) >= ROTTEN_MIN and 2 * len(rotten) > len(sampled):
            expected = f"pages of their digests ({len(sampled)} sampled)"
            raise Corrupt(heap.path, rotten[0] * heap.page_size, expected, f"{len(rotten)} others")


@dataclass
class LoadedCheckpoint:
    head: CheckpointHead
    frozen: FrozenState
    ledger: Ledger


def load_checkpoint(store: CheckpointTarget, heaps: HeapSet) -> LoadedCheckpoint | None:
    """Returns the stored state with all its leaves, which refer to slots of `heaps`; None if nothing was ever
    committed."""
    enabled = gc.isenabled()
    gc.disable()  # everything that is made here stays; the collector would walk it again and again
    try:
        return _CheckpointLoader(store, heaps).load()
    finally:
        if enabled:
            gc.enable()


def read_head(store: CheckpointTarget) -> CheckpointHead | None:
    """Returns the head of the checkpoint, None if there is none. Raises Corrupt for another version."""
    stored = store.get(STATE, HEAD_KEY)
    if stored is None:
        return None
    head: CheckpointHead = decode(unseal(store.path, STATE, HEAD_KEY, stored), CheckpointHead, store.path)
    if (head.checkpoint_version, head.heap_version) != (CHECKPOINT_VERSION, HEAP_VERSION):
        expected = f"checkpoint version {CHECKPOINT_VERSION}, heap version {HEAP_VERSION}"
        raise Corrupt(store.path, 0, expected, f"{head.checkpoint_version}, {head.heap_version}")
    return head


class _CheckpointLoader:
    """Reads all tables of a checkpoint."""

    def __init__(self, store: CheckpointTarget, heaps: HeapSet) -> None:
        self.store = store
        self.heaps = heaps
        self.ledger = Ledger()
        self.leaves: dict[int, Leaf] = {}

    def load(self) -> LoadedCheckpoint | None:
        head = read_head(self.store)
        if head is None:
            return None
        self.ledger.next_leaf_id = head.next_leaf_id
        self._load_leaves()
        snapshots = self._load_snapshots()
        retained = self._load_retained()
        windows = self._load_windows()
        spaces: dict[int, AnyImage] = {}
        known, summary, others = self._load_packed(spaces)
        for key, value in others:
            (uid,) = U64.unpack(key)
            row: SpaceRow = self._decode(value, SpaceRow)
            stored = self.ledger.spaces.setdefault(uid, StoredSpace())
            leaves = self._table((uid, LIVE, 0), row.leaves, row.meta.page_size)
            window = self._window(uid, row, windows.get(uid, []), retained.get(uid, {}), stored)
            spaces[uid] = SpaceImage(row.meta, leaves, tuple(snapshots.get(uid, ())), window)
        frozen = FrozenState(
            meta=head.meta,
            whole=True,
            spaces=SpaceImages(spaces, summary),
            known=known,
            tables={table.name: RowsImage(dict(self._load(table))) for table in REPLICATED},
        )
        return LoadedCheckpoint(head, frozen, self.ledger)

    # ------------------------------------------------------------ rows

    def _rows(self, table: str) -> Iterator[tuple[bytes, memoryview]]:
        for key, stored in self.store.rows(table):
            name = bytes(key)
            yield name, unseal(self.store.path, table, name, stored)

    def _load(self, table: Table) -> Iterator[tuple[Any, Any]]:
        """Returns names and rows of a replicated table. There may be very many, so they are checked and decoded
        together."""
        rows, name_of = self.store.rows(table.name), table.names.decode
        while batch := list(islice(rows, VALUES_TOGETHER)):
            keys, stored = zip(*batch, strict=True)
            self._require_sums(table.name, keys, stored)
            values = b"".join([ARRAY.pack(ARRAY32, len(stored)), *[value[: -CRC.size] for value in stored]])
            yield from zip(map(name_of, keys), self._decode(values, GenericAlias(list, (table.kind,))), strict=True)

    def _decode(self, value: bytes | memoryview, kind: object) -> Any:
        return decode(value, kind, self.store.path)

    def _load_leaves(self) -> None:
        for key, value in self._rows(LEAF):
            (identity,) = U64.unpack(key)
            path = f"{self.store.path}#{LEAF}/{identity}"
            stored = unpack_leaf(value, path)
            heap = self.heaps.get(stored.page_size)
            if len(stored.slots) and int(stored.slots.max()) >= heap.slots:
                raise Corrupt(
                    heap.path, heap.slots * heap.page_size, f"slot {stored.slots.max()}", "the end of the file"
                )
            self.leaves[identity] = adopt_leaf(heap, stored, identity)

    def _table(self, owner: Owner, raw: bytes, page_size: int | None = None) -> Leaves:
        numbers, ids = unpack_table(raw)
        leaves: Leaves = {}
        refs = self.ledger.leaf_refs
        for number, identity in zip(numbers, list_ids(ids), strict=True):
            leaf = self.leaves.get(identity)
            if leaf is None or (page_size is not None and leaf.heap.page_size != page_size):
                where = f"{self.store.path}#{LEAF}/{identity}"
                raise Corrupt(where, 0, f"leaf {number} of {owner}", "no such leaf" if leaf is None else "another size")
            leaves[number] = leaf
            refs[identity] = refs.get(identity, 0) + 1
        self.ledger.owners[owner] = ids
        return leaves

    # ------------------------------------------------------------ what belongs to spaces

    def _load_packed(self, spaces: dict[int, AnyImage]) -> tuple[DigestTable, Summary, list[tuple[bytes, bytes]]]:
        """Adds all packed spaces to `spaces`. Returns their digests and summary, and the rows of the other spaces.
        There may be millions, so nothing is unpacked here."""
        others: list[tuple[bytes, bytes]] = []
        digests: list[bytes] = []
        summary = Summary()
        rows = self.store.rows(SPACE)
        while batch := list(islice(rows, ROWS_TOGETHER)):
            keys, values = zip(*batch, strict=True)
            self._require_sums(SPACE, keys, values)
            kinds = bytes(map(itemgetter(0), values))
            if kinds.translate(None, PACKED_VERSIONS):
                others += [(key, value[: -CRC.size]) for key, value in batch if value[0] not in PACKED_VERSIONS]
                values = tuple(value for value in values if value[0] in PACKED_VERSIONS)
            stored = load_all(values, self.store.path, sum_bytes=CRC.size)
            uids = stored.rows.fixed["uid"].tolist()
            summary.add(uids, stored.rows)
            digests.append(stored.digests)
            sizes = np.repeat(stored.page_sizes, stored.entries)
            found: list[int] = np.unique(stored.page_sizes).tolist()
            for page_size in found:
                own = sizes == page_size
                self._adopt(self.heaps.get(page_size), stored.slots[own], stored.pages[own])
            if len(found) == 1:
                packed = map(Packed, repeat(self.heaps.get(found[0])), stored.raws)
            else:
                packed = map(Packed, map(self.heaps.get, stored.page_sizes.tolist()), stored.raws)
            spaces.update(zip(uids, packed, strict=True))
        return DigestTable(np.array(summary.uids, np.uint64), b"".join(digests)), summary, others

    def _require_sums(self, table: str, keys: Sequence[bytes], stored: Sequence[bytes]) -> None:
        """Checks the checksums of many rows together, in a third of the time. Raises Corrupt."""
        if not are_sealed(keys, stored):
            for key, value in zip(keys, stored, strict=True):
                unseal(self.store.path, table, key, value)

    def _adopt(self, heap: Heap, slots: U32, pages: U8) -> None:
        """Adds the references of packed spaces to their slots. Raises Corrupt for a slot beyond the heap."""
        if len(slots) and int(slots.max()) >= heap.slots:
            raise Corrupt(heap.path, heap.slots * heap.page_size, f"slot {slots.max()}", "the end of the file")
        there = slots != 0
        heap.retain(slots[there])
        heap.adopt(slots[there], pages[there])

    def _load_snapshots(self) -> dict[int, list[SnapshotImage]]:
        found: dict[int, list[SnapshotImage]] = {}
        for key, value in self._rows(SNAPSHOT):
            uid, identity = U64_PAIR.unpack(key)
            row: SnapshotRow = self._decode(value, SnapshotRow)
            known: SnapshotFields = (frozenset(row.meta.facts.pins), row.meta.root)
            self.ledger.spaces.setdefault(uid, StoredSpace()).snapshots[identity] = known
            leaves = self._table((uid, OF_SNAPSHOT, identity), row.leaves)
            found.setdefault(uid, []).append(SnapshotImage(row.meta, leaves))
        return found

    def _load_retained(self) -> dict[int, dict[int, Leaves]]:
        found: dict[int, dict[int, Leaves]] = {}
        for key, value in self._rows(RETAINED):
            uid, lvc = U64_PAIR.unpack(key)
            self.ledger.spaces.setdefault(uid, StoredSpace()).retained.add(lvc)
            found.setdefault(uid, {})[lvc] = self._table((uid, OF_RECORD, lvc), bytes(value))
        return found

    def _load_windows(self) -> dict[int, list[tuple[int, WindowRow]]]:
        found: dict[int, list[tuple[int, WindowRow]]] = {}
        for key, value in self._rows(WINDOW):
            uid, start = U64_PAIR.unpack(key)
            row: WindowRow = self._decode(value, WindowRow)
            self.ledger.spaces.setdefault(uid, StoredSpace()).chunks.append((start, row.rows))
            found.setdefault(uid, []).append((start, row))
        return found

    def _window(
        self,
        uid: int,
        row: SpaceRow,
        pieces: list[tuple[int, WindowRow]],
        retained: dict[int, Leaves],
        stored: StoredSpace,
    ) -> WindowImage:
        """Joins the pieces of a window's columns, and cuts off records that have left it."""
        first, count = row.window_first_lvc, row.window_count
        where = f"{self.store.path}#{WINDOW}/{uid}"
        for (start, piece), (following, _) in pairwise(pieces):
            if start + piece.rows != following:
                raise Corrupt(where, 0, f"undo records from LVC {start + piece.rows}", following)
        columns = tuple(map(b"".join, zip(*(piece.columns for _, piece in pieces), strict=True)))
        if not count:
            return WindowImage(first, 0, first, columns_of(b""), retained)
        start = pieces[0][0] if pieces else first + 1
        rows = sum(piece.rows for _, piece in pieces)
        if start > first or start + rows != first + count:
            expected = f"undo records of LVCs {first} to {first + count - 1}"
            raise Corrupt(where, 0, expected, f"{start} to {start + rows - 1}")
        gone = first - start
        columns = tuple(column[gone * (len(column) // rows) :] for column in columns)
        return WindowImage(first, count, first, columns, retained)
