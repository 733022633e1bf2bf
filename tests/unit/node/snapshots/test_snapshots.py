"""Tests snapshot kinds, labels, rings, pins, expiry, forks, snapshots of several spaces, and periodic snapshots."""

import pytest

from lastgood_server.node.log.commands import (
    AdoptOp,
    CreateSpaceOp,
    DeleteSnapshotOp,
    DeleteSpaceOp,
    PinSnapshotOp,
    RollbackOp,
    SetPolicyOp,
    TakeSnapshotsOp,
    Tick,
    Tx,
)
from lastgood_server.node.log.results import (
    NoResult,
    PolicyRecord,
    Refusal,
    RollbackDone,
    SnapshotInfo,
    SnapshotsDone,
    SpaceDone,
)
from lastgood_server.node.snapshots.policy import decide_snapshot, make_policy
from tests.unit.node.rig import Rig

PAGE = 4096


@pytest.fixture
def rig() -> Rig:
    rig = Rig()
    rig.apply(CreateSpaceOp("a"))
    return rig


def code(outcome) -> str:
    assert isinstance(outcome, Refusal), outcome
    return outcome.code


def take(rig: Rig, **options) -> SnapshotInfo:
    outcome = rig.one(TakeSnapshotsOp(["a"], **options))
    assert isinstance(outcome, SnapshotsDone), outcome
    return outcome.snapshots[0]


def ids(rig: Rig, name: str = "a") -> list[int]:
    return [info.id for info in rig.machine.snapshots(name, limit=1000)]


def events(rig: Rig) -> list[tuple[str, int]]:
    return [(event.type, event.body.get("id", 0)) for event in rig.machine.events(0)]


def decide(**changes):
    facts = {
        "baseline_dirty_pages": 0,
        "pages": 100,
        "transactions": 0,
        "chain": 0,
        "policy": PolicyRecord(),
        "chain_max": 64,
    }
    return decide_snapshot(**{**facts, **changes})


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({}, None),
        ({"baseline_dirty_pages": 15}, None),
        ({"baseline_dirty_pages": 16}, "dirty_ratio"),
        ({"baseline_dirty_pages": 16, "pages": 107}, None),
        ({"baseline_dirty_pages": 16, "pages": 106}, "dirty_ratio"),
        ({"transactions": 9_999}, None),
        ({"transactions": 10_000}, "lvc_delta"),
        ({"chain": 64}, None),
        ({"chain": 65}, "chain"),
        ({"policy": PolicyRecord(dirty_pages_min=0)}, None),
    ],
)
def test_decide_snapshot_returns_the_threshold_that_was_reached(changes, reason):
    assert decide(**changes) == reason


@pytest.mark.parametrize(
    "member",
    [
        {"dirty_ratio": 0}, {"dirty_ratio": 1.01}, {"dirty_pages_min": -1}, {"lvc_delta": 0}, {"lvc_delta": 1.5},
        {"interval_s": -1}, {"ring": 0}, {"ring": 65537}, {"ttl_s": 0}, {"undo_bytes": -1}, {"what": 1}, {"ring": None},
        {"ring": True},
    ],
)  # fmt: skip
def test_invalid_policy_error_names_the_field(member, rig):
    with pytest.raises(ValueError, match=next(iter(member))):
        make_policy(member)
    if member.get("ring") is not True:
        assert code(rig.one(CreateSpaceOp("b", policy=member))) == "bad_request"


def test_each_snapshot_kind_has_the_correct_base(rig):
    rig.apply(Tx("a", [(0, b"x" * PAGE * 3)]))
    rows = [take(rig)]
    rig.apply(Tx("a", [(0, b"y")]))
    rows.append(take(rig, kind="auto"))
    rig.apply(Tx("a", [(PAGE, b"y" * PAGE * 2)]))
    rows += [take(rig, kind="incremental"), take(rig, kind="full")]
    facts = [(row.kind, row.reason, row.base, row.dirty_pages, row.bytes) for row in rows]
    assert facts == [
        ("full", "requested", None, 3, 3 * PAGE),
        ("incremental", "requested", 1, 1, PAGE),
        ("incremental", "requested", 2, 2, 2 * PAGE),
        ("full", "requested", None, 3, 3 * PAGE),
    ]
    info = rig.machine.space("a")
    assert (info.baseline, info.last_snapshot, info.dirty_pages, info.baseline_dirty_pages) == (4, 4, 0, 0)


