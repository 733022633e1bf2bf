"""PySyncObj's defects in log replication do not affect lastgood. docs/internals/raft.md lists their IDs."""

import pytest

from lastgood_server.chaos.sim.cluster import guards
from lastgood_server.chaos.sim.cluster.guards import Removal
from tests.unit.cluster.consensus.solo import Solo, puts


@pytest.mark.parametrize("without", [None, guards.truncate_without_conflict], indirect=True)
def test_s2_matching_entries_are_never_truncated(without: Removal | None) -> None:
    solo = Solo()
    solo.append("b", 1, (1, 0), puts(2, 12), commit=1)
    solo.append("b", 1, (1, 0), puts(2, 5), commit=1)
    solo.append("b", 1, (1, 0), [], commit=1)
    assert (solo.log.last_index == 11) is not bool(without)


def test_s2_only_compared_entries_are_acknowledged() -> None:
    solo = Solo()
    solo.append("b", 1, (1, 0), puts(2, 12), commit=1)
    solo.sync()
    solo.take("next_node_idx")
    solo.append("b", 1, (1, 0), puts(2, 5), commit=1)
    assert [answer["next_node_idx"] for answer in solo.take("next_node_idx")] == [5]


def test_s2_conflicting_entries_are_truncated() -> None:
    solo = Solo()
    solo.append("b", 1, (1, 0), puts(2, 12), commit=4)
    solo.append("c", 3, (5, 1), puts(6, 8, term=3), commit=4)
    assert solo.indices == [(1, 0), (2, 1), (3, 1), (4, 1), (5, 1), (6, 3), (7, 3)]


def test_s2c_the_leader_sends_no_entry_twice_on_a_healthy_link() -> None:
    solo = Solo(message_bytes=300)
    solo.lead("b")
    solo.sync()
    solo.acknowledge("b", 2, echo=1)
    solo.take("append_entries")
    for number in range(12):
        solo.core.propose(b"p" * 100 + b"%d" % number, lambda _: None)
    solo.sync()
    first = [entry[1] for message in solo.take("append_entries", "b") for entry in message["entries"]]
    solo.acknowledge("b", 4, echo=2)
    solo.core.propose(b"again", lambda _: None)
    second = [entry[1] for message in solo.take("append_entries", "b") for entry in message["entries"]]
    assert first == list(range(3, 15)) and second == [15]


@pytest.mark.parametrize("without", [None, guards.accept_acks_of_any_term], indirect=True)
def test_s13_an_acknowledgement_of_an_older_term_does_not_count(without: Removal | None) -> None:
    solo = Solo(peers=("b", "c", "d", "e"))
    solo.lead("b", "c")
    solo.append("c", 2, (1, 0), [(b"\x01", 2, 2)], commit=1)
    solo.lead("d", "e")
    solo.core.propose(b"zz", lambda _: None)
    solo.sync()
    last = solo.log.last_index
    solo.acknowledge("d", last)
    solo.acknowledge("b", last, term=1)
    solo.tick()
    assert (solo.core.commit_index == last) is bool(without)


def test_s14_a_hint_beyond_the_log_is_clamped() -> None:
    solo = Solo()
    solo.lead("b")
    solo.reject("b", 500, echo=solo.core.peers["b"].last_sent_seq)
    solo.take("append_entries")
    solo.tick(after=0.06)
    assert solo.take("append_entries", "b")[-1]["prevLogIdx"] == solo.log.last_index


@pytest.mark.parametrize("backlog", [2, 40, 400])
def test_s16_a_conflict_is_found_in_a_few_heartbeats(backlog: int) -> None:
    leader, follower = Solo(message_bytes=300), Solo("b", peers=("a", "c"))
    follower.append("c", 1, (1, 0), puts(2, 3), commit=1)
    leader.append("c", 2, (1, 0), [(b"p" * 60, index, 2) for index in range(2, 3 + backlog)], commit=1)
    leader.lead("c")
    leader.sync()
    for _ in range(10):
        for _ in range(2 * backlog + 10):
            busy = bool(leader.sent or follower.sent)
            for here, there in ((leader, follower), (follower, leader)):
                sent, here.sent = here.sent, []
                for peer, message in sent:
                    if peer == there.settings.node_id:
                        there.receive(here.settings.node_id, **message)
                there.sync()
            leader.tick()
            if not busy:
                break
        leader.tick(after=0.06)
    assert follower.indices == leader.indices and leader.core.commit_index == leader.log.last_index
