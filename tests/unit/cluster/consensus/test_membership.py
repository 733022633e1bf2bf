"""When configurations take effect, which members count in a quorum, and which changes are refused."""

from typing import Any

import pytest

from lastgood_server.chaos.sim.cluster import guards
from lastgood_server.chaos.sim.cluster.guards import Removal
from lastgood_server.cluster.consensus.seams import EntryCommitted, MemberChangeDeclined, NotLeader, NotSubmitted
from lastgood_server.node.log.commands import Configure, encode_command
from lastgood_server.node.log.members import Configuration, MemberRecord
from tests.unit.cluster.consensus.little_cluster import LittleCluster
from tests.unit.cluster.consensus.solo import Solo, puts

ABC = {"a": "a-1", "b": "b-1", "c": "c-1"}


def command(configuration: Configuration) -> bytes:
    return encode_command([Configure(configuration)], stamp_ms=0, wall_ms=0)


def leading(**settings: Any) -> Solo:
    """`a` leads an open cluster of a, b, c in term 1; all of its log is committed."""
    solo = Solo(**settings)
    solo.append("b", 1, (1, 0), [(solo.build_init_command(ABC), 2, 1), (solo.build_opening_command(), 3, 1)], commit=3)
    solo.sync()
    solo.lead("b", "c")
    solo.sync()
    solo.acknowledge("b", solo.core.journal.last_index)
    solo.tick()
    assert solo.core.accepting_writes
    return solo


def test_configuration_takes_effect_when_appended_and_is_undone_when_truncated() -> None:
    solo = Solo()
    solo.append("b", 1, (1, 0), [(solo.build_init_command(ABC), 2, 1), (solo.build_opening_command(), 3, 1)], commit=3)
    members = solo.core.membership
    first = members.configuration
    assert first is not None and members.voters == {"a", "b", "c"}
    fewer = first.without("c")
    solo.append("b", 1, (3, 1), [(command(fewer), 4, 1)], commit=3)
    assert members.voters == {"a", "b"} and members.configuration_index == 4
    solo.append("c", 2, (3, 1), puts(4, 6, term=2), commit=3)
    assert members.configuration == first and members.configuration_index == 2


def test_configuration_is_restored_from_the_journal() -> None:
    solo = Solo()
    solo.append("b", 1, (1, 0), [(solo.build_init_command(ABC), 2, 1), (solo.build_opening_command(), 3, 1)], commit=3)
    four = Configuration.initial(ABC).with_member(MemberRecord("d", "d-1", "h:1", "h:2", "http://h:3", True, 1))
    solo.append("b", 1, (3, 1), [(command(four), 4, 1)], commit=3)
    solo.restart()
    assert solo.core.membership.configuration == four
    assert not solo.core.membership.is_majority({"b"}), "three of four are a majority, two are not"


def test_learner_counts_in_no_quorum_until_it_is_promoted() -> None:
    solo = leading()
    outcomes: list[Any] = []
    solo.core.changes.add(MemberRecord("d", "", "h:1", "h:2", "http://h:3"), outcomes.append)
    solo.sync()
    solo.acknowledge("b", solo.core.journal.last_index)
    solo.tick()
    assert isinstance(outcomes[0], EntryCommitted)
    solo.cids["d"] = 9
    solo.core.on_connect("d", 9, "d-7", None)
    solo.tick()  # its incarnation is recorded
    solo.sync()
    at = solo.core.journal.last_index
    assert solo.core.membership.recorded == ABC | {"d": "d-7"}
    solo.acknowledge("d", at, inc="d-7")
    solo.tick()
    assert solo.core.commit_index < at, "the leader and a learner are no majority of three"
    assert solo.core.membership.voters == {"a", "b", "c"}
    solo.acknowledge("b", at)
    solo.tick()
    assert solo.core.commit_index == at
    solo.tick()  # it is close, so it is made a voter
    assert solo.core.membership.voters == {"a", "b", "c", "d"}


def test_learners_incarnation_is_not_taken_from_its_predecessors_connection() -> None:
    """Seed 494 of the whole-cluster simulation with five nodes: behind a cut nobody had heard the old process go, and
    its disk was recorded for the machine that joined in its place, which then took itself for one without its disk."""
    solo = leading()
    for change in (
        lambda done: solo.core.changes.remove("c", done),
        lambda done: solo.core.changes.add(MemberRecord("c", "", "h:1", "h:2", "http://h:3"), done),
    ):
        outcomes: list[Any] = []
        change(outcomes.append)
        solo.sync()
        solo.acknowledge("b", solo.core.journal.last_index)
        solo.tick()
        assert isinstance(outcomes[0], EntryCommitted)
    solo.tick()
    joining = solo.core.membership.configuration.joining
    assert joining is not None and joining.incarnation == "" and set(solo.hung_up) == {("c", solo.cids["c"])}
    solo.core.on_disconnect("c", solo.cids["c"])
    solo.core.on_connect("c", 9, "c-2", None)
    solo.tick()
    joining = solo.core.membership.configuration.joining
    assert joining is not None and joining.incarnation == "c-2"
    assert set(solo.hung_up) == {("c", solo.cids["c"])}


