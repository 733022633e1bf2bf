"""Rooms that need a repair, and the code that repairs them."""

import asyncio
import itertools
import shlex
import sys
from datetime import timedelta

from lastgood.client.incomplete import even_if_incomplete
from lastgood.sync import Store

NUMBERS = itertools.count()
SCRIPT = """import json, sys
for case in map(json.loads, sys.stdin):
    case["now"]["gold"] -= 10 * len(case["steps"])
    print(json.dumps(case))
"""
COUNTING = shlex.join([sys.executable, "-S", "-c", SCRIPT])


def now(store: Store) -> str:
    """Returns a time that lies between the earlier saves and the later ones."""
    times = [store.moment_text(timedelta())]
    while len(set(times)) < 3:
        times.append(store.moment_text(timedelta()))
    return sorted(set(times))[1]


def less(case):
    """Takes away what was gained between the moments. Twice would be wrong."""
    return case["now"] | {"gold": case["now"]["gold"] - case["after"]["gold"] + case["before"]["gold"]}


class Scene:
    """Rooms with 10 gold, which got 90 too much. `how`: the arguments of their repair."""

    def __init__(self, store):
        self.store, self.name = store, f"r{next(NUMBERS)}"
        self.prefix = f"{self.name}-"

    async def begin(self, count, **more):
        self.rooms = [await self.store.space(f"{self.prefix}{number}", create=True) for number in range(count)]
        self.names = [room.name for room in self.rooms]
        await asyncio.gather(*(room.save({"gold": 10, **more}) for room in self.rooms))
        since = await self.moment()
        await asyncio.gather(*(self.earn(room, 90) for room in self.rooms))
        self.how = {"prefix": self.prefix, "since": since, "until": await self.moment()}
        return self

    async def moment(self):
        now = await self.store.when(timedelta())
        await asyncio.sleep(0.01)
        return now

    async def earn(self, room, gold):
        state = await room.load()
        await room.save(state | {"gold": state["gold"] + gold}, base=state)

    async def gold(self):
        return [(await room.load())["gold"] for room in self.rooms]

    def repair(self, function=less, **more):
        return even_if_incomplete(self.store.repair(self.name, function, **self.how | more))

    def undo(self, **more):
        return even_if_incomplete(self.store.undo_repair(self.name, add=["gold"], **more))

    @property
    def words(self):
        moments = [
            word for name in ("since", "until") for word in (f"--{name}", self.how[name].isoformat("T", "milliseconds"))
        ]
        return ["repair", self.name, "--prefix", self.prefix, *moments]
