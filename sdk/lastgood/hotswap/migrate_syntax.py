"""Finds the code that the `migrate` function of the rules uses, from the sources of a version.

All source files share one namespace here. Comments, docstrings, annotations, layout and the version of Python do not
affect the results.
"""

import ast
from collections import defaultdict
from collections.abc import Iterable, Iterator
from functools import lru_cache
from typing import Final, NamedTuple

from lastgood.hotswap.imports import parse_source

MUTATING_METHODS: Final = {"add", "append", "extend", "insert", "register", "setdefault", "update"}
"""Methods with which a module fills a table. Its other top-level calls, such as logging, are not part of `migrate`."""
CONSTRUCTORS: Final = {"__init__", "__new__", "__post_init__"}

type Definitions = dict[str, list[ast.stmt]]
"""Maps each top-level name, and each `Class.member`, to the statements that define or modify it."""


class MigrateSyntax(NamedTuple):
    """The normalized syntax of `migrate` and of the code that it uses."""

    named: str
    """Covers the functions and constants that it names. Stored digests depend on it, so it must never change."""
    strings: frozenset[str]
    """The string literals in that code."""
    used: str
    """Also covers the fields and constructors of the classes that it names, and the calls that fill its tables."""
    possibly_used: str
    """Also covers the classes of the state, and the methods that it may call on an object of one of these classes."""


class _Trace(NamedTuple):
    syntax: str
    strings: frozenset[str]
    names: set[str]
    attributes: set[str]


@lru_cache(maxsize=16)  # many rooms load the same files
def analyze_migrate(texts: tuple[bytes, ...]) -> MigrateSyntax:
    named = _trace(_index_definitions(texts), ["migrate"])
    if not named.names:
        return MigrateSyntax(named.syntax, named.strings, "", "")
    program = _Program([statement for text in texts for statement in parse_source(text).body])
    return MigrateSyntax(named.syntax, named.strings, *program.trace_migrate())


