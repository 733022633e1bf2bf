"""Storage locations of backups and streams. An unsupported URL must not be treated as a directory name."""

from pathlib import Path

import pytest
from click import UsageError

from lastgood_server.tools.cli.backups.storage_locations import BucketOptions, open_objects

OPTIONS = BucketOptions(None, None, None, 0)


@pytest.mark.parametrize("place", ["gs://bucket/a", "S3://bucket/a", "s3:/bucket/a", "file:///var/a", "http://a/b"])
def test_unsupported_url_is_rejected(place: str) -> None:
    with pytest.raises(UsageError, match=r"neither a path nor s3://bucket/prefix"):
        open_objects(place, OPTIONS)


def test_directory_name_may_contain_spaces_and_colons(tmp_path: Path) -> None:
    open_objects(str(tmp_path / "the 10:15 backup"), OPTIONS)
