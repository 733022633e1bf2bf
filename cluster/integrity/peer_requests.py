"""Requests to a peer's bulk port, with which a node repairs its corrupt data.

They block, so they must run on a worker thread.
"""

from typing import Final

import numpy as np

from lastgood_server.cluster.transfer import frames
from lastgood_server.cluster.transfer.frames import FrameKind, InvalidTransferData
from lastgood_server.cluster.transfer.settings import PeerAddress, TransferContext
from lastgood_server.cluster.transfer.wire import dial
from lastgood_server.node.pages.digest import page_digest

PURPOSE: Final = "repair"
TIMEOUT_MS: Final = 2_000
WAIT_FRAMES_MAX: Final = 100  # a busy peer sends one every 100 ms, so a request fails after ten seconds
REQUEST_ID: Final = 1


def fetch_pages(
    context: TransferContext, peer: PeerAddress, page_size: int, request_rows: np.ndarray
) -> list[bytes | None]:
    """Returns the verified content of each requested page, or None for a page that `peer` does not have.

    `request_rows` has the type frames.REPAIR_REQUEST_ROW, and the pages must fit into one frame. Raises OSError if the
    peer is unreachable, or InvalidTransferData if it violates the protocol.
    """
    request = frames.encode_frame(
        FrameKind.FIND_PAGES, REQUEST_ID, frames.encode_repair_requests(page_size, request_rows)
    )
    kind, body = _send_request(context, peer, "", request)
    if kind is not FrameKind.FOUND_PAGES:
        raise InvalidTransferData(f"expected pages, got {kind.name}")
    pages = frames.decode_found_pages(body, len(request_rows), page_size)
    for page, row in zip(pages, request_rows, strict=True):
        if page is not None and page_digest(page) != row["digest"].tobytes():
            raise InvalidTransferData(f"a page from {peer.id} does not match its digest")
    return pages


def can_serve_state(context: TransferContext, peer: PeerAddress, index_min: int) -> bool:
    """Returns whether `peer` can serve a copy of the replicated state that includes the entry `index_min`.

    Raises OSError or InvalidTransferData.
    """
    request = frames.encode_control(FrameKind.GET_MANIFEST, frames.GetManifest(index_min, b""), REQUEST_ID)
    response_kind, _ = _send_request(context, peer, "probe", request)
    return response_kind is FrameKind.MANIFEST


def _send_request(
    context: TransferContext, peer: PeerAddress, transfer_id: str, frame: bytes
) -> tuple[FrameKind, bytearray]:
    """Sends one frame over a new connection, and returns the kind and body of the response."""
    connection = dial(
        peer.host,
        peer.port,
        peer=peer.id,
        connect_ms=TIMEOUT_MS,
        silence_ms=TIMEOUT_MS,  # the idle timeout
        tls=context.tls,
        sockets=context.sockets,
    )
    try:
        connection.send(
            frames.encode_control(
                FrameKind.HELLO, frames.TransferHello(context.cluster_id, context.node, transfer_id, PURPOSE)
            )
        )
        header = connection.receive_header()
        body = connection.receive_body(header)
        if header.kind is not FrameKind.WELCOME:
            refusal = frames.decode_control(header.kind, body) if header.kind is FrameKind.REFUSED else header.kind.name
            raise InvalidTransferData(f"the handshake was refused: {refusal}")
        connection.send(frame)
        for _ in range(WAIT_FRAMES_MAX):
            header = connection.receive_header()
            body = connection.receive_body(header)
            if header.kind is not FrameKind.WAIT:
                return header.kind, body
    finally:
        connection.release()
    raise InvalidTransferData(f"the peer responded with WAIT {WAIT_FRAMES_MAX} times in a row")
