"""Sends checkpoints to nodes that lack them, and single pages to nodes that repair theirs. Uses blocking sockets in
threads beside the event loop.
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
from lastgood_server.cluster.transfer.pins import PinnedTransfer, Pins
from lastgood_server.cluster.transfer.registry import TransferRegistry
from lastgood_server.cluster.transfer.source import PinnedCheckpoint, StateSource, Unavailable
from lastgood_server.cluster.transfer.wire import (
    REAL_SOCKETS,
    OnLoop,
    Sockets,
    TransferSocket,
    spare_the_link,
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
SLOTS_A_STEP: Final = 1 << 20  # whose digests are compared at once


class PageFinder:
    """Finds pages in one node's heaps and state. Any thread."""

    def __init__(self, *, machine: StateMachine, heaps: HeapSet, on_loop: OnLoop) -> None:
        self._machine = machine
        self._heaps = heaps
        self._on_loop = on_loop

    def find(self, page_size: int, wants: np.ndarray) -> list[bytes | None]:
        """Returns the pages of `wants` (rows of frames.WANT), None for those that are not here."""
        heap = self._heaps.heaps.get(page_size)
        if heap is None:
            return [None] * len(wants)
        stored = _find_stored(heap, wants["digest"])
        return [stored.get(row["digest"].tobytes()) or self._from_state(row) for row in wants]

    def _from_state(self, want: np.ndarray) -> bytes | None:
        """Looks for the page at the requested version: in the live state, where it may have no digest yet, and in older
        states."""
        registry = self._machine.registry
        steps = page_at_version(registry, int(want["uid"]), int(want["page"]), int(want["version"]))
        try:
            while True:
                more, page = self._on_loop(lambda: _next(steps))
                if page is not None and page_digest(page) == want["digest"].tobytes():
                    found: bytes = page
                    return found
                if not more:
                    return None
        except (Corrupt, LocalCorruption) as error:
            log.warning("repair.past_unreadable", uid=int(want["uid"]), page=int(want["page"]), reason=str(error))
            return None


def _find_stored(heap: Heap, digests: np.ndarray) -> dict[bytes, bytes]:
    """Finds pages in slots by digest. Reads and verifies them.

    Searches the heap's digests once for all of them: with one pass for each, the caller would hang up before the last.
    """
    columns = np.ascontiguousarray(digests).view(np.uint64)
    missing: dict[int, set[bytes]] = {}  # by the first half of the digest
    for half, digest in zip(columns[:, 0].tolist(), digests, strict=True):
        missing.setdefault(half, set()).add(digest.tobytes())
    halves = np.array(sorted(missing), np.uint64)
    found: dict[bytes, bytes] = {}
    for start in range(0, heap.slots, SLOTS_A_STEP):
        column = heap.digests[start : min(start + SLOTS_A_STEP, heap.slots)].view(np.uint64)[:, 0]
        near = np.minimum(np.searchsorted(halves, column), len(halves) - 1)
        hits = np.flatnonzero(halves[near] == column)
        for half in np.unique(column[hits]).tolist():
            for slot in (hits[column[hits] == half] + start).tolist():
                if not missing[half]:
                    break
                digest = heap.digests[slot].tobytes()
                page = heap.stored(slot) if digest in missing[half] else b""
                if page and page_digest(page) == digest:
                    found[digest] = page
                    missing[half].remove(digest)
    return found


def _next(steps: Iterator[bytes | None]) -> tuple[bool, bytes | None]:
    """Returns (whether there may be more, the next page)."""
    for page in steps:
        return True, page
    return False, None


# ------------------------------------------------------------------
# Serves one receiver's connection.
#
# The sender only remembers which checkpoint a transfer uses (pins.py). All progress is kept by the receiver, so if a
# sender dies, another one can continue.

LEAVES_MAX: Final = 64  # in one request: their entries fit into one frame
CHUNKS_MAX: Final = 256  # in one request, answered by one frame
REASON_CHARS_MAX: Final = 500
WAIT_EVERY_S: Final = 0.1  # interval of WAIT frames while an answer is being made


