"""Spaces with a deadline: what sets it, when it deletes them, and how it interacts with pins and updates."""

import pytest

from lastgood.api.operation import Author
from lastgood_server.node.apply import expiry
from lastgood_server.node.log import commands as ops
from lastgood_server.node.log.limits import StateLimits
from lastgood_server.node.log.results import NoResult, Refusal, Replayed, SpaceDone, TxDone, UpdateInfo
from lastgood_server.node.state import space_cache
from lastgood_server.node.tables import deadlines
from tests.unit.node.durable import DurableNode, everything
from tests.unit.node.rig import Rig

TTL_MS = 10_000
HOUR_MS = 3_600_000
BACKUP_HOLDER = "backup-" + "0" * 16


def put(name: str, ttl_ms: int | None = TTL_MS, text: bytes = b"old", **fields) -> ops.ExpiringCreatingTx:
    return ops.ExpiringCreatingTx(name, [(0, memoryview(text))], size=len(text), ttl_ms=ttl_ms, **fields)


def plain_put(name: str, **fields) -> ops.CreatingTx:
    return ops.CreatingTx(name, [(0, memoryview(b"new"))], size=3, **fields)


def save(name: str) -> ops.Tx:
    return ops.Tx(name, [(0, memoryview(b"new"))])


class Node(Rig):
    def names(self) -> list[str]:
        return sorted(self.machine.registry.spaces.uids)

    def left_ms(self, name: str) -> int | None:
        expires_ms = self.machine.space(name).expires_ms
        return expires_ms - self.now_ms - self.clock_ahead_ms if expires_ms else None

    def wait(self, duration_ms: int) -> None:
        self.now_ms += duration_ms
        self.one(ops.Tick())

    def code_of(self, operation: ops.LogOperation) -> str | None:
        outcome = self.one(operation)
        return outcome.code if isinstance(outcome, Refusal) else None


@pytest.fixture
def node() -> Node:
    return Node()


@pytest.fixture
def backlog(monkeypatch) -> None:
    """Only the spaces that an operation names are deleted."""
    for name in ("EXPIRIES_PER_ENTRY", "EXPIRIES_PER_OPERATION", "EXPIRIES_PER_TICK"):
        monkeypatch.setattr(expiry, name, 0)


# ------------------------------------------------------------ setting deadlines


def test_space_is_deleted_exactly_at_its_deadline(node):
    node.apply(put("a"), ops.ExpiringCreateOp("b", ttl_ms=TTL_MS + 1), put("permanent", None))
    assert node.machine.next_due_ms() == node.now_ms + TTL_MS
    node.wait(TTL_MS - 1)
    assert node.names() == ["a", "b", "permanent"]
    node.wait(1)
    assert node.names() == ["b", "permanent"]
    node.one(ops.DeleteSpaceOp("b"))
    node.wait(HOUR_MS)
    assert node.names() == ["permanent"]
    assert {row.name: row.has_expired for row in node.machine.deleted_spaces("")} == {"a": True, "b": False}


def test_expire_extends_shortens_and_removes_without_a_version(node):
    node.apply(put("longer"), put("shorter"), put("never"))
    outcomes = node.apply(ops.ExpireOp("longer", HOUR_MS), ops.ExpireOp("shorter", 5), ops.ExpireOp("never", None))
    assert outcomes == [NoResult()] * 3 and node.machine.space("longer").lvc == 1
    node.wait(5)
    assert node.names() == ["longer", "never"]
    node.wait(HOUR_MS - 6)
    assert node.names() == ["longer", "never"]
    node.wait(1)
    assert node.names() == ["never"] and node.code_of(ops.ExpireOp("longer", 1)) == "not_found"


def test_extension_does_not_unpack_the_space(node, monkeypatch):
    monkeypatch.setattr(space_cache, "OBJECTS_MAX", 0)
    node.one(put("a"))
    spaces = node.machine.registry.spaces
    spaces.try_evict(spaces.uids["a"])
    assert not spaces.objects and node.one(ops.ExpireOp("a", HOUR_MS)) == NoResult() and not spaces.objects


def test_other_changes_leave_the_deadline_alone(node):
    node.apply(put("a"), put("b"), ops.TakeSnapshotsOp(["a"], label="good"))
    node.wait(1_000)
    changes = [
        save("a"),
        ops.JointTx([save("a"), save("b")], "7" * 32),
        ops.RollbackOp("a", "@good"),
        ops.ExpiringCreateOp("a", ttl_ms=HOUR_MS),
        ops.CreateSpaceOp("fork", from_space="a", from_snapshot="@good"),
    ]
    assert [node.code_of(change) for change in changes] == [None] * len(changes)
    assert [node.left_ms(name) for name in ("a", "b", "fork")] == [TTL_MS - 1_000, TTL_MS - 1_000, None]


