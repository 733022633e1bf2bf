"""Journal and undo segments match docs/internals/format.md and the golden files in tests/golden/wal."""

from pathlib import Path
from zlib import crc32

import pytest

from lastgood_server.chaos.sim.disk import SimDisk
from lastgood_server.wal.checks import Corrupt
from lastgood_server.wal.frame import (
    SEGMENT_HEADER_BYTES,
    LogKind,
    SegmentHeader,
    pack_segment_header,
    unpack_segment_header,
)
from lastgood_server.wal.journal import JournalConfig, RaftJournal
from lastgood_server.wal.undo_log import UndoConfig, UndoLog
from tests.golden_files import assert_golden

GOLDEN = Path(__file__).parents[2] / "golden" / "wal"
CONFIG = JournalConfig(bytes_max=32768, segment_bytes=8192)


class FixedSalt(SimDisk):
    def entropy(self, nbytes: int) -> bytes:
        return b"\x11\x22\x33\x44\x55\x66\x77\x88"[:nbytes]


def journal_file() -> bytes:
    """One record of each kind."""
    disk = FixedSalt()
    journal = RaftJournal.open(disk, "/j", CONFIG)
    journal.set_term(7, "n2")
    journal.append(b"first", 1, 7)
    journal.append(b"second", 2, 7)
    journal.append(b"third", 3, 7)
    journal.sync_now()
    journal.set_committed(2)
    journal.truncate_from(3)
    journal.compact_to(2)
    journal.set_term(8, None)
    journal.reset([(b"installed", 40, 8), (b"", 41, 8)])
    end = journal.segments[0].end + 40
    journal.close()
    return disk.open("/j/0000000000000001.seg").pread(end, 0)


def undo_file() -> bytes:
    disk = FixedSalt()
    log = UndoLog.open(disk, "/u", UndoConfig(segment_bytes=8192))
    log.append(b"before-image")
    log.append(b"")
    log.flush()
    return disk.open("/u/0000000000000001.seg").pread((log.tail & 0xFFFFFFFF), 0)


def test_journal_segment_matches_golden_file():
    assert_golden(GOLDEN / "journal-every-kind.bin", journal_file())


def test_undo_segment_matches_golden_file():
    assert_golden(GOLDEN / "undo-two-records.bin", undo_file())


def test_frame_matches_documented_layout():
    """docs/internals/format.md read by a second implementation: the first entry of the golden journal."""
    raw = (GOLDEN / "journal-every-kind.bin").read_bytes()
    at = SEGMENT_HEADER_BYTES + 32 + 8 + 2  # after the vote
    assert raw[at : at + 4] == b"LF\x01\x01"
    assert raw[at + 4 : at + 8] == (16 + 5).to_bytes(4, "big")
    assert raw[at + 8 : at + 16] == (2).to_bytes(8, "big") and raw[at + 16 : at + 24] == bytes(8)
    payload = raw[at + 32 : at + 32 + 21]
    assert payload == (1).to_bytes(8, "big") + (7).to_bytes(8, "big") + b"first"
    assert raw[at + 24 : at + 28] == crc32(payload).to_bytes(4, "big")
    assert raw[at + 28 : at + 32] == crc32(raw[at : at + 28], 0x11223344).to_bytes(4, "big")


def test_golden_journal_opens():
    disk = SimDisk()
    disk.makedirs("/j")
    golden_bytes = (GOLDEN / "journal-every-kind.bin").read_bytes()
    disk.open("/j/0000000000000001.seg", create=True).pwrite(golden_bytes.ljust(8192, b"\0"), 0)
    journal = RaftJournal.open(disk, "/j", CONFIG)
    assert (journal.term, journal.vote, journal.base, journal.first_index) == (8, None, 40, 40)
    assert journal.entries(1, 99) == [(b"installed", 40, 8), (b"", 41, 8)]


def test_segment_header_round_trips_and_invalid_headers_are_rejected():
    head = SegmentHeader(LogKind.JOURNAL, 0, 3, 0xDEADBEEF, 99, 2, 5, 40, 77, 4, "n1", 8192, b"incarnation of 1")
    assert unpack_segment_header(pack_segment_header(head), "p", LogKind.JOURNAL) == head
    head = head._replace(terms=((1, 0), (2, 3), (70, 4)))
    raw = pack_segment_header(head)
    assert_golden(GOLDEN / "segment-head-with-terms.bin", raw)
    assert unpack_segment_header(raw, "p", LogKind.JOURNAL) == head
    with pytest.raises(Corrupt):
        unpack_segment_header(raw, "p", LogKind.UNDO)
    with pytest.raises(Corrupt):
        unpack_segment_header(raw[:100], "p", LogKind.JOURNAL)
    newer = raw[:4] + b"\0\x03" + raw[6:]
    with pytest.raises(Corrupt) as refused:
        unpack_segment_header(newer, "p", LogKind.JOURNAL)
    assert "version 3" in str(refused.value)
