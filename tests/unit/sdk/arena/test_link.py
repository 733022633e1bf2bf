"""Commits and loads against a fake cluster that can lose requests and responses."""

import asyncio
import random
import shutil
import threading
import time
from contextlib import suppress
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import lastgood
from lastgood.api.operation import TX_BYTES_MAX, TX_RANGES_MAX
from lastgood.arena import Arena, ArenaBusy, ArenaDamaged, ArenaError, SyncArena
from lastgood.arena.link import group_into_transactions
from lastgood.errors import Conflict, LastgoodError, NoLeader, StaleEpoch, UnknownOutcome
from tests.tiers import slow_after
from tests.unit.sdk.arena.linked import PAGES, made
from tests.unit.sdk.arena.tracking import BOTH
from tests.unit.sdk.fake_cluster import PAGE, FakeCluster


class Room:
    """One space. `lose`: what is lost of the next transactions, `request` or `answer`. `sent` counts those applied."""

    def __init__(self, store: lastgood.Store, cluster: FakeCluster) -> None:
        self._store, self._cluster = store, cluster
        self.lose: list[str] = []
        self.sent = 0

    @property
    def content(self) -> bytes:
        return self._cluster.spaces["room"].content

    async def open(self, **options: Any) -> Any:
        """Returns another handle."""
        space: Any = await self._store.space("room", create=True, **options)
        real = space.tx

        async def tx(*given: Any, **named: Any) -> lastgood.Written:
            fate = self.lose.pop(0) if self.lose else ""
            if fate == "request":
                raise UnknownOutcome("lost on its way")
            written: lastgood.Written = await real(*given, **named)
            self.sent += 1
            if fate == "answer":
                raise UnknownOutcome("the answer was lost")
            return written

        space.tx = tx
        return space


@pytest.fixture
def room(store: lastgood.Store, cluster: FakeCluster) -> Room:
    return Room(store, cluster)


@pytest.mark.parametrize("fate", ["request", "answer"])
async def test_next_commit_resolves_unknown_outcome(room: Room, fate: str) -> None:
    space = await room.open()
    arena = made(space)
    arena.memory[0] = 1
    for lost in range(3):
        arena.memory[lost * PAGE] = 1
        room.lose = [fate]
        with pytest.raises(UnknownOutcome):
            await arena.commit()
    done = await arena.commit()
    assert (done.pages, room.sent) == ((3, 1) if fate == "request" else (0, 3))
    assert room.content == bytes(arena.memory)


async def test_applied_but_cancelled_commit_is_not_resent(room: Room) -> None:
    space = await room.open()
    arena = made(space)
    arena.memory[0] = 1
    arrived = asyncio.Event()
    real = space.tx

    async def slow(*given: Any, **named: Any) -> Any:
        await real(*given, **named)
        arrived.set()
        await asyncio.Event().wait()

    space.tx = slow
    task = asyncio.create_task(arena.commit())
    await arrived.wait()
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task
    space.tx = real
    assert (await arena.commit()).pages == 0


async def test_delayed_own_transaction_causes_no_conflict(room: Room) -> None:
    """Given up while on its way, it arrives after the next commit asked where the space is."""
    space = await room.open()
    arena = made(space)
    arena.memory[0] = 1
    await arena.commit()
    late: list[Any] = []
    real = space.tx

    async def slow(*given: Any, **named: Any) -> Any:
        late.append(real(*given, **named))
        raise UnknownOutcome("given up")

    async def overtaken(*given: Any, **named: Any) -> Any:
        if late:
            await late.pop()
        return await real(*given, **named)

    arena.memory[0] = 2
    space.tx = slow
    with pytest.raises(UnknownOutcome):
        await arena.commit()
    arena.memory[0] = 3
    space.tx = overtaken
    assert (await arena.commit()).pages == 1
    assert room.content[0] == 3 and room.sent == 3


async def test_persistent_conflict_is_raised_after_five_attempts(room: Room) -> None:
    space = await room.open()
    arena = made(space)
    tries = []

    async def refused(*given: Any, **named: Any) -> Any:
        tries.append(1)
        raise Conflict("for another reason")

    space.tx = refused
    arena.memory[0] = 1
    with pytest.raises(Conflict, match="another reason"):
        await arena.commit()
    assert len(tries) == 5


