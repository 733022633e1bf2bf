"""The binary format of the records and segment headers of the journal and the undo log (see docs/format.md).

A frame consists of a 32-byte header and a payload. The header's checksum is seeded with the salt of its segment, so
neither stale frames in a recycled file nor client data that resembles a frame are mistaken for frames of this segment.

In the journal, the `synced` field is the highest sequence number that was known to be durable when the frame was
created. Recovery uses it to distinguish an incomplete write, which was never acknowledged, from the corruption of
acknowledged records.
"""

from __future__ import annotations

from enum import IntEnum
from struct import Struct
from typing import Final, NamedTuple

from isal.isal_zlib import crc32

from lastgood_server.wal.checks import Corrupt, invariant
from lastgood_server.wal.disk import Buffer

FRAME_VERSION: Final = 1
MAGIC: Final = b"LF"
HEAD: Final = Struct(">2sBBIQQI")  # magic version kind payload_bytes seq synced payload_crc
HEAD_CRC: Final = Struct(">I")
TERMS: Final = Struct(">H")  # number of TERM rows that follow
TERM: Final = Struct(">QQ")  # index, term
HEAD_BYTES: Final = HEAD.size + HEAD_CRC.size
_CHECKED: Final = Struct(">4xI8xQII")  # of HEAD and HEAD_CRC: payload_bytes synced payload_crc head_crc
invariant(HEAD_BYTES == 32, "docs/format.md, table frame", size=HEAD_BYTES)

PAYLOAD_BYTES_MAX: Final = 1 << 30

SEGMENT_MAGIC: Final = b"LGSG"
SEGMENT_VERSION: Final = 2
OWNER_BYTES: Final = 16
NO_OWNER: Final = bytes(OWNER_BYTES)
# magic version purpose flags segment_id salt first_seq oldest_segment term base last_index last_term nbytes owner
# vote_bytes
SEGMENT: Final = Struct(">4sHBBQQQQQQQQQ16sH")
SEGMENT_HEADER_BYTES: Final = 4096
invariant(SEGMENT.size == 98, "docs/format.md, table segment", size=SEGMENT.size)

RECYCLED: Final = 1  # flag of a segment whose file held an older segment


class RecordKind(IntEnum):
    """Type of a frame's payload."""

    ENTRY = 1  # index u64, term u64, command
    VOTE = 2  # term u64, vote utf-8 (empty: none)
    TRUNCATE = 3  # index u64: entries from it on are gone
    COMPACT = 4  # base u64, oldest segment u64: entries below base may be gone, segments below oldest are
    RESET = 5  # entries u32: the log becomes the next so many entries, or nothing happened if they are not all there
    MARK = 6  # index u64: entries up to it are committed
    UNDO = 7  # a record of the undo log


class Purpose(IntEnum):
    """The kind of log to which a segment belongs."""

    JOURNAL = 1
    UNDO = 2


class LogFrameHead(NamedTuple):
    """A frame's header. The sequence number `seq` starts at 1 and continues across segments."""

    kind: int
    payload_bytes: int
    seq: int
    synced: int
    payload_crc: int


class SegmentHead(NamedTuple):
    """A segment's header, with the state of the log at its start. The Raft fields are 0 in undo segments.

    `nbytes` is the length of the file at creation; a journal file never shrinks. `owner` is the incarnation of the data
    directory (zeros if unknown), which lets a node reject another node's files. `terms` lists the newest terms as
    (first index, term), even if those entries have been compacted.
    """

    purpose: int
    flags: int
    segment_id: int
    salt: int
    first_seq: int
    oldest_segment: int
    term: int
    base: int
    last_index: int
    last_term: int
    vote: str | None
    nbytes: int = 0
    owner: bytes = NO_OWNER
    terms: tuple[tuple[int, int], ...] = ()


def pack_head(kind: int, payload_bytes: int, seq: int, synced: int, payload_crc: int, salt: int) -> bytes:
    """Encodes the 32-byte header of a frame."""
    head = HEAD.pack(MAGIC, FRAME_VERSION, kind, payload_bytes, seq, synced, payload_crc)
    return head + HEAD_CRC.pack(crc32(head, salt))


def unpack_head(buffer: Buffer, offset: int, salt: int) -> LogFrameHead | None:
    """Decodes the frame header at `offset`. Returns None if it is incomplete, corrupt or from another segment."""
    if offset + HEAD_BYTES > len(buffer):
        return None
    magic, version, kind, payload_bytes, seq, synced, payload_crc = HEAD.unpack_from(buffer, offset)
    if magic != MAGIC or version != FRAME_VERSION or payload_bytes > PAYLOAD_BYTES_MAX:
        return None
    (stored_crc,) = HEAD_CRC.unpack_from(buffer, offset + HEAD.size)
    if stored_crc != crc32(memoryview(buffer)[offset : offset + HEAD.size], salt):
        return None
    return LogFrameHead(kind, payload_bytes, seq, synced, payload_crc)


