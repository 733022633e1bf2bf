"""The hot update table on the benchmark page."""

import pytest

from benchmarks.extensions import hotupdate
from benchmarks.harness import replace_table

DOCUMENT = {"at": "2026-01-01 10:00:00", "kernel": "6.12", "python": "3.11.7", "runs": 3, "players": 1000}


def test_table_has_every_row_and_marks_missing_measurements():
    lines = "\n".join(hotupdate.table({**DOCUMENT, "values": {"rollback_1024MiB_15pct_changed_p99": {"median": 5.25}}}))
    assert "| Rollback of 1 GiB with 15% changed, p99 latency | 5.25 ms |" in lines
    assert lines.count("| not measured |") == len(hotupdate.ROWS) - 1


def test_table_is_replaced_only_between_markers(tmp_path):
    page = tmp_path / "page.md"
    page.write_text("nothing here")
    with pytest.raises(ValueError, match="lacks the marks"):
        replace_table(page, hotupdate.BEGIN, hotupdate.END, ["new"])
    assert page.read_text() == "nothing here"
    page.write_text(f"before\n{hotupdate.BEGIN}\nold\n{hotupdate.END}\nafter\n")
    replace_table(page, hotupdate.BEGIN, hotupdate.END, ["new", "lines"])
    assert page.read_text() == f"before\n{hotupdate.BEGIN}\nnew\nlines\n{hotupdate.END}\nafter\n"
