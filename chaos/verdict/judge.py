"""Judges a run: compares the clients' history with the model, and the nodes with each other.

Each check produces a `Finding`, and a run passes only if all of them hold. An inconclusive check counts as failed.

A long history is checked while it grows, in *pieces* that end when no client has an operation in flight. Every
operation with a known outcome then lies entirely within one piece, so each piece can be checked from the state in which
the previous one ended. Only operations with an unknown outcome are *carried* into later pieces, until a response or the
undo log shows that they took effect. The cost of the search therefore depends on the length of a piece, not of the run.
"""

import asyncio
import time
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

from lastgood_server.chaos.clients.http_client import AttemptResult, SingleAttemptClient
from lastgood_server.chaos.clients.workload import SpaceView
from lastgood_server.chaos.verdict.checker import Verdict
from lastgood_server.chaos.verdict.findings import Finding
from lastgood_server.chaos.verdict.history import Op
from lastgood_server.chaos.verdict.model import ModelCheckpoint, SpaceModel, check_from, decode, length_of
from lastgood_server.chaos.verdict.replicas import ComparisonFailed, ReplicaComparer

RETRY_TIMEOUT_S = 20.0
SEARCH_STEPS_MAX = 1_000_000
# The versions that a later piece can refer to. A rollback reaches ten versions back, or more if it is delayed.
MOMENTS_MAX: Final = 400
SNAPSHOTS_MAX: Final = 96
CARRIED_PIECES_MAX: Final = 4  # after this many pieces, an unknown operation is assumed never to take effect


async def retry_transient_errors(attempt: Callable[[], Awaitable[AttemptResult]]) -> AttemptResult:
    """Retries a request after retryable errors for up to `RETRY_TIMEOUT_S`, and returns the last response."""
    started = time.monotonic()
    while True:
        response = await attempt()
        if response.outcome == "ok" or not response.retryable or time.monotonic() - started > RETRY_TIMEOUT_S:
            return response
        await asyncio.sleep(0.1)


async def read_undo_log(
    client: SingleAttemptClient, node: str, space: str, from_seq: int
) -> tuple[list[dict[str, Any]], bool]:
    """Returns the undo records of a space from `from_seq` on, oldest first, and whether they are complete."""
    records: list[dict[str, Any]] = []
    next_seq = from_seq
    path = f"/v1/spaces/{space}/wal"
    while True:
        params = {"from_seq": str(next_seq), "limit": "1000"}
        response = await retry_transient_errors(partial(client.get, node, path, params=params, timeout_s=5))
        if response.outcome != "ok" or not isinstance(response.body, list):
            return records, False
        if not response.body:
            return records, not records or records[0]["log_seq"] <= max(1, from_seq)
        # The before-images are not needed, and may be large.
        records += [{name: value for name, value in record.items() if name != "before"} for record in response.body]
        next_seq = records[-1]["log_seq"] + 1


def describe_op(op: Op) -> str:
    span = f"{op.called:.3f}-{op.returned:.3f}" if op.returned is not None else f"{op.called:.3f}-?"
    return f"{op.kind} {op.args} by {op.process} at {op.node} in {span}: {op.outcome} {op.result}"


@dataclass
class _SpaceProgress:
    """What the pieces checked so far have established about one space."""

    view: SpaceView
    checkpoint: ModelCheckpoint
    next_seq: int = 1  # the first undo record that has not been read
    carried: list[tuple[int, Op]] = field(default_factory=list)  # (remaining pieces, operation)
    applied_lvcs: dict[str, int] = field(default_factory=dict)  # by transaction ID
    refused_tx_ids: set[str] = field(default_factory=set)
    snapshots: list[Op] = field(default_factory=list)


@dataclass
class HistoryPiece:
    """The result of checking one piece, with its numbers of operations, search steps and carried operations."""

    ops: int = 0
    steps: int = 0
    carried: int = 0
    seconds: float = 0.0
    failures: list[Finding] = field(default_factory=list)


