"""A sequential model of one space as a client sees it: its registers, LVC, epoch, snapshots and rollbacks.

A *register* is a range of bytes that crosses a page boundary and repeats one number, so that a torn write is visible.

A state is (moment, epoch, catalogue). `moment` is the head of a linked list of all versions, because a rollback can
target any LVC. `catalogue` is the head of a linked list of the snapshots. The list items are interned, so a state
consists of three small integers and is cheap to hash.

history.py describes the kinds of operations and their outcomes: `ok`, `fail` (refused) and `info` (unknown).
"""

from collections.abc import Hashable, Iterable, Mapping
from dataclasses import replace
from typing import Any, NamedTuple

from lastgood_server.chaos.verdict.checker import STEPS_MAX, Verdict, check
from lastgood_server.chaos.verdict.history import Op

PAGE = 4096  # the page size in bytes
COPIES = 40  # how often a register repeats its 8-byte value
SPAN = COPIES * 8  # the size of a register in bytes
FIRST = PAGE - SPAN // 2  # the offset of the first register, half of which lies on the next page
TORN = -1  # the value of a register whose copies differ


def offset_of(register: int) -> int:
    return register * PAGE + FIRST


def length_of(registers: int) -> int:
    """Returns how many bytes must be read from offset 0 to cover this many registers."""
    return offset_of(registers - 1) + SPAN


def encode(value: int) -> bytes:
    return value.to_bytes(8, "big") * COPIES


def decode(page_bytes: bytes, registers: int) -> tuple[int, ...]:
    """Returns the value of each register: 0 if it was never written, and `TORN` if its copies differ."""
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


class ModelCheckpoint(NamedTuple):
    """The starting point for the next piece of a history. Its operations must not refer to anything older.

    `moments` contains the recent versions as (LVC, values), ending with the current one. `snapshots` contains the
    recent snapshots as (ID, LVC, values).
    """

    moments: tuple[tuple[int, tuple[int, ...]], ...]
    epoch: int
    snapshots: tuple[tuple[int, int, tuple[int, ...]], ...] = ()


