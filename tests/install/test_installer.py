"""deploy/install.py, with the real pip, a tiny project, and a package index on the loopback interface."""

import os
import subprocess
import sysconfig
import tarfile
import threading
import venv
import zipfile
from collections.abc import Iterator
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from importlib.metadata import distributions
from importlib.util import find_spec
from pathlib import Path
from typing import Final

import pytest

from deploy import install
from tests.tiers import slow_after

OTHER_PYTHON: Final = "cp27-cp27m-linux_x86_64"
DROPPED_CONNECTION: Final = 0
PYPROJECT: Final = """
[build-system]
requires = []
build-backend = "backend"
backend-path = ["."]
[project]
name = "project"
version = "1"
optional-dependencies.optional-tests = ["rare", "common"]
"""
PROJECT_BACKEND: Final = """
import shutil
def build_editable(directory, *_, **__):
    shutil.copy("project-1-py3-none-any.whl", directory)
    return "project-1-py3-none-any.whl"
"""
FAILING_BACKEND: Final = r"""
import pathlib
def prepare_metadata_for_build_wheel(directory, *_, **__):
    pathlib.Path(directory, "core-1.dist-info").mkdir()
    pathlib.Path(directory, "core-1.dist-info/METADATA").write_text("Metadata-Version: 2.1\nName: core\nVersion: 1")
    return "core-1.dist-info"
def build_wheel(*_, **__):
    raise SystemExit("error: command 'cc' failed")
"""


def write_wheel(directory: Path, name: str, version: int, tag: str = "py3-none-any", metadata: str = "") -> None:
    directory.mkdir(parents=True, exist_ok=True)
    with zipfile.ZipFile(directory / f"{name}-{version}-{tag}.whl", "w") as wheel:
        info = f"{name}-{version}.dist-info"
        wheel.writestr(f"{info}/METADATA", f"Metadata-Version: 2.1\nName: {name}\nVersion: {version}\n{metadata}")
        wheel.writestr(f"{info}/WHEEL", f"Wheel-Version: 1.0\nRoot-Is-Purelib: true\nTag: {tag}\n")
        wheel.writestr(f"{info}/RECORD", "")


class Project:
    """A project that needs the package `core` and pins its version 1. It may use `rare` and `common` in tests."""

    def __init__(self, directory: Path) -> None:
        self.root = directory / "project"
        self.index = directory / "index"
        self.venv = directory / "venv"
        self.site_packages = Path(sysconfig.get_path("purelib", "venv", {"base": str(self.venv)}))
        self.failure_statuses: dict[str, int] = {}  # by the path of the request
        metadata = "Provides-Extra: server\nProvides-Extra: dev\nRequires-Dist: core\n"
        write_wheel(self.root, "project", 1, metadata=metadata)
        (self.root / "pyproject.toml").write_text(PYPROJECT)
        (self.root / "backend.py").write_text(PROJECT_BACKEND)
        (self.root / "constraints.txt").write_text("core==1\n")
        self.publish("setuptools", 77)
        # Borrowing the pip of the tests is much faster than installing one.
        venv.create(self.venv, symlinks=True)
        (self.site_packages / "pip").symlink_to(Path(find_spec("pip").origin).parent)
        (self.venv / "bin" / "pip").touch()

    def publish(self, name: str, version: int, tag: str = "py3-none-any") -> None:
        write_wheel(self.index / name, name, version, tag)

    def publish_source_that_fails_to_compile(self) -> None:
        source = self.root.with_name("core-1")
        source.mkdir()
        (source / "pyproject.toml").write_text(PYPROJECT.partition("[project]")[0])
        (source / "backend.py").write_text(FAILING_BACKEND)
        (self.index / "core").mkdir(exist_ok=True)
        with tarfile.open(self.index / "core" / "core-1.tar.gz", "w:gz") as archive:
            archive.add(source, source.name)

    def install(self, *extras: str) -> int:
        return install.main(str(self.venv), *extras)

    def versions(self) -> dict[str, str]:
        installed = {package.name: package.version for package in distributions(path=[str(self.site_packages)])}
        return {name: version for name, version in installed.items() if name not in ("project", "setuptools")}


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Project]:
    project = Project(tmp_path)

    class Index(SimpleHTTPRequestHandler):
        def do_GET(self) -> None:
            status = project.failure_statuses.get(self.path)
            if status is None:
                super().do_GET()
            elif status != DROPPED_CONNECTION:
                self.send_error(status)

        def log_message(self, *_: object) -> None:
            pass

    for name in [name for name in os.environ if name.startswith("PIP_") or name == "PINS"]:
        monkeypatch.delenv(name)
    monkeypatch.setattr(install, "ROOT", project.root)
    monkeypatch.setattr(install, "PIP_REQUIREMENT", "setuptools")
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(Index, directory=project.index)) as server:
        monkeypatch.setenv("PIP_INDEX_URL", f"http://127.0.0.1:{server.server_port}")
        monkeypatch.setenv("PIP_CONFIG_FILE", os.devnull)
        monkeypatch.setenv("PIP_NO_CACHE_DIR", "1")
        monkeypatch.setenv("PIP_RETRIES", "0")
        monkeypatch.setenv("PIP_TIMEOUT", "120")
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        monkeypatch.delenv("SSL_CERT_FILE")
        thread = threading.Thread(target=server.serve_forever)
        thread.start()
        yield project
        server.shutdown()
        thread.join()


