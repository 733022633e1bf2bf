"""Computes the checksum by which a repair recognizes that another repair ran the same script."""

from __future__ import annotations

import inspect
import os
import shlex
import zlib
from collections.abc import Callable
from contextlib import suppress
from tokenize import TokenError
from typing import Any, Final

UNKNOWN_SCRIPT: Final = 0
FILE_BYTES_MAX: Final = 1 << 20  # only the beginning of a larger file counts


def function_checksum(function: Callable[..., Any]) -> int:
    """Returns the checksum of a function's source, or UNKNOWN_SCRIPT if the source is not available."""
    try:
        return zlib.crc32(inspect.getsource(function).encode())
    except (OSError, TypeError, ValueError, IndexError, SyntaxError, TokenError):  # the file may have been edited
        return UNKNOWN_SCRIPT


def command_checksum(command: str) -> int:
    """Returns the checksum of a shell command and of the files that it names, because `fix.py` may be rewritten."""
    checksum = zlib.crc32(os.fsencode(command))
    try:
        words = shlex.split(command)
    except ValueError:  # the shell accepts more than `shlex` does
        return UNKNOWN_SCRIPT
    for path in filter(os.path.isfile, words):
        with suppress(OSError), open(path, "rb") as file:
            checksum = zlib.crc32(file.read(FILE_BYTES_MAX), checksum)
    return checksum
