"""Updates are opened, extended, confirmed, aborted and expired atomically for all of their spaces."""

import pytest

from lastgood_server.node.apply.updates import DEADLINE_MS_MAX
from lastgood_server.node.log.commands import (
    RESUMED,
    AbortUpdateOp,
    AdoptOp,
    ConfirmUpdateOp,
    CreateSpaceOp,
    DeleteCopyOp,
    DeleteSnapshotOp,
    DeleteSpaceOp,
    ExtendUpdateOp,
    Key,
    KvOp,
    KvStep,
    OpenHeldUpdateOp,
    OpenUpdateOp,
    PinSnapshotOp,
    PurgeOp,
    RollbackOp,
    TakeSnapshotsOp,
    Tick,
    Tx,
    WithCaller,
    encode_command,
)
from lastgood_server.node.log.levels import BULK_OPERATIONS, DEADLINES_COUNT_DOWNTIME, LEVEL
from lastgood_server.node.log.limits import StateLimits
from lastgood_server.node.log.results import NoResult, Refusal, Replayed, TxDone, UpdateInfo
from lastgood_server.node.machine import SlicedEntry
from tests.unit.node.durable import DurableNode
from tests.unit.node.references import check_references
from tests.unit.node.rig import Rig

DEADLINE_MS = 5_000


def write(rig: Rig, name: str, text: bytes) -> TxDone:
    done = rig.one(Tx(name, [(0, memoryview(text))]))
    assert isinstance(done, TxDone)
    return done


def reopened(folder: str, node: DurableNode) -> DurableNode:
    """The node after a kill."""
    node.close()
    return DurableNode(folder, node.log)


@pytest.fixture
def rig(level: int) -> Rig:
    """Two rooms that hold `good`, and a third that nothing is ever done to."""
    made = Rig(level=level)
    for name in ("room-1", "room-2", "other"):
        made.one(CreateSpaceOp(name))
        write(made, name, b"good " + name.encode())
    return made


def opened(rig: Rig, *names: str, deadline_ms: int = DEADLINE_MS) -> UpdateInfo:
    info = rig.one(OpenUpdateOp("v2", deadline_ms, list(names)))
    assert isinstance(info, UpdateInfo), info
    return info


def state(rig: Rig, identity: int) -> str:
    return rig.machine.update_reader.get_or_refuse(identity, None).state


def test_open_update_takes_a_snapshot_and_allows_writes(rig: Rig) -> None:
    info = opened(rig, "room-1")
    assert (info.id, info.state, info.label, info.deadline_ms - info.opened_ms) == (1, "open", "v2", DEADLINE_MS)
    (part,) = info.parts
    taken = rig.machine.snapshot("room-1", str(part.snapshot))
    assert (taken.reason, taken.lvc, taken.label) == ("update", 1, None)
    assert rig.machine.space("room-1").state == "updating" and rig.machine.space("room-2").state == "active"
    write(rig, "room-1", b"new  room-1")
    assert rig.one(TakeSnapshotsOp(["room-1"])).snapshots[0].id == 2
    assert rig.bytes_of("room-1") == b"new  room-1"
    assert rig.machine.next_due_ms() == rig.now_ms + DEADLINE_MS


def resume(rig: Rig, off_ms: int) -> None:
    """The first entry after the cluster was off."""
    rig.clock_ahead_ms += off_ms
    rig.apply_raw(encode_command([Tick()], stamp_ms=RESUMED, wall_ms=rig.now_ms + rig.clock_ahead_ms))


@pytest.mark.parametrize(("level", "counts"), [(DEADLINES_COUNT_DOWNTIME - 1, False), (DEADLINES_COUNT_DOWNTIME, True)])
def test_only_update_deadlines_count_cluster_downtime(rig: Rig, level: int, counts: bool) -> None:
    soon, later = opened(rig, "room-1"), opened(rig, "room-2", deadline_ms=60_000)
    rig.one(TakeSnapshotsOp(["other"], label="brief", ttl_ms=DEADLINE_MS))
    write(rig, "room-1", b"bad!")
    resume(rig, -3_600_000)  # a clock that is behind gives no more time
    resume(rig, 20_000)
    assert rig.bytes_of("room-1") == (b"good room-1" if counts else b"bad! room-1")
    assert isinstance(rig.one(ConfirmUpdateOp(soon.id)), Refusal) == counts
    assert rig.machine.update_reader.get_or_refuse(later.id, None).due_ms == rig.now_ms + (40_000 if counts else 60_000)
    assert rig.machine.snapshot("other", "@brief").label == "brief"


