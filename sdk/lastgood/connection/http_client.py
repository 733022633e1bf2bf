"""HTTP client for calls that do not fit the stream: transactions over its message limit, and long reads."""

from __future__ import annotations

import asyncio
import io
import os
import random
import re
import socket
import sys
from collections.abc import Awaitable, Callable, Mapping
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from typing import Any, Final, NamedTuple
from urllib.parse import quote

import aiohttp
import msgspec
from aiohttp.abc import AbstractStreamWriter

from lastgood.connection.calls import DECIDED
from lastgood.connection.endpoints import Allegiance, Endpoints, Trust, why_not
from lastgood.connection.liveness import is_alive
from lastgood.connection.lookout import LATE_S
from lastgood.connection.stream import Timing
from lastgood.connection.tracing import onward
from lastgood.errors import LastgoodError, NoAnswer, NoLeader, ProtocolError, Unavailable, UnknownOutcome, from_problem
from lastgood.names import in_ascii
from lastgood.requests import Request

_RETRIED: Final = frozenset({429, 500, 503, 504})
_ATTEMPTS_500_MAX: Final = 3
_PIECE_BYTES: Final = 64 * 1024
_AT_ONCE: Final = 64
"""Requests sent at the same time. Nodes serve as many long reads at once."""


NAME_CHARS_MAX: Final = 100
PROGRAM: Final = re.compile(r"[ -~]{1,100}")


def agent(program: str | None) -> str:
    """Returns the name of this process for nodes to show: `lastgood (shop.py, pid 4711 on web-1)`.

    `program`: name to use instead of the script's. Raises ValueError if it can't stand in a header.
    """
    path, name = os.path.split(sys.argv[0] if getattr(sys, "argv", None) else "")
    if name == "__main__.py":  # of `python -m name`
        name = os.path.basename(path)
    if program is not None:
        if not PROGRAM.fullmatch(program):
            raise ValueError(f"program {program!r} must be 1 to 100 printable ASCII characters")
        name = program
    host = re.sub(r"[^ -~]", "?", socket.gethostname())
    return f"lastgood ({in_ascii(name or 'python', NAME_CHARS_MAX)}, pid {os.getpid()} on {host})"


class Reply(NamedTuple):
    """Successful answer. `headers` are case-insensitive."""

    status: int
    headers: Mapping[str, str]
    body: bytes


class Body(aiohttp.BytesIOPayload):
    """Request body that is sent in pieces. Calls `moved` before the first piece and after each one."""

    def __init__(self, content: bytes, moved: Callable[[], None]) -> None:
        self._bytes = io.BytesIO(content)
        super().__init__(self._bytes)
        self._moved = moved
        self._transport: asyncio.WriteTransport | None = None

    async def write_with_length(self, writer: AbstractStreamWriter, content_length: int | None) -> None:
        self._transport = writer.transport
        # aiohttp itself repeats a PUT if a connection that was kept open turns out to be dead.
        self._bytes.seek(0)
        self._moved()
        while piece := self._bytes.read(_PIECE_BYTES):
            await writer.write(piece)
            self._moved()
            await asyncio.sleep(0)  # lets other tasks run, however fast the sending goes

    def abort(self) -> None:
        """Drops the connection at once. A normal close would wait until a hanging node has taken what was written."""
        if self._transport is not None:
            self._transport.abort()


class _Attempt:
    """One request to one node."""

    def __init__(self) -> None:
        self.sent = False
        """Whether a part of the body was sent, so that the node may have done what it asks for."""
        self.is_slow = False
        """Whether the node was silent on this request, but passed its last probe."""
        self._now = asyncio.get_running_loop().time
        self._moved_at = self._now()
        self._hurried = asyncio.Event()

    def hurry(self) -> None:
        """Goes on only while there is progress, because the node may be a leader that was replaced."""
        self._hurried.set()

    async def until_hung(self, probe: Callable[[float], Awaitable[bool]], patience_s: float) -> None:
        """Returns when the request has made no progress for `patience_s`, and the node has failed a probe."""
        while True:
            await self.until_silent(patience_s / 2)
            moved_at = self._moved_at
            self.is_slow = await probe(patience_s / 2) or self._moved_at != moved_at
            if not self.is_slow:
                return
            await asyncio.sleep(patience_s / 2)

    async def until_replaced(self) -> None:
        await self._hurried.wait()
        await self.until_silent(LATE_S)

    async def until_silent(self, silence_s: float) -> None:
        while (left_s := self._moved_at + silence_s - self._now()) > 0:
            await asyncio.sleep(left_s)

    def _moved(self) -> None:
        self._moved_at = self._now()

    def _sending(self) -> None:
        self.sent = True
        self._moved()

    async def run(self, http: aiohttp.ClientSession, method: str, url: str, body: bytes | None, **rest: Any) -> Reply:
        payload = None if body is None else Body(body, self._sending)
        try:
            async with http.request(method, url, data=payload, allow_redirects=False, **rest) as response:
                self._moved()
                pieces = []
                async for piece in response.content.iter_any():
                    self._moved()
                    pieces.append(piece)
                return Reply(response.status, response.headers, b"".join(pieces))
        except BaseException:
            if payload is not None:
                payload.abort()
            raise


