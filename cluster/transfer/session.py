"""The sender's side of one connection of a snapshot transfer or page repair.

A session begins with exactly one HELLO. A manifest request then pins a checkpoint, after which the receiver may request
its leaves, chunks and pages until it sends BYE. FIND_PAGES and QUERY need no checkpoint.

The receiver keeps all progress that is needed to resume, so another node can take over if this one fails.

frames.py describes the frames, and the package docstring defines leaves, chunks and slots.
"""

from collections.abc import Callable, Mapping
from functools import partial
from typing import TYPE_CHECKING, Any, Final, cast

import numpy as np

from lastgood_server.cluster.threads import run_and_wait
from lastgood_server.cluster.transfer import compression, frames
from lastgood_server.cluster.transfer.digest_index import NO_SLOT
from lastgood_server.cluster.transfer.frames import FrameKind, Header, InvalidTransferData, PageCodec
from lastgood_server.cluster.transfer.leaf_entries import encode_leaf
from lastgood_server.cluster.transfer.manifest import UNDO_CHUNK, Manifest, encode_manifest, space_list_digest
from lastgood_server.cluster.transfer.pins import PinnedTransfer
from lastgood_server.cluster.transfer.source import PinnedCheckpoint, Unavailable
from lastgood_server.cluster.transfer.wire import TransferSocket
from lastgood_server.node.pages.heap import Heap, U32Array
from lastgood_server.node.pages.slot_verification import verify_slots

