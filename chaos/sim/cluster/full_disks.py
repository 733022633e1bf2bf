"""Checks what a cluster serves with each combination of healthy, tight, full and stopped nodes.

A *tight* disk has space for a small write but not for a large one. The faults begin in a random order while clients
write, so that the leader accepts entries that some followers cannot store. The cluster must then keep one leader, and
respond as the troubleshooting guide describes. After the faults, all nodes must agree again.
"""

import random
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from itertools import combinations_with_replacement
from typing import Any, Final

from lastgood_server.chaos.sim.cluster.checker import Checker
from lastgood_server.chaos.sim.cluster.judge import judge_nodes, unsettled
from lastgood_server.chaos.sim.cluster.node import SimNode
from lastgood_server.chaos.sim.cluster.scenario import KEEPS_LOG, KIB, Scenario
from lastgood_server.chaos.sim.cluster.world import World
from lastgood_server.chaos.verdict.model import encode, offset_of
from lastgood_server.cluster.answer import Answer

RULE: Final = "10 full disks"
CONDITIONS: Final = ("healthy", "tight", "full", "stopped")
TIGHT_SPARE_BYTES: Final = 64 * KIB  # what a tight disk has beyond the needs of a small write
LARGE_WRITE_BYTES: Final = 96 * KIB
LARGE_WRITE_OFFSET: Final = 1024 * KIB  # beyond the registers that the checker models
WRITE_INTERVAL_S: Final = 0.5
FAULT_GAPS_S: Final = (0.0, 0.0, 1.0)  # a gap lets the leader commit entries that the earlier nodes lack
STABLE_LEADER_S: Final = 5.0  # exceeds the time after which a blocked leader steps down
RESPONSE_TIMEOUT_S: Final = 5.0
STEP_TIMEOUT_S: Final = 40.0
POLL_S: Final = 0.05
SUCCESS: Final = frozenset(range(200, 300))
NO_LEADER: Final = frozenset({503})
STORAGE_FULL: Final = frozenset({507})


def combinations(voter_count: int) -> Iterator[tuple[str, ...]]:
    """Yields the conditions of all voters, starting with the leader. The followers are interchangeable."""
    for leader in CONDITIONS:
        for followers in combinations_with_replacement(CONDITIONS, voter_count - 1):
            yield (leader, *followers)


def run_full_disks(seed: int, conditions: Sequence[str], *, loud: bool = False) -> list[tuple[float, str, str]]:
    """Runs one of the `combinations`, and returns the violations of any invariant.

    With an odd seed, the journal is so short that a follower that falls behind needs a snapshot transfer.
    """
    checker = Checker()
    scenario = Scenario(node_count=len(conditions), heartbeat_ms=100, timer_s=0.02)  # fewer events make a run cheaper
    if seed % 2 == 0:
        scenario = replace(scenario, **KEEPS_LOG)
    with World(scenario, seed, checker, loud=loud) as world:
        checker.world = world
        FullDisksRun(world, checker, conditions).run()
    return world.violations