def test_wall_clock_expires_neither_fleet_promises_nor_updates_of_a_running_cluster(rig: Rig) -> None:
    promised, longest = opened(rig, "room-1"), opened(rig, "room-2", deadline_ms=DEADLINE_MS_MAX)
    rig.one(ExtendUpdateOp(promised.id, DEADLINE_MS_MAX, []))
    rig.clock_ahead_ms += 2 * DEADLINE_MS_MAX
    rig.apply_raw(encode_command([Tick()], stamp_ms=0, wall_ms=rig.now_ms + rig.clock_ahead_ms))  # of another leader
    assert state(rig, longest.id) == "open"
    resume(rig, 2 * DEADLINE_MS_MAX)
    assert state(rig, longest.id) == "expired"
    confirmed = rig.one(ConfirmUpdateOp(promised.id))
    assert (confirmed.state, confirmed.reason) == ("confirmed", None)


def test_confirmed_update_keeps_its_writes(rig: Rig) -> None:
    info = opened(rig, "room-1")
    write(rig, "room-1", b"new  room-1")
    rig.now_ms += DEADLINE_MS - 1
    done = rig.one(ConfirmUpdateOp(info.id, "room-1"))
    assert done.state == "confirmed" and done.parts == info.parts
    assert rig.machine.next_due_ms() is None
    rig.now_ms += 10
    assert rig.one(ConfirmUpdateOp(info.id)) == done, "a second time is fine, also after the deadline"
    rig.one(Tick())
    space = rig.machine.space("room-1")
    assert (rig.bytes_of("room-1"), space.state, space.epoch) == (b"new  room-1", "active", space.uid)
    refused = rig.one(AbortUpdateOp(info.id))
    assert (refused.code, refused.extra) == ("conflict", {"update": 1, "state": "confirmed"})


def test_abort_rolls_back_and_fences_writes_in_flight(rig: Rig) -> None:
    before = rig.machine.space("room-1")
    info = opened(rig, "room-1")
    write(rig, "room-1", b"bad  room-1")
    done = rig.one(AbortUpdateOp(info.id, reason="health check is red"))
    assert (done.state, done.reason) == ("aborted", "health check is red")
    back = done.parts[0].rollback
    after = rig.machine.space("room-1")
    assert (back.epoch, back.lvc, back.snapshot) == (after.epoch, after.lvc, info.parts[0].snapshot)
    assert (after.epoch, after.state) == (before.epoch + 1, "active")
    assert rig.bytes_of("room-1") == b"good room-1"
    assert rig.bytes_of("room-1", snapshot=str(back.left_snapshot)) == b"bad  room-1"
    late = rig.one(Tx("room-1", [(0, memoryview(b"late"))], epoch=before.epoch))
    assert late.code == "stale_epoch"
    assert rig.one(AbortUpdateOp(info.id)) == done
    assert rig.one(ConfirmUpdateOp(info.id)).code == "conflict"
    check_references(rig.heaps)


def test_update_expires_at_its_deadline(rig: Rig) -> None:
    info = opened(rig, "room-1")
    write(rig, "room-1", b"bad  room-1")
    rig.now_ms += DEADLINE_MS - 1
    rig.one(Tick())
    assert state(rig, info.id) == "open"
    rig.now_ms += 1
    rig.one(Tick())
    ended = rig.machine.update_reader.get_or_refuse(info.id, "room-1")
    assert (ended.state, ended.ended_index) == ("expired", rig.index)
    assert rig.bytes_of("room-1") == b"good room-1"
    for late in (ConfirmUpdateOp(info.id), AbortUpdateOp(info.id), ConfirmUpdateOp(info.id, "room-1")):
        refused = rig.one(late)
        assert (refused.code, refused.extra["state"]) == ("conflict", "expired")
    assert "expired" in refused.detail


def test_expiry_precedes_the_operations_of_the_same_entry(rig: Rig) -> None:
    """Confirmation against expiry is decided by the log: by the stamp of the entry that brings the confirmation."""
    info = opened(rig, "room-1")
    bad = write(rig, "room-1", b"bad  room-1")
    rig.now_ms += DEADLINE_MS
    late, confirmed = rig.apply(Tx("room-1", [(0, memoryview(b"x"))], epoch=bad.epoch), ConfirmUpdateOp(info.id))
    assert (late.code, confirmed.code) == ("stale_epoch", "conflict")
    assert rig.bytes_of("room-1") == b"good room-1"


