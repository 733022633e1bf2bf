"""A crowd's loads stay current during saves, rollbacks, recreations and a snapshot transfer.

Each node remembers the JSON of recent loads. Every state contains its room and a number that no other state has.
"""

import asyncio
import itertools
import os
from collections.abc import Awaitable, Callable
from typing import Any, Final

import pytest

import lastgood
from tests.system.crowds import Request, Route, is_refusal, send_calmly, send_together
from tests.waiting import until

pytestmark = pytest.mark.cluster

NODES = 3
NODE_SETTINGS = {"request_timeout_ms": 60_000, "journal_bytes_max": 1 << 20}
CLIENTS: Final = 300
ROOMS: Final = [f"room-{number}" for number in range(7)]
NUMBERS: Final = itertools.count()

States = dict[tuple[str, str], Any]  # by room and query; None if there is no such state


class Game:
    def __init__(self, cluster, store: lastgood.Store, leader: str) -> None:
        self.cluster = cluster
        self.store = store
        self.leader = Route(leader, "http")
        self.states: States = {(room, query): None for room in ROOMS for query in ("", "?at=@good")}

    async def save(self, room: str) -> None:
        state = {"room": room, "number": (number := next(NUMBERS)), "padding": "x" * 8_000}
        if number % 2:  # a sandbox converts the states that Python has saved
            await self.store.put(room, state)
        else:
            await send_calmly(
                self.cluster, self.leader, [Request("PUT", f"/v1/spaces/{room}/state?create=true", state)]
            )
        self.states[room, ""] = state

    async def label(self, room: str) -> None:
        await self.store.snapshot_many([room], label="good")
        self.states[room, "?at=@good"] = self.states[room, ""]

    async def roll_back(self, room: str) -> None:
        await self.store.rollback(names=[room], to="@good")
        self.states[room, ""] = self.states[room, "?at=@good"]

    async def delete(self, room: str) -> None:
        await self.store.delete(room)
        self.states |= {(room, ""): None, (room, "?at=@good"): None}

    async def in_all_rooms(self, *steps: Callable[[str], Awaitable[None]]) -> None:
        for step in steps:
            await asyncio.gather(*map(step, ROOMS))

    async def crowd_loads(self) -> list[tuple[tuple[str, str], Any]]:
        targets = itertools.cycle(itertools.product(self.cluster.ids, self.states))
        loads = list(itertools.islice(targets, CLIENTS))
        requests = [
            (Route(node_id, "http"), Request("GET", f"/v1/spaces/{room}/state{query}"))
            for node_id, (room, query) in loads
        ]
        responses = await send_together(self.cluster, requests)
        served = [
            (key, response) for (_, key), response in zip(loads, responses, strict=True) if not is_refusal(response)
        ]
        assert len(served) > CLIENTS // 2
        assert {response.status for _, response in served} <= {200, 404}
        return [(key, response.body if response.status == 200 else None) for key, response in served]

    async def check_current(self) -> None:
        for key, state in await self.crowd_loads():
            assert state == self.states[key], key

    async def check_during(self, step: Callable[[str], Awaitable[None]]) -> None:
        before = dict(self.states)
        loads, _ = await asyncio.gather(self.crowd_loads(), self.in_all_rooms(step))
        for key, state in loads:
            assert state in (before[key], self.states[key]), key
        await self.check_current()


@pytest.mark.slow
async def test_loads_of_a_crowd_follow_every_change(running):
    leader = until(running.leader)
    follower = next(node_id for node_id in running.ids if node_id != leader)
    async with lastgood.connect(running.node(leader).http, timeout_s=120) as store:
        game = Game(running, store, leader)
        await game.in_all_rooms(game.save, game.label)
        await game.check_current()
        for step in (game.save, game.roll_back, game.save, game.label, game.delete, game.save, game.label, game.save):
            await game.check_during(step)

        running.pause(follower)  # it keeps its memory, and misses more of the log than the leader retains
        await game.in_all_rooms(game.delete, game.save, game.label, game.save)
        filler = await store.space("filler", create=True)
        for _ in range(64):
            await filler.write(0, os.urandom(1 << 18))
        running.resume(follower)
        # The follower reports that it is ready until it learns of the transfer. A linearizable read waits for both.
        await send_calmly(running, Route(follower, "http"), [Request("GET", "/v1/spaces/filler")])
        await game.check_current()
        async with lastgood.connect(running.node(follower).http) as through_follower:
            assert any(transfer.purpose == "install" for transfer in await through_follower.transfers())
