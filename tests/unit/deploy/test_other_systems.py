"""Simulates macOS and Windows, where the client works but nodes do not."""

import subprocess
import sys

import pytest

import lastgood_server
from deploy.require_platform import require_platform

WITHOUT_POSIX = """
import asyncio, os, signal, socket, sys, aiohttp
loop = asyncio.new_event_loop()
sys.modules.update(dict.fromkeys(["fcntl", "resource", "termios", "pwd", "grp", "uvloop"]))
for name in "register_at_fork fork pread pwrite fdatasync getuid killpg sysconf uname O_CLOEXEC O_DIRECTORY".split():
    delattr(os, name)
del signal.SIGKILL, signal.SIGHUP, socket.AF_UNIX
import lastgood, lastgood.sync, lastgood.hotswap, lastgood.sqlite, lastgood.routes, lastgood.repair
try:
    loop.run_until_complete(lastgood.files.export_file(None, "unused"))
except OSError as error:
    print(error.strerror)
"""


def test_client_imports_without_posix_functions():
    result = subprocess.run([sys.executable, "-c", WITHOUT_POSIX], capture_output=True, text=True)
    assert result.stdout.startswith("export_file is not available on Windows"), result.stderr


def test_platform_check_of_make_suggests_compose():
    require_platform("linux", (3, 14))
    with pytest.raises(SystemExit, match="docker compose up -d"):
        require_platform("darwin", (3, 14))


@pytest.mark.parametrize("command", ["demo", "up --detach", "node", "chaos run partition-leader"])
def test_commands_that_run_nodes_suggest_compose(monkeypatch, capsys, command):
    monkeypatch.setattr(sys, "platform", "darwin")
    monkeypatch.setattr(sys, "argv", ["lastgood", *command.split()])
    with pytest.raises(SystemExit, match="2"):
        lastgood_server.main()
    assert "docker compose up -d" in capsys.readouterr().err


@pytest.mark.parametrize("command", ["", "status", "space show demo", "up --help", "node --systemd-unit"])
def test_other_commands_are_allowed_on_macos(command):
    assert lastgood_server.platform_refusal("darwin", command.split()) is None
