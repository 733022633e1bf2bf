"""`python -m examples.players`: 100,000 people play a game while its new version spoils the state of 5,000 of them. One
command takes that back, and nobody else notices."""

from __future__ import annotations

import argparse
import asyncio
import random
import sys
import tempfile
import time
from collections.abc import Awaitable, Callable
from typing import Final

import lastgood
from lastgood_server.tools.local import LocalCluster

AT_ONCE: Final = 256
PLAYING: Final = 32  # people who do something at the same moment
SHARE: Final = 5.0  # percent that meet the new version
PLAY_S: Final = 5.0


class Game:
    """One version of the service. It only writes to players whom the route sends to it."""

    def __init__(self, store: lastgood.Store, route: lastgood.Route, version: str) -> None:
        self._store = store
        self._route = route
        self._version = version
        self._players: dict[str, lastgood.Space] = {}

    async def change(self, name: str, change: Callable[[int], int]) -> bool:
        """Whether the player's gold became what `change` says."""
        player = self._players.get(name) or await self._route.space(name, self._version)
        if player is None:
            return False
        self._players[name] = player
        try:
            await player.change(lambda state: state.update(gold=change(state["gold"])))
        except lastgood.StaleEpoch:  # another version serves this player now
            self._players.pop(name, None)
            return False
        return True


async def in_parallel(names: list[str], work: Callable[[str], Awaitable[object]]) -> None:
    """Calls `work` for each name, AT_ONCE at a time."""
    waiting = iter(names)

    async def some() -> None:
        for name in waiting:
            await work(name)

    await asyncio.gather(*(some() for _ in range(AT_ONCE)))


async def demo(endpoints: list[str], count: int, say: Callable[[str], object] = print) -> None:
    """Raises RuntimeError when anybody has not what he should."""
    names = [f"player-{number:06d}" for number in range(count)]
    gold = dict.fromkeys(names, 0)  # as version 1 has acknowledged it
    async with lastgood.connect(endpoints) as store:

        async def join(name: str) -> None:
            await (await store.space(name, create=True)).save({"gold": 0})

        began = time.monotonic()
        await in_parallel(names, join)
        say(f"{count:,} people joined within {time.monotonic() - began:.0f} s, each with a space of his own")
        await store.routes.start("game", "v1")
        route = await store.route("game")
        good, bad = Game(store, route, "v1"), Game(store, route, "v2")
        waits, over = list[float](), asyncio.Event()

        async def play(names: list[str]) -> None:
            while not over.is_set():
                name, asked = random.choice(names), time.monotonic()
                if await good.change(name, lambda gold: gold + 1):
                    gold[name] += 1
                    waits.append(time.monotonic() - asked)

        playing = [asyncio.create_task(play(names[number::PLAYING])) for number in range(PLAYING)]
        await asyncio.sleep(PLAY_S)
        share = store.release("game", "v2", prefix="player-", weights=[SHARE, 100], every_s=600)
        release = asyncio.ensure_future(share)
        while not any(route.choose(name).target == "v2" for name in names[:500]):
            await asyncio.sleep(0.05)
        moved = await asyncio.to_thread(lambda: [name for name in names if route.choose(name).target == "v2"])
        await in_parallel(moved, lambda name: bad.change(name, lambda gold: -1))
        say(f"version 2 serves {len(moved):,} of them, and all their gold is gone. The others play on")
        waits.clear()
        say("$ lastgood route rollback game")
        began = time.monotonic()
        command = [sys.executable, "-m", "lastgood_server.tools.cli.main", "route", "rollback", "game"]
        quiet = asyncio.subprocess.DEVNULL
        done = await asyncio.create_subprocess_exec(*command, "--endpoints", endpoints[0], stdout=quiet)
        spoiled = await store.space(moved[0])
        while (await spoiled.load())["gold"] < 0:
            await asyncio.sleep(0.005)
        say(f"{time.monotonic() - began:.1f} s later they have it again")
        if await done.wait():
            raise RuntimeError("the command failed")
        await asyncio.gather(release, return_exceptions=True)
        await asyncio.sleep(1)
        over.set()
        await asyncio.gather(*playing)
        wrong: list[str] = []

        async def check(name: str) -> None:
            if (await (await store.space(name)).load())["gold"] != gold[name]:
                wrong.append(name)

        await in_parallel(names, check)
        say(f"meanwhile {len(waits):,} others played; the slowest waited {max(waits) * 1000:.0f} ms")
        if wrong:
            raise RuntimeError(f"{len(wrong)} have not what they should, {wrong[0]} first")
        say(f"all {count:,} have exactly what version 1 gave them")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--players", type=int, default=100_000)
    given = parser.parse_args()
    root = tempfile.TemporaryDirectory(prefix="lastgood-players-")
    with root as folder, LocalCluster.create(f"{folder}/cluster").up() as cluster:
        asyncio.run(demo(cluster.endpoints, given.players))


if __name__ == "__main__":
    main()
