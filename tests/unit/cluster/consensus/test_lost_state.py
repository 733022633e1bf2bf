"""A node with a lost state recovers from a snapshot, and a node with an outdated journal stops voting."""

from __future__ import annotations

import pytest

from lastgood_server.chaos.sim.cluster import guards
from lastgood_server.chaos.sim.disk import SimDisk
from lastgood_server.cluster.consensus.core import ConsensusCore
from lastgood_server.cluster.consensus.seams import Base
from lastgood_server.node.log.members import Configuration
from lastgood_server.wal.journal import RaftJournal
from tests.unit.cluster.consensus.little_cluster import ListMachine
from tests.unit.cluster.consensus.solo import Solo

MEMBERS = {"a": "a-1", "b": "b-1", "c": "c-1"}


def follower(count: int = 20, commit: int = 20, **options) -> Solo:
    """`a` follows `b` in term 2 and has entries 2 … `count`."""
    solo = Solo(**options)
    first = solo.build_init_command(MEMBERS)
    entries = [(first, 2, 2), (solo.build_opening_command(), 3, 2)]
    entries += [(solo.build_opening_command(), index, 2) for index in range(4, count + 1)]
    solo.append("b", 2, (1, 0), entries, commit)
    solo.sync()
    solo.tick()
    return solo


def take_over(solo: Solo, base: Base) -> None:
    """The machine holds the state at `base`, durably."""
    solo.machine.base, solo.machine.applied_index = base, base.index
    solo.machine.named = Configuration.initial(MEMBERS)


def restart_with_invalid_state(solo: Solo) -> None:
    """The state is gone, the journal is not."""
    solo.log.sync_now()
    solo.machine = ListMachine()
    solo.log = RaftJournal.open(solo.disk, "/journal", solo.log.config)
    solo.core = ConsensusCore(solo.settings, solo.log, solo.machine, solo, state_invalid=True)
    for number, peer in enumerate(solo.settings.peers):
        solo.core.on_connect(peer, number + 1, f"{peer}-1", None)


def test_node_with_invalid_state_votes_and_acknowledges_but_does_not_apply_or_campaign():
    solo = follower()
    assert solo.core.applied_index == 20
    restart_with_invalid_state(solo)
    solo.tick()
    assert len(solo.fetches) == 1
    solo.append("b", 2, (20, 2), [(solo.build_opening_command(), 21, 2)], 21)
    solo.sync()
    ack = solo.take("next_node_idx", "b")[-1]
    assert (ack["success"], ack["next_node_idx"]) == (True, 22)
    solo.receive("c", type="request_vote", term=3, last_log_index=21, last_log_term=2, inc="c-1")
    solo.sync()
    assert solo.take("response_vote", "c")
    assert solo.machine.applied_index == 0
    for _ in range(50):
        solo.tick(0.1)
    assert solo.core.role == "follower" and not solo.take("prevote")


def test_journal_is_replayed_on_the_fetched_snapshot():
    solo = follower()
    restart_with_invalid_state(solo)
    solo.append("b", 2, (20, 2), [(solo.build_opening_command(), 21, 2)], 21)
    solo.sync()
    solo.tick()
    base, _, done = solo.fetches[0]
    assert base.index <= 12
    fetched = Base(12, 2, 11, 2, b"digest")
    take_over(solo, fetched)
    done(fetched)
    solo.tick()
    assert not solo.core.state_invalid
    assert (solo.core.applied_index, solo.machine.applied_index, solo.log.first_index) == (21, 21, 1)
    assert set(solo.core.membership.recorded) == {"a", "b", "c"}


def test_snapshot_ahead_of_the_journal_waits_for_the_missing_entries():
    solo = follower()
    restart_with_invalid_state(solo)
    solo.tick()
    _, _, done = solo.fetches[0]
    fetched = Base(25, 2, 24, 2, b"digest")
    take_over(solo, fetched)
    done(fetched)
    solo.tick()
    assert solo.core.state_invalid  # the log does not reach it yet
    solo.append("b", 2, (20, 2), [(solo.build_opening_command(), index, 2) for index in range(21, 27)], 26)
    solo.sync()
    solo.tick()
    solo.tick()
    assert not solo.core.state_invalid
    assert (solo.core.applied_index, solo.log.first_index) == (26, 1)


