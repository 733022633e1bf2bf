"""Nodes that are ready but unreachable for their peers, and nodes whose addresses have changed."""

import os
from dataclasses import replace
from pathlib import Path

import pytest

import lastgood
from lastgood_server.chaos.network.proxied import Fabric, bound_socket
from lastgood_server.cluster.config import Peer, load_config
from lastgood_server.tools.local import LocalCluster, free_ports
from lastgood_server.tools.local_config import write_config
from lastgood_server.tools.probe import cluster_view, ready, ready_checks
from tests.system.contract_client import get
from tests.system.users import User
from tests.waiting import PATIENT, until

pytestmark = pytest.mark.cluster


@pytest.fixture
def nowhere():
    """An address at which nothing listens."""
    with bound_socket() as held:
        yield f"127.0.0.1:{held.getsockname()[1]}"


def options(node, **other: str) -> list[str]:
    given = {"raft": node.raft, "bulk": node.bulk, "http": node.http} | other
    return [word for kind, address in given.items() for word in (f"--{kind}", address)]


def grow(cluster: LocalCluster, user: User, **other: str):
    node = cluster.node(cluster.add_node())
    cluster.start([node.id])
    until(lambda: user.invoke("members", "add", node.id, *options(node, **other), "--wait", 60).exit_code == 0)
    return node


def lead(user: User, node_id: str) -> None:
    until(lambda: user.invoke("leader", "move", node_id).exit_code == 0)


@pytest.mark.slow
def test_restart_is_safe_only_if_the_remaining_nodes_are_connected(tmp_path: Path) -> None:
    with Fabric() as fabric, fabric.cluster(tmp_path / "cluster", settings=PATIENT).up() as cluster:
        user = User(cluster, tmp_path)
        fabric.cut("n2", "n3", listeners=["raft"])
        fabric.cut("n3", "n2", listeners=["raft"])
        fabric.reset("n2", "n3")

        def refused() -> bool:
            lead(user, "n1")
            return "n2 and n3 have no connection to each other" in user.invoke("safe-to-restart", "n1").output

        until(refused)
        user.run("safe-to-restart", "n2", "--wait", 60)
        user.run("safe-to-restart", "n1", "--wait", "300ms", code=1)
        fabric.heal()
        user.run("safe-to-restart", "n1", "--wait", 60)


def test_node_with_an_outdated_address_connects_to_its_peers(started, tmp_path: Path, nowhere: str) -> None:
    def peers_of(node_id: str, nodes) -> list[Peer]:
        return [Peer(one.id, nowhere if one.id == "n2" != node_id else one.raft, one.bulk, one.http) for one in nodes]

    cluster = started(nodes=3, peers_of=peers_of)
    user = User(cluster, tmp_path)
    user.run("safe-to-restart", "n1", "--wait", 60)
    cluster.stop(["n1"])
    user.run("space", "create", "room")


def test_leader_with_a_wrong_url_gets_requests_and_can_be_corrected(started, tmp_path: Path, nowhere: str) -> None:
    cluster = started()
    user, first = User(cluster, tmp_path), cluster.endpoints[0]
    second = grow(cluster, user, http=f"http://{nowhere}")
    user.run("safe-to-restart", "n1", "--wait", "1h", code=1)  # two voters: waiting can't help
    lead(user, "n2")
    assert until(lambda: (found := get(f"{first}/v1/spaces/room", method="PUT")[0]) < 500 and found) in (200, 201)
    content = os.urandom(3 << 20)
    with lastgood.sync.connect(first) as store:
        store.space("room").write(0, content)
        assert store.space("room").read(0, len(content)) == content
    until(lambda: f"n2: its http address http://{nowhere} does not answer (Connection refused)" in user.run("status"))
    assert "is that of member n1" in user.run("members", "update", "n2", "--http", first, code=1)
    assert user.json("members", "update", "n2", "--http", second.http)["raft"] == second.raft
    until(lambda: "address" not in user.run("status"))


def test_added_members_find_each_other_at_new_addresses(started, tmp_path: Path) -> None:
    cluster = started()
    user = User(cluster, tmp_path)
    old = [grow(cluster, user) for _ in range(2)]
    user.run("space", "create", "room")
    cluster.stop()
    ports = (f"127.0.0.1:{port}" for port in free_ports(4))
    moved = tuple(Peer(node.id, next(ports), next(ports), node.http) for node in old)
    for peer in moved:
        config = load_config(str(cluster.folder / peer.id / "node.toml"), {})
        write_config(cluster.folder, replace(config, peers=moved, raft_listen=peer.raft, bulk_listen=peer.bulk))
    cluster.start(["n2", "n3"])  # the founder, whose address all would know, stays away
    until(lambda: all(ready(ready_checks(peer.http)) for peer in moved))
    user.environ["LASTGOOD_ENDPOINTS"] = moved[0].http
    until(lambda: f"n3: its bulk address {old[1].bulk} does not answer" in user.run("status"))
    assert "member.other_addresses" in (cluster.folder / "n3" / "node.log").read_text()
    for peer in moved:
        user.run("members", "update", peer.id, *options(peer))
    until(lambda: "address" not in user.run("status"))
    assert [node["raft"] for node in cluster_view(moved[1].http)["nodes"][1:]] == [peer.raft for peer in moved]
    assert user.names() == {"room"}


def test_member_add_validates_addresses_and_does_not_undo_a_removal(started, tmp_path: Path, nowhere: str) -> None:
    cluster = started(secure=True)
    trust = cluster.trust()
    (tmp_path / "token").write_text(trust.token)
    user = User(cluster, tmp_path, LASTGOOD_CACERT=str(trust.cafile), LASTGOOD_TOKEN_FILE=str(tmp_path / "token"))
    add = ("members", "add", "n2", "--raft", nowhere, "--bulk", nowhere.replace("127.0.0.1", "localhost"), "--http")
    assert "must begin with https://" in user.invoke(*add, f"http://{nowhere}").output
    assert [member["id"] for member in user.json("members", "list")] == ["n1"]
    with user.start(*add, f"https://{nowhere}", "--wait", "60") as adding:
        until(lambda: user.invoke("members", "remove", "n2").exit_code == 0)
        assert b"was removed" in adding.communicate(timeout=90)[1]
    assert [member["id"] for member in user.json("members", "list")] == ["n1"]