class _Program:
    """Indexes the top-level statements of a version, including their effects on tables and classes."""

    def __init__(self, statements: list[ast.stmt]) -> None:
        self._definitions: Definitions = defaultdict(list)
        self._classes = [statement for statement in statements if isinstance(statement, ast.ClassDef)]
        self._functions = defaultdict[str, list[ast.FunctionDef]](list)  # includes methods
        self._own_names = set[str]()  # excludes modules and what libraries define
        for statement in statements:
            for member in statement.body if isinstance(statement, ast.ClassDef) else [statement]:
                if isinstance(member, ast.FunctionDef):
                    self._functions[member.name].append(member)
            is_definition = isinstance(statement, ast.FunctionDef | ast.ClassDef)
            names = [vars(statement)["name"]] if is_definition else _names_defined_by(statement)
            if not isinstance(statement, ast.Import | ast.ImportFrom):
                self._own_names.update(names)
            if not isinstance(statement, ast.ClassDef):
                for name in names:
                    self._definitions[name].append(statement)
        for statement in statements:
            for name in self._names_modified_at_import(statement):
                is_class = isinstance(statement, ast.ClassDef)
                self._definitions[name].append(ast.Expr(ast.Name(vars(statement)["name"])) if is_class else statement)
        for cls in self._classes:
            for member in cls.body:
                for name in [member.name] if isinstance(member, ast.FunctionDef) else _names_defined_by(member):
                    self._definitions[f"{cls.name}.{name}"].append(_without_binding(member))

    def trace_migrate(self) -> tuple[str, str]:
        """Returns `MigrateSyntax.used` and `MigrateSyntax.possibly_used`."""
        # The defaults of the state's classes change for many reasons, so they are no sign of a new migration.
        state_names = self._state_class_names()
        self._add_construction(cls for cls in self._classes if cls.name not in state_names)
        used = _trace(self._definitions, ["migrate"])
        self._add_construction(cls for cls in self._classes if cls.name in state_names)
        names = {"migrate"}
        while True:
            trace = _trace(self._definitions, names)
            methods = {
                f"{cls.name}.{member.name}"
                for cls in self._classes
                for member in cls.body
                if isinstance(member, ast.FunctionDef)
                and (cls.name in trace.names or cls.name in state_names)
                and (member.name in trace.attributes or (cls.name in trace.names and _is_operator(member.name)))
            }
            if methods <= names:
                return used.syntax, trace.syntax
            names |= methods

    def _add_construction(self, classes: Iterable[ast.ClassDef]) -> None:
        """Makes the name of each class stand for the code that creates an instance."""
        for cls in classes:
            header = [ast.Constant(cls.name), *cls.bases, *cls.decorator_list, *(item.value for item in cls.keywords)]
            self._definitions[cls.name].append(ast.Expr(ast.Tuple(header)))
            self._definitions[cls.name] += [
                _without_binding(member)
                for member in cls.body
                if not isinstance(member, ast.Expr | ast.Pass | ast.AsyncFunctionDef)
                and (not isinstance(member, ast.FunctionDef) or member.name in CONSTRUCTORS)
            ]

    def _state_class_names(self) -> set[str]:
        """Returns the names that `CODEC` reaches through assignments, base classes and the types of fields."""
        names, pending_names = set[str](), ["CODEC"]
        while pending_names:
            if (name := pending_names.pop()) in names:
                continue
            names.add(name)
            parts: list[ast.AST] = [*self._definitions.get(name, ())]
            for cls in self._classes:
                if cls.name == name:
                    parts += [*cls.bases, *(item.annotation for item in cls.body if isinstance(item, ast.AnnAssign))]
            nodes = (node for part in parts if not isinstance(part, ast.FunctionDef) for node in ast.walk(part))
            pending_names += (_last_name(node) for node in nodes if isinstance(node, ast.Name | ast.Attribute))
        return names

    def _names_modified_at_import(self, statement: ast.stmt) -> set[str]:
        """Returns the top-level names whose objects the calls and decorators of a statement modify."""
        names, pending_callees = set[str](), list[str]()
        for callee, arguments, is_decorator in _calls_at_import(statement):
            pending_callees.append(_last_name(callee))
            is_method = isinstance(callee, ast.Attribute) and self._owner_of(callee) != callee.attr
            if is_method and is_decorator:
                names.add(self._owner_of(callee))
            for function in self._functions.get(_last_name(callee), ()):
                modified_names = self._names_modified_by(function)
                bindings = zip(function.args.args, [callee] * is_method + arguments, strict=False)
                names |= {self._owner_of(value) for parameter, value in bindings if parameter.arg in modified_names}
        visited_callees = set[str]()
        while pending_callees:
            if (callee_name := pending_callees.pop()) not in visited_callees:
                visited_callees.add(callee_name)
                for function in self._functions.get(callee_name, ()):
                    names |= self._names_modified_by(function) - _local_names(function)
                    pending_callees += [
                        node.func.id
                        for node in ast.walk(function)
                        if isinstance(node, ast.Call) and isinstance(node.func, ast.Name)
                    ]
        return names & self._own_names

    def _names_modified_by(self, function: ast.FunctionDef) -> set[str]:
        names, local_names = set[str](), _local_names(function)
        for node in ast.walk(function):
            if isinstance(node, ast.Global):
                names.update(node.names)
            elif isinstance(node, ast.Subscript | ast.Attribute) and (
                not isinstance(node.ctx, ast.Load) or _last_name(node) in MUTATING_METHODS
            ):
                names.add(self._owner_of(node, local_names))
        return names

    def _owner_of(self, node: ast.expr, local_names: Iterable[str] = ()) -> str:
        """Returns `TABLE` for both `TABLE[key].append` and `module.TABLE[key]`."""
        attribute = ""
        while isinstance(node, ast.Attribute | ast.Subscript):
            node, attribute = node.value, _last_name(node)
        name = node.id if isinstance(node, ast.Name) else ""
        is_module = name in self._definitions and name not in self._own_names and name not in local_names
        return attribute if is_module else name


def _calls_at_import(statement: ast.stmt) -> Iterator[tuple[ast.expr, list[ast.expr], bool]]:
    """Yields the callee and the arguments of each call outside a function, and whether it is a decorator."""
    pending_nodes: list[ast.AST] = [statement]
    while pending_nodes:
        node = pending_nodes.pop()
        is_main_block = isinstance(node, ast.If) and "__name__" in _names_in(node.test)
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            for item in node.decorator_list:
                yield (item.func, item.args, True) if isinstance(item, ast.Call) else (item, [], True)
        elif not isinstance(node, ast.Lambda) and not is_main_block:
            if isinstance(node, ast.Call):
                yield node.func, node.args, False
            pending_nodes += ast.iter_child_nodes(node)


def _local_names(function: ast.FunctionDef) -> set[str]:
    nodes = list(ast.walk(function))
    names = {node.arg for node in nodes if isinstance(node, ast.arg)}
    names |= {node.id for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)}
    return names.difference(*(node.names for node in nodes if isinstance(node, ast.Global)))


def _without_binding(member: ast.stmt) -> ast.stmt:
    """Keeps the name of a field, such as `tick`, from being taken for a use of the top-level name."""
    if not isinstance(member, ast.Assign | ast.AnnAssign):
        return member
    return ast.Expr(ast.Tuple([*map(ast.Constant, _names_defined_by(member)), member.value or ast.Constant(...)]))


def _is_operator(method_name: str) -> bool:
    return method_name.startswith("__") and method_name.endswith("__") and method_name != "__repr__"


def _last_name(node: ast.expr) -> str:
    return node.id if isinstance(node, ast.Name) else node.attr if isinstance(node, ast.Attribute) else ""


