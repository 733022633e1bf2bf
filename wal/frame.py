"""The binary format of the records and segment headers of the journal and the undo log (see docs/internals/format.md).

A frame consists of a 32-byte header and a payload. The header's checksum is seeded with its segment's random *salt*, so
neither stale frames in a recycled file nor client data that resembles a frame are mistaken for frames of this segment.

In the journal, the `durable_seq` field is the highest sequence number that was known to be durable when the frame was
created. Recovery uses it to distinguish an incomplete write, which was never acknowledged, from the corruption of
acknowledged records.
"""

from enum import IntEnum
from struct import Struct
from typing import Final, NamedTuple

from isal.isal_zlib import crc32

from lastgood_server.wal.checks import Corrupt, invariant
from lastgood_server.wal.disk import Buffer

FRAME_VERSION: Final = 1
MAGIC: Final = b"LF"
HEADER: Final = Struct(">2sBBIQQI")  # magic version kind payload_bytes seq durable_seq payload_crc
HEADER_CRC: Final = Struct(">I")
TERM_COUNT: Final = Struct(">H")  # the number of TERM_START rows that follow
TERM_START: Final = Struct(">QQ")  # the index of a term's first entry, and the term
FRAME_HEADER_BYTES: Final = HEADER.size + HEADER_CRC.size
_HEADER_CHECK_FIELDS: Final = Struct(">4xI8xQII")  # extracts payload_bytes, durable_seq, payload_crc and header_crc
invariant(FRAME_HEADER_BYTES == 32, "the frame header must match docs/internals/format.md", size=FRAME_HEADER_BYTES)

PAYLOAD_BYTES_MAX: Final = 1 << 30

# The layouts of the journal's payloads (see `RecordKind`).
U64_PAIR: Final = Struct(">QQ")  # the index and term of an ENTRY, or the base and segment id of a COMPACT
U64: Final = Struct(">Q")  # the index of a TRUNCATE or COMMIT_INDEX, or the term of a VOTE
U32: Final = Struct(">I")  # the entry count of a RESET

SEGMENT_MAGIC: Final = b"LGSG"
SEGMENT_VERSION: Final = 2
INCARNATION_BYTES: Final = 16
NO_INCARNATION: Final = bytes(INCARNATION_BYTES)
# magic version purpose flags segment_id salt first_seq oldest_segment_id term base last_index last_term nbytes
# incarnation vote_bytes
SEGMENT: Final = Struct(">4sHBBQQQQQQQQQ16sH")
SEGMENT_HEADER_BYTES: Final = 4096
invariant(SEGMENT.size == 98, "the segment header must match docs/internals/format.md", size=SEGMENT.size)

RECYCLED: Final = 1  # flag of a segment whose file held an older segment


class RecordKind(IntEnum):
    """Type of a frame's payload."""

    ENTRY = 1  # index u64, term u64, command
    VOTE = 2  # term u64, vote utf-8 (empty: none)
    TRUNCATE = 3  # index u64: deletes the entries from this index on
    COMPACT = 4  # base u64, segment id u64: a checkpoint covers entries below base, and earlier segments are deleted
    RESET = 5  # count u32: the next `count` entries replace the log; ignored unless all of them were written
    COMMIT_INDEX = 6  # index u64
    UNDO = 7  # a record of the undo log


class LogKind(IntEnum):
    """The kind of log to which a segment belongs."""

    JOURNAL = 1
    UNDO = 2


class FrameHeader(NamedTuple):
    """A frame's header. The sequence number `seq` starts at 1 and continues across segments."""

    kind: int
    payload_bytes: int
    seq: int
    durable_seq: int  # in the journal, the highest durable sequence number; in the undo log, an `UndoPayloadKind`
    payload_crc: int


class SegmentHeader(NamedTuple):
    """A segment's header, with the state of the log at its start. The Raft fields are 0 in undo segments.

    `nbytes` is the length of the file at creation; a journal file never shrinks. `incarnation` is the random
    ID of the data directory, or zeros if unknown, which lets a node reject another node's files. `terms` lists the
    newest terms as (first index, term), even if those entries have been compacted.
    """

    purpose: int
    flags: int
    segment_id: int
    salt: int
    first_seq: int
    oldest_segment_id: int  # the oldest segment that the journal still needs
    term: int
    base: int  # a checkpoint covers the entries below this index
    last_index: int
    last_term: int
    vote: str | None
    nbytes: int = 0
    incarnation: bytes = NO_INCARNATION
    terms: tuple[tuple[int, int], ...] = ()


def pack_frame_header(kind: int, payload_bytes: int, seq: int, durable_seq: int, payload_crc: int, salt: int) -> bytes:
    """Encodes the 32-byte header of a frame."""
    header = HEADER.pack(MAGIC, FRAME_VERSION, kind, payload_bytes, seq, durable_seq, payload_crc)
    return header + HEADER_CRC.pack(crc32(header, salt))


def unpack_frame_header(buffer: Buffer, offset: int, salt: int) -> FrameHeader | None:
    """Decodes the frame header at `offset`. Returns None if it is incomplete, corrupt or from another segment."""
    if offset + FRAME_HEADER_BYTES > len(buffer):
        return None
    magic, version, kind, payload_bytes, seq, durable_seq, payload_crc = HEADER.unpack_from(buffer, offset)
    if magic != MAGIC or version != FRAME_VERSION or payload_bytes > PAYLOAD_BYTES_MAX:
        return None
    (stored_crc,) = HEADER_CRC.unpack_from(buffer, offset + HEADER.size)
    if stored_crc != crc32(memoryview(buffer)[offset : offset + HEADER.size], salt):
        return None
    return FrameHeader(kind, payload_bytes, seq, durable_seq, payload_crc)