class SpaceModel:
    """The model of one space for `checker.check`. Use one instance per search, because it retains every state."""

    def __init__(self) -> None:
        # Each item is (previous moment or -1, LVC, values).
        self._moments: list[tuple[int, int, tuple[int, ...]]] = []
        # Each item is (previous catalogue, snapshot ID, LVC, values). Item 0 is the empty catalogue.
        self._catalogues: list[tuple[int, int, int, tuple[int, ...]]] = [(-1, -1, -1, ())]
        self._interned_indexes: dict[Hashable, int] = {}

    def start(self, *, values: tuple[int, ...], lvc: int, epoch: int) -> ModelState:
        return ModelState(self._intern_moment(-1, lvc, values), epoch, 0)

    def resume(self, checkpoint: ModelCheckpoint) -> ModelState:
        """Returns the state that the checkpoint describes."""
        moment = -1
        for lvc, values in checkpoint.moments:
            moment = self._intern_moment(moment, lvc, values)
        catalogue = 0
        for snapshot_id, lvc, values in checkpoint.snapshots:
            catalogue = self._intern(self._catalogues, (catalogue, snapshot_id, lvc, values))
        return ModelState(moment, checkpoint.epoch, catalogue)

    def checkpoint(self, state: ModelState, *, moments_max: int, snapshots_max: int) -> ModelCheckpoint:
        """Returns the input for `resume`, with at most these numbers of the newest moments and snapshots."""
        moments: list[tuple[int, tuple[int, ...]]] = []
        snapshots: list[tuple[int, int, tuple[int, ...]]] = []
        moment = state.moment
        catalogue = state.catalogue
        while moment >= 0 and len(moments) < moments_max:
            moment, lvc, values = self._moments[moment]
            moments.append((lvc, values))
        while catalogue > 0 and len(snapshots) < snapshots_max:
            catalogue, snapshot_id, lvc, values = self._catalogues[catalogue]
            snapshots.append((snapshot_id, lvc, values))
        return ModelCheckpoint(tuple(reversed(moments)), state.epoch, tuple(reversed(snapshots)))

    # ------------------------------------------------------------------ for the checker

    def version(self, state: ModelState) -> int:
        _, lvc, _ = self._moments[state.moment]
        return lvc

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
            observed = (tuple(op.result["values"]), op.result["lvc"], op.result["epoch"])
            return state if observed == (values, lvc, state.epoch) else None
        if op.kind == "snapshot":
            return self._snapshot(state, op)
        if op.kind == "pastread":
            version = self._find_version(state.moment, op.args["lvc"])
        else:
            version = self._find_snapshot(state.catalogue, op.args["id"])
        if version is None:
            return None
        _, expected_values = version
        return state if expected_values == tuple(op.result["values"]) else None

    # ------------------------------------------------------------------ operations

    def _write(self, state: ModelState, op: Op) -> ModelState | None:
        _, lvc, values = self._moments[state.moment]
        if not self._conditions_match_outcome(state, op):
            return None
        if op.outcome == "fail":
            return state
        if op.result.get("lvc", lvc + 1) != lvc + 1 or op.result.get("epoch", state.epoch) != state.epoch:
            return None
        new_values = list(values)
        for register, value in op.args["values"].items():
            new_values[int(register)] = value
        return ModelState(self._intern_moment(state.moment, lvc + 1, tuple(new_values)), state.epoch, state.catalogue)

    def _conditions_match_outcome(self, state: ModelState, op: Op) -> bool:
        """Returns whether the conditions of a change hold in `state`, or for a failure, fail with its error code."""
        has_stale_epoch = op.args.get("epoch") is not None and op.args["epoch"] != state.epoch
        has_conflict = op.args.get("if_lvc") is not None and op.args["if_lvc"] != self.version(state)
        if op.outcome != "fail":
            return not (has_stale_epoch or has_conflict)
        if op.result.get("code") == "stale_epoch":
            return has_stale_epoch
        return has_conflict and not has_stale_epoch

    def _snapshot(self, state: ModelState, op: Op) -> ModelState | None:
        _, lvc, values = self._moments[state.moment]
        if op.result["lvc"] != lvc or op.result["epoch"] != state.epoch:
            return None
        if self._find_snapshot(state.catalogue, op.result["id"]) is not None:
            return None
        row = (state.catalogue, op.result["id"], lvc, values)
        return ModelState(state.moment, state.epoch, self._intern(self._catalogues, row))

    def _rollback(self, state: ModelState, op: Op) -> ModelState | None:
        _, lvc, _ = self._moments[state.moment]
        if not self._conditions_match_outcome(state, op):
            return None
        if op.outcome == "fail":
            return state
        if "to" in op.args:
            target = self._find_snapshot(state.catalogue, op.args["to"])
        else:
            target = self._find_version(state.moment, op.args["lvc"])
        if target is None:
            return None
        target_lvc, target_values = target
        expected = {"lvc": lvc + 1, "epoch": state.epoch + 1, "from_lvc": lvc, "to_lvc": target_lvc}
        if any(op.result.get(name, value) != value for name, value in expected.items()):
            return None
        return ModelState(self._intern_moment(state.moment, lvc + 1, target_values), state.epoch + 1, state.catalogue)

    def _fence(self, state: ModelState, op: Op) -> ModelState | None:
        """Applies a bulk operation: raises the epoch, and rolls back to an LVC if the space has changed since."""
        _, lvc, _ = self._moments[state.moment]
        epoch = op.result["epoch"]
        to_lvc = op.args["lvc"]
        if epoch <= state.epoch or op.result["from_lvc"] != lvc:
            return None
        if to_lvc == lvc:
            return state._replace(epoch=epoch) if op.result["lvc"] == lvc else None
        target = self._find_version(state.moment, to_lvc)
        if target is None or op.result["lvc"] != lvc + 1:
            return None
        _, target_values = target
        return ModelState(self._intern_moment(state.moment, lvc + 1, target_values), epoch, state.catalogue)

    # ------------------------------------------------------------------ versions and snapshots

    def filed(self, state: ModelState, snapshot_id: int, lvc: int) -> ModelState | None:
        """Returns the state plus a snapshot that the store took automatically at `lvc`, or None for an unknown LVC."""
        version = self._find_version(state.moment, lvc)
        if version is None:
            return None
        _, values = version
        row = (state.catalogue, snapshot_id, lvc, values)
        return ModelState(state.moment, state.epoch, self._intern(self._catalogues, row))

    def values(self, state: ModelState) -> tuple[int, ...]:
        """Returns the current values of the registers."""
        _, _, values = self._moments[state.moment]
        return values

    def _intern_moment(self, previous_moment: int, lvc: int, values: tuple[int, ...]) -> int:
        return self._intern(self._moments, (previous_moment, lvc, values))

    def _intern(self, rows: list[Any], row: tuple[Any, ...]) -> int:
        """Returns the index of `row` in `rows`, appending it if it is new."""
        key = (id(rows), row)
        if key not in self._interned_indexes:
            rows.append(row)
            self._interned_indexes[key] = len(rows) - 1
        return self._interned_indexes[key]

    def _find_version(self, moment: int, lvc: int) -> tuple[int, tuple[int, ...]] | None:
        while moment >= 0:
            previous_moment, moment_lvc, values = self._moments[moment]
            if moment_lvc == lvc:
                return moment_lvc, values
            moment = previous_moment
        return None

    def _find_snapshot(self, catalogue: int, snapshot_id: int) -> tuple[int, tuple[int, ...]] | None:
        while catalogue > 0:
            previous_catalogue, candidate_id, lvc, values = self._catalogues[catalogue]
            if candidate_id == snapshot_id:
                return lvc, values
            catalogue = previous_catalogue
        return None


