"""A game room with 50 players that saves 20 times a second, half of the time under a guard, until it is killed.

It prints a JSON line `[what, tick, update]` for the loaded state and for each acknowledged save, where `update` is the
latest update under which the game was played. If it loses a guard while running, it exits with a traceback.
"""

import asyncio
import json
import random
import sys
import time

import lastgood

TICK_S = 0.05
BUSY_S = 1.6  # longer than a silent holder keeps its guard


def tell(what: str, game: dict[str, object]) -> None:
    print(json.dumps([what, game["tick"], game["update"]]), flush=True)


async def play(room: lastgood.Space, game: dict[str, object], ticks: int) -> None:
    for _ in range(ticks):
        game["tick"] += 1
        game["players"][game["tick"] % 50]["gold"] += 1
        await room.save(game)
        tell("saved", game)
        await asyncio.sleep(TICK_S)


async def main(endpoints: str, name: str, seed: int) -> None:
    chance = random.Random(seed)
    players = [{"name": f"player {number}", "gold": 0, "at": [0.0, 0.0]} for number in range(50)]
    async with lastgood.connect(endpoints, timeout_s=60, unreachable_s=60) as store:
        room = await store.space(name, create=True)
        game = await room.load(default={"tick": 0, "update": 0, "players": players})
        tell("loaded", game)
        while True:
            await play(room, game, chance.randrange(1, 12))
            before = game["update"]
            try:
                async with room.guard("next", deadline_s=300) as guard:
                    game["update"] = guard.id
                    if chance.random() < 0.2:
                        time.sleep(BUSY_S)  # loads the new version, and nothing else runs meanwhile
                    await play(room, game, chance.randrange(1, 12))
                    if chance.random() < 0.3:
                        raise ArithmeticError("the new version is bad")
            except ArithmeticError:
                game = await room.load()
                assert game["update"] == before, f"back in the state of update {game['update']}, not of {before}"


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], sys.argv[2], int(sys.argv[3])))
