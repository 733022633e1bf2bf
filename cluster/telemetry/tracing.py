"""Traces single requests for OpenTelemetry, to show where a write has waited. Switched off, it costs one comparison for
each request.

Spans are made when a request has been answered, from times noted for whole batches, so the path of a write does not
know of them. A sampled `traceparent` is always followed, from programs and from nodes that pass requests on. A thread
sends the spans to a collector, as OTLP in JSON. OpenTelemetry's own library would take some twenty times as long.
"""

from __future__ import annotations

import http.client
import re
import ssl
import threading
import time
from collections import deque
from random import getrandbits, random
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from lastgood.api import OPERATIONS
from lastgood_server.cluster.answer import Answer, Reply
from lastgood_server.cluster.config import collector_address
from lastgood_server.cluster.telemetry.logs import get_log, plain

if TYPE_CHECKING:
    from lastgood_server.node.machine import StateMachine

CHANGING: Final = frozenset(row.id for row in OPERATIONS if row.changing)
PARENT: Final = re.compile(r"[0-9a-f]{2}-([0-9a-f]{32})-([0-9a-f]{16})-[0-9a-f]([0-9a-f])(?:-.*)?")
SYNCS_KEPT: Final = 16  # more than can happen while a batch is on its way, except for very long ones
SPANS_MAX: Final = 20_000  # waiting to be sent; further ones are dropped
SEND_EVERY_S: Final = 1.0
SEND_S: Final = 2.0  # a collector that hangs must not delay the stop of a node
SERVER, INTERNAL = 2, 1
ERROR: Final = {"code": 2}

log = get_log("cluster.tracing")


class Stage(NamedTuple):
    """Start and end of something that took time, in ns since 1970."""

    began: int
    ended: int


class Span(msgspec.Struct, rename="camel"):
    """Span in the JSON form of OTLP: ids in hex, 64-bit numbers as text."""

    trace_id: str
    span_id: str
    parent_span_id: str
    name: str
    kind: int
    start_time_unix_nano: str
    end_time_unix_nano: str
    attributes: list[dict[str, Any]]
    status: dict[str, int]


