"""Checks the source for banned calls, long functions and machine-specific paths."""

import ast
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.tidy.syntax import nodes_of

ROOT = Path(__file__).resolve().parents[2]
PACKAGES = ["sdk/lastgood", "wal", "node", "cluster", "tools", "chaos"]
FUNCTION_LINES_MAX = 100
SOURCES = sorted(path for package in PACKAGES for path in (ROOT / package).rglob("*.py"))


def banned(source: str, path: str) -> list[str]:
    found = []
    for node in nodes_of(source):
        line = getattr(node, "lineno", 0)
        if isinstance(node, ast.Import | ast.ImportFrom):
            names = [name.name for name in node.names] + [getattr(node, "module", None) or ""]
            if "pickle" in names and "cluster/consensus" not in path and "chaos/sim" not in path:
                found.append(f"{path}:{line} pickle outside the adapter")
        elif (
            isinstance(node, ast.Attribute)
            and isinstance(node.value, ast.Name)
            and (node.value.id, node.attr) in {("time", "time"), ("random", "random"), ("time", "sleep")}
            and path.startswith(("wal/", "node/"))
        ):
            found.append(f"{path}:{line} {node.value.id}.{node.attr}: clock and chance come in as arguments")
    return found


def test_source_has_no_banned_calls() -> None:
    assert [found for path in SOURCES for found in banned(path.read_text(), str(path.relative_to(ROOT)))] == []


def test_child_processes_do_not_import_from_the_working_directory() -> None:
    """Without `-P`, a user's file such as `token.py` would replace a module of the standard library."""
    unsafe_call = re.compile(r'sys\.executable,\s*"-[mc]"')
    assert [path for path in SOURCES if unsafe_call.search(path.read_text())] == []


def test_functions_stay_within_the_line_limit() -> None:
    long = [
        f"{path}:{node.lineno} {node.name} has {node.end_lineno - node.lineno + 1} lines"
        for path in SOURCES
        for node in nodes_of(path.read_text())
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
        and node.end_lineno is not None
        and node.end_lineno - node.lineno + 1 > FUNCTION_LINES_MAX
    ]
    assert long == []


def test_check_detects_banned_calls() -> None:
    code = "import pickle\nimport time\ntime.time()\n"
    assert len(banned(code, "node/wrong.py")) == 2


def test_files_contain_no_machine_specific_paths() -> None:
    """The paths and hosts of a developer's machine mean nothing to a reader."""
    if shutil.which("git") is None:
        pytest.skip("git is not installed")
    listed = subprocess.run(["git", "ls-files"], cwd=ROOT, capture_output=True, text=True, check=False)
    if listed.returncode != 0:
        pytest.skip("not a git checkout: nothing to list")
    marks = ["/" + "work/", "/" + "farm/", "extra-" + "index-url"]
    found = []
    for name in listed.stdout.split("\n"):
        path = ROOT / name
        if name and path.is_file() and path.suffix not in {".bin", ".png"}:
            text = path.read_text(encoding="utf-8", errors="replace")
            found += [f"{name}: {mark}" for mark in marks if mark in text]
    assert found == []
