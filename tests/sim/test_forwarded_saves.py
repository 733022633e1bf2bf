"""Saves through a follower: their round trips in virtual time, and the behaviour that forwarding preserves."""

import json
from itertools import pairwise
from uuid import UUID

import pytest

from lastgood.api.operation import Author
from lastgood_server.chaos.sim.cluster.older_copy import request_and_wait
from lastgood_server.chaos.sim.cluster.scenario import MIB, Scenario
from lastgood_server.chaos.sim.cluster.world import World
from lastgood_server.cluster.sandbox import states as sandbox
from lastgood_server.cluster.service.saved.decoding import Decoders

ROUND_TRIP_S = 0.1
SMALL_BYTES = 2_000
LARGE_BYTES = 20_000
SCENARIO = Scenario(
    hop_s=(ROUND_TRIP_S / 2, ROUND_TRIP_S / 2),
    sync_s=(0.0005,),
    work_s=(0.0001, 0.0002),
    batch_bytes_max=MIB // 4,
    journal_bytes_max=8 * MIB,
    segment_bytes=MIB,
    undo_segment_bytes=MIB,
    checkpoint_bytes=MIB,
    disk_bytes=256 * MIB,
)


class Cluster:
    """Three simulated nodes with the space `room`."""

    def __init__(self, world):
        self.world = world
        while world.leader is None or getattr(self.request(world.leader, "putSpace"), "status", 0) not in (200, 201):
            assert not world.violations and world.time_s < 30
            world.run(0.1)
        self.leader = world.leader
        self.follower = next(node for node in world.nodes.values() if node is not self.leader)
        world.run(1)
        self.request(self.follower, "putSpace")  # opens the connection for forwarding

    def request(self, node, operation, **arguments):
        return request_and_wait(self.world, node, operation, **{"space": "room", **arguments})

    def save(self, state, **conditions):
        return self.request(self.follower, "putState", data=json.dumps(state).encode(), **conditions)

    def load(self):
        return json.loads(self.request(self.follower, "getState").body)

    def round_trips(self, node, states):
        """Saves states concurrently, and returns the number of round trips that each save took."""
        started_s = self.world.time_s
        round_trips = []

        def record(response):
            assert response.status == 200, response.body
            round_trips.append(round((self.world.time_s - started_s) / ROUND_TRIP_S))

        for state in states:
            node.call("putState", {"space": "room", "data": json.dumps(state).encode()}, record)
        self.world.run(25 * ROUND_TRIP_S)
        assert len(round_trips) == len(states)
        return round_trips


@pytest.fixture
def cluster(monkeypatch):
    async def decode_in_process(self, task, nbytes):
        return sandbox.do(task)

    monkeypatch.setattr(Decoders, "do", decode_in_process)  # simulated time does not wait for a real subprocess
    with World(SCENARIO, 1) as world:
        world.start()
        yield Cluster(world)
    assert world.violations == []


