"""The versions that have run a state, so that each migration happens once. This module owns the bytes that a host saves
with a state: docs/format.md, "Lineage"."""

from __future__ import annotations

import ast
from collections.abc import Iterable
from functools import lru_cache
from hashlib import blake2b
from typing import Final, NamedTuple
from zlib import crc32

import msgspec
from msgspec.structs import replace

from lastgood.hotswap.imports import parsed
from lastgood.memento import DamagedMemento, Memento

FORMAT: Final = 1
VERSIONS_MAX: Final = 16
NAME_CHARS_MAX: Final = 128
FILLING: Final = {"add", "append", "extend", "insert", "register", "setdefault", "update"}
"""Methods by which a module fills a table. Its other calls, such as those that log, are no part of a migration."""


class Migration(NamedTuple):
    """Identity of the `migrate` of a version.

    `name`: the version, "" if it has only the number of its loading. `chosen`: whether the caller has given that name,
    and not the module. `mark`: digest of `VERSION`, of `migrate`, and of the functions and constants that it uses.
    `texts`: the strings in these. `sources`: digest of all source files of the version.
    """

    name: str
    chosen: bool
    mark: bytes
    texts: frozenset[str]
    sources: bytes


class Lineage(msgspec.Struct, frozen=True, array_like=True):
    """Two facts about a state: which code ran it last, and which migrations it has been through.

    Release 0.6.0 reads and writes only the first four fields, and 0.7.0 the first ten, so append new fields.
    """

    format: int = FORMAT
    by: str = ""
    """The version that ran last."""
    at: int = -1
    """Position of `by` in `met`."""
    met: tuple[tuple[bytes, bytes], ...] = ()
    """Name digest and mark of the versions that have run the state, oldest version first."""
    sources: bytes = b""
    """`Migration.sources` of `by`, which distinguishes builds that have the same name."""
    shape: str = ""
    """The version whose shape the state has. It is newer than `by` after a downgrade. Empty if it is unknown."""
    migrated_at: int | None = None
    """Position in `met` of the newest version that migrated the state. The versions before it expect an older shape.
    None in a lineage that release 0.6.0 saved."""
    migrated_by: str = ""
    """Name of that version; empty if it has none."""
    replaces: tuple[bytes, ...] = ()
    """Short digests of the strings in that version's `migrate`, which include the names of older versions."""
    is_mixed: bool = False
    """Whether an older version may have undone a part of `shape`."""
    had_count: bool = False
    """Whether a host has saved the state with the field `migrations_applied`."""
    doubt: str = ""
    """Why `shape` may be wrong. It is reported when `migrate` is next run or skipped."""
    payload_crc: int | None = None
    """Checksum of the state as older code saved it, which reveals edits by other clients. Set only within a note."""

    @property
    def is_with_older_code(self) -> bool:
        return self.migrated_at is not None and self.at < self.migrated_at

    @property
    def doubt_after_edit(self) -> str:
        """The value of `doubt` after another client has edited the state."""
        if self.doubt or not self.is_with_older_code:
            return self.doubt
        return f"another client edited the state while the older version {self.by:.40} had it"

    def note_for(self, memento: Memento) -> bytes:
        """Returns the note to save with a state."""
        return bytes(replace(self, payload_crc=crc32(memento.payload)) if self.is_with_older_code else self)

    @classmethod
    def from_note(cls, note: bytes, memento: Memento) -> Lineage:
        """Reads the note of a state, which other clients preserve when they edit it. Raises DamagedMemento."""
        saved = cls.from_bytes(note)
        is_edited = saved.payload_crc is not None and saved.payload_crc != crc32(memento.payload)
        return replace(saved, payload_crc=None, doubt=saved.doubt_after_edit if is_edited else saved.doubt)

    @classmethod
    def from_bytes(cls, note: bytes) -> Lineage:
        """Raises DamagedMemento."""
        try:
            found = msgspec.msgpack.decode(note, type=cls)
        except msgspec.DecodeError as error:
            raise DamagedMemento(f"the version history of the state can't be read: {error}") from error
        if found.format != FORMAT or not 0 <= found.at < len(found.met):
            raise DamagedMemento(f"the version history has format {found.format}; this library reads format {FORMAT}")
        return found

    def __bytes__(self) -> bytes:
        return msgspec.msgpack.encode(self)

    def place_of(self, migration: Migration) -> int | None:
        """Returns where a version is among those that have had the state, None if it is new."""
        for at, (name, mark) in enumerate(self.met):
            is_named = name == digest(migration.name)
            if (mark == migration.mark and (is_named or not migration.chosen)) or (is_named and not mark):
                return at
        return None

    def is_with(self, migration: Migration) -> bool:
        """Tells whether a version of that name has the state now."""
        return bool(migration.name and self.met) and self.met[self.at][0] == digest(migration.name)


