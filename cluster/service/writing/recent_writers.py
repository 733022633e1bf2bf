"""Remembers which clients write to each space, because after a rollback they may bring the bad state back.

Each node reports its own clients to the leader, which names them in the answer to a rollback. Nothing of this goes
through the log, so a new leader gets all reports again.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Container, Iterable
from itertools import islice
from typing import Final

from msgspec import UNSET, UnsetType

from lastgood.answers import Writer
from lastgood_server.cluster.answer import (
    Answer,
    Client,
    Dispatch,
    ReportWriters,
    rfc3339,
)

AGAIN_S: Final = 5.0  # a client that continues to write is recorded again after this time
LATELY_S: Final = 600.0  # a client is named if it has written within this time
UNSEEN_S: Final = 60.0  # the same for a client without a stream: nothing shows whether it still runs
SPACES_MAX: Final = 10_000
CLIENTS_MAX: Final = 16  # for each space
REPORTED_MAX: Final = 1_000  # in one report


class Writers:
    """Clients that write to each space: those of this node, and on the leader all. Loop thread only."""

    def __init__(self, node_id: str, now: Callable[[], float], wall_ms: Callable[[], int]) -> None:
        self._node_id = node_id
        self._now = now
        self._wall_ms = wall_ms
        # Time of each client's last write, by both clocks, so that repeated requests get the same answer.
        self._spaces: OrderedDict[str, dict[Client, tuple[float, int]]] = OrderedDict()
        self._streams: dict[Client, str] = {}  # streams of these clients, and the node of each
        self._leader: tuple[str | None, int] | None = None  # the leader that gets the reports, and its term
        self._unreported: dict[tuple[str, Client], None] = {}
        self._left: list[Client] = []
        self._reporting = False

    def wrote(self, space: str, client: Client) -> None:
        """Records that a client of this node has written. Called for each write."""
        now_s, clients = self._now(), self._spaces.get(space)
        if clients is None or (at := clients.get(client)) is None or now_s - at[0] >= AGAIN_S:
            self._record(space, client, (now_s, self._wall_ms()), self._node_id)
            self._unreported[space, client] = None

    def _record(self, space: str, client: Client, at: tuple[float, int], node: str) -> None:
        clients = self._spaces.setdefault(space, {})
        clients[client] = at
        self._spaces.move_to_end(space)
        if client.port:
            self._streams[client] = node
        if len(clients) > CLIENTS_MAX:
            del clients[min(clients, key=clients.__getitem__)]
        if len(self._spaces) > SPACES_MAX:
            self._spaces.popitem(last=False)

    def left(self, client: Client) -> None:
        """Records that the stream of a client has ended."""
        if self._streams.pop(client, None) is not None:
            self._left.append(client)

    def report_new(self, leader: str | None, term: int, dispatch: Dispatch) -> None:
        """Reports new clients to the leader. Called several times a second."""
        if (leader, term) != self._leader:
            self._leader, self._left = (leader, term), []
            if leader != self._node_id:  # otherwise other nodes may have reported theirs already
                self._streams = {client: node for client, node in self._streams.items() if node == self._node_id}
            self._unreported = dict.fromkeys((space, one) for space, clients in self._spaces.items() for one in clients)
        if leader in (None, self._node_id):
            self._unreported, self._left = {}, []
        if self._reporting or not (self._unreported or self._left):
            return
        now_s, wrote = self._now(), []
        for space, client in list(islice(self._unreported, REPORTED_MAX)):
            del self._unreported[space, client]
            at = self._spaces.get(space, {}).get(client)
            if at is not None and (client in self._streams or not client.port):
                wrote.append((space, client, now_s - at[0]))
        left, self._left, self._reporting = self._left, [], True

        def answered(answer: Answer) -> None:
            self._reporting = False
            if answer.status >= 500:  # it is not known what arrived, so everything is reported again
                self._leader = None

        dispatch("reportWriters", ReportWriters(node=self._node_id, wrote=wrote, left=left), answered)

    def hear(self, report: ReportWriters) -> None:
        """Handles the report of another node, on the leader."""
        now_s, wall_ms = self._now(), self._wall_ms()
        for space, client, ago_s in report.wrote:
            self._record(space, client, (now_s - ago_s, wall_ms - round(ago_s * 1000)), report.node)
        for client in report.left:
            self._streams.pop(client, None)

    @property
    def spaces(self) -> Iterable[str]:
        """Spaces with recent writes."""
        return self._spaces

    def of(
        self, spaces: Iterable[str], reachable: Container[str], prefix: str | None = None
    ) -> list[Writer] | UnsetType:
        """Clients that have lately written to one of these spaces, or to one below the prefix, and are still connected.
        `reachable`: the other nodes that can be reached."""
        now_s, found = self._now(), dict[tuple[str, str], tuple[float, int]]()
        for space in spaces if prefix is None else [name for name in self._spaces if name.startswith(prefix)]:
            for client, at in self._spaces.get(space, {}).items():
                node = self._streams.get(client)
                there = node == self._node_id or node in reachable if client.port else now_s - at[0] < UNSEEN_S
                if there and now_s - at[0] < LATELY_S:
                    who = client.agent, client.address
                    found[who] = max(at, found.get(who, at))
        newest_first = sorted(found.items(), key=lambda one: one[1], reverse=True)
        return [Writer(agent, address, rfc3339(at[1]) or "") for (agent, address), at in newest_first] or UNSET
