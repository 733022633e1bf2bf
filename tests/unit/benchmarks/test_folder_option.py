"""The `--folder` option of the benchmarks."""

import argparse

import pytest

from benchmarks.harness import made_folder


def test_missing_directory_is_created(tmp_path):
    assert made_folder(f"{tmp_path}/a/b") == f"{tmp_path}/a/b"
    assert (tmp_path / "a" / "b").is_dir()


def test_directory_that_cannot_be_created_is_a_usage_error(tmp_path):
    (tmp_path / "file").touch()
    with pytest.raises(argparse.ArgumentTypeError, match="can't be made"):
        made_folder(f"{tmp_path}/file")
