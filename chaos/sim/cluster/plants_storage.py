"""Planted bugs of one node's storage: orders of syncs, slots that are not left alone, undo records, installs."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import numpy as np

import lastgood_server.node.rollback.undo_records
import lastgood_server.node.state.freeze
from lastgood_server.chaos.sim.cluster.patches import Patches
from lastgood_server.chaos.sim.cluster.planting import (
    CRASHES,
    LAGGARDS,
    SHORT,
    planted,
)
from lastgood_server.cluster.transfer.fresh_pages import FreshPages
from lastgood_server.cluster.transfer.slot_pool import SlotPool
from lastgood_server.node.checkpoint.checkpointer import Checkpointer
from lastgood_server.node.pages.heap import VERIFIED, Heap
from lastgood_server.node.pages.page_table import Leaf, Table
from lastgood_server.node.state.packed import Packed
from lastgood_server.node.tables.keys import KvBook
from lastgood_server.node.undo.window import UndoBook
from lastgood_server.wal.undo_log import UndoLog


@planted("checkpoint", CRASHES)
def commit_before_sync(patches: Patches) -> None:
    """The checkpoint is committed before heaps and undo log are synced."""
    durable = Checkpointer._make_durable

    def hasty(self: Checkpointer, run: Any, *, replace: bool = False) -> None:
        heaps, undo = self.machine.registry.heaps, self.storage.undo
        sync_heaps, sync_undo = heaps.sync, undo.sync
        heaps.sync = lambda: None
        undo.sync = lambda mark: None
        try:
            durable(self, run, replace=replace)
        finally:
            del heaps.sync, undo.sync
        sync_heaps()
        sync_undo(run.mark)

    patches.set(Checkpointer, "_make_durable", hasty)


@planted("checkpoint", CRASHES)
def cut_early(patches: Patches) -> None:
    """The journal is cut before the checkpoint is committed."""
    work = Checkpointer._work

    def hasty(self: Checkpointer, run: Any) -> None:
        self._post(lambda: self._on_durable(run.base, 0.0))
        work(self, run)

    patches.set(Checkpointer, "_work", hasty)


@planted("checkpoint")
def freed_early(patches: Patches) -> None:
    """Slots of the durable checkpoint are let go when the next one begins."""
    start = Checkpointer.start

    def hasty(self: Checkpointer) -> bool:
        begun = start(self)
        if begun:
            self._needed.clear()
        return begun

    patches.set(Checkpointer, "start", hasty)


@planted("checkpoint")
def written_in_place(patches: Patches) -> None:
    """The checkpoint being written is overwritten in place."""
    image = lastgood_server.node.state.freeze._space_image

    def careless(space: Any, rows_from_lvc: int) -> Any:
        generation = space.table.generation
        made = image(space, rows_from_lvc)
        space.table.generation = generation  # so the leaves still count as the live table's own
        return made

    def uncounted(make: Callable[..., Packed | None]) -> Callable[..., Packed | None]:
        def made(*given: Any) -> Packed | None:
            packed = make(*given)
            if packed is not None:
                slots = np.frombuffer(packed.slots, np.uint32)
                packed.heap.release(slots[slots != 0])
            return packed

        return made

    for name in ("pack", "repack"):
        patches.set(
            lastgood_server.node.state.freeze, name, uncounted(getattr(lastgood_server.node.state.freeze, name))
        )
    patches.set(Packed, "__del__", lambda packed: None)
    patches.set(lastgood_server.node.state.freeze, "_space_image", careless)


@planted("heap")
def shared_slot(patches: Patches) -> None:
    """A slot that a snapshot shares is written in place."""
    writable = Table.writable

    def careless(self: Table, leaf: Leaf, index: int, **options: Any) -> int:
        slot = leaf.slot_of[index]
        if slot and self.heap.ref_of[slot] > 1:
            self.heap.reopen(slot)
            return slot
        return writable(self, leaf, index, **options)

    patches.set(Table, "writable", careless)


@planted("heap")
def uncounted(patches: Patches) -> None:
    """Copying a leaf takes no references to its slots."""

    def forgetful(heap: Heap, block: Any, owner: int = 0) -> Leaf:
        leaf = Leaf(heap, bytearray(block), owner)
        slots = leaf.slots
        heap.retain(slots[1:])  # one page of each leaf is left out
        return leaf

    patches.set(Leaf, "adopt", forgetful)


@planted("heap", {"rot": 3.0, "kill": 1.0})
def rot_returned(patches: Patches) -> None:
    """Pages are not checked when they are first read."""

    def trusting(self: Heap, slot: int) -> None:
        self.flag_of[slot] |= VERIFIED

    patches.set(Heap, "verify", trusting)


@planted("undo", CRASHES)
def undo_twice(patches: Patches) -> None:
    """The first undo record after a recovery is kept twice."""
    restore, append = UndoBook.restore, UndoBook.append
    fresh: set[int] = set()

    def restored(self: UndoBook, *arguments: Any, **options: Any) -> None:
        restore(self, *arguments, **options)
        fresh.add(id(self))

    def twice(self: UndoBook, window: Any, **options: Any) -> None:
        append(self, window, **options)
        if id(self) in fresh:
            fresh.discard(id(self))
            append(self, window, **options)

    patches.set(UndoBook, "restore", restored)
    patches.set(UndoBook, "append", twice)


@planted("undo")
def undo_skips(patches: Patches) -> None:
    """Undoing several ranges leaves the first one out."""
    undo = lastgood_server.node.rollback.undo_records.undo_record

    def partly(table: Any, record: Any, window: Any) -> Any:
        if len(record.ranges) > 1:
            record = type(record)(**{**_fields(record), "ranges": record.ranges[1:]})
        return undo(table, record, window)

    patches.set(lastgood_server.node.rollback.undo_records, "undo_record", partly)


def _fields(record: Any) -> dict[str, Any]:
    names = (
        getattr(record, "_fields", None) or getattr(record, "__struct_fields__", None) or record.__dataclass_fields__
    )
    return {name: getattr(record, name) for name in names}


@planted("undo", CRASHES)
def undo_unsynced(patches: Patches) -> None:
    """The undo log is not synced with the checkpoint."""
    patches.set(UndoLog, "sync", lambda self, mark: None)


@planted("transfer", LAGGARDS, sizes=SHORT)
def unverified_page(patches: Patches) -> None:
    """Received pages are not compared with their digests."""
    take = SlotPool.write

    def trusting(self: SlotPool, ordinals: np.ndarray, received: memoryview) -> None:
        try:
            take(self, ordinals, received)
        except Exception:
            size = self.heap.page_size
            for row, slot in enumerate(self.slots[ordinals].tolist()):
                self._file.pwrite(received[row * size : (row + 1) * size], slot * size)
            self._mark_verified(ordinals)

    patches.set(SlotPool, "write", trusting)


@planted("transfer", LAGGARDS, sizes=SHORT)
def unsynced_install(patches: Patches) -> None:
    """Received pages are not synced before the install is committed."""
    sync = FreshPages.sync

    def hasty(self: FreshPages) -> list[int]:
        heaps = {pool.heap for pool, _ in self._waiting + self._writing}
        for heap in heaps:
            heap.sync = lambda: None
            heap.write_back_slots = lambda slots: None
        try:
            return sync(self)
        finally:
            for heap in heaps:  # two threads may be here at once
                heap.__dict__.pop("sync", None)
                heap.__dict__.pop("write_back_slots", None)

    patches.set(FreshPages, "sync", hasty)
    commit = Checkpointer.commit_install

    def unsynced(self: Checkpointer, run: Any) -> None:
        heaps = self.machine.registry.heaps
        heaps.sync = lambda: None
        try:
            commit(self, run)
        finally:
            del heaps.sync

    patches.set(Checkpointer, "commit_install", unsynced)


@planted("storage", CRASHES, sizes={"keys": 30.0})
def value_forgotten(patches: Patches) -> None:
    """A checkpoint leaves out one of the keys that changed."""
    commit = KvBook.commit

    def lossy(self: KvBook, index: int, at_ms: int) -> Iterator[None]:
        yield from commit(self, index, at_ms)
        self.table.changed.discard(min(self.table.changed, default=""))

    patches.set(KvBook, "commit", lossy)