class Judge:
    """Checks a run. Call `check_piece` at least once while the clients are idle, and `findings` at the end.

    After a violation in a space, that space is not judged any further, because later findings would mean nothing.
    """

    def __init__(self, client: SingleAttemptClient, spaces: Iterable[SpaceView]) -> None:
        self._client = client
        self._nodes = list(client.urls)
        self._responsive_nodes = self._nodes
        self._views = list(spaces)
        self._spaces = {
            space.name: _SpaceProgress(
                space, ModelCheckpoint(((space.start_lvc, space.start_values),), space.start_epoch)
            )
            for space in self._views
        }
        self._failed_spaces: set[str] = set()
        self.pieces: list[HistoryPiece] = []
        self.counts: Counter[tuple[str, str]] = Counter()  # (kind, outcome)
        self.refusals: Counter[str] = Counter()
        self.retried_ops = 0
        self.checked_writes = 0

    def exclude_nodes(self, unresponsive_nodes: Collection[str]) -> None:
        """Stops querying these nodes, because each request would wait for its timeout. The caller fails the run."""
        self._responsive_nodes = [node for node in self._nodes if node not in unresponsive_nodes]

    async def _read_undo_log(self, space: str, from_seq: int) -> tuple[list[dict[str, Any]], bool]:
        if not self._responsive_nodes:
            return [], False
        return await read_undo_log(self._client, self._responsive_nodes[0], space, from_seq)

    async def check_piece(self, ops: Sequence[Op]) -> HistoryPiece:
        """Checks the operations since the previous piece. The cluster must be healthy, and the clients idle."""
        started = time.monotonic()
        piece = HistoryPiece(ops=len(ops))
        by_space: dict[str, list[Op]] = defaultdict(list)
        for op in ops:
            by_space[op.space].append(op)
            self.counts[op.kind, op.outcome] += 1
            if op.attempts > 1 and op.outcome != "info":
                self.retried_ops += 1
            if op.outcome == "fail":
                self.refusals[str(op.result.get("code", ""))] += 1
        for name, space in self._spaces.items():
            if name in self._failed_spaces:
                continue
            records, is_log_complete = await self._read_undo_log(name, space.next_seq)
            failures = await asyncio.to_thread(
                self._check_space, space, by_space[name], records, is_log_complete, piece
            )
            if failures:
                piece.failures += failures
                self._failed_spaces.add(name)
        piece.carried = sum(len(space.carried) for space in self._spaces.values())
        piece.seconds = time.monotonic() - started
        self.pieces.append(piece)
        return piece

    # ------------------------------------------------------------------ one space

    def _check_space(
        self,
        space: _SpaceProgress,
        ops: list[Op],
        records: list[dict[str, Any]],
        is_log_complete: bool,
        piece: HistoryPiece,
    ) -> list[Finding]:
        """Checks one space's operations against its new undo records and the model. Returns the failed checks."""
        if records:
            space.next_seq = records[-1]["log_seq"] + 1
        lvcs_by_tx = _lvcs_by_transaction(records)
        failures = self._check_exactly_once(space, ops, lvcs_by_tx)
        if not failures:
            failures = self._check_durability(space, ops, lvcs_by_tx, is_log_complete)
        for tx_id, lvcs in lvcs_by_tx.items():
            space.applied_lvcs[tx_id] = lvcs[0]
        verdict = _search_for_order(space, ops, records, lvcs_by_tx, is_log_complete)
        piece.steps += verdict.steps
        if not verdict.ok:
            stuck_ops = "; ".join(describe_op(op) for op in verdict.stuck[:3]) or "no single operation is responsible"
            preceding_ops = "; ".join(describe_op(op) for op in verdict.order[-3:])
            detail = f"{verdict.verdict} in {space.view.name}: {stuck_ops} (after {preceding_ops})"
            return [*failures, Finding("linearizable", False, detail)]
        self._advance(space, ops, verdict.order)
        return failures

    def _advance(self, space: _SpaceProgress, ops: list[Op], order: Sequence[Op]) -> None:
        """Replays the order that explains the piece, to obtain the starting state of the next piece.

        Unknown operations that are not in that order are carried, because they may still take effect.
        """
        model = SpaceModel()
        state = model.resume(space.checkpoint)
        placed_ops = set()
        for op in order:
            next_state = model.step(state, op)
            if next_state is not None:
                state = next_state
            placed_ops.add(_identity(op))
        space.checkpoint = model.checkpoint(state, moments_max=MOMENTS_MAX, snapshots_max=SNAPSHOTS_MAX)
        new_unknown_ops = [
            (CARRIED_PIECES_MAX, op) for op in ops if op.outcome == "info" and op.kind in ("write", "rollback")
        ]
        space.carried = [
            (remaining_pieces - 1, op)
            for remaining_pieces, op in [*space.carried, *new_unknown_ops]
            if remaining_pieces > 1 and _identity(op) not in placed_ops
        ]
        new_snapshots = [op for op in ops if op.kind == "snapshot" and op.outcome == "ok"]
        pinned_snapshots = [op for op in space.snapshots if op.args.get("pin")]
        other_snapshots = [op for op in [*space.snapshots, *new_snapshots] if op not in pinned_snapshots]
        space.snapshots = [*pinned_snapshots, *other_snapshots[-SNAPSHOTS_MAX:]]

    def _check_durability(
        self, space: _SpaceProgress, ops: list[Op], lvcs_by_tx: dict[str, list[int]], is_log_complete: bool
    ) -> list[Finding]:
        """Checks that every acknowledged write is in the undo log, at the LVC that its response reported."""
        for op in ops:
            if op.kind != "write" or op.outcome != "ok":
                continue
            logged_lvcs = lvcs_by_tx.get(op.args["tx_id"])
            if logged_lvcs is None and not is_log_complete:
                continue
            self.checked_writes += 1
            if logged_lvcs is None or op.result["lvc"] not in logged_lvcs:
                return [
                    Finding("acknowledged writes are there", False, f"{describe_op(op)} is in the log at {logged_lvcs}")
                ]
        return []

    @staticmethod
    def _check_exactly_once(space: _SpaceProgress, ops: list[Op], lvcs_by_tx: dict[str, list[int]]) -> list[Finding]:
        """Checks that no transaction was applied twice, even in different pieces, or applied despite a refusal."""
        refused_writes = {op.args["tx_id"]: op for op in ops if op.kind == "write" and op.outcome == "fail"}
        space.refused_tx_ids |= set(refused_writes)
        for tx_id, lvcs in lvcs_by_tx.items():
            earlier_lvc = space.applied_lvcs.get(tx_id)
            if len(lvcs) > 1 or (earlier_lvc is not None and earlier_lvc not in lvcs):
                all_lvcs = lvcs if earlier_lvc is None else [earlier_lvc, *lvcs]
                return [Finding("exactly once", False, f"{tx_id} in {space.view.name} was applied at {all_lvcs}")]
            if tx_id in space.refused_tx_ids:
                return [Finding("exactly once", False, f"{tx_id} in {space.view.name}: refused, but applied at {lvcs}")]
        for tx_id, op in refused_writes.items():
            if tx_id in space.applied_lvcs:
                return [
                    Finding("exactly once", False, f"{describe_op(op)}, but applied at {space.applied_lvcs[tx_id]}")
                ]
        return []

    # ------------------------------------------------------------------ the whole run

    async def _history_findings(self) -> list[Finding]:
        """Returns the findings about the clients' history of the whole run."""
        failures = {finding.name: finding for piece in reversed(self.pieces) for finding in piece.failures}
        op_count = sum(self.counts.values())
        steps = sum(piece.steps for piece in self.pieces)
        summary = f"{op_count} operations on {len(self._spaces)} spaces, checked in {steps} search steps"
        durability_failure = await self._recheck_durability()
        return [
            failures.get("linearizable") or Finding("linearizable", True, summary),
            failures.get("acknowledged writes are there")
            or durability_failure
            or Finding("acknowledged writes are there", True, f"{self.checked_writes} of {self.checked_writes}"),
            failures.get("exactly once")
            or Finding("exactly once", True, f"{self.retried_ops} operations completed after a retry"),
        ]

    async def findings(self) -> list[Finding]:
        """Runs the final checks against the nodes, and returns all findings with the most informative first."""
        if self._responsive_nodes != self._nodes:  # The other checks need every node.
            return await self._history_findings()
        return [*await self._history_findings(), await self.compare_replicas(), await self.check_snapshots()]

    async def _recheck_durability(self) -> Finding | None:
        """Checks that the log still has the records that earlier pieces saw, as far back as it reaches."""
        if self._spaces and not self._responsive_nodes:
            return Finding("acknowledged writes are there", False, "no node responds, so the undo log cannot be read")
        for name, space in self._spaces.items():
            records, _ = await self._read_undo_log(name, 0)
            current_lvcs = {record["tx_id"]: record["lvc"] for record in records if record.get("tx_id")}
            oldest_lvc = min(current_lvcs.values(), default=0)
            for tx_id, lvc in space.applied_lvcs.items():
                if lvc > oldest_lvc and current_lvcs.get(tx_id) != lvc:
                    return Finding(
                        "acknowledged writes are there",
                        False,
                        f"{tx_id} was in the log of {name} at {lvc}, now at {current_lvcs.get(tx_id)}",
                    )
        return None

    # ------------------------------------------------------------------ nodes

    async def compare_replicas(self) -> Finding:
        """Compares every space of the cluster on all nodes, including the spaces that the workload does not use."""
        name = "nodes are equal"
        comparer = ReplicaComparer(self._client, RETRY_TIMEOUT_S)
        try:
            spaces = sorted({*self._spaces, *await comparer.space_names()})
            sizes = [await comparer.compare(space, keep_snapshot=space in self._spaces) for space in spaces]
        except ComparisonFailed as error:
            return Finding(name, False, str(error))
        return Finding(
            name, True, f"{len(spaces)} spaces, {sum(sizes):,} bytes compared on each of {len(self._nodes)} nodes"
        )

    async def check_snapshots(self) -> Finding:
        """Checks that each unexpired snapshot has its original root digest and the model's values on every node."""
        name = "snapshots are unchanged"
        verified_count = 0
        for space in self._spaces.values():
            expected_values = {snapshot_id: values for snapshot_id, _, values in space.checkpoint.snapshots}
            for op in space.snapshots:
                readings = await asyncio.gather(*(self._read_snapshot(node, space.view, op) for node in self._nodes))
                for node, (problem, values) in zip(self._nodes, readings, strict=True):
                    if problem:
                        return Finding(name, False, problem)
                    snapshot_id = op.result["id"]
                    if values is None:
                        continue
                    expected = expected_values.setdefault(snapshot_id, values)
                    if expected != values:
                        detail = f"{space.view.name}@{snapshot_id} on {node}: {values}, not {expected}"
                        return Finding(name, False, detail)
                    verified_count += 1
        return Finding(name, True, f"{verified_count} verified again")

    async def _read_snapshot(self, node: str, space: SpaceView, op: Op) -> tuple[str, tuple[int, ...] | None]:
        """Reads a snapshot. Returns (error or "", its values or None if it has expired)."""
        snapshot_id = op.result["id"]
        path = f"/v1/spaces/{space.name}/snapshots/{snapshot_id}"
        metadata = await self._stale_read(node, path)
        if metadata.status == 404:
            return (f"{space.name}@{snapshot_id} was pinned and is gone on {node}" if op.args.get("pin") else ""), None
        content = await self._stale_read(
            node, f"{path}/data", {"offset": "0", "length": str(length_of(space.registers))}
        )
        if metadata.outcome != "ok" or content.outcome != "ok":
            failed_response = metadata if metadata.outcome != "ok" else content
            return f"{space.name}@{snapshot_id} on {node}: {failed_response.status} {failed_response.code}", None
        if metadata.body["root"] != op.result["root"] or metadata.body["lvc"] != op.result["lvc"]:
            return f"{space.name}@{snapshot_id} on {node}: root {metadata.body['root']}, was {op.result['root']}", None
        return "", decode(content.raw, space.registers)

    async def _stale_read(self, node: str, path: str, params: Mapping[str, str] | None = None) -> AttemptResult:
        """Reads this node's own state, with retries while the node recovers from the faults."""
        params = {**(params or {}), "consistency": "stale"}
        return await retry_transient_errors(lambda: self._client.get(node, path, params=params, timeout_s=5))


