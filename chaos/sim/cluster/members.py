"""A simulated operator, who adds, removes, empties and replaces any member and moves the leadership during faults.

It uses only the API and the nodes' settings files, and retries a request at any node until the answer is final. After
the heal it finishes its current plan, but begins no new one.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Generator
from typing import TYPE_CHECKING, Any, Final

from lastgood_server.chaos.sim.cluster.config import SettingsFile, peer
from lastgood_server.cluster.answer import Answer

if TYPE_CHECKING:
    from lastgood_server.chaos.sim.cluster.checker import Checker
    from lastgood_server.chaos.sim.cluster.node import SimNode
    from lastgood_server.chaos.sim.cluster.world import World

AGAIN_S: Final = 0.1
LOOK_S: Final = 0.05
PATIENCE_S: Final = 1.0  # for one answer
MACHINES_MAX: Final = 5  # from here on a machine is added only in exchange for another
FORGOTTEN: Final = 0.2  # share of the removed machines that nobody takes away
# Smaller and greater than the founders' names, and these too: names decide who dials, and who gives way in elections.
NAMES: Final = ("a", "m", "n0", "n1", "n10", "n2", "n3", "n4", "n5", "n6", "z")
PLANS: Final = {
    "add": 2.0, "remove": 1.0, "swap": 2.0, "renew": 1.5, "replace": 2.5, "early": 1.0, "hurry": 0.5, "back": 0.5,
    "absent": 2.0, "lead": 0.7,
}  # fmt: skip

Steps = Generator[Any, Any, Any]  # yields seconds to wait, or (op, args) to ask


class Operator:
    """`settled` when nothing that was begun is still to be done; `doing` says what is. It does nothing while
    `paused`."""

    def __init__(self, world: World, checker: Checker, rng: random.Random) -> None:
        self.world, self.checker, self.rng = world, checker, rng
        self.roster = checker.roster
        self.active = rng.random() < world.scenario.operator
        self.stopped = self.paused = False
        self.doing: list[str] = []
        self.at_join: Callable[[SimNode], None] = lambda node: None  # hears of every machine that is to be added
        self._requests = 0
        self._sets_join = rng.random() < 0.5  # in every file, as the manual says; else only where it is needed

    @property
    def settled(self) -> bool:
        return not self.doing

    def start(self) -> None:
        """In a share of the runs: one plan after the other, some time between them."""
        if self.active:
            self._await_cluster()

    def _await_cluster(self) -> None:
        if not self.checker.floor:
            self.world.after(LOOK_S, self._await_cluster)
            return
        for node in self.world.nodes.values():
            node.file.join |= self._sets_join
        self._plan()

    def _plan(self) -> None:
        self.world.after(self.rng.uniform(*self.world.scenario.between_plans_s), self._begin)

    def _begin(self) -> None:
        if self.stopped:
            return
        weights = {plan: weight for plan, weight in (self.world.scenario.plans or PLANS).items() if self._can(plan)}
        if not weights:
            self._plan()
            return
        plan = self.rng.choices(list(weights), list(weights.values()))[0]
        self.world.trace(f"operator: {plan}")
        self.checker.counts[f"plan {plan}"] += 1
        self._go(plan, getattr(self, "_" + plan)())

    def stop(self) -> None:
        """Begins nothing more."""
        self.stopped = True

    # ---------------------------------------------------------------- driving
    def _go(self, what: str, steps: Steps) -> None:
        self.doing.append(what)
        self._resume(what, steps, None)

    def _resume(self, what: str, steps: Steps, value: Any) -> None:
        if self.paused:
            self.world.after(LOOK_S, self._resume, what, steps, value)
            return
        try:
            wanted = steps.send(value)
        except StopIteration:
            self.doing.remove(what)
            if not self.doing:
                self._plan()
            return
        if isinstance(wanted, tuple):
            leader = self.world.leader
            name = leader.name if leader is not None and self.rng.random() < 0.6 else self.rng.choice(self.world.names)
            self.world.ask(name, *wanted, PATIENCE_S, lambda answer: self._resume(what, steps, answer))
        else:
            self.world.after(wanted, self._resume, what, steps, None)

    def _surely(self, op: str, args: dict[str, Any], for_good: tuple[int, ...]) -> Steps:
        """Until it is done. Its key keeps an attempt that arrives late from undoing a later change."""
        self._requests += 1
        args = {**args, "idempotency_key": f"operator{self._requests}"}
        while True:
            answer: Answer | None = yield op, args
            status = None if answer is None else answer.status
            if status == 409:
                self.checker.counts["changes refused"] += 1  # another one is going on
            if status in for_good:
                self.world.trace(f"operator: {op} {args['id']}: {status}")
                self.checker.counts["changes"] += 1
                return
            yield AGAIN_S

    # ---------------------------------------------------------------- choices
    def _can(self, plan: str) -> bool:
        machines = len(self.world.nodes)
        if plan in ("add", "early", "hurry"):
            return machines + (1 if plan == "add" else 2) <= MACHINES_MAX
        if plan in ("remove", "renew", "back"):
            return bool(self._removable)
        if plan in ("replace", "absent"):
            return bool(self._dispensable)
        return plan == "swap" or machines > 1

    @property
    def _removable(self) -> list[str]:
        return [name for name in sorted(self.roster.committed.voters) if self.roster.may_remove(name)]

    @property
    def _dispensable(self) -> list[str]:
        return [name for name in sorted(self.roster.committed.voters) if self.roster.may_lose(name)]

    def _pick(self, names: list[str]) -> SimNode:
        """A lost member first, then mostly the one that has been there longest. One that is off is left off."""
        nodes = [node for node in self.world.nodes.values() if node.name in names]
        running = [node for node in nodes if not node.switched_off] or nodes
        lost = [node for node in nodes if node.name in self.checker.lost]
        return self.rng.choice(lost or (running[:1] if self.rng.random() < 0.4 else running))

    def _fresh(self, count: int) -> list[str]:
        return self.rng.sample([name for name in NAMES if name not in self.world.nodes], count)

    # ---------------------------------------------------------------- machines
    def _install(self, name: str, *more: str) -> SimNode:
        """A new machine with an empty disk. Its file names the present members, and `more`."""
        peers = sorted({name, *more, *self.roster.committed.voters})
        node = self.world.add_node(name, SettingsFile(peers, join=self._sets_join))
        self.roster.forbid_founding()
        return node

    def _empty(self, node: SimNode) -> None:
        """Empties a machine's disk. Mostly its file stays as it is, with members that may have left long ago."""
        self.roster.wipe(node)
        node.switched_off = False
        if self.rng.random() < 0.3:
            node.file.peers = sorted({node.name, *self.roster.committed.voters})
        self.roster.forbid_founding()
        self.checker.counts["replaced"] += 1

    def _start_soon(self, node: SimNode) -> None:
        """Before or after the next step."""
        self.world.after(self.rng.choice([0.0, 0.0, 0.2, 0.6]), node.start)

    def _retire(self, node: SimNode) -> Steps:
        """A removed member runs on for a while, or is forgotten and comes back with what it knew. It must not disturb
        the others."""
        has_room = len(self.world.nodes) < MACHINES_MAX
        if self.rng.random() < FORGOTTEN and has_room and node.name not in self.roster.damaged:
            self.checker.counts["forgotten"] += 1
            self.world.after(self.rng.uniform(0.0, 1.5), node.switch_on)
            return
        yield self.rng.choice([0.0, 0.1, 1.0])
        self.world.remove_node(node.name)
        self.checker.forget(node.name)

    # ---------------------------------------------------------------- changes
    def _join(self, node: SimNode) -> Steps:
        """Adds a machine, and waits until it votes. Gives it up if it loses its disk before."""
        place = peer(node.name)
        self.at_join(node)
        args = {"id": node.name, "raft": place.raft, "bulk": place.bulk, "http": place.http}
        yield from self._surely("addMember", args, (200, 201))
        while not self._votes(node.name):
            if node.name in self.checker.lost:
                yield from self._leave(node)
                yield from self._retire(node)
                return
            yield LOOK_S

    def _votes(self, name: str) -> bool:
        return name in self.roster.committed.voters

    def _leave(self, node: SimNode) -> Steps:
        self.roster.leaving.add(node.name)
        yield from self._surely("removeMember", {"id": node.name}, (204, 404))
        self.roster.leaving.discard(node.name)

    # ---------------------------------------------------------------- plans
    def _add(self) -> Steps:
        node = self._install(*self._fresh(1))
        self._start_soon(node)
        yield from self._join(node)

    def _remove(self) -> Steps:
        if removable := self._removable:
            node = self._pick(removable)
            yield from self._leave(node)
            yield from self._retire(node)

    def _swap(self) -> Steps:
        """A machine of another name takes a member's place: it is added first, or the other is removed first."""
        steps = [self._add(), self._remove()]
        if len(self.world.nodes) >= MACHINES_MAX or self.rng.random() < 0.3:
            steps.reverse()
        for step in steps:
            yield from step

    def _renew(self) -> Steps:
        """A member is removed, emptied, and added again."""
        node = self._pick(self._removable)
        yield from self._leave(node)
        self._empty(node)
        self._start_soon(node)
        yield self.rng.choice([0.0, 0.0, 1.0])  # meanwhile no member calls it
        yield from self._join(node)

    def _replace(self) -> Steps:
        """A member's disk is lost. The machine runs again, empty, before it is removed and added."""
        node = self._pick(self._dispensable)
        self._empty(node)
        self._start_soon(node)
        yield self.rng.choice([0.0, 0.3, 1.0])
        yield from self._leave(node)
        self.checker.lost.discard(node.name)
        if node.name in self.roster.damaged or not node.up:  # a fault has hit the new disk too
            self._empty(node)
            node.start()
        yield from self._join(node)

    def _back(self) -> Steps:
        """A member is removed, and added again with the disk that it has."""
        node = self._pick(self._removable)
        yield from self._leave(node)
        yield self.rng.choice([0.0, 0.3])
        if node.name in self.roster.damaged:
            self._empty(node)
        node.switched_off = False
        node.start()
        yield from self._join(node)

    def _early(self) -> Steps:
        """Two empty machines that name each other run for a while before they are added, also without the members."""
        names = self._fresh(2)
        nodes = [self._install(name, *names) for name in names]
        if self.rng.random() < 0.6:
            for member in self.roster.serving():
                member.crash()
                self.world.after(self.rng.uniform(0.5, 1.5), member.start)
        for node in nodes:
            node.start()
        yield self.rng.uniform(0.3, 1.5)
        for node in nodes:
            yield from self._join(node)

    def _hurry(self) -> Steps:
        """Two changes at once: one is refused while the other goes on."""
        for node in [self._install(name) for name in self._fresh(2)]:
            self._start_soon(node)
            self._go(f"join {node.name}", self._join(node))
        yield 0.0

    def _absent(self) -> Steps:
        """A member is switched off, and misses the replacement of another. Mostly it stays off until the end."""
        off = [node for node in self.world.nodes.values() if node.switched_off]
        node = self.rng.choice(off) if off else self.world.nodes[self.rng.choice(self._dispensable)]
        node.switch_off()
        others = set(self._removable) - {node.name}
        yield from self._renew() if others and self.rng.random() < 0.6 else self._swap()
        if self.rng.random() < 0.2 and self.world.nodes.get(node.name) is node:
            node.switch_on()

    def _lead(self) -> Steps:
        """Moves the leadership several times, to a named node or to any node that has the whole log."""
        for _ in range(self.rng.randint(1, 4)):
            if self.stopped:
                return
            answer = yield "moveLeader", {"id": self.rng.choice([None, *self.world.names])}
            if answer is not None and answer.status == 200:
                self.checker.counts["moved"] += 1
                self.world.trace(f"operator: {answer.body['leader']} leads")
            yield self.rng.uniform(0.0, 0.3)
