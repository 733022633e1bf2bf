"""Disk space: decides before an entry is journalled whether there is room to apply it, so that a full disk leads to
refusals and never to a crash.

Estimates are upper bounds. Entries that free space (deletes, unpins, rollbacks, ticks) are accepted even if only the
ballast is left, so that a full cluster can be emptied.
"""

from __future__ import annotations

from collections.abc import Sequence
from math import inf
from typing import Final, NamedTuple

from lastgood_server.node.log.commands import (
    CreateSpaceOp,
    LogOperation,
    PrepareSpacesOp,
    RecallSpacesOp,
    ReplaceSpacesOp,
    RollbackOp,
    Tx,
    decode_command,
    may_roll_back,
    takes_room,
    transactions_of,
)
from lastgood_server.node.rollback.undo_records import slots_to_undo
from lastgood_server.node.state.registry import Registry
from lastgood_server.wal.disk import Disk

PAGE_SIZE_DEFAULT: Final = 4096
UNDO_HEAD_BYTES: Final = 512  # of an undo record beside its before-images: head, id, one page, one range
UNDO_RANGE_BYTES: Final = 96  # of each further range and its pages
SMALL_BYTES: Final = 16 << 10  # a command up to that size finds room in the journal
STAGED_BYTES: Final = 256 << 20  # with this much extra room, commits of staged parts need no estimate


def slots_at_most(operations: list[LogOperation], raw_bytes: int) -> float:
    """Like `slots_needed`, in a tenth of the time and for pages of any size. Infinite unless all operations are
    transactions."""
    slots = raw_bytes // PAGE_SIZE_DEFAULT
    for operation in operations:
        if type(operation) is not Tx or operation.stage_parts:
            return inf
        slots += 2 * len(operation.writes) + 1
    return slots


def slots_needed(registry: Registry, operations: list[LogOperation]) -> dict[int, int]:
    """Returns for each page size an upper bound of the slots that applying the operations takes from the heap."""
    needed: dict[int, int] = {}
    created: dict[str, int] = {}
    for operation in operations:
        if type(operation) is CreateSpaceOp:
            created[operation.space] = operation.page_size or PAGE_SIZE_DEFAULT
            needed.setdefault(created[operation.space], 1)
        if type(operation) is RecallSpacesOp:
            for recalled in operation.spaces:
                page_size = registry.spaces.page_size(recalled.uid) or PAGE_SIZE_DEFAULT
                needed[page_size] = needed.get(page_size, 0) + _slots_of(recalled.writes, page_size) + 1
                if operation.stage in registry.stages.stages:
                    parts = registry.stages.stages[operation.stage].parts.values()
                    needed[page_size] += sum(_slots_of(writes, page_size) for writes in parts)
        if isinstance(operation, ReplaceSpacesOp | PrepareSpacesOp):
            for page_size, pages in operation.room.items():
                needed[page_size] = needed.get(page_size, 0) + pages
        for tx in transactions_of(operation):
            uid = registry.spaces.uids.get(tx.space) or registry.covered.get(tx.space, (0, 0))[0]
            page_size = registry.spaces.page_size(uid) or created.get(tx.space, PAGE_SIZE_DEFAULT)
            slots = _slots_of(tx.writes, page_size)
            if tx.stage_parts and tx.stage in registry.stages.stages:
                for writes in registry.stages.stages[tx.stage].parts.values():
                    slots += _slots_of(writes, page_size)
            needed[page_size] = needed.get(page_size, 0) + slots + (tx.size is not None)
    return needed


def _slots_of(writes: Sequence[tuple[int, bytes | memoryview]], page_size: int) -> int:
    return 2 * len(writes) + sum(len(block) for _, block in writes) // page_size


def slots_undone(registry: Registry, operations: list[LogOperation]) -> dict[int, int]:
    """Like `slots_needed`, for rollbacks to an LVC: pages that they share with the snapshot of the present state are
    copied before they are undone."""
    needed: dict[int, int] = {}
    for operation in operations:
        space = registry.by_name.get(operation.space) if type(operation) is RollbackOp else None
        if space is not None and type(operation) is RollbackOp and operation.to_lvc is not None:
            slots = slots_to_undo(space, operation.to_lvc)
            needed[space.page_size] = needed.get(space.page_size, 0) + slots
    return needed


def undo_bytes(operations: list[LogOperation]) -> int:
    """Returns an upper bound of the undo log's growth by these transactions. Staged parts count when they are
    committed."""
    total = 0
    for operation in operations:
        for tx in transactions_of(operation):
            total += UNDO_HEAD_BYTES + UNDO_RANGE_BYTES * len(tx.writes)
            total += sum(len(block) for _, block in tx.writes)
    return total


