"""Edge cases of the core: sole voters, hung disks, reads that cannot complete, and discarded snapshots."""

import pytest

from lastgood_server.cluster.consensus import read_index, wire
from lastgood_server.cluster.consensus.seams import Base
from lastgood_server.node.log.commands import Tick, encode_command
from lastgood_server.node.log.members import Configuration
from lastgood_server.node.log.members import MemberRecord as Contact
from tests.unit.cluster.consensus.little_cluster import LittleCluster, Member
from tests.unit.cluster.consensus.solo import Solo


def command(number: int = 0) -> bytes:
    return encode_command([Tick()], stamp_ms=number, wall_ms=0)


def growing() -> tuple[LittleCluster, Member, Member]:
    """`a` alone has a log, and `b` is its learner, connected, and stays that."""
    cluster = LittleCluster("a", promote_lag_entries=-1)
    cluster.until(lambda: cluster["a"].core.accepting_writes)
    a = cluster["a"]
    cluster.ids = ("a", "b")
    b = cluster.members["b"] = Member(cluster, "b", promote_lag_entries=-1)
    a.core.changes.add(Contact("b", "", "b:1", "b:2", "http://b"), lambda outcome: None)
    cluster.run(0.05)
    cluster.connect("b")
    cluster.redial()
    cluster.until(lambda: b.log.last_index == a.log.last_index)
    return cluster, a, b


def test_sole_voter_sends_no_term_or_commit_before_it_is_durable() -> None:
    """Or a power cut takes it back, and it leads in the same term again: two entries under one index and term."""
    cluster, a, b = growing()
    a.stop()
    a.machine = type(a.machine)()
    a.start()
    a.auto_sync = False
    cluster.connect("a")
    term = b.log.last_term
    while a.core.role != "leader":
        cluster.now += 0.01
        a.core.tick()
    a.core.propose(command(111), lambda outcome: None)
    for _ in range(20):
        cluster.now += 0.01
        for (source, target), (cid, queue) in sorted(cluster.links.items()):
            while queue:
                cluster.members[target].core.on_message(source, cid, queue.popleft())
        a.core.tick()
        b.core.tick()
        b.sync()
    assert b.log.last_term == term and b.log.last_index < a.log.last_index
    a.auto_sync = True
    cluster.until(lambda: b.log.last_index == a.log.last_index)


def test_sole_voter_has_work_as_soon_as_its_entry_is_durable() -> None:
    """Its host asks whether there is work. With no, whoever writes would wait for a timer."""
    node = Solo("a", ())
    while not node.core.accepting_writes:
        node.tick(0.05)
        node.sync()
    done: list[object] = []
    node.core.propose(command(1), done.append)
    assert not node.core.has_work, "the disk is at work"
    node.sync()
    assert node.core.has_work and not done
    node.core.advance()
    assert len(done) == 1 and not node.core.has_work


def test_reads_do_not_keep_a_leader_with_a_hung_disk_from_stepping_down() -> None:
    cluster = LittleCluster("a", "b", "c")
    cluster.until(lambda: any(member.core.accepting_writes for member in cluster.leaders()))
    leader = cluster.leader()
    leader.auto_sync = False
    leader.core.propose(command(), lambda outcome: None)
    for _ in range(500):
        leader.core.read_index(lambda index: None)
        cluster.run(0.01)
        if leader.core.role != "leader":
            return
    raise AssertionError("it leads for 5 s without a disk")


def test_read_waiting_for_an_unapplied_entry_times_out() -> None:
    """The follower hears its leader, and can take no entries."""
    cluster = LittleCluster("a", "b", "c")
    cluster.until(lambda: any(member.core.accepting_writes for member in cluster.leaders()))
    leader = cluster.leader()
    follower = next(member for member in cluster.members.values() if member is not leader)
    follower.machine.jobs_may_end = True
    answers: list[int | None] = []
    reads = follower.core.reads
    for _ in range(5):
        reads._when_applied(answers.append, leader.log.last_index + 1)
        cluster.run(read_index.APPLY_WAIT_TIMEOUT_S / 10)
    assert answers == []
    cluster.run(read_index.APPLY_WAIT_TIMEOUT_S / 2 + 1)
    assert 0 < len(answers) < 5 and set(answers) == {None}
    cluster.run(read_index.APPLY_WAIT_TIMEOUT_S / 2 + 1)
    assert answers == [None] * 5


def test_directory_that_bootstrapped_another_cluster_cannot_join() -> None:
    """Its entries have the indexes and terms of ours, and other commands."""
    cluster = LittleCluster("a", "b", "c")
    cluster.until(lambda: any(member.core.accepting_writes for member in cluster.leaders()))
    other = LittleCluster("d")
    other.until(lambda: other["d"].core.accepting_writes)
    leader = cluster.leader()
    leader.core.changes.add(Contact("d", "", "d:1", "d:2", "http://d"), lambda outcome: None)
    cluster.run(0.1)
    told = other["d"].core.membership.configuration_for_hello(leader.id)
    leader.core.on_connect("d", 99, "d-1", told)
    cluster.links[leader.id, "d"] = (99, type(next(iter(cluster.links.values()))[1])())
    leader.core.tick()
    assert (leader.id, "d") in cluster.hung_up
    configuration = leader.core.membership.configuration
    assert configuration is not None and configuration.incarnations["d"] == ""


def test_outbox_is_bounded_while_the_disk_hangs(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(wire, "OUTBOX_MESSAGES_MAX", 20)
    cluster = LittleCluster("a", "b", "c")
    cluster.until(lambda: any(member.core.accepting_writes for member in cluster.leaders()))
    leader = cluster.leader()
    follower = next(member for member in cluster.members.values() if member is not leader)
    follower.auto_sync = False
    most = 0
    for _ in range(100):
        cluster.propose(command(), leader)
        cluster.run(0.05)
        most = max(most, len(follower.core.peers[leader.id].outbox))
    assert 10 < most <= 25


def test_snapshot_discarded_before_the_log_was_attached_is_fetched_again() -> None:
    """It was in the machine and not in the log yet, as nobody led."""
    solo = Solo()
    members = {"a": "a-1", "b": "b-1", "c": "c-1"}
    solo.append(
        "b", 1, (1, 0), [(solo.build_init_command(members), 2, 1), (solo.build_opening_command(), 3, 1)], commit=3
    )
    solo.sync()
    solo.tick()
    base = Base(50, 1, 49, 1, b"d")
    solo.install("b", 1, base)
    solo.core.on_disconnect("b", solo.cids["b"])
    solo.core.on_message("c", solo.cids["c"], {"type": "term_hint", "term": 2})
    solo.machine.base, solo.machine.applied_index = base, 50
    solo.machine.named = Configuration.initial(members)
    solo.fetches[0][2](base)
    solo.core.installer.discard_and_fetch_state()
    solo.tick()
    solo.install("c", 2, Base(60, 2, 59, 2, b"e"))
    solo.sync()
    solo.tick()
    assert solo.core.state_invalid and len(solo.fetches) == 2
