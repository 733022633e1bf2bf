"""The verdict on a run: after the heal all nodes work and agree, and an order explains all that clients saw."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any, Final

from lastgood_server.chaos.sim.cluster.checker import Checker
from lastgood_server.chaos.sim.cluster.truth import SpaceTruth, Truth
from lastgood_server.chaos.verdict.checker import check
from lastgood_server.chaos.verdict.history import Op
from lastgood_server.chaos.verdict.model import judged

if TYPE_CHECKING:
    from lastgood_server.chaos.sim.cluster.node import SimNode
    from lastgood_server.chaos.sim.cluster.workload import Workload
    from lastgood_server.chaos.sim.cluster.world import World

STEPS_MAX: Final = 60_000


def partition(ops: list[Op], truth: Truth) -> dict[int, list[Op]]:
    """Groups operations by the uid of their space. Leaves out operations whose space is unknown and that can't have had
    an effect. The log tells which operations of unknown outcome took effect, and at which LVC."""
    uid_of: dict[tuple[str, int], int] = {}
    for uid, space in truth.spaces.items():
        for epoch in set().union(*space.epochs.values()):
            uid_of[space.name, epoch] = uid
    found: dict[int, list[Op]] = {}
    for op in judged(ops):
        told = _told(op, truth)
        if told is None:
            continue
        epoch = told.result.get("epoch") or told.args.get("epoch")
        if told.kind == "rollback" and told.outcome == "ok":
            epoch = told.result["epoch"]
        owner = uid_of.get((told.space, epoch)) if epoch is not None else None
        if owner is not None and not (truth.spaces[owner].away and told.outcome == "fail"):  # another had its name
            found.setdefault(owner, []).append(told)
    return found


def _told(op: Op, truth: Truth) -> Op | None:
    if op.outcome == "fail":
        return op if op.kind in ("write", "rollback") and op.args.get("epoch") is not None else None
    if op.outcome != "info":
        return op
    if op.kind == "write":
        place = truth.transactions.get(op.args["tx_id"])
        return None if place is None else replace(op, result={"lvc": place[1]})
    done = truth.rollbacks.get(op.args["reason"])
    return None if done is None else replace(op, args={**op.args, "lvc": done.to_lvc})


def judge_history(workload: Workload, checker: Checker) -> None:
    """Linearizability, one space at a time."""
    truth = checker.truth
    _judge_refused(workload, checker)
    for uid, ops in partition([*workload.history.ops, *truth.implied], truth).items():
        space = truth.spaces[uid]
        found = check(ops, space.model, _start(space), steps_max=STEPS_MAX)
        checker.counts["search steps"] += found.steps
        checker.counts["judged"] += len(ops)
        if found.verdict != "ok":
            stuck = "; ".join(_tell(op) for op in found.stuck[:3]) or "nothing stands out"
            after = "; ".join(_tell(op) for op in found.order[-3:])
            checker.bad("1 linearizable", f"{found.verdict} in {space.name} uid {uid}: {stuck} (after {after})")


def _start(space: SpaceTruth) -> Any:
    values, lvc, epoch = space.start
    return space.model.start(values=values, lvc=lvc, epoch=epoch)


def _judge_refused(workload: Workload, checker: Checker) -> None:
    """Checks invariant 8: no refused request is in the log."""
    truth = checker.truth
    for update in truth.updates.known.values():
        checker.counts[f"updates {update.state}"] += 1
    for label in workload.unopened:
        if label in truth.updates.labels:
            checker.bad("8 refused", f"the update {label} was refused, but it was opened")
    for reason in workload.refused_rollbacks:
        if reason in truth.many.done:
            checker.bad("8 refused", f"the rollback {reason} was refused, but it was applied")
    for op in workload.history.ops:
        if op.outcome == "fail" and op.kind == "write" and op.args["tx_id"] in truth.transactions:
            checker.bad("8 refused", f"{_tell(op)}, but it was applied at {truth.transactions[op.args['tx_id']]}")
        elif op.outcome == "fail" and op.kind == "rollback" and op.args["reason"] in truth.rollbacks:
            checker.bad("8 refused", f"{_tell(op)}, but it was applied: {truth.rollbacks[op.args['reason']]}")


def _tell(op: Op) -> str:
    stop = "?" if op.returned is None else f"{op.returned:.3f}"
    return f"{op.kind} {op.args} by {op.process} at {op.node} in {op.called:.3f}-{stop}: {op.outcome} {op.result}"


def incomplete(world: World, checker: Checker) -> str:
    """Why the cluster is not whole yet, in words; empty when all nodes are up, one leads, and none fetches a state."""
    nodes = checker.roster.serving()
    down = [node.name for node in nodes if not node.up or node.machine is None]
    if down:
        return f"down: {down}"
    leaders = [node.name for node in nodes if node.leads and node.replica.accepting_writes]
    if len(leaders) != 1:
        return f"leaders: {leaders}"
    installing = [node.name for node in nodes if node.replica.installing]
    return f"installing: {installing}" if installing else ""


def unsettled(world: World, checker: Checker) -> str:
    """Why the cluster is not at rest yet, in words; empty when it is whole and all nodes stand at one index."""
    why = incomplete(world, checker)
    if why:
        return why
    nodes = checker.roster.serving()
    indexes = {node.name: node.machine.applied_index for node in nodes}
    if len(set(indexes.values())) != 1:
        return f"applied: {indexes}"
    busy = [node.name for node in nodes if node.replica.job_running]
    if busy:
        return f"busy: {busy}"
    top = max(indexes.values())
    if top < checker.floor:
        return f"all stand at {top}, a client was told of {checker.floor}"
    return ""


def judge_nodes(world: World, checker: Checker, when: str) -> None:
    """Every node holds the same, and all of it is the truth of its index; undo windows lead back to what was."""
    for node in checker.roster.serving():
        if not node.up:
            continue
        checker.compare_state(node.name, node.machine, when)
        if node.name not in checker.rotten and not world.scenario.history:
            _look_back(node, checker)


def _look_back(node: SimNode, checker: Checker) -> None:
    try:
        checker.look_back(node.name, node.machine)
    except Exception as error:  # unreadable data is a finding like any other
        checker.bad("6 rollback", f"{node.name} can't go back through its undo window: {error!r}")
