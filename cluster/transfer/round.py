"""One round of a snapshot transfer: it compares a manifest with this node's data, and lists what is missing.

A `FetchRequest` refers to a range of one of these lists, so they must only grow while requests are open. If the
sender changes to another checkpoint, a new round begins as soon as no request of the old one is open.

The package docstring defines leaves, chunks and slots.
"""

from bisect import bisect_right
from collections.abc import Container, Iterable, Mapping
from operator import attrgetter
from typing import Final, NamedTuple

import numpy as np

from lastgood_server.cluster.transfer import frames
from lastgood_server.cluster.transfer.digest_index import NO_SLOT
from lastgood_server.cluster.transfer.frames import FrameKind
from lastgood_server.cluster.transfer.leaf_entries import ENTRY_BYTES, LEAF_HEADER, LeafEntries, decode_leaf
from lastgood_server.cluster.transfer.local_pages import LocalState
from lastgood_server.cluster.transfer.manifest import METADATA_CHUNK, UNDO_CHUNK, Manifest, chunk_rows
from lastgood_server.cluster.transfer.progress_file import KEY_BYTES
from lastgood_server.cluster.transfer.receiver import FetchRequest
from lastgood_server.cluster.transfer.slot_pool import SlotPool
from lastgood_server.node.pages.digest import DIGEST_BYTES
from lastgood_server.node.pages.heap import CorruptSlot, Heap, U8Array

CHUNKS_PER_REQUEST: Final = 256
LEAVES_PER_REQUEST: Final = 64
# Leaves up to this size are requested whole, because completing an older version would cost more than it saves.
WHOLE_LEAF_PAGES_MAX: Final = 8


def digest_rows(parts: Iterable[bytes]) -> U8Array:
    """Joins digests into an array with one row per digest."""
    return np.frombuffer(b"".join(parts), np.uint8).reshape(-1, DIGEST_BYTES)


class WantedLeaf(NamedTuple):
    """A request for the entries of a leaf with a version above `since`, or for all of them if that is 0."""

    leaf_id: int
    since: int


class WantedPages(NamedTuple):
    """A section of the list of missing pages, all of which belong to one pool."""

    start: int  # the section's position in the list
    pool: SlotPool
    ordinals: np.ndarray  # the pages' row numbers in the pool


