"""Rebuilds an older state from the archive, in steps that each fit into memory."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice

import numpy as np

from lastgood_server.node.archive.deltas import BrokenDelta, Chain, Delta, StateRef, moved, pages_max
from lastgood_server.node.archive.lookup import route
from lastgood_server.node.archive.step import OlderState
from lastgood_server.node.archive.store import Head, Store


class Rebuild:
    """Makes the state of `lvc`. The archive's thread calls `step`; the event loop writes the pages of each step, and
    sets `base` to the result. At last it must compare that with `checksum`."""

    def __init__(self, base: StateRef, lvc: int, *, from_anchor: bool) -> None:
        """`from_anchor`: no delta leads back from `base`, which only saves the pages that are equal."""
        self.base = base
        self.checksum: int | None = None  # set by the last step; 0 if an older release recorded the state
        self._lvc, self._from_anchor = lvc, from_anchor
        self._steps: tuple[Store, Iterator[OlderState]] | None = None

    def step(self, store: Store) -> OlderState:
        """Returns the next pages. Raises LookupError if a delta is missing, BrokenDelta, RottenSlot."""
        self._steps = self._steps or (store, self._run(store))
        if self._steps[0] is not store:
            raise LookupError("the archive has begun anew")
        return next(self._steps[1])

    def _past(self, pages: dict[int, bytes]) -> OlderState:
        return OlderState(self.base, self._lvc, self.base.epoch, self.base.size, pages)

    def _run(self, store: Store) -> Iterator[OlderState]:
        uid, page_size = self.base.uid, self.base.heap.page_size
        whole, deltas, head = route(store, uid, None if self._from_anchor else self.base.lvc, self._lvc)
        if whole is not None:
            yield from self._become(store, whole)
        chain, reached = Chain(page_size), whole
        for reached in deltas:
            for piece in store.pieces(uid, reached):
                if chain.is_long:
                    yield self._past(chain.pages(self.base.page, checked=head is None))
                    chain = Chain(page_size)
                chain.add(piece)
        past = self._past(chain.pages(self.base.page, checked=head is None))
        facts: Delta | Head | None = head if head is not None and head.lvc == self._lvc else reached
        self.checksum = 0 if facts is None else facts.checksum
        if head is not None and not self.checksum:
            raise BrokenDelta(f"the state of LVC {self._lvc} can't be checked")
        yield past if facts is None else past._replace(epoch=facts.epoch, size=facts.size)

    def _become(self, store: Store, whole: Delta) -> Iterator[OlderState]:
        """Yields the steps that turn `base` into a whole state."""
        heap, present = self.base.heap, []
        for piece in store.pieces(self.base.uid, whole):
            chain = Chain(heap.page_size)
            chain.add(piece)
            pages = chain.pages(lambda _: heap.zeros)
            present.append(piece.pages)
            yield self._past({page: content for page, content in pages.items() if content != self.base.page(page)})
        had = np.fromiter((page for page, _, _ in moved(self.base.leaves, {})), np.int64)
        absent = map(int, np.setdiff1d(had, np.frombuffer(b"".join(present), np.int64)))
        while pages := dict.fromkeys(islice(absent, pages_max(heap.page_size)), heap.zeros):
            yield self._past(pages)