def read_payload(
    buffer: Buffer, path: str, file_offset: int, salt: int, buffer_offset: int = 0
) -> tuple[FrameHeader, memoryview]:
    """Returns the header and verified payload of the frame at `buffer_offset`.

    Raises Corrupt if the frame is not intact. `path` and `file_offset` locate the frame in that error.
    """
    header = unpack_frame_header(buffer, buffer_offset, salt)
    if header is None:
        raise Corrupt(
            path, file_offset, "a frame", bytes(buffer[buffer_offset : buffer_offset + FRAME_HEADER_BYTES]).hex()
        )
    start = buffer_offset + FRAME_HEADER_BYTES
    payload = memoryview(buffer)[start : start + header.payload_bytes]
    actual_crc = crc32(payload)
    if len(payload) != header.payload_bytes or actual_crc != header.payload_crc:
        raise Corrupt(
            path, file_offset, f"payload crc {header.payload_crc:08x}", f"{actual_crc:08x} for {len(payload)} bytes"
        )
    return header, payload


def read_intact_frames(buffer: memoryview, salt: int) -> tuple[list[tuple[int, memoryview]], int]:
    """Decodes frames up to the first incomplete or corrupt one, three times as fast as `read_payload`.

    Returns (the `durable_seq` field, payload) for each intact frame, and the offset at which decoding stopped.
    """
    frames = []
    offset = 0
    last_header_offset = len(buffer) - FRAME_HEADER_BYTES
    while offset <= last_header_offset:
        payload_bytes, durable_seq, payload_crc, header_crc = _HEADER_CHECK_FIELDS.unpack_from(buffer, offset)
        payload_start = offset + FRAME_HEADER_BYTES
        payload = buffer[payload_start : payload_start + payload_bytes]
        if header_crc != crc32(buffer[offset : offset + HEADER.size], salt):
            break
        if len(payload) != payload_bytes or payload_crc != crc32(payload):
            break
        frames.append((durable_seq, payload))
        offset = payload_start + payload_bytes
    return frames, offset


def pack_segment_header(header: SegmentHeader) -> bytes:
    """Encodes the first 4096 bytes of a segment: fixed fields, the vote, the terms, zero padding and a CRC-32."""
    vote = (header.vote or "").encode()
    leading_fields = header[:10]  # from `purpose` to `last_term`
    fields = (
        SEGMENT.pack(SEGMENT_MAGIC, SEGMENT_VERSION, *leading_fields, header.nbytes, header.incarnation, len(vote))
        + vote
    )
    fields += TERM_COUNT.pack(len(header.terms)) + b"".join(TERM_START.pack(*row) for row in header.terms)
    invariant(
        len(fields) <= SEGMENT_HEADER_BYTES - 4, "the vote and terms must fit into the segment header", vote=header.vote
    )
    body = fields.ljust(SEGMENT_HEADER_BYTES - 4, b"\0")
    return body + HEADER_CRC.pack(crc32(body))


def unpack_segment_header(buffer: Buffer, path: str, purpose: LogKind) -> SegmentHeader:
    """Decodes a segment header, or raises Corrupt.

    An invalid header is not an incomplete write, because a segment's header is durable before anything refers to it.
    """
    if len(buffer) < SEGMENT_HEADER_BYTES:
        raise Corrupt(path, 0, f"a segment header of {SEGMENT_HEADER_BYTES} bytes", f"{len(buffer)} bytes")
    view = memoryview(buffer)
    magic, version, *fields, nbytes, incarnation, vote_bytes = SEGMENT.unpack_from(view)
    if magic != SEGMENT_MAGIC or version != SEGMENT_VERSION:
        raise Corrupt(path, 0, f"{SEGMENT_MAGIC!r} version {SEGMENT_VERSION}", f"{magic!r} version {version}")
    (stored_crc,) = HEADER_CRC.unpack_from(view, SEGMENT_HEADER_BYTES - 4)
    actual_crc = crc32(view[: SEGMENT_HEADER_BYTES - 4])
    if stored_crc != actual_crc:
        raise Corrupt(path, 0, f"header crc {stored_crc:08x}", f"{actual_crc:08x}")
    actual_purpose, flags, segment_id, salt, first_seq, oldest_id, term, base, last_index, last_term = fields
    if actual_purpose != purpose:
        raise Corrupt(path, 0, f"a segment of purpose {purpose.name}", actual_purpose)
    vote_end = SEGMENT.size + vote_bytes
    vote = bytes(view[SEGMENT.size : vote_end]).decode()
    (term_count,) = TERM_COUNT.unpack_from(view, vote_end)  # 0 in segments written before release 0.4
    terms_start = vote_end + TERM_COUNT.size
    terms = tuple(TERM_START.iter_unpack(view[terms_start : terms_start + term_count * TERM_START.size]))
    leading_fields = (actual_purpose, flags, segment_id, salt, first_seq, oldest_id, term, base, last_index, last_term)
    return SegmentHeader(*leading_fields, vote or None, nbytes, incarnation, terms)
