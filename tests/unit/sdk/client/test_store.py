"""The asynchronous client: spaces, reads and writes, snapshots, rollbacks, files and events."""

import asyncio
import dataclasses
import fcntl
import os
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest

import lastgood
from lastgood.api.requests import GetCluster
from lastgood.client.files import stream_snapshot_chunks
from lastgood.client.files.hidden_spaces import retained_snapshot
from lastgood.connection.leader_discovery import LATE_AFTER_S
from tests.unit.sdk.fake_cluster import FakeCluster


async def test_rollback_by_label_id_and_lvc(room: lastgood.Space) -> None:
    await room.write(0, b"a")
    snapshot = await room.snapshot(label="v1")
    for target in ("v1", "@v1", snapshot, f"snapshot:{snapshot.id}"):
        await room.write(0, b"b")
        assert (await room.rollback(target)).snapshot == snapshot.id
        assert await room.read(0, 1) == b"a"
    await room.write(0, b"b")
    dry = await room.rollback(lvc=1, dry_run=True)
    assert (dry.pages_changed, dry.ranges) == (1, [(0, 1)])
    assert (await room.rollback(lvc=1)).to_lvc == 1
    with pytest.raises(ValueError, match="one rollback target: a moment, an LVC or an update"):
        await room.rollback("v1", lvc=1)
    with pytest.raises(lastgood.OutsideWindow) as refused:
        await room.rollback(lvc=77)
    assert refused.value.oldest_lvc == 0


@pytest.mark.parametrize(
    ("answers", "error"),
    [(["storage_full"], lastgood.StorageFull), (["unknown_outcome", "storage_full"], lastgood.UnknownOutcome)],
)
async def test_a_space_that_exists_is_opened_on_full_disks(
    store: lastgood.Store, room: lastgood.Space, cluster: FakeCluster, answers: list[str], error: type[Exception]
) -> None:
    cluster.refuse = [*answers]
    assert (await store.space("room", create=True)).uid == room.uid
    cluster.refuse = [*answers]
    with pytest.raises(error, match="storage_full"):
        await store.space("missing", create=True)


async def test_invalid_request_fails_without_affecting_concurrent_ones(room: lastgood.Space) -> None:
    beside = [room.write(10 * number, b"beside") for number in range(3)]
    too_big = room.write(2**70, b"x")
    with pytest.raises(lastgood.BadRequest, match="putData"):
        await too_big
    with pytest.raises(lastgood.BadRequest, match="createSnapshot"):
        await room.snapshot(label="\ud800")
    with pytest.raises(lastgood.TooLarge, match="createSnapshot"):
        await room.snapshot(label="x" * (5 << 20))
    await asyncio.gather(*beside)
    assert (await room.write(0, b"after")).lvc == 4


async def test_write_rejects_values_that_are_not_bytes(room: lastgood.Space) -> None:
    """`bytes(17)` are 17 zeros: nobody who writes 17 means that."""
    for wrong in (17, "text", [1, 2]):
        with pytest.raises(TypeError, match="bytes-like"):
            room.write(0, wrong)  # type: ignore[arg-type]
        with pytest.raises(TypeError, match="bytes-like"):
            room.tx([(0, wrong)])  # type: ignore[list-item]
    assert await room.read() == b""


async def test_timeout_reports_the_connection_error(refusing_port: int) -> None:
    async with lastgood.connect(f"http://127.0.0.1:{refusing_port}", timeout_s=1.5) as store:
        with pytest.raises(lastgood.Unavailable, match=rf"deadline \(http://127\.0\.0\.1:{refusing_port}: "):
            await store.cluster()


async def test_short_timeout_expires_while_a_longer_call_is_pending(
    store: lastgood.Store, cluster: FakeCluster
) -> None:
    await store.cluster()
    cluster.mute = set(range(len(cluster.urls)))
    long, short = (store.ask(GetCluster(), timeout_s=timeout_s) for timeout_s in (30, 0.03))
    await asyncio.sleep(LATE_AFTER_S / 2)  # timers keep their order, however busy the machine is
    assert isinstance(short.exception(), lastgood.NoAnswer) and not long.done()
    long.cancel()


