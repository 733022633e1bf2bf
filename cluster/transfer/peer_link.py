"""Tracks the receiver's connection to one peer, without performing I/O.

A connection advances through the states of `PeerState`, and returns to DOWN when it ends. Its measured throughput
determines the compression, the size of requests and the *window*, which limits the data in flight.
"""

import enum
from typing import TYPE_CHECKING, Final

from lastgood_server.cluster.transfer.frames import BASELINE_FRAME_BYTES, PAGES_BYTES_MAX, FrameKind, PageCodec

if TYPE_CHECKING:
    from lastgood_server.cluster.transfer.receiver import FetchRequest


class PeerState(enum.Enum):
    """The state of the connection to one peer. The list of transfers shows these values."""

    DOWN = "down"
    GREETING = "greeting"  # HELLO has been sent.
    IDLE = "idle"  # WELCOME has arrived, and nothing is requested.
    AWAITING_MANIFEST = "wanting"
    SOURCE = "source"  # The peer has sent its manifest, and serves the data that it lists.


HALF_LIFE_MS: Final = 100.0  # A measurement loses half of its weight in this time.
MEASURED_MS_MIN: Final = 50.0  # Shorter measurements do not yield a rate.


class LinkRate:
    """Measures the throughput of one connection, counting only the time during which a request is in flight.

    Times are in milliseconds of a monotonic clock.
    """

    def __init__(self) -> None:
        self.bytes_per_s = 0.0  # throughput on the network, or 0 if it is not known yet
        self.page_bytes_per_ms = 0.0  # throughput before compression
        self._elapsed_ms = self._page_bytes = self._wire_bytes = 0.0  # exponentially decaying sums
        self._busy_since_ms: float | None = None  # None while no request is in flight

    def record_request(self, now_ms: float) -> None:
        if self._busy_since_ms is None:
            self._busy_since_ms = now_ms

    def record_response(self, page_bytes: int, wire_bytes: int, *, now_ms: float, has_pending: bool) -> None:
        """Records a response. `has_pending` says whether other requests are still in flight."""
        elapsed_ms = 0.0 if self._busy_since_ms is None else now_ms - self._busy_since_ms
        self._busy_since_ms = now_ms if has_pending else None
        decay = 0.5 ** (elapsed_ms / HALF_LIFE_MS)
        self._elapsed_ms = decay * self._elapsed_ms + elapsed_ms
        self._page_bytes = decay * self._page_bytes + page_bytes
        self._wire_bytes = decay * self._wire_bytes + wire_bytes
        if self._elapsed_ms >= MEASURED_MS_MIN:
            self.bytes_per_s = self._wire_bytes * 1000 / self._elapsed_ms
            self.page_bytes_per_ms = self._page_bytes / self._elapsed_ms


FAST_BYTES_PER_MS: Final = 5_000  # At this rate, the largest frame takes a tenth of a second.
WINDOW_BYTES_MAX: Final = 16 * 1024 * 1024  # This also bounds the memory for received data that awaits verification.
# The window exceeds the measured bandwidth-delay product by this factor, so that it can grow.
WINDOW_GAIN: Final = 1.25
COMPRESS_BELOW_BYTES_PER_S: Final = 50_000_000  # Below this rate, compression takes less time than it saves.


class PeerLink:
    """The receiver's view of one peer: the state of the connection, the requests in flight and the throughput."""

    def __init__(self, peer: str) -> None:
        self.peer = peer
        self.state = PeerState.DOWN
        self.in_flight: dict[int, FetchRequest] = {}  # by request ID, until the complete response has arrived
        self.in_flight_bytes = 0
        self.frame_bytes_max = BASELINE_FRAME_BYTES  # the maximum size of the pages that the peer sends in one frame
        self.rtt_ms = 0.0  # 0 if unknown
        self.rate = LinkRate()
        self.verified_bytes = 0  # all verified data from this peer
        self.page_bytes = 0  # the part of `verified_bytes` that consists of pages

    @property
    def is_serving(self) -> bool:
        return self.state is PeerState.SOURCE

    @property
    def codec(self) -> PageCodec:
        """The compression to request for pages. It is RAW while the throughput is unknown."""
        return PageCodec.ZSTD if 0 < self.rate.bytes_per_s < COMPRESS_BELOW_BYTES_PER_S else PageCodec.RAW

    @property
    def request_bytes(self) -> int:
        """The bytes of pages per request. Fast connections use larger requests to reduce the overhead of frames."""
        return self.frame_bytes_max if self.rate.page_bytes_per_ms >= FAST_BYTES_PER_MS else BASELINE_FRAME_BYTES

    def window_bytes(self, bytes_min: int) -> int:
        """Returns the limit on requested but unverified bytes, which is also the most that an interruption can cost.

        A window above the bandwidth-delay product keeps the connection busy. While the window limits the throughput,
        the measured product equals the window. The window therefore exceeds the product by a quarter plus one large
        frame, so that it grows until the network is the limit.
        """
        bandwidth_delay_bytes = self.rate.page_bytes_per_ms * self.rtt_ms
        return max(bytes_min, min(int(WINDOW_GAIN * bandwidth_delay_bytes) + PAGES_BYTES_MAX, WINDOW_BYTES_MAX))

    def record_request(self, request_id: int, request: FetchRequest, now_ms: float) -> PageCodec:
        """Records that a request is being sent. Returns the compression to request."""
        self.in_flight[request_id] = request
        self.in_flight_bytes += request.nbytes
        self.rate.record_request(now_ms)
        return self.codec if request.kind is FrameKind.GET_PAGES else PageCodec.RAW

    def record_response(self, request_id: int, now_ms: float, *, wire_bytes: int) -> FetchRequest:
        """Records the arrival of a response, and returns its request."""
        request = self.in_flight.pop(request_id)
        self.in_flight_bytes -= request.nbytes
        self.rate.record_response(request.nbytes, wire_bytes, now_ms=now_ms, has_pending=bool(self.in_flight))
        return request

    def reset(self) -> list[FetchRequest]:
        """Forgets the measured throughput and the requests in flight. Returns those requests, oldest first."""
        requests = [self.in_flight[request_id] for request_id in sorted(self.in_flight)]
        self.in_flight.clear()
        self.in_flight_bytes = 0
        self.rate = LinkRate()
        return requests
