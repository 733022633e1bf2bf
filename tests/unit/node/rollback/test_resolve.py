"""A label or an update keeps its meaning, or is refused as no longer known."""

import pytest

from lastgood_server.node.log.commands import (
    ConfirmUpdateOp,
    CreateSpaceOp,
    DeleteSpaceOp,
    OpenUpdateOp,
    RollbackOp,
    RollbackSpacesOp,
    TakeSnapshotsOp,
    Tx,
)
from lastgood_server.node.log.limits import StateLimits
from lastgood_server.node.rollback import count
from lastgood_server.node.tables import bulk
from tests.unit.node.rig import Rig


def rooms(**limits: int) -> Rig:
    rig = Rig(limits=StateLimits(**limits))
    rig.apply(*map(CreateSpaceOp, ("a1", "a2", "a3", "b1")))
    rig.now_ms += 1
    return rig


def write(rig: Rig, name: str, content: bytes) -> None:
    rig.now_ms += 1
    rig.one(Tx(name, [(0, memoryview(content))], size=len(content)))


def forget_bulk(rig: Rig, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(bulk, "OPERATIONS_MAX", 4)
    for _ in range(4):
        rig.one(TakeSnapshotsOp(prefix="b", label="savepoint"))


@pytest.mark.parametrize("pinned_before", [False, True])
def test_label_keeps_its_meaning_after_its_bulk_snapshot_is_dropped(monkeypatch, pinned_before: bool) -> None:
    rig = rooms()
    if pinned_before:
        rig.one(TakeSnapshotsOp(prefix="a", label="good", pin="default"))
        rig.one(CreateSpaceOp("b2"))
    write(rig, "a1", b"good")
    rig.one(TakeSnapshotsOp(prefix="a", label="good"))
    write(rig, "a1", b"bad")
    rig.apply(TakeSnapshotsOp(["a1"], label="good"), *[DeleteSpaceOp("a2")] * (not pinned_before))
    forget_bulk(rig, monkeypatch)
    done = rig.one(RollbackSpacesOp("@good", "a"))
    assert (done.restored, rig.bytes_of("a1"), rig.bytes_of("a2")) == (not pinned_before, b"good", b"")


def test_snapshots_of_one_service_do_not_evict_the_label_of_another(monkeypatch) -> None:
    monkeypatch.setattr(bulk, "OPERATIONS_MAX", 8)
    rig = rooms(update_spaces_max=1)
    rig.one(TakeSnapshotsOp(prefix="a", label="good"))
    for number in range(20):
        rig.one(TakeSnapshotsOp(prefix="b", label=f"savepoint-{number}"))
    write(rig, "a1", b"bad")
    assert rig.one(RollbackSpacesOp("@good", "a")).changed == 1


def test_expired_undo_is_refused(monkeypatch) -> None:
    rig = rooms()
    rig.one(TakeSnapshotsOp(prefix="a", label="good"))
    write(rig, "a1", b"bad")
    undo = rig.one(RollbackSpacesOp("@good", "a")).undo
    write(rig, "a2", b"later")
    forget_bulk(rig, monkeypatch)
    for _ in range(4):  # only other rollbacks displace an undo
        rig.one(RollbackSpacesOp("@savepoint", "b"))
    assert rig.one(RollbackSpacesOp(f"@{undo}", "a")).extra == {"known": False}


def test_refusal_distinguishes_nonexistent_from_expired_moments() -> None:
    rig = rooms(updates_kept_max=1)

    def known(to: str, prefix: str | None) -> bool:
        return rig.one(RollbackSpacesOp(to, prefix)).extra["known"]

    assert known("update:v2", "a") and known("@good", "c") and known("@good", None)
    for number, (label, name) in enumerate([("v2", "a1"), ("v3", "b1"), ("v4", "b1")], 1):
        rig.apply(OpenUpdateOp(label, 60_000, [name]), ConfirmUpdateOp(number))
    assert not known("update:v2", "a") and not known("update:v2", None)
    assert known("update:v2", "a2") and known("update:v2", "b"), "these never had an update that is forgotten"


def test_rollback_history_outlasts_snapshots_and_marks_its_truncation() -> None:
    rig = rooms()
    for _ in range(count.ROLLBACKS_MAX + 1):
        write(rig, "a1", b"bad")
        rig.one(RollbackOp("a1", to_lvc=rig.machine.space("a1").lvc - 1))
    rig.machine.restore(rig.machine.freeze(whole=True))
    space = rig.machine.registry.by_name["a1"]
    assert space.rollbacks[0] == (4, 0, count.FORGOTTEN)
    assert (
        count.changes_since(space, 4) is None
        and len(count.rolled_back_versions(space, space.lvc)) == count.ROLLBACKS_MAX - 1
    )
