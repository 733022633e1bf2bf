"""Pins a version of a space for reading.

A `PinnedVersion` references frozen page table leaves, so its pages stay unchanged for as long as the object exists. The
exceptions are `peek_live` and `pin_live` without `freeze`. They avoid freezing the table, so their results are valid
only until the caller returns to the event loop.

A *packed* space is held as compact bytes instead of objects, and unpacking it is slow (node/state/space_cache.py).

A leaf of the page table maps 256 pages: `page >> 8` selects the leaf, and `page & 255` the page within it.
"""

import struct
from collections.abc import Sequence
from typing import Final, NamedTuple

import msgspec
from msgspec import Struct

from lastgood.api.moments import UPDATE_TARGET_PREFIX
from lastgood_server.node.archive.deltas import StateRef, changed_pages, remapped_pages
from lastgood_server.node.archive.step import ReverseDelta
from lastgood_server.node.log.results import Refusal
from lastgood_server.node.pages.damage import RottenPage
from lastgood_server.node.pages.digest import root_of_data
from lastgood_server.node.pages.heap import CorruptSlot, Heap
from lastgood_server.node.pages.page_table import Leaves, read_checksummed_pages, read_leaves
from lastgood_server.node.rollback.catch_up import find_caught_up_view, live_view
from lastgood_server.node.snapshots.labels import find_update_snapshot, unknown_snapshot
from lastgood_server.node.state.registry import Registry
from lastgood_server.node.state.roots import hash_leaf
from lastgood_server.node.state.space import SnapshotState
from lastgood_server.node.writes.catalogue import unknown_space
from lastgood_server.wal.checks import invariant

STATE_BYTES_MAX: Final = 256 << 10  # up to this size, a backup treats a state as small
# A leaf number and the digests of its 256 pages (docs/internals/format.md, "digest rows").
DIGEST_ROW: Final = struct.Struct(">Q4096s")
invariant(DIGEST_ROW.size == 4104, "a digest row must match docs/internals/format.md", size=DIGEST_ROW.size)


