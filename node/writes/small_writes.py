"""Fast path for small transactions, the usual kind: applies consecutive ones on the same space together.

The result is the same as that of node/writes/transact.py, one after the other.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, TypeAlias

from isal.isal_zlib import crc32

from lastgood_server.node.log.commands import LogOperation, Tx
from lastgood_server.node.log.levels import TAILS
from lastgood_server.node.log.limits import StateLimits
from lastgood_server.node.log.results import Outcome, TxDone
from lastgood_server.node.pages.heap import VERIFIED
from lastgood_server.node.snapshots.take import Moment, due_reason
from lastgood_server.node.state.partly_unpacked import has_entries
from lastgood_server.node.state.registry import Registry
from lastgood_server.node.state.space import SpaceState
from lastgood_server.node.undo.record import (
    AUTHOR,
    AUTHORED,
    HEAD,
    KEEPS_TAIL,
    PAGE,
    RANGE,
    RECORD_VERSION,
    SETS_SIZE,
    TX,
)
from lastgood_server.node.writes.transact import (
    TX_ID_CHARS_MAX,
    Writes,
    check_pages,
    cuts_tail,
    lacks_condition,
    tail_of,
)

Entry: TypeAlias = list[LogOperation]
SMALL_WRITES_MAX: Final = 8
_pack_head, _pack_page, _pack_range, _pack_author = HEAD.pack, PAGE.pack, RANGE.pack, AUTHOR.pack


def is_small(space: SpaceState, tx: Tx, limits: StateLimits, level: int) -> bool:
    """Tells whether `commit_small` may apply it: a few writes, each within one page, no page cut off, and no condition
    that fails. Most writes are like that, and nearly every saved state."""
    writes = tx.writes
    size = tx.size
    if (
        not 0 < len(writes) <= SMALL_WRITES_MAX
        or len(writes) > limits.tx_ranges_max
        or (tx.etag is not None and tx.etag != (space.uid, space.epoch, space.lvc))
        or (tx.epoch is None and lacks_condition(space, tx))
        or tx.pages
        or space.owner
        or (tx.lvc is not None and tx.lvc != space.lvc)
        or (tx.epoch is not None and tx.epoch != space.epoch)
        or (tx.tx_id is not None and not 0 < len(tx.tx_id) <= TX_ID_CHARS_MAX)
        or (size is not None and size > space.max_pages * space.page_size)
        or (size is not None and size < space.size and not (level >= TAILS and cuts_tail(space, size)))
    ):
        return False
    page_size = space.page_size
    bound = space.max_pages * page_size if size is None else size
    total = 0
    for offset, block in writes:
        nbytes = len(block)
        total += nbytes
        if not (0 < nbytes <= page_size - offset % page_size and 0 <= offset <= bound - nbytes):
            return False
    return total <= limits.tx_bytes_max


def _small_ones(
    registry: Registry, space: SpaceState, operations: Entry, outcomes: list[Outcome]
) -> Iterator[tuple[int, Tx, Writes, bytes]]:
    """Yields the transactions that `commit_small` can apply: place in the entry, transaction, writes (the last are
    zeros for bytes that its size cuts off), and author as in undo records. Adds the outcomes of others that are decided
    before."""
    name, limits, level, authors = None, registry.limits, registry.level, registry.authors.of_entry
    number, author = 0, b""
    for position in range(len(outcomes), len(operations)):
        tx = operations[position]
        if type(tx) is not Tx or tx.stage is not None:
            return
        if name is None:
            name = tx.space
        elif tx.space != name:
            return
        elif tx.ident is not None:
            decided = registry.idempotency.decided(tx.ident, registry.now_ms)  # type: ignore[arg-type]
            if decided is not None:
                outcomes.append(decided)
                continue
        if not is_small(space, tx, limits, level) or (space.left is not None and not has_entries(space, tx.writes)):
            return
        writes = tx.writes
        if tx.size is not None and tx.size < space.size:
            writes = [*writes, (tx.size, tail_of(space, tx.size))]
        if authors and authors[position] != number:
            number = authors[position]
            author = _pack_author(number) if number else b""
        yield position, tx, writes, author


def commit_small(
    registry: Registry, space: SpaceState, operations: Entry, outcomes: list[Outcome], at_moment: Moment
) -> bool:
    """Applies the first operation without an outcome, and those that follow it as long as they are small transactions
    on the same space. Adds each outcome to the list and to the idempotency table, which the caller must have asked
    about the first one. Raises RottenSlot before any effect of an operation.

    Stops after one that makes a snapshot due, and returns True then.
    """
    idempotency, limits, now_ms, book = registry.idempotency, registry.limits, registry.now_ms, registry.book
    uid, epoch, page_size, window = space.uid, space.epoch, space.page_size, space.window
    table, heap, undo_bytes = space.table, space.heap, space.policy.undo_bytes
    interval, baseline_interval, baseline = space.interval, space.baseline_interval, space.baseline
    last_snapshot, chain, transactions = space.last_snapshot, space.chain, space.transactions
    lvc, log_seq, dirty, baseline_dirty = space.lvc, space.log_seq, space.dirty_pages, space.baseline_dirty_pages
    leaves, generation, ref_of, flag_of = table.leaves, table.generation, heap.ref_of, heap.flag_of
    index, wall_ms, bytes_total = at_moment.index, at_moment.wall_ms, limits.undo_bytes_total
    key = 0  # of the newest record
    try:
        for position, tx, writes, author in _small_ones(registry, space, operations, outcomes):
            checked = len(writes) > 1
            if checked:  # a single one is checked as it is applied
                for _ in check_pages(space, tx, writes):
                    pass
            size = size_before = space.size
            pages_before, dirty_before, baseline_dirty_before = space.pages, dirty, baseline_dirty
            lvc += 1
            counted = 0
            touched = ranges = images = b""
            for offset, block in writes:
                nbytes = len(block)
                page = offset // page_size
                at = page & 255
                leaf = leaves.get(page >> 8)
                if leaf is None or leaf.owner != generation:
                    leaf = table.own(page >> 8)
                mark, version, slot = leaf.mark_of[at], leaf.version_of[at], leaf.slot_of[at]
                end = offset + nbytes
                there = max(0, min(end, size) - offset)  # bytes that there were before
                if slot == 0:
                    present = 0
                    slot = table.writable(leaf, at)
                    space.pages += 1
                    start = (slot - page) * page_size + offset
                    before = b""
                    counted += there
                else:
                    present = 1
                    if ref_of[slot] != 1 or flag_of[slot] != VERIFIED:
                        slot = table.writable(leaf, at, checked=checked)
                    start = (slot - page) * page_size + offset
                    before = bytes(heap.view[start : start + there])
                if end > size:
                    space.size = size = end
                heap.view[start : start + nbytes] = block
                ranges += _pack_range(offset, nbytes, len(before), crc32(before), crc32(block))
                images += before
                if version == lvc:
                    continue  # a write before this one was to the same page
                touched += _pack_page(page, version, mark, present)
                leaf.version_of[at] = lvc
                if mark != interval:
                    leaf.mark_of[at] = interval
                    dirty += 1
                    if mark < baseline_interval:
                        baseline_dirty += 1
            seq, flags = log_seq + 1, AUTHORED if author else 0
            log_seq += len(tx.writes)
            if tx.size is not None:
                flags |= SETS_SIZE if len(writes) == len(tx.writes) else SETS_SIZE | KEEPS_TAIL
                log_seq, space.size = log_seq + 1, tx.size
            tx_id = tx.tx_id or f"{index}-{position}"
            raw_id = tx_id.encode() + author
            pages = len(touched) // PAGE.size
            record = b"".join((
                _pack_head(
                    TX, flags, len(raw_id), len(writes), RECORD_VERSION, pages, uid, lvc, epoch, index, wall_ms, seq,
                    size_before, space.size, pages_before, interval, baseline_interval, last_snapshot, baseline,
                    dirty_before, baseline_dirty_before, transactions, chain,
                ),
                raw_id, touched, ranges, images,
            ))  # fmt: skip
            transactions += 1
            space.lvc, space.log_seq, space.transactions = lvc, log_seq, transactions
            space.dirty_pages, space.baseline_dirty_pages = dirty, baseline_dirty
            key = index << 12 | position
            book.add(window, key, record, len(record) + counted, seq, pages)
            if book.bytes > bytes_total or book.retained_bytes > bytes_total:
                book.keep_bounds(window, key, undo_bytes)
            done = TxDone(lvc, epoch, log_seq, tx_id)
            if tx.ident is not None:
                idempotency.store(tx.ident, done, now_ms)  # type: ignore[arg-type]
            outcomes.append(done)
            if baseline and due_reason(space, limits) is not None:
                return True
        return False
    finally:
        if key:
            registry.changed.add(uid)
            book.keep_bounds(window, key, undo_bytes)
