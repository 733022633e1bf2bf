"""A whole cluster under one seed: virtual time, network, nodes. The caller adds the workload and the checker."""

from __future__ import annotations

import gc
import hashlib
import random
from collections.abc import Callable
from types import TracebackType
from typing import Any

from lastgood_server.chaos.sim.cluster.builds import Builds
from lastgood_server.chaos.sim.cluster.calls import BROKEN_S, Done
from lastgood_server.chaos.sim.cluster.clock import Timeline
from lastgood_server.chaos.sim.cluster.config import SettingsFile
from lastgood_server.chaos.sim.cluster.network import SimNetwork
from lastgood_server.chaos.sim.cluster.node import SimNode
from lastgood_server.chaos.sim.cluster.scenario import Scenario
from lastgood_server.chaos.sim.cluster.watch import Watch
from lastgood_server.cluster.answer import Answer
from lastgood_server.cluster.service.replies import CALLBACK_FAILED_EVENT, SECOND_RESPONSE_EVENT
from lastgood_server.cluster.telemetry import logs as log

STEP_S = 0.25  # the run looks for violations so often
# A node continues after it has logged one of these, although each indicates a defect.
DEFECT_EVENTS = ("archive.failed", "history.failed", SECOND_RESPONSE_EVENT, CALLBACK_FAILED_EVENT)


class Violation(Exception):
    """Never raised: violations are collected."""


class World:
    """See the module. Use as a context manager: the log goes to the trace meanwhile, and garbage waits for the end.

    `violations` holds (virtual time, invariant, text). The same seed and scenario give the same run, which
    `fingerprint` shows. `beside`: another cluster, whose time and network this one shares; `prefix` begins the names of
    its nodes.
    """

    def __init__(
        self,
        scenario: Scenario,
        seed: int,
        watch: Watch | None = None,
        *,
        loud: bool = False,
        beside: World | None = None,
        prefix: str = "n",
    ) -> None:
        self.scenario, self.seed, self.loud = scenario, seed, loud
        self.watch = watch if watch is not None else Watch()
        self.lines: list[str] = []
        self.violations: list[tuple[float, str, str]] = []
        self.timeline = Timeline() if beside is None else beside.timeline
        self.rng = random.Random(f"world/{seed}/{scenario.node_count}")
        self.founders = [f"{prefix}{number}" for number in range(1, scenario.node_count + 1)]
        network = SimNetwork(self.timeline, random.Random(self.rng.random()), scenario.hop_s)
        self.network = network if beside is None else beside.network
        self.nodes: dict[str, SimNode] = {}
        for name in self.founders:
            self.add_node(name, SettingsFile(self.founders))
        self.builds = Builds(self)
        self.graveyard: list[Any] = []
        self._collecting = False

    # ---------------------------------------------------------------- life
    def __enter__(self) -> World:
        self._collecting = gc.isenabled()
        gc.disable()  # when garbage goes must be a matter of the seed
        gc.collect()  # the world before this one: at its own end most of it was still held
        log.configure(
            stream=LogLines(self),
            level="info" if self.loud else "error",
            wall_s=lambda: self.time_s,
            bridge_stdlib=False,
        )
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.watch = Watch()
        for node in self.nodes.values():
            node.crash()
        log.configure(bridge_stdlib=False)
        self.graveyard.clear()
        self.timeline.clear()
        self.network.clear()
        if self._collecting:
            gc.enable()

    def start(self) -> None:
        """All nodes, one after the other."""
        for node in self.nodes.values():
            self.after(0.1 * self.rng.random(), node.start)

    # ---------------------------------------------------------------- machines
    @property
    def names(self) -> list[str]:
        """Of all machines, members or not. Clients ask any of them."""
        return list(self.nodes)

    def add_node(self, name: str, file: SettingsFile) -> SimNode:
        """A machine more, with an empty disk."""
        node = self.nodes[name] = SimNode(self, name, file, random.Random(self.rng.random()))
        self.network.power_back(name)
        return node

    def remove_node(self, name: str) -> None:
        """The machine is gone for good. Another one may get its name."""
        self.nodes[name].switch_off()
        del self.nodes[name]

    def ask(self, name: str, op: str, args: dict[str, Any], wait_s: float, done: Done) -> None:
        """Sends a request. `done(None)`: no answer came within `wait_s`, or there is no such machine any more."""
        waiting = [done]

        def answered(answer: Answer | None) -> None:
            if waiting:
                self.after(0.0, waiting.pop(), answer)

        self.after(wait_s if name in self.nodes else BROKEN_S, answered, None)
        if name in self.nodes:
            self.nodes[name].call(op, args, answered)

    # ---------------------------------------------------------------- time
    @property
    def time_s(self) -> float:
        return self.timeline.now

    def after(self, seconds: float, act: Callable[..., Any], *args: Any) -> None:
        """`act` in so much virtual time, outside all nodes."""
        self.timeline.after(seconds, act, *args)

    def run(self, seconds: float) -> None:
        """Lets so much time pass, or less: it ends soon after the first violation."""
        stop_s = self.timeline.now + seconds
        while self.timeline.now < stop_s and not self.violations:
            self.timeline.run_until(min(stop_s, self.timeline.now + STEP_S))

    # ---------------------------------------------------------------- observations
    def trace(self, text: str) -> None:
        line = f"{self.timeline.now:9.4f} {text}"
        self.lines.append(line)
        if self.loud:
            print(line)

    def bad(self, invariant: str, text: str) -> None:
        """An invariant does not hold."""
        self.trace(f"*** {invariant}: {text}")
        self.violations.append((round(self.timeline.now, 4), invariant, text))

    def fingerprint(self) -> str:
        """Of everything that the run depended on: equal for equal seeds."""
        found = hashlib.blake2b("\n".join(self.lines).encode(), digest_size=8)
        found.update(repr((self.timeline.now, self.timeline.events, self.rng.random())).encode())
        for node in self.nodes.values():
            found.update(repr((node.starts, node.disk.effects, node.rng.random())).encode())
        found.update(repr(self.network.rng.random()).encode())
        return found.hexdigest()

    @property
    def leader(self) -> SimNode | None:
        """The node that leads in the newest term."""
        leaders = [node for node in self.nodes.values() if node.leads]
        return max(leaders, key=lambda node: node.replica.term) if leaders else None


class LogLines:
    """Adds the nodes' logs to the trace, if the run is traced."""

    def __init__(self, world: World) -> None:
        self._world = world

    def write(self, line: str) -> int:
        if any(event in line for event in DEFECT_EVENTS):
            self._world.bad("unhandled", f"{self._world.timeline.running}: {line.rstrip()}")
        if self._world.loud:
            self._world.trace(f"{self._world.timeline.running}: {line.rstrip()[:400]}")
        return len(line)

    def flush(self) -> None:
        return None
