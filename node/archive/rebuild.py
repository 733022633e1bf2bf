"""Rebuilds an older state from the archive, in steps that each fit into memory.

store.py explains samples, deltas, and the head and anchor of a chain.
"""

from collections.abc import Generator, Iterator
from itertools import islice
from typing import Final

import numpy as np

from lastgood_server.node.archive.deltas import (
    CorruptDelta,
    Delta,
    DeltaMerger,
    StateRef,
    pages_max,
    pages_per_piece,
    remapped_pages,
)
from lastgood_server.node.archive.lookup import plan_rebuild
from lastgood_server.node.archive.step import OlderState
from lastgood_server.node.archive.store import ChainHead, SampleStore

PIECES_PER_STEP: Final = 2


class Rebuild:
    """Rebuilds the sampled version `lvc` from the state `base`.

    The archive's thread calls `step`. The event loop then writes the returned pages, and sets `base` to the result.
    After the last step, which sets `checksum`, the caller must verify the result against that checksum.
    """

    def __init__(self, base: StateRef, lvc: int, *, from_anchor: bool) -> None:
        """With `from_anchor`, it starts from a completely stored state, and uses `base` only to share equal pages."""
        self.base = base
        self.checksum: int | None = None  # set by the last step; 0 if an older release recorded the state
        self._lvc = lvc
        self._from_anchor = from_anchor
        self._store_and_steps: tuple[SampleStore, Iterator[OlderState]] | None = None

    def step(self, store: SampleStore) -> OlderState:
        """Returns the next pages. Raises LookupError if a delta is missing, CorruptDelta, CorruptSlot."""
        self._store_and_steps = self._store_and_steps or (store, self._generate_steps(store))
        original_store, steps = self._store_and_steps
        if original_store is not store:  # the file was reopened after an error
            raise LookupError("the samples file was reopened during the rebuild")
        older_state = next(steps)
        if self.checksum is not None:
            self._store_and_steps = None  # The generator refers to this object, and holds up to 64 MiB of differences.
        return older_state

    def _base_with(self, pages: dict[int, bytes]) -> OlderState:
        return OlderState(self.base, self._lvc, self.base.epoch, self.base.size, pages)

    def _generate_steps(self, store: SampleStore) -> Iterator[OlderState]:
        uid = self.base.uid
        page_size = self.base.heap.page_size
        complete_state, deltas, chain_head = plan_rebuild(
            store, uid, None if self._from_anchor else self.base.lvc, self._lvc
        )
        if complete_state is not None:
            yield from self._replace_base(store, complete_state)
        # With a `chain_head`, some deltas are applied from older to newer. The page checksums describe only older
        # pages, so the result can then be verified only by the checksum of the entire state.
        merger = DeltaMerger(page_size)
        last_delta = complete_state
        for last_delta in deltas:
            for piece in store.pieces(uid, last_delta, page_size):
                if merger.is_full:
                    last_step = yield from self._apply(merger, verify=chain_head is None)
                    yield last_step
                    merger = DeltaMerger(page_size)
                merger.add(piece)
        state = yield from self._apply(merger, verify=chain_head is None)
        metadata: Delta | ChainHead | None = (
            chain_head if chain_head is not None and chain_head.lvc == self._lvc else last_delta
        )
        self.checksum = 0 if metadata is None else metadata.checksum
        if chain_head is not None and not self.checksum:
            raise CorruptDelta(f"the state of LVC {self._lvc} has no checksum and cannot be verified")
        yield state if metadata is None else state._replace(epoch=metadata.epoch, size=metadata.size)

    def _apply(self, merger: DeltaMerger, *, verify: bool) -> Generator[OlderState, None, OlderState]:
        """Yields the steps that apply merged deltas to `base`, except for the last step, which it returns."""
        step_pages = PIECES_PER_STEP * pages_per_piece(self.base.heap.page_size)
        pages = merger.pages(self.base.page, verify=verify)
        while len(batch := dict(islice(pages, step_pages))) == step_pages:
            yield self._base_with(batch)
        return self._base_with(batch)

    def _replace_base(self, store: SampleStore, complete_state: Delta) -> Iterator[OlderState]:
        """Yields the steps that turn `base` into a completely stored state, and zero all other pages."""
        heap = self.base.heap
        stored_pages = []
        for piece in store.pieces(self.base.uid, complete_state, heap.page_size):
            merger = DeltaMerger(heap.page_size)
            merger.add(piece)
            contents = merger.pages(lambda _: heap.zeros)
            stored_pages.append(piece.pages)
            yield self._base_with({page: content for page, content in contents if content != self.base.page(page)})
        base_pages = np.fromiter((page for page, _, _ in remapped_pages(self.base.leaves, {})), np.int64)
        pages_to_zero = map(int, np.setdiff1d(base_pages, np.frombuffer(b"".join(stored_pages), np.int64)))
        while pages := dict.fromkeys(islice(pages_to_zero, pages_max(heap.page_size)), heap.zeros):
            yield self._base_with(pages)
