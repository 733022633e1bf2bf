"""Presents `RaftJournal` to PySyncObj (the *engine*) as a list of (command, index, term).

Position 0 is the oldest entry that an append can follow: the last compacted entry if its term is known, and otherwise
the first stored entry.

Invariants:
- The term and the commit index never decrease, and committed entries are never truncated.
- All entries up to `durable_index` are synced to the local disk.
- Only the installation of a snapshot may clear the log.
"""

from typing import Any, Final

from pysyncobj.journal import Journal

from lastgood_server.cluster.consensus.seams import Base
from lastgood_server.wal.checks import FailStop, invariant
from lastgood_server.wal.journal import RaftJournal

SNAPSHOT: Final = b"\x04"  # the placeholder for the last entry of a snapshot; it is never applied or sent


class JournalAdapter(Journal):  # type: ignore[misc]  # the library has no types
    """Implements PySyncObj's Journal interface, which dictates the camel-case names, on top of `RaftJournal`."""

    def __init__(self, log: RaftJournal, *, message_bytes: int) -> None:
        self.log = log
        self.message_bytes = message_bytes
        self.commit = 1  # the commit index
        self.term = log.term
        self._vote = log.vote
        self.durable_index = log.last_index  # opening a journal syncs its content
        self._snapshot_base: Base | None = None  # set only inside an `LogReplacement`
        self._adds_to_ignore = 0
        self.observer: Any = None  # the `Membership`, which is notified of appends, truncations and resets

    # ---------------------------------------------------------------- reading
    @property
    def first_index(self) -> int:
        return self.log.first_index - self.log.knows_last_dropped_term

    @property
    def last_index(self) -> int:
        return self.log.last_index

    @property
    def last_term(self) -> int:
        return self.log.last_term

    def term_at(self, index: int) -> int | None:
        return self.log.term_at(index)

    def __len__(self) -> int:
        return self.log.last_index - self.first_index + 1

    def __getitem__(self, item: int | slice) -> Any:
        """Returns the entry at a position, or the entries of a slice.

        An open-ended slice is limited to about `message_bytes`, but includes at least two entries if they exist.
        """
        log = self.log
        first_index = self.first_index
        last_index = log.last_index
        if item == -1:
            return log.entry(last_index)
        if isinstance(item, int):
            index = last_index + 1 + item if item < 0 else first_index + item
            if not first_index <= index <= last_index:
                raise IndexError(item)
            return log.entry(index) if index >= log.first_index else (SNAPSHOT, index, log.term_at(index))
        invariant(
            item.step is None and (item.start or 0) >= 0, "the engine must request only forward slices", item=item
        )
        start = first_index + (item.start or 0)
        if item.stop is not None:
            stop = min(first_index + item.stop, last_index + 1)
            return log.entries(start, stop) if start < stop else []
        if start > last_index:
            return []
        if start == last_index:
            return [log.entry(start)]
        entries = log.entries(start, last_index + 1, self.message_bytes)
        # The engine checks for a second entry to decide whether to truncate, so a large first entry must not hide it.
        return entries if len(entries) > 1 else log.entries(start, start + 2)

    # ---------------------------------------------------------------- writing
    def add(self, command: bytes, index: int, term: int) -> None:
        if self._adds_to_ignore:
            self._adds_to_ignore -= 1
            return
        self.log.append(command, index, term)
        if self.observer is not None:
            self.observer.on_append(index, command)

    def deleteEntriesFrom(self, position: int) -> None:
        index = self.first_index + position
        if index > self.log.last_index:
            return
        if index <= self.commit:
            raise FailStop("truncation of committed entries", index=index, commit=self.commit)
        self.log.truncate_from(index)
        self.durable_index = min(self.durable_index, index - 1)
        if self.observer is not None:
            self.observer.on_truncate(index)

    def deleteEntriesTo(self, position: int) -> None:
        # The core compacts the journal after its own checkpoints.
        raise FailStop("the engine must not compact the journal itself", position=position)

    def clear(self) -> None:
        base = self._snapshot_base
        if base is None:
            raise FailStop("the engine must not clear the log outside an installation")
        self.log.reset([(SNAPSHOT, base.index, base.term)])
        self._adds_to_ignore = 2  # the engine now adds the two entries of its snapshot, which the placeholder replaces
        self.durable_index = 0
        if self.observer is not None:
            self.observer.on_reset(base.index)

    def install(self, base: Base) -> LogReplacement:
        """Returns a context in which the engine may clear the log, which then begins at `base`."""
        return LogReplacement(self, base)

    def setCurrentTerm(self, term: int, vote: str | None) -> None:
        invariant(term >= self.term, "the term must not decrease", term=term, known=self.term)
        self.term = term
        self._vote = vote
        self.log.set_term(term, vote)

    def getCurrentTerm(self) -> int:
        return self.term

    def getVotedForNodeId(self) -> str | None:
        return self._vote

    def setRaftCommitIndex(self, index: int) -> None:
        if index > self.commit:
            self.commit = index
            self.log.set_committed(index)

    def getRaftCommitIndex(self) -> int:
        return self.commit  # in memory; after a restart the core sets it from the checkpoint and the journal

    def _destroy(self) -> None: ...

    # ---------------------------------------------------------------- durability
    def update_durable_index(self) -> None:
        """Advances `durable_index` after a sync."""
        log = self.log
        index = self.durable_index
        last_index = log.last_index
        durable_lsn = log.durable_lsn
        index = max(index, log.first_index - 1)
        while index < last_index and log.lsn_of(index + 1) <= durable_lsn:
            index += 1
        self.durable_index = index


class LogReplacement:
    """Context in which the engine may replace the log."""

    def __init__(self, adapter: JournalAdapter, base: Base) -> None:
        self._adapter = adapter
        self._base = base

    def __enter__(self) -> None:
        self._adapter._snapshot_base = self._base

    def __exit__(self, *_: object) -> None:
        self._adapter._snapshot_base = None
        self._adapter._adds_to_ignore = 0
