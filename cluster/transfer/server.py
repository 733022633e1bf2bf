"""The listener on the bulk port, which sends checkpoints to lagging nodes and single pages to nodes that repair theirs.

Each connection has a thread with a blocking socket. A connection first completes the TLS handshake, then sends its
hello, and is then served by a `ServingSession`. The numbers of handshakes and of connections are limited. At either
limit, clients that are slow to identify themselves are disconnected, so that they cannot lock out the members.
"""

from __future__ import annotations

import socket
import ssl
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import partial
from typing import Any, Final, cast

import numpy as np

from lastgood_server.cluster.telemetry.logs import get_log
from lastgood_server.cluster.threads import REAL_THREADS, Threads, done_elsewhere
from lastgood_server.cluster.transfer import frames
from lastgood_server.cluster.transfer.frames import Damaged, FrameKind, Header, PageCodec
from lastgood_server.cluster.transfer.local_pages import NO_SLOT
from lastgood_server.cluster.transfer.manifest import UNDO, Manifest, chunk_digest, encode_leaf, encode_manifest
from lastgood_server.cluster.transfer.pins import CheckpointPins, PinnedTransfer
from lastgood_server.cluster.transfer.registry import TransferRegistry
from lastgood_server.cluster.transfer.source import PinnedCheckpoint, StateSource, Unavailable
from lastgood_server.cluster.transfer.wire import (
    REAL_SOCKETS,
    OnLoop,
    Sockets,
    TransferSocket,
    prefer_bbr,
)
from lastgood_server.node.machine import StateMachine
from lastgood_server.node.pages.damage import LocalCorruption
from lastgood_server.node.pages.digest import page_digest
from lastgood_server.node.pages.heap import U32, Heap, HeapSet
from lastgood_server.node.pages.slot_verification import sound
from lastgood_server.node.rollback.page_versions import page_at_version
from lastgood_server.wal.checks import Corrupt, invariant

# ------------------------------------------------------------------
# Finds single pages that a peer has lost: by digest in the heap, else by version in the state and its past.
#
# Each returned page has the requested digest, so it does not matter where it was found. Even an unused slot will do.

log = get_log("cluster.transfer")
SLOTS_PER_STEP: Final = 1 << 20  # the number of digests that one array operation compares


class PageFinder:
    """Finds pages in this node's heaps and history. Any thread may use it."""

    def __init__(self, *, machine: StateMachine, heaps: HeapSet, on_loop: OnLoop) -> None:
        self._machine = machine
        self._heaps = heaps
        self._on_loop = on_loop

    def find(self, page_size: int, requests: np.ndarray) -> list[bytes | None]:
        """Returns the page for each row of `frames.WANT`, or None where this node lacks it."""
        heap = self._heaps.heaps.get(page_size)
        if heap is None:
            return [None] * len(requests)
        page_by_digest = _find_in_heap(heap, requests["digest"])
        return [
            page_by_digest.get(request["digest"].tobytes()) or self._find_by_version(request) for request in requests
        ]

    def _find_by_version(self, request: np.ndarray) -> bytes | None:
        """Searches the live state, where a page may not be hashed yet, and older states for the requested version."""
        registry = self._machine.registry
        candidates = page_at_version(registry, int(request["uid"]), int(request["page"]), int(request["version"]))
        try:
            while True:
                has_more, page = self._on_loop(lambda: _next_candidate(candidates))
                if page is not None and page_digest(page) == request["digest"].tobytes():
                    verified_page: bytes = page
                    return verified_page
                if not has_more:
                    return None
        except (Corrupt, LocalCorruption) as error:
            log.warning("repair.past_unreadable", uid=int(request["uid"]), page=int(request["page"]), reason=str(error))
            return None