class PinnedVersion(msgspec.Struct, frozen=True):
    """A readable version of a space. Its slots are released when the object is freed.

    `snapshot` is set only if the version was requested as a snapshot.
    """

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
        except CorruptSlot as error:
            raise self._corrupt_page_error(start, stop, error) from error

    def checksummed_pages(self) -> list[memoryview]:
        """Returns the pages of a saved state of at most 1 MiB. Raises RottenPage.

        The caller must verify the state's own checksums, and use the views before it returns to the event loop.
        """
        try:
            return read_checksummed_pages(self.heap, self.leaves, self.size)
        except CorruptSlot as error:
            raise self._corrupt_page_error(0, self.size, error) from error

    def pages(self, ranges: Sequence[tuple[int, int]]) -> bytes:
        """Returns the concatenated pages of `ranges`, each given as (first page, count). Raises RottenPage."""
        page_size = self.heap.page_size
        return b"".join([self.read(first * page_size, (first + count) * page_size) for first, count in ranges])

    def digest_rows(self, first_leaf: int, limit: int) -> bytes:
        """Returns a DIGEST_ROW for each of up to `limit` present leaves, starting at `first_leaf`.

        Call it only for a version whose root is known, so that almost all pages are already hashed.
        """
        leaf_numbers = sorted(number for number in self.leaves if number >= first_leaf)[:limit]
        rows = []
        for number in leaf_numbers:
            leaf = self.leaves[number]
            if leaf.digest is None:
                hash_leaf(self.heap, leaf)
            rows.append(DIGEST_ROW.pack(number, self.heap.digests[leaf.slots].tobytes()))
        return b"".join(rows)

    def root_of(self, content: bytes) -> bytes:
        """Returns the root digest of this version, given its entire `content`."""
        return root_of_data(content, self.heap.page_size)

    def pages_differing_from(self, other: PinnedVersion) -> list[int]:
        """Returns the numbers of the pages of this version that may differ in `other`."""
        return [
            page for page, _, _ in remapped_pages(other.leaves, self.leaves) if page * self.heap.page_size < self.size
        ]

    def reverse_delta_to(self, older: PinnedVersion, made_ms: int) -> ReverseDelta:
        """Returns the reverse delta from this version, created at `made_ms`, to an older one. Raises CorruptSlot."""
        return ReverseDelta(
            self.lvc, made_ms, None, older.lvc, older.size, changed_pages(self.heap, self.leaves, older.leaves)
        )

    def as_base(self, name: str) -> StateRef:
        """Returns a reference to this version, from which an older state of the space `name` can be built."""
        return StateRef(self.uid, name, self.lvc, self.epoch, self.size, 0, self.heap, self.leaves)

    def _corrupt_page_error(self, start: int, stop: int, error: CorruptSlot) -> RottenPage:
        """Returns an error that names the corrupt page within bytes [start, stop), or page -1 if none has the slot."""
        page_size = self.heap.page_size
        for page in range(start // page_size, -(-stop // page_size)):
            leaf = self.leaves.get(page >> 8)
            if leaf is not None and leaf.slot_of[page & 255] == error.slot:
                return RottenPage(self.space, page, str(error), error)
        return RottenPage(self.space, -1, str(error), error)


def pin_live(registry: Registry, name: str, *, freeze: bool) -> PinnedVersion | Refusal:
    """Pins the live state.

    Set `freeze` to read it after returning to the event loop. That freezes the table, so later writes must copy
    pages.
    """
    metadata = registry.metadata_of(registry.spaces.uid_of(name)) if freeze else None
    if metadata is not None and not registry.bulk.has_pending_rollback(metadata):
        epoch = registry.bulk.epoch_of(metadata)
        return PinnedVersion(
            name, metadata.uid, metadata.size, metadata.lvc, epoch, None, *registry.spaces.freeze_table(metadata.uid)
        )
    stored_space = registry.by_name.get(name)
    if stored_space is None:
        return unknown_space(name)
    space, epoch = live_view(registry, stored_space)
    leaves = space.table.freeze() if freeze else space.table.leaves
    return PinnedVersion(name, space.uid, space.size, space.lvc, epoch, None, space.heap, leaves)


def peek_live(registry: Registry, name: str) -> PinnedVersion | Refusal:
    """Returns the live state for one immediate read, before the caller returns to the event loop.

    The space is not unpacked, and the next write usually does not have to copy its pages.
    """
    uid = registry.spaces.uids.get(name, 0)
    bulk = registry.bulk
    if (stored_state := registry.spaces.current_table(uid)) is not None:
        counters, heap, leaves = stored_state
        if counters.seen == bulk.seq and uid not in bulk.replacements:  # no bulk operation is pending
            return PinnedVersion(name, uid, counters.size, counters.lvc, counters.epoch, None, heap, leaves)
    return pin_live(registry, name, freeze=True)


def pin_snapshot(registry: Registry, name: str, ref: str) -> PinnedVersion | Refusal:
    """Pins a snapshot. `ref` is its ID, `@label` or `update:LABEL`."""
    space = find_caught_up_view(registry, name)
    if space is None:
        return unknown_space(name)
    if ref.startswith(UPDATE_TARGET_PREFIX):
        update_snapshot = find_update_snapshot(registry, space, ref.removeprefix(UPDATE_TARGET_PREFIX))
        if isinstance(update_snapshot, Refusal):
            return update_snapshot
        snapshot = update_snapshot
    elif (named_snapshot := space.find(ref, registry.level)) is not None:
        snapshot = named_snapshot
    else:
        return unknown_snapshot(space, ref)
    info = snapshot.facts
    return PinnedVersion(name, space.uid, info.size, info.lvc, info.epoch, snapshot, space.heap, snapshot.leaves)


class SmallSpace(Struct, gc=False):
    """A copy of the entire content of a small space, with its version."""

    content: bytes
    uid: int
    epoch: int
    lvc: int

    @property
    def size(self) -> int:
        return len(self.content)


class StateAtIndex(NamedTuple):
    """The state of a space after a log entry, with the metadata that a backup needs."""

    pinned: PinnedVersion | None  # None if the state is no longer retained
    epoch: int | None  # the current epoch, or None if the space has been deleted
    holders: list[str]  # the holders of pins on any snapshot of the space

    @property
    def pinned_if_small(self) -> PinnedVersion | None:
        """The state, if it is retained and no larger than STATE_BYTES_MAX."""
        return self.pinned if self.pinned and self.pinned.size <= STATE_BYTES_MAX else None


class InHistory(NamedTuple):
    """Stands for a state that has to be read from the undo log or the archive, which may involve other members."""

    at_ms: int