def migration_of(texts: Iterable[bytes], declared: str | None, chosen: str | None, version: str) -> Migration:
    """`declared`: the module's `VERSION`. `chosen`: the name that the caller has given."""
    texts = tuple(texts)
    words, strings = _read_migrate(texts)
    name = version if chosen or declared is not None else ""
    sources = blake2b(b"\0".join(texts), digest_size=8).digest()
    return Migration(name, bool(chosen), digest(repr(declared) + words), strings, sources)


@lru_cache(maxsize=16)  # many rooms load the same files
def _read_migrate(texts: tuple[bytes, ...]) -> tuple[str, frozenset[str]]:
    """Returns the syntax of `migrate` and its strings. Comments, docstrings, annotations, layout and the version of
    Python don't matter."""
    makers: dict[str, list[ast.stmt]] = {}
    for statement in (one for text in texts for one in parsed(text).body):
        # A class is left to the codec, apart from what is used by its name, as in `Game.from_old`.
        owner, body = (
            (f"{statement.name}.", statement.body) if isinstance(statement, ast.ClassDef) else ("", [statement])
        )
        for inner in body:
            for name in _made_by(inner):
                makers.setdefault(owner + name, []).append(inner)
    todo, seen, words, strings = ["migrate"], set[str](), set[str](), set[str]()
    while todo:
        if (name := todo.pop()) in seen:
            continue
        seen.add(name)
        for statement in makers.get(name, ()):
            if isinstance(statement, ast.Import | ast.ImportFrom):
                todo += [one.name for one in statement.names if one.asname == name]
                continue
            nodes = list(ast.walk(_Bare().visit(statement)))
            words.add(repr([(type(node).__name__, _values(node)) for node in nodes]))
            strings |= {node.value for node in nodes if isinstance(node, ast.Constant) and isinstance(node.value, str)}
            todo += _used_by(statement, nodes, makers)
    return repr(sorted(words)), frozenset(strings)


class _Bare(ast.NodeTransformer):
    """Removes docstrings and annotations."""

    def visit_AnnAssign(self, node: ast.AnnAssign) -> ast.AST:
        return ast.Pass() if node.value is None else ast.Assign([node.target], node.value)

    def visit_arg(self, node: ast.arg) -> ast.AST:
        return ast.arg(node.arg)

    def visit_FunctionDef(self, node: ast.FunctionDef) -> ast.AST:
        node.returns = None
        node.body = [
            one for one in node.body if not (isinstance(one, ast.Expr) and isinstance(one.value, ast.Constant))
        ]
        return self.generic_visit(node)


def _used_by(statement: ast.stmt, nodes: list[ast.AST], makers: dict[str, list[ast.stmt]]) -> set[str]:
    """Returns the names that a statement takes from its module, or from other modules and classes."""
    used = set(_names(nodes[0]))
    if isinstance(statement, ast.FunctionDef):
        own = {one.arg for one in nodes if isinstance(one, ast.arg)}
        own |= {one.id for one in nodes if isinstance(one, ast.Name) and isinstance(one.ctx, ast.Store)}
        used = (used - own) | set(_names(statement.args))
    imported = {name for one in nodes if isinstance(one, ast.Import | ast.ImportFrom) for name in _made_by(one)}
    for node in nodes:
        if isinstance(node, ast.Attribute):
            owners = _names(node.value)
            used |= {f"{owner}.{node.attr}" for owner in owners}
            if imported.intersection(owners) or _is_module(node.value, makers):
                used.add(node.attr)
    return used


def _made_by(statement: ast.stmt) -> list[str]:
    """Returns the names whose values a statement may make or change."""
    if isinstance(statement, ast.Import | ast.ImportFrom):
        return [one.asname or one.name.partition(".")[0] for one in statement.names]
    if isinstance(statement, ast.FunctionDef):
        return [statement.name, *_names(*statement.decorator_list)]
    if isinstance(statement, ast.Assign):
        return _names(*statement.targets)
    if isinstance(statement, ast.AnnAssign | ast.AugAssign):
        return _names(statement.target)
    if isinstance(statement, ast.Expr):
        called = getattr(statement.value, "func", None)
        return _names(called) if isinstance(called, ast.Attribute) and called.attr in FILLING else []
    inside = [] if isinstance(statement, ast.ClassDef) else ast.iter_child_nodes(statement)
    return [name for one in inside if isinstance(one, ast.stmt) for name in _made_by(one)]


def _is_module(node: ast.expr, makers: dict[str, list[ast.stmt]]) -> bool:
    return any(isinstance(one, ast.Import | ast.ImportFrom) for name in _names(node) for one in makers.get(name, ()))


def _names(*nodes: ast.AST) -> list[str]:
    return [one.id for node in nodes for one in ast.walk(node) if isinstance(one, ast.Name)]


def _values(node: ast.AST) -> list[object]:
    return [one for _, one in ast.iter_fields(node) if one is not None and not isinstance(one, ast.AST | list)]


def digest(text: str) -> bytes:
    return blake2b(text.encode(errors="replace"), digest_size=8).digest()
