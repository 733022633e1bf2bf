"""Controls the proxy process that carries the links between nodes from `lastgood up --chaos` until `lastgood down`.

DIR/proxies/links.json   the links; exists for as long as the nodes are configured to use them
DIR/proxies/control      Unix socket for the requests that chaos/network/proxy.py defines
DIR/proxies/lock         held by the running process, like the lock of a node
DIR/proxies/proxy.log    its stdout and stderr
"""

import json
import os
import signal
import socket
import subprocess
import sys
from collections.abc import Collection, Iterator, Sequence
from contextlib import suppress
from itertools import permutations
from pathlib import Path
from typing import Any, Final

from lastgood_server.cluster.config import Peer
from lastgood_server.cluster.storage.directory_lock import lock_holder_pid
from lastgood_server.tools.localfiles import LocalNode, write_atomically
from lastgood_server.tools.probe import wait_until

LISTENERS: Final = ("raft", "bulk", "http")
LINKS_FILE: Final = "links.json"
CONTROL_SOCKET: Final = "control"
# The module is named in a string because `tools` must not import `chaos`.
PROXY_COMMAND: Final = (sys.executable, "-P", "-m", "lastgood_server.chaos.network.daemon")
TIMEOUT_S: Final = 30.0


class ProxyError(OSError):
    """The proxy process could not be started, stopped or reached."""


class LocalProxies:
    """The proxies of the cluster in one directory. Callers hold the cluster's lock while they start or stop them."""

    def __init__(self, cluster_directory: Path) -> None:
        self._directory = cluster_directory / "proxies"
        self._child: subprocess.Popen[bytes] | None = None

    @property
    def configured(self) -> bool:
        return (self._directory / LINKS_FILE).exists()

    def pid(self) -> int | None:
        return lock_holder_pid(self._directory)

    def configure(self, nodes: Sequence[LocalNode], ports: Iterator[int]) -> dict[str, list[Peer]]:
        """Assigns a port to each listener of each ordered pair of nodes. Returns the `peers` setting of every node."""
        links = []

        def address_for(dialer: LocalNode, target: LocalNode, listener: str) -> str:
            direct_address: str = getattr(target, listener)
            if dialer is target:
                return direct_address
            scheme_and_host, _, target_port = direct_address.rpartition(":")
            _, _, host = scheme_and_host.rpartition("/")
            address = (host, int(target_port))
            port = next(ports)
            links.append(
                {"dialer": dialer.id, "target": target.id, "listener": listener, "port": port, "address": address}
            )
            return f"{scheme_and_host}:{port}"

        peers = {
            dialer.id: [Peer(target.id, *(address_for(dialer, target, kind) for kind in LISTENERS)) for target in nodes]
            for dialer in nodes
        }
        self._directory.mkdir(mode=0o700, exist_ok=True)  # only the owner may reach the control socket
        write_atomically(self._directory / LINKS_FILE, json.dumps(links))
        return peers

    def unconfigure(self) -> None:
        for name in (CONTROL_SOCKET, LINKS_FILE):
            (self._directory / name).unlink(missing_ok=True)

    def start(self) -> None:
        """Starts the process with all links connected, and waits until it listens."""
        control = self._directory / CONTROL_SOCKET
        log_path = self._directory / "proxy.log"
        control.unlink(missing_ok=True)
        with log_path.open("wb") as log:
            child = self._child = subprocess.Popen(
                [*PROXY_COMMAND, self._directory],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )
        wait_until(lambda: control.exists() or child.poll() is not None, timeout_s=TIMEOUT_S)
        if not control.exists():
            child.kill()
            child.wait()
            raise ProxyError(f"the proxies failed to start (see {log_path}); run `lastgood down` and try again")

    def stop(self) -> None:
        if pid := self.pid():
            with suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)  # it has no state to save
        if not wait_until(lambda: self.pid() is None, timeout_s=TIMEOUT_S):
            raise ProxyError(f"the proxy process {pid} did not exit within {TIMEOUT_S:g} s")
        if self._child is not None:
            self._child.wait()

    def partition(self, group: Collection[str], node_ids: Sequence[str]) -> None:
        """Cuts the links between `group` and the other nodes, and connects all remaining links."""
        rules = [
            {"src": src, "dst": dst, "listener": listener, "cut": (src in group) != (dst in group)}
            for src, dst in permutations(node_ids, 2)
            for listener in LISTENERS
        ]
        self._request({"rules": rules})

    def is_partitioned(self) -> bool:
        return self.configured and any(is_cut for *_, is_cut, _silence_s in self._request({"flows": True})["flows"])

    def _request(self, request: dict[str, Any]) -> dict[str, Any]:
        directory_fd = os.open(self._directory, os.O_RDONLY | os.O_DIRECTORY)
        try:
            with socket.socket(socket.AF_UNIX) as control, control.makefile("rb") as responses:
                control.settimeout(TIMEOUT_S)
                # The directory's own path may exceed the limit of 107 bytes for the path of a socket.
                control.connect(f"/proc/self/fd/{directory_fd}/{CONTROL_SOCKET}")
                control.sendall(json.dumps(request).encode() + b"\n")
                response: dict[str, Any] = json.loads(responses.readline())
        except (OSError, ValueError) as error:
            raise ProxyError(
                f"the proxies of {self._directory.parent} do not respond ({error}); `lastgood up` restarts them"
            ) from None
        finally:
            os.close(directory_fd)
        return response