def test_updates_that_are_due_together_expire_in_order(rig: Rig) -> None:
    second = opened(rig, "room-1", deadline_ms=20)
    first = opened(rig, "room-2", deadline_ms=10)
    rig.now_ms += 30
    rig.one(Tick())
    ended = [event.body["id"] for event in rig.machine.events(0, types=frozenset({"update.expired"}))]
    assert ended == [first.id, second.id]


def test_prefix_update_covers_all_matching_spaces(rig: Rig) -> None:
    info = rig.one(OpenUpdateOp("v2", DEADLINE_MS, prefix="room-"))
    assert [part.space for part in info.parts] == ["room-1", "room-2"]
    write(rig, "room-1", b"bad  room-1")
    rig.one(AbortUpdateOp(info.id, "room-2"))  # through either of them
    assert rig.bytes_of("room-1") == b"good room-1"
    assert [rig.machine.space(name).state for name in ("room-1", "room-2", "other")] == ["active"] * 3
    assert rig.machine.update_reader.list_newest("room-2") == [
        rig.machine.update_reader.get_or_refuse(info.id, None)
    ] and not rig.machine.update_reader.list_newest("other")
    assert rig.one(ConfirmUpdateOp(info.id, "other")).code == "not_found"


@pytest.mark.parametrize("listed_max", [1, 1024])
@pytest.mark.parametrize("ending", ["aborted", "expired"])
def test_rollback_on_a_full_disk_keeps_the_newer_spaces(ending: str, listed_max: int) -> None:
    rig = Rig(limits=StateLimits(update_spaces_max=listed_max))
    for name in ("room-1", "room-2"):
        rig.one(CreateSpaceOp(name))
        write(rig, name, b"good")
    update = rig.one(OpenUpdateOp(label="v2", deadline_ms=DEADLINE_MS, prefix="room-"))
    rig.one(CreateSpaceOp("room-3"))
    for name in ("room-1", "room-3"):
        write(rig, name, b"next")
    rig.now_ms += DEADLINE_MS if ending == "expired" else 0
    operation = Tick() if ending == "expired" else AbortUpdateOp(update.id)
    rig.apply_raw(encode_command([operation, PurgeOp()], stamp_ms=rig.now_ms, wall_ms=rig.now_ms, is_disk_full=True))
    ended = rig.machine.update_reader.find(update.id)
    assert ended.state == ending and "kept" in ended.notice and "'room-3'" in ended.notice
    assert (rig.bytes_of("room-1"), rig.bytes_of("room-3")) == (b"good", b"next")
    assert rig.one(DeleteSpaceOp("room-3")) == NoResult()


def test_extended_update_rolls_back_all_of_its_spaces(rig: Rig) -> None:
    info = opened(rig, "room-1")
    write(rig, "room-1", b"bad  room-1")
    before = rig.machine.space("room-2").epoch
    rig.now_ms += DEADLINE_MS - 1
    grown = rig.one(ExtendUpdateOp(info.id, DEADLINE_MS, ["room-1", "room-2"], fence=True))
    assert [part.space for part in grown.parts] == ["room-1", "room-2"] and grown.parts[0] == info.parts[0]
    assert rig.one(Tx("room-2", [(0, memoryview(b"old"))], epoch=before)).code == "stale_epoch"
    write(rig, "room-2", b"bad  room-2")
    assert rig.machine.next_due_ms() == rig.now_ms + DEADLINE_MS
    assert rig.one(ExtendUpdateOp(info.id, 10, [])).due_ms == grown.due_ms, "never earlier"
    rig.now_ms += DEADLINE_MS - 1
    rig.one(Tick())
    assert state(rig, info.id) == "open"
    rig.now_ms += 1
    rig.one(Tick())
    assert [rig.bytes_of(name) for name in ("room-1", "room-2")] == [b"good room-1", b"good room-2"]
    assert rig.one(ExtendUpdateOp(info.id, DEADLINE_MS, ["other"])).code == "conflict"
    assert rig.machine.next_due_ms() is None
    check_references(rig.heaps)