def _find_in_heap(heap: Heap, digests: np.ndarray) -> dict[bytes, bytes]:
    """Returns the verified pages that the heap has for these digests.

    The heap's digests are scanned once for all pages, because the peer would time out during one scan per page.
    """
    digest_halves = np.ascontiguousarray(digests).view(np.uint64)
    missing_by_half: dict[int, set[bytes]] = {}  # by the first half of the digest
    for half, digest in zip(digest_halves[:, 0].tolist(), digests, strict=True):
        missing_by_half.setdefault(half, set()).add(digest.tobytes())
    wanted_halves = np.array(sorted(missing_by_half), np.uint64)
    page_by_digest: dict[bytes, bytes] = {}
    for start in range(0, heap.slots, SLOTS_PER_STEP):
        heap_halves = heap.digests[start : min(start + SLOTS_PER_STEP, heap.slots)].view(np.uint64)[:, 0]
        nearest = np.minimum(np.searchsorted(wanted_halves, heap_halves), len(wanted_halves) - 1)
        hits = np.flatnonzero(wanted_halves[nearest] == heap_halves)
        for half in np.unique(heap_halves[hits]).tolist():
            for slot in (hits[heap_halves[hits] == half] + start).tolist():
                if not missing_by_half[half]:
                    break
                digest = heap.digests[slot].tobytes()
                page = heap.stored(slot) if digest in missing_by_half[half] else b""
                if page and page_digest(page) == digest:
                    page_by_digest[digest] = page
                    missing_by_half[half].remove(digest)
    return page_by_digest


def _next_candidate(candidates: Iterator[bytes | None]) -> tuple[bool, bytes | None]:
    """Returns whether the search may yield more, and the next candidate page if this step found one."""
    for page in candidates:
        return True, page
    return False, None


# ------------------------------------------------------------------
# Serves one receiver's connection.
#
# The sender only remembers which checkpoint a transfer uses (pins.py). All progress is kept by the receiver, so if a
# sender dies, another one can continue.

REQUEST_LEAVES_MAX: Final = 64  # The entries of this many leaves fit in one frame.
REQUEST_CHUNKS_MAX: Final = 256
REASON_CHARS_MAX: Final = 500
WAIT_INTERVAL_S: Final = 0.1  # the time between WAIT frames while a response is being prepared


