"""Chooses the space whose undo records are dropped when all spaces together reach a bound."""

from __future__ import annotations

import heapq
from array import array
from collections import defaultdict
from collections.abc import Callable, Iterable
from typing import Final

import numpy as np
import numpy.typing as npt

GROUPS: Final = 4_096
NEIGHBOURS: Final = 32  # consecutive uids that share a group
FEW: Final = 64  # outdated places that the heap keeps, besides as many as there are current ones
UID_BITS: Final = 64
_UID_MASK: Final = (1 << UID_BITS) - 1

Rank = Callable[[int], int | None]  # uid -> rank; None if the space has no records to evict


class EvictionQueue:
    """Uids by rank, lowest rank first, then lowest uid. The order depends only on the ranks, so a node that has just
    restored its state evicts the same as all others.

    A rank may rise at any time. If it may have fallen, or the uid is new, the caller adds the uid to `outdated`, which
    is cheap. `first` looks these ranks up, or `update` earlier. No call takes long, even with a million uids.

    A place is a rank and a uid as one number. Only the lowest place of each group is in the heap, so most writes don't
    touch that.
    """

    def __init__(self) -> None:
        self.outdated: set[int] = set()
        self.restart(())

    def restart(self, uids: Iterable[int]) -> None:
        """Begins again, because all ranks have changed. `uids`: those that may have records."""
        self._groups = defaultdict[int, dict[int, int]](dict)  # group -> uid -> place
        self._lowest_of: dict[int, int] = {}  # group -> place
        self._heap: list[int] = []
        self._drop_restored()
        self.outdated.update(uids)

    def restore(self, uids: npt.NDArray[np.uint64], ranks: npt.NDArray[np.int64]) -> None:
        """Loads all ranks of a restored state."""
        order = np.lexsort((uids, ranks))
        self._restored_uids = array("Q", uids[order].tobytes())
        self._restored_ranks = array("q", ranks[order].tobytes())

    def update(self, rank: Rank, many: int) -> None:
        """Looks up the ranks of up to `many` outdated uids."""
        for _ in range(min(many, len(self.outdated))):
            uid = self.outdated.pop()
            self._enqueue(uid, rank(uid))
        if not self.outdated:
            self.outdated.clear()  # shrinks it: `pop` searches all the room that a set has ever had

    def first(self, rank: Rank) -> int | None:
        """Returns the uid whose records are evicted next, None if there are no records."""
        if self.outdated:
            self.update(rank, len(self.outdated))
        while (place := self._lowest()) is not None:
            uid = place & _UID_MASK
            if (now := rank(uid)) == place >> UID_BITS:
                return uid
            self._enqueue(uid, now)
        return None

    def skip_first(self) -> int:
        """Removes and returns the first uid, because its records can't be evicted now. The caller adds it to `outdated`
        later."""
        uid = (self._lowest() or 0) & _UID_MASK
        self._enqueue(uid, None)
        return uid

    def _drop_restored(self) -> None:
        """Forgets the ranks of a restored state."""
        # Uids of a restored state, in order. Filing a million of them would take longer than the rest of a start.
        self._restored_uids, self._restored_ranks = array("Q"), array("q")
        self._restored_at = 0  # places before this one are done
        self._refiled: set[int] = set()  # uids whose place among the restored ones is outdated

    def _lowest(self) -> int | None:
        heap, at, uids = self._heap, self._restored_at, self._restored_uids
        while heap and self._lowest_of.get((heap[0] & _UID_MASK) // NEIGHBOURS % GROUPS) != heap[0]:
            heapq.heappop(heap)
        while at < len(uids) and uids[at] in self._refiled:
            at += 1
        self._restored_at = at
        if at < len(uids):
            return min([self._restored_ranks[at] << UID_BITS | uids[at], *heap[:1]])
        if at:
            self._drop_restored()
        return heap[0] if heap else None

    def _enqueue(self, uid: int, rank: int | None) -> None:
        if self._restored_uids:
            self._refiled.add(uid)
        group = uid // NEIGHBOURS % GROUPS
        places, lowest = self._groups[group], self._lowest_of.get(group)
        if rank is None:
            places.pop(uid, None)
        else:
            place = places[uid] = rank << UID_BITS | uid
            if lowest is None or place < lowest:
                self._set_lowest(group, place)
                return
        if not places:
            self._lowest_of.pop(group, None)
        elif lowest is not None and lowest & _UID_MASK == uid:
            self._set_lowest(group, min(places.values()))

    def _set_lowest(self, group: int, place: int) -> None:
        self._lowest_of[group] = place
        heapq.heappush(self._heap, place)
        if len(self._heap) > 2 * len(self._lowest_of) + FEW:
            self._heap = sorted(self._lowest_of.values())
