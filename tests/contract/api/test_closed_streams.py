"""A closed WebSocket is freed without the garbage collector, which rarely examines old objects on a quiet node."""

import asyncio
import gc
import weakref
from collections.abc import Iterator

import pytest

from lastgood.api.operation import HOLDER
from lastgood_server.cluster.api.connections import HttpConnection
from lastgood_server.cluster.api.stream import StreamSession


@pytest.fixture
def without_collector() -> Iterator[None]:
    gc.disable()
    yield
    gc.enable()


@pytest.mark.parametrize("is_orderly", [True, False], ids=["closed", "aborted"])
@pytest.mark.parametrize("headers", [{}, {HOLDER: "0123456789abcdef"}], ids=["client", "holder"])
async def test_closed_stream_leaves_no_reference_cycle(door, without_collector, monkeypatch, headers, is_orderly):
    references = []
    connection_ids = set()
    run = StreamSession.run

    async def record_and_run(session: StreamSession) -> None:
        references.extend([weakref.ref(session), weakref.ref(session._socket)])
        connection_ids.add(id(session._connection))  # it does not support weak references
        await run(session)

    def is_freed() -> bool:
        has_connection = any(type(item) is HttpConnection and id(item) in connection_ids for item in gc.get_objects())
        return not has_connection and all(reference() is None for reference in references)

    monkeypatch.setattr(StreamSession, "run", record_and_run)
    socket = await door.http.ws_connect(door.url("/v1/stream"), headers=headers, autoping=False)
    await socket.ping()
    await socket.receive()
    if not is_orderly:
        socket._response.connection.transport.abort()
    await socket.close()

    assert references
    async with asyncio.timeout(20):
        while not is_freed():
            await asyncio.sleep(0.05)
