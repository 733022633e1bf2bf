"""The thresholds of the snapshot policy, the counters that they are compared with, and the bounds of its settings."""

import pytest
from msgspec import UNSET

from lastgood_server.node.log import commands as ops
from lastgood_server.node.log.commands import (
    CreateSpaceOp,
    PinSnapshotOp,
    SetPolicyOp,
    TakeSnapshotsOp,
    Tick,
    Tx,
)
from lastgood_server.node.log.levels import LASTING_COUNTERS, LEVEL, SNAPSHOT_THINNING, STABLE_BULK_LABELS
from lastgood_server.node.log.limits import RING_MAX, StateLimits
from lastgood_server.node.snapshots.policy import decide_snapshot, lately_max, make_policy
from tests.unit.node.rig import Rig

PAGE = 4096


def rig_with_baseline(chain_max=64, level=LEVEL, **policy):
    """Returns a state machine whose space `a` has 8 pages and a full snapshot with id 1."""
    rig = Rig(limits=StateLimits(chain_max=chain_max), level=level)
    rig.apply(CreateSpaceOp("a", policy=policy), Tx("a", [(0, b"x" * 8 * PAGE)]), TakeSnapshotsOp(["a"]))
    return rig


def take(rig, kind, **options):
    return rig.one(TakeSnapshotsOp(["a"], kind=kind, **options)).snapshots[0]


def snapshot_ids(rig):
    return sorted(snapshot.id for snapshot in rig.machine.snapshots("a"))


def write(rig, page, length=1):
    """Changes a page, and returns the automatic snapshot that this triggers, or None."""
    rig.apply(Tx("a", [(page * PAGE, bytes([rig.index]) * length)]))
    newest = rig.machine.snapshots("a")[0]
    return newest if newest.index == rig.index else None


@pytest.mark.parametrize("length", [1, PAGE])
@pytest.mark.parametrize(
    ("settings", "reason"),
    [
        pytest.param({"dirty_ratio": 0.5, "dirty_pages_min": 1}, "dirty_ratio", id="dirty_ratio"),
        pytest.param({"dirty_ratio": 0.1, "dirty_pages_min": 4}, "dirty_ratio", id="dirty_pages_min"),
        pytest.param({"lvc_delta": 7}, "lvc_delta", id="lvc_delta"),
        pytest.param({"chain_max": 2}, "chain", id="chain"),
    ],
)
def test_thresholds_count_from_the_baseline_across_incremental_snapshots(settings, reason, length):
    rig, baseline = rig_with_baseline(**settings), 1
    for _ in range(2):
        for page in range(3):
            assert write(rig, page, length) is None
            assert write(rig, 0, length) is None  # a page counts once, however often it changes
            incremental = take(rig, "auto")
            assert (incremental.kind, incremental.base) == ("incremental", baseline + page)
            assert incremental.dirty_pages == len({0, page})
        hybrid = write(rig, 3, length)
        assert hybrid is not None
        assert (hybrid.kind, hybrid.reason, hybrid.base, hybrid.dirty_pages) == ("hybrid", reason, baseline, 4)
        baseline = hybrid.id


@pytest.mark.parametrize(
    ("requested", "expected"), [("auto", "hybrid"), ("incremental", "incremental"), ("full", "full")]
)
def test_long_chain_changes_the_kind_only_if_the_request_leaves_it_open(requested, expected):
    rig = rig_with_baseline(chain_max=2)
    assert [take(rig, "auto").kind for _ in range(3)] == ["incremental"] * 3
    assert take(rig, requested).kind == expected


@pytest.mark.parametrize(("dirty_pages", "reason"), [(2, "dirty_ratio"), (1, "dirty_ratio"), (0, "lvc_delta")])
@pytest.mark.parametrize("pages", [0, 2])
def test_dirty_ratio_takes_precedence_but_needs_a_dirty_page(pages, dirty_pages, reason):
    policy = make_policy({"dirty_pages_min": 0, "lvc_delta": 1})
    counters = {"baseline_dirty_pages": dirty_pages, "pages": pages, "transactions": 9, "chain": 9}
    assert decide_snapshot(**counters, policy=policy, chain_max=1) == reason


