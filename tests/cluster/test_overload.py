"""Ten times what the cluster can do: what is accepted stays quick, the rest hears so at once, and memory stays flat."""

from __future__ import annotations

import asyncio
import time

import pytest

import lastgood
from lastgood_server.chaos import openloop
from lastgood_server.tools.local import LocalCluster
from tests.cluster.users import get_json, metric, resident_bytes

pytestmark = pytest.mark.cluster
MIB = 1 << 20
STREAMS = 32  # of 1,024 open requests each: without a bound on the queue's age they would wait for seconds
SECONDS = 4.0
GROWN_MAX = 160 * MIB  # queue, replies and Python's own pools; an unbounded queue grows by that in a second or two
AGE_MS = 250
NARROW = {"batch_operations_max": 2, "batches_in_flight_max": 1}  # a capacity that any generator can offer ten times
WAITED_S_MAX = 1.024  # in the queue, as the node itself saw it: the bound on age, a batch on its way, a slow machine


async def watch(cluster: LocalCluster, node_id: str, ended: asyncio.Event) -> list[int]:
    """Resident bytes of the node, four times a second."""
    found = []
    while not ended.is_set():
        found.append(resident_bytes(cluster, node_id))
        await asyncio.sleep(0.25)
    return found


def view(url: str) -> tuple[str, int]:
    body = get_json(f"{url}/v1/cluster")
    return body["leader"], body["term"]


async def test_ten_times_the_load(started) -> None:
    small = {"checkpoint_bytes": 4 * MIB, "undo_bytes_total": 16 * MIB}
    three = started(settings={**small, "queue_age_ms_max": AGE_MS, **NARROW})
    async with lastgood.connect(three.endpoints) as store:
        for number in range(STREAMS):
            await store.space(f"load-{number}", create=True)
    leader, term = view(three.endpoints[0])
    url = three.node(leader).http
    capacity = (await openloop.run(url, streams=4, seconds=1.5, rate=None)).rate(200)
    ended = asyncio.Event()
    watching = asyncio.create_task(watch(three, leader, ended))
    load = await openloop.run(url, streams=STREAMS, seconds=SECONDS, rate=10 * capacity)
    ended.set()
    memory = await watching
    assert set(load.statuses) <= {200, 429}, load.statuses
    assert load.unanswered == 0
    assert load.statuses[429] > 2 * load.statuses[200], "there was no overload"
    assert load.statuses[200] > capacity * SECONDS / 10, "the overload brought the service down"
    print(f"{capacity=:.0f}/s {load.statuses} p50={load.quantile(200, 0.5):.3f}s p99={load.quantile(200, 0.99):.3f}s")
    within, every = (metric(url, f'queue_wait_seconds_bucket{{le="{most}"}}') for most in (WAITED_S_MAX, "+Inf"))
    assert within > 0.75 * every, f"only {within} of {every} batches waited for less than {WAITED_S_MAX} s"
    assert max(memory) - memory[0] < GROWN_MAX
    assert view(three.endpoints[0]) == (leader, term), "the load has cost the leader its place"
    began = time.monotonic()
    async with lastgood.connect(three.endpoints) as store:
        await (await store.space("load-0")).write(0, b"afterwards")
    assert time.monotonic() - began < 3, "the queue was not empty when the load had ended"
