"""Samples of this node over the last hour, for people who open the console after a problem."""

from __future__ import annotations

from collections import deque
from typing import Final

from lastgood import requests
from lastgood.answers import BackedUp, NodeSample, NodeSamples
from lastgood_server.cluster.answer import Answer, Reply, rfc3339
from lastgood_server.cluster.consensus.replica import Replica
from lastgood_server.cluster.service.phase import Phase
from lastgood_server.cluster.service.status.feed import EventFeed
from lastgood_server.cluster.telemetry.metrics import Metrics, memory_limit_bytes, private_bytes
from lastgood_server.cluster.transfer.registry import TransferRegistry
from lastgood_server.node.machine import StateMachine

SAMPLE_S: Final = 10.0
KEPT: Final = 360  # samples of one hour
QUANTILE: Final = 0.99  # of the time that snapshots take


class Samples:
    """Takes a sample every SAMPLE_S. Loop thread only."""

    def __init__(
        self,
        *,
        feed: EventFeed,
        machine: StateMachine,
        metrics: Metrics,
        phase: Phase,
        replica: Replica,
        transfers: TransferRegistry,
    ) -> None:
        self._feed, self._machine, self._metrics = feed, machine, metrics
        self._phase, self._replica, self._transfers = phase, replica, transfers
        self._kept: deque[NodeSample] = deque(maxlen=KEPT)
        self._due_s = 0.0
        self._snapshot_counts: list[int] = []  # the latency histogram at the last sample
        self._changes: int | None = None  # changes applied up to the last sample

    def take_due(self) -> None:
        """Takes a sample if it is time. Called more often than that."""
        now_s = self._replica.now()
        if now_s >= self._due_s:
            self._due_s = now_s + SAMPLE_S
            self._kept.append(self._sample())
            self._snapshot_counts = [*self._metrics.snapshot_latency["ok"].counts]
            self._changes = self._machine.of_cluster.changes if self._phase.caught_up else None

    def _sample(self) -> NodeSample:
        metrics = self._metrics
        took_s = metrics.snapshot_latency["ok"].quantile(QUANTILE, since=self._snapshot_counts)
        at = rfc3339(self._feed.wall_ms()) or ""
        added = self._machine.of_cluster.changes
        # Another node's state may have come in between, and begins to count anew.
        changes = 0 if self._changes is None else max(0, added - self._changes)
        return NodeSample(at, took_s, metrics.rollback_success_rate, private_bytes(), changes)

    def list_samples(self, args: requests.ListSamples, reply: Reply) -> None:
        timed = self._metrics.snapshot_latency
        body = NodeSamples(
            samples=[*self._kept, self._sample()],
            snapshots=sum(timed["ok"].counts),
            snapshots_failed=sum(timed["error"].counts),
            snapshot_s=timed["ok"].quantile(QUANTILE),
            memory_limit_bytes=memory_limit_bytes(),
            backups=[
                BackedUp(prefix, rfc3339(at_ms) or "")
                for prefix, at_ms in self._transfers.backed_up_ms.items()
                if at_ms
            ],
        )
        reply(Answer(200, body))
