"""Installs this checkout into a virtual environment. `make` runs it as `python3 deploy/install.py .venv [dev]`.

It runs before anything is installed, so it uses only the standard library. It shows a progress line, and prints pip's
output only after a failure.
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
SETUPTOOLS_REQUIREMENT: Final = "setuptools>=77"  # as in pyproject.toml
PIP_REQUIREMENT: Final = "pip==26.3.1"  # resolves packages twice as fast as the pip that comes with Python 3.11
STEP_PREFIXES: Final = ("Collecting ", "Downloading ", "Building ", "Installing ")
IGNORED_WARNING: Final = "WARNING: Location "  # pip is configured with a wheel directory that does not exist
STEP_CHARS_MAX: Final = 60
ERROR_LINES_MAX: Final = 40
LOG_INTERVAL_S: Final = 15.0  # the time between progress lines if the output is not a terminal


def main(directory: str, *extras: str) -> int:
    if sys.version_info < PYTHON_MIN:
        print(f"Python 3.11 or newer is needed, this is {sys.version.split()[0]}; choose one: make PYTHON=python3.12")
        return 1
    venv = Path(directory)
    python = venv / "bin" / "python"
    description = "lastgood and its development tools" if extras else "lastgood"
    print(
        f"installing {description} in {venv}; this usually takes 1-2 minutes",
        flush=True,
    )
    started_at = time.monotonic()
    pip = [str(python), "-m", "pip", "install", "--disable-pip-version-check", "--no-input", "--progress-bar", "off"]
    pip += ["-c", str(ROOT / "constraints.txt")]
    packages = ["-e", f"{ROOT}[{','.join(extras or ('server',))}]"]
    commands = {
        f"making {venv}": [sys.executable, "-m", "venv", str(venv)],
        # Isolated builds would install setuptools several times.
        "looking for pip and setuptools": [*pip, PIP_REQUIREMENT, SETUPTOOLS_REQUIREMENT],
        "looking for packages": [*pip, "--no-build-isolation", *packages],
    }
    if python.with_name("pip").exists():
        del commands[f"making {venv}"]
    for description, command in commands.items():
        if status := run_with_progress(command, description, started_at):
            return status
    print(f"installed in {time.monotonic() - started_at:.0f} s", flush=True)
    return 0


def run_with_progress(command: list[str], description: str, started_at: float) -> int:
    """Runs a command and returns its exit status. Shows `description` until pip reports a step of its own."""
    last_logged_at = time.monotonic()
    is_terminal = sys.stdout.isatty()
    with tempfile.NamedTemporaryFile() as output_file:
        with subprocess.Popen(
            command, stdout=output_file, stderr=subprocess.STDOUT, stdin=subprocess.DEVNULL
        ) as process:
            while (status := wait_briefly(process)) is None:
                now = time.monotonic()
                line = f"{now - started_at:4.0f} s  {latest_step(read_output(output_file.name)) or description}"
                if is_terminal:
                    print(f"\r\x1b[K{line}", end="", flush=True)
                elif now - last_logged_at >= LOG_INTERVAL_S:
                    last_logged_at = now
                    print(line, flush=True)
        if is_terminal:
            print("\r\x1b[K", end="", flush=True)
        if status:
            print("\n".join(read_output(output_file.name)[-ERROR_LINES_MAX:]), file=sys.stderr)
    return status


def wait_briefly(process: subprocess.Popen[bytes]) -> int | None:
    """Returns the exit status, or None if the process is still running after one second."""
    try:
        return process.wait(timeout=1.0)
    except subprocess.TimeoutExpired:
        return None


def read_output(path: str) -> list[str]:
    return [
        line for line in Path(path).read_text(errors="replace").splitlines() if not line.startswith(IGNORED_WARNING)
    ]


def latest_step(output_lines: list[str]) -> str | None:
    """Returns the most recent progress message in pip's output."""
    steps = [line.strip() for line in output_lines if line.strip().startswith(STEP_PREFIXES)]
    return steps[-1][:STEP_CHARS_MAX] if steps else None


if __name__ == "__main__":
    try:
        sys.exit(main(*sys.argv[1:]))
    except KeyboardInterrupt:
        sys.exit(130)
