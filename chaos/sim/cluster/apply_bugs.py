"""A bug in apply on one, two or all nodes, while clients write and nodes crash. A supervisor starts nodes again, and an
operator does what `lastgood skip` says.

No acknowledged write may be lost, unless the operator has confirmed the skip of its entry without a member. No refused
write may be there, none twice, one skip must be enough, and a node that is added later must serve.
"""

from __future__ import annotations

import random
from collections.abc import Iterator
from dataclasses import replace
from functools import partial
from typing import Any, Final

from lastgood_server.chaos.sim.cluster.config import SettingsFile, peer
from lastgood_server.chaos.sim.cluster.node import SimNode
from lastgood_server.chaos.sim.cluster.patches import Patches
from lastgood_server.chaos.sim.cluster.scenario import CUTS_LOG, KEEPS_LOG, Scenario
from lastgood_server.chaos.sim.cluster.watch import Watch
from lastgood_server.chaos.sim.cluster.world import World
from lastgood_server.cluster.answer import Answer
from lastgood_server.cluster.storage.halt_file import HALTED, UNAPPLIABLE
from lastgood_server.node.apply.applier import Applier
from lastgood_server.node.rollback.revert import Reverter
from lastgood_server.wal.disk import install_file

POISON: Final = "poison"
CLIENTS: Final = 3
STEP_S: Final = 0.1
ANSWER_S: Final = 2.0
LIMIT_S: Final = 90.0
NEW: Final = "n9"


def run_apply_bug(seed: int, faulty: int, *, nodes: int = 3, at_deadline: bool = False, loud: bool = False) -> str:
    """Runs one seed with the bug on so many nodes: in a write, or in the rollback `at_deadline`. Returns what went
    wrong after `violation: `, else the operator's way out: `skip`, `skip without`, or `copy`."""
    rng = random.Random(f"apply/{seed}/{faulty}")
    sizes = rng.choice([KEEPS_LOG, CUTS_LOG])
    scenario = replace(Scenario(node_count=nodes, key_ttl_ms=600_000, heartbeat_ms=100, timer_s=0.02), **sizes)
    with World(scenario, seed, loud=loud) as world, Patches() as patches:
        day = world.watch = BadDay(world, rng, at_deadline)
        day.plant(patches, {NEW, *rng.sample(world.names, faulty)})
        for _ in day.steps():
            world.run(STEP_S)
            if world.time_s > LIMIT_S:
                world.bad("no way out", f"halted at {day.entries}; last answer: {day.last}")
            if world.violations:
                break
        return f"violation: {world.violations[0]}" if world.violations else day.way


