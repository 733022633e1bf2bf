"""Exceptions for corruption that affects only this node.

They never become the result of a log entry. Instead, the node repairs the data or stops.
"""

from abc import abstractmethod


class RepairableCorruption(Exception):
    """Stored data is corrupt, but can be fetched from another node."""

    @property
    @abstractmethod
    def is_resolved(self) -> bool:
        """Whether the failed step can be retried, because the data has been repaired or is no longer referenced."""


class LocalCorruption(Exception):
    """This node's data differs from what the log wrote, so it cannot continue to apply. Other nodes are unaffected."""


class RottenPage(Exception):
    """A page is corrupt: its bytes do not match its digest. This is raised by reads, which can wait for the repair.

    `cause` identifies the corrupt slot, if it is known.
    """

    def __init__(self, space: str, page: int, detail: str, cause: RepairableCorruption | None = None) -> None:
        self.space = space
        self.page = page
        self.detail = detail
        self.cause = cause
        super().__init__(f"page {page} of space {space!r} is rotten: {detail}")
