"""Bootstrapping and elections never produce a second cluster or leader, even after members were replaced."""

import pytest

from lastgood_server.cluster.consensus.membership import SecondCluster
from lastgood_server.node.log.commands import Configure, encode_command
from lastgood_server.node.log.members import Configuration, MemberRecord
from lastgood_server.wal.checks import InvariantViolation
from tests.unit.cluster.consensus.little_cluster import LittleCluster
from tests.unit.cluster.consensus.solo import Solo

ABC = {"a": "a-1", "b": "b-1", "c": "c-1"}
ASK = {"type": "prevote", "round": 1, "term": 5, "last_index": 90, "last_term": 5}


def configuration(number, **incarnations):
    return Configuration(number, Configuration.initial(incarnations).members)


def follower_of_b(incarnations=ABC):
    solo = Solo()
    solo.append(
        "b", 1, (1, 0), [(solo.build_init_command(incarnations), 2, 1), (solo.build_opening_command(), 3, 1)], commit=3
    )
    solo.sync()
    solo.tick()
    return solo


def hello(solo, peer, incarnation, told):
    solo.cids[peer] = max(solo.cids.values(), default=0) + 1
    solo.core.on_connect(peer, solo.cids[peer], incarnation, told)


def test_replaced_member_does_not_campaign_in_an_old_configuration():
    solo = Solo(peers=("b",), join=True)
    hello(solo, "b", "b-1", configuration(9, a="a-1", b="b-1"))
    solo.append(
        "b", 5, (1, 0), [(solo.build_init_command({"a": "a-0"}), 2, 1), (solo.build_opening_command(), 3, 1)], commit=3
    )
    solo.sync()
    assert solo.core.membership.voters == {"a"} and solo.core.membership.lost_disk_reason is None
    for _ in range(3):
        solo.tick(after=2)
    assert (solo.core.role, solo.core.term) == ("follower", 5)


def test_empty_node_waits_before_it_bootstraps():
    unheard, called = (Solo(peers=(), bootstrap_wait_s=2.0) for _ in range(2))
    for solo in (unheard, called):
        solo.tick(after=1.9)
        assert solo.core.role == "follower"
    told = configuration(6, a="a-0", b="b-1")
    assert called.core.membership.admits("b", "b-1", told)
    hello(called, "b", "b-1", told)
    for solo in (unheard, called):
        solo.tick(after=0.2)
    assert (unheard.core.role, called.core.role) == ("leader", "follower")
    assert "another data directory" in called.core.membership.lost_disk_reason


@pytest.mark.parametrize("told", [None, configuration(4, a="", b="b-1"), configuration(5, a="a-1", b="b-1")])
def test_joining_node_never_bootstraps(told):
    solo = Solo(peers=(), join=told is None)
    solo.core.membership.on_peer_configuration(told)
    solo.tick(after=60)
    assert (solo.core.role, solo.core.term) == ("follower", 0)


def test_node_of_a_second_cluster_halts_on_contact_with_the_first():
    cluster = LittleCluster("a")
    cluster.until(lambda: cluster["a"].core.accepting_writes)
    with pytest.raises(SecondCluster, match="has the members a, b, and knows a by another data directory"):
        cluster["a"].core.on_connect("b", 1, "b-1", configuration(6, a="a-0", b="b-1"))
    assert not cluster["a"].core.accepting_writes


def test_old_disk_of_a_replaced_member_is_not_treated_as_a_second_cluster():
    solo = follower_of_b()
    hello(solo, "b", "b-1", configuration(6, **ABC | {"a": "a-2"}))
    reason = solo.core.membership.lost_disk_reason
    assert "has been replaced" in reason and "members remove" not in reason


def test_old_disk_does_not_advise_a_removal_after_all_members_were_replaced():
    members = tuple(MemberRecord(name, f"{name}-2", since=2) for name in "abc")
    with pytest.raises(SecondCluster, match="this node has been replaced") as raised:
        hello(follower_of_b(), "b", "b-2", Configuration(12, members))
    assert "members remove" not in str(raised.value)


def is_superseded(solo, incarnation, reported, is_at_named_address=False):
    return solo.core.membership.is_superseded("c", incarnation, reported, is_at_named_address=is_at_named_address)


def test_member_that_missed_a_replacement_accepts_the_new_directory_and_then_refuses_the_old_one():
    solo = follower_of_b()
    old, new = configuration(0, **ABC), configuration(4, **ABC | {"c": "c-2"})
    assert not is_superseded(solo, "c-1", old), "a member replaces its own connection"
    assert not is_superseded(solo, "c-2", new)
    hello(solo, "c", "c-2", new)
    assert is_superseded(solo, "c-1", old) and is_superseded(solo, "c-1", old, is_at_named_address=True)
    assert not is_superseded(solo, "c-2", old), "the new member may have only the start of the log"


