"""Records the versions that have run a state, so that each migration runs once.

A *version* is one release of the rules, which are the module that a host swaps. The *shape* of a state is the
structure that a particular version expects. A *note* is metadata in the header of a saved state.

This module owns the format of the note that hosts and back ends save. See "Lineage" in docs/internals/format.md.
"""

import ast
from collections.abc import Iterable
from functools import lru_cache
from hashlib import blake2b
from typing import Final, NamedTuple
from zlib import crc32

import msgspec
from msgspec.structs import replace

from lastgood.hotswap.imports import parse_source
from lastgood.memento import DamagedMemento, Memento

FORMAT: Final = 1
VERSIONS_MAX: Final = 16
NO_POSITION: Final = -1  # precedes every position in `Lineage.versions`
NAME_CHARS_MAX: Final = 128
MUTATING_METHODS: Final = {"add", "append", "extend", "insert", "register", "setdefault", "update"}
"""Methods with which a module fills a table. Its other top-level calls, such as logging, are not part of `migrate`."""


class VersionIdentity(NamedTuple):
    """Identifies a version of the rules and its `migrate` function across restarts."""

    name: str
    """The name of the version, or "" if it only has an automatic number."""
    is_named_by_caller: bool
    """Whether the name was passed to `load`, rather than taken from `VERSION`."""
    migrate_digest: bytes
    """A digest of `VERSION`, `migrate`, and the functions and constants that `migrate` uses."""
    strings: frozenset[str]
    """The string literals in that code. They show which other versions `migrate` mentions."""
    sources: bytes
    """A digest of all source files of the version."""
    migrate_syntax: str
    """The code that `migrate_digest` covers, without `VERSION`. Empty if the sources do not define `migrate`."""
    migration_digest: bytes
    """A digest of that code and of the methods that it may call."""


class Lineage(msgspec.Struct, frozen=True, array_like=True):
    """Records which code last ran a state, and which migrations the state has been through.

    The fields are stored by position. Release 0.6.0 reads and writes only the first four fields,
    0.7.0 the first ten and 0.13.0 the first thirteen, so new fields must be appended.
    """

    format: int = FORMAT
    last_run: str = ""
    """The version that ran last."""
    last_run_position: int = NO_POSITION
    """The position of `last_run` in `versions`."""
    versions: tuple[tuple[bytes, bytes], ...] = ()
    """The name digest and `VersionIdentity.migrate_digest` of each version that has run the state, oldest first."""
    sources: bytes = b""
    """The `VersionIdentity.sources` of `last_run`, which distinguishes builds that have the same name."""
    shape: str = ""
    """The version whose shape the state has. It is newer than `last_run` after a downgrade. Empty if unknown."""
    migrated_position: int | None = None
    """The position in `versions` of the newest one that migrated the state. Those before it expect an older shape.
    None in a lineage that release 0.6.0 saved."""
    migrated_by: str = ""
    """Name of that version; empty if it has none."""
    mentioned_digests: tuple[bytes, ...] = ()
    """Short digests of the strings in that version's `migrate`, which include the names of older versions."""
    has_mixed_shape: bool = False
    """Whether an older version may have undone a part of `shape`."""
    had_migration_count: bool = False
    """Whether a host or a back end has saved the state with the field `migrations_applied`."""
    doubt: str = ""
    """Why `shape` may be wrong. The next `migrate` is refused unless it mentions `last_run`."""
    payload_crc: int | None = None
    """Checksum of the state as older code saved it, which reveals edits by other clients. Set only within a note."""
    last_migration: bytes = b""
    """The `VersionIdentity.migration_digest` of the last version that ran `migrate` on the state, or created it."""
    last_step: tuple[int, str] | None = None
    """The number and name of the last migration step. It is valid only if `migrations_applied` has that number."""

    @property
    def predates_steps(self) -> bool:
        """Whether a host has saved the state, and none has counted its migration steps yet."""
        return not self.had_migration_count and any(name_digest for name_digest, _ in self.versions)

    @property
    def is_downgraded(self) -> bool:
        """Whether the version that ran last is older than the state's newest migration."""
        return self.migrated_position is not None and self.last_run_position < self.migrated_position

    @property
    def doubt_after_edit(self) -> str:
        """The value of `doubt` after another client has edited the state."""
        if self.doubt or not self.is_downgraded:
            return self.doubt
        return f"another client edited the state while the older version {self.last_run:.40} had it"

    def note_for(self, memento: Memento) -> bytes:
        """Returns the note to save with a state."""
        return bytes(replace(self, payload_crc=crc32(memento.payload)) if self.is_downgraded else self)

    @classmethod
    def from_note(cls, note: bytes, memento: Memento) -> Lineage:
        """Reads the note of a state, which other clients preserve when they edit it. Raises DamagedMemento."""
        lineage = cls.from_bytes(note)
        is_edited = lineage.payload_crc is not None and lineage.payload_crc != crc32(memento.payload)
        return replace(lineage, payload_crc=None, doubt=lineage.doubt_after_edit if is_edited else lineage.doubt)

    @classmethod
    def from_bytes(cls, note: bytes) -> Lineage:
        """Decodes a note. Raises DamagedMemento."""
        try:
            lineage = msgspec.msgpack.decode(note, type=cls)
        except msgspec.DecodeError as error:
            raise DamagedMemento(f"the version history of the state can't be read: {error}") from error
        if lineage.format != FORMAT or not 0 <= lineage.last_run_position < len(lineage.versions):
            raise DamagedMemento(f"the version history has format {lineage.format}; this library reads format {FORMAT}")
        return lineage

    def __bytes__(self) -> bytes:
        return msgspec.msgpack.encode(self)

    def position_of(self, identity: VersionIdentity) -> int | None:
        """Returns the position of a version in `versions`, or None if it has never run the state."""
        for position, (name_digest, migrate_digest) in enumerate(self.versions):
            has_same_name = name_digest == digest(identity.name)
            matches_by_code = migrate_digest == identity.migrate_digest and (
                has_same_name or not identity.is_named_by_caller
            )
            matches_by_name = has_same_name and not migrate_digest  # it saved the state without a lineage
            if matches_by_code or matches_by_name:
                return position
        return None

    def was_last_migrated_like(self, identity: VersionIdentity) -> bool:
        """Returns whether the state's last migration had the code of this version's `migrate`."""
        if not identity.migrate_syntax:
            return False
        if self.last_migration:
            return self.last_migration == identity.migration_digest
        # Release 0.13.0 stores only a digest that includes the `VERSION`, which is usually the version's name.
        position = self.migrated_position
        if position is None or not 0 <= position < len(self.versions):
            return False
        name_digest, migrate_digest = self.versions[position]
        if self.migrated_by and any(earlier_name == name_digest for earlier_name, _ in self.versions[:position]):
            return False  # its `migrate` appeared in a restart under the same name, and has not run
        declared_versions = (None, self.migrated_by, self.migrated_by.removeprefix("v"))
        return any(digest(repr(version) + identity.migrate_syntax) == migrate_digest for version in declared_versions)

    def was_last_run_by(self, identity: VersionIdentity) -> bool:
        """Returns whether the version that last ran the state has this name."""
        if not identity.name or not self.versions:
            return False
        name_digest, _ = self.versions[self.last_run_position]
        return name_digest == digest(identity.name)


