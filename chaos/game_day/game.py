"""A game whose changes are scattered over its state, as those of a real room are."""

import random
from typing import Any

import msgspec

PLAYER_BYTES = 270  # the approximate size of one player as JSON


class Game:
    """Simulates a game room whose state is about `nbytes` of JSON."""

    def __init__(self, seed: int, nbytes: int) -> None:
        self._rng = random.Random(seed)
        self.state: dict[str, Any] = {"tick": 0, "at": 1_700_000_000_000, "players": [], "events": []}
        self.state["events"] = [self._random_event() for _ in range(min(20, nbytes // 500))]
        player_count = max(1, round((nbytes - len(msgspec.json.encode(self.state))) / PLAYER_BYTES))
        self.state["players"] = [self._random_player() for _ in range(player_count)]

    @classmethod
    def resume(cls, state: dict[str, Any], rng: random.Random) -> Game:
        """Returns a game that continues from a saved state, and modifies it in place."""
        game = cls.__new__(cls)
        game.state = state
        game._rng = rng
        return game

    def _random_player(self) -> dict[str, Any]:
        rng = self._rng
        player = {"id": rng.randbytes(6).hex(), **{axis: rng.randrange(100_000) / 100 for axis in "xy"}}
        player |= {"hp": 100, "gold": rng.randrange(2000), "team": rng.choice(["red", "blue"])}
        return player | {"items": [self._random_item() for _ in range(4)]}

    def _random_item(self) -> dict[str, Any]:
        kind = self._rng.choice(["sword", "cap", "potion", "arrow", "shield", "ore"])
        return {"id": self._rng.randbytes(4).hex(), "kind": kind, "count": self._rng.randrange(1, 30)}

    def _random_event(self) -> dict[str, Any]:
        kind = self._rng.choice(["hit", "trade", "joined"])
        return {"at": self.state["at"], "what": kind, "value": self._rng.randrange(500)}

    def step(self, active_players: int = 3) -> dict[str, Any]:
        """Moves some players, changes their gold and items, and replaces the oldest event. Returns the state."""
        state = self.state
        rng = self._rng
        state["tick"] += 1
        state["at"] += rng.randrange(950, 1050)
        for player in rng.sample(state["players"], min(active_players, len(state["players"]))):
            player |= {axis: round(player[axis] + rng.uniform(-5, 5), 2) for axis in "xy"}
            player["gold"] = abs(player["gold"] + rng.randrange(-50, 60))
            if rng.random() < 0.2:
                items = player["items"]
                if len(items) < rng.randrange(2, 8):
                    items.append(self._random_item())
                else:
                    items.pop(rng.randrange(len(items)))
        state["events"] = [*state["events"][1:], self._random_event()]
        return state