async def test_reopened_arena_recognizes_its_unacknowledged_write(room: Room, tmp_path: Path) -> None:
    """The answer was lost and the process with it: its successor knows the transaction by its identity."""
    space = await room.open()
    arena = made(space, tmp_path)
    arena.memory[0] = 1
    room.lose = ["answer"]
    with pytest.raises(UnknownOutcome):
        await arena.commit()
    arena.memory[PAGE] = 2
    arena.snapshot()
    arena.close()
    again = made(await room.open(), tmp_path)
    assert (await again.commit()).pages == 1
    assert room.content == bytes(again.memory)
    again.close()


@pytest.mark.parametrize("snapshots", [0, 20])
async def test_outdated_files_require_a_load_before_commit(room: Room, tmp_path: Path, snapshots: int) -> None:
    """A folder from a backup: its own later transactions hold what it never saw, however far it counts by itself."""
    with made(await room.open(), tmp_path) as arena:
        arena.memory[0] = 1
        await arena.commit()
    shutil.copytree(tmp_path / "arena", tmp_path / "older" / "arena")
    with made(await room.open(), tmp_path) as arena:
        for value in range(2, 10):
            arena.memory[0] = value
            await arena.commit()
    with made(await room.open(), tmp_path / "older") as arena:
        for value in range(snapshots):
            arena.memory[PAGE] = value
            arena.snapshot()
        for _ in range(2):
            with pytest.raises(Conflict, match="older than the cluster"):
                await arena.commit()
        await arena.load()
        assert arena.memory[0] == 9
        arena.memory[PAGE] = 7
        assert (await arena.commit()).pages == 1
        assert room.content == bytes(arena.memory)


async def test_background_error_is_raised_once(room: Room, tmp_path: Path) -> None:
    space = await room.open()
    arena = made(space)
    arena.memory[0] = 1
    await arena.commit()
    await (await room.open()).write(0, b"other")
    arena.memory[1] = 2
    await arena.commit(wait=False)
    with pytest.raises(Conflict):
        await arena.flush()
    await arena.flush()
    await arena.load()
    assert bytes(arena.memory[:5]) == b"other"


def gate_of(space: Any) -> asyncio.Event:
    """Transactions get no further before it is set."""
    gate = asyncio.Event()
    real = space.tx

    async def held(*given: Any, **named: Any) -> Any:
        await gate.wait()
        return await real(*given, **named)

    space.tx = held
    return gate


async def test_queued_commits_are_coalesced(room: Room) -> None:
    """While one is on its way, any number of commits become one."""
    space = await room.open()
    arena = made(space)
    gate = gate_of(space)
    for value in range(1, 40):
        arena.memory[value * PAGE] = value
        await arena.commit(wait=False)
        await asyncio.sleep(0)
    gate.set()
    await arena.flush()
    assert room.sent == 2
    assert room.content == bytes(arena.memory)


async def test_commit_in_flight_is_unaffected_by_local_changes(room: Room) -> None:
    """Writes, snapshots and rollbacks while a commit waits change nothing of what it sends."""
    space = await room.open()
    arena = made(space, ring=2, ring_bytes_max=PAGES * PAGE)
    arena.memory[:] = b"1" * (PAGES * PAGE)
    real = space.info

    async def busy() -> Any:
        for value in range(5):
            arena.memory[:] = bytes([value]) * (PAGES * PAGE)
            arena.snapshot()
        arena.rollback()
        return await real()

    await arena.commit()
    arena.memory[:] = b"2" * (PAGES * PAGE)
    sent: list[bytes] = []
    plain = space.tx

    async def watched(writes: Any, **named: Any) -> Any:
        await busy()
        sent.extend(piece for _, piece in writes)
        return await plain(writes, **named)

    space.tx = watched
    await arena.commit()
    assert b"".join(sent) == b"2" * (PAGES * PAGE)
    assert not arena._pins._is_orphan.any() and len(arena._pins) == 0


@pytest.mark.parametrize("wait", [True, False])
async def test_commit_sends_content_as_of_the_call(room: Room, wait: bool) -> None:
    """The program goes on, into the middle of its next tick, before anything is asked of the cluster."""
    space = await room.open()
    arena = made(space)
    real = space.info

    async def meanwhile() -> Any:
        arena.memory[0] = 2
        return await real()

    space.info = meanwhile
    arena.memory[0] = 1
    await arena.commit(wait=wait)
    arena.memory[0] = 2
    await arena.flush()
    assert room.content[0] == 1
    assert (await arena.commit()).pages == 1 and room.content[0] == 2


