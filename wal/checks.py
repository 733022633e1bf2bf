"""Invariant checks, and the exceptions that stop a node or report corrupt files.

`invariant` detects bugs in this program. The state cannot be trusted after one, so the node halts. Invalid input from
the disk, the network or a user raises an ordinary error instead. Unlike `assert`, these checks are never
disabled by `python -O`.
"""

from __future__ import annotations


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
    """Stored bytes differ from those that were written. `offset` is the byte offset within `path`."""

    def __init__(self, path: str, offset: int, expected: object, found: object) -> None:
        self.path = path
        self.offset = offset
        self.expected = expected
        self.found = found
        super().__init__(f"{path} at offset {offset}: expected {expected}, found {found}")


def invariant(condition: object, rule: str, **details: object) -> None:
    """Raises InvariantViolation unless `condition`, which `rule` describes, is true. `details` are for the log."""
    if not condition:
        raise InvariantViolation(rule, **details)
