"""Tests the separate limit for labelled snapshots, the reports of evictions, and rollbacks to before an update."""

import pytest

from lastgood_server.node.log.commands import (
    AbortUpdateOp,
    ConfirmUpdateOp,
    CreateSpaceOp,
    DeleteSnapshotOp,
    DeleteSpaceOp,
    OpenUpdateOp,
    PinSnapshotOp,
    RaiseLevel,
    RestoreSpaceOp,
    RollbackOp,
    SetPolicyOp,
    TakeSnapshotsOp,
    Tick,
    Tx,
)
from lastgood_server.node.log.levels import DELETE_DURING_BACKUP, SNAPSHOT_ORIGINS, UPDATE_HOLDERS, Build
from lastgood_server.node.log.limits import StateLimits
from lastgood_server.node.log.results import Refusal, RollbackDone, SpaceDone
from lastgood_server.node.snapshots.labels import REMOVED_LABELS_MAX
from tests.unit.node.durable import DurableNode, everything
from tests.unit.node.rig import Rig

RAISED = RaiseLevel(Build(UPDATE_HOLDERS, "0.2.0"))


@pytest.fixture
def rig(level: int) -> Rig:
    return Rig(level=level)


def ids(rig: Rig, name: str = "a") -> list[int]:
    return [info.id for info in rig.machine.snapshots(name, limit=1000)]


def refused(outcome) -> tuple[str, str]:
    assert isinstance(outcome, Refusal), outcome
    return outcome.code, outcome.detail


def expired(rig: Rig) -> list[dict]:
    return [event.body for event in rig.machine.events(0) if event.type == "snapshot.expired"]


def test_unlabelled_snapshots_do_not_evict_labelled_ones(rig):
    rig.apply(CreateSpaceOp("a", policy={"ring": 2}), TakeSnapshotsOp(["a"], label="good"))
    for _ in range(5):
        rig.apply(TakeSnapshotsOp(["a"]), Tx("a", [(0, b"x")]), RollbackOp("a", snapshot="@good"))
    assert ids(rig) == [11, 10, 9, 8, 1]
    assert rig.machine.space("a").policy.labelled == 64


def test_evicted_label_is_reported_in_the_response_and_in_later_lookups(rig):
    rig.apply(CreateSpaceOp("a", policy={"labelled": 2}))
    quiet = [rig.one(TakeSnapshotsOp(["a"], label=label)) for label in ("v1", "v2")]
    told = rig.one(TakeSnapshotsOp(["a"], label="v3"))
    assert [one.notice for one in quiet] == [quiet[0].notice] * 2 != [told.notice]
    assert "snapshot 1 (@v1) of 'a'" in told.notice and "newest 2" in told.notice and "--pin" in told.notice
    (event,) = expired(rig)
    assert (event["id"], event["label"], event["cause"]) == (1, "v1", "labelled") and "--pin" in event["detail"]
    code, detail = refused(rig.one(RollbackOp("a", snapshot="@v1")))
    verb = "displaced by newer ones" if rig.initial_level >= SNAPSHOT_ORIGINS else "removed"
    assert code == "not_found" and f"snapshot 1 of that label was {verb} at 1970-01-01T01:00:01Z" in detail
    assert "--pin" in detail and refused(rig.machine.snapshot("a", "@v1")) == (code, detail)
    assert refused(rig.machine.snapshot("a", "@v0"))[1] == "space 'a' has no snapshot '@v0'"


def test_removed_labels_are_bounded_and_can_be_reused(rig):
    rig.apply(CreateSpaceOp("a", policy={"labelled": 1}))
    rig.apply(*(TakeSnapshotsOp(["a"], label=f"v{number}") for number in range(REMOVED_LABELS_MAX + 3)))
    space = rig.machine.registry.by_name["a"]
    assert space.recently_removed_labels() == [f"@v{number}" for number in range(2, REMOVED_LABELS_MAX + 2)]
    rig.apply(*(TakeSnapshotsOp(["a"], label="v5") for _ in range(3)))
    assert rig.machine.snapshot("a", "@v5").id == REMOVED_LABELS_MAX + 6


def test_pinned_label_is_retained_and_unpinning_reports_its_eviction(rig):
    rig.apply(CreateSpaceOp("a", policy={"labelled": 1}), TakeSnapshotsOp(["a"], label="good", pin="default"))
    rig.apply(TakeSnapshotsOp(["a"], label="v2"))
    assert ids(rig) == [2, 1]
    assert "(@good)" in rig.one(PinSnapshotOp("a", "@good", pin=False)).notice
    assert ids(rig) == [2]


def test_eviction_notice_lists_at_most_three_snapshots(rig):
    for name in "abcde":
        rig.apply(CreateSpaceOp(name, policy={"labelled": 1}))
    rig.apply(TakeSnapshotsOp(list("abcde"), label="v1"))
    notice = rig.one(TakeSnapshotsOp(list("abcde"), label="v2")).notice
    assert notice.count("(@v1)") == 3 and "and 2 more" in notice


