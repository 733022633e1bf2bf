"""Runs one scenario: starts a cluster and its clients, injects faults, waits for recovery and checks the results.

The *fabric* is the network between the nodes. A *window* is one round of faults, after which a `rolling` scenario
checks the new piece of the history (scenarios/nemesis.py).
"""

import asyncio
import json
import shutil
import sys
import tempfile
import time
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager, suppress
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path

from lastgood_server.chaos import capabilities
from lastgood_server.chaos.clients.http_client import SingleAttemptClient
from lastgood_server.chaos.clients.sampler import Sampler
from lastgood_server.chaos.clients.workload import OPERATION_WEIGHTS, Workload
from lastgood_server.chaos.drill import RECOVERY_S_MAX, FaultDrill, NobodyLeads
from lastgood_server.chaos.machines.namespaces import NamespaceError, in_namespaces, set_up_namespaces
from lastgood_server.chaos.machines.setup import Machines
from lastgood_server.chaos.machines.shim import ShimError
from lastgood_server.chaos.network.links import BaseFabric, FabricError
from lastgood_server.chaos.network.proxied import Fabric, SharedFabric
from lastgood_server.chaos.scenarios.base import Scenario
from lastgood_server.chaos.timeline import FaultTimeline
from lastgood_server.chaos.verdict.findings import Finding
from lastgood_server.chaos.verdict.history import append_to_file
from lastgood_server.chaos.verdict.judge import HistoryPiece, Judge
from lastgood_server.chaos.verdict.repairs import check_repairs
from lastgood_server.tools.cli.output import format_count
from lastgood_server.tools.local import NODE_COMMAND, LocalCluster, LocalClusterError

PLANTED_COMMAND = (*NODE_COMMAND[:-1], "lastgood_server.chaos.planted")  # the next argument is the name of the bug
FULL_DISK_COMMAND = (*NODE_COMMAND[:-1], "lastgood_server.chaos.full_disk")  # the next argument is the module to run
WARM_UP_S = 1.0
COOL_DOWN_S = 1.0
# Every run in namespaces needs these capabilities, because `NamespaceFabric` loads its nftables rules when it starts.
NETWORK_NEEDS = frozenset({"namespaces", "cuts"})
WINDOWS_PER_REPLICA_COMPARISON = 3


@dataclass
class Report:
    """The results of a run. The field names are the keys of the `--json` output."""

    scenario: str
    seed: int
    findings: list[Finding] = field(default_factory=list)
    notes: dict[str, str] = field(default_factory=dict)
    seconds: float = 0.0
    folder: Path | None = None  # the cluster's directory, which is retained only if the run failed
    missing: dict[str, str] = field(default_factory=dict)  # unavailable capability -> reason
    skipped: str = ""  # the reason why the scenario could not run
    start_error: str = ""  # why the cluster did not start, in which case there are no findings
    result: Path | None = None  # the directory with the history, timeline and logs

    @property
    def holds(self) -> bool:
        """Whether there is at least one check, and all checks passed."""
        return bool(self.findings) and all(finding.holds for finding in self.findings)

    def as_document(self) -> dict[str, object]:
        return {
            "scenario": self.scenario,
            "seed": self.seed,
            "holds": self.holds,
            "seconds": round(self.seconds, 1),
            "findings": [
                {"name": finding.name, "holds": finding.holds, "detail": finding.detail} for finding in self.findings
            ],
            "notes": self.notes,
            "missing": self.missing,
            "skipped": self.skipped,
            "start_error": self.start_error,
            "folder": str(self.folder) if self.folder is not None else None,
            "result": str(self.result) if self.result is not None else None,
        }


