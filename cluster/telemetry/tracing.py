"""Exports OpenTelemetry traces that show where a request spent its time.

Spans are created when a request completes, from timings that are recorded per batch, so the write path does not need to
know which requests are traced. When tracing is disabled, it costs one comparison per request. A request with a sampled
`traceparent` is always traced, whether it comes from a client or from a forwarding node.

A thread sends the spans to a collector as OTLP/JSON. The OpenTelemetry library would be about twenty times slower.
"""

import http.client
import re
import threading
import time
from collections import deque
from random import getrandbits, random
from typing import TYPE_CHECKING, Any, Final, NamedTuple

import msgspec

from lastgood.api.catalogue import OPERATIONS
from lastgood.connection.trust import create_tls_context
from lastgood_server.cluster.answer import Answer, Reply
from lastgood_server.cluster.config import collector_address
from lastgood_server.cluster.telemetry.logs import format_error_for_user, get_log

if TYPE_CHECKING:
    from lastgood_server.node.machine import StateMachine

WRITE_OPERATIONS: Final = frozenset(operation.id for operation in OPERATIONS if operation.changing)
TRACEPARENT_PATTERN: Final = re.compile(r"[0-9a-f]{2}-([0-9a-f]{32})-([0-9a-f]{16})-[0-9a-f]([0-9a-f])(?:-.*)?")
RECENT_SYNCS_MAX: Final = 16  # enough to cover the time that a batch is in flight, unless it is very slow
SPANS_MAX: Final = 20_000  # Spans are dropped while this many are waiting to be exported.
EXPORT_INTERVAL_S: Final = 1.0
EXPORT_TIMEOUT_S: Final = 2.0  # a collector that hangs must not delay the stop of a node
SPAN_KIND_SERVER = 2
SPAN_KIND_INTERNAL = 1
ERROR_STATUS: Final = {"code": 2}

log = get_log("cluster.tracing")


class Interval(NamedTuple):
    """A period of time, in nanoseconds since the Unix epoch."""

    start_ns: int
    end_ns: int


class Span(msgspec.Struct, rename="camel"):
    """A span in OTLP's JSON encoding, in which IDs are hexadecimal and 64-bit numbers are strings."""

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
    """Creates the spans of one node's requests on the event loop, and queues them for export."""

    def __init__(self, collector_url: str, sample_ratio: float, cluster_id: str, node_id: str) -> None:
        """`sample_ratio` is the fraction of requests without a `traceparent` that are traced."""
        self._sample_ratio = sample_ratio
        self._last_batch = self._last_apply = Interval(0, 0)
        self._recent_syncs: deque[Interval] = deque(maxlen=RECENT_SYNCS_MAX)
        resource = {"service.name": "lastgood", "service.namespace": cluster_id, "service.instance.id": node_id}
        self._exporter = SpanExporter(collector_url, resource)
        self.outgoing_traceparent: str | None = None
        """The `traceparent` to send if the request that is being dispatched is forwarded to the leader."""

    def start_span(self, op: str, traceparent: str | None, reply: Reply) -> Reply:
        """Starts the span of a request that is about to be dispatched.

        Returns a reply callback that also ends the span, or `reply` itself if the request is not sampled.
        """
        self.outgoing_traceparent = None
        match = TRACEPARENT_PATTERN.fullmatch(traceparent) if traceparent is not None else None
        if match is not None:
            trace_id, parent_id, flags = match.groups()
            is_sampled = int(flags, 16) & 1
            if not is_sampled:
                return reply
        elif random() < self._sample_ratio:
            trace_id = f"{getrandbits(128):032x}"
            parent_id = ""
        else:
            return reply
        span_id = _new_span_id()
        start_ns = time.time_ns()
        self.outgoing_traceparent = f"00-{trace_id}-{span_id}-01"

        def end_span_and_reply(answer: Answer) -> None:
            # A batch is recorded just before its replies, so a write that was not refused belongs to the last batch.
            if op in WRITE_OPERATIONS and self._last_batch.start_ns >= start_ns:
                self._add_write_spans(trace_id, span_id, start_ns)
            status_attribute = {"key": "http.response.status_code", "value": {"intValue": str(answer.status)}}
            # OpenTelemetry's HTTP conventions do not treat a 4xx status as an error of the server span.
            status = ERROR_STATUS if answer.status >= 500 else {}
            self._add_span(
                trace_id,
                span_id,
                parent_id,
                op,
                Interval(start_ns, time.time_ns()),
                SPAN_KIND_SERVER,
                [status_attribute],
                status,
            )
            reply(answer)

        return end_span_and_reply

    def _add_write_spans(self, trace_id: str, request_span_id: str, start_ns: int) -> None:
        """Adds a child span for each stage of a write."""
        batch = self._last_batch
        commit_span_id = _new_span_id()
        self._add_span(trace_id, _new_span_id(), request_span_id, "queue", Interval(start_ns, batch.start_ns))
        self._add_span(trace_id, commit_span_id, request_span_id, "commit", batch)
        sync = next((sync for sync in self._recent_syncs if sync.start_ns >= batch.start_ns), None)
        if sync is not None:
            self._add_span(trace_id, _new_span_id(), commit_span_id, "fsync", sync)
        if self._last_apply.start_ns >= batch.start_ns:
            self._add_span(
                trace_id,
                _new_span_id(),
                commit_span_id,
                "majority",
                Interval(batch.start_ns, self._last_apply.start_ns),
            )
            self._add_span(trace_id, _new_span_id(), commit_span_id, "apply", self._last_apply)

    def _add_span(
        self,
        trace_id: str,
        span_id: str,
        parent_id: str,
        name: str,
        interval: Interval,
        kind: int = SPAN_KIND_INTERNAL,
        attributes: list[dict[str, Any]] | None = None,
        status: dict[str, int] | None = None,
    ) -> None:
        if len(self._exporter.spans) < SPANS_MAX:
            start_ns, end_ns = map(str, interval)
            self._exporter.spans.append(
                Span(trace_id, span_id, parent_id, name, kind, start_ns, end_ns, attributes or [], status or {})
            )

    def record_batch(self, seconds: float) -> None:
        """Records a batch that has just been applied, `seconds` after it was proposed."""
        self._last_batch = _interval_ending_now(seconds)

    def record_sync(self, seconds: float) -> None:
        """Records a journal sync that has just completed."""
        self._recent_syncs.append(_interval_ending_now(seconds))

    def instrument_apply(self, machine: StateMachine) -> None:
        """Measures each `apply` of the state machine from now on."""
        apply = machine.apply

        def timed_apply(*entry: Any) -> Any:
            start_ns = time.time_ns()
            result = apply(*entry)
            self._last_apply = Interval(start_ns, time.time_ns())
            return result

        machine.apply = timed_apply  # type: ignore[method-assign, assignment]

    def close(self) -> None:
        """Sends the last spans, if the collector accepts them quickly."""
        self._exporter.close()