def test_automatic_snapshots_require_a_baseline(rig):
    rig.apply(*[Tx("a", [(page * PAGE, b"x")]) for page in range(40)])
    assert ids(rig) == []
    take(rig)
    rig.apply(*[Tx("a", [(page * PAGE, b"x")]) for page in range(20)])
    (hybrid, first) = rig.machine.snapshots("a")
    assert (hybrid.kind, hybrid.reason, hybrid.base, hybrid.dirty_pages, hybrid.lvc) == (
        "hybrid",
        "dirty_ratio",
        1,
        16,
        56,
    )
    assert first.kind == "full" and rig.machine.space("a").baseline == 2


def test_rollback_restores_the_transaction_count_for_lvc_delta(rig):
    rig.apply(CreateSpaceOp("b", policy={"lvc_delta": 3}))
    rig.apply(TakeSnapshotsOp(["b"]), Tx("b", [(0, b"1")]), Tx("b", [(0, b"2")]), RollbackOp("b", snapshot="1"))
    rig.apply(Tx("b", [(0, b"1")]), Tx("b", [(0, b"2")]))
    assert [info.reason for info in rig.machine.snapshots("b")] == ["rollback", "requested"]
    rig.apply(Tx("b", [(0, b"3")]))
    assert [info.reason for info in rig.machine.snapshots("b")] == ["lvc_delta", "rollback", "requested"]


def test_label_refers_to_its_newest_existing_snapshot(rig):
    take(rig, label="v1")
    take(rig, label="v1")
    assert rig.machine.snapshot("a", "@v1").id == 2
    assert rig.one(DeleteSnapshotOp("a", "@v1")) == NoResult()
    assert rig.machine.snapshot("a", "@v1").id == 1
    assert code(rig.machine.snapshot("a", "2")) == "not_found"
    assert code(rig.machine.snapshot("a", "@nobody")) == "not_found"
    for bad in ("123", "@x", "", "x" * 129):
        assert code(rig.one(TakeSnapshotsOp(["a"], label=bad))) == "bad_request"


def test_rollback_snapshots_do_not_evict_requested_ones(rig):
    rig.apply(CreateSpaceOp("b", policy={"ring": 2}))
    for _ in range(4):
        rig.apply(Tx("b", [(0, b"x")]), TakeSnapshotsOp(["b"]))
    assert ids(rig, "b") == [4, 3]
    for _ in range(3):
        rig.apply(Tx("b", [(0, b"x")]), RollbackOp("b", snapshot="4"))
    assert ids(rig, "b") == [7, 6, 4, 3]
    assert events(rig).count(("snapshot.expired", 5)) == 1


def test_full_ring_keeps_the_rollback_target(rig):
    """It was dropped for the state that was left, and could not be gone back to a second time."""
    rig.apply(CreateSpaceOp("b", policy={"ring": 2, "lvc_delta": 1}), TakeSnapshotsOp(["b"]))
    rig.apply(*(Tx("b", [(0, text)]) for text in (b"2", b"3")))
    assert ids(rig, "b") == [3, 2, 1]
    for left in (4, 5, 6):
        assert rig.one(RollbackOp("b", snapshot="2")).left_snapshot == left
        assert rig.bytes_of("b") == b"2"
        assert ids(rig, "b")[:1] == [left] and 2 in ids(rig, "b")
    assert ids(rig, "b") == [6, 5, 3, 2, 1], "the snapshots of rollbacks have their own ring"
    for left in (7, 8):
        assert rig.one(RollbackOp("b", snapshot="5")).left_snapshot == left
    assert ids(rig, "b") == [8, 7, 5, 3, 2, 1]
    rig.apply(Tx("b", [(0, b"4")]))
    assert ids(rig, "b") == [9, 8, 7, 3, 1]