class _Course:
    """Chooses the node for each attempt of one request: the current one, unless another has told of a new leader.

    Attempts continue after the client has moved on, so that a slow node can still deliver the response.
    """

    def __init__(self, endpoints: Endpoints, *, changing: bool) -> None:
        self.tasks: list[asyncio.Task[Any]] = []
        self.late: asyncio.Future[tuple[str, Reply]] = asyncio.get_running_loop().create_future()
        """The first conclusive response to an attempt that was left, with the URL of its node."""
        self._changing = changing
        self._endpoints = endpoints
        self._attempt: _Attempt | None = None
        self._url = self._told = ""

    def begin(self, attempt: _Attempt) -> str:
        if self._told:
            self._endpoints.prefer(self._told)
        self._attempt, self._url, self._told = attempt, self._endpoints.current, ""
        return self._url

    def turn_to(self, url: str) -> None:
        self._told = url
        if self._attempt is not None and url != self._url:
            self._attempt.hurry()

    def take_late(self, url: str, task: asyncio.Task[Reply]) -> None:
        if task.cancelled() or task.exception() is not None or self.late.done():
            return
        # The refusal of a change is not conclusive, because a later attempt may still be applied.
        if task.result().status == 200 or (task.result().status in DECIDED and not self._changing):
            self.late.set_result((url, task.result()))


