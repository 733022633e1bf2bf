"""Judges a run: compares the clients' history with the model, and the nodes with each other.

Each check gives a `Finding`, and a run holds only if all of them do. An inconclusive check counts as failed.
"""

from __future__ import annotations

import asyncio
import time
from collections import Counter, defaultdict
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any, Final

from lastgood_server.chaos.clients.http_client import JudgeClient, JudgeReply
from lastgood_server.chaos.clients.workload import SpaceSeen
from lastgood_server.chaos.verdict.history import Op
from lastgood_server.chaos.verdict.model import PastOperations, SpaceModel, check_from, decode, length_of
from lastgood_server.chaos.verdict.replicas import ComparisonFailed, Replicas

# ------------------------------------------------------------------
# Findings, and what the nodes show.

SETTLE_S = 20.0
SEARCH_STEPS_MAX = 1_000_000


@dataclass(frozen=True)
class Finding:
    """`detail` is for people: counts when it holds, the evidence when it does not."""

    name: str
    holds: bool
    detail: str


async def patiently(attempt: Callable[[], Awaitable[JudgeReply]]) -> JudgeReply:
    """The last reply of attempts that go on for `SETTLE_S` while another may do better."""
    started = time.monotonic()
    while True:
        reply = await attempt()
        if reply.outcome == "ok" or not reply.retryable or time.monotonic() - started > SETTLE_S:
            return reply
        await asyncio.sleep(0.1)


async def read_log(door: JudgeClient, space: str, from_seq: int) -> tuple[list[dict[str, Any]], bool]:
    """Every record of before-images from this one on, oldest first, and whether none of those has been dropped."""
    rows: list[dict[str, Any]] = []
    node, start = next(iter(door.urls)), from_seq
    path = f"/v1/spaces/{space}/wal"
    while True:
        params = {"from_seq": str(start), "limit": "1000"}
        reply = await patiently(partial(door.get, node, path, params=params, timeout_s=5))
        if reply.outcome != "ok" or not isinstance(reply.body, list):
            return rows, False
        if not reply.body:
            return rows, not rows or rows[0]["log_seq"] <= max(1, from_seq)
        # The bytes themselves are not needed, and there may be many.
        rows += [{name: value for name, value in row.items() if name != "before"} for row in reply.body]
        start = rows[-1]["log_seq"] + 1


def tell(op: Op) -> str:
    span = f"{op.called:.3f}-{op.returned:.3f}" if op.returned is not None else f"{op.called:.3f}-?"
    return f"{op.kind} {op.args} by {op.process} at {op.node} in {span}: {op.outcome} {op.result}"


# ------------------------------------------------------------------
# A long history judged while it grows: cut at points where no client has an operation on its way, one piece at a
# time.
#
# At such a point every operation whose outcome is known lies wholly before it, so the pieces can be judged one after
# the other, each from where the last one led (`PastOperations`). Only operations of unknown outcome reach over:
# they go on into the next pieces until an answer or the log of before-images shows that they have happened. So memory
# and time are bounded by the length of a piece, not of the run.

MOMENTS_MAX: Final = 400  # rollbacks to an LVC go back ten; those of unknown outcome some more
SNAPSHOTS_MAX: Final = 96
CARRIED_PIECES: Final = 4  # after so many pieces an operation of unknown outcome is given up: it never happened


@dataclass
class _Space:
    """The known state of one space up to the last cut."""

    seen: SpaceSeen
    past: PastOperations
    next_seq: int = 1
    carried: list[tuple[int, Op]] = field(default_factory=list)  # (pieces left, operation)
    applied: dict[str, int] = field(default_factory=dict)  # tx_id -> LVC, of all pieces
    refused: set[str] = field(default_factory=set)
    snapshots: list[Op] = field(default_factory=list)


@dataclass
class HistoryPiece:
    """Result of judging one piece. `broken` is empty if it holds."""

    ops: int = 0
    steps: int = 0
    carried: int = 0
    seconds: float = 0.0
    broken: list[Finding] = field(default_factory=list)


