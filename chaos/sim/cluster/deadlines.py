"""Models the deadlines of spaces, as a part of `truth.py`. The clients that set them are at the end of the file.

The model decides which spaces each entry deletes, from a sorted list instead of the product's queue. If the wall clocks
are correct, it also checks that no space expires before its TTL has passed in real time.
"""

from collections.abc import Generator
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from lastgood_server.chaos.sim.cluster.patches import Patches
from lastgood_server.chaos.sim.cluster.planting import CRASHES, DEADLINES, planted
from lastgood_server.node.apply import expiry
from lastgood_server.node.log.commands import Command, LogOperation, Tick, spaces_of
from lastgood_server.node.log.results import Refusal
from lastgood_server.node.machine import StateMachine
from lastgood_server.node.tables.deadlines import DeadlineTable
from lastgood_server.node.writes import catalogue

if TYPE_CHECKING:
    from lastgood_server.chaos.sim.cluster.clients import Seen, SimClient
    from lastgood_server.chaos.sim.cluster.truth import SpaceTruth, Truth

RULE: Final = "2 deadlines"
TTLS: Final = ("1ms", "60ms", "200ms", "200ms", "700ms", "3s", "never")
RESTORED_TTL_MS_MIN: Final = 300  # replaces the product's limit, which is longer than a run
DRIFT_RATIO_MAX: Final = 0.06
CLOCK_SLACK_MS: Final = 100  # for the simulated cost of reading a clock


class ModelDeadline(NamedTuple):
    due_ms: int  # in replicated time; downtime brings it forward
    ttl_ms: int
    wall_ms: int


class DeadlinesTruth:
    """The deadlines of all existing and deleted spaces, by uid."""

    def __init__(self, truth: Truth) -> None:
        self._truth = truth
        self._deadlines: dict[int, ModelDeadline] = {}
        self._after_abort: dict[int, ModelDeadline | None] = {}  # what the abort of an open update returns to
        self._changed_in_update: set[int] = set()  # the spaces that have gained or lost a deadline during one
        self._reinstated: set[int] = set()  # the spaces to which an abort in this entry has returned a deadline
        self._wall_ms = 0
        self.expired_count = 0

    def is_overdue(self, uid: int) -> bool:
        return uid in self._deadlines and self._deadlines[uid].due_ms <= self._truth.now_ms

    def begin_entry(self, index: int, command: Command, downtime_ms: int) -> None:
        self._wall_ms = command.wall_ms
        for deadlines in (self._deadlines, self._after_abort):
            for uid, deadline in deadlines.items():
                if deadline is not None:
                    deadlines[uid] = deadline._replace(due_ms=deadline.due_ms - downtime_ms)
        count_max = expiry.EXPIRIES_PER_ENTRY + expiry.EXPIRIES_PER_OPERATION * len(command.operations)
        count_max += expiry.EXPIRIES_PER_TICK * isinstance(command.operations[0], Tick)
        overdue = [space for space in self._truth.living.values() if self.is_overdue(space.uid)]
        for space in sorted(overdue, key=lambda space: (self._deadlines[space.uid].due_ms, space.uid))[:count_max]:
            self._expire(index, space)

    def begin_operation(self, index: int, operation: LogOperation) -> None:
        listed_spaces = getattr(operation, "spaces", None) or ()
        for name in (*spaces_of(operation), getattr(operation, "from_space", None), *listed_spaces):
            space = self._truth.living.get(name) if isinstance(name, str) else None
            if space is not None and self.is_overdue(space.uid):
                self._expire(index, space)

    def _expire(self, index: int, space: SpaceTruth) -> None:
        deadline = self._deadlines[space.uid]
        if (early_ms := deadline.wall_ms - self._wall_ms) > DRIFT_RATIO_MAX * deadline.ttl_ms + CLOCK_SLACK_MS:
            self._truth.bad(RULE, f"entry {index}: {space.name} expires {early_ms} ms before {deadline}")
        after_abort = self._after_abort.get(space.uid, deadline)
        if after_abort is not None and after_abort.due_ms <= self._truth.now_ms:
            self._truth.updates.leave(space)
            self.end_update(space.uid, is_rollback=False)
        self._truth.many.set_aside(space)
        self.expired_count += 1

    def set_ttl(self, space: SpaceTruth, ttl_ms: int | None) -> None:
        had_deadline = self._deadlines.pop(space.uid, None) is not None
        if had_deadline == (ttl_ms is None) and self._truth.updates.holds(space):
            if not had_deadline and space.uid not in self._changed_in_update:
                self._after_abort[space.uid] = None
            self._changed_in_update.add(space.uid)
        if ttl_ms is not None:
            self._deadlines[space.uid] = ModelDeadline(self._truth.now_ms + ttl_ms, ttl_ms, self._wall_ms + ttl_ms)

    def requested(self, index: int, name: str, ttl_ms: int | None, outcome: Any) -> None:
        """Applies a request that only changes a deadline."""
        space = self._truth.living.get(name)
        if (space is None) != (isinstance(outcome, Refusal) and outcome.code == "not_found"):
            self._truth.bad(RULE, f"entry {index}: a TTL for {name} gets {outcome}, but the log has {space}")
        elif space is not None and not isinstance(outcome, Refusal):
            self.set_ttl(space, ttl_ms)

    def recreated(self, uid: int) -> None:
        """The name of a deleted space has been reused during an update."""
        self._after_abort.setdefault(uid, self._deadlines.get(uid))
        self._changed_in_update.add(uid)
        self._deadlines.pop(uid, None)

    def restored(self, space: SpaceTruth) -> None:
        if self.is_overdue(space.uid):
            self.set_ttl(space, max(catalogue.RESTORED_TTL_MS_MIN, self._deadlines[space.uid].ttl_ms))

    def end_update(self, uid: int, *, is_rollback: bool) -> None:
        self._changed_in_update.discard(uid)
        if uid not in self._after_abort:
            return
        deadline = self._after_abort.pop(uid)
        if is_rollback and deadline is None:
            self._deadlines.pop(uid, None)
        elif is_rollback and deadline is not None:
            self._deadlines[uid] = deadline
            self._reinstated.add(uid)

    def look(self, index: int, machine: StateMachine) -> None:
        """Compares the deadlines of the existing spaces with those of the node."""
        table = machine.registry.deadlines
        for uid in self._reinstated:
            if table.get(uid) is None and machine.registry.by_uid[uid].pinned_snapshot_count:
                self._deadlines.pop(uid, None)  # the model does not follow pins
        self._reinstated.clear()
        for space in self._truth.living.values():
            row = table.get(space.uid)
            stored = row and ModelDeadline(row.due_ms - table.downtime_ms, row.ttl_ms, row.wall_ms)
            if stored != (expected := self._deadlines.get(space.uid)):
                self._truth.bad(RULE, f"entry {index}: {space.name} has {stored}, the log says {expected}")


