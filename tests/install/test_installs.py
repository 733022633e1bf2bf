"""Each installation method produces a working installation."""

import re
import shlex
import shutil
import tarfile
import zipfile
from collections.abc import Callable
from pathlib import Path

import pytest

from tests.install.conftest import Venv
from tests.tiers import slow_after

pytestmark = pytest.mark.timeout(1800)  # a registry may be slow

SERVER = ("wal", "node", "cluster", "tools", "chaos")
CLIENT = """
import importlib.util, lastgood, lastgood.sync
print(lastgood.connect.__name__, importlib.util.find_spec("click"), importlib.util.find_spec("numpy"))
"""


@pytest.mark.slow
@pytest.mark.parametrize("where", ["git", "sdk"])
def test_client_installs_without_the_server(where: str, venv: Callable[..., Venv], clone: Path) -> None:
    made = venv("client")
    made.install(f"git+file://{clone}" if where == "git" else str(clone / "sdk"))
    assert made.run(made.python, "-c", CLIENT).stdout == "connect None None\n"
    if where == "git":
        refused = made.run(made.lastgood, "up", status=2).stderr.splitlines()
        assert len(refused) == 1 and "pip install 'lastgood[server]'" in refused[0]


@pytest.mark.cluster
@pytest.mark.parametrize("versions", slow_after(1, ["pinned", "newest"]))
def test_installed_server_passes_the_demo(
    versions: str, venv: Callable[..., Venv], clone: Path, tmp_path: Path
) -> None:
    """The demo starts nodes, saves, rolls back through the CLI, and checks each step."""
    made = venv("server")
    pins = [f"--{option}={clone / 'constraints.txt'}" for option in ("constraint", "build-constraint")]
    made.install(f"lastgood[server] @ git+file://localhost{clone}", *(pins if versions == "pinned" else []))
    shown = made.run(made.lastgood, "demo", env={**made.environ(), "TMPDIR": str(tmp_path)})
    assert "\nevery check held" in shown.stdout


@pytest.mark.slow
def test_production_installation_has_the_tested_versions(
    venv: Callable[..., Venv], clone: Path, tmp_path: Path
) -> None:
    """Runs the manual's commands that build and install the wheels."""
    made = venv("production")
    manual = (clone / "docs/install.md").read_text(encoding="utf-8").replace("/path/to/clone", str(clone))
    commands = re.findall(
        r"^(?:\S*/pip|python\S* -m pip|cp) (.*)", manual.replace("wheels", f"{tmp_path}/wheels"), re.M
    )
    build, copy, install = map(shlex.split, commands)
    made.pip(*build)
    shutil.copy(*copy)
    made.pip(*install, "--no-compile")
    script = "from importlib.metadata import distributions\nfor d in distributions(): print(f'{d.name}=={d.version}')"
    installed = made.run(made.python, "-c", script).stdout.lower().replace("_", "-").split()
    pinned = (clone / "constraints.txt").read_text().lower().replace("_", "-").split()
    assert [package.partition("==")[0] for package in installed if package not in pinned] == ["lastgood"]


@pytest.mark.slow
def test_distributions_contain_only_the_code(venv: Callable[..., Venv], clone: Path, tmp_path: Path) -> None:
    """A wheel built from the source distribution must match one built from the repository."""
    made = venv("build")
    made.install("setuptools>=77")
    sdist = "from setuptools import build_meta; import sys; print(build_meta.build_sdist(sys.argv[1]))"
    name = made.run(made.python, "-c", sdist, tmp_path, cwd=clone).stdout.split()[-1]
    with tarfile.open(tmp_path / name) as packed:
        tops = {member.name.partition("/")[2].partition("/")[0] for member in packed.getmembers()}
        assert not [member.name for member in packed.getmembers() if member.issym()]
    assert tops == {"", "LICENSE", "PKG-INFO", "README.md", "pyproject.toml", "setup.cfg", "src"}
    found = []
    for source in (clone, tmp_path / name):
        folder = tmp_path / f"from-{source.name}"
        made.pip("wheel", "--no-deps", "--wheel-dir", folder, source)
        (wheel,) = folder.glob("*.whl")
        found.append({entry for entry in zipfile.ZipFile(wheel).namelist() if "dist-info" not in entry})
    assert found[0] == found[1]
    modules = {f"lastgood_server/{path.relative_to(clone)}" for part in SERVER for path in (clone / part).rglob("*.py")}
    assert modules <= found[0]
    sources = {str(path.relative_to(clone / "src")) for path in (clone / "src").rglob("*")}
    assert "lastgood_server/tools/lastgood.service" in found[0] and "lastgood_server/chaos/machines/shim.c" in found[0]
    assert not [entry for entry in found[0] if not entry.startswith(("lastgood/", "lastgood_server/"))], sources
