"""Good: who was robbed has a shield for a second."""

from __future__ import annotations

from examples.arena_server import world
from examples.arena_server.versions import v1
from examples.arena_server.world import Steps

VERSION = "v2"
SHIELD_TICKS = 20
invariant = world.invariant
new_state = v1.new_state


def migrate(memory: memoryview, from_version: str) -> memoryview:
    """Gives everybody a shield to begin with. `memory` is a copy.

    An arena has no named fields. Rules whose state is a dict or a class use `hotswap.Migrations` instead.
    """
    head, players = world.arrays(memory)
    players["shield"] = head["tick"] + SHIELD_TICKS
    return memory


def tick(memory: memoryview, keys: list[int], steps: Steps) -> None:
    head, players = world.arrays(memory)
    world.seat(head, players, keys)
    world.walk(players, steps)
    thieves, victims = world.robberies(players)
    open_ones = players["shield"][victims] <= head["tick"]
    world.rob(players, thieves[open_ones], victims[open_ones])
    players["shield"][victims[open_ones]] = head["tick"] + SHIELD_TICKS
    head["tick"] += 1
