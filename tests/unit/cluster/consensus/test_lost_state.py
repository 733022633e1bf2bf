"""A node with a lost state recovers from a snapshot, and a node with an outdated journal stops voting."""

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


def synced_follower(last_index: int = 20, commit_index: int = 20, **options) -> Solo:
    """Returns node `a`, which follows `b` in term 2 and has the entries from 2 to `last_index`."""
    solo = Solo(**options)
    init_command = solo.build_init_command(MEMBERS)
    entries = [(init_command, 2, 2), (solo.build_opening_command(), 3, 2)]
    entries += [(solo.build_opening_command(), index, 2) for index in range(4, last_index + 1)]
    solo.append("b", 2, (1, 0), entries, commit_index)
    solo.sync()
    solo.tick()
    return solo


def install_snapshot(solo: Solo, base: Base) -> None:
    """Simulates a completed snapshot transfer, after which the state at `base` is durable."""
    solo.machine.base, solo.machine.applied_index = base, base.index
    solo.machine.named = Configuration.initial(MEMBERS)


def restart_with_invalid_state(solo: Solo) -> None:
    """Restarts the node without its state, but with its journal intact."""
    solo.log.sync_now()
    solo.machine = ListMachine()
    solo.log = RaftJournal.open(solo.disk, "/journal", solo.log.config)
    solo.core = ConsensusCore(solo.settings, solo.log, solo.machine, solo, state_invalid=True)
    for number, peer in enumerate(solo.settings.peers):
        solo.core.on_connect(peer, number + 1, f"{peer}-1", None)


def test_node_with_invalid_state_votes_and_acknowledges_but_does_not_apply_or_campaign():
    solo = synced_follower()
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
    solo = synced_follower()
    restart_with_invalid_state(solo)
    solo.append("b", 2, (20, 2), [(solo.build_opening_command(), 21, 2)], 21)
    solo.sync()
    solo.tick()
    base, _, on_fetched = solo.fetches[0]
    assert base.index <= 12
    fetched_base = Base(12, 2, 11, 2, b"digest")
    install_snapshot(solo, fetched_base)
    on_fetched(fetched_base)
    solo.tick()
    assert not solo.core.state_invalid
    assert (solo.core.applied_index, solo.machine.applied_index, solo.log.first_index) == (21, 21, 1)
    assert set(solo.core.membership.recorded) == {"a", "b", "c"}


def test_snapshot_ahead_of_the_journal_waits_for_the_missing_entries():
    solo = synced_follower()
    restart_with_invalid_state(solo)
    solo.tick()
    _, _, on_fetched = solo.fetches[0]
    fetched_base = Base(25, 2, 24, 2, b"digest")
    install_snapshot(solo, fetched_base)
    on_fetched(fetched_base)
    solo.tick()
    assert solo.core.state_invalid  # The journal does not reach the snapshot's index yet.
    solo.append("b", 2, (20, 2), [(solo.build_opening_command(), index, 2) for index in range(21, 27)], 26)
    solo.sync()
    solo.tick()
    solo.tick()
    assert not solo.core.state_invalid
    assert (solo.core.applied_index, solo.log.first_index) == (26, 1)


def test_replacing_the_state_of_a_running_node_delays_reads_and_replays_entries():
    solo = synced_follower()
    read_indexes: list[int | None] = []
    solo.core.installer.discard_and_fetch_state()
    solo.core.read_index(read_indexes.append)
    solo.receive("b", type="read_answer", id=1, index=20)
    solo.tick()
    assert None not in read_indexes[1:] and 20 not in read_indexes
    _, _, on_fetched = solo.fetches[0]
    fetched_base = Base(15, 2, 14, 2, b"digest")
    install_snapshot(solo, fetched_base)
    on_fetched(fetched_base)
    solo.tick()
    assert (solo.core.applied_index, solo.machine.applied_index) == (20, 20)


# ---------------------------------------------------------------- outdated journals


def boot_from_disk(solo: Solo, disk: SimDisk) -> None:
    """Starts the node on an earlier copy of its disk."""
    solo.disk = disk
    solo.machine = ListMachine()
    solo.boot()


def rewound_follower() -> Solo:
    """Returns node `a` restarted with the entries up to 10. A witness of index 20 then proves that it was rewound."""
    solo = synced_follower(10, 10)
    boot_from_disk(solo, solo.disk)
    return solo


def test_rewound_node_neither_votes_nor_acknowledges():
    solo = rewound_follower()
    solo.receive("b", type="witness", term=2, index=20)
    assert "older one" in (solo.core.membership.lost_disk_reason or "")
    solo.receive("c", type="request_vote", term=3, last_log_index=30, last_log_term=2, inc="c-1")
    solo.append("b", 2, (10, 2), [(solo.build_opening_command(), 11, 2)], 10)
    solo.sync()
    assert not solo.take("response_vote") and not solo.take("next_node_idx")


def test_rewound_leader_steps_down():
    """The peer that sends the witness has entries that the leader lacks, and the leader would overwrite them."""
    solo = rewound_follower()
    solo.lead("c")
    assert solo.core.role == "leader"
    solo.receive("b", type="witness", term=2, index=20)
    assert solo.core.role == "follower"


def test_rewind_is_detected_even_after_a_newer_term():
    solo = rewound_follower()
    solo.append("c", 5, (10, 2), [(b"\x01", 11, 5)], 10)
    solo.receive("b", type="witness", term=2, index=20)
    assert solo.core.membership.lost_disk_reason is not None
    voter = rewound_follower()
    voter.append("c", 5, (10, 2), [(b"\x01", 11, 5)], 10)
    voter.receive("b", type="witness", term=4, index=0)  # a vote in term 4, which is not in this journal
    assert voter.core.membership.lost_disk_reason is not None


def test_promises_since_startup_are_not_mistaken_for_a_rewind():
    solo = rewound_follower()
    for promise in ((1, 500), (2, 0), (2, 10)):
        solo.receive("b", type="witness", term=promise[0], index=promise[1])
    solo.append("b", 2, (10, 2), [(solo.build_opening_command(), index, 2) for index in range(11, 31)], 10)
    solo.sync()
    solo.append("c", 6, (30, 2), [(b"\x01", 31, 6)], 10)
    solo.sync()
    for promise in ((2, 30), (6, 31)):
        solo.receive("c", type="witness", term=promise[0], index=promise[1])
    assert solo.core.membership.lost_disk_reason is None


@pytest.mark.parametrize("without", [guards.disable_rewind_detector], indirect=True)
def test_rewind_goes_undetected_without_the_safeguard(without):
    solo = rewound_follower()
    solo.receive("b", type="witness", term=2, index=20)
    assert solo.core.membership.lost_disk_reason is None


def test_witness_is_sent_only_to_the_incarnation_that_promised():
    solo = synced_follower()
    solo.receive("c", type="request_vote", term=7, last_log_index=30, last_log_term=2, inc="c-1")
    solo.append("b", 8, (20, 2), [], 18)
    solo.take("witness")
    solo.core.on_connect("b", 11, "b-1", None)
    solo.core.on_connect("c", 12, "c-2", None)  # A new data directory has made no promises.
    witnesses = solo.take("witness")
    assert [(message["term"], message["index"]) for message in witnesses] == [(8, 18)]
