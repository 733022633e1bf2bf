"""The measured throughput of a connection determines its compression, request size and window."""

import itertools
import socket
import threading

import pytest

from lastgood_server.cluster.tcp import MIN_RTT_US, _tcp_info, acknowledged_bytes, prefer_bbr
from lastgood_server.cluster.transfer.frames import BASELINE_FRAME_BYTES, PAGES_BYTES_MAX, FrameKind, PageCodec
from lastgood_server.cluster.transfer.peer_link import WINDOW_BYTES_MAX, LinkRate, PeerLink
from lastgood_server.cluster.transfer.receiver import FetchRequest
from lastgood_server.cluster.transfer.settings import INITIAL_WINDOW_BYTES

FRAME = 256 * 1024
MB = 1_000_000
REQUESTS = itertools.count()
PIECE = FetchRequest(FrameKind.GET_PAGES, 0, 64, FRAME)


def carry(link, frames, *, bytes_per_s, now=0.0, window=4):
    """A window of requests is out; they are answered one after the other at that rate on the wire."""
    for _ in range(frames):
        while len(link.in_flight) < window:
            link.record_request(next(REQUESTS), PIECE, now)
        now += FRAME / bytes_per_s * 1000
        link.record_response(min(link.in_flight), now, wire_bytes=FRAME)


@pytest.mark.parametrize(
    ("bytes_per_s", "expected"), [(MB, PageCodec.ZSTD), (20 * MB, PageCodec.ZSTD), (500 * MB, PageCodec.RAW)]
)
def test_pages_are_compressed_on_slow_links(bytes_per_s, expected):
    link = PeerLink("n1")
    assert link.record_request(1, PIECE, 0.0) is PageCodec.RAW, "nothing is known of the link yet"
    link.reset()
    carry(link, 200, bytes_per_s=bytes_per_s)
    assert link.record_request(1_000, PIECE, 0.0) is expected


def test_window_grows_with_latency_and_request_size_with_throughput():
    """With 100 ms there and back a mebibyte is 10 MB/s at most, whatever the link could do."""
    link = PeerLink("n1")
    link.frame_bytes_max = PAGES_BYTES_MAX
    carry(link, 200, bytes_per_s=MB)
    assert (link.window_bytes(INITIAL_WINDOW_BYTES), link.request_bytes) == (INITIAL_WINDOW_BYTES, BASELINE_FRAME_BYTES)
    link.reset()
    link.rtt_ms = 100.0
    carry(link, 200, bytes_per_s=50 * MB)
    assert 5 * MB < link.window_bytes(INITIAL_WINDOW_BYTES) < 8 * MB
    link.reset()
    carry(link, 2_000, bytes_per_s=1000 * MB)
    assert (link.window_bytes(INITIAL_WINDOW_BYTES), link.request_bytes) == (WINDOW_BYTES_MAX, PAGES_BYTES_MAX)


@pytest.mark.parametrize("window", [1, 4])
def test_a_rate_does_not_count_idle_time(window):
    rate, now = LinkRate(), 0.0
    for _ in range(3):
        rate.record_request(now)
        for left in reversed(range(20)):
            now += 10
            more = window > 1 and left > 0
            rate.record_response(20_000, 10_000, now_ms=now, has_pending=more)
            if not more and left:
                now += 500  # other links are asked meanwhile
                rate.record_request(now)
        now += 100_000
    assert rate.bytes_per_s == pytest.approx(MB, rel=0.01)
    assert rate.page_bytes_per_ms == pytest.approx(2 * MB / 1000, rel=0.01)


def test_tcp_statistics_are_available_until_the_socket_is_closed():
    """A real connection: it carries bytes, and its facts can be read."""
    listener = socket.create_server(("127.0.0.1", 0))
    ours = socket.create_connection(listener.getsockname())
    theirs, _ = listener.accept()
    try:
        drain = threading.Thread(target=lambda: ours.recv(1 << 20, socket.MSG_WAITALL))
        drain.start()
        theirs.sendall(bytes(1 << 20))
        drain.join(60)
        assert acknowledged_bytes(theirs) >= 1 << 20
        assert 0 < _tcp_info(theirs, MIN_RTT_US) < 5_000_000
        prefer_bbr(theirs)
    finally:
        for sock in (ours, theirs, listener):
            sock.close()
    assert acknowledged_bytes(theirs) is None
    prefer_bbr(theirs)
