"""An entry is committed once a quorum has synced it in the leader's term. Followers commit only verified entries."""

import pytest

from lastgood_server.node.log.commands import Configure, encode_command
from lastgood_server.node.log.members import MemberRecord
from lastgood_server.wal.checks import FailStop
from tests.unit.cluster.consensus.solo import Solo, established_leader, follower_of_b, propose, puts


def acknowledged_indexes(follower):
    return [response["next_node_idx"] - 1 for response in follower.take("next_node_idx") if response["success"]]


# ---------------------------------------------------------------- on the leader


@pytest.mark.parametrize(
    ("peers", "commit_indexes"), [("b", [5]), ("bc", [5, 6]), ("bcd", [4, 5, 6]), ("bcde", [4, 5, 6, 7])]
)
def test_leader_commits_the_highest_index_that_a_quorum_has(peers, commit_indexes):
    leader = established_leader(peers)
    indexes = [propose(leader) for _ in peers]
    leader.sync()
    assert leader.core.commit_index == 4
    for peer, index, expected in zip(peers, indexes, commit_indexes, strict=True):
        leader.acknowledge(peer, index)
        assert leader.core.commit_index == leader.core.journal.commit == expected
        leader.tick()
        assert leader.core.engine.applied == expected


def test_entry_of_an_older_term_is_committed_only_with_an_entry_of_the_current_term():
    """See figure 8 of the Raft paper."""
    leader = follower_of_b()
    leader.append("b", 1, (3, 1), puts(4, 5), commit=3)
    leader.lead("c")
    leader.sync()
    for index, expected in [(4, 3), (5, 5)]:
        leader.acknowledge("c", index)
        leader.tick()
        assert leader.core.commit_index == expected


def test_leader_counts_acknowledgements_only_up_to_its_own_synced_index():
    leader = established_leader("bcde")
    synced_index = propose(leader)
    leader.sync()
    unsynced_indexes = [propose(leader), propose(leader)]
    leader.core.on_durable()
    for peer in "bc":
        for index in (*unsynced_indexes, unsynced_indexes[0]):
            leader.acknowledge(peer, index)
    leader.tick()
    assert leader.core.engine.commit == leader.core.engine.applied == synced_index
    leader.sync()
    assert leader.core.commit_index == unsynced_indexes[-1]


@pytest.mark.parametrize("sender", [{"term": 1}, {"term": 3}, {"inc": "b-0"}, {"inc": "b-2"}], ids=str)
def test_acknowledgement_from_another_term_or_disk_commits_nothing(sender):
    leader = established_leader()
    index = propose(leader)
    leader.sync()
    leader.acknowledge("b", index, **sender)
    leader.tick()
    assert leader.core.commit_index == 4


@pytest.mark.parametrize("reset", [False, True])
def test_rejection_or_heartbeat_response_commits_nothing(reset):
    leader = established_leader()
    index = propose(leader)
    leader.sync()
    leader.receive(
        "b", type="next_node_idx", term=2, echo=99, next_node_idx=index + 1, success=False, reset=reset, inc="b-1"
    )
    leader.tick()
    assert leader.core.commit_index == 4


def test_lower_acknowledgement_does_not_cancel_a_higher_one():
    leader = established_leader("bcde")
    index = propose(leader)
    leader.sync()
    leader.acknowledge("b", index)
    leader.acknowledge("b", index - 1)
    leader.acknowledge("c", index)
    assert leader.core.commit_index == index


def test_acknowledgement_beyond_the_log_stops_the_leader():
    with pytest.raises(FailStop, match="beyond the log"):
        established_leader().acknowledge("b", 5)


def test_acknowledgement_from_a_newer_term_deposes_the_leader():
    leader = established_leader()
    role_changes = []
    leader.core.on_role_change = lambda: role_changes.append((leader.core.term, leader.core.engine.is_leader))
    leader.acknowledge("b", 4, term=3)
    assert role_changes == [(3, False)]


def test_acknowledgement_is_forgotten_when_the_followers_disk_is_replaced():
    leader = established_leader("bcde")
    index = propose(leader)
    leader.sync()
    leader.acknowledge("c", index)
    incarnations = {"b": "b-2", "c": "c-2", "d": "d-1", "e": "e-1"}
    leader.core.engine.set_members({leader.core.peers[name].node: disk for name, disk in incarnations.items()}, {})
    leader.acknowledge("d", index)
    assert leader.core.commit_index == 4
    leader.acknowledge("e", index)
    assert leader.core.commit_index == index


def test_learner_is_not_part_of_a_quorum():
    solo = follower_of_b()
    learner = MemberRecord("d", "d-1", "h:1", "h:2", "http://h:3", voter=False)
    configuration = solo.core.membership.configuration.with_member(learner)
    solo.append("b", 1, (3, 1), [(encode_command([Configure(configuration)], stamp_ms=0, wall_ms=0), 4, 1)], commit=4)
    membership, peer = solo.core.membership, solo.core.peer("d")
    assert membership.follows(peer, "d-1") and not membership.is_valid_voter(peer, "d-1")
    assert membership.is_majority({"b"}) and not membership.is_majority({"d"})


