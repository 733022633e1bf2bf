"""Chooses the space whose undo records are evicted when all spaces together reach a limit."""

import heapq
from array import array
from collections import defaultdict
from collections.abc import Callable, Iterable
from typing import Final

import numpy as np
import numpy.typing as npt

GROUPS: Final = 4_096  # the number of groups into which `EvictionQueue` divides the uids
CONSECUTIVE_UIDS: Final = 32  # consecutive uids that share a group
STALE_KEYS_SLACK: Final = 64  # the heap is rebuilt when its stale keys outnumber the current ones by more than this
UID_BITS: Final = 64
_UID_MASK: Final = (1 << UID_BITS) - 1

RankLookup = Callable[[int], int | None]  # uid -> rank; None if the space has no records to evict


class EvictionQueue:
    """A priority queue of uids, ordered by ascending rank and then by uid.

    The order depends only on the ranks, so a node that has just restored its state evicts the same records as the other
    nodes.

    A rank may increase at any time without notice. If it may have decreased, or if the uid is new, the caller must add
    the uid to `outdated_uids`, which is cheap. `first` looks up the outdated ranks, unless `update` has already done
    so. This keeps each call short even with a million uids.

    A sort key combines a rank and a uid in one integer. The uids are divided into groups, and only the lowest key of
    each group is in the heap, so most writes do not modify the heap.
    """

    def __init__(self) -> None:
        self.outdated_uids: set[int] = set()
        self.restart(())

    def restart(self, uids: Iterable[int]) -> None:
        """Discards all ranks, because their definition has changed. `uids` are the spaces that may have records."""
        self._groups = defaultdict[int, dict[int, int]](dict)  # group -> uid -> sort key
        self._lowest_key_by_group: dict[int, int] = {}
        self._heap: list[int] = []
        self._clear_restored_ranks()
        self.outdated_uids.update(uids)

    def restore(self, uids: npt.NDArray[np.uint64], ranks: npt.NDArray[np.int64]) -> None:
        """Loads all ranks of a restored state."""
        order = np.lexsort((uids, ranks))
        self._restored_uids = array("Q", uids[order].tobytes())
        self._restored_ranks = array("q", ranks[order].tobytes())

    def update(self, rank_of: RankLookup, uids_max: int) -> None:
        """Looks up the ranks of up to `uids_max` outdated uids."""
        for _ in range(min(uids_max, len(self.outdated_uids))):
            uid = self.outdated_uids.pop()
            self._enqueue(uid, rank_of(uid))
        if not self.outdated_uids:
            self.outdated_uids.clear()  # This shrinks the hash table, which `pop` would otherwise scan at peak size.

    def first(self, rank_of: RankLookup) -> int | None:
        """Returns the uid whose records are evicted next, None if there are no records."""
        if self.outdated_uids:
            self.update(rank_of, len(self.outdated_uids))
        while (sort_key := self._lowest_key()) is not None:
            uid = sort_key & _UID_MASK
            if (current_rank := rank_of(uid)) == sort_key >> UID_BITS:
                return uid
            self._enqueue(uid, current_rank)
        return None

    def skip_first(self) -> int:
        """Removes and returns the first uid, whose records cannot be evicted yet.

        The caller must add it to `outdated_uids` later.
        """
        uid = (self._lowest_key() or 0) & _UID_MASK
        self._enqueue(uid, None)
        return uid

    def _clear_restored_ranks(self) -> None:
        """Forgets the ranks of a restored state."""
        # Restored ranks stay in sorted arrays, because enqueuing a million of them would dominate the startup time.
        self._restored_uids = array("Q")
        self._restored_ranks = array("q")
        self._restored_cursor = 0  # the array elements before this index are obsolete
        self._reranked_uids: set[int] = set()  # uids whose restored rank is obsolete

    def _lowest_key(self) -> int | None:
        """Returns the lowest sort key in the heap or among the restored ranks, and discards stale keys before it."""
        heap = self._heap
        cursor = self._restored_cursor
        uids = self._restored_uids
        while heap and self._lowest_key_by_group.get((heap[0] & _UID_MASK) // CONSECUTIVE_UIDS % GROUPS) != heap[0]:
            heapq.heappop(heap)
        while cursor < len(uids) and uids[cursor] in self._reranked_uids:
            cursor += 1
        self._restored_cursor = cursor
        if cursor < len(uids):
            return min([self._restored_ranks[cursor] << UID_BITS | uids[cursor], *heap[:1]])
        if cursor:
            self._clear_restored_ranks()
        return heap[0] if heap else None

    def _enqueue(self, uid: int, rank: int | None) -> None:
        """Sets the rank of a uid, or removes the uid if `rank` is None."""
        if self._restored_uids:
            self._reranked_uids.add(uid)
        group = uid // CONSECUTIVE_UIDS % GROUPS
        group_keys = self._groups[group]
        lowest_key = self._lowest_key_by_group.get(group)
        if rank is None:
            group_keys.pop(uid, None)
        else:
            sort_key = group_keys[uid] = rank << UID_BITS | uid
            if lowest_key is None or sort_key < lowest_key:
                self._set_lowest_key_of_group(group, sort_key)
                return
        if not group_keys:
            self._lowest_key_by_group.pop(group, None)
        elif lowest_key is not None and lowest_key & _UID_MASK == uid:
            self._set_lowest_key_of_group(group, min(group_keys.values()))

    def _set_lowest_key_of_group(self, group: int, sort_key: int) -> None:
        self._lowest_key_by_group[group] = sort_key
        heapq.heappush(self._heap, sort_key)
        if len(self._heap) > 2 * len(self._lowest_key_by_group) + STALE_KEYS_SLACK:
            self._heap = sorted(self._lowest_key_by_group.values())
