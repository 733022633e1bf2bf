"""Protocol of an incoming state transfer, without I/O: decides what to request, what to repeat after a lost connection,
and when the transfer is complete.

Each event is a method of `Receiver`, which the client (client.py) calls through `on`. The decisions are calls of
the client's methods, made at the end of the event.

One peer at a time sends. Its manifest lists everything that is needed. If the peer is lost, or lacks a page, the next
one continues: with the same manifest if it has that, else with its own. Everything that was verified is kept.
Pages that no peer has are stored as lost.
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
# There are two kinds. `PeerState` belongs to a connection with one peer, which comes and goes. `Work` is the progress
# of the transfer, which no lost connection takes back.


class PeerState(enum.Enum):
    DOWN = "down"
    GREETING = "greeting"  # hello sent
    IDLE = "idle"  # welcomed, without a request
    WANTING = "wanting"  # manifest requested
    SOURCE = "source"  # it has sent its manifest, and serves everything that this lists


class Work(enum.Enum):
    WANTING = "wanting"  # no manifest yet
    COMPARING = "comparing"  # finding out which leaves and chunks this node already has
    MAPPING = "mapping"  # getting entries of differing leaves, and chunks
    PLANNING = "planning"  # finding out which pages this node already has, and taking slots for the others
    FETCHING = "fetching"  # getting pages
    SYNCING = "syncing"  # everything is verified, but not yet durable
    DONE = "done"


# States that an answer of a peer leads to, each with the state in which the answer is expected.
EXPECTED_IN: Final = {PeerState.IDLE: PeerState.GREETING, PeerState.SOURCE: PeerState.WANTING}


class FetchRequest(msgspec.Struct, frozen=True):
    """Request for the items `start` to `stop` (half-open) of the list for `kind`. `nbytes`: size of the answer before
    compression; for leaves an estimate.

    These lists belong to the round of the `TransferStore`: differing leaves, missing chunks, missing pages.
    """

    kind: FrameKind
    start: int
    stop: int
    nbytes: int

    def split(self, pages_bytes: int) -> tuple[FetchRequest, FetchRequest | None]:
        """Cuts a request for pages after `pages_bytes`. Returns the first part, and the rest if there is any."""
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

HALF_LIFE_MS: Final = 100.0  # measurements of this age count half
KNOWN_MS: Final = 50.0  # the rate is known after this time with an open request


class LinkRate:
    """Rate of one connection, from the times of requests and answers. Only time with an open request counts.

    Times in milliseconds of one monotonic clock.
    """

    def __init__(self) -> None:
        self.bytes_per_s = 0.0  # on the network; 0 = not known yet
        self.page_bytes_per_ms = 0.0
        self._took_ms = self._page_bytes = self._wire_bytes = 0.0  # recent sums, older ones weighted less
        self._since: float | None = None  # when time began to count; None = no request is open

    def requested(self, now_ms: float) -> None:
        if self._since is None:
            self._since = now_ms

    def answered(self, page_bytes: int, wire_bytes: int, *, now_ms: float, more: bool) -> None:
        """Records an answer. `more`: other requests are still open."""
        took_ms = 0.0 if self._since is None else now_ms - self._since
        self._since = now_ms if more else None
        weight = 0.5 ** (took_ms / HALF_LIFE_MS)  # of earlier answers
        self._took_ms = weight * self._took_ms + took_ms
        self._page_bytes = weight * self._page_bytes + page_bytes
        self._wire_bytes = weight * self._wire_bytes + wire_bytes
        if self._took_ms >= KNOWN_MS:
            self.bytes_per_s = self._wire_bytes * 1000 / self._took_ms
            self.page_bytes_per_ms = self._page_bytes / self._took_ms


# ------------------------------------------------------------------
# The receiver's view of a peer: the connection to it, its open requests, and its rate.

QUICK_BYTES_PER_MS: Final = 5_000  # with this rate the largest frame takes a tenth of a second
WINDOW_BYTES_MAX: Final = 16 * 1024 * 1024  # also bounds memory: received data is kept there until it is verified
GAIN: Final = 1.25  # of the window over the measured bandwidth-delay product, so that it can grow
PACKED_BELOW_BYTES_PER_S: Final = 50_000_000  # below this rate, compressing pages takes less time than it saves


class PeerLink:
    """Connection to one peer. `owed`: number -> request whose answer has not completely arrived."""

    def __init__(self, peer: str) -> None:
        self.peer = peer
        self.state = PeerState.DOWN
        self.owed: dict[int, FetchRequest] = {}
        self.owed_bytes = 0
        self.pages_bytes = FRAME_BYTES  # most page bytes that the peer sends in one frame
        self.delay_ms = 0.0  # network round trip; 0 = not known
        self.rate = LinkRate()
        self.verified_bytes = 0  # received from this peer
        self.page_bytes = 0  # part of these that are pages

    @property
    def serves(self) -> bool:
        return self.state is PeerState.SOURCE

    @property
    def codec(self) -> PageCodec:
        """Compression to request for pages; none while the rate is unknown."""
        return PageCodec.ZSTD if 0 < self.rate.bytes_per_s < PACKED_BELOW_BYTES_PER_S else PageCodec.RAW

    @property
    def ask_bytes(self) -> int:
        """Page bytes per request: many on fast connections, where the work for each frame counts, few where a frame
        takes long."""
        return self.pages_bytes if self.rate.page_bytes_per_ms >= QUICK_BYTES_PER_MS else FRAME_BYTES

    def window_bytes(self, least: int) -> int:
        """Bound for requested but unverified bytes, at least `least`. An interruption costs as much.

        A larger window than the bandwidth-delay product keeps a connection busy. While the window is the limit, the
        measured product equals the window. So the next window is a quarter and a large frame above the product, and
        grows until the connection is the limit.
        """
        product = self.rate.page_bytes_per_ms * self.delay_ms
        return max(least, min(int(GAIN * product) + PAGES_BYTES_MAX, WINDOW_BYTES_MAX))

    def send(self, request: int, ask: FetchRequest, now_ms: float) -> PageCodec:
        """Records that `ask` is requested. Returns the compression to request."""
        self.owed[request] = ask
        self.owed_bytes += ask.nbytes
        self.rate.requested(now_ms)
        return self.codec if ask.kind is FrameKind.GET_PAGES else PageCodec.RAW

    def answered(self, request: int, now_ms: float, *, wire_bytes: int) -> FetchRequest:
        """Records that a request is answered, and returns it."""
        ask = self.owed.pop(request)
        self.owed_bytes -= ask.nbytes
        self.rate.answered(ask.nbytes, wire_bytes, now_ms=now_ms, more=bool(self.owed))
        return ask

    def reset(self) -> list[FetchRequest]:
        """Resets a closed connection. Returns its open requests, oldest first."""
        lost = [self.owed[request] for request in sorted(self.owed)]
        self.owed.clear()
        self.owed_bytes = 0
        self.rate = LinkRate()
        return lost


# ------------------------------------------------------------------
# Events of a transfer, and the decisions that follow.

P = ParamSpec("P")
# Open requests fit into the smallest socket buffers. Otherwise both sides could wait for the other to read.
REQUESTS_MAX: Final = 64
LOST_AFTER_MS: Final = 5_000  # wait for members that can't be asked for a page that the others lack


class Receiver:
    """State of one incoming transfer. Not thread-safe: the client holds a lock around `on`."""

    def __init__(
        self,
        want: Base,
        client: TransferClient,
        bucket: TokenBucket,
        *,
        window_bytes: int = WINDOW_BYTES,
        held: Manifest | None = None,
        members: Callable[[], Iterable[str]] = tuple,
    ) -> None:
        """`want`: the checkpoint that is needed, or a newer one. `held`: manifest of an earlier process, which the peer
        need not send again. `members()`: all peers."""
        self.want = want
        self.links: dict[str, PeerLink] = {}  # by peer, of all that were connected
        self.link = PeerLink("")  # the newest connection; "" = there was none yet
        self.work = Work.WANTING
        self.manifest: Manifest | None = None
        self.held = held
        self.round = 0  # number of the comparison of a manifest with this node's data
        self.resumes = 0  # connections that continued the transfer
        self.resent_bytes = 0  # upper bound of the bytes requested more than once
        self._client = client
        self._effects: list[Callable[[], None]] = []  # calls of the client that this event has decided, in order
        self._bucket = bucket
        self._window_bytes = window_bytes
        self._requests = 0
        self._asked_have = False  # the last request for a manifest named a known one
        self._backlog: deque[FetchRequest] = deque()  # still to be sent
        self._absent: list[FetchRequest] = []  # data that the present peer lacks, to be requested from the next one
        self._members = members
        self._lacking: dict[str, tuple[float, int]] = {}  # peer -> when it first lacked pages, and `resumes` then
        self._verifying: dict[int, FetchRequest] = {}  # completely received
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
        """Handles one event, then carries out what it decided. Raises InvariantViolation for an impossible one.

        `now_ms`: of a monotonic clock, to measure connections.
        """
        self._now_ms = now_ms
        event(self, *args, **kwargs)
        effects, self._effects = self._effects, []
        for effect in effects:
            effect()

    def _decide(self, effect: Callable[P, None], *args: P.args, **kwargs: P.kwargs) -> None:
        """Calls that method of the client at the end of this event."""
        self._effects.append(partial(effect, *args, **kwargs))

    # ------------------------------------------------------------ state, for the client

    @property
    def unverified_bytes(self) -> int:
        """Bytes requested and not yet verified."""
        return self._verifying_bytes + self.link.owed_bytes

    @property
    def awaits_bytes(self) -> bool:
        """True if the peer owes an answer, so that its silence means something."""
        return self.link.state in (PeerState.GREETING, PeerState.WANTING) or bool(self.link.owed)

    @property
    def needs_link(self) -> bool:
        """False once no more data has to come from peers."""
        return self.work not in (Work.SYNCING, Work.DONE)

    # ------------------------------------------------------------ the connection

    def _enter(self, after: PeerState) -> None:
        """Moves the connection to the state `after`, as the peer's answer says. Raises Damaged for an unexpected
        answer."""
        if self.link.state is not EXPECTED_IN[after]:
            raise Damaged(f"{after.value} is out of turn while {self.link.state.value}")
        self.link.state = after

    def link_up(self, peer: str, delay_ms: float) -> None:
        """Handles a new connection. `delay_ms`: network round trip; 0 = not known."""
        self.link = self.links.setdefault(peer, PeerLink(peer))
        self.link.state = PeerState.GREETING
        self.link.delay_ms = delay_ms
        self._decide(self._client.say_hello)

    def welcomed(self, pages_bytes: int) -> None:
        """Handles the peer's welcome. `pages_bytes`: most page bytes that it answers in one frame."""
        self._enter(PeerState.IDLE)
        self.link.pages_bytes = max(FRAME_BYTES, pages_bytes)
        if self.needs_link:
            known = self.manifest or self.held
            self._ask_manifest(known.digest if known else b"")

    def _ask_manifest(self, have: bytes) -> None:
        self.link.state, self._asked_have = PeerState.WANTING, bool(have)
        self._decide(self._client.ask_manifest, self.want.index, have)

    def link_lost(self) -> None:
        """Handles the end of the connection: its open requests will be sent again."""
        self.link.state = PeerState.DOWN
        self._requeue()
        self._continue()

    def _requeue(self) -> None:
        """Puts the open requests of a lost connection before all others, in the old order."""
        lost = self.link.reset()
        self.resent_bytes += sum(ask.nbytes for ask in lost)
        self._backlog.extendleft(reversed(lost))

    def refused(self, code: str, detail: str) -> None:
        """Handles the peer's refusal (frames.RefusedBody)."""
        if code == "gone" and (self.link.serves or self._asked_have):
            self._requeue()
            self._ask_manifest(b"")
        else:
            self._change_peer(f"{code}: {detail}")

    def _change_peer(self, reason: str) -> None:
        self._decide(self._client.drop, reason, rotate=True)

    def tick(self) -> None:
        """Handles the passing of time: the rate limit may allow more requests."""
        self._send_requests()

    # ------------------------------------------------------------ manifests and rounds

    def unchanged(self) -> None:
        """Handles the peer's answer that it has the manifest that is known here."""
        known = self.manifest or self.held
        if known is None:
            self._change_peer("peer says that a manifest is unchanged that nobody has")
        else:
            self.got_manifest(known)

    def got_manifest(self, manifest: Manifest) -> None:
        """Handles the manifest that the peer serves."""
        if manifest.index < self.want.index:
            self._change_peer(f"checkpoint {manifest.index} is older than {self.want.index}")
            return
        if manifest.index == self.want.index and self.want.digest not in (b"", manifest.content):
            self._change_peer("manifest is not the one that the consensus message names")
            return
        self._enter(PeerState.SOURCE)
        if not self.needs_link:
            return
        self.resumes += self.manifest is not None
        if self.manifest is None or self.manifest.digest != manifest.digest:
            self.manifest = self._next_manifest = manifest
            self._backlog.clear()
            self._absent.clear()
            self.work = Work.COMPARING
        self._backlog.extend(self._absent)
        self._absent.clear()
        self._continue()

    def _continue(self) -> None:
        """Starts a new round, which compares one manifest with local data, once no request of the previous round is
        open. Without a new manifest, sends further requests."""
        if self._next_manifest is None:
            self._send_requests()
        elif not self._has_open_requests:
            manifest, self._next_manifest = self._next_manifest, None
            self._backlog.clear()
            self._absent.clear()
            self.round += 1
            self._decide(self._client.compare, self.round, manifest)

    def compared(self, round_: int, asks: Iterable[FetchRequest]) -> None:
        """Handles the end of a comparison. `asks`: requests for missing leaves and chunks."""
        self._begin(Work.MAPPING, round_, asks)

    def planned(self, round_: int, asks: Iterable[FetchRequest]) -> None:
        """Handles the end of planning. `asks`: requests for missing pages, which have slots now."""
        self._begin(Work.FETCHING, round_, asks)

    def _begin(self, work: Work, round_: int, asks: Iterable[FetchRequest]) -> None:
        if round_ == self.round and self._next_manifest is None:
            self.work = work
            self._backlog.extend(asks)
            self._send_requests()

    def synced(self) -> None:
        """Handles that everything received is durable."""
        self.work = Work.DONE

    # ------------------------------------------------------------ requests

    def answered(self, request: int, wire_bytes: int) -> None:
        """Handles a complete answer, `wire_bytes` long, which is now being verified."""
        link = self.link
        invariant(request in link.owed, "an answer was asked for", peer=link.peer, request=request)
        ask = link.answered(request, self._now_ms, wire_bytes=wire_bytes)
        self._bucket.correct(ask.nbytes, wire_bytes)
        self._verifying[request] = ask
        self._verifying_bytes += ask.nbytes

    def _end_verifying(self, request: int) -> FetchRequest:
        invariant(request in self._verifying, "verified after it was received", request=request)
        ask = self._verifying.pop(request)
        self._verifying_bytes -= ask.nbytes
        return ask

    def verified(
        self, request: int, nbytes: int, again: Iterable[FetchRequest], absent: Iterable[FetchRequest]
    ) -> None:
        """Handles a verified and stored answer with `nbytes` of the requested data. `again`: data to request in another
        way; `absent`: data that this peer lacks."""
        ask = self._end_verifying(request)
        self.link.verified_bytes += nbytes
        self.link.page_bytes += nbytes if ask.kind is FrameKind.GET_PAGES else 0
        self._backlog.extendleft(reversed(list(again)))
        self._absent.extend(absent)
        self._continue()

    def rejected(self, request: int, reason: str) -> None:
        """Handles an answer that does not match its digests."""
        ask = self._end_verifying(request)
        self.resent_bytes += ask.nbytes
        self._backlog.appendleft(ask)
        self._change_peer(reason)

    @property
    def _has_open_requests(self) -> bool:
        return bool(self._verifying or self.link.owed)

    def _send_requests(self) -> None:
        """Sends as many requests as window, rate limit and connection allow. Moves on to the next state when all is
        done."""
        if self.work not in (Work.MAPPING, Work.FETCHING):
            return
        while self._backlog and self.link.serves and self._bucket.wait_s() <= 0 and self._send_next():
            pass
        if self._backlog or self._has_open_requests:
            return
        if self._absent and not (self.link.serves and self._are_lost()):
            if self.link.serves:
                self._change_peer("it lacks pages of the state that it named")
        elif self.work is Work.MAPPING:
            self.work = Work.PLANNING
            self._decide(self._client.plan, self.round)
        else:
            self.work = Work.SYNCING
            self._decide(self._client.make_durable, tuple(self._absent))

    def _are_lost(self) -> bool:
        """Records that the peer lacks the last pages. True if no other will bring them: it has lacked some before, and
        since then every member has lacked some too, or could not be asked for a while."""
        since_ms, resumes = self._lacking.setdefault(self.link.peer, (self._now_ms, self.resumes))
        all_lack = self._lacking.keys() >= set(self._members())
        return resumes != self.resumes and (all_lack or self._now_ms - since_ms >= LOST_AFTER_MS)

    def _send_next(self) -> bool:
        """Sends the next request. Returns False if the window is full."""
        link, unverified = self.link, self.unverified_bytes
        window = link.window_bytes(self._window_bytes)
        ask, rest = self._backlog[0].split(min(link.ask_bytes, window))
        if len(link.owed) == REQUESTS_MAX or (unverified and unverified + ask.nbytes > window):
            return False
        self._backlog.popleft()
        if rest is not None:
            self._backlog.appendleft(rest)
        self._bucket.spend(ask.nbytes)
        self._requests += 1
        codec = link.send(self._requests, ask, self._now_ms)
        self._decide(self._client.ask, self._requests, ask, codec)
        return True
