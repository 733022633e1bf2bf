"""A node whose state has diverged reports it, stops serving, and recovers through a snapshot transfer."""

import json
from concurrent.futures import ThreadPoolExecutor

import pytest

import lastgood
from lastgood_server.chaos.damage.bench import SETTINGS
from lastgood_server.chaos.run import PLANTED_COMMAND
from lastgood_server.tools.local import NODE_COMMAND, LocalCluster
from tests.system.contract_client import get
from tests.system.users import make_leader, metric
from tests.waiting import until

pytestmark = [pytest.mark.cluster, pytest.mark.promise(of="replicas")]


@pytest.fixture
def planted(started):
    """Three nodes, of which n3 writes wrong bytes where a transaction's id says so."""

    def launch(node_id, command, environ):
        if node_id == "n3":
            command = [*PLANTED_COMMAND, "state-differs", *command[len(NODE_COMMAND) :]]
        return command, environ

    return started(nodes=3, settings={**SETTINGS, "audit_interval_ms": 200}, launch=launch)


def test_diverged_node_stops_serving_and_recovers(planted: LocalCluster) -> None:
    url = planted.node("n3").http
    with lastgood.sync.connect(planted.endpoints) as store:
        room = store.space("room", create=True)
        for number in range(40):
            room.write(number * 5000, b"%05d" % number * 1000)
        make_leader(store, "n3")  # the worst place to differ
        with ThreadPoolExecutor(1) as watcher:
            watched = watcher.submit(get, f"{url}/v1/events?types=node.diverged&wait=50s")
            # A local event reaches only readers that already wait. Streams and the scrape are open requests too.
            until(lambda: metric(url, "http_requests_open") >= metric(url, "stream_connections") + 2, "nobody watches")
            room.tx([(7, b"what the log says")], tx_id="differs-1")
            (event,) = json.loads(watched.result()[1])
        assert metric(url, "audits_diverged_total") == 1
        assert event["node"] == "n3" and event["expected"] != event["found"] and event["index"] > 0
        until(lambda: get(f"{url}/readyz")[0] == 200, "n3 never came back")
        room.write(300_000, b"afterwards")
        expected = room.read(0, 300_010)
        for node in planted.nodes:
            status, body = get(f"{node.http}/v1/spaces/room/data?offset=0&length=300010")
            assert (status, body) == (200, expected), node.id
        before = metric(url, "audit_index")
        until(lambda: room.write(0, b"more") and metric(url, "audit_index") > before, "they never agreed again")
        assert metric(url, "states_fetched_total") >= 1
        assert metric(url, "audits_diverged_total") == 1
    log = (planted.folder / "n3" / "node.log").read_text()
    assert '"node.diverged"' in log and '"state.fetched"' in log
