"""The ordering, limits and overload control of group commit, and the timestamps of log entries."""

from contextlib import suppress
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lastgood_server.cluster.service.writing.batcher import (
    OPERATION_BYTES,
    Batcher,
    BatchLimits,
    EntryTimestamper,
    Overloaded,
)
from lastgood_server.node.log.commands import Audit, BulkSnapshotOp, OpenUpdateOp, RollbackOp, StagePart, Tick, Tx

SMALL = BatchLimits(
    batch_bytes_max=1000 + 3 * OPERATION_BYTES,
    batch_operations_max=4,
    queue_bytes_max=5000,
    queue_operations_max=8,
    in_flight_max=2,
)


def ignore(_: Any) -> None:
    """A reply that nobody reads."""


def fill(batcher: Batcher, sizes: list[int]) -> list[Tick]:
    operations = [Tick() for _ in sizes]
    for operation, size in zip(operations, sizes, strict=True):
        batcher.add(operation, size, ignore)
    return operations


def test_queued_operations_share_a_batch_up_to_its_limits() -> None:
    batcher = Batcher(SMALL)
    operations = fill(batcher, [400, 400, 400, 10, 10])
    first = batcher.take(0)
    assert first is not None
    assert [id(op) for op in first.operations] == [id(op) for op in operations[:2]]
    second = batcher.take(0)
    assert second is not None
    assert len(second.operations) == 3
    assert batcher.queued_bytes == 0


@pytest.mark.parametrize(
    ("first", "sizes", "waits"), [(20, [1] * 19, True), (20, [1] * 20, False), (20, [9_000], False), (7, [1], False)]
)
def test_small_batch_waits_while_a_larger_one_is_in_flight(first, sizes, waits) -> None:
    batcher = Batcher(BatchLimits(10**6, 100, 10**9, 10**6, 2))
    fill(batcher, [1] * first)
    batcher.take(0)
    fill(batcher, sizes)
    assert (batcher.take(0) is None) == waits
    batcher.finish_batch()
    assert (batcher.take(0) is not None) == waits


def test_batches_in_flight_are_limited() -> None:
    batcher = Batcher(SMALL)
    fill(batcher, [900, 900, 900])
    assert batcher.take(0) is not None
    assert batcher.take(0) is not None
    assert batcher.take(0) is None
    batcher.finish_batch()
    assert batcher.take(0) is not None


def test_bulk_snapshot_gets_its_own_entry() -> None:
    """Later entries name it by that entry. In a shared one, they would overwrite the snapshots of an update or of
    another rollback, and the abort of that update would halt all nodes."""
    batcher = Batcher(replace(SMALL, in_flight_max=8))
    update = OpenUpdateOp("v2", 1_000, prefix="a-")
    batches = [[Tick(), update], [BulkSnapshotOp("a-", 1)], [BulkSnapshotOp("b-", 1)], [update, Tick()]]
    for operations in batches:
        for operation in operations:
            batcher.add(operation, 0, ignore)
    assert [batch.operations for batch in iter(lambda: batcher.take(0), None)] == batches


def test_oversized_operation_gets_its_own_batch() -> None:
    batcher = Batcher(SMALL)
    fill(batcher, [10, 4000, 10])
    taken = [batcher.take(0), batcher.take(0)]
    assert [len(batch.operations) for batch in taken if batch] == [1, 1]


def test_the_queue_is_bounded_in_count_and_bytes() -> None:
    batcher = Batcher(SMALL)
    fill(batcher, [1] * 8)
    with pytest.raises(Overloaded, match="8 operations"):
        batcher.add(Tick(), 1, ignore)
    assert len(batcher) == 8
    batcher = Batcher(SMALL)
    fill(batcher, [4000])
    with pytest.raises(Overloaded, match="5000 bytes"):
        batcher.add(Tick(), 1000, ignore)
    assert batcher.queued_bytes == 4000 + OPERATION_BYTES


def test_drain_empties_the_queue_and_returns_the_replies() -> None:
    batcher = Batcher(SMALL)
    told: list[str] = []
    batcher.add(Tick(), 5, told.append)
    for reply in batcher.drain():
        reply("lost")
    assert (told, len(batcher), batcher.queued_bytes) == (["lost"], 0, 0)


