"""One fault run from start to verdict: a cluster behind proxies or on machines of its own, clients, a scenario, the
heal, the judgement."""

from __future__ import annotations

import asyncio
import json
import shutil
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from lastgood_server.chaos import capabilities
from lastgood_server.chaos.clients.http_client import JudgeClient
from lastgood_server.chaos.clients.sampler import Sampler
from lastgood_server.chaos.clients.workload import MIX, Workload
from lastgood_server.chaos.drill import RECOVERY_S_MAX, ArenaDrill, NobodyLeads
from lastgood_server.chaos.machines.namespaces import NamespaceError, furnish, inside
from lastgood_server.chaos.machines.setup import Machines
from lastgood_server.chaos.machines.shim import ShimError
from lastgood_server.chaos.network.links import BaseFabric, FabricError
from lastgood_server.chaos.network.proxied import Fabric, SharedFabric
from lastgood_server.chaos.scenarios.base import Scenario
from lastgood_server.chaos.timeline import FaultTimeline
from lastgood_server.chaos.verdict.history import append
from lastgood_server.chaos.verdict.judge import Finding, HistoryPiece, Judge
from lastgood_server.tools.cli.output import counted
from lastgood_server.tools.local import NODE_COMMAND, LocalCluster, LocalClusterError

PLANTED_COMMAND = (*NODE_COMMAND[:-1], "lastgood_server.chaos.planted")  # and the bug that the node is to have
CALM_START_S = 1.0
CALM_END_S = 1.0
NETWORK_NEEDS = frozenset({"cuts"})  # of every run on machines of their own: `netns` loads its rules as it starts
EQUAL_EVERY = 3  # windows


@dataclass
class Report:
    """Findings of a run. It `holds` only if every finding does. `missing`: capabilities that this machine lacks, and
    why."""

    scenario: str
    seed: int
    findings: list[Finding] = field(default_factory=list)
    notes: dict[str, str] = field(default_factory=dict)
    seconds: float = 0.0
    folder: Path | None = None  # kept when the run did not hold
    missing: dict[str, str] = field(default_factory=dict)
    skipped: str = ""  # why there was no run at all
    result: Path | None = None

    @property
    def holds(self) -> bool:
        return bool(self.findings) and all(finding.holds for finding in self.findings)

    def as_document(self) -> dict[str, object]:
        return {
            "scenario": self.scenario,
            "seed": self.seed,
            "holds": self.holds,
            "seconds": round(self.seconds, 1),
            "findings": [{"name": row.name, "holds": row.holds, "detail": row.detail} for row in self.findings],
            "notes": self.notes,
            "missing": self.missing,
            "skipped": self.skipped,
            "folder": str(self.folder) if self.folder is not None else None,
            "result": str(self.result) if self.result is not None else None,
        }


@dataclass
class _Stage:
    """The parts of one run, made once and passed around."""

    scenario: Scenario
    cluster: LocalCluster
    fabric: BaseFabric
    machines: Machines | None
    timeline: FaultTimeline
    seconds: float
    report: Report
    history: Path
    out: Callable[[str], None]
    plant: str | None
    may_end: set[str] = field(default_factory=set)  # nodes that an interrupted scenario had stopped


