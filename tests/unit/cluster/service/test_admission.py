"""A full queue refuses new requests, whereas the later steps of an admitted request wait for a limited time."""

import asyncio
from contextlib import asynccontextmanager
from types import SimpleNamespace

import pytest

from lastgood_server.cluster.answer import ProblemError
from lastgood_server.cluster.service.admission import Lane, begin_request, current_admission
from lastgood_server.cluster.service.pace import LoopBudget
from lastgood_server.cluster.service.reading import slicer
from lastgood_server.cluster.service.reading.reads import Reads
from lastgood_server.cluster.service.rollback import searches
from lastgood_server.cluster.service.saved import decoding
from lastgood_server.cluster.service.service import NodeService
from lastgood_server.cluster.service.status.repair_runs import RepairRuns
from tests.unit.cluster.service.parts import built
from tests.unit.cluster.service.read_index import WAIT_S, Replica, barrier_over


def long_reads(monkeypatch, wait_s_max: float):
    monkeypatch.setattr(slicer, "OPEN_MAX", 3)
    barrier = barrier_over(Replica(), wait_s_max * 1000)
    parts = SimpleNamespace(config=barrier._config, replica=barrier._replica)
    reads = built(Reads, parts, barrier, asyncio.ensure_future)
    monkeypatch.setattr("lastgood_server.cluster.threads.SLICE_S", 0)

    async def step(may_end: asyncio.Event) -> None:
        await reads.run_sliced(lambda: iter(lambda: may_end.is_set() or None, False))

    return step


def search_workers(monkeypatch, wait_s_max: float):
    monkeypatch.setattr(searches, "OPEN_MAX", 3)
    monkeypatch.setattr(searches, "WAIT_S_MAX", wait_s_max)
    pool = searches.SearchPool(lambda: None)

    async def step(may_end: asyncio.Event) -> None:
        async with pool.reserve_worker(is_read=True):
            await may_end.wait()

    return step


def decoding_memory(monkeypatch, wait_s_max: float):
    monkeypatch.setattr(decoding, "WAITING_MAX", 2)
    memory = decoding.MemoryBudget(wait_s_max=wait_s_max)

    async def step(may_end: asyncio.Event) -> None:
        async with memory.hold(decoding.LONG_SHARE_BYTES):
            await may_end.wait()

    return step


@asynccontextmanager
async def crowded(step):
    """Fills the queue with other requests, which end with the block."""
    may_end = asyncio.Event()

    async def other_request() -> None:
        begin_request(Lane.ORDINARY)
        await step(may_end)

    *accepted, newcomer = [asyncio.create_task(other_request()) for _ in range(4)]
    with pytest.raises(ProblemError) as refusal:
        await asyncio.wait_for(newcomer, WAIT_S)
    assert refusal.value.answer.status == 429
    try:
        yield
    finally:
        may_end.set()
        await asyncio.gather(*accepted)


def already_set() -> asyncio.Event:
    event = asyncio.Event()
    event.set()
    return event


@pytest.mark.parametrize("queue", [long_reads, search_workers, decoding_memory])
async def test_later_step_waits_in_a_full_queue(monkeypatch, queue) -> None:
    step = queue(monkeypatch, 600)
    await step(already_set())
    async with crowded(step):
        later_step = asyncio.create_task(step(already_set()))
        for _ in range(10):
            await asyncio.sleep(0)
        assert not later_step.done()
    await later_step


@pytest.mark.parametrize("queue", [long_reads, search_workers])
async def test_later_step_is_refused_at_its_deadline_and_leaks_no_slot(monkeypatch, queue) -> None:
    step = queue(monkeypatch, 0.001)
    await step(already_set())
    for _ in range(2):
        async with crowded(step):
            with pytest.raises(ProblemError) as refusal:
                await asyncio.wait_for(step(already_set()), WAIT_S)
            assert refusal.value.answer.status == 429
            assert "was busy with other" in refusal.value.answer.body["detail"]


async def test_request_does_not_inherit_the_admission_of_the_request_that_starts_it() -> None:
    async def lane() -> Lane:
        return current_admission().lane

    begin_request(Lane.ROLLBACKS)
    assert await NodeService._spawn(SimpleNamespace(_tasks={}), lane()) is Lane.ORDINARY


async def test_long_loops_take_turns() -> None:
    steps = []
    budget = LoopBudget(tick_s=0.5, clock_s=lambda: len(steps))

    async def run_loop(name: str) -> None:
        for _ in range(10):
            await budget.take_turn()
            steps.append(name)

    await asyncio.gather(run_loop("first"), run_loop("second"))
    assert steps[:8].count("second") >= 3


@pytest.mark.parametrize(("code", "is_passed_on"), [("rate_limited", True), ("not_found", False), ("internal", False)])
async def test_history_does_not_omit_repairs_because_of_overload(code: str, is_passed_on: bool) -> None:
    async def pin(*args):
        raise ProblemError(code, "failed")

    machine = SimpleNamespace(
        version_reader=SimpleNamespace(uid_of=len),
        cluster_reader=SimpleNamespace(list_names_in_slices=lambda prefix: iter([[f"{prefix}gold"]])),
    )
    entries = RepairRuns(SimpleNamespace(pin=pin), machine=machine).entries()
    if is_passed_on:
        with pytest.raises(ProblemError):
            await entries
    else:
        assert await entries == []
