"""Turns an Answer into an HTTP response."""

from __future__ import annotations

import asyncio
from base64 import b64encode
from collections.abc import AsyncIterator, Mapping
from email.utils import formatdate
from functools import lru_cache
from hashlib import sha256
from http import HTTPStatus
from time import time
from typing import Any, Final
from urllib.parse import parse_qsl, urlencode

import msgspec
from aiohttp import web

from lastgood.answers import Read
from lastgood_server.cluster.answer import (
    MEDIA_TYPE,
    RETRY_AFTER_S,
    About,
    Answer,
    DataStream,
    FallenBehind,
    is_problem,
)
from lastgood_server.cluster.service.reading.ranges import live_etag
from lastgood_server.cluster.telemetry.logs import get_log

JSON_TYPE: Final = "application/json"
BYTES_TYPE: Final = "application/octet-stream"
SERVER: Final = "lastgood"
# Without this, caches may keep an answer for minutes (RFC 9111, 4.2.2), but reads are linearizable.
ON_ALL: Final = {"Server": SERVER, "Cache-Control": "no-cache"}
HASHED_BYTES_MAX: Final = 64 * 1024
# Head of the usual answer to a load.
_LOADED: Final = b"%bX-Lastgood-LVC: %d\r\nX-Lastgood-Epoch: %d\r\nX-Lastgood-Index: %d\r\nContent-Length: %d\r\n%b\r\n"

_log = get_log("cluster.api.http")
_encode: Final = msgspec.json.Encoder().encode


def base_headers(answer: Answer) -> dict[str, str]:
    headers: dict[str, str] = {}
    if answer.headers:
        headers.update(answer.headers)
    if answer.about is not None:
        _tell_about(headers, answer.about)
    if answer.replayed:
        headers["Idempotency-Replayed"] = "true"
    if answer.status in (429, 503):
        headers.setdefault("Retry-After", str(RETRY_AFTER_S))
    return headers


def _tell_about(headers: dict[str, str], about: About) -> None:
    headers["X-Lastgood-LVC"] = str(about.lvc)
    headers["X-Lastgood-Epoch"] = str(about.epoch)
    headers["X-Lastgood-Index"] = str(about.index)
    if about.uid is not None:
        headers["ETag"] = live_etag(about.uid, about.epoch, about.lvc)


def respond(answer: Answer, path: str = "", raw_query: str = "") -> web.Response:
    """Makes the response for any answer but a DataStream. `path` and `raw_query` of the request are needed for
    `Link`."""
    headers = {**ON_ALL, **base_headers(answer)}
    body = answer.body
    if isinstance(body, Read):
        held: Any = body  # nodes always set all members
        _tell_about(headers, About(held.lvc, held.epoch, held.index))
        _tell_bytes(headers, answer.status, held.etag, held.offset, len(held.data), held.size)
        return web.Response(status=answer.status, body=_as_bytes(held.data), headers=headers, content_type=BYTES_TYPE)
    if body is None:
        return web.Response(status=answer.status, headers=headers)
    if answer.next is not None:
        headers["Link"] = next_link(path, raw_query, answer.next)
    if isinstance(body, bytes):
        return web.Response(status=answer.status, body=body, headers=headers)
    headers["Content-Type"] = MEDIA_TYPE if answer.status >= 400 and is_problem(body) else JSON_TYPE
    return web.Response(status=answer.status, body=_encode(body), headers=headers)


def head_and_body(answer: Answer, *, closing: bool) -> tuple[bytes, bytes]:
    """Makes the response that `respond` would make for the load or save of a state. `closing`: it is the last one on
    its connection."""
    about, body = answer.about, answer.body
    first = _first_lines(answer.status, int(time()))
    is_usual = answer.status == 200 and not (closing or answer.replayed)
    if type(body) is bytes and is_usual and answer.headers and about and about.uid is None:
        return _LOADED % (first, about.lvc, about.epoch, about.index, len(body), _lines(answer.headers)), body
    headers = base_headers(answer)
    if body is None:
        body = b""
    elif not isinstance(body, bytes):
        headers["Content-Type"] = MEDIA_TYPE if answer.status >= 400 and is_problem(body) else JSON_TYPE
        body = _encode(body)
    if answer.status != 304:
        headers["Content-Length"] = str(len(body))
    if closing:
        headers["Connection"] = "close"
    return b"%b%b\r\n" % (first, _lines(headers)), body


def _lines(headers: Mapping[str, str]) -> bytes:
    lines = ""
    for name in headers:
        lines = f"{lines}{name}: {headers[name]}\r\n"
    return lines.encode()


@lru_cache(maxsize=16)
def _first_lines(status: int, wall_s: int) -> bytes:
    headers = {**ON_ALL, "Date": formatdate(wall_s, usegmt=True)}
    return f"HTTP/1.1 {status} {HTTPStatus(status).phrase}\r\n".encode() + _lines(headers)


