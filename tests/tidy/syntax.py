"""Parsed source code, shared by the checks in this directory so that each file is parsed only once."""

import ast
from functools import cache


@cache
def nodes_of(source: str) -> tuple[ast.AST, ...]:
    """Returns all nodes of the syntax tree."""
    return tuple(ast.walk(ast.parse(source)))
