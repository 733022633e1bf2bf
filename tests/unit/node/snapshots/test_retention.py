"""The retention rule, for spaces that take each snapshot immediately and for those that catch up later."""

import pytest

from lastgood.api.operation import FLEET_KEYS, FLEET_STEP
from lastgood_server.node.log import commands as ops
from lastgood_server.node.log.levels import SNAPSHOT_ORIGINS, THIS_BUILD
from lastgood_server.node.log.limits import StateLimits
from lastgood_server.node.log.results import Refusal, SnapshotsDone, SpacesRolledBack
from lastgood_server.node.snapshots import retention
from lastgood_server.node.tables import bulk
from lastgood_server.node.tables.lineage import RECOVERY_COUNTER_JUMP
from tests.unit.node.rig import Rig

ROOMS = ("room-1", "room-2", "room-3")
SHOPS = ("shop-1", "shop-2", "shop-3")


def with_spaces(update_spaces_max=2, level=SNAPSHOT_ORIGINS, **policy):
    """By default, a snapshot of either prefix is a lazy bulk snapshot."""
    rig = Rig(limits=StateLimits(update_spaces_max=update_spaces_max), level=level)
    rig.apply(*(ops.CreateSpaceOp(name, policy=policy) for name in ROOMS + SHOPS))
    write(rig, b"friday", *ROOMS, *SHOPS)
    return rig


@pytest.fixture(params=[1_024, 2], ids=["eager", "lazy"])
def rig(request):
    return with_spaces(request.param, ring=2, labelled=2)


def write(rig, content, *names):
    rig.apply(*(ops.Tx(name, [(0, content)], size=len(content)) for name in names))


def snapshots_of(rig, name="room-1", reason="requested"):
    return [info for info in reversed(rig.machine.snapshots(name, limit=2_000)) if info.reason == reason]


def ids_of(rig, name="room-1", reason="requested"):
    return [info.id for info in snapshots_of(rig, name, reason)]


def removal_reports(rig):
    return [event.body for event in rig.machine.events(0, limit=10_000) if event.type == "spaces.snapshot_removed"]


def guard(rig):
    update = rig.one(ops.OpenUpdateOp("hourly", 60_000, prefix="room-"))
    write(rig, b"guarded", "room-2")
    rig.one(ops.ConfirmUpdateOp(update.id))


def roll_back(rig):
    write(rig, b"bad", "room-2")
    assert isinstance(rig.one(ops.RollbackSpacesOp("@friday", "room-")), SpacesRolledBack)


def import_snapshots(rig):
    rig.one(ops.TakeSnapshotsOp(prefix="room-", kind="import"))


def back_up(rig):
    rig.one(ops.TakeSnapshotsOp(prefix="room-", kind="temporary", label="backup", ttl_ms=60_000))


def snapshot_other_services(rig):
    for label in (None, "quarter-hour"):
        rig.one(ops.TakeSnapshotsOp(prefix="shop-", label=label))


@pytest.mark.parametrize("activity", [guard, roll_back, import_snapshots, back_up, snapshot_other_services])
def test_other_origins_displace_no_requested_snapshot(rig, activity, monkeypatch):
    monkeypatch.setattr(bulk, "OPERATIONS_MAX", 4)
    for label in (None, "thursday", None, "friday"):
        rig.one(ops.TakeSnapshotsOp(prefix="room-", label=label))
    requested = {name: ids_of(rig, name) for name in ROOMS}
    for _ in range(10):
        activity(rig)
    write(rig, b"monday", *ROOMS)
    assert {name: ids_of(rig, name) for name in ROOMS} == requested and len(requested["room-1"]) == 4
    assert rig.one(ops.RollbackSpacesOp("@friday", "room-")).changed == 3
    assert [rig.bytes_of(name) for name in ROOMS] == [b"friday"] * 3


