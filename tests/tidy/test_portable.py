"""No code depends on a Linux-specific name that some Python builds lack."""

import ast
from pathlib import Path

from tests.portable import may_lack
from tests.tidy.syntax import nodes_of

ROOT = Path(__file__).resolve().parents[2]
FOLDERS = ("sdk/lastgood", "wal", "node", "cluster", "tools", "chaos", "deploy", "examples")


def needed(source: str) -> list[str]:
    """Names that may be missing, unless the source asks for them by `hasattr`."""
    used: list[tuple[str, str]] = []
    for node in nodes_of(source):
        if isinstance(node, ast.Attribute) and isinstance(node.value, ast.Name):
            used.append((node.value.id, node.attr))
        elif isinstance(node, ast.ImportFrom):
            used += [(node.module or "", one.name) for one in node.names]
    lacking = [(module, name) for module, name in used if may_lack(module, name)]
    return [f"{module}.{name}" for module, name in lacking if f'hasattr({module}, "{name}")' not in source]


def test_linux_specific_names_come_from_one_module() -> None:
    paths = [path for folder in FOLDERS for path in (ROOT / folder).rglob("*.py")]
    found = [f"{path.relative_to(ROOT)}: {name}" for path in paths for name in needed(path.read_text(encoding="utf-8"))]
    assert found == [], "take them from lastgood.process.linux; add names of POSIX to tests/portable.py"


def test_check_detects_linux_specific_names() -> None:
    source = "from fcntl import F_ADD_SEALS\nsocket.TCP_NODELAY, socket.TCP_NOTSENT_LOWAT, os.memfd_create, os.open"
    assert needed(source) == ["fcntl.F_ADD_SEALS", "socket.TCP_NOTSENT_LOWAT", "os.memfd_create"]
