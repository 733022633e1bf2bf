"""Skips the tests of the Go client unless the machine has the version of Go that it requires."""

import re
import shutil
import subprocess
from pathlib import Path
from typing import Final

import pytest

GO_VERSION: Final = (Path(__file__).parents[1] / "examples/clients/go.mod").read_text().split()[-1]


def require_go() -> None:
    requirement = f"the Go client needs Go {GO_VERSION} or later"
    if shutil.which("go") is None:
        pytest.skip(f"{requirement}, but go is not on the PATH")
    installed = subprocess.run(["go", "env", "GOVERSION"], capture_output=True, text=True, check=False).stdout.strip()
    if _numbers(installed) < _numbers(GO_VERSION):
        pytest.skip(f"{requirement}, but the PATH has {installed or 'an unknown version'}")


def _numbers(version: str) -> list[int]:
    return [int(number) for number in re.findall(r"\d+", version)]