async def test_next_caller_sends_pending_snapshot_after_failure(room: Room) -> None:
    """Two calls wait while a third sends: the newest moment goes, once, also when the sender fails."""
    space = await room.open()
    arena = made(space)
    room.lose = ["request"]
    gate = gate_of(space)
    calls = []
    for value in (1, 2, 3):
        arena.memory[0] = value
        calls.append(asyncio.create_task(arena.commit()))
        await asyncio.sleep(0)
    gate.set()
    lost, *others = await asyncio.gather(*calls, return_exceptions=True)
    assert isinstance(lost, UnknownOutcome) and [done.pages for done in others] == [1, 0]
    assert room.content[0] == 3 and room.sent == 1 and len(arena._pins) == 0


async def test_queued_commit_does_not_undo_a_load(room: Room) -> None:
    await (await room.open()).tx([(0, b"there")], size=PAGES * PAGE)
    arena = made(await room.open())
    arena.memory[0] = 1
    load = asyncio.create_task(arena.load())
    await asyncio.sleep(0)
    await arena.commit(wait=False)
    await load
    await arena.flush()
    assert room.content[:5] == bytes(arena.memory[:5]) == b"there"


async def test_load_propagates_read_errors(room: Room, monkeypatch: pytest.MonkeyPatch) -> None:
    await (await room.open()).tx([(0, b"there")], size=PAGES * PAGE)
    arena = made(await room.open())

    async def refused(*_: Any, **__: Any) -> bytes:
        raise NoLeader("no leader")

    monkeypatch.setattr(lastgood.Space, "read", refused)
    with pytest.raises(NoLeader):
        await arena.load()


async def test_load_fails_while_writers_keep_dirtying_pages(room: Room, monkeypatch: pytest.MonkeyPatch) -> None:
    await (await room.open()).tx([(0, b"there")], size=PAGES * PAGE)
    space = await room.open()
    arena = made(space)
    read, turn = lastgood.Space.read, 0

    async def meddled(*given: Any, **named: Any) -> bytes:
        nonlocal turn
        turn += 1
        arena.memory[turn * PAGE] = 1
        return await read(*given, **named)

    monkeypatch.setattr(lastgood.Space, "read", meddled)
    arena.memory[60 * PAGE] = 1
    with pytest.raises(ArenaBusy, match="pause"):
        await arena.load()
    monkeypatch.undo()
    await arena.load()
    assert bytes(arena.memory) == b"there" + bytes(PAGES * PAGE - 5)


async def test_missing_or_mismatched_space_is_rejected(room: Room, store: lastgood.Store) -> None:
    with pytest.raises(ValueError, match="8192"):
        made(await store.space("wide", create=True, page_size=8192))
    with pytest.raises(ArenaError, match="not linked to a space"):
        await Arena(None, PAGE, tracking="compare").commit()
    large = await room.open()
    await large.tx([], size=(PAGES + 1) * PAGE)
    with pytest.raises(ArenaError, match="266240"):
        await made(large).load()


@pytest.mark.parametrize("kind", [Arena, SyncArena])
def test_rejected_space_releases_the_directory_lock(url: str, tmp_path: Path, kind: Any) -> None:
    with lastgood.sync.connect(url) as store, pytest.raises(ValueError, match="8192"):
        space = store.space("wide", create=True, page_size=8192)
        kind(space if kind is SyncArena else space._wrapped, PAGE, path=str(tmp_path / "arena"), tracking="compare")
    Arena(None, PAGE, path=str(tmp_path / "arena"), tracking="compare").close()


@settings(max_examples=60, derandomize=True)
@given(
    st.sets(st.integers(0, 40_000), max_size=400),
    st.sampled_from([1, 2, 3, 37]),
    st.sampled_from([4096, 65536]),
)
def test_every_page_is_sent_once_and_within_bounds(starts: set[int], length: int, page_size: int) -> None:
    pages = np.unique([start + at for start in starts for at in range(length)]).astype(np.int64)
    parts = group_into_transactions(pages, page_size)
    sent: list[int] = []
    for ranges in parts:
        assert 0 < len(ranges) <= TX_RANGES_MAX
        assert sum(count for _, count in ranges) * page_size <= TX_BYTES_MAX
        for start, count in ranges:
            sent.extend(range(start, start + count))
    assert sent == pages.tolist()


