"""Group commit: the operations that arrive while a batch is in flight form the next batch.

This module performs no I/O. An operation is *queued* from `add` until `take` returns it in a batch. That batch is *in
flight* until `finish_batch`. Operations are never reordered.

The queue is limited in bytes, operations and waiting time. While it holds at least a full batch, operations that need
disk space are refused in two cases: the oldest operation has waited too long, or the new one would, judging by the
duration of recent batches. With only the byte limit, every request would succeed, but seconds late. With only the age
of the oldest operation, seconds of work would be admitted before that operation became overdue.
"""

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from math import inf
from typing import Any, Final

from lastgood_server.node.log.commands import (
    BACKUP_LABEL,
    LogOperation,
    TakeSnapshotsOp,
    declaration_of,
    needs_disk_space,
)

Reply = Callable[[Any], None]
BUSY_BATCH_OPERATIONS_MIN: Final = 8  # with smaller batches, latency matters more than the cost of an entry
NEWEST_BATCH_WEIGHT: Final = 0.25  # in the moving average of the duration of a batch
OPERATION_BYTES: Final = 160  # an upper estimate of the bytes that msgpack and names add to the data of one operation
STALL_MS_MIN: Final = 500  # a longer gap between the periodic calls of `EntryTimestamper` means that the node stalled
STALL_CATCH_UP_MS: Final = 2_000  # for this long after a stall, newly applied entries may date from before it


class Overloaded(Exception):
    """Raised if the queue is full. The operation was not queued."""

    def __init__(self, queued_operations: int, queued_bytes: int, limit: str) -> None:
        super().__init__(f"{queued_operations} operations with {queued_bytes} bytes are queued; the limit is {limit}")


@dataclass(frozen=True)
class BatchLimits:
    """The limits of one batch (`batch_*`), of all queued operations (`queue_*`), and of the batches in flight."""

    batch_bytes_max: int
    batch_operations_max: int
    queue_bytes_max: int
    queue_operations_max: int
    in_flight_max: int
    queue_age_ms_max: int = 500


@dataclass
class Batch:
    """The operations of one log entry in arrival order, with the reply callback of each."""

    operations: list[LogOperation]
    replies: list[Reply]
    bytes_estimated: int


