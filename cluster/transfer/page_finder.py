"""Finds the pages that a peer needs to replace its corrupt copies.

It searches the heap by digest, and then the state and its history by version.

Every returned page matches the requested digest, so its origin does not matter. It may even come from freed heap space.
"""

from collections.abc import Iterator
from typing import Final

import numpy as np

from lastgood_server.cluster.telemetry.logs import get_log
from lastgood_server.cluster.transfer.loop_calls import OnLoop
from lastgood_server.node.machine import StateMachine
from lastgood_server.node.pages.damage import LocalCorruption
from lastgood_server.node.pages.digest import page_digest
from lastgood_server.node.pages.heap import Heap, HeapSet
from lastgood_server.node.rollback.page_versions import page_content_candidates
from lastgood_server.wal.checks import Corrupt

log = get_log("cluster.transfer")

SLOTS_PER_STEP: Final = 1 << 20  # the number of digests that one array operation compares


class PageFinder:
    """Finds pages in this node's heaps and history. Any thread may use it."""

    def __init__(self, *, machine: StateMachine, heaps: HeapSet, on_loop: OnLoop) -> None:
        self._machine = machine
        self._heaps = heaps
        self._on_loop = on_loop

    def find(self, page_size: int, requests: np.ndarray) -> list[bytes | None]:
        """Returns the page for each row of `frames.REPAIR_REQUEST_ROW`, or None where this node lacks it."""
        heap = self._heaps.heaps.get(page_size)
        if heap is None:
            return [None] * len(requests)
        page_by_digest = _find_in_heap(heap, requests["digest"])
        return [
            page_by_digest.get(request["digest"].tobytes()) or self._find_by_version(request) for request in requests
        ]

    def _find_by_version(self, request: np.ndarray) -> bytes | None:
        """Searches the live state, where a page may not be hashed yet, and older states for the requested version."""
        registry = self._machine.registry
        candidates = page_content_candidates(
            registry, int(request["uid"]), int(request["page"]), int(request["version"])
        )
        try:
            while True:
                has_more, page = self._on_loop(lambda: _next_candidate(candidates))
                if page is not None and page_digest(page) == request["digest"].tobytes():
                    verified_page: bytes = page
                    return verified_page
                if not has_more:
                    return None
        except (Corrupt, LocalCorruption) as error:
            log.warning("repair.past_unreadable", uid=int(request["uid"]), page=int(request["page"]), reason=str(error))
            return None


def _find_in_heap(heap: Heap, digests: np.ndarray) -> dict[bytes, bytes]:
    """Returns the verified pages that the heap has for these digests.

    The heap's digests are scanned once for all pages, because the peer would time out during one scan per page.
    """
    digest_halves = np.ascontiguousarray(digests).view(np.uint64)
    missing_by_half: dict[int, set[bytes]] = {}  # by the first half of the digest
    for half, digest in zip(digest_halves[:, 0].tolist(), digests, strict=True):
        missing_by_half.setdefault(half, set()).add(digest.tobytes())
    wanted_halves = np.array(sorted(missing_by_half), np.uint64)
    page_by_digest: dict[bytes, bytes] = {}
    for start in range(0, heap.slots, SLOTS_PER_STEP):
        heap_halves = heap.digests[start : min(start + SLOTS_PER_STEP, heap.slots)].view(np.uint64)[:, 0]
        nearest = np.minimum(np.searchsorted(wanted_halves, heap_halves), len(wanted_halves) - 1)
        hits = np.flatnonzero(wanted_halves[nearest] == heap_halves)
        for half in np.unique(heap_halves[hits]).tolist():
            for slot in (hits[heap_halves[hits] == half] + start).tolist():
                if not missing_by_half[half]:
                    break
                digest = heap.digests[slot].tobytes()
                page = heap.read_slots(slot) if digest in missing_by_half[half] else b""
                if page and page_digest(page) == digest:
                    page_by_digest[digest] = page
                    missing_by_half[half].remove(digest)
    return page_by_digest


def _next_candidate(candidates: Iterator[bytes | None]) -> tuple[bool, bytes | None]:
    """Returns whether the search may yield more, and the next candidate page if this step found one."""
    for page in candidates:
        return True, page
    return False, None
