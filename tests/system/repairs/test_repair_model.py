"""A game saves, closes and reopens rooms of 1 to 200 KB from before an incident until after its repair. Each room must
end as a model says. Three nodes; the repair is a script that runs through the command."""

import asyncio
import itertools
import json
import random
import shlex
import sys
from dataclasses import dataclass
from datetime import timedelta

import pytest

import lastgood
from tests.system.users import User

pytestmark = [pytest.mark.cluster, pytest.mark.slow]
SIZES = (1_000, 5_000, 30_000, 100_000, 200_000)
FEE, PRICE = 900, 1999
# The bad version takes a fee and stores the price in euros. It also deletes rooms, whose gold must come back.
SCRIPT = f"""import json, sys
for case in map(json.loads, sys.stdin):
    before, after, now = case["before"], case["after"], case["now"]
    now["gold"] += {FEE} * after["fees"]
    if after["fees"]:
        now["price"] = round(now["price"] * 100)
    if before and before["life"] != now["life"]:
        now["gold"] += before["gold"]
    print(json.dumps({{"space": case["space"], "now": now}}))
"""


@dataclass(eq=False)
class Room:
    """`fate`: `stays`, is `lost` or `born` in the incident, or `churns` outside it. The other fields are the model."""

    name: str
    size: int
    fate: str
    life: int = 0
    ticks: int = 0
    gold: int = 0


class Game:
    def __init__(self, store: lastgood.Store, seed: int) -> None:
        self.store, self.chance, self.lives = store, random.Random(seed), itertools.count(1)
        fates = itertools.product(("stays", "lost", "born", "churns", "visited"), SIZES)
        self.rooms = [Room(f"room-{fate}-{size}", size, fate) for fate, size in fates]
        self.is_open: set[Room] = set()
        self.locks = {room: asyncio.Lock() for room in self.rooms}
        self.phase = "before"

    def having(self, *fates: str) -> list[Room]:
        return [room for room in self.rooms if room.fate in fates]

    async def open(self, room: Room) -> None:
        room.life, room.ticks, room.gold = next(self.lives), 0, self.chance.randrange(1_000, 2_000)
        items = [{"id": f"{room.life}-{number}", "x": number + 0.5} for number in range(room.size // 25)]
        state = {"life": room.life, "ticks": 0, "gold": room.gold, "fees": 0, "price": PRICE, "items": items}
        await (await self.store.space(room.name, create=True)).put(state)
        self.is_open.add(room)

    async def close(self, room: Room) -> None:
        self.is_open.discard(room)
        await (await self.store.space(room.name)).delete()

    async def change(self, room: Room, function) -> None:
        await (await self.store.space(room.name)).change(lambda state: state.update(function(state)))

    async def play(self, room: Room) -> None:
        """Rooms that stay are saved without a break. Rooms that churn are open but idle during the incident, and those
        that are visited are closed during it."""
        while self.phase != "over":
            async with self.locks[room]:
                if room.fate in ("churns", "visited"):
                    if self.phase != "incident":
                        await (self.close if room in self.is_open else self.open)(room)
                elif room in self.is_open:
                    await self.change(room, lambda state: {"ticks": state["ticks"] + 1})
                    room.ticks += 1
            await asyncio.sleep(0 if (room.fate, room.size) == ("stays", 100_000) else self.chance.uniform(0.1, 0.5))

    async def moment(self) -> str:
        await asyncio.sleep(0.01)
        moment = await self.store.moment_text(timedelta())
        await asyncio.sleep(0.01)
        return moment

    async def suffer(self) -> tuple[str, str]:
        self.phase = "incident"
        for room in self.having("churns", "visited"):
            async with self.locks[room]:
                if (room in self.is_open) != (room.fate == "churns"):
                    await (self.close if room in self.is_open else self.open)(room)
        since = await self.moment()
        for room in self.having("stays", "lost", "born"):
            async with self.locks[room]:
                lost_gold = room.gold if room.fate == "lost" else 0
                if room.fate == "born":  # with an earlier life that is also younger than `since`
                    await self.open(room)
                if room.fate != "stays":
                    await self.close(room)
                    await self.open(room)
                room.gold += lost_gold
                await self.change(room, lambda state: {"gold": state["gold"] - FEE, "fees": 1, "price": 19.99})
        until = await self.moment()
        self.phase = "after"
        return since, until

    async def wrong(self) -> list[str]:
        """Lists the open rooms that differ from the model."""
        wrong = []
        for room in self.is_open:
            state = await (await self.store.space(room.name)).load()
            actual = [*map(state.get, ("life", "ticks", "gold", "price")), len(state["items"])]
            if repr(actual) != repr(expected := [room.life, room.ticks, room.gold, PRICE, room.size // 25]):
                wrong.append(f"{room.name}: {actual} instead of {expected}")
        return wrong


@pytest.mark.promise(of="repairs")
@pytest.mark.parametrize("seed", range(2))
async def test_busy_closed_and_recreated_rooms_match_the_model_after_a_repair(started, tmp_path, seed):
    cluster = started(nodes=3)
    user = User(cluster, tmp_path)

    async def repair(*words):
        command = shlex.join([sys.executable, "-S", "-c", SCRIPT])
        process = user.start("repair", "fees", "--prefix", "room-", "--run", command, "--json", *words)
        output, errors = await asyncio.to_thread(process.communicate, timeout=300)
        assert output, errors
        return process.returncode, json.loads(output)

    async with lastgood.connect(cluster.endpoints, program="game 1.0", timeout_s=120) as store:
        game = Game(store, seed)
        for room in game.having("stays", "lost"):
            await game.open(room)
        async with asyncio.timeout(600), asyncio.TaskGroup() as players:
            for room in game.rooms:
                players.create_task(game.play(room))
            await asyncio.sleep(1)
            since, until = await game.suffer()
            await asyncio.sleep(1)
            moments = "--since", since, "--until", until

            status, done = await repair(*moments)
            assert done["changed"] == sorted(room.name for room in game.having("stays", "born")), done["left"]
            assert (status, [*done["left"]]) == (1, sorted(room.name for room in game.having("lost")))
            status, done = await repair(*moments, "--recreated-too")
            assert (status, len(done["changed"]), done["earlier"], done["left"]) == (0, len(SIZES), 2 * len(SIZES), {})
            game.phase = "over"
        assert await game.wrong() == []

        rolled_back = game.chance.choice(game.having("stays")).name
        await (await store.space(rolled_back)).rollback(until)
        status, done = await repair(*moments, "--recreated-too")
        assert (status, done["changed"], [*done["left"]]) == (1, [], [rolled_back])
