"""Runs one incoming transfer in threads: receives, verifies and stores what `Receiver` decides to request.

Threads: one for the connection, which receives, verifies and stores; one that makes data durable; one for the long
steps (compare, plan, make durable); and one for timers. They meet in `on`, under one lock.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from threading import Thread
from typing import Any, Concatenate, Final, NamedTuple, ParamSpec

from lastgood.answers import TransferPeer
from lastgood_server.cluster.consensus.seams import Base
from lastgood_server.cluster.telemetry.logs import get_log
from lastgood_server.cluster.transfer import frames, row_blocks
from lastgood_server.cluster.transfer.frames import Damaged, FrameKind, Header, PageCodec
from lastgood_server.cluster.transfer.local_pages import FrozenLocal
from lastgood_server.cluster.transfer.manifest import MANIFEST_BYTES_MAX, Manifest, chunk_digest, decode_manifest
from lastgood_server.cluster.transfer.receiver import FetchRequest, PeerState, Receiver, Work
from lastgood_server.cluster.transfer.registry import Tracked, TransferRegistry
from lastgood_server.cluster.transfer.store import TransferStore
from lastgood_server.cluster.transfer.wire import PeerAddress, Silent, TransferContext, TransferSocket, delay_ms, dial
from lastgood_server.node.checkpoint.store import NoRoom
from lastgood_server.node.pages.heap import HeapFull

log = get_log("cluster.transfer")

# ------------------------------------------------------------------
# Reads the frames of one connection and turns them into events. A peer that breaks the protocol causes Damaged, which
# ends the connection.

FRAME_PAGES_MAX: Final = frames.PAGES_BYTES_MAX // 4096
WAITS_MAX: Final = 600  # in a row, one every 100 ms: a peer without progress is left after a minute


class FrameReader:
    """Reads one connection. While it verifies a frame, the next ones wait in the kernel."""

    def __init__(self, wire: TransferSocket, client: TransferClient) -> None:
        self._wire = wire
        self._client = client
        self._room = memoryview(
            bytearray(frames.PAGES_BYTES_MAX + frames.marks_bytes(FRAME_PAGES_MAX))
        )  # for one frame of pages
        self._manifest = bytearray()
        self._waits = 0  # in a row, without progress
        self._steps = b""  # progress of the answer that the peer is making
        self._read: dict[FrameKind, Callable[[Header], None]] = {
            FrameKind.PAGES: self._pages,
            FrameKind.LEAVES: self._answer,
            FrameKind.CHUNKS: self._answer,
            FrameKind.REFS: self._answer,
            FrameKind.MANIFEST: self._manifest_part,
            FrameKind.WELCOME: self._control,
            FrameKind.REFUSED: self._control,
            FrameKind.WAIT: self._wait,
        }

    def run(self) -> None:
        """Reads until the transfer needs no more from this peer. Raises OSError if the connection ends, Damaged if the
        peer breaks the protocol."""
        while self._client.await_bytes(self._wire):
            header = self._wire.receive_header()
            read = self._read.get(header.kind)
            if read is None:
                raise Damaged(f"unexpected {header.kind.name} frame from the sender")
            if header.kind is not FrameKind.WAIT:
                self._waits = 0
            read(header)

    def _asked(self, header: Header) -> FetchRequest:
        ask = self._client.ask_of(header.request)
        if ask is None or ask.kind + 1 != header.kind:
            raise Damaged(f"unexpected {header.kind.name} frame for request {header.request}")
        return ask

    def _pages(self, header: Header) -> None:
        ask = self._asked(header)
        if header.body_bytes > ask.nbytes + frames.marks_bytes(ask.stop - ask.start):
            raise Damaged(f"{header.body_bytes} bytes of pages, asked for {ask.nbytes}")
        body = self._room[: header.body_bytes]
        self._wire.receive_into([body])
        self._client.take(ask, header, body)

    def _answer(self, header: Header) -> None:
        ask = self._asked(header)
        body = memoryview(self._wire.receive_body(header))
        self._client.take(ask, header, body)

    def _manifest_part(self, header: Header) -> None:
        total, offset, part = frames.decode_manifest_part(bytes(self._wire.receive_body(header)))
        self._client.peer_works(header.body_bytes)
        if total == 0:
            self._client.on(Receiver.unchanged)
            return
        parts = self._manifest
        if offset != len(parts) or total > MANIFEST_BYTES_MAX or len(part) > frames.BODY_BYTES_MAX:
            raise Damaged(f"manifest part at {offset} of {total}, expected {len(parts)}")
        parts += part
        if len(parts) == total:
            self._manifest = bytearray()
            self._client.on(Receiver.got_manifest, decode_manifest(bytes(parts)))

    def _control(self, header: Header) -> None:
        said = frames.decode_control(header.kind, self._wire.receive_body(header))
        if isinstance(said, frames.Welcome):
            self._client.welcomed(said)
        elif isinstance(said, frames.RefusedBody):
            self._client.on(Receiver.refused, said.code, said.detail)

    def _wait(self, header: Header) -> None:
        steps = bytes(self._wire.receive_body(header))
        if steps != self._steps:
            self._client.peer_works(0)
        self._waits = self._waits + 1 if steps == self._steps else 0
        self._steps = steps
        if self._waits > WAITS_MAX:
            raise Damaged(f"the peer responded with WAIT {self._waits} times in a row")


# ------------------------------------------------------------------
# The connection of an incoming transfer, with one peer at a time: dials, reads, and dials again.

RETRY_S: Final = 0.05
REFUSED_RETRY_S: Final = 0.2
PATIENCE_MAX: Final = 16  # longest silence that is tolerated, as a multiple of the usual one
CONNECT_PATIENCE_MAX: Final = 8  # the same for an attempt to connect


class Ended(NamedTuple):
    """Reason why a connection ended. `rotate`: try another peer next; `refused`: the peer can't serve the request
    now."""

    reason: str
    rotate: bool
    refused: bool


P = ParamSpec("P")
PURPOSE: Final = "install"
PING_S: Final = 5.0
TICK_S: Final = 0.1
# What a row says while its bytes stand still.
DOING: Final = {
    Work.WANTING: "{peer} is preparing its state",
    Work.COMPARING: "this node compares its state with that of {peer}",
    Work.MAPPING: "page tables and undo records come from {peer}",
    Work.PLANNING: "this node looks for the pages that it lacks",
    Work.FETCHING: "this node waits for pages from {peer}, or for transfer_bytes_per_s_max",
    Work.SYNCING: "this node syncs what it has received",
    Work.DONE: "this node installs what it has received",
}


def list_incoming(registry: TransferRegistry, link: TransferContext, transfer: str) -> Tracked:
    """Returns the row of an incoming transfer in the list: the same for all attempts."""
    ceiling = link.bucket.rate_bytes_per_s or None
    return registry.start(transfer, purpose=PURPOSE, direction="in", peer=None, limit_bytes_per_s=ceiling)


class TransferStopped(Exception):
    """Raised if the transfer was closed before it was complete. Received data is kept."""


class Needless(Exception):
    """Raised if the log has brought this node as far as the transfer was to."""


class TransferClient:
    """Receives one checkpoint. `run()` blocks until it is complete and durable; `close()` ends it from another
    thread."""

    def __init__(
        self,
        *,
        want: Base,
        transfer: str,
        peers: Callable[[], Sequence[PeerAddress]],
        store: TransferStore,
        local: FrozenLocal,
        registry: TransferRegistry,
        link: TransferContext,
        check_needed: Callable[[], None] = lambda: None,
    ) -> None:
        """`peers()`: in the order in which to try them. `local`: this node's own data. `check_needed` raises
        Needless, which ends the transfer."""
        self._check_needed = check_needed
        self._settings = link.settings
        self._store = store
        self._local = local
        self._takes_spaces = False  # the present peer leaves out spaces that this node has
        self._registry = registry
        self._bucket = link.bucket
        self._now = link.now
        self._hello = frames.TransferHello(link.cluster_id, link.node, transfer, PURPOSE)
        self.core = Receiver(
            want,
            self,
            link.bucket,
            window_bytes=self._settings.window_bytes,
            held=store.held,
            members=lambda: [peer.id for peer in peers()],
        )
        self.tracked = list_incoming(registry, link, transfer)
        # An earlier attempt had no room. The row goes on saying so until this one has found room.
        self._lacked_room = self.tracked.row.reason if self.tracked.row.state == "waiting" else None
        threads = self._threads = link.threads
        self._changed = threads.condition()
        self.closed = threads.event()
        self._error: Exception | None = None
        self._wire: TransferSocket | None = None
        self._dropped: Ended | None = None  # why this node has dropped the connection, until its thread notices
        self._running: list[Thread] = []
        self._link, self._peers = link, peers
        self._silence_ms: dict[str, int] = {}  # tolerated silence by peer
        self._connect_ms: dict[str, int] = {}  # time for an attempt to connect, by peer
        self._said_at = link.now()
        self._wire_before = self.tracked.row.wire_bytes  # of earlier attempts
        self._counted = [0, 0, 0]  # resent bytes, resumes, received bytes, as last reported to the registry
        self._outrun: str | None = None  # the reason, if writes outrun it
        self._goes_on = store.held is not None  # continues an earlier attempt, perhaps of an earlier process
        self._reasons: dict[str, str] = {}  # why the last attempt with a peer ended, until it works again
        self._wire_bytes = 0  # received on connections that have ended
        self._steps = threads.queue()  # long steps, done one by one; None ends the thread
        self._wake_sync = threads.event()

    # ------------------------------------------------------------ life

    def run(self) -> Manifest:
        """Runs the transfer. Returns the manifest of the checkpoint, which is then complete, verified and durable on
        this node.

        Raises TransferStopped after `close`, Needless, NoRoom or HeapFull, and OSError if this node's own disk fails.
        """
        self._spawn(self._step_loop, "transfer-steps")
        self._spawn(self._sync_loop, "transfer-sync")
        self._spawn(self._tick_loop, "transfer-tick")
        try:
            self._connect_loop()
        finally:
            self.closed.set()
            self._wake_sync.set()
            self._steps.put(None)
            for thread in self._running:
                thread.join()
        self._report()
        if self._error is not None:
            raise self._error
        manifest = self.core.manifest
        if not self._done or manifest is None:
            raise TransferStopped(f"transfer {self._hello.transfer}")
        return manifest

    @property
    def _done(self) -> bool:
        return self.core.work is Work.DONE

    def _spawn(self, work: Callable[[], None], name: str) -> None:
        self._running.append(self._threads.spawn(work, name=name))

    def close(self) -> None:
        """Makes `run` end soon. Any thread."""
        self.closed.set()
        if (wire := self._wire) is not None:
            wire.close()  # before the lock, whose holder may be sending
        with self._changed:
            if self._wire is not None:
                self._wire.close()
            self._changed.notify_all()

    def on(self, event: Callable[Concatenate[Receiver, P], None], *args: P.args, **kwargs: P.kwargs) -> None:
        """Passes an event to the receiver: one of its methods. Any thread."""
        with self._changed:
            self.core.on(event, self._now() * 1000, *args, **kwargs)
            self._changed.notify_all()

    # ------------------------------------------------------------ decisions of the receiver, carried out under the lock

    def say_hello(self) -> None:
        self._say(frames.encode_control(FrameKind.HELLO, self._hello))

    def ask_manifest(self, index_min: int, have: bytes) -> None:
        """Requests a manifest. The list of this node's spaces is sent only for a new one: a peer that no longer has
        the manifest `have` says so first."""
        self.tracked.update(peer=self.core.link.peer)
        spaces = self._local.offered if self._takes_spaces else b""
        for at in range(0, 0 if have else len(spaces), frames.SPACES_FRAME_BYTES):
            self._say(frames.encode_frame(FrameKind.HAVE_SPACES, 0, spaces[at : at + frames.SPACES_FRAME_BYTES]))
        asked = frames.GetManifest(index_min, have, spaces and chunk_digest(spaces), row_blocks.VERSION)
        self._say(frames.encode_control(FrameKind.GET_MANIFEST, asked))

    def ask(self, request: int, ask: FetchRequest, codec: PageCodec) -> None:
        """Sends a request. `codec`: compression of the requested pages."""
        self._say(frames.encode_frame(ask.kind, request, self._store.body_of(ask), codec))

    def compare(self, round_: int, manifest: Manifest) -> None:
        """Finds missing leaves and chunks of `manifest`, in the steps thread. Answers with the event
        `Receiver.compared`."""
        self._steps.put(partial(self._compare, round_, manifest))

    def plan(self, round_: int) -> None:
        """Finds missing pages and takes slots for them, in the steps thread. Answers with the event
        `Receiver.planned`."""
        self._steps.put(partial(self._plan, round_))

    def make_durable(self, lost: tuple[FetchRequest, ...]) -> None:
        """Syncs everything received, in the steps thread. Answers with the event `Receiver.synced`. `lost`: pages that
        no peer has."""
        self._steps.put(partial(self._make_durable, lost))

    def drop(self, reason: str, *, rotate: bool) -> None:
        """Closes the connection. The peer is dialled again; with `rotate`, another one is tried."""
        log.info("transfer.dropped", peer=self.core.link.peer, reason=reason)
        if self._wire is not None:
            self._dropped = Ended(reason, rotate, refused=True)
            self._wire.close()

    def _say(self, frame: bytes) -> None:
        """Sends a frame. If that fails, it closes the connection, which the reading thread notices."""
        self._said_at = self._now()
        if self._wire is not None:
            try:
                self._wire.send(frame)
            except OSError:
                self._wire.close()

    # ------------------------------------------------------------ the connection

    def _connect_loop(self) -> None:
        """Keeps a connection, with one peer after another, as long as one is needed."""
        turn = 0
        while self.wait_needed():
            peers = self._peers()
            if not peers:
                self.tracked.update(state="retrying", reason="the address of no other member is known")
                self.closed.wait(REFUSED_RETRY_S)
                continue
            peer = peers[turn % len(peers)]
            before = self._verified_bytes
            ended = self._serve(peer)
            if ended.rotate or self._verified_bytes == before:
                turn += 1
            self.interrupted(peer, ended.reason)
            self.closed.wait(REFUSED_RETRY_S if ended.refused else RETRY_S)

    def _serve(self, peer: PeerAddress) -> Ended:
        usual_ms = self._settings.silence_ms
        error: OSError | None = None
        try:
            wire = dial(
                peer.host,
                peer.port,
                peer=peer.id,
                connect_ms=self._connect_ms.get(peer.id, usual_ms),
                silence_ms=self._silence_ms.get(peer.id, usual_ms),
                tls=self._link.tls,
                sockets=self._link.sockets,
            )
        except OSError as failure:
            self.lost(failure)
            self._bear(peer.id, failure, reached=False)
            return Ended(f"its bulk port can't be reached: {failure}", rotate=False, refused=False)
        round_trip_ms = delay_ms(wire.sock)
        self._connect_ms[peer.id] = usual_ms + int(2 * round_trip_ms)
        if not self.opened(wire):
            wire.release()
            return Ended("closed", rotate=False, refused=False)
        reason = "done"
        try:
            self.on(Receiver.link_up, peer.id, round_trip_ms)
            FrameReader(wire, self).run()
        except OSError as failure:
            error, reason = failure, str(failure)
            self._bear(peer.id, failure, reached=True)
        except Damaged as damage:
            reason = str(damage)
            self.damaged(reason)
        finally:
            drop = self.lost(error)
        return drop or Ended(reason, rotate=False, refused=False)

    def _bear(self, peer: str, error: OSError, *, reached: bool) -> None:
        """Adapts the tolerated silence of a peer after a failed connection.

        Silence alone does not tell a broken network from a busy peer, but dialling again does: a kernel accepts
        connections however slow its process is, and a broken network lets none through. So the limit is doubled after
        each silence, and reset when the peer can't be reached. A slow peer is then not asked for the same data again
        and again, and a broken network is still noticed quickly. An attempt to connect that got no answer is followed
        by a longer one, because the link may be long.
        """
        usual_ms = self._settings.silence_ms
        if isinstance(error, TimeoutError) and not reached:
            self._connect_ms[peer] = min(2 * self._connect_ms.get(peer, usual_ms), CONNECT_PATIENCE_MAX * usual_ms)
        if isinstance(error, Silent):
            longer_ms = 2 * self._silence_ms.get(peer, usual_ms)
            self._silence_ms[peer] = min(longer_ms, PATIENCE_MAX * usual_ms)
        elif not reached:
            self._silence_ms[peer] = usual_ms

    # ------------------------------------------------------------ called by connections, from any thread

    def wait_needed(self) -> bool:
        """Waits until a connection is needed. Returns False if none will be."""
        with self._changed:
            while not self.closed.is_set() and not self._done:
                if self.core.needs_link:
                    return True
                self._changed.wait(0.5)
        return False

    def opened(self, wire: TransferSocket) -> bool:
        """Registers the connection. Returns False if the transfer was closed meanwhile."""
        with self._changed:
            if not self.closed.is_set():
                self._wire = wire
        return not self.closed.is_set()

    def lost(self, error: OSError | None) -> Ended | None:
        """Removes the connection, which failed with `error`. Returns the reason if this node has dropped it, else
        None."""
        with self._changed:
            wire, drop = self._wire, self._dropped
            self._wire = self._dropped = None
            if error is not None and drop is None and not self._done and not self.closed.is_set():
                self._registry.count(snap_save_failures=1)
            if wire is not None:
                self._wire_bytes += wire.received_bytes
                wire.release()
                self.on(Receiver.link_lost)
            return drop

    @property
    def _verified_bytes(self) -> int:
        return sum(link.verified_bytes for link in self.core.links.values())

    def welcomed(self, welcome: frames.Welcome) -> None:
        self._takes_spaces = welcome.takes_spaces
        self.on(Receiver.welcomed, welcome.pages_bytes)

    def peer_works(self, nbytes: int) -> None:
        """Notes that the peer prepares its manifest, or has sent `nbytes` of it."""
        self._bucket.spend(nbytes)
        with self._changed:
            self._reasons.pop(self.core.link.peer, None)
        self._report()

    def interrupted(self, peer: PeerAddress, reason: str) -> None:
        """Shows and logs why an attempt with `peer` ended. Dialling repeats many times a second, so the same reason is
        logged only once."""
        with self._changed:
            told = f"{peer.id} ({peer.host}:{peer.port}): {reason}"
            if self.core.needs_link and not self.closed.is_set() and self._reasons.get(peer.id) != told:
                self._reasons[peer.id] = told
                log.info("transfer.interrupted", peer=peer.id, reason=reason, done_bytes=self._store.done_bytes)
        self._report()

    def damaged(self, reason: str) -> None:
        """Drops a peer that broke the protocol."""
        with self._changed:
            self._registry.count(rejected_frames=1)
            self.drop(reason, rotate=True)

    def ask_of(self, request: int) -> FetchRequest | None:
        """Open request with this number; None if there is none (any more)."""
        with self._changed:
            return self.core.link.owed.get(request)

    def await_bytes(self, wire: TransferSocket) -> bool:
        """Waits until the peer owes an answer. Returns False if the transfer needs no more. Raises OSError if the
        connection was dropped."""
        with self._changed:
            while True:
                if self._done:
                    self._say(frames.encode_frame(FrameKind.BYE, 0))
                    return False
                if self.closed.is_set():
                    return False
                if wire.closed:
                    raise ConnectionAbortedError("dropped")
                if self.core.awaits_bytes:
                    return True
                if self._now() - self._said_at >= PING_S:
                    self._say(frames.encode_frame(FrameKind.PING, 0))
                self._changed.wait(PING_S)

    def take(self, ask: FetchRequest, header: Header, body: memoryview) -> None:
        """Verifies and stores a complete answer. `body` may be reused when it returns."""
        with self._changed:
            if ask.kind is FrameKind.GET_PAGES:
                self._registry.count_pages(header.codec, ask.nbytes)
            self.on(Receiver.answered, header.request, frames.HEADER.size + header.body_bytes)
        self._guarded(lambda: self._verify(header.request, ask, header, body))

    # ------------------------------------------------------------ the other threads

    def _guarded(self, work: Callable[[], None]) -> None:
        """Runs `work`. A failure of this node itself (its disk, a broken invariant) ends the transfer, and `run` raises
        it."""
        try:
            work()
        except Exception as error:
            self._error = self._error or error
            if isinstance(error, NoRoom | HeapFull | Needless):
                self._leave(str(error))
            self.close()

    def _leave(self, reason: str) -> None:
        """Tells the peer why this node stops, so that it keeps no state for it."""
        with self._changed:
            if self.core.link.serves:
                told = frames.Tell(self._store.total_bytes, self._store.done_bytes, reason)
                self._say(frames.encode_control(FrameKind.TELL, told) + frames.encode_frame(FrameKind.BYE, 0))

    def _verify(self, request: int, ask: FetchRequest, header: Header, body: memoryview) -> None:
        nbytes = ask.nbytes
        again: tuple[FetchRequest, ...] = ()
        absent: tuple[FetchRequest, ...] = ()
        try:
            if ask.kind is FrameKind.GET_PAGES:
                nbytes, absent = self._store.take_pages(ask, body, header.codec)
            elif ask.kind is FrameKind.GET_LEAVES:
                again = self._store.take_leaves(ask, bytes(body))
            elif ask.kind is FrameKind.GET_REFS:
                again = self._store.take_refs(ask, bytes(body), header.codec)
            else:
                self._store.take_chunks(ask, bytes(body), header.codec)
        except Damaged as error:
            self._registry.count(rejected_frames=1)
            self.on(Receiver.rejected, request, str(error))
            return
        self._wake_sync.set()
        self.on(Receiver.verified, request, nbytes, again, absent)

    def _step_loop(self) -> None:
        while (step := self._steps.get()) is not None:
            self._guarded(step)

    def _compare(self, round_: int, manifest: Manifest) -> None:
        self._report()
        self.on(Receiver.compared, round_, self._store.compare(manifest, self._local))
        self._report()

    def _plan(self, round_: int) -> None:
        self._report()
        asks = self._store.plan()
        with self._changed:
            self._tell_planned()
            self.on(Receiver.planned, round_, asks)
        self._report()

    def _tell_planned(self) -> None:
        """Reports the size of the transfer, which is now known, to the list here and to the peer."""
        core, store, self._lacked_room = self.core, self._store, None
        if core.link.serves:
            self._say(frames.encode_control(FrameKind.TELL, frames.Tell(store.total_bytes, store.done_bytes)))
        outrun = self._registry.planned(
            self.tracked,
            index=core.manifest.index if core.manifest is not None else 0,
            total_bytes=store.total_bytes,
            done_bytes=store.done_bytes,
        )
        again = self._goes_on or core.resumes > 0
        self._registry.event("transfer.resumed" if again else "transfer.started", self.tracked)
        if outrun and self._outrun is None:
            self._outrun = self.tracked.row.reason
            log.warning("transfer.outrun", transfer=self.tracked.row.id, reason=self.tracked.row.reason)
            self._registry.count(outrun=1)
            self._registry.event("transfer.outrun", self.tracked)

    def _make_durable(self, lost: tuple[FetchRequest, ...]) -> None:
        self._store.lose(lost)
        self._store.sync()
        with self._changed:
            self.on(Receiver.synced)
            if self._wire is not None and self.core.awaits_bytes:
                self._wire.close()  # the transfer needs no more from it

    def _report(self) -> None:
        """Updates list entry, counters and events."""
        core, store = self.core, self._store
        with self._changed:
            wire_bytes = self._wire_bytes + (self._wire.received_bytes if self._wire is not None else 0)
            now = [core.resent_bytes, core.resumes, wire_bytes]
            resent, resumes, received = (new - old for new, old in zip(now, self._counted, strict=True))
            self._counted = now
            fields: dict[str, Any] = dict(zip(("state", "reason"), self._condition(), strict=True))
            self.tracked.doing = DOING[core.work].format(peer=core.link.peer or "another node")
            if core.work in (Work.FETCHING, Work.SYNCING, Work.DONE):
                # Earlier, the total would have only a few undo records, because missing pages are not known yet.
                fields |= {"total_bytes": store.total_bytes, "done_bytes": store.done_bytes}
            if core.link.serves:  # otherwise the last known codec stays
                fields["codec"] = core.link.codec.name.lower()
            self.tracked.update(
                resent_bytes=core.resent_bytes,
                resumes=core.resumes,
                wire_bytes=self._wire_before + wire_bytes,
                peers=tuple(TransferPeer(link.peer, link.state.value, link.page_bytes) for link in core.links.values()),
                **fields,
            )
            self._registry.count(resent_bytes=resent, resumes=resumes, received_bytes=received)
            if resumes > 0:
                self._registry.event("transfer.resumed", self.tracked)

    def _condition(self) -> tuple[str, str | None]:
        """State and reason of the row."""
        core, link = self.core, self.core.link
        prepares = link.state is PeerState.WANTING and link.peer not in self._reasons
        if core.needs_link and self._reasons and not (link.serves or prepares):
            return "retrying", "; ".join(self._reasons.values())
        if self._lacked_room is not None:
            return "waiting", self._lacked_room
        return ("waiting", None) if core.work in (Work.WANTING, Work.COMPARING) else ("running", self._outrun)

    def _sync_loop(self) -> None:
        """Keeps the disk busy by frequent write-backs, and syncs only for many pages, because a sync delays other
        writes."""
        settings, synced = self._settings, self._now()
        while True:
            left = synced + settings.sync_ms / 1000 - self._now()
            self._wake_sync.wait(max(left, 0.0) if self._store.fresh.nbytes else None)
            self._wake_sync.clear()
            if self.closed.wait(settings.write_back_ms / 1000):
                return
            if self._store.fresh.nbytes >= settings.sync_bytes or self._now() - synced >= settings.sync_ms / 1000:
                self._guarded(self._store.sync)
                synced = self._now()
            else:
                self._guarded(self._store.fresh.write_back)
            self._report()

    def _tick_loop(self) -> None:
        """Continues transfers that wait for the rate limit, and ends those that are no longer needed."""
        while not self.closed.is_set():
            self._guarded(self._check_needed)
            with self._changed:
                self.on(Receiver.tick)
                wait = self._bucket.wait_s()
                if self._bucket.limited and wait == 0:
                    self._changed.wait(TICK_S)  # until something is requested
                    continue
            self.closed.wait(min(wait or TICK_S, TICK_S))
