"""`lastgood apply --cluster` acts only on the selected cluster of a fleet."""

import asyncio
from pathlib import Path
from unittest.mock import AsyncMock, Mock

import pytest
from click.testing import CliRunner

from lastgood_server.tools.cli.client import Client
from lastgood_server.tools.cli.extensions.apply import apply
from lastgood_server.tools.cli.extensions.apply.apply_subprocess import subprocess_options


def test_releases_and_backups_use_the_selected_cluster() -> None:
    client = Client(["http://node"], None, None, 30, Mock(as_json=False), cluster="b")
    assert "--cluster=b" in subprocess_options(client, {})


def test_watch_uses_the_selected_cluster(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    members = {"b": Mock()}
    store = AsyncMock()
    store.__aenter__.return_value = store
    store.fleet.return_value = Mock(only=members.get)
    plan_changes = AsyncMock(side_effect=asyncio.CancelledError)
    monkeypatch.setattr(Client, "connect", lambda _: store)
    monkeypatch.setattr(apply, "_plan_changes", plan_changes)
    result = CliRunner().invoke(apply.apply, [str(tmp_path), "--watch", "--cluster=b", "--endpoints=node:7001"])
    assert result.exit_code == 0, result.output
    assert plan_changes.call_args.args[0] is members["b"]
