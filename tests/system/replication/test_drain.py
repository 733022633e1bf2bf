"""A stopping node transfers leadership and completes its open requests, so SDK clients see no errors."""

import asyncio
import http.client
import os
import signal
import socket
import time
from contextlib import ExitStack
from urllib.parse import urlsplit

import aiohttp
import pytest

from lastgood_server.node.checkpoint.verify import verify
from lastgood_server.tools.local import LocalCluster
from lastgood_server.wal.disk import RealDisk
from tests.system.contract_client import get_json
from tests.system.users import Writer, metric
from tests.waiting import until

pytestmark = pytest.mark.cluster
WRITERS = 6
BLOCKED_DRAIN_MS = 60_000
# A leader that hears nobody would step down after some seconds, and end the write that its drain is to wait for.
SETTINGS = {"drain_ms": BLOCKED_DRAIN_MS, "leader_fallback_ms": BLOCKED_DRAIN_MS}


@pytest.fixture
def running(started) -> LocalCluster:
    """Each test has its own cluster, so that no other client affects the count of open requests."""
    return started(nodes=3, settings=SETTINGS)


def test_rolling_restart_fails_no_request_and_loses_no_write(running: LocalCluster) -> None:
    with ExitStack() as writing:
        writers = [writing.enter_context(Writer(running.endpoints, f"w{number}")) for number in range(WRITERS)]
        for node_id in running.ids:
            process = running._children[node_id]
            assert (running.stop([node_id]), process.returncode) == ([], 0), f"{node_id} had to be killed"
            running.restart(node_id)
            running.wait_ready()
            for writer in writers:
                writer.goes_on()


def ask(connection: http.client.HTTPConnection, target: str) -> tuple[int, str, bytes]:
    connection.request("GET", target)
    answer = connection.getresponse()
    return answer.status, answer.headers.get("Connection", ""), answer.read()


def test_stopped_node_has_nothing_to_replay(started) -> None:
    cluster = started()
    with Writer(cluster.endpoints) as writer:
        writer.goes_on()
    applied = metric(cluster.endpoints[0], "applied_index")
    cluster.stop()
    assert verify(RealDisk(), cluster.node("n1").data).checkpoint_index >= applied > 20


@pytest.mark.slow
async def test_drain_waits_for_open_requests_until_a_second_signal(running: LocalCluster) -> None:
    leader = until(running.leader, "nobody leads")
    get_json(f"{running.node(leader).http}/v1/spaces/w0", {}, "PUT")
    where = urlsplit(running.node(leader).http)
    kept = http.client.HTTPConnection(where.hostname or "", where.port, timeout=60)
    assert ask(kept, "/readyz")[0] == 200
    process = running._children[leader]
    async with aiohttp.ClientSession() as session:
        stream = await session.ws_connect(f"{running.node(leader).http}/v1/stream")
        events = await session.get(f"{running.node(leader).http}/v1/events", headers={"Accept": "text/event-stream"})
        for other in running.ids:
            if other != leader:
                running.pause(other)  # the write below stays open: nobody acknowledges it
        before = metric(running.node(leader).http, "http_requests_open")
        open_write = asyncio.create_task(
            session.put(f"{running.node(leader).http}/v1/spaces/w0/data?offset=0", data=b"x" * 8)
        )
        while metric(running.node(leader).http, "http_requests_open") == before:
            await asyncio.sleep(0.01)
        os.kill(process.pid, signal.SIGTERM)
        async with asyncio.timeout(50):
            while True:
                try:
                    with socket.create_connection((where.hostname, where.port), timeout=1):
                        await asyncio.sleep(0.01)
                except OSError:
                    break
            status, connection, body = ask(kept, "/readyz")
            assert (status, connection, b"draining" in body) == (503, "close", True)
            message = await stream.receive()
            assert (message.type, stream.close_code) == (aiohttp.WSMsgType.CLOSE, 1001)
            assert b"Last-Event-ID" in await events.content.read()
        assert process.poll() is None, "it did not wait for the open write"
        started = time.monotonic()
        os.kill(process.pid, signal.SIGTERM)
        assert await asyncio.to_thread(process.wait, 50) == 0
        assert time.monotonic() - started < BLOCKED_DRAIN_MS / 1000 / 2, "the second signal changed nothing"
        answer = await asyncio.wait_for(open_write, 50)
        assert answer.status in (503, 504)
