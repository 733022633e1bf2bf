"""Finds out whether the holders of open updates are alive: the programs that opened them. The leader aborts the update
of a holder that was silent for too long.

A holder is reported alive by the node that it is connected to, or by itself. A sender sends its next report only after
the leader has answered the previous one. So a new report is fresh: it proves that the holder was alive after that
answer, and after every question asked before it.
"""

from __future__ import annotations

import asyncio
import fcntl
import termios
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import partial
from struct import Struct as Layout
from typing import Any, Final, NamedTuple

from aiohttp import web
from msgspec import UNSET, UnsetType

from lastgood import requests
from lastgood_server.cluster.answer import (
    Answer,
    Dispatch,
    ProblemError,
    Reply,
    ReportHolders,
    problem,
)
from lastgood_server.cluster.consensus.replica import Replica
from lastgood_server.cluster.service.conditions import about_of, space_answer, unwrap, update_answer
from lastgood_server.cluster.service.reading.barrier import Barrier
from lastgood_server.cluster.threads import called_back
from lastgood_server.cluster.transfer.wire import acknowledged_bytes
from lastgood_server.node.log.results import OPEN, UpdateInfo
from lastgood_server.node.machine import StateMachine

CHECK_S: Final = 0.1  # interval at which the runtime calls `check`
KNOWN_S: Final = 10.0  # a source of reports that is silent for so long is forgotten
PAUSE_S: Final = 0.1  # if `check` is called so much too late, this node was too busy to read reports


class _Question(NamedTuple):
    """Request that waits to know whether the holder of an update is alive."""

    update: int
    asked_s: float
    answer: Callable[[bool], None]


class Holders:
    """Knows when each holder was last reported alive, on the leader. Loop thread only; times are monotonic seconds."""

    def __init__(self, opened: Callable[[], Iterable[UpdateInfo]], abort: Callable[[int, str], None]) -> None:
        """`opened()`: the open updates. `abort(update, reason)`: aborts an update through the log."""
        self._opened = opened
        self._abort = abort
        self._term: int | None = None  # in which this node leads
        self._checked_s = 0.0
        self._heard_s: dict[int, float] = {}  # update -> when its holder was last reported alive
        self._answered_s: dict[str, float] = {}  # when a source was last answered
        self._sources: list[tuple[str, Callable[[], None]]] = []  # reports that wait for their answer
        self._questions: list[_Question] = []

    def hear(self, source: str, updates: Iterable[int], answer: Callable[[], None], now_s: float) -> None:
        """Records that the holders of these updates are alive. Calls `answer`, which lets `source` report again, at the
        next check, or as soon as there is a question."""
        last_answer_s = self._answered_s.get(source, float("-inf"))
        alive = set(updates)
        self._heard_s.update(dict.fromkeys(alive, now_s))
        known = [one for one in self._questions if one.update in alive and one.asked_s <= last_answer_s]
        self._questions = [one for one in self._questions if one not in known]
        self._sources.append((source, answer))
        if self._questions:
            self._answer_sources(now_s)
        for question in known:
            question.answer(True)

    def ask(self, update: int, answer: Callable[[bool], None], now_s: float) -> None:
        """Asks whether the holder of an update is alive. Calls `answer(True)` if it is, or the update has ended;
        `answer(False)` if this node no longer leads."""
        self._questions.append(_Question(update, now_s, answer))
        self._answer_sources(now_s)

    def check(self, term: int | None, now_s: float) -> None:
        """Aborts updates whose holders were silent for too long. `term`: in which this node leads and accepts writes,
        else None.

        A new leader has no reports yet, so each holder gets its whole time again. Time in which this node was
        too busy to read reports does not count.
        """
        late_s = now_s - self._checked_s - CHECK_S
        self._checked_s = now_s
        if term != self._term:
            self._term = term
            self._heard_s, self._answered_s = {}, {}
            questions, self._questions = self._questions, []
            for question in questions:
                question.answer(False)
        self._answer_sources(now_s)
        if term is None:
            return
        held = {info.id: info.holder for info in self._opened() if not isinstance(info.holder, UnsetType)}
        missed_s = late_s if late_s > PAUSE_S else 0.0
        self._answered_s = {source: at_s for source, at_s in self._answered_s.items() if now_s - at_s < KNOWN_S}
        self._heard_s = {update: self._heard_s.get(update, now_s - missed_s) + missed_s for update in held}
        for update, holder in held.items():
            if (now_s - self._heard_s[update]) * 1000 > holder.lost_ms:
                self._heard_s[update] = now_s  # tried again if the abort fails
                # Released SDKs match this wording.
                self._abort(update, f"its holder {holder.id} was not heard of for {holder.lost_ms / 1000:g} s")
        ended = [one for one in self._questions if one.update not in held]
        self._questions = [one for one in self._questions if one.update in held]
        for question in ended:
            question.answer(True)

    def _answer_sources(self, now_s: float) -> None:
        sources, self._sources = self._sources, []
        for source, answer in sources:
            self._answered_s[source] = now_s
            answer()


