"""An arena and its space on real nodes: commits, loads, restarts, the blocking client, a large state."""

import itertools
import os
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from pathlib import Path

import pytest

import lastgood
from lastgood.errors import Conflict, StaleEpoch
from lastgood_server.tools.local import LocalCluster
from tests.unit.sdk.arena.linked import PAGES, made
from tests.unit.sdk.fake_cluster import PAGE

pytestmark = pytest.mark.cluster
NAMES = (f"arena-{number}" for number in itertools.count(1))
MIB = 1 << 20
Open = Callable[[], Awaitable[lastgood.Space]]


@pytest.fixture
async def open_space(contract_cluster: LocalCluster) -> AsyncIterator[Open]:
    """Opens another handle on the test's space."""
    async with lastgood.connect(contract_cluster.endpoints) as store:
        yield partial(store.space, next(NAMES), create=True)


async def test_commit_sends_only_changed_pages(open_space: Open) -> None:
    space = await open_space()
    arena = made(space)
    assert (await arena.commit()).parts == 0  # zeros: what a new space is
    arena.memory[:] = b"1" * (PAGES * PAGE)
    first = await arena.commit()
    assert (first.pages, first.parts, first.lvc) == (PAGES, 1, 1)
    arena.memory[5 * PAGE + 7] = 9
    arena.memory[60 * PAGE] = 9
    second = await arena.commit()
    assert (second.pages, second.lvc) == (2, 2)
    assert await space.read() == bytes(arena.memory)
    assert (await arena.commit()).lvc == 2  # nothing to send


async def test_local_rollback_is_committed_to_the_space(open_space: Open) -> None:
    space = await open_space()
    arena = made(space)
    arena.memory[: 3 * PAGE] = b"g" * (3 * PAGE)
    good = arena.snapshot("good")
    await arena.commit()
    arena.memory[PAGE : 10 * PAGE] = b"b" * (9 * PAGE)
    assert (await arena.commit()).pages == 9
    arena.memory[20 * PAGE] = 1  # never sent
    arena.rollback(good)
    done = await arena.commit()
    assert done.pages == 9
    assert (await space.read())[: 10 * PAGE] == b"g" * (3 * PAGE) + bytes(7 * PAGE)
    assert (await arena.commit()).lvc == done.lvc


async def test_commits_do_not_evict_snapshots(open_space: Open) -> None:
    arena = made(await open_space(), ring=4)
    arena.memory[0] = 1
    good = arena.snapshot("good")
    for value in range(2, 30):
        arena.memory[(value % 9) * PAGE] = value
        arena.memory[0] = value
        await arena.commit()
    assert good in arena.snapshots() and len(arena.snapshots()) == 3
    assert arena.rollback("good") == good
    assert bytes(arena.memory) == b"\1" + bytes(PAGES * PAGE - 1)


async def test_commits_between_snapshots_do_not_fill_the_ring(open_space: Open) -> None:
    arena = made(await open_space(), ring=4)
    for value in range(1, 9):
        arena.memory[0] = value
        arena.snapshot(f"v{value}")
        arena.memory[0] = arena.memory[value * PAGE] = 100 + value
        await arena.commit()
    assert [kept.label for kept in arena.snapshots()] == [None, "v8", "v7", "v6"]
    arena.rollback("v6")
    assert [arena.memory[value * PAGE] for value in range(8)] == [6, *range(101, 106), 0, 0]


async def test_new_arena_must_load_before_committing(open_space: Open) -> None:
    space = await open_space()
    await space.tx([(0, b"a" * 10), (30 * PAGE, b"b" * PAGE)], size=40 * PAGE + 3)
    arena = made(await open_space())
    with pytest.raises(Conflict, match="load"):
        await arena.commit()
    loaded = await arena.load()
    assert bytes(arena.memory) == (await space.read()).ljust(PAGES * PAGE, b"\0")
    assert loaded.snapshot == arena.snapshots()[0]
    arena.memory[1] = ord("c")
    assert (await arena.commit()).pages == 1
    assert (await space.read(0, 3)) == b"aca"


async def test_load_after_an_external_rollback_fetches_only_changed_pages(open_space: Open) -> None:
    space = await open_space()
    arena = made(space)
    arena.memory[:] = b"1" * (PAGES * PAGE)
    await arena.commit()
    other = await open_space()
    good = await other.snapshot("good")
    arena.memory[3 * PAGE : 6 * PAGE] = b"2" * (3 * PAGE)
    await arena.commit()
    other = await open_space()
    await other.rollback(good)
    arena.memory[50 * PAGE] = 9  # not committed
    arena.snapshot("local")
    arena.memory[51 * PAGE] = 9
    with pytest.raises(StaleEpoch):
        await arena.commit()
    assert arena.memory[50 * PAGE] == 9  # nothing happened
    with pytest.raises(StaleEpoch):
        await arena.commit()
    before = arena.generation
    loaded = await arena.load()
    assert bytes(arena.memory) == b"1" * (PAGES * PAGE)
    assert loaded.pages == 5 and arena.generation == before + 2
    arena.memory[0] = 7
    assert (await arena.commit()).pages == 1
    assert await other.read() == bytes(arena.memory)


