"""The protocol of an incoming snapshot transfer, without I/O: what to request, what to retry, and when to finish.

Each event is a method of `Receiver`, named for what has happened, which `TransferClient` calls through `on`. The
resulting effects are calls to the client, which are made after the event has been handled.

A transfer advances through the states of `Phase`. A lost connection resets only the peer's `PeerState`, and never the
phase. One peer sends at a time. If it fails or lacks a page, the next peer continues, with the same manifest if it has
that and otherwise with its own. A different manifest starts a new *round* at `Phase.COMPARING`.

- Verified data is kept across connections, peers and rounds.
- A round starts only when no request of the previous round is in flight or being verified.
- Requested but unverified bytes are limited by a window, which bounds the cost of an interruption.
- Pages that no peer has are stored as lost.
"""

from __future__ import annotations

import enum
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING, Concatenate, Final, ParamSpec

import msgspec

from lastgood_server.cluster.consensus.seams import Base
from lastgood_server.cluster.transfer.frames import FRAME_BYTES, PAGES_BYTES_MAX, Damaged, FrameKind, PageCodec
from lastgood_server.cluster.transfer.manifest import Manifest
from lastgood_server.cluster.transfer.wire import WINDOW_BYTES, TokenBucket
from lastgood_server.wal.checks import invariant

if TYPE_CHECKING:
    from lastgood_server.cluster.transfer.client import TransferClient


# ------------------------------------------------------------------
# States of an incoming transfer.
#
# There are two kinds. `PeerState` belongs to a connection with one peer, which comes and goes. `Phase` is the progress
# of the transfer, which no lost connection takes back.


class PeerState(enum.Enum):
    """The state of the connection to one peer. The list of transfers shows these values."""

    DOWN = "down"
    GREETING = "greeting"  # HELLO has been sent.
    IDLE = "idle"  # WELCOME has arrived, and nothing is requested.
    AWAITING_MANIFEST = "wanting"
    SOURCE = "source"  # The peer has sent its manifest, and serves the data that it lists.


class Phase(enum.Enum):
    """The progress of a transfer, in the order in which the phases occur."""

    AWAITING_MANIFEST = "wanting"
    COMPARING = "comparing"  # finding out which leaves and chunks this node already has
    FETCHING_METADATA = "mapping"  # fetching the missing leaves and chunks
    PLANNING = "planning"  # finding out which pages this node already has, and allocating slots for the others
    FETCHING = "fetching"  # fetching the missing pages
    SYNCING = "syncing"  # making the verified data durable
    DONE = "done"


# For each state that a peer's response leads to, the only state in which that response is valid.
REQUIRED_PREVIOUS_STATE: Final = {PeerState.IDLE: PeerState.GREETING, PeerState.SOURCE: PeerState.AWAITING_MANIFEST}


