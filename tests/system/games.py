"""A game in several versions, whose rooms a release moves from one to the next."""

import asyncio
import random

import lastgood
from lastgood_server.tools.local import LocalCluster

ROOMS = [f"game-{number}" for number in range(30)]
PATIENT = {"timeout_s": 60, "unreachable_s": 60}


class Version:
    """One version of the service. It writes its name into each room that it serves, and notes under which epoch."""

    def __init__(self, cluster: LocalCluster, name: str, seed: int) -> None:
        self.name = name
        self.written: set[tuple[str, int]] = set()  # room and epoch
        self._cluster = cluster
        self._chance = random.Random(seed)

    async def serve(self) -> None:
        async with lastgood.connect(self._cluster.endpoints, **PATIENT) as store:
            route = await store.route("game")
            handles: dict[str, lastgood.Space] = {}
            while True:
                room = self._chance.choice(ROOMS)
                if route.choose(room).target != self.name and room not in handles:
                    await asyncio.sleep(0.001)
                    continue
                if room not in handles:
                    handle = await route.space(room, self.name)
                    if handle is None:
                        continue
                    handles[room] = handle
                try:
                    done = await handles[room].write(0, self.name.encode())
                    self.written.add((room, done.epoch))
                except lastgood.StaleEpoch:
                    try:
                        await handles[room].resync()
                    except lastgood.Conflict:  # another version serves it now
                        del handles[room]
                except lastgood.UnknownOutcome:
                    pass