async def test_a_handle_is_bound_to_its_epoch(store: lastgood.Store, room: lastgood.Space) -> None:
    await room.write(0, b"a")
    other = await store.space("room")
    await other.rollback(lvc=0)
    with pytest.raises(lastgood.StaleEpoch) as refused:
        await room.write(0, b"late")
    assert refused.value.status == 409
    assert refused.value.extra["epoch"] == other.epoch
    assert "resync()" in str(refused.value)
    with pytest.raises(lastgood.StaleEpoch):
        await room.snapshot()
    found = await room.resync()
    assert found.epoch == other.epoch == room.epoch
    await room.write(0, b"on purpose")


async def test_transaction_enforces_its_conditions_and_limits(room: lastgood.Space) -> None:
    done = await room.tx([(0, b"ab"), (1, bytearray(b"c"))], size=10, if_lvc=0, if_pages={0: 0}, tx_id="t")
    assert done.tx_id == "t"
    assert await room.read() == b"ac" + bytes(8)
    with pytest.raises(lastgood.Conflict):
        await room.tx([(0, b"x")], if_lvc=0)
    with pytest.raises(ValueError, match="needs a write or a size"):
        room.tx()
    with pytest.raises(lastgood.TooLarge):
        room.tx([(0, bytes(65 << 20))])


async def test_write_copies_its_buffer_when_called(room: lastgood.Space) -> None:
    buffer = bytearray(b"first")
    pending = room.write(0, buffer)
    buffer[:] = b"later"
    await pending
    assert await room.read(0, 5) == b"first"


async def test_large_transaction_is_applied_once_despite_an_http_retry(
    room: lastgood.Space, cluster: FakeCluster
) -> None:
    cluster.drop_after = 1
    piece = os.urandom(5 << 20)
    done = await room.write(3, piece)
    assert done.lvc == 1  # the first attempt was applied, the second one met its key
    got = await room.read_version(3, len(piece))
    assert got.data == piece
    assert (got.lvc, got.epoch) == (1, room.epoch)


async def test_reads_at_an_lvc_and_of_a_snapshot(room: lastgood.Space) -> None:
    await room.write(0, b"one")
    snapshot = await room.snapshot("s")
    await room.write(0, b"two")
    assert await room.read(0, 3, at_lvc=1) == b"one"
    assert await room.read(0, 3, snapshot=snapshot) == b"one"
    assert await room.read(snapshot="s") == b"one"
    got = await room.read_version(1, 2)
    assert (got.data, got.offset, got.size, got.lvc) == (b"wo", 1, 3, 2)
    with pytest.raises(lastgood.RangeNotSatisfiable):
        await room.read(4, 1)


async def test_spaces_are_created_listed_forked_and_deleted(store: lastgood.Store) -> None:
    names = [f"s-{number:04}" for number in range(1203)]
    await asyncio.gather(*(store.space(name, create=True) for name in names))
    assert [info.name async for info in store.spaces("s-")] == names
    first = await store.space("s-0000")
    with pytest.raises(lastgood.Conflict):
        await store.space("s-0000", create=True, page_size=8192)
    await first.write(0, b"forked")
    fork = await store.space("fork", create=True, policy=lastgood.Policy(ring=3), fork=await first.snapshot())
    assert await fork.read() == b"forked"
    assert (await fork.info()).policy.ring == 3
    await first.delete()
    with pytest.raises(lastgood.NotFound):
        await store.space("s-0000")
    with pytest.raises(ValueError, match="create=True"):
        await store.space("x", page_size=4096)


async def test_snapshots_are_listed_pinned_compared_and_deleted(store: lastgood.Store, room: lastgood.Space) -> None:
    a = await room.snapshot("a", pin=True)
    await room.write(4096, b"x")
    b = await room.snapshot("b")
    assert [one.id async for one in room.snapshots()] == [b.id, a.id]
    assert (await room.diff(a, b)).ranges == (await room.diff("a")).ranges
    assert (await room.diff(a, b)).pages_changed == 2
    with pytest.raises(lastgood.Pinned):
        await room.delete_snapshot(a)
    assert (await room.pin(a, "me")).pins == ["default", "me"]
    assert (await room.unpin(a, "me")).pins == ["default"]
    await room.unpin(a)
    await room.delete_snapshot(a)
    with pytest.raises(lastgood.NotFound):
        await room.get_snapshot("a")
    await store.space("room-2", create=True)
    cut = await store.snapshot_many(prefix="room", label="cut")
    assert [one.space for one in cut.snapshots] == ["room", "room-2"]


