"""Membership changes on real nodes: growing and shrinking under load, moving the leader, and replacing a machine."""

import asyncio
import shutil
import time
from pathlib import Path
from typing import Any

import pytest

from lastgood_server.chaos.clients.http_client import SingleAttemptClient
from lastgood_server.chaos.clients.workload import Workload, WorkloadShape
from lastgood_server.chaos.verdict.judge import Judge
from lastgood_server.tools.local import LocalCluster
from tests.system.contract_client import Client
from tests.system.replication.member_requests import addresses, at, change, checks, patiently
from tests.system.users import User
from tests.waiting import until

pytestmark = pytest.mark.cluster
SMALL = {"journal_bytes_max": 256 * 1024, "segment_bytes": 64 * 1024, "checkpoint_bytes": 64 * 1024}


@pytest.fixture
def three(started) -> LocalCluster:
    """Three members, and the files of two more nodes that nobody knows yet."""
    made = started(nodes=3, settings=SMALL)
    for _ in range(2):
        made.add_node()
    return made


def roles(api: Client) -> dict[str, str]:
    return {node["id"]: node["role"] for node in api.good("GET", "/v1/cluster")["nodes"]}


def lead(api: Client, node_id: str) -> None:
    reply = patiently(api, "POST", "/v1/cluster/leader", {"id": node_id})
    assert reply.body.get("leader") == node_id, reply


def join(cluster: LocalCluster, api: Client, node_id: str) -> None:
    reply = patiently(api, "POST", "/v1/cluster/members", addresses(cluster, node_id))
    assert reply.status in (200, 201), reply
    cluster.start([node_id])
    until(lambda: roles(api).get(node_id) in ("follower", "leader"))


@pytest.mark.promise(of="members")
def test_cluster_grows_to_five_nodes_and_shrinks_under_load(three: LocalCluster) -> None:
    asyncio.run(_grow_and_shrink(three))


async def _grow_and_shrink(cluster: LocalCluster) -> None:
    urls = {node_id: cluster.node(node_id).http for node_id in ("n1", "n2", "n3")}
    async with SingleAttemptClient(urls, timeout_s=3) as door:
        workload = Workload(door, seed=3, shape=WorkloadShape(clients=4, spaces=4, think_s=0.03))
        await workload.prepare()
        load = asyncio.create_task(workload.run())
        try:
            await asyncio.to_thread(_changes, cluster)
            # Nodes that start fast leave little time for load.
            await asyncio.to_thread(until, lambda: acknowledged(workload) > 200)
        finally:
            workload.stop()
            await load
    left = {node_id: cluster.node(node_id).http for node_id in ("n3", "n4", "n5")}
    async with SingleAttemptClient(left, timeout_s=30) as door:
        judge = Judge(door, workload.spaces)
        await judge.check_piece(workload.history.ops)
        findings = await judge.findings()
    assert all(finding.holds for finding in findings), findings


def acknowledged(workload: Workload) -> int:
    return sum(op.outcome == "ok" for op in list(workload.history.ops))


def _changes(cluster: LocalCluster) -> None:
    api = at(cluster, "n3")  # a member before, in between and afterwards
    join(cluster, api, "n4")
    # The leader dies with the change: it is made or it is not, and asking again is safe.
    leader = until(lambda: api.good("GET", "/v1/cluster")["leader"])
    if leader == "n3":
        lead(api, "n1")
        leader = "n1"
    api.ask("POST", "/v1/cluster/members", addresses(cluster, "n5"))
    cluster.kill(leader)
    join(cluster, api, "n5")
    cluster.start([leader])
    assert set(roles(api)) == {"n1", "n2", "n3", "n4", "n5"}
    until(lambda: all(node["state"] == "ready" for node in api.good("GET", "/v1/cluster")["nodes"]))
    lead(api, "n2")
    for node_id in ("n2", "n1"):  # the leader itself, and another one
        change(api, "DELETE", f"/v1/cluster/members/{node_id}")
    until(lambda: checks(cluster, "n2").get("member", {}).get("ok") is False)
    assert "was removed" in checks(cluster, "n2")["member"]["detail"]
    until(lambda: set(roles(api)) == {"n3", "n4", "n5"})
    until(lambda: api.ask("GET", "/v1/spaces").status == 200)  # roles were the leader's: now n3 has applied as much
    added = api.good("GET", "/v1/events?index=0&types=member.added,member.removed")
    assert [(event["type"], event["id"]) for event in added] == [
        ("member.added", "n4"),
        ("member.added", "n5"),
        ("member.removed", "n2"),
        ("member.removed", "n1"),
    ]


