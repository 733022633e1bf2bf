"""Byte format between members (docs/format.md, table "raft frames"). This file owns it, and unpickles nothing.

A connection carries frames of at most 64 KiB, so that a ping can pass between the pieces of a large message:

    frame    payload_bytes u32, kind u8, flags u8, zero u16, crc32 u32 of the eight bytes before, payload
    message  header_bytes u32, crc32 u32 of the header, header (msgpack map), the entries' commands in a row

In the header an entry is [wire_bytes, raw_bytes, index, term, crc32 of the wire bytes]; it is an LZ4 block if the two
sizes differ. A command is checked, hashed and compressed once for all followers.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator
from enum import IntEnum
from struct import Struct
from typing import Any, Final, NamedTuple

import lz4.block
import msgspec
from isal.isal_zlib import crc32

from lastgood.answers import HistoryStatus
from lastgood_server.cluster.consensus.seams import APPEND_BATCH_BYTES, COMMAND_BYTES_MAX, Message, News
from lastgood_server.node.log.commands import Skip
from lastgood_server.node.log.levels import FIRST, Build
from lastgood_server.node.log.members import Configuration
from lastgood_server.wal.checks import invariant
from lastgood_server.wal.disk import Buffer

PROTOCOL_VERSION: Final = 3
HEAD: Final = Struct(">IBBHI")
MESSAGE_HEAD: Final = Struct(">II")
invariant(HEAD.size == 12, "docs/format.md, raft frames", size=HEAD.size)

FRAME_BYTES_MAX: Final = 64 * 1024
FRAME_PARTS_MAX: Final = 4  # pieces in which a frame's payload is kept; smaller ones are joined
MESSAGE_PARTS_MAX: Final = 1024  # members fill their frames, so no message has more
HEADER_BYTES_MAX: Final = 1024 * 1024
MESSAGE_BYTES_MAX: Final = APPEND_BATCH_BYTES + HEADER_BYTES_MAX
COMPRESS_BYTES_MIN: Final = 4096
COMPRESS_RATIO_MAX: Final = 0.9  # a block that saves less than a tenth is sent raw
MORE: Final = 1  # flag: the message continues in the next frame of its kind


class RaftFrameKind(IntEnum):
    HELLO = 1
    MESSAGE = 2  # delivered in the order sent
    URGENT = 3  # a small message that may overtake the rest of a large one: pings carry no promise
    PING = 4  # only a sign of life
    REFUSED = 5  # instead of a hello: a reason in UTF-8
    NOT_A_MEMBER = 6  # at any time, then the connection closes: the receiver is not in the configuration in force
    APPEND = 7  # append in short form, see `brief_append`; only to members that support feature level BRIEF
    ACK = 8  # acknowledgement in short form, see `brief_ack`
    ASK = 9  # `ping` in short form, see `brief_ping`; every linearizable read needs one; may overtake others too
    ANSWER = 10  # `pong` in short form
    SUCCEEDED = 11  # instead of a hello: id of the cluster that has replaced the receiver's, in UTF-8


BRIEF: Final = 3
NOTES: Final = frozenset({"links", "relay", "halt"})  # messages for other parts of the node than consensus
NOTES_LEVEL: Final = 5  # a member that supports less would close the connection
# So would an older release at a note "halt". Not by level: `level_max` lowers that, and upgrades are when nodes halt.
HALT_RELEASE: Final = (0, 6)


class BadFrame(Exception):
    """Raised for bytes that are no frame, no message, or lack a field of the message's type. The connection is
    closed."""


class Hello(msgspec.Struct, array_like=True, frozen=True):
    """First frame of each side. `run` is drawn at process start and known only to members (cluster/api/access.py);
    `epoch` counts the dialling node's connections in that run."""

    version: int
    cluster_id: str
    node_id: str
    to: str
    incarnation: str
    run: str
    epoch: int
    members: Configuration | None  # configuration in the sender's log
    # Release and feature level of the sender; releases before levels neither send nor read this and the next field.
    build: Build = FIRST
    needed: Build = FIRST  # feature level that a member of its cluster needs
    serves: bool = False  # it has accepted a change since its start, see succession.py
    hosts: dict[str, str] = {}  # member -> IP address at the other end of the sender's connection with it


