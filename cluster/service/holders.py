"""Finds out whether the holders of open updates are alive: the programs that opened them. The leader aborts the update
of a holder that was silent for too long.

A holder is reported alive by the node that it is connected to, or by itself. A sender sends its next report only after
the leader has answered the previous one. So a new report is fresh: it proves that the holder was alive after that
answer, and after every question asked before it.

This file also has the write leases of spaces, and the list of clients that write to each space.
"""

from __future__ import annotations

import asyncio
import fcntl
import termios
from bisect import insort
from collections import OrderedDict
from collections.abc import Callable, Container, Iterable
from dataclasses import dataclass
from functools import partial
from itertools import islice
from struct import Struct as Layout
from typing import Any, Final, NamedTuple

from aiohttp import web
from msgspec import UNSET, UnsetType

from lastgood import requests
from lastgood.answers import Turn, Writer
from lastgood_server.cluster.answer import (
    Answer,
    Client,
    Dispatch,
    ProblemError,
    Reply,
    ReportHolders,
    ReportWriters,
    problem,
    rfc3339,
)
from lastgood_server.cluster.service.barrier import Barrier
from lastgood_server.cluster.service.conditions import about_of, space_answer, unwrap, update_answer
from lastgood_server.cluster.service.host import NodeParts
from lastgood_server.cluster.threads import called_back
from lastgood_server.cluster.transfer.wire import acknowledged_bytes
from lastgood_server.node.log.results import UpdateInfo
from lastgood_server.node.tables.updates import OPEN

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
            async with asyncio.timeout(PATIENCE_S):
                # A process with free threads answers, and then its kernel acknowledges at once.
                await self._socket.ping()
                while not transport.is_closing():
                    if (acknowledged_bytes(sock) or 0) > before:
                        return True
                    await asyncio.sleep(KERNEL_POLL_S)
        except (OSError, RuntimeError, ValueError):  # the connection is closed, or nothing came in time
            pass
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
# Write leases of spaces: queues that the leader keeps outside the log, so that writers can wait.
#
# A lease only orders the clients that ask for one. The conditions of a transaction (epoch, LVC, versions of pages)
# still decide whether it is committed, also for clients without a lease. A lease ends with the next version of the
# space, from any writer.

# A waiting client gets an answer after this time at most, and asks again: so the leader knows that it still waits.
ANSWER_S: Final = 0.3
LOST_S: Final = 0.8  # a client that was silent for so long loses its place
PLACES_MAX: Final = 1_000  # for one space
SPACES_MAX: Final = 10_000

LeaseAnswer = Callable[[bool | None], None]
"""Whether the lease is granted; None when this node leads no more."""


@dataclass(eq=False)
class _Place:
    """Client in the queue for a lease. The first one may have the lease."""

    holder: str
    since_s: float  # when it began to wait
    heard_s: float  # its last request
    until_s: float  # when `answer` is due, with or without the lease
    answer: LeaseAnswer | None
    version: object = None  # version of the space when this client got the lease; None before