# ------------------------------------------------------------------
# Connections of processes that may hold updates. Their node finds out which of these are alive, and reports them to the
# leader.

IDLE_S: Final = 0.2  # pause if no connected process holds an update, or no leader listens


class HolderConnections:
    """Connections of holders with this node, and reports about them to the leader. Loop thread only."""

    def __init__(self, node_id: str, opened: Callable[[], Iterable[UpdateInfo]]) -> None:
        self._node_id = node_id
        self._opened = opened
        self._lines: dict[str, dict[HolderConnection, None]] = {}  # by holder, which may have several

    def add(self, holder: str, line: HolderConnection) -> Callable[[], None]:
        """Registers a connection of a holder. Returns the function to call when the connection ends."""
        self._lines.setdefault(holder, {})[line] = None
        return partial(self._drop, holder, line)

    def _drop(self, holder: str, line: HolderConnection) -> None:
        left = self._lines[holder]
        del left[line]
        if not left:
            del self._lines[holder]

    async def run(self, dispatch: Dispatch) -> None:
        """Reports holders that are alive, until cancelled. The leader delays its answer until it needs a new report."""
        while True:
            alive = await self._alive_updates()
            if not alive or not await self._report(dispatch, alive):
                await asyncio.sleep(IDLE_S)

    async def _alive_updates(self) -> list[int]:
        """Open updates whose holders have just answered on this node."""
        held: dict[str, list[int]] = {}
        for info in self._opened():
            if not isinstance(info.holder, UnsetType) and info.holder.id in self._lines:
                held.setdefault(info.holder.id, []).append(info.id)
        answers = await asyncio.gather(*(self._is_alive(holder) for holder in held))
        return [
            update for updates, is_alive in zip(held.values(), answers, strict=True) if is_alive for update in updates
        ]

    async def _is_alive(self, holder: str) -> bool:
        """True if one of the holder's connections shows that it is alive."""
        return any(await asyncio.gather(*(line.is_alive() for line in self._lines.get(holder, ()))))

    async def _report(self, dispatch: Dispatch, alive: list[int]) -> bool:
        report = ReportHolders(node=self._node_id, updates=alive)
        answer: Answer = await called_back(partial(dispatch, "reportHolders", report))
        return answer.status == 200


# ------------------------------------------------------------------
# Checks whether the process at the other end of a connection is alive. Asks the kernels, because the process's threads
# may be busy.
#
# This node sends bytes that need no answer. The other kernel acknowledges them as long as the process has the
# connection open, whatever it is doing. Once the process has died, its kernel closes the connection instead.

PATIENCE_S: Final = 0.25  # longest time until the other kernel acknowledges
KERNEL_POLL_S: Final = 0.005
_QUEUED: Final = Layout("=i")  # result of TIOCOUTQ: sent bytes that are not acknowledged