def _trace(definitions: Definitions, names: Iterable[str]) -> _Trace:
    """Collects the definitions of these names, and of everything that they use."""
    pending_names = list(names)
    visited_names = set[str]()
    syntax = set[str]()
    strings = set[str]()
    attributes = set[str]()
    while pending_names:
        if (name := pending_names.pop()) in visited_names or name not in definitions:
            continue
        visited_names.add(name)
        for statement in definitions[name]:
            if isinstance(statement, ast.Import | ast.ImportFrom):
                pending_names += [alias.name for alias in statement.names if alias.asname == name]
                continue
            nodes = list(ast.walk(_AnnotationStripper().visit(statement)))
            syntax.add(repr([(type(node).__name__, _scalar_fields(node)) for node in nodes]))
            strings |= {node.value for node in nodes if isinstance(node, ast.Constant) and isinstance(node.value, str)}
            attributes |= {node.attr for node in nodes if isinstance(node, ast.Attribute)}
            pending_names += _names_used_by(statement, nodes, definitions)
    return _Trace(repr(sorted(syntax)), frozenset(strings), visited_names, attributes)


def _index_definitions(texts: tuple[bytes, ...]) -> Definitions:
    """Indexes the statements for `MigrateSyntax.named`."""
    definitions: Definitions = {}
    for text in texts:
        for statement in parse_source(text).body:
            if isinstance(statement, ast.ClassDef):
                # Changes to a class are the codec's concern. Only members used by name count, as in `Game.from_old`.
                for member in statement.body:
                    for name in _names_defined_by(member):
                        definitions.setdefault(f"{statement.name}.{name}", []).append(member)
            else:
                for name in _names_defined_by(statement):
                    definitions.setdefault(name, []).append(statement)
    return definitions


class _AnnotationStripper(ast.NodeTransformer):
    """Removes docstrings and annotations."""

    def visit_AnnAssign(self, node: ast.AnnAssign) -> ast.AST:
        return ast.Pass() if node.value is None else ast.Assign([node.target], node.value)

    def visit_arg(self, node: ast.arg) -> ast.AST:
        return ast.arg(node.arg)

    def visit_FunctionDef(self, node: ast.FunctionDef) -> ast.AST:
        node.returns = None
        node.body = [
            statement
            for statement in node.body
            if not (isinstance(statement, ast.Expr) and isinstance(statement.value, ast.Constant))
        ]
        return self.generic_visit(node)


def _names_used_by(statement: ast.stmt, nodes: list[ast.AST], definitions: Definitions) -> set[str]:
    """Returns the names that a statement takes from its module, or from other modules and classes."""
    used_names = set(_names_in(nodes[0]))
    if isinstance(statement, ast.FunctionDef):
        local_names = {node.arg for node in nodes if isinstance(node, ast.arg)}
        local_names |= {node.id for node in nodes if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)}
        used_names = (used_names - local_names) | set(_names_in(statement.args))
    imported_names = {
        name for node in nodes if isinstance(node, ast.Import | ast.ImportFrom) for name in _names_defined_by(node)
    }
    for node in nodes:
        if isinstance(node, ast.Attribute):
            owners = _names_in(node.value)
            used_names |= {f"{owner}.{node.attr}" for owner in owners}
            if imported_names.intersection(owners) or _is_module(node.value, definitions):
                used_names.add(node.attr)
    return used_names


def _names_defined_by(statement: ast.stmt) -> list[str]:
    """Returns the names that a statement may define or modify."""
    if isinstance(statement, ast.Import | ast.ImportFrom):
        return [alias.asname or alias.name.partition(".")[0] for alias in statement.names]
    if isinstance(statement, ast.FunctionDef):
        return [statement.name, *_names_in(*statement.decorator_list)]
    if isinstance(statement, ast.Assign):
        return _names_in(*statement.targets)
    if isinstance(statement, ast.AnnAssign | ast.AugAssign):
        return _names_in(statement.target)
    if isinstance(statement, ast.Expr):
        callee = getattr(statement.value, "func", None)
        return _names_in(callee) if isinstance(callee, ast.Attribute) and callee.attr in MUTATING_METHODS else []
    children = [] if isinstance(statement, ast.ClassDef) else ast.iter_child_nodes(statement)
    return [name for child in children if isinstance(child, ast.stmt) for name in _names_defined_by(child)]


def _is_module(node: ast.expr, definitions: Definitions) -> bool:
    return any(
        isinstance(statement, ast.Import | ast.ImportFrom)
        for name in _names_in(node)
        for statement in definitions.get(name, ())
    )


def _names_in(*nodes: ast.AST) -> list[str]:
    return [descendant.id for node in nodes for descendant in ast.walk(node) if isinstance(descendant, ast.Name)]


def _scalar_fields(node: ast.AST) -> list[object]:
    return [value for _, value in ast.iter_fields(node) if value is not None and not isinstance(value, ast.AST | list)]