def test_deposed_leader_commits_nothing_with_the_acknowledgements_of_its_term():
    solo = follower_of_b()
    solo.append("b", 1, (3, 1), puts(4, 5), commit=3)
    solo.lead("b")
    solo.sync()
    solo.acknowledge("b", 4)
    solo.append("c", 3, (3, 1), puts(4, 5, term=3), commit=3)
    solo.sync()
    solo.acknowledge("b", 4)
    assert solo.core.commit_index == 3


def test_sole_voter_commits_exactly_the_entries_that_it_has_synced():
    leader = Solo(peers=())
    leader.lead()
    for _ in range(4):  # the entries that found and open the cluster
        leader.sync()
        leader.tick()
    synced_index = propose(leader)
    leader.sync()
    assert propose(leader) == synced_index + 1
    leader.tick()
    assert leader.core.commit_index == leader.core.engine.applied == synced_index
    # If a second voter joins now, it must not learn of a commit that is on no disk yet.
    leader.core.engine.set_members({leader.core.peer("b").node: "b-1"}, {})
    assert leader.core.wire.lsn_required_for_appends() > leader.log.durable_lsn


def test_commit_index_does_not_decrease_when_the_quorum_grows():
    leader = established_leader()
    committed_index, next_index = propose(leader), propose(leader)
    leader.sync()
    leader.acknowledge("b", committed_index)
    leader.core.engine.set_members({leader.core.peer(name).node: f"{name}-1" for name in "bcd"}, {})
    leader.acknowledge("b", next_index)
    assert leader.core.commit_index == committed_index


# ---------------------------------------------------------------- on a follower


@pytest.mark.parametrize("term", [1, 2], ids=["same-term", "new-term"])
@pytest.mark.parametrize(("leader_commit", "expected"), [(2, 3), (4, 4), (5, 5), (9, 5)])
def test_follower_commit_index_never_decreases_or_exceeds_the_received_entries(term, leader_commit, expected):
    follower = follower_of_b()
    follower.append("b", term, (3, 1), puts(4, 6, term), commit=leader_commit)
    assert follower.core.commit_index == follower.core.journal.commit == expected
    assert follower.core.term == term


def test_follower_commits_and_acknowledges_only_entries_that_match_the_leaders_log():
    follower = follower_of_b()
    follower.append("b", 1, (3, 1), puts(4, 7), commit=3)
    follower.sync()
    assert acknowledged_indexes(follower) == [6]
    follower.receive("c", type="beat", term=2, seq=1)
    for previous_index, previous_term in [(6, 2), (7, 1)]:
        follower.append("c", 2, (previous_index, previous_term), puts(previous_index + 1, 9, term=2), commit=8)
    follower.sync()
    assert (follower.core.commit_index, acknowledged_indexes(follower)) == (3, [])
    follower.append("c", 2, (3, 1), puts(4, 5), commit=8)
    follower.sync()
    assert (follower.core.commit_index, acknowledged_indexes(follower)) == (4, [4])


def test_follower_syncs_new_and_replaced_entries_before_it_acknowledges_them():
    follower = follower_of_b()
    for leader, term in [("b", 1), ("c", 2)]:
        follower.append(leader, term, (3, 1), puts(4, 5, term), commit=3)
        follower.core.on_durable()
        assert (follower.core.journal.durable_index, acknowledged_indexes(follower)) == (3, [])
        follower.sync()
        assert (follower.core.journal.durable_index, acknowledged_indexes(follower)) == (4, [4])


@pytest.mark.parametrize(("term", "previous_term"), [(2, 2), (3, 1)], ids=["message", "previous-entry"])
def test_follower_rejects_an_append_with_an_outdated_term(term, previous_term):
    follower = follower_of_b()
    follower.append("b", 3, (3, 1), puts(4, 5, term=2), commit=3)
    follower.append("b", term, (4, previous_term), puts(5, 6, term), commit=5)
    assert (follower.core.commit_index, follower.log.last_index) == (3, 4)


def test_journal_refuses_to_truncate_a_committed_entry():
    journal = follower_of_b().core.journal
    with pytest.raises(FailStop, match="truncation of committed entries"):
        journal.deleteEntriesFrom(journal.commit - journal.first_index)


@pytest.mark.parametrize(("synced", "durable_index"), [(False, 3), (True, 5)])
def test_truncation_does_not_change_whether_the_remaining_entries_count_as_synced(synced, durable_index):
    follower = follower_of_b()
    follower.append("b", 1, (3, 1), puts(4, 7), commit=3)
    if synced:
        follower.sync()
    follower.append("c", 2, (5, 1), puts(6, 7, term=2), commit=3)
    assert follower.core.journal.durable_index == durable_index


def test_halted_node_applies_only_committed_entries_before_the_failing_one():
    follower = follower_of_b()
    follower.core.applier.halted_at = 6
    for commit_index, applied_index in [(4, 4), (7, 5)]:
        follower.append("b", 1, (3, 1), puts(4, 8), commit=commit_index)
        follower.tick()
        assert follower.core.engine.applied == applied_index


def test_follower_keeps_a_committed_entry_that_the_leader_contradicts():
    follower = follower_of_b()
    follower.append("b", 1, (3, 1), puts(4, 5), commit=4)
    follower.append("c", 2, (3, 1), puts(4, 6, term=2), commit=5)
    follower.sync()
    assert (follower.indices[-1], follower.core.commit_index) == ((4, 1), 4)
    assert 5 not in acknowledged_indexes(follower)
