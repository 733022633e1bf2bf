"""Deadlines in virtual time: reads on every node, elections, outages, snapshot transfers and full disks."""

import json
from collections.abc import Iterator
from dataclasses import replace

import pytest

from lastgood_server.chaos.sim.cluster.node import SimNode
from lastgood_server.chaos.sim.cluster.older_copy import request_and_wait
from lastgood_server.chaos.sim.cluster.patches import Patches
from lastgood_server.chaos.sim.cluster.scenario import KEEPS_LOG, Scenario
from lastgood_server.chaos.sim.cluster.trades import decode_in_process
from lastgood_server.chaos.sim.cluster.watch import Watch
from lastgood_server.chaos.sim.cluster.world import World
from lastgood_server.node.apply import expiry
from tests.sim.started_cluster import StartedCluster

DELAY_S_MAX = 0.5
EARLY_S_MAX = 0.05
# The weight of `deadlines` only makes the wall clocks correct, because these tests have no workload.
SCENARIO = Scenario(deadlines=1, clock_drift=0, sync_s=(0.001,), heartbeat_ms=100, timer_s=0.01, **KEEPS_LOG)


class Cluster(StartedCluster):
    def ask(self, operation: str, node: SimNode | None = None, **arguments):
        return request_and_wait(self.world, node or self.world.leader, operation, **{"space": "s", **arguments})

    def put(self, node: SimNode | None = None, **arguments):
        return self.ask("putState", node, **{"data": b'{"user":1}', "create": True, **arguments})

    def add_session(self, ttl_s: float) -> float:
        """Returns its deadline in virtual time."""
        deadline_s = self.world.time_s + ttl_s
        assert self.put(ttl=f"{ttl_s}s").status == 200
        return deadline_s

    def assert_expires_at(self, deadline_s: float) -> None:
        assert self.world.time_s < deadline_s
        self.until(lambda: (leader := self.world.leader) and leader.machine.registry.deadlines.expired_count)
        assert -EARLY_S_MAX < self.world.time_s - deadline_s < DELAY_S_MAX


@pytest.fixture
def cluster(request) -> Iterator[Cluster]:
    with World(replace(SCENARIO, **getattr(request, "param", {})), 1, Watch()) as world, Patches() as patches:
        decode_in_process(patches)
        yield Cluster(world)
        assert not world.violations


@pytest.fixture
def backlog(monkeypatch) -> None:
    for name in ("EXPIRIES_PER_ENTRY", "EXPIRIES_PER_OPERATION", "EXPIRIES_PER_TICK"):
        monkeypatch.setattr(expiry, name, 0)


def test_no_request_finds_an_overdue_space_on_any_node(cluster, backlog):
    requests = [
        ("getState", {}, 404),
        ("getData", {}, 404),
        ("getSpace", {}, 404),
        ("listSnapshots", {}, 404),
        ("putTtl", {"ttl": "1h"}, 404),
        ("putState", {"data": b"2"}, 404),
        ("putState", {"data": b"2", "create": True}, 200),
        ("putState", {"data": b"2", "create": True, "ttl": "1h", "tx_id": "7" * 32}, 200),
        ("putState", {"data": b"2", "create": True, "if_none_match": "*"}, 200),
    ]
    nodes = (cluster.world.leader, cluster.followers[0])
    cases = [(f"{node.name}-{number}", node, *row) for node in nodes for number, row in enumerate(requests)]
    for name, *_ in cases:
        cluster.put(space=name, ttl="1s")
    cluster.world.run(1.2)
    for name, node, operation, arguments, status in cases:
        assert cluster.ask("getState", node, space=name, consistency="stale").status == 200
        assert cluster.ask(operation, node, space=name, **arguments).status == status, (operation, arguments)


def test_read_waits_for_an_extension_that_is_in_flight(cluster):
    deadline_s = cluster.add_session(1)
    cluster.world.run(deadline_s - 0.05 - cluster.world.time_s)
    for node in cluster.followers:
        node.slow_disk(0.2)
    cluster.world.leader.call("putTtl", {"space": "s", "ttl": "1h"}, lambda response: None)
    cluster.world.run(0.1)
    assert cluster.ask("getState").status == 200


