"""Replaces `sqlite3` with our module, so that every in-memory or file database is a space on the node `SPACES`.

Third-party test suites load it as a pytest plugin (`-p sqlite_spaces`) or import it first.
"""

import itertools
import os
import re
import sqlite3
import sys
import types
from contextlib import suppress
from hashlib import sha256
from typing import Any

import lastgood
from lastgood.sqlite import dbapi

FRESH = itertools.count()
store = lastgood.sync.connect(os.environ["SPACES"])


def place(database: Any) -> str:
    """Of a file that was deleted the space is, too."""
    if database == ":memory:":
        return f"memory-{os.getpid()}-{next(FRESH)}"
    path = os.path.abspath(re.sub(r"^file:|\?.*", "", os.fsdecode(database)))
    name = f"file-{sha256(os.fsencode(path)).hexdigest()}"
    if not os.path.exists(path):
        with suppress(lastgood.NotFound):
            store.space(name).delete()
        open(path, "xb").close()  # programs look whether it is there
    return name


class Connection(dbapi.Connection):
    def __init__(
        self,
        database: Any,
        timeout: float = 5.0,
        detect_types: int = 0,
        isolation_level: str | None = "",
        check_same_thread: bool = True,
        *rest: Any,
        **options: Any,
    ) -> None:
        super().__init__(
            store, place(database), timeout, detect_types, isolation_level, check_same_thread, *rest, **options
        )


def connect(database: Any, *arguments: Any, **options: Any) -> Any:
    factory = arguments[4] if len(arguments) > 4 else options.get("factory", Connection)
    return factory(database, *arguments, **options)


ours: Any = types.ModuleType("sqlite3")
names = {name: value for name, value in vars(dbapi).items() if not name.startswith("_")}
ours.__dict__.update(names, Connection=Connection, connect=connect, __path__=sqlite3.__path__, dbapi2=ours)
ours.__getattr__ = dbapi.__getattr__
sys.modules["sqlite3"] = sys.modules["sqlite3.dbapi2"] = ours
