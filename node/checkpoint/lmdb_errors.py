"""Separates the errors of LMDB that prove corruption from those that the machine has caused."""

import errno
import os
from struct import Struct
from typing import Final

from lastgood_server.wal.checks import MEDIA_ERROR_CODES, Corrupt

# The page size and the number of the last page, in each of the first two pages of a file (MDB_meta in mdb.c).
META_PAGE: Final = Struct("=40xI92xQ")


def translate_lmdb_error(error: Exception, path: str, expected: str) -> Corrupt | OSError:
    """Returns Corrupt if the error is evidence about the file at `path`, and otherwise OSError."""
    code: int = getattr(error, "code", 0)  # positive codes are those of the operating system
    is_corrupt = code <= 0 or code == errno.EINVAL or code in MEDIA_ERROR_CODES
    if code == errno.ENOMEM:
        is_corrupt = _declares_impossible_size(path)
    if is_corrupt:
        return Corrupt(path, 0, expected, str(error))
    return OSError(code, os.strerror(code), path)


def _declares_impossible_size(path: str) -> bool:
    """LMDB maps the size that the header declares, so a corrupt header can look like a lack of memory."""
    if not os.path.exists(path):
        return False
    with open(path, "rb") as file:
        file_bytes = os.fstat(file.fileno()).st_size
        page_bytes = 0
        for page_number in (0, 1):
            raw = os.pread(file.fileno(), META_PAGE.size, page_number * page_bytes)
            if len(raw) < META_PAGE.size:
                return False
            page_bytes, last_page = META_PAGE.unpack(raw)
            if last_page * page_bytes > 2 * file_bytes:  # an intact file may omit some free pages at its end
                return True
    return False
