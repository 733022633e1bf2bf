"""The network between the nodes, as tests and scenarios handle it, whatever it is made of.

Two kinds: TCP proxies in one process (`proxied.py`, no root, any laptop) and network namespaces on a bridge
(`chaos.machines.netns`, packets that are really lost, doubled and reordered). Clients stand outside and are never
cut off.
"""

from __future__ import annotations

import itertools
import json
import subprocess
import sys
import threading
from abc import ABC, abstractmethod
from collections.abc import Iterable, Sequence
from types import TracebackType
from typing import IO, Any, Self, cast

from lastgood_server.cluster.config import Peer
from lastgood_server.tools.local_proxies import LISTENERS as LISTENERS
from lastgood_server.tools.localfiles import LocalNode


class FabricError(Exception):
    """The network refused a request or is gone."""


class Carrier:
    """The process that carries the bytes: a question a line, and an answer."""

    def __init__(self, module: str, *arguments: str, pass_fds: Sequence[int] = ()) -> None:
        self._process = subprocess.Popen(
            [sys.executable, "-m", module, *arguments],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            start_new_session=True,
            pass_fds=pass_fds,
        )
        self._in, self._out = cast("IO[str]", self._process.stdin), cast("IO[str]", self._process.stdout)
        self._lock = threading.Lock()

    def ask(self, request: dict[str, Any]) -> dict[str, Any]:
        """Raises FabricError."""
        with self._lock:
            self._in.write(json.dumps(request) + "\n")
            self._in.flush()
            line = self._out.readline()
        answer = json.loads(line) if line else {"error": "the network process has exited"}
        if "error" in answer:
            raise FabricError(answer["error"])
        return dict(answer)

    def close(self) -> None:
        self._in.close()
        try:
            self._process.wait(timeout=5)
        except subprocess.TimeoutExpired:
            self._process.kill()
            self._process.wait()
        self._out.close()


class BaseFabric(ABC):
    """Rules belong to directed pairs of nodes. A cut is silence: nothing is refused, nothing arrives."""

    nodes: list[str]

    @abstractmethod
    def peers_of(self, node_id: str, nodes: Sequence[LocalNode]) -> list[Peer]:
        """For LocalCluster.create: the addresses that `node_id` is to dial."""

    @abstractmethod
    def start(self) -> None: ...

    @abstractmethod
    def close(self) -> None: ...

    @abstractmethod
    def cut_pairs(self, pairs: Iterable[tuple[str, str]], *, listeners: Iterable[str] = LISTENERS) -> None:
        """Silence from the first to the second of each pair, all at one instant."""

    @abstractmethod
    def heal(self) -> None:
        """Ends every cut; shapes stay."""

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
        """From `src` to `dst`: delay ± jitter, bytes/s (0 = no limit), and shares (0 … 1) of packets that are lost,
        doubled, or overtake the others. Without arguments: a good link again."""

    @abstractmethod
    def clear(self) -> None:
        """No rule is left."""

    @abstractmethod
    def reset(self, one: str, other: str) -> None:
        """Resets every connection between the two, in both directions."""

    # ------------------------------------------------------------------ shapes of cuts

    def pairs(self) -> list[tuple[str, str]]:
        """Every directed pair."""
        return [(src, dst) for src in self.nodes for dst in self.nodes if src != dst]

    def cut(self, src: str, dst: str, *, listeners: Iterable[str] = LISTENERS) -> None:
        """Silence from `src` to `dst`; the other direction goes on."""
        self.cut_pairs([(src, dst)], listeners=listeners)

    def isolate(self, node_id: str, *, listeners: Iterable[str] = LISTENERS) -> None:
        """Silence between this node and all others, both ways."""
        self.partition([node_id], [other for other in self.nodes if other != node_id], listeners=listeners)

    def partition(self, group: Iterable[str], rest: Iterable[str], *, listeners: Iterable[str] = LISTENERS) -> None:
        """Silence between two groups, both ways; inside each group all is well."""
        rest = list(rest)
        pairs = [(one, other) for one in group for other in rest]
        self.cut_pairs(pairs + [(other, one) for one, other in pairs], listeners=listeners)

    def chain(self, order: Sequence[str]) -> None:
        """Each hears only its neighbours in this row: with three, the middle one is all that joins the ends."""
        near = {frozenset(pair) for pair in itertools.pairwise(order)}
        self.cut_pairs([pair for pair in self.pairs() if frozenset(pair) not in near])

    def majority_ring(self, order: Sequence[str]) -> None:
        """Each hears a majority, itself included, and no two the same one. With five nodes these are its neighbours on
        both sides; with three there is only one to hear, and that one hears another."""
        heard = len(order) // 2
        steps = range(1, heard + 1) if heard % 2 else [*range(-heard // 2, 0), *range(1, heard // 2 + 1)]
        pairs = []
        for position, dst in enumerate(order):
            near = {order[(position + step) % len(order)] for step in steps}
            pairs += [(src, dst) for src in order if src != dst and src not in near]
        self.cut_pairs(pairs)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()
