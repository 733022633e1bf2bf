"""Checks that there is enough disk space to apply an entry, before the entry is written to the journal.

A full disk thus leads to refusals and never to a crash. All estimates are upper bounds. Entries that free disk space
(deletes, unpins, rollbacks and ticks) are accepted even if only the ballast is left, so that a full cluster can be
emptied. The ballast is a file that reserves disk space for emergencies.

A *slot* is the location of one page in a heap. A heap's `free_slots` are available without growing its file, whereas
`slots_left` includes all possible growth. *Staged parts* are the writes of a large transaction that earlier entries
have carried.
"""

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
    needs_disk_space,
    transactions_of,
)
from lastgood_server.node.rollback.undo_records import slots_to_undo
from lastgood_server.node.state.registry import Registry
from lastgood_server.wal.disk import Disk

PAGE_SIZE_DEFAULT: Final = 4096
UNDO_RECORD_OVERHEAD_BYTES: Final = 512  # The overhead of an undo record with one page and one range.
UNDO_RANGE_BYTES: Final = 96  # The overhead of each further range and its pages.
SMALL_COMMAND_BYTES: Final = 16 << 10  # The journal always has capacity for a command of this size.
STAGED_HEADROOM_BYTES: Final = 256 << 20  # With this much headroom, a commit of staged parts needs no estimate.
CONCURRENT_WRITE_BYTES: Final = 1 << 30  # What others may write before the capacity is measured again.
ENCODED_WRITE_BYTES_MIN: Final = 8  # Estimates assume at most one write per this many bytes of a command.
PARTIAL_PAGES_PER_WRITE: Final = 2  # A write may cover part of a page at both ends.
RESIZE_SLOTS: Final = 1  # A resize may copy the new last page.


def quick_slot_bound(operations: list[LogOperation], raw_bytes: int) -> float:
    """Like `slots_needed`, but ten times faster. Returns a single, looser bound that holds for every page size.

    `raw_bytes` is the size of the encoded command. The bound is infinite unless all operations are plain transactions
    without staged parts.
    """
    slot_count = raw_bytes // PAGE_SIZE_DEFAULT
    for operation in operations:
        if type(operation) is not Tx or operation.stage_parts:
            return inf
        slot_count += PARTIAL_PAGES_PER_WRITE * len(operation.writes) + RESIZE_SLOTS
    return slot_count


def slots_needed(registry: Registry, operations: list[LogOperation]) -> dict[int, int]:
    """Returns for each page size an upper bound of the slots that applying the operations takes from the heap."""
    slots_by_size: dict[int, int] = {}
    new_space_page_sizes: dict[str, int] = {}
    for operation in operations:
        if isinstance(operation, CreateSpaceOp):
            new_space_page_sizes[operation.space] = operation.page_size or PAGE_SIZE_DEFAULT
            slots_by_size.setdefault(new_space_page_sizes[operation.space], 1)
        if isinstance(operation, RecallSpacesOp):  # It writes older states for a rollback.
            for older_state in operation.spaces:
                page_size = registry.spaces.page_size(older_state.uid) or PAGE_SIZE_DEFAULT
                slots_by_size[page_size] = (
                    slots_by_size.get(page_size, 0) + _slots_for_writes(older_state.writes, page_size) + RESIZE_SLOTS
                )
                if operation.stage in registry.stages.stages:
                    parts = registry.stages.stages[operation.stage].parts.values()
                    slots_by_size[page_size] += sum(_slots_for_writes(writes, page_size) for writes in parts)
        if isinstance(operation, ReplaceSpacesOp | PrepareSpacesOp):
            for page_size, page_count in operation.room.items():  # The slots needed, by page size.
                slots_by_size[page_size] = slots_by_size.get(page_size, 0) + page_count
        for tx in transactions_of(operation):
            # A save may recreate a deleted space that an update covers, which keeps its page size.
            uid = registry.spaces.uids.get(tx.space)
            if not uid:
                uid, _ = registry.covered_deletions.get(tx.space, (0, 0))
            page_size = registry.spaces.page_size(uid) or new_space_page_sizes.get(tx.space, PAGE_SIZE_DEFAULT)
            slot_count = _slots_for_writes(tx.writes, page_size)
            if tx.stage_parts and tx.stage in registry.stages.stages:
                for writes in registry.stages.stages[tx.stage].parts.values():
                    slot_count += _slots_for_writes(writes, page_size)
            slots_by_size[page_size] = slots_by_size.get(page_size, 0) + slot_count + (tx.size is not None)
    return slots_by_size


