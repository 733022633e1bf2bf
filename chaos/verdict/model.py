"""Sequential model of one space as a client sees it: registers, an LVC, an epoch, snapshots, rollbacks.

A register is a run of bytes that crosses a page boundary and repeats one number, so that a torn write shows. A state is
(moment, epoch, catalogue). `moment` stands for the whole past of (LVC, registers), because a rollback may go to any
LVC. `catalogue` stands for the snapshots. Both are interned, so a state is three small numbers.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Mapping
from dataclasses import replace
from typing import Any, NamedTuple

from lastgood_server.chaos.verdict.checker import STEPS_MAX, Verdict, check
from lastgood_server.chaos.verdict.history import Op

PAGE = 4096
COPIES = 40
SPAN = COPIES * 8
FIRST = PAGE - SPAN // 2  # half of a register lies on the next page
TORN = -1


def offset_of(register: int) -> int:
    return register * PAGE + FIRST


def length_of(registers: int) -> int:
    """Bytes to read so that all registers are in."""
    return offset_of(registers - 1) + SPAN


def encode(value: int) -> bytes:
    return value.to_bytes(8, "big") * COPIES


def decode(page_bytes: bytes, registers: int) -> tuple[int, ...]:
    """Values of all registers; never-written bytes are 0; `TORN` where the copies differ."""
    raw = page_bytes.ljust(length_of(registers), b"\0")
    values = []
    for register in range(registers):
        start = offset_of(register)
        span = raw[start : start + SPAN]
        values.append(int.from_bytes(span[:8], "big") if span == span[:8] * COPIES else TORN)
    return tuple(values)


class ModelState(NamedTuple):
    moment: int
    epoch: int
    catalogue: int


class PastOperations(NamedTuple):
    """Starting point for the next piece of a history. Operations must not refer to anything older.

    `moments`: the newest ones as (LVC, registers), the present one last. `snapshots`: the newest ones as (id, LVC,
    registers).
    """

    moments: tuple[tuple[int, tuple[int, ...]], ...]
    epoch: int
    snapshots: tuple[tuple[int, int, tuple[int, ...]], ...] = ()


class SpaceModel:
    """Model of one space for `checker.check`. One object a search: it interns."""

    def __init__(self) -> None:
        self._moments: list[tuple[int, int, tuple[int, ...]]] = []  # (moment before, lvc, values)
        self._catalogues: list[tuple[int, int, int, tuple[int, ...]]] = [(-1, -1, -1, ())]  # (rest, id, lvc, values)
        self._ids: dict[Hashable, int] = {}

    def start(self, *, values: tuple[int, ...], lvc: int, epoch: int) -> ModelState:
        return ModelState(self._moment(-1, lvc, values), epoch, 0)

    def resume(self, past: PastOperations) -> ModelState:
        """The state that `past` describes."""
        moment = -1
        for lvc, values in past.moments:
            moment = self._moment(moment, lvc, values)
        catalogue = 0
        for number, lvc, values in past.snapshots:
            catalogue = self._intern(self._catalogues, (catalogue, number, lvc, values))
        return ModelState(moment, past.epoch, catalogue)

    def past(self, state: ModelState, *, moments_max: int, snapshots_max: int) -> PastOperations:
        """Returns the input for `resume`, with at most these numbers of the newest moments and snapshots."""
        moments: list[tuple[int, tuple[int, ...]]] = []
        snapshots: list[tuple[int, int, tuple[int, ...]]] = []
        moment, catalogue = state.moment, state.catalogue
        while moment >= 0 and len(moments) < moments_max:
            moment, lvc, values = self._moments[moment]
            moments.append((lvc, values))
        while catalogue > 0 and len(snapshots) < snapshots_max:
            catalogue, number, lvc, values = self._catalogues[catalogue]
            snapshots.append((number, lvc, values))
        return PastOperations(tuple(reversed(moments)), state.epoch, tuple(reversed(snapshots)))

    # ------------------------------------------------------------------ for the checker

    def version(self, state: ModelState) -> int:
        return self._moments[state.moment][1]

    def ceiling(self, op: Op) -> int | None:
        if op.outcome != "ok" or "lvc" not in op.result:
            return None
        lvc = int(op.result["lvc"])
        return lvc - 1 if op.kind in ("write", "rollback") else int(op.result.get("from_lvc", lvc))

    def step(self, state: ModelState, op: Op) -> ModelState | None:
        if op.kind == "write":
            return self._write(state, op)
        if op.kind == "rollback":
            return self._rollback(state, op)
        if op.outcome != "ok":
            return None
        if op.kind == "fence":
            return self._fence(state, op)
        _, lvc, values = self._moments[state.moment]
        if op.kind == "read":
            seen = (tuple(op.result["values"]), op.result["lvc"], op.result["epoch"])
            return state if seen == (values, lvc, state.epoch) else None
        if op.kind == "snapshot":
            return self._snapshot(state, op)
        if op.kind == "pastread":
            at = self._at(state.moment, op.args["lvc"])
            return state if at is not None and at[1] == tuple(op.result["values"]) else None
        found = self._find(state.catalogue, op.args["id"])
        return state if found is not None and found[1] == tuple(op.result["values"]) else None

    # ------------------------------------------------------------------ operations

    def _write(self, state: ModelState, op: Op) -> ModelState | None:
        _, lvc, values = self._moments[state.moment]
        if not self._admitted(state, op):
            return state if op.outcome == "fail" else None
        if op.outcome == "fail":
            return None
        if op.result.get("lvc", lvc + 1) != lvc + 1 or op.result.get("epoch", state.epoch) != state.epoch:
            return None
        after = list(values)
        for register, value in op.args["values"].items():
            after[int(register)] = value
        return ModelState(self._moment(state.moment, lvc + 1, tuple(after)), state.epoch, state.catalogue)

    def _admitted(self, state: ModelState, op: Op) -> bool:
        """Whether the conditions hold; for a failure, whether they hold that would have failed with another code."""
        stale = op.args.get("epoch") is not None and op.args["epoch"] != state.epoch
        moved = op.args.get("if_lvc") is not None and op.args["if_lvc"] != self._moments[state.moment][1]
        if op.outcome == "fail":
            code = op.result.get("code")
            return not (stale if code == "stale_epoch" else moved and not stale)
        return not (stale or moved)

    def _snapshot(self, state: ModelState, op: Op) -> ModelState | None:
        _, lvc, values = self._moments[state.moment]
        if op.result["lvc"] != lvc or op.result["epoch"] != state.epoch:
            return None
        if self._find(state.catalogue, op.result["id"]) is not None:
            return None
        row = (state.catalogue, op.result["id"], lvc, values)
        return ModelState(state.moment, state.epoch, self._intern(self._catalogues, row))

    def _rollback(self, state: ModelState, op: Op) -> ModelState | None:
        _, lvc, _ = self._moments[state.moment]
        if not self._admitted(state, op):
            return state if op.outcome == "fail" else None
        if op.outcome == "fail":
            return None
        to = self._find(state.catalogue, op.args["to"]) if "to" in op.args else self._at(state.moment, op.args["lvc"])
        if to is None:
            return None
        expected = {"lvc": lvc + 1, "epoch": state.epoch + 1, "from_lvc": lvc, "to_lvc": to[0]}
        if any(op.result.get(name, value) != value for name, value in expected.items()):
            return None
        return ModelState(self._moment(state.moment, lvc + 1, to[1]), state.epoch + 1, state.catalogue)

    def _fence(self, state: ModelState, op: Op) -> ModelState | None:
        """Applies a bulk operation: raises the epoch, and rolls back to an LVC if the space has changed since."""
        _, lvc, _ = self._moments[state.moment]
        epoch, to_lvc = op.result["epoch"], op.args["lvc"]
        if epoch <= state.epoch or op.result["from_lvc"] != lvc:
            return None
        if to_lvc == lvc:
            return state._replace(epoch=epoch) if op.result["lvc"] == lvc else None
        to = self._at(state.moment, to_lvc)
        if to is None or op.result["lvc"] != lvc + 1:
            return None
        return ModelState(self._moment(state.moment, lvc + 1, to[1]), epoch, state.catalogue)

    # ------------------------------------------------------------------ the past

    def filed(self, state: ModelState, identity: int, lvc: int) -> ModelState | None:
        """The state with one more snapshot, which the store took by itself at `lvc`; None if there was no such LVC."""
        at = self._at(state.moment, lvc)
        if at is None:
            return None
        row = (state.catalogue, identity, lvc, at[1])
        return ModelState(state.moment, state.epoch, self._intern(self._catalogues, row))

    def values(self, state: ModelState) -> tuple[int, ...]:
        """The registers now."""
        return self._moments[state.moment][2]

    def _moment(self, before: int, lvc: int, values: tuple[int, ...]) -> int:
        return self._intern(self._moments, (before, lvc, values))

    def _intern(self, rows: list[Any], row: tuple[Any, ...]) -> int:
        key = (id(rows), row)
        if key not in self._ids:
            rows.append(row)
            self._ids[key] = len(rows) - 1
        return self._ids[key]

    def _at(self, moment: int, lvc: int) -> tuple[int, tuple[int, ...]] | None:
        while moment >= 0:
            before, at, values = self._moments[moment]
            if at == lvc:
                return at, values
            moment = before
        return None

    def _find(self, catalogue: int, snapshot: int) -> tuple[int, tuple[int, ...]] | None:
        while catalogue > 0:
            rest, found, lvc, values = self._catalogues[catalogue]
            if found == snapshot:
                return lvc, values
            catalogue = rest
        return None


JUDGED_FAILURES = frozenset({"conflict", "stale_epoch"})


def judged(ops: Iterable[Op]) -> list[Op]:
    """The operations that an order must explain: known outcomes that say something about the state, unknown changes.

    Reads and snapshots of unknown outcome, and refusals for other reasons, had no effect that anyone can see.
    """
    return [
        op
        for op in ops
        if op.outcome == "ok"
        or (op.outcome == "fail" and op.result.get("code") in JUDGED_FAILURES)
        or (op.outcome == "info" and op.kind in ("write", "rollback"))
    ]


def check_space(
    ops: Iterable[Op],
    *,
    values: tuple[int, ...],
    lvc: int,
    epoch: int,
    committed: Mapping[str, int] | None = None,
    steps_max: int = STEPS_MAX,
) -> Verdict:
    """Judges the history of one space that began with `values` at `lvc` and `epoch`.

    `committed` maps tx_id to LVC for every transaction that the node's own log of before-images names. It is a hint:
    an order in which exactly those unknown writes took effect is a proof; if there is none, all is open again.
    """
    return check_from(ops, PastOperations(((lvc, values),), epoch), committed=committed, steps_max=steps_max)


def check_from(
    ops: Iterable[Op],
    past: PastOperations,
    *,
    committed: Mapping[str, int] | None = None,
    rolled_back: Mapping[int, Mapping[str, int]] | None = None,
    steps_max: int = STEPS_MAX,
) -> Verdict:
    """The same for a history that goes on from `past`.

    `rolled_back`, with `committed`, says of rollbacks of unknown outcome (by `id()`) what the log has: `lvc` and
    `to_lvc`. Those that are not in it are left out of the hinted search.
    """
    every = judged(ops)
    if committed is not None:
        undone = {} if rolled_back is None else rolled_back
        known = [
            op for op in every if op.outcome != "info" or _in(op, committed, undone, everything=rolled_back is None)
        ]
        hinted = [_with_hint(op, committed, undone) for op in known]
        model = SpaceModel()
        found = check(hinted, model, model.resume(past), steps_max=steps_max)
        if found.ok:
            return found
    model = SpaceModel()
    return check(every, model, model.resume(past), steps_max=steps_max)


def _in(op: Op, committed: Mapping[str, int], undone: Mapping[int, object], *, everything: bool) -> bool:
    if op.kind == "rollback":
        return everything or id(op) in undone
    return op.args.get("tx_id") in committed


def _with_hint(op: Op, committed: Mapping[str, int], undone: Mapping[int, Mapping[str, int]]) -> Op:
    if op.outcome != "info":
        return op
    if op.kind == "rollback":
        return replace(op, result=dict(undone.get(id(op), {})))
    return replace(op, result={"lvc": committed[op.args["tx_id"]]})
