"""The state of the room, as NumPy arrays over the memory of an arena, and the rules that all versions share.

Players walk around and steal gold from each other. The arena (`lastgood.Arena`) is a memory region that is saved
incrementally. It holds the entire state of the game.
"""

from typing import Any, Final

import numpy as np
import numpy.typing as npt

from lastgood.hotswap import BrokenRule

Array = npt.NDArray[Any]
Directions = dict[int, tuple[int, int]]
"""New directions by player key. Each is -1, 0 or 1 along the x and y axes."""

SLOTS: Final = 2048  # the number of rows for players; a slot is the index of a row
WORLD_WIDTH: Final = 2000
CELL_WIDTH: Final = 40
"""Players in the same cell can rob each other."""
INITIAL_GOLD: Final = 100
OFFLINE_TICKS_MAX: Final = 1200
"""How long the row of a player is kept after its connection has ended."""

HEADER: Final = np.dtype([("tick", "<u8"), ("minted", "<i8")])
"""`minted` is the total amount of gold that the players must have."""
PLAYER: Final = np.dtype(
    [
        ("key", "<u8"),  # 0: an empty row
        ("x", "<i2"),
        ("y", "<i2"),
        ("dx", "i1"),
        ("dy", "i1"),
        ("away", "<u2"),  # ticks since the connection ended
        ("gold", "<i4"),
        ("shield", "<u4"),  # new in v2: the tick until which nobody can rob the player
    ]
)
PLAYERS_OFFSET: Final = 4096
SIZE: Final = PLAYERS_OFFSET + SLOTS * PLAYER.itemsize


def arrays(memory: memoryview) -> tuple[Array, Array]:
    """Returns the header and the players' rows as writable views of `memory`."""
    return np.frombuffer(memory, HEADER, 1), np.frombuffer(memory, PLAYER, SLOTS, PLAYERS_OFFSET)


def assign_slots(header: Array, players: Array, keys: list[int]) -> None:
    """Assigns a row to each newly connected player, and frees the rows of players who have been offline too long."""
    is_connected = np.isin(players["key"], np.array(keys, np.uint64))
    players["away"] = np.where(is_connected, 0, players["away"] + 1)
    is_expired = (players["away"] > OFFLINE_TICKS_MAX) & (players["key"] != 0)
    header["minted"] -= players["gold"][is_expired].sum()
    players[is_expired] = np.zeros((), PLAYER)
    new_keys = np.setdiff1d(np.array(keys, np.uint64), players["key"])
    free_slots = np.flatnonzero(players["key"] == 0)[: len(new_keys)]
    players["key"][free_slots] = new_keys[: len(free_slots)]
    players["gold"][free_slots] = INITIAL_GOLD
    players["away"][free_slots] = 0
    # Multiplying by primes scatters the new players over the world.
    players["x"][free_slots] = free_slots * 997 % WORLD_WIDTH
    players["y"][free_slots] = free_slots * 613 % WORLD_WIDTH
    header["minted"] += INITIAL_GOLD * len(free_slots)


def walk(players: Array, directions: Directions) -> None:
    """Moves each player by 4 units per axis, in the direction that they last chose."""
    for key, (dx, dy) in directions.items():
        is_this_player = players["key"] == key
        players["dx"][is_this_player] = dx
        players["dy"][is_this_player] = dy
    for coordinate, direction in (("x", "dx"), ("y", "dy")):
        players[coordinate] = np.clip(players[coordinate] + 4 * players[direction], 0, WORLD_WIDTH - 1)


def find_robberies(players: Array) -> tuple[Array, Array]:
    """Returns the slots of thieves and victims. Each player robs the next in the same cell, so none is robbed twice."""
    slots = np.flatnonzero((players["key"] != 0) & (players["away"] == 0))
    # Numbers each grid cell uniquely. Any factor that is at least the number of rows would do.
    cells = players["x"][slots] // CELL_WIDTH * WORLD_WIDTH + players["y"][slots] // CELL_WIDTH
    slots = slots[np.argsort(cells, kind="stable")]
    thief_indexes = np.flatnonzero(np.diff(np.sort(cells)) == 0)
    return slots[thief_indexes], slots[thief_indexes + 1]


def rob(players: Array, thieves: Array, victims: Array) -> None:
    """Moves a piece of gold from each victim that has one."""
    stolen_gold = np.minimum(players["gold"][victims], 1)
    players["gold"][victims] -= stolen_gold
    players["gold"][thieves] += stolen_gold


def invariant(memory: memoryview) -> None:
    """Raises BrokenRule if gold was created or lost, or if a player has a negative amount."""
    header, players = arrays(memory)
    if players["gold"].sum() != header["minted"][0] or players["gold"].min() < 0:
        raise BrokenRule(f"players have {players['gold'].sum()} gold, {header['minted'][0]} was minted")
