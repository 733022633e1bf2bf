"""Shows the journal to the engine as a list of (command, index, term).

Position 0 is the entry that an append can follow: the last one that was dropped if its term is known, else the first
one kept. Everything is stored by `wal.journal.RaftJournal`. This file adds the highest entry on this node's disk,
slices of bounded size, and the rule that only the installation of a snapshot may clear the log.
"""

from __future__ import annotations

from typing import Any, Final

from pysyncobj.journal import Journal

from lastgood_server.cluster.consensus.seams import Base
from lastgood_server.wal.checks import FailStop, invariant
from lastgood_server.wal.journal import RaftJournal

NO_OP: Final = b"\x01"  # the engine's own entry at the start of a term
SNAPSHOT: Final = b"\x04"  # stands for an entry that only a state covers; never applied, never sent


class JournalAdapter(Journal):  # type: ignore[misc]  # the library has no types
    """Implements PySyncObj's Journal with this project's own."""

    def __init__(self, log: RaftJournal, *, message_bytes: int) -> None:
        self.log = log
        self.message_bytes = message_bytes
        self.commit = 1
        self.term, self._vote = log.term, log.vote
        self.durable_index = (
            log.last_index
        )  # on this node's own disk, as of the last note_durable(); opening a journal syncs its content
        self._installing: Base | None = None
        self._installed_adds = 0
        self.observer: Any = None  # observes appended and truncated entries: `core.Membership`

    # ---------------------------------------------------------------- reading
    @property
    def first_index(self) -> int:
        return self.log.first_index - self.log.knows_last_dropped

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
        """Returns an entry, or a list. An open slice has about `message_bytes`, but at least two entries if there are
        so many."""
        log = self.log
        first, last = self.first_index, log.last_index
        if item == -1:
            return log.entry(last)
        if isinstance(item, int):
            index = last + 1 + item if item < 0 else first + item
            if not first <= index <= last:
                raise IndexError(item)
            return log.entry(index) if index >= log.first_index else (SNAPSHOT, index, log.term_at(index))
        invariant(item.step is None and (item.start or 0) >= 0, "the engine takes forward slices", item=item)
        start = first + (item.start or 0)
        if item.stop is not None:
            stop = min(first + item.stop, last + 1)
            return log.entries(start, stop) if start < stop else []
        if start > last:
            return []
        if start == last:
            return [log.entry(start)]
        found = log.entries(start, last + 1, self.message_bytes)
        # The engine looks at the second entry to find out whether it must truncate, so a large first one must not hide
        # it.
        return found if len(found) > 1 else log.entries(start, start + 2)

    # ---------------------------------------------------------------- writing
    def add(self, command: bytes, index: int, term: int) -> None:
        if self._installed_adds:
            self._installed_adds -= 1  # the engine repeats the entries that clear() has written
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
        # The core cuts the journal after its own checkpoints.
        raise FailStop("the engine compacts by itself", position=position)

    def clear(self) -> None:
        base = self._installing
        if base is None:
            raise FailStop("the engine clears the log outside an install")
        self.log.reset([(SNAPSHOT, base.index, base.term)])
        self._installed_adds = 2
        self.durable_index = 0
        if self.observer is not None:
            self.observer.on_reset(base.index)

    def install(self, base: Base) -> InstallWindow:
        """Context in which the engine may clear the log, which then begins with `base`."""
        return InstallWindow(self, base)

    def setCurrentTerm(self, term: int, vote: str | None) -> None:
        invariant(term >= self.term, "terms never go back", term=term, known=self.term)
        self.term, self._vote = term, vote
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
    def note_durable(self) -> None:
        """Updates `durable_index`: the highest entry that is on this node's disk together with all before it."""
        log, index = self.log, self.durable_index
        last, durable = log.last_index, log.durable_lsn
        index = max(index, log.first_index - 1)
        while index < last and log.lsn_of(index + 1) <= durable:
            index += 1
        self.durable_index = index


class InstallWindow:
    """Context in which the engine may replace the log."""

    def __init__(self, adapter: JournalAdapter, base: Base) -> None:
        self._adapter, self._base = adapter, base

    def __enter__(self) -> None:
        self._adapter._installing = self._base

    def __exit__(self, *_: object) -> None:
        self._adapter._installing = None
        self._adapter._installed_adds = 0
