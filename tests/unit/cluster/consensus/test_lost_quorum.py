"""After the quorum is lost, no node reports a leader for longer than two election timeouts."""

import pytest

from tests.unit.cluster.consensus.little_cluster import LittleCluster

TWO_TIMEOUTS_S = 2 * 0.8


@pytest.mark.parametrize("survives", ["leader", "follower"])
@pytest.mark.parametrize("seen", [True, False], ids=["closed", "silent"])
def test_survivor_of_a_lost_quorum_reports_no_leader(survives: str, seen: bool) -> None:
    cluster = LittleCluster("a", "b", "c")
    leader = cluster.leader()
    cluster.until(lambda: leader.core.accepting_writes)
    left = leader if survives == "leader" else next(one for one in cluster.members.values() if one is not leader)
    cluster.run(0.2)
    assert left.core.leader == leader.id
    for other in cluster.ids:
        if other != left.id:
            if seen:
                cluster.members[other].stop()
            else:
                cluster.blocked |= {(other, left.id), (left.id, other)}
    cluster.run(TWO_TIMEOUTS_S)
    answers: list[int | None] = []
    left.core.read_index(answers.append)
    assert left.core.leader is None and answers == [None]


def test_follower_of_a_leader_without_a_quorum_reports_no_leader() -> None:
    cluster = LittleCluster("a", "b", "c", "d", "e")
    leader = cluster.leader()
    cluster.until(lambda: leader.core.accepting_writes)
    cluster.run(0.2)
    follower, *others = (one for one in cluster.members.values() if one is not leader)
    for other in others:
        other.stop()
    assert follower.core.leader == leader.id
    cluster.run(TWO_TIMEOUTS_S)
    assert (leader.core.leader, follower.core.leader) == (None, None)


def test_leader_is_recognized_again_after_a_partition_heals() -> None:
    cluster = LittleCluster("a", "b", "c")
    leader = cluster.leader()
    cluster.until(lambda: leader.core.accepting_writes)
    cluster.run(0.2)
    cut = next(one for one in cluster.members.values() if one is not leader)
    cluster.blocked = {(other, cut.id) for other in cluster.ids} | {(cut.id, other) for other in cluster.ids}
    cluster.run(TWO_TIMEOUTS_S)
    assert cut.core.leader is None and cluster.leaders() == [leader]
    cluster.blocked.clear()
    cluster.run(0.3)
    assert cut.core.leader == leader.id