class WriteLeases:
    """Write leases of all spaces. Loop thread only; times are monotonic seconds."""

    def __init__(self, version: Callable[[str], object]) -> None:
        """`version`: returns a value that differs after each change of that space, and is never None."""
        self._version = version
        self._queues: dict[str, list[_Place]] = {}
        self._term: int | None = None
        self._since_s = 0.0  # start of this term
        self._checked_s = 0.0

    def ask(self, space: str, holder: str, waited_s: float, wait_s: float, answer: LeaseAnswer, now_s: float) -> bool:
        """Asks for the lease. Calls `answer(True)` when this client has it, `answer(False)` when it should ask again.
        `waited_s`: how long it has waited, so that a new leader gives it its old place. Returns False if the queue is
        full."""
        queue = self._queues.get(space, [])
        place = next((one for one in queue if one.holder == holder), None)
        if place is None:
            if len(queue) >= PLACES_MAX or (not queue and len(self._queues) >= SPACES_MAX):
                return False
            place = _Place(holder, now_s - waited_s, now_s, now_s, None)
            writes = bool(queue) and queue[0].version is not None
            insort(queue, place, lo=int(writes), key=lambda one: one.since_s)
            self._queues[space] = queue
        if place.answer is not None:
            place.answer(False)
        place.heard_s, place.until_s, place.answer = now_s, now_s + min(wait_s, ANSWER_S), answer
        self.changed(space, now_s)
        return True

    def take_if_free(self, space: str, holder: str, now_s: float) -> bool:
        """Gives the lease to a client that asks with its commit. Returns False if others have it or wait for it."""
        queue = self._queues.get(space)
        if queue is not None:
            return queue[0].holder == holder and queue[0].version is not None  # the request came again
        if self._may_be_claimed(now_s) or len(self._queues) >= SPACES_MAX:
            return False
        self._queues[space] = [_Place(holder, now_s, now_s, now_s, None, self._version(space))]
        return True

    def extend(self, space: str, holder: str, now_s: float) -> bool:
        """Extends the lease of a client that still writes. A new leader knows no leases, so the first client that
        claims one keeps it. Returns False if this client has none."""
        queue = self._queues.get(space, [])
        if self._may_be_claimed(now_s) and not (queue and queue[0].version is not None):
            place = _Place(holder, now_s, now_s, now_s, None, self._version(space))
            self._queues[space] = queue = [place, *queue]
        if not queue or queue[0].holder != holder or queue[0].version is None:
            return False
        queue[0].heard_s = now_s
        return True

    def end(self, space: str, holder: str, now_s: float) -> None:
        """Removes a client that neither writes nor waits any more."""
        left = [one for one in self._queues.get(space, []) if one.holder != holder]
        if space in self._queues:
            self._queues[space] = left
            self.changed(space, now_s)

    def wanted(self, space: str) -> bool:
        """True if a client has the lease or waits for it."""
        return space in self._queues

    def changed(self, space: str, now_s: float) -> None:
        """Ends the lease if the space has a new version, and gives it to the next client."""
        queue = self._queues.get(space)
        if queue is None:
            return
        if queue and queue[0].version is not None and queue[0].version != self._version(space):
            del queue[0]
        if queue and queue[0].answer is not None and (queue[0].version is not None or not self._may_be_claimed(now_s)):
            answer, queue[0].answer, queue[0].version = queue[0].answer, None, self._version(space)
            answer(True)
        if not queue:
            del self._queues[space]

    def _may_be_claimed(self, now_s: float) -> bool:
        """True while a client may still use a lease of the previous leader that it has not claimed here yet."""
        return now_s - self._since_s < LOST_S

    def check(self, term: int | None, now_s: float) -> None:
        """Removes silent clients and answers waiting ones. Called every CHECK_S. `term`: in which this node leads and
        accepts writes, else None."""
        late_s, self._checked_s = now_s - self._checked_s - CHECK_S, now_s
        if term != self._term:
            waiting = [one for queue in self._queues.values() for one in queue]
            self._term, self._since_s, self._queues = term, now_s, {}
            for place in waiting:
                if place.answer is not None:
                    place.answer(None)
        for space, queue in list(self._queues.items()):
            if late_s > PAUSE_S:  # this node was too busy to read requests
                for place in queue:
                    place.heard_s += late_s
            queue[:] = [one for one in queue if one.answer is not None or now_s - one.heard_s < LOST_S]
            for place in [one for one in queue if one.answer is not None and one.until_s <= now_s]:
                answer, place.answer, place.heard_s = place.answer, None, now_s
                if answer is not None:
                    answer(False)
            self.changed(space, now_s)


# ------------------------------------------------------------------
# Operations on holders of updates and on write leases, on the leader.


