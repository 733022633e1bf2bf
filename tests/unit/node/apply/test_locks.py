"""Locks in the state machine: tokens, leases, fences, limits, restarts and recoveries."""

import pytest

from lastgood.api.locks import LOCK_TOKEN_BASE
from lastgood_server.node.apply.applier import Applier
from lastgood_server.node.log import commands as ops
from lastgood_server.node.log.results import HolderRecord, LockDone, NoResult, Refusal, Replayed, TxDone
from lastgood_server.node.writes import locks
from tests.unit.node.durable import DurableNode
from tests.unit.node.rig import Rig

ANN = HolderRecord("ann", 10_000)
BOB = HolderRecord("bob", 10_000)
WRITES = [(0, memoryview(b"new"))]


def fence(token: int, name: str = "a", identity: ops.Ident | None = None) -> ops.Fenced:
    return ops.Fenced(0, identity, {name: token})


class Node(Rig):
    def acquire(self, name: str = "a", holder: HolderRecord = ANN) -> LockDone:
        outcome = self.one(ops.AcquireLockOp(name, holder))
        assert isinstance(outcome, LockDone), outcome
        return outcome

    def code_of(self, operation: ops.LogOperation) -> str | None:
        outcome = self.one(operation)
        return outcome.code if isinstance(outcome, Refusal) else None

    def locked_names(self) -> list[str]:
        return self.machine.lock_reader.names_after("", "", 1_000)


@pytest.fixture
def node() -> Node:
    node = Node()
    node.apply(ops.CreatingTx("a", [(0, memoryview(b"old"))]), ops.CreateSpaceOp("b"))
    return node


def test_lock_excludes_all_lockers_until_its_own_token_releases_it(node):
    first = node.acquire()
    for holder, own_lease in ((ANN, {"lease": first.lease}), (BOB, {})):
        refusal = node.one(ops.AcquireLockOp("a", holder))
        assert (refusal.code, refusal.extra) == ("locked", {"token": first.token} | own_lease)
    assert node.one(ops.ReleaseLockOp("a", first.token)) == NoResult()
    second = node.acquire(holder=BOB)
    assert LOCK_TOKEN_BASE < first.token < second.token
    assert node.code_of(ops.ReleaseLockOp("a", first.token)) == "not_found"
    assert node.code_of(ops.EndLeaseOp(first.lease)) is None and node.locked_names() == ["a"]


def test_lock_creates_no_space_version_epoch_or_event(node):
    registry = node.machine.registry
    before = (node.machine.space("a"), registry.epoch_counter, registry.events.seq, len(registry.by_name))
    node.acquire("missing")
    node.one(ops.EndLeaseOp(node.acquire().lease))
    assert (node.machine.space("a"), registry.epoch_counter, registry.events.seq, len(registry.by_name)) == before


def test_lease_has_the_locks_of_one_holder_and_timeout(node):
    lease_id = node.acquire("a").lease
    assert node.acquire("b").lease == node.acquire("c").lease == lease_id
    assert node.acquire("d", HolderRecord("ann", 1_000)).lease != lease_id
    node.apply(ops.ReleaseLockOp("a", lease_id), ops.ReleaseLockOp("b"))
    lease, tokens = node.machine.lock_reader.find_lease(lease_id)
    assert (lease.broken_count, list(tokens)) == (1, ["c"])
    renewed = node.one(ops.AcquireLockOp("c", ANN, lost_lease=lease_id))
    assert renewed.lease == renewed.token and node.machine.lock_reader.find_lease(lease_id) is None


@pytest.mark.parametrize(
    "build",
    [
        lambda request_id: ops.Tx("a", WRITES, request_id),
        lambda request_id: ops.Tx("a", [(4_000, memoryview(bytes(9_000)))], request_id),
        lambda request_id: ops.CreatingTx("a", WRITES, request_id),
        lambda request_id: ops.ExpiringTx("a", WRITES, request_id, ttl_ms=5_000),
        lambda request_id: ops.JointTx([ops.Tx("b", WRITES), ops.Tx("a", WRITES)], "7" * 32, request_id),
        lambda request_id: ops.ExpireOp("a", 5_000, request_id),
        lambda request_id: ops.DeleteSpaceOp("a", request_id),
    ],
)
def test_change_needs_the_current_token(node, build):
    former = node.acquire()
    node.one(ops.EndLeaseOp(former.lease))
    before = [node.machine.space(name) for name in "ab"]
    assert node.one(build(fence(former.token))).extra == {"space": "a", "owner": 0, "lost_token": former.token}
    current = node.acquire(holder=BOB)
    assert node.code_of(build(fence(former.token))) == "stale_epoch"
    assert [node.machine.space(name) for name in "ab"] == before
    assert node.code_of(build(fence(current.token))) is None


def test_fenced_saves_take_the_fast_path_until_the_lock_is_lost(node, monkeypatch):
    monkeypatch.setattr(Applier, "_tx", lambda *_: pytest.fail("a small save took the general path"))
    node.machine.applier = Applier(node.machine.registry, lambda *_: None)
    token = node.acquire().token
    fenced, unfenced = ops.Tx("a", WRITES, fence(token)), ops.Tx("a", WRITES)
    outcomes = node.apply(fenced, unfenced, fenced, ops.ReleaseLockOp("a"), fenced, unfenced, fenced, unfenced)
    assert [*map(type, outcomes)] == [TxDone, TxDone, TxDone, NoResult, Refusal, TxDone, Refusal, TxDone]