class Tracer:
    """Traces requests of one node. Loop thread only; a thread of its own sends the spans."""

    def __init__(self, to: str, ratio: float, cluster_id: str, node_id: str) -> None:
        """`to`: URL of a collector. `ratio`: share of traced requests among those without a `traceparent`."""
        self._ratio = ratio
        self._batch = self._apply = Stage(0, 0)
        self._syncs: deque[Stage] = deque(maxlen=SYNCS_KEPT)
        about = {"service.name": "lastgood", "service.namespace": cluster_id, "service.instance.id": node_id}
        self._sender = Sender(to, about)
        self.passing: str | None = None
        """The `traceparent` of the request that is being dispatched, for who passes it on."""

    def follow(self, op: str, parent: str | None, reply: Reply) -> Reply:
        """Begins the span of a request that is about to be dispatched. Returns a reply that also ends the span, or the
        same reply if the request is not traced."""
        self.passing = None
        known = PARENT.fullmatch(parent) if parent is not None else None
        if not (int(known[3], 16) & 1 if known is not None else random() < self._ratio):
            return reply
        trace, above = (known[1], known[2]) if known is not None else (f"{getrandbits(128):032x}", "")
        own, began = _new_id(), time.time_ns()
        self.passing = f"00-{trace}-{own}-01"

        def answered(answer: Answer) -> None:
            # A batch is noted right before its replies. The answer to a write is one of these, or a refusal.
            if op in CHANGING and self._batch.began >= began:
                self._tell(trace, own, began)
            about = {"key": "http.response.status_code", "value": {"intValue": str(answer.status)}}
            # By OpenTelemetry's conventions for HTTP, an error of the client (4xx) is no error of the server.
            status = ERROR if answer.status >= 500 else {}
            self._add(trace, own, above, op, Stage(began, time.time_ns()), SERVER, [about], status)
            reply(answer)

        return answered

    def _tell(self, trace: str, request: str, began: int) -> None:
        """Adds spans for the stages in which a write has waited."""
        batch, commit = self._batch, _new_id()
        self._add(trace, _new_id(), request, "queue", Stage(began, batch.began))
        self._add(trace, commit, request, "commit", batch)
        sync = next((sync for sync in self._syncs if sync.began >= batch.began), None)
        if sync is not None:
            self._add(trace, _new_id(), commit, "fsync", sync)
        if self._apply.began >= batch.began:
            self._add(trace, _new_id(), commit, "majority", Stage(batch.began, self._apply.began))
            self._add(trace, _new_id(), commit, "apply", self._apply)

    def _add(
        self,
        trace: str,
        own: str,
        above: str,
        name: str,
        stage: Stage,
        kind: int = INTERNAL,
        attributes: list[dict[str, Any]] | None = None,
        status: dict[str, int] | None = None,
    ) -> None:
        if len(self._sender.spans) < SPANS_MAX:
            began, ended = map(str, stage)
            self._sender.spans.append(Span(trace, own, above, name, kind, began, ended, attributes or [], status or {}))

    def batch_done(self, seconds: float) -> None:
        """Notes a batch that was just applied, and the time since it was proposed."""
        self._batch = _until_now(seconds)

    def synced(self, seconds: float) -> None:
        self._syncs.append(_until_now(seconds))

    def time(self, machine: StateMachine) -> None:
        """Measures each `apply` of the state machine from now on."""
        apply = machine.apply

        def looked_at(*entry: Any) -> Any:
            began = time.time_ns()
            result = apply(*entry)
            self._apply = Stage(began, time.time_ns())
            return result

        machine.apply = looked_at  # type: ignore[method-assign, assignment]

    def close(self) -> None:
        """Sends the last spans, if the collector accepts them quickly."""
        self._sender.close()


class Sender:
    """Sends spans every second. Those that a collector does not accept are lost, which is logged once."""

    def __init__(self, to: str, about: dict[str, str]) -> None:
        self.spans: deque[Span] = deque()
        self._to = collector_address(to)
        self._about = [{"key": name, "value": {"stringValue": value}} for name, value in about.items()]
        self._failing = False
        self._ending = threading.Event()
        self._thread = threading.Thread(target=self._work, name="tracing", daemon=True)
        self._thread.start()

    def _work(self) -> None:
        while not self._ending.wait(SEND_EVERY_S):
            self._send()
        self._send()

    def _send(self) -> None:
        spans = [self.spans.popleft() for _ in range(len(self.spans))]
        if not spans:
            return
        scopes = [{"scope": {"name": "lastgood"}, "spans": spans}]
        sent = {"resource": {"attributes": self._about}, "scopeSpans": scopes}
        body = msgspec.json.encode({"resourceSpans": [sent]})
        try:
            status = self._post(body)
            why = "" if status < 300 else f"status {status}"
        except (OSError, ValueError, http.client.HTTPException) as error:
            why = plain(error) or type(error).__name__
        if why and not self._failing:
            log.warning("tracing.not_taken", why=why)
        self._failing = bool(why)

    def _post(self, body: bytes) -> int:
        to = self._to
        connection = http.client.HTTPConnection(to.host, to.port, timeout=SEND_S)
        if to.tls:
            context = ssl.create_default_context()
            connection = http.client.HTTPSConnection(to.host, to.port, timeout=SEND_S, context=context)
        try:
            connection.request("POST", to.path, body, {"Content-Type": "application/json"})
            return connection.getresponse().status
        finally:
            connection.close()

    def close(self) -> None:
        self._ending.set()
        self._thread.join(2 * SEND_S)


def _new_id() -> str:
    return f"{getrandbits(64):016x}"


def _until_now(seconds: float) -> Stage:
    now = time.time_ns()
    return Stage(now - int(seconds * 1e9), now)
