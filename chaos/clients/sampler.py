"""Samples the cluster once a second for the timeline: the leader, the lag of each node, and the clients' throughput."""

from __future__ import annotations

import asyncio
from collections import Counter
from typing import Any, Final

from lastgood_server.chaos.clients.http_client import JudgeClient
from lastgood_server.chaos.clients.workload import Workload
from lastgood_server.chaos.timeline import FaultTimeline

EVERY_S: Final = 1.0
ASK_S: Final = 0.7


class Sampler:
    """`run` until it is cancelled."""

    def __init__(self, door: JudgeClient, workload: Workload, timeline: FaultTimeline) -> None:
        self._door, self._workload, self._timeline = door, workload, timeline
        self._leader: tuple[str | None, int] = (None, -1)

    async def run(self) -> None:
        while True:
            started = self._timeline.seconds()
            await self._look()
            self._load()
            await asyncio.sleep(max(0.0, EVERY_S - (self._timeline.seconds() - started)))

    async def _look(self) -> None:
        nodes = list(self._door.urls)
        replies = await asyncio.gather(*(self._door.get(node, "/v1/cluster", timeout_s=ASK_S) for node in nodes))
        views = {
            node: reply.body
            for node, reply in zip(nodes, replies, strict=True)
            if reply.outcome == "ok" and isinstance(reply.body, dict)
        }
        self._note_leader(views)
        rows: dict[str, dict[str, Any]] = {}
        for node in nodes:
            view = views.get(node)
            own = next((row for row in view["nodes"] if row["id"] == node), None) if view else None
            rows[node] = {
                "answers": view is not None,
                "role": own["role"] if own else None,
                "state": own["state"] if own else None,
                "has_leader": view["leader"] is not None if view else None,
                "term": view["term"] if view else None,
                "commit": view["commit_index"] if view else None,
                "applied": view["applied_index"] if view else None,
            }
        top = max((row["commit"] for row in rows.values() if row["commit"] is not None), default=None)
        for row in rows.values():
            known = top is not None and row["applied"] is not None
            row["lag"] = max(0, top - row["applied"]) if known else None
        self._timeline.add("sample", nodes=rows)

    def _note_leader(self, views: dict[str, Any]) -> None:
        known = [(view["leader"], int(view["term"] or 0)) for view in views.values() if view.get("leader")]
        newest = max(known, key=lambda row: row[1]) if known else (None, self._leader[1])
        if newest != self._leader:
            self._leader = newest
            self._timeline.add("leader", leader=newest[0], term=newest[1])

    def _load(self) -> None:
        """Of the operations that ended since the last look."""
        done, self._workload.finished = self._workload.finished, []
        took = sorted(seconds for _, outcome, seconds in done if outcome == "ok")
        self._timeline.add(
            "load",
            outcomes=dict(Counter(outcome for _, outcome, _ in done)),
            kinds=dict(Counter(kind for kind, outcome, _ in done if outcome == "ok")),
            p50_ms=round(1000 * took[len(took) // 2], 2) if took else None,
            p99_ms=round(1000 * took[len(took) * 99 // 100], 2) if took else None,
            max_ms=round(1000 * took[-1], 2) if took else None,
        )