@pytest.mark.slow
@pytest.mark.parametrize(("pins", "version"), [("preferred", "1"), ("none", "2")])
def test_available_pins_are_used_unless_they_are_disabled(project, monkeypatch, pins, version):
    monkeypatch.setenv("PINS", pins)
    project.publish("core", 1)
    project.publish("core", 2)
    assert project.install() == 0
    assert project.versions() == {"core": version}


@pytest.mark.slow
def test_pin_without_a_wheel_falls_back_to_the_ranges(project, capsys):
    project.publish("core", 1, OTHER_PYTHON)
    project.publish_source_that_fails_to_compile()
    project.publish("core", 2)
    assert project.install() == 0
    assert project.versions() == {"core": "2"}
    assert f"the pinned version of core is unavailable for {install.PYTHON}" in capsys.readouterr().out


@pytest.mark.slow
def test_package_that_may_be_compiled_keeps_its_pin(project, monkeypatch, capsys):
    monkeypatch.setattr(install, "COMPILED_PACKAGES", ("core",))
    project.publish_source_that_fails_to_compile()
    project.publish("core", 2)
    assert project.install() != 0
    assert "could not compile it" in capsys.readouterr().err


@pytest.mark.slow
def test_required_pins_never_fall_back(project, monkeypatch, capsys):
    monkeypatch.setenv("PINS", "required")
    project.publish("core", 2)
    assert project.install() != 0
    assert project.versions() == {}
    assert "PINS=preferred" in capsys.readouterr().err


@pytest.mark.parametrize("status", slow_after(1, [DROPPED_CONNECTION, 403, 503]))
def test_network_error_never_falls_back(project, monkeypatch, capsys, status):
    """A second source has another version, which a fallback would install."""
    write_wheel(project.root / "wheels", "core", 2)
    monkeypatch.setenv("PIP_FIND_LINKS", str(project.root / "wheels"))
    project.publish("core", 1)
    project.failure_statuses["/core/"] = status
    assert project.install() != 0
    assert project.versions() == {}
    assert "A package index failed" in capsys.readouterr().err


@pytest.mark.slow
def test_missing_compiler_is_reported_with_both_remedies(project, monkeypatch, capsys):
    monkeypatch.setenv("CC", "no-such-compiler")
    project.publish_source_that_fails_to_compile()
    assert project.install() != 0
    errors = capsys.readouterr().err
    assert "no wheel of core" in errors and "build-essential" in errors and "make PYTHON=" in errors


@pytest.mark.slow
def test_unavailable_optional_tool_is_omitted_and_keeps_the_pins(project, capsys):
    for name, version in ("core", 1), ("core", 2), ("common", 1):
        project.publish(name, version)
    assert project.install("dev") == 0
    assert project.versions() == {"core": "1", "common": "1"}
    assert "rare is unavailable" in capsys.readouterr().out


@pytest.mark.slow
def test_environment_of_another_python_is_replaced(project):
    other_library = project.site_packages.parent.with_name("python3.0")
    project.site_packages.parent.rename(other_library)
    assert install.Installer(project.venv, "preferred").create_environment().status == 0
    assert not other_library.exists()
    subprocess.run([project.venv / "bin" / "pip", "--version"], check=True)
