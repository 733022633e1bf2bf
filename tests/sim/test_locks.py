"""Locks in virtual time: when they become free after each kind of failure, and fences on every node."""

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
from lastgood_server.cluster.service.writing.holders import FAILOVER_S
from tests.sim.started_cluster import StartedCluster

LOST_S = 1.0
DELAY_S_MAX = 0.5
SCENARIO = Scenario(clock_drift=0, sync_s=(0.001,), heartbeat_ms=100, timer_s=0.01, **KEEPS_LOG)


class Cluster(StartedCluster):
    def ask(self, operation: str, node: SimNode | None = None, **arguments):
        assert not self.world.violations
        self.until(lambda: self.world.leader)
        return request_and_wait(self.world, node or self.world.leader, operation, **arguments)

    def acquire(self, name: str = "a", holder: str = "ann", lost_s: float = LOST_S) -> dict:
        response = self.ask("acquireLock", name=name, holder={"id": holder, "lost_s": lost_s})
        assert response.status == 200, response
        return response.body

    def hold(self, lock: dict, node: SimNode | None = None) -> int:
        return self.ask("holdLock", node, name="a", lease=lock["lease"], holder="ann").status

    def seconds_until_free(self, name: str = "a") -> float:
        started_s = self.world.time_s
        self.until(lambda: (leader := self.world.leader) and not leader.machine.lock_reader.token_of(name))
        return self.world.time_s - started_s


@pytest.fixture
def cluster(request) -> Iterator[Cluster]:
    with World(replace(SCENARIO, **getattr(request, "param", {})), 1, Watch()) as world, Patches() as patches:
        decode_in_process(patches)
        yield Cluster(world)
        assert not world.violations


def test_heartbeats_keep_all_locks_without_a_log_entry_until_they_stop(cluster):
    lock = cluster.acquire()
    cluster.acquire("b")
    leader = cluster.world.leader
    first_index = leader.machine.applied_index
    for node in [*cluster.world.nodes.values()] * 2:
        cluster.world.run(LOST_S / 2)
        assert cluster.hold(lock, node) == 200
    audited_count = leader.machine.audited_index > first_index
    assert leader.machine.applied_index - first_index <= audited_count
    assert abs(cluster.seconds_until_free("b") - LOST_S) < DELAY_S_MAX
    assert cluster.hold(lock) == 404


@pytest.mark.slow
def test_holder_that_dies_with_the_leader_gets_the_time_for_a_failover(cluster):
    survivor = cluster.acquire()
    cluster.acquire("b", "bob")
    cluster.world.leader.crash(power=True)
    cluster.world.run(5)
    assert cluster.hold(survivor) == 200
    cluster.ask("releaseLock", name="a")
    assert FAILOVER_S < 5 + cluster.seconds_until_free("b") < LOST_S + FAILOVER_S + 3


def test_locks_survive_a_restart_of_the_whole_cluster(cluster):
    lock = cluster.acquire()
    for node in cluster.world.nodes.values():
        node.crash(power=True)
    cluster.world.run(60)
    for node in cluster.world.nodes.values():
        node.start()
    cluster.until(lambda: cluster.hold(lock) != 503)
    assert cluster.hold(lock) == 200


def test_lease_whose_end_is_in_flight_accepts_neither_heartbeats_nor_locks(cluster):
    lock = cluster.acquire()
    leader = cluster.world.leader
    for node in cluster.followers:
        node.slow_disk(0.3)
    cluster.until(lambda: leader.runtime.host.holders.is_ending(lock["lease"]))
    assert cluster.hold(lock) == 404 and leader.machine.lock_reader.token_of("a")
    assert cluster.acquire("b")["lease"] != lock["lease"]


@pytest.mark.parametrize("cluster", [{"undo_segment_bytes": 1 << 20}], indirect=True)
def test_only_the_current_token_saves_through_any_node(cluster):
    former = cluster.acquire(lost_s=600)
    cluster.ask("releaseLock", name="a")
    current = cluster.acquire(lost_s=600)
    for node in (cluster.world.leader, cluster.followers[0]):
        for number, state in enumerate([1, "x" * 20_000, "y" * 20_000]):  # the large states are staged
            save = {"space": "a", "data": json.dumps(state).encode(), "create": True}
            for owner, status in ((former["token"], 409), (current["token"], 200)):
                key = {"idempotency_key": f"{node.name}-{owner}"} if number == 2 else {}
                assert cluster.ask("putState", node, **save, **key, owner=owner).status == status
        assert cluster.ask("deleteSpace", node, space="a", owner=former["token"]).status == 409
        assert cluster.ask("deleteSpace", node, space="a", owner=current["token"]).status == 204


def test_waiter_is_woken_by_a_new_token_but_not_by_a_save(cluster):
    cluster.ask("putSpace", space="a")
    releases = {"releaseLock": {"name": "a"}, "takeOver": {"space": "a", "leave": True}, "deleteSpace": {"space": "a"}}
    for operation, arguments in releases.items():
        is_owned = operation != "releaseLock"
        token = cluster.ask("takeOver", space="a").body["owner"] if is_owned else cluster.acquire(lost_s=600)["token"]
        responses = []
        cluster.followers[0].call("getLock", {"name": "a", "index": token}, responses.append)
        cluster.world.run(0.1)
        assert cluster.ask("putData", space="a", offset=0, data=b"1", owner=token).status == 200
        cluster.world.run(0.3)
        assert not responses
        cluster.ask(operation, **arguments)
        cluster.world.run(0.3)
        assert [response.body["token"] for response in responses] == [0]


@pytest.mark.slow
def test_locks_are_released_and_pass_on_while_all_disks_are_full(cluster):
    lock = cluster.acquire(lost_s=600)
    cluster.acquire("b", "bob", lost_s=3)
    for node in cluster.world.nodes.values():
        node.fill_disk(node.machine.disk_reserve.spare_bytes // 8)
    cluster.world.run(1.5)
    assert cluster.ask("putState", space="a", data=b"1", create=True).status == 507
    assert cluster.ask("releaseLock", name="a", token=lock["token"]).status == 204
    assert cluster.seconds_until_free("b") < 3 + FAILOVER_S  # the first node whose disk is full hands over the lead
    cluster.acquire("b")


@pytest.mark.parametrize("cluster", [{"journal_bytes_max": 32 << 10, "checkpoint_interval_ms": 200}], indirect=True)
def test_snapshot_transfer_carries_locks(cluster):
    receiver = cluster.followers[0]
    receiver.crash()
    lock = cluster.acquire(lost_s=600)
    cluster.ask("putSpace", space="other")
    missed_index = cluster.world.leader.machine.applied_index
    while any(node.journal.first_index <= missed_index for node in cluster.world.nodes.values() if node.up):
        cluster.ask("putData", space="other", offset=0, data=cluster.world.rng.randbytes(4_000))
    receiver.start()
    cluster.until(lambda: receiver.machine and receiver.machine.lock_reader.token_of("a") == lock["token"])
    responses = []
    receiver.call("getLock", {"name": "a", "index": lock["token"]}, responses.append)
    cluster.world.run(0.3)
    assert cluster.acquire("b", lost_s=600)["lease"] == lock["lease"] and not responses
    cluster.ask("releaseLock", name="a")
    cluster.until(lambda: responses)
    assert responses[0].body["token"] == 0 and receiver.machine.lock_reader.names_after("", "", 9) == ["b"]
