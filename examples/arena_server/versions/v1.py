"""The initial version: players walk around and rob each other."""

from examples.arena_server import world
from examples.arena_server.world import Directions

VERSION = "v1"
invariant = world.invariant


def new_state() -> bytes:
    return b""  # the arena is filled with zeros, which represent an empty room


def tick(memory: memoryview, keys: list[int], directions: Directions) -> None:
    """Advances the game by one tick. `keys` identifies the connected players."""
    header, players = world.arrays(memory)
    world.assign_slots(header, players, keys)
    world.walk(players, directions)
    world.rob(players, *world.find_robberies(players))
    header["tick"] += 1
