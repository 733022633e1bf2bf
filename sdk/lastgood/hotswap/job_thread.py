"""Runs code that may hang in a separate thread, so that the caller can stop waiting for it."""

import contextvars
import ctypes
import queue
import threading
from collections.abc import Callable
from typing import Any, Final, NamedTuple, Protocol


class JobResult(NamedTuple):
    """How a job or a background request ended."""

    ok: bool
    value: Any
    """The return value if `ok` is true, and otherwise the exception."""


DONE: Final = JobResult(True, None)
"""A success without a value. It also serves to wake the waiter of a future."""

ResultCallback = Callable[[JobResult], None]
"""Is called in the thread that ran the job."""


class ResultFuture(Protocol):
    """Passes a result from any thread or task to a caller that waits for it."""

    def set(self, result: JobResult, /) -> None: ...
    async def wait(self, limit_s: float | None) -> JobResult | None:
        """Returns the result, or None after a timeout."""


class JobAbandoned(BaseException):
    """Raised inside a hanging job, to end it if it runs Python code."""


class JobThread:
    """Runs jobs in one thread, in order. After `abandon`, it starts no more jobs and reports no more results."""

    def __init__(self, name: str) -> None:
        # The class is looked up now, because gevent may patch it after this module is imported.
        self._jobs: queue.SimpleQueue[tuple[Callable[[], Any], ResultCallback] | None] = queue.SimpleQueue()
        self.abandoned = False
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)
        self._thread.start()

    def start(self, job: Callable[[], Any], on_result: ResultCallback) -> None:
        """Queues a job, which runs with the caller's context variables."""
        context = contextvars.copy_context()
        self._jobs.put((lambda: context.run(job), on_result))

    def _run(self) -> None:
        try:
            while (item := self._jobs.get()) is not None:
                job, on_result = item
                try:
                    result = JobResult(True, job())
                except BaseException as error:  # even SystemExit ends only the job
                    result = JobResult(False, error)
                if self.abandoned:
                    return
                on_result(result)
                del item, job, on_result, result  # an idle thread must not keep them in memory
        except JobAbandoned:
            pass

    @property
    def alive(self) -> bool:
        """Whether the thread still runs."""
        return self._thread.is_alive()

    def close(self) -> None:
        """Ends the thread after the queued jobs."""
        self._jobs.put(None)

    def abandon(self) -> None:
        """Discards the result of the current job and interrupts it. A call into C code cannot be interrupted."""
        self.abandoned = True
        self._jobs.put(None)
        if self._thread.ident is not None and self._thread.is_alive():
            ctypes.pythonapi.PyThreadState_SetAsyncExc(
                ctypes.c_ulong(self._thread.ident), ctypes.py_object(JobAbandoned)
            )