if TYPE_CHECKING:
    from lastgood_server.cluster.transfer.server import TransferServer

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
        """Serves requests until the receiver sends BYE.

        Raises OSError or InvalidTransferData if the session ends otherwise.
        """
        while self._is_open:
            header = self._connection.receive_header()
            self.handle_frame(header, bytes(self._connection.receive_body(header)))

    def handle_frame(self, header: Header, body: bytes) -> None:
        """Handles one frame. Raises OSError, or InvalidTransferData if the frame is invalid or out of order."""
        kind = header.kind
        handler = _HANDLERS.get(kind)
        is_hello = kind is FrameKind.HELLO
        expects_hello = self._hello is None
        if handler is None or is_hello != expects_hello:
            raise InvalidTransferData(f"unexpected {kind.name} frame {'before' if expects_hello else 'after'} a hello")
        decode = partial(frames.decode_control, kind) if kind in frames.CONTROL_BODY_TYPES else _DECODERS.get(kind)
        handler(self, header, decode(body) if decode is not None else None)

    def disconnect(self, reason: str) -> None:
        """Records that the connection has ended."""
        if self.transfer is not None:
            self._server.pins.disconnect(self.transfer, self._connection, reason)

    def _handle_hello(self, _: Header, hello: frames.TransferHello) -> None:
        server = self._server
        certificate_names = self._connection.certificate_names()
        refusal = None
        if hello.cluster_id != server.cluster_id:
            refusal = frames.RefusedBody(
                "wrong_cluster", f"cluster {hello.cluster_id!r}, this is {server.cluster_id!r}"
            )
        elif certificate_names is not None and hello.node not in certificate_names:
            name_list = ", ".join(sorted(certificate_names)) or "nobody"
            refusal = frames.RefusedBody("wrong_certificate", f"the certificate names {name_list}, not {hello.node}")
        if refusal is not None:
            self._connection.send(frames.encode_control(FrameKind.REFUSED, refusal))
            raise InvalidTransferData(refusal.detail)
        self._hello = hello
        welcome = frames.Welcome(server.node, tuple(compression.CODEC_NAMES), frames.PAGES_BYTES_MAX)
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
            self._server.pins.release(self.transfer, f"{self.transfer.list_entry.row.peer} stops: {self._stop_reason}")
        elif self.transfer is not None:
            self._server.pins.finish(self.transfer)

    def _handle_progress(self, _: Header, progress: frames.ReceiverProgress) -> None:
        """Records a TELL frame. Without a reason to stop, it means that the receiver has all leaves and chunks."""
        transfer = self._require_transfer()
        self._stop_reason = progress.reason[:REASON_CHARS_MAX]
        if not progress.reason:
            transfer.list_entry.update(total_bytes=progress.total_bytes)
            self._server.pins.record_chunks_received(transfer)

    def _run_with_keepalive(self, request_id: int, work: Callable[[], Any], *, name: str) -> Any:
        """Runs `work` on a new thread called `name`, sends WAIT frames meanwhile, and returns the result.

        Without these frames, the receiver would time out while a large state is encoded or a long undo log is read.
        """
        threads = self._server.threads
        return run_and_wait(
            threads,
            partial(threads.spawn, name=name),
            work,
            WAIT_INTERVAL_S,
            lambda: self._connection.send(frames.encode_wait(request_id, self._server.source.progress_count)),
        )

    def _handle_find_pages(self, header: Header, request: tuple[int, np.ndarray]) -> None:
        find = partial(self._server.find_pages, *request)
        pages: list[bytes | None] = self._run_with_keepalive(header.request, find, name="transfer-find")
        self._connection.send(
            frames.encode_frame(FrameKind.FOUND_PAGES, header.request, frames.encode_found_pages(pages))
        )

    def _handle_query(self, header: Header, query: bytes) -> None:
        if self._hello is None:
            raise InvalidTransferData("received a query before a hello")
        respond = partial(self._server.respond_to_query, self._hello.node, query)
        response: bytes | frames.RefusedBody = self._run_with_keepalive(header.request, respond, name="transfer-query")
        if isinstance(response, frames.RefusedBody):
            self._refuse(response.code, response.detail)
            return
        for offset in range(0, len(response), frames.BASELINE_FRAME_BYTES):
            part = response[offset : offset + frames.BASELINE_FRAME_BYTES]
            body = frames.encode_manifest_part(len(response), offset, part)
            self._connection.send(frames.encode_frame(FrameKind.RESPONSE, header.request, body))

    def _handle_have_spaces(self, header: Header, digests: bytes) -> None:
        if len(self._space_digests) + len(digests) > frames.SPACES_BYTES_MAX:
            raise InvalidTransferData(f"the list of space digests exceeds {frames.SPACES_BYTES_MAX} bytes")
        self._space_digests += digests
        self._connection.send(frames.encode_wait(header.request, len(self._space_digests)))

    def _handle_get_manifest(self, header: Header, request: frames.GetManifest) -> None:
        checkpoint = self._pin(header.request, request)
        if checkpoint is not None:
            receiver_has_manifest = request.have == checkpoint.manifest.digest
            self._send_manifest(header.request, checkpoint.manifest, unchanged=receiver_has_manifest)

    def _pin(self, request_id: int, request: frames.GetManifest) -> PinnedCheckpoint | None:
        """Chooses and pins the checkpoint for this transfer. If there is none, sends a refusal and returns None."""
        hello = self._hello
        pins = self._server.pins
        if hello is None:
            raise InvalidTransferData("received a request before a hello")
        # `request.have` is the digest of the receiver's manifest, and `request.without` that of its list of spaces.
        space_digests = bytes(self._space_digests)
        self._space_digests = bytearray()
        checkpoint = pins.find_known_checkpoint(request)
        if checkpoint is None:
            is_space_list_missing = request.without != space_list_digest(space_digests)
            if is_space_list_missing:
                self._refuse("gone", "a new manifest needs the list of the receiver's spaces")
                return None
            choose = partial(pins.choose, hello.node, request.index_min, space_digests)
            try:
                checkpoint = cast(
                    "PinnedCheckpoint", self._run_with_keepalive(request_id, choose, name="transfer-choose")
                )
            except Unavailable as error:
                self._refuse("not_yet", str(error))
                return None
        self.transfer = pins.pin(hello, self._connection, checkpoint, receiver_has_manifest=request.have != b"")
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
        for offset in range(0, len(raw), frames.BASELINE_FRAME_BYTES):
            part = frames.encode_manifest_part(len(raw), offset, raw[offset : offset + frames.BASELINE_FRAME_BYTES])
            self._connection.send(frames.encode_frame(FrameKind.MANIFEST, request_id, part))
            self._require_transfer().progressed_at = self._server.pins.now()
        self._count_response(done_bytes=0)

    def _send_leaves(self, header: Header, requests: np.ndarray) -> None:
        checkpoint = self._checkpoint_for(header)
        leaf_count = len(checkpoint.manifest.leaves)
        if len(requests) > REQUEST_LEAVES_MAX or not (requests["leaf"] < leaf_count).all():
            raise InvalidTransferData(
                f"invalid request for {len(requests)} of {leaf_count} leaves (the limit is {REQUEST_LEAVES_MAX})"
            )
        body = b"".join(
            encode_leaf(leaf_id, checkpoint.entries(leaf_id), since=since) for leaf_id, since in requests.tolist()
        )
        self._connection.send(frames.encode_frame(FrameKind.LEAVES, header.request, body))
        self._count_response(done_bytes=0)

    def _send_chunks(self, header: Header, chunk_numbers: np.ndarray) -> None:
        """Sends chunks, with digests in place of whole pages for GET_REFS. LZ4 is used if RAW was requested."""
        checkpoint = self._checkpoint_for(header)
        as_refs = header.kind is FrameKind.GET_REFS
        rows = checkpoint.manifest.chunks
        if len(chunk_numbers) > REQUEST_CHUNKS_MAX or not (chunk_numbers < len(rows)).all():
            raise InvalidTransferData(
                f"invalid request for {len(chunk_numbers)} of {len(rows)} chunks (the limit is {REQUEST_CHUNKS_MAX})"
            )
        if (nbytes := int(rows["raw_bytes"][chunk_numbers].sum())) > frames.BASELINE_FRAME_BYTES:
            raise InvalidTransferData(
                f"the requested chunks total {nbytes} bytes (the limit is {frames.BASELINE_FRAME_BYTES})"
            )
        try:
            raw = b"".join(checkpoint.chunks.read(chunk_numbers.tolist(), refs=as_refs))
        except Unavailable as error:
            self._server.pins.release(self._require_transfer(), str(error))
            raise ConnectionAbortedError(str(error)) from None
        codec, body = compression.compress_body(raw, PageCodec.LZ4 if header.codec is PageCodec.RAW else header.codec)
        if as_refs:
            body = frames.encode_refs_body(len(raw), body)
        self._connection.send(
            frames.encode_frame(FrameKind.REFS if as_refs else FrameKind.CHUNKS, header.request, bytes(body), codec)
        )
        is_undo = rows["purpose"][chunk_numbers[0]] == UNDO_CHUNK
        self._count_response(len(raw) if is_undo else 0)

    def _send_pages(self, header: Header, request: tuple[int, np.ndarray]) -> None:
        transfer = self._require_transfer()
        page_size, digests = request
        pages = self._checkpoint_for(header).pages
        if not pages.is_prepared:
            self._run_with_keepalive(header.request, pages.prepare, name="transfer-index")
        requested_slots = pages.slots(page_size, digests)
        resent_count = _mark_sent(transfer, pages.heaps[page_size], requested_slots) if requested_slots.any() else 0
        is_included = requested_slots != NO_SLOT
        slots = requested_slots[is_included]
        bitmap = frames.encode_bitmap(is_included)
        views = pages.views(page_size, slots)
        raw_bytes = len(slots) * page_size
        codec: PageCodec = PageCodec.RAW
        if header.codec is not PageCodec.RAW:
            codec, compressed = compression.compress_body(b"".join(views), header.codec)
            views = views if codec is PageCodec.RAW else [memoryview(compressed)]
        body_bytes = sum(map(len, views)) + len(bitmap)
        # The pages are already marked as sent, so a retry counts as a resend. They must count as done even if this send
        # fails.
        transfer.list_entry.update(done_bytes=transfer.list_entry.row.done_bytes + raw_bytes - resent_count * page_size)
        self._connection.send(
            frames.encode_header(FrameKind.PAGES, header.request, body_bytes, 0, codec), *views, bitmap
        )
        self._count_response(done_bytes=0, resent_bytes=resent_count * page_size, codec=codec)

    def _checkpoint_for(self, header: Header) -> PinnedCheckpoint:
        """Returns the checkpoint for a request, and records progress unless the request is a retry.

        Raises OSError if the checkpoint has been released.
        """
        transfer = self._require_transfer()
        checkpoint = transfer.checkpoint
        if checkpoint is None:
            raise ConnectionAbortedError("its state was released")
        fingerprint = (header.kind, header.body_crc)
        if fingerprint not in transfer.seen_requests:
            transfer.seen_requests.add(fingerprint)
            transfer.progressed_at = self._server.pins.now()
        return checkpoint

    def _require_transfer(self) -> PinnedTransfer:
        """Returns this connection's transfer.

        Raises InvalidTransferData if the receiver has not requested a manifest yet.
        """
        transfer = self.transfer
        if transfer is None:
            raise InvalidTransferData("received a request before a manifest was chosen")
        return transfer

    def _count_response(self, done_bytes: int, resent_bytes: int = 0, codec: PageCodec = PageCodec.RAW) -> None:
        """Adds a response to the transfer's list entry and to the node's counters."""
        transfer = self._require_transfer()
        sent_bytes = self._connection.sent_bytes - self._counted_sent_bytes
        self._counted_sent_bytes = self._connection.sent_bytes
        row = transfer.list_entry.row
        transfer.list_entry.update(
            done_bytes=row.done_bytes + done_bytes,
            resent_bytes=row.resent_bytes + resent_bytes,
            codec=codec.name.lower(),
            wire_bytes=row.wire_bytes + sent_bytes,
        )
        self._server.registry.count(sent_bytes=sent_bytes, resent_bytes=resent_bytes)


