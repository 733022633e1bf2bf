"""Feeds each entry, when the first node applies it, to the model of `chaos/verdict/model.py`, in log order.

The order is known, so no search is needed. Each operation and its outcome must be a step of the model, and the node's
bytes must then equal the model's. `checker.py` compares nodes that apply the entry later with the first. All states are
kept for the whole run, to check the clients' answers against them.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from lastgood_server.chaos.sim.cluster.deadlines import DeadlinesTruth
from lastgood_server.chaos.sim.cluster.digest import Look, Memory, encoded_crc
from lastgood_server.chaos.sim.cluster.keys import KeysTruth
from lastgood_server.chaos.sim.cluster.locks import LocksTruth
from lastgood_server.chaos.sim.cluster.many import ManyTruth
from lastgood_server.chaos.sim.cluster.past import PastTruth
from lastgood_server.chaos.sim.cluster.planned import PlannedTruth
from lastgood_server.chaos.sim.cluster.updates import UpdatesTruth
from lastgood_server.chaos.verdict.history import Op
from lastgood_server.chaos.verdict.model import (
    FIRST,
    PAGE,
    SPAN,
    ModelState,
    SpaceModel,
    decode,
    encode,
    length_of,
    offset_of,
)
from lastgood_server.node.log.commands import (
    AbortUpdateOp,
    Authored,
    BulkSnapshotOp,
    Command,
    Configure,
    ConfirmUpdateOp,
    CreateSpaceOp,
    DeleteSnapshotOp,
    DeleteSpaceOp,
    DeleteUnchangedOp,
    ExpireOp,
    ExpiringCreateOp,
    ExpiringTx,
    ExtendUpdateOp,
    GrowUpdateOp,
    Ident,
    JointTx,
    Key,
    KvOp,
    LogOperation,
    OpenHeldUpdateOp,
    OpenUpdateOp,
    PinSnapshotOp,
    PrepareSpacesOp,
    PurgeOp,
    RaiseLevel,
    RecallOp,
    RecallSpacesOp,
    ReplaceSpacesOp,
    RestoreSpaceOp,
    RollbackKvOp,
    RollbackOp,
    RollbackSpacesOp,
    SetPolicyOp,
    StagePart,
    TakeSnapshotsOp,
    Tx,
    spaces_of,
)
from lastgood_server.node.log.levels import LASTING_COUNTERS
from lastgood_server.node.log.results import (
    Refusal,
    Replayed,
    RollbackDone,
    SnapshotsDone,
    SpaceDone,
    TxDone,
    UpdateInfo,
)
from lastgood_server.node.machine import StateMachine
from lastgood_server.node.pages.damage import RottenPage
from lastgood_server.node.rollback.catch_up import resolved
from lastgood_server.node.snapshots.policy import lately_max
from lastgood_server.node.snapshots.retention import labelled_rings, unlabelled_rings
from lastgood_server.node.state.idempotency import NOT_STORED
from lastgood_server.node.state.space import MOMENT, SnapshotState, SpaceState
from lastgood_server.node.undo.record import Context

REGISTERS = 4
BYTES = length_of(REGISTERS)
ZEROS = (0,) * REGISTERS
Bad = Callable[[str, str], None]
Writes = list[tuple[int, Any]]
DELETES = (DeleteSpaceOp, DeleteUnchangedOp)
ON_UPDATES = (OpenUpdateOp, OpenHeldUpdateOp, ExtendUpdateOp, GrowUpdateOp, ConfirmUpdateOp, AbortUpdateOp)


@dataclass
class SnapshotTruth:
    """A snapshot when it was first seen. `crc`: of its leaves; `after`: dirtiness that a rollback to it restores."""

    lvc: int
    values: tuple[int, ...]
    crc: int | None
    after: Context
    label: str | None
    reason: str


@dataclass
class SpaceTruth:
    """One space from its creation on, under one uid. Columns by LVC."""

    name: str
    uid: int
    model: SpaceModel
    state: ModelState
    start: tuple[tuple[int, ...], int, int]  # values, lvc, epoch
    values: dict[int, tuple[int, ...]] = field(default_factory=dict)
    epochs: dict[int, set[int]] = field(default_factory=dict)  # that it had at an LVC
    tx_ids: dict[int, str] = field(default_factory=dict)
    contexts: dict[int, Context] = field(default_factory=dict)
    snapshots: dict[int, SnapshotTruth] = field(default_factory=dict)
    alive: dict[int, tuple[bool, int | None]] = field(default_factory=dict)  # living snapshot -> pinned, due_ms
    crcs: list[tuple[int, int | None]] = field(default_factory=list)  # (index, crc of the live state), ascending
    followed: int = 0  # number of the newest bulk operation that the first node had followed after the last entry
    away: bool = False  # it was deleted, and may be back
    before: int = 0  # newest snapshot of before it was made again: until the update over it ends these stay

    @property
    def lvc(self) -> int:
        return self.model.version(self.state)


class Truth:
    """The order of everything. `bad(invariant, text)` takes what contradicts itself, `now_s` is virtual time."""

    def __init__(self, bad: Bad, now_s: Callable[[], float] = lambda: 0.0) -> None:
        self.bad = self._bad = bad
        self.level = 1
        self.updates = UpdatesTruth(self)
        self.many = ManyTruth(self)
        self.planned = PlannedTruth(self)
        self.keys = KeysTruth(self)
        self.deadlines = DeadlinesTruth(self)
        self.locks = LocksTruth(bad, now_s)
        self.past: PastTruth | None = None  # in runs with an archive
        self.after_entry: Callable[[int, StateMachine], None] = lambda index, machine: None
        self.trades: set[str] = set()  # IDs of committed atomic saves
        self.spaces: dict[int, SpaceTruth] = {}
        self.living: dict[str, SpaceTruth] = {}
        self.transactions: dict[str, tuple[int, int]] = {}  # tx_id -> uid, lvc
        self.rollbacks: dict[str, RollbackDone] = {}  # reason -> what became of it
        self.epochs: dict[str, int] = {}  # name -> highest epoch that it ever had
        self.idents: dict[object, tuple[int, int]] = {}  # key or seat -> checksum of what was decided, replicated ms
        self.now_ms = 0
        self.implied: list[Op] = []  # rollbacks that no client asked for by that name, for the judge of histories
        self.reads: dict[int, dict[str, Read]] = {}  # index at which many spaces changed -> what each reads then
        self.memory: Memory = {}  # of all looks of this run
        self._stages: dict[str, dict[int, Writes]] = {}
        self._expected: dict[int, Context] = {}  # uid -> dirtiness that a rollback of this entry restores
        self._deleted: set[str] = set()  # spaces in which this entry deleted or unpinned a snapshot
        self._touched: set[str] = set()  # spaces that the present operation is about, besides those that it names
        self._now_s, self._before_s = now_s, 0.0  # virtual time, and that of the last entry

    # ---------------------------------------------------------------- one entry

    def entry(self, index: int, command: Command, outcomes: list[Any], machine: StateMachine) -> None:
        """One entry with what the first node that applied it answered and became."""
        registry = machine.registry
        if command.stamp_ms > self.now_ms:
            self.now_ms = command.stamp_ms
        lvc_before = {uid: truth.lvc for uid, truth in self.spaces.items() if uid in registry.by_uid}
        touched: Counter[str] = Counter()
        self._expected, self._deleted = {}, set()
        implied = len(self.implied)
        self.updates.is_disk_full = command.is_disk_full
        self.deadlines.begin_entry(index, command, self.updates.count_downtime(command))
        self.updates.expire(index, machine)
        touched.update(self._touched)
        for operation, outcome in zip(command.operations, outcomes, strict=True):
            self._touched = set()
            self.deadlines.begin_operation(index, operation)
            if self.past is not None:
                self.past.begin(operation, command.wall_ms, machine)
            self._operation(index, operation, outcome, machine)
            touched.update(self._touched.union(_names(operation, outcome)))
        self._touched = set()
        shown = {
            uid: resolved(registry, space) if space.gone is None else space for uid, space in registry.by_uid.items()
        }
        for uid, space in shown.items():
            truth = self.spaces.get(uid)
            if truth is not None:
                late = truth.followed != registry.by_uid[uid].seen or space is not registry.by_uid[uid]
                truth.followed = registry.by_uid[uid].seen
                self._taken(index, truth, space, lvc_before.get(uid, truth.start[1]), touched.get(space.name, 0), late)
        living = {name: truth.uid for name, truth in self.living.items()}
        if (there := {name: space.uid for name, space in registry.by_name.items()}) != living:
            self._bad("6 all or nothing", f"after entry {index} there are {there}, the log says {living}")
            return
        for name, truth in self.living.items():
            self._look(index, truth, shown[truth.uid], machine, touched=touched[name])
        if len(self.implied) > implied:
            self.reads[index] = {name: Read.of(truth) for name, truth in self.living.items()}
        if len(outcomes) == 1 and type(outcomes[0]) is SnapshotsDone and type(command.operations[0]) is TakeSnapshotsOp:
            self._look_at_cut(index, command.operations[0], machine)
        late = [space.name for space in registry.by_name.values() if space.lvc != shown[space.uid].lvc]
        if late and not registry.bulk.pending:
            self._bad("6 many", f"after entry {index} {late} have yet to go back, and have no turn")
        self.planned.note(index, command.wall_ms)
        self.updates.look(index, machine, shown)
        self.deadlines.look(index, machine)
        self.locks.look(index, machine)
        self.keys.look(index, machine)
        self.after_entry(index, machine)
        self._before_s = self._now_s()

    def _look(self, index: int, truth: SpaceTruth, space: SpaceState, machine: StateMachine, *, touched: int) -> None:
        """The node's own counters after the entry, and the bytes of what so many operations of it were about."""
        where = f"{space.name} (uid {space.uid}) after entry {index}"
        if (space.uid, space.lvc, space.epoch) != (truth.uid, truth.lvc, truth.state.epoch):
            found = f"uid {space.uid} lvc {space.lvc} epoch {space.epoch}"
            self._bad("4 versions", f"{where}: {found}, expected {truth.uid} {truth.lvc} {truth.state.epoch}")
            return
        if not touched:
            return
        if (wrong := Read.of(truth).differs(machine, space.name)) is not None:
            self._bad("6 all or nothing", f"{where}: {wrong}")
        if touched > 1:
            truth.contexts.pop(space.lvc, None)
            return
        truth.contexts[space.lvc] = context = space.context()
        wanted = self._expected.get(space.uid)
        if wanted is not None and not wanted.last_snapshot and self.level >= LASTING_COUNTERS:
            wanted = wanted._replace(last_snapshot=space.snapshot_seq)  # the rollback's snapshot activates the counters
        if wanted is not None and context != wanted:
            self._bad("6 rollback", f"{where}: dirtiness is {context}, that of the target was {wanted}")

    def _look_at_cut(self, index: int, cut: Any, machine: StateMachine) -> None:
        """Right after an entry that did nothing but to take these snapshots each reads as its space does."""
        names = cut.spaces or [truth.name for truth in self.many.below(cut.prefix or "")]
        for name in names if cut.label is not None else ():
            if (wrong := Read.of(self.living[name]).differs(machine, name, f"@{cut.label}")) is not None:
                self._bad("5 snapshots", f"{name}@{cut.label} after entry {index}: {wrong}")

    def _taken(
        self, index: int, truth: SpaceTruth, space: SpaceState, lvc_before: int, touches: int, late: bool
    ) -> None:
        """Snapshots that this entry left behind, and whether those that are gone may be gone. `late`: the node has just
        followed a bulk operation or has yet to, so the timers of what that took begin with the next entry."""
        fresh = False
        for identity in reversed(space.snapshots):
            if identity in truth.snapshots:
                break
            fresh = True
            self._snapshot(index, truth, space.snapshots[identity])
        if (fresh and space.lvc != lvc_before) or touches > 1:
            truth.contexts.pop(lvc_before, None)  # one may have been taken before the LVC moved on
        elif fresh and not touches:
            truth.contexts[space.lvc] = space.context()
        self._gone(index, truth, space, late)

    def _gone(self, index: int, truth: SpaceTruth, space: SpaceState, late: bool) -> None:
        """Checks expiry by replicated time, rings and pins: exactly the snapshots that had to expire are gone."""
        ring = space.policy.ring
        for identity, (pinned, due_ms) in truth.alive.items():
            if identity in space.snapshots or space.name in self._deleted:
                continue
            over = any(len(kept) >= ring for kept in unlabelled_rings(space, self.level))
            over = over or len(space.ring("automatic")) >= lately_max(space.policy)
            over = over or any(len(kept) >= (space.policy.labelled or 1) for kept in labelled_rings(space, self.level))
            if pinned or not (over or (due_ms is not None and due_ms <= self.now_ms)):
                text = f"{space.name}@{identity} (pinned {pinned}, due {due_ms}) is gone at {self.now_ms} ms"
                self._bad("5 snapshots", f"entry {index}: {text}")
        truth.alive = {identity: (bool(s.pins) or s.covered, s.due_ms) for identity, s in space.snapshots.items()}
        for identity, (pinned, due_ms) in truth.alive.items():
            if not pinned and due_ms is not None and due_ms <= self.now_ms and not late:
                self._bad(
                    "2 expiry", f"entry {index}: {space.name}@{identity} was due at {due_ms}, it is {self.now_ms} ms"
                )

    def _snapshot(self, index: int, truth: SpaceTruth, snapshot: SnapshotState) -> None:
        facts = snapshot.facts
        values = truth.values.get(facts.lvc)
        if values is None or (facts.epoch not in truth.epochs[facts.lvc] and facts.reason != MOMENT):
            text = (
                f"{truth.name}@{facts.id} of entry {index} is of lvc {facts.lvc} epoch {facts.epoch}, which never was"
            )
            self._bad("5 snapshots", text)
            return
        filed = truth.model.filed(truth.state, facts.id, facts.lvc)
        truth.state = filed or truth.state
        # That of a rollback to a time may yet get an older state.
        crc = None if facts.reason == MOMENT else Look(self.memory).sum_of(snapshot.leaves)
        truth.snapshots[facts.id] = SnapshotTruth(facts.lvc, values, crc, snapshot.after, facts.label, facts.reason)

    # ---------------------------------------------------------------- operations

    def _operation(self, index: int, operation: LogOperation, outcome: Any, machine: StateMachine) -> None:
        replayed = isinstance(outcome, Replayed)
        ident = operation.request_id if isinstance(operation, Configure) else getattr(operation, "ident", None)
        ident = ident.ident if isinstance(ident, Authored) else ident
        if ident is not None and not self._decided(index, ident, outcome, machine):
            return
        if replayed or not self.locks.operation(index, operation, outcome):
            return
        kind = type(operation)
        if kind is StagePart and not isinstance(outcome, Refusal):
            self._stages.setdefault(operation.stage, {})[operation.part] = operation.writes
        elif kind is Tx:
            self._tx(index, operation, outcome)
        elif kind is ExpiringTx:
            self._tx(index, operation, outcome)
            if isinstance(outcome, TxDone):
                self.deadlines.requested(index, operation.space, operation.ttl_ms, outcome)
        elif kind is ExpireOp:
            self.deadlines.requested(index, operation.space, operation.ttl_ms, outcome)
        elif kind is JointTx and not isinstance(outcome, Refusal):
            self.trades.add(operation.tx_id)
            for part, (name, _, epoch, lvc) in zip(operation.parts, outcome.versions, strict=True):
                self._tx(index, part, TxDone(lvc, epoch, 0, f"{operation.tx_id} in {name}"))
        elif kind is RollbackOp:
            self._rollback(index, operation, outcome, machine)
        elif kind is RecallOp and isinstance(outcome, RollbackDone):
            self._recall(index, operation, outcome)
        elif kind in (CreateSpaceOp, ExpiringCreateOp) and isinstance(outcome, SpaceDone) and outcome.created:
            self._create(index, operation, outcome)
            if kind is ExpiringCreateOp:
                self.deadlines.requested(index, operation.space, operation.ttl_ms, outcome)
        elif kind in DELETES and not isinstance(outcome, Refusal):
            self._epoch_first(index, operation, outcome)
            self._check_etag(index, getattr(operation, "etag", None), self.living[operation.space])
            self.many.set_aside(self.living[operation.space])
        elif kind is RestoreSpaceOp:
            self._restore(index, operation, outcome)
        elif kind is PurgeOp:
            self.many.purged()
        elif kind is RaiseLevel:
            self.level = max(self.level, operation.build.level)
        elif kind is RollbackSpacesOp:
            self.keys.operation(index, operation, outcome)
            self.many.rolled_back(index, operation, outcome, machine)
        elif kind in (PrepareSpacesOp, RecallSpacesOp) and not isinstance(outcome, Refusal):
            self.planned.recalled(operation)
            self._deleted.update(self.spaces[one.uid].name for one in operation.spaces)
        elif isinstance(operation, ReplaceSpacesOp):
            self.planned.replaced(index, operation, outcome)
        elif kind is TakeSnapshotsOp and isinstance(outcome, SnapshotsDone):
            self._cut(index, outcome)
            self.many.taken(index, operation, outcome)
        elif kind is BulkSnapshotOp and isinstance(outcome, SnapshotsDone):
            self.touch(space.name for space in self.many.below(operation.prefix) if space.uid <= operation.counter)
        elif kind in (DeleteSnapshotOp, PinSnapshotOp, *DELETES, SetPolicyOp):  # after these others may have to go
            self._deleted.add(operation.space)
            self._epoch_first(index, operation, outcome)
        elif kind in ON_UPDATES:
            self.keys.operation(index, operation, outcome)
            self.updates.operation(index, operation, outcome, machine)
        elif kind in (KvOp, RollbackKvOp):
            self.keys.operation(index, operation, outcome)

    def _decided(self, index: int, ident: Ident, outcome: Any, machine: StateMachine) -> bool:
        """Exactly once: a request that was decided is answered with that, and has no effect again."""
        name = ("key", ident.key) if isinstance(ident, Key) else ("seat", ident.session, ident.seq)
        known = self.idents.get(name)
        if isinstance(outcome, Replayed):
            if known is None:
                self._bad("8 exactly once", f"entry {index}: {name} is answered from the past, but was never decided")
            elif known[0] != encoded_crc(outcome.result):
                self._bad("8 exactly once", f"entry {index}: {name} is answered with {outcome.result}, not as decided")
            return False
        code = outcome.code if isinstance(outcome, Refusal) else None
        if code in ("idempotency_conflict", "rate_limited") or (code == "gone" and name[0] == "seat"):
            return False
        if known is not None and self.now_ms < known[1] + machine.registry.limits.key_ttl_ms:
            self._bad("8 exactly once", f"entry {index}: {name} was decided before, now again as {outcome}")
        if code not in NOT_STORED:
            self.idents[name] = (encoded_crc(outcome), self.now_ms)
        return True

    def _epoch_first(self, index: int, operation: Any, outcome: Any) -> bool:
        """A stale epoch is refused, and before anything else is looked at. False when it was stale."""
        truth = self.living.get(operation.space)
        if truth is None or operation.epoch is None:
            return True
        stale = operation.epoch != truth.state.epoch
        said = isinstance(outcome, Refusal) and outcome.code == "stale_epoch"
        if stale != said:
            what = outcome if isinstance(outcome, Refusal) else type(outcome).__name__
            text = f"epoch {operation.epoch} was named in {truth.state.epoch} of {truth.name} and answered {what}"
            self._bad("4 stale epoch", f"entry {index}: {text}")
        return not stale

    def _check_etag(self, index: int, etag: tuple[int, int, int] | None, truth: SpaceTruth) -> None:
        """Checks the If-Match of a change that was applied."""
        if etag is not None and etag != (truth.uid, truth.state.epoch, truth.lvc):
            self._bad("8 conditions", f"entry {index}: If-Match {etag} let through at lvc {truth.lvc} of {truth.name}")

    def _tx(self, index: int, tx: Tx, outcome: Any) -> None:
        parts = self._stages.pop(tx.stage, {}) if tx.stage is not None else {}
        truth = self.living.get(tx.space)
        if not self._epoch_first(index, tx, outcome) or truth is None:
            return
        if isinstance(outcome, Refusal):
            if outcome.code == "conflict" and tx.lvc is not None and tx.lvc == truth.lvc and not tx.pages:
                self._bad("8 refused", f"entry {index}: refused as {outcome}, but if.lvc {tx.lvc} held")
            return
        if not isinstance(outcome, TxDone):
            self._bad("8 outcome", f"entry {index}: a transaction answered {outcome}")
            return
        self._check_etag(index, tx.etag, truth)
        writes = [row for number in sorted(parts) for row in parts[number]] + list(tx.writes)
        before = truth.model.values(truth.state)
        after = values_after(before, writes, tx.size)
        changed = {r: after[r] for r in range(REGISTERS) if after[r] != before[r]}
        args = {"values": changed, "epoch": tx.epoch, "if_lvc": tx.lvc}
        self._step(index, truth, "write", args, {"lvc": outcome.lvc, "epoch": outcome.epoch})
        truth.tx_ids[outcome.lvc] = outcome.tx_id
        if self.past is not None:
            self.past.wrote(truth, writes, tx.size)
        if outcome.tx_id in self.transactions:
            there = self.transactions[outcome.tx_id]
            text = f"entry {index} applies {outcome.tx_id} at lvc {outcome.lvc}, it is at {there} already"
            self._bad("8 exactly once", text)
        self.transactions[outcome.tx_id] = (truth.uid, outcome.lvc)

    def _step(self, index: int, truth: SpaceTruth, kind: Any, args: dict[str, Any], result: dict[str, Any]) -> None:
        """Runs one step of the model. A step that the model refuses is a violation."""
        op = Op(0, kind, truth.name, args, 0.0, 0.0, "ok", result)
        state = truth.model.step(truth.state, op)
        if state is None:
            at = f"lvc {truth.lvc} epoch {truth.state.epoch}"
            self._bad(
                "4 versions" if kind == "write" else "6 rollback", f"entry {index}: {kind} {args} at {at}: {result}"
            )
            return
        truth.state = state
        self._note(truth)
        if self.past is not None and kind != "write":
            self.past.went_back(truth, args["lvc"] if "lvc" in args else result["to_lvc"])

    def _note(self, truth: SpaceTruth) -> None:
        lvc, epoch = truth.lvc, truth.state.epoch
        truth.values[lvc] = truth.model.values(truth.state)
        truth.epochs.setdefault(lvc, set()).add(epoch)
        self.epochs[truth.name] = max(self.epochs.get(truth.name, 0), epoch)

    def _rollback(self, index: int, rollback: RollbackOp, outcome: Any, machine: StateMachine) -> None:
        truth = self.living.get(rollback.space)
        if not self._epoch_first(index, rollback, outcome) or truth is None or not isinstance(outcome, RollbackDone):
            return
        done = {"lvc": outcome.lvc, "epoch": outcome.epoch, "from_lvc": outcome.from_lvc, "to_lvc": outcome.to_lvc}
        if outcome.epoch <= self.epochs.get(truth.name, 0):
            self._bad("4 epochs", f"entry {index}: epoch {outcome.epoch} of {truth.name} was there before")
        if rollback.reason is not None:
            self.rollbacks[rollback.reason] = outcome
        args: dict[str, Any] = {"lvc": outcome.to_lvc}
        snapshot = truth.snapshots.get(outcome.snapshot) if outcome.snapshot is not None else None
        if snapshot is not None:
            args = {"to": outcome.snapshot}
        elif rollback.to_lvc is not None and rollback.to_lvc != outcome.to_lvc:
            self._bad("6 rollback", f"entry {index}: asked for lvc {rollback.to_lvc}, answered {outcome.to_lvc}")
        expected = snapshot.after if snapshot is not None else truth.contexts.get(outcome.to_lvc)
        present, seen = outcome.to_lvc == outcome.from_lvc, max(truth.snapshots, default=0)
        if snapshot is None and present and outcome.left_snapshot != seen + 1:
            expected = None  # a timer of this very entry took one first: the present has its dirtiness (seed 465)
        if expected is not None:
            self._expected[truth.uid] = expected
        self._step(index, truth, "rollback", {**args, "epoch": rollback.epoch, "if_lvc": rollback.if_lvc}, done)

    def _recall(self, index: int, recall: RecallOp, outcome: RollbackDone) -> None:
        """A rollback to a state from an archive."""
        truth = self.living[recall.space]
        if self.past is not None:
            self.past.recalled(index, truth, recall.lvc, self.living[recall.from_space])
        done = {"lvc": outcome.lvc, "epoch": outcome.epoch, "from_lvc": outcome.from_lvc, "to_lvc": outcome.to_lvc}
        self._step(index, truth, "rollback", {"lvc": recall.lvc, "epoch": recall.epoch, "if_lvc": recall.if_lvc}, done)

    def go_back(self, index: int, truth: SpaceTruth, snapshot: int, lvc: int) -> None:
        """The end of an update brought the space back to that snapshot, which is of that LVC."""
        known = truth.snapshots.get(snapshot)
        if known is not None:
            self._expected[truth.uid] = known.after
        done = {"lvc": truth.lvc + 1, "epoch": truth.state.epoch + 1, "from_lvc": truth.lvc, "to_lvc": lvc}
        self._roll_back(index, truth, "rollback", {"lvc": lvc}, done)

    def fence(self, index: int, truth: SpaceTruth, lvc: int, epoch: int) -> None:
        """Many spaces have that epoch now; one that has changed since the LVC goes back there."""
        if epoch <= self.epochs.get(truth.name, 0):
            self._bad("4 epochs", f"entry {index}: epoch {epoch} of {truth.name} was there before")
        done = {"lvc": truth.lvc + (lvc != truth.lvc), "epoch": epoch, "from_lvc": truth.lvc}
        self._roll_back(index, truth, "fence", {"lvc": lvc}, done)

    def touch(self, names: Iterable[str]) -> None:
        """The present operation does something to these spaces."""
        self._touched.update(names)

    def _roll_back(self, index: int, truth: SpaceTruth, kind: Any, args: dict[str, Any], done: dict[str, int]) -> None:
        self.touch([truth.name])
        self._step(index, truth, kind, args, done)
        self.implied.append(Op(-index, kind, truth.name, args, self._before_s, self._now_s(), "ok", done))

    def released(self, uid: int) -> None:
        """No update needs the snapshots any more that updates took of it, or those of before it was made again: from
        this entry on they may go."""
        space = self.spaces[uid]
        for identity, (_, due_ms) in space.alive.items():
            if space.snapshots[identity].reason == "update" or identity <= space.before:
                space.alive[identity] = (False, due_ms)
        space.before = 0

    def _restore(self, index: int, restore: RestoreSpaceOp, outcome: Any) -> None:
        if (
            isinstance(outcome, Refusal)
            and outcome.code == "update_in_progress"
            and self.updates.has_left(restore.space)
        ):
            return  # it may have lost the snapshot that it needs to rejoin its update
        self.many.restored(index, restore, outcome)
        if isinstance(outcome, SpaceDone) and (space := self.living.get(restore.space)) is not None:
            self.updates.rejoin(space)
            self.deadlines.restored(space)

    def _create(self, index: int, create: CreateSpaceOp, outcome: SpaceDone) -> None:
        info = outcome.info
        if info.uid in self.spaces:
            truth = self.many.made_again(index, outcome)
            self.deadlines.recreated(info.uid)
            if info.lvc != truth.lvc:
                args = {"values": dict(enumerate(ZEROS)), "epoch": None, "if_lvc": None}
                self._roll_back(index, truth, "write", args, {"lvc": info.lvc, "epoch": info.epoch})
            return
        highest = max([*self.epochs.values(), *self.spaces], default=0)
        if info.uid <= highest or info.epoch != info.uid:
            self._bad(
                "4 epochs",
                f"entry {index}: {info.name} begins as uid {info.uid} epoch {info.epoch}, {highest} was there",
            )
        values = ZEROS
        if create.from_space is not None:
            source = self._snapshot_of(create.from_space, create.from_snapshot or "", info.lvc)
            if source is None:
                self._bad(
                    "5 snapshots", f"entry {index}: {info.name} is forked from {create.from_snapshot}, which never was"
                )
                return
            values = source
        model = SpaceModel()
        start = model.start(values=values, lvc=info.lvc, epoch=info.epoch)
        truth = SpaceTruth(info.name, info.uid, model, start, (values, info.lvc, info.epoch))
        self.spaces[info.uid] = self.living[info.name] = truth
        self._note(truth)
        if self.past is not None:
            self.past.created(truth, self.living.get(create.from_space or ""))

    def _snapshot_of(self, name: str, ref: str, lvc: int) -> tuple[int, ...] | None:
        """Values of a space's snapshot; a label names one of that LVC."""
        truth = self.living.get(name)
        if truth is None:
            return None
        if not ref.startswith("@"):
            snapshot = truth.snapshots.get(int(ref))
            if snapshot is not None:
                return snapshot.values if snapshot.lvc == lvc else None
        return truth.values.get(lvc)

    def _cut(self, index: int, done: SnapshotsDone) -> None:
        for info in done.snapshots:
            truth = self.living.get(info.space)
            if truth is None or (info.uid, info.lvc, info.epoch) != (truth.uid, truth.lvc, truth.state.epoch):
                self._bad(
                    "5 snapshots", f"entry {index}: the cut holds {info.space} at lvc {info.lvc} epoch {info.epoch}"
                )