class Holding:
    """One method for each operation, named like it."""

    def __init__(self, host: NodeParts, barrier: Barrier) -> None:
        self._host = host
        self._barrier = barrier

    def report_holders(self, args: ReportHolders, reply: Reply) -> None:
        host = self._host
        host.holders.hear(args.node, args.updates, lambda: reply(Answer(200, None)), host.replica.now())

    def hold_update(self, args: requests.HoldUpdate, reply: Reply) -> None:
        space = args.space if isinstance(args, requests.HoldSpaceUpdate) else None

        def look() -> None:
            info = unwrap(self._host.machine.update(args.id, space))
            if info.state != OPEN:
                raise ProblemError("conflict", f"update {info.id} is {info.state}, nobody can hold it any more")
            if info.holder is UNSET:
                raise ProblemError("conflict", f"update {info.id} was opened without a holder: its deadline ends it")
            about = None if space is None else about_of(self._host, unwrap(self._host.machine.space(space)))
            answer = Answer(200, update_answer(info, space), about=about)
            self._host.holders.hear(f"update {info.id}", [info.id], lambda: reply(answer), self._host.replica.now())

        self._barrier.run("linearizable", look, reply)

    hold_space_update = hold_update

    def take_turn(self, args: requests.TakeTurn, reply: Reply) -> None:
        leases, replica = self._host.write_leases, self._host.replica
        now_s, term, last_index = replica.now(), replica.term, replica.last_index

        def answer(taken: bool | None) -> None:
            if taken is None:
                reply(problem("no_leader", "the leadership moved while somebody waited for the lease to write"))
                return
            # An entry that this leader has proposed since then is committed: so a majority has confirmed it since then.
            confirmed = replica.role == "leader" and replica.term == term and replica.applied_index > last_index
            self._barrier.run("stale" if confirmed or not taken else "linearizable", lambda: send(taken), reply)

        def send(taken: bool) -> None:
            info = unwrap(self._host.machine.space(args.space))
            reply(Answer(200, Turn(taken, info.lvc, info.epoch, info.uid, info.size), about=about_of(self._host, info)))

        if args.state == "ended":
            leases.end(args.space, args.holder, now_s)
            answer(False)
        elif args.state == "writing":
            answer(leases.extend(args.space, args.holder, now_s))
        elif not leases.ask(args.space, args.holder, args.waited_s, args.wait_s, answer, now_s):
            reply(problem("rate_limited", f"{PLACES_MAX} wait to write to space {args.space!r}, that is the limit"))

    def settled_space(self, args: requests.GetSpace, reply: Reply, alive: int = 0) -> None:
        """Replies with the space, but first makes sure that the holder of its open update is alive: if not, the leader
        aborts that update. `alive`: an update whose holder was just reported alive."""

        def look() -> None:
            info = unwrap(self._host.machine.space(args.space))
            registry = self._host.machine.registry
            space = registry.by_name.get(args.space)
            update = None if space is None else registry.updates.open.get(registry.update_over(space))
            if update is None or update.id == alive or update.holder is UNSET or update.holder.id == args.holder:
                reply(Answer(200, space_answer(info), about=about_of(self._host, info)))
            else:
                self._host.holders.ask(update.id, lambda leads: again(update.id, leads), self._host.replica.now())

        def again(update: int, leads: bool) -> None:
            if leads:
                self.settled_space(args, reply, update)
            else:
                reply(problem("no_leader", "the leadership moved before the holder of the space's update was heard of"))

        self._barrier.run("linearizable", look, reply)


# ------------------------------------------------------------------
# Remembers which clients write to each space, because after a rollback they may bring the bad state back.
#
# Each node reports its own clients to the leader, which names them in the answer to a rollback. Nothing of this goes
# through the log, so a new leader gets all reports again.

AGAIN_S: Final = 5.0  # a client that continues to write is recorded again after this time
LATELY_S: Final = 600.0  # a client is named if it has written within this time
UNSEEN_S: Final = 60.0  # the same for a client without a stream: nothing shows whether it still runs
CLIENTS_MAX: Final = 16  # for each space
REPORTED_MAX: Final = 1_000  # in one report


