"""Runs long reads, such as diffs, dry runs and reads of the undo window, a few milliseconds at a time.

Each of these portions of work is a *slice*. Between two slices, the event loop serves other requests, applies entries
and sends heartbeats. See node/reads/long_reads.py.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterator
from typing import Any, Final

from lastgood_server.cluster.answer import Answer, Reply, problem
from lastgood_server.cluster.consensus.replica import Replica
from lastgood_server.cluster.service.reading.barrier import LONG_ENTRY_POLL_S, Barrier
from lastgood_server.cluster.threads import drain_slices

RUNNING_MAX: Final = 2  # concurrent long reads, each of which pins a version of its space
OPEN_MAX: Final = 64  # running and waiting long reads

MakeSlices = Callable[[], Iterator[Any]]
OnResult = Callable[[Any, Reply], None]


class LongReadScheduler:
    """Schedules long reads. Each is an iterator that yields None after every slice, and finally its result.

    Event loop only.
    """

    def __init__(
        self, barrier: Barrier, spawn: Callable[[Coroutine[Any, Any, None]], object], *, replica: Replica
    ) -> None:
        self._replica = replica
        self._barrier = barrier
        self._spawn = spawn
        self._open_count = 0
        self._running_slots = asyncio.Semaphore(RUNNING_MAX)

    def run(self, make_slices: MakeSlices, on_result: OnResult, reply: Reply) -> None:
        """Runs a long read and passes its result to `on_result`. Replies with 429 if too many are open.

        If the read encounters a corrupt page, `make_slices` is called again after the page has been repaired.
        """
        if self._open_count >= OPEN_MAX:
            reply(problem("rate_limited", f"{self._open_count} long reads are open on this node, which is the limit"))
            return
        self._open_count += 1

        def release_and_reply(response: Answer) -> None:
            self._open_count -= 1
            reply(response)

        self._spawn(self._run_slices(make_slices, on_result, release_and_reply))

    async def _run_slices(self, make_slices: MakeSlices, on_result: OnResult, reply: Reply) -> None:
        """Runs a read to its end. It avoids reference cycles, which would keep a result of megabytes in memory."""
        try:
            async with self._running_slots:
                outcome = await drain_slices(
                    make_slices(), self._replica.now, self._wait_until_entry_applied, self._running_count
                )
        except Exception as error:
            unhandled_errors = [error]

            def raise_once_then_retry() -> None:
                if unhandled_errors:
                    raise unhandled_errors.pop()  # the barrier replies with the error, or calls again after a repair
                self._spawn(self._run_slices(make_slices, on_result, reply))

            self._barrier.run_handling_errors(raise_once_then_retry, reply)
        else:
            if self._replica.state_invalid:  # the state was lost meanwhile, so an empty result may be wrong
                reply(self._barrier.unreadable_error())
            else:
                self._barrier.run_handling_errors(lambda: on_result(outcome, reply), reply)

    def _running_count(self) -> int:
        return min(self._open_count, RUNNING_MAX) or 1

    async def _wait_until_entry_applied(self) -> None:
        while self._replica.job_running:
            await asyncio.sleep(LONG_ENTRY_POLL_S)