class FetchRequest(msgspec.Struct, frozen=True):
    """A request for a range of the current round's missing leaves, chunks or pages (round.py)."""

    kind: FrameKind
    start: int
    stop: int  # exclusive
    nbytes: int  # the uncompressed size of the response, which is an estimate for leaves

    def split(self, pages_bytes: int) -> tuple[FetchRequest, FetchRequest | None]:
        """Limits a request for pages to `pages_bytes`. Returns the first part, and the remainder if there is one."""
        if self.kind is not FrameKind.GET_PAGES or self.nbytes <= pages_bytes:
            return self, None
        page_size = self.nbytes // (self.stop - self.start)
        count = max(1, pages_bytes // page_size)
        middle, nbytes = self.start + count, count * page_size
        return (
            FetchRequest(self.kind, self.start, middle, nbytes),
            FetchRequest(self.kind, middle, self.stop, self.nbytes - nbytes),
        )


# ------------------------------------------------------------------
# Measures the throughput of one connection, from which its compression and window follow. No I/O.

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


# ------------------------------------------------------------------
# The receiver's view of a peer: the connection to it, its open requests, and its rate.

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
        self.pages_bytes = FRAME_BYTES  # the maximum size of the pages that the peer sends in one frame
        self.rtt_ms = 0.0  # 0 if unknown
        self.rate = LinkRate()
        self.verified_bytes = 0  # all verified data from this peer
        self.page_bytes = 0  # the part of `verified_bytes` that consists of pages

    @property
    def is_serving(self) -> bool:
        return self.state is PeerState.SOURCE

    @property
    def codec(self) -> PageCodec:
        """The compression to request for pages. None is used while the throughput is unknown."""
        return PageCodec.ZSTD if 0 < self.rate.bytes_per_s < COMPRESS_BELOW_BYTES_PER_S else PageCodec.RAW

    @property
    def request_bytes(self) -> int:
        """The bytes of pages per request. Fast connections use larger requests to reduce the overhead of frames."""
        return self.pages_bytes if self.rate.page_bytes_per_ms >= FAST_BYTES_PER_MS else FRAME_BYTES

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


# ------------------------------------------------------------------
# Events of a transfer, and the decisions that follow.

P = ParamSpec("P")
# The requests in flight must fit in the smallest socket buffers. Otherwise, each side could wait for the other to read.
REQUESTS_MAX: Final = 64
LOST_AFTER_MS: Final = 5_000  # how long to wait for unreachable members before a missing page counts as lost


class Receiver:
    """The state machine of one incoming transfer. It is not thread-safe, so the client holds a lock around `on`."""

    def __init__(
        self,
        target: Base,
        client: TransferClient,
        bucket: TokenBucket,
        *,
        window_bytes: int = WINDOW_BYTES,
        stored_manifest: Manifest | None = None,
        members: Callable[[], Iterable[str]] = tuple,
    ) -> None:
        """`target` is the oldest acceptable checkpoint. `stored_manifest` comes from an earlier attempt, and need not
        be sent again. `members` returns the IDs of all peers.
        """
        self.target = target
        self.links: dict[str, PeerLink] = {}  # every peer that has been connected, by ID
        self.link = PeerLink("")  # the most recent peer; a placeholder until the first connection
        self.phase = Phase.AWAITING_MANIFEST
        self.manifest: Manifest | None = None
        self.stored_manifest = stored_manifest
        self.round = 0  # the current round's number
        self.resumes = 0  # how often the transfer continued after an interruption
        self.resent_bytes = 0  # upper bound of the bytes requested more than once
        self._client = client
        self._effects: list[Callable[[], None]] = []  # calls to make after the current event, in order
        self._bucket = bucket
        self._window_bytes = window_bytes
        self._last_request_id = 0
        self._requested_known_manifest = False
        self._backlog: deque[FetchRequest] = deque()  # requests that have yet to be sent
        self._missing_at_peer: list[FetchRequest] = []  # requests to send to the next peer
        self._members = members
        # For each peer that has lacked pages, the time and the value of `resumes` when it first did.
        self._first_miss_by_peer: dict[str, tuple[float, int]] = {}
        self._verifying: dict[int, FetchRequest] = {}  # requests whose responses have arrived, by ID
        self._verifying_bytes = 0
        self._next_manifest: Manifest | None = None  # waits until no request of the previous round is open
        self._now_ms = 0.0

    def on(
        self,
        event: Callable[Concatenate[Receiver, P], None],
        now_ms: float,
        *args: P.args,
        **kwargs: P.kwargs,
    ) -> None:
        """Handles one event, and then performs its effects. Raises InvariantViolation for an impossible event.

        `now_ms` comes from a monotonic clock.
        """
        self._now_ms = now_ms
        event(self, *args, **kwargs)
        effects, self._effects = self._effects, []
        for effect in effects:
            effect()

    def _queue_effect(self, effect: Callable[P, None], *args: P.args, **kwargs: P.kwargs) -> None:
        """Schedules a call to the client for the end of the current event."""
        self._effects.append(partial(effect, *args, **kwargs))

    # ------------------------------------------------------------ state, for the client

    @property
    def unverified_bytes(self) -> int:
        """Bytes requested and not yet verified."""
        return self._verifying_bytes + self.link.in_flight_bytes

    @property
    def awaits_response(self) -> bool:
        """Whether a response is outstanding. Only then is the peer's silence a sign of failure."""
        return self.link.state in (PeerState.GREETING, PeerState.AWAITING_MANIFEST) or bool(self.link.in_flight)

    @property
    def needs_link(self) -> bool:
        """Whether the transfer still needs data from a peer."""
        return self.phase not in (Phase.SYNCING, Phase.DONE)

    # ------------------------------------------------------------ the connection

    def _enter_peer_state(self, new_state: PeerState) -> None:
        """Changes the connection's state after a response. Raises Damaged if that response was not expected."""
        if self.link.state is not REQUIRED_PREVIOUS_STATE[new_state]:
            raise Damaged(f"{new_state.value} is out of turn while {self.link.state.value}")
        self.link.state = new_state

    def link_up(self, peer: str, rtt_ms: float) -> None:
        """Handles a new connection. `rtt_ms` is its round-trip time, or 0 if that is unknown."""
        self.link = self.links.setdefault(peer, PeerLink(peer))
        self.link.state = PeerState.GREETING
        self.link.rtt_ms = rtt_ms
        self._queue_effect(self._client.send_hello)

    def welcomed(self, pages_bytes: int) -> None:
        """Handles the peer's WELCOME. `pages_bytes` is the maximum size of the pages that it sends in one frame."""
        self._enter_peer_state(PeerState.IDLE)
        self.link.pages_bytes = max(FRAME_BYTES, pages_bytes)
        if self.needs_link:
            known_manifest = self.manifest or self.stored_manifest
            self._request_manifest(known_manifest.digest if known_manifest else b"")

    def _request_manifest(self, known_digest: bytes) -> None:
        self.link.state, self._requested_known_manifest = PeerState.AWAITING_MANIFEST, bool(known_digest)
        self._queue_effect(self._client.request_manifest, self.target.index, known_digest)

    def link_lost(self) -> None:
        """Handles the end of the connection: its open requests will be sent again."""
        self.link.state = PeerState.DOWN
        self._requeue()
        self._advance()

    def _requeue(self) -> None:
        """Moves the requests in flight to the front of the backlog, in their original order."""
        requests = self.link.reset()
        self.resent_bytes += sum(request.nbytes for request in requests)
        self._backlog.extendleft(reversed(requests))

    def refused(self, code: str, detail: str) -> None:
        """Handles the peer's refusal (frames.RefusedBody)."""
        if code == "gone" and (self.link.is_serving or self._requested_known_manifest):
            self._requeue()
            self._request_manifest(b"")
        else:
            self._change_peer(f"{code}: {detail}")

    def _change_peer(self, reason: str) -> None:
        self._queue_effect(self._client.drop, reason, rotate=True)

    def tick(self) -> None:
        """Handles the passing of time: the rate limit may allow more requests."""
        self._send_requests()

    # ------------------------------------------------------------ manifests and rounds

    def unchanged(self) -> None:
        """Handles the peer's response that it serves the manifest that this node already has."""
        known_manifest = self.manifest or self.stored_manifest
        if known_manifest is None:
            self._change_peer("peer says that a manifest is unchanged that nobody has")
        else:
            self.got_manifest(known_manifest)

    def got_manifest(self, manifest: Manifest) -> None:
        """Handles the manifest that the peer serves."""
        if manifest.index < self.target.index:
            self._change_peer(f"checkpoint {manifest.index} is older than {self.target.index}")
            return
        if manifest.index == self.target.index and self.target.digest not in (b"", manifest.content):
            self._change_peer("manifest is not the one that the consensus message names")
            return
        self._enter_peer_state(PeerState.SOURCE)
        if not self.needs_link:
            return
        self.resumes += self.manifest is not None
        if self.manifest is None or self.manifest.digest != manifest.digest:
            self.manifest = self._next_manifest = manifest
            self._backlog.clear()
            self._missing_at_peer.clear()
            self.phase = Phase.COMPARING
        self._backlog.extend(self._missing_at_peer)
        self._missing_at_peer.clear()
        self._advance()

    def _advance(self) -> None:
        """Sends further requests. If a new manifest is waiting, starts its round once no request is open."""
        if self._next_manifest is None:
            self._send_requests()
        elif not self._has_open_requests:
            manifest, self._next_manifest = self._next_manifest, None
            self._backlog.clear()
            self._missing_at_peer.clear()
            self.round += 1
            self._queue_effect(self._client.compare, self.round, manifest)

    def compared(self, round_no: int, requests: Iterable[FetchRequest]) -> None:
        """Handles the end of a comparison, which yields the requests for the missing leaves and chunks."""
        self._begin_phase(Phase.FETCHING_METADATA, round_no, requests)

    def planned(self, round_no: int, requests: Iterable[FetchRequest]) -> None:
        """Handles the end of planning, which yields the requests for the missing pages."""
        self._begin_phase(Phase.FETCHING, round_no, requests)

    def _begin_phase(self, phase: Phase, round_no: int, requests: Iterable[FetchRequest]) -> None:
        """Enters a phase and sends its requests, unless a newer manifest has made them obsolete."""
        if round_no == self.round and self._next_manifest is None:
            self.phase = phase
            self._backlog.extend(requests)
            self._send_requests()

    def synced(self) -> None:
        """Handles the end of the final sync, after which all received data is durable."""
        self.phase = Phase.DONE

    # ------------------------------------------------------------ requests

    def answered(self, request_id: int, wire_bytes: int) -> None:
        """Handles the arrival of a complete response, which has yet to be verified."""
        link = self.link
        invariant(request_id in link.in_flight, "an answer was asked for", peer=link.peer, request=request_id)
        request = link.record_response(request_id, self._now_ms, wire_bytes=wire_bytes)
        self._bucket.correct(request.nbytes, wire_bytes)
        self._verifying[request_id] = request
        self._verifying_bytes += request.nbytes

    def _end_verifying(self, request_id: int) -> FetchRequest:
        invariant(request_id in self._verifying, "verified after it was received", request=request_id)
        request = self._verifying.pop(request_id)
        self._verifying_bytes -= request.nbytes
        return request

    def verified(
        self, request_id: int, nbytes: int, follow_ups: Iterable[FetchRequest], missing_at_peer: Iterable[FetchRequest]
    ) -> None:
        """Handles a response that is verified and stored, and contained `nbytes` of the requested data.

        `follow_ups` request the full form of leaves or chunks that could not be completed from local data.
        `missing_at_peer` request the pages that this peer lacks.
        """
        request = self._end_verifying(request_id)
        self.link.verified_bytes += nbytes
        self.link.page_bytes += nbytes if request.kind is FrameKind.GET_PAGES else 0
        self._backlog.extendleft(reversed(list(follow_ups)))
        self._missing_at_peer.extend(missing_at_peer)
        self._advance()

    def rejected(self, request_id: int, reason: str) -> None:
        """Handles a response that does not match its digests."""
        request = self._end_verifying(request_id)
        self.resent_bytes += request.nbytes
        self._backlog.appendleft(request)
        self._change_peer(reason)

    @property
    def _has_open_requests(self) -> bool:
        return bool(self._verifying or self.link.in_flight)

    def _send_requests(self) -> None:
        """Sends as many requests as window, rate limit and connection allow. Moves on to the next state when all is
        done."""
        if self.phase not in (Phase.FETCHING_METADATA, Phase.FETCHING):
            return
        while self._backlog and self.link.is_serving and self._bucket.wait_s() <= 0 and self._send_next():
            pass
        if self._backlog or self._has_open_requests:
            return
        if self._missing_at_peer and not (self.link.is_serving and self._record_miss_and_check_lost()):
            if self.link.is_serving:
                self._change_peer("it lacks pages of the state that it named")
        elif self.phase is Phase.FETCHING_METADATA:
            self.phase = Phase.PLANNING
            self._queue_effect(self._client.plan, self.round)
        else:
            self.phase = Phase.SYNCING
            self._queue_effect(self._client.make_durable, tuple(self._missing_at_peer))

    def _record_miss_and_check_lost(self) -> bool:
        """Records that the peer lacks the last pages. True if no other will bring them: it has lacked some before, and
        since then every member has lacked some too, or could not be asked for a while."""
        since_ms, resumes = self._first_miss_by_peer.setdefault(self.link.peer, (self._now_ms, self.resumes))
        all_lack = self._first_miss_by_peer.keys() >= set(self._members())
        return resumes != self.resumes and (all_lack or self._now_ms - since_ms >= LOST_AFTER_MS)

    def _send_next(self) -> bool:
        """Sends the next request. Returns False if the window is full."""
        link, unverified_bytes = self.link, self.unverified_bytes
        window_bytes = link.window_bytes(self._window_bytes)
        request, remainder = self._backlog[0].split(min(link.request_bytes, window_bytes))
        if len(link.in_flight) == REQUESTS_MAX or (
            unverified_bytes and unverified_bytes + request.nbytes > window_bytes
        ):
            return False
        self._backlog.popleft()
        if remainder is not None:
            self._backlog.appendleft(remainder)
        self._bucket.spend(request.nbytes)
        self._last_request_id += 1
        codec = link.record_request(self._last_request_id, request, self._now_ms)
        self._queue_effect(self._client.ask, self._last_request_id, request, codec)
        return True
