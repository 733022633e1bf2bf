"""Commit-confirmed updates as the log has them: which are open, how each ended, and what every space went back to.

Part of the truth (`truth.py`). Which deadline has come, which spaces an update is over and what an end does to them is
worked out here; the node's own book of updates is only compared with it. Whether spaces follow at once or in their
turn is the product's business: here all of them are what they have to be right after the entry.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, Final

from msgspec import UNSET

from lastgood.api.shares import hash_of, limits_of
from lastgood_server.node.log.commands import (
    RESUMED,
    AbortUpdateOp,
    Command,
    ConfirmUpdateOp,
    ExtendUpdateOp,
    GrowUpdateOp,
    OpenUpdateOp,
)
from lastgood_server.node.log.levels import BULK_OPERATIONS, DEADLINES_COUNT_DOWNTIME
from lastgood_server.node.log.results import Refusal, UpdateInfo
from lastgood_server.node.machine import StateMachine
from lastgood_server.node.state.space import SpaceState
from lastgood_server.node.tables.bulk import BulkSnapshot

if TYPE_CHECKING:
    from lastgood_server.chaos.sim.cluster.truth import SpaceTruth, Truth

OPEN: Final = "open"
RULE: Final = "6 updates"
EVERY: Final = 1 << 32  # above the hash of each name
PROMISE_MS: Final = 7 * 86_400_000  # an extension by this is a promise to wait


@dataclass
class UpdateTruth:
    """One update. `spaces`: the uid of each space that it covers or covered, and the LVC to go back to.

    With a `prefix` it covers all spaces below that whose hash is below `high`. Its rollback deletes spaces created
    meanwhile.
    """

    id: int
    label: str
    due_ms: int
    spaces: dict[int, int]
    prefix: str | None = None
    high: int = 0
    state: str = OPEN
    promised: bool = False
    left: dict[int, int] = field(default_factory=dict)  # like `spaces`: expired ones that rejoin it if restored

    def covers(self, name: str) -> bool:
        return self.prefix is not None and name.startswith(self.prefix) and hash_of(name) < self.high


class UpdatesTruth:
    """All updates that the log ever opened."""

    def __init__(self, truth: Truth) -> None:
        self._truth = truth
        self.is_disk_full = False  # according to the current entry
        self.known: dict[int, UpdateTruth] = {}
        self.labels: set[str] = set()
        self.open: dict[int, UpdateTruth] = {}
        self._wall_ms = 0  # of the entry before; within one second it never goes back

    def _bad(self, index: int, text: str) -> None:
        self._truth.bad(RULE, f"entry {index}: {text}")

    # ---------------------------------------------------------------- an entry

    def count_downtime(self, command: Command) -> int:
        """Brings deadlines forward by the time between two entries, if the cluster was off. Returns that time."""
        off_ms = max(0, command.wall_ms - self._wall_ms)
        if off_ms or command.wall_ms // 1000 != self._wall_ms // 1000:
            self._wall_ms = command.wall_ms
        if command.stamp_ms == RESUMED and self._truth.level >= DEADLINES_COUNT_DOWNTIME:
            for update in self.open.values():
                if not update.promised:
                    update.due_ms = max(self._truth.now_ms, update.due_ms - off_ms)
            return off_ms
        return 0

    def expire(self, index: int, machine: StateMachine) -> None:
        """Rolls back the updates that are due at the start of the entry, before any of its operations."""
        now_ms = self._truth.now_ms
        for _, identity in sorted((one.due_ms, one.id) for one in self.open.values() if one.due_ms <= now_ms):
            info = machine.registry.updates.find(identity)
            if info is None or info.state != "expired":
                self._bad(index, f"it is {now_ms} ms, and update {self.open[identity]} has not expired: {info}")
                return
            self._go_back(index, self.open[identity], info)

    def operation(self, index: int, operation: Any, outcome: Any, machine: StateMachine) -> None:
        """One operation on updates that was decided now."""
        if isinstance(operation, OpenUpdateOp):
            self._opened(index, operation, outcome)
        elif isinstance(operation, ExtendUpdateOp | GrowUpdateOp):
            self._extended(index, operation, outcome, machine)
        elif type(operation) is ConfirmUpdateOp:
            self._ended(index, operation, outcome, "confirmed")
        elif type(operation) is AbortUpdateOp:
            self._ended(index, operation, outcome, "aborted")

    def look(self, index: int, machine: StateMachine, shown: dict[int, SpaceState]) -> None:
        """After the entry the node's spaces are under the updates that are open, and hold their snapshots.

        `shown`: the spaces as readers see them.
        """
        registry = machine.registry
        away = {space.uid for space in self._truth.many.gone}
        under = {uid: update.id for update in self.open.values() for uid in update.spaces if uid not in away}
        found = {space.uid: update for space in registry.by_name.values() if (update := registry.update_over(space))}
        if found != under:
            self._bad(index, f"spaces are under updates {found}, the log says {under}")
            return
        for update in self.open.values():
            for uid, lvc in update.spaces.items():
                snapshots = shown[uid].snapshots.values()
                if not any(one.facts.reason == "update" and one.facts.lvc == lvc for one in snapshots):
                    self._bad(index, f"update {update.id} is open, and its snapshot of {shown[uid].name} is gone")

    # ---------------------------------------------------------------- opening

    def over(self, space: SpaceTruth) -> UpdateTruth | None:
        """The open update over that space, or over its name."""
        return next((one for one in self.open.values() if space.uid in one.spaces or one.covers(space.name)), None)

    def holds(self, space: SpaceTruth) -> bool:
        """Whether an open update goes back with that space, which may be deleted."""
        return any(space.uid in one.spaces for one in self.open.values())

    def leave(self, space: SpaceTruth) -> None:
        """The space expires, and no abort restores it."""
        for update in self.open.values():
            if (lvc := update.spaces.pop(space.uid, None)) is not None:
                if update.prefix is not None:
                    update.left[space.uid] = lvc
                self._truth.released(space.uid)

    def has_left(self, name: str) -> bool:
        return any(self._truth.spaces[uid].name == name for update in self.open.values() for uid in update.left)

    def rejoin(self, space: SpaceTruth) -> None:
        for update in self.open.values():
            if space.uid in update.left:
                update.spaces[space.uid] = update.left.pop(space.uid)

    def beside(self, prefix: str, low: int = 0, high: int = EVERY, but: int = 0) -> list[int]:
        """Open updates for which no other one than `but` can be over that share of the spaces below the prefix."""
        others = [one for one in self.open.values() if one.id != but]
        near = [
            one
            for one in others
            if one.prefix is not None and (one.prefix.startswith(prefix) or prefix.startswith(one.prefix))
        ]
        many = self._truth.many
        gone = [one for one in many.gone if one.name.startswith(prefix) and low <= hash_of(one.name) < high]
        below = {space.uid for space in [*many.below(prefix, low, high), *gone]}  # deleted spaces may come back
        return [one.id for one in others if one in near or below & one.spaces.keys()]

    def _opened(self, index: int, asked: OpenUpdateOp, outcome: Any) -> None:
        truth = self._truth
        prefix = asked.prefix if truth.level >= BULK_OPERATIONS else None
        if asked.spaces is not None:
            names = list(dict.fromkeys(asked.spaces))
        else:
            names = [space.name for space in truth.many.below(asked.prefix or "")]
        taken: list[Any] = [name for name in names if name in truth.living and self.over(truth.living[name])]
        if prefix is not None:
            taken += self.beside(prefix)
        if isinstance(outcome, Refusal):
            if outcome.code == "update_in_progress" and not taken:
                self._bad(index, f"{names} are refused as being under an update, and none is")
            return
        missing = [name for name in names if name not in truth.living]
        many = outcome.spaces is not UNSET
        named = [part.space for part in outcome.parts]
        if taken or missing or (outcome.spaces != len(names) or named if many else named != names):
            text = f"an update was opened over {outcome.spaces if many else named}, asked for {names}"
            self._bad(index, f"{text}; under another: {taken}; not there: {missing}")
            return
        space = truth.living[names[0]]
        if asked.epoch is not None and asked.epoch != space.state.epoch:
            truth.bad("4 stale epoch", f"entry {index}: epoch {asked.epoch} opened an update in {space.state.epoch}")
        truth.touch(names)
        spaces = {truth.living[name].uid: truth.living[name].lvc for name in names}
        due_ms = truth.now_ms + asked.deadline_ms
        update = UpdateTruth(outcome.id, asked.label, due_ms, spaces, prefix, 0 if prefix is None else EVERY)
        if outcome.id in self.known or outcome.due_ms != update.due_ms or outcome.state != OPEN:
            self._bad(index, f"opened as {outcome}, it is {truth.now_ms} ms")
        self.known[update.id] = self.open[update.id] = update
        self.labels.add(update.label)

    def _extended(self, index: int, asked: ExtendUpdateOp | GrowUpdateOp, outcome: Any, machine: StateMachine) -> None:
        """It is over more spaces, which have new epochs then."""
        truth, update = self._truth, self.known.get(asked.update)
        if isinstance(outcome, Refusal):
            return
        if update is None or update.state != OPEN:
            self._bad(index, f"update {asked.update} was extended, the log has {update}")
            return
        update.due_ms = max(update.due_ms, truth.now_ms + asked.deadline_ms)
        update.promised |= (
            type(asked) is ExtendUpdateOp
            and asked.deadline_ms == PROMISE_MS
            and truth.level >= DEADLINES_COUNT_DOWNTIME
        )
        epoch = 0
        taken: list[int] = []
        share: list[SpaceTruth] = []
        if isinstance(asked, GrowUpdateOp):
            low, high = update.high, max(update.high, limits_of([asked.parts])[0])
            taken = self.beside(asked.prefix, low, high, update.id) if high > low else []
            share = truth.many.below(asked.prefix, low, high)
            update.prefix, update.high = asked.prefix, high
            snapshots = [one for one in machine.registry.bulk.operations.values() if isinstance(one, BulkSnapshot)]
            epoch = max((one.fence for one in snapshots if (one.update, one.index) == (update.id, index)), default=0)
        named = [truth.living[name] for name in dict.fromkeys(asked.spaces)]
        taken += [one.id for space in named if (one := self.over(space)) is not None and one is not update]
        if taken or outcome.due_ms != update.due_ms:
            self._bad(index, f"extended to {outcome}, it is {truth.now_ms} ms; under another: {taken}")
        for space in [*named, *share]:
            if space.uid in update.spaces:
                continue
            update.spaces[space.uid] = space.lvc
            if space in named or not epoch:
                truth.touch([space.name])
                if isinstance(asked, GrowUpdateOp) or asked.fence:
                    truth.fence(index, space, space.lvc, space.state.epoch + 1)
        for space in share if epoch else ():
            truth.fence(index, space, space.lvc, epoch)

    # ---------------------------------------------------------------- ending

    def _ended(self, index: int, asked: Any, outcome: Any, how: str) -> None:
        update = self.known.get(asked.update)
        if isinstance(outcome, Refusal):
            if outcome.code == "conflict" and (update is None or update.state in (OPEN, how)):
                self._bad(index, f"update {asked.update} can't be {how}: {outcome}; it is {update and update.state}")
            return
        if not isinstance(outcome, UpdateInfo) or update is None or outcome.state != how:
            self._bad(index, f"update {asked.update} is to be {how}, answered {outcome}; the log has {update}")
        elif update.state == OPEN and how == "aborted":
            self._go_back(index, update, outcome)
        elif update.state == OPEN:
            self._close(update, how)
        elif update.state != how:
            self._bad(index, f"update {update.id} was {update.state} before, and now it is {how}")

    def _go_back(self, index: int, update: UpdateTruth, info: UpdateInfo) -> None:
        """Rolls all spaces of the update back, each into a new epoch of its own or all into the same. Spaces created
        meanwhile are deleted unless a disk is full, and deleted ones are restored."""
        truth, epoch = self._truth, info.epoch or 0
        made = [one for one in truth.living.values() if update.covers(one.name) and one.uid not in update.spaces]
        if len(made) != (info.made or 0):
            self._bad(index, f"update {update.id} ended with {info.made} new spaces, the log says {len(made)}")
        alone = {part.uid: part.snapshot for part in info.parts if part.rollback is not None}
        back = {part.uid: part.rollback.epoch - 1 for part in info.parts if part.rollback is not None}
        for space in [space for space in truth.many.gone if space.uid in update.spaces]:
            truth.many.bring_back(space, back.get(space.uid, epoch))
            if space.uid in back:
                truth.fence(index, space, space.lvc, back[space.uid])
        for uid, lvc in update.spaces.items():
            space = truth.spaces[uid]
            if uid in alone:
                truth.go_back(index, space, alone[uid], lvc)
            elif epoch:
                truth.fence(index, space, lvc, epoch)
            else:
                self._bad(index, f"update {update.id} is {info.state}, and {space.name} did not go back: {info}")
        for space in () if self.is_disk_full else made:
            truth.many.set_aside(space)
        self._close(update, info.state)

    def _close(self, update: UpdateTruth, how: str) -> None:
        update.state = how
        del self.open[update.id]
        for uid in update.spaces:
            self._truth.released(uid)
            self._truth.deadlines.end_update(uid, is_rollback=how != "confirmed")
