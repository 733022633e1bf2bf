"""One round of a transfer: the comparison of one manifest with this node's data, and lists of what is missing.

A `FetchRequest` names a range of one of these lists. When the sender moves on to a newer checkpoint, a new round
begins as soon as no request of the old one is under way.
"""

from __future__ import annotations

from bisect import bisect_right
from collections.abc import Container, Iterable, Mapping
from operator import itemgetter
from typing import Final, NamedTuple

import numpy as np

from lastgood_server.cluster.transfer import frames
from lastgood_server.cluster.transfer.frames import FrameKind
from lastgood_server.cluster.transfer.local_pages import NO_SLOT, FrozenLocal
from lastgood_server.cluster.transfer.manifest import (
    ENTRY_BYTES,
    LEAF_HEAD,
    META,
    UNDO,
    LeafEntries,
    Manifest,
    chunk_rows,
    decode_leaf,
)
from lastgood_server.cluster.transfer.progress_file import (
    KEY_BYTES,
)
from lastgood_server.cluster.transfer.receiver import FetchRequest
from lastgood_server.cluster.transfer.slot_pool import (
    SlotPool,
)
from lastgood_server.node.pages.digest import DIGEST_BYTES
from lastgood_server.node.pages.heap import (
    U8,
    Heap,
    RottenSlot,
)

CHUNKS_PER_REQUEST: Final = 256
LEAVES_PER_REQUEST: Final = 64
FEW_PAGES: Final = 8  # a leaf with no more is requested whole: completing an older one would save less than it costs


def digest_rows(parts: Iterable[bytes]) -> U8:
    return np.frombuffer(b"".join(parts), np.uint8).reshape(-1, DIGEST_BYTES)


class WantedLeaf(NamedTuple):
    """Request for the entries of leaf `leaf_id` with a version above `since` (0 = all)."""

    leaf_id: int
    since: int


