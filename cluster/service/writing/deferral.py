"""Defers the writes to the spaces of a selective rollback, so that they do not change while it is committed.

Only the leader knows about a deferral, and correctness does not depend on it: apply refuses the rollback if one of its
spaces has changed. A space that is in an open update stays writable, so that its guard can finish, but no new update
of it is opened.
"""

from collections.abc import Callable, Iterable
from typing import Final

from lastgood_server.cluster.service.writing.batcher import Reply
from lastgood_server.node.log.commands import LogOperation, OpenUpdateOp, spaces_of
from lastgood_server.node.log.results import Refusal

OPERATIONS_MAX: Final = 16_384
BYTES_MAX: Final = 48 << 20  # the deferred writes must fit into the write queue when they are released
LIMIT_REACHED: Final = Refusal(
    "rate_limited",
    f"a rollback has paused writes to this space, and the waiting writes have reached the limit of {OPERATIONS_MAX} "
    f"operations or {BYTES_MAX} bytes",
)


class Deferral:
    """Holds the writes that one rollback has deferred. More `spaces` may be added while it is active."""

    def __init__(self, spaces: Iterable[str], is_in_update: Callable[[str], bool]) -> None:
        self.spaces = set(spaces)
        self.waiting: list[tuple[LogOperation, int, Reply]] = []  # (operation, data bytes, reply)
        self.duration_ms: float | None = None  # set when the deferral ends
        self._is_in_update = is_in_update
        self._waiting_bytes = 0
        self._waiting_spaces: set[str] = set()  # later writes must not overtake those that wait

    def covers(self, space: str) -> bool:
        return space in self._waiting_spaces or (space in self.spaces and not self._is_in_update(space))

    def intercept(self, operation: LogOperation, data_bytes: int, reply: Reply) -> list[str]:
        """Defers an operation that affects paused spaces, or refuses it if the limit is reached.

        Returns the affected paused spaces. If there are none, the caller must submit the operation itself.
        """
        spaces = (operation.spaces or []) if isinstance(operation, OpenUpdateOp) else spaces_of(operation)
        paused_spaces = list(filter(self.covers, spaces))
        if not paused_spaces:
            return []
        if len(self.waiting) >= OPERATIONS_MAX or self._waiting_bytes + data_bytes > BYTES_MAX:
            reply(LIMIT_REACHED)
            return paused_spaces
        self.waiting.append((operation, data_bytes, reply))
        self._waiting_bytes += data_bytes
        self._waiting_spaces.update(paused_spaces)
        return paused_spaces
