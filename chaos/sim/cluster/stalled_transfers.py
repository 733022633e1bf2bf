"""Checks invariant 7: a snapshot transfer either makes progress, or reports why it cannot and pins no resources.

A follower falls behind the leader's journal, and restarts under a fault that stalls its transfer. During the fault, the
transfer must report the cause, and the other nodes must not retain anything for it. After the fault, the transfer must
finish.
"""

import random
from collections.abc import Callable, Container
from dataclasses import replace
from typing import Any, Final

from lastgood_server.chaos.sim.cluster.checker import Checker
from lastgood_server.chaos.sim.cluster.config import TRANSFER_PORT
from lastgood_server.chaos.sim.cluster.judge import judge_nodes
from lastgood_server.chaos.sim.cluster.judge import unsettled as why_unsettled
from lastgood_server.chaos.sim.cluster.life import Life
from lastgood_server.chaos.sim.cluster.network import Address, End
from lastgood_server.chaos.sim.cluster.node import SimNode
from lastgood_server.chaos.sim.cluster.patches import Patches
from lastgood_server.chaos.sim.cluster.planting import SHORT as SHORT_JOURNAL
from lastgood_server.chaos.sim.cluster.scenario import Scenario
from lastgood_server.chaos.sim.cluster.workload import Workload
from lastgood_server.chaos.sim.cluster.world import World
from lastgood_server.chaos.verdict.model import encode, offset_of
from lastgood_server.cluster.runtime import NodeRuntime
from lastgood_server.cluster.transfer import journal_retention, pins
from lastgood_server.node.pages.heap import HASHED

RULE: Final = "7 copies"
FAULTS: Final = ("tight_disk", "no_quorum", "blocked_port", "overtaking_log", "bad_page", "lost_receiver")
STALL_TIMEOUT_S: Final = 2.0  # replaces the product's stall timeouts, which are longer than a run
STEP_TIMEOUT_S: Final = 15.0
POLL_S: Final = 0.05
STATUS_REPORT_S: Final = 2.0  # within this time, the leader learns the condition of its followers


class RunAborted(Exception):
    """Ends a run after its violation has been recorded."""


def run_stalled_transfer(seed: int, fault: str, *, loud: bool = False) -> list[tuple[float, str, str]]:
    """Runs one snapshot transfer under one of the `FAULTS`, and returns the violations of any invariant."""
    checker = Checker()
    scenario = replace(Scenario(), **SHORT_JOURNAL)
    with World(scenario, seed, checker, loud=loud) as world, Patches() as patches:
        checker.world = world
        patches.set(pins, "STALL_TIMEOUT_S", STALL_TIMEOUT_S)
        patches.set(journal_retention, "FOLLOWER_STALL_S", STALL_TIMEOUT_S)
        checker.transfers.observe(patches)
        try:
            StalledTransferRun(world, checker, patches).run(fault)
        except RunAborted:
            pass
    return world.violations


def _runtime(node: SimNode) -> NodeRuntime:
    if node.runtime is None:
        raise LookupError(f"{node.name} is down")
    return node.runtime


