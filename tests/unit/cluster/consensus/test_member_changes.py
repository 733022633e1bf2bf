"""A membership change is reported as done only once it is committed, because its entry can be lost with the leader."""

from types import SimpleNamespace

import pytest

from lastgood_server.cluster.consensus.member_changes import MembershipChanger
from lastgood_server.cluster.consensus.seams import EntryCommitted, MemberChangeDeclined, NotSubmitted
from lastgood_server.node.log.members import Configuration, MemberRecord


def member(number):
    return MemberRecord(f"n{number}", "x", f"h:{number}1", f"h:{number}2", f"http://h:{number}3")


def changes_of(members, *, configuration_index, committed):
    """The leader's, with as much of a core as answering without a new entry needs."""
    configuration = Configuration(3, tuple(members))
    core = SimpleNamespace(
        engine=SimpleNamespace(is_leader=True, leader="n1"),
        settings=SimpleNamespace(node_id="n1", election_max_s=0.8),
        io=SimpleNamespace(now=lambda: 1.0),
        addresses={},
        membership=SimpleNamespace(
            configuration=configuration,
            configuration_index=configuration_index,
            accepting_writes=True,
            voters=configuration.voters,
            followers=[],
            is_majority=lambda others: True,
        ),
        peers={},
        has_committed_in_its_term=lambda: True,
        visible_commit_index=lambda: committed,
    )
    return MembershipChanger(core, core.membership, lambda command, done: pytest.fail("nothing is to be proposed"))


@pytest.mark.parametrize(("committed", "kind"), [(6, NotSubmitted), (7, EntryCommitted)])
def test_adding_an_existing_member_succeeds_only_after_its_entry_is_committed(committed, kind):
    """Found by seed 536 of the simulation of whole clusters: an uncommitted learner was answered with 200, and lost."""
    found = []
    changes_of([member(1), member(2)], configuration_index=7, committed=committed).add(member(2), found.append)
    assert [type(outcome) for outcome in found] == [kind]


@pytest.mark.parametrize(("committed", "kind"), [(6, NotSubmitted), (7, MemberChangeDeclined)])
def test_removed_member_is_not_found_only_after_the_removal_is_committed(committed, kind):
    found = []
    changes_of([member(1)], configuration_index=7, committed=committed).remove("n2", found.append)
    assert [type(outcome) for outcome in found] == [kind]