def test_covered_keys_are_rolled_back_with_the_spaces(rig: Rig) -> None:
    def values() -> dict[str, tuple[bytes, int]]:
        return {key: (row.value, row.flags) for key, row in rig.machine.registry.kv.below("") if row.value is not None}

    good = [
        KvStep("set", "route/shop/current", b"v1", 7),
        KvStep("set", "route/shop/v1/rules", b"1"),
        KvStep("set", "x"),
    ]
    rig.one(KvOp(good))
    before, index = values(), rig.machine.registry.kv.index_of_prefix("route/shop/")
    info = rig.one(OpenHeldUpdateOp("v2", DEADLINE_MS, keys="route/shop/"))
    assert info.parts == () and info.keys.rows == {}
    rig.one(ExtendUpdateOp(info.id, DEADLINE_MS, ["room-1"], fence=True))
    write(rig, "room-1", b"bad  room-1")
    bad = [KvStep("set", "route/shop/current", b"v2"), KvStep("set", "route/shop/v2/rules", b"2")]
    rig.one(KvOp([*bad, KvStep("delete", "route/shop/v1/rules")], ident=WithCaller("ann"), reason="10 %"))
    rig.one(KvOp([KvStep("set", "x", b"stays")]))
    for taken in ("route/shop/v2", "route/"):
        assert rig.one(OpenHeldUpdateOp("v3", DEADLINE_MS, keys=taken)).code == "update_in_progress"
    ended = rig.one(AbortUpdateOp(info.id, reason="red"))
    assert (ended.keys.prefix, ended.keys.rows, ended.parts[0].rollback.verified) == ("route/shop/", {}, True)
    assert rig.bytes_of("room-1") == b"good room-1" and values() == before | {"x": (b"stays", 0)}
    assert rig.machine.registry.kv.index_of_prefix("route/shop/") > index
    told = [event.body for event in rig.machine.events(0, types=frozenset({"route.changed"}))]
    assert told == [
        {"service": "shop", "version": "v1", "reason": None},
        {"service": "shop", "version": "v2", "reason": "10 %", "by": "ann"},
        {"service": "shop", "version": "v1", "reason": "red"},
    ]


@pytest.mark.parametrize(
    ("asked", "code"),
    [
        (OpenHeldUpdateOp("v2", DEADLINE_MS, keys=""), "bad_request"),
        (OpenHeldUpdateOp("v2", DEADLINE_MS, ["none"], keys="a"), "not_found"),
        (OpenHeldUpdateOp("v2", DEADLINE_MS, prefix="none", keys="a"), "not_found"),
        (OpenHeldUpdateOp("v2", DEADLINE_MS, keys="many/"), "too_large"),
        (OpenHeldUpdateOp("v2", DEADLINE_MS, keys="large"), "too_large"),
    ],
)
def test_update_of_invalid_or_oversized_key_prefix_is_refused(rig: Rig, asked: OpenHeldUpdateOp, code: str) -> None:
    for start in range(0, 300, 100):
        rig.one(KvOp([KvStep("set", f"many/{number}") for number in range(start, start + 100)]))
    rig.one(KvOp([KvStep("set", "large", bytes(300 << 10))]))
    assert rig.one(asked).code == code and not rig.machine.update_reader.list_newest(None)


def test_update_of_several_spaces_runs_in_slices(rig: Rig) -> None:
    """One step of a job is one space: an abort of a thousand rooms doesn't hold up the heartbeats."""
    steps: list[list[int]] = []
    for operation in (OpenUpdateOp("v2", 50, prefix=""), AbortUpdateOp(1), OpenUpdateOp("v3", 50, prefix=""), Tick()):
        steps.append([])
        if isinstance(operation, Tick):
            rig.now_ms += 50
        rig.apply_raw(encode_command([operation], stamp_ms=rig.now_ms, wall_ms=0), steps[-1])
    assert state(rig, 2) == "expired"
    assert all(len(taken) > 1 for taken in steps), steps


@pytest.mark.parametrize("names", [["room-1", "none"], ["room-1", "room-2"]])
def test_unavailable_space_prevents_the_whole_update(rig: Rig, names: list[str]) -> None:
    opened(rig, "room-2")
    before = rig.machine.events(0)
    refused = rig.one(OpenUpdateOp("v3", DEADLINE_MS, names))
    assert refused.code == ("not_found" if "none" in names else "update_in_progress")
    assert rig.machine.space("room-1").state == "active" and rig.machine.events(0) == before
    assert [info.id for info in rig.machine.update_reader.list_newest(None)] == [1]