async def test_rollback_through_the_same_handle_also_requires_a_load(open_space: Open) -> None:
    """This happens after a failed guard: the handle has the new epoch, but the memory still holds the bad state."""
    space = await open_space()
    arena = made(space)
    arena.memory[0] = 17
    await arena.commit()
    good = await space.snapshot("good")
    arena.memory[0] = 99
    await arena.commit()
    await space.rollback(good)
    arena.memory[1] = 99
    for _ in range(2):
        with pytest.raises(StaleEpoch):
            await arena.commit()
    await arena.load()
    assert (arena.memory[0], arena.memory[1]) == (17, 0)
    arena.memory[1] = 1
    assert (await arena.commit()).pages == 1


async def test_external_write_causes_a_conflict(open_space: Open) -> None:
    arena = made(await open_space())
    arena.memory[0] = 1
    await arena.commit()
    other = await open_space()
    await other.write(5 * PAGE, b"other")
    arena.memory[1] = 2
    for _ in range(2):
        with pytest.raises(Conflict):
            await arena.commit()
    loaded = await arena.load()
    assert loaded.pages == 2
    assert bytes(arena.memory[:2]) == b"\1\0" and bytes(arena.memory[5 * PAGE : 5 * PAGE + 5]) == b"other"


async def test_restarted_arena_sends_only_uncommitted_pages(open_space: Open, tmp_path: Path) -> None:
    arena = made(await open_space(), tmp_path)
    arena.memory[:] = b"1" * (PAGES * PAGE)
    await arena.commit()
    arena.memory[7 * PAGE] = 2
    arena.snapshot("kept")
    arena.memory[8 * PAGE] = 3  # lost: in no snapshot
    arena.close()
    again = made(await open_space(), tmp_path)
    assert again.recovered is not None and again.recovered.label == "kept"
    assert (again.memory[7 * PAGE], again.memory[8 * PAGE]) == (2, ord("1"))
    assert (await again.commit()).pages == 1
    again.close()
    third = made(await open_space(), tmp_path)
    assert (await third.commit()).pages == 0
    third.memory[0] = 9
    assert (await third.commit()).pages == 1
    assert await (await open_space()).read() == bytes(third.memory)
    third.close()


async def test_local_rollback_survives_restarts(open_space: Open, tmp_path: Path) -> None:
    arena = made(await open_space(), tmp_path)
    arena.memory[: 3 * PAGE] = b"g" * (3 * PAGE)
    arena.snapshot("good")
    await arena.commit()
    arena.memory[: 5 * PAGE] = b"b" * (5 * PAGE)
    await arena.commit()
    arena.rollback("good")
    for _ in range(3):  # each time the files are written anew
        arena.close()
        arena = made(await open_space(), tmp_path)
    assert (await arena.commit()).pages == 5
    assert await (await open_space()).read() == bytes(arena.memory) == (b"g" * (3 * PAGE)).ljust(PAGES * PAGE, b"\0")
    arena.close()


async def test_background_commits_converge_to_the_latest_state(open_space: Open) -> None:
    """With `wait=False`, many commits are combined into few transactions."""
    space = await open_space()
    arena = made(space)
    for value in range(1, 50):
        arena.memory[value * PAGE] = value
        assert (await arena.commit(wait=False)).waiting
    await arena.flush()
    assert await space.read() == bytes(arena.memory)
    assert (await arena.commit()).pages == 0


def test_sync_arena_commits_and_loads(contract_cluster: LocalCluster) -> None:
    with lastgood.sync.connect(contract_cluster.endpoints) as store:
        room = store.space(next(NAMES), create=True)
        arena = lastgood.SyncArena(room, MIB)
        arena.memory[:5] = b"hello"
        assert arena.commit().pages == 1
        assert room.read(0, 5) == b"hello"
        arena.memory[:5] = b"later"
        assert arena.commit(wait=False).waiting
        arena.flush()
        room.write(0, b"other")
        other = lastgood.SyncArena(room, MIB)
        other.load()
        assert bytes(other.memory[:5]) == b"other"


async def test_emptied_space_needs_no_load(open_space: Open) -> None:
    """A space is also empty after it was deleted and recreated during an open update."""
    room = await open_space()
    await room.write(0, b"before")
    await room.tx(size=0)
    arena = lastgood.Arena(room, MIB)
    arena.memory[:5] = b"hello"
    assert (await arena.commit()).lvc == 3
    assert await room.read(0, 6) == b"hello\0"


async def test_state_larger_than_a_message_is_one_transaction(open_space: Open) -> None:
    room = await open_space()
    arena = lastgood.Arena(room, 6 * MIB)
    arena.memory[:] = os.urandom(6 * MIB)
    done = await arena.commit()
    assert (done.lvc, done.parts, done.pages) == (1, 1, 1536)
    again = lastgood.Arena(await open_space(), 6 * MIB)
    await again.load()
    assert again.memory == arena.memory
