"""The SDK as users run it, against three real node processes, also while nodes die."""

import asyncio
import os
import signal
import time
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

import lastgood
from lastgood_server.tools.local import LocalCluster
from tests.waiting import eventually

pytestmark = pytest.mark.cluster
NODES = 3
NODE_SETTINGS = {"journal_bytes_max": 16 << 20}


@pytest.fixture
async def store(whole: LocalCluster) -> AsyncIterator[lastgood.Store]:
    async with lastgood.connect(whole.endpoints) as store:
        yield store


@pytest.fixture
async def room(store: lastgood.Store, request: pytest.FixtureRequest) -> lastgood.Space:
    return await store.space(f"{request.node.originalname}-{time.monotonic_ns()}"[-100:], create=True)


@pytest.mark.promise(of="features")
async def test_import_snapshot_rollback_and_fork_preserve_content(
    store: lastgood.Store, room: lastgood.Space, tmp_path: Path
) -> None:
    content = os.urandom((3 << 20) + 77)
    (tmp_path / "in").write_bytes(content)
    imported = await room.import_file(tmp_path / "in")
    good = await room.snapshot("good")
    await room.tx([(0, b"bad"), (2 << 20, b"update")], if_lvc=imported.lvc)
    assert (await room.diff(good)).pages_changed == 2
    assert (await room.rollback(good, dry_run=True)).pages_changed == 2
    done = await room.rollback("good")
    assert (done.pages_reverted, done.verified, done.snapshot) == (2, True, good.id)
    await room.export_file(tmp_path / "out")
    assert (tmp_path / "out").read_bytes() == content
    assert (await room.read(0, 6, snapshot=done.left_snapshot))[:3] == b"bad"
    assert await room.read(1, 6, at_lvc=imported.lvc) == content[1:7]
    records = [record async for record in room.wal(limit=10_000)]
    assert [record.log_seq for record in records] == sorted(record.log_seq for record in records)
    assert records[-1].kind == "rollback"
    assert records[-2].before == content[2 << 20 :][:6]
    fork = await store.space(f"{room.name}-fork", create=True, fork=good)
    assert await fork.read() == content


async def test_snapshot_of_many_spaces_captures_one_moment(store: lastgood.Store, whole: LocalCluster) -> None:
    """A writer updates the spaces in order, so its latest round must appear only in an initial run of them."""
    many = 100
    rooms = await asyncio.gather(*(store.space(f"cut-{at:03}", create=True) for at in range(many)))
    cuts: list[asyncio.Future[lastgood.Cut]] = []
    for number in range(2):
        for room in rooms:
            await room.write(0, bytes([number]))
            if room is rooms[30] and number:
                cuts.append(asyncio.ensure_future(store.snapshot_many(prefix="cut-", label="all")))
    for number, cut in enumerate(await asyncio.gather(*cuts), 1):
        assert [one.space for one in cut.snapshots] == [room.name for room in rooms]
        found = await asyncio.gather(*(room.read(snapshot=one) for room, one in zip(rooms, cut.snapshots, strict=True)))
        newest = found.count(bytes([number]))
        assert newest > 30 and found == [bytes([number])] * newest + [bytes([number - 1])] * (many - newest)


async def test_sparse_file_stays_sparse_and_a_private_one_private(room: lastgood.Space, tmp_path: Path) -> None:
    with open(tmp_path / "image", "wb") as image:
        image.truncate(20 << 20)
        image.seek(9 << 20)
        image.write(b"x")
    await room.write(0, b"before" * 300_000)
    for _ in range(2):
        await room.import_file(tmp_path / "image")
        assert (await room.snapshot()).pages <= (1 << 20) // room.page_size
    out = tmp_path / "out"
    out.touch(0o600)
    await room.export_file(out)
    assert out.read_bytes() == (tmp_path / "image").read_bytes()
    assert out.stat().st_mode & 0o777 == 0o600


async def test_large_transactions_and_reads_use_http(room: lastgood.Space) -> None:
    piece = os.urandom(6 << 20)
    done = await room.write(5, piece)
    assert done.lvc == 1
    got = await room.read_version(5, len(piece))
    assert (got.data == piece, got.lvc, got.epoch) == (True, 1, room.epoch)
    with pytest.raises(lastgood.StaleEpoch):
        await (await room.store.space(room.name)).rollback(lvc=0)
        await room.write(5, piece)


async def test_before_images_of_any_size_are_listed(room: lastgood.Space) -> None:
    """An arena requests them when its service restarts after a kill. These do not fit into one response."""
    for byte in (b"a", b"b"):
        await room.tx([(0, byte * (9 << 20))])
    records = [record async for record in room.wal()]
    assert [record.log_seq for record in records] == list(range(1, 19))
    assert b"".join(record.before or b"" for record in records[9:]) == b"a" * (9 << 20)


async def test_events_arrive_in_order_and_can_be_resumed(store: lastgood.Store, room: lastgood.Space) -> None:
    snapshot = await room.snapshot()
    await room.rollback(snapshot)
    seen: list[lastgood.Event] = []
    async with asyncio.timeout(60):
        async for event in store.events(space=room.name, after=0):
            seen.append(event)
            if event.type == "rollback.confirmed":
                break
        resumed = store.events(space=room.name, after=seen[0].seq)
        assert (await anext(resumed)).seq == seen[1].seq
        await resumed.aclose()  # type: ignore[attr-defined]
    assert [event.type for event in seen] == ["snapshot.created", "snapshot.created", "rollback.confirmed"]


@pytest.mark.parametrize("how", [signal.SIGKILL, signal.SIGSTOP])
async def test_every_write_applies_once_across_a_leader_failure(
    whole: LocalCluster, room: lastgood.Space, how: signal.Signals
) -> None:
    """No write fails, and the LVC counts each exactly once."""
    acknowledged = 0
    gone = asyncio.Event()

    async def write(worker: int) -> None:
        nonlocal acknowledged
        after = 0
        while after < 20:
            await room.write(worker * 4096, b"%d" % acknowledged)
            acknowledged += 1
            after += gone.is_set()

    writers = [asyncio.ensure_future(write(worker)) for worker in range(32)]
    while acknowledged < 500:
        await asyncio.wait(writers, timeout=0.02)
    whole.signal(await eventually(whole.leader), how)
    gone.set()
    await asyncio.wait_for(asyncio.gather(*writers), 40)
    assert (await room.info()).lvc == acknowledged