def test_concurrent_membership_change_is_refused() -> None:
    solo = leading()
    outcomes: list[Any] = []
    solo.core.changes.remove("c", outcomes.append)
    solo.core.changes.remove("b", outcomes.append)
    (refused,) = outcomes
    assert isinstance(refused, MemberChangeDeclined) and "in progress" in refused.reason


@pytest.mark.parametrize("without", [None, guards.allow_overlapping_changes], indirect=True)
def test_no_change_before_an_entry_of_the_term_is_committed(without: Removal | None) -> None:
    solo = Solo()
    solo.append("b", 1, (1, 0), [(solo.build_init_command(ABC), 2, 1), (solo.build_opening_command(), 3, 1)], commit=3)
    solo.sync()
    outcomes: list[Any] = []
    solo.core.changes.remove("c", outcomes.append)
    assert isinstance(outcomes[0], NotLeader)
    solo.lead("b")
    solo.sync()
    solo.core.changes.remove("c", outcomes.append)
    if without is None:
        assert isinstance(outcomes[1], NotSubmitted) and "term" in outcomes[1].reason
    assert (solo.core.membership.voters == {"a", "b", "c"}) is (without is None)


def test_removing_an_unknown_member_the_leader_or_a_needed_voter_is_refused() -> None:
    solo = leading()
    outcomes: list[Any] = []
    solo.core.changes.remove("x", outcomes.append)
    solo.core.changes.remove("a", outcomes.append)
    assert [outcome.code for outcome in outcomes] == ["not_found", "leads"]
    solo.time += 1.0  # c does not answer any more, b does
    solo.acknowledge("b", solo.core.journal.last_index)
    solo.core.changes.remove("b", outcomes.append)
    assert outcomes[2].code == "conflict" and "no majority" in outcomes[2].reason


def test_a_read_round_ends_when_the_member_that_it_waits_for_is_removed() -> None:
    """`make sim`: members, 3 nodes, seed 156."""
    solo = leading()
    outcomes: list[Any] = []
    two = Configuration.initial(ABC).without("c")
    last = solo.core.journal.last_index
    solo.core.proposals.propose(command(two), outcomes.append)
    solo.core.proposals.propose(command(two.without("b")), outcomes.append)
    reads: list[int | None] = []
    solo.core.read_index(reads.append)
    solo.tick()
    solo.sync()
    solo.tick()
    solo.tick(after=0.2)
    assert solo.core.membership.voters == {"a"}
    assert reads and reads[0] is not None and reads[0] >= last


def test_removed_node_reports_its_removal_and_does_not_campaign() -> None:
    cluster = LittleCluster("a", "b", "c")
    leader = cluster.leader()
    cluster.until(lambda: leader.core.accepting_writes)
    gone = next(member for member in cluster.members.values() if member is not leader)
    outcomes: list[Any] = []
    leader.core.changes.remove(gone.id, outcomes.append)
    cluster.until(lambda: outcomes)
    assert isinstance(outcomes[0], EntryCommitted)
    cluster.cut(gone.id)
    assert not leader.core.membership.admits(gone.id, gone.incarnation, gone.core.membership.configuration)
    gone.core.membership.on_peer_configuration(leader.core.membership.configuration)
    term = gone.core.term
    cluster.run(5.0)
    assert "was removed" in (gone.core.membership.non_member_reason or "")
    assert gone.core.role == "follower" and gone.core.term == term
    assert leader.core.role == "leader"


def test_only_contacts_and_members_of_newer_configurations_are_admitted() -> None:
    solo = leading()
    members = solo.core.membership
    assert members.admits("b", "anything", None), "a member, whatever its disk"
    newer = Configuration.initial(ABC).with_member(MemberRecord("d", "d-1", since=1))
    assert members.admits("d", "d-1", newer), "its configuration is newer and names us both"
    assert not members.admits("d", "d-2", newer), "it is not the folder that its configuration names"
    assert not members.admits("d", "d-1", Configuration(0, newer.members)), "not newer than ours"
    strangers = Configuration(7, (MemberRecord("d", "d-1"), MemberRecord("a", "a-9")))
    assert members.admits("d", "d-1", strangers), "it knows another a, which this one has to hear"
    assert not members.admits("d", "d-1", strangers.without("a"))


def test_lost_disk_status_clears_when_the_member_is_removed_and_added_again() -> None:
    solo = Solo()
    members = solo.core.membership
    old = Configuration.initial(ABC | {"a": "a-0"})
    members.on_peer_configuration(old)
    assert members.lost_disk_reason is not None and not members.may_lead
    without = old.without("a")
    members.on_peer_configuration(without)
    assert members.lost_disk_reason is None and "not a member yet" in (members.non_member_reason or "")
    members.on_peer_configuration(without.with_member(MemberRecord("a", "", voter=False, since=2)))
    assert members.lost_disk_reason is None and members.non_member_reason is None
