"""The consistency check of AppendEntries: a pure function of the follower's log that runs before the engine does.

The engine is given only new entries, because of three defects that docs/raft.md lists. It truncates after `prevLogIdx`
even if the entries match (S2), adopts the commit index without comparing logs (S1), and responds to a mismatch with a
hint that may never converge (S14, S16).
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, TypeAlias

from lastgood_server.cluster.consensus.journal_adapter import JournalAdapter

if TYPE_CHECKING:
    pass


@dataclass(frozen=True, slots=True)
class Deliver:
    """The decision to pass `entries`, which follow `prev_index`, to the engine.

    The log then matches the leader's up to `verified_index`. No later entry may be acknowledged or committed.
    """

    prev_index: int
    entries: Sequence[Any]
    verified_index: int


@dataclass(frozen=True, slots=True)
class Reject:
    """The decision to reject the request, because the logs differ at the entry before it."""

    hint: int


@dataclass(frozen=True, slots=True)
class Contradicted:
    """The decision to stop following, because the leader lacks the entry that this node has committed at `index`."""

    index: int


Decision: TypeAlias = Deliver | Reject | Contradicted


def decide(log: JournalAdapter, prev_index: int, prev_term: int, entries: Sequence[Any]) -> Decision:
    """Decides about an append of `entries` (command, index, term), which follow the entry (`prev`, `prev_term`)."""
    first, last = log.first_index, log.last_index
    top = entries[-1][1] if entries else prev_index
    if prev_index < first:
        # Compacted entries were committed, so the leader's log has the same.
        _, index, term = entries[min(first - prev_index, len(entries)) - 1] if entries else (b"", prev_index, prev_term)
        if contradicts(log, index, term):
            return Contradicted(index)
        if top <= first:
            return Deliver(last, (), top)
        entries = entries[first - prev_index :]
        prev_index, prev_term = first, log.term_at(first) or 0
    if prev_index > last:
        return Reject(last + 1)
    if contradicts(log, prev_index, prev_term):
        return Contradicted(prev_index)
    if log.term_at(prev_index) != prev_term:
        return Reject(_start_of_term(log, prev_index))
    new = 0
    while new < len(entries) and entries[new][1] <= last and log.term_at(entries[new][1]) == entries[new][2]:
        new += 1
    if new == len(entries):
        return Deliver(last, (), top)  # all known: nothing may be truncated
    if entries[new][1] <= log.commit:
        return Contradicted(entries[new][1])
    return Deliver(entries[new][1] - 1, entries[new:] if new else entries, top)


def contradicts(log: JournalAdapter, index: int, term: int) -> bool:
    """True if a log that has an entry of `term` at `index` must lack an entry that is committed here."""
    if index < log.first_index:  # terms never decrease in a log, and that of the first entry here is known
        return term > (log.term_at(log.first_index) or 0)
    return index <= log.commit and log.term_at(index) != term


def _start_of_term(log: JournalAdapter, index: int) -> int:
    """Returns the first uncommitted index that has the same term as the entry at `index`."""
    term = log.term_at(index)
    while index - 1 > max(log.commit, log.first_index) and log.term_at(index - 1) == term:
        index -= 1
    return index
