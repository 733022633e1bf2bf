"""Runs the proxies of `lastgood up --chaos` in the background. tools/local_proxies.py starts, controls and stops it.

python -m lastgood_server.chaos.network.daemon DIR/proxies
"""

import asyncio
import json
import os
import socket
import sys
from contextlib import closing
from pathlib import Path
from typing import Any

import uvloop

from lastgood_server.chaos.network.proxy import HOST, ProxyNetwork
from lastgood_server.cluster.storage.directory_lock import DirectoryLock
from lastgood_server.tools.local_proxies import CONTROL_SOCKET, LINKS_FILE


def _bind(port: int) -> int:
    with socket.socket() as listener:
        # After a restart, the daemon must reuse the ports that the running nodes dial.
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind((HOST, port))
        return listener.detach()


async def serve(links: list[dict[str, Any]]) -> None:
    network = ProxyNetwork(asyncio.get_running_loop())
    request_lock = asyncio.Lock()
    await network.handle({"links": [link | {"fd": _bind(link["port"])} for link in links]})

    async def respond(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            request = json.loads(await reader.readline())
            async with request_lock:
                writer.write(json.dumps(await network.handle(request)).encode() + b"\n")

    # The socket's name signals readiness, so it must not appear before the socket listens.
    server = await asyncio.start_unix_server(respond, f"{CONTROL_SOCKET}.new")
    os.rename(f"{CONTROL_SOCKET}.new", CONTROL_SOCKET)
    await server.serve_forever()


if __name__ == "__main__":
    DirectoryLock.take(sys.argv[1])
    os.chdir(sys.argv[1])
    uvloop.run(serve(json.loads(Path(LINKS_FILE).read_bytes())))
