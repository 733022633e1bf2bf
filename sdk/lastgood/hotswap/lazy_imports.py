"""Makes the lazy imports of a version go through its own `__import__` (see `loading.py`).

Python 3.15 serves a lazy import directly from `sys.modules` if it can, and would find the original of a module there
instead of the version's copy.
"""

import ast
import sys
from collections.abc import Collection
from importlib.util import resolve_name
from typing import Final

from lastgood.hotswap.imports import ALIAS_PREFIX

DEFERRED_PREFIX: Final = f"{ALIAS_PREFIX}deferred__"
"""Makes a name differ from all those in `sys.modules`. The version's `__import__` removes it."""


class ImportRewriter(ast.NodeTransformer):
    """Rewrites all imports from `top_packages`, because any import is lazy with `__lazy_modules__` or an option.

    For a copy of a module, `package` is the package of the original.
    """

    def __init__(self, top_packages: Collection[str], package: str | None) -> None:
        self._top_packages = top_packages
        self._package = package

    def visit_ImportFrom(self, node: ast.ImportFrom) -> ast.AST:
        if node.level > (self._package.count(".") + 1 if self._package else 0):
            return node  # it is relative to the version's own name in `sys.modules`, or invalid
        name = resolve_name("." * node.level + (node.module or ""), self._package)
        if name.partition(".")[0] not in self._top_packages:
            return node
        if vars(sys)["get_lazy_imports_filter"]() is not None:  # an import that it rejects bypasses `__import__`
            return _make_eager(node)
        node.module, node.level = DEFERRED_PREFIX + name, 0
        return node

    def visit_Import(self, node: ast.Import) -> ast.AST:
        """The import becomes eager, because a prefix would change the name that it binds."""
        is_affected = any(alias.name.partition(".")[0] in self._top_packages for alias in node.names)
        return _make_eager(node) if is_affected else node


def _make_eager(node: ast.Import | ast.ImportFrom) -> ast.Try:
    """An import inside `try` is never lazy."""
    vars(node)["is_lazy"] = 0
    return ast.fix_missing_locations(ast.copy_location(ast.Try([node], finalbody=[ast.Pass()]), node))
