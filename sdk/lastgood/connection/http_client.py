"""HTTP client for calls that do not fit the stream: transactions over its message limit, and long reads."""

from __future__ import annotations

import asyncio
import io
import os
import random
import re
import socket
import sys
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager, nullcontext, suppress
from typing import Any, Final, NamedTuple
from urllib.parse import quote

import aiohttp
import msgspec
from aiohttp.abc import AbstractStreamWriter

from lastgood.connection.endpoints import Allegiance, Endpoints, Trust, why_not
from lastgood.connection.lookout import LATE_S
from lastgood.connection.stream import Timing
from lastgood.connection.tracing import onward
from lastgood.errors import LastgoodError, NoAnswer, NoLeader, ProtocolError, Unavailable, UnknownOutcome, from_problem
from lastgood.names import in_ascii
from lastgood.requests import Request

_RETRIED: Final = frozenset({429, 500, 503, 504})
_DECIDED: Final = frozenset({404, 409, 410, 412, 416})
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
    """One request to one node. Ends with TimeoutError after `patience_s` without progress, and at `deadline`."""

    def __init__(self, patience_s: float, deadline: float) -> None:
        self.sent = False
        """Whether a part of the body was sent, so that the node may have done what it asks for."""
        self._now = asyncio.get_running_loop().time
        self._patience_s = patience_s
        self._deadline = deadline
        self._moved_at = self._now()
        self._silence = asyncio.timeout_at(self._until())

    def _until(self) -> float:
        return min(self._deadline, self._moved_at + self._patience_s)

    def hurry(self) -> None:
        """Goes on only while there is progress, because the node may be a leader that was replaced."""
        self._patience_s = min(self._patience_s, LATE_S)
        self._set_timer()

    def _moved(self) -> None:
        self._moved_at = self._now()
        self._set_timer()

    def _set_timer(self) -> None:
        with suppress(RuntimeError):  # the attempt has ended, and the sender of the body does not know yet
            self._silence.reschedule(self._until())

    def _sending(self) -> None:
        self.sent = True
        self._moved()

    async def run(self, http: aiohttp.ClientSession, method: str, url: str, body: bytes | None, **rest: Any) -> Reply:
        payload = None if body is None else Body(body, self._sending)
        try:
            async with (
                self._silence,
                http.request(method, url, data=payload, allow_redirects=False, **rest) as response,
            ):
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
    """Chooses the node for each attempt of one request: the current one, unless another has told of a new leader."""

    def __init__(self, endpoints: Endpoints) -> None:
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
        try:
            headers = {**(headers or {}), **onward()}
            course = _Course(self._endpoints)
            with self._watching(course.turn_to):
                return await self._try(method, path, body, changing, deadline, course, params=params, headers=headers)
        finally:
            self._places.release()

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
            attempt = _Attempt(patience_s, deadline)
            url = course.begin(attempt)
            try:
                # Connecting gets less than `patience_s`, so a timeout of `patience_s` implies a connection.
                connecting = aiohttp.ClientTimeout(total=None, sock_connect=min(self._timing.connect_s, patience_s / 2))
                rest |= {"timeout": connecting, "ssl": self._trust.now()}
                reply = await attempt.run(self._http, method, url + path, body, **rest)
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
                    decided = reply.status in _DECIDED and self._allegiance.told == cluster
                    raise _final(last, maybe and not decided)
            except (aiohttp.ClientError, OSError, TimeoutError) as error:
                maybe = maybe or (changing and attempt.sent)
                last = Unavailable(why_not(url, error))
                if type(error) is TimeoutError and not changing:
                    last = NoAnswer(f"{url} did not respond within {patience_s:.2g} s (timeout_s, stall_s)")
            self._endpoints.advance(url)
            attempts += 1
            now = loop.time()
            delay = min(0.5, 0.03 * 2 ** min(attempts, 5)) * (0.5 + self._chance.random() / 2)
            silent = not answered and attempts >= len(self._endpoints)
            useless = (silent or isinstance(last, NoLeader)) and now - led_at >= self._timing.unreachable_s
            if (useless and not maybe) or now + delay >= deadline:
                raise _final(last, maybe)
            await asyncio.sleep(delay)
            if self._http.closed:
                raise _final(last, maybe)

    def _patience_s(self, attempts: int, left_s: float) -> float:
        """Returns how long the next attempt may go without progress.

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