class HttpClient:
    """Sends requests, and tries the next endpoint on failure. A change must have an `Idempotency-Key`, so that
    retries are safe."""

    def __init__(
        self,
        endpoints: Endpoints,
        http: aiohttp.ClientSession,
        *,
        timing: Timing,
        chance: random.Random,
        trust: Trust,
        allegiance: Allegiance,
        watching: Callable[[Callable[[str], None]], AbstractContextManager[None]] = lambda tell: nullcontext(),
    ) -> None:
        """`watching`: see `Stream.watching`."""
        self._watching = watching
        self._endpoints = endpoints
        self._http = http
        self._trust = trust
        self._allegiance = allegiance
        self._timing = timing
        self._chance = chance
        self._places = asyncio.Semaphore(_AT_ONCE)

    async def ask(self, args: Request) -> Reply:
        """Sends a request of the API. A transaction is encoded as msgpack."""
        operation = args.operation
        held = zip(args.__struct_encode_fields__, args.__struct_fields__, strict=True)
        rest = {shown: value for shown, name in held if (value := getattr(args, name)) not in (None, msgspec.UNSET)}
        path = re.sub(r"{(\w+)}", lambda found: quote(str(rest.pop(found[1])), safe="@"), operation.path)
        params = {name: str(rest.pop(name)) for name in operation.query if name in rest}
        headers = {shown: rest.pop(name) for name, shown in operation.headers.items() if name in rest}
        body = None
        if operation.body == "tx":
            headers["Content-Type"], body = "application/msgpack", msgspec.msgpack.encode(rest)
        return await self.request(
            operation.method, path, params=params, headers=headers, body=body, changing=operation.changing
        )

    async def request(
        self,
        method: str,
        path: str,
        *,
        params: Mapping[str, str] | None = None,
        headers: Mapping[str, str] | None = None,
        body: bytes | None = None,
        changing: bool = False,
        timeout_s: float | None = None,
    ) -> Reply:
        """Sends a request, and repeats it until a node decides or the deadline has come. Raises LastgoodError."""
        deadline = asyncio.get_running_loop().time() + (self._timing.timeout_s if timeout_s is None else timeout_s)
        try:
            async with asyncio.timeout_at(deadline):
                await self._places.acquire()
        except TimeoutError:
            raise Unavailable(f"the deadline passed while waiting for {_AT_ONCE} other requests in flight") from None
        course = _Course(self._endpoints, changing=changing)
        try:
            headers = {**(headers or {}), **onward()}
            with self._watching(course.turn_to):
                return await self._try(method, path, body, changing, deadline, course, params=params, headers=headers)
        finally:
            self._places.release()
            for task in course.tasks:
                task.cancel()
            await asyncio.gather(*course.tasks, return_exceptions=True)

    async def _try(
        self, method: str, path: str, body: bytes | None, changing: bool, deadline: float, course: _Course, **rest: Any
    ) -> Reply:
        loop = asyncio.get_running_loop()
        started, cluster = loop.time(), self._allegiance.told
        maybe, answered, attempts = False, False, 0
        led_at = started  # last time that the answer was not "no leader is known"
        last: LastgoodError = Unavailable("no endpoint was tried")
        while True:
            patience_s = self._patience_s(attempts, deadline - loop.time())
            attempt = _Attempt()
            url = course.begin(attempt)
            try:
                # Connecting gets less than `patience_s`, so a timeout of `patience_s` implies a connection.
                connecting = aiohttp.ClientTimeout(total=None, sock_connect=min(self._timing.connect_s, patience_s / 2))
                rest |= {"timeout": connecting, "ssl": self._trust.now()}
                course.tasks.append(task := loop.create_task(attempt.run(self._http, method, url + path, body, **rest)))
                url, reply = await self._response(url, attempt, task, course, patience_s, started, deadline)
                if reply.status == 200:
                    return reply
                answered = True
                last = error_of(url, reply, changing)
                maybe = maybe or isinstance(last, UnknownOutcome)
                if not isinstance(last, NoLeader):
                    led_at = loop.time()
                spent = reply.status == 500 and attempts + 1 >= _ATTEMPTS_500_MAX
                if reply.status not in _RETRIED or spent:
                    # A successor of the cluster knows nothing of earlier requests, so its answer decides nothing.
                    decided = reply.status in DECIDED and self._allegiance.told == cluster
                    raise _final(last, maybe and not decided)
            except (aiohttp.ClientError, OSError, TimeoutError) as error:
                maybe = maybe or (changing and attempt.sent)
                if attempt.is_slow and type(error) is TimeoutError:  # the node is reachable
                    answered, led_at = True, loop.time()
                last = Unavailable(why_not(url, error))
                if type(error) is TimeoutError and not changing:
                    last = NoAnswer(f"{url} did not respond within {loop.time() - started:.2g} s (timeout_s, stall_s)")
            self._endpoints.advance(url)
            attempts += 1
            now = loop.time()
            delay = min(0.5, 0.03 * 2 ** min(attempts, 5)) * (0.5 + self._chance.random() / 2)
            useless = (not answered or isinstance(last, NoLeader)) and now - led_at >= self._timing.unreachable_s
            # Every node is asked first, because one that lags can take all that time to refuse.
            if useless and not maybe and attempts >= len(self._endpoints):
                raise _final(last, maybe)
            is_last = now + delay >= deadline
            if not is_last or not all(task.done() for task in course.tasks):
                await asyncio.wait({course.late}, timeout=max(0.0, min(delay, deadline - now)))
            if course.late.done():
                url, reply = course.late.result()
                if reply.status == 200:
                    return reply
                raise error_of(url, reply, changing)
            if is_last or self._http.closed:
                raise _final(last, maybe)

    async def _response(
        self,
        url: str,
        attempt: _Attempt,
        task: asyncio.Task[Reply],
        course: _Course,
        patience_s: float,
        started: float,
        deadline: float,
    ) -> tuple[str, Reply]:
        """Waits for the response to this or an earlier attempt. Raises TimeoutError when it is time to ask the next
        node (see `liveness.py`), and the error of this attempt."""
        loop = asyncio.get_running_loop()
        reasons_to_leave = [
            loop.create_task(attempt.until_hung(partial(is_alive, self._http, url, self._trust), patience_s)),
            loop.create_task(attempt.until_silent(max(patience_s, (deadline - started) / 2))),
            loop.create_task(attempt.until_replaced()),
        ]
        course.tasks += reasons_to_leave
        awaited: list[asyncio.Future[Any]] = [task, course.late, *reasons_to_leave]
        await asyncio.wait(awaited, timeout=max(0.0, deadline - loop.time()), return_when=asyncio.FIRST_COMPLETED)
        for reason in reasons_to_leave:
            reason.cancel()
        if course.late.done():
            return course.late.result()
        if task.done():
            return url, task.result()
        task.add_done_callback(partial(course.take_late, url))
        raise TimeoutError

    def _patience_s(self, attempts: int, left_s: float) -> float:
        """Returns how long the next attempt may go without progress, unless its node passes a probe.

        In the first round each endpoint gets a share of the time until the deadline. Later rounds allow more, for
        requests that take any node long.
        """
        rounds, tried = divmod(attempts, len(self._endpoints))
        patience_s = self._timing.stall_s * 2.0**rounds
        return patience_s if rounds else min(patience_s, left_s / (len(self._endpoints) - tried))


def error_of(url: str, reply: Reply, changing: bool) -> LastgoodError:
    """Returns the exception for an answer whose status is not 200."""
    if reply.status < 400:  # such as a proxy's login page
        return ProtocolError(f"{url} returned status {reply.status}, which lastgood nodes never send")
    try:
        problem = msgspec.json.decode(reply.body)
    except msgspec.MsgspecError:
        problem = None
    return from_problem(reply.status, problem, changing=changing)


def _final(last: LastgoodError, maybe: bool) -> LastgoodError:
    if maybe and not isinstance(last, UnknownOutcome):
        return UnknownOutcome(
            f"the request was sent but received no response; last error: {last}", code=getattr(last, "code", None)
        )
    return last
