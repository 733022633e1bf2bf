"""Makes the lazy imports of a version go through its own `__import__` (see `loading.py`).

Python 3.15 serves a lazy import directly from `sys.modules` if it can, and would find the original of a module there
instead of the version's copy.
"""

import ast
import sys
from collections.abc import Collection
from copy import copy
from importlib.util import resolve_name
from typing import Final

from lastgood.hotswap.imports import ALIAS_PREFIX

DEFERRED_PREFIX: Final = f"{ALIAS_PREFIX}deferred__"
"""Makes a name differ from all those in `sys.modules`. The version's `__import__` removes it."""
_EAGER_SCOPES: Final = (ast.FunctionDef, ast.AsyncFunctionDef, ast.ClassDef, ast.Try, ast.TryStar)


class ImportRewriter(ast.NodeTransformer):
    """Rewrites all imports from `top_packages`, because any import is lazy with `__lazy_modules__` or an option.

    For a copy of a module, `package` is the package of the original.
    """

    def __init__(self, top_packages: Collection[str], package: str | None) -> None:
        self._top_packages = top_packages
        self._package = package
        self._may_be_lazy = True
        self._has_filter = vars(sys)["get_lazy_imports_filter"]() is not None  # what it rejects bypasses `__import__`

    def generic_visit(self, node: ast.AST) -> ast.AST:
        outer_may_be_lazy = self._may_be_lazy
        self._may_be_lazy &= not isinstance(node, _EAGER_SCOPES)
        super().generic_visit(node)
        self._may_be_lazy = outer_may_be_lazy
        return node

    def visit_ImportFrom(self, node: ast.ImportFrom) -> ast.stmt:
        if node.level > (self._package.count(".") + 1 if self._package else 0):
            return node  # it is relative to the version's own name in `sys.modules`, or invalid
        name = resolve_name("." * node.level + (node.module or ""), self._package)
        if not self._is_affected(name) or node.names[0].name == "*":
            return node
        return _make_eager(node) if self._has_filter else _defer(node, name, node.names, listed_name=name)

    def visit_Import(self, node: ast.Import) -> list[ast.stmt]:
        """Of these, only `import a.b as c` takes an attribute from a module that `sys.modules` may supply."""
        statements: list[ast.stmt] = []
        for alias in node.names:
            statement = copy(node)
            statement.names = [alias]
            package, _, submodule = alias.name.rpartition(".")
            if self._is_affected(alias.name) and self._has_filter:
                statements.append(_make_eager(statement))
            elif self._is_affected(alias.name) and package and alias.asname:
                statements.append(_defer(node, package, [ast.alias(submodule, alias.asname)], listed_name=alias.name))
            else:
                statements.append(statement)
        return statements

    def _is_affected(self, module_name: str) -> bool:
        return self._may_be_lazy and module_name.partition(".")[0] in self._top_packages


def _defer(node: ast.Import | ast.ImportFrom, module_name: str, names: list[ast.alias], listed_name: str) -> ast.stmt:
    """Imports through the prefix. `__lazy_modules__` does not list the prefixed name, so the result checks it."""
    plain_import, lazy_import = (ast.ImportFrom(DEFERRED_PREFIX + module_name, names, 0) for _ in range(2))
    vars(lazy_import)["is_lazy"] = 1
    is_listed = ast.parse(f"{listed_name!r} in globals().get('__lazy_modules__', ())", mode="eval").body
    statement = lazy_import if vars(node).get("is_lazy") else ast.If(is_listed, [lazy_import], [plain_import])
    for part in ast.walk(statement):
        ast.copy_location(part, node)
    return statement


def _make_eager(node: ast.Import | ast.ImportFrom) -> ast.Try:
    """An import inside `try` is never lazy."""
    vars(node)["is_lazy"] = 0
    return ast.fix_missing_locations(ast.copy_location(ast.Try([node], finalbody=[ast.Pass()]), node))
