"""Fuzz targets for snapshot streams, their resume tokens, and the files of a backup repository.

Each target is named after the format that it decodes (see targets.py). A `_sealed` target first adds valid checksums to
its input.
"""

import struct

from lastgood_server.cluster.transfer.frames import PageCodec
from lastgood_server.tools.backups.digest_tables import decode_table
from lastgood_server.tools.backups.documents import (
    Backup,
    DeletionMark,
    Intent,
    append_document_checksum,
    decode_document,
    parse_utc_time,
)
from lastgood_server.tools.streams.format import (
    END_FRAME,
    HEADER_FRAME,
    PAGES_FRAME,
    DamagedStream,
    PageFrame,
    StreamDecoder,
    StreamHeader,
    encode_stream_header,
    seal_frame,
    split_frames,
    stream_id,
)
from lastgood_server.tools.streams.page_selection import decode_rows
from lastgood_server.tools.streams.resume_tokens import BadToken, parse_token
from lastgood_server.wal.checks import invariant

VALID_HEADER = StreamHeader("a", 1, 1, None, 1, 1, "", 4096, 9 * 4096 - 5, bytes(16), None, 3, {})


def _decode_frames(decoder: StreamDecoder, raw: bytes) -> None:
    try:
        for frame, body in split_frames(raw):
            decoded_frame = decoder.take(frame, body)
            if isinstance(decoded_frame, PageFrame):
                header = decoder.header
                page_count = sum(count for _, count in decoded_frame.runs)
                invariant(
                    header is not None and len(decoded_frame.data) == page_count * header.page_size,
                    "a frame must contain all of its pages",
                )
    except DamagedStream:
        return


def snapshot_stream(raw: bytes) -> None:
    _decode_frames(StreamDecoder(), raw)


def snapshot_stream_sealed(raw: bytes) -> None:
    """Decodes one frame with a valid digest.

    The input is: kind u8, codec u8, frame number u16, run count u8, uncompressed size u24, body.
    """
    if len(raw) < 8:
        return
    kind, codec, frame_number, run_count = struct.unpack(">BBHB", raw[:5])
    kind = (HEADER_FRAME, PAGES_FRAME, END_FRAME)[kind % 3]
    uncompressed_bytes = int.from_bytes(raw[5:8], "big")
    preceding_frame = b"" if kind == HEADER_FRAME else encode_stream_header(VALID_HEADER)
    identity = bytes(16) if kind == HEADER_FRAME else stream_id(VALID_HEADER)
    frame_parts = seal_frame(kind, PageCodec(codec % 3), frame_number, run_count, uncompressed_bytes, identity, raw[8:])
    _decode_frames(StreamDecoder(), preceding_frame + b"".join(frame_parts))


def digest_rows(raw: bytes) -> None:
    try:
        rows = decode_rows(raw)
    except ValueError:
        return
    invariant(all(len(row) == 4096 for row in rows.values()), "every row must be complete")


def resume_token(raw: bytes) -> None:
    try:
        parse_token(raw.decode("utf-8", "surrogateescape"))
    except BadToken:
        return


def backup_table(raw: bytes) -> None:
    try:
        decode_table(raw)
    except DamagedStream:
        return


def backup_document(raw: bytes) -> None:
    """Decodes a backup document with a valid checksum. The first input byte selects its type."""
    document_types: dict[bytes, type[Backup | Intent | DeletionMark]] = {b"\1": Intent, b"\2": DeletionMark}
    name = "spaces/a/20260120T010000Z-00000001/backup.json"
    try:
        document = decode_document(name, append_document_checksum(raw[1:]), document_types.get(raw[:1], Backup))
        parse_utc_time(document.created if isinstance(document, Backup) else document.begun)
    except DamagedStream:
        return
