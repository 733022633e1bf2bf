"""Untrusted data is never unpickled: our modules do not use pickle, and it is disabled in the Raft library."""

import ast
from pathlib import Path
from types import ModuleType

import pytest

from lastgood_server.cluster.consensus import guard
from lastgood_server.wal.checks import FailStop
from tests.tidy.syntax import nodes_of

ROOT = Path(__file__).resolve().parents[2]
SOURCES = sorted(
    path for package in ("sdk/lastgood", "wal", "node", "cluster", "tools") for path in (ROOT / package).rglob("*.py")
)
MODULES = {"pickle", "cPickle", "_pickle", "marshal", "shelve", "dill", "cloudpickle", "joblib", "yaml", "copyreg"}
CALLS = {"eval", "exec", "__import__"}
LOADERS = {("np", "load"), ("numpy", "load"), ("pandas", "read_pickle")}


def runs_foreign_bytes(source: str) -> list[str]:
    """Where a module could turn bytes into objects of any kind, or run them."""
    found = []
    for node in nodes_of(source):
        if isinstance(node, ast.Import | ast.ImportFrom):
            names = [name.name for name in node.names] + [getattr(node, "module", None) or ""]
            found += [f"line {node.lineno} imports {name}" for name in names if name.split(".")[-1] in MODULES]
        elif isinstance(node, ast.Call):
            called = node.func
            if isinstance(called, ast.Name) and called.id in CALLS:
                found.append(f"line {node.lineno} calls {called.id}")
            if isinstance(called, ast.Attribute) and (getattr(called.value, "id", ""), called.attr) in LOADERS:
                found.append(f"line {node.lineno} calls {called.attr}")
            found += [f"line {node.lineno} allow_pickle" for word in node.keywords if word.arg == "allow_pickle"]
    return found


# The first runs the library's own file, whose hash was compared before: tests/unit/cluster/consensus/test_guard.py. The
# others have YAML taken apart into text, and make no objects of it: test_yaml_is_parsed_without_constructing_objects.
ALLOWED = {"cluster/consensus/guard.py": 1, "tools/desired.py": 1, "tools/json_nodes.py": 1}


def test_no_module_can_unpickle() -> None:
    found = {str(path.relative_to(ROOT)): runs_foreign_bytes(path.read_text()) for path in SOURCES}
    assert {name: len(ways) for name, ways in found.items() if ways} == ALLOWED, found


@pytest.mark.parametrize(
    ("path", "names"),
    [
        ("tools/desired.py", "compose_all SafeLoader Node ScalarNode SequenceNode YAMLError MarkedYAMLError"),
        ("tools/json_nodes.py", "Mark Node ScalarNode SequenceNode MappingNode"),
    ],
)
def test_yaml_is_parsed_without_constructing_objects(path: str, names: str) -> None:
    tree = ast.parse((ROOT / path).read_text(encoding="utf-8"))
    used = {
        node.attr for node in ast.walk(tree) if isinstance(node, ast.Attribute) and ast.unparse(node.value) == "yaml"
    }
    assert used == set(names.split())


def test_check_detects_each_unsafe_deserializer() -> None:
    code = (
        "import pickle\nfrom pysyncobj import pickle\nimport marshal as m\neval('1')\nnp.load(f, allow_pickle=True)\n"
    )
    assert len(runs_foreign_bytes(code)) == 6


@pytest.mark.parametrize("name", ["loads", "load", "Unpickler", "dumps"])
def test_raft_engine_cannot_unpickle(name: str) -> None:
    engine = guard.load_engine(now=lambda: 1.0, random=lambda: 0.5, journal=None)
    with pytest.raises(FailStop, match="pickle"):
        getattr(engine.pickle, name)(b"cos\nsystem\n(S'true'\ntR.")
    modules = [value.__name__ for value in vars(engine).values() if isinstance(value, ModuleType)]
    assert not [name for name in modules if name.endswith("pickle")]
