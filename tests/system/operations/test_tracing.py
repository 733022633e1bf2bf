"""A trace follows a call from the SDK to the disks of real nodes, which export their spans to a test collector."""

import json
import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.error import HTTPError
from urllib.request import Request, urlopen

import pytest

import lastgood
from lastgood_server.tools.local import LocalCluster
from tests.waiting import until

pytest.importorskip("opentelemetry.sdk", reason="the extra `tracing` is not installed")
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

pytestmark = pytest.mark.cluster
OWN = InMemorySpanExporter()


class Collector(ThreadingHTTPServer):
    """Takes OTLP. `spans` by name of the node."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Taker)
        self.spans: list[tuple[str, dict[str, Any]]] = []


class _Taker(BaseHTTPRequestHandler):
    server: Collector

    def do_POST(self) -> None:
        assert self.path == "/v1/traces"
        body = self.rfile.read(int(self.headers["Content-Length"]))
        for sent in json.loads(body)["resourceSpans"]:
            about = {one["key"]: one["value"]["stringValue"] for one in sent["resource"]["attributes"]}
            spans = [span for scope in sent["scopeSpans"] for span in scope["spans"]]
            self.server.spans += [(about["service.instance.id"], span) for span in spans]
        self.send_response(200)
        self.end_headers()

    def log_message(self, format: str, *args: object) -> None:
        pass


@pytest.fixture
def collector() -> Iterator[Collector]:
    with Collector() as made:
        thread = threading.Thread(target=made.serve_forever)
        thread.start()
        yield made
        made.shutdown()
        thread.join()


@pytest.fixture
def cluster(collector: Collector, started) -> LocalCluster:
    return started(nodes=3, settings={"trace_to": f"http://127.0.0.1:{collector.server_port}/", "trace_ratio": 0.0})


async def test_trace_of_a_write_has_a_span_for_each_stage(cluster: LocalCluster, collector: Collector) -> None:
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(OWN))
    trace.set_tracer_provider(provider)
    leader = until(cluster.leader)
    follower = next(node for node in cluster.nodes if node.id != leader)
    async with lastgood.connect(follower.http) as store:
        room = await store.space("traced", create=True)
        with trace.get_tracer("program").start_as_current_span("save") as mine:
            await room.write(0, b"seen")
        await room.write(0, b"not seen")  # outside of any span, and none is drawn
    cluster.stop()  # which sends what is left
    (call,) = (span for span in OWN.get_finished_spans() if span.name == "lastgood.putData")
    assert call.parent == mine.get_span_context()
    found = {(node, span["name"]): span for node, span in collector.spans}
    assert len(found) == len(collector.spans), "one write, and each part of it once"
    assert {span["traceId"] for span in found.values()} == {f"{call.context.trace_id:032x}"}

    def parent(node: str, name: str) -> str:
        return str(found.pop((node, name))["parentSpanId"])

    ids = {name: span["spanId"] for name, span in found.items()}
    assert parent(follower.id, "putData") == f"{call.context.span_id:016x}"
    assert parent(leader, "putData") == ids[follower.id, "putData"]
    assert parent(leader, "queue") == parent(leader, "commit") == ids[leader, "putData"]
    assert {parent(leader, name) for name in ("fsync", "majority", "apply")} == {ids[leader, "commit"]}
    assert not found


@pytest.mark.slow
def test_only_server_failures_mark_a_span_as_an_error(cluster: LocalCluster, collector: Collector) -> None:
    """The OpenTelemetry conventions for HTTP require this."""
    first = cluster.nodes[0]
    cluster.stop([node.id for node in cluster.nodes[1:]])
    for trace_id, path in (("a" * 32, "v1/spaces"), ("b" * 32, "v1/spaces/none?consistency=stale")):
        asked = Request(f"{first.http}/{path}", headers={"traceparent": f"00-{trace_id}-{'c' * 16}-01"})
        with pytest.raises(HTTPError) as raised:
            urlopen(asked, timeout=30)
        raised.value.close()
    cluster.stop()
    assert {span["traceId"]: span["status"] for _, span in collector.spans} == {"a" * 32: {"code": 2}, "b" * 32: {}}
