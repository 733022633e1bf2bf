"""Reads that wait for a ReadIndex round: an answer comes, or the reason why none can come now."""

import asyncio
import weakref

import pytest

from lastgood_server.cluster.service.pace import TICK_S
from tests.unit.cluster.service.read_index import WAIT_S, Replica, barrier_over


def reading(replica, request_timeout_ms=60_000):
    """A read that is on its way: a future of what it is answered."""
    answered = asyncio.get_running_loop().create_future()
    barrier_over(replica, request_timeout_ms).run(
        "linearizable", lambda: answered.set_result("read"), answered.set_result
    )
    return answered


async def asked(replica):
    while not replica.rounds:
        await asyncio.sleep(0)
    return replica.rounds[0]


async def test_a_read_that_waits_when_an_install_begins_is_refused_at_once():
    replica = Replica()
    answered = reading(replica)
    confirm = await asked(replica)
    replica.installing = True
    answer = await asyncio.wait_for(answered, WAIT_S)
    assert (answer.status, answer.body["code"]) == (503, "installing")
    confirm(7)  # too late: nobody is answered twice


@pytest.mark.parametrize(("index", "expected"), [(7, "read"), (None, "no_leader")])
async def test_a_round_that_ends_answers(index, expected):
    replica = Replica()
    answered = reading(replica)
    (await asked(replica))(index)
    answer = await asyncio.wait_for(answered, WAIT_S)
    assert (answer if index else answer.body["code"]) == expected


async def test_nobody_waits_longer_than_the_limit():
    answered = reading(Replica(), request_timeout_ms=250)
    answer = await asyncio.wait_for(answered, WAIT_S)
    assert answer.body["code"] == "no_leader"


async def test_what_waited_for_one_round_leaves_the_loop_to_others():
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


async def test_a_node_without_a_cluster_answers_no_stale_read():
    replica, answers = Replica(), []
    replica.configuration = None
    barrier_over(replica, 60_000).run("stale", lambda: answers.append("read"), answers.append)
    assert [answer.body["code"] for answer in answers] == ["no_leader"]


async def test_a_round_leaves_nothing_for_the_garbage_collector():
    replica, reply = Replica(), lambda answer: None
    barrier_over(replica, 60_000).run("linearizable", lambda: None, reply)
    left = weakref.ref(reply)
    del reply
    await asked(replica)
    replica.rounds.pop()(7)
    assert left() is None
