"""Computes the checksum by which a repair recognizes that another repair ran the same script."""

import inspect
import os
import shlex
import zlib
from annotationlib import Format
from collections.abc import Callable
from contextlib import suppress
from tokenize import TokenError
from typing import Any, Final

UNKNOWN_SCRIPT: Final = 0
FILE_BYTES_MAX: Final = 1 << 20  # only the beginning of a larger file counts


def function_checksum(function: Callable[..., Any]) -> int:
    """Returns the checksum of a function's source and parameters, or UNKNOWN_SCRIPT if they are not available."""
    try:
        source = inspect.getsource(function)
        variables = inspect.getclosurevars(function)
        signature = inspect.signature(function, annotation_format=Format.FORWARDREF)
        defaults = [parameter.default for parameter in signature.parameters.values()]
    except OSError, TypeError, ValueError, IndexError, SyntaxError, TokenError:  # the file may have been edited
        return UNKNOWN_SCRIPT
    # The order of the global variables can differ between processes.
    global_values = [variables.globals[name] for name in sorted(variables.globals)]
    values = [*defaults, *variables.nonlocals.values(), *global_values]
    parameters = [value for value in values if isinstance(value, str | int | float)]
    return zlib.crc32(f"{source}{parameters!a}".encode())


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