@given(st.lists(st.integers(0, 1200), max_size=8))
def test_operations_are_never_lost_or_reordered(sizes: list[int]) -> None:
    batcher = Batcher(BatchLimits(1000, 3, 10**9, 10**6, 10**6))
    operations = fill(batcher, sizes)
    seen: list[int] = []
    while (batch := batcher.take(0)) is not None:
        assert len(batch.operations) == 1 or batch.bytes_estimated <= 1000
        seen += [id(op) for op in batch.operations]
    assert seen == [id(op) for op in operations]


def test_timestamps_continue_from_the_log_and_never_decrease() -> None:
    clock = [500.0]
    stamper = EntryTimestamper(lambda: clock[0])
    stamper.sync_to_log(10_000)
    assert stamper.timestamp_ms() == 10_000
    clock[0] += 70
    assert stamper.timestamp_ms() == 10_070
    stamper.advance_to_log(10_060)  # its own stamp of 10 ms ago is applied: that is no news
    assert stamper.timestamp_ms() == 10_070
    stamper.advance_to_log(10_200)  # the last entries of the leader before
    clock[0] += 1
    assert stamper.timestamp_ms() == 10_201
    stamper.sync_to_log(3)  # a log that is behind what this node stamped as a leader before
    assert stamper.timestamp_ms() == 10_201


def test_clock_is_paused_until_the_cluster_is_seen_running() -> None:
    clock = [500.0]
    stamper = EntryTimestamper(lambda: clock[0], is_paused=True)
    stamper.sync_to_log(10_000)
    clock[0] += 60_000
    assert stamper.timestamp_ms() == 10_000
    for _ in range(2):
        stamper.unpause()
        clock[0] += 70
    assert stamper.timestamp_ms() == 10_140


def test_downtime_in_the_log_is_not_counted_again() -> None:
    clock = [500.0]
    downtime_ms = [0]
    stamper = EntryTimestamper(lambda: clock[0], log_time=lambda: (10_000, downtime_ms[0]))
    stamper.sync_to_log(10_000)
    clock[0] += 60_000  # this node runs while the others are down
    assert stamper.timestamp_ms() == 70_000
    downtime_ms[0] = 60_000
    assert stamper.timestamp_ms() == 10_000
    clock[0] += 70
    assert stamper.timestamp_ms() == 10_070


def test_leader_change_does_not_extend_deadlines() -> None:
    clock = [500.0]
    stamper = EntryTimestamper(lambda: clock[0])
    for _ in range(30):  # nothing is written for 30 s, and then this node leads
        stamper.sync_to_log(10_000)
        clock[0] += 1_000
    stamper.sync_to_log(10_000)
    assert stamper.timestamp_ms() == 40_000


def test_reelected_leader_counts_the_time_without_writes() -> None:
    clock = [500.0]
    stamper = EntryTimestamper(lambda: clock[0])
    stamper.sync_to_log(10_000)
    clock[0] += 70
    written = stamper.timestamp_ms()  # its own, which is no news when another leads
    for _ in range(60):
        stamper.advance_to_log(written)
        clock[0] += 60_000
    stamper.sync_to_log(written)
    clock[0] += 5_000
    assert stamper.timestamp_ms() == 10_070 + 3_605_000


def tx(size: int = 1) -> Tx:
    return Tx("a", [(0, memoryview(bytes(size)))])


def aged(batches: int, waited_ms: float) -> Batcher:
    """Two batches in flight, `batches` more queued at time 0, and now it is `waited_ms`."""
    batcher = Batcher(replace(SMALL, queue_operations_max=100, queue_age_ms_max=50))
    for _ in range(2):
        batcher.begin_tick(0)
        batcher.add(tx(), 1, ignore)
        batcher.take(0)
    batcher.begin_tick(0)
    for _ in range(batches * SMALL.batch_operations_max):
        batcher.add(tx(), 1, ignore)
    batcher.begin_tick(waited_ms)
    return batcher


def test_overdue_queue_refuses_writes_but_accepts_rollbacks() -> None:
    batcher = aged(3, 51)
    with pytest.raises(Overloaded, match="50 ms"):
        batcher.add(tx(), 1, ignore)
    batcher.add(RollbackOp("a", snapshot="1"), 0, ignore)  # may be what heals the service
    assert batcher.oldest_wait_ms(51) == 51


