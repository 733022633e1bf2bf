"""Real faults need namespaces, and most need root. A test that cannot run here is skipped with the reason."""

import json
import subprocess
import sys
from functools import cache
from pathlib import Path

import pytest

from lastgood_server.chaos.machines.namespaces import MARKER_VARIABLE, unshare_command

ROOT = Path(__file__).resolve().parents[2]
ASK = "import json; from lastgood_server.chaos.machines.namespaces import set_up_namespaces; "
ASK += "from lastgood_server.chaos.capabilities import missing; set_up_namespaces(); print(json.dumps(missing()))"


@cache
def missing() -> dict[str, str]:
    """What can't be done on this machine, as seen from inside."""
    way, reason = unshare_command()
    if not way:
        return {"namespaces": reason}
    command = [*way, "env", f"{MARKER_VARIABLE}=1", sys.executable, "-c", ASK]
    done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=60, cwd=ROOT)
    if done.returncode != 0:
        return {"namespaces": done.stderr.strip()[-300:]}
    return dict(json.loads(done.stdout))


@pytest.fixture
def possible():
    """possible("disks", …) skips the test with the reason when one of them is missing."""

    def check(*capabilities: str) -> None:
        lacking = [f"{name}: {missing()[name]}" for name in ("namespaces", *capabilities) if name in missing()]
        if lacking:
            pytest.skip(f"not possible here: {'; '.join(lacking)}")

    return check


@pytest.fixture
def inside(possible):
    """Runs a module's function in namespaces of its own; fails with what it printed."""

    def run(module: str, name: str, *capabilities: str, timeout_s: float = 400) -> None:
        possible(*capabilities)
        command = [*unshare_command()[0], "env", f"{MARKER_VARIABLE}=1", sys.executable, "-m", module, name]
        done = subprocess.run(command, capture_output=True, text=True, check=False, timeout=timeout_s, cwd=ROOT)
        assert done.returncode == 0, done.stdout + done.stderr

    return run
