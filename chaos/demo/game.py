"""The demo's game: players trade gold, and its updates add a shop. The same rounds always give the same state."""

from __future__ import annotations

import random
from typing import Any, Final

PLAYERS: Final = 200
PRICE: Final = 25  # of a potion
SEED: Final = 11_945  # three rounds of v3 show the bug


class Game:
    """The memory of a game server. It saves only `state`."""

    def __init__(self) -> None:
        self._rng = random.Random(SEED)
        players = [{"gold": self._rng.randrange(10, 60)} for _ in range(PLAYERS)]
        self.state: dict[str, Any] = {"version": "v1", "players": players}

    @property
    def worth(self) -> int:
        """Gold of all players, and what they paid for their potions. Trading and shopping leave it as it is."""
        return sum(player["gold"] + PRICE * player.get("potions", 0) for player in self.state["players"])

    def update(self, version: str) -> None:
        """`v2` opens a shop, so everybody gets a bag for potions. `v3` forgets to look into the purse."""
        self.state["version"] = version
        for player in self.state["players"]:
            player.setdefault("potions", 0)

    def round(self) -> None:
        """One player gives another some gold; from `v2` on one goes shopping instead."""
        giver, taker = self._rng.sample(self.state["players"], 2)
        if self.state["version"] == "v1":
            amount = self._rng.randint(0, min(9, giver["gold"]))
            giver["gold"] -= amount
            taker["gold"] += amount
        elif self.state["version"] == "v3" or giver["gold"] >= PRICE:
            giver["gold"] -= PRICE
            giver["potions"] += 1