class Judge:
    """Judges a run. Call `cut` at every quiet point, at least once, and `findings` at the end.

    After a violation in a space, that space is not judged any further, because later findings would mean nothing.
    """

    def __init__(self, door: JudgeClient, spaces: Iterable[SpaceSeen]) -> None:
        self._door = door
        self._nodes = list(door.urls)
        self._seen = list(spaces)
        self._spaces = {
            space.name: _Space(space, PastOperations(((space.start_lvc, space.start_values),), space.start_epoch))
            for space in self._seen
        }
        self._given_up: set[str] = set()
        self.pieces: list[HistoryPiece] = []
        self.counts: Counter[tuple[str, str]] = Counter()  # (kind, outcome)
        self.refusals: Counter[str] = Counter()
        self.retried = self.checked = 0

    async def cut(self, ops: Sequence[Op]) -> HistoryPiece:
        """Judges the operations since the last cut. The cluster must be whole and the clients quiet."""
        started, piece = time.monotonic(), HistoryPiece(ops=len(ops))
        by_space: dict[str, list[Op]] = defaultdict(list)
        for op in ops:
            by_space[op.space].append(op)
            self.counts[op.kind, op.outcome] += 1
            self.retried += op.attempts > 1 and op.outcome != "info"
            if op.outcome == "fail":
                self.refusals[str(op.result.get("code", ""))] += 1
        for name, space in self._spaces.items():
            if name in self._given_up:
                continue
            rows, complete = await read_log(self._door, name, space.next_seq)
            found = await asyncio.to_thread(self._judge, space, by_space[name], rows, complete, piece)
            if found:
                piece.broken += found
                self._given_up.add(name)
        piece.carried = sum(len(space.carried) for space in self._spaces.values())
        piece.seconds = time.monotonic() - started
        self.pieces.append(piece)
        return piece

    # ------------------------------------------------------------------ one space

    def _judge(
        self, space: _Space, ops: list[Op], rows: list[dict[str, Any]], complete: bool, piece: HistoryPiece
    ) -> list[Finding]:
        if rows:
            space.next_seq = rows[-1]["log_seq"] + 1
        lvcs: dict[str, list[int]] = defaultdict(list)
        for row in rows:
            if row.get("tx_id") and row["lvc"] not in lvcs[row["tx_id"]]:
                lvcs[row["tx_id"]].append(row["lvc"])
        broken = self._once(space, ops, lvcs) or self._there(space, ops, lvcs, complete)
        for tx_id, found in lvcs.items():
            space.applied[tx_id] = found[0]
        carried = [op for _, op in space.carried]
        claimed = {op.result["lvc"] for op in ops if op.kind == "rollback" and op.outcome == "ok"}
        unclaimed = [row for row in rows if row.get("kind") == "rollback" and row["lvc"] not in claimed]
        judged = ops
        if complete and not unclaimed:  # then no rollback of unknown outcome has happened
            carried = [op for op in carried if op.kind != "rollback"]
            judged = [op for op in ops if op.kind != "rollback" or op.outcome != "info"]
        hint = {tx_id: found[0] for tx_id, found in lvcs.items()}
        verdict = check_from(
            [*carried, *judged],
            space.past,
            committed=hint if complete else None,
            rolled_back=_claims(unclaimed, [*carried, *judged]),
            steps_max=SEARCH_STEPS_MAX,
        )
        piece.steps += verdict.steps
        if not verdict.ok:
            text = "; ".join(tell(op) for op in verdict.stuck[:3]) or "no single operation is responsible"
            before = "; ".join(tell(op) for op in verdict.order[-3:])
            detail = f"{verdict.verdict} in {space.seen.name}: {text} (after {before})"
            return [*broken, Finding("linearizable", False, detail)]
        self._carry_on(space, ops, verdict.order)
        return broken

    def _carry_on(self, space: _Space, ops: list[Op], order: Sequence[Op]) -> None:
        """Replays the order that explains the piece. Operations that are not in that order may still take effect
        later."""
        model = SpaceModel()
        state = model.resume(space.past)
        happened = set()
        for op in order:
            after = model.step(state, op)
            if after is not None:
                state = after
            happened.add(_name(op))
        space.past = model.past(state, moments_max=MOMENTS_MAX, snapshots_max=SNAPSHOTS_MAX)
        fresh = [(CARRIED_PIECES, op) for op in ops if op.outcome == "info" and op.kind in ("write", "rollback")]
        space.carried = [
            (left - 1, op) for left, op in [*space.carried, *fresh] if left > 1 and _name(op) not in happened
        ]
        made = [op for op in ops if op.kind == "snapshot" and op.outcome == "ok"]
        pinned = [op for op in space.snapshots if op.args.get("pin")]
        newest = [op for op in [*space.snapshots, *made] if op not in pinned]
        space.snapshots = [*pinned, *newest[-SNAPSHOTS_MAX:]]

    def _there(self, space: _Space, ops: list[Op], lvcs: dict[str, list[int]], complete: bool) -> list[Finding]:
        """Every acknowledged write is in the log at the LVC that its client was told."""
        for op in ops:
            if op.kind != "write" or op.outcome != "ok":
                continue
            found = lvcs.get(op.args["tx_id"])
            if found is None and not complete:
                continue
            self.checked += 1
            if found is None or op.result["lvc"] not in found:
                return [Finding("acknowledged writes are there", False, f"{tell(op)} is in the log at {found}")]
        return []

    @staticmethod
    def _once(space: _Space, ops: list[Op], lvcs: dict[str, list[int]]) -> list[Finding]:
        """No transaction is in the log twice, in this piece or in two; none that was refused is in it."""
        refused = {op.args["tx_id"]: op for op in ops if op.kind == "write" and op.outcome == "fail"}
        space.refused |= set(refused)
        for tx_id, found in lvcs.items():
            before = space.applied.get(tx_id)
            if len(found) > 1 or (before is not None and before not in found):
                where = found if before is None else [before, *found]
                return [Finding("exactly once", False, f"{tx_id} in {space.seen.name} was applied at {where}")]
            if tx_id in space.refused:
                return [
                    Finding("exactly once", False, f"{tx_id} in {space.seen.name}: refused, but applied at {found}")
                ]
        for tx_id, op in refused.items():
            if tx_id in space.applied:
                return [Finding("exactly once", False, f"{tell(op)}, but applied at {space.applied[tx_id]}")]
        return []

    # ------------------------------------------------------------------ the end

    async def _of_history(self) -> list[Finding]:
        """Returns the findings about the clients' history of the whole run."""
        broken = {row.name: row for piece in reversed(self.pieces) for row in piece.broken}
        ops, steps = sum(self.counts.values()), sum(piece.steps for piece in self.pieces)
        whole = f"{ops} operations on {len(self._spaces)} spaces, checked in {steps} search steps"
        again = await self._still_there()
        return [
            broken.get("linearizable") or Finding("linearizable", True, whole),
            broken.get("acknowledged writes are there")
            or again
            or Finding("acknowledged writes are there", True, f"{self.checked} of {self.checked}"),
            broken.get("exactly once")
            or Finding("exactly once", True, f"{self.retried} operations completed after a retry"),
        ]

    async def findings(self) -> list[Finding]:
        """All judgements, in an order in which the first that fails says the most. Asks the nodes once more."""
        return [*await self._of_history(), await self.equal_nodes(), await self.unchanged_snapshots()]

    async def _still_there(self) -> Finding | None:
        """Checks that the log still has the records that earlier pieces saw, as far back as it reaches."""
        for name, space in self._spaces.items():
            rows, _ = await read_log(self._door, name, 0)
            now = {row["tx_id"]: row["lvc"] for row in rows if row.get("tx_id")}
            first = min(now.values(), default=0)
            for tx_id, lvc in space.applied.items():
                if lvc > first and now.get(tx_id) != lvc:
                    return Finding(
                        "acknowledged writes are there",
                        False,
                        f"{tx_id} was in the log of {name} at {lvc}, now at {now.get(tx_id)}",
                    )
        return None

    # ------------------------------------------------------------------ nodes

    async def equal_nodes(self) -> Finding:
        """Compares every space of the cluster on all nodes, including the spaces that the workload does not use."""
        name, replicas = "nodes are equal", Replicas(self._door, SETTLE_S)
        try:
            spaces = sorted({*self._spaces, *await replicas.space_names()})
            sizes = [await replicas.compare(space, keep_snapshot=space in self._spaces) for space in spaces]
        except ComparisonFailed as error:
            return Finding(name, False, str(error))
        return Finding(
            name, True, f"{len(spaces)} spaces, {sum(sizes):,} bytes compared on each of {len(self._nodes)} nodes"
        )

    async def unchanged_snapshots(self) -> Finding:
        """Snapshots that still live show on every node what the model says they hold, under the root given then."""
        name = "snapshots are unchanged"
        count = 0
        for space in self._spaces.values():
            held = {number: values for number, _, values in space.past.snapshots}
            for op in space.snapshots:
                looks = await asyncio.gather(*(self._look(node, space.seen, op) for node in self._nodes))
                for node, (problem, values) in zip(self._nodes, looks, strict=True):
                    if problem:
                        return Finding(name, False, problem)
                    number = op.result["id"]
                    if values is not None and held.setdefault(number, values) != values:
                        return Finding(
                            name, False, f"{space.seen.name}@{number} on {node}: {values}, not {held[number]}"
                        )
                    count += values is not None
        return Finding(name, True, f"{count} verified again")

    async def _look(self, node: str, space: SpaceSeen, op: Op) -> tuple[str, tuple[int, ...] | None]:
        """Reads a snapshot. Returns (error or "", its values or None if it has expired)."""
        number = op.result["id"]
        path = f"/v1/spaces/{space.name}/snapshots/{number}"
        shown = await self._on(node, path)
        if shown.status == 404:
            return (f"{space.name}@{number} was pinned and is gone on {node}" if op.args.get("pin") else ""), None
        frozen = await self._on(node, f"{path}/data", {"offset": "0", "length": str(length_of(space.registers))})
        if shown.outcome != "ok" or frozen.outcome != "ok":
            bad = shown if shown.outcome != "ok" else frozen
            return f"{space.name}@{number} on {node}: {bad.status} {bad.code}", None
        if shown.body["root"] != op.result["root"] or shown.body["lvc"] != op.result["lvc"]:
            return f"{space.name}@{number} on {node}: root {shown.body['root']}, was {op.result['root']}", None
        return "", decode(frozen.raw, space.registers)

    # ------------------------------------------------------------------ asking

    async def _on(self, node: str, path: str, params: Mapping[str, str] | None = None) -> JudgeReply:
        """A stale read from exactly this node, tried again while the node catches its breath after the faults."""
        params = {**(params or {}), "consistency": "stale"}
        return await patiently(lambda: self._door.get(node, path, params=params, timeout_s=5))


def _claims(rows: Iterable[dict[str, Any]], ops: Iterable[Op]) -> dict[int, dict[str, int]]:
    """Matches rollback records of the log to rollbacks of unknown outcome, by `id()`: the earliest with the same
    target.

    Without this, a later piece could start from a state that never existed and that no client had read. Two rollbacks
    of unknown outcome explain one LVC equally well until a client reads (tests/unit/chaos/test_rolling.py).
    """
    open_ops = sorted((op for op in ops if op.kind == "rollback" and op.outcome == "info"), key=lambda op: op.called)
    claims: dict[int, dict[str, int]] = {}
    for row in rows:
        for op in open_ops:
            same = op.args["to"] == row.get("snapshot") if "to" in op.args else op.args["lvc"] == row.get("to_lvc")
            if same and id(op) not in claims:
                claims[id(op)] = {"lvc": row["lvc"], "to_lvc": row["to_lvc"]}
                break
    return claims


def _name(op: Op) -> tuple[object, ...]:
    return (op.process, op.kind, op.called)