def test_put_without_a_ttl_only_fills_an_empty_space(node):
    node.apply(put("session"), ops.ExpiringCreateOp("empty", ttl_ms=TTL_MS))
    refusal = node.one(plain_put("session"))
    assert (refusal.code, refusal.extra) == ("precondition_required", {"overrides": ["ttl"]})
    assert node.code_of(plain_put("session", if_empty=True)) == "precondition_failed"
    assert node.bytes_of("session") == b"old"
    assert node.code_of(plain_put("empty")) is None and node.left_ms("empty") == TTL_MS
    assert node.code_of(put("session", None)) is None and node.code_of(plain_put("session")) is None


def test_refused_or_retried_save_does_not_change_the_deadline(node):
    first = put("a", ident=ops.Key("k", b"f" * 16))
    node.one(first)
    node.wait(1_000)
    assert isinstance(node.one(first), Replayed)
    assert node.code_of(put("a", HOUR_MS, if_empty=True)) == "precondition_failed"
    assert node.code_of(ops.ExpiringTx("a", [], size=1, lvc=7, ttl_ms=None)) == "conflict"
    assert node.left_ms("a") == TTL_MS - 1_000


def test_space_that_receives_a_stream_cannot_have_a_deadline(node):
    name = ".receive-" + "0" * 32
    assert node.code_of(ops.ExpiringCreateOp(name, policy={"ttl_s": 60}, ttl_ms=1)) == "bad_request"
    node.one(ops.CreateSpaceOp(name, policy={"ttl_s": 60}))
    assert node.code_of(ops.ExpireOp(name, 1)) == "bad_request"


# ------------------------------------------------------------ backlogs and time


def test_entry_deletes_a_bounded_number_of_spaces_in_the_order_of_their_deadlines(node):
    names = [f"s{number:03}" for number in range(120)]
    node.apply(*(put(name, 1) for name in reversed(names)), plain_put("other"))
    node.apply(*(ops.ExpireOp(name, TTL_MS + number) for number, name in enumerate(names)))
    node.now_ms += HOUR_MS
    node.apply(save("other"), save("other"))
    assert node.names() == ["other", *names[20:]]
    assert node.machine.registry.deadlines.backlog_ms(node.now_ms) == HOUR_MS - TTL_MS - 20
    node.wait(0)
    assert node.names() == ["other", *names[102:]]


@pytest.mark.parametrize(
    "operation",
    [
        save("a"),
        ops.JointTx([save("other"), save("a")], "7" * 32),
        ops.ExpireOp("a", HOUR_MS),
        ops.DeleteSpaceOp("a"),
        ops.TakeSnapshotsOp(["other", "a"]),
        ops.OpenUpdateOp("v2", 1_000, ["a"]),
        ops.CreateSpaceOp("fork", from_space="a", from_snapshot="@good"),
        ops.AdoptOp("other", "a", "@good"),
        ops.RollbackOp("a", "@good"),
        ops.TakeOverOp("a"),
    ],
    ids=lambda operation: type(operation).__name__,
)
def test_no_operation_finds_an_overdue_space(node, backlog, operation):
    node.apply(put("a"), plain_put("other"), ops.TakeSnapshotsOp(["a"], label="good"))
    node.wait(TTL_MS)
    assert node.names() == ["a", "other"]
    saved, refusal = node.apply(save("other"), operation)  # the fast path must not continue with the second one
    assert isinstance(saved, TxDone) and refusal.code == "not_found" and node.names() == ["other"]


def test_name_of_an_overdue_space_is_free(node, backlog):
    node.one(put("a"))
    node.wait(TTL_MS)
    assert node.code_of(plain_put("a", if_empty=True)) is None
    assert (node.bytes_of("a"), node.left_ms("a")) == (b"new", None)


def test_downtime_counts_but_a_jump_of_the_wall_clock_does_not(node):
    node.apply(put("short"), put("long", HOUR_MS))
    node.clock_ahead_ms += 24 * HOUR_MS
    node.wait(1)
    assert node.names() == ["long", "short"]
    node.clock_ahead_ms += HOUR_MS - 1_001
    node.apply_raw(ops.encode_command([ops.Tick()], stamp_ms=ops.RESUMED, wall_ms=node.now_ms + node.clock_ahead_ms))
    node.one(put("later", 1_001))
    node.wait(999)
    assert node.names() == ["later", "long"]
    node.wait(1)
    assert node.names() == ["later"]


def test_queue_stays_bounded_while_sessions_are_extended_and_deleted(node, monkeypatch):
    monkeypatch.setattr(deadlines, "STALE_ELEMENTS_SLACK", 4)
    node.one(put("kept"))
    for number in range(50):
        node.apply(put("gone", HOUR_MS), ops.DeleteSpaceOp("gone"), ops.ExpireOp("kept", TTL_MS + number))
    assert len(node.machine.registry.deadlines._queue) <= 8
    node.wait(TTL_MS + 49)
    assert node.names() == []


