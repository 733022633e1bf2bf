"""`--folder` of the benchmarks."""

from __future__ import annotations

import argparse

import pytest

from benchmarks.harness import made_folder


def test_a_missing_folder_is_made(tmp_path):
    assert made_folder(f"{tmp_path}/a/b") == f"{tmp_path}/a/b"
    assert (tmp_path / "a" / "b").is_dir()


def test_one_that_cannot_be_made_is_wrong_usage(tmp_path):
    (tmp_path / "file").touch()
    with pytest.raises(argparse.ArgumentTypeError, match="can't be made"):
        made_folder(f"{tmp_path}/file")
