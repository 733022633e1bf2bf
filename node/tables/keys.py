"""Holds the replicated key-value store, which has the semantics of Consul, and its history.

`put` and `delete` take effect immediately, but remain uncommitted until `commit` records them or `revert` undoes them.

Invariants:

- The index of a commit is above that of every earlier commit, and at least that of its log entry. `cas` can therefore
  distinguish two commits within one entry.
- The index of a key or prefix never decreases. A deleted key therefore leaves a tombstone, which is a row without a
  value. When there are too many, those older than the change log are removed, and `KvMeta.pruned_index` serves as their
  index.

The bounded change log holds the previous row of each change, so that a prefix can be rolled back. `KvMeta.chain` is a
running digest of all changes, which audits and checkpoints use to compare states.

Methods that work "in slices" are generators that yield wherever the event loop may run other work.
"""

from array import array
from bisect import bisect_left
from collections import deque
from collections.abc import Callable, Collection, Iterator
from typing import Final, NamedTuple

import msgspec
import numpy as np
from blake3 import blake3

from lastgood_server.node.log.results import KvRow
from lastgood_server.node.pages.digest import DIGEST_BYTES
from lastgood_server.node.tables.rows import Rows

# Apply depends on all of these: a change needs a new feature level (node/log/levels.py).
KEY_BYTES_MAX: Final = 511  # LMDB's longest key, for the rows of a checkpoint
VALUE_BYTES_MAX: Final = 512 << 10
KEYS_MAX: Final = 100_000
BYTES_MAX: Final = 64 << 20  # total size of all keys and values
LOG_MAX: Final = KEYS_MAX  # changes in the log, enough to undo the deletion of all keys
LOG_BYTES_MAX: Final = 72 << 20
CHANGE_OVERHEAD_BYTES: Final = 64  # counted for each logged change, in addition to the previous row
TOMBSTONES_MAX: Final = 2 * LOG_MAX
CHANGES_PER_SLICE: Final = 1_000

_CHAIN_HASHER: Final = blake3(derive_key_context="lastgood v1 keys and values")
_encode: Final = msgspec.msgpack.Encoder().encode


