"""A linearizable read needs a quorum's confirmation from after its arrival, and a state with all earlier commits."""

import pytest

from lastgood_server.cluster.consensus.read_index import APPLY_WAIT_TIMEOUT_S
from lastgood_server.node.log.members import Configuration
from tests.unit.cluster.consensus.solo import Solo, established_leader, follower_of_b, propose, puts


def start_read(solo):
    """Returns a list that receives the read's index, or None if the read fails."""
    results = []
    solo.core.read_index(results.append)
    return results


def next_pong(leader):
    return leader.take("ping")[-1] | {"type": "pong"}


def respond_with_index(follower, index):
    (request,) = follower.take("read_ask", "b")
    follower.receive("b", type="read_answer", id=request["id"], index=index)


def commit(leader, command=b"write"):
    index = propose(leader, command)
    leader.sync()
    leader.acknowledge("b", index)
    return index


# ---------------------------------------------------------------- on the leader


@pytest.mark.parametrize(("peers", "quorum"), [("b", "b"), ("bc", "c"), ("bcd", "bd"), ("bcde", "ce")])
def test_each_read_needs_a_new_quorum_of_distinct_voters(peers, quorum):
    leader = established_leader(peers)
    for _ in range(2):
        read = start_read(leader)
        pong = next_pong(leader)
        for peer in quorum:
            leader.tick()
            assert read == []
            leader.receive(peer, **pong)
            leader.receive(peer, **pong)
        assert read == [4]
        assert not leader.core.reads.has_pending


@pytest.mark.parametrize("field", ["round", "term"])
@pytest.mark.parametrize("difference", [-1, 1])
def test_pong_of_another_round_or_term_does_not_confirm_a_read(field, difference):
    leader = established_leader()
    read = start_read(leader)
    pong = next_pong(leader)
    leader.receive("b", **pong | {field: pong[field] + difference})
    assert read == []
    leader.receive("b", **pong)
    assert read == [4]


def test_ping_sent_before_a_read_arrived_does_not_confirm_it():
    leader = established_leader()
    first_read = start_read(leader)
    old_pong = next_pong(leader)
    index = commit(leader)
    leader.tick()
    later_reads = [start_read(leader), start_read(leader)]
    leader.receive("b", **old_pong)
    leader.receive("c", **old_pong)
    assert (first_read, later_reads) == ([4], [[], []])
    leader.receive("c", **next_pong(leader))
    assert (first_read, later_reads) == ([4], [[index], [index]])


def test_voter_with_a_replaced_disk_does_not_confirm_a_read():
    leader = established_leader()
    leader.core.on_connect("b", leader.cids["b"], "b-2", None)
    read = start_read(leader)
    leader.receive("b", **next_pong(leader))
    assert read == []


def test_ping_is_resent_only_to_followers_that_have_not_responded():
    leader = established_leader("bcde")
    start_read(leader)
    leader.receive("b", **next_pong(leader))
    assert leader.take("ping") == []
    leader.tick(after=2 * leader.settings.heartbeat_s)
    assert [peer for peer, message in leader.sent if message["type"] == "ping" and message["round"]] == ["c", "d", "e"]


@pytest.mark.parametrize("has_opening_command", [False, True])
def test_new_leader_confirms_no_read_before_it_commits_in_its_term(has_opening_command):
    leader = follower_of_b()
    leader.lead("b")
    if has_opening_command:
        leader.core.open_term(b"opening")
    leader.sync()
    read, last_index = start_read(leader), leader.log.last_index
    leader.acknowledge("b", last_index - 1)
    leader.tick()
    assert not any(ping["round"] for ping in leader.take("ping"))
    leader.acknowledge("b", last_index)
    leader.tick()
    leader.receive("b", **next_pong(leader))
    assert read == [last_index]


def test_read_on_the_leader_waits_for_committed_entries_but_not_for_uncommitted_ones():
    leader = established_leader()
    index = commit(leader, b"job")
    propose(leader)
    read = start_read(leader)
    leader.receive("b", **next_pong(leader))
    leader.tick()
    assert read == []
    leader.machine.jobs_may_end = True
    leader.tick()
    assert read == [index]


def test_deposed_leader_fails_its_unconfirmed_reads():
    leader = established_leader()
    reads = [start_read(leader), start_read(leader)]
    pong = next_pong(leader)
    leader.receive("c", type="term_hint", term=3)
    leader.receive("b", **pong)
    assert reads == [[None], [None]]
    assert not leader.core.reads.has_pending
    assert start_read(leader) == [None]


@pytest.mark.parametrize("reconnects", [False, True])
def test_leader_responds_to_a_follower_after_confirmation_and_on_the_same_connection(reconnects):
    """A restarted follower reuses request ids, so it could mistake an old response for that of a newer read."""
    leader = established_leader()
    leader.receive("c", type="read_ask", id=7)
    assert "read_answer" not in [message["type"] for _, message in leader.sent]
    pong = next_pong(leader)
    if reconnects:
        leader.core.on_connect("c", 9, "c-1", None)
    leader.receive("b", **pong)
    responses = [(response["id"], response["index"]) for response in leader.take("read_answer", "c")]
    assert responses == ([] if reconnects else [(7, 4)])


def test_leader_responds_to_a_follower_before_it_has_applied_the_index():
    """Otherwise, a long entry or a backlog on the leader makes the follower report that there is no leader."""
    leader = established_leader()
    index = commit(leader, b"job")
    leader.tick()
    leader.receive("c", type="read_ask", id=7)
    leader.receive("b", **next_pong(leader))
    assert leader.core.applied_index < index
    assert [response["index"] for response in leader.take("read_answer", "c")] == [index]


# ---------------------------------------------------------------- on a follower


