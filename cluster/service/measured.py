"""Counts each rollback and snapshot that a client has asked for in the metrics, wherever it ends."""

from __future__ import annotations

from time import perf_counter
from typing import Final

from lastgood_server.cluster.answer import Answer, Reply
from lastgood_server.cluster.service.host import NodeParts

SNAPSHOTS: Final = frozenset({"createSnapshot", "createSnapshots"})
ROLLBACKS: Final = frozenset({"postRollback", "postRollbacks", "postAdopt", "postKeysRollback"})
# An abort that succeeds is counted with its event, like one that no client asked for: see `NodeRuntime`.
ABORTS: Final = frozenset({"abortUpdate", "abortSpaceUpdate"})
MEASURED: Final = SNAPSHOTS | ROLLBACKS | ABORTS


def measured(host: NodeParts, op: str, reply: Reply) -> Reply:
    """Returns a reply that counts the outcome first. Another node than the leader counts only failures."""
    started, leads = perf_counter(), host.replica.role == "leader"

    def counted(answer: Answer) -> None:
        seconds, ok = perf_counter() - started, answer.status < 400
        if not answer.replayed and (leads or answer.status >= 500):
            if op in SNAPSHOTS:
                host.metrics.snapshot_done(seconds, ok=ok)
            elif answer.status >= 500 or (ok and op in ROLLBACKS):  # a mistyped label is no rollback that failed
                host.metrics.rollback_done(seconds, ok=ok)
        reply(answer)

    return counted