async def tell_digest(response: web.Response) -> None:
    """Adds the digest of the body (RFC 9530), for clients that ask with `Want-Content-Digest`. Hashes a long body in a
    thread."""
    body = _as_bytes(response.body) if isinstance(response.body, bytes | memoryview) else b""
    digest = await asyncio.to_thread(sha256, body) if len(body) > HASHED_BYTES_MAX else sha256(body)
    response.headers["Content-Digest"] = f"sha-256=:{b64encode(digest.digest()).decode()}:"


def _as_bytes(held: bytes | memoryview) -> bytes:
    return held if isinstance(held, bytes) else bytes(held)


def _tell_bytes(headers: dict[str, str], status: int, etag: str, offset: int, length: int, size: int) -> None:
    headers["ETag"] = etag
    headers["Accept-Ranges"] = "bytes"
    headers["X-Content-Type-Options"] = "nosniff"
    if status == 206:
        headers["Content-Range"] = f"bytes {offset}-{offset + length - 1}/{size}"


def next_link(path: str, raw_query: str, following: str) -> str:
    """Makes `<path?query>; rel="next"`. Members of `following` replace those of the request."""
    query = dict(parse_qsl(raw_query, keep_blank_values=True))
    query.update(parse_qsl(following, keep_blank_values=True))
    return f'<{path}?{urlencode(query)}>; rel="next"'


async def send_stream(request: web.BaseRequest, answer: Answer, body: DataStream) -> web.StreamResponse:
    """Sends the chunks with a Content-Length. Breaks the connection if they end early, so that the client notices."""
    headers = {**ON_ALL, **base_headers(answer)}
    _tell_about(headers, body.about)
    _tell_bytes(headers, answer.status, body.etag, body.offset, body.length, body.size)
    response = web.StreamResponse(status=answer.status, headers=headers)
    response.content_type = BYTES_TYPE
    response.content_length = body.length
    sent = 0
    try:
        await response.prepare(request)
        if request.method != "HEAD":
            async for chunk in body.chunks:
                sent += len(chunk)
                await response.write(_as_bytes(chunk))
            if sent != body.length:
                raise RuntimeError(f"only {sent} of {body.length} bytes were sent")
    except ConnectionError:
        raise
    except Exception as error:
        _log.error("http.body_broken", sent_bytes=sent, length=body.length, error=error)
        abort(request)
        raise ConnectionResetError("the response body was interrupted") from error
    finally:
        await body.aclose()
    return response


def abort(request: web.BaseRequest) -> None:
    """Closes the connection at once, without sending buffered data."""
    transport: Any = request.transport
    if transport is not None:
        transport.abort()


# ------------------------------------------------------------------
# Server-sent events of `GET /v1/events`: one JSON object in each `data:` line, and comments while nothing happens.

EVENTS_TYPE: Final = "text/event-stream"
COMMENT: Final = b": still here\n\n"
STOPPING: Final = b": this node is stopping; reconnect to another node with Last-Event-ID\n\n"
BEHIND: Final = b": too slow: events that were not sent are no longer kept; read the state anew\n\n"


def wants_events(request: web.BaseRequest) -> bool:
    return any(
        part.split(";")[0].strip().lower() == EVENTS_TYPE
        for value in request.headers.getall("Accept", [])
        for part in value.split(",")
    )


class _Written:
    """Body of one response, with the time of the last write."""

    def __init__(self, response: web.StreamResponse) -> None:
        self._response = response
        self._time = asyncio.get_running_loop().time
        self._at = self._time()

    @property
    def silent_s(self) -> float:
        return self._time() - self._at

    async def write(self, piece: bytes) -> None:
        self._at = self._time()
        await self._response.write(piece)

    async def follow(self, feed: AsyncIterator[bytes]) -> None:
        async for events in feed:
            await self.write(events)


async def send_events(
    request: web.BaseRequest,
    feed: AsyncIterator[bytes],
    headers: dict[str, str],
    *,
    comment_s: float,
    stopping: asyncio.Future[None],
) -> web.StreamResponse:
    """Writes events until the feed ends, the client disconnects (ConnectionError) or `stopping` is done. Closes the
    feed."""
    response = web.StreamResponse(
        headers={
            **ON_ALL,
            **headers,
            "Content-Type": f"{EVENTS_TYPE}; charset=utf-8",
            "X-Accel-Buffering": "no",
        }
    )
    following: asyncio.Task[None] | None = None
    try:
        await response.prepare(request)
        body = _Written(response)
        await body.write(COMMENT)
        # One task and one wait for many events: all streams wait for the same `stopping`, and each new wait searches
        # its list.
        following = asyncio.create_task(body.follow(feed))
        ends: set[asyncio.Future[None]] = {following, stopping}
        while not (await asyncio.wait(ends, timeout=comment_s - body.silent_s, return_when=asyncio.FIRST_COMPLETED))[0]:
            if body.silent_s >= comment_s:
                await body.write(COMMENT)
        last_words = STOPPING
        try:
            if following.done():
                following.result()
        except FallenBehind:
            last_words = BEHIND
        await body.write(last_words)
    finally:
        if following is not None:
            following.cancel()
            await asyncio.gather(following, return_exceptions=True)
        close = getattr(feed, "aclose", None)
        if close is not None:
            await close()
    return response
