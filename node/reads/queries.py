"""Reads bytes, pages, differences and before-images. Nothing here changes replicated state."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from heapq import heappush, heappushpop, merge
from itertools import islice
from typing import Final, NamedTuple

from isal.isal_zlib import crc32

from lastgood.answers import Diff, DryRun
from lastgood_server.node.log.commands import RollbackOp
from lastgood_server.node.log.results import (
    PageRow,
    ReadResult,
    Refusal,
    SnapshotInfo,
    SpaceRecord,
    WalRow,
)
from lastgood_server.node.pages.damage import RottenPage
from lastgood_server.node.pages.digest import zero_page_digest
from lastgood_server.node.pages.heap import HASHED, RottenSlot
from lastgood_server.node.pages.page_table import Leaves, read_leaves
from lastgood_server.node.reads import long_reads as slices
from lastgood_server.node.reads.pinned import PinnedVersion
from lastgood_server.node.reads.reader import Reader
from lastgood_server.node.rollback.catch_up import find, live, resolved
from lastgood_server.node.snapshots.take import unknown_snapshot
from lastgood_server.node.state.image import Gone, SpaceMeta
from lastgood_server.node.state.packed import policy_of
from lastgood_server.node.state.registry import GONE_MS, Registry
from lastgood_server.node.state.space import SpaceState
from lastgood_server.node.tables.bulk import Absences, BulkSnapshot
from lastgood_server.node.undo.record import ROLLBACK, SETS_SIZE, UndoRecord
from lastgood_server.node.writes.catalogue import unknown_space

WAL_BYTES_MAX = 8 << 20


class _Unused(NamedTuple):
    """The facts of a packed space that bulk operations ask for."""

    name: str
    uid: int
    epoch: int
    seen: int
    taken: tuple[tuple[int, int], ...]
    away: Absences


class DeletedRecord(NamedTuple):
    """A deleted space, which can be restored until `until_ms`. `undo`: the label of the rollback that deleted it."""

    name: str
    uid: int
    size: int
    deleted_ms: int
    until_ms: int
    update: int | None
    covered_by: int | None
    undo: str | None


def _record(meta: SpaceMeta, undo_from_lvc: int) -> SpaceRecord:
    context, pages = meta.context, meta.pages
    return SpaceRecord(
        name=meta.name,
        uid=meta.uid,
        page_size=meta.page_size,
        max_pages=meta.max_pages,
        size=meta.size,
        pages=pages,
        lvc=meta.lvc,
        epoch=meta.epoch,
        state="active",
        dirty_pages=context.dirty_pages,
        baseline_dirty_pages=context.baseline_dirty_pages,
        dirty_ratio=context.baseline_dirty_pages / pages if pages else 0.0,
        baseline=context.baseline or None,
        last_snapshot=context.last_snapshot or None,
        undo_from_lvc=undo_from_lvc,
        policy=policy_of(meta.policy),
        created_ms=meta.created_ms,
        owner=meta.policy.owner,
    )


class StateReader(Reader):
    """Questions about spaces, their snapshots, pages and before-images."""

    # ------------------------------------------------------------ catalogue

    def space(self, name: str) -> SpaceRecord | Refusal:
        known = self.registry.spaces.numbers(self.registry.spaces.uids.get(name, 0))
        if known and known.seen == self.registry.bulk.seq and not self.registry.updates.is_over(known.uid, name):
            return self.at_a_glance(name)
        space = find(self.registry, name)
        return unknown_space(name) if space is None else self._as_seen(space.info(), space.epoch)

    def at_a_glance(self, name: str) -> SpaceRecord:
        """Returns a space for lists. A packed space stays packed."""
        registry = self.registry
        uid = registry.spaces.uids[name]
        if (resting := registry.spaces.resting(uid)) is not None:
            meta, first_lvc = resting
            kept = meta.policy
            unused = _Unused(name, uid, meta.epoch, kept.seen or 0, kept.taken or (), kept.away or ())
            if not registry.bulk.reverts(unused):
                return self._as_seen(_record(meta, first_lvc - 1), registry.bulk.epoch_of(unused))
        space, epoch = live(registry, registry.by_name[name])
        return self._as_seen(space.info(), epoch)

    def _as_seen(self, record: SpaceRecord, epoch: int) -> SpaceRecord:
        """Sets the epoch, and the state `updating` if an open update covers the space."""
        record.epoch = epoch
        if record.state == "active" and self.registry.updates.is_over(record.uid, record.name):
            record.state = "updating"
        return record

    def list_spaces(
        self, *, after: str | None = None, prefix: str | None = None, limit: int = 100
    ) -> list[SpaceRecord]:
        """Returns spaces by name, only those above `after`."""
        found: list[SpaceRecord] = []
        for name in self.registry.shown_from(after or "", prefix or ""):
            if len(found) >= limit:
                break
            if name != after:
                found.append(self.at_a_glance(name))
        return found

    def ordered_slices(
        self, contains: str, sort: str, wanted: Callable[[str], bool] | None = None
    ) -> Iterator[Order | None]:
        """Finds the names of all spaces in that order."""
        return self._of_present(lambda registry: ordered(registry, contains, sort, wanted))

    def glance_slices(self, names: list[str]) -> Iterator[list[Glance] | None]:
        """Makes the rows that lists show of these spaces."""
        return self._of_present(lambda registry: glances(self, names))

    def snapshots(self, name: str, *, before: int | None = None, limit: int = 100) -> list[SnapshotInfo] | Refusal:
        """Returns living snapshots, newest first, only those with ids below `before`."""
        space = find(self.registry, name)
        if space is None:
            return unknown_space(name)
        found: list[SnapshotInfo] = []
        for identity in reversed(space.snapshots):
            if len(found) >= limit:
                break
            if before is None or identity < before:
                found.append(space.snapshots[identity].info())
        return found

    def snapshot(self, name: str, ref: str) -> SnapshotInfo | Refusal:
        """Returns one snapshot. `ref` is a decimal id or `@label`."""
        space = find(self.registry, name)
        if space is None:
            return unknown_space(name)
        snapshot = space.find(ref)
        return snapshot.info() if snapshot is not None else unknown_snapshot(space, ref)

    def deleted_spaces(
        self, prefix: str, *, start: int = 0, limit: int = 100, only: int | None = None
    ) -> list[DeletedRecord]:
        """Returns the deleted spaces that can still be restored, newest first; or `only` the one with that uid."""
        if only is not None:
            space = self.registry.by_uid.get(only)
            is_meant = space is not None and space.gone and space.name.startswith(prefix)
            return [self._deleted(only)][start:] if is_meant else []
        gone = (uid for _, uid, name in reversed(self.registry.gone) if name.startswith(prefix))
        return [*map(self._deleted, islice(gone, start, start + limit))]

    def _deleted(self, uid: int) -> DeletedRecord:
        space = self.registry.by_uid[uid]
        gone, undo = space.gone or Gone(0, 0, 0), None
        last = self.registry.bulk.operations.get(gone.followed)  # a rollback deletes right after its snapshots
        if isinstance(last, BulkSnapshot) and last.reason == "rollback" and last.label and last.now_ms == gone.now_ms:
            undo = f"@{last.label}"
        times = gone.at_ms, gone.at_ms + GONE_MS
        return DeletedRecord(space.name, uid, space.size, *times, gone.update or None, gone.covered_by or None, undo)

    # ------------------------------------------------------------ bytes

    def read(
        self, name: str, offset: int, length: int | None, *, snapshot: str | None = None, at_lvc: int | None = None
    ) -> ReadResult | Refusal:
        """Returns bytes from `offset`, at most up to the size; all the rest without a `length`. Raises RottenPage."""
        known = self.registry.by_name.get(name)
        if known is None:
            return unknown_space(name)
        space, epoch = live(self.registry, known) if snapshot is None else (resolved(self.registry, known), 0)
        leaves, size, lvc, identity = space.table.leaves, space.size, space.lvc, None
        if snapshot is not None:
            found = space.find(snapshot)
            if found is None:
                return unknown_snapshot(space, snapshot)
            facts = found.facts
            leaves, size, epoch, lvc, identity = found.leaves, facts.size, facts.epoch, facts.lvc, facts.id
        elif at_lvc is not None and at_lvc != space.lvc:
            past: PinnedVersion | Refusal = slices.at_once(slices.past_of(self.registry, name, at_lvc))
            if isinstance(past, Refusal):
                return past
            leaves, size, lvc = past.leaves, past.size, at_lvc
        if offset > size or (offset == size and size > 0 and length != 0):
            return Refusal("range_not_satisfiable", f"offset {offset}, the size is {size}", {"size": size})
        stop = size if length is None else min(size, offset + length)
        data = self._bytes(space, leaves, offset, stop) if stop > offset else b""
        return ReadResult(data, offset, size, space.uid, epoch, lvc, identity)

    def _bytes(self, space: SpaceState, leaves: Leaves, start: int, stop: int) -> bytes:
        try:
            return read_leaves(space.heap, leaves, start, stop)
        except RottenSlot as error:
            raise self._rotten(space, leaves, start, stop, error) from error

    def _rotten(self, space: SpaceState, leaves: Leaves, start: int, stop: int, error: RottenSlot) -> RottenPage:
        for page in range(start // space.page_size, -(-stop // space.page_size)):
            leaf = leaves.get(page >> 8)
            if leaf is not None and leaf.slot_of[page & 255] == error.slot:
                return RottenPage(space.name, page, str(error), error)
        return RottenPage(space.name, -1, str(error), error)

    # ------------------------------------------------------------ pages and differences

    def pages(self, name: str, *, start: int = 0, limit: int = 100) -> list[PageRow] | Refusal:
        """Yields pages that hold data or once did, from number `start` on."""
        space = find(self.registry, name)
        if space is None:
            return unknown_space(name)
        return list(self._page_rows(space, start, limit))

    def _page_rows(self, space: SpaceState, start: int, limit: int) -> Iterator[PageRow]:
        zero = zero_page_digest(space.page_size)
        leaves = space.table.leaves
        left = limit
        for number in sorted(number for number in leaves if number >= start >> 8):
            leaf = leaves[number]
            for at in range(256):
                page = number << 8 | at
                version = leaf.version_of[at]
                slot = leaf.slot_of[at]
                if page < start or not (version or slot):
                    continue
                if left == 0:
                    return
                left -= 1
                digest: bytes | None = zero
                if slot:
                    known = space.heap.flag_of[slot] & HASHED
                    digest = space.heap.digests[slot].tobytes() if known else None
                yield PageRow(page, version, digest, leaf.mark_of[at] == space.interval)

    def diff(self, name: str, a: str, b: str) -> Diff | Refusal:
        """Compares two snapshots, or a snapshot and `live`. Raises RottenPage."""
        found: Diff | Refusal = slices.at_once(slices.difference(self.registry, name, a, b))
        return found

    def dry_run(self, rollback: RollbackOp) -> DryRun | Refusal:
        """Checks the conditions of a rollback and returns what it would change."""
        found: DryRun | Refusal = slices.at_once(slices.dry_run(self.registry, rollback))
        return found

    # ------------------------------------------------------------ before-images

    def wal(self, name: str, *, from_seq: int = 0, limit: int = 100) -> list[WalRow] | Refusal:
        """Returns records of the undo window from log_seq `from_seq` on, oldest first, at most 8 MiB of
        before-images."""
        space = self.registry.by_name.get(name)
        if space is None:
            return unknown_space(name)
        window = space.window
        rows: list[WalRow] = []
        if not len(window) or from_seq > space.log_seq:
            return rows
        nbytes = 0
        for lvc in range(window.lvc_of_seq(from_seq), space.lvc + 1):
            for row in wal_rows(self.registry.book.read(window, lvc)):
                if row.log_seq < from_seq:
                    continue
                nbytes += len(row.before or b"")
                if len(rows) >= limit or (rows and nbytes > WAL_BYTES_MAX):
                    return rows
                rows.append(row)
        return rows


def wal_rows(record: UndoRecord) -> Iterator[WalRow]:
    """Returns the rows of one record, one for each log_seq."""
    head = record.head
    common = (head.lvc, head.epoch, head.raft_index)
    if head.kind == ROLLBACK:
        from_lvc, to_lvc, snapshot, left, _ = record.rollback or (0, 0, 0, 0, 0)
        yield WalRow(
            head.seq, "rollback", None, *common, 0, 0, None, head.size_before, None, None, head.at_ms,
            from_lvc, to_lvc, snapshot or None, left, author=record.author,
        )  # fmt: skip
        return
    size = head.size_before
    seq = head.seq
    for image in record.written:
        before, crc, end = bytes(image.before), image.before_crc, image.offset + image.length
        zeros = min(end, size) - image.offset - len(before)
        if zeros > 0:  # of absent pages, which the record leaves out
            before += bytes(zeros)
            crc = crc32(before)
        yield WalRow(
            seq, "write", record.tx_id, *common, image.offset, image.length, before, size, crc, image.after_crc,
            head.at_ms, author=record.author,
        )  # fmt: skip
        size = max(size, end)
        seq += 1
    if head.flags & SETS_SIZE:
        yield WalRow(
            seq,
            "size",
            record.tx_id,
            *common,
            head.size_after,
            0,
            None,
            size,
            None,
            None,
            head.at_ms,
            author=record.author,
        )


# ------------------------------------------------------------------
# Sorted lists of spaces: by name, size or last change. They run on the event loop in slices, and yield None where other
# work may run.

A_SLICE: Final = 128  # names that are looked at between two looks at the clock
RANKED_MAX: Final = 1_000  # by size or change: sorting millions would block the loop


class Order(NamedTuple):
    """The first names in some order, and the number of all."""

    names: list[str]
    total: int


class Glance(NamedTuple):
    """A space, and the time of its last change: None if that is not known."""

    record: SpaceRecord
    changed_ms: int | None


_NUMBER: Final = re.compile("[0-9]+")


def natural(name: str) -> str:
    """Sorts `room-2` before `room-10`."""

    def with_length(found: re.Match[str]) -> str:
        digits = found[0].lstrip("0")
        return f"{len(digits):03}{digits}"

    return _NUMBER.sub(with_length, name)


def ordered(
    registry: Registry, contains: str, sort: str, wanted: Callable[[str], bool] | None = None
) -> Iterator[Order | None]:
    """Finds `wanted` names with that text: all of them by `name`, or those of the largest spaces (`size`), or of those
    written to last (`changed`)."""
    runs: list[list[tuple[str, str]]] = []  # by name, each in order
    ranked: list[tuple[int, int, str]] = []  # the smallest first
    total = 0
    for some in _all_names(registry):
        run: list[tuple[str, str]] = []
        for name in some:
            if contains not in name or name[:1] == "." or (wanted is not None and not wanted(name)):
                continue
            total += 1
            if sort == "name":
                run.append((natural(name), name))
                continue
            rank = (*_rank(registry, registry.spaces.uids[name], by_size=sort == "size"), name)
            if len(ranked) < RANKED_MAX:
                heappush(ranked, rank)
            else:
                heappushpop(ranked, rank)
        runs.append(sorted(run))
        yield None
    names: list[str] = []
    merged = merge(*runs)
    while part := [name for _, name in islice(merged, A_SLICE)]:
        names += part
        yield None
    yield Order(names or [name for *_, name in sorted(ranked, reverse=True)], total)


def _all_names(registry: Registry) -> Iterator[list[str]]:
    """Yields the names of all spaces, some at a time. Spaces may come and go in between."""
    last = ""
    while some := [name for name in islice(registry.spaces.names.since(last), A_SLICE) if name != last]:
        yield some
        last = some[-1]


def _rank(registry: Registry, uid: int, *, by_size: bool) -> tuple[int, int]:
    """Sort key of a space: its size, or its newest change. Of two spaces that were never written to, the newer one
    comes first."""
    space = registry.spaces.numbers(uid) if by_size else None
    return (registry.spaces.newest_key(uid) if space is None else space.size), uid


def glances(reader: StateReader, names: list[str]) -> Iterator[list[Glance] | None]:
    """Makes the rows that lists show of these spaces, without deleted ones. Yields None between two slices, and at last
    the rows."""
    found = []
    for name in names:
        if name not in reader.registry.spaces.uids:
            continue
        record, newest = reader.at_a_glance(name), None
        for newest in slices.versions(reader.registry, name, before=None, step=1, limit=1) if record.lvc else ():
            if newest is None:
                yield None
        at_ms = newest[0].at_ms if isinstance(newest, list) and newest else None
        found.append(Glance(record, at_ms))
        yield None
    yield found