def room(nbytes, **changes):
    return {"gold": 0, "map": "x" * (nbytes // 2), "wood": 0, "log": "y" * (nbytes // 2), "ore": 0} | changes


def test_round_trips_of_one_writer(cluster):
    for nbytes, through_follower in ((SMALL_BYTES, 2), (LARGE_BYTES, 4)):
        assert cluster.round_trips(cluster.leader, [room(nbytes)]) == [1]
        assert cluster.round_trips(cluster.follower, [room(nbytes, gold=1)]) == [through_follower]
        assert cluster.load() == room(nbytes, gold=1)


@pytest.mark.parametrize(("nbytes", "round_trips_max"), [(SMALL_BYTES, 8), (LARGE_BYTES, 13)])
def test_concurrent_writers_of_one_room_need_few_round_trips_and_are_not_mixed(cluster, nbytes, round_trips_max):
    cluster.save(room(nbytes))
    states = [room(nbytes, gold=1), room(nbytes, wood=1), room(nbytes, ore=1), room(nbytes, gold=2, ore=2)]
    assert max(cluster.round_trips(cluster.follower, states)) <= round_trips_max
    versions = [json.loads(cluster.request(cluster.leader, "getState", at=f"lvc:{lvc}").body) for lvc in range(2, 6)]
    assert sorted(versions, key=json.dumps) == sorted(states, key=json.dumps)


def test_etags_and_retries_work_through_a_follower(cluster):
    etag = cluster.save({"gold": 0}).headers["ETag"]
    conditions = {"if_match": etag, "tx_id": str(UUID(int=1))}
    original = cluster.save({"gold": 1}, **conditions)
    assert original.headers["ETag"] == cluster.request(cluster.follower, "getState").headers["ETag"] != etag
    keyed = cluster.save({"gold": 2}, idempotency_key="key")

    for first, retry in (
        (original, cluster.save({"gold": 1}, **conditions)),
        (keyed, cluster.save({"gold": 2}, idempotency_key="key")),
    ):
        assert (retry.status, retry.body, retry.headers["Idempotency-Replayed"]) == (200, first.body, "true")
    assert cluster.save({"gold": 3}, if_match=etag).status == 412
    assert cluster.save({"gold": 3}, if_none_match="*").status == 412
    assert cluster.save({"gold": 3}, idempotency_key="key").body["code"] == "idempotency_conflict"
    assert cluster.load() == {"gold": 2}


def test_author_creation_and_errors_of_a_forwarded_save(cluster):
    assert cluster.save(1, space="new").body["detail"].count("create=true") == 1
    assert cluster.request(cluster.follower, "putState", data=b"{").status == 400
    assert cluster.save(1, space="new", create=True, author=Author(None, "game", "")).status == 200
    (version, *_) = cluster.request(cluster.leader, "listVersions", space="new").body
    assert (version["program"], version["address"]) == ("game", cluster.follower.name)


def test_round_trips_of_an_atomic_save(cluster):
    etags = {name: cluster.save(0, space=name, create=True).headers["ETag"] for name in ("room", "hall")}
    saves = [{"space": name, "state": 1, "if_match": etag} for name, etag in etags.items()]
    started_s = cluster.world.time_s
    response = request_and_wait(cluster.world, cluster.follower, "postStates", saves=saves, tx_id=str(UUID(int=1)))
    assert (response.status, round((cluster.world.time_s - started_s) / ROUND_TRIP_S)) == (200, 4)


def test_save_is_not_sent_to_a_silent_leader(cluster):
    """Its outcome would be unknown, whereas a save that waits for the election can be retried by the node."""
    cluster.leader.crash(power=True)  # the connections are not closed
    cluster.world.run(0.3)
    response = cluster.save({"gold": 1})
    assert response.status == 200 or response.body["code"] == "no_leader"


def test_consecutive_saves_take_two_round_trips_each(cluster):
    """Each is sent as soon as the previous one is acknowledged, which is before the follower has applied that."""
    times_s = [cluster.world.time_s]

    def save_next(response=None):
        if response is not None:
            assert response.status == 200, response.body
            times_s.append(cluster.world.time_s)
        if len(times_s) <= 10:
            cluster.follower.call("putState", {"space": "room", "data": str(len(times_s)).encode()}, save_next)

    save_next()
    cluster.world.run(40 * ROUND_TRIP_S)
    assert [round((stop_s - start_s) / ROUND_TRIP_S) for start_s, stop_s in pairwise(times_s)] == [2] * 10


def test_many_concurrent_writers_of_one_room_all_succeed(cluster):
    cluster.round_trips(cluster.follower, [{"gold": gold} for gold in range(40)])
    assert cluster.request(cluster.leader, "getSpace").body["lvc"] == 40


def send_delayed_save(cluster, **arguments):
    """Sends a save through the follower, and holds it back in the network. Returns the list for its response."""
    responses = []
    cluster.world.network.cut(cluster.follower.name, cluster.leader.name)
    cluster.follower.call("putState", {"space": "room", "data": b'"late"', **arguments}, responses.append)
    return responses


@pytest.mark.parametrize("arguments", [{}, {"create": True}, {"if_match": "*"}, {"idempotency_key": "key"}], ids=str)
@pytest.mark.parametrize("later_change", ["save", "delete", "recreate"])
def test_abandoned_save_does_not_replace_a_later_change(cluster, arguments, later_change):
    cluster.save("first")
    responses = send_delayed_save(cluster, **arguments)
    while not responses:
        cluster.world.run(0.1)
    assert responses[0].status == 504
    if later_change != "save":
        assert cluster.request(cluster.leader, "deleteSpace").status == 204
    if later_change != "delete":
        assert cluster.request(cluster.leader, "putState", data=b'"later"', create=True).status == 200
    cluster.world.network.heal()
    cluster.world.run(2)
    response = cluster.request(cluster.leader, "getState")
    assert response.status == 404 if later_change == "delete" else json.loads(response.body) == "later"


def test_abandoned_first_save_does_not_recreate_a_deleted_space(cluster):
    responses = send_delayed_save(cluster, space="session", create=True)
    while not responses:
        cluster.world.run(0.1)
    assert cluster.request(cluster.leader, "putState", space="session", data=b"1", create=True).status == 200
    assert cluster.request(cluster.leader, "deleteSpace", space="session").status == 204
    cluster.world.network.heal()
    cluster.world.run(2)
    assert cluster.request(cluster.leader, "getState", space="session").status == 404
    assert cluster.save(2, space="session", create=True).status == 200


def test_abandoned_save_does_not_replace_a_save_that_is_being_committed(cluster):
    cluster.save("first")
    responses = send_delayed_save(cluster)
    while not responses:
        cluster.world.run(0.1)
    cluster.world.network.delay(cluster.leader.name, cluster.follower.name, (0.5, 0.5))
    (third,) = set(cluster.world.names) - {cluster.leader.name, cluster.follower.name}
    cluster.world.network.delay(cluster.leader.name, third, (0.25, 0.25))
    cluster.world.network.mend(cluster.follower.name, cluster.leader.name)
    assert cluster.request(cluster.leader, "putState", data=b'"later"').status == 200
    cluster.world.run(2)
    assert json.loads(cluster.request(cluster.leader, "getState").body) == "later"