def _lvcs_by_transaction(records: list[dict[str, Any]]) -> dict[str, list[int]]:
    """Maps each transaction ID to the distinct LVCs of its undo records."""
    lvcs_by_tx: dict[str, list[int]] = defaultdict(list)
    for record in records:
        if record.get("tx_id") and record["lvc"] not in lvcs_by_tx[record["tx_id"]]:
            lvcs_by_tx[record["tx_id"]].append(record["lvc"])
    return lvcs_by_tx


def _search_for_order(
    space: _SpaceProgress,
    ops: list[Op],
    records: list[dict[str, Any]],
    lvcs_by_tx: dict[str, list[int]],
    is_log_complete: bool,
) -> Verdict:
    """Runs the linearizability check on the new and carried operations, with hints from the undo log."""
    carried_ops = [op for _, op in space.carried]
    acknowledged_rollback_lvcs = {op.result["lvc"] for op in ops if op.kind == "rollback" and op.outcome == "ok"}
    unexplained_rollbacks = [
        record
        for record in records
        if record.get("kind") == "rollback" and record["lvc"] not in acknowledged_rollback_lvcs
    ]
    new_ops = ops
    if is_log_complete and not unexplained_rollbacks:  # then no rollback of unknown outcome has happened
        carried_ops = [op for op in carried_ops if op.kind != "rollback"]
        new_ops = [op for op in ops if op.kind != "rollback" or op.outcome != "info"]
    committed_lvcs = {tx_id: lvcs[0] for tx_id, lvcs in lvcs_by_tx.items()}
    return check_from(
        [*carried_ops, *new_ops],
        space.checkpoint,
        committed=committed_lvcs if is_log_complete else None,
        rolled_back=_match_unknown_rollbacks(unexplained_rollbacks, [*carried_ops, *new_ops]),
        steps_max=SEARCH_STEPS_MAX,
    )


def _match_unknown_rollbacks(records: Iterable[dict[str, Any]], ops: Iterable[Op]) -> dict[int, dict[str, int]]:
    """Matches each rollback record to the earliest unmatched rollback with an unknown outcome and the same target.

    The result is keyed by the `id()` of the operation. Two unknown rollbacks can explain an LVC equally well until a
    client reads it, so without this match, a later piece could start from a state that never existed.
    """
    unknown_rollbacks = sorted(
        (op for op in ops if op.kind == "rollback" and op.outcome == "info"), key=lambda op: op.called
    )
    matches: dict[int, dict[str, int]] = {}
    for record in records:
        for op in unknown_rollbacks:
            if "to" in op.args:
                has_same_target = op.args["to"] == record.get("snapshot")
            else:
                has_same_target = op.args["lvc"] == record.get("to_lvc")
            if has_same_target and id(op) not in matches:
                matches[id(op)] = {"lvc": record["lvc"], "to_lvc": record["to_lvc"]}
                break
    return matches


def _identity(op: Op) -> tuple[object, ...]:
    """Returns a key that identifies an operation even after `check_from` has copied it."""
    return (op.process, op.kind, op.called)
