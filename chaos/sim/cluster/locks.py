"""Models locks, as a part of `truth.py`. The clients that use them are at the end of the file.

The model predicts every acquisition, release and fence from the log. It also checks in real time that the cluster frees
no lock while its holder may still rely on an acknowledged heartbeat.
"""

from collections.abc import Callable, Generator
from math import inf
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from lastgood_server.chaos.sim.cluster.patches import Patches
from lastgood_server.chaos.sim.cluster.planting import LOCKS, planted
from lastgood_server.cluster.service.writing.holders import HolderMonitor
from lastgood_server.node.apply import applier
from lastgood_server.node.log.commands import AcquireLockOp, EndLeaseOp, Fenced, LogOperation, ReleaseLockOp
from lastgood_server.node.log.results import HolderRecord, LockDone, Refusal
from lastgood_server.node.machine import StateMachine
from lastgood_server.node.writes import small_writes

if TYPE_CHECKING:
    from lastgood_server.chaos.sim.cluster.clients import Seen, SimClient
    from lastgood_server.chaos.sim.cluster.truth import Bad

RULE: Final = "8 locks"
LOST_S: Final = 0.5
PROMISED_S: Final = 0.9 * LOST_S  # allows for the drift of the leader's clock


class ModelLock(NamedTuple):
    token: int
    lease: int
    holder: HolderRecord


class LocksTruth:
    """The locks by name."""

    def __init__(self, bad: Bad, now_s: Callable[[], float]) -> None:
        self._bad = bad
        self._now_s = now_s
        self._locks: dict[str, ModelLock] = {}
        self._newest_token = 0
        self._promised_s: dict[int, float] = {}  # until when its holder relies on each lease
        self._ended_s: dict[int, float] = {}  # when the cluster took the holder of each lease for dead
        self.fenced_count = 0

    def operation(self, index: int, operation: LogOperation, outcome: Any) -> bool:
        """Follows an operation that is not a retry. Returns False if a fence has refused it."""
        code = outcome.code if isinstance(outcome, Refusal) else None
        if isinstance(operation, AcquireLockOp):
            self._end_lease(operation.lost_lease)
            self._acquire(index, operation, outcome)
        elif isinstance(operation, ReleaseLockOp):
            lock = self._locks.get(operation.name)
            is_released = lock is not None and operation.token in (None, lock.token)
            if is_released == (code == "not_found"):
                self._bad(RULE, f"entry {index}: {operation} gets {outcome}, but the log has {lock}")
            if is_released:
                del self._locks[operation.name]
        elif isinstance(operation, EndLeaseOp):
            self._end_lease(operation.lease)
        elif isinstance(fence := getattr(operation, "ident", None), Fenced):
            is_current = all(self._token_of(name) == token for name, token in fence.tokens.items())
            if is_current == (code == "stale_epoch" and "lost_token" in outcome.extra):
                self._bad(RULE, f"entry {index}: {fence.tokens} get {outcome}, but the log has {self._locks}")
            self.fenced_count += not is_current
            return is_current
        return True

    def _token_of(self, name: str) -> int:
        return self._locks[name].token if name in self._locks else 0

    def _acquire(self, index: int, operation: AcquireLockOp, outcome: Any) -> None:
        if isinstance(outcome, LockDone) == (operation.name in self._locks):
            self._bad(RULE, f"entry {index}: {operation} gets {outcome}, but the log has {self._locks}")
        elif isinstance(outcome, LockDone):
            leases = {lock.holder: lock.lease for lock in self._locks.values()}
            if outcome.token <= self._newest_token or outcome.lease != leases.get(operation.holder, outcome.token):
                self._bad(RULE, f"entry {index}: {outcome} follows token {self._newest_token} and {self._locks}")
            self._newest_token = outcome.token
            self._locks[operation.name] = ModelLock(outcome.token, outcome.lease, operation.holder)

    def _end_lease(self, lease: int) -> None:
        if any(lock.lease == lease for lock in self._locks.values()):
            self._locks = {name: lock for name, lock in self._locks.items() if lock.lease != lease}
            self._ended_s[lease] = self._now_s()
            self._check_promise(lease)

    def confirmed(self, lease: int, sent_s: float) -> None:
        """Records that an acquisition or a heartbeat that was sent at this time has succeeded."""
        self._promised_s[lease] = max(self._promised_s.get(lease, 0), sent_s + PROMISED_S)
        self._check_promise(lease)

    def _check_promise(self, lease: int) -> None:
        if (early_s := self._promised_s.get(lease, 0) - self._ended_s.get(lease, inf)) > 0:
            self._bad(RULE, f"lease {lease} has ended {early_s:.2f} s before its holder would give up")

    def look(self, index: int, machine: StateMachine) -> None:
        """Compares the locks with those of the node."""
        stored = {name: (row.token, row.lease) for name, row in machine.registry.locks.table.rows.items()}
        if stored != {name: (lock.token, lock.lease) for name, lock in self._locks.items()}:
            self._bad(RULE, f"after entry {index}, the locks are {stored}, but the log has {self._locks}")


def use_locks(client: SimClient, seen: Seen) -> Generator[Any, Any]:
    """Holds a lock and writes with its token. It may release the lock or fall silent, and then writes once more."""
    rng, world = client.rng, client.work.world
    model = client.work.checker.truth.locks
    holder = {"id": f"holder-{client.process}", "lost_s": LOST_S}
    sent_s = world.time_s
    outcome, response = yield from client.settle("acquireLock", {"name": seen.name, "holder": holder})
    if outcome != "ok":
        if rng.random() < 0.3:
            yield from client.settle("releaseLock", {"name": seen.name})
        return
    token, lease = response.body["token"], response.body["lease"]
    model.confirmed(lease, sent_s)
    for _ in range(rng.randint(1, 8)):
        yield from client.write(seen, owner=token)
        sent_s = world.time_s
        if (yield from client.hold({"name": seen.name, "lease": lease, "holder": holder["id"]})):
            model.confirmed(lease, sent_s)
    if rng.random() < 0.7:
        yield from client.settle("releaseLock", {"name": seen.name, "token": token})
    else:
        yield rng.uniform(0, 2 * LOST_S)
    yield from client.write(seen, owner=token)


@planted("apply", sizes=LOCKS)
def token_ignored(patches: Patches) -> None:
    """Apply ignores the tokens of locks."""
    for module in (applier, small_writes):
        patches.set(module, "check_fence", lambda registry, position: None)


@planted("apply", sizes=LOCKS)
def heartbeat_ignored(patches: Patches) -> None:
    """The leader acknowledges the heartbeats of a lease without extending it."""
    patches.set(HolderMonitor, "record_heartbeat", lambda self, update, acknowledge, now_s: acknowledge())
