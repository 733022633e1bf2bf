"""Invariant checks, and the exceptions that stop a node or report corrupt files.

`invariant` detects bugs in this program. The state cannot be trusted after one, so the node halts. Invalid input from
the disk, the network or a user raises an ordinary error instead. Unlike `assert`, these checks are never
disabled by `python -O`.
"""

import errno
from typing import Final

# The device cannot read the data, or the file system has found a wrong checksum (EBADMSG) or structure (EUCLEAN).
MEDIA_ERROR_CODES: Final = frozenset({errno.EIO, errno.EBADMSG, errno.EUCLEAN})
SHORTAGE_CODES: Final = frozenset({errno.ENOMEM, errno.EMFILE, errno.ENFILE})


def _format_details(details: dict[str, object]) -> str:
    return ", ".join(f"{name}={value!r}" for name, value in details.items())


class InvariantViolation(Exception):
    """A rule of the program was violated. Only the node's main program catches this, to log `details` and halt."""

    def __init__(self, rule: str, **details: object) -> None:
        self.rule = rule
        self.details = details
        super().__init__(f"{rule} ({_format_details(details)})" if details else rule)


class FailStop(Exception):
    """The process must stop immediately, because it could otherwise acknowledge data that is not stored.

    Examples are a failed fsync and an attempt to truncate committed entries. The operation is never retried: the node
    logs `details` and exits. Durable data is safe, but it is unknown whether later writes reached the disk.
    """

    def __init__(self, reason: str, **details: object) -> None:
        self.reason = reason
        self.details = details
        super().__init__(f"{reason} ({_format_details(details)})" if details else reason)


class Corrupt(Exception):
    """Stored bytes differ from those that were written. `offset` is the byte offset within `path`.

    A node discards such data, so only evidence in the data or a media error may raise this. A slow disk, a signal from
    another process, or a lack of memory or file descriptors is no such evidence.
    """

    def __init__(self, path: str, offset: int, expected: object, found: object) -> None:
        self.path = path
        self.offset = offset
        self.expected = expected
        self.found = found
        super().__init__(f"{path} at offset {offset}: expected {expected}, found {found}")


class ThreadShortage(RuntimeError):
    """The operating system has refused to start a thread, as it does at a container's limit of tasks."""


def is_shortage(error: BaseException | None) -> bool:
    """Returns whether an error, or any of its causes, is a lack of memory, file descriptors or threads."""
    while error is not None:
        code = getattr(error, "errno", None) or getattr(error, "code", None)  # LMDB's errors have `code`
        if isinstance(error, MemoryError | ThreadShortage) or code in SHORTAGE_CODES:
            return True
        error = error.__cause__
    return False


def invariant(condition: object, rule: str, **details: object) -> None:
    """Raises InvariantViolation unless `condition`, which `rule` describes, is true. `details` are for the log."""
    if not condition:
        raise InvariantViolation(rule, **details)
