"""The files `halted` and `skip-N`, also as 0.5.0 and its operators left them."""

from __future__ import annotations

from pathlib import Path

import pytest

from lastgood_server.cluster.storage.skips import Halt, read_halt, read_skips, write_skip
from lastgood_server.node.log.commands import Skip
from lastgood_server.wal.checks import FailStop
from lastgood_server.wal.disk import RealDisk

GOLDEN = Path(__file__).parents[2] / "golden" / "skip-12"


def test_the_golden_file(tmp_path: Path) -> None:
    write_skip(RealDisk(), str(tmp_path), Skip(12, 3, (7,)))
    assert (tmp_path / "skip-12").read_bytes() == GOLDEN.read_bytes()
    assert read_skips(RealDisk(), str(tmp_path)) == {12: Skip(12, 3, (7,))}


def test_files_that_were_renamed_by_hand_count_and_unfinished_ones_do_not(tmp_path: Path) -> None:
    (tmp_path / "skip-5").write_text("entry 5 can't be applied: KeyError: 'poison'")
    (tmp_path / "skip-12").write_bytes(GOLDEN.read_bytes())
    (tmp_path / "skipped").write_text("entry 12 can't be applied: KeyError: 'poison'")
    (tmp_path / "skip-20.new").write_text("entry 20 can't be applied\nsk")
    assert read_skips(RealDisk(), str(tmp_path)) == {5: Skip(5), 12: Skip(12, 3, (7,))}


def test_a_damaged_file_stops_the_start(tmp_path: Path) -> None:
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
def test_what_a_node_has_halted_at(tmp_path: Path, text: str, halt: Halt) -> None:
    (tmp_path / "halted").write_text(text)
    assert read_halt(RealDisk(), str(tmp_path)) == halt