def _mark_sent(transfer: PinnedTransfer, heap: Heap, slots: U32Array) -> int:
    """Records that the pages in `slots` are being sent. Returns how many of them are resent.

    The receiver may be retrying because the bytes were wrong. Such pages are therefore verified first, and the entries
    of corrupt ones in `slots` are replaced with NO_SLOT.
    """
    sent_digest_prefixes = transfer.sent_digest_prefixes.get(heap.page_size, np.empty(0, np.uint32))
    if len(sent_digest_prefixes) < heap.slots:
        sent_digest_prefixes = transfer.sent_digest_prefixes[heap.page_size] = np.concatenate(
            (sent_digest_prefixes, np.zeros(heap.slots - len(sent_digest_prefixes), np.uint32))
        )
    digest_prefixes = heap.digests[slots].view(np.uint32)[:, 0] | 1  # never 0, which means that nothing was sent
    resent_rows = np.flatnonzero((sent_digest_prefixes[slots] == digest_prefixes) & (slots != NO_SLOT))
    sent_digest_prefixes[slots] = digest_prefixes
    if len(resent_rows):
        for row in resent_rows[~verify_slots(heap, slots[resent_rows])].tolist():
            if not heap.reverify_slot(int(slots[row])):
                slots[row] = NO_SLOT
    return int(np.count_nonzero(slots[resent_rows]))


