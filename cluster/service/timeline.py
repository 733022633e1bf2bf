"""Resolves times such as `10m ago` by the leader's clock, which each log entry records.

The log also shows jumps of earlier leaders' clocks (node/tables/clock_jumps.py). The clocks of clients and other nodes
are not used.
"""

from __future__ import annotations

from datetime import timedelta
from functools import partial
from typing import Any, Final

from lastgood import requests
from lastgood.names import ago_of
from lastgood_server.cluster.answer import Answer, ProblemError, rfc3339
from lastgood_server.cluster.service.host import NodeParts
from lastgood_server.cluster.threads import called_back

SET_BACK: Final = (
    "the leader's clock was set back since, and has shown the same time again: name a snapshot, or an LVC as "
    "`lastgood wal` lists them"
)


async def time_ago(host: NodeParts, ago_ms: int, *, forwarded: bool = False) -> str:
    """Returns the time that the leader's clock showed so long ago (RFC 3339). Without a known leader, or with one of an
    older release, this node's own view counts. Raises ProblemError."""
    leader = host.replica.leader
    if not forwarded and leader not in (None, host.config.id):
        asked = requests.GetTime(ago_ms=ago_ms)
        answer: Answer = await called_back(partial(host.forwarder.call, leader, "getTime", asked))
        body: Any = answer.body
        if answer.status == 200:
            return str(body["at"])
        if body["code"] == "outside_window":
            raise ProblemError.of(answer)
    clock, now_ms = host.machine.registry.jumps, host.pipeline.stamper.stamp()
    at_ms = clock.ago(ago_ms, now_ms, host.feed.wall_ms())
    if at_ms is None:
        raise ProblemError("outside_window", SET_BACK)
    return rfc3339(max(0, at_ms)) or ""


async def with_time(host: NodeParts, moment: str) -> str:
    """Adds to `10m ago` the time that it means, because it may also be a label. Returns any other moment unchanged.
    Raises ProblemError."""
    ago = ago_of(moment)
    return moment if ago is None else f"{moment}={await time_ago(host, ago // timedelta(milliseconds=1))}"
