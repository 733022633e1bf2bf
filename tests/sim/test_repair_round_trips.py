"""A distant repair overlaps the round trips of many spaces, and a nearby one handles few at a time.

The node is simulated, so durations are counts of round trips and do not depend on the machine.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import closing

import pytest

from lastgood import requests
from lastgood.repair import concurrency
from lastgood.repair.phases import RepairRun
from lastgood.repair.planner import RepairPlanner
from lastgood_server.cluster.answer import rfc3339
from tests.sim.twins.limits import Limits
from tests.sim.twins.node import TwinNode

ROOMS = [f"room-{number:03}" for number in range(120)]
ROUND_TRIP_S = 0.09  # simulated timers fire every 0.1 s


class Incident:
    """Rooms whose 10 gold became 100. The repair reaches the node through a link with a delay."""

    def __init__(self, node: TwinNode) -> None:
        self.node = node
        self.round_trip_s = 0.0
        self.script_s = 0.0
        self.script_calls = 0
        self._send_directly = node.send
        node.send = self._send_through_link
        self.run(self.save(ROOMS, gold=10))
        self.since = rfc3339(node.wall_ms)
        node.advance(1_000)
        self.run(self.save(ROOMS, gold=100))

    def run(self, coroutine):
        return self.node.run(lambda _: coroutine)

    async def _send_through_link(self, request):
        await asyncio.sleep(self.round_trip_s)
        return await self._send_directly(request)

    async def save(self, names: list[str], gold: int, chat_chars: int = 0) -> None:
        data = b'{"gold":%d,"chat":"%b"}' % (gold, b"x" * chat_chars)
        for name in names:
            await self._send_directly(requests.PutState(space=name, data=data, create=True))

    async def _refund(self, case):
        self.script_calls += 1
        await asyncio.sleep(self.script_s)
        return case["now"] | {"gold": case["now"]["gold"] - 90}

    async def repair(self, **options):
        return await self.node.store.repair("gold", self._refund, prefix="room-", since=self.since, **options)

    async def count_round_trips(self, operation) -> float:
        clock = asyncio.get_running_loop().time
        self.round_trip_s = ROUND_TRIP_S
        started_at_s = clock()
        assert (await operation).changed == ROOMS
        self.round_trip_s = 0.0
        return (clock() - started_at_s) / ROUND_TRIP_S

    async def gold(self) -> set[int]:
        return {(await (await self.node.store.space(name)).load())["gold"] for name in ROOMS}


@pytest.fixture
def incident() -> Iterator[Incident]:
    with closing(TwinNode(0, Limits(), update_spaces_max=1_024)) as node:
        node.start()
        yield Incident(node)


@pytest.fixture
def concurrent_names(monkeypatch: pytest.MonkeyPatch) -> list[set[str]]:
    """Records which spaces are reading their history, whenever another one begins."""
    observations = []
    active_names = set()
    plan_space = RepairPlanner.plan_space

    async def observed_plan_space(planner, space, info):
        active_names.add(space.name)
        observations.append(set(active_names))
        plan = await plan_space(planner, space, info)
        active_names.remove(space.name)
        return plan

    monkeypatch.setattr(RepairPlanner, "plan_space", observed_plan_space)
    return observations


def test_distant_dry_run_repair_and_undo_each_need_fewer_round_trips_than_rooms(incident: Incident) -> None:
    assert incident.run(incident.count_round_trips(incident.repair(dry_run=True))) < len(ROOMS) / 2
    assert incident.run(incident.count_round_trips(incident.repair())) < len(ROOMS)
    assert incident.run(incident.gold()) == {10}
    assert incident.run(incident.count_round_trips(incident.node.store.undo_repair("gold"))) < len(ROOMS)
    assert incident.run(incident.gold()) == {100}


def test_round_trips_also_overlap_for_rooms_that_were_saved_after_their_check(incident: Incident, monkeypatch) -> None:
    finish = RepairRun.finish

    async def finish_after_saves(run, *, dry_run):
        await incident.save(ROOMS, gold=105)
        await asyncio.sleep(200 * ROUND_TRIP_S)
        return await finish(run, dry_run=dry_run)

    monkeypatch.setattr(RepairRun, "finish", finish_after_saves)
    assert incident.run(incident.count_round_trips(incident.repair(exact_steps=True))) < 200 + len(ROOMS)
    assert incident.run(incident.gold()) == {15}


def test_nearby_repair_with_a_slow_script_does_not_raise_its_concurrency(incident: Incident, monkeypatch) -> None:
    limits = set()
    record_round_trip = concurrency.Concurrency.record_round_trip

    def record_limit(instance, duration_s):
        record_round_trip(instance, duration_s)
        limits.add(instance.limit)

    monkeypatch.setattr(concurrency.Concurrency, "record_round_trip", record_limit)
    incident.script_s = 0.1
    assert incident.run(incident.repair(dry_run=True)).changed == ROOMS
    assert max(limits) <= concurrency.SPACES_MIN + concurrency.SPACES_PER_COMPLETION


def test_few_large_rooms_are_in_memory_even_after_many_small_ones(
    incident: Incident, concurrent_names: list[set[str]], monkeypatch
) -> None:
    monkeypatch.setattr(concurrency, "SMALL_SPACE_BYTES_MAX", 4_500)
    large_rooms = ROOMS[-30:]
    incident.run(incident.save(large_rooms, gold=100, chat_chars=5_000))
    incident.run(incident.count_round_trips(incident.repair(dry_run=True)))
    assert max(map(len, concurrent_names)) > 3 * concurrency.SPACES_MIN
    assert max(len(names.intersection(large_rooms)) for names in concurrent_names) <= concurrency.SPACES_MIN