class Round:
    """Compares one manifest with this node's data, and builds the requests for what is missing.

    `received_leaves` is the store's map from leaf keys to encoded entries. It includes the leaves of earlier rounds and
    processes, and grows as responses arrive.
    """

    def __init__(
        self,
        manifest: Manifest,
        local: LocalState,
        received_leaves: Mapping[bytes, bytes],
        frame_bytes: int = frames.PAGES_BYTES_MAX,
    ) -> None:
        self.manifest = manifest
        self.local = local
        self.local_leaves: dict[int, object] = {}  # the leaves that this node already has, by ID
        self.older_entries: dict[int, LeafEntries] = {}  # by leaf ID, to be merged with the newer entries
        self.wanted_leaves: list[WantedLeaf] = []
        self.wanted_chunks: list[int] = []
        self.wanted_pages: list[WantedPages] = []
        self._received_leaves = received_leaves
        self._frame_bytes = frame_bytes

    def compare(self, received_chunks: Container[bytes]) -> list[FetchRequest]:
        """Returns requests for all chunks and leaves that this node lacks. `received_chunks` contains digests."""
        missing_chunks = self._find_missing_chunks(received_chunks)
        missing_leaves = self._match_leaves()
        # A node that has any pages requests undo records with digests in place of pages, since it may have those.
        undo_kind = FrameKind.GET_REFS if self.local.heaps else FrameKind.GET_CHUNKS
        return [
            *self.request_chunks(FrameKind.GET_CHUNKS, missing_chunks[METADATA_CHUNK]),
            *self.request_chunks(undo_kind, missing_chunks[UNDO_CHUNK]),
            *self.request_leaves(missing_leaves),
        ]

    def _find_missing_chunks(self, received_chunks: Container[bytes]) -> dict[int, list[int]]:
        """Returns the numbers of the missing chunks, by purpose."""
        missing_chunks: dict[int, list[int]] = {METADATA_CHUNK: [], UNDO_CHUNK: []}
        for number, (digest, _, purpose) in enumerate(chunk_rows(self.manifest.chunks)):
            is_available = digest in received_chunks or (purpose == UNDO_CHUNK and self.local.has_undo(digest))
            if not is_available:
                missing_chunks[purpose].append(number)
        return missing_chunks

    def _match_leaves(self) -> list[WantedLeaf]:
        """Fills `local_leaves` and `older_entries`, and returns the leaves that must be requested."""
        missing_leaves = []
        for leaf_id, (digest, meta_digest, uid, leaf_no, _, page_count) in enumerate(self.manifest.leaf_rows()):
            if digest + meta_digest in self._received_leaves:
                continue
            local_leaf = self.local.leaf(digest, meta_digest)
            if local_leaf is not None:
                self.local_leaves[leaf_id] = local_leaf
                continue
            older_leaf = self.local.older_leaf(uid, leaf_no) if page_count > WHOLE_LEAF_PAGES_MAX else None
            local_lvc = 0
            if older_leaf is not None:
                local_lvc, entries = older_leaf
                self.older_entries[leaf_id] = entries
            missing_leaves.append(WantedLeaf(leaf_id, since=local_lvc))
        return missing_leaves

    # ------------------------------------------------------------ leaves and pages of the manifest

    def page_size(self, leaf_id: int) -> int:
        return 1 << int(self.manifest.leaves["page_shift"][leaf_id])

    def key(self, leaf_id: int) -> bytes:
        """Returns a leaf's key, which is its digest followed by its metadata digest."""
        return self.manifest.leaves[leaf_id : leaf_id + 1].tobytes()[:KEY_BYTES]

    def page_digests(self) -> dict[int, np.ndarray]:
        """Returns the page digests of all received leaves, by page size and in the order of the manifest."""
        digests_by_page_size: dict[int, list[bytes]] = {}
        for leaf_id, (digest, meta_digest, _, _, page_shift, _) in enumerate(self.manifest.leaf_rows()):
            if leaf_id not in self.local_leaves:
                entries = decode_leaf(self._received_leaves[digest + meta_digest])
                digests_by_page_size.setdefault(1 << page_shift, []).append(entries.present_digests())
        return {page_size: digest_rows(digests) for page_size, digests in digests_by_page_size.items()}

    def find_pages(self, heap: Heap, digests: U8Array) -> list[memoryview] | None:
        """Returns these pages from the local heap or undo records, or None if any of them is missing."""
        pages: list[memoryview] = []
        for slot, digest in zip(self.local.slots(heap.page_size, digests).tolist(), digests, strict=True):
            if slot != NO_SLOT:
                try:
                    pages.append(heap.page(slot))
                    continue
                except CorruptSlot:
                    # The page has become corrupt since it was last read, and the heap has reported that.
                    pass
            before_image = self.local.undo_page(digest.tobytes(), heap.page_size)
            if before_image is None:
                return None
            pages.append(before_image)
        return pages

    # ------------------------------------------------------------ requests

    def request_chunks(self, kind: FrameKind, chunk_numbers: list[int]) -> list[FetchRequest]:
        """Builds requests for these chunks, such that each response fits in one frame."""
        start = len(self.wanted_chunks)
        sizes = self.manifest.chunks["raw_bytes"]
        self.wanted_chunks += chunk_numbers
        requests = []
        while start < len(self.wanted_chunks):
            stop = start
            nbytes = 0
            while stop < len(self.wanted_chunks) and stop - start < CHUNKS_PER_REQUEST:
                size = int(sizes[self.wanted_chunks[stop]])
                if stop > start and nbytes + size > frames.BASELINE_FRAME_BYTES:
                    break
                stop += 1
                nbytes += size
            requests.append(FetchRequest(kind, start, stop, nbytes))
            start = stop
        return requests

    def chunk_rows(self, request: FetchRequest) -> np.ndarray:
        """Returns the manifest rows of a request's chunks."""
        return self.manifest.chunks[self.wanted_chunks[request.start : request.stop]]

    def request_leaves(self, leaves: list[WantedLeaf]) -> list[FetchRequest]:
        """Builds requests for these leaves, such that each response fits in one frame."""
        first_position = len(self.wanted_leaves)
        self.wanted_leaves += leaves
        requests = []
        for start in range(first_position, len(self.wanted_leaves), LEAVES_PER_REQUEST):
            stop = min(start + LEAVES_PER_REQUEST, len(self.wanted_leaves))
            page_counts = self.manifest.leaves["pages"][[leaf.leaf_id for leaf in self.wanted_leaves[start:stop]]]
            nbytes = len(page_counts) * LEAF_HEADER.size + int(page_counts.sum()) * ENTRY_BYTES
            requests.append(FetchRequest(FrameKind.GET_LEAVES, start, stop, nbytes))
        return requests

    def request_pages(self, pool: SlotPool, ordinals: np.ndarray) -> list[FetchRequest]:
        """Builds requests for these pages of a pool, such that each response fits in one frame."""
        first_position = 0
        if self.wanted_pages:
            last_section = self.wanted_pages[-1]
            first_position = last_section.start + len(last_section.ordinals)
        self.wanted_pages.append(WantedPages(first_position, pool, ordinals))
        page_size = pool.heap.page_size
        pages_per_request = max(1, self._frame_bytes // page_size)
        end = first_position + len(ordinals)
        requests = []
        for start in range(first_position, end, pages_per_request):
            stop = min(start + pages_per_request, end)
            requests.append(FetchRequest(FrameKind.GET_PAGES, start, stop, (stop - start) * page_size))
        return requests

    def pages_of(self, request: FetchRequest) -> tuple[SlotPool, np.ndarray]:
        """Returns the pool and the ordinals of a request's pages."""
        section = self.wanted_pages[bisect_right(self.wanted_pages, request.start, key=attrgetter("start")) - 1]
        return section.pool, section.ordinals[request.start - section.start : request.stop - section.start]

    def encode_request(self, request: FetchRequest) -> bytes:
        """Encodes the body of a request's frame."""
        if request.kind is FrameKind.GET_LEAVES:
            rows = np.array(self.wanted_leaves[request.start : request.stop], np.uint64).reshape(-1, 2)
            return frames.encode_leaf_requests(leaf_ids=rows[:, 0], since=rows[:, 1])
        if request.kind in (FrameKind.GET_CHUNKS, FrameKind.GET_REFS):
            return frames.encode_chunk_requests(np.array(self.wanted_chunks[request.start : request.stop]))
        pool, ordinals = self.pages_of(request)
        return frames.encode_page_requests(pool.heap.page_size, pool.digests[ordinals])
