"""Nodes elect a leader whenever the round trip between them is well below the election timeout."""

import pytest

from lastgood_server.chaos.sim.cluster.checker import Checker
from lastgood_server.chaos.sim.cluster.scenario import Scenario
from lastgood_server.chaos.sim.cluster.world import World

ELECTION_TIMEOUTS_MAX = 10  # in virtual time, and including the first connections


def wait_for_leader(world):
    deadline_s = world.time_s + ELECTION_TIMEOUTS_MAX * world.scenario.election_ms_max / 1000
    while world.leader is None or not world.leader.replica.core.has_committed_in_its_term():
        assert not world.violations
        assert world.time_s < deadline_s, "no leader was elected"
        world.run(0.1)
    return world.leader


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.slow) for seed in range(1, 5))])
@pytest.mark.parametrize("node_count", [3, pytest.param(5, marks=pytest.mark.slow)])
@pytest.mark.parametrize(("round_trip_s", "election_ms_min"), [(0.15, 400), (0.35, 2000), (0.5, 2000)])
def test_distant_nodes_elect_a_first_leader_and_replace_it(round_trip_s, election_ms_min, node_count, seed):
    scenario = Scenario(
        node_count=node_count,
        hop_s=(0.45 * round_trip_s, 0.55 * round_trip_s),
        election_ms_min=election_ms_min,
        election_ms_max=2 * election_ms_min,
        timer_s=0.01,
    )
    checker = Checker()
    with World(scenario, seed, checker) as world:
        checker.world = world
        world.start()
        leader = wait_for_leader(world)
        world.run(6 * round_trip_s)  # the followers learn that the cluster is open
        leader.crash(power=seed % 2 == 1)  # after a power failure, the connections are not closed
        successor = wait_for_leader(world)
        term = successor.replica.term
        world.run(2 * scenario.election_ms_max / 1000)
        assert world.leader is successor
        assert successor.replica.term == term
    assert world.violations == []
