"""Clients whose endpoints include nodes that are running, but are cut off or have been removed."""

import asyncio
import json
from contextlib import aclosing

import pytest

import lastgood
from lastgood_server.chaos.network.proxied import Fabric
from lastgood_server.tools.probe import cluster_view, leader_of
from tests.system.users import User
from tests.waiting import eventually, until

pytestmark = [pytest.mark.elections, pytest.mark.cluster, pytest.mark.slow]


@pytest.fixture
def proxied_cluster(tmp_path):
    with Fabric() as fabric, fabric.cluster(tmp_path / "cluster").up() as cluster:
        yield cluster, fabric


def wait_until_only_n1_lacks_a_leader(cluster):
    until(lambda: (cluster_view(cluster.node("n1").http) or {"leader": "unknown"})["leader"] is None)
    until(lambda: leader_of(cluster.endpoints[1:]) in ("n2", "n3"))


@pytest.mark.parametrize(("fault", "warning"), [("cut off", "is cut off"), ("removed", "is no longer a member")])
def test_status_comes_from_an_endpoint_that_knows_a_leader(proxied_cluster, tmp_path, fault, warning):
    cluster, fabric = proxied_cluster
    user = User(cluster, tmp_path)
    assert "warning" not in user.invoke("members", "list").stderr
    if fault == "removed":
        user.run("members", "remove", "n1")
    else:
        fabric.isolate("n1")
    wait_until_only_n1_lacks_a_leader(cluster)
    # The leader reports n1 as down once it misses acknowledgements, but gives up the connection only later.
    until(lambda: not any(node["id"] == "n1" and node["reachable"] for node in user.json("status")["nodes"]))

    for command in (["status"], ["members", "list"]):
        result = user.invoke(*command, "--json")
        document = json.loads(result.stdout)
        states = {node["id"]: node["state"] for node in (document["nodes"] if command == ["status"] else document)}
        assert states == {"n2": "ready", "n3": "ready"} | ({"n1": "down"} if fault == "cut off" else {})
        assert f"n1 at {cluster.node('n1').http} is running, but {warning}" in " ".join(result.stderr.split())
    assert user.json("status", "--endpoints", cluster.node("n1").http)["leader"] is None


async def follow(items, received):
    async with aclosing(items):
        async for item in items:
            received.append(item)


@pytest.mark.parametrize("fault", ["cut off", "removed"])
async def test_watch_and_event_reader_warn_once_for_each_outage(proxied_cluster, tmp_path, caplog, fault):
    cluster, fabric = proxied_cluster
    user = User(cluster, tmp_path)
    versions, events = [], []

    def warning_counts():
        messages = [record.getMessage() for record in caplog.records if record.name == "lastgood.watch"]
        return [sum(text.startswith(subject) for text in messages) for subject in ("the watch", "the reader of events")]

    async with lastgood.connect(cluster.node("n1").http, timeout_s=6, unreachable_s=3) as store:
        room = await store.space("room", create=True)
        readers = [
            asyncio.create_task(follow(room.watch(), versions)),
            asyncio.create_task(follow(store.events(types="snapshot.created", after=0), events)),
        ]
        await eventually(lambda: versions)
        for outage_count in (1,) if fault == "removed" else (1, 2):
            if fault == "removed":
                await asyncio.to_thread(user.run, "members", "remove", "n1")
            else:
                await asyncio.to_thread(fabric.isolate, "n1")
            await eventually(lambda: min(warning_counts()) >= outage_count)  # noqa: B023
            await asyncio.sleep(4)  # both fail again in this time
            assert warning_counts() == [outage_count] * 2
            assert not any(reader.done() for reader in readers)
            if fault == "cut off":
                await asyncio.to_thread(fabric.heal)
                await asyncio.to_thread(cluster.wait_ready)
                written = await room.write(0, b"x")
                await room.snapshot(label=f"after-{outage_count}")
                await eventually(lambda: versions[-1].lvc == written.lvc and len(events) >= outage_count)  # noqa: B023
                await asyncio.sleep(4)  # an idle event stream reports its position within this time
        for reader in readers:
            reader.cancel()
        await asyncio.gather(*readers, return_exceptions=True)
