"""Installs the package as users do: with pip, into a fresh virtual environment, without a compiler or a checkout."""

import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any, Final

import pytest

ROOT: Final = Path(__file__).resolve().parents[2]
# What a user may well have in the folder that PYTHONPATH names.
STRANGERS: Final = ("cluster.py", "tools.py", "node.py", "wal.py", "chaos.py", "tests/__init__.py")
PIP_S: Final = 900.0


class Venv:
    """A virtual environment in `folder`, made with `python`."""

    def __init__(self, folder: Path, python: str = sys.executable) -> None:
        self.folder = folder
        self.python = folder / "bin" / "python"
        self.lastgood = folder / "bin" / "lastgood"
        self.run(python, "-m", "venv", "--without-pip", str(folder))

    def pip(self, *words: object) -> None:
        """Runs this environment's pip for that one: a pip of its own takes longer to install than most packages."""
        self.run(sys.executable, "-m", "pip", "--python", self.python, "--quiet", "--no-input", *words)

    def install(self, *packages: str) -> None:
        self.pip("install", "--no-compile", *packages)  # most modules are never imported

    def run(self, *command: object, status: int = 0, **options: Any) -> subprocess.CompletedProcess[str]:
        """From an empty folder, with strangers on PYTHONPATH. Fails unless it ends with `status`."""
        empty = self.folder.with_name(f"{self.folder.name}-cwd")
        empty.mkdir(exist_ok=True)
        words = list(map(str, command))
        given = {"cwd": empty, "env": self.environ(), "timeout": PIP_S, **options}
        done = subprocess.run(words, capture_output=True, text=True, check=False, **given)
        assert done.returncode == status, f"{' '.join(words)}: {done.returncode}\n{done.stdout}{done.stderr}"
        return done

    def environ(self) -> dict[str, str]:
        strangers = self.folder.with_name("strangers")
        for name in STRANGERS:
            path = strangers / name
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(f"raise RuntimeError('this is the user\\'s own {name}')\n")
        return {
            **os.environ,
            "PYTHONPATH": str(strangers),
            "XDG_STATE_HOME": str(self.folder.with_name(f"{self.folder.name}-state")),
            "PYTHONDONTWRITEBYTECODE": "",
            "CC": "false",
            "CXX": "false",
        }


@pytest.fixture
def venv(tmp_path: Path) -> Callable[..., Venv]:
    """venv(name, python=…) makes one."""
    return lambda name, **options: Venv(tmp_path / name, **options)


@pytest.fixture(scope="session")
def clone(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A repository of its own with what is here now, committed or not."""
    if shutil.which("git") is None:
        pytest.skip("git is not installed")
    if not (ROOT / ".git").exists():
        pytest.skip("the source directory is not a git checkout")
    folder = tmp_path_factory.mktemp("clone")

    def git(where: Path, *words: str) -> str:
        return subprocess.run(["git", *words], cwd=where, capture_output=True, text=True, check=True).stdout

    for name in git(ROOT, "ls-files", "--cached", "--others", "--exclude-standard", "-z").split("\0"):
        if name and os.path.lexists(ROOT / name):
            (folder / name).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy2(ROOT / name, folder / name, follow_symlinks=False)
    git(folder, "init", "--quiet")
    for setting in ("core.compression", "pack.window"):  # each install would pack all of it anew
        git(folder, "config", setting, "0")
    git(folder, "add", "--all")
    who: Sequence[str] = ("-c", "user.name=test", "-c", "user.email=test@localhost")
    git(folder, *who, "commit", "--quiet", "--message", "as it is")
    return folder
