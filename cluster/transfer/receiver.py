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

The *manifest* lists the checkpoint's leaves (blocks of page tables) and chunks (metadata and undo records) by digest.
"""

import enum
from collections import deque
from collections.abc import Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING, Concatenate, Final

import msgspec

from lastgood_server.cluster.consensus.seams import Base
from lastgood_server.cluster.transfer.frames import BASELINE_FRAME_BYTES, FrameKind, InvalidTransferData
from lastgood_server.cluster.transfer.manifest import Manifest
from lastgood_server.cluster.transfer.peer_link import PeerLink, PeerState
from lastgood_server.cluster.transfer.rate_limit import TokenBucket
from lastgood_server.cluster.transfer.settings import INITIAL_WINDOW_BYTES
from lastgood_server.wal.checks import invariant

if TYPE_CHECKING:
    from lastgood_server.cluster.transfer.client import TransferClient


class Phase(enum.Enum):
    """The progress of a transfer, in the order in which the phases occur."""

    AWAITING_MANIFEST = "wanting"
    COMPARING = "comparing"  # finding out which leaves and chunks this node already has
    FETCHING_METADATA = "mapping"  # fetching the missing leaves and chunks
    PLANNING = "planning"  # finding out which pages this node already has, and allocating slots for the others
    FETCHING_PAGES = "fetching"  # fetching the missing pages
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
        middle = self.start + count
        nbytes = count * page_size
        return (
            FetchRequest(self.kind, self.start, middle, nbytes),
            FetchRequest(self.kind, middle, self.stop, self.nbytes - nbytes),
        )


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
        window_bytes: int = INITIAL_WINDOW_BYTES,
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
        self._rate_limiter = bucket
        self._window_bytes = window_bytes
        self._last_request_id = 0
        self._requested_known_manifest = False
        self._backlog: deque[FetchRequest] = deque()  # requests that have yet to be sent
        self._missing_at_peer: list[FetchRequest] = []  # requests to send to the next peer
        self._members = members
        # For each peer that has lacked pages, the time and the value of `resumes` when it first did.
        # It is kept across rounds: each change of peer can bring a new manifest, so a reset would let a page that is
        # lost everywhere block the transfer forever. A later round may therefore give up on a page that another member
        # has. Such a page is reported as corrupt after the transfer, and cluster/integrity/pages.py then fetches it.
        self._first_miss_by_peer: dict[str, tuple[float, int]] = {}
        self._verifying: dict[int, FetchRequest] = {}  # requests whose responses have arrived, by ID
        self._verifying_bytes = 0
        self._next_manifest: Manifest | None = None  # waits until no request of the previous round is open
        self._now_ms = 0.0

    def on[**P](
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
        effects = self._effects
        self._effects = []
        for effect in effects:
            effect()

    def _queue_effect[**P](self, effect: Callable[P, None], *args: P.args, **kwargs: P.kwargs) -> None:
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
        """Changes the connection's state after a response.

        Raises InvalidTransferData if that response was not expected.
        """
        if self.link.state is not REQUIRED_PREVIOUS_STATE[new_state]:
            raise InvalidTransferData(
                f"unexpected change of peer state from {self.link.state.value} to {new_state.value}"
            )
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
        self.link.frame_bytes_max = max(BASELINE_FRAME_BYTES, pages_bytes)
        if self.needs_link:
            known_manifest = self.manifest or self.stored_manifest
            self._request_manifest(known_manifest.digest if known_manifest else b"")

    def _request_manifest(self, known_digest: bytes) -> None:
        self.link.state = PeerState.AWAITING_MANIFEST
        self._requested_known_manifest = bool(known_digest)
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
        # "gone" means that the peer no longer has the checkpoint.
        if code == "gone" and (self.link.is_serving or self._requested_known_manifest):
            self._requeue()
            self._request_manifest(b"")
        else:
            self._change_peer(f"{code}: {detail}")

    def _change_peer(self, reason: str) -> None:
        self._queue_effect(self._client.drop, reason, try_next_peer=True)

    def tick(self) -> None:
        """Handles the passing of time: the rate limit may allow more requests."""
        self._send_requests()

    # ------------------------------------------------------------ manifests and rounds

    def unchanged(self) -> None:
        """Handles the peer's response that it serves the manifest that this node already has."""
        known_manifest = self.manifest or self.stored_manifest
        if known_manifest is None:
            self._change_peer("the peer reports an unchanged manifest, but this node has none")
        else:
            self.got_manifest(known_manifest)

    def got_manifest(self, manifest: Manifest) -> None:
        """Handles the manifest that the peer serves."""
        if manifest.index < self.target.index:
            self._change_peer(f"the peer has checkpoint {manifest.index}, but {self.target.index} or later is required")
            return
        if manifest.index == self.target.index and self.target.digest not in (b"", manifest.content):
            self._change_peer(f"the peer's checkpoint {manifest.index} does not have the expected digest")
            return
        self._enter_peer_state(PeerState.SOURCE)
        if not self.needs_link:
            return
        if self.manifest is not None:
            self.resumes += 1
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
            manifest = self._next_manifest
            self._next_manifest = None
            self._backlog.clear()
            self._missing_at_peer.clear()
            self.round += 1
            self._queue_effect(self._client.compare, self.round, manifest)

    def compared(self, round_no: int, requests: Iterable[FetchRequest]) -> None:
        """Handles the end of a comparison, which yields the requests for the missing leaves and chunks."""
        self._begin_phase(Phase.FETCHING_METADATA, round_no, requests)

    def planned(self, round_no: int, requests: Iterable[FetchRequest]) -> None:
        """Handles the end of planning, which yields the requests for the missing pages."""
        self._begin_phase(Phase.FETCHING_PAGES, round_no, requests)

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
        invariant(request_id in link.in_flight, "a response must match a request", peer=link.peer, request=request_id)
        request = link.record_response(request_id, self._now_ms, wire_bytes=wire_bytes)
        self._rate_limiter.correct(request.nbytes, wire_bytes)
        self._verifying[request_id] = request
        self._verifying_bytes += request.nbytes

    def _end_verifying(self, request_id: int) -> FetchRequest:
        invariant(
            request_id in self._verifying, "a response must be received before it is verified", request=request_id
        )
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
        if request.kind is FrameKind.GET_PAGES:
            self.link.page_bytes += nbytes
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
        """Sends as many requests as the window and the rate limit allow. Ends the phase when none remain."""
        if self.phase not in (Phase.FETCHING_METADATA, Phase.FETCHING_PAGES):
            return
        while self._backlog and self.link.is_serving and self._rate_limiter.wait_s() <= 0:
            if not self._send_next():
                break
        if not self._backlog and not self._has_open_requests:
            self._end_phase()

    def _end_phase(self) -> None:
        """Advances to the next phase, unless another peer may have pages that are still missing."""
        if self._missing_at_peer:
            if not self.link.is_serving:
                return
            self._first_miss_by_peer.setdefault(self.link.peer, (self._now_ms, self.resumes))
            if not self._are_missing_pages_lost():
                self._change_peer("the peer is missing pages that its manifest lists")
                return
        if self.phase is Phase.FETCHING_METADATA:
            self.phase = Phase.PLANNING
            self._queue_effect(self._client.plan, self.round)
        else:
            self.phase = Phase.SYNCING
            self._queue_effect(self._client.make_durable, tuple(self._missing_at_peer))

    def _are_missing_pages_lost(self) -> bool:
        """Returns whether no member can be expected to supply the pages that the current peer lacks."""
        first_miss_ms, resumes_at_first_miss = self._first_miss_by_peer[self.link.peer]
        all_members_missed = self._first_miss_by_peer.keys() >= set(self._members())
        was_retried = resumes_at_first_miss != self.resumes
        has_timed_out = self._now_ms - first_miss_ms >= LOST_AFTER_MS
        return was_retried and (all_members_missed or has_timed_out)

    def _send_next(self) -> bool:
        """Sends the next request. Returns False if the window is full."""
        link = self.link
        unverified_bytes = self.unverified_bytes
        window_bytes = link.window_bytes(self._window_bytes)
        request, remainder = self._backlog[0].split(min(link.request_bytes, window_bytes))
        exceeds_window = unverified_bytes > 0 and unverified_bytes + request.nbytes > window_bytes
        if len(link.in_flight) == REQUESTS_MAX or exceeds_window:
            return False
        self._backlog.popleft()
        if remainder is not None:
            self._backlog.appendleft(remainder)
        self._rate_limiter.spend(request.nbytes)
        self._last_request_id += 1
        codec = link.record_request(self._last_request_id, request, self._now_ms)
        self._queue_effect(self._client.ask, self._last_request_id, request, codec)
        return True
