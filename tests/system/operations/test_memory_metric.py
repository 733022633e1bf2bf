"""The metric behind the alert `LastgoodMemoryHigh` counts a node's sandboxes."""

from lastgood import sync
from lastgood_server.cluster.telemetry.memory_usage import process_memory
from lastgood_server.tools.local import LocalCluster
from tests.system.contract_client import get_json
from tests.system.users import metric

SANDBOX_BYTES_MIN = 8 << 20


def test_private_memory_includes_the_sandboxes(running: LocalCluster) -> None:
    (url,) = running.endpoints
    with sync.connect(url) as store:
        room = store.space("room", create=True)
        room.save({"gold": 10})
        room.snapshot("good")
    get_json(f"{url}/v1/spaces/room/state/diff?from=good")
    own_bytes = process_memory(running.pid_of(running.ids[0])).private_bytes
    assert metric(url, "memory_private_bytes") > own_bytes + SANDBOX_BYTES_MIN
