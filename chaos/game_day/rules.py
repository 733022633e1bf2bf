"""The rules of the game, as deterministic functions. The clients play by them, and replay.py replays them."""

import hashlib
import random
from typing import Any, Final, Literal

import msgspec

from lastgood_server.chaos.game_day.game import Game

State = dict[str, Any]
Field = Literal["hp", "xp"]  # a player's hit points and experience points
FIELDS: Final[tuple[Field, ...]] = ("hp", "xp")  # the fields that faulty versions corrupt
ITEMS_PER_ROOM: Final = 4
REWARD: Final = 10  # `xp` per quest
OVERPAYMENT: Final = 90  # the additional `xp` per quest that a faulty version pays
WORLD_BYTES_MIN: Final = 1_000_000  # a room of this size is a *world*, most of whose state is terrain
TERRAIN_TILES: Final = 12
TILE_PATTERN_BYTES: Final = 50
TILES_PER_MOVE: Final = 4  # so a move rewrites a third of a world, which takes several pieces in the undo log


def new_room(room_id: str, move_id: int, size_bytes: int) -> State:
    """Returns the initial state of a room, whose `vault` holds the items that it can trade.

    `room_id` distinguishes rooms that have had the same name. `move_id` identifies the move that saves this state.
    """
    is_world = size_bytes >= WORLD_BYTES_MIN
    state = Game(move_id, 2_000 if is_world else size_bytes).state
    if is_world:
        rng = random.Random(move_id)
        state["terrain"] = [_random_tile(rng, size_bytes // TERRAIN_TILES) for _ in range(TERRAIN_TILES)]
    for player in state["players"]:
        player |= {"xp": 0, "quests": 0}
    return state | {"id": room_id, "move": move_id, "vault": [f"{room_id}/{item}" for item in range(ITEMS_PER_ROOM)]}


def _random_tile(rng: random.Random, length: int) -> str:
    """Repeats a short pattern, so that the history compresses well and a new member can copy it quickly."""
    pattern = rng.randbytes(TILE_PATTERN_BYTES).hex()
    return (pattern * (length // len(pattern) + 1))[:length]


def apply(state: State, move_id: int, action: str, item: str = "") -> tuple[int, int]:
    """Performs a move. Returns the position of the player who completed a quest, and that player's previous `hp`.

    The action is `play`, one side of a trade (`give` or `take`), or the field that a faulty version corrupts.
    """
    rng = random.Random(move_id)
    Game.resume(state, rng).step()
    state["move"] = move_id
    if terrain := state.get("terrain"):
        for tile in rng.sample(range(TERRAIN_TILES), TILES_PER_MOVE):
            terrain[tile] = _random_tile(rng, len(terrain[tile]))
    if action == "give":
        state["vault"].remove(item)
    elif action == "take":
        state["vault"].append(item)
    position = rng.randrange(len(state["players"]))
    player = state["players"][position]
    previous_hp = player["hp"]
    if previous_hp < 0 or action == "hp":
        player["hp"] = min(previous_hp, 0) - 1  # A corrupt value stays negative until it is rolled back.
    else:
        player["hp"] = rng.randrange(101)
    player["quests"] += 1
    player["xp"] += REWARD + (OVERPAYMENT if action == "xp" else 0)
    return position, previous_hp


def totals(state: State) -> dict[Field, int]:
    """Returns sums that show whether a rollback or a repair has changed the state."""
    return {field: sum(player[field] for player in state["players"]) for field in FIELDS}


def digest(state: State) -> bytes:
    return hashlib.sha256(msgspec.json.encode(state, order="sorted")).digest()
