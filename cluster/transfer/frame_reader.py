"""Reads the frames that a sender returns on one connection, and passes them to the `TransferClient` as events.

A protocol violation raises InvalidTransferData, which ends the connection. An *event* is a method of `Receiver` that is
named for what has happened. `TransferClient.on` calls it under the client's lock.
"""

from collections.abc import Callable
from typing import TYPE_CHECKING, Final

from lastgood_server.cluster.transfer import frames
from lastgood_server.cluster.transfer.frames import FrameKind, Header, InvalidTransferData
from lastgood_server.cluster.transfer.manifest import MANIFEST_BYTES_MAX, decode_manifest
from lastgood_server.cluster.transfer.receiver import FetchRequest, Receiver
from lastgood_server.cluster.transfer.wire import TransferSocket

if TYPE_CHECKING:
    from lastgood_server.cluster.transfer.client import TransferClient

FRAME_PAGES_MAX: Final = frames.PAGES_BYTES_MAX // 4096
WAIT_FRAMES_MAX: Final = 600  # At one every 100 ms, a peer that makes no progress is dropped after a minute.


class FrameReader:
    """Reads the frames of one connection. While a frame is being verified, later ones wait in the kernel's buffer."""

    def __init__(self, connection: TransferSocket, client: TransferClient) -> None:
        self._connection = connection
        self._client = client
        self._pages_buffer = memoryview(bytearray(frames.PAGES_BYTES_MAX + frames.bitmap_bytes(FRAME_PAGES_MAX)))
        self._manifest_buffer = bytearray()
        self._waits_without_progress = 0
        self._peer_progress = b""  # the progress counter of the last WAIT frame
        self._handlers: dict[FrameKind, Callable[[Header], None]] = {
            FrameKind.PAGES: self._read_pages,
            FrameKind.LEAVES: self._read_leaves_or_chunks,
            FrameKind.CHUNKS: self._read_leaves_or_chunks,
            FrameKind.REFS: self._read_leaves_or_chunks,
            FrameKind.MANIFEST: self._read_manifest_part,
            FrameKind.WELCOME: self._read_control,
            FrameKind.REFUSED: self._read_control,
            FrameKind.WAIT: self._read_wait,
        }

    def run(self) -> None:
        """Reads frames until the transfer is complete or closed.

        Raises OSError if the connection ends, and InvalidTransferData if the peer violates the protocol.
        """
        while self._client.wait_until_response_expected(self._connection):
            header = self._connection.receive_header()
            handler = self._handlers.get(header.kind)
            if handler is None:
                raise InvalidTransferData(f"unexpected {header.kind.name} frame from the sender")
            if header.kind is not FrameKind.WAIT:
                self._waits_without_progress = 0
            handler(header)

    def _request_for(self, header: Header) -> FetchRequest:
        """Returns the pending request that a frame responds to. A response's kind is that of its request plus 1."""
        request = self._client.pending_request(header.request)
        if request is None or request.kind + 1 != header.kind:
            raise InvalidTransferData(f"unexpected {header.kind.name} frame for request {header.request}")
        return request

    def _read_pages(self, header: Header) -> None:
        request = self._request_for(header)
        if header.body_bytes > request.nbytes + frames.bitmap_bytes(request.stop - request.start):
            raise InvalidTransferData(f"received {header.body_bytes} bytes of pages, but requested {request.nbytes}")
        body = self._pages_buffer[: header.body_bytes]
        self._connection.receive_into([body])
        self._client.handle_response(request, header, body)

    def _read_leaves_or_chunks(self, header: Header) -> None:
        request = self._request_for(header)
        body = memoryview(self._connection.receive_body(header))
        self._client.handle_response(request, header, body)

    def _read_manifest_part(self, header: Header) -> None:
        total_bytes, offset, part = frames.decode_manifest_part(bytes(self._connection.receive_body(header)))
        self._client.record_peer_progress(header.body_bytes)
        if total_bytes == 0:  # The peer serves the manifest that this node already has.
            self._client.on(Receiver.unchanged)
            return
        buffer = self._manifest_buffer
        if offset != len(buffer) or total_bytes > MANIFEST_BYTES_MAX or len(part) > frames.BODY_BYTES_MAX:
            raise InvalidTransferData(
                f"invalid manifest part at offset {offset} of {total_bytes}, expected offset {len(buffer)}"
            )
        buffer += part
        if len(buffer) == total_bytes:
            self._manifest_buffer = bytearray()
            self._client.on(Receiver.got_manifest, decode_manifest(bytes(buffer)))

    def _read_control(self, header: Header) -> None:
        message = frames.decode_control(header.kind, self._connection.receive_body(header))
        if isinstance(message, frames.Welcome):
            self._client.handle_welcome(message)
        elif isinstance(message, frames.RefusedBody):
            self._client.on(Receiver.refused, message.code, message.detail)

    def _read_wait(self, header: Header) -> None:
        progress = bytes(self._connection.receive_body(header))
        if progress == self._peer_progress:
            self._waits_without_progress += 1
        else:
            self._client.record_peer_progress(0)
            self._waits_without_progress = 0
        self._peer_progress = progress
        if self._waits_without_progress > WAIT_FRAMES_MAX:
            raise InvalidTransferData(f"the peer responded with WAIT {self._waits_without_progress} times in a row")