@pytest.mark.parametrize(
    ("asked", "code"),
    [
        (OpenUpdateOp("v2", DEADLINE_MS, ["none"]), "not_found"),
        (OpenUpdateOp("v2", DEADLINE_MS, prefix="none"), "not_found"),
        (OpenUpdateOp("v2", DEADLINE_MS, ["room-1"], epoch=99), "stale_epoch"),
        (OpenUpdateOp("v2", DEADLINE_MS), "bad_request"),
        (OpenUpdateOp("v2", DEADLINE_MS, ["room-1"], "room-"), "bad_request"),
        (OpenUpdateOp("@v2", DEADLINE_MS, ["room-1"]), "bad_request"),
        (OpenUpdateOp("v2", 9, ["room-1"]), "bad_request"),
        (OpenUpdateOp("v2", 7 * 86_400_000 + 1, ["room-1"]), "bad_request"),
        (OpenUpdateOp("v2", DEADLINE_MS, prefix=".receive-"), "bad_request"),
        (ConfirmUpdateOp(9), "not_found"),
        (ExtendUpdateOp(9, DEADLINE_MS, []), "not_found"),
        (ExtendUpdateOp(1, DEADLINE_MS, ["room-1", "none"]), "not_found"),
        (ExtendUpdateOp(1, 9, ["room-1"]), "bad_request"),
        (AbortUpdateOp(9, "room-1"), "not_found"),
        (AbortUpdateOp(1, "none"), "not_found"),
        (AbortUpdateOp(1, "room-2", epoch=99), "stale_epoch"),
        (AbortUpdateOp(1, reason="x" * 1025), "bad_request"),
    ],
)
def test_invalid_update_operation_is_refused_without_effect(rig: Rig, asked: object, code: str) -> None:
    rig.one(CreateSpaceOp(".receive-" + "0a" * 16, policy={"ttl_s": 60.0}))
    opened(rig, "room-2")
    before = rig.machine.list_spaces(), rig.machine.events(0), rig.machine.update_reader.list_newest(None)
    refused = rig.one(asked)  # type: ignore[arg-type]
    assert isinstance(refused, Refusal) and refused.code == code
    assert (rig.machine.list_spaces(), rig.machine.events(0), rig.machine.update_reader.list_newest(None)) == before


@pytest.mark.parametrize(
    ("forbidden", "level"),
    [
        (RollbackOp("room-1", "1"), LEVEL),
        (RollbackOp("room-1", to_lvc=1), LEVEL),
        (AdoptOp("room-1", "other", "1"), BULK_OPERATIONS - 1),
        (DeleteSpaceOp("room-1"), BULK_OPERATIONS - 1),
        (DeleteCopyOp("room-1"), LEVEL),
        (DeleteSnapshotOp("room-1", "1"), LEVEL),
        (OpenUpdateOp("v3", DEADLINE_MS, ["room-1"]), LEVEL),
    ],
)
def test_conflicting_operations_are_refused_until_the_update_ends(rig: Rig, forbidden: object) -> None:
    rig.one(TakeSnapshotsOp(["other"]))
    info = opened(rig, "room-1")
    refused = rig.one(forbidden)  # type: ignore[arg-type]
    assert (refused.code, refused.extra) == ("update_in_progress", {"update": info.id})
    rig.one(ConfirmUpdateOp(info.id))
    assert not isinstance(rig.one(forbidden), Refusal)  # type: ignore[arg-type]


def test_abort_rolls_back_adopted_content(rig: Rig) -> None:
    good = rig.bytes_of("room-1")
    rig.one(TakeSnapshotsOp(["other"]))
    info = opened(rig, "room-1")
    assert not isinstance(rig.one(AdoptOp("room-1", "other", "1", reason="import")), Refusal)
    assert rig.bytes_of("room-1") == rig.bytes_of("other") != good
    (part,) = rig.one(AbortUpdateOp(info.id)).parts
    assert (rig.bytes_of("room-1"), part.rollback.to_lvc) == (good, rig.machine.space("room-1").lvc - 2)
    check_references(rig.heaps)


