"""Samples the cluster once a second for the timeline: the leader, the lag of each node, and the clients' throughput."""

import asyncio
from collections import Counter
from typing import Any, Final

from lastgood_server.chaos.clients.http_client import SingleAttemptClient
from lastgood_server.chaos.clients.workload import Workload
from lastgood_server.chaos.timeline import FaultTimeline

INTERVAL_S: Final = 1.0
REQUEST_TIMEOUT_S: Final = 0.7


class Sampler:
    """Adds samples to the timeline until the task that executes `run` is cancelled."""

    def __init__(self, client: SingleAttemptClient, workload: Workload, timeline: FaultTimeline) -> None:
        self._client = client
        self._workload = workload
        self._timeline = timeline
        self._leader: str | None = None
        self._term = -1

    async def run(self) -> None:
        while True:
            started = self._timeline.seconds()
            await self._sample_nodes()
            self._sample_load()
            await asyncio.sleep(max(0.0, INTERVAL_S - (self._timeline.seconds() - started)))

    async def _sample_nodes(self) -> None:
        nodes = list(self._client.urls)
        responses = await asyncio.gather(
            *(self._client.get(node, "/v1/cluster", timeout_s=REQUEST_TIMEOUT_S) for node in nodes)
        )
        # A view is the status of the cluster as one node reports it.
        views = {
            node: response.body
            for node, response in zip(nodes, responses, strict=True)
            if response.outcome == "ok" and isinstance(response.body, dict)
        }
        self._record_leader_change(views)
        rows: dict[str, dict[str, Any]] = {}
        for node in nodes:
            view = views.get(node)
            own_status = next((row for row in view["nodes"] if row["id"] == node), None) if view else None
            rows[node] = {
                "answers": view is not None,  # whether the node responded
                "role": own_status["role"] if own_status else None,
                "state": own_status["state"] if own_status else None,
                "has_leader": view["leader"] is not None if view else None,
                "term": view["term"] if view else None,
                "commit": view["commit_index"] if view else None,
                "applied": view["applied_index"] if view else None,
            }
        highest_commit = max((row["commit"] for row in rows.values() if row["commit"] is not None), default=None)
        for row in rows.values():
            is_lag_known = highest_commit is not None and row["applied"] is not None
            row["lag"] = max(0, highest_commit - row["applied"]) if is_lag_known else None
        self._timeline.add("sample", nodes=rows)

    def _record_leader_change(self, views: dict[str, Any]) -> None:
        reported_leaders = [(view["leader"], int(view["term"] or 0)) for view in views.values() if view.get("leader")]
        leader, term = max(reported_leaders, key=lambda leader_and_term: leader_and_term[1], default=(None, self._term))
        if (leader, term) != (self._leader, self._term):
            self._leader = leader
            self._term = term
            self._timeline.add("leader", leader=leader, term=term)

    def _sample_load(self) -> None:
        """Records the outcomes and latencies of the operations that finished since the previous sample."""
        finished_ops = self._workload.finished_ops
        self._workload.finished_ops = []
        latencies_s = sorted(seconds for _, outcome, seconds in finished_ops if outcome == "ok")
        self._timeline.add(
            "load",
            outcomes=dict(Counter(outcome for _, outcome, _ in finished_ops)),
            kinds=dict(Counter(kind for kind, outcome, _ in finished_ops if outcome == "ok")),
            p50_ms=round(1000 * latencies_s[len(latencies_s) // 2], 2) if latencies_s else None,
            p99_ms=round(1000 * latencies_s[len(latencies_s) * 99 // 100], 2) if latencies_s else None,
            max_ms=round(1000 * latencies_s[-1], 2) if latencies_s else None,
        )
