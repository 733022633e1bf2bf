"""Loads several versions of a module or package side by side, each from its source and under a name of its own.

In `sys.modules` a version is called `_lastgood_<name>_<number>`, so none is ever found in place of another. Within a
version, its public name means the version itself, also in later imports: `import game.rules` in the second `game` finds
the second `game.rules`. Other modules of the program are shared with it, until they change: see `imports.py`.
"""

from __future__ import annotations

import builtins
import importlib
import importlib.abc
import importlib.machinery
import importlib.util
import itertools
import os
import sys
import threading
from collections.abc import Callable, Sequence
from pathlib import Path
from types import CodeType, ModuleType
from typing import Any, Final, NamedTuple

from lastgood.hotswap.imports import PREFIX, Imports, after_loading, before_loading, pinned_source
from lastgood.hotswap.lineage import migration_of

_NUMBERS: Final = itertools.count(1)


class _Version(NamedTuple):
    place: Path
    builtins: dict[str, Any]
    imports: Imports


class _Loader(importlib.machinery.SourceFileLoader):
    """Runs a source as it was when its version was loaded. `own`: builtins with the version's own `__import__`.
    `package`: the package of the program's module that this is a copy of."""

    def __init__(
        self, fullname: str, path: Path, text: bytes, own: dict[str, Any] | None = None, package: str | None = None
    ) -> None:
        super().__init__(fullname, str(path))
        self._text = text
        self._own = own
        self._package = package

    def get_code(self, fullname: str) -> CodeType:
        # Never uses cached bytecode: that is recognized only by the source's length and its time in whole seconds.
        return self.source_to_code(self._text, self.path)

    def exec_module(self, module: ModuleType) -> None:
        if self._own is not None:
            module.__dict__["__builtins__"] = self._own
        if self._package is not None:
            module.__package__ = self._package
        super().exec_module(module)


class _View(ModuleType):
    """A package as one version sees it. The package itself is shared, so it can't have the copies as attributes."""

    def __init__(self, name: str, package: ModuleType, inside: Callable[[str], Any]) -> None:
        vars(self).update(__getattr__=inside, __dir__=package.__dir__, __wrapped__=package, __name__=name)

    def __setattr__(self, name: str, value: Any) -> None:
        setattr(self.__wrapped__, name, value)