def test_replacing_a_running_nodes_state_delays_reads_and_replays_entries():
    solo = follower()
    answers: list[int | None] = []
    solo.core.installer.discard_and_fetch_state()
    solo.core.read_index(answers.append)
    solo.receive("b", type="read_answer", id=1, index=20)
    solo.tick()
    assert None not in answers[1:] and 20 not in answers
    _, _, done = solo.fetches[0]
    fetched = Base(15, 2, 14, 2, b"digest")
    take_over(solo, fetched)
    done(fetched)
    solo.tick()
    assert (solo.core.applied_index, solo.machine.applied_index) == (20, 20)


# ---------------------------------------------------------------- journals that were set back


def older_copy(solo: Solo, disk: SimDisk) -> None:
    """The node starts on a copy of its disk from before."""
    solo.disk = disk
    solo.machine = ListMachine()
    solo.boot()


def set_back() -> Solo:
    """`a` acknowledged entries up to 20, and has entries up to 10 again."""
    past = follower(10, 10)
    older_copy(past, past.disk)
    return past


def test_rewound_node_neither_votes_nor_acknowledges():
    solo = set_back()
    solo.receive("b", type="witness", term=2, index=20)
    assert "older one" in (solo.core.membership.lost_disk_reason or "")
    solo.receive("c", type="request_vote", term=3, last_log_index=30, last_log_term=2, inc="c-1")
    solo.append("b", 2, (10, 2), [(solo.build_opening_command(), 11, 2)], 10)
    solo.sync()
    assert not solo.take("response_vote") and not solo.take("next_node_idx")


def test_rewound_leader_steps_down():
    """Who tells it has more than the leader, and would give that up for what it sends."""
    solo = set_back()
    solo.lead("c")
    assert solo.core.role == "leader"
    solo.receive("b", type="witness", term=2, index=20)
    assert solo.core.role == "follower"


def test_rewind_is_detected_even_after_a_newer_term():
    solo = set_back()
    solo.append("c", 5, (10, 2), [(b"\x01", 11, 5)], 10)
    solo.receive("b", type="witness", term=2, index=20)
    assert solo.core.membership.lost_disk_reason is not None
    other = set_back()
    other.append("c", 5, (10, 2), [(b"\x01", 11, 5)], 10)
    other.receive("b", type="witness", term=4, index=0)  # a vote in term 4, which this journal has never seen
    assert other.core.membership.lost_disk_reason is not None


def test_promises_since_startup_are_not_mistaken_for_a_rewind():
    solo = set_back()
    for told in ((1, 500), (2, 0), (2, 10)):
        solo.receive("b", type="witness", term=told[0], index=told[1])
    solo.append("b", 2, (10, 2), [(solo.build_opening_command(), index, 2) for index in range(11, 31)], 10)
    solo.sync()
    solo.append("c", 6, (30, 2), [(b"\x01", 31, 6)], 10)
    solo.sync()
    for told in ((2, 30), (6, 31)):
        solo.receive("c", type="witness", term=told[0], index=told[1])
    assert solo.core.membership.lost_disk_reason is None


@pytest.mark.parametrize("without", [guards.disable_rewind_detector], indirect=True)
def test_rewind_goes_undetected_without_the_safeguard(without):
    solo = set_back()
    solo.receive("b", type="witness", term=2, index=20)
    assert solo.core.membership.lost_disk_reason is None


def test_witness_is_sent_only_to_the_incarnation_that_promised():
    solo = follower()
    solo.receive("c", type="request_vote", term=7, last_log_index=30, last_log_term=2, inc="c-1")
    solo.append("b", 8, (20, 2), [], 18)
    solo.take("witness")
    solo.core.on_connect("b", 11, "b-1", None)
    solo.core.on_connect("c", 12, "c-2", None)  # another disk has promised nothing
    told = solo.take("witness")
    assert [(message["term"], message["index"]) for message in told] == [(8, 18)]
