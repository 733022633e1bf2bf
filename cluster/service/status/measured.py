"""Records the latency and outcome of each requested snapshot and rollback in the metrics."""

from time import perf_counter
from typing import Final

from lastgood_server.cluster.answer import Answer, Reply
from lastgood_server.cluster.telemetry.metrics import Metrics

SNAPSHOTS: Final = frozenset({"createSnapshot", "createSnapshots"})
ROLLBACKS: Final = frozenset({"postRollback", "postRollbacks", "postAdopt", "postKeysRollback"})
# Only failed aborts are counted here. `NodeRuntime` counts the others, including automatic ones, from their events.
ABORTS: Final = frozenset({"abortUpdate", "abortSpaceUpdate"})
MEASURED_OPERATIONS: Final = SNAPSHOTS | ROLLBACKS | ABORTS


def measured(metrics: Metrics, op: str, reply: Reply, *, is_leader: bool) -> Reply:
    """Wraps `reply` so that it records the outcome. On a follower, only server errors are recorded."""
    started_s = perf_counter()

    def record_and_reply(response: Answer) -> None:
        seconds = perf_counter() - started_s
        ok = response.status < 400
        is_server_error = response.status >= 500
        # A replayed response is the stored outcome of an earlier attempt.
        if not response.replayed and (is_leader or is_server_error):
            if op in SNAPSHOTS:
                metrics.record_snapshot_latency(seconds, ok=ok)
            elif is_server_error or (ok and op in ROLLBACKS):  # a mistyped label does not count as a failed rollback
                metrics.record_rollback(seconds, ok=ok)
        reply(response)

    return record_and_reply
