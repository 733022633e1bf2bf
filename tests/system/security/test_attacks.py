"""Attacks on the ports of real nodes end in a clear 4xx or a closed connection, and the nodes keep serving."""

import os
import random
import re
import socket
import time
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from urllib.parse import urlsplit

import pytest

from lastgood_server.cluster.consensus.frames import (
    PROTOCOL_VERSION,
    Hello,
    RaftFrameKind,
    encode_hello,
    pack_frame_header,
)
from lastgood_server.cluster.transfer import frames as transfer
from lastgood_server.tools.local import LocalCluster
from tests.system.attacks import FRAMES, GET, REQUESTS, UPGRADE
from tests.system.contract_client import Client
from tests.system.users import resident_bytes
from tests.waiting import until

pytestmark = pytest.mark.cluster
NODES = 3
HELD = 2_000  # connections
MIB = 1 << 20
CLOSE = b"\x88"  # the first byte of a close frame
GROWN_MAX = 96 * MIB  # of a node that was attacked, over what it had before

Address = tuple[str, int]


def address_of(text: str) -> Address:
    host, _, port = urlsplit(text if "//" in text else f"//{text}").netloc.rpartition(":")
    return host, int(port)


def answer_to(address: Address, raw: bytes, wait_s: float = 15.0) -> tuple[bytes, bool]:
    """What came back, and whether the connection was closed."""
    got = b""
    with socket.create_connection(address, timeout=60) as sock:  # with a full backlog, the kernel tries again later
        sock.settimeout(wait_s)
        with suppress(ConnectionError):  # refused early, while we sent: what it said before can still be read
            sock.sendall(raw)
        while True:
            try:
                piece = sock.recv(65536)
            except TimeoutError:
                return got, False
            except ConnectionError:
                return got, True
            if not piece:
                return got, True
            got += piece
            if re.search(rb"\r\n\r\n(.*\}$|%b)" % CLOSE, got, re.DOTALL):
                sock.settimeout(0.05)  # a whole problem, or a close frame: does the connection end too?


class Watched:
    """The cluster under attack, and what must stay as it was."""

    def __init__(self, cluster: LocalCluster, api: Client) -> None:
        self.cluster, self.api = cluster, api
        self.view = self.cluster_view()
        self.memory = {node.id: resident_bytes(cluster, node.id) for node in cluster.nodes}

    def cluster_view(self) -> tuple[str, int]:
        body = self.api.ask("GET", "/v1/cluster").body
        return body["leader"], body["term"]

    def http(self, node_id: str) -> Address:
        return address_of(self.cluster.node(node_id).http)

    def write_s(self, node_id: str) -> float:
        """Seconds that one write through that node takes."""
        started = time.monotonic()
        reply = self.api.ask("PUT", "/v1/spaces/watched/data?offset=0", os.urandom(100), node=node_id)
        assert reply.status == 200, reply
        return time.monotonic() - started

    def check(self) -> None:
        assert self.cluster.running() == self.cluster.ids, "a node has ended"
        for node in self.cluster.nodes:
            grown = resident_bytes(self.cluster, node.id) - self.memory[node.id]
            assert grown < GROWN_MAX, f"{node.id} has grown by {grown} bytes"
            metrics = self.api.raw("GET", "/metrics", node=node.id).body.decode()
            assert re.findall(r'lastgood_requests_total\{op="[^"]*",status="500"\}.*', metrics) == []
        assert self.cluster_view() == self.view, "the attack has cost the leader its place"


@pytest.fixture
def watched(running: LocalCluster) -> Iterator[Watched]:
    api = Client({node.id: node.http for node in running.nodes})
    api.good("PUT", "/v1/spaces/watched", {})
    found = Watched(running, api)
    yield found
    found.check()


def test_every_malicious_request_is_rejected_or_disconnected(watched: Watched) -> None:
    address = watched.http("n1")
    wrong = []
    for name, raw in REQUESTS.items():
        got, closed = answer_to(address, raw)
        status = re.match(rb"HTTP/\d\.\d (\d+)", got)
        answers = len(re.findall(rb"HTTP/1\.\d \d\d\d", got))
        refused = status is not None and status[1].startswith(b"4") and b"urn:lastgood:" in got
        if not (refused or (not got and closed)) or answers > 1:
            wrong.append((name, got[:200], closed))
    assert wrong == []
    # What was refused left nothing behind.
    names = [row["name"] for row in watched.api.good("GET", "/v1/spaces")]
    assert "attacked" not in names
    assert all(re.fullmatch(r"[A-Za-z0-9][A-Za-z0-9._-]*", name) for name in names)


