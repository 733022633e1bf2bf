"""Background tasks of a client, which continue even if the caller that waits for them is cancelled."""

import asyncio
from collections.abc import Coroutine
from typing import Any


async def shielded[T](future: asyncio.Future[T]) -> T:
    """Returns the result of `future`, which continues if this call is cancelled.

    `asyncio.shield` would log its later exception with a traceback, even if the future's owner handles it.
    """
    try:
        if not future.done():
            await asyncio.wait([future])
        return future.result()
    finally:
        del future  # avoids a reference cycle, because its error refers to this frame


class BackgroundTasks:
    """Owns a client's background tasks, and gives them a grace period to finish when the client closes."""

    def __init__(self) -> None:
        self._tasks: set[asyncio.Task[Any]] = set()

    def start[T](self, work: Coroutine[Any, Any, T]) -> asyncio.Task[T]:
        """Runs `work` in a new task. Any exception is discarded unless the task is awaited."""
        task = asyncio.get_running_loop().create_task(work)
        self._tasks.add(task)  # the loop holds its tasks weakly
        task.add_done_callback(self._on_task_done)
        return task

    async def wait_for[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Runs `work` and returns its result. The work continues if this call is cancelled."""
        return await shielded(self.start(work))

    async def close(self, timeout_s: float) -> None:
        """Waits up to `timeout_s` for the tasks, and cancels those that have not finished."""
        if not self._tasks:
            return
        _, unfinished = await asyncio.wait(self._tasks, timeout=timeout_s)
        for task in unfinished:
            task.cancel()
        await asyncio.gather(*unfinished, return_exceptions=True)

    def _on_task_done(self, task: asyncio.Task[Any]) -> None:
        self._tasks.discard(task)
        if not task.cancelled():
            task.exception()  # marks it as retrieved, so that asyncio does not log it if the caller was cancelled