async def test_wal_listing_continues_after_short_pages(room: lastgood.Space) -> None:
    for number in range(5):
        await room.write(number, bytes([number + 1]))
    records = [record async for record in room.wal()]
    assert [record.log_seq for record in records] == [1, 2, 3, 4, 5]
    assert [record.offset async for record in room.wal(2, limit=3)] == [1, 2, 3]
    assert [page.page async for page in room.pages()] == [0]


async def test_imported_file_is_exported_unchanged(room: lastgood.Space, tmp_path: Path) -> None:
    source, target = tmp_path / "in", tmp_path / "out"
    content = os.urandom(3 << 20) + bytes(2 << 20) + os.urandom(12345)
    source.write_bytes(content)
    await room.write(6 << 20, b"more than the file has")
    steps: list[tuple[int, int]] = []
    done = await room.import_file(source, in_flight_bytes_max=2 << 20, progress=lambda *step: steps.append(step))
    assert steps[-1] == (len(content), len(content)) and len(steps) == 6
    assert done.rollback_lvc == 1
    exported = await room.export_file(target)
    assert target.read_bytes() == content
    assert exported.bytes == len(content)
    assert [one.id async for one in room.snapshots()] == [done.snapshot]  # export left nothing behind
    assert (await room.get_snapshot(done.snapshot)).pins == []
    await room.export_file(target, snapshot=done.snapshot)
    assert target.stat().st_size == (6 << 20) + 22
    assert sorted(path.name for path in tmp_path.iterdir()) == ["in", "out"]


async def test_export_to_a_pipe_does_not_replace_it(room: lastgood.Space, tmp_path: Path) -> None:
    """So it is with /dev/null and /dev/stdout, which root could replace by a file."""
    await room.write(0, b"good")
    pipe = tmp_path / "pipe"
    os.mkfifo(pipe)
    with open(os.open(pipe, os.O_RDONLY | os.O_NONBLOCK), "rb") as reader:
        await room.export_file(pipe)
        assert pipe.is_fifo() and reader.read() == b"good"


async def test_export_to_a_symlink_writes_its_target(room: lastgood.Space, tmp_path: Path) -> None:
    await room.write(0, b"good")
    (tmp_path / "link").symlink_to("file")
    await room.export_file(tmp_path / "link")
    assert (tmp_path / "link").is_symlink() and (tmp_path / "file").read_bytes() == b"good"


async def test_killed_export_needs_no_manual_cleanup(
    store: lastgood.Store, room: lastgood.Space, cluster: FakeCluster, tmp_path: Path
) -> None:
    await room.write(0, b"good")
    kept = await room.snapshot("v1")
    for reference in (None, kept):
        async with retained_snapshot(room, reference) as (_, held):
            # As a killed client would leave it: no pin, no snapshot of its own, and a hidden space that ends by itself.
            assert [(one.label, one.pins) async for one in room.snapshots()] == [("v1", [])]
            assert cluster.spaces[held.space.name].policy["ttl_s"] == 24 * 3600
    (tmp_path / ".out.0123abcd.part").write_bytes(b"of a killed export")
    with open(tmp_path / ".out.11112222.part", "wb") as running:
        fcntl.flock(running, fcntl.LOCK_EX)
        await room.export_file(tmp_path / "out")
    assert sorted(path.name for path in tmp_path.iterdir()) == [".out.11112222.part", "out"]


async def test_import_skips_chunks_of_zeros(room: lastgood.Space, cluster: FakeCluster, tmp_path: Path) -> None:
    (tmp_path / "f").write_bytes(bytes(5 << 20) + b"end")
    await room.import_file(tmp_path / "f")
    assert [op for op, _ in cluster.applied].count("putData") == 1
    assert await room.read() == bytes(5 << 20) + b"end"