def run_scenario(
    scenario: Scenario,
    *,
    seconds: float,
    seed: int,
    nodes: int = 3,
    out: Callable[[str], None],
    env: Mapping[str, str] | None = None,
    folder: Path | None = None,
    result: Path | None = None,
    plant: str | None = None,
) -> Report:
    """Runs a scenario on a temporary cluster. Keeps its folder, with history and logs, if a check fails.

    `result`: a folder for history, timeline, report and logs, regardless of the verdict. `plant`: a bug that every node
    gets, see planted.py. Scenarios that need machines of their own must run inside `chaos.machines.namespaces`, and are
    skipped if a capability is missing.
    """
    report = Report(scenario.name, seed, result=result)
    if scenario.needs is not None:
        report.missing = capabilities.missing() if inside() else {"namespaces": "not running in separate namespaces"}
        lacking = sorted((scenario.needs | NETWORK_NEEDS) & set(report.missing))
        if lacking:
            report.skipped = "; ".join(f"{name}: {report.missing[name]}" for name in lacking)
            return report
    root = Path(tempfile.mkdtemp(prefix="lastgood-chaos-")) if folder is None else folder
    command = NODE_COMMAND if plant is None else (*PLANTED_COMMAND, plant)
    create = partial(LocalCluster.create, root, nodes=nodes, env=env, command=command)
    if result is not None:
        result.mkdir(parents=True, exist_ok=True)
    timeline = FaultTimeline(None if result is None else result / "timeline.jsonl")
    try:
        with _built(scenario, root, create, nodes=nodes, seed=seed, report=report) as (cluster, fabric, machines):
            history = (cluster.folder if result is None else result) / "history.jsonl"
            history.unlink(missing_ok=True)
            stage = _Stage(scenario, cluster, fabric, machines, timeline, seconds, report, history, out, plant)
            out(f"{timeline.seconds():7.2f} s  starting {nodes} nodes")
            try:
                cluster.start()
                cluster.wait_ready()
                asyncio.run(_run_own_clients(stage) if scenario.own_clients else _hurt_and_judge(stage))
            finally:
                _record_logs(stage)
                if machines is not None:
                    machines.ease()
                cluster.stop(grace_s=5.0)
                if machines is not None and not report.holds:
                    _keep_disks(cluster, machines)
    except (LocalClusterError, FabricError, NamespaceError, ShimError, NobodyLeads, RuntimeError) as error:
        report.findings.append(Finding("the run itself", False, str(error)))
    report.seconds = timeline.seconds()
    timeline.close()
    _finish(report, root, nodes=nodes, wanted_s=seconds)
    return report


@contextmanager
def _built(
    scenario: Scenario, root: Path, create: Callable[..., LocalCluster], *, nodes: int, seed: int, report: Report
) -> Iterator[tuple[LocalCluster, BaseFabric, Machines | None]]:
    """A cluster that has not been started, on proxies or on machines."""
    settings = dict(scenario.settings)
    if scenario.needs is None:
        with SharedFabric() if scenario.own_clients else Fabric() as fabric:
            cluster = create(settings=settings, peers_of=fabric.peers_of, secure=scenario.own_clients)
            fabric.start()
            yield cluster, fabric, None
        return
    furnish()
    machines = Machines(root, nodes=nodes, seed=seed, missing=report.missing)
    try:
        with machines.fabric as switched:
            switched.start()
            cluster = create(
                settings={**settings, "insecure": True},
                peers_of=switched.peers_of,
                host_of=switched.host_of,
                launch=machines.launch,
            )
            machines.build(cluster)
            yield cluster, switched, machines
    finally:
        machines.close()


