"""A task that a failed guard has started never writes to its spaces again."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

import lastgood

REFUSAL = "this task was started in that block"


async def run_after_failed_guard(room: lastgood.Space, *bodies: Callable[[], Awaitable[Any]]) -> None:
    """Starts a task for each body within a guard that fails, and then lets them run in turn."""
    await room.put({"moves": 0})
    turns = [asyncio.Event() for _ in bodies]

    async def run(turn: asyncio.Event, body: Callable[[], Awaitable[Any]]) -> None:
        await turn.wait()
        await body()

    with pytest.raises(ZeroDivisionError):
        async with room.guard("v2", deadline_s=60):
            await room.put({"moves": -1})
            tasks = [asyncio.create_task(run(turn, body)) for turn, body in zip(turns, bodies, strict=True)]
            raise ZeroDivisionError
    for turn, task in zip(turns, tasks, strict=True):
        turn.set()
        await task


@pytest.mark.parametrize("loads_in_subtask", [False, True])
@pytest.mark.parametrize("is_guard_handle", [False, True])
async def test_autosave_loop_ends(room: lastgood.Space, is_guard_handle: bool, loads_in_subtask: bool) -> None:
    handle = room if is_guard_handle else await room.store.space(room.name)

    async def autosave() -> None:
        with pytest.raises(lastgood.UpdateRolledBack, match=REFUSAL) as refusal:
            await handle.save({"moves": -1})
        assert (refusal.value.update.label, refusal.value.update.state) == ("v2", "aborted")
        game = await (asyncio.create_task(handle.load()) if loads_in_subtask else handle.load())
        with pytest.raises(lastgood.UpdateRolledBack, match=REFUSAL):
            await handle.save(game | {"moves": -1}, base=game)

    await run_after_failed_guard(room, autosave)
    game = await handle.load()
    assert game == {"moves": 0}
    await handle.save(game)


async def test_refusal_is_logged_once_for_each_guard(room: lastgood.Space, caplog: pytest.LogCaptureFixture) -> None:
    async def straggle() -> None:
        with pytest.raises(lastgood.UpdateRolledBack):
            await room.put({"moves": -1})

    for guard_count in (1, 2):
        await run_after_failed_guard(room, straggle, straggle)
        assert [REFUSAL in message for message in caplog.messages] == [True] * guard_count
        await room.load()


async def test_load_that_began_within_the_block_permits_no_save(room: lastgood.Space) -> None:
    await room.save({"moves": 0})

    async def migrate() -> None:
        await room.save({"moves": -1}, base=await room.load())

    async with room._state_saver._lock:  # delays the load
        with pytest.raises(ZeroDivisionError):
            async with room.guard("v2", deadline_s=60):
                task = asyncio.create_task(migrate())
                await asyncio.sleep(0)
                raise ZeroDivisionError
    with pytest.raises(lastgood.UpdateRolledBack, match=REFUSAL):
        await task
