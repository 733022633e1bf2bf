"""Delivering messages directly, in addition to those that aiohttp reads, never loses, alters or reorders any."""

from collections import deque

from hypothesis import given
from hypothesis import strategies as st

from lastgood.connection.websocket import Frames

BINARY, TEXT, PING, PONG = 0x82, 0x81, 0x89, 0x8A
PIECES = (0x02, 0x00, 0x80)  # one message in three frames


def masked(mask: bytes, message: bytearray) -> None:
    """Of the first bytes only: that tells as well whether it was done once."""
    message[:4] = bytes(byte ^ own for byte, own in zip(message, mask, strict=False))


def encode(kind: int, payload: bytes, mask: bytes | None) -> bytes:
    size = len(payload)
    head = size if size < 126 else 126 if size < 65_536 else 127
    long = b"" if size < 126 else size.to_bytes(2 if size < 65_536 else 8, "big")
    body = bytearray(payload)
    if mask is not None:
        masked(mask, body)
    return bytes((kind, head | (0 if mask is None else 0x80))) + long + (mask or b"") + body


class Reader:
    """What aiohttp does with the rest: reads whole frames, and queues messages for a task."""

    def __init__(self) -> None:
        self.waiting: deque[tuple[int, bytes]] = deque()
        self.raw = b""

    def feed(self, data: bytes) -> None:
        self.raw += data
        while len(self.raw) > 1:
            size, at = self.raw[1] & 0x7F, 2
            if size > 125:
                at = 4 if size == 126 else 10
                size = int.from_bytes(self.raw[2:at], "big") if len(self.raw) >= at else 1 << 60
            mask = b"\0\0\0\0"
            if self.raw[1] & 0x80:
                mask, at = self.raw[at : at + 4], at + 4
            if len(self.raw) < at + size:
                return
            payload = bytearray(self.raw[at : at + size])
            masked(mask, payload)
            self.waiting.append((self.raw[0], bytes(payload)))
            self.raw = self.raw[at + size :]


SIZES = st.sampled_from([0, 1, 125, 126, 300, 65_535, 65_536])


@given(
    st.lists(st.tuples(st.sampled_from([BINARY] * 4 + [TEXT, PING, PONG, 0]), SIZES), max_size=12),
    st.lists(st.integers(1, 400), max_size=12),
    st.booleans(),
    st.data(),
)
def test_all_messages_are_delivered_once_and_in_order(
    sent: list[tuple[int, int]], cuts: list[int], from_client: bool, data: st.DataObject
) -> None:
    frames, expected = [], []
    for number, (kind, size) in enumerate(sent):
        payload = bytes([number + 1]) * (min(size, 125) if kind in (PING, PONG) else size)
        mask = bytes([7, number, 0, 255]) if from_client else None
        for each in (kind,) if kind else PIECES:
            frames.append(encode(each, payload, mask))
            if each not in (PING, PONG):
                expected.append((each, payload))
    raw, reader = b"".join(frames), Reader()
    received: list[tuple[int, bytes]] = []
    between: list[tuple[int, bytes]] = []

    def take(message: bytes | bytearray) -> bool:
        if data.draw(st.booleans()):
            received.append((BINARY, bytes(message)))
            return True
        return False

    tested = Frames(reader.feed, masked if from_client else None)
    tested.on_message = take
    while raw:
        cut = cuts.pop() if cuts else len(raw)
        tested.feed(raw[:cut], at_once=data.draw(st.booleans()))
        raw = raw[cut:]
        while reader.waiting and data.draw(st.booleans()):
            kind, payload = reader.waiting.popleft()
            (between if kind in (PING, PONG) else received).append((kind, payload))
            if kind in (BINARY, TEXT, 0x80):  # a whole message
                tested.on_aiohttp_delivery()
    received += [row for row in reader.waiting if row[0] not in (PING, PONG)]
    assert reader.raw == b""
    assert received == expected
