"""`lastgood transfers` reports an incomplete listing."""

import pytest
from click.testing import CliRunner

import lastgood
from lastgood_server.tools.cli.client import Client
from lastgood_server.tools.cli.cluster.transfers import transfers


def test_failed_endpoint_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Client, "query_each_endpoint", lambda *_: [[], lastgood.LastgoodError("no response")])
    result = CliRunner().invoke(transfers, ["--endpoints", "http://a:7001,http://b:7001", "--json"])
    assert result.stdout.strip() == "[]"
    assert "the transfers of http://b:7001 are missing: no response" in result.stderr
