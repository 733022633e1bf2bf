"""The recorder reads changes that span segments of the undo log, and continues after records that it cannot read."""

import errno

import pytest

from lastgood_server.cluster.archive import recorder
from lastgood_server.node.log.commands import Tx
from lastgood_server.wal.frame import FRAME_HEADER_BYTES, SEGMENT_HEADER_BYTES
from lastgood_server.wal.undo_log import OFFSET_MASK, Extent
from tests.unit.cluster.archive.members import assert_has_everything

WORLD_BYTES = 600_000  # a change of the whole world has three pieces, and a segment holds fewer than two changes
SIZES = {"room": 300, "world": WORLD_BYTES}


def overwrite_world(members, times):
    """Makes changes that no member archives yet."""
    for _ in range(times):
        members.change(Tx("world", [(0, members.rng.randbytes(WORLD_BYTES))]))
        members.change(Tx("room", [(0, members.rng.randbytes(40))]))


def crash_and_restart(member):
    member.kill()
    undo = member.rig.undo
    undo.flush()
    for segment in undo._segments.values():
        if segment is not undo._active:
            segment.end = segment.capacity  # a restarted node does not know where the frames of a segment end
    member.open()


def frame_locations(undo, start):
    """Returns the file and the offset of each frame from the log position `start` on."""
    return [(undo.locate(position)[0], position & OFFSET_MASK) for position, _ in undo.scan() if position >= start]


async def test_change_that_spans_two_segments_is_archived_after_a_crash(cluster_of):
    members = cluster_of(SIZES, count=1)
    (member,) = members.all
    await members.play(2)
    overwrite_world(members, 6)
    crash_and_restart(member)
    await members.play(2)
    assert await members.fill() == ["complete"]
    assert member.filler.status().lost_gaps == 0
    await assert_has_everything(members, member)


@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("frame_number", range(5))
async def test_corrupt_frame_becomes_a_gap_that_another_member_fills(cluster_of, frame_number, restarts):
    members = cluster_of(SIZES, count=2)
    member, _ = members.all
    await members.play(2)
    await member.archivist.recorder.end_period()
    start = member.rig.undo.tail
    overwrite_world(members, 6)
    file, offset = frame_locations(member.rig.undo, start)[frame_number]
    payload_offset = offset + FRAME_HEADER_BYTES
    file.pwrite(bytes([file.pread(1, payload_offset)[0] ^ 1]), payload_offset)
    if restarts:
        crash_and_restart(member)
    await members.play(2, seconds=60)
    assert await members.fill() == ["complete", "complete"]
    assert member.filler.status().lost_gaps == 0
    assert member.peer_history.copied_bytes > 0
    member.peers()[0].is_reachable = False
    assert await member.walk("room") == members.every_version("room")
    for name in SIZES:
        assert await member.authors(name) == members.authors(name)


@pytest.mark.parametrize(("error_number", "failure_count"), [(errno.EIO, 2), (errno.ENOMEM, 1)])
async def test_failed_read_is_retried_without_a_gap(cluster_of, monkeypatch, error_number, failure_count):
    monkeypatch.setattr(recorder, "MEDIA_ERROR_DELAYS_S", (0, 0))
    members = cluster_of(SIZES, count=1)
    (member,) = members.all
    await members.play(2)
    overwrite_world(members, 3)
    errors = [OSError(error_number, "injected")] * failure_count
    read = Extent.read

    def read_or_fail(extent, bytes_max):
        if errors and extent.position & OFFSET_MASK == SEGMENT_HEADER_BYTES:  # in the middle of a change
            raise errors.pop()
        return read(extent, bytes_max)

    monkeypatch.setattr(Extent, "read", read_or_fail)
    if error_number != errno.EIO:
        with pytest.raises(OSError, match="injected"):
            await member.archivist.recorder.end_period()
    await member.archivist.recorder.end_period()
    assert not errors
    assert await members.fill() == ["complete"]
    await assert_has_everything(members, member)


async def test_unreadable_segment_does_not_stop_the_archive(cluster_of, monkeypatch):
    monkeypatch.setattr(recorder, "MEDIA_ERROR_DELAYS_S", (0, 0))
    members = cluster_of({"room": 300}, count=2)
    member, _ = members.all
    await members.play(2)
    members.change(Tx("room", [(0, b"unreadable")]))

    def fail(extent, bytes_max):
        raise OSError(errno.EIO, "injected")

    with monkeypatch.context() as patched:
        patched.setattr(Extent, "read", fail)
        await member.archivist.recorder.end_period()
    await members.play(2)
    assert await members.fill() == ["complete", "complete"]
    await assert_has_everything(members, member)
