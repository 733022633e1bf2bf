"""The chaos clients must never report a request as refused if it may have been applied."""

import asyncio

import pytest

from lastgood_server.chaos.clients.http_client import SingleAttemptClient


@pytest.mark.parametrize("method", ["POST", "PUT", "DELETE"])
async def test_a_request_to_a_node_that_dies_before_it_responds_has_an_unknown_outcome(method):
    async def respond_once(reader, writer):
        await reader.readuntil(b"\r\n\r\n")
        writer.write(b"HTTP/1.1 200 OK\r\nContent-Length: 0\r\n\r\n")
        await reader.readuntil(b"\r\n\r\n")
        server.close()
        writer.close()

    server = await asyncio.start_server(respond_once, "127.0.0.1", 0)
    async with SingleAttemptClient(
        {"n1": f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"}, timeout_s=30
    ) as client:
        assert (await client.get("n1", "/")).outcome == "ok"
        assert (await client.request(method, "n1", "/")).outcome == "unknown"
        assert (await client.request("POST", "n1", "/")).outcome == "refused"
