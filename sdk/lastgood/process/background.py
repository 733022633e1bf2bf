"""Background tasks of a client: work that continues when the caller who waited for it is cancelled."""

from __future__ import annotations

import asyncio
from collections.abc import Coroutine
from typing import Any, TypeVar

T = TypeVar("T")


class BackgroundTasks:
    """Set of background tasks. When the client closes, they get a moment to finish."""

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[Any]] = set()

    def start(self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Runs `work` in a task of its own. An exception is dropped unless somebody awaits the task."""
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)  # the loop holds its tasks weakly
        task.add_done_callback(self._ended)
        return task

    async def wait_for(self, work: Coroutine[Any, Any, T]) -> T:
        """Runs `work` and returns its result. The work continues if this call is cancelled."""
        return await asyncio.shield(self.start(work))

    async def close(self, within_s: float) -> None:
        """Waits at most `within_s` for all tasks, then cancels the others."""
        if not self._tasks:
            return
        _, late = await asyncio.wait(self._tasks, timeout=within_s)
        for task in late:
            task.cancel()
        await asyncio.gather(*late, return_exceptions=True)

    def _ended(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        if not task.cancelled():
            task.exception()  # raised where the task was awaited; a cancelled caller does not want it