class _Finder(importlib.abc.MetaPathFinder):
    """Finds the modules of loaded versions by their names in `sys.modules`."""

    def __init__(self) -> None:
        self.versions: dict[str, _Version] = {}

    def copies(self) -> dict[str, Imports]:
        """Returns the copies of the program's modules that loaded versions may import."""
        return {alias: one.imports for one in list(self.versions.values()) for alias in one.imports.anew}

    def find_spec(
        self, fullname: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> importlib.machinery.ModuleSpec | None:
        root, *inner = fullname.split(".")
        if fullname.startswith(PREFIX) and (imports := self.copies().get(fullname)) is not None:
            copy = imports.anew[fullname]
            loader = _Loader(fullname, copy.path, copy.text, _own_builtins(imports), copy.package)
            return importlib.util.spec_from_file_location(fullname, copy.path, loader=loader)
        if root in self.versions:
            return _spec_within(self.versions[root], fullname, inner)
        source = None if target is not None else pinned_source(fullname)
        if source is None or not any(fullname in version.imports.modules for version in list(self.versions.values())):
            return None
        loader = _Loader(fullname, source.path, source.text)
        return importlib.util.spec_from_file_location(fullname, source.path, loader=loader)


def _spec_within(version: _Version, fullname: str, inner: list[str]) -> importlib.machinery.ModuleSpec | None:
    """Finds a module of the rules among the files that the version was loaded with."""
    place, files = version.place.joinpath(*inner), version.imports.files
    candidates = [place / "__init__.py", place.with_name(f"{place.name}.py") if inner else place]
    for file, locations in zip(candidates, ([str(place)], None), strict=True):
        if file in files:
            loader = _Loader(fullname, file, files[file], version.builtins)
            return importlib.util.spec_from_file_location(
                fullname, file, loader=loader, submodule_search_locations=locations
            )
    if any(place in file.parents for file in files):  # a directory without __init__.py
        spec = importlib.machinery.ModuleSpec(fullname, None, is_package=True)
        spec.submodule_search_locations = [str(place)]
        return spec
    if any(file.is_file() for file in candidates):  # Python's own finder would load it
        raise ModuleNotFoundError(f"{'.'.join(inner)} was added after this version was loaded", name=fullname)
    return None


_finder: Final = _Finder()


class Code:
    """One loaded version. `module` is the loaded module, `alias` its name in `sys.modules`.

    >>> code = lastgood.hotswap.load(plugins / "rules.py")
    >>> code.name, code.version
    ('rules', 'v1')
    >>> code.module.tick({"turn": 1})
    'turn 2'
    >>> code.threads(), code.get("migrate")
    ([], None)
    >>> code.unload()
    >>> code.register()  # it is needed after all
    >>> code.unload()
    """

    def __init__(
        self, name: str, alias: str, module: ModuleType, version: str | None, *, given_name: str | None = None
    ) -> None:
        self.name = name
        self.given_name = given_name
        """Name given to `load`, which the following versions get too. Without it each is named after its file."""
        self.alias = alias
        self.module = module
        given = version or str(getattr(module, "VERSION", alias.rpartition("_")[2]))
        # The version is the label of a guard, and the cluster would take digits alone for the id of a snapshot.
        self.version = f"v{given}" if given.isdigit() else given
        self._found_by = _finder.versions[alias]
        self._unloaded: dict[str, ModuleType] = {}
        texts, declared = self._found_by.imports.texts, getattr(module, "VERSION", None)
        self._migration = migration_of(texts, None if declared is None else str(declared), version, self.version)

    def __repr__(self) -> str:
        return f"<lastgood.hotswap.Code {self.name} {self.version}>"

    def get(self, name: str) -> Any:
        """Returns what the module defines under that name, None if nothing."""
        return getattr(self.module, name, None)

    def threads(self) -> list[str]:
        """Returns the names of running threads that were started with functions or classes of this version."""
        return sorted(one.name for one in threading.enumerate() if self._owns(one))

    def _owns(self, thread: threading.Thread) -> bool:
        # `_target` is deleted when a thread has ended, which then does not count anyway.
        owners = (type(thread).__module__, getattr(getattr(thread, "_target", None), "__module__", None))
        return any(owner == self.alias or str(owner).startswith(f"{self.alias}.") for owner in owners)

    def unload(self) -> None:
        """Removes the version from `sys.modules`. Its memory is freed when nothing uses it any more. Idempotent."""
        self._unloaded |= _forget(self.alias)

    def register(self) -> None:
        """Puts an unloaded version back into `sys.modules`, so that its later imports work again. Idempotent.

        A host does this with code that it gets.
        """
        _finder.versions[self.alias] = self._found_by
        for name, module in self._unloaded.items():
            sys.modules.setdefault(name, module)
        self._unloaded = {}


def load(path: str | os.PathLike[str], *, name: str | None = None, version: str | None = None) -> Code:
    """Loads a `.py` file or package directory as a separate version, without affecting loaded modules.

    `name` is the name under which this version and its successors can import themselves, and defaults to the file or
    directory name. `version` defaults to the module's `VERSION`, or otherwise a number. A numeric version is prefixed
    with `v`. Raises FileNotFoundError or any exception from the import, in which case nothing stays loaded.

    >>> one, two = lastgood.hotswap.load(plugins / "rules.py"), lastgood.hotswap.load(plugins / "rules.py")
    >>> one.module is two.module
    False
    """
    place = Path(path).absolute()
    if not (place.suffix == ".py" and place.is_file()) and not (place / "__init__.py").is_file():
        raise FileNotFoundError(f"{place} is neither a .py file nor a directory with __init__.py")
    given_name, name = name, name or place.stem
    alias = f"{PREFIX}{name.replace('.', '_')}_{next(_NUMBERS)}"
    if _finder not in sys.meta_path:
        sys.meta_path.insert(0, _finder)
    imports = before_loading(place, name)
    _finder.versions[alias] = _Version(place, _own_builtins(imports, name, alias), imports)
    try:
        module = importlib.import_module(alias)
        return Code(name, alias, module, version, given_name=given_name)
    except BaseException:
        _forget(alias)
        raise
    finally:
        after_loading(place, name)


def _own_builtins(imports: Imports, name: str | None = None, alias: str = "") -> dict[str, Any]:
    """Returns builtins with an `__import__` that takes a version's public name for the version itself, and changed
    modules of the program for their copies."""
    copies = {source.name: copy for copy, source in imports.anew.items()}
    above = {one.rsplit(".", cut)[0] for one in copies for cut in range(1, one.count(".") + 1)}

    def module_of(wanted: str) -> ModuleType:
        found = importlib.import_module(copies.get(wanted, wanted))
        if wanted not in above and not (wanted in copies and hasattr(found, "__path__")):
            return found

        def inside(part: str) -> Any:
            inner, there = f"{wanted}.{part}", getattr(found, part, found)
            if isinstance(there, ModuleType) and (inner in copies or inner in above):
                return module_of(inner)
            if there is found and not part.startswith("__") and importlib.util.find_spec(inner) is not None:
                return module_of(inner)
            return getattr(found, part)

        return _View(wanted, found, inside)

    def own_import(wanted: str, globals: Any = None, locals: Any = None, fromlist: Any = (), level: int = 0) -> Any:
        if level and name is None:
            wanted, level = importlib.util.resolve_name("." * level + wanted, globals["__package__"]), 0
        top = wanted.partition(".")[0]
        if level == 0 and name is not None and f"{wanted}.".startswith(f"{name}."):
            wanted = alias + wanted[len(name) :]
        elif level == 0 and (top in copies or top in above):
            for cut in reversed(range(wanted.count(".") + 1)):
                found = module_of(wanted.rsplit(".", cut)[0])
            if "*" in (fromlist or ()):
                return importlib.import_module(copies.get(wanted, wanted))
            if not fromlist or wanted in copies or wanted in above:
                return found if fromlist else module_of(top)
        return builtins.__import__(wanted, globals, locals, fromlist, level)

    return {**vars(builtins), "__import__": own_import}


def _forget(alias: str) -> dict[str, ModuleType]:
    """Removes a version from `sys.modules`, with the copies that no other one has. Returns its modules."""
    version = _finder.versions.pop(alias, None)
    copies, shared = () if version is None else version.imports.anew, _finder.copies()
    its = {
        name: module
        for name, module in list(sys.modules.items())
        if name in copies or f"{name}.".startswith(f"{alias}.")
    }
    for name in its.keys() - shared:
        del sys.modules[name]
    return its
