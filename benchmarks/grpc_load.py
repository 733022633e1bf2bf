"""Unary gRPC calls over plain HTTP/2, just enough to load etcd: one stream at a time a connection.

The usual client library costs a multiple of etcd's own time a call in Python and would measure itself. A call counts
only when its stream carried a message and then ended; errors carry none.
"""

import asyncio
import math
import struct
import time
from collections.abc import Callable
from functools import partial
from typing import cast

_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
_FRAME_BYTES_MAX = 16384
_DATA, _HEADERS, _RESET, _SETTINGS, _PING, _WINDOW_UPDATE = 0, 1, 3, 4, 6, 8
_WINDOW_BYTES, _WINDOW_SETTING = 65535, 4  # at first, of the connection and of each stream
_END_STREAM, _END_HEADERS, _ACK = 1, 4, 1
_LENGTH_DELIMITED = 2  # a wire type of protobuf
_MESSAGE_PREFIX_BYTES = 5  # the compression flag and the length
_KIND_FLAGS_STREAM = struct.Struct(">BBI").unpack_from


def _varint(number: int) -> bytes:
    out = bytearray()
    while number > 127:
        out.append(number & 127 | 128)
        number >>= 7
    out.append(number)
    return bytes(out)


def message(*fields: bytes) -> bytes:
    """A protobuf message whose fields 1, 2, … are these bytes."""
    return b"".join(_varint(at << 3 | 2) + _varint(len(value)) + value for at, value in enumerate(fields, 1))


def numbers_message(numbers_by_field: dict[int, int]) -> bytes:
    """Returns a protobuf message with these integer fields."""
    return b"".join(_varint(field << 3) + _varint(number) for field, number in numbers_by_field.items())


def _read_varint(encoded: bytes, offset: int) -> tuple[int, int]:
    """Returns the number at `offset`, and the offset after it."""
    number = shift = 0
    while True:
        byte = encoded[offset]
        offset += 1
        number |= (byte & 127) << shift
        shift += 7
        if byte < 128:
            return number, offset


def bytes_field(encoded: bytes, field_number: int) -> bytes:
    """Returns a field of a protobuf message that contains only varints and byte strings. Raises KeyError."""
    offset = 0
    while offset < len(encoded):
        tag, offset = _read_varint(encoded, offset)
        value_or_length, offset = _read_varint(encoded, offset)
        if tag & 7 == _LENGTH_DELIMITED:
            if tag >> 3 == field_number:
                return encoded[offset : offset + value_or_length]
            offset += value_or_length
    raise KeyError(f"the message has no field {field_number}")


def _frame(kind: int, flags: int, stream: int, payload: bytes = b"") -> bytes:
    return struct.pack(">I", len(payload))[1:] + bytes((kind, flags)) + struct.pack(">I", stream) + payload


def _headers(path: str) -> bytes:
    def text(value: str) -> bytes:
        return bytes((len(value),)) + value.encode()  # all shorter than 127, not Huffman-coded

    return (
        b"\x83\x86\x04" + text(path) + b"\x01" + text("localhost") + b"\x0f\x10" + text("application/grpc")
        + b"\x00" + text("te") + text("trailers")
    )  # fmt: skip


