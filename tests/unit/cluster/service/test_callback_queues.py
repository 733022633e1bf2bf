"""A queue of callbacks does not recurse for each waiting request, and survives a callback that raises."""

import asyncio
import json
import traceback
from types import SimpleNamespace

import pytest

from lastgood_server.cluster.answer import Answer
from lastgood_server.cluster.consensus.seams import EntryCommitted, Unknown
from lastgood_server.cluster.service.pace import Outbox
from lastgood_server.cluster.service.reading.waits import LongPolls, WatchTarget
from lastgood_server.cluster.service.replies import CALLBACK_FAILED_EVENT, SECOND_RESPONSE_EVENT, call_isolated
from lastgood_server.cluster.service.writing.deferral import Deferral
from lastgood_server.cluster.service.writing.gate import NewLeaderGate
from lastgood_server.cluster.service.writing.writes import WriteHandlers
from lastgood_server.node.log.commands import DeleteSpaceOp, Tick, Tx
from lastgood_server.node.log.results import NoResult, Refusal, TxDone
from lastgood_server.wal.checks import FailStop, InvariantViolation
from tests.logged_defects import DEFECT_EVENTS
from tests.unit.cluster.service.parts import built
from tests.unit.cluster.service.pipelines import make
from tests.unit.cluster.service.read_index import WAIT_S, asked, barrier_with_stopped_clock, start_read


def fail(*_arguments):
    raise ValueError("a defect in one request")


@pytest.fixture
def one_logged_failure(logged_defects):
    yield
    assert [json.loads(line)["event"] for line in logged_defects] == [CALLBACK_FAILED_EVENT]
    logged_defects.clear()


def test_suite_fails_on_the_events_that_nodes_log():
    assert set(DEFECT_EVENTS) == {CALLBACK_FAILED_EVENT, SECOND_RESPONSE_EVENT}


@pytest.mark.parametrize("error", [FailStop("the disk failed"), InvariantViolation("the state is inconsistent")])
def test_fatal_error_in_a_callback_still_halts_the_node(error):
    def fail_fatally():
        raise error

    with pytest.raises(type(error)):
        call_isolated(fail_fatally)


# ------------------------------------------------------------ the read barrier


async def test_stack_depth_does_not_grow_with_the_number_of_reads_that_queue_another_read():
    barrier, replica = barrier_with_stopped_clock()
    depths, second_reads = [], []

    def read_again():
        depths.append(len(traceback.extract_stack()))
        second_reads.append(start_read(barrier, "stale"))

    for _ in range(100):
        barrier.run("linearizable", read_again, fail)
    (await asked(replica))(7)
    assert second_reads == [["read"]] * 100
    assert min(depths) == max(depths)


@pytest.mark.parametrize(("index", "expected"), [(7, "read"), (None, "no_leader")])
async def test_barrier_continues_after_a_reply_that_raises(one_logged_failure, index, expected):
    barrier, replica = barrier_with_stopped_clock()
    barrier.run("linearizable", fail, fail)
    read = start_read(barrier)
    (await asked(replica))(index)
    assert read == [expected]
    assert start_read(barrier, "stale") == ["read"]


# ------------------------------------------------------------ the gate of a new leader


def closed_gate():
    barrier, replica = barrier_with_stopped_clock()
    replica.term = 1
    return built(NewLeaderGate, SimpleNamespace(replica=replica), barrier), replica


async def test_request_that_raises_at_the_gate_gets_an_error_and_the_others_resume():
    gate, replica = closed_gate()
    resumed, errors = [], []
    gate.wait(fail, errors.append)
    gate.wait(lambda: resumed.append("second"), errors.append)
    (await asked(replica))(7)
    assert (resumed, [error.status for error in errors]) == (["second"], [500])


async def test_gate_refuses_all_requests_although_one_reply_raises(one_logged_failure):
    gate, replica = closed_gate()
    errors = []
    gate.wait(fail, fail)
    gate.wait(fail, errors.append)
    (await asked(replica))(None)
    assert [error.body["code"] for error in errors] == ["no_leader"]


# ------------------------------------------------------------ the write pipeline


@pytest.mark.parametrize("proposal", [EntryCommitted(5, [NoResult(), NoResult()]), Unknown("deposed")])
def test_all_operations_of_a_batch_get_a_reply_although_one_reply_raises(one_logged_failure, proposal):
    flushes, outcomes = [], []
    pipeline, consensus, _, ticks = make(after_replies=lambda: flushes.append(len(outcomes)))
    pipeline.submit(Tick(), 0, fail)
    pipeline.submit(Tick(), 0, outcomes.append)
    ticks.run()
    [(_, done)] = consensus.proposed
    done(proposal)
    assert len(outcomes) == 1
    assert flushes == ([1] if isinstance(proposal, EntryCommitted) else [])