def test_older_imports_count_as_requests_below_the_level_of_origins():
    rig = Rig(level=SNAPSHOT_ORIGINS - 1)
    rig.apply(CreateSpaceOp("a", policy={"ring": 2}), TakeSnapshotsOp(["a"], kind="import"))
    rig.apply(*(TakeSnapshotsOp(["a"]) for _ in range(5)))
    assert ids(rig) == [6, 5, 1] and rig.machine.snapshot("a", "1").reason == "import"
    rig.apply(TakeSnapshotsOp(["a"], kind="import"))
    assert ids(rig) == [7, 6, 5]
    rig.apply(TakeSnapshotsOp(["a"], kind="import"))
    assert ids(rig) == [8, 7, 6]


def test_rollback_to_before_an_update_finds_its_snapshot_by_label(rig):
    rig.apply(CreateSpaceOp("a", policy={"ring": 1, "labelled": 2}), Tx("a", [(0, b"old")]))
    rig.apply(OpenUpdateOp("v2", 5000, ["a"]), Tx("a", [(0, b"new")]))
    assert refused(rig.one(RollbackOp("a", snapshot="update:v2")))[0] == "update_in_progress"
    rig.apply(ConfirmUpdateOp(1))
    assert refused(rig.machine.snapshot("a", "@v2"))[0] == "not_found"
    for _ in range(3):
        rig.apply(TakeSnapshotsOp(["a"]), Tx("a", [(0, b"xyz")]))
    rig.now_ms += 3_600_000
    for name in ("v2", "1"):
        rig.apply(Tick(), Tx("a", [(0, b"xyz")]))
        assert isinstance(rig.one(RollbackOp("a", snapshot=f"update:{name}")), RollbackDone)
        assert rig.bytes_of("a") == b"old"
    assert refused(rig.one(RollbackOp("a", snapshot="update:v3")))[1].startswith("there is no update 'v3'")
    rig.apply(OpenUpdateOp("v3", 5000, ["a"]), AbortUpdateOp(2), OpenUpdateOp("v4", 5000, ["a"]))
    assert "of an update" in rig.one(ConfirmUpdateOp(3)).notice
    code, detail = refused(rig.one(RollbackOp("a", snapshot="update:v2")))
    assert code == "not_found" and "of update 1 ('v2') is gone" in detail and "--pin" in detail
    assert "name its time: " in detail, "which is kept for longer"


def test_space_created_after_an_update_cannot_be_rolled_back_to_it():
    rig = Rig(limits=StateLimits(update_spaces_max=0))  # so that spaces are known to it by their prefix alone
    rig.apply(CreateSpaceOp("a1"), CreateSpaceOp("a2"))
    rig.apply(OpenUpdateOp("v2", 5000, prefix="a"), ConfirmUpdateOp(1), DeleteSpaceOp("a2"))
    rig.now_ms += 1
    rig.apply(CreateSpaceOp("a2"), CreateSpaceOp("a3"), Tx("a1", [(0, b"new")]))
    assert isinstance(rig.one(RollbackOp("a1", snapshot="update:v2")), RollbackDone)
    for name in ("a2", "a3"):
        code, detail = refused(rig.one(RollbackOp(name, snapshot="update:v2")))
        assert (code, detail) == ("not_found", f"space {name!r} was made after update 1 ('v2') began")


def test_set_policy_changes_only_the_specified_fields(rig):
    rig.apply(CreateSpaceOp("a", policy={"ring": 3, "interval_s": 1}), *(TakeSnapshotsOp(["a"]) for _ in range(3)))
    rig.apply(*(TakeSnapshotsOp(["a"], label=label) for label in ("v1", "v2")))
    done = rig.one(SetPolicyOp("a", {"ring": 1, "labelled": 1, "interval_s": 5}))
    assert isinstance(done, SpaceDone) and "(@v1)" in done.notice and ids(rig) == [5, 3]
    assert (done.info.policy.ring, done.info.policy.labelled, done.info.policy.lvc_delta) == (1, 1, 10_000)
    rig.apply(Tx("a", [(0, b"x")]))
    rig.now_ms += 4_999
    rig.apply(Tick())
    assert ids(rig) == [5, 3]
    rig.now_ms += 1
    rig.apply(Tick())
    assert ids(rig) == [6, 5, 3]
    rig.apply(SetPolicyOp("a", {"interval_s": 0}))
    assert rig.machine.registry.by_name["a"].interval_due_ms is None
    for bad in ({"ring": 0}, {"what": 1}, {"labelled": 0}, {"labelled": None}):
        assert refused(rig.one(SetPolicyOp("a", bad)))[0] == "bad_request"
    assert refused(rig.one(SetPolicyOp("a", {"ring": 2}, epoch=99)))[0] == "stale_epoch"
    assert refused(rig.one(SetPolicyOp("b", {"ring": 2})))[0] == "not_found"