class Read(NamedTuple):
    """The expected result of reading a space."""

    values: tuple[int, ...]
    lvc: int
    epoch: int

    @classmethod
    def of(cls, truth: SpaceTruth) -> Read:
        return cls(truth.model.values(truth.state), truth.lvc, truth.state.epoch)

    def differs(self, machine: StateMachine, name: str, snapshot: str | None = None) -> str | None:
        """Describes how a node's read differs. A read of a rotten page must be refused; invariant 9 checks that."""
        try:
            read = machine.read(name, 0, BYTES, snapshot=snapshot)
        except RottenPage:
            return None
        found = read if isinstance(read, Refusal) else Read(decode(read.data, REGISTERS), read.lvc, read.epoch)
        return None if found == self else f"reads as {found}, the log says {self}"


def _names(operation: LogOperation, outcome: Any) -> list[str]:
    """Spaces that the operation may have changed."""
    if isinstance(outcome, SnapshotsDone):
        return [info.space for info in outcome.snapshots]
    if isinstance(outcome, UpdateInfo):
        return [part.space for part in outcome.parts]
    return spaces_of(operation)


def values_after(values: tuple[int, ...], writes: Writes, size: int | None) -> tuple[int, ...]:
    """Registers after ranges in order and then a size."""
    found = list(values)
    for offset, block in writes:
        register, rest = divmod(offset - FIRST, PAGE)
        if offset >= BYTES:
            continue
        if rest or len(block) != SPAN or bytes(block) != encode(int.from_bytes(block[:8], "big")):
            return _by_bytes(values, writes, size)
        found[register] = int.from_bytes(block[:8], "big")
    if size is not None:
        found = [0 if offset_of(r) >= size else value for r, value in enumerate(found)]
    return tuple(found)


def _by_bytes(values: tuple[int, ...], writes: Writes, size: int | None) -> tuple[int, ...]:
    """The same for ranges that don't hold whole registers, as parts of staged transactions do."""
    raw = bytearray(BYTES)
    for register, value in enumerate(values):
        raw[offset_of(register) : offset_of(register) + SPAN] = encode(value)
    for offset, block in writes:
        if offset < BYTES:
            piece = bytes(block)[: BYTES - offset]
            raw[offset : offset + len(piece)] = piece
    if size is not None and size < BYTES:
        raw[size:] = bytes(BYTES - size)
    return decode(bytes(raw), REGISTERS)
