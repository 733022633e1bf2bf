"""Fixtures that run CLI commands against a fake cluster, which has its own thread."""

import json
import os
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner

from lastgood_server.tools.cli.main import cli
from lastgood_server.tools.cli.output import Output
from tests.unit.sdk.conftest import cluster, url  # noqa: F401 - fixtures

ROOT = Path(__file__).resolve().parents[4]


@dataclass
class Done:
    code: int
    out: bytes
    err: str

    @property
    def text(self) -> str:
        return self.out.decode()

    @property
    def json(self) -> Any:
        return json.loads(self.out)

    @property
    def lines(self) -> list[Any]:
        return [json.loads(line) for line in self.out.splitlines()]


Run = Callable[..., Done]


class Terminal(Output):
    def __init__(self, *, as_json=False):
        super().__init__(as_json=as_json)
        self.terminal = not as_json


@pytest.fixture
def terminal(monkeypatch):
    monkeypatch.setenv("COLUMNS", "80")
    monkeypatch.setattr("lastgood_server.tools.cli.client.Output", Terminal)
    return Terminal()


@pytest.fixture
def run(url: str, tmp_path: Path) -> Run:  # noqa: F811
    """Runs a command in this process."""

    def call(*args: object, input: bytes | None = None, env: dict[str, str] | None = None) -> Done:
        given = {"LASTGOOD_ENDPOINTS": url, "XDG_STATE_HOME": str(tmp_path / "state"), **(env or {})}
        result = CliRunner().invoke(cli, [str(arg) for arg in args], input=input, env=given)
        if result.exception is not None and not isinstance(result.exception, SystemExit):
            raise result.exception
        return Done(result.exit_code, result.stdout_bytes, result.stderr)

    return call


@pytest.fixture
def process(url: str, tmp_path: Path) -> Run:  # noqa: F811
    """Runs a command as a user does: a process of its own, its output in pipes."""

    def call(*args: object, input: bytes | None = None, env: dict[str, str] | None = None) -> Done:
        given = dict(os.environ, LASTGOOD_ENDPOINTS=url, XDG_STATE_HOME=str(tmp_path / "state")) | (env or {})
        given["PYTHONPATH"] = os.pathsep.join([str(ROOT / "src"), str(ROOT)])
        command = [sys.executable, "-m", "lastgood_server.tools.cli.main", *(str(arg) for arg in args)]
        done = subprocess.run(command, input=input, capture_output=True, env=given, timeout=60, cwd=tmp_path)
        return Done(done.returncode, done.stdout, done.stderr.decode())

    return call