@dataclass
class _RunContext:
    """The objects and options that the phases of one run share."""

    scenario: Scenario
    cluster: LocalCluster
    fabric: BaseFabric
    machines: Machines | None
    timeline: FaultTimeline
    seconds: float
    report: Report
    history_path: Path
    out: Callable[[str], None]  # prints a line
    plant: str | None  # the name of a bug from planted.py
    allowed_exits: set[str] = field(default_factory=set)  # nodes that an interrupted scenario had stopped
    corrupted_nodes: set[str] = field(default_factory=set)  # nodes whose data a fault has corrupted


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
    """Runs a scenario on a temporary cluster. If a check fails, the cluster's directory (`folder`) is retained.

    `result` is a directory that receives the history, timeline, report and logs regardless of the verdict. `plant`
    names a bug from planted.py to inject into every node. A scenario that needs capabilities must run inside
    `chaos.machines.namespaces`, and is skipped if one of them is missing.
    """
    report = Report(scenario.name, seed, result=result)
    if scenario.needs is not None:
        report.missing = (
            capabilities.missing() if in_namespaces() else {"namespaces": "not running in separate namespaces"}
        )
        unmet_needs = sorted((scenario.needs | NETWORK_NEEDS) & set(report.missing))
        if unmet_needs:
            report.skipped = "; ".join(f"{name}: {report.missing[name]}" for name in unmet_needs)
            return report
    root = Path(tempfile.mkdtemp(prefix="lastgood-chaos-")) if folder is None else folder
    command: tuple[str, ...] = NODE_COMMAND if plant is None else (*PLANTED_COMMAND, plant)
    if scenario.own_clients:
        command = (*FULL_DISK_COMMAND, *command[len(NODE_COMMAND) - 1 :])
    create = partial(LocalCluster.create, root, nodes=nodes, env=env, command=command)
    if result is not None:
        result.mkdir(parents=True, exist_ok=True)
    timeline = FaultTimeline(None if result is None else result / "timeline.jsonl")
    has_started = False
    try:
        cluster_setup = _create_cluster(scenario, root, create, nodes=nodes, seed=seed, report=report)
        with cluster_setup as (cluster, fabric, machines):
            history_path = (cluster.folder if result is None else result) / "history.jsonl"
            history_path.unlink(missing_ok=True)
            context = _RunContext(
                scenario, cluster, fabric, machines, timeline, seconds, report, history_path, out, plant
            )
            out(f"{timeline.seconds():7.2f} s  starting {nodes} nodes")
            try:
                cluster.start()
                cluster.wait_ready()
                has_started = True
                asyncio.run(_run_own_clients(context) if scenario.own_clients else _run_with_workload(context))
            finally:
                _check_exits_and_save_logs(context)
                if machines is not None:
                    machines.end_live_faults()
                cluster.stop(grace_s=5.0)
                _check_logs_for_repairs(context)
                if machines is not None and not report.holds:
                    _save_disks(cluster, machines)
    except (LocalClusterError, FabricError, NamespaceError, ShimError, NobodyLeads, RuntimeError, OSError) as error:
        if has_started:
            report.findings.append(Finding("the run itself", False, str(error)))
        else:
            report.findings.clear()
            report.start_error = str(error) or repr(error)
    report.seconds = timeline.seconds()
    timeline.close()
    _clean_up_and_write_report(report, root, nodes=nodes, requested_s=seconds)
    return report


@contextmanager
def _create_cluster(
    scenario: Scenario, root: Path, create: Callable[..., LocalCluster], *, nodes: int, seed: int, report: Report
) -> Iterator[tuple[LocalCluster, BaseFabric, Machines | None]]:
    """Creates a cluster that is connected through proxies or network namespaces, but does not start its nodes."""
    settings = dict(scenario.settings)
    if scenario.needs is None:
        with SharedFabric() if scenario.own_clients else Fabric() as fabric:
            cluster = create(settings=settings, peers_of=fabric.peers_of, secure=scenario.own_clients)
            fabric.start()
            yield cluster, fabric, None
        return
    set_up_namespaces()
    machines = scenario.machines_class(root, nodes=nodes, seed=seed, missing=report.missing)
    try:
        with machines.fabric as namespace_fabric:
            namespace_fabric.start()
            cluster = create(
                settings=settings if scenario.own_clients else {**settings, "insecure": True},
                secure=scenario.own_clients,
                peers_of=namespace_fabric.peers_of,
                host_of=namespace_fabric.host_of,
                launch=machines.launch,
            )
            machines.build(cluster)
            yield cluster, namespace_fabric, machines
    finally:
        machines.close()


async def _run_with_workload(context: _RunContext) -> None:
    """Runs the scenario under the standard workload, and checks the clients' history and the replicas."""
    scenario = context.scenario
    cluster = context.cluster
    report = context.report
    timeline = context.timeline
    urls = {node.id: node.http for node in cluster.nodes}
    async with SingleAttemptClient(urls) as client:
        workload = Workload(client, seed=report.seed, shape=scenario.shape)
        await workload.prepare()
        judge = Judge(client, workload.spaces)
        context.history_path.unlink(missing_ok=True)
        drill = _create_drill(context, workload, client)
        if scenario.rolling:
            drill.check_history = lambda: _check_window(context, drill, judge)
        for name, reason in report.missing.items():
            drill.say(f"unavailable on this machine: {capabilities.CAPABILITIES[name]}: {reason}")
        workload_task = asyncio.create_task(workload.run())
        sampler_task = asyncio.create_task(Sampler(client, workload, timeline).run())
        try:
            await asyncio.sleep(WARM_UP_S)
            faults_began_at = time.monotonic()
            await scenario.run(drill)
            faults_ended_at = time.monotonic()
            has_recovered = await _recover(drill, report)
            await asyncio.sleep(COOL_DOWN_S)
        finally:
            workload.stop()
            await workload_task
            sampler_task.cancel()
            append_to_file(context.history_path, workload.history.ops, origin=timeline.started)
        catch_up_s = RECOVERY_S_MAX if has_recovered else 0.0  # otherwise, the nodes have already had that time
        saved_op_count = len(workload.history.ops)
        with suppress(LocalClusterError):  # a node that is not ready is reported below, when it fails to respond
            await asyncio.to_thread(cluster.wait_ready, timeout_s=catch_up_s)
        unresponsive_nodes = await workload.read_everywhere(within_s=catch_up_s)
        append_to_file(context.history_path, workload.history.ops[saved_op_count:], origin=timeline.started)
        report.findings.append(_responsiveness_finding(unresponsive_nodes, urls))
        drill.say("clients stopped; checking the history")
        judge.exclude_nodes(unresponsive_nodes)
        await judge.check_piece(workload.history.ops)
        _add_workload_summary(scenario, drill, report, judge)
        if scenario.gap_s_max is not None:
            gap_s = workload.history.longest_gap(faults_began_at, faults_ended_at)
            detail = f"longest time without an acknowledged write {gap_s:.2f} s, at most {scenario.gap_s_max:g}"
            report.findings.append(Finding("goes on under faults", gap_s <= scenario.gap_s_max, detail))
        report.findings += await judge.findings()
        report.notes |= await _transfer_notes(drill)
        _add_findings(drill, report)


