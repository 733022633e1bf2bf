"""Finds the modules of the program that rules import, and those of them that have changed since Python loaded them.

Imports are read from the source, so those within functions count too. Libraries are not looked at.
"""

from __future__ import annotations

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

PREFIX: Final = "_lastgood_"
"""Beginning of the names under which versions of modules are in `sys.modules`."""
LIBRARIES: Final = (Path(sysconfig.get_path("stdlib")), Path(__file__).parents[1])
IMPORTING: Final = ("import_module", "__import__")
INSTALLED: Final = {"site-packages", "dist-packages"}


class Source(NamedTuple):
    """The file of a module, as it is now."""

    name: str
    path: Path
    text: bytes

    @property
    def package(self) -> str:
        return self.name if self.path.name == "__init__.py" else self.name.rpartition(".")[0]


class Imports(NamedTuple):
    """Imports of a version. `anew`: modules of which it needs a copy, by the names of the copies in `sys.modules`.
    `stale`: files that have changed, but stay as they were loaded. `texts`: the sources that it runs. `files`: the
    source files of the rules themselves. `modules`: the names of the program's modules that it may import."""

    anew: dict[str, Source]
    stale: list[Path]
    texts: tuple[bytes, ...]
    files: dict[Path, bytes]
    modules: frozenset[str]


@dataclass
class _Known:
    """A module as Python has loaded it, or will."""

    source: Source
    of_rules: bool
    module: weakref.ref[ModuleType] | None = None
    beside: bool = False
    """Whether it lay in the folder of the rules. Rules in another folder then get the file that lies there."""
    copied: bool = False


_known: Final[dict[str, _Known]] = {}
_libraries: Final[set[str]] = set()
"""The other loaded modules, which need no second look."""
_lock: Final = threading.Lock()


def before_loading(place: Path, name: str) -> Imports:
    """Looks at the rules at `place`, which are about to be loaded as `name`."""
    with _lock:
        _note_loaded(place.parent)
        texts, sources = _imported(place, name)
        changed = {one for one, source in sources.items() if source.text != _known[one].source.text}
        free = sources.keys() - _of_the_program(sources) if changed else set()
        anew = {}
        for one in free:
            below = sorted(_reach([one], {each: sources[each] for each in free}))
            if changed.intersection(below):  # versions share a copy as long as nothing below it changes
                digest = blake2b(repr([sources[each] for each in below]).encode(), digest_size=6).hexdigest()
                anew[f"{PREFIX}{one.replace('.', '_')}_{digest}"], _known[one].copied = sources[one], True
        stale = sorted(sources[one].path for one in changed - free)
        texts += [(sources[one] if one in free else _known[one].source).text for one in sorted(sources)]
        return Imports(anew, stale, tuple(texts), _files_of(place), frozenset(sources))


def _files_of(place: Path) -> dict[Path, bytes]:
    """Reads all source files of the rules, because a deployment may replace them before they are imported."""
    if not place.is_dir():
        return {place: place.read_bytes()}
    files: dict[Path, bytes] = {}
    for directory, inner, names in os.walk(place, followlinks=True):
        here = Path(directory)
        if here.is_symlink() and any(map(here.samefile, here.parents)):  # a cycle of links
            inner.clear()
            continue
        paths = [here / name for name in names if name.endswith(".py")]
        files |= {path: path.read_bytes() for path in paths if path.is_file()}
    return files


def pinned_source(name: str) -> Source | None:
    """Returns the source that a module had when rules first referred to it, if Python has not loaded it yet. Versions
    that were loaded with another source import a copy instead."""
    known = _known.get(name)
    if known is None or known.module is not None or _file_for(name) not in (None, known.source.path):
        return None
    return known.source


def after_loading(place: Path, name: str) -> None:
    """Notes what the rules have imported. They may have changed `sys.path` for that."""
    with _lock:
        _imported(place, name)
        _note_loaded(place.parent)


def _note_loaded(folder: Path) -> None:
    """Notes the loaded modules. Those that no rules have asked for are the program's."""
    for name, known in list(_known.items()):
        if known.module is not None and (name not in sys.modules or known.module() is not sys.modules[name]):
            del _known[name]
    modules = sys.modules.copy()
    _libraries.intersection_update(modules)
    for name in modules.keys() - _libraries:
        if name not in _known and (source := _source(name, _file_of(modules[name]), folder)) is not None:
            _known[name] = _Known(source, of_rules=False)
        if name in _known and issubclass(type(modules[name]), ModuleType):
            _known[name].module = weakref.ref(modules[name])
        elif not name.startswith(PREFIX):
            _libraries.add(name)


