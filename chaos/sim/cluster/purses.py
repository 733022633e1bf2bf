"""Searches of history in the runs with an archive: `rollback --where`, with and without `--by`, and `changed --by`.

A purse has good values until a faulty program saves a bad one, which all later saves keep. During the faults a search
must find the last good version or skip the purse. Afterwards all nodes must give the same result.
"""

from __future__ import annotations

import random
from typing import TYPE_CHECKING, Any, Final

from lastgood.api.operation import Author
from lastgood.memento.anything import pack_anything, unpack_anything
from lastgood.memento.placing import place, read_placed
from lastgood_server.chaos.sim.cluster.clients import Seen, SimClient, Wait
from lastgood_server.chaos.sim.cluster.scenario import AMPLE_BYTES
from lastgood_server.chaos.verdict.model import PAGE
from lastgood_server.cluster.answer import rfc3339
from lastgood_server.node.archive.shelves import DAY_MS

if TYPE_CHECKING:
    from lastgood_server.chaos.sim.cluster.node import SimNode
    from lastgood_server.chaos.sim.cluster.rooms import RoomsWorkload

RULE: Final = "6 searches"
PREFIX: Final = "purse-"
PADDING_BYTES: Final = {f"{PREFIX}small": 10, f"{PREFIX}wide": 1_500, f"{PREFIX}other": 200}  # below the registers
FAULTY: Final = "faulty"
WHERE: Final = {"prefix": PREFIX, "where": "gold < 0", "dry_run": True}


class Purses:
    def __init__(self, work: RoomsWorkload) -> None:
        self._work, scenario = work, work.world.scenario
        # Otherwise history is thinned, each node at its own pace, and an earlier good version is correct too.
        self._is_exact = scenario.archive_bytes >= AMPLE_BYTES and scenario.span_ms < DAY_MS

    def play(self, name: str, rng: random.Random) -> Wait:
        work, world = self._work, self._work.world
        client, gold = SimClient(work, rng, world.names[0]), 0
        if not (yield from work.create(Seen(name), work.policy())):
            return
        bad_from_s = world.time_s + rng.random() * world.scenario.load_s
        while not work.stopped:
            turns_bad = gold > 0 and world.time_s > bad_from_s
            gold = -1 if turns_bad or gold < 0 else gold + 1
            state = {"gold": gold, "turn": work.number(), "chat": "x" * PADDING_BYTES[name]}
            placed, parts = place(pack_anything(state), PAGE, None)
            writes = [{"offset": offset, "data": bytes(part)} for offset, part in parts]
            author = Author(None, FAULTY if turns_bad else "game", "")
            yield from client.settle("postTx", {"space": name, "writes": writes, "size": placed.size, "author": author})
            yield rng.random() * 0.3
            if gold < 0 and rng.random() < 0.15:
                yield from self._search(world.nodes[rng.choice(world.names)], WHERE)

    def _search(self, node: SimNode, args: dict[str, Any]) -> Wait:
        """Returns the versions that a dry run has chosen, and the purses that it has skipped."""
        work, living = self._work, self._work.checker.truth.living
        began = {name: living[name].lvc for name in PADDING_BYTES if name in living}
        if (body := (yield from work.ask_node(node, "postRollbacks", args))) is None:
            return None
        chosen = {row["space"]: row["lvc"] for row in body["spaces"]}
        for name, lvc in chosen.items():
            contents = [made.content for made in work.past.versions[living[name].uid]]
            good = [
                at for at, raw in enumerate(contents) if raw and unpack_anything(read_placed(raw).memento)["gold"] >= 0
            ]
            # A delayed save may add a good version while the search runs.
            if lvc not in good or (self._is_exact and any(lvc < later <= began.get(name, 0) for later in good)):
                work.checker.bad(RULE, f"{node.name} takes lvc {lvc} as the last good one of {name}, of {good}")
            work.checker.counts["last good"] += 1
        return chosen, sorted(text.partition(":")[0] for text in body["without"])

    def compare(self, nodes: list[SimNode], *, has_all: bool) -> Wait:
        """Asks every node of a cluster at rest. `has_all`: no history was lost on all members."""
        work, results = self._work, dict[str, list[Any]]()
        since = rfc3339(min(versions[0].at_ms for versions in work.past.versions.values() if versions))
        for node in nodes:
            results[node.name] = []
            for args in (WHERE, WHERE | {"changed_by": FAULTY}):
                results[node.name].append((yield from self._search(node, args)))
            body = yield from work.ask_node(
                node, "getChanges", {"prefix": PREFIX, "since": since, "changed_by": "game"}
            )
            results[node.name].append(body and (body["count"], sorted(body.get("incomplete", ()))))
        first = results[nodes[0].name]
        if self._is_exact and any(result != first for result in results.values()):
            work.checker.bad(RULE, f"the nodes give different results: {results}")
        elif self._is_exact and has_all and (first[-1] is None or first[-1][1]):
            work.checker.bad(RULE, f"no history was lost, but `changed --by` gives {first[-1]}")