class BadDay(Watch):
    """Clients, supervisor, operator and checker of one run. Each write sets a byte of its own."""

    def __init__(self, world: World, rng: random.Random, at_deadline: bool) -> None:
        self._world, self._rng, self._at_deadline = world, rng, at_deadline
        self.entries: set[int] = set()  # at which nodes have halted
        self.way = ""
        self.last: object = None
        self._outcomes: dict[tuple[str, int], int | None] = {}  # (space, offset) -> entry; None if it was refused
        self._sent = 0
        self._writing = True

    # ---------------------------------------------------------------- the bug and the supervisor
    def plant(self, patches: Patches, faulty: set[str]) -> None:
        """The faulty nodes fail after they have changed the space POISON."""

        def fail() -> None:
            if self._world.timeline.running in faulty:
                raise KeyError(POISON)

        def small(applier: Applier, operations: list[Any], outcomes: list[Any]) -> Any:
            first, done = len(outcomes), applying(applier, operations, outcomes)
            new = zip(operations[first:], outcomes[first:], strict=False)
            if any(one.space == POISON and type(outcome).__name__ == "TxDone" for one, outcome in new):
                fail()
            return done

        def to_snapshot(*arguments: Any, **more: Any) -> Any:
            done = reverting(*arguments, **more)
            fail()
            return done

        if self._at_deadline:
            reverting = patches.set(Reverter, "to_snapshot", to_snapshot)
        else:
            applying = patches.set(Applier, "_small", small)

    def opened(self, node: SimNode) -> None:
        node.excused = True  # `halted` judges

    def halted(self, node: SimNode, error: BaseException) -> None:
        found = UNAPPLIABLE.search(str(error))
        if found is None or f"KeyError: '{POISON}'" not in str(error):
            self._world.bad("10 halt", f"{node.name}: {error!r}")
            return
        self.entries.add(int(found[1]))
        if len(self.entries) > 1:
            self._world.bad("one skip is enough", f"nodes have halted at {sorted(self.entries)}")
        if node.name == NEW and self.way != "copy":
            self._world.bad("a new node serves", str(error))
        if self._rng.random() < 0.9:  # the file is not synced
            node.disk.on_effect = node.disk.before_sync = None
            install_file(node.disk, f"/data/{HALTED}", str(error).encode())

    def down(self, node: SimNode, why: str) -> None:
        self._world.after(self._rng.choice([0.1, 0.5, 2.0]), node.start)

    # ---------------------------------------------------------------- clients
    def _write(self, space: str, *, again: bool) -> None:
        """Begins a write, and with `again` the next one when it is decided."""
        if self._writing:
            self._sent += 1
            self._attempt(space, self._sent, again)

    def _attempt(self, space: str, offset: int, again: bool) -> None:
        def answered(answer: Any) -> None:
            if answer is None or answer.status in (429, 503, 504):
                self._world.after(STEP_S, self._attempt, space, offset, again)
                return
            if answer.status != 200 and answer.body["code"] != "skipped":
                self._world.bad("a clear error", str(answer.body))
            self._outcomes[space, offset] = int(answer.body["tx_id"].split("-")[0]) if answer.status == 200 else None
            if again:
                self._world.after(self._rng.random() * 0.2, partial(self._write, space, again=True))

        args = {"space": space, "offset": offset, "data": b"\1", "idempotency_key": f"write-{offset}"}
        self._world.ask(self._rng.choice(self._world.names), "putData", args, ANSWER_S, answered)

    def _ask(self, name: str | None, op: str, **args: Any) -> Iterator[None]:
        """Asks that node, or any. Leaves the answer in `last`."""
        answers: list[Answer | None] = []
        self._world.ask(name or self._rng.choice(self._world.names), op, args, ANSWER_S, answers.append)
        while not answers:
            yield
        self.last = answers[0]

    def _surely(self, op: str, **args: Any) -> Iterator[None]:
        yield from self._ask(None, op, **args)
        while getattr(self.last, "status", 0) not in (200, 201):
            yield from self._ask(None, op, **args)

    # ---------------------------------------------------------------- the run
    def steps(self) -> Iterator[None]:
        """Time goes on at each yield."""
        world, rng = self._world, self._rng
        world.start()
        for space in ("room", POISON):
            yield from self._surely("putSpace", space=space)
        for _ in range(CLIENTS):
            self._write("room", again=True)
        if self._at_deadline:
            yield from self._surely("openUpdate", space=POISON, label="v2", deadline_s=1, idempotency_key="v2")
        else:
            world.after(rng.random(), partial(self._write, POISON, again=False))
        while not self.entries:
            yield
        absent = world.nodes[rng.choice(world.names)] if len(world.names) > 2 and rng.random() < 0.4 else None
        if absent is not None:
            absent.switch_off()
        yield from self._way_out(absent)
        if absent is not None:
            absent.switch_on()
        world.add_node(NEW, SettingsFile([*world.names, NEW], join=True)).start()
        place = peer(NEW)
        yield from self._surely("addMember", id=NEW, raft=place.raft, bulk=place.bulk, http=place.http)
        self._writing = False
        while len(self._outcomes) < self._sent:
            yield from self._copy_if_halted()
        for name in world.names:
            yield from self._check(name)

    def _way_out(self, absent: SimNode | None) -> Iterator[None]:
        """Repeats the command until it succeeds. Nodes crash meanwhile, also in the middle of it."""
        world, rng, entry = self._world, self._rng, min(self.entries)
        without: list[str] = []
        copy = False
        while not self.way:
            asked = rng.choice(world.names)
            if rng.random() < 0.1:
                victim = world.nodes[rng.choice([asked, asked, *world.names])]
                victim.crash(power=rng.random() < 0.5, after_effects=rng.randint(1, 8))
            yield from self._ask(asked, "skipEntry", entry=entry, copy=copy, without=without)
            body: Any = getattr(self.last, "body", {})
            if body.get("action") in ("skip", "skipped_before"):
                self.way = "skip without" if without else "skip"
                if [update["label"] for update in body["not_rolled_back"]] not in (["v2"] * self._at_deadline, [""]):
                    world.bad("the update is named", str(body))
            elif body.get("action") in ("copy", "none"):
                self.way = "copy"
            copy = "applied" in body or (copy and "silent" in body)
            without = [*without, *body.get("replayed", ())]  # they have lost the file, or crashed before the entry
            if absent is not None and body.get("silent") == [absent.name]:
                if rng.random() < 0.5:
                    without = [*without, absent.name]
                else:
                    absent.switch_on()
                    absent = None

    def _copy_if_halted(self) -> Iterator[None]:
        """After a copy the entry stays in the log, so a faulty node that meets it later needs a copy too."""
        yield
        if self.way == "copy":
            yield from self._ask(None, "skipEntry", entry=min(self.entries), copy=True)

    def _check(self, name: str) -> Iterator[None]:
        for space in ("room", POISON):
            yield from self._ask(name, "getData", space=space)
            while getattr(self.last, "status", 0) != 200:
                yield from self._copy_if_halted()
                yield from self._ask(name, "getData", space=space)
            read: Any = getattr(self.last, "body", None)
            there = {offset for offset, byte in enumerate(read.data) if byte}
            outcomes = {offset: entry for (of, offset), entry in self._outcomes.items() if of == space}
            acknowledged = {offset for offset, entry in outcomes.items() if entry is not None}
            given_up = self.entries if self.way == "skip without" else set()
            if lost := {offset for offset in acknowledged - there if outcomes[offset] not in given_up}:
                self._world.bad("1 acknowledged", f"{name} has lost the writes {sorted(lost)} of {space}")
            rolled_back = space == POISON and self._at_deadline and self.way == "copy"
            if there - acknowledged or read.lvc != len(there) + rolled_back:
                text = f"{name}: {space} has {len(there)} writes at version {read.lvc}; refused: {there - acknowledged}"
                self._world.bad("8 refused", text)
