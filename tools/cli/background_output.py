"""Writes stdout and stderr in threads, so that a slow reader does not block a command's event loop.

A blocked loop would miss responses, heartbeats and signals, and would then blame the cluster for the delay.
"""

import asyncio
import sys
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import contextmanager, redirect_stderr, redirect_stdout
from typing import Final, TextIO

INTERRUPTED_WAIT_S: Final = 1.0  # the report then goes to stderr, even if the reader of stdout is still busy
CHECK_WAIT_S: Final = 0.2


class _QueuedStream:
    """A text stream whose writes return immediately. With `raises_errors`, those after a failed one raise its error."""

    def __init__(self, stream: TextIO, *, raises_errors: bool) -> None:
        self._stream = stream
        self._raises_errors = raises_errors
        self._error: OSError | None = None
        self._thread = ThreadPoolExecutor(1)
        self.encoding = stream.encoding
        self.errors = stream.errors
        self.isatty = stream.isatty

    def write(self, text: str) -> int:
        if not isinstance(text, str):  # this is how click recognizes a text stream
            raise TypeError(f"expected text, got {type(text).__name__}")
        if text:
            self.raise_if_failed()
            self._thread.submit(self._write_now, text)
        return len(text)

    def _write_now(self, text: str) -> None:
        try:
            self._stream.write(text)
            self._stream.flush()
        except OSError as error:
            self._error = error

    def flush(self) -> None:
        """Does nothing, because the thread flushes each write."""

    def raise_if_failed(self) -> None:
        if self._error is not None and self._raises_errors:
            raise self._error.with_traceback(None)

    def drained(self) -> Future[None]:
        """Returns a future that completes after all earlier writes."""
        return self._thread.submit(lambda: None)

    def finish(self) -> Future[None]:
        """Like `drained`, and lets the thread end. The process waits for it before it exits."""
        drained = self.drained()
        self._thread.shutdown(wait=False)
        return drained


@contextmanager
def output_in_background() -> Iterator[None]:
    """Queues all output during the block, and waits at its end until that has been written."""
    stdout = _QueuedStream(sys.stdout, raises_errors=True)
    stderr = _QueuedStream(sys.stderr, raises_errors=False)  # lost progress lines are no reason to stop halfway
    wait_s = None
    try:
        with redirect_stdout(stdout), redirect_stderr(stderr):
            yield
    except KeyboardInterrupt:
        wait_s = INTERRUPTED_WAIT_S
        raise
    finally:
        wait([stdout.finish(), stderr.finish()], wait_s)


async def drain_stdout() -> None:
    """Waits until the reader has room for everything that was printed. Raises OSError if a write has failed."""
    stdout: object = sys.stdout
    if isinstance(stdout, _QueuedStream):
        await asyncio.wrap_future(stdout.drained())
        stdout.raise_if_failed()


def check_stdout() -> None:
    """Raises OSError if a write has failed. It waits for a slow reader too briefly to miss a heartbeat."""
    stdout: object = sys.stdout
    if isinstance(stdout, _QueuedStream):
        wait([stdout.drained()], CHECK_WAIT_S)
        stdout.raise_if_failed()
