"""Bad: makes gold out of nothing, without an error."""

from itertools import count

from examples.arena_server import world
from examples.arena_server.versions.v2 import invariant as invariant
from examples.arena_server.versions.v2 import tick as good_tick
from examples.arena_server.world import Directions

VERSION = "v4"
ticks = count()


def tick(memory: memoryview, keys: list[int], directions: Directions) -> None:
    good_tick(memory, keys, directions)
    if next(ticks) >= 10:
        _, players = world.arrays(memory)
        gold = players["gold"]
        gold += gold // 50
