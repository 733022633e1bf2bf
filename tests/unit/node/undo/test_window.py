"""Undo windows and the eviction queue select the correct records, and use bounded memory."""

import sys

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from lastgood_server.node.log.limits import POSITION_BITS, StateLimits
from lastgood_server.node.undo.eviction import CONSECUTIVE_UIDS, GROUPS, STALE_KEYS_SLACK, EvictionQueue
from lastgood_server.node.undo.record import RECORD_HEADER
from lastgood_server.node.undo.window import ENTRY, TRIM_RECORDS, UndoBook, UndoWindow


@given(
    counted=st.lists(st.integers(RECORD_HEADER.size, 2 * RECORD_HEADER.size), min_size=1, max_size=40),
    dead=st.integers(0, 5),
    bytes_max=st.integers(0, 4_000),
    records_max=st.integers(1, 45),
)
def test_excess_records_matches_evicting_one_by_one(counted, dead, bytes_max, records_max):
    entries = b"".join(ENTRY.pack(1, 1, 0, 0, many, 1, 1) for many in [9] * dead + counted)
    window = UndoWindow(1, 1, entries, sum(counted))
    window.head = dead
    expected = 0
    left = list(counted)
    while len(left) > 1 and (sum(left) > bytes_max or len(left) > records_max):
        left.pop(0)
        expected += 1
    assert window.excess_records(bytes_max, records_max) == expected


class NoLog:
    """Takes records and keeps none."""

    has_cursors = False

    def __init__(self) -> None:
        self.position = 0

    def append(self, record: bytes, content: int = 0) -> int:
        self.position += 1
        return self.position

    def release(self, position: int, nbytes: int) -> None:
        pass


@pytest.mark.parametrize("living", [1, 1_000])
def test_evicted_entries_do_not_accumulate(living):
    """Half of all columns were dead before they were cut off, and 4,096 entries of each space always."""
    book = UndoBook(NoLog(), StateLimits(undo_records_max=living))
    window = book.open(1, 0)
    for index in range(1, 10 * living + 1_000):
        book.append(window, key=index << POSITION_BITS, record=b"r", counted=1, seq=index, pages=1, bytes_max=1 << 30)
        book.flush()
        assert window.head + len(window) <= living + max(TRIM_RECORDS, living // 7) + 1
    assert len(window) == living
    assert window.newest_lvc == index


UIDS = st.sampled_from(
    [first + n for first in (0, CONSECUTIVE_UIDS, CONSECUTIVE_UIDS * GROUPS, 1 << 62) for n in range(3)]
)


@given(
    restored=st.dictionaries(UIDS, st.integers(-20, 20)),
    steps=st.lists(st.tuples(UIDS, st.integers(-20, 20) | st.none(), st.booleans()), max_size=200),
)
def test_eviction_queue_returns_the_lowest_rank(restored, steps):
    ranks: dict[int, int | None] = dict(restored)
    queue = EvictionQueue()
    queue.restore(np.array([*restored], np.uint64), np.array([*restored.values()], np.int64))
    for uid, rank, asked in steps:
        ranks[uid] = rank
        queue.outdated_uids.add(uid)
        living = [(rank, uid) for uid, rank in ranks.items() if rank is not None]
        if asked:
            assert queue.first(ranks.get) == (min(living)[1] if living else None)


def test_stale_ranks_do_not_accumulate():
    queue = EvictionQueue()
    for turn in range(1_000):
        queue.outdated_uids.add(turn % 3)
        queue.first(lambda uid, turn=turn: -turn)
        assert len(queue._heap) <= STALE_KEYS_SLACK + 7


def test_outdated_set_shrinks_after_ranking():
    queue = EvictionQueue()
    queue.outdated_uids.update(range(1, 10_000))
    assert queue.first(lambda uid: -uid) == 9_999
    assert sys.getsizeof(queue.outdated_uids) == sys.getsizeof(set())
