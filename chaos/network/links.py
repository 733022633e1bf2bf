"""The interface through which tests and scenarios control the *fabric*, which is the network between the nodes.

There are two implementations. `proxied.py` uses TCP proxies and needs no privileges. `chaos.machines.netns` uses
network namespaces, and can also drop, duplicate and reorder packets. Neither affects the connections of clients.
"""

import itertools
import json
import subprocess
import sys
import threading
from abc import ABC, abstractmethod
from collections.abc import Iterable, Sequence
from types import TracebackType
from typing import IO, Any, Protocol, Self, cast

from lastgood_server.cluster.config import Peer
from lastgood_server.tools.local_proxies import LISTENERS as LISTENERS
from lastgood_server.tools.localfiles import LocalNode


class FabricError(Exception):
    """The fabric rejected a request, or its process has exited."""


class SharedAddresses(Protocol):
    """A fabric in which all nodes dial the same addresses for a member, as `lastgood members add` requires."""

    def peers_of(self, node_id: str, nodes: Sequence[LocalNode]) -> list[Peer]: ...

    def address_of(self, node: LocalNode) -> Peer: ...

    def published_urls(self, nodes: Sequence[LocalNode]) -> dict[str, str]:
        """Returns URLs for clients by node ID, which no node advertises."""


class NetworkProcess:
    """Controls the subprocess that forwards the traffic, with one line of JSON per request and per response."""

    def __init__(self, module: str, *arguments: str, pass_fds: Sequence[int] = ()) -> None:
        self._process = subprocess.Popen(
            [sys.executable, "-P", "-m", module, *arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            start_new_session=True,
            pass_fds=pass_fds,
        )
        self._stdin = cast("IO[str]", self._process.stdin)
        self._stdout = cast("IO[str]", self._process.stdout)
        self._lock = threading.Lock()

    def request(self, request: dict[str, Any]) -> dict[str, Any]:
        """Sends a request and returns the response. Raises FabricError."""
        with self._lock:
            self._stdin.write(json.dumps(request) + "\n")
            self._stdin.flush()
            line = self._stdout.readline()
        response = json.loads(line) if line else {"error": "the network process has exited"}
        if "error" in response:
            raise FabricError(response["error"])
        return dict(response)

    def close(self) -> None:
        self._stdin.close()
        try:
            self._process.wait(timeout=5)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
        self._stdout.close()


class BaseFabric(ABC):
    """A network with fault rules for each directed pair of nodes. A cut link silently stops delivering data."""

    nodes: list[str]

    @abstractmethod
    def peers_of(self, node_id: str, nodes: Sequence[LocalNode]) -> list[Peer]:
        """Returns the addresses that `node_id` dials, for `LocalCluster.create`."""

    @abstractmethod
    def start(self) -> None: ...

    @abstractmethod
    def close(self) -> None: ...

    @abstractmethod
    def cut_pairs(self, pairs: Iterable[tuple[str, str]], *, listeners: Iterable[str] = LISTENERS) -> None:
        """Cuts all of these (source, destination) links simultaneously."""

    @abstractmethod
    def heal(self) -> None:
        """Ends every cut. Traffic shaping remains in effect."""

    @abstractmethod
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
        """Sets the traffic shaping from `src` to `dst`. The defaults restore a normal link.

        `rate` is in bytes per second, and 0 means no limit. `loss`, `duplicate` and `reorder` are fractions of the
        packets, from 0 to 1.
        """

    @abstractmethod
    def clear(self) -> None:
        """Removes all cuts and traffic shaping."""

    @abstractmethod
    def reset(self, first: str, second: str) -> None:
        """Resets every connection between the two, in both directions."""

    @abstractmethod
    def transfer_bytes_to(self, node_id: str) -> int:
        """Returns a counter of the bytes that the transfer links have delivered to a node.

        The network counts them, so they do not depend on what any node reports. Use the difference of two calls.
        """

    # ------------------------------------------------------------------ partition topologies

    def pairs(self) -> list[tuple[str, str]]:
        """Returns every directed pair of nodes."""
        return [(src, dst) for src in self.nodes for dst in self.nodes if src != dst]

    def cut(self, src: str, dst: str, *, listeners: Iterable[str] = LISTENERS) -> None:
        """Cuts only the direction from `src` to `dst`."""
        self.cut_pairs([(src, dst)], listeners=listeners)

    def isolate(self, node_id: str, *, listeners: Iterable[str] = LISTENERS) -> None:
        """Cuts all links to and from this node."""
        self.partition([node_id], [other for other in self.nodes if other != node_id], listeners=listeners)

    def partition(self, group: Iterable[str], rest: Iterable[str], *, listeners: Iterable[str] = LISTENERS) -> None:
        """Cuts all links between the two groups, in both directions."""
        rest = list(rest)
        pairs = [(inside, outside) for inside in group for outside in rest]
        self.cut_pairs(pairs + [(outside, inside) for inside, outside in pairs], listeners=listeners)

    def chain(self, order: Sequence[str]) -> None:
        """Keeps only the links between neighbours in `order`. With three nodes, the middle one bridges the others."""
        neighbours = {frozenset(pair) for pair in itertools.pairwise(order)}
        self.cut_pairs([pair for pair in self.pairs() if frozenset(pair) not in neighbours])

    def majority_ring(self, order: Sequence[str]) -> None:
        """Cuts links so that each node receives from a different majority, which includes itself.

        With five nodes, each receives from both of its neighbours. With three, each receives only from the next node.
        """
        sender_count = len(order) // 2
        if sender_count % 2:
            offsets = list(range(1, sender_count + 1))
        else:
            offsets = [*range(-sender_count // 2, 0), *range(1, sender_count // 2 + 1)]
        pairs = []
        for position, dst in enumerate(order):
            senders = {order[(position + offset) % len(order)] for offset in offsets}
            pairs += [(src, dst) for src in order if src != dst and src not in senders]
        self.cut_pairs(pairs)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()
