"""Parses the usual loads and saves of a state without aiohttp, which takes longer than the rest of such a request.

A request takes this shortcut only if its header lines are those of an earlier one on its connection, which aiohttp has
parsed and the API has accepted. So everything that depends on these lines (host, token, media type) was checked. Only
the length, the condition and the idempotency key may differ. aiohttp gets every request that is unusual in any way.
"""

from __future__ import annotations

import re
from codecs import BOM_UTF8
from collections.abc import Sequence
from functools import lru_cache
from typing import Any, Final, NamedTuple

from lastgood.requests import GetState, PutState
from lastgood_server.cluster.answer import Client, ProblemError
from lastgood_server.cluster.api.access import Caller
from lastgood_server.cluster.api.requests import BINDERS

HEADS_MAX: Final = 4  # remembered for each connection
# Headers that mean the same for every request, and change nothing in its answer.
STEADY: Final = frozenset(
    {b"host", b"user-agent", b"authorization", b"content-type", b"connection"}
    | {b"accept", b"accept-encoding", b"accept-language", b"sec-fetch-mode"}
)
VARYING: Final = frozenset({b"content-length", b"if-match", b"if-none-match", b"idempotency-key"})

_LINE: Final = re.compile(
    rb"(GET|PUT) /v1/spaces/([A-Za-z0-9][A-Za-z0-9._-]{0,127})/state(?:\?([A-Za-z0-9._~%@:/=&+-]{1,256}))? HTTP/1\.1"
).match
# A line in any other form stays among the steady ones, and so makes the head an unknown one.
_SPLIT: Final = re.compile(
    rb"\r\n(?i:(content-length(?=: [0-9]{1,5}\r)|if-(?:none-)?match(?=: \"[0-9a-f-]{1,64}\"\r)|idempotency-key))"
    rb": ([!-~]{1,128})(?=\r\n)"
).split


class Sender(NamedTuple):
    """Client that sends a known head."""

    caller: Caller
    client: Client


class Shortcut:
    """Heads that one connection has sent, each with its method and without the varying lines."""

    __slots__ = ("_senders",)

    def __init__(self) -> None:
        self._senders: dict[tuple[bytes, bytes], Sender] = {}

    def learn(self, method: str, headers: Sequence[tuple[bytes, bytes]], sender: Sender) -> None:
        """Remembers the head of a load or save that has passed all checks, unless it has unusual lines."""
        steady = [line for line in headers if line[0].lower() not in VARYING]
        if all(name.lower() in STEADY for name, _ in steady):
            if len(self._senders) >= HEADS_MAX:
                self._senders.clear()
            self._senders[method.encode(), b"".join([b"\r\n%b: %b" % line for line in steady]) + b"\r\n"] = sender

    def parse(self, data: bytes) -> tuple[GetState | PutState, Sender] | None:
        """Returns the request and its sender, if `data` is exactly one request with a known head."""
        line, stop = _LINE(data), data.find(b"\r\n\r\n") + 2
        if line is None or stop < 2:
            return None
        method, space, query = line.groups()
        head = data[line.end() : stop]
        given: dict[bytes, bytes] = {}
        if (sender := self._senders.get((method, head))) is None:
            parts = _SPLIT(head)
            given = dict(zip(map(bytes.lower, parts[1::3]), parts[2::3], strict=True))
            sender = self._senders.get((method, b"".join(parts[::3])))
            if sender is None or len(given) != len(parts) // 3:
                return None
        members = _query_members(method, query) if query else {}
        if members is None or len(data) != stop + 2 + (int(given.pop(b"content-length", 0)) if method == b"PUT" else 0):
            return None
        asked: GetState | PutState
        if method == b"GET":
            asked = GetState(space=space.decode(), **members)
            if given:
                asked.if_none_match = _text(given.pop(b"if-none-match", None))
        else:
            asked = PutState(space=space.decode(), data=data[stop + 2 :].removeprefix(BOM_UTF8), **members)
            if given:
                asked.if_match = _text(given.pop(b"if-match", None))
                asked.idempotency_key = _text(given.pop(b"idempotency-key", None))
        return None if given else (asked, sender)


def _text(value: bytes | None) -> str | None:
    return None if value is None else value.decode()


@lru_cache(maxsize=1_024)
def _query_members(method: bytes, query: bytes) -> dict[str, Any] | None:
    """Returns the arguments that a query gives, None if it is refused."""
    binder = BINDERS["getState" if method == b"GET" else "putState"]
    body: dict[str, Any] = {} if method == b"GET" else {"data": b""}
    try:
        asked = binder.bind({"space": "any"}, query.decode(), (), b"", **body)
    except ProblemError:
        return None
    return {name: getattr(asked, name) for name in binder.operation.query}
