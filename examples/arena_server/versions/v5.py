"""Bad: a tick does not end."""

from itertools import count

from examples.arena_server import world
from examples.arena_server.versions.v2 import invariant as invariant
from examples.arena_server.versions.v2 import tick as good_tick
from examples.arena_server.world import Directions

VERSION = "v5"
ticks = count()


def tick(memory: memoryview, keys: list[int], directions: Directions) -> None:
    good_tick(memory, keys, directions)
    while next(ticks) >= 10:
        _, players = world.arrays(memory)
        players["x"] ^= 1