JUDGED_FAILURES = frozenset({"conflict", "stale_epoch"})


def judged(ops: Iterable[Op]) -> list[Op]:
    """Selects the operations that an order must explain: successes, failed conditions and unknown changes.

    Reads and snapshots with an unknown outcome, and refusals for other reasons, have no observable effect.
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
    """Checks the history of one space that began with `values` at `lvc` and `epoch`.

    `committed` maps the ID of each transaction in the node's undo log to its LVC. It is only a hint. The first search
    considers just the unknown writes that it lists; if that finds no order, a second search considers all of them.
    """
    return check_from(ops, ModelCheckpoint(((lvc, values),), epoch), committed=committed, steps_max=steps_max)


def check_from(
    ops: Iterable[Op],
    checkpoint: ModelCheckpoint,
    *,
    committed: Mapping[str, int] | None = None,
    rolled_back: Mapping[int, Mapping[str, int]] | None = None,
    steps_max: int = STEPS_MAX,
) -> Verdict:
    """Like `check_space`, but for a history that continues from a checkpoint.

    `rolled_back` extends the hint in `committed`. It maps the `id()` of an unknown rollback to the `lvc` and `to_lvc`
    of its undo record. If it is given, the first search omits all other unknown rollbacks.
    """
    relevant_ops = judged(ops)
    if committed is not None:
        logged_rollbacks = {} if rolled_back is None else rolled_back
        logged_ops = [
            op
            for op in relevant_ops
            if op.outcome != "info"
            or _is_in_log(op, committed, logged_rollbacks, include_all_rollbacks=rolled_back is None)
        ]
        hinted_ops = [_with_hint(op, committed, logged_rollbacks) for op in logged_ops]
        model = SpaceModel()
        verdict = check(hinted_ops, model, model.resume(checkpoint), steps_max=steps_max)
        if verdict.ok:
            return verdict
    model = SpaceModel()
    return check(relevant_ops, model, model.resume(checkpoint), steps_max=steps_max)


def _is_in_log(
    op: Op, committed: Mapping[str, int], logged_rollbacks: Mapping[int, object], *, include_all_rollbacks: bool
) -> bool:
    if op.kind == "rollback":
        return include_all_rollbacks or id(op) in logged_rollbacks
    return op.args.get("tx_id") in committed


def _with_hint(op: Op, committed: Mapping[str, int], logged_rollbacks: Mapping[int, Mapping[str, int]]) -> Op:
    """Returns an operation with an unknown outcome as a copy that has the result from the undo log."""
    if op.outcome != "info":
        return op
    if op.kind == "rollback":
        return replace(op, result=dict(logged_rollbacks.get(id(op), {})))
    return replace(op, result={"lvc": committed[op.args["tx_id"]]})
