"""Relays the connections of one client to the nodes, so that the client can be cut off."""

import asyncio
from contextlib import suppress
from functools import partial
from urllib.parse import urlsplit

CHUNK_BYTES = 1 << 16


class ClientRelay:
    """A cut is the worst case for a holder: the nodes see its connections close, while it sees only silence."""

    def __init__(self) -> None:
        self._is_cut = False
        self._servers: list[asyncio.Server] = []
        self._to_client: set[asyncio.StreamWriter] = set()
        self._to_nodes: set[asyncio.StreamWriter] = set()

    async def listen(self, node_url: str) -> str:
        """Returns a URL that leads to this node."""
        server = await asyncio.start_server(partial(self._relay, node_url), "127.0.0.1", 0)
        self._servers.append(server)
        return f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}"

    def cut(self) -> None:
        self._is_cut = True
        _abort_all(self._to_nodes)

    def heal(self) -> None:
        self._is_cut = False
        _abort_all(self._to_client)

    def close(self) -> None:
        for server in self._servers:
            server.close()
        self.cut()
        _abort_all(self._to_client)

    async def _relay(self, node_url: str, from_client: asyncio.StreamReader, to_client: asyncio.StreamWriter) -> None:
        self._to_client.add(to_client)
        if self._is_cut:
            return
        address = urlsplit(node_url)
        try:
            from_node, to_node = await asyncio.open_connection(address.hostname, address.port)
        except OSError:
            to_client.transport.abort()
            return
        self._to_nodes.add(to_node)
        await asyncio.gather(self._copy(from_client, to_node), self._copy(from_node, to_client))

    async def _copy(self, source: asyncio.StreamReader, target: asyncio.StreamWriter) -> None:
        with suppress(OSError):
            while (chunk := await source.read(CHUNK_BYTES)) and not self._is_cut:
                target.write(chunk)
                await target.drain()
        if not self._is_cut:
            target.close()


def _abort_all(writers: set[asyncio.StreamWriter]) -> None:
    for writer in writers:
        writer.transport.abort()
    writers.clear()