def identify_version(
    texts: Iterable[bytes], declared_version: str | None, caller_version: str | None, version: str
) -> VersionIdentity:
    """Computes the identity of a version from its source code.

    `declared_version` is the module's `VERSION`, `caller_version` was passed to `load`, and `version` is the final
    name.
    """
    texts = tuple(texts)
    syntax, strings, migration_digest = _analyze_migrate(texts)
    name = version if caller_version or declared_version is not None else ""
    sources = blake2b(b"\0".join(texts), digest_size=8).digest()
    migrate_digest = digest(repr(declared_version) + syntax)
    known_syntax = "" if syntax == repr([]) else syntax
    return VersionIdentity(name, bool(caller_version), migrate_digest, strings, sources, known_syntax, migration_digest)


@lru_cache(maxsize=16)  # many rooms load the same files
def _analyze_migrate(texts: tuple[bytes, ...]) -> tuple[str, frozenset[str], bytes]:
    """Returns the syntax and the string literals of `migrate`, and `VersionIdentity.migration_digest`."""
    definitions = _index_definitions(texts)
    methods: dict[str, list[str]] = {}
    for name, statements in definitions.items():
        if "." in name and isinstance(statements[0], ast.FunctionDef):
            methods.setdefault(name.partition(".")[2], []).append(name)
    syntax_with_methods, _ = _trace_migrate(definitions, methods)
    return *_trace_migrate(definitions, methods={}), digest(syntax_with_methods)


def _trace_migrate(definitions: dict[str, list[ast.stmt]], methods: dict[str, list[str]]) -> tuple[str, frozenset[str]]:
    """Returns the normalized syntax and the string literals of `migrate` and of everything that it uses.

    `methods` maps the name of an attribute to the definitions that it may denote, whatever its object is. Comments,
    docstrings, annotations, layout and the version of Python do not affect the result.
    """
    pending_names = ["migrate"]
    visited_names = set[str]()
    syntax = set[str]()
    strings = set[str]()
    while pending_names:
        if (name := pending_names.pop()) in visited_names:
            continue
        visited_names.add(name)
        for statement in definitions.get(name, ()):
            if isinstance(statement, ast.Import | ast.ImportFrom):
                pending_names += [alias.name for alias in statement.names if alias.asname == name]
                continue
            nodes = list(ast.walk(_AnnotationStripper().visit(statement)))
            syntax.add(repr([(type(node).__name__, _scalar_fields(node)) for node in nodes]))
            strings |= {node.value for node in nodes if isinstance(node, ast.Constant) and isinstance(node.value, str)}
            pending_names += _names_used_by(statement, nodes, definitions)
            attributes = (node.attr for node in nodes if isinstance(node, ast.Attribute))
            pending_names += (method for attribute in attributes for method in methods.get(attribute, ()))
    return repr(sorted(syntax)), frozenset(strings)


def _index_definitions(texts: tuple[bytes, ...]) -> dict[str, list[ast.stmt]]:
    """Maps each top-level name to the statements that define or modify it."""
    definitions: dict[str, list[ast.stmt]] = {}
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


def _names_used_by(statement: ast.stmt, nodes: list[ast.AST], definitions: dict[str, list[ast.stmt]]) -> set[str]:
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


def _is_module(node: ast.expr, definitions: dict[str, list[ast.stmt]]) -> bool:
    return any(
        isinstance(statement, ast.Import | ast.ImportFrom)
        for name in _names_in(node)
        for statement in definitions.get(name, ())
    )


def _names_in(*nodes: ast.AST) -> list[str]:
    return [descendant.id for node in nodes for descendant in ast.walk(node) if isinstance(descendant, ast.Name)]


def _scalar_fields(node: ast.AST) -> list[object]:
    return [value for _, value in ast.iter_fields(node) if value is not None and not isinstance(value, ast.AST | list)]


def digest(text: str) -> bytes:
    return blake2b(text.encode(errors="replace"), digest_size=8).digest()
