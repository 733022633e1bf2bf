"""Errors about damaged bytes on this node only. Apply never answers with one: the host repairs the bytes or stops the
node."""

from __future__ import annotations

from abc import abstractmethod


class Repairable(Exception):
    """Stored bytes are damaged, and another node has the right ones. The step that failed can be repeated once
    `settled`."""

    @property
    @abstractmethod
    def settled(self) -> bool:
        """Whether the step may be repeated: the bytes were repaired, or nothing refers to them any more."""


class LocalCorruption(Exception):
    """Bytes of this node differ from what the log wrote. Apply can't continue here; other nodes are not affected."""


class RottenPage(Exception):
    """The stored bytes of a page don't match its digest. Raised by reads, which can wait for the repair.

    `cause`: the damage of the slot; None if the slot is not known.
    """

    def __init__(self, space: str, page: int, detail: str, cause: Repairable | None = None) -> None:
        self.space = space
        self.page = page
        self.detail = detail
        self.cause = cause
        super().__init__(f"page {page} of space {space!r} is rotten: {detail}")