def test_restart_with_a_backlog_expires_the_same_spaces(tmp_path):
    names = [f"s{number}" for number in range(60)]
    node = DurableNode(str(tmp_path / "a"), [])
    node.apply(*(put(name, 1 + number) for number, name in enumerate(names)), plain_put("added"), now_ms=1_000)
    node.apply(*(ops.ExpireOp(name, 90 - number) for number, name in enumerate(names)), now_ms=1_000)
    node.apply(ops.OpenUpdateOp("v2", HOUR_MS, ["added"]), ops.ExpireOp("added", 1), now_ms=1_000)
    node.apply_raw(ops.encode_command([ops.ExpireIfDueOp("s0")], stamp_ms=ops.RESUMED, wall_ms=HOUR_MS))
    node.checkpoint()
    twin = DurableNode(str(tmp_path / "b"), list(node.log))
    node.close()
    node = DurableNode(str(tmp_path / "a"), node.log)
    for replica in (node, twin):
        replica.apply(ops.AbortUpdateOp(1), now_ms=1_001)
    assert node.replayed == 0 and sorted(node.machine.registry.spaces.uids) == sorted(["added", *names[1:25]])
    assert everything(node) == everything(twin)


# ------------------------------------------------------------ after an expiry


def test_expiry_reaches_watches_but_adds_no_event_or_author(node):
    node.apply(put("a", ident=ops.Authored(Author(None, "login", "::1"))), plain_put("other"))
    registry = node.machine.registry
    before = (registry.events.seq, registry.authors.seq)
    touched = []
    node.machine.set_space_listener(touched.append)
    node.wait(TTL_MS)
    node.wait(1)
    assert touched == [{"a"}, set()] and (registry.events.seq, registry.authors.seq) == before


@pytest.mark.parametrize(
    ("ttl_ms", "deleted_ms", "left_ms"),
    [(HOUR_MS, 1_000, HOUR_MS - 1_000), (HOUR_MS, HOUR_MS, HOUR_MS), (5, 5, 60_000)],
)
def test_restore_keeps_a_future_deadline_and_otherwise_restarts_the_ttl(node, ttl_ms, deleted_ms, left_ms):
    node.one(put("a", ttl_ms))
    node.now_ms += deleted_ms
    node.one(ops.DeleteSpaceOp("a"))
    assert isinstance(node.one(ops.RestoreSpaceOp("a")), SpaceDone)
    assert (node.bytes_of("a"), node.left_ms("a")) == (b"old", left_ms)
    node.wait(left_ms)
    assert node.names() == []


def test_purge_removes_the_row(node):
    node.one(put("a"))
    node.wait(TTL_MS)
    node.one(ops.PurgeOp())
    table = node.machine.registry.deadlines.table
    assert (table.rows, table.checksum) == ({}, 0)


# ------------------------------------------------------------ pins


@pytest.mark.parametrize("spaces_max", [pytest.param(1_024, id="listed"), pytest.param(1, id="bulk")])
def test_pin_of_a_user_and_a_deadline_refuse_each_other(spaces_max):
    node = Node(limits=StateLimits(update_spaces_max=spaces_max))
    node.apply(plain_put("a1"), put("a2"), ops.TakeSnapshotsOp(["a2"], label="good"))
    pin_prefix = ops.TakeSnapshotsOp(prefix="a", label="kept", pin="default")
    for pin in (pin_prefix, ops.TakeSnapshotsOp(["a1", "a2"], pin="default"), ops.PinSnapshotOp("a2", "@good")):
        refusal = node.one(pin)
        assert refusal.code == "conflict" and "lastgood expire a2 never" in refusal.detail
    node.one(ops.ExpireOp("a2", None))
    assert node.code_of(pin_prefix) is None
    assert [node.code_of(change) for change in (ops.ExpireOp("a2", 1), put("a2", 1, b"bad"))] == ["pinned"] * 2
    assert node.bytes_of("a2") == b"old" and node.code_of(put("a2", None)) is None
    node.one(ops.PinSnapshotOp("a2", "@kept", pin=False))
    assert node.code_of(ops.ExpireOp("a2", 1)) is None


def test_backup_and_owner_do_not_prevent_an_expiry(node):
    node.apply(put("a"), plain_put("b"), ops.TakeSnapshotsOp(["a", "b"], label=ops.BACKUP_LABEL))
    changes = [ops.PinSnapshotOp(name, "@backup", BACKUP_HOLDER) for name in "ab"]
    assert not any(map(node.code_of, [*changes, ops.TakeOverOp("a"), ops.ExpireOp("b", TTL_MS)]))
    node.wait(TTL_MS)
    assert node.names() == []
    node.one(ops.RestoreSpaceOp("a"))
    assert node.machine.registry.by_name["a"].pinned_snapshot_count == 0