class HolderConnection:
    """WebSocket of a process that may hold updates."""

    def __init__(self, socket: web.WebSocketResponse, transport: asyncio.WriteTransport | None) -> None:
        self._socket = socket
        self._transport = transport

    async def is_alive(self) -> bool:
        """True if the process is alive now. Takes at most PATIENCE_S."""
        transport = self._transport
        if transport is None:
            return False
        sock = transport.get_extra_info("socket")
        try:
            before = _given_bytes(sock)
            # The kernel can't tell, so an open connection has to do; the update also has its deadline.
            if before is None:
                return not transport.is_closing()
            with suppress(TimeoutError):  # a last look follows, because it may be this node that stood still
                async with asyncio.timeout(PATIENCE_S):
                    # A process with free threads answers, and then its kernel acknowledges at once.
                    await self._socket.ping()
                    while not transport.is_closing():
                        if (acknowledged_bytes(sock) or 0) > before:
                            break
                        await asyncio.sleep(KERNEL_POLL_S)
            return not transport.is_closing() and (acknowledged_bytes(sock) or 0) > before
        except (OSError, RuntimeError, ValueError):  # the connection is closed
            return False


def _given_bytes(sock: Any) -> int | None:
    """Number of bytes given to the kernel so far. It acknowledges more only if bytes sent after this call have arrived.
    None if the kernel does not tell what is acknowledged. Raises OSError, ValueError."""
    while True:
        acknowledged = acknowledged_bytes(sock)
        (queued,) = _QUEUED.unpack(fcntl.ioctl(sock.fileno(), termios.TIOCOUTQ, bytes(_QUEUED.size)))
        if acknowledged_bytes(sock) == acknowledged:
            return None if acknowledged is None else acknowledged + int(queued)


# ------------------------------------------------------------------
# Operations on holders of updates, on the leader.


class Holding:
    """One method for each operation, named like it."""

    def __init__(self, barrier: Barrier, *, holders: Holders, machine: StateMachine, replica: Replica) -> None:
        self._holders, self._machine, self._replica = holders, machine, replica
        self._barrier = barrier

    def report_holders(self, args: ReportHolders, reply: Reply) -> None:
        self._holders.hear(args.node, args.updates, lambda: reply(Answer(200, None)), self._replica.now())

    def hold_update(self, args: requests.HoldUpdate, reply: Reply) -> None:
        space = args.space if isinstance(args, requests.HoldSpaceUpdate) else None

        def look() -> None:
            info = unwrap(self._machine.of_updates.one(args.id, space))
            if info.state != OPEN:
                raise ProblemError("conflict", f"update {info.id} is {info.state} and can no longer be held")
            if info.holder is UNSET:
                raise ProblemError(
                    "conflict", f"update {info.id} was opened without a holder, so it needs no heartbeats"
                )
            about = None if space is None else about_of(self._machine, unwrap(self._machine.space(space)))
            answer = Answer(200, update_answer(info, space), about=about)
            self._holders.hear(f"update {info.id}", [info.id], lambda: reply(answer), self._replica.now())

        self._barrier.run("linearizable", look, reply)

    hold_space_update = hold_update

    def settled_space(self, args: requests.GetSpace, reply: Reply, alive: int = 0) -> None:
        """Replies with the space, but first makes sure that the holder of its open update is alive: if not, the leader
        aborts that update. `alive`: an update whose holder was just reported alive."""

        def look() -> None:
            info = unwrap(self._machine.space(args.space))
            update = self._machine.of_updates.over(args.space)
            if update is None or update.id == alive or update.holder is UNSET or update.holder.id == args.holder:
                reply(Answer(200, space_answer(info), about=about_of(self._machine, info)))
            else:
                self._holders.ask(update.id, lambda leads: again(update.id, leads), self._replica.now())

        def again(update: int, leads: bool) -> None:
            if leads:
                self.settled_space(args, reply, update)
            else:
                reply(problem("no_leader", "the leader changed while waiting for the holder of the update; retry"))

        self._barrier.run("linearizable", look, reply)