async def _run_own_clients(context: _RunContext) -> None:
    """Runs a scenario that has its own clients. They record their operations in the workload, which stays idle."""
    cluster = context.cluster
    async with SingleAttemptClient({node.id: node.http for node in cluster.nodes}, trust=cluster.trust()) as client:
        workload = Workload(client, seed=context.report.seed)
        drill = _create_drill(context, workload, client)
        if context.plant is not None:
            drill.cli_command = (*PLANTED_COMMAND, context.plant)
        sampler_task = asyncio.create_task(Sampler(client, workload, context.timeline).run())
        try:
            await context.scenario.run(drill)
        finally:
            sampler_task.cancel()
            context.allowed_exits = drill.allowed_exits
            append_to_file(context.history_path, workload.history.ops, origin=context.timeline.started)
            _add_findings(drill, context.report)


def _create_drill(context: _RunContext, workload: Workload, client: SingleAttemptClient) -> FaultDrill:
    report = context.report
    drill = FaultDrill(
        context.cluster,
        context.fabric,
        workload,
        client=client,
        seconds=context.seconds,
        seed=report.seed,
        out=context.out,
        machines=context.machines,
        timeline=context.timeline,
        missing=report.missing,
        result=report.result,
    )
    context.corrupted_nodes = drill.corrupted_nodes
    drill.say(f"{context.scenario.name}: {context.scenario.description}; seed {report.seed}, {len(client.urls)} nodes")
    return drill


def _add_findings(drill: FaultDrill, report: Report) -> None:
    report.notes |= drill.notes
    report.findings += drill.findings
    report.findings += [Finding("the scenario's own checks", False, text) for text in drill.failures]


async def _check_window(context: _RunContext, drill: FaultDrill, judge: Judge) -> HistoryPiece:
    """Pauses the clients, reads from every node, and checks the operations since the previous window."""
    workload = drill.workload
    await workload.pause()
    unresponsive_nodes = await workload.read_everywhere(within_s=RECOVERY_S_MAX)
    ops = workload.history.take()
    append_to_file(context.history_path, ops, origin=context.timeline.started)
    judge.exclude_nodes(unresponsive_nodes)
    piece = await judge.check_piece(ops)
    if unresponsive_nodes:
        piece.failures.append(_responsiveness_finding(unresponsive_nodes, drill.ids))
    for node_id in drill.unexpected_exits():
        detail = f"{node_id} exited unexpectedly:\n{drill.cluster.log_tail(node_id)}"
        piece.failures.append(Finding("nodes stay up", False, detail))
    if not piece.failures and len(judge.pieces) % WINDOWS_PER_REPLICA_COMPARISON == 0:
        comparison = await judge.compare_replicas()
        if not comparison.holds:
            piece.failures.append(comparison)
    workload.resume()
    return piece


def _responsiveness_finding(unresponsive_nodes: list[str], all_nodes: Collection[str]) -> Finding:
    if unresponsive_nodes:
        detail = f"no response from {', '.join(unresponsive_nodes)}"
    else:
        detail = f"{len(all_nodes)} of {len(all_nodes)} serve linearizable reads"
    return Finding("every node comes back", not unresponsive_nodes, detail)


