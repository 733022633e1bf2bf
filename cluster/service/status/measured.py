"""Records the latency and outcome of each requested snapshot and rollback in the metrics."""

from __future__ import annotations

from time import perf_counter
from typing import Final

from lastgood_server.cluster.answer import Answer, Reply
from lastgood_server.cluster.telemetry.metrics import Metrics

SNAPSHOTS: Final = frozenset({"createSnapshot", "createSnapshots"})
ROLLBACKS: Final = frozenset({"postRollback", "postRollbacks", "postAdopt", "postKeysRollback"})
# Only failed aborts are counted here. `NodeRuntime` counts successful ones from their events, as it does automatic ones.
ABORTS: Final = frozenset({"abortUpdate", "abortSpaceUpdate"})
MEASURED: Final = SNAPSHOTS | ROLLBACKS | ABORTS


def measured(metrics: Metrics, op: str, reply: Reply, *, leads: bool) -> Reply:
    """Returns a reply that counts the outcome first. Another node than the leader counts only failures."""
    started = perf_counter()

    def counted(answer: Answer) -> None:
        seconds, ok = perf_counter() - started, answer.status < 400
        if not answer.replayed and (leads or answer.status >= 500):
            if op in SNAPSHOTS:
                metrics.snapshot_done(seconds, ok=ok)
            elif answer.status >= 500 or (ok and op in ROLLBACKS):  # a mistyped label is no rollback that failed
                metrics.rollback_done(seconds, ok=ok)
        reply(answer)

    return counted