class Batcher:
    """Queues operations between the API and consensus, and groups them into batches. Loop thread only."""

    def __init__(self, limits: BatchLimits) -> None:
        self.limits = limits
        self.in_flight = 0  # the number of batches
        self.queued_bytes = 0
        self._queue: deque[tuple[LogOperation, Reply, int]] = deque()  # the last field is the estimated size in bytes
        # Arrival times are recorded per loop tick, as (`_added_count` at the start of the tick, start time).
        self._ticks: deque[tuple[int, float]] = deque()
        self._added_count = 0
        self._taken_count = 0
        self._last_batch_operations = 0
        self._last_batch_bytes = 0
        self._is_overdue = False  # a full batch is queued, and the oldest operation has waited too long
        self._backlog_batch_taken_ms: float | None = None  # None if the last batch emptied the queue
        self._average_batch_ms: float | None = None  # None until it has been measured in the current burst
        self._queued_batches_max = inf  # how many average batches complete within `queue_age_ms_max`
        self._tick_started_ms = 0.0
        self._refused_at_ms = -inf

    def begin_tick(self, now_ms: float) -> None:
        """Begins a *tick*, or iteration, of the event loop. Operations added in it count as queued at `now_ms`."""
        self._tick_started_ms = now_ms
        if not self._queue:
            self._ticks.clear()
            self._is_overdue = False
            # One burst does not predict the next, so the measured duration expires. However, a queue that was emptied
            # by refusals is still under the same load, and would repeatedly admit seconds of work without it.
            batch_ms = self._average_batch_ms
            if batch_ms is not None and now_ms - self._refused_at_ms > self._overload_cooldown_ms(batch_ms):
                self._average_batch_ms = None
                self._queued_batches_max = inf
        elif self._ticks:
            added_before_last_tick, _ = self._ticks[-1]
            if added_before_last_tick == self._added_count:  # nothing was queued in that tick
                self._ticks.pop()
        self._ticks.append((self._added_count, now_ms))
        if self._queue:
            self._update_overdue(now_ms)

    def _overload_cooldown_ms(self, batch_ms: float) -> float:
        """Returns how long after the last refusal an overload is considered to be over.

        The queue empties during the first half of this time, and the second half shows that nothing more is refused.
        """
        return 2 * max(self.limits.queue_age_ms_max, batch_ms)

    def oldest_wait_ms(self, now_ms: float) -> float:
        """Returns how long the oldest queued operation has waited, or 0 if the queue is empty."""
        if not self._queue or not self._ticks:
            return 0.0
        _, queued_at_ms = self._ticks[0]
        return now_ms - queued_at_ms

    def _update_overdue(self, now_ms: float) -> None:
        ticks = self._ticks
        while len(ticks) > 1:
            added_before_next_tick, _ = ticks[1]
            if added_before_next_tick > self._taken_count:  # the oldest tick still has queued operations
                break
            ticks.popleft()
        limits = self.limits
        has_full_batch = len(self._queue) >= limits.batch_operations_max or self.queued_bytes >= limits.batch_bytes_max
        self._is_overdue = has_full_batch and self.oldest_wait_ms(now_ms) > limits.queue_age_ms_max

    def __len__(self) -> int:
        return len(self._queue)

    def check_overload(self) -> bool:
        """Returns whether an operation that needs disk space must be refused now. If so, records the time."""
        if not self._is_overdue and self._queued_batches_max == inf:
            return False
        limits = self.limits
        queued_batches = max(len(self._queue) / limits.batch_operations_max, self.queued_bytes / limits.batch_bytes_max)
        if not self._is_overdue and queued_batches < self._queued_batches_max:
            return False
        self._refused_at_ms = self._tick_started_ms
        return True

    def add(self, operation: LogOperation, data_bytes: int, reply: Reply, was_deferred: bool = False) -> None:
        """Queues an operation, or raises Overloaded if the queue is full.

        `data_bytes` is the size of its writes without headers. An operation that `was_deferred` has already been
        accepted, so the age limit does not apply to it.
        """
        size_bytes = data_bytes + OPERATION_BYTES
        limits = self.limits
        may_be_overloaded = self._is_overdue or self._queued_batches_max < inf
        # Rollbacks, deletes and unpins are still accepted, because an overloaded service may need them.
        if may_be_overloaded and not was_deferred and needs_disk_space(operation) and self.check_overload():
            raise Overloaded(len(self._queue), self.queued_bytes, f"{limits.queue_age_ms_max} ms in the queue")
        if len(self._queue) >= limits.queue_operations_max or self.queued_bytes + size_bytes > limits.queue_bytes_max:
            raise Overloaded(
                len(self._queue),
                self.queued_bytes,
                f"{limits.queue_operations_max} operations or {limits.queue_bytes_max} bytes",
            )
        self._queue.append((operation, reply, size_bytes))
        self.queued_bytes += size_bytes
        self._added_count += 1

    def take(self, now_ms: float) -> Batch | None:
        """Dequeues the next batch, which contains at least one operation, however large that is.

        Returns None if the queue is empty, if too many batches are in flight, or if the batch should grow first.
        """
        limits = self.limits
        if not self._queue or self.in_flight >= limits.in_flight_max:
            return None
        # An entry costs every node as much as several small writes, so a small batch waits for a larger one to finish.
        is_smaller_than_last = (
            len(self._queue) < self._last_batch_operations and self.queued_bytes < self._last_batch_bytes
        )
        if self.in_flight and is_smaller_than_last and self._last_batch_operations >= BUSY_BATCH_OPERATIONS_MIN:
            return None
        operations: list[LogOperation] = []
        replies: list[Reply] = []
        batch_bytes = 0
        queue = self._queue
        while queue and len(operations) < limits.batch_operations_max:
            operation, reply, size_bytes = queue[0]
            # The first operation is always taken, so one with `batch_bytes_max` of data fits despite its headers.
            if operations and batch_bytes + size_bytes > limits.batch_bytes_max:
                break
            declaration = declaration_of(operation)
            if declaration.begins_batch and operations:
                break
            queue.popleft()
            operations.append(operation)
            replies.append(reply)
            batch_bytes += size_bytes
            is_backup_snapshot = isinstance(operation, TakeSnapshotsOp) and operation.label == BACKUP_LABEL
            if declaration.ends_batch or is_backup_snapshot:
                break
        self.queued_bytes -= batch_bytes
        self._last_batch_operations = len(operations)
        self._last_batch_bytes = batch_bytes
        self._taken_count += len(operations)
        self.in_flight += 1
        if queue or self._backlog_batch_taken_ms is not None:
            self._measure_batch_duration(now_ms)
        return Batch(operations, replies, batch_bytes)

    def _measure_batch_duration(self, now_ms: float) -> None:
        """Updates the average duration of a batch, which equals the interval between batches only during a backlog."""
        if self._backlog_batch_taken_ms is not None:
            duration_ms = now_ms - self._backlog_batch_taken_ms
            average_ms = duration_ms if self._average_batch_ms is None else self._average_batch_ms
            self._average_batch_ms = average_ms + NEWEST_BATCH_WEIGHT * (duration_ms - average_ms)
        self._backlog_batch_taken_ms = now_ms if self._queue else None
        # At least one batch may be queued, so that the next one can be filled however slow the disk is.
        self._queued_batches_max = (
            max(1.0, self.limits.queue_age_ms_max / self._average_batch_ms) if self._average_batch_ms else inf
        )

    def split_in_half(self, batch: Batch) -> tuple[Batch, Batch]:
        """Splits a batch that was taken. Both halves count as in flight, even if that exceeds `in_flight_max`."""
        middle = len(batch.operations) // 2
        self.in_flight += 1
        return (
            Batch(batch.operations[:middle], batch.replies[:middle], batch.bytes_estimated // 2),
            Batch(batch.operations[middle:], batch.replies[middle:], batch.bytes_estimated // 2),
        )

    def finish_batch(self) -> None:
        """Records that a batch is no longer in flight, whatever its outcome."""
        self.in_flight -= 1

    def drain(self) -> list[Reply]:
        """Empties the queue after a loss of leadership. Returns the replies of its operations; none was proposed."""
        replies = [reply for _, reply, _ in self._queue]
        self._queue.clear()
        self._ticks.clear()
        self._taken_count = self._added_count
        self.queued_bytes = 0
        self._is_overdue = False
        self._backlog_batch_taken_ms = None
        self._average_batch_ms = None
        self._queued_batches_max = inf
        return replies


class EntryTimestamper:
    """Provides the timestamps of log entries: the newest one in the log, plus the monotonic time that has passed since.

    This clock advances while nothing is written and while other nodes lead, so that a leader change does not extend
    deadlines. It is paused (`is_paused`) on a node that has not seen the cluster running since it started. If such a
    node becomes the leader, its first entry records how long the cluster was down (`RESUMED`), and that time must not
    count twice.
    """

    def __init__(
        self,
        monotonic_ms: Callable[[], float],
        *,
        is_paused: bool = False,
        log_time: Callable[[], tuple[int, int]] = lambda: (0, 0),
    ) -> None:
        """`log_time` returns the newest timestamp in the applied log, and the sum of the downtime that it records."""
        self._monotonic_ms = monotonic_ms
        self._log_time = log_time
        self.is_paused = is_paused
        self._log_ms = 0  # the newest timestamp seen in the applied log
        self._downtime_ms = 0
        self._base_ms = 0  # the time of this clock at `_base_monotonic_ms`
        self._base_monotonic_ms = monotonic_ms()
        self._resumed_monotonic_ms: float | None = None
        self.last_ms = 0  # the newest timestamp issued by this node
        self._last_call_monotonic_ms = self._base_monotonic_ms
        self._stall_end_monotonic_ms = -inf

    def set_resumed(self, *, is_resumed: bool) -> None:
        """Records that this node is writing a `RESUMED` entry now, or that it no longer leads."""
        self._resumed_monotonic_ms = self._monotonic_ms() if is_resumed else None

    def unpause(self) -> None:
        """Starts a paused clock, because the cluster is known to be running."""
        if not self.is_paused:
            return
        self.is_paused = False
        self._base_monotonic_ms = self._monotonic_ms()
        if self._resumed_monotonic_ms is not None:  # the time for replaying the journal has passed since that entry
            self._restart_from_log()
            self._base_monotonic_ms = self._resumed_monotonic_ms

    def _restart_from_log(self) -> None:
        self._log_ms, self._downtime_ms = self._log_time()
        self._base_ms = self.last_ms = self._log_ms
        self._base_monotonic_ms = self._monotonic_ms()

    def _exclude_new_downtime(self) -> None:
        """If this node kept running while the others were down, its clock has counted the downtime too."""
        _, downtime_ms = self._log_time()
        if downtime_ms != self._downtime_ms:
            self._restart_from_log()

    def sync_to_log(self, log_ms: int) -> None:
        """Synchronizes with another leader. Called periodically with the newest timestamp in the applied log."""
        self._exclude_new_downtime()
        may_be_old = self._record_call() and log_ms < self.now_ms()
        if log_ms != self._log_ms and not may_be_old:
            self._base_ms = log_ms
            self._base_monotonic_ms = self._monotonic_ms()
        self._log_ms = log_ms

    def _record_call(self) -> bool:
        """Returns whether the node has just stalled. Setting the clock back then would extend every deadline."""
        monotonic_ms = self._monotonic_ms()
        if monotonic_ms - self._last_call_monotonic_ms > STALL_MS_MIN:
            self._stall_end_monotonic_ms = monotonic_ms
        self._last_call_monotonic_ms = monotonic_ms
        return monotonic_ms - self._stall_end_monotonic_ms < STALL_CATCH_UP_MS

    def advance_to_log(self, log_ms: int) -> None:
        """Adopts later timestamps from the previous leader's entries. Called periodically on the leader."""
        self._record_call()
        if log_ms > self.timestamp_ms():
            self.sync_to_log(log_ms)
        # This is usually the node's own timestamp, which `sync_to_log` must not mistake for a new one after a leader
        # change.
        self._log_ms = log_ms

    def now_ms(self) -> int:
        """Returns the current time, without binding later timestamps to it."""
        self._exclude_new_downtime()
        return self._base_ms + (0 if self.is_paused else int(self._monotonic_ms() - self._base_monotonic_ms))

    def timestamp_ms(self) -> int:
        """Returns the timestamp for a new entry. It never decreases, unless the log has recorded downtime."""
        now_ms = self.now_ms()
        self.last_ms = max(self.last_ms, now_ms)
        return self.last_ms
