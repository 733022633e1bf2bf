"""Passes clients' requests on from a follower to the leader, over one WebSocket for all, and never retries.

If a request was never sent, its answer is `no_leader`: nothing happened. If the connection broke after it was sent, the
answer is `unknown_outcome`. The connection's headers prove that a member passes the requests on, so the leader neither
checks the client's token again nor passes them on itself. While the leader's address does not answer, requests go over
the Raft connection (`relay.py`).

The class `PeerHistory`, below, asks other nodes for old states of spaces.
"""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from functools import partial
from typing import TYPE_CHECKING, Any, Final, Protocol

import aiohttp
import msgspec

from lastgood import requests
from lastgood.answers import FieldLog, Reach
from lastgood.api.operation import TRACEPARENT
from lastgood.memento import exact
from lastgood_server.cluster.answer import Answer, ProblemError, Reply, is_problem, problem
from lastgood_server.cluster.security.tls import node_names
from lastgood_server.cluster.security.tokens import headers as pass_headers
from lastgood_server.cluster.telemetry.tracing import Tracer
from lastgood_server.cluster.threads import called_back
from lastgood_server.node.archive.step import OlderState
from lastgood_server.node.reads.pinned import PinnedVersion

if TYPE_CHECKING:
    from lastgood_server.cluster.consensus.replica import Replica
    from lastgood_server.cluster.service.peers.relay import Relay


OPEN_MAX: Final = 1024  # unanswered requests on a connection
OPEN_BYTES_MAX: Final = 128 * 1024 * 1024
RELAYED_BYTES_MAX: Final = 16 * 1024 * 1024  # less, because acknowledgements of the log wait behind them
MESSAGE_BYTES_MAX: Final = 4 * 1024 * 1024  # of requests in one message; a larger request has a message of its own
CONNECT_TIMEOUT_S: Final = 1.0
REDIAL_S: Final = 1.0  # how often the leader's address is tried while requests are relayed
# Interval of pings. A connection breaks if one is not answered within half of it.
SILENCE_S: Final = 2.0
LARGE_SILENCE_S: Final = 60.0  # where a ping may have to wait behind a request of 64 MiB
LAST_WORDS_S: Final = 0.01  # for answers that have arrived together with the end of the Raft connection
SEARCH_S: Final = 1_800.0  # for a rollback of many spaces: the leader has to find their states first

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(list[tuple[int, int, Any, dict[str, str] | None]]).decode


class StreamSocket(Protocol):
    """Stream of whole binary messages to another node."""

    async def send(self, message: bytes) -> None: ...

    def messages(self) -> AsyncIterator[bytes]:
        """Yields messages until the other side closes. Raises the error that broke the connection."""
        ...


class _WebSocket:
    def __init__(self, socket: aiohttp.ClientWebSocketResponse) -> None:
        self._socket = socket

    async def send(self, message: bytes) -> None:
        await self._socket.send_bytes(message)

    async def messages(self) -> AsyncIterator[bytes]:
        async for message in self._socket:
            if message.type is not aiohttp.WSMsgType.BINARY:
                raise message.data if isinstance(message.data, Exception) else ValueError("no answer")
            yield message.data


Dial = Callable[[], AbstractAsyncContextManager[StreamSocket]]
DialStream = Callable[[str, str, float], AbstractAsyncContextManager[StreamSocket]]
"""(url, id of this node, interval of pings in seconds) -> the stream of the node at `url`."""


@asynccontextmanager
async def dial_stream(
    url: str, silence_s: float, *, leader: str, proof: dict[str, str], tls: ssl.SSLContext | None
) -> AsyncIterator[StreamSocket]:
    """Opens a WebSocket to `leader`, with `proof` that this node is a member, and `tls` for https.

    Raises OSError, TimeoutError, or errors of aiohttp.
    """
    connector = aiohttp.TCPConnector(ssl=tls if tls is not None else True)
    async with aiohttp.ClientSession(connector=connector) as session:
        async with asyncio.timeout(CONNECT_TIMEOUT_S):
            socket = await session.ws_connect(
                f"{url}/v1/stream", headers=proof, max_msg_size=0, autoping=True, heartbeat=silence_s
            )
        async with socket:
            if tls is not None:  # checked before any request is sent
                names = node_names(socket.get_extra_info("peercert") or {})
                if leader not in names:
                    raise ConnectionRefusedError(f"the certificate names {', '.join(sorted(names)) or 'nobody'}")
            yield _WebSocket(socket)


