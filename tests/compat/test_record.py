"""`make record-release` writes a record that the compatibility tests accept, and that freezes the feature level."""

import shutil
import subprocess
import sys

import pytest

from lastgood_server.node.log.levels import LEVEL, RELEASE
from tests.compat import record
from tests.compat.releases import WHEELS

pytestmark = [pytest.mark.slow, pytest.mark.cluster]


@pytest.fixture
def clone(tmp_path):
    """Returns a repository whose only commit has the current files, without any record of the current release."""
    if shutil.which("git") is None or not (record.ROOT / ".git").exists():
        pytest.skip("this test needs git and a clone of the repository")
    clone = tmp_path / "clone"
    for name in record.git("ls-files", "--cached", "--others", "--exclude-standard").splitlines():
        (clone / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(record.ROOT / name, clone / name, follow_symlinks=False)
    if RELEASE in WHEELS:
        shutil.rmtree(clone / WHEELS[RELEASE].parent.relative_to(record.ROOT))
    identity = ["-c", "user.name=test", "-c", "user.email=test@localhost", "-c", "commit.gpgsign=false"]
    for words in (["init"], ["add", "."], [*identity, "commit", "-m", "Release"]):
        subprocess.run(["git", *words], cwd=clone, capture_output=True, check=True)
    return clone


def run_module(clone, *words):
    return subprocess.run([sys.executable, "-m", *words], cwd=clone, capture_output=True, text=True)


@pytest.mark.timeout(1_800, func_only=True)  # It runs 15 other tests in turn.
def test_record_passes_the_compatibility_tests_and_freezes_its_level(clone):
    recorded = run_module(clone, "tests.compat.record")
    assert recorded.returncode == 0, recorded.stderr
    (wheel,) = clone.glob(f"tests/compat/*/lastgood-{RELEASE}-*.whl")

    assert list(clone.glob("tests/compat/*/*.whl")) == [wheel]
    files = [f"tests/compat/test_{name}.py" for name in ("released", "killed", "files", "same_effects")]
    tested = run_module(clone, "pytest", "-q", *files, "-k", f"{wheel.parent.name} or {RELEASE} or program")
    assert tested.returncode == 0 and "15 passed" in tested.stdout, tested.stdout

    assert f"feature level {LEVEL} is released" in run_module(clone, "tests.compat.make_level").stdout
    repeated = run_module(clone, "tests.compat.record")
    assert repeated.returncode == 1 and f"release {RELEASE} is already recorded" in repeated.stderr


def test_uncommitted_changes_are_refused(clone):
    (clone / "node/forgotten.py").touch()
    refused = run_module(clone, "tests.compat.record")
    assert refused.returncode == 1 and "node/forgotten.py" in refused.stderr
    assert not list(clone.glob(f"tests/compat/*/lastgood-{RELEASE}-*.whl"))
