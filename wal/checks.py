"""Invariant checks, and the exceptions that stop a node or report corrupt files.

`invariant` detects bugs in this program. The state cannot be trusted after one, so the node halts. Invalid input from
the disk, the network or a user raises an ordinary error instead. Unlike `assert`, these checks also run under `python
-O`.
"""

from __future__ import annotations


def _format_facts(facts: dict[str, object]) -> str:
    return ", ".join(f"{name}={value!r}" for name, value in facts.items())


class InvariantViolation(Exception):
    """An invariant of the program is broken. Only the node's main program catches this: it logs `facts` and halts the
    node."""

    def __init__(self, text: str, **facts: object) -> None:
        self.text = text
        self.facts = facts
        super().__init__(f"{text} ({_format_facts(facts)})" if facts else text)


class FailStop(Exception):
    """The process must stop immediately, because it could otherwise acknowledge data that is not stored.

    Examples are a failed fsync and an attempt to truncate committed entries. The operation is never retried: the node
    logs `facts` and exits. Durable data is safe, but it is unknown whether later writes reached the disk.
    """

    def __init__(self, reason: str, **facts: object) -> None:
        self.reason = reason
        self.facts = facts
        super().__init__(f"{reason} ({_format_facts(facts)})" if facts else reason)


class Corrupt(Exception):
    """Stored bytes differ from those that were written. `offset` is the byte offset within `path`."""

    def __init__(self, path: str, offset: int, expected: object, found: object) -> None:
        self.path = path
        self.offset = offset
        self.expected = expected
        self.found = found
        super().__init__(f"{path} at offset {offset}: expected {expected}, found {found}")


def invariant(condition: object, text: str, **facts: object) -> None:
    """Raises InvariantViolation unless `condition` is true. `facts` are diagnostic values for the log."""
    if not condition:
        raise InvariantViolation(text, **facts)