class ServingSession:
    """Connection of one receiver."""

    def __init__(self, server: TransferServer, wire: TransferSocket) -> None:
        self._server = server
        self._wire = wire
        self._hello: frames.TransferHello | None = None
        self.kept: PinnedTransfer | None = None  # None before the receiver has asked for a manifest
        self._open = True
        self._spaces = bytearray()  # digests of the receiver's spaces, until it asks for a manifest
        self._stops_for = ""  # why the receiver can't go on, as it has told
        self._counted = 0  # sent bytes that are counted in the metrics

    def run(self) -> None:
        """Answers requests until the receiver ends the connection or breaks the protocol. Raises OSError or Damaged."""
        while self._open:
            header = self._wire.receive_header()
            self.answer(header, bytes(self._wire.receive_body(header)))

    def answer(self, header: Header, body: bytes) -> None:
        """Answers one frame. Raises Damaged for a kind that a receiver never sends or may not send yet, and OSError."""
        kind, answer = header.kind, _ANSWERS.get(header.kind)
        if answer is None or (kind is FrameKind.HELLO) != (self._hello is None):
            raise Damaged(f"{kind.name} {'before' if self._hello is None else 'after'} a hello")
        decode = partial(frames.decode_control, kind) if kind in frames.CONTROL else _DECODE.get(kind)
        answer(self, header, decode(body) if decode is not None else None)

    def leave(self, reason: str) -> None:
        """Notes that the connection has ended."""
        if self.kept is not None:
            self._server.pins.leave(self.kept, self._wire, reason)

    def _greet(self, _: Header, hello: frames.TransferHello) -> None:
        server, names, refusal = self._server, self._wire.certificate_names(), None
        if hello.cluster_id != server.cluster_id:
            refusal = frames.RefusedBody(
                "wrong_cluster", f"cluster {hello.cluster_id!r}, this is {server.cluster_id!r}"
            )
        elif names is not None and hello.node not in names:
            shown = ", ".join(sorted(names)) or "nobody"
            refusal = frames.RefusedBody("wrong_certificate", f"the certificate names {shown}, not {hello.node}")
        if refusal is not None:
            self._wire.send(frames.encode_control(FrameKind.REFUSED, refusal))
            raise Damaged(refusal.detail)
        self._hello = hello
        welcome = frames.Welcome(server.node, tuple(frames.CODEC_NAMES), frames.PAGES_BYTES_MAX, takes_spaces=True)
        self._wire.send(frames.encode_control(FrameKind.WELCOME, welcome))
        server.greeted(self._wire)

    def _pong(self, header: Header, _: None) -> None:
        if self.kept is not None:
            self.kept.pinged_at = self._server.pins.now()
        self._wire.send(frames.encode_frame(FrameKind.WAIT, header.request))

    def _finish(self, _: Header, __: None) -> None:
        """Ends the session, because the receiver has everything durably, or has told why it stops."""
        self._open = False
        if self.kept is not None and self._stops_for:
            self._server.pins.release(self.kept, f"{self.kept.tracked.row.peer} stops: {self._stops_for}")
        elif self.kept is not None:
            self._server.pins.finish(self.kept)

    def _set_total(self, _: Header, told: frames.Tell) -> None:
        kept, self._stops_for = self._serving(), told.reason[:REASON_CHARS_MAX]
        if not told.reason:
            kept.tracked.update(total_bytes=told.total_bytes)
            self._server.pins.got_chunks(kept)

    def _while_waiting(self, request: int, work: Callable[[], Any], *, name: str) -> Any:
        """Calls `work` in another thread, `name`, and returns its result. Sends WAIT frames meanwhile: to encode a
        large state or read a long undo log takes time, and the receiver would take the sender for lost."""
        threads = self._server.threads
        return done_elsewhere(
            threads,
            partial(threads.spawn, name=name),
            work,
            WAIT_EVERY_S,
            lambda: self._wire.send(frames.encode_wait(request, self._server.source.steps)),
        )

    def _find_pages(self, header: Header, asked: tuple[int, np.ndarray]) -> None:
        find = partial(self._server.find_pages, *asked)
        pages: list[bytes | None] = self._while_waiting(header.request, find, name="transfer-find")
        self._wire.send(frames.encode_frame(FrameKind.FOUND_PAGES, header.request, frames.encode_found(pages)))

    def _note_spaces(self, header: Header, digests: bytes) -> None:
        if len(self._spaces) + len(digests) > frames.SPACES_BYTES_MAX:
            raise Damaged(f"more than {frames.SPACES_BYTES_MAX} bytes of digests of spaces")
        self._spaces += digests
        self._wire.send(frames.encode_wait(header.request, len(self._spaces)))

    def _choose(self, header: Header, asked: frames.GetManifest) -> None:
        checkpoint = self._pin(header.request, asked)
        if checkpoint is not None:
            self._send_manifest(header.request, checkpoint.manifest, unchanged=asked.have == checkpoint.manifest.digest)

    def _choose_pages(self, header: Header, asked: frames.GetHoldings) -> None:
        """Answers a node of release 0.3, which copies from several peers at once."""
        checkpoint = self._pin(header.request, frames.GetManifest(asked.index, asked.have))
        if checkpoint is not None:
            self._wire.send(frames.encode_control(FrameKind.HOLDINGS, frames.Holdings(checkpoint.manifest.index)))

    def _pin(self, request: int, asked: frames.GetManifest) -> PinnedCheckpoint | None:
        """Chooses the checkpoint that this transfer gets, and keeps it. Refuses the request if there is none."""
        hello, pins = self._hello, self._server.pins
        if hello is None:
            raise Damaged("request before a hello")
        spaces, self._spaces = bytes(self._spaces), bytearray()
        checkpoint = pins.known_to(asked)
        if checkpoint is None and asked.without != (spaces and chunk_digest(spaces)):
            self._refuse("gone", "a new manifest needs the list of the receiver's spaces")
            return None
        try:
            choose = partial(pins.choose, hello.node, asked.index_min, spaces, in_blocks=asked.takes_blocks)
            checkpoint = checkpoint or cast(
                "PinnedCheckpoint", self._while_waiting(request, choose, name="transfer-choose")
            )
        except Unavailable as error:
            self._refuse("not_yet", str(error))
            return None
        self.kept = pins.keep(hello, self._wire, checkpoint, asked.have != b"")
        if not checkpoint.pages.prepared:  # during the transfer of leaves
            self._server.threads.spawn(checkpoint.pages.prepare, name="transfer-index")
        return checkpoint

    def _refuse(self, code: str, detail: str) -> None:
        self._wire.send(frames.encode_control(FrameKind.REFUSED, frames.RefusedBody(code, detail)))

    def _send_manifest(self, request: int, manifest: Manifest, *, unchanged: bool) -> None:
        if unchanged:
            self._wire.send(frames.encode_frame(FrameKind.MANIFEST, request, frames.encode_manifest_part(0, 0, b"")))
            return
        raw = encode_manifest(manifest)
        for at in range(0, len(raw), frames.FRAME_BYTES):
            part = frames.encode_manifest_part(len(raw), at, raw[at : at + frames.FRAME_BYTES])
            self._wire.send(frames.encode_frame(FrameKind.MANIFEST, request, part))
            self._serving().moved_at = self._server.pins.now()
        self._count(0)

    def _send_leaves(self, header: Header, asks: np.ndarray) -> None:
        checkpoint = self._checkpoint_for(header)
        leaf_count = len(checkpoint.manifest.leaves)
        if len(asks) > LEAVES_MAX or not (asks["leaf"] < leaf_count).all():
            raise Damaged(f"request for {len(asks)} items (at most {LEAVES_MAX}) of {leaf_count} leaves")
        body = b"".join(
            encode_leaf(leaf_id, checkpoint.entries(leaf_id), since=since) for leaf_id, since in asks.tolist()
        )
        self._wire.send(frames.encode_frame(FrameKind.LEAVES, header.request, body))
        self._count(0)

    def _send_chunks(self, header: Header, numbers: np.ndarray) -> None:
        """Sends chunks; with digests in place of whole pages if requested so. Compresses them even if RAW was
        requested."""
        checkpoint, refs = self._checkpoint_for(header), header.kind is FrameKind.GET_REFS
        rows = checkpoint.manifest.chunks
        if len(numbers) > CHUNKS_MAX or not (numbers < len(rows)).all():
            raise Damaged(f"request for {len(numbers)} chunks (at most {CHUNKS_MAX}) of {len(rows)}")
        if (nbytes := int(rows["raw_bytes"][numbers].sum())) > frames.FRAME_BYTES:
            raise Damaged(f"request for chunks of {nbytes} bytes together, at most {frames.FRAME_BYTES}")
        try:
            raw = b"".join(checkpoint.chunks.read(numbers.tolist(), refs=refs))
        except Unavailable as error:
            self._server.pins.release(self._serving(), str(error))
            raise ConnectionAbortedError(str(error)) from None
        codec, body = frames.pack(raw, PageCodec.LZ4 if header.codec is PageCodec.RAW else header.codec)
        if refs:
            body = frames.encode_refs_body(len(raw), body)
        self._wire.send(
            frames.encode_frame(FrameKind.REFS if refs else FrameKind.CHUNKS, header.request, bytes(body), codec)
        )
        undo = rows["purpose"][numbers[0]] == UNDO
        self._count(len(raw) if undo else 0)

    def _send_pages(self, header: Header, asked: tuple[int, np.ndarray]) -> None:
        kept, (size, digests) = self._serving(), asked
        pages = self._checkpoint_for(header).pages
        if not pages.prepared:
            self._while_waiting(header.request, pages.prepare, name="transfer-index")
        found = pages.slots(size, digests)
        again = _mark_sent(kept, pages.heaps[size], found) if found.any() else 0
        here = found != NO_SLOT
        slots, marks = found[here], frames.encode_marks(here)
        views = pages.views(size, slots)
        raw_bytes = len(slots) * size
        codec: PageCodec = PageCodec.RAW
        if header.codec is not PageCodec.RAW:
            codec, packed = frames.pack(b"".join(views), header.codec)
            views = views if codec is PageCodec.RAW else [memoryview(packed)]
        body_bytes = sum(map(len, views)) + len(marks)
        # Before sending, which may fail: these pages are marked, so they will count as sent again.
        kept.tracked.update(done_bytes=kept.tracked.row.done_bytes + raw_bytes - again * size)
        self._wire.send(frames.encode_header(FrameKind.PAGES, header.request, body_bytes, 0, codec), *views, marks)
        self._count(0, again * size, codec)

    def _checkpoint_for(self, header: Header) -> PinnedCheckpoint:
        """The checkpoint that a request is about. A request that was not made before counts as progress. Raises OSError
        if the checkpoint was released."""
        kept = self._serving()
        checkpoint = kept.checkpoint
        if checkpoint is None:
            raise ConnectionAbortedError("its state was released")
        if (header.kind, header.body_crc) not in kept.asked:
            kept.asked.add((header.kind, header.body_crc))
            kept.moved_at = self._server.pins.now()
        return checkpoint

    def _serving(self) -> PinnedTransfer:
        """The transfer of this connection. Raises Damaged if the receiver has not asked for a manifest first."""
        kept = self.kept
        if kept is None:
            raise Damaged("request before a manifest was chosen")
        return kept

    def _count(self, done_bytes: int, again: int = 0, codec: PageCodec = PageCodec.RAW) -> None:
        """Counts an answer. `again`: bytes of pages that were sent before."""
        kept = self._serving()
        sent, self._counted = self._wire.sent_bytes - self._counted, self._wire.sent_bytes
        row = kept.tracked.row
        kept.tracked.update(
            done_bytes=row.done_bytes + done_bytes,
            resent_bytes=row.resent_bytes + again,
            codec=codec.name.lower(),
            wire_bytes=row.wire_bytes + sent,
        )
        self._server.registry.count(sent_bytes=sent, resent_bytes=again)


