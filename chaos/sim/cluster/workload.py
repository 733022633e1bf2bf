"""Clients of a simulated cluster: they ask any node for anything the API offers, and write down what they were told.

A client is a generator that yields what it waits for: seconds, or a `SimRequest`. Reads are judged at once against the
truth (`answers.py`); changes and reads also go into the history, for the linearizability checker (`judge.py`).
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

from lastgood_server.chaos.sim.cluster.answers import Answers, code_of
from lastgood_server.chaos.sim.cluster.checker import Checker
from lastgood_server.chaos.sim.cluster.clients import Seen, SimClient, SimRequest, Wait
from lastgood_server.chaos.sim.cluster.planned import PLAYERS
from lastgood_server.chaos.verdict.history import OperationHistory

if TYPE_CHECKING:
    from lastgood_server.chaos.sim.cluster.world import World

MIX: Final = {
    "write": 34, "read": 20, "snapshot": 7, "snapread": 7, "rollback": 6, "past": 4, "dry_run": 1, "pin": 3,
    "forget": 2, "cut": 2, "fork": 2, "drop": 1, "big": 2, "wal": 2, "look": 3,
}  # fmt: skip
HISTORY_MIX: Final = {"write": 80, "read": 16, "snapshot": 2, "rollback": 1}  # of runs about histories of members


class Workload:
    """All clients of one run. Stops when told to; then every client ends its operation and goes."""

    def __init__(self, world: World, checker: Checker, rng: random.Random) -> None:
        self.world, self.checker, self.rng = world, checker, rng
        self.history = OperationHistory()
        self.answers = Answers(checker)
        self.stopped = False
        self.running = 0
        scenario = world.scenario
        self.spaces = [Seen(f"s{number}") for number in range(scenario.space_count)]
        self.players = [Seen(f"{PLAYERS}{number}") for number in range(2 if scenario.planned else 0)]
        self._names = len(self.spaces)
        self._processes = 0
        self._values = 0
        self._ids = 0
        self.unopened: list[str] = []  # labels of updates that were refused
        self.refused_rollbacks: list[str] = []  # reasons of rollbacks of many spaces that were refused
        self.at_step: Callable[[], None] = lambda: None  # hears of every step of an update
        mix = {name: weight * rng.choice((0.0, 0.5, 1.0, 1.0, 2.0)) for name, weight in MIX.items()}
        mix["write"] = max(mix["write"], MIX["write"])
        mix["read"] = max(mix["read"], 6)
        mix["update"], mix["many"], mix["keys"] = scenario.updates, scenario.many, scenario.keys
        mix["planned"] = scenario.planned
        self.keys_acked = 0  # index of the newest change of keys that any client knows
        self._mix = HISTORY_MIX if scenario.history else mix
        self._probe: str | None = None  # what the write after the heal waits for; None: not begun

    def start(self) -> None:
        """First the spaces, then everybody."""
        self._go(self._prepare())

    def _prepare(self) -> Wait:
        for seen in (*self.spaces, *self.players):
            yield from self.create(seen, self.policy())
        for number in range(self.world.scenario.client_count):
            self._go(self._client(number))
        if not self.world.scenario.history:
            self._go(self._watcher())
            self._go(self._owner())

    # ---------------------------------------------------------------- driving

    def _go(self, client: Wait) -> None:
        self.running += 1
        self._resume(client, None)

    def _resume(self, client: Wait, value: Any) -> None:
        try:
            wanted = client.send(value)
        except StopIteration:
            self.running -= 1
            return
        if isinstance(wanted, SimRequest):
            self._ask(client, wanted)
        else:
            self.world.after(wanted, lambda: self._resume(client, None))

    def _ask(self, client: Wait, ask: SimRequest) -> None:
        self.checker.counts["asked"] += 1
        self.world.ask(ask.node, ask.op, ask.args, ask.wait_s, lambda answer: self._resume(client, answer))

    # ---------------------------------------------------------------- clients

    def _client(self, number: int) -> Wait:
        rng = random.Random(self.rng.random())
        home = self.world.names[number % len(self.world.names)]
        client = SimClient(self, rng, home)
        if rng.random() < 0.4:
            yield from client.open_session()
        kinds, weights = list(self._mix), list(self._mix.values())
        while not self.stopped:
            yield rng.random() * 2 * self.world.scenario.think_s
            kind = rng.choices(kinds, weights)[0]
            yield from getattr(client, kind)(self._pick(rng))
        return None

    def _pick(self, rng: random.Random) -> Seen:
        return self.spaces[0] if rng.random() < 0.4 else rng.choice(self.spaces)

    def _watcher(self) -> Wait:
        """Follows the events by long poll, from node to node."""
        rng, last = random.Random(self.rng.random()), 0
        while not self.stopped:
            node = rng.choice(self.world.names)
            answer = yield SimRequest(node, "getEvents", {"index": last, "wait": "300ms", "limit": 50})
            if answer is not None and answer.status == 200:
                last = self.answers.events(node, last, answer.body)
            elif code_of(answer) == "gone":
                last = 0
                yield 0.05
            else:
                yield 0.1
        return None

    def _owner(self) -> Wait:
        """Changes policies, to bounds that labelled snapshots reach."""
        rng = random.Random(f"policies/{self.world.seed}")
        while not self.stopped:
            yield 0.5 + rng.random()
            policy = {"labelled": rng.choice((1, 2, 3)), "ring": rng.choice((1, 2, 4))}
            args = {"space": rng.choice(self.spaces).name, "policy": policy}
            yield SimRequest(rng.choice(self.world.names), "patchSpace", args)
        return None

    def create(self, seen: Seen, policy: dict[str, Any] | None, **more: Any) -> Wait:
        args = {"space": seen.name, **({"policy": policy} if policy else {}), **more}
        for _ in range(60):
            answer = yield SimRequest(self.rng.choice(self.world.names), "putSpace", args)
            if answer is not None and answer.status in (200, 201):
                seen.lvc, seen.epoch = answer.body["lvc"], answer.body["epoch"]
                return True
            if answer is not None and not answer.body.get("retryable", False):
                return False
            yield 0.1
        return False

    def policy(self) -> dict[str, Any]:
        rng = self.rng
        return {
            "ring": rng.choice((1, 2, 4)),
            "lvc_delta": rng.choice((5, 20, 10_000)),
            "dirty_pages_min": rng.choice((1, 3, 16)),
            "interval_s": rng.choice((0, 0, 1)),
            "ttl_s": rng.choice((None, None, 1, 2)),
            "undo_bytes": rng.choice((3000, 20_000, 1 << 20)),
        }

    # ---------------------------------------------------------------- after the heal

    def probe(self) -> str:
        """Begins a write to every space, and says what it waits for; empty when all are acknowledged."""
        if self._probe is None:
            self._probe = "no write after the heal is acknowledged"
            self._go(self._write_all())
        return self._probe

    def forget_probe(self) -> None:
        """The next `probe` writes again."""
        self._probe = None

    def _write_all(self) -> Wait:
        client = SimClient(self, self.rng, self.rng.choice(self.checker.roster.serving()).name)
        for seen in self.spaces:
            while not (yield from client.write_surely(seen)):
                yield 0.1
        self._probe = ""

    # ---------------------------------------------------------------- for clients

    def process(self) -> int:
        self._processes += 1
        return self._processes

    def value(self) -> int:
        self._values += 1
        return self._values

    def number(self) -> int:
        self._ids += 1
        return self._ids

    def new_space(self) -> Seen:
        self._names += 1
        return Seen(f"s{self._names}")
