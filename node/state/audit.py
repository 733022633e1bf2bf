"""Computes the digest of the replicated state that nodes compare at each `Audit` operation in the log.

Equal states have equal digests, regardless of the node, process or checkpoint from which they come. A digest covers:

- all counters;
- the metadata of each space, and the bounds of its undo window;
- the content, version and dirty-tracking mark (node/pages/page_table.py) of every page, including those of snapshots;
- the number, but not the content, of sessions, idempotency keys and staged transactions;
- from level AUDITED_TABLES on, checksums of the last uses of authors, and of the fences;
- from level TENANT_SHARES on, the use of the reserve of idempotency keys, and the number of retained updates;
- from level INDEXES on, a checksum of the declarations of indexes.

While the entry is applied, references to the state are collected into an `AuditView`. A worker thread then hashes the
spaces that have changed since the previous audit. Views must therefore be processed one at a time, in order. After a
read error, there are no digests until a view supplies `initial_digests` again.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

import msgspec
from blake3 import blake3

from lastgood_server.node.log.levels import PACKED_SPACES
from lastgood_server.node.pages.damage import LocalCorruption
from lastgood_server.node.pages.digest import DIGEST_BYTES, leaf_metadata_digest
from lastgood_server.node.pages.digest_table import DigestTable
from lastgood_server.node.pages.heap import CorruptSlot
from lastgood_server.node.pages.page_table import MARKS_OFFSET, SLOTS_OFFSET, Leaf, Leaves
from lastgood_server.node.state.image import SnapshotImage, StateMeta, canonical_meta
from lastgood_server.node.state.packed import AnyImage, Packed
from lastgood_server.node.state.packed_digests import packed_digest, small_space_digest
from lastgood_server.node.state.roots import Task, hash_leaf
from lastgood_server.wal.checks import Corrupt

_STATE_HASHER: Final = blake3(derive_key_context="lastgood v1 audit")
_SPACE_HASHER: Final = blake3(derive_key_context="lastgood v1 audit space")
_TABLE_HASHER: Final = blake3(derive_key_context="lastgood v1 audit table")
_encode: Final = msgspec.msgpack.Encoder(order="sorted").encode
SPACES_PER_SLICE: Final = 64  # spaces that `Freezer.build_audit_view` collects before it yields to the event loop
QUEUED_AUDITS_MAX: Final = 2  # this node skips audits while its queue is this long


@dataclass(frozen=True, slots=True)
class AuditView:
    """The input of one audit, which contains the spaces that may have changed since the previous audit.

    If `initial_digests` is set, it replaces all digests that the auditor has cached, and `spaces` also includes every
    space that `initial_digests` lacks.
    """

    index: int
    initial_digests: DigestTable | None
    meta: StateMeta
    counts: list[int]  # the sizes or checksums of tables
    spaces: dict[int, AnyImage]
    removed_uids: set[int]


class Auditor:
    """Computes the audit digests of one state machine in the background.

    `on_digest(index, digest)` is called on the apply thread, which is the thread of the event loop. The digest is None
    if this node's data cannot be read.
    """

    def __init__(
        self,
        run_on_worker: Callable[[Task], object],
        run_on_apply_thread: Callable[[Task], object],
        on_digest: Callable[[int, bytes | None], object],
    ) -> None:
        self._run_on_worker = run_on_worker
        self._run_on_apply_thread = run_on_apply_thread
        self._on_digest = on_digest
        self._queued_views: deque[AuditView] = deque()
        self._is_working = False
        self._space_digests = DigestTable()
        self._has_all_digests = False  # whether `_space_digests` is complete

    @property
    def is_backlogged(self) -> bool:
        """Whether the queue is full, so that the next audit must be skipped."""
        return len(self._queued_views) >= QUEUED_AUDITS_MAX

    def enqueue(self, view: AuditView) -> None:
        """Queues an audit, whose result is later passed to `on_digest`. It must be called on the apply thread."""
        self._queued_views.append(view)
        if not self._is_working:
            self._is_working = True
            self._run_on_worker(self._hash_next_view)

    def _hash_next_view(self) -> None:
        """Computes the digest of the oldest queued audit, on a worker thread."""
        view = self._queued_views.popleft()
        digest: bytes | None
        try:
            digest = self._hash_state(view)
        except CorruptSlot, LocalCorruption, Corrupt, OSError:
            # A page or file of this node is unreadable. The scrub and the automatic page repair report that.
            digest = None
            self._has_all_digests = False
        index = view.index
        del view  # Its pages may be freed before the digest is delivered.
        self._run_on_apply_thread(lambda: self._deliver_digest(index, digest))

    def _deliver_digest(self, index: int, digest: bytes | None) -> None:
        self._is_working = bool(self._queued_views)
        if self._queued_views:
            self._run_on_worker(self._hash_next_view)
        self._on_digest(index, digest)

    def _hash_state(self, view: AuditView) -> bytes | None:
        if view.initial_digests is not None:
            self._space_digests = view.initial_digests
            self._has_all_digests = True
        if not self._has_all_digests:
            return None
        level = view.meta.extended_meta.required_build.level
        self._space_digests.update(
            {uid: space_digest(image, level) for uid, image in view.spaces.items()}, view.removed_uids
        )
        hasher = _STATE_HASHER.copy()
        # The number of the next undo blob is excluded, because it differs between nodes.
        hasher.update(_encode((msgspec.structs.replace(view.meta, next_blob_number=0), view.counts)))
        self._space_digests.feed(hasher)
        return hasher.digest(DIGEST_BYTES)


def space_digest(image: AnyImage, level: int) -> bytes:
    """Returns the digest of one space, which does not depend on whether it is packed. Raises CorruptSlot."""
    if isinstance(image, Packed):
        return packed_digest(image)
    digest_if_packed = small_space_digest(image) if level >= PACKED_SPACES else None
    if digest_if_packed is not None:
        return digest_if_packed
    hasher = _SPACE_HASHER.copy()
    window_bounds = image.window.first_lvc, image.window.count
    hasher.update(_encode((*canonical_meta(image.meta), window_bounds)) + table_digest(image.leaves))
    hasher.update(b"".join([snapshot.digest_input or _cache_digest_input(snapshot) for snapshot in image.snapshots]))
    return hasher.digest(DIGEST_BYTES)


def _cache_digest_input(snapshot: SnapshotImage) -> bytes:
    """Encodes a snapshot once, because every audit and checkpoint hashes all snapshots of a busy space."""
    # The root (the digest of the snapshot's content) is omitted, because nodes compute it at different times.
    snapshot.digest_input = _encode(msgspec.structs.replace(snapshot.meta, root=None)) + table_digest(snapshot.leaves)
    return snapshot.digest_input


def table_digest(leaves: Leaves) -> bytes:
    """Hashes the content, version and mark of every page in a frozen page table. Raises CorruptSlot."""
    hasher = _TABLE_HASHER.copy()
    for number in sorted(leaves):
        leaf = leaves[number]
        hasher.update(number.to_bytes(8, "big") + hash_leaf(leaf.heap, leaf) + _metadata_digest(leaf))
    return hasher.digest(DIGEST_BYTES)


def _metadata_digest(leaf: Leaf) -> bytes:
    """Returns the digest of the versions, marks and presence of a frozen leaf's pages, and caches it in the leaf."""
    digest = leaf.metadata_digest
    if digest is None:
        # The block holds the pages' versions, then their slots, and then their marks.
        block = leaf.block
        digest = leaf.metadata_digest = leaf_metadata_digest(
            block[:SLOTS_OFFSET], block[MARKS_OFFSET:], (leaf.slots != 0).tobytes()
        )
    return digest
