"""Connects the nodes of a local cluster through a proxy process (`proxy.py`), so that tests can inject network faults.

    with Fabric() as fabric, fabric.cluster(directory).up() as cluster:
        fabric.isolate("n1")
        fabric.heal()

Clients are never cut off, because they use the nodes' own HTTP ports or `SharedFabric.published_urls`.

A *flow* is all traffic from one node to another for one listener (Raft, bulk or HTTP).
"""

import socket
from collections.abc import Iterable, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from lastgood_server.chaos.network.links import LISTENERS, BaseFabric, FabricError, NetworkProcess
from lastgood_server.chaos.network.proxy import ANY_NODE
from lastgood_server.cluster.config import Peer
from lastgood_server.tools.local import PROXY_PORTS, LocalCluster, free_ports
from lastgood_server.tools.local_config import HOST
from lastgood_server.tools.localfiles import LocalNode

__all__ = ["LISTENERS", "Fabric", "FabricError", "SharedFabric"]

CLIENTS = "clients"  # the dialer of published ports, to which no rule applies


class FlowStats(NamedTuple):
    """The statistics that the proxy process reports for one flow."""

    src: str
    dst: str
    listener: str
    sent_bytes: int
    triggered_cuts: int
    is_cut: bool
    longest_silence_s: float


def bound_socket() -> socket.socket:
    """Returns a socket that is bound to an unused port, but not listening.

    A port that the kernel chose would be released as soon as a link stops listening. An explicitly requested one stays.
    """
    while True:
        sock = socket.socket()
        try:
            sock.bind((HOST, free_ports(1, PROXY_PORTS)[0]))
        except OSError:
            sock.close()
            continue
        return sock


class Fabric(BaseFabric):
    """A network with one TCP proxy for each directed pair of nodes and each listener (Raft, bulk and HTTP)."""

    def __init__(self) -> None:
        self._links: list[dict[str, Any]] = []
        self.nodes: list[str] = []
        self._sockets: list[socket.socket] = []  # hold the ports until the proxy process has them
        self._proxy_process: NetworkProcess | None = None

    # ------------------------------------------------------------------ set-up

    def cluster(self, directory: str | Path, **options: Any) -> LocalCluster:
        """Creates a cluster whose nodes dial each other through proxies, and starts the proxies, not the nodes."""
        cluster = LocalCluster.create(directory, **{"peers_of": self.peers_of, **options})
        self.start()
        return cluster

    def peers_of(self, node_id: str, nodes: Sequence[LocalNode]) -> list[Peer]:
        """Returns the addresses that `node_id` dials, for LocalCluster.create: proxies for the others, and its own."""
        self.nodes = [node.id for node in nodes]
        peers = []
        for node in nodes:
            if node.id == node_id:
                peers.append(Peer(node.id, node.raft, node.bulk, node.http))
                continue
            raft, bulk, http = (self._add_link(node_id, node, listener) for listener in LISTENERS)
            peers.append(Peer(node.id, raft, bulk, f"http://{http}"))
        return peers

    def _add_link(self, dialer: str, node: LocalNode, listener: str) -> str:
        """Reserves a port for a proxy from `dialer` to a listener of `node`, and returns the proxy's address."""
        target = {"raft": node.raft, "bulk": node.bulk, "http": node.http.partition("://")[2]}[listener]
        host, _, target_port = target.rpartition(":")
        sock = bound_socket()
        self._sockets.append(sock)
        self._links.append(
            {
                "dialer": dialer,
                "target": node.id,
                "listener": listener,
                "fd": sock.fileno(),
                "address": [host, int(target_port)],
            }
        )
        return f"{HOST}:{sock.getsockname()[1]}"

    def start(self) -> None:
        """Starts the proxy process, which inherits the ports."""
        fds = [sock.fileno() for sock in self._sockets]
        self._proxy_process = NetworkProcess("lastgood_server.chaos.network.proxy", pass_fds=fds)
        self._close_sockets()
        self._request({"links": self._links})

    def close(self) -> None:
        """Ends the proxy process; connections through it break."""
        self._close_sockets()
        proxy_process = self._proxy_process
        self._proxy_process = None
        if proxy_process is not None:
            proxy_process.close()

    def _close_sockets(self) -> None:
        for sock in self._sockets:
            sock.close()
        self._sockets.clear()

    # ------------------------------------------------------------------ rules

    def cut_pairs(self, pairs: Iterable[tuple[str, str]], *, listeners: Iterable[str] = LISTENERS) -> None:
        self._set_rules(pairs, listeners, cut=True)

    def heal(self) -> None:
        """Ends all current and scheduled cuts, and delivers the buffered bytes. Delays and rate limits remain."""
        self._set_rules(self.pairs(), LISTENERS, cut=False, cut_after=None)

    def shape(
        self,
        src: str,
        dst: str,
        *,
        delay_ms: float = 0,
        rate: int = 0,
        jitter_ms: float = 0,
        loss: float = 0,
        duplicate: float = 0,
        reorder: float = 0,
        listeners: Iterable[str] = LISTENERS,
    ) -> None:
        if jitter_ms or loss or duplicate or reorder:
            raise FabricError("proxies carry streams, not packets: they cannot drop, duplicate or reorder packets")
        self._set_rules([(src, dst)], listeners, delay_ms=delay_ms, rate=rate)

    def cut_after(self, src: str, dst: str, listener: str, count: int) -> None:
        """Cuts the pair, both ways on this listener, when exactly `count` more bytes have gone from `src` to `dst`."""
        self._set_rules([(src, dst)], [listener], cut_after=count)

    def clear(self) -> None:
        self._set_rules(self.pairs(), LISTENERS, cut=False, cut_after=None, delay_ms=0, rate=0)

    def reset(self, first: str, second: str, *, listeners: Iterable[str] = LISTENERS) -> None:
        """Resets every connection between the two, in both directions."""
        links = [
            [dialer, target, listener]
            for dialer, target in ((first, second), (second, first))
            for listener in listeners
        ]
        self._request({"reset": links})

    # ------------------------------------------------------------------ counts

    def sent(self, src: str, dst: str, listener: str) -> int:
        """Returns the number of bytes delivered from `src` to `dst` on this listener since the start."""
        return self._flow_stats(src, dst, listener).sent_bytes

    def transfer_bytes_to(self, node_id: str) -> int:
        return sum(self.sent(sender, node_id, "bulk") for sender in self.nodes if sender != node_id)

    def tripped(self, src: str, dst: str, listener: str) -> int:
        """Returns how often `cut_after` has cut this flow."""
        return self._flow_stats(src, dst, listener).triggered_cuts

    def longest_silence_s(self, src: str, dst: str, listener: str) -> float:
        """Returns the longest time between two arrivals of bytes from `src` since the last `forget_silence`."""
        return self._flow_stats(src, dst, listener).longest_silence_s

    def forget_silence(self, src: str, dst: str, listener: str) -> None:
        self._request({"forget": [[src, dst, listener]]})

    def _flow_stats(self, src: str, dst: str, listener: str) -> FlowStats:
        for row in self._request({"flows": True})["flows"]:
            stats = FlowStats(*row)
            if (stats.src, stats.dst, stats.listener) == (src, dst, listener):
                return stats
        raise FabricError(f"no flow {src} -> {dst} {listener}")

    def _set_rules(self, pairs: Iterable[tuple[str, str]], listeners: Iterable[str], **rule: Any) -> None:
        listener_names = list(listeners)
        rules = [{"src": src, "dst": dst, "listener": name, **rule} for src, dst in pairs for name in listener_names]
        self._request({"rules": rules})

    def _request(self, request: dict[str, Any]) -> dict[str, Any]:
        if self._proxy_process is None:
            raise FabricError("the proxy process is not running")
        return self._proxy_process.request(request)