def _slots_for_writes(writes: Sequence[tuple[int, bytes | memoryview]], page_size: int) -> int:
    """Returns an upper bound of the pages written."""
    return PARTIAL_PAGES_PER_WRITE * len(writes) + sum(len(block) for _, block in writes) // page_size


def slots_for_rollbacks(registry: Registry, operations: list[LogOperation]) -> dict[int, int]:
    """Like `slots_needed`, but for rollbacks to an LVC.

    Such a rollback takes a snapshot of the current state, and must therefore copy each page before reverting it.
    """
    slots_by_size: dict[int, int] = {}
    for operation in operations:
        space = registry.by_name.get(operation.space) if isinstance(operation, RollbackOp) else None
        if space is not None and isinstance(operation, RollbackOp) and operation.to_lvc is not None:
            slot_count = slots_to_undo(space, operation.to_lvc)
            slots_by_size[space.page_size] = slots_by_size.get(space.page_size, 0) + slot_count
    return slots_by_size


def undo_bytes_needed(operations: list[LogOperation]) -> int:
    """Returns an upper bound of the bytes that these transactions add to the undo log, without their staged parts."""
    total_bytes = 0
    for operation in operations:
        for tx in transactions_of(operation):
            total_bytes += UNDO_RECORD_OVERHEAD_BYTES + UNDO_RANGE_BYTES * len(tx.writes)
            total_bytes += sum(len(block) for _, block in tx.writes)
    return total_bytes


class DiskCapacity(NamedTuple):
    """A measurement of the available disk space, in bytes."""

    free_bytes: int
    needed_bytes: int  # The free disk space that a small write requires.
    free_slot_bytes: int  # The size of all free heap slots.
    # Commands up to this size fit whatever they do, even if others write 1 GiB in the meantime.
    safe_command_bytes: int = 0