async def _recover(drill: FaultDrill, report: Report) -> bool:
    """Ends the faults and measures how long it takes until writes are acknowledged again. Returns whether they are."""
    healed_at = time.monotonic()
    await drill.end_all_faults()
    wait_s = await drill.next_write()
    recovery_s = time.monotonic() - healed_at
    outcome = f"after {recovery_s:.2f} s" if wait_s else "NEVER"
    drill.say(f"all faults ended; writes acknowledged {outcome}")
    detail = f"a write was acknowledged {recovery_s:.2f} s after the last heal"
    report.findings.append(
        Finding("recovers by itself", wait_s is not None, detail if wait_s else "no write acknowledged")
    )
    if wait_s is not None:
        await drill.workload.wait_for_each_kind(within_s=RECOVERY_S_MAX)
    return wait_s is not None


def _add_workload_summary(scenario: Scenario, drill: FaultDrill, report: Report, judge: Judge) -> None:
    """Reports the operation counts, and fails a run that lacked faults or a successful operation of each kind."""
    counts = judge.counts
    kinds = list(OPERATION_WEIGHTS)
    successes = ", ".join(f"{counts[kind, 'ok']} {kind.replace('snapread', 'snapshot read')}s" for kind in kinds)
    other_outcomes = ", ".join(
        f"{sum(counts[kind, outcome] for kind in kinds)} {text}"
        for outcome, text in (("fail", "refused"), ("info", "of unknown outcome"))
    )
    has_expected_faults = drill.fault_count > 0 or not scenario.injects_faults
    has_coverage = has_expected_faults and all(counts[kind, "ok"] for kind in kinds)
    report.findings.append(
        Finding(
            "something happened",
            has_coverage,
            f"{format_count(drill.fault_count, 'fault')}; {successes}; {other_outcomes}",
        )
    )
    report.notes["refused with"] = ", ".join(
        f"{code or 'nothing'} {count}" for code, count in judge.refusals.most_common()
    )
    slowest_s = max(piece.seconds for piece in judge.pieces)
    report.notes["judging"] = f"{sum(piece.seconds for piece in judge.pieces):.1f} s (longest: {slowest_s:.1f} s)"


async def _transfer_notes(drill: FaultDrill) -> dict[str, str]:
    transfers = [
        transfer
        for node_id in drill.ids
        for transfer in await drill.transfers(node_id)
        if transfer["direction"] == "in"
    ]
    if not transfers:
        return {}
    total_bytes = sum(transfer["total_bytes"] for transfer in transfers)
    resumes = sum(transfer["resumes"] for transfer in transfers)
    summary = f"{len(transfers)}, {total_bytes:,} bytes, {format_count(resumes, 'resume')}"
    return {"transfers since the nodes' last start": summary}


def _check_exits_and_save_logs(context: _RunContext) -> None:
    """Fails the run if a node exited unexpectedly, even if no client noticed, and saves the logs of the nodes."""
    cluster = context.cluster
    result_directory = context.report.result
    for node_id in cluster.ids:
        if cluster.pid_of(node_id) is None and node_id not in context.allowed_exits:
            context.report.findings.append(Finding("nodes stay up", False, f"{node_id} exited unexpectedly"))
            context.out(f"node {node_id} exited unexpectedly; the end of its log:\n{cluster.log_tail(node_id)}")
    if result_directory is not None:
        for log_path in cluster.folder.glob("*/node.log"):  # includes the nodes that were replaced
            with suppress(OSError):
                shutil.copyfile(log_path, result_directory / f"{log_path.parent.name}.log")


def _check_logs_for_repairs(context: _RunContext) -> None:
    logs_by_node = {
        log_path.parent.name: log_path.read_text(encoding="utf-8", errors="replace")
        for log_path in context.cluster.folder.glob("*/node.log")  # includes the nodes that were replaced
        if log_path.parent.name not in context.corrupted_nodes
    }
    context.report.findings.append(check_repairs(logs_by_node))


def _save_disks(cluster: LocalCluster, machines: Machines) -> None:
    """Copies the contents of the disks for debugging, because the disks themselves are removed."""
    for node_id in cluster.ids:
        with suppress(OSError, NamespaceError):
            machines.save_disk(node_id, cluster.folder / node_id / "data-kept")


def _clean_up_and_write_report(report: Report, root: Path, *, nodes: int, requested_s: float) -> None:
    if report.holds:
        shutil.rmtree(root, ignore_errors=True)
    else:
        report.folder = root
    if report.result is not None and report.start_error:
        (report.result / "run.json").unlink(missing_ok=True)  # it would have the verdict of an earlier run
    elif report.result is not None:
        reproduce_command = (
            f"lastgood chaos run {report.scenario} --seconds {requested_s:g} --seed {report.seed} --nodes {nodes}"
        )
        document = {
            **report.as_document(),
            "format": 1,
            "nodes": nodes,
            "wanted_seconds": requested_s,
            "again": reproduce_command,
        }
        document["python"] = sys.version.split()[0]
        (report.result / "run.json").write_text(json.dumps(document, indent=1) + "\n", encoding="utf-8")
