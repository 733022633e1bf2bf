"""One seed from nothing to its verdict: load under faults, the heal, a last restart of all, the judgement."""

from __future__ import annotations

import random
import sys
from contextlib import ExitStack
from dataclasses import replace
from typing import NamedTuple

from lastgood_server.chaos.sim.cluster.checker import Checker
from lastgood_server.chaos.sim.cluster.deadlines import shrink_limits
from lastgood_server.chaos.sim.cluster.judge import incomplete, judge_history, judge_nodes, unsettled
from lastgood_server.chaos.sim.cluster.members import Operator
from lastgood_server.chaos.sim.cluster.nemesis import Nemesis
from lastgood_server.chaos.sim.cluster.patches import Patches
from lastgood_server.chaos.sim.cluster.planting import INSTALLS, KILLS, LAGGARDS, LOCKS, SHORT
from lastgood_server.chaos.sim.cluster.plants import PLANTS
from lastgood_server.chaos.sim.cluster.rooms import RoomsWorkload
from lastgood_server.chaos.sim.cluster.scenario import (
    MEDIUM_BYTES,
    Scenario,
    draw,
    draw_archive,
    draw_history,
    with_deadlines,
)
from lastgood_server.chaos.sim.cluster.trades import TradesWorkload, decode_in_process
from lastgood_server.chaos.sim.cluster.trials import Trials
from lastgood_server.chaos.sim.cluster.workload import Workload
from lastgood_server.chaos.sim.cluster.world import World
from lastgood_server.cluster.archive import archivist, complete, recorder, sampler
from lastgood_server.cluster.consensus.replica import ReplicaConfig
from lastgood_server.node.archive import drafts, records, run_copy, run_lookup, runs, store, worker
from lastgood_server.node.rollback import fences
from lastgood_server.node.state import freeze_ahead as preparing
from lastgood_server.node.state import space_cache as spaces
from lastgood_server.node.tables import authors
from lastgood_server.node.undo import record

STEP_S = 0.25
LOOK_S = 0.05  # while something is waited for: time without load or faults finds little, and costs as much
OPEN_S = 6.0  # for the first leader
INSTALLS_SHARE = 0.2  # of the seeds are about installs that are hit
LAGGARDS_SHARE = 0.4  # of the runs with an archive force snapshot transfers
KILLS_SHARE = 0.3  # of the runs with an archive have no faults that excuse a gap in it
EARLY_SHARE = 0.15  # of the histories have faults while the cluster is founded
RESTART_SHARE = 0.25  # of the histories end with the restart of all, as every other run does
LOAD_ON_S = (0.3, 1.0)  # load goes on after the heal: at least so long, and until no node is missing, but no longer
WRITES_S = 4.0  # faults and changes of members go on for so much longer if a history lacks writes
FIRST_PERIOD_S = 1.3
QUIET_S = 0.5  # of rest before everything is compared


class Verdict(NamedTuple):
    """Result of a run: violations as (virtual time, invariant, text), and counts for the summary."""

    seed: int
    violations: list[tuple[float, str, str]]
    counts: dict[str, int]
    virtual_s: float
    trace_hash: str