class DiskReserve:
    """Decides whether there is enough disk space to journal and apply an entry.

    Free disk space is not cached here, because a heap, a segment or a checkpoint may grow at any time.

    A growing heap must leave `spare_bytes` for the journal, the undo log, the checkpoint and entries in flight. A
    command that needs only free slots may use half of `spare_bytes`. The next checkpoint frees that disk space again,
    and the slots freed by a delete would be useless if no command were accepted.
    """

    def __init__(self, registry: Registry, disk: Disk, directory: str, *, spare_bytes: int) -> None:
        self.registry = registry
        self.disk = disk
        self.directory = directory
        self.spare_bytes = spare_bytes

    def can_accept(self, raw: bytes | memoryview) -> bool:
        """Returns whether there is enough disk space to apply the command. Raises BadCommand."""
        free_bytes = self.disk.free_bytes(self.directory)
        return self.bytes_needed_for(raw, free_bytes) <= free_bytes

    def bytes_needed_for(self, raw: bytes | memoryview, free_bytes: int) -> float:
        """Returns how many bytes must be free on the disk to apply the command. Raises BadCommand.

        The result is infinite if a heap would run out of address space. It is 0 if the command fits even when it is
        assumed to consist entirely of one-byte writes, which can be checked without decoding it.
        """
        heaps = self.registry.heaps.heaps.values()
        largest_page_size = max((heap.page_size for heap in heaps), default=PAGE_SIZE_DEFAULT)
        worst_case_bytes = len(raw) * PARTIAL_PAGES_PER_WRITE * largest_page_size // ENCODED_WRITE_BYTES_MIN
        available_bytes = min([free_bytes, *(heap.slots_left * heap.page_size for heap in heaps)])
        headroom_bytes = available_bytes - self.spare_bytes - worst_case_bytes
        if headroom_bytes > STAGED_HEADROOM_BYTES:
            # At worst, a rollback copies every stored page.
            used_bytes = sum(heap.used_slots * heap.page_size for heap in heaps) + self.registry.restored_bytes
            if headroom_bytes > used_bytes or not may_roll_back(raw):
                return 0
        operations = decode_command(raw).operations
        slots_by_size = slots_needed(self.registry, operations)
        for page_size, slot_count in slots_for_rollbacks(self.registry, operations).items():
            slots_by_size[page_size] = slots_by_size.get(page_size, 0) + slot_count
        if not any(map(needs_disk_space, operations)):
            # Deletes, rollbacks and the like may use all free space and half of the ballast (`held_bytes`).
            growth_bytes = self._heap_growth_bytes(slots_by_size, spare_bytes=0) + max(
                0, len(raw) - SMALL_COMMAND_BYTES
            )
            return growth_bytes - self.registry.heaps.held_bytes() // 2 if growth_bytes else 0
        return self._required_free_bytes(slots_by_size, len(raw) + undo_bytes_needed(operations))

    def measure_capacity(self) -> DiskCapacity:
        """Measures the free disk space, and how much of it a write of one page to the largest heap would require."""
        heaps = list(self.registry.heaps.heaps.values())
        largest_heap = max(heaps, key=lambda heap: heap.used_slots * heap.page_size, default=None)
        page_size = PAGE_SIZE_DEFAULT if largest_heap is None else largest_heap.page_size
        needed_bytes = self._required_free_bytes({page_size: PARTIAL_PAGES_PER_WRITE}, log_bytes=2 * page_size)
        free_bytes = self.disk.free_bytes(self.directory)
        free_slot_bytes = sum(heap.free_slots * heap.page_size for heap in heaps)
        used_bytes = sum(heap.used_slots * heap.page_size for heap in heaps) + self.registry.restored_bytes
        available_bytes = min([free_bytes, *(heap.slots_left * heap.page_size for heap in heaps)])
        headroom_bytes = available_bytes - self.spare_bytes - used_bytes
        largest_page_size = max((heap.page_size for heap in heaps), default=PAGE_SIZE_DEFAULT)
        # This is the same worst case as in `bytes_needed_for`.
        growth_per_command_byte = PARTIAL_PAGES_PER_WRITE * largest_page_size // ENCODED_WRITE_BYTES_MIN
        safe_command_bytes = max(0, headroom_bytes - CONCURRENT_WRITE_BYTES) // growth_per_command_byte
        return DiskCapacity(
            free_bytes, int(needed_bytes) if needed_bytes < inf else 0, free_slot_bytes, safe_command_bytes
        )

    def _required_free_bytes(self, slots_by_size: dict[int, int], log_bytes: int) -> float:
        """Returns the disk space that must be free for these slots and for `log_bytes` in the journal and undo log."""
        growth_bytes = self._heap_growth_bytes(slots_by_size, self.spare_bytes)
        return growth_bytes + log_bytes + (self.spare_bytes if growth_bytes else self.spare_bytes // 2)

    def _heap_growth_bytes(self, slots_by_size: dict[int, int], spare_bytes: int) -> float:
        """Returns the number of bytes by which the heaps must grow to provide these slots.

        The result is infinite if a heap lacks the address space for them plus a margin of up to `spare_bytes`. The
        margin is for entries in flight, which were accepted against the same free slots.
        """
        growth_bytes = 0
        for page_size, slot_count in slots_by_size.items():
            heap = self.registry.heaps.heaps.get(page_size)
            if heap is None:
                growth_bytes += slot_count * page_size
                continue
            heap.collect(slot_count)  # Slots that a delete or a checkpoint has released count as free.

            growth_bytes += max(0, slot_count - heap.free_slots) * page_size
            slots_with_margin = slot_count + min(spare_bytes // page_size, heap.slots_max // 8)
            if slots_with_margin > heap.slots_left:
                heap.collect(slots_with_margin)
            if slots_with_margin > heap.slots_left:
                return inf
        return growth_bytes
