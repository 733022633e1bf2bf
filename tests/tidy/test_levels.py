"""Apply depends only on the cluster's feature level, never on the level that the running build supports."""

import ast
from pathlib import Path

import pytest

from tests.tidy.syntax import nodes_of

NODE = Path(__file__).resolve().parents[2] / "node"
KNOW = {"levels.py", "recovery.py"}  # the second refuses the state of a newer cluster
OF_THE_BUILD = {"LEVEL", "RELEASE", "THIS_BUILD", "levels", "require_level"}


def taken(source: str) -> set[str]:
    """Names that tell what this build can do, as far as the source imports them."""
    imports = [node for node in nodes_of(source) if isinstance(node, ast.Import | ast.ImportFrom)]
    return {name.name.rpartition(".")[2] for node in imports for name in node.names} & OF_THE_BUILD


@pytest.mark.parametrize("path", sorted(NODE.rglob("*.py")), ids=lambda path: path.name)
def test_apply_does_not_import_the_level_of_the_build(path: Path) -> None:
    assert path.name in KNOW or not taken(path.read_text(encoding="utf-8"))


def test_check_detects_imports_of_the_build_level() -> None:
    assert taken("from lastgood_server.node.log.levels import FIRST_BUILD, THIS_BUILD") == {"THIS_BUILD"}
    assert (
        taken("from lastgood_server.node.log import levels")
        == taken("import lastgood_server.node.log.levels")
        == {"levels"}
    )
