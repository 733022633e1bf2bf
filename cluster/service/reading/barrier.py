"""Decides when a read may run: a stale one at once, a linearizable one after a ReadIndex round (the leader's commit
index, confirmed by a majority). All reads of one tick share a round.

No read runs while a long entry is being applied in slices, because the state is between two versions then.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from lastgood_server.cluster.answer import Answer, ProblemError, Reply, problem
from lastgood_server.cluster.config import NodeConfig
from lastgood_server.cluster.consensus.replica import Replica
from lastgood_server.cluster.service.pace import LoopBudget
from lastgood_server.cluster.service.peers.skips import halted_text
from lastgood_server.cluster.service.repairs import Repairs
from lastgood_server.cluster.storage.lost_state import LostState
from lastgood_server.cluster.telemetry.logs import get_log
from lastgood_server.cluster.threads import called_back
from lastgood_server.node.machine import StateMachine
from lastgood_server.node.pages.damage import LocalCorruption, Repairable, RottenPage
from lastgood_server.wal.checks import Corrupt

log = get_log("cluster.service")
Work = Callable[[], None]
JOB_POLL_S: Final = 0.002  # interval at which reads check whether a long entry is completely applied
INSTALL_POLL_S: Final = 0.1  # interval at which a ReadIndex round checks whether an install has begun
DISK_FULL_WAIT_S: Final = 2.5  # long enough for a checkpoint to free disk space, if it can


@dataclass(slots=True)
class _Round:
    """Reads that wait for one ReadIndex round. `timer`: None when it has ended."""

    reads: list[tuple[Work, Reply]]
    until_s: float
    timer: asyncio.TimerHandle | None = None


class Barrier:
    """Queue of reads, each a function `work` and the `reply` for its refusal. Loop thread only."""

    def __init__(
        self, *, config: NodeConfig, lost_state: LostState, machine: StateMachine, repairs: Repairs, replica: Replica
    ) -> None:
        self._config, self._lost_state, self._machine = config, lost_state, machine
        self._repairs, self._replica = repairs, replica
        self._next_round: list[tuple[Work, Reply]] = []  # reads that will share the next ReadIndex round
        # Reads that may run as soon as no entry is half applied and the tick has time.
        self._ready: deque[tuple[Work, Reply]] = deque()
        self._scheduled = False  # `_run_ready` will be called
        self._tick_budget = LoopBudget(clock_s=lambda: replica.now())

    def run(self, consistency: str, work: Work, reply: Reply) -> None:
        """Calls `work` when the state may be read, and turns its exceptions into problems. Replies with the reason if
        it may not be read."""
        if self._replica.state_invalid:
            reply(self.unreadable())
            return
        if consistency == "stale" and self._replica.configuration is None:
            # It would say that nothing exists, perhaps at the address of a member that has lost its disk.
            reply(problem("no_leader", "this node has not joined a cluster yet; try another node"))
            return
        if consistency == "stale":
            self._add_ready([(work, reply)])
            return
        if self._replica.installing:
            # Such a read would wait for the whole install; another node answers at once.
            reply(self.unreadable())
            return
        if not self._next_round:
            asyncio.get_running_loop().call_soon(self._start_round)
        self._next_round.append((work, reply))

    def is_free(self) -> bool:
        """Tells whether no read waits, and no entry is half applied."""
        return not (self._ready or self._machine.busy)

    async def passed(self, consistency: str) -> Answer | None:
        """Waits until the state may be read. Returns None then, or the reason why it may not be read."""
        return await called_back(lambda end: self.run(consistency, lambda: end(None), end))

    def _start_round(self) -> None:
        waiting, self._next_round = self._next_round, []
        timeout_s = self._config.request_timeout_ms / 1000
        round_ = _Round(waiting, self._replica.now() + timeout_s)
        self._check_later(round_, timeout_s)
        self._replica.read_barrier(partial(self._end_round, round_))

    def _check_later(self, round_: _Round, left_s: float) -> None:
        round_.timer = asyncio.get_running_loop().call_later(min(INSTALL_POLL_S, left_s), self._check_round, round_)

    def _check_round(self, round_: _Round) -> None:
        """Ends the round if an install has begun meanwhile, a full disk keeps this node behind, or time is over."""
        left_s = round_.until_s - self._replica.now()
        waited_s = self._config.request_timeout_ms / 1000 - left_s
        if left_s <= 0 or self._replica.installing or (waited_s >= DISK_FULL_WAIT_S and self._replica.refuses_appends):
            self._end_round(round_, None)
        else:
            self._check_later(round_, left_s)

    def _end_round(self, round_: _Round, index: int | None) -> None:
        """Runs the reads, or refuses them if no `index` was confirmed."""
        timer, round_.timer = round_.timer, None  # a cycle would keep all its requests until a full garbage collection
        if timer is None:
            return
        timer.cancel()
        if index is not None:
            self._add_ready(round_.reads)
            return
        failure = self.unreadable()
        for _, reply in round_.reads:
            reply(failure)

    def unreadable(self) -> Answer:
        """Reason why this node can't answer reads now."""
        if self._replica.state_invalid:
            return problem("installing", f"this node has no state ({self._lost_state.reason}); try another node")
        damage = self._machine.waits_for
        if damage is not None:
            detail = (
                f"this node cannot apply entries until it has repaired a page: {damage}; try another node or a stale "
                "read"
            )
            return problem("installing", detail)
        if self._replica.installing:
            return problem("installing", "this node is receiving a snapshot transfer; try another node or a stale read")
        if self._replica.halted_at:
            return problem("installing", f"this node {halted_text(self._replica.halted_at)}")
        if self._replica.refuses_appends and self._replica.leader is not None:
            detail = "this node is behind the leader because its disk is full; try another node or a stale read"
            return problem("installing", detail)
        return problem("no_leader", "no quorum confirmed a leader in time")

    def _add_ready(self, reads: list[tuple[Work, Reply]]) -> None:
        """Runs reads now, or in later ticks of the loop: thousands may have waited for the same leader or long entry,
        and heartbeats must get through."""
        self._ready.extend(reads)
        if not self._scheduled:
            self._run_ready()

    def _run_ready(self) -> None:
        self._scheduled = False
        loop = asyncio.get_running_loop()
        while self._ready:
            if self._replica.job_running:
                self._scheduled = True
                loop.call_later(JOB_POLL_S, self._run_ready)
                return
            if self._tick_budget.spent():
                self._scheduled = True
                loop.call_soon(self._run_ready)
                return
            work, reply = self._ready.popleft()
            if self._replica.state_invalid:  # may have been lost meanwhile
                reply(self.unreadable())
            else:
                self.guard(work, reply)

    def guard(self, work: Work, reply: Reply) -> None:
        """Runs `work` at once. If it raises, replies with a problem, and logs errors that are not the client's.

        A read that finds rotten bytes runs again after their repair, at most `repair_wait_ms` later.
        """
        self._attempt(work, reply, None)

    def _attempt(self, work: Work, reply: Reply, deadline_s: float | None) -> None:
        """`deadline_s`: when waiting for repairs ends; None before the first repair."""
        try:
            work()
        except ProblemError as refused:
            reply(refused.answer)
        except RottenPage as rotten:
            names = {"space": rotten.space, "page": rotten.page}
            self._after_repair(rotten.cause, str(rotten), names, work, reply, deadline_s)
        except Repairable as damage:
            self._after_repair(damage, str(damage), {}, work, reply, deadline_s)
        except (LocalCorruption, Corrupt) as damage:
            reply(self.damaged(damage))
        except Exception as error:
            log.error("read.failed", error=error)
            reply(problem("internal", "the read failed; see the node's log"))

    def damaged(self, damage: LocalCorruption | Corrupt) -> Answer:
        """Begins the repair of what a read has found, and returns the answer to that read."""
        log.error("read.damaged", error=damage)
        self._repairs.on_damage(damage)
        return problem("internal", f"data stored on this node is damaged: {damage}; try another node")

    def _after_repair(
        self,
        damage: Repairable | None,
        detail: str,
        names: dict[str, Any],
        work: Work,
        reply: Reply,
        deadline_s: float | None,
    ) -> None:
        now_s, wait_s = self._replica.now(), self._config.repair_wait_ms / 1000
        until_s = now_s + wait_s if deadline_s is None else deadline_s
        left_s = until_s - now_s
        if damage is None or left_s <= 0:
            log.error("read.rotten", detail=detail)
            reply(problem("internal", detail, **names))
            return

        def repaired(failure: str | None) -> None:
            if failure is None:
                self._attempt(work, reply, until_s)
            else:
                log.error("read.rotten", detail=failure)
                reply(problem("internal", f"{failure}; try another node", **names))

        self._repairs.repairer.when_settled(damage, left_s, repaired)


def behind_barrier(read: Callable[[Any, Any], Answer]) -> Callable[[Any, Any, Reply], None]:
    """Decorator for a method that reads the state and returns the answer. Makes it a handler, which runs the method
    when the barrier allows it."""

    def handler(self: Any, args: Any, reply: Reply) -> None:
        self._barrier.run(args.consistency, lambda: reply(read(self, args)), reply)

    return handler
