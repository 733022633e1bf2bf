"""`python3 deploy/install.py .venv [dev]`: installs this checkout there and shows how far pip is. `make` calls it.

Runs on a bare Python, before anything is installed. pip's own words are shown only when it fails.
"""

from __future__ import annotations

import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Final

ROOT: Final = Path(__file__).resolve().parents[1]
PYTHON_MIN: Final = (3, 11)
BUILDER: Final = "setuptools>=77"  # as in pyproject.toml
INSTALLER: Final = "pip==26.3.1"  # finds the packages in half the time of the pip that comes with Python 3.11
STEPS: Final = ("Collecting ", "Downloading ", "Building ", "Installing ")
NOISE: Final = "WARNING: Location "  # a folder of wheels that pip was told of and that is not there
STEP_CHARS_MAX: Final = 60
ERROR_LINES_MAX: Final = 40
QUIET_S: Final = 15.0  # between two lines where nobody watches a terminal


def main(folder: str, *extras: str) -> int:
    if sys.version_info < PYTHON_MIN:
        print(f"Python 3.11 or newer is needed, this is {sys.version.split()[0]}; choose one: make PYTHON=python3.12")
        return 1
    venv = Path(folder)
    python = venv / "bin" / "python"
    what = "lastgood and the tools of its tests" if extras else "lastgood"
    print(f"installing {what} in {venv}: once, a minute or two, longer on a slow line or a busy machine", flush=True)
    begun = time.monotonic()
    pip = [str(python), "-m", "pip", "install", "--disable-pip-version-check", "--no-input", "--progress-bar", "off"]
    pip += ["-c", str(ROOT / "constraints.txt")]
    packages = ["-e", f"{ROOT}[{','.join(extras or ('server',))}]"]
    commands = {
        f"making {venv}": [sys.executable, "-m", "venv", str(venv)],
        # An isolated build would install setuptools anew, several times.
        "looking for pip and setuptools": [*pip, INSTALLER, BUILDER],
        "looking for packages": [*pip, "--no-build-isolation", *packages],
    }
    if python.with_name("pip").exists():
        del commands[f"making {venv}"]
    for what, command in commands.items():
        if status := watched(command, what, begun):
            return status
    print(f"installed in {time.monotonic() - begun:.0f} s", flush=True)
    return 0


def watched(command: list[str], what: str, begun: float) -> int:
    """Runs `command` and tells what it is at, at first `what`; its last words, if it fails. Returns its status."""
    told = time.monotonic()
    terminal = sys.stdout.isatty()
    with tempfile.NamedTemporaryFile() as words:
        with subprocess.Popen(command, stdout=words, stderr=subprocess.STDOUT, stdin=subprocess.DEVNULL) as running:
            while (status := ended(running)) is None:
                now = time.monotonic()
                line = f"{now - begun:4.0f} s  {step(lines(words.name)) or what}"
                if terminal:
                    print(f"\r\x1b[K{line}", end="", flush=True)
                elif now - told >= QUIET_S:
                    told = now
                    print(line, flush=True)
        if terminal:
            print("\r\x1b[K", end="", flush=True)
        if status:
            print("\n".join(lines(words.name)[-ERROR_LINES_MAX:]), file=sys.stderr)
    return status


def ended(running: subprocess.Popen[bytes]) -> int | None:
    """Its status, or None after a second."""
    try:
        return running.wait(timeout=1.0)
    except subprocess.TimeoutExpired:
        return None


def lines(path: str) -> list[str]:
    return [line for line in Path(path).read_text(errors="replace").splitlines() if not line.startswith(NOISE)]


def step(said: list[str]) -> str | None:
    """What pip said last of its steps."""
    steps = [line.strip() for line in said if line.strip().startswith(STEPS)]
    return steps[-1][:STEP_CHARS_MAX] if steps else None


if __name__ == "__main__":
    try:
        sys.exit(main(*sys.argv[1:]))
    except KeyboardInterrupt:
        sys.exit(130)
