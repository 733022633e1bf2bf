"""A simulated operator, who adds and removes machines, replaces lost disks and moves the leadership during faults.

It uses only the API, and retries a request at any node until the answer is final. After the heal it finishes its
current task, but begins no new one.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Generator
from typing import TYPE_CHECKING, Any, Final

from lastgood_server.chaos.sim.cluster.config import peer
from lastgood_server.cluster.answer import Answer

if TYPE_CHECKING:
    from lastgood_server.chaos.sim.cluster.checker import Checker
    from lastgood_server.chaos.sim.cluster.node import SimNode
    from lastgood_server.chaos.sim.cluster.world import World

AGAIN_S: Final = 0.3
LOOK_S: Final = 0.1
JOINED_MAX: Final = 3  # from here on they leave again
PLANS: Final = {"one": 1.0, "grow": 1.0, "hurry": 0.7, "replace": 1.5, "lead": 1.0}

Steps = Generator[Any, Any, Any]  # yields seconds to wait, or (op, args) to ask


class Operator:
    """`settled` when nothing that was begun is still to be done; `doing` says what is."""

    def __init__(self, world: World, checker: Checker, rng: random.Random) -> None:
        self.world, self.checker, self.rng = world, checker, rng
        self.stopped = False
        self.doing: list[str] = []
        self._machines = len(world.names)  # so many were ever there

    @property
    def settled(self) -> bool:
        return not self.doing

    def start(self) -> None:
        """In a share of the runs: one plan after the other, some time between them."""
        if self.rng.random() < self.world.scenario.operator:
            self._plan()

    def _plan(self) -> None:
        plan = self.rng.choices(list(PLANS), list(PLANS.values()))[0]
        if len(self._joined) >= JOINED_MAX:
            plan = "shrink"
        steps: Callable[[], Steps] = getattr(self, "_" + plan)
        self.world.after(self.rng.uniform(0.2, 2.0), lambda: None if self.stopped else self._go(plan, steps()))

    def stop(self) -> None:
        """Begins nothing more."""
        self.stopped = True

    # ---------------------------------------------------------------- driving
    def _go(self, what: str, steps: Steps) -> None:
        self.doing.append(what)
        self._resume(what, steps, None)

    def _resume(self, what: str, steps: Steps, value: Any) -> None:
        try:
            wanted = steps.send(value)
        except StopIteration:
            self.doing.remove(what)
            if not self.doing:
                self._plan()
            return
        if isinstance(wanted, tuple):
            node = self.world.nodes[self.rng.choice(self.world.names)]
            node.call(*wanted, lambda answer: self._resume(what, steps, answer))
        else:
            self.world.after(wanted, self._resume, what, steps, None)

    def _surely(self, op: str, args: dict[str, Any], for_good: tuple[int, ...]) -> Steps:
        """Until it is done, or the answer says that it was done before."""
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

    # ---------------------------------------------------------------- changes
    @property
    def _joined(self) -> list[str]:
        return [name for name in self.world.nodes if name not in self.world.names]

    def _fresh(self, count: int) -> list[str]:
        self._machines += count
        return [f"n{number}" for number in range(self._machines - count + 1, self._machines + 1)]

    def _join(self, name: str) -> Steps:
        """A machine with an empty disk, started before or after it is added; until it votes."""
        node = self.world.add_node(name)
        self.world.after(self.rng.choice([0.0, 0.5, 1.5]), node.start)
        yield from self._add(name)

    def _add(self, name: str) -> Steps:
        place = peer(name)
        args = {"id": name, "raft": place.raft, "bulk": place.bulk, "http": place.http}
        yield from self._surely("addMember", args, (200, 201))
        while not self._votes(name) and name not in self.checker.stays_down:  # it may lose its disk before that
            yield LOOK_S

    def _votes(self, name: str) -> bool:
        leader, node = self.world.leader, self.world.nodes[name]
        found = leader.replica.configuration if leader is not None else None
        member = found.find(name) if found is not None else None
        if member is None or node.runtime is None:
            return False
        return bool(member.voter and member.incarnation == node.runtime.identity.incarnation)

    def _leave(self, name: str) -> Steps:
        """Removes a member. Its process runs on for a while, and must not disturb the others."""
        yield from self._surely("removeMember", {"id": name}, (204, 404))
        yield self.rng.uniform(0.0, 1.0)
        self.world.nodes[name].crash()
        del self.world.nodes[name]

    # ---------------------------------------------------------------- plans
    def _one(self) -> Steps:
        (name,) = self._fresh(1)
        yield from self._join(name)
        if self.rng.random() < 0.5 and not self.stopped:
            yield self.rng.uniform(0.1, 1.0)
            yield from self._leave(name)

    def _grow(self) -> Steps:
        """Two more, one after the other, and back again."""
        names = self._fresh(2)
        for name in names:
            yield from self._join(name)
        yield self.rng.uniform(0.0, 0.5)
        yield from self._shrink()

    def _shrink(self) -> Steps:
        """All that joined leave."""
        for name in self.rng.sample(self._joined, len(self._joined)):
            yield from self._leave(name)

    def _hurry(self) -> Steps:
        """Two changes at once: one is refused while the other goes on."""
        for name in self._fresh(2):
            self._go(f"join {name}", self._join(name))
        yield 0.0

    def _replace(self) -> Steps:
        """A member's disk is lost; the machine comes back empty under its old name, and is a new member."""
        node = self._victim()
        if node is None:
            return
        self.checker.lost.add(node.name)
        self.checker.returning.add(node.name)
        node.lose_disk()
        self.world.after(self.rng.uniform(0.1, 1.0), node.start)
        yield self.rng.uniform(0.0, 0.5)
        yield from self._surely("removeMember", {"id": node.name}, (204, 404))
        yield from self._add(node.name)
        self.checker.lost.discard(node.name)
        self.checker.returning.discard(node.name)
        self.checker.counts["replaced"] += 1

    def _victim(self) -> SimNode | None:
        """None while a member is damaged already, or before the cluster is one."""
        checker = self.checker
        if len(self.world.names) < 3 or not checker.floor or checker.lost or checker.rotten or checker.excused:
            return None
        return self.world.nodes[self.rng.choice(self.world.names)]

    def _lead(self) -> Steps:
        """Moves the leadership several times, to a named node or to any node that has the whole log."""
        for _ in range(self.rng.randint(3, 8)):
            if self.stopped:
                return
            answer = yield "moveLeader", {"id": self.rng.choice([None, *self.world.names])}
            if answer is not None and answer.status == 200:
                self.checker.counts["moved"] += 1
                self.world.trace(f"operator: {answer.body['leader']} leads")
            yield self.rng.uniform(0.0, 0.6)
