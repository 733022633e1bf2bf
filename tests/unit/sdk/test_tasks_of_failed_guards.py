"""A task that a failed guard has started can save again after a refused save and a later load."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

import lastgood

REFUSAL = "this task was started in that block"


async def run_after_failed_guard(room: lastgood.Space, *bodies: Callable[[], Awaitable[Any]]) -> None:
    """Starts a task for each body within a guard that fails, and then lets them run in turn."""
    await room.save({"moves": 0})
    turns = [asyncio.Event() for _ in bodies]

    async def run(turn: asyncio.Event, body: Callable[[], Awaitable[Any]]) -> None:
        await turn.wait()
        await body()

    with pytest.raises(ZeroDivisionError):
        async with room.guard("v2", deadline_s=60):
            await room.save({"moves": -1})
            tasks = [asyncio.create_task(run(turn, body)) for turn, body in zip(turns, bodies, strict=True)]
            raise ZeroDivisionError
    for turn, task in zip(turns, tasks, strict=True):
        turn.set()
        await task


@pytest.mark.parametrize("loads_in_subtask", [False, True])
@pytest.mark.parametrize("is_guard_handle", [False, True])
async def test_autosave_loop_continues(room: lastgood.Space, is_guard_handle: bool, loads_in_subtask: bool) -> None:
    handle = room if is_guard_handle else await room.store.space(room.name)

    async def autosave() -> None:
        with pytest.raises(lastgood.StaleEpoch, match=REFUSAL):
            await handle.save({"moves": -1})
        game = await (asyncio.create_task(handle.load()) if loads_in_subtask else handle.load())
        for _ in range(3):
            game["moves"] += 1
            await handle.save(game)
        with pytest.raises(lastgood.StaleEpoch, match=REFUSAL):
            await handle.change(lambda state: state.update(moves=-1))

    await run_after_failed_guard(room, autosave)
    assert await room.load() == {"moves": 3}


async def test_load_permits_no_save_by_another_task_or_handle(room: lastgood.Space) -> None:
    other = await room.store.space(room.name)

    async def load_and_save() -> None:
        with pytest.raises(lastgood.StaleEpoch, match=REFUSAL):
            await room.save({"moves": -1})
        await room.load()
        await room.save({"moves": 1})
        with pytest.raises(lastgood.StaleEpoch, match=REFUSAL):
            await other.save({"moves": -1})

    async def straggle() -> None:
        await room.load(at="version:1")
        with pytest.raises(lastgood.StaleEpoch, match=REFUSAL):
            await room.save({"moves": -1})

    await run_after_failed_guard(room, load_and_save, straggle)
    assert await room.load() == {"moves": 1}


async def test_load_that_began_within_the_block_permits_no_save(room: lastgood.Space) -> None:
    await room.save({"moves": 0})

    async def migrate() -> None:
        await room.load()
        await room.save({"moves": -1})

    async with room._state_saver._lock:  # delays the load
        with pytest.raises(ZeroDivisionError):
            async with room.guard("v2", deadline_s=60):
                task = asyncio.create_task(migrate())
                await asyncio.sleep(0)
                raise ZeroDivisionError
    with pytest.raises(lastgood.StaleEpoch, match=REFUSAL):
        await task