# Fields of each message besides `type`. Received messages are checked against these before the core sees them.
_INT_FIELDS: Final[dict[str, tuple[str, ...]]] = {
    "append_entries": ("term", "seq", "prevLogIdx", "prevLogTerm", "commit_index"),
    "install": ("term", "seq", "commit_index"),
    "beat": ("term", "seq"),
    "next_node_idx": ("term", "echo", "next_node_idx"),
    "request_vote": ("term", "last_log_index", "last_log_term"),
    "response_vote": ("term",),
    "prevote": ("term", "round", "last_index", "last_term"),
    "prevote_answer": ("term", "round"),
    "ping": ("term", "round"),
    "pong": ("term", "round"),
    "read_ask": ("id",),
    "read_answer": ("id",),
    "timeout_now": ("term",),
    "term_hint": ("term",),
    "witness": ("term", "index"),
    "audit": ("index",),
    "links": (),
    "relay": ("stream",),
    "halt": ("entry", "update"),
}
_OTHER_FIELDS: Final[dict[str, dict[str, type | tuple[type, ...]]]] = {
    "append_entries": {"entries": list},
    "install": {"base": list},
    "next_node_idx": {"success": bool, "reset": bool, "inc": str},
    "request_vote": {"inc": str},
    "response_vote": {"inc": str},
    "prevote_answer": {"granted": bool},
    "read_answer": {"index": (int, type(None))},
    "audit": {"digest": bytes},
    "links": {"links": list, "faults": list},
    "relay": {"caller": bool, "data": (bytes, type(None)), "more": bool},
    "halt": {"replayed": bool, "skips": list},
}

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(dict[str, Any]).decode
_decode_hello = msgspec.msgpack.Decoder(Hello).decode
_decode_configuration = msgspec.msgpack.Decoder(Configuration).decode


_KINDS: Final[dict[int, RaftFrameKind]] = {kind.value: kind for kind in RaftFrameKind}


def frame_head(kind: RaftFrameKind, payload_bytes: int, flags: int = 0) -> bytes:
    """Packs the 12 bytes before a payload."""
    head = HEAD.pack(payload_bytes, kind, flags, 0, 0)[:8]
    return head + crc32(head).to_bytes(4, "big")


PING_FRAME: Final = frame_head(RaftFrameKind.PING, 0)


def parse_head(buffer: bytes | bytearray | memoryview, at: int = 0) -> tuple[RaftFrameKind, int, bool]:
    """Unpacks the head at `at`: kind, payload bytes, and whether the message continues. Raises BadFrame."""
    payload_bytes, number, flags, zero, crc = HEAD.unpack_from(buffer, at)
    if crc32(buffer[at : at + 8]) != crc or zero != 0 or flags & ~MORE or payload_bytes > FRAME_BYTES_MAX:
        raise BadFrame("not a frame")
    kind = _KINDS.get(number)
    if kind is None:
        raise BadFrame(f"frame kind {number}")
    return kind, payload_bytes, bool(flags & MORE)


KNOWN_BYTES: Final = 400  # Python's objects for a remembered command: most commands are smaller than that


class EntryEncoder:
    """Cache of checksums and LZ4 blocks of the newest commands, so that they are made once for all followers. Bounded
    in bytes."""

    def __init__(self, bytes_max: int = 16 * 1024 * 1024) -> None:
        self._bytes_max = bytes_max
        self._bytes = 0
        # index -> command, its checksum, LZ4 block, its checksum. A plain dict would search past all deleted keys for
        # its first one.
        self._known: OrderedDict[int, tuple[bytes, int, bytes | None, int]] = OrderedDict()

    def wire(self, command: bytes, index: int, compress: bool) -> tuple[bytes, int]:
        """Returns the bytes to send for this command, and their checksum."""
        known = self._known.get(index)
        if known is None or known[0] is not command:
            known = (command, crc32(command), None, 0)
            self._remember(index, known)
        if not compress or len(command) < COMPRESS_BYTES_MIN:
            return command, known[1]
        if known[2] is None:
            block = lz4.block.compress(command, store_size=False)
            if len(block) > COMPRESS_RATIO_MAX * len(command):
                block = command
            known = (command, known[1], block, crc32(block))
            self._remember(index, known)
        return known[2] or command, known[3]

    def _remember(self, index: int, known: tuple[bytes, int, bytes | None, int]) -> None:
        self._forget(index)
        self._known[index] = known
        self._bytes += len(known[0]) + KNOWN_BYTES
        while self._bytes > self._bytes_max and len(self._known) > 1:
            self._forget(next(iter(self._known)))

    def _forget(self, index: int) -> None:
        known = self._known.pop(index, None)
        if known is not None:
            self._bytes -= len(known[0]) + KNOWN_BYTES


