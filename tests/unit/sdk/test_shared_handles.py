"""Tasks and threads that load and save through one handle."""

import asyncio
import dataclasses
import threading
import weakref
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import pytest

import lastgood
from lastgood import shared_handles
from tests.unit.sdk.conftest import PATIENT
from tests.unit.sdk.memento.unreliable_space import Doubtful


@dataclasses.dataclass
class Guild:
    coins: int
    motto: str = ""


async def in_another_task(call: Callable[[], Awaitable[Any]]) -> Any:
    async def run() -> Any:
        return await call()

    return await asyncio.create_task(run())


async def set_coins(room: lastgood.Space, coins: int) -> None:
    state = await room.load()
    state["coins"] = coins
    await room.save(state)


@pytest.mark.parametrize("motto", ["", "x" * 50_000], ids=["small", "large"])
@pytest.mark.parametrize("kind", [None, Guild])
async def test_one_of_ten_concurrent_requests_saves(room: lastgood.Space, kind: Any, motto: str) -> None:
    await room.save(Guild(0, motto))
    all_loaded = asyncio.Barrier(10)

    async def donate() -> None:
        state = await room.load(kind)
        await all_loaded.wait()
        (vars(state) if kind else state)["coins"] += 1
        await room.save(state)

    outcomes = await asyncio.gather(*(donate() for _ in range(10)), return_exceptions=True)
    assert outcomes.count(None) == (await room.load())["coins"] == 1
    assert {type(outcome) for outcome in outcomes if outcome} == {lastgood.Conflict}


def test_threads_that_retry_lose_no_update(url: str) -> None:
    with lastgood.sync.connect(url, timing=PATIENT) as store:
        room = store.space("room", create=True)
        room.save({"coins": 0})
        all_loaded = threading.Barrier(5, timeout=60)

        def donate(_: int) -> None:
            state = room.load()
            all_loaded.wait()
            while True:
                state["coins"] += 1
                try:
                    room.save(state)
                    return
                except lastgood.Conflict:
                    state = room.load()

        with ThreadPoolExecutor(5) as pool:
            list(pool.map(donate, range(5)))
        assert room.load() == {"coins": 5}


@pytest.mark.parametrize("writer", ["another handle", "change", "rollback"])
async def test_load_by_another_task_does_not_validate_an_outdated_object(room: lastgood.Space, writer: str) -> None:
    await room.save({"coins": 7})
    state = await room.load()
    state["coins"] = -1
    await room.save(state)
    other = await room.store.space(room.name)
    if writer == "another handle":
        await other.save({"coins": 7})
    elif writer == "change":
        await room.change(lambda stored: stored.update(coins=7))
    else:
        await other.rollback(lvc=1)
    await in_another_task(room.load)
    for _ in range(2):
        with pytest.raises(lastgood.Conflict, match="another task or thread"):
            await room.save(state)
        assert await room.load() == {"coins": 7}


async def test_own_later_save_does_not_hide_that_of_another_task(room: lastgood.Space) -> None:
    await room.save({"coins": 0})
    state = await room.load()
    await in_another_task(lambda: set_coins(room, 1))
    await room.save({"coins": 2})
    with pytest.raises(lastgood.Conflict):
        await room.save(state)


async def test_save_with_unknown_outcome_outdates_other_objects_but_can_be_retried(room: lastgood.Space) -> None:
    await room.save({"coins": 0})
    first, second = await room.load(), await room.load()
    first["coins"] = 1
    room._state_saver.memory._space = Doubtful(room, tx=["applied"])
    with pytest.raises(lastgood.UnknownOutcome):
        await room.save(first)
    with pytest.raises(lastgood.Conflict):
        await in_another_task(lambda: room.save(second))
    await room.save(first)
    assert await room.load() == {"coins": 1}


async def test_one_task_may_save_its_objects_in_any_order(room: lastgood.Space) -> None:
    await room.save({"coins": 0})
    first, second = await room.load(), await room.load()
    first["coins"] = 1
    await room.save(first)
    await asyncio.wait_for(room.save(second), 60)
    await (await room.store.space(room.name)).save({"coins": 2})
    await room.load()
    await room.save(first)
    assert await room.load() == {"coins": 1}


async def test_readers_and_savers_of_the_same_object_do_not_conflict(room: lastgood.Space) -> None:
    state = await room.load(default={"coins": 0})
    for _ in range(3):
        state["coins"] += 1
        await in_another_task(lambda: room.save(state))
        await in_another_task(room.load)
        await room.save(state)
    assert await room.load() == {"coins": 3}


async def test_refused_save_outdates_nothing(room: lastgood.Space, cluster: Any) -> None:
    await room.save({"coins": 0})
    state, other = await room.load(), await room.load()
    cluster.refuse = ["storage_full"]
    with pytest.raises(lastgood.StorageFull):
        await in_another_task(lambda: room.save(other))
    await room.save(state)
    assert await room.load() == {"coins": 0}