@pytest.mark.parametrize("removal", [ops.DeleteSpaceOp("a"), ops.ExpireOp("a", 1)])
def test_former_holder_can_neither_create_nor_write_a_new_space_of_its_name(node, removal):
    former = node.acquire()
    node.one(removal)
    node.now_ms += 1
    node.one(ops.Tick())
    assert node.machine.version_reader.uid_of("a") is None and node.locked_names() == ["a"]
    node.one(ops.EndLeaseOp(former.lease))
    changes = [ops.CreatingTx("a", WRITES, fence(former.token)), ops.CreateSpaceOp("a", fence(former.token))]
    assert [*map(node.code_of, changes)] == ["stale_epoch"] * 2 and node.machine.version_reader.uid_of("a") is None
    assert node.code_of(ops.CreatingTx("a", WRITES, fence(node.acquire(holder=BOB).token))) is None
    assert node.code_of(ops.Tx("a", WRITES, fence(former.token))) == "stale_epoch"


def test_refused_transaction_discards_its_staged_parts(node):
    node.one(ops.StagePart("stage", 0, WRITES))
    assert node.code_of(ops.Tx("a", [], fence(LOCK_TOKEN_BASE + 1), stage="stage", stage_parts=1)) == "stale_epoch"
    assert not node.machine.cluster_reader.stages


def test_retry_of_a_committed_save_succeeds_after_the_lock_is_lost(node):
    save = ops.Tx("a", WRITES, fence(node.acquire().token, identity=ops.Key("k", bytes(16))))
    original, _ = node.apply(save, ops.ReleaseLockOp("a"))
    assert node.one(save) == Replayed(original)


def test_rollbacks_and_updates_leave_locks_alone(node):
    node.apply(ops.TakeSnapshotsOp(prefix="", label="good"), ops.OpenUpdateOp("v2", 60_000, prefix=""))
    token = node.acquire().token
    changes = [ops.AbortUpdateOp(1), ops.RollbackOp("a", "@good"), ops.RollbackSpacesOp("@good", "")]
    assert [*map(node.code_of, [*changes, ops.Tx("a", WRITES, fence(token))])] == [None] * 4


def test_takeover_breaks_the_lock_and_holds_it_until_the_owner_leaves(node):
    former = node.acquire()
    node.acquire("b")
    owner = node.one(ops.TakeOverOp("a")).epoch
    assert node.machine.lock_reader.find_lease(former.lease)[0].broken_count == 1
    assert node.one(ops.Tx("a", WRITES, fence(former.token))).extra["owner"] == owner
    assert node.one(ops.AcquireLockOp("a", BOB)).extra == {"token": owner}
    assert node.code_of(ops.ReleaseLockOp("a")) == "conflict"
    node.one(ops.TakeOverOp("a", leave=True))
    token = node.acquire().token
    node.one(ops.TakeOverOp("a", leave=True))
    assert node.machine.lock_reader.token_of("a") == token


def test_limits_refuse_only_what_exceeds_them(node, monkeypatch):
    monkeypatch.setattr(locks, "LOCKS_MAX", 2)
    monkeypatch.setattr(locks, "LEASES_MAX", 1)
    attempts = [("a", ANN), ("b", BOB), ("b", ANN), ("c", ANN)]
    assert [node.code_of(ops.AcquireLockOp(*attempt)) for attempt in attempts] == [None, "rate_limited"] * 2
    node.one(ops.ReleaseLockOp("a"))
    node.acquire("c")


@pytest.mark.parametrize("recovery", [ops.RefoundOp("new", "key"), ops.RestoreClusterOp("new", "key", epoch_offset=0)])
def test_recovery_frees_all_locks_and_skips_the_tokens_that_may_be_lost(node, recovery):
    former = node.acquire()
    node.one(recovery)
    assert node.locked_names() == [] and node.machine.registry.locks.open_leases() == []
    assert node.acquire().token > former.token + 10**11
    assert node.code_of(ops.Tx("a", WRITES, fence(former.token))) == "stale_epoch"


def test_checkpoint_keeps_locks_owners_and_the_newest_token(tmp_path):
    log: list[bytes] = []
    node = DurableNode(str(tmp_path / "n"), log)
    held, released = node.apply(ops.AcquireLockOp("a", ANN), ops.AcquireLockOp("b", BOB), now_ms=1_000)
    *_, taken = node.apply(ops.ReleaseLockOp("b"), ops.CreateSpaceOp("c"), ops.TakeOverOp("c"), now_ms=1_000)
    node.checkpoint()
    checksums = (node.machine.registry.locks.table.checksum, node.machine.registry.locks.leases.checksum)
    node.close()
    node = DurableNode(str(tmp_path / "n"), log)
    assert (node.machine.registry.locks.table.checksum, node.machine.registry.locks.leases.checksum) == checksums
    assert [node.machine.lock_reader.token_of(name) for name in "abc"] == [held.token, 0, taken.epoch]
    assert node.apply(ops.AcquireLockOp("b", ANN), now_ms=1_000) == [LockDone(released.token + 1, held.lease)]
    assert node.machine.lock_reader.names_after("", "", 9) == ["a", "b"]
