"""What `make` shows while pip installs: signs of life, none of pip's noise, its words when it fails."""

from __future__ import annotations

import subprocess
import sys
import time

from deploy import install

NOISE = "WARNING: Location 'file:///wheels/' is ignored: it is neither a file nor a directory."


def run(program: str) -> int:
    return install.watched([sys.executable, "-c", program], "at first", time.monotonic())


def test_a_long_install_shows_what_it_is_at(capsys, monkeypatch, tmp_path):
    step, seen = install.step, tmp_path / "seen"

    def look(lines):
        if "Collecting aiohttp==3" in lines:
            seen.touch()
        return step(lines)

    monkeypatch.setattr(install, "step", look)
    monkeypatch.setattr(install, "QUIET_S", 0.0)
    program = (
        f"import os, time; print({NOISE!r}); print('Collecting aiohttp==3', flush=True)\n"
        f"for _ in range(3000): os.path.exists({str(seen)!r}) or time.sleep(0.02)"
    )
    assert run(program) == 0
    shown = capsys.readouterr()
    assert "s  Collecting aiohttp==3" in shown.out
    assert "WARNING" not in shown.out + shown.err


def test_a_failed_install_says_why(capsys):
    program = f"import sys; print({NOISE!r}); print('ERROR: No matching distribution', file=sys.stderr); sys.exit(3)"
    assert run(program) == 3
    assert capsys.readouterr().err == "ERROR: No matching distribution\n"


def test_what_follows_a_failure_is_not_tried(capsys, monkeypatch, tmp_path):
    tried = []
    monkeypatch.setattr(install, "watched", lambda command, what, begun: tried.append(command) or 4)
    assert install.main(str(tmp_path / "venv")) == 4
    assert tried == [[sys.executable, "-m", "venv", str(tmp_path / "venv")]]
    assert "installed" not in capsys.readouterr().out


def test_a_checkout_beside_a_program_does_not_hide_the_library(tmp_path):
    """`git clone …/lastgood`, then Python in the folder where that was done."""
    (tmp_path / "lastgood").mkdir()
    command = [sys.executable, "-c", "import lastgood; lastgood.connect"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