def _imported(place: Path, name: str) -> tuple[list[bytes], dict[str, Source]]:
    """Returns the texts of the rules, and all modules that they import, directly or not."""
    files = sorted(place.rglob("*.py")) if place.is_dir() else [place]
    texts = [path.read_bytes() for path in files if path.is_file()]
    todo = [one for text in texts for one in _names(text, "")[0] if not f"{one}.".startswith(f"{name}.")]
    folder, seen, sources = place.parent, set[str](), {}
    while todo:
        if (one := todo.pop()) in seen or one in _libraries:
            continue
        seen.add(one)
        known, beside = _known.get(one), _file_in([folder], one)
        source = _source(one, beside if beside and known and known.beside else _file_for(one), folder)
        if source is None:
            continue
        if known is None or (known.module is None and known.source.path != source.path):
            known = _known[one] = _Known(source, of_rules=True)
        known.beside |= source.path == beside
        sources[one] = source
        todo += _needs(source)
    return texts, sources


def _of_the_program(sources: dict[str, Source]) -> set[str]:
    """Returns those of the modules that others than the rules use too, or that `importlib` is asked for."""
    words = {name.rpartition(".")[2].encode() for name in sources}
    used = [name for name in sources if not _known[name].of_rules]
    for known in _known.values():
        if any(word in known.source.text for word in words):
            stated, asked = _names(known.source.text, known.source.package)
            used += asked if known.of_rules else asked | stated
    return {name for name in _reach(used, sources) if not _known[name].copied}


def _reach(names: Iterable[str], among: dict[str, Source]) -> set[str]:
    todo, found = list(names), set[str]()
    while todo:
        if (name := todo.pop()) in among and name not in found:
            found.add(name)
            todo += _needs(among[name])
    return found


def _needs(source: Source) -> list[str]:
    return [*_names(source.text, source.package)[0], *_with_packages([source.name])]


@lru_cache(maxsize=512)
def _names(text: bytes, package: str) -> tuple[frozenset[str], frozenset[str]]:
    """Returns the names that may be modules: those in statements of import, and those given to `import_module`."""
    stated, asked = list[str](), list[str]()
    for node in ast.walk(parsed(text)):
        if isinstance(node, ast.Import):
            stated += [one.name for one in node.names]
        elif isinstance(node, ast.ImportFrom):
            with suppress(ImportError):  # within the package of the rules
                base = resolve_name("." * node.level + (node.module or ""), package)
                stated += [f"{base}.{one.name}" for one in node.names]
        elif isinstance(node, ast.Call) and getattr(node.func, "attr", getattr(node.func, "id", "")) in IMPORTING:
            asked += [str(one.value) for one in node.args[:1] if isinstance(one, ast.Constant)]
    return _with_packages(stated + asked), _with_packages(asked)


def parsed(text: bytes) -> ast.Module:
    """Parses a source. One with an error counts as empty: its import will tell."""
    try:
        return ast.parse(text)
    except (SyntaxError, ValueError):
        return ast.Module([], [])


def _with_packages(names: list[str]) -> frozenset[str]:
    return frozenset(name.rsplit(".", cut)[0] for name in names for cut in range(name.count(".") + 1))


def _file_for(name: str) -> Path | None:
    """Returns the file that `import` has taken, or would take."""
    package, _, last = name.rpartition(".")
    if name in sys.modules:
        return _file_of(sys.modules[name])
    if package in sys.modules:
        return _file_in(getattr(sys.modules[package], "__path__", ()), last)
    return _file_in(sys.path, name)


def _file_of(module: object) -> Path | None:
    with suppress(AttributeError, KeyError, TypeError):
        return Path(object.__getattribute__(module, "__dict__")["__file__"])  # `getattr` would load a lazy module
    return None


def _file_in(folders: Iterable[str | Path], name: str) -> Path | None:
    places = [Path(folder, *name.split(".")).absolute() for folder in folders]
    return next((file for one in places for file in (one / "__init__.py", Path(f"{one}.py")) if file.is_file()), None)


def _source(name: str, path: Path | None, folder: Path) -> Source | None:
    """Reads a file of the program. If the program is installed like a library, that is what lies with the rules."""
    if path is None or name.startswith(PREFIX) or (path.suffix != ".py" and name != "__main__"):
        return None
    if INSTALLED.intersection(path.parts):
        if not INSTALLED.intersection(folder.parts[:-1]) or not path.is_relative_to(folder):
            return None
    elif any(map(path.is_relative_to, LIBRARIES)):
        return None
    with suppress(OSError):
        return Source(name, path, path.read_bytes())
    return None
