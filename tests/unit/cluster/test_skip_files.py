"""The files `halted` and `skip-N`, including those written by release 0.5.0 or renamed by an operator."""

from pathlib import Path

import pytest

from lastgood_server.cluster.storage.skips import Halt, read_halt, read_skips, write_skip
from lastgood_server.node.log.commands import Skip
from lastgood_server.wal.checks import FailStop
from lastgood_server.wal.disk import RealDisk

GOLDEN = Path(__file__).parents[2] / "golden" / "skip-12"


def test_skip_file_matches_the_golden_file(tmp_path: Path) -> None:
    write_skip(RealDisk(), str(tmp_path), Skip(12, 3, (7,)))
    assert (tmp_path / "skip-12").read_bytes() == GOLDEN.read_bytes()
    assert read_skips(RealDisk(), str(tmp_path)) == {12: Skip(12, 3, (7,))}


def test_manually_renamed_skip_files_are_read_and_unfinished_ones_are_ignored(tmp_path: Path) -> None:
    (tmp_path / "skip-5").write_text("entry 5 can't be applied: KeyError: 'poison'")
    (tmp_path / "skip-12").write_bytes(GOLDEN.read_bytes())
    (tmp_path / "skipped").write_text("entry 12 can't be applied: KeyError: 'poison'")
    (tmp_path / "skip-20.new").write_text("entry 20 can't be applied\nsk")
    assert read_skips(RealDisk(), str(tmp_path)) == {5: Skip(5), 12: Skip(12, 3, (7,))}


def test_corrupt_skip_file_prevents_startup(tmp_path: Path) -> None:
    (tmp_path / "skip-12").write_bytes(GOLDEN.read_bytes()[:-5])
    with pytest.raises(FailStop, match="copy it from another node"):
        read_skips(RealDisk(), str(tmp_path))


@pytest.mark.parametrize(
    ("text", "halt"),
    [
        ("entry 12 can't be applied: KeyError: '(rollback of update 7)'", Halt(12)),
        ("entry 12 can't be applied (rollback of update 7): KeyError: 1", Halt(12, 7)),
        ("entry 12 can't be applied: KeyError: 1; it was committed before this start", Halt(12, replayed=True)),
        ("the journal cannot be made durable", Halt()),
    ],
)
def test_halt_file_identifies_the_failed_entry_and_update(tmp_path: Path, text: str, halt: Halt) -> None:
    (tmp_path / "halted").write_text(text)
    assert read_halt(RealDisk(), str(tmp_path)) == halt