def test_pinned_snapshot_is_retained_until_its_last_pin_is_removed(rig):
    rig.apply(CreateSpaceOp("b", policy={"ring": 1}))
    assert rig.one(TakeSnapshotsOp(["b"], pin="default")).snapshots[0].pins == ["default"]
    rig.apply(TakeSnapshotsOp(["b"]), TakeSnapshotsOp(["b"]))
    assert ids(rig, "b") == [3, 1]
    assert rig.one(PinSnapshotOp("b", "1", "zoe")).pins == ["default", "zoe"]
    assert code(rig.one(DeleteSnapshotOp("b", "1"))) == "pinned"
    assert code(rig.one(DeleteSpaceOp("b"))) == "pinned"
    assert rig.one(PinSnapshotOp("b", "1", "zoe", pin=False)).pins == ["default"]
    assert rig.one(PinSnapshotOp("b", "1", "zoe", pin=False)).pins == ["default"]
    assert rig.one(PinSnapshotOp("b", "1", pin=False)).pins == []
    assert ids(rig, "b") == [3]
    assert rig.one(DeleteSpaceOp("b")) == NoResult()


def test_time_to_live_is_replicated_time(rig):
    take(rig, ttl_ms=1000)
    take(rig, ttl_ms=2000, pin="p")
    assert rig.machine.next_due_ms() == rig.now_ms + 1000
    rig.now_ms += 999
    rig.apply(Tick())
    assert ids(rig) == [2, 1]
    rig.now_ms += 1
    rig.apply(Tick())
    assert ids(rig) == [2]
    rig.now_ms += 5000
    rig.apply(Tick())
    assert ids(rig) == [2]
    rig.apply(PinSnapshotOp("a", "2", "p", pin=False))
    assert ids(rig) == []
    assert [event for event in events(rig) if event[0] == "snapshot.expired"] == [
        ("snapshot.expired", 1),
        ("snapshot.expired", 2),
    ]


def test_snapshot_expires_before_a_rollback_in_the_same_entry(rig):
    take(rig, ttl_ms=1000)
    rig.now_ms += 1000
    assert code(rig.one(RollbackOp("a", snapshot="1"))) == "not_found"


def test_the_policy_has_a_default_time_to_live(rig):
    rig.apply(CreateSpaceOp("b", policy={"ttl_s": 1.5}), TakeSnapshotsOp(["b"]))
    assert rig.machine.next_due_ms() == rig.now_ms + 1500
    assert rig.machine.snapshot("b", "1").expires_ms == rig.now_ms + 3_600_000 + 1500


def test_interval_snapshot_is_taken_only_after_a_change(rig):
    rig.apply(CreateSpaceOp("b", policy={"interval_s": 1}))
    rig.now_ms += 1000
    rig.apply(Tick())
    assert ids(rig, "b") == []
    rig.apply(Tx("b", [(0, b"x")]))
    for _ in range(3):
        rig.now_ms += 1000
        rig.apply(Tick())
    assert ids(rig, "b") == [1]
    rig.apply(Tx("b", [(0, b"y")]))
    rig.now_ms += 5000
    rig.apply(Tick())
    assert [(info.kind, info.reason) for info in rig.machine.snapshots("b")] == [
        ("incremental", "interval"),
        ("full", "first"),
    ]
    assert rig.machine.next_due_ms() == rig.now_ms + 1000


def test_a_tiny_interval_does_not_spin(rig):
    rig.apply(CreateSpaceOp("b", policy={"interval_s": 1e-9}), Tx("b", [(0, b"x")]))
    rig.now_ms += 1000
    rig.apply(Tick())
    assert ids(rig, "b") == [1] and rig.machine.next_due_ms() == rig.now_ms + 100


def test_out_of_range_arguments_are_refused(rig):
    take(rig)
    assert code(rig.one(Tx("a", [(0, b"x")], tx_id="x" * 129))) == "bad_request"
    assert code(rig.one(TakeSnapshotsOp(["a"], ttl_ms=10**12 + 1))) == "bad_request"
    assert code(rig.one(TakeSnapshotsOp(["a"], pin="no spaces"))) == "bad_request"
    assert code(rig.one(PinSnapshotOp("a", "1", ""))) == "bad_request"
    assert code(rig.one(RollbackOp("a", snapshot="1", reason="x" * 1025))) == "bad_request"
    assert code(rig.one(RollbackOp("a", snapshot="9" * 30))) == "not_found"


