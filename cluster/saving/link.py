"""A blocking connection over which a save sends queries to the bulk port of one member."""

from contextlib import suppress
from typing import Final

from lastgood_server.cluster.transfer import frames
from lastgood_server.cluster.transfer.frames import FrameKind, InvalidTransferData, RefusedBody
from lastgood_server.cluster.transfer.settings import PeerAddress, TransferContext
from lastgood_server.cluster.transfer.wire import PeerSilent, TransferSocket, dial

CONNECT_MS: Final = 2_000
SILENCE_MS: Final = 5_000  # a member sends WAIT frames ten times per second while it prepares a response


class Refused(Exception):
    """Raised if a member declines a query. Unless the refusal `is_temporary`, a retry would be refused too."""

    def __init__(self, refusal: RefusedBody) -> None:
        super().__init__(refusal.detail)
        self.is_temporary = refusal.code == "not_yet"


class QueryLink:
    """Sends one query at a time, and connects when necessary."""

    def __init__(self, address: PeerAddress, context: TransferContext) -> None:
        self.address = address
        self._context = context
        self._connection: TransferSocket | None = None

    def request(self, query: bytes) -> bytearray:
        """Returns the member's response. Raises Refused, InvalidTransferData or OSError."""
        if self._connection is not None:
            try:
                return self._exchange(query)
            except PeerSilent:
                raise
            except OSError:
                pass  # A member closes idle connections, so the query is repeated on a new one.
        return self._exchange(query)

    def close(self) -> None:
        connection = self._connection
        self._connection = None
        if connection is not None:
            with suppress(OSError):
                connection.send(frames.encode_frame(FrameKind.BYE, 0))
            connection.release()

    def __del__(self) -> None:
        """The link of a cancelled request is dropped by its thread, when the event loop may already have ended."""
        self.close()

    def _exchange(self, query: bytes) -> bytearray:
        try:
            connection = self._connection or self._connect()
            connection.send(frames.encode_frame(FrameKind.QUERY, 0, query))
            response = bytearray()
            while True:
                total_bytes, offset, part = frames.decode_manifest_part(_receive(connection, FrameKind.RESPONSE))
                if offset != len(response):
                    raise InvalidTransferData(f"a response continues at {offset} instead of {len(response)}")
                response += part
                if len(response) == total_bytes:
                    return response
        except Refused, InvalidTransferData, OSError:
            self.close()
            raise

    def _connect(self) -> TransferSocket:
        context = self._context
        address = self.address
        connection = self._connection = dial(
            address.host,
            address.port,
            peer=address.id,
            connect_ms=CONNECT_MS,
            silence_ms=SILENCE_MS,
            tls=context.tls,
            sockets=context.sockets,
        )
        hello = frames.TransferHello(context.cluster_id, context.node, transfer="", purpose=context.purpose)
        connection.send(frames.encode_control(FrameKind.HELLO, hello))
        _receive(connection, FrameKind.WELCOME)
        return connection


def _receive(connection: TransferSocket, expected_kind: FrameKind) -> bytes:
    """Returns the body of the next frame other than WAIT. Raises Refused, InvalidTransferData or OSError."""
    while True:
        header = connection.receive_header()
        body = bytes(connection.receive_body(header))
        if header.kind is expected_kind:
            return body
        if header.kind is FrameKind.REFUSED and isinstance(
            refusal := frames.decode_control(header.kind, body), RefusedBody
        ):
            raise Refused(refusal)
        if header.kind is not FrameKind.WAIT:
            raise InvalidTransferData(f"unexpected {header.kind.name} frame instead of {expected_kind.name}")
