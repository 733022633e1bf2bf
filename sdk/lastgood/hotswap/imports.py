"""Finds the program's modules that the rules import, and detects which of them have changed since they were loaded.

A new version gets a private copy of a changed module if only rules use that module. If the rest of the program uses it
too, it stays as it was loaded and the swap warns about it.

The *rules* are the module or package that a host swaps (see `loading.py`).

Imports are read from the source, so those inside functions count too. Libraries are ignored.
"""

import ast
import os
import sys
import sysconfig
import threading
import weakref
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from hashlib import blake2b
from importlib.util import resolve_name
from pathlib import Path
from types import ModuleType
from typing import Final, NamedTuple

ALIAS_PREFIX: Final = "_lastgood_"
"""The prefix of the names under which versions and copies of modules are registered in `sys.modules`."""
LIBRARY_DIRECTORIES: Final = (Path(sysconfig.get_path("stdlib")), Path(__file__).parents[1])
IMPORT_FUNCTIONS: Final = ("import_module", "__import__")
INSTALL_DIRECTORY_NAMES: Final = {"site-packages", "dist-packages"}


class Source(NamedTuple):
    """The source file of a module, with its content at the time it was read."""

    name: str
    path: Path
    text: bytes

    @property
    def package(self) -> str:
        return self.name if self.path.name == "__init__.py" else self.name.rpartition(".")[0]


class Imports(NamedTuple):
    """The sources and modules that one version of the rules uses."""

    copies: dict[str, Source]
    """The modules of which it needs a copy, keyed by the name of the copy in `sys.modules`."""
    changed_shared_paths: list[Path]
    """Files that have changed but are not reloaded, because the rest of the program uses them."""
    texts: tuple[bytes, ...]
    """All source code that the version runs."""
    files: dict[Path, bytes]
    """The source files of the rules themselves."""
    modules: frozenset[str]
    """The names of the program's modules that it may import."""


@dataclass
class _TrackedModule:
    """Remembers the source from which Python has loaded, or will load, a module of the program."""

    source: Source
    belongs_to_rules: bool
    """Whether rules referred to it before the rest of the program had loaded it."""
    module: weakref.ref[ModuleType] | None = None
    is_next_to_rules: bool = False
    """Whether it was in the directory of the rules. If so, rules in another directory get the file next to them."""
    has_copy: bool = False


_tracked_modules: Final[dict[str, _TrackedModule]] = {}
_ignored_modules: Final[set[str]] = set()
"""The other loaded modules, such as libraries, which need not be examined again."""
_lock: Final = threading.Lock()


def plan_imports(rules_path: Path, rules_name: str) -> Imports:
    """Determines the sources and module copies for rules that are about to be loaded."""
    with _lock:
        _track_loaded_modules(rules_path.parent)
        texts, sources = _scan_imports(rules_path, rules_name)
        changed_names = {name for name, source in sources.items() if source.text != _tracked_modules[name].source.text}
        reloadable_names = sources.keys() - _shared_with_program(sources) if changed_names else set()
        reloadable_sources = {name: sources[name] for name in reloadable_names}
        copies = {}
        for name in reloadable_names:
            dependencies = sorted(_reachable_modules([name], reloadable_sources))
            if changed_names.intersection(dependencies):
                # The digest lets versions share a copy as long as none of its dependencies changes.
                dependency_sources = [sources[dependency] for dependency in dependencies]
                digest = blake2b(repr(dependency_sources).encode(), digest_size=6).hexdigest()
                copies[f"{ALIAS_PREFIX}{name.replace('.', '_')}_{digest}"] = sources[name]
                _tracked_modules[name].has_copy = True
        stale_paths = sorted(sources[name].path for name in changed_names - reloadable_names)
        for name in sorted(sources):
            effective_source = sources[name] if name in reloadable_names else _tracked_modules[name].source
            texts.append(effective_source.text)
        return Imports(copies, stale_paths, tuple(texts), _read_rule_files(rules_path), frozenset(sources))