async def _hurt_and_judge(stage: _Stage) -> None:
    scenario, cluster, report, timeline = stage.scenario, stage.cluster, stage.report, stage.timeline
    urls = {node.id: node.http for node in cluster.nodes}
    async with JudgeClient(urls) as door:
        workload = Workload(door, seed=report.seed, shape=scenario.shape)
        await workload.prepare()
        judge = Judge(door, workload.spaces)
        stage.history.unlink(missing_ok=True)
        arena = _arena(stage, workload, door)
        if scenario.rolling:
            arena.cut_history = lambda: _cut(stage, arena, judge)
        for name, reason in report.missing.items():
            arena.say(f"unavailable on this machine: {capabilities.CAPABILITIES[name]}: {reason}")
        clients = asyncio.create_task(workload.run())
        sampler = asyncio.create_task(Sampler(door, workload, timeline).run())
        try:
            await asyncio.sleep(CALM_START_S)
            began = time.monotonic()
            await scenario.run(arena)
            ended = time.monotonic()
            await _recover(arena, report)
            await asyncio.sleep(CALM_END_S)
        finally:
            workload.stop()
            await clients
            sampler.cancel()
            append(stage.history, workload.history.ops, origin=timeline.started)
        with suppress(LocalClusterError):  # a node that is not ready is reported below, when it does not answer
            await asyncio.to_thread(cluster.wait_ready, timeout_s=RECOVERY_S_MAX)
        silent = await workload.read_everywhere(within_s=RECOVERY_S_MAX)
        report.findings.append(_come_back(silent, urls))
        arena.say("clients stopped; checking the history")
        await judge.cut(workload.history.ops)
        _progress(scenario, arena, report, judge)
        if scenario.gap_s_max is not None:
            gap = workload.history.longest_gap(began, ended)
            detail = f"longest time without an acknowledged write {gap:.2f} s, at most {scenario.gap_s_max:g}"
            report.findings.append(Finding("goes on under faults", gap <= scenario.gap_s_max, detail))
        report.findings += await judge.findings()
        report.notes |= await _transfers(arena)
        _add_findings(arena, report)


async def _run_own_clients(stage: _Stage) -> None:
    """The scenario's clients record their operations in the workload, which itself stays idle."""
    cluster = stage.cluster
    async with JudgeClient({node.id: node.http for node in cluster.nodes}, trust=cluster.trust()) as door:
        workload = Workload(door, seed=stage.report.seed)
        arena = _arena(stage, workload, door)
        if stage.plant is not None:
            arena.cli_command = (*PLANTED_COMMAND, stage.plant)
        sampler = asyncio.create_task(Sampler(door, workload, stage.timeline).run())
        try:
            await stage.scenario.run(arena)
        finally:
            sampler.cancel()
            stage.may_end = arena.may_end
            append(stage.history, workload.history.ops, origin=stage.timeline.started)
            _add_findings(arena, stage.report)


def _arena(stage: _Stage, workload: Workload, door: JudgeClient) -> ArenaDrill:
    report = stage.report
    arena = ArenaDrill(
        stage.cluster,
        stage.fabric,
        workload,
        door=door,
        seconds=stage.seconds,
        seed=report.seed,
        out=stage.out,
        machines=stage.machines,
        timeline=stage.timeline,
        missing=report.missing,
        result=report.result,
    )
    arena.say(f"{stage.scenario.name}: {stage.scenario.about}; seed {report.seed}, {len(door.urls)} nodes")
    return arena


def _add_findings(arena: ArenaDrill, report: Report) -> None:
    report.notes |= arena.notes
    report.findings += arena.findings
    report.findings += [Finding("the scenario's own checks", False, text) for text in arena.failures]


async def _cut(stage: _Stage, arena: ArenaDrill, judge: Judge) -> HistoryPiece:
    """At a quiet point: every node is read, and the piece of the history since the last one is judged."""
    workload = arena.workload
    await workload.pause()
    silent = await workload.read_everywhere(within_s=RECOVERY_S_MAX)
    ops = workload.history.take()
    append(stage.history, ops, origin=stage.timeline.started)
    piece = await judge.cut(ops)
    if silent:
        piece.broken.append(_come_back(silent, arena.ids))
    for node_id in arena.ended():
        detail = f"{node_id} exited unexpectedly:\n{arena.cluster.log_tail(node_id)}"
        piece.broken.append(Finding("nodes stay up", False, detail))
    if not piece.broken and len(judge.pieces) % EQUAL_EVERY == 0:
        equal = await judge.equal_nodes()
        if not equal.holds:
            piece.broken.append(equal)
    workload.go_on()
    return piece


def _come_back(silent: list[str], every: object) -> Finding:
    count = len(list(every))  # type: ignore[call-overload]
    detail = f"no response from {', '.join(silent)}" if silent else f"{count} of {count} serve linearizable reads"
    return Finding("every node comes back", not silent, detail)


