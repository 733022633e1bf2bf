"""Checks the rule of copies (invariant 7): a copy makes progress, or it says why not and holds nothing.

A follower falls behind the journal and comes back under one fault that keeps its copy from ending. While the fault
lasts, the copy has to name it, and the others may keep nothing for it. When the fault ends, the copy has to end too.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from dataclasses import replace
from typing import Any, Final

from lastgood_server.chaos.sim.cluster.checker import Checker
from lastgood_server.chaos.sim.cluster.config import TRANSFER_PORT
from lastgood_server.chaos.sim.cluster.judge import judge_nodes, unsettled
from lastgood_server.chaos.sim.cluster.node import SimNode
from lastgood_server.chaos.sim.cluster.patches import Patches
from lastgood_server.chaos.sim.cluster.planting import SHORT
from lastgood_server.chaos.sim.cluster.scenario import Scenario
from lastgood_server.chaos.sim.cluster.workload import Workload
from lastgood_server.chaos.sim.cluster.world import World
from lastgood_server.chaos.verdict.model import encode, offset_of
from lastgood_server.cluster.runtime import NodeRuntime
from lastgood_server.cluster.transfer import kept_journal, pins
from lastgood_server.node.pages.heap import HASHED

RULE: Final = "7 copies"
FAULTS: Final = ("tight_disk", "blocked_port", "overtaking_log", "bad_page", "lost_receiver")
PATIENCE_S: Final = 2.0  # in place of the product's times without progress, which no run would reach
LIMIT_S: Final = 15.0  # for each thing that has to happen
LOOK_S: Final = 0.05


class Broken(Exception):
    """Ends a run whose violation is recorded."""


def run_copy(seed: int, fault: str, *, loud: bool = False) -> list[tuple[float, str, str]]:
    """Runs one copy under one of FAULTS. Returns the violations, of all invariants."""
    checker = Checker()
    scenario = replace(Scenario(), **SHORT)
    with World(scenario, seed, checker, loud=loud) as world, Patches() as patches:
        checker.world = world
        patches.set(pins, "STALL_S", PATIENCE_S)
        patches.set(kept_journal, "PATIENCE_S", PATIENCE_S)
        checker.transfers.observe(patches)
        try:
            CopyRun(world, checker, patches).go(fault)
        except Broken:
            pass
    return world.violations


def _runtime(node: SimNode) -> NodeRuntime:
    if node.runtime is None:
        raise LookupError(f"{node.name} is down")
    return node.runtime


class CopyRun:
    """One run. Each of FAULTS is a method, which starts the follower and returns when the fault has ended."""

    def __init__(self, world: World, checker: Checker, patches: Patches) -> None:
        self._world, self._checker, self._patches = world, checker, patches
        self._workload = Workload(world, checker, random.Random(f"copies/{world.seed}"))
        world.start()
        self._until("the cluster opens", lambda: not unsettled(world, checker))
        self._follower, self._other = (node for node in world.nodes.values() if not node.leads)
        self._leader = next(node for node in world.nodes.values() if node.leads)

    def go(self, fault: str) -> None:
        follower = self._follower
        self._workload.start()
        self._world.run(0.3)
        behind = follower.journal.last_index
        follower.crash()
        if fault == "overtaking_log":
            self._other.journal.keep_from(0)
        self._until("the journal is cut", lambda: self._leader.journal.first_index > behind + 20)
        getattr(self, fault)()
        self._workload.stopped = True
        self._until("the copy ends", lambda: not self._workload.running and not unsettled(self._world, self._checker))
        self._other.journal.keep_from(None)
        self._require_nothing_held()
        if _runtime(follower).transfers.fetcher._store.exists:
            self._checker.bad(RULE, f"{follower.name} keeps the progress file of a copy that has ended")
        judge_nodes(self._world, self._checker, "after the copy")

    # ---------------------------------------------------------------- faults

    def tight_disk(self) -> None:
        self._start_and(lambda: self._follower.fill_disk(4096))
        self._require_reason("no room")
        self._require_nothing_held()
        self._follower.free_disk()

    def blocked_port(self) -> None:
        with Patches() as patches:
            self._block(patches)
            self._follower.start()
            self._require_reason("its bulk port can't be reached")
            self._require_nothing_held()

    def overtaking_log(self) -> None:
        """The ports stay blocked, and a node with a longer journal takes over."""
        self._block(self._patches)
        self._follower.start()
        self._require_reason("its bulk port can't be reached")
        self._world.ask(self._leader.name, "moveLeader", {"id": self._other.name}, LIMIT_S, lambda answer: None)
        self._until("the other node leads", lambda: self._other.leads)
        self._require_reason("given up")

    def bad_page(self) -> None:
        """A page that the follower lacks is damaged on both other nodes. Nobody writes to it any more."""
        self._workload.stopped = True
        self._until("the clients end", lambda: not self._workload.running)
        self._ask("putSpace", {"space": "junk"})
        write = {"offset": offset_of(0), "data": encode(self._workload.value())}
        self._ask("postTx", {"space": "junk", "writes": [write], "tx_id": "junk"})
        self._checker.rotten.update(self._world.names)
        self._rot(self._leader)
        self._rot(self._other)
        self._follower.start()
        self._require_reason("no member has 1 of its pages")
        repairer = _runtime(self._follower).repairs.repairer
        self._until(
            "the page is named", lambda: any("space 'junk'" in page.location for page in repairer.corrupt_pages)
        )

    def lost_receiver(self) -> None:
        """The follower dies in the middle of its copy, and stays away."""
        self._checker.transfers.lie_in_wait(1, lambda receiver, sender: self._follower.crash(after_effects=0))
        self._follower.start()
        self._until("the follower dies", lambda: not self._follower.up)
        self._require_nothing_held()
        self._follower.start()

    def _start_and(self, act: Callable[[], None]) -> None:
        self._follower.start()
        self._until("the follower runs", lambda: self._follower.runtime is not None, look_s=0.0001)
        act()

    def _rot(self, node: SimNode) -> None:
        self._until("the write is applied", lambda: node.machine.applied_index >= self._leader.machine.applied_index)
        space = node.machine.registry.by_name["junk"]
        heap, slot = space.heap, space.table.leaves[0].slot_of[offset_of(0) // space.page_size]
        self._until("the page has its digest", lambda: bool(heap.flags[slot] & HASHED))
        heap.view[(slot + 1) * space.page_size - 1] ^= 1

    def _block(self, patches: Patches) -> None:
        """Attempts to connect to a bulk port get no answer."""
        network = self._world.network
        connect = network.connect
        patches.set(network, "connect", lambda life, to, made: to[1] == TRANSFER_PORT or connect(life, to, made))

    def _ask(self, op: str, args: dict[str, Any]) -> None:
        answers: list[Any] = []
        self._world.ask(self._leader.name, op, args, LIMIT_S, answers.append)
        self._until(f"{op} succeeds", lambda: any(answer and answer.status < 300 for answer in answers))

    # ---------------------------------------------------------------- the rule

    def _require_reason(self, words: str) -> None:
        def says() -> bool:
            runtime = self._follower.runtime
            return runtime is not None and any(words in (row.reason or "") for row in runtime.transfers.registry.rows())

        self._until(f"the copy says {words!r}", says)

    def _require_nothing_held(self) -> None:
        def holds(node: SimNode) -> bool:
            transfers = _runtime(node).transfers
            state = transfers._source._served.checkpoint()
            return state is not None or bool(node.storage.stored.undo.held_segments) or transfers._kept_from is not None

        self._until("no state and no journal is kept", lambda: not holds(self._leader) and not holds(self._other))

    def _until(self, what: str, holds: Callable[[], bool], look_s: float = LOOK_S) -> None:
        world, stop_s = self._world, self._world.time_s + LIMIT_S
        while not world.violations and not holds():
            if world.time_s >= stop_s:
                self._checker.bad(RULE, f"not within {LIMIT_S:.0f} s: {what}")
            world.run(look_s)
        if world.violations:
            raise Broken