class ServingSession:
    """Responds to the requests on one receiver's connection."""

    def __init__(self, server: TransferServer, connection: TransferSocket) -> None:
        self._server = server
        self._connection = connection
        self._hello: frames.TransferHello | None = None
        self.transfer: PinnedTransfer | None = None  # None until a checkpoint is pinned
        self._is_open = True
        self._space_digests = bytearray()  # collected from HAVE_SPACES frames for the next manifest request
        self._stop_reason = ""  # the receiver's reason for not continuing
        self._counted_sent_bytes = 0  # already added to the metrics

    def run(self) -> None:
        """Serves requests until the receiver sends BYE. Raises OSError or Damaged if the session ends otherwise."""
        while self._is_open:
            header = self._connection.receive_header()
            self.handle_frame(header, bytes(self._connection.receive_body(header)))

    def handle_frame(self, header: Header, body: bytes) -> None:
        """Answers one frame. Raises Damaged for a kind that a receiver never sends or may not send yet, and OSError."""
        kind, handle_frame = header.kind, _HANDLERS.get(header.kind)
        if handle_frame is None or (kind is FrameKind.HELLO) != (self._hello is None):
            raise Damaged(f"{kind.name} {'before' if self._hello is None else 'after'} a hello")
        decode = partial(frames.decode_control, kind) if kind in frames.CONTROL else _DECODERS.get(kind)
        handle_frame(self, header, decode(body) if decode is not None else None)

    def disconnect(self, reason: str) -> None:
        """Records that the connection has ended."""
        if self.transfer is not None:
            self._server.pins.disconnect(self.transfer, self._connection, reason)

    def _handle_hello(self, _: Header, hello: frames.TransferHello) -> None:
        server, certificate_names, refusal = self._server, self._connection.certificate_names(), None
        if hello.cluster_id != server.cluster_id:
            refusal = frames.RefusedBody(
                "wrong_cluster", f"cluster {hello.cluster_id!r}, this is {server.cluster_id!r}"
            )
        elif certificate_names is not None and hello.node not in certificate_names:
            name_list = ", ".join(sorted(certificate_names)) or "nobody"
            refusal = frames.RefusedBody("wrong_certificate", f"the certificate names {name_list}, not {hello.node}")
        if refusal is not None:
            self._connection.send(frames.encode_control(FrameKind.REFUSED, refusal))
            raise Damaged(refusal.detail)
        self._hello = hello
        welcome = frames.Welcome(server.node, tuple(frames.CODEC_NAMES), frames.PAGES_BYTES_MAX, takes_spaces=True)
        self._connection.send(frames.encode_control(FrameKind.WELCOME, welcome))
        server.record_hello(self._connection)

    def _handle_ping(self, header: Header, _: None) -> None:
        if self.transfer is not None:
            self.transfer.pinged_at = self._server.pins.now()
        self._connection.send(frames.encode_frame(FrameKind.WAIT, header.request))

    def _handle_bye(self, _: Header, __: None) -> None:
        """Ends the session, because all data is durable on the receiver or it has reported a reason to stop."""
        self._is_open = False
        if self.transfer is not None and self._stop_reason:
            self._server.pins.release(self.transfer, f"{self.transfer.tracked.row.peer} stops: {self._stop_reason}")
        elif self.transfer is not None:
            self._server.pins.finish(self.transfer)

    def _handle_progress(self, _: Header, progress: frames.ReceiverProgress) -> None:
        """Records a TELL frame. Without a reason to stop, it means that the receiver has all leaves and chunks."""
        transfer, self._stop_reason = self._require_transfer(), progress.reason[:REASON_CHARS_MAX]
        if not progress.reason:
            transfer.tracked.update(total_bytes=progress.total_bytes)
            self._server.pins.record_chunks_received(transfer)

    def _run_with_keepalive(self, request_id: int, work: Callable[[], Any], *, name: str) -> Any:
        """Runs `work` on a new thread called `name`, sends WAIT frames meanwhile, and returns the result.

        Without these frames, the receiver would time out while a large state is encoded or a long undo log is read.
        """
        threads = self._server.threads
        return done_elsewhere(
            threads,
            partial(threads.spawn, name=name),
            work,
            WAIT_INTERVAL_S,
            lambda: self._connection.send(frames.encode_wait(request_id, self._server.source.steps)),
        )

    def _handle_find_pages(self, header: Header, request: tuple[int, np.ndarray]) -> None:
        find = partial(self._server.find_pages, *request)
        pages: list[bytes | None] = self._run_with_keepalive(header.request, find, name="transfer-find")
        self._connection.send(frames.encode_frame(FrameKind.FOUND_PAGES, header.request, frames.encode_found(pages)))

    def _handle_have_spaces(self, header: Header, digests: bytes) -> None:
        if len(self._space_digests) + len(digests) > frames.SPACES_BYTES_MAX:
            raise Damaged(f"more than {frames.SPACES_BYTES_MAX} bytes of digests of spaces")
        self._space_digests += digests
        self._connection.send(frames.encode_wait(header.request, len(self._space_digests)))

    def _handle_get_manifest(self, header: Header, request: frames.GetManifest) -> None:
        checkpoint = self._pin(header.request, request)
        if checkpoint is not None:
            self._send_manifest(
                header.request, checkpoint.manifest, unchanged=request.have == checkpoint.manifest.digest
            )

    def _handle_get_holdings(self, header: Header, request: frames.GetHoldings) -> None:
        """Responds to a node of release 0.3, which fetches pages from several peers concurrently."""
        checkpoint = self._pin(header.request, frames.GetManifest(request.index, request.have))
        if checkpoint is not None:
            self._connection.send(frames.encode_control(FrameKind.HOLDINGS, frames.Holdings(checkpoint.manifest.index)))

    def _pin(self, request_id: int, request: frames.GetManifest) -> PinnedCheckpoint | None:
        """Chooses and pins the checkpoint for this transfer. If there is none, sends a refusal and returns None."""
        hello, pins = self._hello, self._server.pins
        if hello is None:
            raise Damaged("request before a hello")
        space_digests, self._space_digests = bytes(self._space_digests), bytearray()
        checkpoint = pins.find_known_checkpoint(request)
        if checkpoint is None and request.without != (space_digests and chunk_digest(space_digests)):
            self._refuse("gone", "a new manifest needs the list of the receiver's spaces")
            return None
        try:
            choose = partial(
                pins.choose, hello.node, request.index_min, space_digests, in_blocks=request.accepts_blocks
            )
            checkpoint = checkpoint or cast(
                "PinnedCheckpoint", self._run_with_keepalive(request_id, choose, name="transfer-choose")
            )
        except Unavailable as error:
            self._refuse("not_yet", str(error))
            return None
        self.transfer = pins.pin(hello, self._connection, checkpoint, request.have != b"")
        if not checkpoint.pages.is_prepared:  # The digest index is built while the leaves are being sent.
            self._server.threads.spawn(checkpoint.pages.prepare, name="transfer-index")
        return checkpoint

    def _refuse(self, code: str, detail: str) -> None:
        self._connection.send(frames.encode_control(FrameKind.REFUSED, frames.RefusedBody(code, detail)))

    def _send_manifest(self, request_id: int, manifest: Manifest, *, unchanged: bool) -> None:
        if unchanged:
            self._connection.send(
                frames.encode_frame(FrameKind.MANIFEST, request_id, frames.encode_manifest_part(0, 0, b""))
            )
            return
        raw = encode_manifest(manifest)
        for offset in range(0, len(raw), frames.FRAME_BYTES):
            part = frames.encode_manifest_part(len(raw), offset, raw[offset : offset + frames.FRAME_BYTES])
            self._connection.send(frames.encode_frame(FrameKind.MANIFEST, request_id, part))
            self._require_transfer().progressed_at = self._server.pins.now()
        self._count_response(0)

    def _send_leaves(self, header: Header, requests: np.ndarray) -> None:
        checkpoint = self._checkpoint_for(header)
        leaf_count = len(checkpoint.manifest.leaves)
        if len(requests) > REQUEST_LEAVES_MAX or not (requests["leaf"] < leaf_count).all():
            raise Damaged(f"request for {len(requests)} items (at most {REQUEST_LEAVES_MAX}) of {leaf_count} leaves")
        body = b"".join(
            encode_leaf(leaf_id, checkpoint.entries(leaf_id), since=since) for leaf_id, since in requests.tolist()
        )
        self._connection.send(frames.encode_frame(FrameKind.LEAVES, header.request, body))
        self._count_response(0)

    def _send_chunks(self, header: Header, chunk_numbers: np.ndarray) -> None:
        """Sends chunks, with digests in place of whole pages for GET_REFS. LZ4 is used if RAW was requested."""
        checkpoint, as_refs = self._checkpoint_for(header), header.kind is FrameKind.GET_REFS
        rows = checkpoint.manifest.chunks
        if len(chunk_numbers) > REQUEST_CHUNKS_MAX or not (chunk_numbers < len(rows)).all():
            raise Damaged(f"request for {len(chunk_numbers)} chunks (at most {REQUEST_CHUNKS_MAX}) of {len(rows)}")
        if (nbytes := int(rows["raw_bytes"][chunk_numbers].sum())) > frames.FRAME_BYTES:
            raise Damaged(f"request for chunks of {nbytes} bytes together, at most {frames.FRAME_BYTES}")
        try:
            raw = b"".join(checkpoint.chunks.read(chunk_numbers.tolist(), refs=as_refs))
        except Unavailable as error:
            self._server.pins.release(self._require_transfer(), str(error))
            raise ConnectionAbortedError(str(error)) from None
        codec, body = frames.pack(raw, PageCodec.LZ4 if header.codec is PageCodec.RAW else header.codec)
        if as_refs:
            body = frames.encode_refs_body(len(raw), body)
        self._connection.send(
            frames.encode_frame(FrameKind.REFS if as_refs else FrameKind.CHUNKS, header.request, bytes(body), codec)
        )
        is_undo = rows["purpose"][chunk_numbers[0]] == UNDO
        self._count_response(len(raw) if is_undo else 0)

    def _send_pages(self, header: Header, request: tuple[int, np.ndarray]) -> None:
        transfer, (page_size, digests) = self._require_transfer(), request
        pages = self._checkpoint_for(header).pages
        if not pages.is_prepared:
            self._run_with_keepalive(header.request, pages.prepare, name="transfer-index")
        requested_slots = pages.slots(page_size, digests)
        resent_count = _mark_sent(transfer, pages.heaps[page_size], requested_slots) if requested_slots.any() else 0
        is_included = requested_slots != NO_SLOT
        slots, bitmap = requested_slots[is_included], frames.encode_bitmap(is_included)
        views = pages.views(page_size, slots)
        raw_bytes = len(slots) * page_size
        codec: PageCodec = PageCodec.RAW
        if header.codec is not PageCodec.RAW:
            codec, compressed = frames.pack(b"".join(views), header.codec)
            views = views if codec is PageCodec.RAW else [memoryview(compressed)]
        body_bytes = sum(map(len, views)) + len(bitmap)
        # The pages are already marked as sent, so a retry counts as a resend. They must count as done even if this send
        # fails.
        transfer.tracked.update(done_bytes=transfer.tracked.row.done_bytes + raw_bytes - resent_count * page_size)
        self._connection.send(
            frames.encode_header(FrameKind.PAGES, header.request, body_bytes, 0, codec), *views, bitmap
        )
        self._count_response(0, resent_count * page_size, codec)

    def _checkpoint_for(self, header: Header) -> PinnedCheckpoint:
        """Returns the checkpoint for a request, and records progress unless the request is a retry.

        Raises OSError if the checkpoint has been released.
        """
        transfer = self._require_transfer()
        checkpoint = transfer.checkpoint
        if checkpoint is None:
            raise ConnectionAbortedError("its state was released")
        if (header.kind, header.body_crc) not in transfer.seen_requests:
            transfer.seen_requests.add((header.kind, header.body_crc))
            transfer.progressed_at = self._server.pins.now()
        return checkpoint

    def _require_transfer(self) -> PinnedTransfer:
        """Returns this connection's transfer. Raises Damaged if the receiver has not requested a manifest yet."""
        transfer = self.transfer
        if transfer is None:
            raise Damaged("request before a manifest was chosen")
        return transfer

    def _count_response(self, done_bytes: int, resent_bytes: int = 0, codec: PageCodec = PageCodec.RAW) -> None:
        """Adds a response to the transfer's list entry and to the node's counters."""
        transfer = self._require_transfer()
        sent_bytes, self._counted_sent_bytes = (
            self._connection.sent_bytes - self._counted_sent_bytes,
            self._connection.sent_bytes,
        )
        row = transfer.tracked.row
        transfer.tracked.update(
            done_bytes=row.done_bytes + done_bytes,
            resent_bytes=row.resent_bytes + resent_bytes,
            codec=codec.name.lower(),
            wire_bytes=row.wire_bytes + sent_bytes,
        )
        self._server.registry.count(sent_bytes=sent_bytes, resent_bytes=resent_bytes)