def test_next_batch_can_be_filled_however_slow_the_disk_is() -> None:
    batcher = Batcher(replace(SMALL, queue_age_ms_max=50))
    batcher.begin_tick(0)
    batcher.add(tx(), 1, ignore)
    batcher.begin_tick(10_000)
    batcher.add(tx(), 1, ignore)
    assert len(batcher) == 2


def test_queue_accepts_writes_again_after_overdue_operations_are_taken() -> None:
    batcher = aged(1, 40)
    for _ in range(SMALL.batch_operations_max):
        batcher.add(tx(), 1, ignore)  # queued at 40
    batcher.begin_tick(60)
    with pytest.raises(Overloaded):
        batcher.add(tx(), 1, ignore)
    batcher.finish_batch()
    assert batcher.take(0) is not None  # those of time 0
    batcher.begin_tick(61)
    assert batcher.oldest_wait_ms(61) == 21
    batcher.add(tx(), 1, ignore)


def rushed(batch_ms: float) -> Batcher:
    """Five batches were queued at time 0 and one is taken every `batch_ms`; three more are left."""
    batcher = Batcher(replace(SMALL, queue_operations_max=100, queue_age_ms_max=50))
    batcher.begin_tick(0)
    for _ in range(5 * SMALL.batch_operations_max):
        batcher.add(tx(), 1, ignore)
    for number in range(2):
        batcher.take(batch_ms * number)
        batcher.finish_batch()
    batcher.begin_tick(batch_ms)
    return batcher


def test_write_is_refused_if_its_predicted_wait_is_too_long() -> None:
    batcher = rushed(batch_ms=20)
    assert batcher.oldest_wait_ms(20) == 20  # nobody has waited too long yet
    with pytest.raises(Overloaded, match="50 ms"):
        batcher.add(tx(), 1, ignore)  # the last of 3 batches of 20 ms
    batcher.add(RollbackOp("a", snapshot="1"), 0, ignore)


def test_write_is_accepted_if_its_predicted_wait_is_within_the_limit() -> None:
    batcher = rushed(batch_ms=10)
    for _ in range(2 * SMALL.batch_operations_max):
        batcher.add(tx(), 1, ignore)
    with pytest.raises(Overloaded):
        batcher.add(tx(), 1, ignore)  # the sixth batch


def test_measured_batch_duration_is_reset_between_bursts() -> None:
    batcher = rushed(batch_ms=20)
    for number in range(3):
        assert batcher.take(40 + 20 * number) is not None
        batcher.finish_batch()
    batcher.begin_tick(1_000)
    for _ in range(5 * SMALL.batch_operations_max):
        batcher.add(tx(), 1, ignore)
    assert len(batcher) == 20


@pytest.mark.parametrize("batch_ms", [10, 40, 100])
@pytest.mark.parametrize("batches_a_burst", [1, 2, 3])
def test_sustained_overload_keeps_later_waits_within_the_limit(batch_ms, batches_a_burst) -> None:
    batcher = Batcher(BatchLimits(1 << 20, 2, 1 << 20, 10_000, in_flight_max=1, queue_age_ms_max=250))
    waits_ms = []
    for number, now_ms in enumerate(range(0, 120_000, batch_ms)):
        batcher.begin_tick(now_ms)
        with suppress(Overloaded):
            for _ in range(0 if number % batches_a_burst else 200):
                batcher.add(tx(), 1, ignore)
        waits_ms.append(batcher.oldest_wait_ms(now_ms))
        if batcher.take(now_ms) is not None:
            batcher.finish_batch()
    assert 0 < max(waits_ms[len(waits_ms) // 2 :]) <= 250


def test_ticks_without_an_operation_are_not_kept() -> None:
    batcher = aged(3, 51)
    for number in range(1000):
        batcher.begin_tick(51 + number)
    assert len(batcher._ticks) < 10


@pytest.mark.parametrize("last", [Audit(), StagePart("stage", 0, [])])
def test_audit_or_staged_part_ends_its_batch(last):
    """A write behind an audit would never be compared, if it is the last one."""
    queue, write = Batcher(BatchLimits(1 << 20, 100, 1 << 20, 100, 2)), Tx("room", [])
    for operation in (write, last, write):
        queue.add(operation, 0, print)
    assert [queue.take(0).operations for _ in range(2)] == [[write, last], [write]]
