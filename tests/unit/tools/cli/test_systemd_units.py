"""The systemd units from `lastgood node --systemd-unit` and from the manual."""

import re
import shlex
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from click.testing import CliRunner

from lastgood_server.cluster.node_main import EXIT_FATAL, EXIT_USAGE
from lastgood_server.tools.cli.main import cli


def test_generated_unit_is_valid_and_does_not_restart_after_fatal_errors(tmp_path: Path) -> None:
    done = CliRunner().invoke(cli, ["node", "--systemd-unit", "--config", "/etc/lastgood/n1.toml"])
    lines = done.output.splitlines()
    (start,) = [line for line in lines if line.startswith("ExecStart=")]
    program, *arguments = shlex.split(start.removeprefix("ExecStart="))
    assert program.endswith("/bin/lastgood") and arguments == ["node", "--config", "/etc/lastgood/n1.toml"]
    assert f"RestartPreventExitStatus={EXIT_USAGE} {EXIT_FATAL}" in lines
    assert "RestartForceExitStatus=SIGHUP" in lines
    assert "OOMPolicy=continue" in lines[lines.index("[Service]") : lines.index("[Install]")]
    # With systemd's own limit of five starts in ten seconds a node would stay down after its fault has passed.
    assert "StartLimitIntervalSec=0" in lines[lines.index("[Unit]") : lines.index("[Service]")]
    if shutil.which("systemd-analyze") is None:
        pytest.skip("systemd-analyze (systemd) is not installed")
    unit = tmp_path / "lastgood.service"
    unit.write_text(done.output)
    checked = subprocess.run(["systemd-analyze", "verify", unit], capture_output=True, text=True, check=False)
    assert (checked.returncode, checked.stderr) == (0, "")


def test_node_survives_a_reload_during_its_imports() -> None:
    program = """
import signal, sys, lastgood_server
signal.signal(signal.SIGHUP, signal.SIG_DFL)
sys.addaudithook(lambda event, args: event == "import" and args[0] == "click" and signal.raise_signal(signal.SIGHUP))
lastgood_server.main()
"""
    done = subprocess.run([sys.executable, "-c", program, "node"], capture_output=True, text=True, check=False)
    assert (done.returncode, done.stderr.startswith("lastgood node: ")) == (EXIT_USAGE, True), done.stderr


def test_backup_units_in_the_manual_are_valid(tmp_path: Path) -> None:
    if shutil.which("systemd-analyze") is None:
        pytest.skip("systemd-analyze (systemd) is not installed")
    page = (Path(__file__).parents[4] / "docs" / "backup.md").read_text(encoding="utf-8")
    units = []
    for name, text in re.findall(r"^# /etc/systemd/system/(\S+)\n(.*?)```", page, re.DOTALL | re.MULTILINE):
        units.append(tmp_path / name)
        units[-1].write_text(text.replace("/opt/lastgood/bin/lastgood", shlex.quote(sys.executable)))
    assert [unit.suffix for unit in units] == [".service", ".timer"]
    checked = subprocess.run(["systemd-analyze", "verify", *units], capture_output=True, text=True, check=False)
    assert (checked.returncode, checked.stderr) == (0, "")