@pytest.mark.parametrize(
    ("setting", "valid", "invalid"),
    [
        ("dirty_ratio", [0.001, 1], [0, 1.001, float("nan"), "1", None]),
        ("dirty_pages_min", [0], [-1, 0.5]),
        ("lvc_delta", [1], [0, 1.5]),
        ("interval_s", [0, 0.5, 1e9], [-0.5, 1e9 + 1]),
        ("ring", [1, RING_MAX], [0, RING_MAX + 1]),
        ("labelled", [1, RING_MAX], [0, RING_MAX + 1]),
        ("ttl_s", [None, 1, 1.5, 1e9], [0.5, 1e9 + 1, True]),
        ("undo_bytes", [0], [-1, None]),
    ],
)
def test_bounds_of_each_setting(setting, valid, invalid):
    for value in valid:
        assert getattr(make_policy({setting: value}), setting) == value
    for value in invalid:
        with pytest.raises(ValueError, match=setting):
            make_policy({"ttl_s": None} | {setting: value})


def test_changing_a_setting_keeps_the_others():
    policy = make_policy({"ring": 3}, make_policy({"conditional": 1}))
    assert (policy.ring, policy.conditional) == (3, 1)
    policy = make_policy({"conditional": 0}, policy)
    assert (policy.ring, policy.conditional) == (3, UNSET)


@pytest.mark.parametrize(("requested_ms", "ttl_ms"), [(None, 5000), (2000, 2000), (9000, 9000)])
def test_requested_ttl_overrides_the_policy_and_applies_again_after_unpinning(requested_ms, ttl_ms):
    rig = rig_with_baseline(ttl_s=5)
    snapshots = [take(rig, "full", ttl_ms=requested_ms, pin="default") for _ in range(2)]
    assert snapshots[0].expires_ms == rig.now_ms + rig.clock_ahead_ms + ttl_ms
    for snapshot, step_ms, is_kept in zip(snapshots, (ttl_ms - 1, 1), (True, False), strict=True):
        rig.now_ms += step_ms
        rig.apply(Tick(), PinSnapshotOp("a", str(snapshot.id), pin=False))
        assert (snapshot.id in snapshot_ids(rig)) == is_kept


@pytest.mark.parametrize(
    ("level", "kept"), [(SNAPSHOT_THINNING - 1, 6), (SNAPSHOT_THINNING, 4), (SNAPSHOT_THINNING + 1, 4)]
)
def test_recent_automatic_snapshots_are_thinned_from_their_feature_level_on(level, kept):
    rig = rig_with_baseline(level=level, lvc_delta=1)
    automatic_ids = [write(rig, 0).id for _ in range(6)]
    assert snapshot_ids(rig) == [1, *automatic_ids[-kept:]]
    rig.apply(SetPolicyOp("a", policy={"ring": 1}))
    assert snapshot_ids(rig) == [1, automatic_ids[-1]]


def test_only_the_default_ring_size_is_thinned():
    assert [lately_max(make_policy({"ring": ring})) for ring in (15, 16, 17)] == [15, 4, 17]


def test_automatic_snapshot_is_reported_as_an_event():
    rig = rig_with_baseline(lvc_delta=1)
    snapshot = write(rig, 0)
    event = rig.machine.events(0)[-1]
    assert (event.type, event.body["id"], event.body["reason"]) == ("snapshot.created", snapshot.id, "lvc_delta")
    assert event.at_ms == snapshot.created_ms == rig.now_ms + rig.clock_ahead_ms