def test_dead_machine_is_replaced_and_invalid_changes_are_rejected(three: LocalCluster) -> None:
    cluster = three
    api = at(cluster, "n1")
    api.good("PUT", "/v1/spaces/room", {})
    blocks = [bytes([number]) * 60_000 for number in range(1, 21)]  # more than the journal keeps
    for number, block in enumerate(blocks):
        assert patiently(api, "PUT", f"/v1/spaces/room/data?offset={number * 60_000}", block).status == 200

    # refused, and why
    for body in (
        {**addresses(cluster, "n4"), "raft": "nowhere"},
        {**addresses(cluster, "n4"), "raft": "127.0.0.1:99999"},
        {**addresses(cluster, "n4"), "http": "ftp://127.0.0.1:1"},
        {**addresses(cluster, "n4"), "id": "../n4"},
    ):
        assert api.ask("POST", "/v1/cluster/members", body).status == 400
    assert api.ask("POST", "/v1/cluster/members", addresses(cluster, "n2")).status == 200
    assert api.ask("POST", "/v1/cluster/members", {**addresses(cluster, "n4"), "id": "n2"}).status == 409
    assert api.ask("POST", "/v1/cluster/members", {**addresses(cluster, "n2"), "id": "n4"}).status == 409
    assert api.ask("DELETE", "/v1/cluster/members/n4").status == 404
    assert api.ask("POST", "/v1/cluster/leader", {"id": "n4"}).status == 404

    # a machine dies with its disk; meanwhile no healthy one may go
    lead(api, "n1")
    cluster.kill("n2")
    until(lambda: {node["id"]: node["state"] for node in api.good("GET", "/v1/cluster")["nodes"]}["n2"] == "down")
    refused = until(lambda: (reply := api.ask("DELETE", "/v1/cluster/members/n3")).status == 409 and reply)
    assert "no majority" in refused.body["detail"]
    shutil.rmtree(cluster.node("n2").data)
    cluster.start(["n2"])
    assert "members remove n2" in until(lambda: checks(cluster, "n2").get("disk"))["detail"]
    change(api, "DELETE", "/v1/cluster/members/n2")
    assert "is not a member yet" in until(lambda: checks(cluster, "n2").get("member"))["detail"]

    # two at once; then the new incarnation joins by itself, with all that there is
    change(api, "POST", "/v1/cluster/members", addresses(cluster, "n2"))
    second = api.ask("POST", "/v1/cluster/members", addresses(cluster, "n4"))
    assert second.status in (409, 201), second  # 201 if n2 was quicker
    if second.status == 409:
        assert "in progress" in second.body["detail"]
    else:
        change(api, "DELETE", "/v1/cluster/members/n4")
    until(lambda: roles(api).get("n2") in ("follower", "leader"))
    there = at(cluster, "n2")
    until(lambda: there.ask("GET", "/readyz").status == 200)
    assert there.raw("GET", "/v1/spaces/room/data?consistency=stale").body == b"".join(blocks)
    assert any(row["direction"] == "in" for row in there.good("GET", "/v1/transfers")), "it came by an install"
    assert [row["id"] for row in User(cluster, cluster.folder).json("members", "list")] == ["n1", "n2", "n3"]


