"""Without an archive and with a full undo log, a rollback to a time restores all spaces or none."""

import pytest

from lastgood_server.cluster.answer import ProblemError
from lastgood_server.node.log import commands as ops
from lastgood_server.node.log.limits import StateLimits
from lastgood_server.node.state.registry import RECENT_DELETION_MS
from tests.unit.cluster.service.rollback.leader import Leader, shown

TOTAL = 100_000
ROOMS = [f"a{number}" for number in range(10)]


@pytest.fixture
async def leader(tmp_path):
    """Rooms with a good state and without undo records."""
    leader = Leader(tmp_path, StateLimits(undo_bytes_total=TOTAL))
    leader.parts.archivist = None
    leader.build()
    leader.one(ops.CreateSpaceOp("busy"))
    for name in ROOMS:
        leader.one(ops.CreateSpaceOp(name))
        write(leader, name, b"good")
    crowd_out(leader)
    yield leader
    leader.close()


def write(leader: Leader, name: str, text: bytes) -> None:
    leader.now_ms += 1_000
    leader.one(ops.Tx(name, [(0, memoryview(text))]))


def crowd_out(leader: Leader) -> None:
    for _ in range(2):
        write(leader, "busy", bytes(TOTAL))
    assert not any(len(leader.registry.by_name[name].window) for name in ROOMS)


def contents(leader: Leader) -> list[bytes]:
    return [content for _, content in leader.spaces("a").values()]


@pytest.mark.parametrize("dry_run", [False, True])
async def test_rollback_fails_if_the_undo_log_has_evicted_a_needed_change(leader, dry_run):
    at = shown(leader.wall_ms)
    write(leader, "a0", b"bad!")
    crowd_out(leader)
    write(leader, "a1", b"bad!")
    with pytest.raises(ProblemError) as refused:
        await leader.ask(at=at, dry_run=dry_run)
    assert refused.value.answer.status == 410 and "no longer has space 'a" in refused.value.answer.body["detail"]
    assert contents(leader) == [b"bad!"] * 2 + [b"good"] * 8


@pytest.mark.parametrize("dry_run", [False, True])
async def test_response_warns_of_purged_rooms(leader, dry_run):
    before = shown(leader.wall_ms)
    leader.now_ms += 1_000
    leader.one(ops.DeleteSpaceOp("a0"))
    write(leader, "a1", b"fine")
    after = shown(leader.wall_ms)
    assert not (await leader.ask(at=before, dry_run=True)).notice
    leader.now_ms += 1_000
    leader.one(ops.PurgeOp())
    leader.node.checkpoint()
    leader.restart()
    assert not (await leader.ask(at=after, dry_run=True)).notice
    done = await leader.ask(at=before, dry_run=dry_run)
    assert done.restored == 0 and "are not restored" in done.notice


async def test_undo_warns_of_purged_rooms(leader):
    at = shown(leader.wall_ms)
    leader.now_ms += 1_000
    leader.one(ops.CreateSpaceOp("a-new"))
    undo = (await leader.ask(at=at)).undo
    leader.one(ops.PurgeOp())
    leader.now_ms += 1_000
    done = await leader.ask(to=undo)
    assert "are not restored" in done.notice
    assert not (await leader.ask(to=done.undo)).notice


async def test_idle_rooms_are_unchanged_and_recently_deleted_rooms_are_restored(leader):
    for number in range(40):  # fill the undo log, and are deleted long before the bad deploy
        leader.one(ops.CreateSpaceOp(f"old{number}"))
        for _ in range(2):
            write(leader, f"old{number}", bytes(2_000))
        leader.one(ops.DeleteSpaceOp(f"old{number}"))
    leader.now_ms += RECENT_DELETION_MS
    at = shown(leader.wall_ms)
    for name in ROOMS[:4]:
        write(leader, name, b"bad!")
    for name in ROOMS[2:6]:
        leader.one(ops.DeleteSpaceOp(name))
    for _ in range(150):
        write(leader, "busy", bytes(1_000))
    assert leader.registry.undo_index.meta.emptied_through > (0, 0)
    planned, done = await leader.ask(at=at, dry_run=True), await leader.ask(at=at)
    assert (planned.changed, planned.restored) == (done.changed, done.restored) and done.restored == 4
    assert contents(leader) == [b"good"] * 10


@pytest.mark.parametrize("is_deleted_again", [False, True])
async def test_room_restored_and_changed_during_a_rollback_is_not_skipped(leader, is_deleted_again):
    at = shown(leader.wall_ms)
    write(leader, "a1", b"bad!")
    leader.one(ops.DeleteSpaceOp("a0"))

    def restore_and_spoil() -> None:
        if leader.submitted:  # the bulk snapshot
            leader.between = lambda: None
            leader.one(ops.RestoreSpaceOp("a0"))
            write(leader, "a0", b"bad!")
            if is_deleted_again:
                leader.one(ops.DeleteSpaceOp("a0"))

    leader.between = restore_and_spoil
    with pytest.raises(ProblemError) as refused:
        await leader.ask(at=at)
    assert refused.value.answer.status == 429 and leader.bytes_of("a1") == b"bad!"
    await leader.ask(at=at)
    assert contents(leader) == [b"good"] * 10