class FullDisksRun:
    """Runs one combination. Time stops at the first violation, so the remaining steps then have no effect."""

    def __init__(self, world: World, checker: Checker, conditions: Sequence[str]) -> None:
        self._world = world
        self._checker = checker
        self._conditions = conditions
        self._rng = random.Random(f"full disks/{world.seed}/{conditions}")
        self._write_count = 0
        self._is_writing = True

    def run(self) -> None:
        world = self._world
        world.start()
        self._wait_until("the cluster opens", lambda: not unsettled(world, self._checker))
        for space in ("lobby", "old-match", "running-match"):
            self._expect(SUCCESS, "putSpace", {"space": space})
            self._expect(SUCCESS, "postTx", self._small_write(space))
        self._expect(SUCCESS, "createSnapshot", {"space": "lobby", "label": "good"})
        self._expect(SUCCESS, "postTx", self._small_write("lobby"))
        self._wait_until("all nodes have the spaces", lambda: not unsettled(world, self._checker))

        self._keep_writing()
        self._inject_faults()
        if self._is_quorum("healthy", "tight", "full"):
            self._wait_for_stable_leader()
            self._check_responses()
        self._is_writing = False

        for node in world.nodes.values():
            node.free_disk()
            node.start()
        self._wait_until("the cluster recovers", self._has_recovered)
        self._expect(SUCCESS, "postTx", self._small_write("running-match"))
        self._wait_until("all nodes agree", lambda: not unsettled(world, self._checker))
        if not world.violations:
            judge_nodes(world, self._checker, "after the faults")

    # ---------------------------------------------------------------- faults and load

    def _inject_faults(self) -> None:
        leader_first = sorted(self._world.nodes.values(), key=lambda node: not node.leads)
        faults = list(zip(leader_first, self._conditions, strict=True))
        self._rng.shuffle(faults)
        for node, condition in faults:
            if condition == "stopped":
                node.crash()
            elif condition == "full":
                # Enough for checkpoints, but less than half of the reserve, which even the smallest write needs.
                node.fill_disk(node.machine.disk_reserve.spare_bytes // 8)
            elif condition == "tight":
                node.fill_disk(node.machine.disk_reserve.measure_capacity().needed_bytes + TIGHT_SPARE_BYTES)
            if condition != "healthy":
                self._send("putData", self._large_write())  # before the leader can learn of the fault
                self._world.run(self._rng.choice(FAULT_GAPS_S))

    def _keep_writing(self) -> None:
        if self._is_writing:
            self._send("postTx", self._small_write("running-match"))
            self._world.after(WRITE_INTERVAL_S, self._keep_writing)

    def _small_write(self, space: str) -> dict[str, Any]:
        self._write_count += 1
        write = {"offset": offset_of(0), "data": encode(self._write_count)}
        return {"space": space, "writes": [write], "tx_id": f"write-{self._write_count}"}

    def _large_write(self) -> dict[str, Any]:
        self._write_count += 1
        offset = LARGE_WRITE_OFFSET + self._write_count * LARGE_WRITE_BYTES  # needs new pages each time
        return {"space": "running-match", "offset": offset, "data": self._rng.randbytes(LARGE_WRITE_BYTES)}

    def _send(self, op: str, args: dict[str, Any]) -> list[Answer | None]:
        """Sends a request to the leader, or to any running node. Returns a list that will receive the response."""
        responses: list[Answer | None] = []
        running_nodes: list[SimNode] = [node for node in self._world.nodes.values() if node.up]
        if running_nodes:
            node = self._world.leader or running_nodes[0]
            self._world.ask(node.name, op, args, RESPONSE_TIMEOUT_S, responses.append)
        return responses

    # ---------------------------------------------------------------- checks

    def _is_quorum(self, *conditions: str) -> bool:
        return 2 * sum(condition in conditions for condition in self._conditions) > len(self._conditions)

    def _wait_for_stable_leader(self) -> None:
        world = self._world
        term_seen_at: dict[int, float] = {}

        def has_led_long_enough() -> bool:
            if world.leader is None:
                return False
            leading_since_s = term_seen_at.setdefault(world.leader.replica.term, world.time_s)
            return world.time_s - leading_since_s >= STABLE_LEADER_S

        self._wait_until("the cluster keeps a leader", has_led_long_enough)

    def _check_responses(self) -> None:
        if self._is_quorum("healthy"):
            read_statuses = delete_statuses = write_statuses = SUCCESS
        else:
            read_statuses = delete_statuses = SUCCESS
            write_statuses = STORAGE_FULL | SUCCESS if self._is_quorum("healthy", "tight") else STORAGE_FULL
            if "stopped" in self._conditions:
                # An entry that the running nodes cannot commit blocks all later ones.
                delete_statuses |= STORAGE_FULL
                leader_condition, *_ = self._conditions
                if leader_condition != "healthy":  # a new leader cannot know whether that entry was committed
                    read_statuses |= NO_LEADER
                    delete_statuses |= NO_LEADER
        self._expect(write_statuses, "postTx", self._small_write("running-match"))
        self._expect(read_statuses, "getData", {"space": "lobby", "offset": 0, "length": 1})
        self._expect(delete_statuses, "postRollback", {"space": "lobby", "to": "@good"})
        self._expect(delete_statuses, "deleteSpace", {"space": "old-match"})

    def _has_recovered(self) -> bool:
        leader = self._world.leader
        if unsettled(self._world, self._checker) or leader is None or leader.runtime is None:
            return False
        disks = leader.runtime.disks
        has_backlog = len(leader.runtime.host.pipeline.batcher) > 0  # a further write could be refused with 429
        return not disks.quorum_lacks_disk_space and not disks.local_disk.full and not has_backlog

    def _expect(self, statuses: frozenset[int], op: str, args: dict[str, Any]) -> None:
        responses = self._send(op, args)
        self._wait_until(f"{op} ends", lambda: bool(responses))
        if self._world.violations:
            return
        (response,) = responses
        if response is None:
            self._checker.bad(RULE, f"{op} gets no response")
        elif response.status not in statuses:
            self._checker.bad(RULE, f"{op} returns {response.status}: {response.body}")

    def _wait_until(self, description: str, condition: Callable[[], bool]) -> None:
        world = self._world
        stop_s = world.time_s + STEP_TIMEOUT_S
        while not world.violations and not condition():
            if world.time_s >= stop_s:
                self._checker.bad(RULE, f"not within {STEP_TIMEOUT_S:.0f} s: {description}")
            world.run(POLL_S)