@pytest.mark.slow
def test_node_with_an_outdated_journal_does_not_make_a_restart_safe(three: LocalCluster) -> None:
    """The node is connected but acknowledges nothing, so stopping another node would block all writes."""
    api, data = at(three, "n1"), three.node("n3").data

    def seen() -> dict[str, Any]:
        return {node["id"]: node for node in api.good("GET", "/v1/cluster")["nodes"]}["n3"]

    api.good("PUT", "/v1/spaces/room", {})
    lead(api, "n1")
    until(lambda: api.ask("GET", "/v1/cluster/members/n2/safe-to-restart").status == 200)
    three.stop(["n3"])
    older = shutil.copytree(data, f"{data}.older")
    three.start(["n3"])
    api.good("PUT", "/v1/spaces/room/data?offset=0", b"more")
    until(lambda: seen()["state"] == "ready" and seen()["lag_entries"] == 0)
    three.stop(["n3"])
    shutil.rmtree(data)
    Path(older).rename(data)
    three.start(["n3"])
    assert "is an older one" in until(lambda: checks(three, "n3").get("disk"))["detail"]
    until(lambda: seen()["reachable"] and seen()["state"] == "down")
    refused = api.ask("GET", "/v1/cluster/members/n2/safe-to-restart")
    assert refused.status == 409 and "n3 is not acknowledging entries" in refused.body["detail"]


@pytest.mark.slow
def test_node_keeps_writes_that_its_peers_lost_until_it_rejoins(three: LocalCluster) -> None:
    """After an outage of all nodes, n2 returns with an older copy of its disk, and n3 has missed the last writes."""
    api, data = at(three, "n1"), three.node("n2").data
    api.good("PUT", "/v1/spaces/room", {})
    api.good("PUT", "/v1/spaces/room/data?offset=0", b"old")
    three.stop(["n2"])
    older = shutil.copytree(data, f"{data}.older")
    three.start(["n2"])
    three.wait_ready(node_ids=["n2"])
    three.stop(["n3"])
    for content in (b"new", b"end"):
        assert patiently(api, "PUT", "/v1/spaces/room/data?offset=0", content).status == 200
    for _ in range(10):  # after 0.1 s in which it runs, its disk knows that the last one was committed, too
        api.raw("GET", "/v1/spaces/room/data")
        time.sleep(0.05)
    three.kill("n1")
    three.kill("n2")
    shutil.rmtree(data)
    Path(older).rename(data)
    three.start(["n2", "n3"])
    three.wait_ready(node_ids=["n2", "n3"])
    others = at(three, "n2", "n3")
    assert others.good("GET", "/v1/spaces/room/data") == b"old"
    three.start(["n1"])
    assert "acknowledged writes are lost" in until(lambda: checks(three, "n1").get("disk"))["detail"]
    assert api.raw("GET", "/v1/spaces/room/data?consistency=stale").body == b"end", "it still has them"
    until(lambda: {node["id"]: node["state"] for node in api.good("GET", "/v1/cluster")["nodes"]}["n1"] == "down")
    assert others.ask("GET", "/v1/cluster/members/n2/safe-to-restart").status == 409
    change(others, "DELETE", "/v1/cluster/members/n1")
    three.stop(["n1"])
    shutil.rmtree(three.node("n1").data)
    join(three, others, "n1")
    assert patiently(api, "GET", "/v1/spaces/room/data").body == b"old"


@pytest.mark.promise(of="members")
def test_single_node_cluster_moves_to_another_node(started) -> None:
    cluster = started()
    cluster.add_node()
    api = at(cluster, "n1")
    while (refused := api.ask("DELETE", "/v1/cluster/members/n1")).status == 503:  # it is ready to read first
        time.sleep(0.05)
    assert refused.status == 409
    join(cluster, api, "n2")
    lead(api, "n2")
    change(api, "DELETE", "/v1/cluster/members/n1")
    two = at(cluster, "n2")
    assert set(roles(two)) == {"n2"}
    two.good("PUT", "/v1/spaces/alone", {})
