"""Finds the bulk operations (bulk.py) that may cover a space, without visiting those of other prefixes.

The index is derived from the operations, and is not stored.
"""

from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Iterable, Sequence
from operator import attrgetter
from typing import Final, Protocol

INDEXED_UIDS_MAX: Final = 64  # an operation that lists more spaces is a candidate for every space

_seq_of: Final = attrgetter("seq")


class _Scoped(Protocol):
    @property
    def seq(self) -> int: ...
    @property
    def prefix(self) -> str: ...
    @property
    def uids(self) -> tuple[int, ...]: ...


class OperationIndex[Operation: _Scoped]:
    """Groups operations by their prefix or, if they list their spaces, by each uid."""

    def __init__(self) -> None:
        self._groups: dict[str | int, list[Operation]] = {}  # each by ascending seq
        self._prefix_lengths = Counter[int]()  # length -> number of groups that have such a prefix

    def add(self, operation: Operation) -> None:
        """Adds an operation, which must be newer than all others."""
        for key in _keys_of(operation):
            if isinstance(key, str) and key not in self._groups:
                self._prefix_lengths[len(key)] += 1
            self._groups.setdefault(key, []).append(operation)

    def remove(self, operation: Operation) -> None:
        for key in _keys_of(operation):
            group = self._groups[key]
            del group[bisect_left(group, operation.seq, key=_seq_of)]
            if not group:
                del self._groups[key]
                if isinstance(key, str):
                    self._prefix_lengths -= Counter([len(key)])

    def groups_for(self, spaces: Iterable[tuple[int, str]]) -> list[list[Operation]]:
        """Returns the groups that contain every operation that covers one of these (uid, name) pairs."""
        keys: set[str | int] = set()
        for uid, name in spaces:
            keys.add(uid)
            keys.update([name[:length] for length in self._prefix_lengths])
        return [self._groups[key] for key in keys if key in self._groups]

    def since(self, after_seq: int, spaces: Iterable[tuple[int, str]]) -> list[Operation]:
        """Returns the operations after `after_seq` that may cover one of these (uid, name) pairs, oldest first."""
        tails = [group[bisect_right(group, after_seq, key=_seq_of) :] for group in self.groups_for(spaces)]
        if len(tails) == 1:
            return tails[0]
        operations_by_seq = {operation.seq: operation for tail in tails for operation in tail}
        return [operations_by_seq[seq] for seq in sorted(operations_by_seq)]


def _keys_of(operation: _Scoped) -> Sequence[str | int]:
    if not operation.uids:
        return [operation.prefix]
    return list(set(operation.uids)) if len(operation.uids) <= INDEXED_UIDS_MAX else [""]
