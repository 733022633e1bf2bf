"""Model of the rollbacks that a leader plans: to a time, and of chosen spaces or parts. Part of `truth.py`.

What such a request means is tested without faults, in tests/unit/cluster/service/rollback/test_model.py. Here its
entries meet crashes and new leaders. The clients are at the end of the file.
"""

from __future__ import annotations

from collections.abc import Generator
from datetime import datetime
from itertools import pairwise
from typing import TYPE_CHECKING, Any, Final

from lastgood.memento.anything import pack_anything, unpack_anything
from lastgood.memento.placing import place, read_placed
from lastgood_server.chaos.sim.cluster.many import LABELS, PREFIXES, RULE, KnownMoment, roll_back
from lastgood_server.chaos.verdict.model import PAGE
from lastgood_server.cluster.service.rollback.ask import LAST_GOOD
from lastgood_server.node.log.commands import (
    PastMoment,
    PrepareSpacesOp,
    RecallSpacesOp,
    ReplaceSpacesOp,
    RollbackSpacesOp,
    writes_of,
)
from lastgood_server.node.log.results import Refusal

if TYPE_CHECKING:
    from lastgood_server.chaos.sim.cluster.clients import Seen, SimClient
    from lastgood_server.chaos.sim.cluster.truth import Truth

PLAYERS: Final = "p"  # begins the names of spaces with a saved state, which ends before the first register


class PlannedTruth:
    """The spaces after each entry, and the older states that leaders have written to the log."""

    def __init__(self, truth: Truth) -> None:
        self._truth = truth
        self._cuts: dict[int, tuple[int, dict[int, int]]] = {}  # index -> wall time, and LVC by uid of living spaces
        self._recalled: dict[int, dict[int, int]] = {}  # index of a bulk snapshot -> LVC by uid

    def note(self, index: int, wall_ms: int) -> None:
        """Called after each entry."""
        self._cuts[index] = wall_ms, {space.uid: space.lvc for space in self._truth.living.values()}

    def recalled(self, asked: PrepareSpacesOp | RecallSpacesOp) -> None:
        self._recalled.setdefault(asked.snapshot_index, {}).update((one.uid, one.lvc) for one in asked.spaces)
        for one in asked.spaces:  # the recalled state replaces the snapshot that would have reset its dirtiness
            self._truth.spaces[one.uid].contexts.pop(one.base, None)

    def moment(self, asked: RollbackSpacesOp, then: PastMoment, purged_ms: int) -> KnownMoment | None:
        """Returns the spaces at the time that a rollback names, if each one is about to get the LVC that it had then.
        The clocks of leaders differ, so a time may have occurred several times. Purged spaces may be missing only if
        the answer warns of that, by `purged_ms`."""
        spaces, prefix = self._truth.spaces, asked.prefix or ""
        at_ms = round(datetime.fromisoformat(asked.to).timestamp() * 1000)
        cuts = [cut for index, cut in self._cuts.items() if index <= then.snapshot_index]
        last = {uid: lvc for _, lvcs in cuts for uid, lvc in lvcs.items()}
        coming = last | self._recalled.get(then.snapshot_index, {})
        kept = {space.uid for space in (*self._truth.living.values(), *self._truth.many.gone)}
        for (from_ms, lvcs), (until_ms, _) in reversed([*pairwise([*cuts, (at_ms + 1, {})])]):
            below = {uid: lvc for uid, lvc in lvcs.items() if spaces[uid].name.startswith(prefix)}
            below = {uid: lvc for uid, lvc in below.items() if uid in kept or purged_ms < at_ms}
            if from_ms <= at_ms < until_ms and below.items() <= coming.items():
                return KnownMoment(prefix, "", below)
        return None

    def replaced(self, index: int, asked: ReplaceSpacesOp, outcome: Any) -> None:
        """Each space was what the plan is based on, and goes back to the moment, or to a state that is good."""
        truth, many = self._truth, self._truth.many
        if isinstance(outcome, Refusal):
            return
        many.done[asked.reason or ""] = outcome.undo
        named = [one.spaces for one in many.moments if f"@{one.label}" == asked.to]
        for one in asked.spaces:
            space = truth.spaces[one.uid]
            is_right = truth.living.get(space.name) is space and space.lvc == one.base and not truth.updates.over(space)
            if asked.to == LAST_GOOD:
                content = b"".join(page for _, page in writes_of(one, PAGE))[: one.size]
                is_right &= unpack_anything(read_placed(content).memento)["gold"] >= 0
            elif asked.to[1:] in LABELS:
                is_right &= any(spaces.get(one.uid) == one.lvc for spaces in named)
            if not is_right:
                truth.bad(RULE, f"entry {index}: {space.name} at lvc {space.lvc} gets {one}, for {asked.to}")
            truth.fence(index, space, one.lvc, outcome.epoch)
        many.moments.append(
            KnownMoment(asked.prefix or "", outcome.undo, {one.uid: one.base for one in asked.spaces}, 0)
        )


# ---------------------------------------------------------------- clients


def use_planned(client: SimClient, seen: Seen, player: Seen) -> Generator[Any, Any, None]:
    """Spoils a space and takes that back: by time, by name, by author, or by what is bad."""
    rng, args = client.rng, dict[str, Any]()
    if rng.random() < 0.4:
        for gold in (rng.randrange(100), -1):
            placed, writes = place(pack_anything({"gold": gold, "n": client.work.number()}), PAGE, None)
            yield from client.save(player, writes, placed.size)
        args |= {"prefix": PLAYERS, "where": "gold < 0", **rng.choice([{}, {"only": "gold"}])}
    else:
        now = yield from client.now()
        yield from client.write(seen)
        args |= {"prefix": rng.choice(PREFIXES), "at": rng.choice([now, now, f"@{rng.choice(LABELS)}"]) or "1s ago"}
        args |= rng.choice([{}, {}, {"names": [seen.name]}, {"changed_by": "postTx"}])
    client.work.at_step()
    undo = yield from roll_back(client, args)
    if undo is not None and rng.random() < 0.4:
        yield from roll_back(client, {"to": undo})
    for one in (*client.work.spaces, player):
        yield from client.read(one)