@pytest.mark.parametrize(("term", "pongs"), [(0, []), (1, [(1, 7)]), (2, [(2, 7)])])
def test_follower_confirms_no_leader_of_an_older_term(term, pongs):
    follower = follower_of_b()
    follower.receive("b", type="ping", term=term, round=7)
    assert [(pong["term"], pong["round"]) for pong in follower.take("pong")] == pongs
    assert follower.core.term == max(term, 1)


def test_follower_gives_no_read_index_to_other_nodes():
    follower = follower_of_b()
    follower.receive("c", type="read_ask", id=7)
    assert [response["index"] for response in follower.take("read_answer", "c")] == [None]


def test_follower_accepts_only_the_leaders_response_to_its_current_request():
    follower = follower_of_b()
    first_read, *later_reads = (start_read(follower) for _ in range(3))
    (old_request,) = follower.take("read_ask")
    follower.receive("b", type="read_answer", id=old_request["id"], index=2)
    (request,) = follower.take("read_ask")
    for peer, request_id in [("b", old_request["id"]), ("b", request["id"] + 1), ("c", request["id"])]:
        follower.receive(peer, type="read_answer", id=request_id, index=2)
    follower.core.on_disconnect("c", follower.cids["c"])
    assert (first_read, later_reads) == ([2], [[], []])
    follower.receive("b", type="read_answer", id=request["id"], index=3)
    assert (first_read, later_reads) == ([2], [[3], [3]])


def test_each_read_on_a_follower_waits_until_its_own_index_is_applied():
    follower, reads = follower_of_b(), []
    for index in (4, 4, 5):
        reads.append(start_read(follower))
        respond_with_index(follower, index)
    for commit_index, expected in [(3, [[], [], []]), (4, [[4], [4], []]), (6, [[4], [4], [5]])]:
        follower.append("b", 1, (3, 1), puts(4, 7), commit=commit_index)
        follower.tick()
        assert reads == expected


def test_read_waits_while_a_later_entry_is_partly_applied():
    follower = follower_of_b()
    read = start_read(follower)
    follower.append("b", 1, (3, 1), [(b"job", 4, 1)], commit=4)
    follower.tick()
    respond_with_index(follower, 3)
    assert read == []
    follower.machine.jobs_may_end = True
    follower.tick()
    assert read == [3]


def test_read_waits_while_the_state_is_invalid():
    follower = follower_of_b()
    read = start_read(follower)
    follower.core.state_invalid = True
    respond_with_index(follower, 3)
    assert read == []
    follower.core.state_invalid = False
    follower.tick()
    assert read == [3]


@pytest.mark.parametrize(
    "event",
    [
        pytest.param(lambda follower: respond_with_index(follower, None), id="refusal"),
        pytest.param(lambda follower: follower.core.on_disconnect("b", follower.cids["b"]), id="disconnect"),
        pytest.param(lambda follower: follower.append("c", 2, (3, 1), [], commit=3), id="new-leader"),
        pytest.param(lambda follower: follower.core.reads.close(), id="shutdown"),
    ],
)
def test_read_on_a_follower_fails_when_no_index_can_arrive(event):
    follower = follower_of_b()
    read = start_read(follower)
    event(follower)
    assert read == [None]


@pytest.mark.parametrize("has_index", [False, True])
def test_read_on_a_follower_times_out_even_if_heartbeats_arrive(has_index):
    follower = follower_of_b()
    read = start_read(follower)
    if has_index:
        respond_with_index(follower, 4)
    for expected in ([], [None], [None]):
        follower.time += 0.6 * (APPLY_WAIT_TIMEOUT_S if has_index else follower.settings.read_timeout_s)
        follower.append("b", 1, (3, 1), [], commit=3)
        assert read == expected


@pytest.mark.parametrize("has_index", [False, True])
def test_read_outlasts_a_leader_stall_that_the_election_timeout_tolerates(has_index):
    follower = follower_of_b(election_min_s=4, election_max_s=5, quorum_timeout_s=8)
    read = start_read(follower)
    if has_index:
        respond_with_index(follower, 4)
    follower.tick(after=3)
    assert read == []
    if not has_index:
        respond_with_index(follower, 4)
    follower.append("b", 1, (3, 1), puts(4, 5), commit=4)
    follower.sync()
    follower.tick()
    assert read == [4]


def reads_waiting_for_an_entry(follower, count):
    reads = []
    for _ in range(count):
        reads.append(start_read(follower))
        respond_with_index(follower, 4)
    return reads


def test_each_read_that_waits_for_an_entry_has_its_own_deadline():
    follower, reads = follower_of_b(), []
    for _ in range(3):
        reads += reads_waiting_for_an_entry(follower, 2)
        follower.time += 0.6 * APPLY_WAIT_TIMEOUT_S
        follower.append("b", 1, (3, 1), [], commit=3)
        assert reads == [[None]] * (len(reads) - 2) + [[], []]


@pytest.mark.parametrize("cause", ["partition", "shutdown"])
def test_all_reads_that_wait_for_an_entry_fail_when_it_cannot_arrive(cause):
    follower = follower_of_b()
    reads = reads_waiting_for_an_entry(follower, 2)
    if cause == "partition":
        follower.tick(after=2 * follower.settings.read_timeout_s)
    else:
        follower.core.reads.close()
    assert reads == [[None], [None]]
    assert not follower.core.reads.has_pending


def test_follower_that_lost_its_disk_confirms_no_leader():
    """It may have forgotten that it voted in a newer term."""
    follower = Solo()
    follower.core.on_connect(
        "b", follower.cids["b"], "b-1", Configuration.initial({"a": "a-0", "b": "b-1", "c": "c-1"})
    )
    assert follower.core.membership.lost_disk_reason is not None
    follower.receive("b", type="ping", term=1, round=7)
    assert follower.take("pong") == []
