"""Fuzz targets for the files in a node's data directory. Each file must either open or be reported as corrupt.

Each target is named after the format that it decodes (see targets.py). A `_sealed` target first adds valid checksums to
its input.
"""

from typing import Final
from zlib import crc32

from lastgood_server.chaos.sim.disk import SimDisk
from lastgood_server.cluster.identity import WrongFolder, load_or_create
from lastgood_server.cluster.transfer.frames import InvalidTransferData
from lastgood_server.cluster.transfer.progress_file import (
    MAGIC,
    PROGRESS_FILE_HEADER,
    VERSION,
    ProgressFile,
    ProgressRecord,
    decode_plan,
)
from lastgood_server.node.checkpoint.verify import inspect_journal
from lastgood_server.wal.checks import Corrupt, invariant
from lastgood_server.wal.frame import (
    SEGMENT_HEADER_BYTES,
    LogKind,
    SegmentHeader,
    pack_frame_header,
    pack_segment_header,
)
from lastgood_server.wal.journal import JournalConfig, RaftJournal

JOURNAL_CONFIG: Final = JournalConfig(bytes_max=32768, segment_bytes=8192)
SEGMENT_PATH: Final = "/j/0000000000000001.seg"
SALT: Final = 7


def journal_segment(raw: bytes) -> None:
    _open_journal(raw, has_valid_checksums=False)


def _open_journal(raw: bytes, *, has_valid_checksums: bool) -> None:
    """Opens a journal whose only segment is `raw`, and compares the result with the report of `verify`."""
    disk = SimDisk()
    disk.makedirs("/j")
    disk.open(SEGMENT_PATH, create=True).pwrite(raw, 0)
    report = inspect_journal(disk, "/j")
    try:
        journal = RaftJournal.open(disk, "/j", JOURNAL_CONFIG)
    except Corrupt as error:
        invariant(error.path == SEGMENT_PATH, "the error must name the corrupt file", path=error.path)
        invariant(has_valid_checksums or bool(report.damages), "`verify` must report the corruption too")
        return
    invariant(not report.damages, "a journal that opens must pass `verify`")
    entries = journal.entries(0, 1 << 64)
    invariant(len(entries) == max(0, journal.last_index - journal.first_index + 1), "every entry must be readable")


def journal_segment_sealed(raw: bytes) -> None:
    """Builds a segment with a valid header and valid checksums.

    The input is a sequence of records: kind u8, last synced record u8, payload size u8, payload.
    """
    # This is the first segment of an empty journal, with no term or vote.
    header = SegmentHeader(int(LogKind.JOURNAL), 0, 1, SALT, 1, 1, 0, 0, 0, 0, None)
    segment = bytearray(pack_segment_header(header))
    seq = 1
    offset = 0
    # The margin of 300 bytes fits the largest frame: a header and 255 bytes of payload.
    while offset + 3 <= len(raw) and len(segment) < JOURNAL_CONFIG.effective_segment_bytes - 300:
        kind, synced_seq, size = raw[offset : offset + 3]
        payload = raw[offset + 3 : offset + 3 + size]
        segment += pack_frame_header(kind, len(payload), seq, min(synced_seq, seq), crc32(payload), SALT) + payload
        seq += 1
        offset += 3 + size
    _open_journal(bytes(segment.ljust(JOURNAL_CONFIG.effective_segment_bytes, b"\0")), has_valid_checksums=True)
    invariant(len(segment) >= SEGMENT_HEADER_BYTES, "the segment must include its header")


def progress_file(raw: bytes) -> None:
    """Opens the progress file of a snapshot transfer.

    If the first input byte is even, the rest is the file's content. If it is odd, the file gets a valid header and
    valid checksums, and the rest is a sequence of records: kind u8, payload size u8, payload.
    """
    content = raw[1:]
    if raw[:1] and raw[0] & 1:
        content = PROGRESS_FILE_HEADER.pack(MAGIC, VERSION, 0, SALT)
        offset = 1
        seq = 0
        while offset + 2 <= len(raw):
            kind, size = raw[offset : offset + 2]
            payload = raw[offset + 2 : offset + 2 + size]
            seq += 1
            content += pack_frame_header(kind, len(payload), seq, 0, crc32(payload), SALT) + payload
            offset += 2 + size
    disk = SimDisk()
    disk.makedirs("/t")
    progress = ProgressFile(disk, "/t")
    disk.open(progress.path, create=True).pwrite(content, 0)
    for record in progress.open():
        if record.kind is ProgressRecord.PLAN:
            try:
                decode_plan(record.payload)
            except InvalidTransferData:
                continue
    progress.append(ProgressRecord.PLAN, b"x")


def identity(raw: bytes) -> None:
    """Loads the input as an identity file, first unchanged and then with a valid checksum."""
    line = raw.partition(b"\n")[0]
    for content in (raw, line + b"\n%08x\n" % crc32(line)):
        disk = SimDisk()
        disk.makedirs("/n")
        disk.open("/n/identity", create=True).pwrite(content, 0)
        try:
            node_identity = load_or_create(disk, "/n", cluster_id="c", node_id="n1")
        except Corrupt, WrongFolder:  # the latter means that the file belongs to another node or cluster
            continue
        invariant(
            node_identity.node_id == "n1" and node_identity.cluster_id == "c",
            "an accepted identity must match this node",
        )
