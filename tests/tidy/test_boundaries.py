"""Enforces the package boundaries in docs/internals/architecture.md, including imports that only annotations use."""

import ast
import re
from functools import cache
from pathlib import Path

from tests.tidy.syntax import nodes_of

ROOT = Path(__file__).resolve().parents[2]
PACKAGES = {"sdk/lastgood": "lastgood"} | {
    name: f"lastgood_server.{name}" for name in ("wal", "node", "cluster", "tools")
}
FILES = {
    ".".join((package, *path.relative_to(ROOT / folder).with_suffix("").parts)).removesuffix(".__init__"): path
    for folder, package in PACKAGES.items()
    for path in (ROOT / folder).rglob("*.py")
}
CIRCLE_FILES_MAX = 9
NODE_MODULES_MAX = 15


def inside(*parts):
    found = {name for name in FILES for part in parts if f"{name}.".startswith(f"lastgood_server.{part}.")}
    assert found
    return found


@cache
def read(name):
    """Returns the modules that a module imports, and the names and attributes that it uses."""
    modules, words = set(), set()
    for node in nodes_of(FILES[name].read_text()):
        if isinstance(node, ast.ImportFrom):
            modules |= {full if (full := f"{node.module}.{one.name}") in FILES else node.module for one in node.names}
        elif isinstance(node, ast.Import):
            modules |= {one.name for one in node.names}
        elif isinstance(node, ast.Name | ast.Attribute):
            words.add(node.id if isinstance(node, ast.Name) else node.attr)
    return modules & FILES.keys() - {name, "lastgood"}, words  # the package only gathers the public names


def imported_by(names):
    return {other for name in names for other in read(name)[0]}


def using(words, names):
    return {name for name in names if read(name)[1] & words}


@cache
def reached(name):
    seen, new = set(), {name}
    while new := imported_by(new) - seen:
        seen |= new
    return seen


def test_service_does_not_access_the_registry():
    assert using({"registry", "Registry", "applier"}, inside("cluster.service", "cluster.api")) == set()


def test_service_imports_few_modules_of_the_node():
    found = imported_by(inside("cluster.service", "cluster.api")) & inside("node")
    assert 0 < len(found) <= NODE_MODULES_MAX, sorted(found)


def test_no_handler_receives_all_node_components():
    assert using({"NodeParts"}, FILES) == inside(
        "cluster.runtime", "cluster.service.service", "cluster.service.handlers"
    )


def test_readers_and_writers_do_not_know_which_spaces_are_packed():
    readers = inside(
        "node.reads",
        "node.rollback",
        "cluster.storage",
        "cluster.archive",
        "cluster.integrity",
        "cluster.runtime",
        "cluster.gauges",
    )
    assert (
        using(
            {"Packed", "PackedSummary", "last_packed", "get_unpacked", "objects"},
            readers | inside("node.apply", "node.writes"),
        )
        == set()
    )


def test_import_cycles_are_small():
    circles = ([one for one in reached(name) if name in reached(one)] for name in FILES)
    largest = max(circles, key=len)
    assert len(largest) <= CIRCLE_FILES_MAX, sorted(largest)


def test_node_imports_no_optional_sdk_feature():
    addition = re.compile(r"lastgood\.(routes|client|hotswap|arena|sqlite)")
    assert list(filter(addition.match, imported_by(inside("node")))) == []


def test_sdk_tests_do_not_import_the_server():
    """The installation tests run them in an environment that has only the SDK."""
    paths = (ROOT / "tests" / "unit" / "sdk").rglob("*.py")
    server_import = re.compile(r"^\s*(from|import) lastgood_server\b", re.MULTILINE)
    assert [path.name for path in paths if server_import.search(path.read_text())] == []