class DiskRoom(NamedTuple):
    """Bytes: free on the disk, free there that a small write needs, and in free slots of heaps. `plenty`: size of
    commands that fit whatever they do, even if others write a GiB meanwhile."""

    free: int
    needed: int
    in_heaps: int
    plenty: int = 0


class Reserve:
    """Decides whether an entry may be journalled. Unless there is plenty of room, it asks the disk each time, because a
    heap, a segment or a checkpoint may have grown since.

    A heap that grows must leave `spare_bytes` for journal, undo log, checkpoint and entries on their way. A command
    that needs only free slots may use half of `spare_bytes`. A checkpoint frees that space again, and slots that a
    delete has freed would be useless if no command were accepted.
    """

    def __init__(self, registry: Registry, disk: Disk, folder: str, *, spare_bytes: int) -> None:
        self.registry = registry
        self.disk = disk
        self.folder = folder
        self.spare_bytes = spare_bytes

    def can_accept(self, raw: bytes | memoryview) -> bool:
        """Tells whether there is room to apply the command. Raises BadCommand."""
        free = self.disk.free_bytes(self.folder)
        return self.needed_for(raw, free) <= free

    def needed_for(self, raw: bytes | memoryview, free: int) -> float:
        """Returns how many bytes must be free on the disk to apply the command: infinite if a heap lacks addresses, 0
        if there is so much room that counting is unnecessary. Raises BadCommand.

        The first check is cheap and pessimistic: it treats the whole command as writes of one byte.
        """
        heaps = self.registry.heaps.heaps.values()
        pessimistic = len(raw) * 2 * max((heap.page_size for heap in heaps), default=PAGE_SIZE_DEFAULT) // 8
        roomy = min([free, *(heap.slots_left * heap.page_size for heap in heaps)]) - self.spare_bytes - pessimistic
        if roomy > STAGED_BYTES:
            used = sum(heap.used_slots * heap.page_size for heap in heaps) + self.registry.restored_bytes
            if roomy > used or not may_roll_back(raw):
                return 0
        operations = decode_command(raw).operations
        needed = slots_needed(self.registry, operations)
        for page_size, slots in slots_undone(self.registry, operations).items():
            needed[page_size] = needed.get(page_size, 0) + slots
        if not any(map(takes_room, operations)):
            # Deletes, rollbacks and the like may use all free space and half of the ballast.
            growth = self._growth(needed, 0) + max(0, len(raw) - SMALL_BYTES)
            return growth - self.registry.heaps.held_bytes() // 2 if growth else 0
        return self._covering(needed, len(raw) + undo_bytes(operations))

    def look(self) -> DiskRoom:
        """Returns the state of the disk as a write of one page to the largest heap would find it."""
        heaps = list(self.registry.heaps.heaps.values())
        largest = max(heaps, key=lambda heap: heap.used_slots * heap.page_size, default=None)
        page_size = PAGE_SIZE_DEFAULT if largest is None else largest.page_size
        needed = self._covering({page_size: 2}, 2 * page_size)
        free = self.disk.free_bytes(self.folder)
        in_heaps = sum(heap.free_slots * heap.page_size for heap in heaps)
        used = sum(heap.used_slots * heap.page_size for heap in heaps) + self.registry.restored_bytes
        roomy = min([free, *(heap.slots_left * heap.page_size for heap in heaps)]) - self.spare_bytes - used
        a_byte = 2 * max((heap.page_size for heap in heaps), default=PAGE_SIZE_DEFAULT) // 8  # as in `needed_for`
        plenty = max(0, roomy - 4 * STAGED_BYTES) // a_byte
        return DiskRoom(free, int(needed) if needed < inf else 0, in_heaps, plenty)

    def _covering(self, slots: dict[int, int], passing: int) -> float:
        """Returns the bytes that must be free. `passing`: bytes that journal and undo log keep until a checkpoint
        covers them."""
        growth = self._growth(slots, self.spare_bytes)
        return growth + passing + (self.spare_bytes if growth else self.spare_bytes // 2)

    def _growth(self, needed: dict[int, int], spare_bytes: int) -> float:
        """Bytes by which the heaps have to grow for so many slots. Infinite if a heap lacks address space for them plus
        `spare_bytes`. The margin is for entries in flight, which were accepted against the same free slots."""
        growth = 0
        for page_size, slots in needed.items():
            heap = self.registry.heaps.heaps.get(page_size)
            if heap is None:
                growth += slots * page_size
                continue
            heap.collect(slots)  # slots that a delete or a checkpoint has released count as free
            growth += max(0, slots - heap.free_slots) * page_size
            least = slots + min(spare_bytes // page_size, heap.slots_max // 8)
            if least > heap.slots_left:
                heap.collect(least)
            if least > heap.slots_left:
                return inf
        return growth