@pytest.mark.parametrize(
    ("level", "recorded"), [(STABLE_BULK_LABELS - 1, UNSET), (STABLE_BULK_LABELS, "a"), (STABLE_BULK_LABELS + 1, "a")]
)
def test_only_labelled_snapshots_of_a_prefix_record_it(level, recorded):
    rig = rig_with_baseline(level=level)
    rig.apply(TakeSnapshotsOp(["a"], label="v1"), TakeSnapshotsOp(prefix="a"), TakeSnapshotsOp(prefix="a", label="v2"))
    assert [snapshot.prefix for snapshot in rig.machine.snapshots("a")] == [recorded, UNSET, UNSET, UNSET]


WRITE_PATHS = {
    "small": lambda: ops.Tx("a", [(0, b"x")]),
    "large": lambda: ops.Tx("a", [(0, b"x" * 40_000)]),
    "creating": lambda: ops.CreatingTx("a", [(0, b"x")]),
    "atomic": lambda: ops.JointTx([ops.Tx("a", [(0, b"x")]), ops.Tx("b", [(0, b"x")])], "0a" * 16),
}


@pytest.mark.parametrize("is_packed", [False, True])
@pytest.mark.parametrize("path", WRITE_PATHS)
def test_full_baselines_count_versions_from_the_creation_of_a_space(path, is_packed):
    rig = Rig()
    rig.apply(ops.CreateSpaceOp("a", policy={"baseline": 1, "lvc_delta": 3}))
    rig.apply(ops.CreateSpaceOp("b", policy={"lvc_delta": 3}))
    for _ in range(7):
        while is_packed and rig.machine.registry.spaces.pack_oldest():
            pass
        rig.apply(WRITE_PATHS[path]())
    taken = [(info.kind, info.reason, info.lvc) for info in rig.machine.snapshots("a", limit=10)]
    assert taken == [("full", "lvc_delta", 6), ("full", "lvc_delta", 3)]
    assert rig.machine.snapshots("b", limit=10) == []
    assert not rig.machine.space("a").policy.conditional


def test_full_baselines_follow_the_dirty_ratio_and_leave_small_changes_incremental():
    rig = Rig()
    rig.apply(ops.CreateSpaceOp("a", policy={"baseline": 1}))
    rig.apply(ops.Tx("a", [(0, b"x" * 200 * 4096)]), ops.Tx("a", [(0, b"y" * 29 * 4096)]), ops.TakeSnapshotsOp(["a"]))
    rig.apply(ops.Tx("a", [(100 * 4096, b"y")]))
    taken = [(info.kind, info.reason) for info in reversed(rig.machine.snapshots("a", limit=10))]
    assert taken == [("full", "dirty_ratio"), ("incremental", "requested"), ("full", "dirty_ratio")]


@pytest.mark.parametrize("level", [LASTING_COUNTERS - 1, LASTING_COUNTERS])
@pytest.mark.parametrize(
    "operation",
    [ops.AdoptOp("a", "source", "1"), ops.RecallOp("a", "source", "1", lvc=1), ops.RollbackOp("a", to_lvc=1)],
    ids=["import", "rollback into the archive", "rollback to before the first snapshot"],
)
def test_counters_stay_active_after_the_baseline_is_lost(operation, level):
    rig = Rig(level=level)
    for name in ("a", "source"):
        rig.apply(ops.CreateSpaceOp(name, policy={"lvc_delta": 20, "ring": 99}))
        rig.apply(*[ops.Tx(name, [(0, memoryview(b"old"))])] * 2, ops.TakeSnapshotsOp([name]))
    rig.one(operation)
    next_snapshot = rig.machine.snapshot_reader.next_snapshot(rig.machine.space("a"))
    for _ in range(100):
        rig.apply(ops.Tx("a", [(0, memoryview(b"new"))]))
    kinds = [info.kind for info in reversed(rig.machine.snapshots("a")) if info.reason == "lvc_delta"]
    assert kinds == (["full", "hybrid", "hybrid", "hybrid", "hybrid"] if level >= LASTING_COUNTERS else [])
    assert next_snapshot.lvc_delta.applies == (level >= LASTING_COUNTERS)
