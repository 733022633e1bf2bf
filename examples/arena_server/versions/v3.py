"""Bad: raises in the middle of a tick."""

from itertools import count

from examples.arena_server import world
from examples.arena_server.versions.v2 import invariant as invariant
from examples.arena_server.versions.v2 import tick as good_tick
from examples.arena_server.world import Directions

VERSION = "v3"
ticks = count()


def tick(memory: memoryview, keys: list[int], directions: Directions) -> None:
    good_tick(memory, keys, directions)
    if next(ticks) == 10:
        _, players = world.arrays(memory)
        players["gold"] -= 1
        raise KeyError("banner of slot 17")
