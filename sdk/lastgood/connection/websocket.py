"""Reads small WebSocket messages directly from the connection, bypassing aiohttp's queue.

aiohttp passes each message through a queue, a future and a task, which costs more than handling a small message.
`Frames` therefore examines the received bytes first, and delivers complete binary messages directly. All other bytes go
to aiohttp, which validates them, joins fragments, responds to pings and enforces the limits.
"""

from collections.abc import Callable
from typing import Any, Final

COMPLETE_BINARY: Final = 0x82  # the first byte of a frame that holds an entire binary message
# The first bytes of frames that do not start a message: ping, pong, continuation and final continuation.
NOT_MESSAGE_STARTS: Final = frozenset({0x89, 0x8A, 0x00, 0x80})


def binary_frame_header(size: int) -> bytes:
    """Returns the frame header of an unfragmented binary message from a server, which is not masked."""
    if size < 126:
        return bytes((COMPLETE_BINARY, size))
    if size < 65_536:
        return b"\x82\x7e" + size.to_bytes(2, "big")
    return b"\x82\x7f" + size.to_bytes(8, "big")


class Frames:
    """Splits received bytes into messages for the callback `on_message` and bytes for aiohttp.

    `on_message` returns whether it accepted the message. To preserve the order, once a message has gone to aiohttp, all
    later messages go there too until `on_aiohttp_delivery` has been called for each of them.
    """

    __slots__ = ("_feed_aiohttp", "_messages_in_aiohttp", "_missing_bytes", "_partial_header", "_unmask", "on_message")

    def __init__(
        self, feed_aiohttp: Callable[[bytes], None], unmask: Callable[[bytes, bytearray], Any] | None = None
    ) -> None:
        """A server must pass `unmask(mask, message)`, because clients mask their messages."""
        self.on_message: Callable[[bytes | bytearray], bool] = lambda message: False
        self._feed_aiohttp = feed_aiohttp
        self._unmask = unmask
        self._messages_in_aiohttp = 0
        self._partial_header = b""  # the start of a frame whose length has not fully arrived
        self._missing_bytes = 0  # the bytes of the last frame that have yet to arrive

    @property
    def is_within_frame(self) -> bool:
        """Whether only a part of the last frame has arrived."""
        return bool(self._missing_bytes or self._partial_header)

    def on_aiohttp_delivery(self) -> None:
        """Records that aiohttp has delivered a message."""
        self._messages_in_aiohttp -= 1

    def feed(self, data: bytes, *, at_once: bool = True) -> None:
        """Processes received bytes. If `at_once` is false, all messages go through aiohttp."""
        if self._partial_header:
            data = self._partial_header + data
            self._partial_header = b""
        delivered_end = 0  # The bytes before this offset have gone to `on_message` or to aiohttp.
        frame_start = self._missing_bytes
        data_end = len(data)
        while data_end - frame_start > 1:
            # RFC 6455, section 5.2, defines the frame header.
            first_byte = data[frame_start]
            payload_bytes = data[frame_start + 1] & 0x7F
            payload_start = frame_start + 2
            if payload_bytes > 125:  # An extended length of 2 or 8 bytes follows.
                payload_start += 2 if payload_bytes == 126 else 8
                if payload_start > data_end:
                    break
                payload_bytes = int.from_bytes(data[frame_start + 2 : payload_start], "big")
            mask_start = payload_start
            is_masked = data[frame_start + 1] & 0x80
            if is_masked:
                payload_start += 4
            frame_end = payload_start + payload_bytes

            is_complete_message = first_byte == COMPLETE_BINARY and frame_end <= data_end
            can_bypass = is_complete_message and at_once and not self._messages_in_aiohttp
            if can_bypass and self._try_deliver(data, mask_start, payload_start, frame_end):
                if delivered_end < frame_start:
                    self._feed_aiohttp(data[delivered_end:frame_start])
                delivered_end = frame_end
            elif first_byte not in NOT_MESSAGE_STARTS:
                self._messages_in_aiohttp += 1
            frame_start = frame_end
        if frame_start < data_end:
            self._partial_header = data[frame_start:]
            data = data[:frame_start]
        self._missing_bytes = max(0, frame_start - data_end)
        if delivered_end < len(data):
            self._feed_aiohttp(data[delivered_end:])

    def _try_deliver(self, data: bytes, mask_start: int, payload_start: int, frame_end: int) -> bool:
        """Offers a message to `on_message`.

        Returns False if it is declined, or if its masking is wrong for this peer.
        """
        if mask_start == payload_start:
            return self._unmask is None and self.on_message(data[payload_start:frame_end])
        if self._unmask is None:
            return False
        message = bytearray(data[payload_start:frame_end])
        self._unmask(data[mask_start:payload_start], message)
        return self.on_message(message)
