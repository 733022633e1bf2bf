"""Nodes and the SDK reset a connection that they abandon, so that no request on it is delivered after a partition."""

import asyncio
import select
import socket
import ssl
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
import uvloop
from aiohttp import web

import lastgood
from lastgood_server.cluster.consensus.frames import EntryEncoder
from lastgood_server.cluster.consensus.peer_session import PeerSession
from lastgood_server.cluster.dialler import connect
from lastgood_server.cluster.service.peers import forward
from lastgood_server.cluster.service.peers.forward import MESSAGE_BYTES_MAX, Forwarder
from lastgood_server.tools import certs
from tests.waiting import eventually

pytestmark = [
    pytest.mark.parametrize("run", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"]),
    pytest.mark.parametrize("scheme", ["http", "https"]),
]
# Only the deadline of a call, or the end of the client, makes it give up.
PATIENT = lastgood.Timing(timeout_s=60, connect_s=2, heartbeat_s=60, stall_s=60)


class Partition:
    """A TCP proxy in front of a silent WebSocket server. After `cut`, it only observes how senders close."""

    def __init__(self, scheme: str, directory: Path) -> None:
        certs.create_certificates(directory, {"n1": ["127.0.0.1"]}, now=certs.utc_now())
        self.cafile = directory / certs.CA_CERT
        self.client_tls = self.server_tls = None
        if scheme == "https":
            self.client_tls = ssl.create_default_context(cafile=self.cafile)
            self.server_tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
            self.server_tls.load_cert_chain(directory / "n1.pem", directory / "n1.key")
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.listener.setblocking(False)
        self.address = self.listener.getsockname()
        self.url = f"{scheme}://127.0.0.1:{self.address[1]}"
        self.senders: list[socket.socket] = []
        self.has_request = asyncio.Event()
        self._receivers: list[socket.socket] = []
        self._tasks: list[asyncio.Task] = []

    def cut(self) -> None:
        for task in self._tasks:
            task.cancel()

    def was_reset(self) -> bool:
        poll = select.poll()
        poll.register(self.senders[0], select.POLLHUP)  # An orderly close does not cause this event.
        return bool(poll.poll(0))

    async def _serve(self, request: web.BaseRequest) -> web.StreamResponse:
        if request.path != "/v1/stream":
            self.has_request.set()
            await asyncio.Event().wait()
        websocket = web.WebSocketResponse(max_msg_size=0)
        await websocket.prepare(request)
        async for _ in websocket:
            self.has_request.set()
        return websocket

    async def _copy(self, source: socket.socket, target: socket.socket) -> None:
        loop = asyncio.get_running_loop()
        with suppress(OSError):
            while received := await loop.sock_recv(source, 65536):
                await loop.sock_sendall(target, received)

    async def _accept(self, server_address: tuple[str, int]) -> None:
        while True:
            sender, _ = await asyncio.get_running_loop().sock_accept(self.listener)
            receiver = socket.create_connection(server_address)
            receiver.setblocking(False)
            self.senders.append(sender)
            self._receivers.append(receiver)
            self._tasks += [asyncio.create_task(self._copy(*ends)) for ends in ((sender, receiver), (receiver, sender))]

    @asynccontextmanager
    async def serving(self) -> AsyncIterator[None]:
        runner = web.ServerRunner(web.Server(self._serve, handler_cancellation=True), shutdown_timeout=0.1)
        await runner.setup()
        await web.TCPSite(runner, "127.0.0.1", 0, ssl_context=self.server_tls).start()
        self._tasks.append(asyncio.create_task(self._accept(runner.addresses[0])))
        try:
            yield
        finally:
            self.cut()
            await asyncio.gather(*self._tasks, return_exceptions=True)
            for sock in (self.listener, *self.senders, *self._receivers):
                sock.close()
            await runner.cleanup()


@pytest.fixture
def partition(scheme, tmp_path):
    return Partition(scheme, tmp_path)


def forwarder_through(partition: Partition, **options) -> Forwarder:
    return Forwarder(
        node_id="n2", url_of=lambda _: partition.url, tls=partition.client_tls, connect_timeout_s=10, **options
    )


@pytest.mark.parametrize("reason", ["missing pong", "new leader"])
def test_follower_resets_an_abandoned_link(run, partition, reason):
    async def scenario():
        async with partition.serving():
            forwarder = forwarder_through(
                partition, timeout_s=60, ping_interval_s=1 if reason == "missing pong" else 60
            )
            response = asyncio.get_running_loop().create_future()
            forwarder.call("n1", "postRollback", {}, response.set_result)
            await partition.has_request.wait()
            partition.cut()
            if reason == "new leader":
                forwarder.drop_former_leaders("n3", is_responsive=lambda _: False)
            assert (await response).status == 504
            await eventually(partition.was_reset)
            await forwarder.close()

    run(scenario())


def test_timeout_of_a_request_does_not_close_a_link_that_responds(run, partition):
    async def scenario():
        async with partition.serving():
            forwarder = forwarder_through(partition, timeout_s=0.05)
            responses = asyncio.Queue()
            forwarder.call("n1", "postRollbacks", {}, lambda _: None)  # This operation has a longer timeout.
            await partition.has_request.wait()
            for _ in range(2):
                forwarder.call("n1", "postRollback", {}, responses.put_nowait)
                assert "no response within" in (await responses.get()).body["detail"]
            assert (len(partition.senders), partition.was_reset()) == (1, False)
            await forwarder.close()

    run(scenario())


@pytest.mark.slow
def test_kernel_drops_a_link_whose_large_request_is_not_received(run, partition):
    async def scenario():
        async with partition.serving():
            forwarder = forwarder_through(partition, timeout_s=1)
            response = asyncio.get_running_loop().create_future()
            forwarder.call("n1", "postRollbacks", {"data": bytes(MESSAGE_BYTES_MAX)}, response.set_result)
            await partition.has_request.wait()
            partition.cut()
            forwarder.call("n1", "postTx", {"data": bytes(8 * MESSAGE_BYTES_MAX)}, lambda _: None)
            assert (await asyncio.wait_for(response, forward.LARGE_LINK_PING_INTERVAL_S / 2)).status == 504
            await forwarder.close()

    run(scenario())


@pytest.mark.parametrize("is_caller", [True, False])
def test_raft_connection_is_reset_if_it_has_carried_relayed_requests(run, partition, is_caller):
    async def scenario():
        async with partition.serving():
            network = SimpleNamespace(on_open=lambda _: None, on_lost=lambda *_: None)
            session = PeerSession(network, EntryEncoder(), time.monotonic, "n1")
            await connect(session, partition.address, tls=partition.client_tls, timeout_s=10)
            await eventually(lambda: partition.senders)
            partition.cut()
            session.send({"type": "relay", "stream": 1, "caller": is_caller, "data": b"request", "more": False})
            session.close("silent")
            await session.lost.wait()
            if is_caller:
                await eventually(partition.was_reset)
            elif partition.client_tls is None:  # Unread session tickets of TLS can cause a reset too.
                assert not partition.was_reset()

    run(scenario())


def test_sdk_resets_a_silent_link(run, partition):
    async def scenario():
        timing = replace(PATIENT, heartbeat_s=0.4)
        async with (
            partition.serving(),
            lastgood.connect(partition.url, cafile=partition.cafile, timing=timing) as store,
        ):
            call = asyncio.ensure_future(store.cluster())
            await partition.has_request.wait()
            partition.cut()
            call.cancel()
            await eventually(partition.was_reset)

    run(scenario())


def test_closing_sdk_resets_an_abandoned_link(run, partition):
    async def scenario():
        timing = replace(PATIENT, heartbeat_s=0.4)
        async with partition.serving():
            async with lastgood.connect(partition.url, cafile=partition.cafile, timing=timing) as store:
                call = asyncio.ensure_future(store.cluster())
                await partition.has_request.wait()
                partition.cut()
                await eventually(lambda: store.stream._link is None)
                assert not partition.was_reset()  # The response may still arrive.
            await eventually(partition.was_reset)
            with pytest.raises(lastgood.Unavailable):
                await call

    run(scenario())


def test_sdk_resets_the_connection_of_an_abandoned_http_request(run, partition):
    async def scenario():
        async with (
            partition.serving(),
            lastgood.connect(partition.url, cafile=partition.cafile, timing=PATIENT) as store,
        ):
            request = asyncio.create_task(store.door.request("PUT", "/v1/kv/key", body=b"late", changing=True))
            await partition.has_request.wait()
            partition.cut()
            request.cancel()
            await eventually(partition.was_reset)

    run(scenario())
