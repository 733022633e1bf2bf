"""Installs this checkout into a virtual environment. `make` runs it as `python3 deploy/install.py .venv [dev]`.

It runs before anything is installed, so it uses only the standard library. It shows a progress line, and prints pip's
output only after a failure. The environment variable PINS selects the versions; see `PINS_MODES`.
"""

import os
import re
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import time
import tomllib
from pathlib import Path
from typing import Final, NamedTuple

ROOT: Final = Path(__file__).resolve().parents[1]
PYTHON: Final = f"Python {sys.version_info.major}.{sys.version_info.minor}"
# This is the newest Python for which the server needs no compiler.
PYTHON_WITH_WHEELS: Final = "python" + (ROOT / ".python-version").read_text().strip()
# "required" installs the versions of constraints.txt, and "none" the newest that pyproject.toml allows. "preferred"
# falls back from the former to the latter if a pinned version is unavailable for this Python.
PINS_MODES: Final = ("preferred", "required", "none")
SETUPTOOLS_REQUIREMENT: Final = "setuptools>=77"  # as in pyproject.toml
PIP_REQUIREMENT: Final = "pip==26.3.1; python_version < '3.16'"  # A Python that is newer than this pip keeps its own.
SOURCE_ONLY_PACKAGES: Final = ("pysyncobj",)  # pure Python, but published without a wheel
COMPILED_PACKAGES: Final = ("lz4",)  # no release has a wheel for Python 3.15
OPTIONAL_EXTRA: Final = "optional-tests"
STEP_PREFIXES: Final = ("Collecting ", "Downloading ", "Building ", "Installing ")
IGNORED_WARNING: Final = "WARNING: Location "  # pip is configured with a wheel directory that does not exist
STEP_CHARS_MAX: Final = 60
ERROR_LINES_MAX: Final = 40
LOG_INTERVAL_S: Final = 15.0  # the time between progress lines if the output is not a terminal

NO_MATCHING_VERSION: Final = re.compile(r"No matching distribution found|ResolutionImpossible|requires a different Py")
UNAVAILABLE_PACKAGE: Final = re.compile(r"No matching distribution found for (\S+)|for your environment:\s+(\S+)")
# Status 404 is no failure: it means that one of the configured indexes does not have the package.
INDEX_FAILURE: Final = re.compile(r"Could not fetch URL \S+ (?!404 ).*")
BUILD_FAILURE: Final = re.compile(
    r"Failed building wheel for (\S+)|Failed to build '(\S+)'|generating package metadata"
)


class Outcome(NamedTuple):
    status: int
    output: str
    index_failure: str = ""

    @property
    def is_unavailable(self) -> bool:
        """Whether every index responded, and none has a suitable version of some package."""
        return bool(self.status and NO_MATCHING_VERSION.search(self.output) and not self.index_failure)


class Installer:
    def __init__(self, venv: Path, pins: str) -> None:
        self._venv = venv
        self._may_fall_back = pins == "preferred"
        self._is_pinned = pins != "none"
        self.started_at = time.monotonic()

    def create_environment(self) -> Outcome:
        """Replaces the environment of another Python, so that `make PYTHON=…` works after a failed installation."""
        has_this_python = Path(sysconfig.get_path("purelib", "venv", {"base": str(self._venv)})).is_dir()
        if has_this_python and (self._venv / "bin" / "pip").exists():
            return Outcome(0, "")
        options = ["--clear"] if (self._venv / "pyvenv.cfg").exists() and not has_this_python else []
        command = [sys.executable, "-m", "venv", *options, str(self._venv)]
        return run_with_progress(command, f"making {self._venv}", self.started_at)

    def install_project(self, extras: str) -> Outcome:
        project = "-e", f"{ROOT}[{extras}]"
        if self._is_pinned:
            outcome = self._install_pinned(*project)
            if not (outcome.is_unavailable and self._may_fall_back):
                return outcome
            print(
                f"the pinned version of {named_package(UNAVAILABLE_PACKAGE, outcome)} is unavailable for {PYTHON}; "
                "using the version ranges of pyproject.toml instead of constraints.txt",
                flush=True,
            )
            self._is_pinned = False
        return self._pip("--prefer-binary", *project)

    def _install_pinned(self, *project: str) -> Outcome:
        names = re.findall(r"^([\w.-]+)==", (ROOT / "constraints.txt").read_text(), re.MULTILINE)
        # Only these need an isolated build. For the others, isolation would install setuptools several times.
        compiled_names = [name for name in names if name in COMPILED_PACKAGES]
        outcome = self._pip(PIP_REQUIREMENT, SETUPTOOLS_REQUIREMENT, *compiled_names)
        if outcome.status:
            return outcome
        # A pinned version without a wheel usually predates this Python, and would take long to compile or fail to.
        wheel_names = ",".join(name for name in names if name not in SOURCE_ONLY_PACKAGES + COMPILED_PACKAGES)
        return self._pip("--no-build-isolation", f"--only-binary={wheel_names}", *project)

    def install_optional_tools(self, requirements: list[str]) -> Outcome:
        """Installs those that have wheels for this Python. One call for all is much faster, and usually succeeds."""
        outcome = self._pip("--only-binary=:all:", *requirements)
        if not outcome.is_unavailable:
            return outcome
        if len(requirements) == 1:
            print(f"{requirements[0]} is unavailable for {PYTHON}; the tests that need it will be skipped", flush=True)
            return Outcome(0, "")
        middle = len(requirements) // 2
        outcome = self.install_optional_tools(requirements[:middle])
        return outcome if outcome.status else self.install_optional_tools(requirements[middle:])

    def _pip(self, *arguments: str) -> Outcome:
        command = [str(self._venv / "bin" / "python"), "-m", "pip", "install", *arguments]
        command += ["--disable-pip-version-check", "--no-input", "--progress-bar", "off"]
        if self._is_pinned:
            command += ["-c", str(ROOT / "constraints.txt")]
        outcome = run_with_progress(command, "looking for packages", self.started_at)
        if not outcome.is_unavailable:
            return outcome
        # pip treats an index that fails like one that lacks the package. Only its log distinguishes the two, but
        # writing that is too slow for the first attempt.
        with tempfile.NamedTemporaryFile() as log_file:
            outcome = run_with_progress([*command, "--log", log_file.name], "looking for packages", self.started_at)
            failure = INDEX_FAILURE.search(Path(log_file.name).read_text(errors="replace"))
        return outcome._replace(index_failure=failure[0] if failure else "")


