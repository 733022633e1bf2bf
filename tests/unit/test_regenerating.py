"""`make regenerate` writes what belongs to an unreleased feature level, and nothing that a release has frozen."""

import pytest

from tests import golden_files
from tests.compat import make_level
from tests.compat.releases import LAST, LEVELS

RELEASED_LEVEL = LEVELS[LAST]


def test_unreleased_golden_file_is_written_only_on_request(tmp_path, monkeypatch):
    monkeypatch.delenv("REGENERATE_GOLDEN", raising=False)
    path = tmp_path / "row.txt"
    for content in ("missing", "outdated"):
        with pytest.raises(AssertionError, match="run `make regenerate`"):
            golden_files.assert_golden(path, content, level=RELEASED_LEVEL + 1)
        with monkeypatch.context() as patch:
            patch.setenv("REGENERATE_GOLDEN", "1")
            golden_files.assert_golden(path, content, level=RELEASED_LEVEL + 1)
        assert path.read_text() == content


@pytest.mark.parametrize("level", [None, RELEASED_LEVEL])
def test_frozen_golden_file_is_never_rewritten(tmp_path, monkeypatch, level):
    monkeypatch.setenv("REGENERATE_GOLDEN", "1")
    path = tmp_path / "row.txt"
    path.write_text("released")
    with pytest.raises(AssertionError, match="is frozen"):
        golden_files.assert_golden(path, "changed", level=level)
    assert path.read_text() == "released"


def test_stored_data_of_a_released_level_is_never_rewritten(monkeypatch, capsys):
    monkeypatch.setattr(make_level, "LEVEL", RELEASED_LEVEL)
    monkeypatch.setattr(make_level, "LocalCluster", None)  # so that a failure cannot replace the real data
    make_level.main()
    assert "frozen" in capsys.readouterr().out