def _mark_sent(kept: PinnedTransfer, heap: Heap, slots: U32) -> int:
    """Notes that the pages in `slots` are sent. Returns how many were sent before.

    These are verified first, and rotten ones become NO_SLOT: the receiver may ask again because the bytes were wrong.
    """
    sent = kept.sent.get(heap.page_size, np.empty(0, np.uint32))
    if len(sent) < heap.slots:
        sent = kept.sent[heap.page_size] = np.concatenate((sent, np.zeros(heap.slots - len(sent), np.uint32)))
    tags = heap.digests[slots].view(np.uint32)[:, 0] | 1
    again = np.flatnonzero((sent[slots] == tags) & (slots != NO_SLOT))
    sent[slots] = tags
    if len(again):
        for row in again[~sound(heap, slots[again])].tolist():
            if not heap.reread(int(slots[row])):
                slots[row] = NO_SLOT
    return int(np.count_nonzero(slots[again]))


_DECODE: Final[Mapping[FrameKind, Callable[[bytes], Any]]] = {
    FrameKind.GET_PAGES: frames.decode_page_asks,
    FrameKind.GET_LEAVES: frames.decode_leaf_asks,
    FrameKind.GET_CHUNKS: frames.decode_chunk_asks,
    FrameKind.GET_REFS: frames.decode_chunk_asks,
    FrameKind.FIND_PAGES: frames.decode_wants,
    FrameKind.HAVE_SPACES: bytes,
}
_ANSWERS: Final[dict[FrameKind, Callable[[ServingSession, Header, Any], None]]] = {
    FrameKind.HELLO: ServingSession._greet,
    FrameKind.HAVE_SPACES: ServingSession._note_spaces,
    FrameKind.GET_MANIFEST: ServingSession._choose,
    FrameKind.GET_HOLDINGS: ServingSession._choose_pages,
    FrameKind.GET_LEAVES: ServingSession._send_leaves,
    FrameKind.GET_CHUNKS: ServingSession._send_chunks,
    FrameKind.GET_REFS: ServingSession._send_chunks,
    FrameKind.GET_PAGES: ServingSession._send_pages,
    FrameKind.FIND_PAGES: ServingSession._find_pages,
    FrameKind.TELL: ServingSession._set_total,
    FrameKind.PING: ServingSession._pong,
    FrameKind.BYE: ServingSession._finish,
}


