"""The sizes and compatibility claims in the table of docs/memento.md are correct."""

from pathlib import Path

import pytest

from benchmarks.states import memento
from benchmarks.states.memento import CHANGES, CODECS, FIELDS, main, tried, values

PAGE = Path(__file__).resolve().parents[4] / "docs" / "memento.md"


def rows() -> dict[str, list[str]]:
    table = PAGE.read_text(encoding="utf-8").split(memento.BEGIN)[1].split(memento.END)[0].strip().splitlines()
    cells = [[cell.strip() for cell in line.strip("|").split("|")] for line in table]
    assert cells[0] == ["codec", "bytes", "pack", "unpack", *CHANGES]
    return {row[0].strip("`"): row[1:] for row in cells[2:]}


@pytest.mark.parametrize("name", CODECS)
def test_table_matches_codec_behaviour(name: str) -> None:
    if name == "ProtobufCodec":
        pytest.importorskip("google.protobuf", reason="protobuf is an extra of the SDK")
    make = CODECS[name]
    codec, build = make(FIELDS, 1, {})
    size, _, _, *compatible = rows()[name]
    assert size == f"{len(codec.pack(build(values()))):,}"
    assert compatible == [tried(make, change) for change in CHANGES]


def test_benchmark_replaces_only_the_table(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    page = tmp_path / "page.md"
    page.write_text(f"before\n{memento.BEGIN}\nstale\n{memento.END}\nafter\n")
    assert main(["--seconds", "0.001", "--page", str(page)]) == 0
    text = page.read_text()
    assert text.startswith("before\n") and text.endswith("\nafter\n") and "stale" not in text
    assert "| `ArrayCodec` | 39,109 |" in text and "memento_arraycodec_bytes: 39109 B" in capsys.readouterr().out