def _read_rule_files(rules_path: Path) -> dict[Path, bytes]:
    """Reads all source files of the rules, because a deployment may replace them before they are imported."""
    if not rules_path.is_dir():
        return {rules_path: rules_path.read_bytes()}
    files: dict[Path, bytes] = {}
    for directory_name, subdirectories, names in os.walk(rules_path, followlinks=True):
        directory = Path(directory_name)
        if directory.is_symlink() and any(map(directory.samefile, directory.parents)):  # a cycle of links
            subdirectories.clear()
            continue
        paths = [directory / name for name in names if name.endswith(".py")]
        files |= {path: path.read_bytes() for path in paths if path.is_file()}
    return files


def pinned_source(name: str) -> Source | None:
    """Returns the source that a module had when rules first referred to it, if Python has not loaded it yet. Versions
    that were loaded with another source import a copy instead."""
    tracked = _tracked_modules.get(name)
    if tracked is None or tracked.module is not None or _resolve_file(name) not in (None, tracked.source.path):
        return None
    return tracked.source


def track_imports(rules_path: Path, name: str) -> None:
    """Tracks the modules that the rules have imported. It scans again, because they may have changed `sys.path`."""
    with _lock:
        _scan_imports(rules_path, name)
        _track_loaded_modules(rules_path.parent)


def _track_loaded_modules(rules_directory: Path) -> None:
    """Brings `_tracked_modules` up to date with `sys.modules`. Modules that no rules have referred to belong to the
    program.
    """
    for name, tracked in list(_tracked_modules.items()):
        if tracked.module is not None and (name not in sys.modules or tracked.module() is not sys.modules[name]):
            del _tracked_modules[name]
    modules = sys.modules.copy()
    _ignored_modules.intersection_update(modules)
    for name in modules.keys() - _ignored_modules:
        if (
            name not in _tracked_modules
            and (source := _read_source(name, _loaded_file(modules[name]), rules_directory)) is not None
        ):
            _tracked_modules[name] = _TrackedModule(source, belongs_to_rules=False)
        if name in _tracked_modules and issubclass(type(modules[name]), ModuleType):
            _tracked_modules[name].module = weakref.ref(modules[name])
        elif not name.startswith(ALIAS_PREFIX):
            _ignored_modules.add(name)


def _scan_imports(rules_path: Path, rules_name: str) -> tuple[list[bytes], dict[str, Source]]:
    """Returns the source code of the rules, and the program's modules that they import directly or indirectly."""
    files = sorted(rules_path.rglob("*.py")) if rules_path.is_dir() else [rules_path]
    texts = [path.read_bytes() for path in files if path.is_file()]
    pending_names = []
    for text in texts:
        all_names, _ = _imported_names(text, "")
        pending_names += [name for name in all_names if not f"{name}.".startswith(f"{rules_name}.")]

    rules_directory = rules_path.parent
    visited_names = set[str]()
    sources = {}
    while pending_names:
        name = pending_names.pop()
        if name in visited_names or name in _ignored_modules:
            continue
        visited_names.add(name)
        tracked = _tracked_modules.get(name)
        sibling_path = _find_file([rules_directory], name)
        prefers_sibling = sibling_path and tracked and tracked.is_next_to_rules
        source = _read_source(name, sibling_path if prefers_sibling else _resolve_file(name), rules_directory)
        if source is None:
            continue
        if tracked is None or (tracked.module is None and tracked.source.path != source.path):
            tracked = _tracked_modules[name] = _TrackedModule(source, belongs_to_rules=True)
        tracked.is_next_to_rules |= source.path == sibling_path
        sources[name] = source
        pending_names += _dependencies(source)
    return texts, sources


def _shared_with_program(sources: dict[str, Source]) -> set[str]:
    """Selects the modules that cannot be copied: the rest of the program uses them, or they are imported
    dynamically.
    """
    base_names = {name.rpartition(".")[2].encode() for name in sources}
    shared_names = [name for name in sources if not _tracked_modules[name].belongs_to_rules]
    for tracked in _tracked_modules.values():
        if any(base_name in tracked.source.text for base_name in base_names):
            all_names, dynamic_names = _imported_names(tracked.source.text, tracked.source.package)
            shared_names += dynamic_names if tracked.belongs_to_rules else dynamic_names | all_names
    return {name for name in _reachable_modules(shared_names, sources) if not _tracked_modules[name].has_copy}


