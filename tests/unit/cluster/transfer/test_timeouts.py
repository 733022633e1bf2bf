"""Timeouts grow for slow peers and high-latency links, while a broken network is still detected quickly."""

import socket
import threading
import time

import pytest

from lastgood_server.cluster.consensus.seams import Base
from lastgood_server.cluster.transfer import wire
from lastgood_server.cluster.transfer.client import PING_INTERVAL_S, TransferStopped
from lastgood_server.cluster.transfer.wire import PeerSilent
from lastgood_server.tools.probe import wait_until

SILENCE_MS = 50
ANSWER_S = 0.15  # three times as long: two connections are given up before the first answer
GIVE_UP_S = 30.0  # it takes two


def dialled(world, monkeypatch, ends):
    """How much silence is borne at each dial, when they end like that."""
    borne, ends = [], list(ends)

    def dial(*_, connect_ms, silence_ms, **__):
        assert connect_ms == SILENCE_MS
        borne.append(silence_ms)
        if len(borne) == len(ends):
            client.closed.set()
        raise ends[len(borne) - 1]

    monkeypatch.setattr("lastgood_server.cluster.transfer.client.dial", dial)
    client = (
        world.node().open().client([("", 0)], Base(1, 1, 0, 1, b""), settings=world.settings(silence_ms=SILENCE_MS))
    )
    with pytest.raises(TransferStopped):
        client.run()
    return [silence_ms // SILENCE_MS for silence_ms in borne]


def test_silence_timeout_doubles_for_a_reachable_peer(world, monkeypatch):
    assert dialled(world, monkeypatch, [PeerSilent()] * 7) == [1, 2, 4, 8, 16, 16, 16]


def test_silence_timeout_resets_for_an_unreachable_peer(world, monkeypatch):
    cut = ConnectionRefusedError()
    assert dialled(world, monkeypatch, [PeerSilent(), cut, PeerSilent(), PeerSilent(), cut, cut, cut]) == [
        1,
        2,
        1,
        2,
        4,
        1,
        1,
    ]


def test_connect_timeout_doubles_after_it_expires(world, monkeypatch):
    """With 600 ms there and back, half a second was never enough."""
    tried, shown = [], []

    def dial(*_, connect_ms, **__):
        tried.append(connect_ms)
        shown.append((client.list_entry.row.state, client.list_entry.row.reason))
        if len(tried) == 5:
            client.closed.set()
        raise TimeoutError("timed out")

    monkeypatch.setattr("lastgood_server.cluster.transfer.client.dial", dial)
    client = world.node().open().client([("far", 7)], Base(1, 1, 0, 1, b""), settings=world.settings())
    with pytest.raises(TransferStopped):
        client.run()
    assert tried == [500, 1000, 2000, 4000, 4000]
    assert shown[-1] == ("retrying", "n1 (far:7): its bulk port can't be reached: timed out")


def test_connect_timeout_stays_short_once_the_latency_is_known(world, monkeypatch):
    """An attempt of several seconds would outlast the periods in which a flapping link is up."""
    timeouts_ms = []

    def dial(*_, connect_ms, **__):
        timeouts_ms.append(connect_ms)
        if len(timeouts_ms) == 1:
            with socket.create_server(("127.0.0.1", 0)) as listener:
                sock = socket.create_connection(listener.getsockname())
            return wire.TransferSocket(sock, silence_ms=SILENCE_MS, send_ms=SILENCE_MS)
        if len(timeouts_ms) == 10:
            client.closed.set()
        raise TimeoutError("timed out")

    monkeypatch.setattr("lastgood_server.cluster.transfer.client.dial", dial)
    client = world.node().open().client([("a", 7), ("b", 7)], Base(1, 1, 0, 1, b""), settings=world.settings())
    with pytest.raises(TransferStopped):
        client.run()
    assert timeouts_ms == [500] * 3 + [1000] * 7


def test_buffers_are_autotuned_and_silence_timeout_includes_latency(world, monkeypatch):
    """A fixed size switches its tuning off: at 200 ms a twelfth of the rate was left."""
    options, set_option = [], socket.socket.setsockopt
    monkeypatch.setattr(socket.socket, "setsockopt", lambda *rest: options.append(rest[1:3]) or set_option(*rest))
    monkeypatch.setattr(wire, "rtt_ms", lambda sock: 600.0)
    source = world.source().fill(1)
    held, server, node = source.publish(), world.serve(source), world.node().open()
    node.client([server.address], world.base_of(held)).run()
    assert options and not {(socket.SOL_SOCKET, socket.SO_RCVBUF), (socket.SOL_SOCKET, socket.SO_SNDBUF)} & {*options}
    far = wire.dial(*server.address, peer="n1", connect_ms=60_000, silence_ms=500, tls=None)
    assert far.sock.getsockopt(socket.SOL_SOCKET, socket.SO_RCVTIMEO, 16) == wire.TIMEVAL.pack(2, 900_000)
    far.release()


def test_receiver_pings_and_shows_its_activity_during_a_long_comparison(world):
    """Every tick ended the wait for the next PING, so none was sent, and the sender hung up after 30 s."""
    source, node, clock = world.source().fill(1), world.node().open(), [0.0]
    held, server = source.publish(), world.serve(source)
    node.registry.now = lambda: clock[0]
    shown = []

    def slowly(manifest):
        clock[0] += PING_INTERVAL_S
        (kept,) = server.pins._transfers.values()
        assert wait_until(lambda: kept.pinged_at > 0, timeout_s=GIVE_UP_S)
        shown.extend(row.reason for row in node.registry.rows())

    node.local.index_for = slowly
    client = node.client([server.address], world.base_of(held), now=lambda: clock[0])
    client.run()
    assert shown == ["this node is comparing its state with that of n1"] and client.receiver.resumes == 0


def test_transfer_completes_with_a_sender_slower_than_the_initial_timeout(world):
    source = world.source().fill(2)
    held = source.publish()
    find = held.pages.slots

    def slowly(page_size, digests):
        time.sleep(ANSWER_S)
        return find(page_size, digests)

    held.pages.slots = slowly
    server = world.serve(source)
    node = world.node().open()
    client = node.client([server.address], world.base_of(held), settings=world.settings(silence_ms=SILENCE_MS))
    given_up = threading.Timer(GIVE_UP_S, client.close)
    given_up.start()
    try:
        client.run()
    finally:
        given_up.cancel()
    assert node.image(held.manifest) == world.image_of(source)
    assert node.registry.rows()[0].done_bytes == 2 << 20