async def _recover(arena: ArenaDrill, report: Report) -> None:
    """Ends the faults and measures how long it takes until writes are acknowledged again."""
    healed = time.monotonic()
    await arena.make_whole()
    wait = await arena.next_write()
    took = time.monotonic() - healed
    arena.say(f"all faults ended; writes acknowledged {'after ' + format(took, '.2f') + ' s' if wait else 'NEVER'}")
    detail = f"a write was acknowledged {took:.2f} s after the last heal"
    report.findings.append(Finding("recovers by itself", wait is not None, detail if wait else "no write acknowledged"))
    if wait is not None:
        await arena.workload.each_kind_succeeds(within_s=RECOVERY_S_MAX)


def _progress(scenario: Scenario, arena: ArenaDrill, report: Report, judge: Judge) -> None:
    """Counts of what happened in the run, which show that something did."""
    counts, kinds = judge.counts, list(MIX)
    told = ", ".join(f"{counts[kind, 'ok']} {kind.replace('snapread', 'snapshot read')}s" for kind in kinds)
    unclear = ", ".join(
        f"{sum(counts[kind, outcome] for kind in kinds)} {text}"
        for outcome, text in (("fail", "refused"), ("info", "of unknown outcome"))
    )
    enough = (arena.faults > 0 or not scenario.hurts) and all(counts[kind, "ok"] for kind in kinds)
    report.findings.append(
        Finding("something happened", enough, f"{counted(arena.faults, 'fault')}; {told}; {unclear}")
    )
    report.notes["refused with"] = ", ".join(
        f"{code or 'nothing'} {count}" for code, count in judge.refusals.most_common()
    )
    slowest = max(piece.seconds for piece in judge.pieces)
    report.notes["judging"] = f"{sum(piece.seconds for piece in judge.pieces):.1f} s (longest: {slowest:.1f} s)"


async def _transfers(arena: ArenaDrill) -> dict[str, str]:
    rows = [row for node_id in arena.ids for row in await arena.transfers(node_id) if row["direction"] == "in"]
    if not rows:
        return {}
    total, resumes = sum(row["total_bytes"] for row in rows), sum(row["resumes"] for row in rows)
    return {"transfers since the nodes' last start": f"{len(rows)}, {total:,} bytes, {counted(resumes, 'resume')}"}


# ---------------------------------------------------------------------- the end


def _record_logs(stage: _Stage) -> None:
    """A node that ended by itself is a failure, whatever the clients saw."""
    cluster, result = stage.cluster, stage.report.result
    for node_id in cluster.ids:
        if cluster.pid_of(node_id) is None and node_id not in stage.may_end:
            stage.report.findings.append(Finding("nodes stay up", False, f"{node_id} exited unexpectedly"))
            stage.out(f"node {node_id} exited unexpectedly; the end of its log:\n{cluster.log_tail(node_id)}")
    if result is not None:
        for log_path in cluster.folder.glob("*/node.log"):  # includes the nodes that were replaced
            with suppress(OSError):
                shutil.copyfile(log_path, result / f"{log_path.parent.name}.log")


def _keep_disks(cluster: LocalCluster, machines: Machines) -> None:
    """Copies the contents of the disks for debugging, because the disks themselves are removed."""
    for node_id in cluster.ids:
        with suppress(OSError, NamespaceError):
            machines.save_disk(node_id, cluster.folder / node_id / "data-kept")


def _finish(report: Report, root: Path, *, nodes: int, wanted_s: float) -> None:
    if report.holds:
        shutil.rmtree(root, ignore_errors=True)
    else:
        report.folder = root
    if report.result is not None:
        again = f"lastgood chaos run {report.scenario} --seconds {wanted_s:g} --seed {report.seed} --nodes {nodes}"
        document = {**report.as_document(), "format": 1, "nodes": nodes, "wanted_seconds": wanted_s, "again": again}
        document["python"] = sys.version.split()[0]
        (report.result / "run.json").write_text(json.dumps(document, indent=1) + "\n", encoding="utf-8")