def run_seed(
    seed: int,
    nodes: int,
    *,
    plant: str | None = None,
    history: bool = False,
    archive: bool = False,
    trades: bool = False,
    deadlines: bool = False,
    locks: bool = False,
    loud: bool = False,
) -> Verdict:
    """Runs one seed on `nodes` founders, with a planted bug if one is named. `history`: about changes of members.
    `archive`: about old moments."""
    with ExitStack() as stack:
        scenario = (draw_archive if archive else draw_history if history else draw)(seed, nodes, plant)
        scenario = replace(scenario, trades=trades)
        if deadlines:
            scenario = with_deadlines(scenario, seed)
        if locks:
            scenario = replace(scenario, **LOCKS)
        if plant is not None:
            PLANTS[plant].plant(stack)
            scenario = replace(scenario, **PLANTS[plant].sizes)
        aim = PLANTS[plant].aim if plant is not None else None
        draw_installs = random.Random(f"installs/{seed}/{nodes}").random()
        if plant is None and archive and draw_installs < KILLS_SHARE:
            aim = KILLS
        elif plant is None and archive and nodes > 1 and draw_installs < KILLS_SHARE + LAGGARDS_SHARE:
            scenario, aim = replace(scenario, journal_bytes_max=SHORT["journal_bytes_max"]), LAGGARDS
        elif plant is None and not (history or archive) and draw_installs < INSTALLS_SHARE:
            scenario, aim = replace(scenario, **SHORT), INSTALLS
        checker = Checker()
        world = stack.enter_context(World(scenario, seed, checker, loud=loud))
        checker.world = world
        run = SimRun(world, checker, seed, aim)
        patches = stack.enter_context(Patches())
        patches.set(preparing, "SPACES_AHEAD", scenario.spaces_ahead)
        patches.set(spaces, "OBJECTS_MAX", scenario.objects_max)
        patches.set(authors, "AUTHORS_MAX", scenario.authors_max)
        patches.set(fences, "RECENT_FENCES_MAX", scenario.recent_fences_max)
        _size_appends(patches, scenario)
        _size_archive(patches, world)
        decode_in_process(patches)
        shrink_limits(patches, seed)
        run.nemesis.damage_pages(patches)
        checker.transfers.observe(patches)
        run.go()
        checker.counts["expired"] = checker.truth.deadlines.expired_count
        checker.counts["fenced"] = checker.truth.locks.fenced_count
        trace = world.fingerprint()
    return Verdict(seed, world.violations, dict(checker.counts), round(world.time_s, 2), trace)


def _size_appends(patches: Patches, scenario: Scenario) -> None:
    """No setting of a node reaches these sizes."""
    settings = ReplicaConfig.settings
    sizes = {"message_bytes": scenario.message_bytes, "window_bytes": scenario.window_bytes}
    patches.set(ReplicaConfig, "settings", lambda config: replace(settings(config), **sizes))


def _size_archive(patches: Patches, world: World) -> None:
    """Lets a small archive work like a large one. It hides its failures, so each one is a violation here."""
    patches.set(worker, "LEAST_BYTES", 160 << 10)
    for module in (archivist, recorder):
        patches.set(module, "LEAST_BYTES", worker.LEAST_BYTES)
    for module in (runs, store):
        patches.set(module, "BATCH_BYTES", 4 << 10)
    for module in (record, records, drafts, run_lookup, complete, sampler):
        patches.set(module, "MEDIUM_BYTES", MEDIUM_BYTES)
    patches.set(run_copy, "PARCEL_BYTES", 16 << 10)
    lose = worker.Archive.lose

    def watched(archive: worker.Archive, loss: worker.Loss) -> None:
        node = world.nodes.get(world.timeline.running)
        if loss.reason == "damaged" and node is not None and node.is_sound:
            world.bad("9 damage", f"{node.name} found its archive damaged, and nothing has rotted: {sys.exception()!r}")
        lose(archive, loss)

    patches.set(worker.Archive, "lose", watched)