def test_snapshot_of_several_spaces_is_atomic(rig):
    for name in ("p-1", "p-2", "q"):
        rig.apply(CreateSpaceOp(name), Tx(name, [(0, name.encode())]))
    done = rig.one(TakeSnapshotsOp(prefix="p-", label="cut"))
    assert [info.space for info in done.snapshots] == ["p-1", "p-2"]
    assert {info.index for info in done.snapshots} == {done.index}
    assert code(rig.one(TakeSnapshotsOp(["p-1", "nobody"]))) == "not_found"
    assert ids(rig, "p-1") == [1]
    assert code(rig.one(TakeSnapshotsOp(prefix="z"))) == "not_found"
    assert code(rig.one(TakeSnapshotsOp(["q"], prefix="p"))) == "bad_request"


def test_fork_starts_from_a_snapshot_and_changes_independently(rig):
    rig.apply(Tx("a", [(0, b"origin")]), TakeSnapshotsOp(["a"], label="base"), Tx("a", [(0, b"O")]))
    created = rig.one(CreateSpaceOp("f", from_space="a", from_snapshot="@base"))
    assert isinstance(created, SpaceDone) and created.created
    assert (created.info.uid, created.info.epoch, created.info.lvc, created.info.size) == (2, 2, 1, 6)
    rig.apply(Tx("f", [(5, b"N!")]))
    assert rig.bytes_of("f") == b"origiN!" and rig.bytes_of("a") == b"Origin"
    assert rig.bytes_of("a", snapshot="1") == b"origin"
    assert rig.one(TakeSnapshotsOp(["f"])).snapshots[0].id == 1
    assert rig.one(CreateSpaceOp("f", from_space="a", from_snapshot="@base")).created is False
    assert code(rig.one(CreateSpaceOp("f", from_space="a", from_snapshot="1"))) == "conflict"
    assert code(rig.one(CreateSpaceOp("g", from_space="a", from_snapshot="9"))) == "not_found"
    assert code(rig.one(CreateSpaceOp("g", page_size=8192, from_space="a", from_snapshot="1"))) == "conflict"
    assert code(rig.one(RollbackOp("f", to_lvc=0))) == "outside_window"
    rig.apply(DeleteSpaceOp("a"))
    assert rig.bytes_of("f") == b"origiN!"


def test_creating_an_existing_space_compares_only_specified_settings(rig):
    assert rig.one(CreateSpaceOp("a", page_size=4096)).created is False
    assert rig.one(CreateSpaceOp("a", policy={"ring": 16})).created is False
    assert code(rig.one(CreateSpaceOp("a", page_size=8192))) == "conflict"
    assert code(rig.one(CreateSpaceOp("a", policy={"ring": 3}))) == "conflict"
    assert code(rig.one(CreateSpaceOp("b", page_size=5000))) == "bad_request"
    assert code(rig.one(CreateSpaceOp("-b"))) == "bad_request"
    assert code(rig.one(CreateSpaceOp("b", max_pages=0))) == "bad_request"


def test_epochs_never_repeat_for_a_name(rig):
    rig.apply(
        Tx("a", [(0, b"x")]), TakeSnapshotsOp(["a"]), RollbackOp("a", snapshot="1"), RollbackOp("a", snapshot="1")
    )
    assert rig.machine.space("a").epoch == 3
    rig.apply(DeleteSpaceOp("a"), CreateSpaceOp("a"))
    info = rig.machine.space("a")
    assert (info.uid, info.epoch) == (5, 5), "the deletion also takes a number"
    assert code(rig.one(Tx("a", [(0, b"x")], epoch=3))) == "stale_epoch"


