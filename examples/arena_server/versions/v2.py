"""Good: a player who was robbed gets a shield for one second."""

from examples.arena_server import world
from examples.arena_server.versions import v1
from examples.arena_server.world import Directions

VERSION = "v2"
SHIELD_TICKS = 20
invariant = world.invariant
new_state = v1.new_state


def migrate(memory: memoryview, from_version: str) -> memoryview:
    """Gives every player an initial shield. `memory` is a copy of the state.

    An arena has no named fields. Rules whose state is a dict or a class use `hotswap.Migrations` instead.
    """
    header, players = world.arrays(memory)
    players["shield"] = header["tick"] + SHIELD_TICKS
    return memory


def tick(memory: memoryview, keys: list[int], directions: Directions) -> None:
    header, players = world.arrays(memory)
    world.assign_slots(header, players, keys)
    world.walk(players, directions)
    thieves, victims = world.find_robberies(players)
    is_unshielded = players["shield"][victims] <= header["tick"]
    world.rob(players, thieves[is_unshielded], victims[is_unshielded])
    players["shield"][victims[is_unshielded]] = header["tick"] + SHIELD_TICKS
    header["tick"] += 1
