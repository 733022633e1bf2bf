"""Reads small WebSocket messages directly from the connection, past aiohttp's queue.

aiohttp passes each message through a queue, a future and a task, which costs more than a small message itself. So
`Frames` looks at the bytes first. Binary messages that have arrived whole go to `take`. All other bytes go to aiohttp,
which checks them, joins fragments, answers pings and enforces the limits.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

BINARY: Final = 0x82  # the first byte of a frame that is a whole binary message
# First bytes of frames that begin no message: pings, pongs, and continuations.
BETWEEN: Final = frozenset({0x89, 0x8A, 0x00, 0x80})


def head_of(size: int) -> bytes:
    """Returns the header of a whole binary message that a server sends: servers don't mask."""
    if size < 126:
        return bytes((BINARY, size))
    if size < 65_536:
        return b"\x82\x7e" + size.to_bytes(2, "big")
    return b"\x82\x7f" + size.to_bytes(8, "big")


class Frames:
    """Splits received bytes into messages for `take` and bytes for aiohttp. `take` returns whether it accepted a
    message.

    Messages keep their order: after one that went to aiohttp, all go there until `caught_up` was called for each of
    them.
    """

    __slots__ = ("_begun", "_behind", "_missing", "_rest", "_unmask", "take")

    def __init__(self, rest: Callable[[bytes], None], unmask: Callable[[bytes, bytearray], Any] | None = None) -> None:
        """`rest` gets the other bytes. `unmask(mask, message)` is needed if the other side is a client: clients
        mask."""
        self.take: Callable[[bytes | bytearray], bool] = lambda message: False
        self._rest = rest
        self._unmask = unmask
        self._behind = 0
        self._begun = b""  # begin of a frame whose header is not complete
        self._missing = 0  # bytes of the last frame that are still to come

    def caught_up(self) -> None:
        """Notes that aiohttp has delivered a message."""
        self._behind -= 1

    def feed(self, data: bytes, *, at_once: bool = True) -> None:
        """Takes received bytes. Without `at_once` all of them go to aiohttp."""
        if self._begun:
            data, self._begun = self._begun + data, b""
        given, at, end = 0, self._missing, len(data)
        while end - at > 1:
            kind, size = data[at], data[at + 1] & 0x7F
            body = at + 2
            if size > 125:
                body += 2 if size == 126 else 8
                if body > end:
                    break
                size = int.from_bytes(data[at + 2 : body], "big")
            mask = body
            if data[at + 1] & 0x80:
                body += 4
            stop = body + size
            if kind == BINARY and at_once and stop <= end and not self._behind and self._took(data, mask, body, stop):
                if given < at:
                    self._rest(data[given:at])
                given = stop
            elif kind not in BETWEEN:
                self._behind += 1
            at = stop
        if at < end:
            data, self._begun = data[:at], data[at:]
        self._missing = max(0, at - end)
        if given < len(data):
            self._rest(data[given:])

    def _took(self, data: bytes, mask: int, body: int, stop: int) -> bool:
        if mask == body:
            return self._unmask is None and self.take(data[body:stop])
        if self._unmask is None:
            return False
        message = bytearray(data[body:stop])
        self._unmask(data[mask:body], message)
        return self.take(message)
