"""Bad: its migration fails half way."""

from examples.arena_server import world
from examples.arena_server.versions.v2 import invariant as invariant
from examples.arena_server.versions.v2 import tick as tick

VERSION = "v6"


def migrate(memory: memoryview, from_version: str) -> memoryview:
    _, players = world.arrays(memory)
    for slot, player in enumerate(players):
        player["gold"] *= 2
        if slot == world.SLOTS // 2:
            raise ZeroDivisionError("gold of nobody")
    return memory