# ------------------------------------------------------------------
# The listener.

SWEEP_S: Final = 1.0
IDLE_MS: Final = 30_000  # a silent receiver counts as lost: a waiting one sends PING every five seconds
HANDSHAKE_MS: Final = 5_000
CONNECTIONS_MAX: Final = 32
GREETING_MAX: Final = 64  # connections in their TLS handshake
ACCEPT_RETRY_S: Final = 0.1
HELLO_S: Final = 1.0  # time for a hello while other connections wait


FindPages = Callable[[int, np.ndarray], list[bytes | None]]  # page size, rows of frames.WANT


class TransferServer:
    """Listens on `listen` (host, port; port 0 = any) and sends checkpoints from `source`. `now`: monotonic seconds."""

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
        find_pages: FindPages = lambda page_size, wants: [None] * len(wants),
        on_handshake_failed: Callable[[ssl.SSLError], None] = lambda error: None,
        is_in_the_way: Callable[[PinnedCheckpoint], bool] = lambda checkpoint: False,
    ) -> None:
        """`find_pages` finds pages that a peer has lost. `is_in_the_way`: see `Pins`. Any thread may call these and
        `on_handshake_failed`."""
        self._listen = listen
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
        self.pins = Pins(source, registry, now, threads, is_in_the_way)
        self._ended = threads.event()
        self._wires: dict[TransferSocket, float | None] = {}  # connection -> when it was accepted, None after its hello
        self._greeting: dict[Any, float] = {}  # connections in the TLS handshake, and since when
        self._closed = False
        self._socket: Any = None
        self.address: tuple[str, int] = listen

    def start(self) -> None:
        self._socket = self._sockets.listen(self._listen)
        self.address = self._socket.getsockname()[:2]
        self.threads.spawn(self._accept, name="transfer-accept")
        self.threads.spawn(self._sweep, name="transfer-sweep")

    def stop(self) -> None:
        """Closes listener and connections. Their threads then end."""
        with self._lock:
            self._closed = True
            wires = list(self._wires)
        self.pins.clear("this node stops")
        self._ended.set()
        if self._socket is not None:
            try:
                self._socket.shutdown(socket.SHUT_RDWR)
            except OSError:
                pass
            self._socket.close()
        for wire in wires:
            wire.close()

    def drop_all(self) -> None:
        """Stops all outgoing transfers, because this node's state must not be used any more. Receivers dial again and
        are refused."""
        with self._lock:
            wires = list(self._wires)
        self.pins.clear("this node has no valid state any more")
        for wire in wires:
            wire.close()

    def _accept(self) -> None:
        listener = self._socket
        invariant(listener is not None, "the listener is bound")
        while not self._closed and listener is not None:
            try:
                sock, address = listener.accept()
            except OSError:
                if self._closed:
                    return
                # For example without free descriptors: trying at once would take a whole processor.
                self._ended.wait(ACCEPT_RETRY_S)
                continue
            full = len(self._wires) >= CONNECTIONS_MAX and not self._end_silent()
            with self._lock:
                full = full or (len(self._greeting) >= GREETING_MAX and not self._end_slow())
                if not full:
                    self._greeting[sock] = self._now()
            if full:
                sock.close()
                continue
            try:
                self.threads.spawn(partial(self._serve, sock, address), name="transfer-send")
            except RuntimeError as error:  # no more threads now; without this handler the listener would end for good
                log.warning("transfer.refused", reason=str(error))
                with self._lock:
                    self._greeting.pop(sock, None)
                sock.close()

    def _end_silent(self) -> bool:
        """Closes connections that had time for a hello and sent none, because there are too many. Returns False if
        there are none."""
        now = self._now()
        with self._lock:
            silent = [wire for wire, began in self._wires.items() if began is not None and now - began > HELLO_S]
        for wire in silent:
            wire.close()
        return bool(silent)

    def _end_slow(self) -> bool:
        """Closes connections that take too long for the TLS handshake, because there are too many. Returns False if
        there are none. Called under the lock."""
        now = self._now()
        slow = [
            sock for sock, began in self._greeting.items() if now - began > HELLO_S and isinstance(sock, ssl.SSLSocket)
        ]
        for sock in slow:
            del self._greeting[sock]
            with suppress(OSError):
                # SSLSocket.shutdown can't be used: its thread is in the handshake.
                socket.socket.shutdown(sock, socket.SHUT_RDWR)
        return bool(slow)

    def greeted(self, wire: TransferSocket) -> None:
        """Records that a connection has sent its hello."""
        with self._lock:
            if wire in self._wires:
                self._wires[wire] = None

    def _handshake(self, sock: socket.socket) -> TransferSocket | None:
        """Returns the connection after its TLS handshake, which may take HANDSHAKE_MS in all; None if that fails."""
        try:
            spare_the_link(sock)
            if self._tls is not None:
                sock.settimeout(HANDSHAKE_MS / 1000)
                plain, sock = sock, self._tls.wrap_socket(sock, server_side=True, do_handshake_on_connect=False)
                with self._lock:
                    self._greeting[sock] = self._greeting.pop(plain, self._now())
                sock.do_handshake()
            return TransferSocket(sock, silence_ms=IDLE_MS, send_ms=IDLE_MS)
        except (OSError, ValueError) as error:
            if isinstance(error, ssl.SSLError):
                self._on_handshake_failed(error)
            # Only at debug level, because any stranger can cause any number of them.
            log.debug("transfer.refused", reason=str(error))
            sock.close()
            return None
        finally:
            with self._lock:
                self._greeting.pop(sock, None)

    def _serve(self, sock: socket.socket, address: tuple[str, int]) -> None:
        wire = self._handshake(sock)
        if wire is None:
            return
        with self._lock:
            self._wires[wire] = self._now()
            closed = self._closed
        connection, reason = ServingSession(self, wire), "closed"
        try:
            if not closed:
                connection.run()
        except (OSError, Damaged) as error:
            reason = str(error)
            if self._wires.get(wire) is None:  # without a hello it was another node that tried this address
                log.info("transfer.connection_ended", address=str(address), reason=reason)
        except Exception as error:
            # An error while sending must not end this node: the receiver sees a closed connection and asks another
            # peer.
            reason = repr(error)
            log.error("transfer.serving_failed", address=str(address), error=error)
        finally:
            with self._lock:
                self._wires.pop(wire, None)
            connection.leave(reason)
            wire.release()

    def _sweep(self) -> None:
        """Releases checkpoints, in a thread of its own: freeing a large one takes too long for the loop."""
        while not self._ended.wait(SWEEP_S):
            self.pins.sweep()