def encode_message(message: Message, encoder: EntryEncoder, *, compress: bool) -> list[bytes]:
    """Packs a message as buffers: the heads, and then the commands as they are."""
    entries = message.get("entries")
    commands: list[bytes] = []
    if entries:
        described = []
        for command, index, term in entries:
            wire, crc = encoder.wire(command, index, compress)
            commands.append(wire)
            described.append((len(wire), len(command), index, term, crc))
        message = message | {"entries": described}
    header = _encode(message)
    return [MESSAGE_HEAD.pack(len(header), crc32(header)) + header, *commands]


# ------------------------------------------------------------------
# Short forms of the messages that every write and every linearizable read need: numbers without names.

_PLACE: Final = Struct(">QQQQ")  # term, index and term of the entry before, commit index
_SEAL: Final = Struct(">QI")  # sequence number of the append, crc32 of all before
_ACK: Final = Struct(">QQQI")  # term, sequence number of the append, index of the next entry, crc32 of all before
_ROUND: Final = Struct(">QQI")  # term, round, crc32 of all before


class BriefAppend(NamedTuple):
    """Append for several followers, still without its sequence number."""

    body: bytes

    def frame(self, seq: int) -> bytes:
        """Packs the whole frame with its sequence number."""
        body = self.body + seq.to_bytes(8, "big")
        return b"".join((frame_head(RaftFrameKind.APPEND, len(body) + 4), body, crc32(body).to_bytes(4, "big")))


def brief_append(message: Message) -> BriefAppend | None:
    """Packs an append that has no `seq` yet. Returns None if it does not fit into a frame, or has entries of older
    terms."""
    term = message["term"]
    parts = [_PLACE.pack(term, message["prevLogIdx"], message["prevLogTerm"], message["commit_index"])]
    for command, _, entry_term in message["entries"]:
        if entry_term != term:
            return None
        parts.append(len(command).to_bytes(4, "big"))
        parts.append(command)
    return BriefAppend(b"".join(parts)) if sum(map(len, parts)) <= FRAME_BYTES_MAX - _SEAL.size else None


def read_append(payload: Buffer) -> Message:
    """Unpacks an append in short form. Raises BadFrame."""
    end = len(payload) - _SEAL.size
    if end < _PLACE.size:
        raise BadFrame("an append that is cut")
    seq, crc = _SEAL.unpack_from(payload, end)
    if crc32(payload[:-4]) != crc:
        raise BadFrame("a damaged append")
    term, before, before_term, commit_index = _PLACE.unpack_from(payload)
    entries, at, index = [], _PLACE.size, before
    while at < end:
        start = at + 4
        at = start + int.from_bytes(payload[at:start], "big")
        if not start < at <= end:
            raise BadFrame("a command that is cut")
        index += 1
        entries.append((bytes(payload[start:at]), index, term))
    return {
        "type": "append_entries",
        "term": term,
        "seq": seq,
        "prevLogIdx": before,
        "prevLogTerm": before_term,
        "commit_index": commit_index,
        "entries": entries,
    }


def brief_ack(message: Message) -> bytes | None:
    """Packs an acknowledgement in short form. Returns None for a rejection, and if it carries a report of the
    follower."""
    if not message["success"] or "news" in message:
        return None
    body = _ACK.pack(message["term"], message["echo"], message["next_node_idx"], 0)[:-4]
    return b"".join((_ACK_HEAD, body, crc32(body).to_bytes(4, "big")))


_ACK_HEAD: Final = frame_head(RaftFrameKind.ACK, _ACK.size)


def read_ack(payload: Buffer) -> Message:
    """Unpacks an acknowledgement in short form. Raises BadFrame. `inc` is None: that of the connection counts."""
    if len(payload) != _ACK.size:
        raise BadFrame("no answer")
    term, echo, following, crc = _ACK.unpack(payload)
    if crc32(payload[:-4]) != crc:
        raise BadFrame("a damaged answer")
    return {
        "type": "next_node_idx",
        "term": term,
        "echo": echo,
        "next_node_idx": following,
        "success": True,
        "reset": False,
        "inc": None,
    }