def test_rollback_reports_its_effect_and_can_be_undone(rig):
    rig.apply(Tx("a", [(0, b"good")]), TakeSnapshotsOp(["a"], label="good"), Tx("a", [(0, b"evil")]))
    done = rig.one(RollbackOp("a", snapshot="@good", reason="bad update"))
    assert done == RollbackDone(3, 2, 2, 1, 1, 2, 1, True, undone=1)
    assert rig.bytes_of("a") == b"good"
    event = rig.machine.events(0, types=frozenset({"rollback.confirmed"}))[0]
    assert event.body["reason"] == "bad update" and event.body["left_snapshot"] == 2
    assert code(rig.one(RollbackOp("a", snapshot="2", if_lvc=2))) == "conflict"
    assert code(rig.one(RollbackOp("a", snapshot="2", epoch=1))) == "stale_epoch"
    assert code(rig.one(RollbackOp("a"))) == "bad_request"
    assert isinstance(rig.one(RollbackOp("a", snapshot="2", if_lvc=3, epoch=2)), RollbackDone)
    assert rig.bytes_of("a") == b"evil"


def test_events_are_consecutive_and_gaps_are_reported_only_for_requested_types():
    from lastgood_server.node.tables.events import EventBook

    book = EventBook(3)
    for number in range(10):
        book.add(number, "snapshot.created" if number % 2 else "rollback.confirmed", f"s{number % 4}", 0, {})
    assert [event.seq for event in book.after(0)] == [5, 6, 7, 8, 9, 10]
    assert [event.seq for event in book.after(7, limit=2)] == [8, 9]
    assert code(book.after(3)) == "gone"
    assert code(book.after(3, types=frozenset({"snapshot.created"}))) == "gone"
    assert [event.seq for event in book.after(3, types=frozenset({"update.opened"}))] == []
    assert [event.seq for event in book.after(4, types=frozenset({"snapshot.created"}), space="s1")] == [6, 10]


def test_snapshots_and_writes_continue_after_the_interval_counter_saturates(rig: Rig):
    """A service that takes one with each of its ticks is there in two years. The entry would have ended every node."""
    other = (
        rig.apply(CreateSpaceOp("b"), Tx("b", [(0, b"b")]), TakeSnapshotsOp(["b"]))
        and rig.machine.registry.by_name["b"]
    )
    rig.apply(Tx("a", [(0, b"x")]))
    rig.machine.registry.by_name["a"].interval = other.interval = (1 << 32) - 1
    for number in range(3):
        take(rig)
        rig.apply(Tx("a", [(number * PAGE, b"y")]), Tx("a", [(0, b"z"), (PAGE, b"z")]))
    target = take(rig)
    assert isinstance(rig.one(AdoptOp("a", "b", "1")), RollbackDone)
    rig.apply(Tx("a", [(0, b"more")]))
    assert isinstance(rig.one(RollbackOp("a", snapshot=str(target.id))), RollbackDone)
    assert rig.bytes_of("a")[:1] == b"z" and rig.one(RollbackOp("a", to_lvc=2)).pages_reverted
    assert rig.bytes_of("a") == b"y"


def test_recent_automatic_snapshots_are_thinned_without_evicting_others(rig):
    """A busy space takes one every few seconds: sixteen of them cost more than its state, and soon none was left of
    before a rollback."""
    rig.apply(CreateSpaceOp("b", policy={"lvc_delta": 1}), TakeSnapshotsOp(["b"]))
    rig.apply(Tx("b", [(0, b"bad")]), RollbackOp("b", snapshot="1"))
    assert ids(rig, "b") == [3, 2, 1]
    rig.apply(*(Tx("b", [(0, b"x")]) for _ in range(20)))
    assert ids(rig, "b") == [23, 22, 21, 20, 3, 1]
    rig.now_ms += 3_600_000
    rig.apply(*(Tx("b", [(0, b"x")]) for _ in range(20)))
    assert ids(rig, "b") == [43, 42, 41, 40, 23, 22, 21, 20, 3, 1]
    rig.apply(SetPolicyOp("b", policy={"ring": 9}), *(Tx("b", [(0, b"x")]) for _ in range(20)))
    assert ids(rig, "b") == [*range(63, 54, -1), 3, 1], "who names a number gets it"
