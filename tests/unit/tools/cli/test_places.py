"""Where backups and streams go: an address that is not understood makes no folder of that name."""

from __future__ import annotations

from pathlib import Path

import pytest
from click import UsageError

from lastgood_server.tools.cli.send import BucketOptions, open_objects

OPTIONS = BucketOptions(None, None, None, 0)


@pytest.mark.parametrize("place", ["gs://bucket/a", "S3://bucket/a", "s3:/bucket/a", "file:///var/a", "http://a/b"])
def test_other_addresses_are_no_folders(place: str) -> None:
    with pytest.raises(UsageError, match=r"neither a path nor s3://bucket/prefix"):
        open_objects(place, OPTIONS)


def test_a_folder_may_have_any_name(tmp_path: Path) -> None:
    open_objects(str(tmp_path / "the 10:15 backup"), OPTIONS)
