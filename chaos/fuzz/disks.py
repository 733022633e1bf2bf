"""Files of a node's folder with any bytes in them: they open, or the damage is named, and nothing else."""

from __future__ import annotations

from typing import Final
from zlib import crc32

from lastgood_server.chaos.sim.disk import SimDisk
from lastgood_server.cluster.identity import WrongFolder, load_or_create
from lastgood_server.cluster.transfer.frames import Damaged
from lastgood_server.cluster.transfer.progress_file import (
    FILE_HEAD,
    MAGIC,
    VERSION,
    ProgressFile,
    ProgressRecord,
    decode_plan,
)
from lastgood_server.node.checkpoint.verify import inspect_journal
from lastgood_server.wal.checks import Corrupt, invariant
from lastgood_server.wal.frame import SEGMENT_HEADER_BYTES, Purpose, SegmentHead, pack_head, pack_segment_head
from lastgood_server.wal.journal import JournalConfig, RaftJournal

CONFIG: Final = JournalConfig(bytes_max=32768, segment_bytes=8192)
SEGMENT: Final = "/j/0000000000000001.seg"
SALT: Final = 7


def journal_segment(raw: bytes) -> None:
    _open_journal(raw, sums_hold=False)


def _open_journal(raw: bytes, *, sums_hold: bool) -> None:
    disk = SimDisk()
    disk.makedirs("/j")
    disk.open(SEGMENT, create=True).pwrite(raw, 0)
    report = inspect_journal(disk, "/j")
    try:
        journal = RaftJournal.open(disk, "/j", CONFIG)
    except Corrupt as damage:
        invariant(damage.path == SEGMENT, "the damage is named", path=damage.path)
        invariant(sums_hold or bool(report.damages), "`verify` sees it too")
        return
    invariant(not report.damages, "what opens is whole")
    entries = journal.entries(0, 1 << 64)
    invariant(len(entries) == max(0, journal.last_index - journal.first_index + 1), "every entry can be read")


def journal_segment_sealed(raw: bytes) -> None:
    """A good header, then records as the input says, with right sums: kind u8, synced u8, bytes u8, payload."""
    head = SegmentHead(int(Purpose.JOURNAL), 0, 1, SALT, 1, 1, 0, 0, 0, 0, None)
    file, seq, at = bytearray(pack_segment_head(head)), 1, 0
    while at + 3 <= len(raw) and len(file) < CONFIG.segment_size - 300:
        kind, synced, size = raw[at : at + 3]
        payload = raw[at + 3 : at + 3 + size]
        file += pack_head(kind, len(payload), seq, min(synced, seq), crc32(payload), SALT) + payload
        seq += 1
        at += 3 + size
    _open_journal(bytes(file.ljust(CONFIG.segment_size, b"\0")), sums_hold=True)
    invariant(len(file) >= SEGMENT_HEADER_BYTES, "a header is there")


def progress_file(raw: bytes) -> None:
    """Odd inputs get a good header and records with right sums."""
    content = raw[1:]
    if raw[:1] and raw[0] & 1:
        content, at, frames = FILE_HEAD.pack(MAGIC, VERSION, 0, SALT), 1, 0
        while at + 2 <= len(raw):
            payload = raw[at + 2 : at + 2 + raw[at + 1]]
            frames += 1
            content += pack_head(raw[at], len(payload), frames, 0, crc32(payload), SALT) + payload
            at += 2 + raw[at + 1]
    disk = SimDisk()
    disk.makedirs("/t")
    progress = ProgressFile(disk, "/t")
    disk.open(progress.path, create=True).pwrite(content, 0)
    for record in progress.open():
        if record.kind is ProgressRecord.PLAN:
            try:
                decode_plan(record.payload)
            except Damaged:
                continue
    progress.append(ProgressRecord.PLAN, b"x")


def identity(raw: bytes) -> None:
    """A second try has the right checksum."""
    line = raw.partition(b"\n")[0]
    for content in (raw, line + b"\n%08x\n" % crc32(line)):
        disk = SimDisk()
        disk.makedirs("/n")
        disk.open("/n/identity", create=True).pwrite(content, 0)
        try:
            found = load_or_create(disk, "/n", cluster_id="c", node_id="n1")
        except (Corrupt, WrongFolder):
            continue
        invariant(found.node_id == "n1" and found.cluster_id == "c", "the folder is ours")
