"""`lastgood cluster save` writes only to local directories."""

import pytest
from click.testing import CliRunner

from lastgood_server.tools.cli.main import cli


@pytest.mark.parametrize(
    ("destination", "is_local"),
    [
        *((remote, False) for remote in ("s3://bucket/x", "s3:bucket", "gs://bucket", "me@host:/srv/save", "-")),
        *((local, True) for local in ("./-", "save-10:00", "./s3:/bucket/x")),
    ],
)
def test_remote_destination_is_refused_with_the_way_to_upload(tmp_path, monkeypatch, destination, is_local):
    monkeypatch.chdir(tmp_path)
    result = CliRunner().invoke(cli, ["cluster", "save", destination, "--config", "missing.toml"])
    assert result.exit_code == 2
    assert ("missing.toml" if is_local else "upload") in result.output
    assert not [*tmp_path.iterdir()]