@pytest.mark.parametrize("cluster", [{"undo_segment_bytes": 1 << 20}], indirect=True)
def test_put_without_a_ttl_is_refused_on_every_path(cluster):
    cluster.add_session(3_600)
    for node in (cluster.world.leader, cluster.followers[0]):
        for state in ({"user": 1}, {"user": 2}, {"text": "x" * 20_000}):
            response = cluster.put(node, data=json.dumps(state).encode())
            assert (response.status, response.body["overrides"]) == (428, ["ttl"])
        for ttl in ("never", "1h"):  # the large state is staged
            assert cluster.put(node, data=json.dumps(ttl * 5_000).encode(), ttl=ttl).status == 200
            response = cluster.ask("getSpace", node)
            assert response.status == 200, response.body
            assert (response.body["expires"] is None) == (ttl == "never")


def test_election_does_not_delay_a_deadline(cluster):
    deadline_s = cluster.add_session(6)
    cluster.world.run(3)
    cluster.world.leader.crash()
    cluster.assert_expires_at(deadline_s)


def test_rolling_restart_of_an_idle_cluster_does_not_delay_a_deadline(cluster):
    deadline_s = cluster.add_session(9)
    cluster.world.run(1.5)  # all of this precedes the first audit, whose entry would tell the time
    for node in cluster.followers:
        node.crash()
        node.start()
        cluster.world.run(0.7)
    cluster.world.leader.crash()
    cluster.assert_expires_at(deadline_s)


class SlowReplay(Watch):
    def applied(self, node, index: int) -> None:
        if node.starts > 1:
            node.replica.core.settings = replace(node.replica.core.settings, apply_entries_max=1)
            node.life.loop.stall(0.02)


@pytest.mark.parametrize(
    "cluster",
    [{"node_count": 1, "checkpoint_interval_ms": 600_000, "checkpoint_bytes": 1 << 30, "journal_bytes_max": 4 << 20}],
    indirect=True,
)
def test_outage_and_the_replay_of_the_journal_count(cluster):
    for _ in range(350):
        cluster.ask("putSpace", space="other")
    deadline_s = cluster.add_session(15)
    node = cluster.world.leader
    node.crash(power=True)
    cluster.world.watch = SlowReplay()
    cluster.world.run(3)
    node.start()
    cluster.assert_expires_at(deadline_s)


@pytest.mark.parametrize("jump_ms", [86_400_000, -86_400_000])
def test_jump_of_the_wall_clock_moves_no_deadline(cluster, jump_ms):
    deadline_s = cluster.add_session(2)
    cluster.world.timeline.wall_offset_ms += jump_ms
    assert cluster.put(space="other").status == 200 and cluster.ask("getState").status == 200
    cluster.assert_expires_at(deadline_s)


def test_spaces_expire_and_are_extended_while_all_disks_are_full(cluster):
    deadline_s = cluster.add_session(4)
    cluster.put(space="extended", ttl="3s")
    for node in cluster.world.nodes.values():
        node.fill_disk(node.machine.disk_reserve.spare_bytes // 8)
    cluster.world.run(1.5)
    assert cluster.put(space="other").status == 507
    assert cluster.ask("putTtl", space="extended", ttl="1h").status == 204
    cluster.assert_expires_at(deadline_s)
    assert [cluster.ask("getState", space=name).status for name in ("s", "extended")] == [404, 200]


@pytest.mark.parametrize("cluster", [{"journal_bytes_max": 32 << 10, "checkpoint_interval_ms": 200}], indirect=True)
def test_snapshot_transfer_carries_deadlines(cluster):
    receiver = cluster.followers[0]
    receiver.crash()
    deadline_s = cluster.add_session(10)
    cluster.ask("putSpace", space="other")
    missed_index = cluster.world.leader.machine.applied_index
    while any(node.journal.first_index <= missed_index for node in cluster.world.nodes.values() if node.up):
        cluster.ask("putData", space="other", offset=0, data=cluster.world.rng.randbytes(4_000))
    receiver.start()
    cluster.until(lambda: receiver.machine and receiver.machine.registry.deadlines.space_count)
    cluster.assert_expires_at(deadline_s)
    cluster.until(lambda: receiver.machine.registry.deadlines.expired_count)