class Forwarder:
    """Connections to the present leader: one for small requests, one for large, and one that is relayed. Loop thread
    only; `close` at the end."""

    def __init__(
        self,
        *,
        node_id: str,
        url_of: Callable[[str], str | None],
        timeout_s: float,
        dial: DialStream | None = None,
        secret_of: Callable[[str], str | None] = lambda leader: "",
        tls: ssl.SSLContext | None = None,
        tracer: Tracer | None = None,
        relay: Relay | None = None,
    ) -> None:
        """`secret_of(leader)`: the secret that the leader told this node over the raft connection, None without one.
        `tls`: for https; the certificate must be from the cluster's CA and name the leader. `dial`: a WebSocket if not
        given."""
        self._node_id = node_id
        self._secret_of = secret_of
        self._tls = tls
        self._tracer = tracer
        self._url_of = url_of
        self._timeout_s = timeout_s
        self._dial = dial
        self._relay = relay
        self._links: dict[str, _Link] = {}  # small, large, relayed
        self._retired: dict[_Link, None] = {}  # to former leaders, until they have answered
        self._next_id = 0

    def call(self, leader: str, op: str, args: Any, reply: Reply) -> None:
        """Sends `op` to `leader`. Calls `reply` exactly once."""
        self._next_id += 1
        item = _encode((self._next_id, op, args))
        secret = self._secret_of(leader)
        if secret is None:
            reply(problem("no_leader", f"the address of leader {leader} is not known"))
            return
        kind = "small" if len(item) <= MESSAGE_BYTES_MAX else "large"
        link = self._links.get(kind)
        if link is None or not link.connected or link.closed or (link.leader, link.secret) != (leader, secret):
            link = self._choose(leader, secret, kind)
        if self._tracer is not None and self._tracer.passing is not None:
            link.traces[self._next_id], self._tracer.passing = self._tracer.passing, None
        link.send(self._next_id, item, reply, SEARCH_S if op == "postRollbacks" else self._timeout_s)

    def _choose(self, leader: str, secret: str, kind: str) -> _Link:
        """Returns the link for a request if none is up: one that is dialling, or the relayed one if a dial failed."""
        self._retire_all_but(leader)
        for name, link in list(self._links.items()):
            if link.secret != secret:  # perhaps at an address that now swallows everything
                self._links.pop(name).abandon("it was restarted")
        last = self._links.get(kind)
        failed = last is not None and not last.connected and (last.closed or last.after_failure)
        relay = self._relay if failed and self._relay is not None and self._relay.reaches(leader) else None
        if last is None or (last.closed and (relay is None or asyncio.get_running_loop().time() > last.redial_s)):
            silence_s = SILENCE_S if kind == "small" else LARGE_SILENCE_S
            dial = partial(self.dial, self._url_of(leader), silence_s, self._node_id, leader, secret)
            self._links[kind] = _Link(dial, leader, secret, OPEN_BYTES_MAX, after_failure=failed)
        if relay is None:
            return self._links[kind]
        if "relayed" not in self._links or self._links["relayed"].closed:
            self._links["relayed"] = _Link(partial(relay.dial, leader), leader, secret, RELAYED_BYTES_MAX)
        return self._links["relayed"]

    def dial(
        self, url: str | None, silence_s: float, sender: str, receiver: str, secret: str
    ) -> AbstractAsyncContextManager[StreamSocket]:
        """Opens the stream of the member `receiver`, whose secret that is. Raises as `dial_stream` does."""
        if url is None:
            raise ConnectionError("its address is not known")
        if self._dial is not None:
            return self._dial(url, sender, silence_s)
        proof = pass_headers(secret, sender=sender, receiver=receiver)
        return dial_stream(url, silence_s, leader=receiver, proof=proof, tls=self._tls)

    def follow(self, leader: str | None, hears: Callable[[str], bool]) -> None:
        """Stops waiting for former leaders that have fallen silent, once another node leads. Called often.

        One that is still heard may answer what it was sent, above all after a planned handover.
        """
        if leader is None:
            return
        self._retire_all_but(leader)
        for link in self._retired:
            if not hears(link.leader):
                asyncio.get_running_loop().call_later(
                    LAST_WORDS_S, link.abandon, f"it stopped responding, and {leader} is now the leader"
                )

    def _retire_all_but(self, leader: str) -> None:
        for kind, link in list(self._links.items()):
            if link.leader != leader:
                del self._links[kind]
                self._retired[link] = None
                link.retire()
        self._retired = {link: None for link in self._retired if not link.closed}

    async def close(self) -> None:
        links = [*self._links.values(), *self._retired]
        for link in links:
            link.abandon("this node is stopping")
        await asyncio.gather(*(link.ended() for link in links), return_exceptions=True)