def brief_ping(message: Message) -> bytes:
    """Packs a ping or pong in short form."""
    body = _ROUND.pack(message["term"], message["round"], 0)[:-4]
    return b"".join((_ROUND_HEADS[message["type"]], body, crc32(body).to_bytes(4, "big")))


_ROUND_HEADS: Final = {
    "ping": frame_head(RaftFrameKind.ASK, _ROUND.size),
    "pong": frame_head(RaftFrameKind.ANSWER, _ROUND.size),
}


def read_ping(kind: RaftFrameKind, payload: Buffer) -> Message:
    """Unpacks a ping or pong in short form. Raises BadFrame."""
    if len(payload) != _ROUND.size:
        raise BadFrame("no ping")
    term, number, crc = _ROUND.unpack(payload)
    if crc32(payload[:-4]) != crc:
        raise BadFrame("a damaged ping")
    return {"type": "ping" if kind is RaftFrameKind.ASK else "pong", "term": term, "round": number}


class FrameReader:
    """Splits received bytes into frames. These are views: only a head that came in two parts is copied."""

    def __init__(self) -> None:
        self._head = b""  # incomplete head of the next frame
        self._begun: tuple[RaftFrameKind, bool] | None = None
        self._missing = 0  # payload bytes that the current frame still lacks
        self._parts: list[memoryview] = []

    @property
    def in_frame(self) -> bool:
        return self._begun is not None

    def take(self, received: bytes) -> Iterator[tuple[RaftFrameKind, list[memoryview], bool]]:
        """Yields each complete frame: kind, payload in a few parts, whether the message continues. Raises BadFrame."""
        if self._head:
            received, self._head = self._head + received, b""
        view, at, end = memoryview(received), 0, len(received)
        if self._begun is not None:
            at = min(self._missing, end)
            self._parts.append(view[:at])
            self._missing -= at
            if self._missing:
                return
            (kind, more), parts = self._begun, self._parts
            self._begun, self._parts = None, []
            yield kind, parts if len(parts) <= FRAME_PARTS_MAX else [memoryview(whole(parts))], more
        while end - at >= HEAD.size:
            kind, size, more = parse_head(received, at)
            start, at = at + HEAD.size, at + HEAD.size + size
            if at > end:
                self._begun, self._parts, self._missing = (kind, more), [view[start:]], at - end
                return
            yield kind, [view[start:at]], more
        self._head = received[at:]


def whole(parts: list[memoryview]) -> Buffer:
    """Joins the parts of a payload."""
    return parts[0] if len(parts) == 1 else b"".join(parts)


def decode_message(payload: Buffer) -> Message:
    """Unpacks a message and checks its fields. Raises BadFrame for anything that the core must not see."""
    try:
        message = _decode_checked(memoryview(payload))
    except BadFrame:
        raise
    except Exception as error:
        raise BadFrame(f"not a message: {error}") from error
    return message


def _decode_checked(view: memoryview) -> Message:
    header_bytes, crc = MESSAGE_HEAD.unpack_from(view)
    start = MESSAGE_HEAD.size + header_bytes
    header = view[MESSAGE_HEAD.size : start]
    if header_bytes > HEADER_BYTES_MAX or len(header) != header_bytes or crc32(header) != crc:
        raise BadFrame("a header that is cut or damaged")
    message = _decode(header)
    _check_fields(message)
    if message["type"] == "append_entries":
        message["entries"] = list(_entries(message["entries"], view, start))
    elif start != len(view):
        raise BadFrame("bytes behind a message")
    return message


