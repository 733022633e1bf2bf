"""An incident for the console: 300 rooms of six players, and a release that corrupts gold and inventories."""

import asyncio
import random

import lastgood

ROOMS = [f"room-{number}" for number in range(300)]
PLAYERS = ("ann", "ben", "cleo", "dan", "eva", "finn")
ITEMS = ("sword", "shield", "potion", "bow", "map", "torch", "rope")
GOOD, FAULTY = "game 2.3.0", "game 2.4.0"
IN_DEBT, ROBBED = ROOMS[5::6][:46], ROOMS[4::20][:13]
TURNS = 4  # of each release
ROOMS_AT_ONCE = 20


def new_room(rng):
    players = {
        name: {"gold": rng.randrange(100, 400), "x": 50, "y": 50, "inventory": rng.sample(ITEMS, 3)} for name in PLAYERS
    }
    tiles = [rng.randbytes(48).hex() for _ in range(190)]
    return {"tick": 0, "updated_at": 1_798_718_846.0, "chat": [], "players": players, "map": tiles}


def play_turn(state, rng):
    state["tick"] += 1
    state["updated_at"] = round(state["updated_at"] + rng.uniform(1, 5), 2)
    if rng.random() < 0.3:
        state["chat"].append(rng.choice(("gg", "over here", "need a potion")))
    for name in rng.sample(PLAYERS, 3):
        player = state["players"][name]
        player["gold"] += rng.randint(-8, 12)
        player[rng.choice("xy")] += rng.choice((-1, 1))


def play_faulty_turn(room, state, turn, rng):
    for player in state["players"].values():
        player["steps_walked"] = turn
    victim = state["players"][rng.choice(PLAYERS)]
    if turn == 1 and room in IN_DEBT:
        victim["gold"] -= rng.randrange(900, 2_000)
    if turn == 2 and room in ROBBED:
        victim["inventory"] = []


async def play(endpoint, *, good_turns=TURNS, pause_s=0.0):
    """Runs three releases in turn, and returns the final state of each room. `pause_s` follows each batch of saves."""
    rng = random.Random(7)
    states = {room: new_room(rng) for room in ROOMS}
    for program in ("game 2.2.1", GOOD, FAULTY):
        async with lastgood.connect(endpoint, program=program) as store:
            spaces = [await store.space(room, create=True) for room in ROOMS]
            for turn in range(good_turns if program == GOOD else TURNS):
                for room, state in states.items():
                    play_turn(state, rng)
                    if program == FAULTY:
                        play_faulty_turn(room, state, turn, rng)
                for start in range(0, len(spaces), ROOMS_AT_ONCE):
                    batch = spaces[start : start + ROOMS_AT_ONCE]
                    await asyncio.gather(*(space.save(states[space.name]) for space in batch))
                    await asyncio.sleep(pause_s)
    return states