class SharedFabric(Fabric):
    """Gives each node one set of proxy addresses that all others dial, as `lastgood members add` requires. The proxies
    find out which node has dialled, so the rules still apply to pairs of nodes."""

    def __init__(self) -> None:
        super().__init__()
        self._addresses: dict[str, Peer] = {}
        self._published_urls: dict[str, str] = {}

    def peers_of(self, node_id: str, nodes: Sequence[LocalNode]) -> list[Peer]:
        return [
            Peer(node.id, node.raft, node.bulk, node.http) if node.id == node_id else self.address_of(node)
            for node in nodes
        ]

    def published_urls(self, nodes: Sequence[LocalNode]) -> dict[str, str]:
        """Returns URLs for clients by node ID. No node advertises them, as with the published ports of a container."""
        return {node.id: self._published_urls[node.id] for node in nodes if node.id in self._published_urls}

    def address_of(self, node: LocalNode) -> Peer:
        """Returns the proxy addresses of a node, and creates its proxies if necessary."""
        if node.id not in self._addresses:
            self.nodes.append(node.id)
            raft, bulk, http = (self._add_link(ANY_NODE, node, listener) for listener in LISTENERS)
            scheme = node.http.partition(":")[0]
            self._addresses[node.id] = Peer(node.id, raft, bulk, f"{scheme}://{http}")
            self._published_urls[node.id] = f"{scheme}://{self._add_link(CLIENTS, node, 'http')}"
            links = self._links[-len(self._sockets) :]
            for link, sock in zip(links, self._sockets, strict=True):
                # A proxy process that is already running cannot inherit a socket, so it binds the port again.
                link |= {"fd": None, "port": sock.getsockname()[1], "data": node.data}
            self._close_sockets()
            if self._proxy_process is not None:
                self._request({"links": links})
        return self._addresses[node.id]