def test_all_queued_operations_are_refused_although_one_reply_raises(one_logged_failure):
    pipeline, _, _, _ = make()
    refusals = []
    pipeline.submit(Tick(), 0, fail)
    pipeline.submit(Tick(), 0, refusals.append)
    pipeline.on_leadership_lost()
    assert [refusal.code for refusal in refusals] == ["no_leader"]


def test_delete_is_proposed_on_a_full_disk_although_the_refusal_of_a_write_raises(one_logged_failure):
    pipeline, consensus, disks, ticks = make()
    disks.quorum_lacks_disk_space = True
    pipeline.submit(Tx("a", [(0, b"x")]), 1, fail)
    pipeline.submit(DeleteSpaceOp("b"), 0, fail)
    ticks.run()
    assert len(consensus.proposed) == 1


@pytest.mark.parametrize("held_by", ["pause", "deferral"])
async def test_all_held_writes_are_released_although_one_refusal_raises(one_logged_failure, held_by):
    pipeline, _, _, _ = make()
    refusals = []
    if held_by == "pause":
        pipeline.pauses.begin("a", "repair", 60)
    with pipeline.deferring(Deferral(["a"] if held_by == "deferral" else [], lambda space: False), 60):
        for reply in (fail, refusals.append):
            pipeline.submit(Tx("a", [(0, b"x")]), 2 << 20, reply)  # too large for the queue
        assert refusals == []
    pipeline.pauses.end_all()
    assert [refusal.code for refusal in refusals] == ["rate_limited"]


@pytest.mark.parametrize("outcome", [TxDone(1, 1, 1, None), Refusal("no such code", "")])
def test_write_gets_an_error_if_its_response_cannot_be_built(one_logged_failure, outcome):
    parts = SimpleNamespace(
        machine=SimpleNamespace(skips=(), applied_index=1, version_reader=SimpleNamespace(uid_of=fail)),
        pipeline=SimpleNamespace(submit=lambda operation, data_bytes, reply: reply(outcome)),
        write_leases=SimpleNamespace(has_queue=lambda space: False),
    )
    responses = []
    built(WriteHandlers, parts).submit_tx(Tx("a", [(0, b"x")]), 1, responses.append)
    assert [response.status for response in responses] == [500]


async def test_outbox_sends_to_all_connections_although_one_send_raises(one_logged_failure):
    outbox, sent = Outbox(), []
    outbox.add(fail)
    outbox.add(lambda: sent.append("second"))
    outbox.flush_sends()
    assert sent == ["second"]


# ------------------------------------------------------------ long polls


def start_poll(polls, name):
    response = asyncio.get_running_loop().create_future()
    polls.wait(WatchTarget(name, exact=True), 0, "10m", "stale", response.set_result)
    return response


async def polls_after_a_refused_wake_up():
    barrier, replica = barrier_with_stopped_clock()
    polls = LongPolls(barrier, "names", lambda target, index: False, lambda target, index: Answer(200, target[0]))
    first_poll = start_poll(polls, "a")
    replica.state_invalid = True
    polls.notify_changed(["a"])
    await asyncio.sleep(0)
    replica.state_invalid = False
    assert not first_poll.done()
    return polls, first_poll


async def test_refused_wake_up_does_not_delay_later_long_polls(monkeypatch):
    monkeypatch.setattr("lastgood_server.cluster.service.reading.waits.WAKE_UP_RETRY_S", 600, raising=False)
    polls, _ = await polls_after_a_refused_wake_up()
    later_poll = start_poll(polls, "b")
    polls.notify_changed(["b"])
    assert (await asyncio.wait_for(later_poll, WAIT_S)).body == "b"


async def test_refused_wake_up_is_retried_without_another_change():
    _, first_poll = await polls_after_a_refused_wake_up()
    assert (await asyncio.wait_for(first_poll, WAIT_S)).body == "a"


async def test_all_long_polls_get_a_response_although_one_cannot_be_built(one_logged_failure):
    barrier, _ = barrier_with_stopped_clock()
    polls = LongPolls(
        barrier,
        "names",
        lambda target, index: False,
        lambda target, index: fail() if target.name_or_prefix == "a" else Answer(200, None),
    )
    responses = [start_poll(polls, name) for name in "ab"]
    polls.notify_changed(["a", "b"])
    assert [response.status for response in await asyncio.wait_for(asyncio.gather(*responses), WAIT_S)] == [500, 200]