class _Link:
    """Connection to one leader, with the requests that wait for it. Once closed it stays closed; the forwarder opens
    another."""

    def __init__(self, dial: Dial, leader: str, secret: str, bytes_max: int, *, after_failure: bool = False) -> None:
        self.leader, self.secret = leader, secret
        self.after_failure = after_failure  # the dial before this one has failed
        self.redial_s = asyncio.get_running_loop().time() + REDIAL_S
        self._bytes_max = bytes_max
        self.connected = False  # stays true after the end
        self.closed = False
        self._unsent: list[tuple[int, bytes]] = []
        self._waiting: dict[int, tuple[Reply, asyncio.TimerHandle, int]] = {}
        self._waiting_bytes = 0
        self._retiring = False
        self.traces: dict[int, str] = {}  # `traceparent` of each request that is not sent yet
        self._sent: set[int] = set()
        self._wake = asyncio.Event()
        self._task = asyncio.get_running_loop().create_task(self._run(dial))

    def send(self, number: int, item: bytes, reply: Reply, timeout_s: float) -> None:
        """Queues an encoded request. Replies at once if too many are unanswered."""
        if len(self._waiting) >= OPEN_MAX:
            reply(problem("rate_limited", f"{OPEN_MAX} requests to the leader are in flight, which is the limit"))
            return
        if self._waiting and self._waiting_bytes + len(item) > self._bytes_max:
            detail = f"{self._waiting_bytes} bytes are in flight to the leader; the limit is {self._bytes_max}"
            reply(problem("rate_limited", detail))
            return
        timer = asyncio.get_running_loop().call_later(timeout_s, self._expire, number, timeout_s)
        self._waiting[number] = (reply, timer, len(item))
        self._waiting_bytes += len(item)
        self._unsent.append((number, item))
        self._wake.set()

    def abandon(self, why: str) -> None:
        """Answers all waiting requests and closes the connection."""
        if not self.closed:
            self.closed = True
            self._task.cancel()
            for number in list(self._waiting):
                self._fail(number, why)

    def retire(self) -> None:
        """Stops accepting requests and refuses the unsent ones. Sent requests still wait for their answer or
        timeout."""
        for number in [number for number in self._waiting if number not in self._sent]:
            self._fail(number, "leadership moved")
        self._retiring = True
        self._end_if_retired()

    def _end_if_retired(self) -> None:
        if self._retiring and not self._waiting:
            self.abandon("leadership moved")

    def _expire(self, number: int, timeout_s: float) -> None:
        self._fail(number, f"no response within {timeout_s:g} s")
        self._end_if_retired()

    def _remove(self, number: int) -> Reply | None:
        """Ends waiting for the answer to a request. Returns None if it was answered before."""
        waiting = self._waiting.pop(number, None)
        if waiting is None:
            return None
        reply, timer, size = waiting
        self._waiting_bytes -= size
        timer.cancel()
        return reply

    def _fail(self, number: int, why: str) -> None:
        reply = self._remove(number)
        if reply is None:
            return
        if number in self._sent:
            self._sent.discard(number)
            reply(problem("unknown_outcome", f"forwarded to leader {self.leader}: {why}"))
        else:
            reply(problem("no_leader", f"leader {self.leader} could not be reached: {why}; nothing was sent"))

    async def ended(self) -> None:
        await asyncio.wait([self._task])

    async def _run(self, dial: Dial) -> None:
        why = "the connection closed"
        try:
            async with dial() as socket:
                self.connected = True
                writer = asyncio.get_running_loop().create_task(self._write(socket))
                try:
                    async for answers in socket.messages():
                        self._deliver(answers)
                finally:
                    writer.cancel()
        except asyncio.CancelledError:
            raise
        except Exception as error:
            why = f"{type(error).__name__}: {error}"
        self.abandon(why)

    async def _write(self, socket: StreamSocket) -> None:
        while True:
            await self._wake.wait()
            self._wake.clear()
            while self._unsent:
                # Requests that were answered as "never sent" meanwhile must not be sent now.
                self._unsent = [item for item in self._unsent if item[0] in self._waiting]
                taken = _next_message(self._unsent, MESSAGE_BYTES_MAX)
                self._sent.update(number for number, _ in taken)
                if taken:
                    rows = [msgspec.Raw(item) for _, item in taken]
                    if self.traces:
                        traces, self.traces = self.traces, {}
                        rows.insert(0, msgspec.Raw(_encode((0, TRACEPARENT, traces))))
                    await socket.send(_encode(rows))

    def _deliver(self, raw: bytes) -> None:
        for number, status, body, headers in _decode(raw):
            reply = self._remove(number)
            if reply is None:
                continue  # answered as unknown, because its time was over
            self._sent.discard(number)
            reply(Answer(status, body, headers))
        self._end_if_retired()


