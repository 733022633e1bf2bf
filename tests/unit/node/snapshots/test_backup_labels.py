"""The temporary snapshots of a backup do not hide a user's snapshots that have the same label."""

import pytest

from lastgood_server.node.log.commands import CreateSpaceOp, RollbackOp, RollbackSpacesOp, TakeSnapshotsOp, Tx
from lastgood_server.node.log.levels import UNHIDDEN_BACKUP_LABELS
from lastgood_server.node.log.limits import StateLimits
from lastgood_server.node.reads.long_reads import run_to_completion
from tests.unit.node.rig import Rig

ROOMS = ["room-1", "room-2", "room-3"]
USER_SNAPSHOTS = {
    "of each room": lambda label: [TakeSnapshotsOp([name], label=label) for name in ROOMS],
    "of the listed rooms": lambda label: [TakeSnapshotsOp(ROOMS, label=label)],
    "of the prefix": lambda label: [TakeSnapshotsOp(prefix="room-", label=label)],
}


def write_all(rig: Rig, content: bytes) -> None:
    rig.apply(*(Tx(name, [(0, content)]) for name in ROOMS))


def damaged_rooms(label: str, user_snapshots: list[TakeSnapshotsOp], spaces_max: int, level: int) -> Rig:
    """Returns rooms of which a backup has taken temporary snapshots after they were damaged."""
    rig = Rig(level=level, limits=StateLimits(update_spaces_max=spaces_max))
    rig.apply(*map(CreateSpaceOp, ROOMS))
    write_all(rig, b"good")
    for operation in user_snapshots:
        rig.one(operation)
    write_all(rig, b"bad!")
    rig.one(TakeSnapshotsOp(prefix="", label=label, kind="temporary", ttl_ms=60_000))
    return rig


@pytest.mark.parametrize("spaces_max", [1, 1_024])
@pytest.mark.parametrize("taken", USER_SNAPSHOTS)
@pytest.mark.parametrize(
    ("label", "level", "expected"),
    [
        ("backup", UNHIDDEN_BACKUP_LABELS, b"good"),
        ("backup-check", UNHIDDEN_BACKUP_LABELS, b"good"),
        ("nightly", UNHIDDEN_BACKUP_LABELS, b"bad!"),
        ("backup", UNHIDDEN_BACKUP_LABELS - 1, b"bad!"),
    ],
)
def test_reads_and_rollbacks_agree_on_the_snapshot(label, level, expected, taken, spaces_max) -> None:
    rig = damaged_rooms(label, USER_SNAPSHOTS[taken](label), spaces_max, level)
    expected_lvc = 1 if expected == b"good" else 2
    assert rig.machine.snapshot(ROOMS[0], f"@{label}").lvc == expected_lvc
    small = rig.machine.version_reader.read_small_snapshot(ROOMS[0], f"@{label}")
    assert small is None or small[0].content == expected
    listing = rig.machine.snapshot_reader.past_spaces("room-", f"@{label}")
    moment = run_to_completion(listing.resolve_label_in_slices())
    assert [listing.pin(name, [uid], moment).lvc for uid, name in enumerate(ROOMS, 1)] == [expected_lvc] * 3

    write_all(rig, b"late")
    rig.one(RollbackOp(ROOMS[0], snapshot=f"@{label}"))
    assert rig.bytes_of(ROOMS[0]) == expected
    rig.one(RollbackSpacesOp(f"@{label}", "room-"))
    assert [rig.bytes_of(name) for name in ROOMS] == [expected] * 3


@pytest.mark.parametrize("spaces_max", [1, 1_024])
def test_label_denotes_the_temporary_snapshots_if_there_are_no_others(spaces_max: int) -> None:
    rig = damaged_rooms("backup", [], spaces_max, UNHIDDEN_BACKUP_LABELS)
    assert rig.machine.snapshot(ROOMS[0], "@backup").reason == "temporary"
    write_all(rig, b"late")
    rig.one(CreateSpaceOp("room-4"))
    rig.one(RollbackSpacesOp("@backup", "room-"))
    assert [rig.bytes_of(name) for name in ROOMS] == [b"bad!"] * 3
    assert rig.machine.space("room-4").code == "not_found"