def use_deadlines(client: SimClient, seen: Seen) -> Generator[Any, Any]:
    """Sets or removes a deadline, with or without a write, or restores or recreates a space that may have expired."""
    draw, ttl = client.rng.random(), client.rng.choice(TTLS)
    if draw < 0.35:
        yield from client.settle("putTtl", {"space": seen.name, "ttl": ttl})
    elif draw < 0.6:
        yield from client.write(seen, ttl=ttl)
    elif draw < 0.7:
        yield from client.work.create(seen, client.work.policy(), ttl=ttl)
    else:
        yield from client.settle("restoreSpace", {"space": seen.name})


def shrink_limits(patches: Patches, seed: int) -> None:
    """Lets a few spaces form a backlog in half of the seeds."""
    patches.set(catalogue, "RESTORED_TTL_MS_MIN", RESTORED_TTL_MS_MIN)
    if seed % 2:
        patches.set(expiry, "EXPIRIES_PER_ENTRY", 0)
        patches.set(expiry, "EXPIRIES_PER_OPERATION", 0)
        patches.set(expiry, "EXPIRIES_PER_TICK", 1)


@planted("apply", CRASHES, sizes=DEADLINES)
def queue_lost(patches: Patches) -> None:
    """A restarted node knows the deadlines of its spaces, but does not schedule them."""
    restore = DeadlineTable.restore

    def restore_without_queue(self: DeadlineTable, rows: Any, priors: Any, deleted_uids: Any) -> None:
        restore(self, rows, priors, rows)

    patches.set(DeadlineTable, "restore", restore_without_queue)


@planted("apply", sizes=DEADLINES)
def overdue_found(patches: Patches) -> None:
    """An operation finds an overdue space during a backlog."""
    patches.set(expiry.Expirer, "expire_named", lambda self, operation: iter(()))