def _next_message(unsent: list[tuple[int, bytes]], bytes_max: int) -> list[tuple[int, bytes]]:
    """Removes and returns the first requests that fit into one message; at least one if there is any."""
    total = count = 0
    for _, item in unsent:
        if count and total + len(item) > bytes_max - 16:
            break
        total += len(item)
        count += 1
    taken = unsent[:count]
    del unsent[:count]
    return taken


# ------------------------------------------------------------------
# Asks other nodes for older states that this node's archive does not have, because it joined lately or was down.
#
# A received state is compared with the present one, so that only pages that differ take memory here.

PIECE_BYTES: Final = 1 << 20
SIZE_MAX: Final = 64 << 20  # largest state that is copied


class PeerHistory:
    """Older states of spaces on other nodes. Loop thread only. `peers`: a forwarder that is not the one for the leader,
    because a forwarder has connections to one node at a time."""

    def __init__(self, replica: Replica, peers: Forwarder) -> None:
        self._replica, self._peers = replica, peers

    async def find(self, space: str, at: str, live: PinnedVersion, refused: Answer, index: int = 0) -> OlderState:
        """Returns the state of a space at the moment `at`, as the present state `live` and the pages that differ.

        `refused`: answer of this node, which does not have that moment. Raises ProblemError if no other node has it, or
        it is too large; the problem names the nearest moments of all nodes. `index`: see `_has_applied`.
        """
        refusals = [refused]
        for peer in self._replica.peers():
            if not await self._has_applied(peer.id, index):
                continue
            answer = await self._call(peer.id, "getMoment", requests.GetMoment(space=space, at=at, consistency="stale"))
            body: Any = answer.body
            if answer.status == 200 and body["size"] <= SIZE_MAX:
                past = await self._fetch(peer.id, space, at, body, live)
                if past is not None:
                    return past
            elif is_problem(body) and body["code"] == "outside_window":
                refusals.append(answer)
        raise ProblemError.of(_nearest(space, refusals))

    async def log(self, args: requests.LogState, lvc: int, index: int = 0) -> FieldLog | None:
        """Returns the values of a field before that LVC, from the first node that has any; None if no node has."""
        asked = msgspec.structs.replace(args, from_=f"lvc:{lvc}", consistency="stale")
        for peer in self._replica.peers():
            found = await self._ask(peer.id, "logState", asked) if await self._has_applied(peer.id, index) else None
            if found is None:
                continue
            log = exact.decoder(FieldLog)(found)
            oldest = min([lvc if log.next is None else log.next, *(one.lvc for one in log.values)])
            if oldest < lvc:
                return log
        return None

    async def reach(self, space: str, here: Reach) -> Reach:
        """Returns how far back the space can go on any node. `here`: how far it can go on this node."""
        found = [msgspec.structs.astuple(here)]
        for peer in self._replica.peers():
            there = await self._ask(peer.id, "getReach", requests.GetReach(space=space, consistency="stale"))
            if there is not None:
                found.append(tuple(there[name] for name in Reach.__struct_fields__))
        return Reach(*(min(filter(None, since), default=None) for since in zip(*found, strict=True)))

    async def _has_applied(self, peer: str, index: int) -> bool:
        """Tells whether a node has applied that log entry. One that lags takes its present for any later time, and an
        earlier space of the same name for this one."""
        if not index:
            return True
        view = await self._ask(peer, "getCluster", requests.GetCluster())
        return view is not None and int(view["applied_index"]) >= index

    async def _fetch(
        self, peer: str, space: str, when: str, then: Mapping[str, Any], live: PinnedVersion
    ) -> OlderState | None:
        """Copies the version `then` (its size, LVC and epoch) from a node. Returns None if that node has dropped it, or
        the name leads to another space there."""
        when = f"lvc:{then['lvc']}" if live.space == space else when  # only the time leads to a deleted space
        size, pages = live.heap.page_size, dict[int, bytes]()
        for start in range(0, max(then["size"], live.size), PIECE_BYTES):
            wanted = max(0, min(PIECE_BYTES, then["size"] - start))
            piece = b""
            if wanted:
                args = requests.GetData(space=space, offset=start, length=wanted, at=when, consistency="stale")
                found = await self._ask(peer, "getData", args)
                if found is None or (found["uid"], found["lvc"], len(found["data"])) != (live.uid, then["lvc"], wanted):
                    return None
                piece = found["data"]
            for at in range(0, min(PIECE_BYTES, max(then["size"], live.size) - start), size):
                page = piece[at : at + size].ljust(size, b"\0")
                if page != live.pages([((start + at) // size, 1)]):
                    pages[(start + at) // size] = page
        return OlderState(live.as_base(space), then["lvc"], then["epoch"], then["size"], pages)

    async def _ask(self, peer: str, op: str, args: requests.Request) -> Any:
        """Returns the body of a successful answer, else None."""
        answer = await self._call(peer, op, args)
        return answer.body if answer.status == 200 else None

    async def _call(self, peer: str, op: str, args: requests.Request) -> Answer:
        return await called_back(partial(self._peers.call, peer, op, args))


def _nearest(space: str, refusals: list[Answer]) -> Answer:
    """Refusal that names the nearest moments, before and after, that any node has."""
    bodies: list[Any] = [refused.body for refused in refusals]
    before = max((body["before_lvc"] for body in bodies if body.get("before_lvc") is not None), default=None)
    after = min((body["after_lvc"] for body in bodies if body.get("after_lvc") is not None), default=None)
    for refused, body in zip(refusals, bodies, strict=True):
        if (body.get("before_lvc"), body.get("after_lvc")) == (before, after):
            return refused
    told = " and ".join(f"lvc:{lvc}" for lvc in (before, after) if lvc is not None)
    detail = f"no node has that moment of space {space!r}: the nearest are {told}"
    window = {name: bodies[0][name] for name in ("oldest_lvc", "newest_lvc") if name in bodies[0]}
    return problem("outside_window", detail, **window, before_lvc=before, after_lvc=after)
