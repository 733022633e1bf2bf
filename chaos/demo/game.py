"""The demo's game: players trade gold, and its updates add a shop. The same rounds always give the same state."""

import random
from typing import Any, Final

PLAYERS: Final = 200
PRICE: Final = 25
SEED: Final = 11_945  # chosen so that three rounds of v3 trigger the bug


class Game:
    """A game server's data in memory. Only `state` is saved."""

    def __init__(self) -> None:
        self._rng = random.Random(SEED)
        players = [{"gold": self._rng.randrange(10, 60)} for _ in range(PLAYERS)]
        self.state: dict[str, Any] = {"version": "v1", "players": players}

    @property
    def worth(self) -> int:
        """The total value of all gold and potions. Trading and shopping do not change it."""
        return sum(player["gold"] + PRICE * player.get("potions", 0) for player in self.state["players"])

    def update(self, version: str) -> None:
        """Deploys a version. `v2` adds a potion shop, and `v3` no longer checks whether the buyer can pay."""
        self.state["version"] = version
        for player in self.state["players"]:
            player.setdefault("potions", 0)

    def round(self) -> None:
        """Plays one round. In `v1`, a player gives gold to another; in later versions, a player buys a potion."""
        payer, recipient = self._rng.sample(self.state["players"], 2)
        if self.state["version"] == "v1":
            amount = self._rng.randint(0, min(9, payer["gold"]))
            payer["gold"] -= amount
            recipient["gold"] += amount
        elif self.state["version"] == "v3" or payer["gold"] >= PRICE:
            payer["gold"] -= PRICE
            payer["potions"] += 1
