"""The time, pins and labels that listings report, whether or not a space is packed or has pending bulk operations."""

import pytest

from lastgood_server.node.log.commands import (
    CreateSpaceOp,
    DeleteSpaceOp,
    LogOperation,
    PinSnapshotOp,
    RaiseLevel,
    RestoreSpaceOp,
    RollbackSpacesOp,
    TakeSnapshotsOp,
    Tx,
)
from lastgood_server.node.log.levels import DELETION_HISTORY, LAST_CHANGE_TIMES, THIS_BUILD
from lastgood_server.node.log.limits import StateLimits
from lastgood_server.node.log.results import Refusal
from lastgood_server.node.reads.space_lists import SpaceUsage
from tests.unit.node.rig import Rig

BACKUP_PIN = "backup-0123456789abcdef"


@pytest.fixture(params=[0, 100], ids=["packed", "unpacked"])
def rig(request: pytest.FixtureRequest) -> Rig:
    rig = Rig(limits=StateLimits(update_spaces_max=1))
    rig.machine.registry.spaces.objects_max = request.param
    return rig


def apply_later(rig: Rig, *operations: LogOperation) -> int:
    """Applies the operations a second later, and returns their wall time."""
    rig.now_ms += 1_000
    outcomes = rig.apply(*operations)
    assert not any(isinstance(outcome, Refusal) for outcome in outcomes), outcomes
    return rig.now_ms + rig.clock_ahead_ms


def save(name: str) -> Tx:
    return Tx(name, [(0, memoryview(b"state"))])


def usage_of(rig: Rig, name: str) -> SpaceUsage:
    reader = rig.machine.version_reader
    uid = rig.machine.registry.spaces.uids[name]
    (usage,) = reader.usage_of([uid])
    assert usage.changed_ms == reader.changed_ms(uid), "the listings of spaces and of states must agree"
    return usage


def test_time_is_that_of_the_last_change_creation_or_restore(rig: Rig) -> None:
    assert apply_later(rig, CreateSpaceOp("a")) == usage_of(rig, "a").changed_ms
    saved_ms = apply_later(rig, save("a"))
    apply_later(rig, TakeSnapshotsOp(["a"], label="good"))
    assert usage_of(rig, "a").changed_ms == saved_ms
    assert apply_later(rig, CreateSpaceOp("b", from_space="a", from_snapshot="@good")) == usage_of(rig, "b").changed_ms
    apply_later(rig, DeleteSpaceOp("a"))
    assert apply_later(rig, RestoreSpaceOp("a")) == usage_of(rig, "a").changed_ms
    assert apply_later(rig, save("a")) == usage_of(rig, "a").changed_ms


def test_bulk_rollback_counts_only_for_the_spaces_that_it_changes_or_restores(rig: Rig) -> None:
    names = [f"room-{number}" for number in range(60)]
    saved_ms = apply_later(rig, *map(CreateSpaceOp, names), *map(save, names))
    apply_later(rig, TakeSnapshotsOp(prefix="room-", label="good"))
    apply_later(rig, DeleteSpaceOp(names[1]), *map(save, names[2:]))
    rolled_back_ms = apply_later(rig, RollbackSpacesOp("@good", "room-"))
    assert rig.machine.registry.bulk.pending
    assert [usage_of(rig, name).changed_ms for name in names] == [saved_ms] + [rolled_back_ms] * 59


def test_time_is_unknown_if_an_older_level_did_not_record_it() -> None:
    rig = Rig(level=DELETION_HISTORY - 1)
    apply_later(rig, CreateSpaceOp("saved"), save("saved"), CreateSpaceOp("restored"), DeleteSpaceOp("restored"))
    apply_later(rig, RaiseLevel(THIS_BUILD._replace(level=LAST_CHANGE_TIMES)))
    apply_later(rig, RestoreSpaceOp("restored"))
    assert (usage_of(rig, "saved").changed_ms, usage_of(rig, "restored").changed_ms) == (None, None)


@pytest.mark.parametrize("is_bulk", [False, True])
@pytest.mark.parametrize(
    ("label", "pin", "has_pins", "has_labels"),
    [
        (None, None, False, False),
        ("good", None, False, True),
        (None, "audit", True, False),
        ("backup", BACKUP_PIN, False, False),
        ("good", BACKUP_PIN, True, True),
    ],
)
def test_reported_pin_is_one_that_prevents_deletion(
    rig: Rig, is_bulk: bool, label: str | None, pin: str | None, has_pins: bool, has_labels: bool
) -> None:
    names = ["room-1", "room-2", "other"]
    apply_later(rig, *map(CreateSpaceOp, names), *map(save, names))
    apply_later(rig, TakeSnapshotsOp(names[:2] if is_bulk else names[:1], label=label, pin=pin))
    apply_later(rig, CreateSpaceOp("room-3"))
    assert usage_of(rig, "room-1")[1:] == (has_pins, has_labels)
    assert usage_of(rig, "other")[1:] == usage_of(rig, "room-3")[1:] == (False, False)
    assert isinstance(rig.one(DeleteSpaceOp("room-1")), Refusal) == has_pins


def test_removed_pin_of_a_bulk_snapshot_is_not_reported(rig: Rig) -> None:
    apply_later(rig, CreateSpaceOp("room-1"), CreateSpaceOp("room-2"), save("room-1"), save("room-2"))
    apply_later(rig, TakeSnapshotsOp(prefix="room-", label="good", pin="audit"))
    apply_later(rig, PinSnapshotOp("room-1", "@good", holder="audit", pin=False))
    uids = rig.machine.registry.spaces.uids
    usages = rig.machine.version_reader.usage_of([uids["room-1"], uids["room-2"]])
    assert [usage.has_pins for usage in usages] == [False, True]