@pytest.mark.parametrize("labelled", [slice(0, 1), slice(300, 500)], ids=["oldest", "others"])
def test_notice_of_a_lazy_snapshot_considers_the_oldest_space_and_a_sample(labelled):
    rig = Rig(limits=StateLimits(update_spaces_max=2), level=SNAPSHOT_ORIGINS)
    names = ["room-lobby", *(f"room-{number:04}" for number in range(1_100))]
    rig.apply(*(ops.CreateSpaceOp(name, policy={"labelled": 1}) for name in names))

    rig.apply(*(ops.TakeSnapshotsOp([name], label="own") for name in names[labelled]))
    outcome = rig.one(ops.TakeSnapshotsOp(prefix="room-", label="hourly"))
    assert "(@own)" in rig.machine.snapshot_reader.displacement_notice(outcome.index, "hourly", "room-")


def test_snapshots_and_guards_do_not_displace_the_undo_of_a_rollback(rig, monkeypatch):
    monkeypatch.setattr(bulk, "OPERATIONS_MAX", 4)
    rig.one(ops.TakeSnapshotsOp(prefix="room-", label="friday"))
    write(rig, b"saturday", "room-1")
    undo = rig.one(ops.RollbackSpacesOp("@friday", "room-")).undo
    for _ in range(10):
        guard(rig)
        rig.one(ops.TakeSnapshotsOp(prefix="room-", label="later"))
    rig.one(ops.RollbackSpacesOp(f"@{undo}", "room-"))
    assert rig.bytes_of("room-1") == b"saturday"


def test_snapshots_do_not_displace_the_empty_undo_of_a_fleet(monkeypatch):
    monkeypatch.setattr(bulk, "OPERATIONS_MAX", 4)
    rig = with_spaces()
    fleet_step = ops.Key(f"{FLEET_STEP}7-1-none", bytes(16))
    rig.one(ops.TakeSnapshotsOp(prefix=FLEET_KEYS, label="before-rollback-fleet-7", ident=fleet_step))
    for number in range(10):
        rig.one(ops.TakeSnapshotsOp(prefix="shop-1", label=f"savepoint-{number}"))
    assert rig.one(ops.RollbackSpacesOp("@before-rollback-fleet-7")).changed == 0


def test_expired_snapshots_do_not_count_against_the_policy(rig):
    rig.one(ops.TakeSnapshotsOp(prefix="room-", label="friday"))
    for hour in range(3):
        rig.one(ops.TakeSnapshotsOp(prefix="room-", label=f"hour-{hour}", ttl_ms=1_000))
        rig.now_ms += 2_000
    rig.one(ops.Tick())
    for _ in ("before the space catches up", "and afterwards"):
        assert [info.label for info in snapshots_of(rig)] == ["friday"]
        assert "of that label expired at 1970-01-01T01:00:0" in rig.machine.snapshot("room-1", "@hour-0").detail
        write(rig, b"monday", "room-1")


def test_request_for_a_removed_snapshot_states_the_time_and_the_cause(rig):
    for label in (None, "deleted", None):
        rig.one(ops.TakeSnapshotsOp(prefix="room-", label=label))
    rig.one(ops.DeleteSnapshotOp("room-1", "@deleted"))
    oldest_id = ids_of(rig)[0]
    notice = rig.one(ops.TakeSnapshotsOp(["room-1"])).notice
    assert notice.startswith(f"removed: snapshot {oldest_id} of 'room-1'; space 'room-1' keeps its newest 2 unlabelled")
    displaced = rig.one(ops.RollbackOp("room-1", str(oldest_id))).detail
    assert f"snapshot {oldest_id} was displaced by newer ones at 1970-01-01T01:00:01Z" in displaced
    assert "`ring`" in displaced
    for refusal in (rig.machine.snapshot("room-1", "@deleted"), rig.one(ops.RollbackSpacesOp("@deleted", "room-"))):
        assert "of that label was deleted at 1970-01-01T01:00:01Z" in refusal.detail


def test_rollback_states_the_cause_even_if_an_older_snapshot_has_the_label(rig):
    for _ in range(2):
        rig.one(ops.TakeSnapshotsOp(prefix="room-", label="good"))
    _, newer_id = ids_of(rig)
    rig.one(ops.DeleteSnapshotOp("room-1", "@good"))
    refusal = rig.one(ops.RollbackSpacesOp("@good", "room-"))
    assert f"snapshot {newer_id} of that label was deleted" in refusal.detail