def test_the_snapshot_outlives_ring_and_time_to_live_while_the_update_is_open(rig: Rig) -> None:
    rig.one(CreateSpaceOp("small", policy={"ring": 1, "ttl_s": 1.0, "undo_bytes": 0}))
    write(rig, "small", b"good small")
    info = opened(rig, "small")
    for _ in range(4):
        write(rig, "small", b"bad  small")
        rig.one(TakeSnapshotsOp(["small"]))
    rig.now_ms += 2_000
    rig.one(Tick())
    assert [kept.id for kept in rig.machine.snapshots("small")] == [info.parts[0].snapshot]
    assert not isinstance(rig.one(PinSnapshotOp("small", "1")), Refusal)
    assert not isinstance(rig.one(PinSnapshotOp("small", "1", pin=False)), Refusal), "no pin, but still held"
    done = rig.one(AbortUpdateOp(info.id))
    assert rig.bytes_of("small") == b"good small", "far outside of the undo window"
    left = done.parts[0].rollback.left_snapshot
    assert [kept.id for kept in rig.machine.snapshots("small")] == [left], "its time to live was over"
    check_references(rig.heaps)


def test_retried_open_returns_the_stored_result(rig: Rig) -> None:
    key = Key("k", b"f" * 16)
    first = rig.one(OpenUpdateOp("v2", DEADLINE_MS, ["room-1"], ident=key))
    assert rig.one(OpenUpdateOp("v2", DEADLINE_MS, ["room-1"], ident=key)) == Replayed(first)
    assert [info.id for info in rig.machine.update_reader.list_newest(None)] == [1]


@pytest.mark.parametrize("level", [BULK_OPERATIONS - 1, LEVEL])
def test_limits_on_open_and_ended_updates_are_enforced(level: int) -> None:
    rig = Rig(limits=StateLimits(update_spaces_max=2, updates_open_max=3, updates_kept_max=3), level=level)
    names = [f"s{number}" for number in range(4)]
    for name in names:
        rig.one(CreateSpaceOp(name))
    if level < BULK_OPERATIONS:  # from then on, a prefix may cover any number of spaces
        assert rig.one(OpenUpdateOp("v", DEADLINE_MS, prefix="")).code == "bad_request"
    assert isinstance(rig.one(OpenUpdateOp("v", DEADLINE_MS, ["s0"])), UpdateInfo)
    assert rig.one(ExtendUpdateOp(1, DEADLINE_MS, ["s1", "s2"])).code == "bad_request"
    rig.one(ConfirmUpdateOp(1))
    for name in names[:3]:
        opened(rig, name)
    refused = rig.one(OpenUpdateOp("v", DEADLINE_MS, ["s3"]))
    assert refused.code == "rate_limited" and "3" in refused.detail
    assert rig.one(ExtendUpdateOp(2, DEADLINE_MS, ["s3"])).code == "rate_limited"
    for identity in (4, 3, 2):
        rig.one(ConfirmUpdateOp(identity))
    assert opened(rig, "s0", "s3").id == 5
    rig.one(AbortUpdateOp(5))
    # They ended in the order 1, 4, 3, 2, 5 and list six spaces. The limit is three, so the first three are displaced.
    if level == LEVEL:
        assert [info.id for info in rig.machine.update_reader.list_newest(None)] == [5, 4, 3, 2, 1]
        return
    assert [info.id for info in rig.machine.update_reader.list_newest(None)] == [5, 2]
    assert rig.machine.update_reader.get_or_refuse(4, None).code == "not_found"
    assert not rig.machine.update_reader.list_newest("s1") and [
        info.id for info in rig.machine.update_reader.list_newest("s0")
    ] == [
        5,
        2,
    ]
    assert [info.id for info in rig.machine.update_reader.list_newest(None, before=5)] == [2]
    assert [info.id for info in rig.machine.update_reader.list_newest(None, limit=1)] == [5]


def test_deadlines_of_ended_updates_are_discarded(rig: Rig) -> None:
    kept = opened(rig, "other", deadline_ms=7 * 86_400_000)
    for _ in range(300):
        rig.apply(OpenUpdateOp("v", DEADLINE_MS, ["room-1"]), ConfirmUpdateOp(rig.machine.registry.updates.seq + 1))
    assert len(rig.machine.registry.updates._deadlines) < 100
    assert rig.machine.next_due_ms() == kept.due_ms


