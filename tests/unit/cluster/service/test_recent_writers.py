"""The leader's list of the recent writers of each space, with a simulated clock."""

from collections.abc import Callable
from typing import Any

from msgspec import UNSET

from lastgood_server.cluster.answer import Answer, Client
from lastgood_server.cluster.member_requests import ReportWriters
from lastgood_server.cluster.service.writing.recent_writers import (
    CLIENTS_MAX,
    HTTP_RETENTION_S,
    REFRESH_INTERVAL_S,
    RETENTION_S,
    SPACES_MAX,
    WRITES_PER_REPORT_MAX,
    RecentWriterTracker,
)

ANN = Client("game.py, pid 7", "10.0.0.1", 40_001)
BOB = Client("game.py, pid 8", "10.0.0.2", 40_001)
SHELL = Client("curl/8", "10.0.0.3", 0)


class Nodes:
    """Three of them, with one clock. What they tell arrives at the leader, unless `cut`."""

    def __init__(self) -> None:
        self.now_s = 1_000.0
        self.nodes = {
            name: RecentWriterTracker(name, lambda: self.now_s, lambda: round(self.now_s * 1000))
            for name in ("a", "b", "c")
        }
        self.leader: str | None = "a"
        self.term = 1
        self.cut = False
        self.told: list[ReportWriters] = []

    def tick(self, seconds: float = 0.1) -> None:
        self.now_s += seconds
        for node in self.nodes.values():
            node.report_to_leader(self.leader, self.term, self._arrives)

    def _arrives(self, op: str, args: ReportWriters, reply: Callable[[Answer], None]) -> None:
        assert op == "reportWriters" and self.leader is not None
        if self.cut:
            reply(Answer(504, None))
            return
        self.told.append(args)
        self.nodes[self.leader].record_report(args)
        reply(Answer(200, None))

    def names(self, *spaces: str, reachable: Any = ("a", "b", "c")) -> list[str]:
        found = self.nodes[self.leader or ""].list_writers(spaces, reachable)
        return [] if found is UNSET else [one.client for one in found]


def test_leader_lists_the_clients_of_all_nodes() -> None:
    nodes = Nodes()
    nodes.nodes["a"].record_client_write("room", ANN)
    nodes.tick()
    nodes.nodes["b"].record_client_write("room", BOB)
    nodes.nodes["b"].record_client_write("hall", BOB)
    nodes.tick()
    assert nodes.names("room") == [BOB.agent, ANN.agent], "who wrote last comes first"
    assert nodes.names("hall") == nodes.names("hall", "none") == [BOB.agent] and nodes.names("none") == []
    assert nodes.names("room", reachable=["c"]) == [ANN.agent], "its node is gone, and so is its connection"
    nodes.nodes["a"].record_disconnect(ANN)
    nodes.nodes["b"].record_disconnect(BOB)
    nodes.tick()
    assert nodes.names("room", "hall") == []


def test_writers_are_reported_again_to_a_new_leader() -> None:
    nodes = Nodes()
    nodes.nodes["a"].record_client_write("room", ANN)
    nodes.nodes["b"].record_client_write("room", BOB)
    gone = BOB._replace(port=40_002)
    nodes.nodes["b"].record_client_write("room", gone)
    nodes.tick()
    nodes.nodes["b"].record_disconnect(gone)
    nodes.leader, nodes.term = None, 2
    nodes.tick()
    nodes.leader = "c"
    nodes.tick()
    assert sorted(nodes.names("room")) == [ANN.agent, BOB.agent]
    nodes.nodes["b"].record_disconnect(BOB)
    nodes.tick()
    assert nodes.names("room") == [ANN.agent]


def test_failed_report_is_retried() -> None:
    nodes = Nodes()
    nodes.tick()
    nodes.cut = True
    nodes.nodes["b"].record_client_write("room", BOB)
    nodes.tick()
    nodes.cut = False
    nodes.tick()
    assert nodes.names("room") == [BOB.agent]


def test_client_without_a_stream_expires_sooner() -> None:
    nodes = Nodes()
    nodes.nodes["b"].record_client_write("room", BOB)
    nodes.nodes["b"].record_client_write("room", SHELL)
    nodes.tick()
    assert sorted(nodes.names("room")) == [SHELL.agent, BOB.agent]
    nodes.tick(HTTP_RETENTION_S)
    assert nodes.names("room") == [BOB.agent]
    nodes.tick(RETENTION_S)
    assert nodes.names("room") == []


def test_busy_client_is_reported_once_per_refresh_interval() -> None:
    nodes = Nodes()
    for _ in range(100):
        nodes.nodes["b"].record_client_write("room", BOB)
        nodes.tick(REFRESH_INTERVAL_S / 50)
    assert [len(report.wrote) for report in nodes.told] == [1, 1]


def test_spaces_clients_and_report_size_are_limited() -> None:
    """Spaces and clients that wrote last are known, and a report stays small."""
    nodes = Nodes()
    for number in range(SPACES_MAX + 10):
        nodes.nodes["b"].record_client_write(f"room-{number}", BOB)
    for number in range(CLIENTS_MAX + 1):
        nodes.now_s += 1
        nodes.nodes["b"].record_client_write("hall", BOB._replace(agent=f"{number}"))
    for _ in range(SPACES_MAX // WRITES_PER_REPORT_MAX + 2):
        nodes.tick()
    assert max(len(report.wrote) for report in nodes.told) == WRITES_PER_REPORT_MAX
    assert nodes.names("room-0") == [] and nodes.names(f"room-{SPACES_MAX}") == [BOB.agent]
    assert nodes.names("hall") == [f"{number}" for number in range(CLIENTS_MAX, 0, -1)]
