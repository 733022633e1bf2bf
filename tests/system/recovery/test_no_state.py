"""Follows "No node has a state" in docs/recovery.md, with the commands on that page."""

import random
import re
import subprocess
from pathlib import Path

import pytest

import lastgood
from lastgood_server.cluster.storage.lost_state import mark_invalid
from lastgood_server.tools.local import LocalClusterError
from lastgood_server.wal.disk import RealDisk
from tests.system.contract_client import get
from tests.system.users import User
from tests.waiting import until

pytestmark = pytest.mark.cluster

MANUAL = Path(__file__).parents[3] / "docs" / "recovery.md"
# The journal is too short to rebuild the state.
SETTINGS = {"journal_bytes_max": 256 << 10, "checkpoint_bytes": 128 << 10, "checkpoint_interval_ms": 200}
REASON = "expected an LMDB file that can be read, found signal SIGALRM while it was read"


def save_rooms(cluster):
    rng = random.Random(1)
    rooms = {f"room-{number}": {"map": rng.randbytes(10_000).hex()} for number in range(40)}
    with lastgood.sync.connect(cluster.endpoints) as store:
        for name, state in rooms.items():
            store.put(name, state)
    for node in cluster.nodes:
        first_segment = Path(node.data, "journal", f"{1:016x}.seg")
        until(lambda path=first_segment: not path.exists(), "the journal was not compacted")
    return rooms


def put_state_back(data):
    section = MANUAL.read_text().split("## No node has a state")[1]
    commands = re.search(r"```sh\n(.*?)```", section, re.DOTALL)[1]
    assert "/var/lib/lastgood" in commands
    subprocess.run(["sh", "-ec", commands.replace("/var/lib/lastgood", f"'{data}'")], check=True)


def assert_serves(cluster, rooms):
    cluster.start()
    cluster.wait_ready(timeout_s=90)
    with lastgood.sync.connect(cluster.endpoints) as store:
        assert {name: store.get(name) for name in rooms} == rooms
        store.put("new", {})
    for node in cluster.nodes:
        until(lambda data=node.data: not list(Path(data).glob("damaged/*/*")), "the old files were not removed")


@pytest.mark.parametrize("node_ids", [["n1", "n2", "n3"], pytest.param(["n1"], marks=pytest.mark.slow)], ids="+".join)
def test_cluster_serves_again_after_states_are_put_back(started, tmp_path, node_ids):
    # A timed checkpoint after the late write would remove the entries that n1 lacks from the other journals.
    cluster = started(nodes=3, settings=SETTINGS | {"checkpoint_interval_ms": 600_000})
    user = User(cluster, tmp_path)
    rooms = save_rooms(cluster)
    cluster.stop(["n1"])  # Its log is now the shortest, so it cannot win an election.
    with lastgood.sync.connect(cluster.endpoints) as store:
        rooms["late"] = {"gold": 1}
        store.put("late", rooms["late"])
    for node in cluster.nodes:
        if node.id != "n1":
            cluster.kill(node.id)
        mark_invalid(RealDisk(), node.data, REASON)
    cluster.start()
    for node in cluster.nodes:
        until(lambda log=cluster.folder / node.id / "node.log": log.read_text().count('"node.started"') == 2)
        status, body = get(f"{node.http}/readyz")
        assert status == 503 and REASON.encode() in body
    until(lambda: user.invoke("status").output.count("recovery.md#no-node-has-a-state") == 3)
    assert user.run("verify", code=1).count("has rejected its state") == 3
    cluster.stop()

    for node_id in node_ids:
        data = cluster.node(node_id).data
        assert "only copy" in " ".join(user.run("verify", data, code=1).split())
        put_state_back(data)
        user.run("verify", data)
    assert_serves(cluster, rooms)


@pytest.mark.slow
def test_single_node_serves_again_if_its_state_was_only_marked(started):
    cluster = started(settings=SETTINGS)
    rooms = save_rooms(cluster)
    cluster.kill("n1")
    data = cluster.node("n1").data
    mark_invalid(RealDisk(), data, REASON)
    with pytest.raises(LocalClusterError, match="no-node-has-a-state"), cluster.up():
        pass
    put_state_back(data)
    assert_serves(cluster, rooms)