def main(directory: str, *extras: str) -> int:
    pins = os.environ.get("PINS") or PINS_MODES[0]
    if pins not in PINS_MODES:
        print(f"invalid PINS {pins!r}: choose one of {', '.join(PINS_MODES)}", file=sys.stderr)
        return 2
    venv = Path(directory)
    description = "lastgood and its development tools" if extras else "lastgood"
    print(f"installing {description} in {venv}; this usually takes 1-2 minutes", flush=True)
    installer = Installer(venv, pins)
    outcome = installer.create_environment()
    if not outcome.status:
        outcome = installer.install_project(",".join(extras or ("server",)))
    if not outcome.status and "dev" in extras:
        outcome = installer.install_optional_tools(read_optional_requirements())
    if outcome.status:
        print(*outcome.output.splitlines()[-ERROR_LINES_MAX:], *advice(outcome, pins), sep="\n", file=sys.stderr)
    else:
        print(f"installed in {time.monotonic() - installer.started_at:.0f} s", flush=True)
    return outcome.status


def read_optional_requirements() -> list[str]:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]
    return list(project["optional-dependencies"][OPTIONAL_EXTRA])


def advice(outcome: Outcome, pins: str) -> list[str]:
    """Returns the lines that follow pip's own error, and tell the user what to do about it."""
    alternative = f"Alternatively, use a Python that has all wheels, such as: make PYTHON={PYTHON_WITH_WHEELS} demo"
    if outcome.index_failure:
        return ["", outcome.index_failure, "A package index failed. Check the network and pip's settings, and retry."]
    if outcome.is_unavailable:
        problem = f"No suitable version of {named_package(UNAVAILABLE_PACKAGE, outcome)} is available for {PYTHON}."
        remedy = "Set PINS=preferred to allow other versions." if pins == "required" else "Check pip's index settings."
        return ["", problem, remedy, alternative]
    if BUILD_FAILURE.search(outcome.output):
        problem = (
            f"pip found no wheel of {named_package(BUILD_FAILURE, outcome)} for {PYTHON}, and could not compile it."
        )
        if can_compile():
            return ["", problem, "The output above shows what its build needs.", alternative]
        version = sysconfig.get_python_version()
        return [
            "",
            f"{problem} Install a C compiler and the Python headers:",
            f"  Debian, Ubuntu:  apt-get install build-essential python{version}-dev",
            f"  Fedora:          dnf install gcc gcc-c++ python{version}-devel",
            alternative,
        ]
    return []


def named_package(pattern: re.Pattern[str], outcome: Outcome) -> str:
    names = (name for match in pattern.finditer(outcome.output) for name in match.groups() if name)
    return re.split(r"[<>=!~]", next(names, "a dependency"))[0]


def can_compile() -> bool:
    compiler = (os.environ.get("CC") or sysconfig.get_config_var("CC") or "cc").split()[0]
    return shutil.which(compiler) is not None and Path(sysconfig.get_path("include"), "Python.h").exists()


def run_with_progress(command: list[str], description: str, started_at: float) -> Outcome:
    """Runs a command, and shows `description` until pip reports a step of its own."""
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
        return Outcome(status, "\n".join(read_output(output_file.name)))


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
