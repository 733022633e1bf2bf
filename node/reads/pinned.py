"""Pins one version of a space for reading: its leaves, and so its slots, stay unchanged as long as the object lives."""

from __future__ import annotations

from collections.abc import Sequence
from struct import Struct as Layout
from typing import Final, NamedTuple

import msgspec
from msgspec import Struct

from lastgood_server.node.archive.deltas import StateRef, changed_pages, moved
from lastgood_server.node.archive.step import Back
from lastgood_server.node.log.commands import UPDATE
from lastgood_server.node.log.results import Refusal
from lastgood_server.node.pages.damage import RottenPage
from lastgood_server.node.pages.digest import root_of_data
from lastgood_server.node.pages.heap import Heap, RottenSlot
from lastgood_server.node.pages.page_table import Leaves, read_leaves, sealed_pages
from lastgood_server.node.rollback.catch_up import find, live
from lastgood_server.node.snapshots.take import before_update, unknown_snapshot
from lastgood_server.node.state.registry import Registry
from lastgood_server.node.state.roots import hash_leaf
from lastgood_server.node.state.space import SnapshotState
from lastgood_server.node.writes.catalogue import unknown_space
from lastgood_server.wal.checks import invariant

STATE_BYTES_MAX: Final = 256 << 10
DIGEST_ROW: Final = Layout(">Q4096s")  # leaf number, digests of its 256 pages (docs/format.md, "digest rows")
invariant(DIGEST_ROW.size == 4104, "docs/format.md, table digest rows", size=DIGEST_ROW.size)


class PinnedVersion(msgspec.Struct, frozen=True):
    """One pinned version. Its slots are released when the object is freed. `snapshot` is None for the live state."""

    space: str
    uid: int
    size: int
    lvc: int
    epoch: int
    snapshot: SnapshotState | None
    heap: Heap
    leaves: Leaves

    def read(self, start: int, stop: int) -> bytes:
        """Returns bytes [start, stop), which must lie below `size`. Raises RottenPage."""
        if stop <= start:
            return b""
        try:
            return read_leaves(self.heap, self.leaves, start, stop)
        except RottenSlot as error:
            raise self._named(start, stop, error) from error

    def sealed_pages(self) -> list[memoryview]:
        """Returns the pages of a saved state of at most 1 MiB, whose own checksums the caller has to check. They are
        valid within this tick. Raises RottenPage."""
        try:
            return sealed_pages(self.heap, self.leaves, self.size)
        except RottenSlot as error:
            raise self._named(0, self.size, error) from error

    def pages(self, ranges: Sequence[tuple[int, int]]) -> bytes:
        """Returns whole pages, one after the other, of ranges (first page, count). Raises RottenPage."""
        size = self.heap.page_size
        return b"".join([self.read(first * size, (first + count) * size) for first, count in ranges])

    def digest_rows(self, first_leaf: int, limit: int) -> bytes:
        """Returns digests of the pages of up to `limit` leaves from `first_leaf` on (DIGEST_ROW), without absent
        leaves. Only for versions whose root is known: then hardly anything has to be hashed here."""
        numbers = sorted(number for number in self.leaves if number >= first_leaf)[:limit]
        rows = []
        for number in numbers:
            leaf = self.leaves[number]
            if leaf.digest is None:
                hash_leaf(self.heap, leaf)
            rows.append(DIGEST_ROW.pack(number, self.heap.digests[leaf.slots].tobytes()))
        return b"".join(rows)

    def root_of(self, content: bytes) -> bytes:
        """Returns the root of all its bytes, which the caller has read."""
        return root_of_data(content, self.heap.page_size)

    def pages_unlike(self, other: PinnedVersion) -> list[int]:
        """Returns those of its pages that may differ in another version."""
        return [page for page, _, _ in moved(other.leaves, self.leaves) if page * self.heap.page_size < self.size]

    def step_to(self, older: PinnedVersion, made_ms: int) -> Back:
        """Returns one step back to an older version. Raises RottenSlot."""
        return Back(self.lvc, made_ms, None, older.lvc, older.size, changed_pages(self.heap, self.leaves, older.leaves))

    def as_base(self, name: str) -> StateRef:
        """Returns it as the base of an older state of the space that has this name."""
        return StateRef(self.uid, name, self.lvc, self.epoch, self.size, 0, self.heap, self.leaves)

    def _named(self, start: int, stop: int, error: RottenSlot) -> RottenPage:
        size = self.heap.page_size
        for page in range(start // size, -(-stop // size)):
            leaf = self.leaves.get(page >> 8)
            if leaf is not None and leaf.slot_of[page & 255] == error.slot:
                return RottenPage(self.space, page, str(error), error)
        return RottenPage(self.space, -1, str(error), error)


def pin_live(registry: Registry, name: str, *, for_long: bool) -> PinnedVersion | Refusal:
    """Pins the live state. `for_long`: it is read after this tick too, so the table is frozen (later writes copy)."""
    now = registry.look_up(registry.spaces.uid_of(name)) if for_long else None
    if now is not None and not registry.bulk.reverts(now):
        epoch = registry.bulk.epoch_of(now)
        return PinnedVersion(name, now.uid, now.size, now.lvc, epoch, None, *registry.spaces.frozen(now.uid))
    found = registry.by_name.get(name)
    if found is None:
        return unknown_space(name)
    space, epoch = live(registry, found)
    leaves = space.table.freeze() if for_long else space.table.leaves
    return PinnedVersion(name, space.uid, space.size, space.lvc, epoch, None, space.heap, leaves)


def glance(registry: Registry, name: str) -> PinnedVersion | Refusal:
    """Returns the live state for one read within this tick. The space is not unpacked, and usually the next write need
    not copy its pages."""
    uid, bulk = registry.spaces.uids.get(name, 0), registry.bulk
    if (found := registry.spaces.present(uid)) is not None:
        now, heap, leaves = found
        if now.seen == bulk.seq and uid not in bulk.replacements:
            return PinnedVersion(name, uid, now.size, now.lvc, now.epoch, None, heap, leaves)
    return pin_live(registry, name, for_long=True)


def pin_snapshot(registry: Registry, name: str, ref: str) -> PinnedVersion | Refusal:
    """Pins a living snapshot, given by id, `@label` or `update:LABEL`."""
    space = find(registry, name)
    if space is None:
        return unknown_space(name)
    if ref.startswith(UPDATE):
        found = before_update(registry, space, ref.removeprefix(UPDATE))
        if isinstance(found, Refusal):
            return found
        snapshot = found
    elif (known := space.find(ref)) is not None:
        snapshot = known
    else:
        return unknown_snapshot(space, ref)
    facts = snapshot.facts
    return PinnedVersion(name, space.uid, facts.size, facts.lvc, facts.epoch, snapshot, space.heap, snapshot.leaves)


class SmallSpace(Struct, gc=False):
    """Content and version of a space."""

    content: bytes
    uid: int
    epoch: int
    lvc: int

    @property
    def size(self) -> int:
        return len(self.content)


class AtIndex(NamedTuple):
    """`pinned`: None if the state is no longer kept. `epoch`: of the space now, None if that is deleted. `holders`: of
    all its snapshots."""

    pinned: PinnedVersion | None
    epoch: int | None
    holders: list[str]

    @property
    def small(self) -> PinnedVersion | None:
        return self.pinned if self.pinned and self.pinned.size <= STATE_BYTES_MAX else None