def _mark_sent(transfer: PinnedTransfer, heap: Heap, slots: U32) -> int:
    """Records that the pages in `slots` are being sent. Returns how many of them are resent.

    The receiver may be retrying because the bytes were wrong. Such pages are therefore verified first, and the entries
    of corrupt ones in `slots` are replaced with NO_SLOT.
    """
    sent_tags = transfer.sent_tags.get(heap.page_size, np.empty(0, np.uint32))
    if len(sent_tags) < heap.slots:
        sent_tags = transfer.sent_tags[heap.page_size] = np.concatenate(
            (sent_tags, np.zeros(heap.slots - len(sent_tags), np.uint32))
        )
    tags = heap.digests[slots].view(np.uint32)[:, 0] | 1  # A tag is never 0, which means that nothing was sent.
    resent_rows = np.flatnonzero((sent_tags[slots] == tags) & (slots != NO_SLOT))
    sent_tags[slots] = tags
    if len(resent_rows):
        for row in resent_rows[~sound(heap, slots[resent_rows])].tolist():
            if not heap.reread(int(slots[row])):
                slots[row] = NO_SLOT
    return int(np.count_nonzero(slots[resent_rows]))


_DECODERS: Final[Mapping[FrameKind, Callable[[bytes], Any]]] = {
    FrameKind.GET_PAGES: frames.decode_page_asks,
    FrameKind.GET_LEAVES: frames.decode_leaf_asks,
    FrameKind.GET_CHUNKS: frames.decode_chunk_asks,
    FrameKind.GET_REFS: frames.decode_chunk_asks,
    FrameKind.FIND_PAGES: frames.decode_wants,
    FrameKind.HAVE_SPACES: bytes,
}
_HANDLERS: Final[dict[FrameKind, Callable[[ServingSession, Header, Any], None]]] = {
    FrameKind.HELLO: ServingSession._handle_hello,
    FrameKind.HAVE_SPACES: ServingSession._handle_have_spaces,
    FrameKind.GET_MANIFEST: ServingSession._handle_get_manifest,
    FrameKind.GET_HOLDINGS: ServingSession._handle_get_holdings,
    FrameKind.GET_LEAVES: ServingSession._send_leaves,
    FrameKind.GET_CHUNKS: ServingSession._send_chunks,
    FrameKind.GET_REFS: ServingSession._send_chunks,
    FrameKind.GET_PAGES: ServingSession._send_pages,
    FrameKind.FIND_PAGES: ServingSession._handle_find_pages,
    FrameKind.TELL: ServingSession._handle_progress,
    FrameKind.PING: ServingSession._handle_ping,
    FrameKind.BYE: ServingSession._handle_bye,
}


