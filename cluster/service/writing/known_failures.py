"""Refuses, on the leader, entries that apply is known to fail on at the cluster's feature level.

A fix of apply takes effect only at the level that came with it. While an upgrade runs, or `level_max` allows a
downgrade, every release still has the bug, and the entry would halt all nodes.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from lastgood_server.cluster.service.writing.batcher import Reply
from lastgood_server.node.log import commands as ops
from lastgood_server.node.log.levels import SAFE_BULK_PRUNING
from lastgood_server.node.log.results import Outcome, Refusal
from lastgood_server.node.machine import StateMachine

CROWDED: Final = Refusal("rate_limited", "other snapshots, updates or rollbacks of many spaces are in progress")


class KnownFailures:
    """Screens the operations that the leader submits. `refuse(level, what)` returns the refusal of something that needs
    a higher level."""

    def __init__(self, machine: StateMachine, now_ms: Callable[[], int], refuse: Callable[[int, str], Refusal]) -> None:
        self._cluster, self._now_ms, self._refuse = machine.of_cluster, now_ms, refuse
        self._under_way = 0  # bulk operations that submitted entries may add

    def screen(self, operation: ops.LogOperation, reply: Reply) -> Reply | None:
        """Refuses the operation and returns None, or returns the reply to submit it with."""
        cluster = self._cluster
        if cluster.level >= SAFE_BULK_PRUNING or not (places := cluster.places_of(operation)):
            return reply
        if not cluster.is_decided(operation):
            if (what := cluster.failure_of(operation, self._now_ms())) is not None:
                reply(self._refuse(SAFE_BULK_PRUNING, what))
                return None
            if cluster.failure_of(operation, self._now_ms(), self._under_way) is not None:
                reply(CROWDED)
                return None
        self._under_way += places

        def decided(outcome: Outcome) -> None:
            self._under_way -= places
            reply(outcome)

        return decided
