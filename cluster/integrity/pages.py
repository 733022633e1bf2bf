"""Repairs corrupt pages by fetching them from peers by digest, so that no client sees corrupt data.

A heap reports a corrupt slot from any thread. The repairer then holds a reference to the slot, so that it is not
reused, until the page is either repaired or no longer needed. In each *round*, it requests the page from one peer after
another. When it receives the page, it writes it on a worker thread and wakes the waiting operations. A page that no
peer has is logged and retried indefinitely, because a peer that is offline may have it.

A *slot* is the place of one page in a heap file. `Heap.rotten` is the set of slots that are known to be corrupt.
"""

import asyncio
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

import numpy as np

from lastgood_server.cluster.integrity.page_references import PageReference, find_references
from lastgood_server.cluster.telemetry.logs import get_log
from lastgood_server.cluster.threads import Pool, Post, in_thread
from lastgood_server.cluster.transfer import frames
from lastgood_server.cluster.transfer.frames import InvalidTransferData
from lastgood_server.cluster.transfer.settings import PeerAddress
from lastgood_server.node.machine import StateMachine
from lastgood_server.node.pages.damage import RepairableCorruption
from lastgood_server.node.pages.heap import HASHED, CorruptSlot, Heap, HeapSet, SlotStillCorrupt

log = get_log("cluster.repair")

Fetch = Callable[[PeerAddress, int, np.ndarray], list[bytes | None]]  # see `fetch_pages`
RepairCallback = Callable[[str | None], None]  # receives None on success, or the reason for the failure

RETRY_DELAY_S: Final = 0.2  # the delay between rounds, which doubles after each round without progress
RETRY_DELAY_S_MAX: Final = 5.0
POLL_INTERVAL_S: Final = 0.5
REFERENCES_MAX: Final = 64  # per slot
REMEDY: Final = (
    "start a node that has the page, or restore the affected data from a backup; all other data remains available"
)
# A page is considered unobtainable once it reaches either of these two limits.
UNANIMOUS_MISSES_MAX: Final = 3
MISSES_MAX: Final = 20  # this takes a minute or two, and a peer that is offline for that long may never return
APPLY_BLOCKED_S_MAX: Final = 2.0  # a node whose apply waits longer for a repair should not be the leader


@dataclass(eq=False)
class CorruptPage:
    """A page that is waiting for its repair. The repairer holds a reference to its slot."""

    heap: Heap
    slot: int
    references: list[PageReference] = field(default_factory=list)
    failed_rounds: int = 0
    unanimous_misses: int = 0  # the rounds in which every peer responded that it does not have the page
    misses: int = 0  # the failed rounds in which at least one peer responded that it does not have the page
    last_error: str = ""

    @property
    def location(self) -> str:
        """A description of the affected page, for logs and error messages."""
        if not self.references:
            return f"slot {self.slot} of {self.heap.path}"
        first = self.references[0]
        uses = [
            _describe_use(reference)
            for reference in self.references
            if (reference.uid, reference.page) == (first.uid, first.page)
        ]
        forks = sorted({reference.space for reference in self.references} - {first.space})
        forks_text = f", and its forks {', '.join(forks)}" if forks else ""
        return f"page {first.page} of space {first.space!r} ({', '.join(dict.fromkeys(uses))}{forks_text})"


def _describe_use(reference: PageReference) -> str:
    if reference.snapshot is None:
        return "the live state"
    return f"snapshot {reference.snapshot}" if reference.snapshot else "the undo log"


@dataclass
class RepairCounts:
    detected: int = 0
    repaired: int = 0