@pytest.mark.parametrize("name", FRAMES)
def test_every_malformed_frame_closes_its_stream(watched: Watched, name: str) -> None:
    got, closed = answer_to(watched.http("n1"), UPGRADE + FRAMES[name])
    assert got.startswith(b"HTTP/1.1 101"), got[:100]
    assert b"permessage-deflate" not in got.lower(), "a bomb could come compressed"
    after = got.partition(b"\r\n\r\n")[2]
    assert closed or after[:1] == CLOSE, f"{name}: the stream is still open"


def test_node_serves_writes_despite_thousands_of_stalled_connections(watched: Watched) -> None:
    """The 2,000 connections are idle, have partial headers or bodies, or are unused streams."""
    leader, _ = watched.view
    address = watched.http(leader)
    says = [b"", GET[:20], b"PUT /v1/spaces/x HTTP/1.1\r\nHost: localhost\r\nContent-Length: 9\r\n\r\n{", UPGRADE]
    with ExitStack() as held:
        for number in range(HELD):
            sock = held.enter_context(socket.create_connection(address, timeout=60))
            sock.sendall(says[number % len(says)])
        assert max(watched.write_s(leader) for _ in range(20)) < 10
        watched.check()


def test_node_serves_writes_despite_floods_of_pings_and_empty_frames(watched: Watched) -> None:
    leader, _ = watched.view
    ping, piece = b"\x89\x80" + bytes(4), b"\x00\x80" + bytes(4)
    with ExitStack() as held:
        for flood in (ping * 20_000, b"\x02\x80" + bytes(4) + piece * 20_000):
            sock = held.enter_context(socket.create_connection(watched.http(leader), timeout=60))
            sock.sendall(UPGRADE)
            sock.settimeout(0.2)
            try:
                for _ in range(20):
                    sock.sendall(flood)  # and nothing is read
            except OSError:
                pass  # the node does not read for ever what nobody takes the answers of
        assert max(watched.write_s(leader) for _ in range(10)) < 10


def raft_hello(cluster_id: str, node_id: str, to: str) -> bytes:
    return encode_hello(Hello(PROTOCOL_VERSION, cluster_id, node_id, to, "someone", "00", 1, None))


def test_raft_port_accepts_only_members(watched: Watched) -> None:
    node = watched.cluster.node("n1")
    address = address_of(node.raft)
    for raw in (
        random.Random(1).randbytes(100_000),
        b"GET / HTTP/1.1\r\n\r\n",
        bytes(64),
        raft_hello("another-cluster", "n2", "n1"),
        raft_hello(watched.cluster.cluster_id, "n9", "n1"),
        raft_hello(watched.cluster.cluster_id, "n2", "n3"),
        pack_frame_header(RaftFrameKind.HELLO, 60_000) + bytes(100),  # the rest never comes
        pack_frame_header(RaftFrameKind.MESSAGE, 100) + bytes(100),  # before any hello
    ):
        _, closed = answer_to(address, raw)
        assert closed, raw[:40]
    with ExitStack() as held:
        for _ in range(500):
            held.enter_context(socket.create_connection(address, timeout=60))
        assert max(watched.write_s(node_id) for node_id in watched.cluster.ids) < 10


def transfer_hello(cluster_id: str) -> bytes:
    return transfer.encode_control(
        transfer.FrameKind.HELLO, transfer.TransferHello(cluster_id, "n9", "0" * 16, "install")
    )


def test_transfer_port_accepts_only_valid_receivers(watched: Watched) -> None:
    node = watched.cluster.node("n1")
    address = address_of(node.bulk)
    bomb = transfer.HEADER.pack(b"LGBK", 1, transfer.FrameKind.HELLO, 0, 0, 0, (1 << 32) - 1, 0, 0)
    for raw in (
        random.Random(2).randbytes(100_000),
        b"GET / HTTP/1.1\r\n\r\n" + bytes(64),
        bomb,
        transfer_hello("another-cluster"),
        transfer_hello(watched.cluster.cluster_id) * 2,
        transfer_hello(watched.cluster.cluster_id) + transfer.encode_frame(transfer.FrameKind.GET_PAGES, 1, b"x" * 5),
        transfer.encode_frame(transfer.FrameKind.GET_MANIFEST, 1, b"\xc1"),
    ):
        _, closed = answer_to(address, raw)
        assert closed, raw[:40]
    with ExitStack() as held:
        for _ in range(100):
            held.enter_context(socket.create_connection(address, timeout=60))
        hello, what = transfer_hello(watched.cluster.cluster_id), "idle connections keep a receiver out"
        until(lambda: answer_to(address, hello, wait_s=0.5)[0].startswith(b"LGBK"), what, timeout_s=20)