class SimRun:
    """The phases of one run. Each ends early when a violation was found."""

    def __init__(self, world: World, checker: Checker, seed: int, aim: dict[str, float] | None) -> None:
        self.world, self.checker = world, checker
        rng = random.Random(f"run/{seed}/{len(world.names)}")
        usual = RoomsWorkload if world.scenario.archive_bytes else Workload
        self.workload = (TradesWorkload if world.scenario.trades else usual)(
            world, checker, random.Random(rng.random())
        )
        self.nemesis = Nemesis(world, checker, random.Random(rng.random()), aim=aim)
        self.workload.at_step = self.nemesis.at_step
        self.restarted = False  # all nodes, for the last time: updates that are still open come to their deadline now
        self.operator = Operator(world, checker, random.Random(rng.random()))
        self.operator.at_join = self.nemesis.at_join
        self.trials = Trials(world, checker, random.Random(rng.random()))
        self._rng = rng

    def go(self) -> None:
        for phase in (self._load, self._end_faults, self._heal, self._try, self._restart_all, self._judge):
            phase()
            if self.world.violations:
                return

    def _run(self, seconds: float) -> bool:
        """Time goes on for so long. False as soon as there is a violation."""
        stop_s = self.world.time_s + seconds
        while self.world.time_s < stop_s and not self.world.violations:
            self.world.run(min(STEP_S, stop_s - self.world.time_s))
        return not self.world.violations

    def _load(self) -> None:
        world = self.world
        world.start()
        early = world.scenario.history and self._rng.random() < EARLY_SHARE
        if early:
            self.nemesis.start()
        stop_s = world.time_s + OPEN_S
        while unsettled(world, self.checker) and world.time_s < stop_s and self._run(STEP_S):
            pass
        if world.scenario.archive_bytes:  # a new archive has nothing from before its first period
            self._run(FIRST_PERIOD_S)
        self.workload.start()
        self._run(0.1 if world.scenario.history else 0.4)
        if not early:
            self.nemesis.start()
        self.operator.start()
        self._run(world.scenario.load_s)
        stop_s = world.time_s + WRITES_S
        while self._lacks_writes and world.time_s < stop_s and self._run(LOOK_S):
            pass

    @property
    def _lacks_writes(self) -> bool:
        return self.checker.counts["writes"] < self.world.scenario.writes_min

    def _end_faults(self) -> None:
        """Where members change, a bare majority has to serve first, wherever the operator is in its plan."""
        self.nemesis.stop()
        self.operator.stop()
        if self.operator.active and self.checker.floor:
            self.operator.paused = True
            self.trials.bare_majority()
            self.operator.paused = False

    def _heal(self) -> None:
        """Nodes come back and catch up under load, then all come to rest and agree."""
        world = self.world
        world.trace("heal everything")
        for node in world.nodes.values():
            node.switched_off = False
        self.nemesis.revive()
        world.builds.last = True
        if world.scenario.history:
            self._write_to_the_end()
        else:
            least_s, most_s = LOAD_ON_S
            stop_s = world.time_s + most_s
            self._run(least_s)
            while incomplete(world, self.checker) and world.time_s < stop_s and self._run(LOOK_S):
                pass
        self.workload.stopped = True
        self._settle("after the heal")

    def _write_to_the_end(self) -> None:
        """Clients write until the operator has finished its plan, and until the history has enough writes."""
        world = self.world
        stop_s = world.time_s + world.scenario.settle_s
        while (self._lacks_writes or not self.operator.settled) and world.time_s < stop_s:
            self.nemesis.revive()
            if not self._run(LOOK_S):
                return
        if self._lacks_writes:
            count, least = self.checker.counts["writes"], world.scenario.writes_min
            self.checker.bad("10 recovery", f"only {count} writes were acknowledged, a history needs {least}")

    def _settle(self, when: str) -> None:
        world = self.world
        stop_s = world.time_s + world.scenario.settle_s
        while why := self._restless():
            if world.time_s >= stop_s:
                self.checker.bad("10 recovery", f"not at rest {world.scenario.settle_s} s {when}: {why}")
                return
            self.nemesis.revive()
            if not self._run(LOOK_S):
                return
        if self._run(0.0 if world.scenario.history else QUIET_S):
            judge_nodes(world, self.checker, when)

    def _restless(self) -> str:
        if self.workload.running:
            return f"{self.workload.running} clients wait"
        if not self.operator.settled:
            return f"the operator is not done: {', '.join(self.operator.doing)}"
        why = unsettled(self.world, self.checker) or self._probe()
        overdue = self.restarted and sorted(self.checker.truth.updates.open)
        why = why or (self.world.builds.unraised() if self.restarted else "")
        return why or (f"updates {overdue} do not expire" if overdue else "")

    def _probe(self) -> str:
        """Writes work again: each phase of rest begins with one."""
        return self.workload.probe()

    def _try(self) -> None:
        for trial in self.world.scenario.trials:
            getattr(self.trials, trial)()
            if not self.world.violations:
                self._settle(f"after the trial {trial}")

    def _restart_all(self) -> None:
        """Every node comes back from its own disk, after a power cut of all, with the state that it had."""
        world = self.world
        if world.scenario.history and self._rng.random() >= RESTART_SHARE:
            return
        self.workload.forget_probe()
        self.restarted = True
        for node in world.nodes.values():
            if node.up:
                node.crash(power=True)
        for node in world.nodes.values():
            node.start()
        self._settle("after the last restart")

    def _judge(self) -> None:
        if isinstance(self.workload, RoomsWorkload):
            self.workload.look_back()
            self._settle("after the look back")
        elif not self.world.scenario.trades:  # trades are checked after every entry
            judge_history(self.workload, self.checker)