class PageRepairer:
    """Repairs the corrupt pages of this node. All methods but `report_corrupt_slot` run on the event loop."""

    def __init__(
        self,
        *,
        machine: StateMachine,
        heaps: HeapSet,
        peers: Callable[[], Sequence[PeerAddress]],
        fetch: Fetch,
        pool: Pool,
        post: Post,
        emit_event: Callable[..., None],
        on_fatal: Callable[[BaseException], None],
        on_stuck: Callable[[bool], object],
    ) -> None:
        """Registers the repairer with the state machine and the heaps.

        - `pool` must have a dedicated thread, because requests to peers block it.
        - `post` schedules a call on the event loop from any thread.
        - `emit_event(type, **fields)` records an event of this node.
        - `on_stuck(is_unobtainable)` is called when apply has waited too long for a repair. A page is unobtainable if
          every peer lacks it, or if the reachable peers have lacked it for a long time.
        """
        self.counts = RepairCounts()
        self._machine = machine
        self._peers = peers
        self._fetch = fetch
        self._pool = pool
        self._post = post
        self._emit_event = emit_event
        self._on_fatal = on_fatal
        self._on_stuck = on_stuck
        self._corrupt_pages: dict[tuple[int, int], CorruptPage] = {}  # by (page size, slot)
        self._unreachable_peers: set[str] = set()  # their last request failed, so they are tried last
        # Each list holds one callback, and is emptied by the repair or the timeout, whichever comes first.
        self._waiters: list[tuple[RepairableCorruption, list[RepairCallback]]] = []
        self._wake = asyncio.Event()
        machine.host_repairs_corruption = True  # apply now waits for the repair of a corrupt page
        heaps.set_corruption_callback(self.report_corrupt_slot)

    # ------------------------------------------------------------ interface

    @property
    def repairing(self) -> bool:
        return bool(self._corrupt_pages)

    @property
    def corrupt_pages(self) -> list[CorruptPage]:
        return list(self._corrupt_pages.values())

    def report_corrupt_slot(self, heap: Heap, slot: int) -> None:
        """Schedules the repair of a slot. May be called from any thread."""
        self._post(partial(self._begin_repair, heap, slot))

    def call_when_repaired(self, damage: RepairableCorruption, timeout_s: float, done: RepairCallback) -> None:
        """Calls `done(None)` when the operation that hit `damage` can be retried, or `done(reason)` on timeout."""
        pending_callback = [done]
        self._waiters.append((damage, pending_callback))

        def on_timeout() -> None:
            if pending_callback:
                pending_callback.clear()
                done(self._describe_failure(damage))

        asyncio.get_running_loop().call_later(timeout_s, on_timeout)
        self._wake.set()

    def _describe_failure(self, damage: RepairableCorruption) -> str:
        page = self._page_of(damage)
        if page is None or not page.last_error:
            return f"{damage}; the repair is not done yet"
        return f"{page.location} is corrupt on this node: {page.last_error}"

    def _page_of(self, damage: RepairableCorruption | None) -> CorruptPage | None:
        return (
            self._corrupt_pages.get((damage.heap.page_size, damage.slot)) if isinstance(damage, CorruptSlot) else None
        )

    # ------------------------------------------------------------ repair rounds

    async def run(self) -> None:
        """Runs repair rounds with exponential backoff, and reports a blocked apply, until cancelled."""
        loop = asyncio.get_running_loop()
        delay_s = RETRY_DELAY_S
        blocked_since_s = None
        while True:
            try:
                async with asyncio.timeout(delay_s if self._corrupt_pages else POLL_INTERVAL_S):
                    await self._wake.wait()
                    delay_s = RETRY_DELAY_S
            except TimeoutError:
                pass
            self._wake.clear()
            if self._corrupt_pages:
                repaired_before = self.counts.repaired
                await self._run_round()
                has_progressed = self.counts.repaired > repaired_before
                delay_s = RETRY_DELAY_S if has_progressed else min(2 * delay_s, RETRY_DELAY_S_MAX)
            self._wake_waiters()
            if self._machine.waits_for is None:  # no corruption is blocking apply
                blocked_since_s = None
            elif blocked_since_s is None:
                blocked_since_s = loop.time()
            elif loop.time() - blocked_since_s > APPLY_BLOCKED_S_MAX:
                self._on_stuck(self._is_unobtainable(self._machine.waits_for))

    def _is_unobtainable(self, damage: RepairableCorruption | None) -> bool:
        page = self._page_of(damage)
        return page is not None and (page.unanimous_misses >= UNANIMOUS_MISSES_MAX or page.misses >= MISSES_MAX)

    def _begin_repair(self, heap: Heap, slot: int) -> None:
        """Begins the repair of a slot, unless it is no longer used."""
        key = (heap.page_size, slot)
        if key in self._corrupt_pages or slot not in heap.rotten:
            return
        if not heap.ref_of[slot] or not heap.flag_of[slot] & HASHED:
            heap.rotten.discard(slot)
            return
        heap.retain(np.array([slot], np.uint32))  # keeps the slot from being freed or written during the repair
        self._corrupt_pages[key] = CorruptPage(heap, slot)
        self.counts.detected += 1
        log.error("page.rotten", path=heap.path, slot=slot)
        self._wake.set()

    async def _run_round(self) -> None:
        """Tries once to repair every corrupt page, in batches."""
        for page_size in sorted({size for size, _ in self._corrupt_pages}):
            pages = [page for (size, _), page in self._corrupt_pages.items() if size == page_size]
            pages_per_frame = max(1, frames.BASELINE_FRAME_BYTES // page_size)
            for start in range(0, len(pages), pages_per_frame):
                await self._repair_batch(pages[start : start + pages_per_frame])

    async def _repair_batch(self, batch: list[CorruptPage]) -> None:
        """Requests pages from one peer after another. They must have the same size, and fit into one frame."""
        heap = batch[0].heap
        await self._identify_pages(batch)
        while heap.pending_releases:  # a deleted space leaves too many unused page tables to free in one step
            heap.collect_some()
            await asyncio.sleep(0)
        missing_pages = [page for page in batch if not self._release_if_unneeded(page)]
        errors: list[str] = []
        miss_count = 0  # the peers that responded, but lack a page
        for peer in sorted(self._peers(), key=lambda peer: peer.id in self._unreachable_peers):
            if not missing_pages:
                return
            try:
                fetch = partial(self._fetch, peer, heap.page_size, _build_request_rows(missing_pages))
                contents = await in_thread(self._pool.submit, self._post, fetch)
            except (OSError, InvalidTransferData) as error:
                self._unreachable_peers.add(peer.id)
                errors.append(f"{peer.id} is unreachable ({error})")
                continue
            self._unreachable_peers.discard(peer.id)
            data_by_slot = {
                page.slot: data for page, data in zip(missing_pages, contents, strict=True) if data is not None
            }
            if len(data_by_slot) < len(missing_pages):
                errors.append(f"{peer.id} does not have it")
                miss_count += 1
            if data_by_slot:
                await self._restore(heap, data_by_slot, errors)
            repaired_pages = [
                page for page in missing_pages if page.slot in data_by_slot and page.slot not in heap.rotten
            ]
            for page in repaired_pages:
                self._record_success(page, peer.id)
                missing_pages.remove(page)
        for page in missing_pages:
            self._record_failure(page, errors, miss_count)

    async def _restore(self, heap: Heap, data_by_slot: dict[int, bytes], errors: list[str]) -> None:
        """Writes the received pages. The heap removes each repaired slot from its set of corrupt slots."""
        try:
            await in_thread(self._pool.submit, self._post, partial(heap.restore, data_by_slot))
        except SlotStillCorrupt as error:
            errors.append(str(error))
        except asyncio.CancelledError:
            raise
        except BaseException as error:
            self._on_fatal(error)

    async def _identify_pages(self, batch: list[CorruptPage]) -> None:
        """Finds the spaces and versions that use each slot, yielding to the loop periodically."""
        page_by_slot = {page.slot: page for page in batch if not page.references}
        if not page_by_slot:
            return
        for match in find_references(self._machine.registry, batch[0].heap, page_by_slot):
            if match is None:
                await asyncio.sleep(0)
                continue
            slot, reference = match
            references = page_by_slot[slot].references
            if len(references) < REFERENCES_MAX:
                references.append(reference)

    def _release_if_unneeded(self, page: CorruptPage) -> bool:
        """Ends a repair and returns True if only the repairer references the slot, or if it is no longer corrupt."""
        page.heap.collect()
        if page.heap.ref_of[page.slot] > 1 and page.slot in page.heap.rotten:
            return False
        page.heap.rotten.discard(page.slot)
        self._release(page)
        return True

    def _record_success(self, page: CorruptPage, peer: str) -> None:
        self.counts.repaired += 1
        reference = page.references[0] if page.references else None
        fields: dict[str, Any] = {
            "space": reference.space if reference else None,
            "page": reference.page if reference else None,
            "peer": peer,
        }
        log.info("page.repaired", path=page.heap.path, slot=page.slot, **fields)
        self._emit_event("page.repaired", **fields)
        self._release(page)

    def _record_failure(self, page: CorruptPage, errors: list[str], miss_count: int) -> None:
        page.failed_rounds += 1
        if miss_count:
            page.misses += 1
            if miss_count == len(errors):
                page.unanimous_misses += 1
        page.last_error = f"no copy was found yet: {'; '.join(errors) or 'this node has no peers'}"
        is_power_of_two = page.failed_rounds & (page.failed_rounds - 1) == 0
        if is_power_of_two:  # logs at growing intervals
            log.error("page.lost", where=page.location, tries=page.failed_rounds, why=page.last_error, way_on=REMEDY)

    def _release(self, page: CorruptPage) -> None:
        self._corrupt_pages.pop((page.heap.page_size, page.slot), None)
        page.heap.release_slot(page.slot)
        self._wake_waiters()

    def _wake_waiters(self) -> None:
        """Wakes operations whose damage is repaired."""
        remaining_waiters = []
        for damage, pending_callback in self._waiters:
            if not pending_callback:
                continue
            if damage.is_resolved:
                (callback,) = pending_callback
                pending_callback.clear()
                callback(None)
            else:
                remaining_waiters.append((damage, pending_callback))
        self._waiters = remaining_waiters


def _build_request_rows(pages: list[CorruptPage]) -> np.ndarray:
    """Builds a frames.REPAIR_REQUEST_ROW for each page.

    A row names one use of the page, which tells the peer where to look for it. Each round tries a different use.
    """
    rows = np.zeros(len(pages), frames.REPAIR_REQUEST_ROW)
    for row, page in zip(rows, pages, strict=True):
        row["digest"] = page.heap.digests[page.slot]
        if page.references:
            reference = page.references[page.failed_rounds % len(page.references)]
            row["uid"] = reference.uid
            row["page"] = reference.page
            row["version"] = reference.version
    return rows
