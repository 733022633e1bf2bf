"""The read barrier runs a read after a ReadIndex round, or refuses it with a reason."""

import asyncio
import weakref
from types import SimpleNamespace

import pytest

from lastgood_server.cluster.service.pace import TICK_S
from lastgood_server.cluster.service.reading.barrier import DISK_FULL_WAIT_S, INSTALL_POLL_S, behind_barrier
from tests.unit.cluster.service.read_index import (
    WAIT_S,
    Replica,
    asked,
    barrier_over,
    barrier_with_stopped_clock,
    start_read,
)

pytestmark = pytest.mark.promise(of="durability")


def reading(replica, request_timeout_ms=60_000):
    """A read that is on its way: a future of what it is answered."""
    answered = asyncio.get_running_loop().create_future()
    barrier_over(replica, request_timeout_ms).run(
        "linearizable", lambda: answered.set_result("read"), answered.set_result
    )
    return answered


async def test_waiting_read_is_refused_when_a_snapshot_transfer_starts():
    replica = Replica()
    answered = reading(replica)
    confirm = await asked(replica)
    replica.installing = True
    answer = await asyncio.wait_for(answered, WAIT_S)
    assert (answer.status, answer.body["code"]) == (503, "installing")
    confirm(7)  # too late: nobody is answered twice


@pytest.mark.parametrize(("index", "expected"), [(7, "read"), (None, "no_leader")])
async def test_completed_round_runs_or_refuses_its_read(index, expected):
    replica = Replica()
    answered = reading(replica)
    (await asked(replica))(index)
    answer = await asyncio.wait_for(answered, WAIT_S)
    assert (answer if index else answer.body["code"]) == expected


async def test_read_fails_after_the_request_timeout():
    answered = reading(Replica(), request_timeout_ms=250)
    answer = await asyncio.wait_for(answered, WAIT_S)
    assert answer.body["code"] == "no_leader"


async def test_reads_of_one_round_are_spread_over_loop_ticks():
    """After an election the reads of a second are let in at once: in one tick, they cost the leader its place."""
    replica, now_s, read = Replica(), [0.0], []
    replica.now = lambda: now_s[0]
    barrier = barrier_over(replica, 60_000)

    def work():
        now_s[0] += TICK_S / 4
        read.append(None)

    for _ in range(100):
        barrier.run("linearizable", work, read.append)
    (await asked(replica))(7)
    ticks = 1
    while len(read) < 100:
        before = len(read)
        await asyncio.sleep(0)
        ticks += 1
        assert len(read) - before <= 5
    assert 20 <= ticks < 60
    assert read == [None] * 100


async def test_node_without_a_cluster_refuses_stale_reads():
    replica, answers = Replica(), []
    replica.configuration = None
    barrier_over(replica, 60_000).run("stale", lambda: answers.append("read"), answers.append)
    assert [answer.body["code"] for answer in answers] == ["no_leader"]


async def test_completed_round_leaves_no_reference_cycle():
    replica, reply = Replica(), lambda answer: None
    barrier_over(replica, 60_000).run("linearizable", lambda: None, reply)
    left = weakref.ref(reply)
    del reply
    await asked(replica)
    replica.rounds.pop()(7)
    assert left() is None


@pytest.mark.parametrize(("index", "expected"), [(7, "read"), (None, "no_leader")])
async def test_round_serves_only_the_reads_that_arrived_before_it_started(index, expected):
    barrier, replica = barrier_with_stopped_clock()
    early_reads = [start_read(barrier), start_read(barrier)]
    await asyncio.sleep(0)
    late_read = start_read(barrier)
    await asyncio.sleep(0)
    end_first_round, end_second_round = replica.rounds
    assert early_reads == [[], []]
    end_first_round(index)
    assert late_read == []
    end_second_round(8)
    assert (early_reads, late_read) == ([[expected], [expected]], ["read"])


@pytest.mark.parametrize(
    ("condition", "value", "consistency", "expected"),
    [
        ("installing", False, "stale", "read"),
        ("installing", True, "stale", "read"),
        ("installing", True, "linearizable", "installing"),
        ("state_invalid", True, "stale", "installing"),
        ("state_invalid", True, "linearizable", "installing"),
    ],
)
async def test_stale_and_refused_reads_start_no_round(condition, value, consistency, expected):
    barrier, replica = barrier_with_stopped_clock()
    setattr(replica, condition, value)
    read = start_read(barrier, consistency)
    await asyncio.sleep(0)
    assert (read, replica.rounds) == ([expected], [])


@pytest.mark.parametrize(("loses_state", "expected"), [(False, "read"), (True, "installing")])
async def test_no_read_sees_a_partly_applied_entry(loses_state, expected):
    barrier, replica = barrier_with_stopped_clock()
    replica.job_running = True
    reads = [start_read(barrier), start_read(barrier, "stale")]
    (await asked(replica))(7)
    assert reads == [[], []] and not barrier.can_read_immediately()
    replica.job_running, replica.state_invalid = False, loses_state
    async with asyncio.timeout(WAIT_S):
        while not barrier.can_read_immediately():
            await asyncio.sleep(0)
    assert reads == [[expected], [expected]]
    assert start_read(barrier, "stale") == [expected]


async def test_barrier_is_not_free_while_the_state_machine_is_busy():
    assert not barrier_over(Replica(), 60_000, busy=True).can_read_immediately()


async def test_round_stays_open_until_its_deadline(monkeypatch):
    monkeypatch.setattr("lastgood_server.cluster.service.reading.barrier.INSTALL_POLL_S", 0)
    barrier, replica = barrier_with_stopped_clock()
    read = start_read(barrier)
    await asked(replica)
    for now, expected in [(lambda: 159.99, []), (lambda: 160.0, ["no_leader"])]:
        replica.now = now
        for _ in range(3):
            await asyncio.sleep(0)
        assert read == expected


async def test_decorated_and_awaited_reads_need_confirmation_too():
    barrier, replica = barrier_with_stopped_clock()
    responses, handler = [], behind_barrier(lambda service, request: "read")
    handler(SimpleNamespace(_barrier=barrier), SimpleNamespace(consistency="linearizable"), responses.append)
    assert responses == []
    replica.read_barrier = lambda done: done(None)
    responses.append(await barrier.wait_until_readable("linearizable"))
    assert [response.body["code"] for response in responses] == ["no_leader", "no_leader"]
    assert await barrier.wait_until_readable("stale") is None


async def test_follower_with_a_full_disk_refuses_a_read_before_the_request_timeout():
    replica = Replica()
    replica.now, replica.leader, replica.refuses_appends = lambda: 0.0, "n2", True
    answered = reading(replica)
    await asked(replica)
    await asyncio.sleep(2 * INSTALL_POLL_S)
    assert not answered.done(), "a checkpoint may still free disk space"
    replica.now = lambda: DISK_FULL_WAIT_S
    answer = await asyncio.wait_for(answered, WAIT_S)
    assert answer.body["code"] == "installing" and "disk is full" in answer.body["detail"]