# ------------------------------------------------------------ updates


@pytest.fixture(params=["names", "prefix", "bulk"])
def updating(request) -> Node:
    """Update 1 covers the permanent space `s-doc` and the session `s-session`."""
    node = Node(limits=StateLimits(update_spaces_max=1 if request.param == "bulk" else 1_024))
    node.apply(put("s-doc", None), put("s-session"))
    scope = {"spaces": ["s-doc", "s-session"]} if request.param == "names" else {"prefix": "s-"}
    assert isinstance(node.one(ops.OpenUpdateOp("v2", 2 * HOUR_MS, **scope)), UpdateInfo)
    return node


@pytest.mark.parametrize("end", [ops.AbortUpdateOp, ops.ConfirmUpdateOp])
def test_expired_space_leaves_its_update_and_can_be_purged(updating, end):
    updating.apply(save("s-session"), ops.ExpireOp("s-session", 2 * TTL_MS))
    updating.wait(2 * TTL_MS)
    updating.one(ops.PurgeOp())
    assert updating.machine.deleted_spaces("") == []
    assert isinstance(updating.one(end(1)), UpdateInfo) and updating.names() == ["s-doc"]


@pytest.mark.parametrize("waited_ms", [0, TTL_MS - 1])
def test_abort_removes_a_deadline_that_was_added_and_restores_its_space(updating, waited_ms):
    updating.one(put("s-doc", 5, b"bad"))
    updating.wait(waited_ms)
    updating.apply(ops.PurgeOp(), ops.AbortUpdateOp(1))
    assert (updating.bytes_of("s-doc"), updating.left_ms("s-doc")) == (b"old", None)
    assert not updating.machine.registry.deadlines.priors.rows


def test_confirmation_keeps_a_deadline_that_was_added(updating):
    updating.apply(ops.ExpireOp("s-doc", 5), ops.ConfirmUpdateOp(1))
    updating.wait(5)
    assert updating.names() == ["s-session"] and not updating.machine.registry.deadlines.priors.rows


@pytest.mark.parametrize("ttls_ms", [[HOUR_MS], [None], [None, HOUR_MS]])
def test_abort_leaves_a_changed_deadline_alone(updating, ttls_ms):
    updating.apply(*(ops.ExpireOp("s-session", ttl_ms) for ttl_ms in ttls_ms), ops.AbortUpdateOp(1))
    assert updating.left_ms("s-session") == ttls_ms[-1]


def test_reused_name_starts_without_the_deadline_and_regains_it_at_an_abort(updating):
    updating.apply(ops.DeleteSpaceOp("s-session"), plain_put("s-session"), ops.DeleteSpaceOp("s-doc"), put("s-doc"))
    assert [updating.left_ms(name) for name in ("s-doc", "s-session")] == [TTL_MS, None]
    assert updating.one(ops.AbortUpdateOp(1)).replaced_ttls == {"s-doc": TTL_MS, "s-session": None}
    assert [updating.left_ms(name) for name in ("s-doc", "s-session")] == [None, TTL_MS]
    updating.wait(TTL_MS)
    assert updating.names() == ["s-doc"]


def test_abort_gives_no_deadline_to_a_pinned_space(updating):
    updating.apply(ops.DeleteSpaceOp("s-session"), plain_put("s-session"), ops.TakeSnapshotsOp(["s-session"], pin="x"))
    updating.one(ops.AbortUpdateOp(1))
    assert updating.left_ms("s-session") is None


@pytest.mark.parametrize("updating", ["prefix", "bulk"], indirect=True)
def test_restored_space_rejoins_the_update_of_its_prefix(updating):
    updating.one(save("s-session"))
    updating.wait(TTL_MS)
    updating.one(ops.RestoreSpaceOp("s-session"))
    assert updating.code_of(ops.DeleteSnapshotOp("s-session", "1")) == "update_in_progress"
    updating.one(ops.AbortUpdateOp(1))
    assert (updating.bytes_of("s-session"), updating.left_ms("s-session")) == (b"old", 60_000)
    assert updating.code_of(ops.DeleteSnapshotOp("s-session", "1")) is None


def test_restore_waits_for_an_update_that_could_no_longer_roll_the_space_back(node):
    node.apply(ops.ExpiringCreateOp("s1", policy={"ttl_s": 1}, ttl_ms=5), ops.OpenUpdateOp("v2", HOUR_MS, prefix="s"))
    node.wait(5)
    node.wait(TTL_MS)
    assert node.code_of(ops.RestoreSpaceOp("s1")) == "update_in_progress"
    node.one(ops.ConfirmUpdateOp(1))
    assert node.code_of(ops.RestoreSpaceOp("s1")) is None
