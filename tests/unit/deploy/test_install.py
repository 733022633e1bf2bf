"""During installation, `make` shows progress and pip's errors, but hides its other output."""

import subprocess
import sys
import time

from deploy import install

NOISE = "WARNING: Location 'file:///wheels/' is ignored: it is neither a file nor a directory."


def run(program: str) -> install.Outcome:
    return install.run_with_progress([sys.executable, "-c", program], "at first", time.monotonic())


def test_long_install_shows_progress(capsys, monkeypatch, tmp_path):
    step, seen = install.latest_step, tmp_path / "seen"

    def look(lines):
        if "Collecting aiohttp==3" in lines:
            seen.touch()
        return step(lines)

    monkeypatch.setattr(install, "latest_step", look)
    monkeypatch.setattr(install, "LOG_INTERVAL_S", 0.0)
    program = (
        f"import os, time; print({NOISE!r}); print('Collecting aiohttp==3', flush=True)\n"
        f"for _ in range(3000): os.path.exists({str(seen)!r}) or time.sleep(0.02)"
    )
    assert run(program).status == 0
    shown = capsys.readouterr()
    assert "s  Collecting aiohttp==3" in shown.out
    assert "WARNING" not in shown.out + shown.err


def test_failed_install_shows_the_error(capsys, monkeypatch, tmp_path):
    program = f"import sys; print({NOISE!r}); print('ERROR: No space left', file=sys.stderr); sys.exit(3)"
    monkeypatch.setattr(install.Installer, "create_environment", lambda _installer: run(program))
    assert install.main(str(tmp_path)) == 3
    assert capsys.readouterr().err == "ERROR: No space left\n"


def test_setup_stops_at_the_first_failure(capsys, monkeypatch, tmp_path):
    tried = []
    monkeypatch.setattr(
        install, "run_with_progress", lambda command, what, begun: tried.append(command) or install.Outcome(4, "")
    )
    assert install.main(str(tmp_path / "venv")) == 4
    assert tried == [[sys.executable, "-m", "venv", str(tmp_path / "venv")]]
    assert "installed" not in capsys.readouterr().out


def test_checkout_in_the_working_directory_does_not_shadow_the_library(tmp_path):
    """This happens if Python starts in the directory in which the user ran `git clone …/lastgood`."""
    (tmp_path / "lastgood").mkdir()
    command = [sys.executable, "-c", "import lastgood; lastgood.connect"]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
