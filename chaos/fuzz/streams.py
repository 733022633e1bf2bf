"""Streams of snapshots, and what lies beside them."""

from __future__ import annotations

import struct

from lastgood_server.cluster.transfer.frames import PageCodec
from lastgood_server.tools.backups.digest_tables import decode_table
from lastgood_server.tools.backups.documents import Backup, Doom, Intent, decode_document, moment_of, seal_document
from lastgood_server.tools.streams.format import (
    END_FRAME,
    HEAD_FRAME,
    PAGES_FRAME,
    DamagedStream,
    PageFrame,
    StreamDecoder,
    StreamHead,
    encode_head,
    seal_frame,
    split_frames,
    stream_id,
)
from lastgood_server.tools.streams.page_selection import decode_rows
from lastgood_server.tools.streams.resume_tokens import BadToken, parse_token
from lastgood_server.wal.checks import invariant

HEAD = StreamHead("a", 1, 1, None, 1, 1, "", 4096, 9 * 4096 - 5, bytes(16), None, 3, {})


def _drive(decoder: StreamDecoder, raw: bytes) -> None:
    try:
        for frame, body in split_frames(raw):
            found = decoder.take(frame, body)
            if isinstance(found, PageFrame):
                head = decoder.head
                count = sum(count for _, count in found.runs)
                invariant(head is not None and len(found.data) == count * head.page_size, "a frame is whole")
    except DamagedStream:
        return


def snapshot_stream(raw: bytes) -> None:
    _drive(StreamDecoder(), raw)


def snapshot_stream_sealed(raw: bytes) -> None:
    """Kind u8, codec u8, number u16, runs u8, raw bytes u24, body; the digest fits."""
    if len(raw) < 8:
        return
    kind, codec, number, runs = struct.unpack(">BBHB", raw[:5])
    kind = (HEAD_FRAME, PAGES_FRAME, END_FRAME)[kind % 3]
    raw_bytes = int.from_bytes(raw[5:8], "big")
    before = b"" if kind == HEAD_FRAME else encode_head(HEAD)
    identity = bytes(16) if kind == HEAD_FRAME else stream_id(HEAD)
    sealed = seal_frame(kind, PageCodec(codec % 3), number, runs, raw_bytes, identity, raw[8:])
    _drive(StreamDecoder(), before + b"".join(sealed))


def digest_rows(raw: bytes) -> None:
    try:
        found = decode_rows(raw)
    except ValueError:
        return
    invariant(all(len(row) == 4096 for row in found.values()), "rows are whole")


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
    """Which kind u8, then the document; the check fits."""
    kinds: dict[bytes, type[Backup | Intent | Doom]] = {b"\1": Intent, b"\2": Doom}
    name = "spaces/a/20260120T010000Z-00000001/backup.json"
    try:
        found = decode_document(name, seal_document(raw[1:]), kinds.get(raw[:1], Backup))
        moment_of(found.created if isinstance(found, Backup) else found.begun)
    except DamagedStream:
        return