_DECODERS: Final[Mapping[FrameKind, Callable[[bytes], Any]]] = {
    FrameKind.GET_PAGES: frames.decode_page_requests,
    FrameKind.GET_LEAVES: frames.decode_leaf_requests,
    FrameKind.GET_CHUNKS: frames.decode_chunk_requests,
    FrameKind.GET_REFS: frames.decode_chunk_requests,
    FrameKind.FIND_PAGES: frames.decode_repair_requests,
    FrameKind.HAVE_SPACES: bytes,
    FrameKind.QUERY: bytes,
}
_HANDLERS: Final[dict[FrameKind, Callable[[ServingSession, Header, Any], None]]] = {
    FrameKind.HELLO: ServingSession._handle_hello,
    FrameKind.HAVE_SPACES: ServingSession._handle_have_spaces,
    FrameKind.GET_MANIFEST: ServingSession._handle_get_manifest,
    FrameKind.GET_LEAVES: ServingSession._send_leaves,
    FrameKind.GET_CHUNKS: ServingSession._send_chunks,
    FrameKind.GET_REFS: ServingSession._send_chunks,
    FrameKind.GET_PAGES: ServingSession._send_pages,
    FrameKind.FIND_PAGES: ServingSession._handle_find_pages,
    FrameKind.QUERY: ServingSession._handle_query,
    FrameKind.TELL: ServingSession._handle_progress,
    FrameKind.PING: ServingSession._handle_ping,
    FrameKind.BYE: ServingSession._handle_bye,
}
