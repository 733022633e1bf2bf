"""Keys and values as replicated state, with the semantics of Consul: rows in order of their keys, and their history.

A change gets an index above that of every earlier change, and at least the index of its log entry. Two changes in one
entry differ, so `cas` never takes one for the other. A deleted key leaves a row without a value, because the index of a
prefix must not go back. If there are too many of these rows, those that the log of changes does not refer to are
dropped, and `forgotten` takes their place.

The row before each change is kept in a bounded log, so that a prefix can be rolled back. `chain` is a digest over every
change there ever was (node/state/audit.py, node/checkpoint/checkpointer.py).
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import deque
from collections.abc import Callable, Collection, Iterator
from typing import Final, NamedTuple

import msgspec
from blake3 import blake3

from lastgood_server.node.log.results import KvRow
from lastgood_server.node.pages.digest import DIGEST_BYTES
from lastgood_server.node.tables.rows import Rows

# Apply depends on all of these: a change needs a new feature level (node/log/levels.py).
KEY_BYTES_MAX: Final = 511  # LMDB's longest key, for the rows of a checkpoint
VALUE_BYTES_MAX: Final = 512 << 10
KEYS_MAX: Final = 100_000
BYTES_MAX: Final = 64 << 20  # of all keys and values
LOG_MAX: Final = KEYS_MAX  # changes; enough to undo the deletion of all keys
LOG_BYTES_MAX: Final = 72 << 20
CHANGE_BYTES: Final = 64  # of a change beside the row before it
DELETED_MAX: Final = 2 * LOG_MAX
PREFIXES_KEPT: Final = 1_000  # prefixes whose index is cached; not replicated
CHANGES_A_SLICE: Final = 1_000

_CHAIN: Final = blake3(derive_key_context="lastgood v1 keys and values")
_encode: Final = msgspec.msgpack.Encoder().encode


class KvChange(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """A change of a key, by the index of its entry. `before`: its row before the change; None if it had none."""

    index: int
    at_ms: int
    key: str
    before: KvRow | None


class KvMeta(NamedTuple):
    """Counters of a book, by which states are compared."""

    newest: int = 1  # index of the newest change
    forgotten: int = 1  # no deletion up to here is known any more
    log_seq: int = 0  # how many changes there ever were
    chain: bytes = b""


class KvBook:
    """All known keys. Changed only by apply: `put` and `delete`, then `commit` or `revert`."""

    def __init__(self) -> None:
        self.rows: dict[str, KvRow] = {}
        self.meta = KvMeta()
        self.living = 0
        self.bytes = 0  # of all living keys and values
        self.log: deque[KvChange] = deque()  # the newest has the number `meta.log_seq`
        self.log_bytes = 0
        self.listener: Callable[[Collection[str]], None] | None = None  # gets the changed keys; must not raise
        self._order: list[str] = []  # the keys of `rows`, ascending
        self._open: dict[str, KvRow | None] = {}  # rows before their change, of keys changed since the last commit
        self._indexes: dict[str, int] = {}  # of prefixes that were asked for
        self.table = Rows[str, KvRow](lambda key: self.rows.get(key), lambda: self.rows)
        self.log_table = Rows[int, KvChange](self._change, self._numbers, lambda: self.meta.log_seq)
        self.authors = Rows[int, int](newest=lambda: self.meta.newest)  # of changes that have one, by their index
        self.author = 0  # of the next changes, 0 = nobody

    # ------------------------------------------------------------ reading

    def get(self, key: str) -> KvRow | None:
        """Returns the row of a key that is not deleted."""
        row = self.rows.get(key)
        return None if row is None or row.value is None else row

    def span(self, prefix: str) -> tuple[int, int]:
        """Returns the places of all rows below a prefix, including deleted ones."""
        order = self._order
        first = bisect_left(order, prefix)
        return first, bisect_left(order, True, first, key=lambda key: not key.startswith(prefix))

    def below(self, prefix: str, start: str = "") -> Iterator[tuple[str, KvRow]]:
        """Yields all rows below a prefix in order, including deleted ones; with `start`, from that key on."""
        rows, (first, end) = self.rows, self.span(prefix)
        return ((key, rows[key]) for key in self._order[bisect_left(self._order, start, first, end) : end])

    def index_of(self, key: str) -> int:
        """Returns an index that rises when the key changes, and never goes back."""
        row = self.rows.get(key)
        return self.meta.forgotten if row is None else row.modify_index

    def index_below(self, prefix: str) -> int:
        """Returns an index that rises when anything below the prefix changes, and never goes back."""
        newest = self._indexes.get(prefix)
        if newest is None:
            if len(self._indexes) >= PREFIXES_KEPT:
                self._indexes.clear()
            newest = self._indexes[prefix] = max((row.modify_index for _, row in self.below(prefix)), default=1)
        return max(newest, self.meta.forgotten)

    # ------------------------------------------------------------ changing

    @property
    def changing(self) -> int:
        """Number of keys changed since the last commit."""
        return len(self._open)

    def next_index(self, log_index: int) -> int:
        """Returns the index that a change by this log entry gets."""
        return max(self.meta.newest + 1, log_index)

    def put(self, key: str, value: bytes, flags: int, index: int) -> KvRow:
        """Sets the row of a key. The same value and flags again are no change."""
        before = self.get(key)
        if before is not None and before.value == value and before.flags == flags:
            return before
        row = KvRow(value, flags, index if before is None else before.create_index, index)
        self._open.setdefault(key, self.rows.get(key))
        self._set(key, row)
        return row

    def delete(self, key: str, index: int) -> None:
        before = self.get(key)
        if before is not None:
            self._open.setdefault(key, before)
            self._set(key, KvRow(None, 0, before.create_index, index))

    def _set(self, key: str, row: KvRow | None) -> None:
        before = self.rows.get(key)
        if before is not None and before.value is not None:
            self.living -= 1
            self.bytes -= size_of(key, before)
        if row is None:
            del self.rows[key], self._order[bisect_left(self._order, key)]
            return
        if before is None:
            insort(self._order, key)
        self.rows[key] = row
        if row.value is not None:
            self.living += 1
            self.bytes += size_of(key, row)

    def revert(self) -> Iterator[None]:
        """Undoes all changes since the last commit, in slices."""
        for number, (key, before) in enumerate(self._open.items(), 1):
            self._set(key, before)
            if number % CHANGES_A_SLICE == 0:
                yield
        self._open = {}

    def commit(self, index: int, at_ms: int) -> Iterator[None]:
        """Commits the changes since the last commit, in slices. They get this index."""
        opened, self._open = self._open, {}
        if not opened:
            return
        hasher = _CHAIN.copy()
        hasher.update(self.meta.chain)
        oldest_seq = self._numbers().start
        for number, (key, before) in enumerate(opened.items(), 1):
            hasher.update(_encode((key, self.rows[key])))
            self.log.append(KvChange(index, at_ms, key, before))
            self.log_bytes += _logged(key, before)
            while len(self.log) > LOG_MAX or self.log_bytes > LOG_BYTES_MAX:
                oldest = self.log.popleft()
                self.log_bytes -= _logged(oldest.key, oldest.before)
                if oldest.index in self.authors.rows and (not self.log or self.log[0].index != oldest.index):
                    self.authors.drop(oldest.index)
            if number % CHANGES_A_SLICE == 0:
                yield
        if self.author:
            self.authors.put(index, self.author)
        seq = self.meta.log_seq + len(opened)
        self.log_table.changed.update(range(self.meta.log_seq + 1, seq + 1), range(oldest_seq, seq - len(self.log) + 1))
        self.meta = KvMeta(index, self.meta.forgotten, seq, hasher.digest(DIGEST_BYTES))
        self.table.changed.update(opened)
        if len(opened) > CHANGES_A_SLICE:
            self._indexes.clear()
        for prefix in self._indexes:
            if any(key.startswith(prefix) for key in opened):
                self._indexes[prefix] = index
        if len(self.rows) - self.living > DELETED_MAX:
            self._forget_deleted()
        if self.listener is not None:
            self.listener(opened.keys())

    def _forget_deleted(self) -> None:
        """Forgets deleted keys that no change in the log refers to. Rollbacks may need the others."""
        last = (self.log[0].index if self.log else self.meta.newest) - 1
        gone = {key for key, row in self.rows.items() if row.value is None and row.modify_index <= last}
        self.rows = {key: row for key, row in self.rows.items() if key not in gone}
        self._order = [key for key in self._order if key not in gone]
        self.table.changed |= gone
        self.meta = self.meta._replace(forgotten=last)

    # ------------------------------------------------------------ freezing and recovery

    def _numbers(self) -> range:
        """Returns the numbers of the changes in the log."""
        return range(self.meta.log_seq - len(self.log) + 1, self.meta.log_seq + 1)

    def _change(self, number: int) -> KvChange | None:
        numbers = self._numbers()
        return self.log[number - numbers.start] if number in numbers else None

    def restore(self, rows: dict[str, KvRow], log: dict[int, KvChange], authors: dict[int, int], meta: KvMeta) -> None:
        """Loads the rows of a checkpoint."""
        self.meta = meta
        self.rows, self.authors.rows = dict(rows), dict(authors)
        self._order = sorted(self.rows)
        living = [size_of(key, row) for key, row in self.rows.items() if row.value is not None]
        self.living, self.bytes = len(living), sum(living)
        self.log = deque(log[number] for number in sorted(log))
        self.log_bytes = sum(_logged(change.key, change.before) for change in self.log)

    def jump(self, by: int) -> None:
        """Raises the index, so that no earlier index is reused and every client that waits for a higher one is
        answered."""
        index = self.meta.newest + by
        self.meta = self.meta._replace(newest=index, forgotten=index)


def size_of(key: str, row: KvRow) -> int:
    """Returns how many bytes a row counts towards the bounds."""
    return len(key.encode()) + len(row.value or b"")


def _logged(key: str, before: KvRow | None) -> int:
    return CHANGE_BYTES + (0 if before is None else size_of(key, before))