async def test_new_objects_and_shared_constants_never_conflict(room: lastgood.Space) -> None:
    """New dicts reuse the addresses of those that the program has dropped."""

    async def replace_state(number: int) -> None:
        await room.load(default=None)
        await room.save({"coins": number})
        await room.save(number % 2)

    for number in range(40):
        await asyncio.create_task(replace_state(number))
    assert await room.load() == 1


async def test_constants_can_be_saved_repeatedly_even_if_one_was_a_default(room: lastgood.Space) -> None:
    opened, closed = {"coins": 1}, {"coins": 0}
    await room.load(default=opened)
    for constant in (opened, closed, opened, closed, opened):
        await in_another_task(lambda constant=constant: room.save(constant))
        assert await room.load() == constant
        await in_another_task(lambda: set_coins(room, 5))


async def test_saved_copy_does_not_outdate_its_original(room: lastgood.Space) -> None:
    await room.save({"coins": 0})
    game = await room.load()
    await room.save(dict(game))
    game["coins"] = 1
    await in_another_task(lambda: room.save(game))
    assert await room.load() == {"coins": 1}


@pytest.mark.parametrize("is_stored", [True, False], ids=["copy of a state", "copy of a default"])
@pytest.mark.parametrize("is_concurrent", [True, False])
async def test_other_objects_warn_once_if_they_overwrite_a_save(
    room: lastgood.Space, caplog: pytest.LogCaptureFixture, is_concurrent: bool, is_stored: bool
) -> None:
    if is_stored:
        await room.save(Guild(0))
    all_loaded = asyncio.Barrier(5 if is_concurrent else 1)

    async def donate() -> None:
        guild = await room.load(Guild, default=Guild(0))
        await all_loaded.wait()
        guild.coins += 1
        await room.save(dataclasses.replace(guild))

    if is_concurrent:
        await asyncio.gather(*(donate() for _ in range(5)))
    else:
        for _ in range(5):
            await in_another_task(donate)
    assert (await room.load(Guild)).coins == (1 if is_concurrent else 5)
    assert ["has overwritten" in message for message in caplog.messages] == [True] * is_concurrent


async def test_tasks_that_save_one_new_object_cause_no_warning(
    room: lastgood.Space, caplog: pytest.LogCaptureFixture
) -> None:
    state = {"coins": 0}
    for _ in range(3):
        state["coins"] += 1
        await in_another_task(lambda: room.save(state))
    assert (await room.load(), caplog.messages) == ({"coins": 3}, [])


async def test_dropped_objects_are_released(room: lastgood.Space) -> None:
    shared_handles.recent_objects.entries.clear()
    shared_handles.recent_objects.sweep()
    await room.save(Guild(0, "x" * 50_000))
    kept = await room.load(Guild)
    dropped = [weakref.ref(await room.load(Guild)) for _ in range(20)]
    assert sum(reference() is not None for reference in dropped) == 1
    await in_another_task(lambda: set_coins(room, 1))
    with pytest.raises(lastgood.Conflict):
        await room.save(kept)


async def test_next_load_releases_a_dropped_object_without_a_sweep(
    room: lastgood.Space, monkeypatch: pytest.MonkeyPatch
) -> None:
    await room.save(Guild(0))
    monkeypatch.setattr(shared_handles.recent_objects, "bytes_until_sweep", 1 << 20)
    dropped = [weakref.ref(await room.load(Guild)) for _ in range(5)]
    assert [reference() is None for reference in dropped] == [True, True, True, True, False]


@pytest.mark.parametrize(
    ("size_bytes", "remembered_max"), [(10, 3 * shared_handles.OBJECTS_MAX), (1 << 20, 65)], ids=["count", "bytes"]
)
def test_oldest_objects_are_forgotten_at_the_limits(
    size_bytes: int, remembered_max: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    table = shared_handles._RecentObjects()
    monkeypatch.setattr(shared_handles, "recent_objects", table)
    history = shared_handles.HandleHistory()
    states = [{} for _ in range(2 * remembered_max)]
    for state in states:
        history.record_load(state, size_bytes, shared_handles.current_caller(), is_newer=True, is_default=False)
        assert len(table.entries) <= remembered_max
    other_caller = weakref.ref(Guild)
    assert history.is_outdated(states[-2], other_caller) and not history.is_outdated(states[0], other_caller)


async def test_saving_one_object_from_several_tasks_does_not_warn_beyond_the_memory_limit(room, caplog) -> None:
    state = {"coins": 0}
    for state["coins"] in range(3):
        await in_another_task(lambda: room.save(state))
        shared_handles.recent_objects.entries.clear()  # as in a server that holds thousands of large rooms
    assert caplog.messages == []
