"""The stored format of a repair's record."""

from pathlib import Path

from lastgood.client.repair import record
from lastgood.client.repair.saved import SavedState
from lastgood.conventions import repair_runs as repair_names
from lastgood.encoding.codecs.plain import pack_plain

GOLDEN = Path(__file__).resolve().parents[4] / "golden" / "sdk" / "repair-record.bin"


def test_the_runs_at_the_end_of_a_record_are_read_and_written():
    golden = GOLDEN.with_name("repair-record-runs.bin").read_bytes()
    runs = [repair_names.RunSummary(False, 1_800_000_000_000, 1_800_000_002_000, 2, 1, ["room-17"])]
    assert golden == record.HEADER + record.with_runs(record.encode_line(record.Unchanged("room-18")), runs)
    assert repair_names.decode_run_summaries(golden) == runs
    assert record.decode_line(golden.splitlines()[1]) == record.Unchanged("room-18")
    for tail in (GOLDEN.read_bytes(), golden[:-9], golden.replace(b"1800000000000", b"-1"), b',"runs":["\xff"]}'):
        assert repair_names.decode_run_summaries(tail) == []


def test_golden_line_with_a_period_and_a_script_is_read_and_written():
    golden = GOLDEN.with_name("repair-record-script.bin").read_bytes()
    line = record.Saving("room-17", 5, 40, "repair:tenfold", "2027-01-04T12:00:00.000Z/live", 3_421_780_262)
    assert golden == record.HEADER + record.encode_line(line)
    assert record.decode_line(golden.splitlines()[1]) == line


def test_the_golden_record_is_read_and_written():
    head, *raws = GOLDEN.read_bytes().splitlines(keepends=True)
    lines = [*map(record.decode_line, raws)]
    assert [head, *map(record.encode_line, lines)] == [record.HEADER, *raws]
    states = lines[1].states  # another zlib may compress differently
    assert lines == [
        record.Saving("room-17", 5, 40, "repair:tenfold"),
        record.Repaired("room-17", 5, 42, states),
        record.Unchanged("room-18"),
        record.Undone("room-17"),
    ]
    for packed in (states, record.pack_states(*(pack_plain({"gold": gold}, "value") for gold in (170, 17)))):
        assert [SavedState(one).value for one in record.unpack_states(packed)] == [{"gold": 170}, {"gold": 17}]