# ------------------------------------------------------------------
# The listener.

SWEEP_S: Final = 1.0
# A receiver is disconnected after this much silence. An idle one sends PING every five seconds.
IDLE_MS: Final = 30_000
HANDSHAKE_MS: Final = 5_000
CONNECTIONS_MAX: Final = 32
HANDSHAKES_MAX: Final = 64  # concurrent TLS handshakes
ACCEPT_RETRY_S: Final = 0.1
HELLO_S: Final = 1.0  # the time allowed for a handshake or a hello once a limit is reached


FindPages = Callable[[int, np.ndarray], list[bytes | None]]  # see `PageFinder.find`


class TransferServer:
    """Accepts connections on the address `listen`, and sends checkpoints from `source`. Port 0 selects a free port."""

    def __init__(
        self,
        listen: tuple[str, int],
        source: StateSource,
        *,
        cluster_id: str,
        node: str,
        registry: TransferRegistry,
        now: Callable[[], float],
        tls: ssl.SSLContext | None = None,
        threads: Threads = REAL_THREADS,
        sockets: Sockets = REAL_SOCKETS,
        find_pages: FindPages = lambda page_size, requests: [None] * len(requests),
        on_handshake_failed: Callable[[ssl.SSLError], None] = lambda error: None,
        occupies_needed_space: Callable[[PinnedCheckpoint], bool] = lambda checkpoint: False,
    ) -> None:
        """`now` returns monotonic seconds, and `find_pages` serves repairs. `CheckpointPins` describes
        `occupies_needed_space`. The callbacks may be called on any thread.
        """
        self._listen_address = listen
        self._on_handshake_failed = on_handshake_failed
        self.source = source
        self.find_pages = find_pages
        self.cluster_id, self.node = cluster_id, node
        self.registry = registry
        self._now = now
        self._tls = tls
        self.threads = threads
        self._sockets = sockets
        self._lock = threads.lock()
        self.pins = CheckpointPins(source, registry, now, threads, occupies_needed_space)
        self._stopped = threads.event()
        # For each connection, the time when it was established, or None once it has sent its hello.
        self._connections: dict[TransferSocket, float | None] = {}
        self._handshakes: dict[Any, float] = {}  # for each socket in the TLS handshake, the start time
        self._closed = False
        self._listener: Any = None
        self.address: tuple[str, int] = listen

    def start(self) -> None:
        self._listener = self._sockets.listen(self._listen_address)
        self.address = self._listener.getsockname()[:2]
        self.threads.spawn(self._accept_loop, name="transfer-accept")
        self.threads.spawn(self._sweep_loop, name="transfer-sweep")

    def stop(self) -> None:
        """Closes the listener and all connections, which ends their threads."""
        with self._lock:
            self._closed = True
            connections = list(self._connections)
        self.pins.clear("this node stops")
        self._stopped.set()
        if self._listener is not None:
            try:
                self._listener.shutdown(socket.SHUT_RDWR)
            except OSError:
                pass
            self._listener.close()
        for connection in connections:
            connection.close()

    def drop_all(self) -> None:
        """Ends all outgoing transfers, because this node's state is invalid. Receivers that reconnect are refused."""
        with self._lock:
            connections = list(self._connections)
        self.pins.clear("this node has no valid state any more")
        for connection in connections:
            connection.close()

    def _accept_loop(self) -> None:
        listener = self._listener
        invariant(listener is not None, "the listener is bound")
        while not self._closed and listener is not None:
            try:
                sock, address = listener.accept()
            except OSError:
                if self._closed:
                    return
                # The process may be out of file descriptors. Retrying immediately would occupy a whole CPU core.
                self._stopped.wait(ACCEPT_RETRY_S)
                continue
            full = len(self._connections) >= CONNECTIONS_MAX and not self._close_silent_connections()
            with self._lock:
                full = full or (len(self._handshakes) >= HANDSHAKES_MAX and not self._abort_slow_handshakes())
                if not full:
                    self._handshakes[sock] = self._now()
            if full:
                sock.close()
                continue
            try:
                self.threads.spawn(partial(self._serve, sock, address), name="transfer-send")
            except RuntimeError as error:  # No thread can be started now. The listener must survive that.
                log.warning("transfer.refused", reason=str(error))
                with self._lock:
                    self._handshakes.pop(sock, None)
                sock.close()

    def _close_silent_connections(self) -> bool:
        """Closes the connections whose hello is overdue. Returns whether there were any."""
        now = self._now()
        with self._lock:
            silent_connections = [
                connection
                for connection, started_at in self._connections.items()
                if started_at is not None and now - started_at > HELLO_S
            ]
        for connection in silent_connections:
            connection.close()
        return bool(silent_connections)

    def _abort_slow_handshakes(self) -> bool:
        """Aborts the TLS handshakes that are overdue, and returns whether there were any. The caller holds the lock."""
        now = self._now()
        slow_sockets = [
            sock
            for sock, started_at in self._handshakes.items()
            if now - started_at > HELLO_S and isinstance(sock, ssl.SSLSocket)
        ]
        for sock in slow_sockets:
            del self._handshakes[sock]
            with suppress(OSError):
                # `SSLSocket.shutdown` is unsafe while another thread is in the handshake.
                socket.socket.shutdown(sock, socket.SHUT_RDWR)
        return bool(slow_sockets)

    def record_hello(self, connection: TransferSocket) -> None:
        """Records that a connection has sent its hello."""
        with self._lock:
            if connection in self._connections:
                self._connections[connection] = None

    def _handshake(self, sock: socket.socket) -> TransferSocket | None:
        """Sets up a connection, including its TLS handshake. Returns None if that fails or times out."""
        try:
            prefer_bbr(sock)
            if self._tls is not None:
                sock.settimeout(HANDSHAKE_MS / 1000)
                plain_sock, sock = sock, self._tls.wrap_socket(sock, server_side=True, do_handshake_on_connect=False)
                with self._lock:
                    self._handshakes[sock] = self._handshakes.pop(plain_sock, self._now())
                sock.do_handshake()
            return TransferSocket(sock, silence_ms=IDLE_MS, send_ms=IDLE_MS)
        except (OSError, ValueError) as error:
            if isinstance(error, ssl.SSLError):
                self._on_handshake_failed(error)
            # This is a debug message, because an unauthenticated client can cause any number of them.
            log.debug("transfer.refused", reason=str(error))
            sock.close()
            return None
        finally:
            with self._lock:
                self._handshakes.pop(sock, None)

    def _serve(self, sock: socket.socket, address: tuple[str, int]) -> None:
        connection = self._handshake(sock)
        if connection is None:
            return
        with self._lock:
            self._connections[connection] = self._now()
            is_stopped = self._closed
        session, reason = ServingSession(self, connection), "closed"
        try:
            if not is_stopped:
                session.run()
        except (OSError, Damaged) as error:
            reason = str(error)
            # A connection without a hello was only another node probing this address.
            if self._connections.get(connection) is None:
                log.info("transfer.connection_ended", address=str(address), reason=reason)
        except Exception as error:
            # An error while sending must not end this node: the receiver sees a closed connection and asks another
            # peer.
            reason = repr(error)
            log.error("transfer.serving_failed", address=str(address), error=error)
        finally:
            with self._lock:
                self._connections.pop(connection, None)
            session.disconnect(reason)
            connection.release()

    def _sweep_loop(self) -> None:
        """Releases expired checkpoints. It has its own thread, because freeing a large one would block the
        event loop.
        """
        while not self._stopped.wait(SWEEP_S):
            self.pins.sweep()
