"""Translates the errors of the cluster into SQLite errors. Callers raise them with the cluster's error as the cause."""

from functools import partial
from typing import Any, Final

import apsw

from lastgood.errors import (
    BadRequest,
    Conflict,
    Forbidden,
    LastgoodError,
    NotFound,
    OutsideWindow,
    RateLimited,
    StaleEpoch,
    StorageFull,
    TooLarge,
    Unauthorized,
    UpdateInProgress,
)

ROLLED_BACK_PREFIX: Final = "the database was rolled back after this transaction began: "
_ErrorTable = tuple[tuple[Any, type[apsw.Error], int, str], ...]
"""Each row has a cluster error, an apsw exception class, a result code and a message prefix. The first match wins."""

# All of these make SQLite roll back the transaction. As on a disk, only an I/O error leaves its outcome unknown.
COMMIT_ERRORS: Final[_ErrorTable] = (
    # Not the plain "busy" code, which would mean that the same COMMIT may succeed later.
    (Conflict, apsw.BusyError, apsw.SQLITE_BUSY_SNAPSHOT, "another client has written since this transaction began: "),
    (RateLimited, apsw.BusyError, apsw.SQLITE_BUSY_SNAPSHOT, ""),
    (StaleEpoch, apsw.ReadOnlyError, apsw.SQLITE_READONLY_DBMOVED, ROLLED_BACK_PREFIX),
    (Forbidden | Unauthorized, apsw.ReadOnlyError, apsw.SQLITE_READONLY, ""),
    (StorageFull | TooLarge | UpdateInProgress, apsw.FullError, apsw.SQLITE_FULL, ""),
    (BadRequest, apsw.SQLError, apsw.SQLITE_ERROR, ""),
    (LastgoodError, apsw.IOError, apsw.SQLITE_IOERR_FSYNC, ""),
)
READ_ERRORS: Final[_ErrorTable] = (
    (OutsideWindow, apsw.BusyError, apsw.SQLITE_BUSY_SNAPSHOT, "too much was written since this transaction began: "),
    (LastgoodError, apsw.IOError, apsw.SQLITE_IOERR_READ, ""),
)
OPEN_ERRORS: Final[_ErrorTable] = (
    (NotFound, apsw.CantOpenError, apsw.SQLITE_CANTOPEN, ""),
    (LastgoodError, apsw.IOError, apsw.SQLITE_IOERR, ""),
)


def _translate(table: _ErrorTable, error: LastgoodError) -> apsw.Error:
    _, error_class, code, prefix = next(row for row in table if isinstance(error, row[0]))
    return make_error(error_class, code, f"{prefix}{error}")


def make_error(error_class: type[apsw.Error], code: int, message: str) -> apsw.Error:
    error = error_class(message)
    error.extendedresult = code  # type: ignore[attr-defined]
    return error


commit_error = partial(_translate, COMMIT_ERRORS)
read_error = partial(_translate, READ_ERRORS)
open_error = partial(_translate, OPEN_ERRORS)