def test_restart_during_an_open_update_changes_nothing(tmp_path) -> None:
    """What a checkpoint keeps of updates is enough to go on exactly as a machine that never stopped."""
    folder = str(tmp_path / "n")
    node, twin = DurableNode(folder, []), DurableNode(str(tmp_path / "twin"), [])

    def both(*operations, now_ms: int) -> list[object]:
        answers = [one.apply(*operations, now_ms=now_ms) for one in (node, twin)]
        assert answers[0] == answers[1]
        return answers[0]

    both(CreateSpaceOp("a", policy={"ring": 1}), CreateSpaceOp("b"), now_ms=1_000)
    both(Tx("a", [(0, memoryview(b"good"))]), OpenUpdateOp("v1", 50, ["b"]), ConfirmUpdateOp(1), now_ms=1_001)
    both(OpenUpdateOp("v2", 5_000, ["a", "b"]), now_ms=1_002)
    both(Tx("a", [(0, memoryview(b"bad!"))]), now_ms=1_003)
    both(CreateSpaceOp("c"), ExtendUpdateOp(2, 5_000, ["c"], fence=True), now_ms=1_003)
    both(KvOp([KvStep("set", "k", b"good")]), OpenHeldUpdateOp("v3", 4_999, keys="k"), now_ms=1_003)
    both(KvOp([KvStep("set", "k", b"bad"), KvStep("set", "k2", b"bad")]), now_ms=1_003)
    for round_ in range(2):  # from a checkpoint, and from a later one that holds differences only
        node.checkpoint()
        node = reopened(folder, node)
        assert node.machine.space("a").state == "updating", round_
        assert node.machine.next_due_ms() == 6_002
        both(TakeSnapshotsOp(["a"]), RollbackOp("a", to_lvc=1), now_ms=1_004)
    both(Tick(), now_ms=6_002)
    assert [key for key, row in node.machine.registry.kv.below("k") if row.value == b"good"] == ["k"]
    assert node.machine.update_reader.get_or_refuse(2, "a").state == "open"
    both(Tx("b", [(0, memoryview(b"any"))]), now_ms=6_003)
    assert (
        node.machine.update_reader.get_or_refuse(2, "a") == twin.machine.update_reader.get_or_refuse(2, "a")
        and node.machine.update_reader.get_or_refuse(2, None).state == "expired"
    )
    assert node.machine.read("a", 0, None).data == b"good"
    node.checkpoint()
    node = reopened(folder, node)
    assert node.machine.update_reader.list_newest(None) == twin.machine.update_reader.list_newest(None)
    meta, other = node.machine.freeze(whole=True).meta, twin.machine.freeze(whole=True).meta
    assert (meta.update_seq, meta.update_chain) == (other.update_seq, other.update_chain)


def test_evicted_updates_are_removed_from_the_checkpoint(tmp_path) -> None:
    folder = str(tmp_path / "n")
    node = DurableNode(folder, [], limits=StateLimits(updates_kept_max=1))  # and one in the overflow
    node.apply(CreateSpaceOp("a"), now_ms=1)
    for number in range(1, 6):
        node.apply(OpenUpdateOp("v", 50, ["a"]), ConfirmUpdateOp(number), now_ms=1)
        node.checkpoint()
    node = reopened(folder, node)
    assert [info.id for info in node.machine.update_reader.list_newest(None)] == [5, 4]
    assert sum(1 for _ in node.storage.store.rows("update")) == 2


def test_different_updates_produce_different_state_metadata(rig: Rig) -> None:
    """Digests of audits and checkpoints cover the counters, and these cover all that ever happened to updates."""
    metas = []
    for deadline_ms in (10, 11):
        other = Rig()
        other.one(CreateSpaceOp("a"))
        other.one(OpenUpdateOp("v2", deadline_ms, ["a"]))
        metas.append(other.machine.freeze(whole=True).meta)
    assert metas[0] != metas[1]


def test_expiry_runs_in_slices_before_the_next_write(rig: Rig) -> None:
    opened(rig, "room-1", "room-2", deadline_ms=10)
    rig.now_ms += 10
    rig.index += 1
    raw = encode_command([Tx("room-1", [(0, memoryview(b"next"))])], stamp_ms=rig.now_ms, wall_ms=0)
    job = rig.machine.apply(rig.index, 1, raw)
    assert isinstance(job, SlicedEntry) and rig.machine.busy
    while (outcomes := job.step(1)) is None:
        pass
    assert isinstance(outcomes[0], TxDone) and rig.bytes_of("room-1") == b"next room-1"
    assert isinstance(rig.one(DeleteSpaceOp("room-1")), NoResult)