def _check_fields(message: Message) -> None:
    kind = message.get("type")
    if not isinstance(kind, str) or kind not in _INT_FIELDS:
        raise BadFrame(f"message type {kind!r}")
    for name in _INT_FIELDS[kind]:
        value = message.get(name)
        if type(value) is not int or value < 0:
            if kind == "request_vote" and value == -1:
                continue
            raise BadFrame(f"{kind}.{name} is {value!r}")
    for name, types in _OTHER_FIELDS.get(kind, {}).items():
        if name not in message or not isinstance(message[name], types):
            raise BadFrame(f"{kind}.{name} is missing or of another type")
    if "news" in message:
        message["news"] = msgspec.convert(message["news"], News)
    if kind == "links":
        msgspec.convert((message["links"], message["faults"]), tuple[list[str], list[tuple[str, str]]])
        if "history" in message:
            message["history"] = msgspec.convert(message["history"], HistoryStatus | None)
    if kind == "halt":
        msgspec.convert(message["skips"], list[Skip])
    if kind == "install":
        base = message["base"]
        if len(base) != 5 or [type(value) for value in base] != [int, int, int, int, bytes]:
            raise BadFrame("install.base")
        if type(message.get("first", 0)) is not int:  # older releases don't send it
            raise BadFrame("install.first")
        if any([type(value) for value in row] != [int, int] for row in message.get("terms", [])):
            raise BadFrame("install.terms")


def _entries(described: list[Any], view: memoryview, offset: int) -> Iterator[tuple[bytes, int, int]]:
    left = MESSAGE_BYTES_MAX  # for all commands together, so that no message unpacks to more than the limit
    for wire_bytes, raw_bytes, index, term, crc in described:
        left -= raw_bytes
        if left < 0:
            raise BadFrame(f"entries that unpack to more than {MESSAGE_BYTES_MAX} bytes")
        if not 0 < raw_bytes <= COMMAND_BYTES_MAX or not 0 < wire_bytes <= raw_bytes:
            raise BadFrame(f"an entry of {wire_bytes} bytes for {raw_bytes}")
        wire = view[offset : offset + wire_bytes]
        offset += wire_bytes
        if len(wire) != wire_bytes or crc32(wire) != crc:
            raise BadFrame(f"entry {index} is cut or damaged")
        if wire_bytes == raw_bytes:
            command = bytes(wire)
        else:
            command = lz4.block.decompress(wire, uncompressed_size=raw_bytes)
            if len(command) != raw_bytes:
                raise BadFrame(f"entry {index} unpacks to {len(command)} bytes, not {raw_bytes}")
        if type(index) is not int or type(term) is not int or index < 1 or term < 0:
            raise BadFrame(f"an entry at index {index!r} of term {term!r}")
        yield command, index, term
    if offset != len(view):
        raise BadFrame("bytes behind the last entry")


def encode_hello(hello: Hello) -> bytes:
    """Packs a hello with its frame head."""
    return _checked_frame(RaftFrameKind.HELLO, _encode(hello))


def decode_hello(payload: bytes | bytearray) -> Hello:
    """Unpacks a hello without its frame head. Raises BadFrame."""
    try:
        return _decode_hello(_checked_body(payload, "hello"))
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise BadFrame(f"not a hello: {error}") from error


def encode_not_a_member(configuration: Configuration) -> bytes:
    """Packs the notice that the receiver is no member, with its frame head."""
    return _checked_frame(RaftFrameKind.NOT_A_MEMBER, _encode(configuration))


def decode_not_a_member(payload: bytes | bytearray) -> Configuration:
    """Unpacks the configuration in such a notice, without the frame head. Raises BadFrame."""
    try:
        return _decode_configuration(_checked_body(payload, "configuration"))
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise BadFrame(f"not a configuration: {error}") from error


def _checked_frame(kind: RaftFrameKind, body: bytes) -> bytes:
    return frame_head(kind, len(body) + 4) + crc32(body).to_bytes(4, "big") + body


def _checked_body(payload: bytes | bytearray, what: str) -> bytes:
    body = bytes(payload[4:])
    if crc32(body).to_bytes(4, "big") != payload[:4]:
        raise BadFrame(f"a damaged {what}")
    return body


def into_frames(kind: RaftFrameKind, parts: list[bytes]) -> Iterator[list[bytes | memoryview]]:
    """Splits the message in `parts` into frames of at most FRAME_BYTES_MAX, each as a list of buffers for one write."""
    pieces: list[bytes | memoryview] = []
    size = 0
    for part in parts:
        at = 0
        while at < len(part):
            if size == FRAME_BYTES_MAX:
                yield [frame_head(kind, size, MORE), *pieces]
                pieces, size = [], 0
            take = min(len(part) - at, FRAME_BYTES_MAX - size)
            pieces.append(part if take == len(part) else memoryview(part)[at : at + take])
            at += take
            size += take
    yield [frame_head(kind, size), *pieces]