class SpanExporter:
    """Sends queued spans every second from a thread. Rejected spans are dropped, with one warning per outage."""

    def __init__(self, collector_url: str, resource: dict[str, str]) -> None:
        self.spans: deque[Span] = deque()
        self._collector = collector_address(collector_url)
        self._resource_attributes = [{"key": name, "value": {"stringValue": value}} for name, value in resource.items()]
        self._failing = False
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name="tracing", daemon=True)
        self._thread.start()

    def _run(self) -> None:
        while not self._stopping.wait(EXPORT_INTERVAL_S):
            self._send()
        self._send()

    def _send(self) -> None:
        spans = [self.spans.popleft() for _ in range(len(self.spans))]
        if not spans:
            return
        scopes = [{"scope": {"name": "lastgood"}, "spans": spans}]
        resource_spans = {"resource": {"attributes": self._resource_attributes}, "scopeSpans": scopes}
        body = msgspec.json.encode({"resourceSpans": [resource_spans]})
        try:
            status = self._post(body)
            failure = "" if status < 300 else f"status {status}"
        except (OSError, ValueError, http.client.HTTPException) as error:
            failure = format_error_for_user(error) or type(error).__name__
        if failure and not self._failing:
            log.warning("tracing.not_taken", why=failure)
        self._failing = bool(failure)

    def _post(self, body: bytes) -> int:
        collector = self._collector
        connection = http.client.HTTPConnection(collector.host, collector.port, timeout=EXPORT_TIMEOUT_S)
        if collector.tls:
            connection = http.client.HTTPSConnection(
                collector.host, collector.port, timeout=EXPORT_TIMEOUT_S, context=create_tls_context()
            )
        try:
            connection.request("POST", collector.path, body, {"Content-Type": "application/json"})
            return connection.getresponse().status
        finally:
            connection.close()

    def close(self) -> None:
        self._stopping.set()
        self._thread.join(2 * EXPORT_TIMEOUT_S)


def _new_span_id() -> str:
    return f"{getrandbits(64):016x}"


def _interval_ending_now(seconds: float) -> Interval:
    now = time.time_ns()
    return Interval(now - int(seconds * 1e9), now)