def read_payload(
    buffer: Buffer, path: str, file_offset: int, salt: int, buffer_offset: int = 0
) -> tuple[LogFrameHead, memoryview]:
    """Returns the header and verified payload of the frame at `buffer_offset`.

    Raises Corrupt if the frame is not intact. `path` and `file_offset` locate the frame in that error.
    """
    head = unpack_head(buffer, buffer_offset, salt)
    if head is None:
        raise Corrupt(path, file_offset, "a frame", bytes(buffer[buffer_offset : buffer_offset + HEAD_BYTES]).hex())
    start = buffer_offset + HEAD_BYTES
    payload = memoryview(buffer)[start : start + head.payload_bytes]
    actual_crc = crc32(payload)
    if len(payload) != head.payload_bytes or actual_crc != head.payload_crc:
        raise Corrupt(
            path, file_offset, f"payload crc {head.payload_crc:08x}", f"{actual_crc:08x} of {len(payload)} bytes"
        )
    return head, payload


def whole_frames(buffer: memoryview, salt: int) -> tuple[list[tuple[int, memoryview]], int]:
    """Returns `synced` and the payload of each frame in `buffer`, up to the first that is not whole and undamaged, and
    the offset of that one. Takes a third of the time of `read_payload`."""
    found, at, last = [], 0, len(buffer) - HEAD_BYTES
    while at <= last:
        nbytes, synced, payload_crc, head_crc = _CHECKED.unpack_from(buffer, at)
        start = at + HEAD_BYTES
        payload = buffer[start : start + nbytes]
        if head_crc != crc32(buffer[at : start - 4], salt) or len(payload) != nbytes or payload_crc != crc32(payload):
            break
        found.append((synced, payload))
        at = start + nbytes
    return found, at


def pack_segment_head(head: SegmentHead) -> bytes:
    """Encodes the first 4096 bytes of a segment: fixed fields, the vote, the terms, zero padding and a CRC-32."""
    vote = (head.vote or "").encode()
    raft = head[:10]  # the numbers before the vote
    fields = SEGMENT.pack(SEGMENT_MAGIC, SEGMENT_VERSION, *raft, head.nbytes, head.owner, len(vote)) + vote
    fields += TERMS.pack(len(head.terms)) + b"".join(TERM.pack(*row) for row in head.terms)
    invariant(len(fields) <= SEGMENT_HEADER_BYTES - 4, "vote and terms fit into the segment header", vote=head.vote)
    body = fields.ljust(SEGMENT_HEADER_BYTES - 4, b"\0")
    return body + HEAD_CRC.pack(crc32(body))


def unpack_segment_head(buffer: Buffer, path: str, purpose: Purpose) -> SegmentHead:
    """Decodes a segment header, or raises Corrupt.

    An invalid header is not an incomplete write, because a segment's header is durable before anything refers to it.
    """
    if len(buffer) < SEGMENT_HEADER_BYTES:
        raise Corrupt(path, 0, f"a segment header of {SEGMENT_HEADER_BYTES} bytes", f"{len(buffer)} bytes")
    view = memoryview(buffer)
    magic, version, *fields, nbytes, owner, vote_bytes = SEGMENT.unpack_from(view)
    if magic != SEGMENT_MAGIC or version != SEGMENT_VERSION:
        raise Corrupt(path, 0, f"{SEGMENT_MAGIC!r} version {SEGMENT_VERSION}", f"{magic!r} version {version}")
    (stored_crc,) = HEAD_CRC.unpack_from(view, SEGMENT_HEADER_BYTES - 4)
    actual_crc = crc32(view[: SEGMENT_HEADER_BYTES - 4])
    if stored_crc != actual_crc:
        raise Corrupt(path, 0, f"header crc {stored_crc:08x}", f"{actual_crc:08x}")
    if fields[0] != purpose:
        raise Corrupt(path, 0, f"a segment of purpose {purpose.name}", fields[0])
    at = SEGMENT.size + vote_bytes
    vote = bytes(view[SEGMENT.size : at]).decode()
    (count,) = TERMS.unpack_from(view, at)  # 0 in those of releases before 0.4
    terms = tuple(TERM.iter_unpack(view[at + TERMS.size : at + TERMS.size + count * TERM.size]))
    purpose_found, flags, segment_id, salt, first_seq, oldest, term, base, last_index, last_term = fields
    numbers = (purpose_found, flags, segment_id, salt, first_seq, oldest, term, base, last_index, last_term)
    return SegmentHead(*numbers, vote or None, nbytes, owner, terms)
