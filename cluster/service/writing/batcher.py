"""Group commit: operations that arrive while a batch is on its way form the next one.

A plain object without I/O. `add` queues an operation with its reply; `take` returns the next batch while fewer than
`in_flight_max` are on their way; `finished` ends one. The queue is bounded in bytes, count and time. While more waits
than fits into the next batch, further operations that need disk space are refused in two cases: the oldest one has
waited too long, or the new one would have to, at the pace of the last batches. A bound in bytes alone would answer
everything, but seconds late. Age alone would let in seconds of work before the oldest operation is old.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from math import inf
from typing import Any, Final

from lastgood_server.node.log.commands import (
    BACKUP_LABEL,
    Audit,
    BulkSnapshotOp,
    LogOperation,
    StagePart,
    TakeSnapshotsOp,
    takes_room,
)

Reply = Callable[[Any], None]
BUSY_OPERATIONS: Final = 8  # with fewer in a batch, latency counts more than the cost of an entry
PACE_WEIGHT: Final = 0.25  # weight of the newest batch in the average duration
OPERATION_BYTES: Final = 160  # upper estimate of the bytes that msgpack and names add to the data of one operation
# A part, because each node copies an entry several times without a pause. An audit, because it does not see what
# follows it, and its whole entry counts as audited.
LAST_OF_A_BATCH: Final = (StagePart, Audit)


class Overloaded(Exception):
    """Raised if the queue is full. The operation was not queued."""

    def __init__(self, queued_operations: int, queued_bytes: int, bound: str) -> None:
        super().__init__(f"{queued_operations} operations with {queued_bytes} bytes are queued; the limit is {bound}")


@dataclass(frozen=True)
class BatchLimits:
    """Bounds of the queue: `batch_*` for one command, `queue_*` for all that waits, `in_flight_max` for commands on
    their way."""

    batch_bytes_max: int
    batch_operations_max: int
    queue_bytes_max: int
    queue_operations_max: int
    in_flight_max: int
    queue_age_ms_max: int = 500


@dataclass
class Batch:
    """Operations in the order of their arrival, with the reply of each."""

    operations: list[LogOperation]
    replies: list[Reply]
    bytes_estimated: int


class Batcher:
    """Queue between the API and consensus. Used on the loop's thread only."""

    def __init__(self, limits: BatchLimits) -> None:
        self.limits = limits
        self.in_flight = 0
        self.queued_bytes = 0
        self._queue: deque[tuple[LogOperation, Reply, int]] = deque()
        self._ticks: deque[tuple[int, float]] = deque()  # number of the tick's first operation, and when the tick began
        self._added = self._taken = 0  # operations so far
        self._last_operations = self._last_bytes = 0  # of the newest batch
        self._late = False  # the oldest operation has waited too long
        self._paced_at_ms: float | None = None  # when a batch was taken that left operations in the queue
        self._batch_ms: float | None = None  # average time between such batches; None = not yet known in this burst
        self._batches_room = inf  # batches that fit into `queue_age_ms_max` at that pace
        self._tick_ms = 0.0  # when this tick began
        self._refused_at_ms = -inf

    def begin_tick(self, now_ms: float) -> None:
        """Begins a tick of the loop. Operations added in it count as queued at `now_ms`."""
        self._tick_ms = now_ms
        if not self._queue:
            self._ticks.clear()
            self._late = False
            # A burst says nothing about the next one. But a queue that refusals have emptied is still under the same
            # load, and without a pace it would take seconds of work, again and again.
            if self._batch_ms is not None and now_ms - self._refused_at_ms > self._overload_lasts_ms(self._batch_ms):
                self._batch_ms, self._batches_room = None, inf
        elif self._ticks and self._ticks[-1][0] == self._added:
            self._ticks.pop()  # nothing was queued in that tick
        self._ticks.append((self._added, now_ms))
        if self._queue:
            self._look(now_ms)

    def _overload_lasts_ms(self, batch_ms: float) -> float:
        """Time after the last refusal: the queue empties in the first half, and nothing is refused in the second."""
        return 2 * max(self.limits.queue_age_ms_max, batch_ms)

    def oldest_ms(self, now_ms: float) -> float:
        """Time that the oldest queued operation has waited; 0 if the queue is empty."""
        return now_ms - self._ticks[0][1] if self._queue and self._ticks else 0.0

    def _look(self, now_ms: float) -> None:
        ticks = self._ticks
        while len(ticks) > 1 and ticks[1][0] <= self._taken:
            ticks.popleft()
        limits = self.limits
        more_than_a_batch = (
            len(self._queue) >= limits.batch_operations_max or self.queued_bytes >= limits.batch_bytes_max
        )
        self._late = more_than_a_batch and self.oldest_ms(now_ms) > limits.queue_age_ms_max

    def __len__(self) -> int:
        return len(self._queue)

    def refuses(self) -> bool:
        """Decides whether an operation that needs disk space is refused now: the oldest one has waited too long, or the
        new one would have to."""
        if not self._late and self._batches_room == inf:
            return False
        limits = self.limits
        behind = max(len(self._queue) / limits.batch_operations_max, self.queued_bytes / limits.batch_bytes_max)
        if not self._late and behind < self._batches_room:
            return False
        self._refused_at_ms = self._tick_ms
        return True

    def add(self, operation: LogOperation, data_bytes: int, reply: Reply, was_deferred: bool = False) -> None:
        """Queues an operation. Raises Overloaded if the queue is full. `data_bytes`: size of its writes; headers are
        estimated. An operation that `was_deferred` has already been accepted, so the age limit does not apply."""
        size = data_bytes + OPERATION_BYTES
        limits = self.limits
        if (self._late or self._batches_room < inf) and not was_deferred and takes_room(operation) and self.refuses():
            # Rollbacks, deletes and unpins are accepted, because an overloaded service may need them.
            raise Overloaded(len(self._queue), self.queued_bytes, f"{limits.queue_age_ms_max} ms in the queue")
        if len(self._queue) >= limits.queue_operations_max or self.queued_bytes + size > limits.queue_bytes_max:
            raise Overloaded(
                len(self._queue),
                self.queued_bytes,
                f"{limits.queue_operations_max} operations or {limits.queue_bytes_max} bytes",
            )
        self._queue.append((operation, reply, size))
        self.queued_bytes += size
        self._added += 1

    def take(self, now_ms: float) -> Batch | None:
        """Returns the next batch, with at least one operation, however large. None if nothing waits, too many are on
        their way, or a larger one is."""
        limits = self.limits
        if not self._queue or self.in_flight >= limits.in_flight_max:
            return None
        # An entry costs all nodes as much as several small writes. So a few wait for the end of a fuller batch.
        is_smaller = len(self._queue) < self._last_operations and self.queued_bytes < self._last_bytes
        if self.in_flight and is_smaller and self._last_operations >= BUSY_OPERATIONS:
            return None
        operations: list[LogOperation] = []
        replies: list[Reply] = []
        total = 0
        queue = self._queue
        while queue and len(operations) < limits.batch_operations_max:
            operation, reply, size = queue[0]
            # Headers are not counted here: an operation with exactly `batch_bytes_max` of data fits alone.
            if operations and total + size > limits.batch_bytes_max:
                break
            alone = type(operation) is BulkSnapshotOp  # later operations name it by the index of its entry
            if alone and operations:
                break
            queue.popleft()
            operations.append(operation)
            replies.append(reply)
            total += size
            if alone or (type(operation) is TakeSnapshotsOp and operation.label == BACKUP_LABEL):
                break
            if type(operation) in LAST_OF_A_BATCH:
                break
        self.queued_bytes -= total
        self._last_operations, self._last_bytes = len(operations), total
        self._taken += len(operations)
        self.in_flight += 1
        if queue or self._paced_at_ms is not None:
            self._see_pace(now_ms)
        return Batch(operations, replies, total)

    def _see_pace(self, now_ms: float) -> None:
        """Measures how long a batch takes. That is known only while each one leaves operations for the next."""
        if self._paced_at_ms is not None:
            took_ms = now_ms - self._paced_at_ms
            before_ms = took_ms if self._batch_ms is None else self._batch_ms
            self._batch_ms = before_ms + PACE_WEIGHT * (took_ms - before_ms)
        self._paced_at_ms = now_ms if self._queue else None
        # At least one batch, so that the next one can be filled, however slow the disk is.
        self._batches_room = max(1.0, self.limits.queue_age_ms_max / self._batch_ms) if self._batch_ms else inf

    def halves(self, batch: Batch) -> tuple[Batch, Batch]:
        """Splits a batch that was taken. Both halves count as on their way, even if that is one too many."""
        middle = len(batch.operations) // 2
        self.in_flight += 1
        return (
            Batch(batch.operations[:middle], batch.replies[:middle], batch.bytes_estimated // 2),
            Batch(batch.operations[middle:], batch.replies[middle:], batch.bytes_estimated // 2),
        )

    def finished(self) -> None:
        """Ends a batch, whatever its outcome."""
        self.in_flight -= 1

    def drain(self) -> list[Reply]:
        """Empties the queue after the leadership was lost. Returns the replies of its operations, none of which was
        submitted."""
        replies = [reply for _, reply, _ in self._queue]
        self._queue.clear()
        self._ticks.clear()
        self._taken = self._added
        self.queued_bytes = 0
        self._late = False
        self._paced_at_ms = self._batch_ms = None
        self._batches_room = inf
        return replies


class Stamper:
    """Replicated time: the newest stamp in the log, plus the time that has passed since on this node's monotonic clock.

    It continues while nothing is written and while others lead, so that a change of leader does not extend deadlines.
    It `stands` on a node that has not seen the cluster run since its start: if that node leads, its first entry tells
    how long the cluster was off (`RESUMED`), and that time must not count twice.
    """

    def __init__(self, monotonic_ms: Callable[[], float], *, stands: bool = False) -> None:
        self._monotonic_ms = monotonic_ms
        self.stands = stands
        self._seen_ms = self._base_ms = 0
        self._started_ms = monotonic_ms()
        self.last_ms = 0  # newest stamp made by this node

    def run(self) -> None:
        """Lets time pass from now on, because the cluster runs."""
        if self.stands:
            self.stands, self._started_ms = False, self._monotonic_ms()

    def follow(self, now_ms: int) -> None:
        """Follows the time of another leader. `now_ms` is the newest stamp in the applied log. Called often."""
        if now_ms != self._seen_ms:
            self._seen_ms = self._base_ms = now_ms
            self._started_ms = self._monotonic_ms()

    def catch_up(self, now_ms: int) -> None:
        """Adopts later stamps of the previous leader, whose entries may still be applied here. Called often on the
        leader."""
        if now_ms > self.stamp():
            self.follow(now_ms)
        self._seen_ms = now_ms  # mostly the leader's own stamp; the next leader's time must not be taken for a new one

    def stamp(self) -> int:
        """Returns the stamp for a command made now. It is never lower than an earlier one."""
        passed_ms = 0 if self.stands else int(self._monotonic_ms() - self._started_ms)
        self.last_ms = max(self.last_ms, self._base_ms + passed_ms)
        return self.last_ms