def _reachable_modules(names: Iterable[str], sources: dict[str, Source]) -> set[str]:
    """Returns these modules and their transitive dependencies, limited to those in `sources`."""
    pending_names = list(names)
    reachable_names = set[str]()
    while pending_names:
        if (name := pending_names.pop()) in sources and name not in reachable_names:
            reachable_names.add(name)
            pending_names += _dependencies(sources[name])
    return reachable_names


def _dependencies(source: Source) -> list[str]:
    all_names, _ = _imported_names(source.text, source.package)
    return [*all_names, *_with_parent_packages([source.name])]


@lru_cache(maxsize=512)
def _imported_names(text: bytes, package: str) -> tuple[frozenset[str], frozenset[str]]:
    """Returns all imported names that may be modules, and the subset that is imported with `IMPORT_FUNCTIONS`."""
    static_names = list[str]()
    dynamic_names = list[str]()
    for node in ast.walk(parse_source(text)):
        if isinstance(node, ast.Import):
            static_names += [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            with suppress(ImportError):  # a relative import within the rules has no package to resolve against
                base = resolve_name("." * node.level + (node.module or ""), package)
                static_names += [f"{base}.{alias.name}" for alias in node.names]
        elif (
            isinstance(node, ast.Call) and getattr(node.func, "attr", getattr(node.func, "id", "")) in IMPORT_FUNCTIONS
        ):
            dynamic_names += [str(argument.value) for argument in node.args[:1] if isinstance(argument, ast.Constant)]
    return _with_parent_packages(static_names + dynamic_names), _with_parent_packages(dynamic_names)


def parse_source(text: bytes) -> ast.Module:
    """Parses source code. Invalid code counts as empty, because importing it will report the error."""
    try:
        return ast.parse(text)
    except SyntaxError, ValueError:
        return ast.Module([], [])


def _with_parent_packages(names: list[str]) -> frozenset[str]:
    return frozenset(name.rsplit(".", levels_up)[0] for name in names for levels_up in range(name.count(".") + 1))


def _resolve_file(name: str) -> Path | None:
    """Returns the file that `import` has loaded, or would load, for this name."""
    package, _, base_name = name.rpartition(".")
    if name in sys.modules:
        return _loaded_file(sys.modules[name])
    if package in sys.modules:
        return _find_file(getattr(sys.modules[package], "__path__", ()), base_name)
    return _find_file(sys.path, name)


def _loaded_file(module: object) -> Path | None:
    with suppress(AttributeError, KeyError, TypeError):
        return Path(object.__getattribute__(module, "__dict__")["__file__"])  # `getattr` would load a lazy module
    return None


def _find_file(directories: Iterable[str | Path], name: str) -> Path | None:
    stems = [Path(directory, *name.split(".")).absolute() for directory in directories]
    for stem in stems:
        for file in (stem / "__init__.py", Path(f"{stem}.py")):
            if file.is_file():
                return file
    return None


def _read_source(name: str, path: Path | None, rules_directory: Path) -> Source | None:
    """Reads a source file of the program. Returns None for a library or an unreadable file.

    If the program is itself installed as a package, only the files under the directory of the rules count as its own.
    """
    if path is None or name.startswith(ALIAS_PREFIX) or (path.suffix != ".py" and name != "__main__"):
        return None
    if INSTALL_DIRECTORY_NAMES.intersection(path.parts):
        if not INSTALL_DIRECTORY_NAMES.intersection(rules_directory.parts[:-1]) or not path.is_relative_to(
            rules_directory
        ):
            return None
    elif any(map(path.is_relative_to, LIBRARY_DIRECTORIES)):
        return None
    with suppress(OSError):
        return Source(name, path, path.read_bytes())
    return None


def clear_aliased_names(error: BaseException) -> None:
    """Removes the `name` of each missing module of a version from the error and its causes. The messages keep it.

    To format such an error, Python 3.15 imports the module's package, which fails once the version is unloaded.
    """
    seen_ids = set()
    cause: BaseException | None = error
    while cause is not None and id(cause) not in seen_ids:
        seen_ids.add(id(cause))
        if isinstance(cause, ModuleNotFoundError) and (cause.name or "").startswith(ALIAS_PREFIX):
            cause.name = None
        cause = cause.__cause__ or cause.__context__