def test_temporary_snapshots_change_no_counter_and_no_schedule(rig):
    def history(with_reads):
        node = with_spaces(rig.machine.registry.limits.update_spaces_max, lvc_delta=3, interval_s=10)
        for step in range(40):
            node.now_ms += 4_000
            if step % 8 < 4:
                write(node, b"step %d" % step, "room-1")
            node.one(ops.Tick())
            if with_reads:
                back_up(node)
        lasting = [info for info in node.machine.snapshots("room-1", limit=1_000) if info.reason != "temporary"]
        return [(info.kind, info.reason, info.lvc, info.dirty_pages, info.created_ms) for info in lasting]

    assert history(with_reads=True) == history(with_reads=False) != []


def test_abandoned_temporary_snapshots_give_way_to_new_ones(rig, monkeypatch):
    monkeypatch.setattr(retention, "TEMPORARY_SNAPSHOTS_MAX", 3)
    outcomes = rig.apply(*(ops.TakeSnapshotsOp(["room-1"], kind="temporary", ttl_ms=60_000) for _ in range(5)))
    assert ids_of(rig, reason="temporary") == [outcome.snapshots[0].id for outcome in outcomes[-3:]]
    assert rig.one(ops.TakeSnapshotsOp(["room-1"], kind="temporary")).detail == "a temporary snapshot needs a TTL"


def test_numbers_survive_the_pruning_of_earlier_bulk_snapshots_and_a_recovery(monkeypatch):
    monkeypatch.setattr(bulk, "OPERATIONS_MAX", 4)
    rig = with_spaces()
    for _ in range(2):
        guard(rig)
    rig.one(ops.TakeSnapshotsOp(prefix="room-"))
    (friday_id,) = ids_of(rig)
    shown_ids = {friday_id}
    for _ in range(5):
        guard(rig)
        shown_ids.update(ids_of(rig, reason="update"))
    rig.one(ops.RefoundOp("recovered", "key"))
    rig.one(ops.TakeSnapshotsOp(prefix="room-"))
    write(rig, b"monday", "room-1")
    rig.one(ops.TakeSnapshotsOp(["room-1"], label="monday"))
    old_id, *new_ids = ids_of(rig)
    assert old_id == friday_id and rig.bytes_of("room-1", snapshot=str(friday_id)) == b"friday"
    assert len(new_ids) == 2 and min(new_ids) > max(shown_ids) + RECOVERY_COUNTER_JUMP


def test_limit_of_the_cluster_is_reported_and_its_numbers_are_not_reused(monkeypatch):
    monkeypatch.setattr(retention, "LAZY_REQUESTS_MAX", 4)
    monkeypatch.setattr(bulk, "OPERATIONS_MAX", 4)
    rig = with_spaces()
    rig.one(ops.TakeSnapshotsOp(prefix="room-", label="friday"))
    first = rig.one(ops.TakeSnapshotsOp(prefix="shop-", label="first"))
    (first_id,) = ids_of(rig, "shop-1")
    for _ in range(3):
        rig.one(ops.TakeSnapshotsOp(prefix="shop-", label="later"))
    assert [info.label for info in snapshots_of(rig)] == ["friday"], "the largest series gives way"
    (report,) = removal_reports(rig)
    assert (report["prefix"], report["label"], report["taken_index"]) == ("shop-", "first", first.index)
    for _ in ("before the space catches up", "and afterwards"):
        for ref in ("@first", str(first_id)):
            assert "limited number of snapshots of many spaces" in rig.machine.snapshot("shop-1", ref).detail
        write(rig, b"monday", "shop-1")


def test_limit_on_materialized_snapshots_takes_from_the_largest_series(monkeypatch):
    monkeypatch.setattr(bulk, "MATERIALIZED_SNAPSHOTS_MAX", 8)
    rig = with_spaces()
    rig.one(ops.TakeSnapshotsOp(prefix="room-", label="friday"))
    write(rig, b"saturday", "room-1")
    for hour in range(4):
        rig.one(ops.TakeSnapshotsOp(prefix="shop-", label=f"hour-{hour}"))
        write(rig, b"busy", *SHOPS)
    assert [report["label"] for report in removal_reports(rig)] == ["hour-0"]


