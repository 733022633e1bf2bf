"""Runs long reads, such as diffs, dry runs and reads of the undo window, a few milliseconds at a time.

Each of these portions of work is a *slice*. Between two slices, the event loop serves other requests, applies entries
and sends heartbeats. See node/reads/long_reads.py.

Each *lane* of requests has its own slots, so a crowd in one lane cannot hold up the others (admission.py).
"""

import asyncio
from collections.abc import Callable, Coroutine, Iterator
from typing import Any, Final

from lastgood_server.cluster.answer import Answer, Reply, problem
from lastgood_server.cluster.config import NodeConfig
from lastgood_server.cluster.consensus.replica import Replica
from lastgood_server.cluster.service.admission import Admission, Lane, current_admission
from lastgood_server.cluster.service.pace import LoopBudget, hold_slot
from lastgood_server.cluster.service.reading.barrier import LONG_ENTRY_POLL_S, Barrier
from lastgood_server.cluster.threads import drain_slices

# Both limits apply to each lane.
RUNNING_MAX: Final = 2  # concurrent long reads, each of which pins a version of its space
OPEN_MAX: Final = 64  # running and waiting long reads; beyond this, only those of admitted requests may wait

MakeSlices = Callable[[], Iterator[Any]]
OnResult = Callable[[Any, Reply], None]


class _LaneSlots:
    """The long reads of one lane, and the time that the loops of its requests may take."""

    def __init__(self, clock_s: Callable[[], float]) -> None:
        self.open_count = 0
        self.running = asyncio.Semaphore(RUNNING_MAX)
        self.loop_budget = LoopBudget(clock_s=clock_s)


class LongReadScheduler:
    """Schedules long reads. Each is an iterator that yields None after every slice, and finally its result.

    Event loop only.
    """

    def __init__(
        self,
        barrier: Barrier,
        spawn: Callable[[Coroutine[Any, Any, None]], object],
        *,
        config: NodeConfig,
        replica: Replica,
    ) -> None:
        self._config = config
        self._replica = replica
        self._barrier = barrier
        self._spawn = spawn
        self._lanes = {lane: _LaneSlots(lambda: replica.now()) for lane in Lane}

    def run(
        self, make_slices: MakeSlices, on_result: OnResult, reply: Reply, admission: Admission | None = None
    ) -> None:
        """Runs a long read and passes its result to `on_result`.

        If too many are open, the first read of a request gets a 429 immediately, and a later one waits for up to the
        request timeout. Without `admission`, the read is the only one of an ordinary request.

        If the read encounters a corrupt page, `make_slices` is called again after the page has been repaired.
        """
        admission = admission or Admission()
        slots = self._lanes[admission.lane]
        is_full = slots.open_count >= OPEN_MAX
        if not admission.try_enter(self, is_full=is_full):
            reply(problem("rate_limited", f"{slots.open_count} long reads are open on this node, which is the limit"))
            return
        slots.open_count += 1

        def release_and_reply(response: Answer) -> None:
            slots.open_count -= 1
            reply(response)

        wait_s_max = self._config.request_timeout_ms / 1000 if is_full else None
        self._spawn(self._run_slices(slots, make_slices, on_result, release_and_reply, wait_s_max))

    async def pace(self) -> None:
        """Yields to the event loop if the loops in the request's lane have used up their time in this tick.

        A loop over spaces or versions calls it in each iteration, because an `await` that completes at once does not
        yield, and a single iteration can take milliseconds.
        """
        if await self._lanes[current_admission().lane].loop_budget.take_turn():
            await self._wait_until_entry_applied()

    async def _run_slices(
        self, slots: _LaneSlots, make_slices: MakeSlices, on_result: OnResult, reply: Reply, wait_s_max: float | None
    ) -> None:
        """Runs a read to its end. It avoids reference cycles, which would keep a result of megabytes in memory."""
        try:
            async with hold_slot(slots.running, wait_s_max, "long reads"):
                outcome = await drain_slices(
                    make_slices(), self._replica.now, self._wait_until_entry_applied, self._running_count
                )
        except Exception as error:
            unhandled_errors = [error]

            def raise_once_then_retry() -> None:
                if unhandled_errors:
                    raise unhandled_errors.pop()  # the barrier replies with the error, or calls again after a repair
                self._spawn(self._run_slices(slots, make_slices, on_result, reply, wait_s_max))

            self._barrier.run_handling_errors(raise_once_then_retry, reply)
        else:
            if self._replica.state_invalid:  # the state was lost meanwhile, so an empty result may be wrong
                reply(self._barrier.unreadable_error())
            else:
                self._barrier.run_handling_errors(lambda: on_result(outcome, reply), reply)

    def _running_count(self) -> int:
        return sum(min(slots.open_count, RUNNING_MAX) for slots in self._lanes.values()) or 1

    async def _wait_until_entry_applied(self) -> None:
        while self._replica.job_running:
            await asyncio.sleep(LONG_ENTRY_POLL_S)
