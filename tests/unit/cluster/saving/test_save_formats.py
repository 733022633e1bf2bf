"""The marker of a save and the description of a member stay readable for other releases."""

from pathlib import Path

import msgspec
import pytest
import zstandard

from lastgood_server.cluster.archive import messages as history
from lastgood_server.cluster.saving.messages import GetSource, ReportCompletion, Source, decode_query, encode_query
from lastgood_server.cluster.storage.last_cluster_save import LAST_CLUSTER_SAVE_FILE, LastClusterSave
from lastgood_server.cluster.storage.save_marker import (
    MARKER_FILE,
    ArchiveLimits,
    SaveMarker,
    read_marker,
    write_marker,
)
from lastgood_server.node.log.members import Configuration, MemberRecord
from lastgood_server.wal.checks import Corrupt
from lastgood_server.wal.disk import RealDisk

GOLDEN = Path(__file__).parents[3] / "golden"
LIMITS = ArchiveLimits(capacity_bytes=1 << 30, changes_ms=86_400_000, age_ms_max=5_000)
MARKER = SaveMarker(cluster_key="0123456789abcdef", archive=LIMITS, completed_index=42, completed_ms=1_000)
SOURCE = Source(
    cluster_key="0123456789abcdef",
    level=9,
    read_index=42,
    is_leader=True,
    configuration=Configuration(1, (MemberRecord("n1", "aa", "h:1", "h:2", "http://h:3"),)),
    archive=LIMITS,
    has_complete_history=True,
)


def encoded_exchange() -> bytes:
    return encode_query(GetSource()) + zstandard.decompress(history.encode(SOURCE))


def test_marker_matches_the_golden_file(tmp_path):
    write_marker(RealDisk(), str(tmp_path), MARKER)
    assert (tmp_path / MARKER_FILE).read_bytes() == (GOLDEN / MARKER_FILE).read_bytes()
    assert read_marker(RealDisk(), str(tmp_path)) == MARKER


def test_corrupt_marker_is_rejected(tmp_path):
    (tmp_path / MARKER_FILE).write_bytes((GOLDEN / MARKER_FILE).read_bytes().replace(b"42", b"43"))
    with pytest.raises(Corrupt):
        read_marker(RealDisk(), str(tmp_path))


def test_record_of_the_last_cluster_save_matches_the_golden_file(tmp_path):
    LastClusterSave(RealDisk(), str(tmp_path)).record(1_000)
    assert (tmp_path / LAST_CLUSTER_SAVE_FILE).read_bytes() == (GOLDEN / LAST_CLUSTER_SAVE_FILE).read_bytes()
    assert LastClusterSave(RealDisk(), str(tmp_path)).completed_ms == 1_000


def test_corrupt_record_of_the_last_cluster_save_counts_as_none(tmp_path):
    (tmp_path / LAST_CLUSTER_SAVE_FILE).write_bytes(b"garbage")
    assert LastClusterSave(RealDisk(), str(tmp_path)).completed_ms == 0


def test_newest_entry_and_completion_report_match_the_golden_file():
    source = msgspec.structs.replace(SOURCE, newest_entry=(42, 1_000))
    encoded = encode_query(ReportCompletion()) + zstandard.decompress(history.encode(source))
    assert encoded == (GOLDEN / "save-completion.bin").read_bytes()


def test_source_matches_the_golden_file():
    assert encoded_exchange() == (GOLDEN / "save-source.bin").read_bytes()
    assert history.decode(decode_query(encode_query(GetSource())), history.encode(SOURCE)) == SOURCE