class StalledTransferRun:
    """Runs one stalled transfer. Each name in `FAULTS` is a method that starts the receiver under that fault."""

    def __init__(self, world: World, checker: Checker, patches: Patches) -> None:
        self._world = world
        self._checker = checker
        self._patches = patches
        self._workload = Workload(world, checker, random.Random(f"copies/{world.seed}"))
        world.start()
        self._wait_until("the cluster opens", lambda: not why_unsettled(world, checker))
        self._receiver, self._healthy_follower = (node for node in world.nodes.values() if not node.leads)
        self._leader = next(node for node in world.nodes.values() if node.leads)

    def run(self, fault: str) -> None:
        receiver = self._receiver
        self._workload.start()
        self._world.run(0.3)
        last_index_at_crash = receiver.journal.last_index
        receiver.crash()
        if fault == "overtaking_log":
            # This node retains its entire journal until `keep_from(None)`.
            self._healthy_follower.journal.keep_from(0)
        self._wait_until("the journal is cut", lambda: self._leader.journal.first_index > last_index_at_crash + 20)
        getattr(self, fault)()
        self._workload.stopped = True
        self._wait_until(
            "the copy ends", lambda: not self._workload.running and not why_unsettled(self._world, self._checker)
        )
        self._healthy_follower.journal.keep_from(None)
        self._require_nothing_pinned()
        if _runtime(receiver).transfers.fetcher._store.exists:
            self._checker.bad(RULE, f"{receiver.name} keeps the progress file of a copy that has ended")
        judge_nodes(self._world, self._checker, "after the copy")

    # ---------------------------------------------------------------- faults

    def tight_disk(self) -> None:
        """The receiver temporarily has too little disk space for the transfer."""
        self._start_receiver_then(lambda: self._receiver.fill_disk(4096))
        self._require_reason("no room")
        self._require_nothing_pinned()
        self._receiver.free_disk()

    def no_quorum(self) -> None:
        """The receiver lacks disk space while the other follower is down, so that not even a delete can commit."""
        self._start_receiver_then(lambda: self._receiver.fill_disk(4096))
        self._require_reason("no room")
        self._workload.stopped = True
        self._wait_until("the clients end", lambda: not self._workload.running)
        self._request("putSpace", {"space": "junk"})
        self._healthy_follower.crash()
        self._world.run(STATUS_REPORT_S)
        self._request("deleteSpace", {"space": "junk"}, statuses=(507,))
        self._healthy_follower.start()
        self._receiver.free_disk()

    def blocked_port(self) -> None:
        """The transfer ports are temporarily unreachable."""
        with Patches() as patches:
            self._block_transfer_ports(patches)
            self._receiver.start()
            self._require_reason("its bulk port can't be reached")
            self._require_nothing_pinned()

    def overtaking_log(self) -> None:
        """The ports stay blocked, but a node with a longer journal becomes leader, so no transfer is needed."""
        self._block_transfer_ports(self._patches)
        self._receiver.start()
        self._require_reason("its bulk port can't be reached")
        self._world.ask(
            self._leader.name, "moveLeader", {"id": self._healthy_follower.name}, STEP_TIMEOUT_S, lambda response: None
        )
        self._wait_until("the other node leads", lambda: self._healthy_follower.leads)
        self._require_reason("given up")

    def bad_page(self) -> None:
        """A page that the receiver needs is corrupt on both other nodes, and is never overwritten."""
        self._workload.stopped = True
        self._wait_until("the clients end", lambda: not self._workload.running)
        self._request("putSpace", {"space": "junk"})
        write = {"offset": offset_of(0), "data": encode(self._workload.value())}
        self._request("postTx", {"space": "junk", "writes": [write], "tx_id": "junk"})
        self._checker.rotten.update(self._world.names)  # tells the checker to expect corruption
        self._corrupt_page(self._leader)
        self._corrupt_page(self._healthy_follower)
        self._receiver.start()
        self._require_reason("no member has 1 of its pages")
        repairer = _runtime(self._receiver).repairs.repairer
        self._wait_until(
            "the page is named", lambda: any("space 'junk'" in page.location for page in repairer.corrupt_pages)
        )

    def lost_receiver(self) -> None:
        """The receiver crashes during its transfer, and stays offline until the others have released their pins."""
        # The callback runs once the transfer has made progress.
        self._checker.transfers.lie_in_wait(1, lambda receiver, sender: self._receiver.crash(after_effects=0))
        self._receiver.start()
        self._wait_until("the follower dies", lambda: not self._receiver.up)
        self._require_nothing_pinned()
        self._receiver.start()

    def _start_receiver_then(self, inject_fault: Callable[[], None]) -> None:
        self._receiver.start()
        self._wait_until("the follower runs", lambda: self._receiver.runtime is not None, poll_s=0.0001)
        inject_fault()

    def _corrupt_page(self, node: SimNode) -> None:
        """Flips a bit in the space `junk`, after the digest of the page has been computed."""
        self._wait_until(
            "the write is applied", lambda: node.machine.applied_index >= self._leader.machine.applied_index
        )
        space = node.machine.registry.by_name["junk"]
        heap = space.heap
        slot = space.table.leaves[0].slot_of[offset_of(0) // space.page_size]
        self._wait_until("the page has its digest", lambda: bool(heap.flags[slot] & HASHED))
        heap.view[(slot + 1) * space.page_size - 1] ^= 1

    def _block_transfer_ports(self, patches: Patches) -> None:
        """Silently drops all attempts to connect to a transfer port."""
        network = self._world.network
        connect = network.connect

        def connect_unless_blocked(life: Life, address: Address, on_result: Callable[[End | OSError], None]) -> None:
            _, port = address
            if port != TRANSFER_PORT:
                connect(life, address, on_result)

        patches.set(network, "connect", connect_unless_blocked)

    def _request(self, op: str, args: dict[str, Any], statuses: Container[int] = range(200, 300)) -> None:
        responses: list[Any] = []
        self._world.ask(self._leader.name, op, args, STEP_TIMEOUT_S, responses.append)
        self._wait_until(
            f"{op} returns a status in {statuses}",
            lambda: any(response and response.status in statuses for response in responses),
        )

    # ---------------------------------------------------------------- checks

    def _require_reason(self, expected_text: str) -> None:
        def is_reported() -> bool:
            runtime = self._receiver.runtime
            return runtime is not None and any(
                expected_text in (row.reason or "") for row in runtime.transfers.registry.rows()
            )

        self._wait_until(f"the copy says {expected_text!r}", is_reported)

    def _require_nothing_pinned(self) -> None:
        def has_pins(node: SimNode) -> bool:
            transfers = _runtime(node).transfers
            checkpoint = transfers._source._last_checkpoint.checkpoint()
            return (
                checkpoint is not None
                or bool(node.storage.stored.undo.pinned_segments)
                or transfers._journal_retained_from is not None
            )

        self._wait_until(
            "no state and no journal is kept",
            lambda: not has_pins(self._leader) and not has_pins(self._healthy_follower),
        )

    def _wait_until(self, description: str, condition: Callable[[], bool], poll_s: float = POLL_S) -> None:
        """Advances the time until `condition` is true. Raises RunAborted after a timeout or any other violation."""
        world = self._world
        stop_s = self._world.time_s + STEP_TIMEOUT_S
        while not world.violations and not condition():
            if world.time_s >= stop_s:
                self._checker.bad(RULE, f"not within {STEP_TIMEOUT_S:.0f} s: {description}")
            world.run(poll_s)
        if world.violations:
            raise RunAborted