@pytest.mark.parametrize("level", [SNAPSHOT_ORIGINS - 1, SNAPSHOT_ORIGINS], ids=["before the upgrade", "afterwards"])
def test_pin_of_a_bulk_snapshot_is_released_when_all_its_spaces_have_caught_up(level):
    rig = with_spaces(level=level)
    pinned = ops.TakeSnapshotsOp(prefix="room-", label="kept", pin="default")
    for _ in range(bulk.PINNED_BULK_SNAPSHOTS_MAX):
        assert isinstance(rig.one(pinned), SnapshotsDone)
    write(rig, b"busy", "room-1")
    rig.apply(ops.RaiseLevel(THIS_BUILD))
    rig.one(ops.DeleteSpaceOp("room-2"))  # refused because of the pins, but the space catches up
    assert rig.one(pinned).code == "rate_limited", "room-3 still depends on the pins"
    write(rig, b"busy", "room-3")
    assert isinstance(rig.one(pinned), SnapshotsDone)
    assert all(info.pins == ["default"] for name in ROOMS for info in snapshots_of(rig, name))


def test_upgrade_releases_the_pins_of_small_prefixes_and_keeps_pending_numbers(monkeypatch):
    monkeypatch.setattr(bulk, "OPERATIONS_MAX", 16)
    rig = with_spaces(level=SNAPSHOT_ORIGINS - 1)
    for _ in range(20):
        rig.one(ops.TakeSnapshotsOp(prefix="shop-1", label="pinned", pin="default"))
    rig.apply(ops.RaiseLevel(THIS_BUILD))
    rig.one(ops.TakeSnapshotsOp(prefix="shop-1", label="later"))
    assert len(rig.machine.registry.bulk.operations) == 16

    rig = with_spaces(level=SNAPSHOT_ORIGINS - 1)
    guard(rig)
    rig.one(ops.TakeSnapshotsOp(prefix="room-"))
    rig.apply(ops.RaiseLevel(THIS_BUILD))
    for _ in range(20):
        guard(rig)
    assert ids_of(rig) == [2]


def test_label_does_not_revert_to_an_older_bulk_snapshot_of_another_prefix(monkeypatch):
    monkeypatch.setattr(bulk, "OPERATIONS_MAX", 4)
    rig = with_spaces()
    rig.one(ops.TakeSnapshotsOp(prefix="room-", label="good"))
    rig.one(ops.TakeSnapshotsOp(prefix="shop-1", label="good"))
    for number in range(10):
        rig.one(ops.TakeSnapshotsOp(prefix="shop-2", label=f"savepoint-{number}"))
    write(rig, b"monday", "room-1", "shop-1")
    assert not isinstance(rig.one(ops.RollbackSpacesOp("@good")), Refusal)
    assert (rig.bytes_of("room-1"), rig.bytes_of("shop-1")) == (b"monday", b"friday")


@pytest.mark.parametrize("is_pinned_at_creation", [True, False])
def test_pinned_snapshot_outlives_its_ttl_and_its_ring_until_it_is_unpinned(rig, is_pinned_at_creation):
    rig.one(ops.TakeSnapshotsOp(prefix="room-", ttl_ms=1_000, pin="default" if is_pinned_at_creation else None))
    (pinned_id,) = ids_of(rig)
    if not is_pinned_at_creation:
        rig.one(ops.PinSnapshotOp("room-1", str(pinned_id)))
    rig.now_ms += 2_000
    for _ in range(3):
        rig.apply(ops.Tick(), ops.TakeSnapshotsOp(prefix="room-"))
    write(rig, b"busy", "room-1")
    assert rig.bytes_of("room-1", snapshot=str(pinned_id)) == b"friday"
    rig.one(ops.PinSnapshotOp("room-1", str(pinned_id), pin=False))
    assert pinned_id not in ids_of(rig)