class Round:
    """Comparison of one manifest with this node's data, and the requests that follow from it.

    `received`: leaves from earlier rounds or processes, by digest + metadata digest."""

    def __init__(
        self,
        manifest: Manifest,
        local: FrozenLocal,
        received: Mapping[bytes, bytes],
        frame_bytes: int = frames.PAGES_BYTES_MAX,
    ) -> None:
        self.manifest = manifest
        self.local = local
        self.local_leaves: dict[int, object] = {}  # leaf id -> a leaf that this node has, by reference
        self.older: dict[int, LeafEntries] = {}  # leaf id -> older entries of this node, to be completed by newer ones
        self.wanted_leaves: list[WantedLeaf] = []
        self.wanted_chunks: list[int] = []
        self.pages: list[tuple[int, SlotPool, np.ndarray]] = []  # first position, pool, ordinals in it
        self._received = received
        self._frame_bytes = frame_bytes

    def compare(self, chunks: Container[bytes]) -> list[FetchRequest]:
        """Returns requests for all chunks and leaves that this node lacks. `chunks`: digests of those already
        received."""
        missing: dict[int, list[int]] = {META: [], UNDO: []}
        for number, (digest, _, purpose) in enumerate(chunk_rows(self.manifest.chunks)):
            if digest not in chunks and not (purpose == UNDO and self.local.has_undo(digest)):
                missing[purpose].append(number)
        leaves = []
        for leaf_id, (digest, meta, uid, leaf_no, _, pages) in enumerate(self.manifest.leaf_rows()):
            if digest + meta in self._received:
                continue
            here = self.local.leaf(digest, meta)
            if here is not None:
                self.local_leaves[leaf_id] = here
                continue
            lvc, entries = (pages > FEW_PAGES and self.local.older_leaf(uid, leaf_no)) or (0, None)
            if entries is not None:
                self.older[leaf_id] = entries
            leaves.append(WantedLeaf(leaf_id, since=lvc))
        # If this node has any leaves, it asks for undo records with digests in place of pages.
        undo = FrameKind.GET_REFS if self.local.heaps else FrameKind.GET_CHUNKS
        asks = self.request_chunks(FrameKind.GET_CHUNKS, missing[META]) + self.request_chunks(undo, missing[UNDO])
        return asks + self.request_leaves(leaves)

    # ------------------------------------------------------------ leaves and pages of the manifest

    def page_size(self, leaf_id: int) -> int:
        return 1 << int(self.manifest.leaves["page_shift"][leaf_id])

    def key(self, leaf_id: int) -> bytes:
        """Digest + metadata digest of a leaf."""
        return self.manifest.leaves[leaf_id : leaf_id + 1].tobytes()[:KEY_BYTES]

    def wanted(self) -> dict[int, np.ndarray]:
        """Digests of the pages of all leaves that had to be received, in the order of the manifest, by page size."""
        parts: dict[int, list[bytes]] = {}
        for leaf_id, (digest, meta, _, _, page_shift, _) in enumerate(self.manifest.leaf_rows()):
            if leaf_id not in self.local_leaves:
                entries = decode_leaf(self._received[digest + meta])
                parts.setdefault(1 << page_shift, []).append(entries.present_digests())
        return {size: digest_rows(rows) for size, rows in parts.items()}

    def find_pages(self, heap: Heap, digests: U8) -> list[memoryview] | None:
        """Returns these pages, from slots or undo records. None if this node lacks one of them."""
        found: list[memoryview] = []
        for slot, digest in zip(self.local.slots(heap.page_size, digests).tolist(), digests, strict=True):
            if slot != NO_SLOT:
                try:
                    found.append(heap.page(slot))
                    continue
                except RottenSlot:  # rotted since it was last read; the heap has reported it
                    pass
            undone = self.local.undo_page(digest.tobytes(), heap.page_size)
            if undone is None:
                return None
            found.append(undone)
        return found

    # ------------------------------------------------------------ requests

    def request_chunks(self, kind: FrameKind, numbers: list[int]) -> list[FetchRequest]:
        """Makes requests for these chunks, each answered by at most one frame."""
        start, sizes = len(self.wanted_chunks), self.manifest.chunks["raw_bytes"]
        self.wanted_chunks += numbers
        asks = []
        while start < len(self.wanted_chunks):
            at, nbytes = start, 0
            while at < len(self.wanted_chunks) and at - start < CHUNKS_PER_REQUEST:
                size = int(sizes[self.wanted_chunks[at]])
                if at > start and nbytes + size > frames.FRAME_BYTES:
                    break
                at, nbytes = at + 1, nbytes + size
            asks.append(FetchRequest(kind, start, at, nbytes))
            start = at
        return asks

    def chunk_rows(self, ask: FetchRequest) -> np.ndarray:
        """Rows of the manifest for the chunks of a request."""
        return self.manifest.chunks[self.wanted_chunks[ask.start : ask.stop]]

    def request_leaves(self, leaves: list[WantedLeaf]) -> list[FetchRequest]:
        """Makes requests for these leaves, each answered by one frame."""
        first = len(self.wanted_leaves)
        self.wanted_leaves += leaves
        asks = []
        for at in range(first, len(self.wanted_leaves), LEAVES_PER_REQUEST):
            stop = min(at + LEAVES_PER_REQUEST, len(self.wanted_leaves))
            pages = self.manifest.leaves["pages"][[wanted.leaf_id for wanted in self.wanted_leaves[at:stop]]]
            nbytes = len(pages) * LEAF_HEAD.size + int(pages.sum()) * ENTRY_BYTES
            asks.append(FetchRequest(FrameKind.GET_LEAVES, at, stop, nbytes))
        return asks

    def request_pages(self, pool: SlotPool, ordinals: np.ndarray) -> list[FetchRequest]:
        """Makes requests for these pages of a pool."""
        first = self.pages[-1][0] + len(self.pages[-1][2]) if self.pages else 0
        self.pages.append((first, pool, ordinals))
        size = pool.heap.page_size
        step, end = max(1, self._frame_bytes // size), first + len(ordinals)
        asks = []
        for at in range(first, end, step):
            stop = min(at + step, end)
            asks.append(FetchRequest(FrameKind.GET_PAGES, at, stop, (stop - at) * size))
        return asks

    def pages_of(self, ask: FetchRequest) -> tuple[SlotPool, np.ndarray]:
        """Pool and ordinals of the pages of a request."""
        first, pool, ordinals = self.pages[bisect_right(self.pages, ask.start, key=itemgetter(0)) - 1]
        return pool, ordinals[ask.start - first : ask.stop - first]

    def body_of(self, ask: FetchRequest) -> bytes:
        """Encodes a request for the sender."""
        if ask.kind is FrameKind.GET_LEAVES:
            rows = np.array(self.wanted_leaves[ask.start : ask.stop], np.uint64).reshape(-1, 2)
            return frames.encode_leaf_asks(rows[:, 0], rows[:, 1])
        if ask.kind in (FrameKind.GET_CHUNKS, FrameKind.GET_REFS):
            return frames.encode_chunk_asks(np.array(self.wanted_chunks[ask.start : ask.stop]))
        pool, ordinals = self.pages_of(ask)
        return frames.encode_page_asks(pool.heap.page_size, pool.digests[ordinals])
