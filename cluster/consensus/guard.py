"""Verifies the installed PySyncObj, and loads private copies of its main module.

Each `ConsensusCore` executes its own copy of `pysyncobj/syncobj.py`, with its clock, randomness and journal as globals.
The library that other code imports is therefore not patched. The adapter relies on private names, so the library's
version and hash must be exactly those that it was tested with.

PySyncObj is called the *engine*, and the *adapter* is engine.py. This module is unrelated to the guards of the SDK.
"""

import hashlib
import importlib.metadata
import importlib.util
from collections.abc import Callable
from functools import lru_cache
from importlib.machinery import ModuleSpec, SourceFileLoader
from pathlib import Path
from types import CodeType, SimpleNamespace
from typing import Any, Final, NoReturn

from lastgood_server.wal.checks import FailStop

PACKAGE: Final = "pysyncobj"
VERSION: Final = "0.3.17"  # version of the distribution; the library's own constant is unreliable
SOURCE_SHA256: Final = "e8bdf06797085d734df86e24ab4802fe87893dff77268565ec036f7ad4a1cfe4"

# Methods that the adapter overrides or calls, then attributes that it reads or sets.
PRIVATE_METHODS: Final = (
    "__connectedToAnyone",
    "__applyLogEntries",
    "__getCurrentLogIndex",
    "__getEntries",
    "__doApplyCommand",
    "__sendAppendEntries",
    "__loadDumpFile",
    "__onMessageReceived",
    "__generateRaftTimeout",
    "__tryLogCompaction",
)
PRIVATE_ATTRIBUTES: Final = (
    "__raftLog",
    "__raftState",
    "__raftLeader",
    "__raftLastApplied",
    "__raftCommitIndex",
    "__leaderCommitIndex",
    "__raftCurrentTerm",
    "__raftNextIndex",
    "__raftMatchIndex",
    "__raftElectionDeadline",
    "__otherNodes",
    "__readonlyNodes",
    "__connectedNodes",
    "__lastResponseTime",
    "__serializer",
    "__transferInProgress",
    "__newAppendEntriesTime",
)
GLOBALS: Final = ("monotonicTime", "random", "time", "pickle", "createJournal", "createPoller", "PIPE_NOTIFIER_ENABLED")


class WrongEngine(Exception):
    """Raised if the installed PySyncObj is not the supported one. The message describes the difference."""


class _ForbiddenPickle:
    """Replaces the engine's pickle module and fails on any use, because only raw bytes may be sent or stored."""

    def __getattr__(self, name: str) -> NoReturn:
        raise FailStop("the engine must not use pickle", function=name)


class _NoPoller:
    """Replaces the engine's poller, which has nothing to do: the host waits for events, and the engine only ticks."""

    def subscribe(self, *_: object) -> None: ...

    def unsubscribe(self, *_: object) -> None: ...

    def poll(self, _timeout: float) -> None: ...


def check_source(source: bytes, version: str) -> None:
    """Raises WrongEngine unless the version, the private names and the hash are the expected ones."""
    if version != VERSION:
        raise WrongEngine(f"{PACKAGE} {version} is installed, this adapter is made for exactly {VERSION}")
    text = source.decode()
    missing_names = [name for name in PRIVATE_METHODS if f"def {name}(self" not in text]
    missing_names += [name for name in PRIVATE_ATTRIBUTES if f"self.{name}" not in text]
    missing_names += [name for name in GLOBALS if name not in text]
    if missing_names:
        raise WrongEngine(f"{PACKAGE} {version} lacks {', '.join(missing_names)}")
    source_sha256 = hashlib.sha256(source).hexdigest()
    if source_sha256 != SOURCE_SHA256:
        raise WrongEngine(f"{PACKAGE}/syncobj.py has sha256 {source_sha256}, this adapter is made for {SOURCE_SHA256}")


@lru_cache(maxsize=1)
def _checked_code() -> tuple[CodeType, str]:
    """Verifies and compiles syncobj.py, and returns its code and path."""
    package = importlib.util.find_spec(PACKAGE)
    if package is None or not package.submodule_search_locations:
        raise WrongEngine(f"{PACKAGE} is not installed")
    path = Path(package.submodule_search_locations[0]) / "syncobj.py"
    source = path.read_bytes()
    check_source(source, importlib.metadata.version(PACKAGE))
    return compile(source, str(path), "exec"), str(path)


def check_installed() -> None:
    """Raises WrongEngine unless the engine may be used. Called at node start, before any file is opened."""
    _checked_code()


def load_engine(*, now: Callable[[], float], random: Callable[[], float], journal: object) -> Any:
    """Loads a fresh copy of the engine's module, which uses the given clock, randomness and journal."""
    code, path = _checked_code()
    name = f"{PACKAGE}.syncobj_of_lastgood"
    # From Python 3.15 on, formatting a traceback warns about a module without a loader.
    module = importlib.util.module_from_spec(ModuleSpec(name, SourceFileLoader(name, path), origin=path))
    module.__package__ = PACKAGE
    module.__file__ = path
    exec(code, module.__dict__)  # the library's own file, whose hash was checked
    engine: Any = module
    engine.monotonicTime = now
    engine.random = SimpleNamespace(random=random)
    engine.time = SimpleNamespace(time=now, sleep=_never_sleep)
    engine.pickle = _ForbiddenPickle()
    engine.createJournal = lambda _path: journal
    engine.createPoller = lambda _kind: _NoPoller()
    engine.PIPE_NOTIFIER_ENABLED = False
    engine.logger.disabled = True
    return engine


def _never_sleep(seconds: float) -> NoReturn:
    raise FailStop("the engine must not sleep", seconds=seconds)