class KvChange(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """One change in the log. `before` is the previous row of the key, or None if it had no row."""

    index: int
    at_ms: int
    key: str
    before: KvRow | None


class KvMeta(NamedTuple):
    """The counters and the digest of the store, by which nodes compare their states."""

    newest: int = 1  # index of the newest change
    pruned_index: int = 1  # tombstones up to this index may have been removed
    log_seq: int = 0  # total number of changes so far
    chain: bytes = b""  # running digest of all changes


class KvBook:
    """Stores the keys, their tombstones and the change log. Only apply modifies it."""

    def __init__(self) -> None:
        self.rows: dict[str, KvRow] = {}
        self.meta = KvMeta()
        self.key_count = 0  # number of keys, excluding tombstones
        self.bytes = 0  # total size of those keys and their values
        self.log: deque[KvChange] = deque()  # the newest has the number `meta.log_seq`
        self.log_bytes = 0
        self.listener: Callable[[Collection[str]], None] | None = None  # gets the changed keys; must not raise
        self._sorted_keys: list[str] = []  # the keys of `rows`, ascending
        # Two columns in the same order. They are searched without a Python loop, because most rows may be tombstones.
        self._has_value = bytearray()
        self._modify_indexes = array("Q")
        self._uncommitted: dict[str, KvRow | None] = {}  # key changed since the last commit -> its previous row
        self.table = Rows[str, KvRow](lambda key: self.rows.get(key), lambda: self.rows)
        self.log_table = Rows[int, KvChange](self._find_change, self._logged_seqs, lambda: self.meta.log_seq)
        self.authors = Rows[int, int](newest=lambda: self.meta.newest)  # index of a change -> author number, if known
        self.author = 0  # author of the next changes, 0 = none

    # ------------------------------------------------------------ reading

    def get(self, key: str) -> KvRow | None:
        """Returns the row of a key that is not deleted."""
        row = self.rows.get(key)
        return None if row is None or row.value is None else row

    def prefix_bounds(self, prefix: str) -> tuple[int, int]:
        """Returns the start and stop of a prefix in the sorted list of keys, which includes tombstones."""
        sorted_keys = self._sorted_keys
        first = bisect_left(sorted_keys, prefix)
        # The stop is the first key from there on that lacks the prefix.
        return first, bisect_left(sorted_keys, True, first, key=lambda key: not key.startswith(prefix))

    def below(self, prefix: str) -> Iterator[tuple[str, KvRow]]:
        """Yields the rows with a prefix in key order, including tombstones."""
        rows = self.rows
        first, end = self.prefix_bounds(prefix)
        return ((key, rows[key]) for key in self._sorted_keys[first:end])

    def existing_below(self, prefix: str, start: str = "") -> Iterator[tuple[str, KvRow]]:
        """Like `below`, but skips tombstones. During the iteration, keys may be deleted but not created."""
        first, end = self.prefix_bounds(prefix)
        position = bisect_left(self._sorted_keys, start, first, end)
        while (position := self._has_value.find(True, position, end)) >= 0:
            key = self._sorted_keys[position]
            yield key, self.rows[key]
            position += 1

    def index_of(self, key: str) -> int:
        """Returns an index that increases when the key changes, and never decreases."""
        row = self.rows.get(key)
        return self.meta.pruned_index if row is None else row.modify_index

    def index_of_prefix(self, prefix: str) -> int:
        """Returns an index that increases when any key with the prefix changes, and never decreases."""
        first, end = self.prefix_bounds(prefix)
        newest_index = int(np.frombuffer(self._modify_indexes, np.uint64)[first:end].max(initial=1))
        return max(newest_index, self.meta.pruned_index)

    # ------------------------------------------------------------ changing

    @property
    def uncommitted_count(self) -> int:
        """Number of keys changed since the last commit."""
        return len(self._uncommitted)

    def next_index(self, log_index: int) -> int:
        """Returns the store's index for the next commit, which the log entry `log_index` makes."""
        return max(self.meta.newest + 1, log_index)

    def put(self, key: str, value: bytes, flags: int, index: int) -> KvRow:
        """Sets the value and flags of a key, and returns its row. Nothing changes if both are already equal."""
        old_row = self.get(key)
        if old_row is not None and old_row.value == value and old_row.flags == flags:
            return old_row
        row = KvRow(value, flags, index if old_row is None else old_row.create_index, index)
        self._uncommitted.setdefault(key, self.rows.get(key))
        self._set_row(key, row)
        return row

    def delete(self, key: str, index: int) -> None:
        old_row = self.get(key)
        if old_row is not None:
            self._uncommitted.setdefault(key, old_row)
            self._set_row(key, KvRow(None, 0, old_row.create_index, index))

    def _set_row(self, key: str, row: KvRow | None) -> None:
        old_row = self.rows.get(key)
        if old_row is not None and old_row.value is not None:
            self.key_count -= 1
            self.bytes -= size_of(key, old_row)
        position = bisect_left(self._sorted_keys, key)
        if row is None:
            del self.rows[key], self._sorted_keys[position], self._has_value[position], self._modify_indexes[position]
            return
        if old_row is None:
            self._sorted_keys.insert(position, key)
            self._has_value.insert(position, row.value is not None)
            self._modify_indexes.insert(position, row.modify_index)
        else:
            self._has_value[position] = row.value is not None
            self._modify_indexes[position] = row.modify_index
        self.rows[key] = row
        if row.value is not None:
            self.key_count += 1
            self.bytes += size_of(key, row)

    def revert(self) -> Iterator[None]:
        """Undoes all changes since the last commit, in slices."""
        for count, (key, old_row) in enumerate(self._uncommitted.items(), 1):
            self._set_row(key, old_row)
            if count % CHANGES_PER_SLICE == 0:
                yield
        self._uncommitted = {}

    def commit(self, index: int, at_ms: int) -> Iterator[None]:
        """Records the uncommitted changes under `index`, in slices, and notifies the listener."""
        old_rows = self._uncommitted
        self._uncommitted = {}
        if not old_rows:
            return
        hasher = _CHAIN_HASHER.copy()
        hasher.update(self.meta.chain)
        oldest_seq = self._logged_seqs().start
        for count, (key, old_row) in enumerate(old_rows.items(), 1):
            hasher.update(_encode((key, self.rows[key])))
            self.log.append(KvChange(index, at_ms, key, old_row))
            self.log_bytes += _change_bytes(key, old_row)
            self._trim_log()
            if count % CHANGES_PER_SLICE == 0:
                yield
        if self.author:
            self.authors.put(index, self.author)
        seq = self.meta.log_seq + len(old_rows)
        added_seqs = range(self.meta.log_seq + 1, seq + 1)
        evicted_seqs = range(oldest_seq, seq - len(self.log) + 1)
        self.log_table.changed.update(added_seqs, evicted_seqs)
        self.meta = KvMeta(index, self.meta.pruned_index, seq, hasher.digest(DIGEST_BYTES))
        self.table.changed.update(old_rows)
        if len(self.rows) - self.key_count > TOMBSTONES_MAX:
            self._prune_tombstones()
        if self.listener is not None:
            self.listener(old_rows.keys())

    def _trim_log(self) -> None:
        """Evicts the oldest changes beyond the limits. The author of a commit is removed with its last change."""
        while len(self.log) > LOG_MAX or self.log_bytes > LOG_BYTES_MAX:
            change = self.log.popleft()
            self.log_bytes -= _change_bytes(change.key, change.before)
            was_last_of_commit = not self.log or self.log[0].index != change.index
            if was_last_of_commit and change.index in self.authors.rows:
                self.authors.drop(change.index)

    def _prune_tombstones(self) -> None:
        """Removes the tombstones that are older than the change log. Rollbacks may need the others."""
        cutoff_index = (self.log[0].index if self.log else self.meta.newest) - 1
        pruned_keys = {key for key, row in self.rows.items() if row.value is None and row.modify_index <= cutoff_index}
        self.rows = {key: row for key, row in self.rows.items() if key not in pruned_keys}
        self._index_rows([key for key in self._sorted_keys if key not in pruned_keys])
        self.table.changed |= pruned_keys
        self.meta = self.meta._replace(pruned_index=cutoff_index)

    def _index_rows(self, sorted_keys: list[str]) -> None:
        rows = [self.rows[key] for key in sorted_keys]
        self._sorted_keys = sorted_keys
        self._has_value = bytearray([row.value is not None for row in rows])
        self._modify_indexes = array("Q", [row.modify_index for row in rows])

    # ------------------------------------------------------------ freezing and recovery

    def _logged_seqs(self) -> range:
        """Returns the numbers of the changes in the log."""
        return range(self.meta.log_seq - len(self.log) + 1, self.meta.log_seq + 1)

    def _find_change(self, seq: int) -> KvChange | None:
        seqs = self._logged_seqs()
        return self.log[seq - seqs.start] if seq in seqs else None

    def restore(self, rows: dict[str, KvRow], log: dict[int, KvChange], authors: dict[int, int], meta: KvMeta) -> None:
        """Loads the rows of a checkpoint."""
        self.meta = meta
        self.rows = dict(rows)
        self.authors.rows = dict(authors)
        self._index_rows(sorted(self.rows))
        row_sizes = [size_of(key, row) for key, row in self.rows.items() if row.value is not None]
        self.key_count = len(row_sizes)
        self.bytes = sum(row_sizes)
        self.log = deque(log[seq] for seq in sorted(log))
        self.log_bytes = sum(_change_bytes(change.key, change.before) for change in self.log)

    def advance_index(self, increment: int) -> None:
        """Advances the index after a recovery, so that no index is reused and every waiting client gets a response."""
        index = self.meta.newest + increment
        self.meta = self.meta._replace(newest=index, pruned_index=index)


def size_of(key: str, row: KvRow) -> int:
    """Returns how many bytes a row counts against the limits."""
    return len(key.encode()) + len(row.value or b"")


def _change_bytes(key: str, old_row: KvRow | None) -> int:
    return CHANGE_OVERHEAD_BYTES + (0 if old_row is None else size_of(key, old_row))