class Connection(asyncio.Protocol):
    """Sends the next request when the last one is answered, until `end`. `decode` receives each response message."""

    def __init__(
        self,
        path: str,
        make: Callable[[], bytes],
        end: float,
        ended: Callable[[], None],
        decode: Callable[[bytes], object] | None = None,
    ) -> None:
        self._decode = decode
        self._payloads: list[bytes] = []  # of the present response, if it is to be decoded
        self.times: list[float] = []
        self.ended_at: list[float] = []  # when each of them ended, of time.perf_counter()
        self.errors = 0
        self._headers = _headers(path)
        self._make, self._end, self._ended = make, end, ended
        self._held = b""
        self._stream = -1
        self._unsent = b""  # of the present call
        self._window = self._first_window = _WINDOW_BYTES  # bytes that the server takes; for a new stream
        self._stream_credit = 0  # what it has allowed this stream besides, less what was sent
        self._got_message = False
        self._asked = 0.0
        self._over = False

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)  # uvloop's is no subclass
        window = struct.pack(">I", 0x7FFFFFFF - _WINDOW_BYTES)
        self._transport.write(
            _PREFACE
            + _frame(_SETTINGS, 0, 0, struct.pack(">HI", _WINDOW_SETTING, 0x7FFFFFFF))
            + _frame(_WINDOW_UPDATE, 0, 0, window)
        )
        self._send()

    def _send(self) -> None:
        if time.perf_counter() >= self._end:
            self._finish()
            self._transport.close()
            return
        self._stream += 2
        self._got_message = False
        self._payloads.clear()
        body = self._make()
        self._unsent, self._stream_credit = b"\0" + struct.pack(">I", len(body)) + body, 0
        self._asked = time.perf_counter()
        self._send_data(_frame(_HEADERS, _END_HEADERS, self._stream, self._headers))

    def _send_data(self, before: bytes) -> None:
        """Sends frames, and after them as much of the call as flow control allows."""
        body, frames = self._unsent, [before]
        count = max(0, min(len(body), self._window, self._first_window + self._stream_credit))
        for at in range(0, count, _FRAME_BYTES_MAX):
            stop = min(at + _FRAME_BYTES_MAX, count)
            frames.append(_frame(_DATA, _END_STREAM if stop == len(body) else 0, self._stream, body[at:stop]))
        self._unsent = body[count:]
        self._window -= count
        self._stream_credit -= count
        self._transport.write(b"".join(frames))

    def stop(self) -> None:
        """The call that is open is the last one."""
        self._end = 0.0

    def _finish(self) -> None:
        if not self._over:
            self._over = True
            self._ended()

    def connection_lost(self, error: Exception | None) -> None:
        if not self._over:
            self.errors += 1
            self._finish()

    def data_received(self, chunk: bytes) -> None:
        held, at = self._held + chunk, 0
        while len(held) - at >= 9:
            length = int.from_bytes(held[at : at + 3], "big")
            if len(held) - at < 9 + length:
                break
            self._frame_came(*_KIND_FLAGS_STREAM(held, at + 3), held[at + 9 : at + 9 + length])
            at += 9 + length
        self._held = held[at:]

    def _frame_came(self, kind: int, flags: int, stream: int, payload: bytes) -> None:
        if kind == _SETTINGS and not flags & _ACK:
            self._first_window = dict(struct.iter_unpack(">HI", payload)).get(_WINDOW_SETTING, self._first_window)
            self._send_data(_frame(_SETTINGS, _ACK, 0))
        elif kind == _WINDOW_UPDATE:
            self._window += int.from_bytes(payload, "big") if stream == 0 else 0
            self._stream_credit += int.from_bytes(payload, "big") if stream == self._stream else 0
            if self._unsent:
                self._send_data(b"")
        elif kind == _PING and not flags & _ACK:
            self._transport.write(_frame(_PING, _ACK, 0, payload))
        elif kind == _RESET:
            self.errors += 1
            self._send()
        elif kind in (_DATA, _HEADERS):
            self._got_message = self._got_message or (kind == _DATA and bool(payload))
            if kind == _DATA and self._decode is not None:
                self._payloads.append(payload)
            if flags & _END_STREAM:
                if self._got_message:
                    if self._decode is not None:
                        self._decode(b"".join(self._payloads)[_MESSAGE_PREFIX_BYTES:])
                    self.ended_at.append(time.perf_counter())
                    self.times.append(self.ended_at[-1] - self._asked)
                else:
                    self.errors += 1
                self._send()


class UnaryClient(Connection):
    """Sends one call at a time, on request."""

    def __init__(self) -> None:
        self._request = b""
        self._responses: list[bytes] = []
        self._has_ended = asyncio.Event()
        super().__init__("", lambda: self._request, math.inf, self._has_ended.set, self._responses.append)

    def _send(self) -> None:
        """The base class calls this whenever a call has ended."""
        self._has_ended.set()

    async def call(self, path: str, request: bytes) -> bytes:
        """Returns the response message. Raises ConnectionError if the call fails."""
        self._headers, self._request = _headers(path), request
        self._has_ended.clear()
        super()._send()
        await self._has_ended.wait()
        if not self._responses:
            raise ConnectionError(f"the call of {path} has failed")
        return self._responses.pop()


async def load(
    port: int,
    clients: int,
    seconds: float,
    path: str,
    make: Callable[[], bytes],
    decode: Callable[[bytes], object] | None = None,
) -> tuple[float, list[float], int]:
    """`clients` connections with one call in flight each: rate a second, every call's seconds, errors."""
    loop = asyncio.get_running_loop()
    all_ended = loop.create_future()
    left = clients

    def ended() -> None:
        nonlocal left
        left -= 1
        if not left and not all_ended.done():
            all_ended.set_result(None)

    begun = time.perf_counter()
    connect = partial(Connection, path, make, begun + seconds, ended, decode)
    made = [(await loop.create_connection(connect, "127.0.0.1", port))[1] for _ in range(clients)]
    await asyncio.wait_for(all_ended, seconds + 20)
    took = time.perf_counter() - begun
    times = [one for connection in made for one in connection.times]
    return len(times) / took, times, sum(connection.errors for connection in made)
