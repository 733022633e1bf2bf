"""Limits the time that the report of a rollback may delay its response, and decides which errors end a report."""

import asyncio
from collections.abc import Callable, Coroutine, Iterator
from contextlib import contextmanager
from typing import Any, Final

from lastgood_server.cluster.answer import ProblemError
from lastgood_server.cluster.service.admission import current_admission
from lastgood_server.node.pages.damage import LocalCorruption, RepairableCorruption, RottenPage
from lastgood_server.wal.checks import Corrupt

REPORT_S_MAX: Final = 1.0
STORAGE_ERRORS: Final = (Corrupt, LocalCorruption, RepairableCorruption, RottenPage, OSError)


class ReportDeadline:
    """The deadline that all parts of one report share. A dry run has none."""

    def __init__(self, *, is_dry_run: bool) -> None:
        self._loop = asyncio.get_running_loop()
        self.until_s = None if is_dry_run else self._loop.time() + REPORT_S_MAX
        if not is_dry_run:
            current_admission().admit_everywhere()

    @contextmanager
    def allowing_incomplete_report(self) -> Iterator[None]:
        """Ends the block at a failed read. The caller must mark whatever is then missing as unknown or incomplete.

        A rollback has already been committed, so no failure may replace its response. A dry run can be retried, and
        therefore fails if the error is transient or concerns only this node's storage or memory.
        """
        try:
            yield
        except ProblemError as error:
            if self.until_s is None and (error.is_transient or error.is_memory_limit):
                raise
        except STORAGE_ERRORS:
            if self.until_s is None:
                raise  # this also starts the repair of corrupt data

    async def read[T](self, start_read: Callable[[], Coroutine[Any, Any, T]]) -> T:
        """Returns the result of a read, or raises ProblemError at the deadline.

        A late read is abandoned but not cancelled, because it may be writing pending changes to the archive.
        """
        if self.until_s is None:
            return await start_read()
        if (remaining_s := self.until_s - self._loop.time()) > 0:
            task = self._loop.create_task(start_read())
            task.add_done_callback(_ignore_error)
            await asyncio.wait([task], timeout=remaining_s)
            if task.done():
                return task.result()
        raise ProblemError("too_large", f"the report took more than {REPORT_S_MAX:g} s")


def _ignore_error(task: asyncio.Task[Any]) -> None:
    """Retrieves the exception of an abandoned task, so that asyncio does not log it."""
    if not task.cancelled():
        task.exception()
