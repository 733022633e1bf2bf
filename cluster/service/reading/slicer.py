"""Long reads on the loop, a few milliseconds at a time: states in the undo window, dry runs, differences.

Between two slices the loop does other work: requests, applying entries, heartbeats. See node/reads/long_reads.py.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterator
from typing import Any, Final

from lastgood_server.cluster.answer import Answer, Reply, problem
from lastgood_server.cluster.consensus.replica import Replica
from lastgood_server.cluster.service.reading.barrier import JOB_POLL_S, Barrier
from lastgood_server.cluster.threads import drained

RUNNING_MAX: Final = 2  # long reads at a time
OPEN_MAX: Final = 64  # running and waiting ones; each running one pins a version of its space

Begin = Callable[[], Iterator[Any]]
Finish = Callable[[Any, Reply], None]


class Slicer:
    """Runs long reads in slices: iterators that yield None after each few milliseconds, and the result at the end. Loop
    thread only."""

    def __init__(
        self, barrier: Barrier, spawn: Callable[[Coroutine[Any, Any, None]], object], *, replica: Replica
    ) -> None:
        self._replica = replica
        self._barrier = barrier
        self._spawn = spawn
        self._open = 0
        self._places = asyncio.Semaphore(RUNNING_MAX)

    def run(self, begin: Begin, finish: Finish, reply: Reply) -> None:
        """Runs the slices that `begin` makes, and calls `finish` with their result. Calls `begin` again if the read
        found rotten bytes that were then repaired. Replies 429 if too many long reads are open."""
        if self._open >= OPEN_MAX:
            reply(problem("rate_limited", f"{self._open} long reads are open on this node, which is the limit"))
            return
        self._open += 1

        def end(answer: Answer) -> None:
            self._open -= 1
            reply(answer)

        self._spawn(self._drain(begin, finish, end))

    async def _drain(self, begin: Begin, finish: Finish, end: Reply) -> None:
        """Makes no cycle of references: that would keep the result, maybe megabytes, until the collector runs."""
        try:
            async with self._places:
                found = await drained(begin(), self._replica.now, self._until_applied, self._running)
        except Exception as error:
            failure = [error]

            def attempt() -> None:
                if failure:
                    raise failure.pop()  # the barrier handles it
                self._spawn(self._drain(begin, finish, end))

            self._barrier.guard(attempt, end)
        else:
            if self._replica.state_invalid:  # the state was lost meanwhile, so an empty result may be wrong
                end(self._barrier.unreadable())
            else:
                self._barrier.guard(lambda: finish(found, end), end)

    def _running(self) -> int:
        return min(self._open, RUNNING_MAX) or 1

    async def _until_applied(self) -> None:
        while self._replica.job_running:
            await asyncio.sleep(JOB_POLL_S)
