"""The size of the bulk operation table is bounded, regardless of the number of spaces."""

from lastgood_server.node.log.levels import LEVEL
from lastgood_server.node.tables import bulk
from lastgood_server.node.tables.bulk import BulkBook, BulkSnapshot


def test_oldest_bulk_snapshots_are_pruned_when_too_many_are_materialized(monkeypatch):
    monkeypatch.setattr(bulk, "MATERIALIZED_SNAPSHOTS_MAX", 100)
    book = BulkBook()
    for seq in range(1, 11):
        pin = "kept" if seq == 2 else None
        book.add(BulkSnapshot(seq=seq, prefix="", counter=50, index=seq, now_ms=seq, wall_ms=seq, pin=pin))
        for uid in range(1, 41):
            book.record_materialized(seq, uid)
        book.prune(open_updates=(), level=LEVEL)
        assert sum(map(len, book.taken.values())) <= 100
    assert list(book.operations) == [2, 10]
    assert list(book.taken) == [2, 10]
