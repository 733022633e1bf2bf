"""Archive bytes for each change and each per-minute state of rooms of 1, 20 and 100 KB, saved once per second."""

from __future__ import annotations

import asyncio
import random
from typing import Any

import msgspec

from benchmarks.archive import Node
from benchmarks.harness import Report, machine, options, scratch
from lastgood.api.operation import Author
from lastgood.memento.anything import pack_anything
from lastgood.memento.placing import place
from lastgood_server.node.archive.shelves import DAY_MS, MINUTE_MS
from lastgood_server.node.log.commands import Authored, CreateSpaceOp, RaiseLevel, Tx
from lastgood_server.node.log.levels import LEVEL, Build

ROOMS_BY_KB = {1: 40, 20: 8, 100: 4}
MINUTES, ACTING, PLAYER_BYTES = 15, 3, 270


class Game:
    """A room of about `nbytes` of JSON. In each step, three players move and earn, and the list of events advances."""

    def __init__(self, seed: int, nbytes: int) -> None:
        self._rng = random.Random(seed)
        self.state: dict[str, Any] = {"tick": 0, "at": 1_700_000_000_000, "players": [], "events": []}
        self.state["events"] = [self._event() for _ in range(min(20, nbytes // 500))]
        players = max(1, round((nbytes - len(msgspec.json.encode(self.state))) / PLAYER_BYTES))
        self.state["players"] = [self._player() for _ in range(players)]

    def _player(self) -> dict[str, Any]:
        rng = self._rng
        player = {"id": rng.randbytes(6).hex(), **{axis: rng.randrange(100_000) / 100 for axis in "xy"}}
        player |= {"hp": 100, "gold": rng.randrange(2000), "team": rng.choice(["red", "blue"])}
        return player | {"items": [self._item() for _ in range(4)]}

    def _item(self) -> dict[str, Any]:
        kind = self._rng.choice(["sword", "cap", "potion", "arrow", "shield", "ore"])
        return {"id": self._rng.randbytes(4).hex(), "kind": kind, "count": self._rng.randrange(1, 30)}

    def _event(self) -> dict[str, Any]:
        what = self._rng.choice(["hit", "trade", "joined"])
        return {"at": self.state["at"], "what": what, "value": self._rng.randrange(500)}

    def step(self) -> dict[str, Any]:
        state, rng = self.state, self._rng
        state["tick"] += 1
        state["at"] += rng.randrange(950, 1050)
        for player in rng.sample(state["players"], min(ACTING, len(state["players"]))):
            player |= {axis: round(player[axis] + rng.uniform(-5, 5), 2) for axis in "xy"}
            player["gold"] = abs(player["gold"] + rng.randrange(-50, 60))
            if rng.random() < 0.2:
                if len(items := player["items"]) < rng.randrange(2, 8):
                    items.append(self._item())
                else:
                    items.pop(rng.randrange(len(items)))
        state["events"] = [*state["events"][1:], self._event()]
        return state


async def measure(report: Report, directory: str, kb: int, rooms: int) -> None:
    node, games = Node(directory), {f"room-{seed}": Game(seed, kb * 1000) for seed in range(rooms)}
    placed: dict[str, Any] = {}

    def save(name: str) -> Tx:
        placed[name], parts = place(pack_anything(games[name].step()), 4096, placed.get(name))
        writes = [(offset, memoryview(part)) for offset, part in parts]
        return Tx(name, writes, size=placed[name].size, ident=Authored(Author(None, "game/2.3", "10.0.0.7")))

    node.apply(RaiseLevel(Build(LEVEL, "")))
    node.apply(*map(CreateSpaceOp, games))
    await node.tick()
    empty_bytes = node.used_bytes()
    for _ in range(60 * MINUTES):
        node.now_ms += 1_000
        node.apply(*map(save, games))
        await node.tick()
    for name, pause_ms, count in (("change", MINUTE_MS, 60 * MINUTES), ("minute", DAY_MS + MINUTE_MS, MINUTES)):
        node.now_ms += pause_ms
        node.apply()
        await node.tick()
        report.add(f"archive_{kb}kb_bytes_per_{name}", [(node.used_bytes() - empty_bytes) / (rooms * count)], "B")
    node.archivist.stop()


def main(words: list[str]) -> int:
    given = options("archive_sizes", __doc__, "archive-sizes.json").parse_args(words)
    machine(report := Report(seconds=0, runs=1))
    for kb, rooms in ROOMS_BY_KB.items():
        with scratch(given.folder) as directory:
            asyncio.run(measure(report, directory, kb, rooms))
    report.save(given.results)
    return 0