def test_empty_directory_is_refused_only_while_the_member_is_connected():
    solo = follower_of_b()
    assert is_superseded(solo, "c-2", None)
    solo.core.on_disconnect("c", solo.cids["c"])
    assert not is_superseded(solo, "c-2", None)


def test_removed_directory_joins_only_at_the_named_address():
    solo = follower_of_b()
    old = configuration(0, **ABC)
    hello(solo, "b", "b-1", configuration(2, **ABC | {"c": ""}))
    assert is_superseded(solo, "c-1", old)
    assert not is_superseded(solo, "c-1", old, is_at_named_address=True)
    assert not is_superseded(solo, "c-2", None), "an empty node joins at any address"


def test_report_from_another_cluster_supersedes_no_member():
    solo = follower_of_b()
    solo.core.membership.on_peer_configuration(configuration(9, b="b-7", c="c-7"))
    assert not is_superseded(solo, "c-1", configuration(0, **ABC))


@pytest.mark.parametrize("third", ["is down", "is to join"])
def test_first_election_needs_all_initial_members(third):
    cluster = LittleCluster("a", "b", "c")
    cluster["c"].stop()
    if third == "is to join":
        cluster["c"].settings = {"join": True}
        cluster["c"].start()
        cluster.connect("c")
    cluster.run(5)
    assert [member.core.term for member in cluster.members.values()] == [0, 0, 0]


def test_bootstrapping_leader_steps_down_on_learning_of_an_existing_cluster():
    solo = Solo()
    solo.lead("b", "c")
    assert solo.core.role == "leader"
    solo.core.membership.on_peer_configuration(configuration(0, b="b-0"))
    assert solo.core.role == "follower"


@pytest.mark.parametrize(
    "message", [ASK, {"type": "beat", "term": 5, "seq": 1}, {"type": "ping", "term": 5, "round": 0}]
)
def test_non_member_is_not_followed(message):
    solo = follower_of_b()
    joining = solo.core.membership.configuration.with_member(MemberRecord("d", "", voter=False, since=1))
    solo.append("b", 1, (3, 1), [(encode_command([Configure(joining)], stamp_ms=0, wall_ms=0), 4, 1)], commit=4)
    hello(solo, "d", "d-1", None)
    solo.sent.clear()
    solo.receive("d", **message)
    assert (solo.core.term, solo.core.leader, solo.sent) == (1, "b", [])
    assert solo.hung_up == [("d", solo.cids["d"])], "its next hello may show that it has become one"


@pytest.mark.parametrize(("told", "votes"), [(configuration(4, **ABC | {"c": "c-2"}), 1), (None, 0)])
def test_lagging_member_votes_for_a_replacement_with_a_newer_configuration(told, votes):
    solo = follower_of_b()
    hello(solo, "c", "c-2", told)
    solo.receive("c", type="request_vote", term=6, last_log_index=90, last_log_term=5, inc="c-2")
    solo.sync()
    assert len(solo.take("response_vote")) == votes


def test_deposed_leader_responds_to_an_old_read_without_an_append():
    cluster = LittleCluster("a", "b", "c")
    cluster.until(lambda: cluster.leaders() and cluster.leader().core.accepting_writes)
    old = cluster.leader()
    reader = next(member for member in cluster.members.values() if member is not old)
    old.core.reads.on_request(old.core.peers[reader.id], {"type": "read_ask", "id": 1})
    old.core.peers[reader.id].sent_commit_index = 0  # as after a new connection
    cluster.sent.clear()
    old.core.engine.learn_term(old.core.term + 1)
    old.core.finish_event()
    old.core.tick()
    assert [message["type"] for sender, _, message in cluster.sent if sender == old.id] == ["read_answer"]
    with pytest.raises(InvariantViolation, match="only a leader may send appends"):
        old.core.replication.send_now()


@pytest.mark.parametrize("ids", ["abc", "abcde"])
@pytest.mark.parametrize("sync_s", [0.45, 0.65])
def test_members_with_slow_disks_elect_a_leader(ids, sync_s):
    cluster = LittleCluster(*ids)
    syncs = {}  # member -> what its disk is writing, and when that is done

    def serves():
        for member in cluster.members.values():
            member.auto_sync = False
            if member in syncs and syncs[member][1] <= cluster.now:
                mark, _ = syncs.pop(member)
                member.log.sync(mark)
                member.log.mark_durable(mark)
                member.core.on_durable()
            if member not in syncs and (mark := member.log.flush()) is not None:
                syncs[member] = mark, cluster.now + sync_s
        return [one for one in cluster.leaders() if one.core.accepting_writes and one.core.has_committed_in_its_term()]

    cluster.until(serves, seconds=15)
    serves()[0].stop()
    cluster.until(serves, seconds=8)
