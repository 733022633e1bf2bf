"""With other versions of its dependencies, the SDK passes its unit tests and works with a real cluster."""

import os
import shutil
import subprocess
import sys
import tomllib
from collections.abc import Callable
from itertools import chain
from pathlib import Path
from typing import Final

import pytest

from lastgood.testing import TestCluster
from tests.compat.releases import upgraded_program
from tests.install.conftest import ROOT, Venv

pytestmark = [pytest.mark.slow, pytest.mark.cluster, pytest.mark.timeout(1800)]

TOOLS: Final = ("hypothesis", "pytest>=9", "pytest-asyncio", "pytest-timeout", "pytest-xdist", "uvloop")
NEWEST_MINOR: Final = 20


def newest_python() -> str:
    """Returns the newest Python on the PATH, which may be this one. A name may lead to a launcher that has none."""
    for minor in range(NEWEST_MINOR, sys.version_info.minor, -1):
        for folder in os.get_exec_path():
            found = shutil.which(f"python3.{minor}", path=folder)
            if found and subprocess.run([found, "-c", "import venv"], capture_output=True).returncode == 0:
                return found
    return sys.executable


def oldest(requirement: str) -> str:
    """`name>=1.2,<3` as `name==1.2`."""
    return requirement.partition(",")[0].replace(">=", "==")


@pytest.mark.parametrize("releases", ["oldest", "newest"])
def test_sdk_works_with_the_oldest_and_newest_dependencies(
    releases: str, venv: Callable[..., Venv], clone: Path, lastgood_cluster: TestCluster
) -> None:
    """The newest dependencies are tested with the newest available Python."""
    made = venv("service", python=sys.executable if releases == "oldest" else newest_python())
    project = tomllib.loads((ROOT / "sdk" / "pyproject.toml").read_text())["project"]
    needed = [*project["dependencies"], *chain.from_iterable(project["optional-dependencies"].values())]
    old = map(oldest, needed) if releases == "oldest" else []
    made.install(f"{clone / 'sdk'}[arena,protobuf,sqlite]", *TOOLS, *old)
    command = (made.python, "-m", "pytest", "-q", "-m", "not slow", "-o", "filterwarnings=default", "tests/unit/sdk")
    # Slow tests exercise our code rather than its dependencies, so they run only in the main environment.
    made.run(*command, cwd=clone, env={**made.environ(), "PYTHONPATH": ""})
    assert made.run(made.python, "-c", upgraded_program(), ",".join(lastgood_cluster.endpoints)).stdout == "ok\n"
