"""Audits: nodes compare digests of the whole replicated state at the place of an `Audit` operation in the log.

Equal states have equal digests, whatever node, process or checkpoint they come from. A digest covers all counters; of
each space its facts, the bounds of its undo window, and the bytes, version and mark of every page, also of its
snapshots; of sessions, keys and staged parts only how many there are. References to the state are taken in slices while
the entry is applied. Threads hash it meanwhile, and only what has changed since the previous audit.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Final

import msgspec
from blake3 import blake3

from lastgood_server.node.log.levels import PACKED_SPACES
from lastgood_server.node.pages.damage import LocalCorruption
from lastgood_server.node.pages.digest import DIGEST_BYTES, facts_digest
from lastgood_server.node.pages.digest_table import DigestTable
from lastgood_server.node.pages.heap import RottenSlot
from lastgood_server.node.pages.page_table import MARKS_AT, SLOTS_AT, Leaf, Leaves
from lastgood_server.node.state.image import SpaceImage, StateMeta, digested
from lastgood_server.node.state.packed import AnyImage, Packed, packed_digest, small_digest
from lastgood_server.node.state.roots import Task, hash_leaf
from lastgood_server.wal.checks import Corrupt

_STATE: Final = blake3(derive_key_context="lastgood v1 audit")
_SPACE: Final = blake3(derive_key_context="lastgood v1 audit space")
_TABLE: Final = blake3(derive_key_context="lastgood v1 audit table")
_encode: Final = msgspec.msgpack.Encoder(order="sorted").encode
SPACES_A_SLICE: Final = 64
WAITING_MAX: Final = 2  # audits that are not hashed yet; further ones are left out on this node


@dataclass(frozen=True, slots=True)
class AuditView:
    """Input of one audit: the spaces that may have changed since the previous one. If `known` is given, the auditor
    starts over from these digests, and the view also has the spaces that `known` lacks. `gone`: spaces that no longer
    exist."""

    index: int
    known: DigestTable | None
    meta: StateMeta
    counts: tuple[int, int, int]
    spaces: dict[int, AnyImage]
    gone: set[int]


class Auditor:
    """Computes the digests of one machine's audits. `take` runs on the thread that applies.

    Calls `known(index, digest)` on that thread. The digest is None if this node's bytes can't be read.
    """

    def __init__(
        self,
        submit: Callable[[Task], object],
        post: Callable[[Task], object],
        known: Callable[[int, bytes | None], object],
    ) -> None:
        self._submit, self._post, self._known = submit, post, known
        self._waiting: deque[AuditView] = deque()
        self._working = False
        self._spaces = DigestTable()
        self._tables: dict[int, dict[int, bytes]] = {}  # uid -> snapshot id -> digest of its table, which never changes
        self._whole = False  # whether `known` has digests of all spaces
        self.left_out = 0

    @property
    def behind(self) -> bool:
        """Whether too many audits wait. Then the next one is left out."""
        return len(self._waiting) >= WAITING_MAX

    def take(self, view: AuditView) -> None:
        """Queues an audit. `known` is called with its digest later."""
        self._waiting.append(view)
        if not self._working:
            self._working = True
            self._submit(self._work)

    def _work(self) -> None:
        """Computes one audit. Worker thread."""
        view = self._waiting.popleft()
        digest: bytes | None
        try:
            digest = self._digest(view)
        except (RottenSlot, LocalCorruption, Corrupt, OSError):
            digest, self._whole = None, False  # the scrub and the repair report the damage
        index = view.index
        del view
        self._post(lambda: self._finished(index, digest))

    def _finished(self, index: int, digest: bytes | None) -> None:
        self._working = bool(self._waiting)
        if self._waiting:
            self._submit(self._work)
        self._known(index, digest)

    def _digest(self, view: AuditView) -> bytes | None:
        if view.known is not None:
            self._spaces, self._tables, self._whole = view.known, {}, True
        if not self._whole:
            return None
        for uid in view.gone:
            self._tables.pop(uid, None)
        level = view.meta.raised.needs.level
        self._spaces.update({uid: self._space(uid, image, level) for uid, image in view.spaces.items()}, view.gone)
        hasher = _STATE.copy()
        hasher.update(_encode((msgspec.structs.replace(view.meta, blob_no=0), view.counts)))  # blobs are local
        self._spaces.feed(hasher)
        return hasher.digest(DIGEST_BYTES)

    def _space(self, uid: int, image: AnyImage, level: int) -> bytes:
        tables = self._tables.pop(uid, {})
        digest = space_digest(image, level, tables)
        if tables and isinstance(image, SpaceImage):
            kept = (each.meta.facts.id for each in image.snapshots)
            self._tables[uid] = {identity: tables[identity] for identity in kept}
        return digest


def space_digest(image: AnyImage, level: int, tables: dict[int, bytes]) -> bytes:
    """Returns the digest of one space, whether it is packed or not. Raises RottenSlot.

    `tables`: known digests of the page tables of its snapshots. Missing ones are added, unless the space is small.
    """
    if isinstance(image, Packed):
        return packed_digest(image)
    small = small_digest(image) if level >= PACKED_SPACES else None
    if small is not None:
        tables.clear()
        return small
    hasher = _SPACE.copy()
    bounds = image.window.first_lvc, image.window.count
    hasher.update(_encode((*digested(image.meta), bounds)) + table_digest(image.leaves))
    for snapshot in image.snapshots:
        identity = snapshot.meta.facts.id
        if identity not in tables:
            tables[identity] = table_digest(snapshot.leaves)
        # The root is derived, and one node may know it earlier than another.
        hasher.update(_encode(msgspec.structs.replace(snapshot.meta, root=None)) + tables[identity])
    return hasher.digest(DIGEST_BYTES)


def table_digest(leaves: Leaves) -> bytes:
    """Digest of a frozen page table: bytes, versions and marks of all pages. Raises RottenSlot."""
    hasher = _TABLE.copy()
    for number in sorted(leaves):
        leaf = leaves[number]
        hasher.update(number.to_bytes(8, "big") + hash_leaf(leaf.heap, leaf) + _facts_digest(leaf))
    return hasher.digest(DIGEST_BYTES)


def _facts_digest(leaf: Leaf) -> bytes:
    """Returns the digest of a frozen leaf's versions and marks, and of which pages are present. Stores it in the
    leaf."""
    known = leaf.facts_digest
    if known is None:
        block = leaf.block
        known = leaf.facts_digest = facts_digest(block[:SLOTS_AT], block[MARKS_AT:], (leaf.slots != 0).tobytes())
    return known


Slices = Iterator[AuditView | None]
