"""The bytes of a repair's record."""

from __future__ import annotations

from pathlib import Path

from lastgood.memento.plain import pack_plain
from lastgood.repair import record
from lastgood.repair.saved import Saved

GOLDEN = Path(__file__).resolve().parents[3] / "golden" / "sdk" / "repair-record.bin"


def test_the_golden_record_is_read_and_written():
    head, *raws = GOLDEN.read_bytes().splitlines(keepends=True)
    lines = [*map(record.line_of, raws)]
    assert [head, *map(record.encoded, lines)] == [record.HEAD, *raws]
    states = lines[1].states  # another zlib may compress differently
    assert lines == [
        record.Saving("room-17", 5, 40, "repair:tenfold"),
        record.Repaired("room-17", 5, 42, states),
        record.Unchanged("room-18"),
        record.Undone("room-17"),
    ]
    for packed in (states, record.pack_states(*(pack_plain({"gold": gold}, "value") for gold in (170, 17)))):
        assert [Saved(one).value for one in record.unpack_states(packed)] == [{"gold": 170}, {"gold": 17}]