class Writers:
    """Clients that write to each space: those of this node, and on the leader all. Loop thread only."""

    def __init__(self, node_id: str, now: Callable[[], float], wall_ms: Callable[[], int]) -> None:
        self._node_id = node_id
        self._now = now
        self._wall_ms = wall_ms
        # Time of each client's last write, by both clocks, so that repeated requests get the same answer.
        self._spaces: OrderedDict[str, dict[Client, tuple[float, int]]] = OrderedDict()
        self._streams: dict[Client, str] = {}  # streams of these clients, and the node of each
        self._leader: tuple[str | None, int] | None = None  # the leader that gets the reports, and its term
        self._unreported: dict[tuple[str, Client], None] = {}
        self._left: list[Client] = []
        self._reporting = False

    def wrote(self, space: str, client: Client) -> None:
        """Records that a client of this node has written. Called for each write."""
        now_s, clients = self._now(), self._spaces.get(space)
        if clients is None or client not in clients or now_s - clients[client][0] >= AGAIN_S:
            self._record(space, client, now_s, self._node_id)
            self._unreported[space, client] = None

    def _record(self, space: str, client: Client, at_s: float, node: str) -> None:
        clients = self._spaces.setdefault(space, {})
        clients[client] = at_s, self._wall_ms() - round((self._now() - at_s) * 1000)
        self._spaces.move_to_end(space)
        if client.port:
            self._streams[client] = node
        if len(clients) > CLIENTS_MAX:
            del clients[min(clients, key=clients.__getitem__)]
        if len(self._spaces) > SPACES_MAX:
            self._spaces.popitem(last=False)

    def left(self, client: Client) -> None:
        """Records that the stream of a client has ended."""
        if self._streams.pop(client, None) is not None:
            self._left.append(client)

    def report_new(self, leader: str | None, term: int, dispatch: Dispatch) -> None:
        """Reports new clients to the leader. Called several times a second."""
        if (leader, term) != self._leader:
            self._leader, self._left = (leader, term), []
            if leader != self._node_id:  # otherwise other nodes may have reported theirs already
                self._streams = {client: node for client, node in self._streams.items() if node == self._node_id}
            self._unreported = dict.fromkeys((space, one) for space, clients in self._spaces.items() for one in clients)
        if leader in (None, self._node_id):
            self._unreported, self._left = {}, []
        if self._reporting or not (self._unreported or self._left):
            return
        now_s, wrote = self._now(), []
        for space, client in list(islice(self._unreported, REPORTED_MAX)):
            del self._unreported[space, client]
            at = self._spaces.get(space, {}).get(client)
            if at is not None and (client in self._streams or not client.port):
                wrote.append((space, client, now_s - at[0]))
        left, self._left, self._reporting = self._left, [], True

        def answered(answer: Answer) -> None:
            self._reporting = False
            if answer.status >= 500:  # it is not known what arrived, so everything is reported again
                self._leader = None

        dispatch("reportWriters", ReportWriters(node=self._node_id, wrote=wrote, left=left), answered)

    def hear(self, report: ReportWriters) -> None:
        """Handles the report of another node, on the leader."""
        now_s = self._now()
        for space, client, ago_s in report.wrote:
            self._record(space, client, now_s - ago_s, report.node)
        for client in report.left:
            self._streams.pop(client, None)

    @property
    def spaces(self) -> Iterable[str]:
        """Spaces with recent writes."""
        return self._spaces

    def of(
        self, spaces: Iterable[str], reachable: Container[str], prefix: str | None = None
    ) -> list[Writer] | UnsetType:
        """Clients that have lately written to one of these spaces, or to one below the prefix, and are still connected.
        `reachable`: the other nodes that can be reached."""
        now_s, found = self._now(), dict[tuple[str, str], tuple[float, int]]()
        for space in spaces if prefix is None else [name for name in self._spaces if name.startswith(prefix)]:
            for client, at in self._spaces.get(space, {}).items():
                node = self._streams.get(client)
                there = node == self._node_id or node in reachable if client.port else now_s - at[0] < UNSEEN_S
                if there and now_s - at[0] < LATELY_S:
                    who = client.agent, client.address
                    found[who] = max(at, found.get(who, at))
        newest_first = sorted(found.items(), key=lambda one: one[1], reverse=True)
        return [Writer(agent, address, rfc3339(at[1]) or "") for (agent, address), at in newest_first] or UNSET