def test_labelled_snapshots_share_the_requested_ring_at_the_old_level():
    rig = Rig(level=UPDATE_HOLDERS - 1)
    assert refused(rig.one(CreateSpaceOp("a", policy={"labelled": 3})))[1] == "policy has no setting 'labelled'"
    rig.apply(CreateSpaceOp("a", policy={"ring": 2}), TakeSnapshotsOp(["a"], label="good"))
    assert refused(rig.one(TakeSnapshotsOp(["a"], kind="import")))[0] == "bad_request"
    rig.apply(TakeSnapshotsOp(["a"]), TakeSnapshotsOp(["a"]))
    assert ids(rig) == [3, 2] and expired(rig) == [{"id": 1, "label": "good", "uid": 1, "lvc": 0, "cause": "ring"}]
    assert refused(rig.machine.snapshot("a", "@good"))[1] == "space 'a' has no snapshot '@good'"


def test_an_upgrade_removes_nothing():
    rig = Rig(level=1)
    rig.apply(CreateSpaceOp("a", policy={"ring": 70}), CreateSpaceOp("b"), CreateSpaceOp("c", policy={"ring": 70}))
    for number in range(70):
        rig.apply(
            TakeSnapshotsOp(["a"], label=f"v{number}"), OpenUpdateOp("u", 5000, ["a"]), ConfirmUpdateOp(number + 1)
        )
    before = ids(rig)
    rig.apply(RAISED)
    assert [rig.machine.space(name).policy.labelled for name in "abc"] == [140, 64, 70]
    rig.apply(TakeSnapshotsOp(["a"]))
    assert ids(rig) == [141, *before]


def test_removed_labels_survive_a_restart(tmp_path):
    node = DurableNode(str(tmp_path), [], level=1)
    node.apply(CreateSpaceOp("a", policy={"ring": 1}), TakeSnapshotsOp(["a"], label="v0"), now_ms=1_000)
    node.apply(RAISED, now_ms=0)
    node.apply(SetPolicyOp("a", {"labelled": 1}), TakeSnapshotsOp(["a"], label="v1"), now_ms=0)
    node.apply(*(TakeSnapshotsOp(["a"], kind=kind) for kind in ("import", "auto", "import", "auto")), now_ms=0)
    known = everything(node)
    node.checkpoint()
    log = node.log
    node.close()
    node = DurableNode(str(tmp_path), log)
    assert node.replayed == 0 and everything(node) == known
    assert "was removed at" in node.machine.snapshot("a", "@v0").detail
    node.close()


def test_deleted_label_is_not_reinterpreted_as_a_time() -> None:
    """`room@14:05` is a time only where there never was such a label."""
    rig = Rig()
    rig.apply(CreateSpaceOp("a"), TakeSnapshotsOp(["a"], label="14:05"), TakeSnapshotsOp(["a"], label="ttl", ttl_ms=5))
    rig.one(DeleteSnapshotOp("a", "@14:05"))
    rig.now_ms += 10
    rig.one(Tick())
    space = rig.machine.registry.by_name["a"]
    assert space.has_or_had_label("@14:05") and space.has_or_had_label("@ttl") and not space.has_or_had_label("@9:30")


@pytest.mark.parametrize(
    ("level", "label", "holders", "is_deleted"),
    [
        (DELETE_DURING_BACKUP, "backup", ["backup-0123456789abcdef", "backup-fedcba9876543210"], True),
        (DELETE_DURING_BACKUP, "backup", ["backup-0123456789abcdef", "zoe"], False),
        (DELETE_DURING_BACKUP, "backup", ["backup-before-launch"], False),
        (DELETE_DURING_BACKUP, "mine", ["backup-0123456789abcdef"], False),
        (DELETE_DURING_BACKUP - 1, "backup", ["backup-0123456789abcdef"], False),
    ],
)
def test_only_the_pins_of_backups_allow_deleting_a_space(rig, level, label, holders, is_deleted):
    rig.apply(CreateSpaceOp("a"), TakeSnapshotsOp(["a"], label=label, ttl_ms=5_000))
    rig.apply(*(PinSnapshotOp("a", "1", holder) for holder in holders))
    assert getattr(rig.one(DeleteSpaceOp("a")), "code", None) == (None if is_deleted else "pinned")
    rig.apply(RestoreSpaceOp("a"))
    assert [info.pins for info in rig.machine.snapshots("a", limit=9)] == [[] if is_deleted else holders]
    rig.now_ms += 6_000
    rig.apply(Tick())
    assert ids(rig) == ([] if is_deleted else [1])