async def test_failed_import_changes_nothing(room: lastgood.Space, cluster: FakeCluster, tmp_path: Path) -> None:
    await room.write(0, b"before")
    (tmp_path / "f").write_bytes(os.urandom(5 << 20))
    cluster.fail_writes_from = 3 << 20
    with pytest.raises(lastgood.ImportFailed) as failed:
        await room.import_file(tmp_path / "f", in_flight_bytes_max=1 << 20)
    assert isinstance(failed.value.__cause__, lastgood.StorageFull)
    assert (failed.value.rollback_lvc, failed.value.outcome_known) == (1, True)
    assert str(failed.value).endswith("; nothing has changed")
    assert await room.read() == b"before"


async def test_events_resume_after_a_disconnect(store: lastgood.Store, cluster: FakeCluster) -> None:
    def event(seq: int) -> dict[str, object]:
        return {"seq": seq, "index": seq, "type": "snapshot.created", "space": "a", "at": "t", "snapshot": seq}

    cluster.events = [event(1), event(2), event(3)]
    cluster.drop_after = 1
    seen = []
    async for got in store.events(after=0, types=["snapshot.created"]):
        seen.append(got.seq)
        if got.seq == 3:
            cluster.events.append(event(4))
        if got.seq == 4:
            assert got.facts == {"snapshot": 4}
            break
    assert seen == [1, 2, 3, 4]


async def test_export_survives_a_concurrent_rollback(
    store: lastgood.Store, room: lastgood.Space, tmp_path: Path
) -> None:
    await room.write(0, b"good")
    other = await store.space("room")
    async with retained_snapshot(room, None) as (source, held):
        await other.rollback(lvc=0)
        assert [piece async for piece in stream_snapshot_chunks(held)] == [b"good"]
    assert [one.reason async for one in other.snapshots() if one.id == source.id] == []


async def test_snapshot_of_another_space_is_rejected(store: lastgood.Store) -> None:
    """Their ids begin at 1 in each space, so that number is here too and is something else."""
    room, other = await store.space("room", create=True), await store.space("other", create=True)
    await room.write(0, b"good")
    await room.snapshot("precious")
    foreign = await other.snapshot()
    calls: list[Callable[[], Awaitable[object]]] = [
        lambda: room.rollback(foreign),
        lambda: room.rollback(foreign, dry_run=True),
        lambda: room.delete_snapshot(foreign),
        lambda: room.pin(foreign),
        lambda: room.diff(1, foreign),
        lambda: room.read(snapshot=foreign),
        lambda: room.read(0, 1, snapshot=foreign),
    ]
    for call in calls:
        with pytest.raises(ValueError, match=r"belongs to other \(uid \d+\), but this handle is for room \(uid \d+\)"):
            await call()
    assert (await room.get_snapshot("precious")).pins == []


async def test_snapshot_of_a_deleted_space_with_the_same_name_is_rejected(
    store: lastgood.Store, room: lastgood.Space
) -> None:
    earlier = await room.snapshot()
    await room.delete()
    now = await (await store.space("room", create=True)).snapshot()
    with pytest.raises(ValueError, match="belongs to room"):
        await room.get_snapshot(now)
    await room.resync()
    assert await room.get_snapshot(now) == now
    with pytest.raises(ValueError, match="belongs to room"):
        await room.get_snapshot(earlier)
    for take in (lambda: store.space("copy", create=True, fork=earlier), lambda: room.adopt(earlier)):
        with pytest.raises(lastgood.NotFound, match=r"snapshot 1 was deleted with its space room \(uid \d+\)"):
            await take()
    assert [one.name async for one in store.spaces()] == ["room"]


async def test_awaited_listing_supports_async_for_and_can_be_saved(store, room):
    @dataclasses.dataclass
    class Report:
        snapshots: list[dict]

    spaces = await store.spaces()  # as a wrapper for tracing does
    assert [space.name async for space in spaces] == [space.name for space in spaces] == [room.name]
    for value in (spaces, {"spaces": spaces}):
        await room.save(value)
    assert (await room.load())["spaces"][0]["name"] == room.name
    await room.put(Report(await room.snapshots()))
    assert await room.load(Report) == Report([])
