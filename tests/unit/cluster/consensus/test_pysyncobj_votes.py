"""PySyncObj's defects in votes, membership and leadership do not affect lastgood. raft.md lists their IDs."""

from typing import Any

import pysyncobj.journal
import pysyncobj.pickle
import pytest

from lastgood_server.chaos.sim.cluster import guards
from lastgood_server.chaos.sim.cluster.guards import Removal
from lastgood_server.cluster.consensus import frames
from lastgood_server.cluster.consensus.seams import NotLeader
from lastgood_server.wal.checks import FailStop
from tests.unit.cluster.consensus.little_cluster import LittleCluster
from tests.unit.cluster.consensus.solo import Solo, puts


def test_s18_membership_comes_from_the_log_after_a_restart() -> None:
    solo = Solo()
    first = solo.build_init_command({"a": "a-1", "b": "b-1", "c": "c-1"})
    solo.append("b", 1, (1, 0), [(first, 2, 1)], commit=2)
    solo.restart()
    assert solo.core.membership.recorded == {"a": "a-1", "b": "b-1", "c": "c-1"}
    solo.settings = type(solo.settings)(node_id="a", peers=("b",), incarnation="a-1")
    solo.restart()
    assert solo.core.membership.voters == {"a", "b", "c"}
    assert not solo.core.membership.is_majority(())


@pytest.mark.parametrize("without", [None, guards.keep_votes_in_memory, guards.send_before_durable], indirect=True)
def test_s19_vote_is_sent_only_when_durable_and_once_per_term(without: Removal | None) -> None:
    solo = Solo()
    solo.sync()
    ask = {"type": "request_vote", "term": 7, "last_log_index": 1, "last_log_term": 0}
    solo.receive("b", inc="b-1", **ask)
    sent_early = bool(solo.take("response_vote", "b"))
    assert sent_early is bool(without)
    solo.sync()
    assert sent_early or solo.take("response_vote", "b")
    if without is guards.send_before_durable:
        return
    solo.restart(power=True)
    solo.receive("c", inc="c-1", **ask)
    solo.sync()
    assert bool(solo.take("response_vote", "c")) is (without is guards.keep_votes_in_memory)


@pytest.mark.parametrize("without", [None, guards.send_before_durable], indirect=True)
def test_s19_an_acknowledgement_waits_for_the_disk(without: Removal | None) -> None:
    solo = Solo()
    solo.append("b", 1, (1, 0), puts(2, 4), commit=1)
    assert bool(solo.take("next_node_idx")) is bool(without)


@pytest.mark.parametrize("without", [None, guards.count_leader_before_durable], indirect=True)
def test_s19_the_leader_counts_itself_when_its_disk_has_the_entry(without: Removal | None) -> None:
    solo = Solo()
    solo.lead("b")
    solo.sync()
    solo.core.propose(b"xx", lambda _: None)
    last = solo.log.last_index
    solo.acknowledge("b", last)
    solo.tick()
    assert (solo.core.commit_index == last) is bool(without)
    solo.sync()
    solo.tick()
    assert solo.core.commit_index == last


# ------------------------------------------------------------------ more
def test_network_data_is_never_unpickled() -> None:
    solo = Solo()
    with pytest.raises(FailStop, match="pickle"):
        solo.core.engine.raw.__class__.__mro__[1].__init__.__globals__["pickle"].loads(b"")
    with pytest.raises(frames.BadFrame):
        frames.decode_message(pysyncobj.pickle.dumps({"type": "beat", "term": 1, "seq": 1}))


@pytest.mark.parametrize("kind", ["add", "remove", "set_version", "transfer", "status", "apply_command"])
def test_library_admin_messages_and_forwarded_commands_are_rejected(kind: str) -> None:
    solo = Solo()
    solo.receive("b", type=kind, args=["d"], command=b"\0x")
    assert solo.core.stats["unknown_message"] == 1
    with pytest.raises(frames.BadFrame):
        frames.decode_message(b"".join(frames.encode_message({"type": kind}, frames.EntryEncoder(), compress=False)))


def test_follower_refuses_a_proposal_immediately() -> None:
    solo = Solo()
    solo.append("b", 1, (1, 0), [], commit=1)
    answers: list[Any] = []
    solo.core.propose(b"xx", answers.append)
    assert answers == [NotLeader("b")]


@pytest.mark.parametrize("without", [None, guards.skip_prevote], indirect=True)
def test_partitioned_node_keeps_its_term(without: Removal | None) -> None:
    solo = Solo()
    for _ in range(10):
        solo.tick(after=2)
        solo.sync()
    assert (solo.core.term >= 10) is bool(without)


def test_prevote_is_denied_while_the_leader_is_alive() -> None:
    solo = Solo()
    solo.append("b", 1, (1, 0), [], commit=1)
    ask = {"type": "prevote", "round": 1, "term": 1, "last_index": 9, "last_term": 1}
    solo.receive("c", **ask)
    assert solo.take("prevote_answer")[0]["granted"] is False
    solo.tick(after=0.41)
    solo.receive("c", **ask)
    assert solo.take("prevote_answer")[0]["granted"] is True


def test_duplicate_vote_counts_once() -> None:
    solo = Solo(peers=("b", "c", "d", "e"))
    solo.stand()
    solo.vote("b")
    solo.vote("b")
    assert solo.core.role == "candidate"
    solo.vote("c")
    assert solo.core.role == "leader"


def test_leader_without_a_quorum_steps_down() -> None:
    solo = Solo()
    solo.lead("b")
    for _ in range(15):
        solo.tick(after=0.1)
    assert solo.core.role != "leader"


@pytest.mark.parametrize("without", [None, guards.read_without_quorum], indirect=True)
def test_deposed_leader_fails_reads(without: Removal | None) -> None:
    cluster = LittleCluster("a", "b", "c")
    old = cluster.leader()
    cluster.until(lambda: old.core.accepting_writes)
    cluster.blocked |= {pair for pair in cluster.links if old.id in pair}
    cluster.until(lambda: cluster.leaders()[-1] is not old)
    seen: list[int | None] = []
    old.core.read_index(seen.append)
    cluster.run(3)
    assert (seen != [None]) is bool(without)


@pytest.mark.parametrize("without", [None, guards.accept_replaced_connections], indirect=True)
def test_message_from_an_older_connection_is_ignored(without: Removal | None) -> None:
    solo = Solo()
    solo.lead("b")
    solo.sync()
    old = solo.cids["b"]
    solo.core.on_connect("b", 77, "b-1", None)
    solo.cids["b"] = old
    solo.acknowledge("b", solo.log.last_index)
    solo.tick()
    assert (solo.core.commit_index > 1) is bool(without)


@pytest.mark.parametrize("without", [None, guards.ignore_incarnations], indirect=True)
def test_votes_and_acknowledgements_of_another_incarnation_are_ignored(without: Removal | None) -> None:
    solo = Solo()
    first = solo.build_init_command({"a": "a-1", "b": "b-1", "c": "c-1"})
    solo.append("b", 1, (1, 0), [(first, 2, 1)], commit=2)
    solo.sync()
    solo.core.on_connect("b", 50, "b-2", None)
    solo.cids["b"] = 50
    solo.stand()
    solo.receive("b", type="response_vote", term=solo.core.term, inc="b-2")
    assert (solo.core.role == "leader") is bool(without)
    solo.vote("c")
    solo.sync()
    solo.acknowledge("b", solo.log.last_index, inc="b-2")
    solo.tick()
    assert (solo.core.commit_index > 2) is bool(without)