@pytest.mark.parametrize("apart", [1, 2, 21, 1000])
def test_64_mib_fit_one_transaction_however_scattered(apart: int) -> None:
    pages = np.arange(16385) * apart
    (whole,) = group_into_transactions(pages[:-1], PAGE)
    assert len(whole) <= TX_RANGES_MAX and sum(count for _, count in whole) == 16384
    assert group_into_transactions(pages, PAGE) == [whole, [(16384 * apart, 1)]]


@pytest.mark.parametrize("tracking", BOTH)
@pytest.mark.parametrize("left", [b"\0", b"?"])
@pytest.mark.parametrize("commits_first", [False, True])
async def test_first_load_replaces_unverified_pages(
    room: Room, tmp_path: Path, tracking: str, left: bytes, commits_first: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After a power failure the index may be whole, and the frames not. Files of 0.5.0 have no checksums."""
    monkeypatch.setattr("lastgood.arena.local.frame_checksums", lambda frames, read: b"")
    path, frames = str(tmp_path / "arena"), tmp_path / "arena" / "pages"
    with Arena(await room.open(), PAGES * PAGE, path=path, tracking=tracking) as arena:
        arena.memory[: 3 * PAGE] = b"1" * (3 * PAGE)
        await arena.commit()
    frames.write_bytes(bytes(PAGE) + left * (frames.stat().st_size - PAGE))
    with Arena(await room.open(), PAGES * PAGE, path=path, tracking=tracking) as arena:
        if commits_first:
            await arena.commit()
        await arena.load()
        arena.rollback()
        assert bytes(arena.memory) == room.content == (b"1" * (3 * PAGE)).ljust(PAGES * PAGE, b"\0")
        assert (await arena.load()).pages == (await arena.commit()).pages == 0


@pytest.mark.parametrize("left", ["zeros", "noise", "nothing", "earlier pages", "all but the last snapshot"])
@pytest.mark.parametrize("reopened", [False, True])
async def test_corrupt_files_are_never_committed(
    room: Room, tmp_path: Path, caplog: pytest.LogCaptureFixture, left: str, reopened: bool
) -> None:
    """A power failure has left the index whole, and the program does not load."""
    frames = tmp_path / "arena" / "pages"
    with made(await room.open(), tmp_path, ring=2) as arena:
        for value in range(1, 9):
            earlier = frames.read_bytes()
            arena.memory[0] = arena.memory[PAGE] = value
            arena.snapshot()
        await arena.commit()
        committed, good = frames.read_bytes(), room.content
        arena.memory[0] = 9
        arena.snapshot()
    if reopened:
        with made(await room.open(), tmp_path, ring=2) as arena:
            assert arena.recovered is not None and arena.memory[0] == 9
    spoilt = {"zeros": bytes(len(earlier)), "noise": b"?" * len(earlier), "nothing": b"", "earlier pages": earlier}
    frames.write_bytes(spoilt.get(left, committed))
    for space, durable in ((None, False), (await room.open(), True)):
        with pytest.raises(ArenaDamaged, match="wrong checksum"):
            made(space, tmp_path, durable=durable)
    with made(await room.open(), tmp_path, ring=2) as arena:
        assert arena.recovered is None and "arena.files_discarded" in caplog.text
        arena.memory[1] = 1
        with pytest.raises(Conflict):
            await arena.commit()
        await arena.load()
        arena.rollback()
        assert bytes(arena.memory) == room.content == good


async def test_arena_closed_before_first_load_recovers_nothing(room: Room, tmp_path: Path) -> None:
    await (await room.open()).write(0, b"there")
    made(await room.open(), tmp_path).close()
    with made(await room.open(), tmp_path) as arena:
        assert arena.recovered is None
        loaded = await arena.load()
    with made(await room.open(), tmp_path) as arena:
        assert arena.recovered == loaded.snapshot and bytes(arena.memory[:5]) == b"there"


@pytest.mark.parametrize("page", [0, 9])
async def test_write_during_load_is_committed(room: Room, monkeypatch: pytest.MonkeyPatch, page: int) -> None:
    await (await room.open()).write(0, b"there")
    arena = made(await room.open())
    take = arena._take_snapshot

    def meddled(label: str | None) -> Any:
        arena.memory[page * PAGE + 7] = 1
        return take(label)

    monkeypatch.setattr(arena, "_take_snapshot", meddled)
    await arena.load()
    await arena.commit()
    assert room.content == bytes(arena.memory)


@pytest.mark.parametrize("tracking", BOTH)
@pytest.mark.parametrize("seed", slow_after(1, range(4)))
async def test_concurrent_writer_never_corrupts_pages(room: Room, tracking: str, seed: int) -> None:
    """Random snapshots, rollbacks, commits and loads, with more runs of pages than the kernel collects at a time."""
    chance, count = random.Random(seed), 1400
    players = np.arange(0, count, 2)
    with Arena(await room.open(), count * PAGE, ring=3, tracking=tracking) as arena:
        rows = arena.array(0, "<u8", (count, PAGE // 8))
        rows[:, 0] = np.arange(count)  # each page says which one it is
        await arena.commit()
        kept = arena.snapshot().number
        turn, over = threading.Lock(), threading.Event()

        def play() -> None:
            while not over.is_set():
                with turn:
                    rows[players, 1] += 1
                time.sleep(0)

        writer = threading.Thread(target=play)
        writer.start()
        try:
            for _ in range(6):
                for act in chance.choices(["snapshot", "rollback", "commit", "load"], [12, 2, 1, 1], k=12):
                    if act == "snapshot":
                        arena.snapshot()
                    elif act == "rollback":
                        arena.rollback(chance.choice([one for one in arena.snapshots() if one.number >= kept]))
                    elif act == "commit":
                        await arena.commit()
                    else:
                        with suppress(ArenaBusy):
                            await arena.load()
                with turn:
                    held = rows.copy()
                    assert np.array_equal(held[:, 0], np.arange(count))
                    await arena.commit()
                    assert np.array_equal(np.frombuffer(room.content, "<u8"), held.ravel())
                    rows[:] = 0
                    arena.rollback()
                    assert np.array_equal(rows, held)
        finally:
            over.set()
            writer.join()


@pytest.mark.parametrize("seed", slow_after(5, range(20)))
async def test_random_operations_keep_arena_and_space_consistent(room: Room, seed: int, tmp_path: Path) -> None:
    """Random writes, commits with lost answers, rollbacks here and there, restarts: no mixture ever."""
    chance = random.Random(seed)
    space = await room.open()
    arena = made(space, tmp_path, ring=4)
    for _ in range(120):
        act = chance.random()
        if act < 0.5:
            page = chance.randrange(PAGES)
            arena.memory[page * PAGE + chance.randrange(PAGE)] = chance.randrange(256)
        elif act < 0.75:
            room.lose = [chance.choice(["", "", "request", "answer"])]
            try:
                if (await arena.commit()).parts:  # with nothing to send it asks nobody
                    assert room.content == bytes(arena.memory)[: len(room.content)]
            except UnknownOutcome:
                pass
            except StaleEpoch, Conflict:
                await arena.load()
                assert room.content.ljust(PAGES * PAGE, b"\0") == bytes(arena.memory)
        elif act < 0.85:
            arena.rollback(chance.choice(arena.snapshots()))
        elif act < 0.9:
            arena.snapshot()
        elif act < 0.95:
            arena.snapshot()
            before = bytes(arena.memory)
            arena.close()
            space = await room.open()
            arena = made(space, tmp_path, ring=4)
            assert bytes(arena.memory) == before
        else:
            other = await room.open()
            kept = [one async for one in other.snapshots()]
            if kept and chance.random() < 0.5:
                await other.rollback(chance.choice(kept))
            elif chance.random() < 0.5:
                await other.write(chance.randrange(PAGES) * PAGE, b"other")
            else:
                await other.snapshot()
    room.lose = []
    arena.memory[0] ^= 1
    try:
        await arena.commit()
    except LastgoodError:
        await arena.load()
        await arena.commit()
    assert room.content.ljust(PAGES * PAGE, b"\0") == bytes(arena.memory)
    arena.close()
