"""Connections over the limit receive 429, and the log reports their number."""

import asyncio
import io
import json
import logging

import pytest
from aiohttp import web

from lastgood_server.cluster.api.connections import ConnectionLimits, ConnectionServer
from lastgood_server.cluster.telemetry import logs as log
from lastgood_server.cluster.telemetry.metrics import Metrics

MOST = 16
MORE = 5


async def test_excess_connections_get_429_and_are_logged_in_aggregate(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    written = io.StringIO()
    monkeypatch.setattr(log._sink, "stream", written)

    async def never(request: web.BaseRequest) -> web.StreamResponse:
        await asyncio.Event().wait()
        raise AssertionError

    metrics = Metrics()
    server = ConnectionServer(never, metrics, ConnectionLimits(connections_max=MOST))
    listener = await asyncio.get_running_loop().create_server(server, "127.0.0.1", 0)
    port = listener.sockets[0].getsockname()[1]
    held = []
    with caplog.at_level(logging.ERROR, logger="asyncio"):
        for _ in range(MOST):
            _, writer = await asyncio.open_connection("127.0.0.1", port)
            writer.write(b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n")
            held.append(writer)
        for _ in range(MORE):
            reader, writer = await asyncio.open_connection("127.0.0.1", port)
            assert (await reader.read()).startswith(b"HTTP/1.1 429 ")
            writer.close()
        async with asyncio.timeout(20):
            while sum(json.loads(line)["count"] for line in written.getvalue().splitlines()) < MORE:
                await asyncio.sleep(0.05)
    assert metrics.counters["http_connections_refused"] == MORE
    assert {json.loads(line)["event"] for line in written.getvalue().splitlines()} == {"http.refused"}
    assert not caplog.records
    for writer in held:
        writer.close()
    listener.close()
    await server.close(0.1)
