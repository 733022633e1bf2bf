"""At ten times the cluster's capacity, accepted requests stay fast and the rest are rejected immediately.

`python -m benchmarks overload` does the same at full speed, and monitors the leader's memory.
"""

import pytest

import lastgood
from lastgood_server.chaos.clients import openloop
from lastgood_server.chaos.network.proxied import Fabric
from tests.system.contract_client import get_json
from tests.system.users import metric
from tests.waiting import PATIENT, eventually

pytestmark = [pytest.mark.cluster, pytest.mark.promise(of="overload")]
STREAMS = 32
SECONDS = 4.0
# Slow links and small batches set the capacity, because a machine's own speed changes from one second to the next.
DELAY_MS = 5
SETTINGS = PATIENT | {"batch_operations_max": 2, "batches_in_flight_max": 1, "queue_age_ms_max": 250}
CAPACITY_MAX = SETTINGS["batch_operations_max"] * 1000 / (2 * DELAY_MS)  # writes/s: one batch for each round trip
WAITED_S_MAX = 1.024  # in the queue, as the node itself saw it: the bound on age, a batch on its way, a slow machine
# No burst makes up for a stall of this process: a node whose queue has run empty knows no pace, and would take it all.
CATCH_UP_S = 0.04


@pytest.fixture
def three(tmp_path):
    with Fabric() as fabric, fabric.cluster(tmp_path / "cluster", settings=SETTINGS).up() as cluster:
        for pair in fabric.pairs():
            fabric.shape(*pair, delay_ms=DELAY_MS)
        yield cluster


def view(url: str) -> tuple[str, int]:
    body = get_json(f"{url}/v1/cluster")
    return body["leader"], body["term"]


async def test_tenfold_overload_is_shed_without_an_election(three) -> None:
    async with lastgood.connect(three.endpoints) as store:
        for number in range(STREAMS):
            await store.space(f"load-{number}", create=True)
    leader, term = view(three.endpoints[0])
    url = three.node(leader).http

    def is_quick() -> bool:
        within, every = (metric(url, f'queue_wait_seconds_bucket{{le="{most}"}}') for most in (WAITED_S_MAX, "+Inf"))
        print(f"{within} of {every} batches waited for less than {WAITED_S_MAX} s")
        return within > 0.75 * every

    async def until(load: openloop.Load) -> None:
        """A leader that stalls before it knows its pace takes all that comes meanwhile, as docs/limits.md says. The
        load then goes on until these are few among all batches. Without a bound on the wait they never are."""
        await eventually(lambda: load.statuses[429] > 2 * load.statuses[200], "there was no overload")
        await eventually(is_quick, "writes wait too long", timeout_s=180)

    rate = 10 * CAPACITY_MAX
    load = await openloop.run(url, streams=STREAMS, seconds=SECONDS, rate=rate, catch_up_s=CATCH_UP_S, until=until)
    print(f"{load.statuses} p50={load.quantile(200, 0.5):.3f}s p99={load.quantile(200, 0.99):.3f}s")
    assert set(load.statuses) == {200, 429}, load.statuses
    assert load.unanswered == 0
    assert load.statuses[200] > STREAMS, "the overload brought the service down"
    assert view(three.endpoints[0]) == (leader, term), "the load has cost the leader its place"
    async with lastgood.connect(three.endpoints) as store:
        await (await store.space("load-0")).write(0, b"afterwards")
