"""The consistency check of AppendEntries: a pure function of the follower's log that runs before PySyncObj does.

PySyncObj (the *engine*) is given only new entries, because of three defects that docs/internals/raft.md lists. It
truncates after `prevLogIdx` even if the entries match (S2), adopts the commit index without comparing logs (S1), and
responds to a mismatch with a hint that may never converge (S14, S16).
"""

from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from lastgood_server.cluster.consensus.journal_adapter import JournalAdapter


@dataclass(frozen=True, slots=True)
class AcceptAppend:
    """The decision to pass `entries`, which follow `prev_index`, to the engine.

    The log then matches the leader's up to `verified_index`. No later entry may be acknowledged or committed.
    """

    prev_index: int
    entries: Sequence[Any]
    verified_index: int


@dataclass(frozen=True, slots=True)
class RejectAppend:
    """The decision to reject the request, because the logs differ at the entry before it."""

    hint: int  # the nextIndex with which the leader should retry


@dataclass(frozen=True, slots=True)
class CommitConflict:
    """The decision to stop following, because the leader lacks the entry that this node has committed at `index`."""

    index: int


type Decision = AcceptAppend | RejectAppend | CommitConflict


def decide(log: JournalAdapter, prev_index: int, prev_term: int, entries: Sequence[Any]) -> Decision:
    """Compares the log with `entries` (command, index, term), which follow the entry at `prev_index`."""
    first_index = log.first_index
    last_index = log.last_index
    last_sent_index = prev_index
    if entries:
        _, last_sent_index, _ = entries[-1]

    if prev_index < first_index:
        # Compacted entries were committed, so they match the leader's unless their terms prove otherwise.
        compacted_count = first_index - prev_index
        index = prev_index
        term = prev_term
        if entries:
            _, index, term = entries[min(compacted_count, len(entries)) - 1]
        if contradicts(log, index, term):
            return CommitConflict(index)
        if last_sent_index <= first_index:
            return AcceptAppend(last_index, (), last_sent_index)
        entries = entries[compacted_count:]
        prev_index = first_index
        prev_term = log.term_at(first_index) or 0

    if prev_index > last_index:
        return RejectAppend(last_index + 1)
    if contradicts(log, prev_index, prev_term):
        return CommitConflict(prev_index)
    if log.term_at(prev_index) != prev_term:
        return RejectAppend(_start_of_term(log, prev_index))

    for position, (_, index, term) in enumerate(entries):
        if index <= last_index and log.term_at(index) == term:
            continue
        if index <= log.commit:
            return CommitConflict(index)
        new_entries = entries[position:] if position else entries
        return AcceptAppend(index - 1, new_entries, last_sent_index)
    return AcceptAppend(last_index, (), last_sent_index)  # the log has all of them, so nothing may be truncated


def contradicts(log: JournalAdapter, index: int, term: int) -> bool:
    """True if a log that has an entry of `term` at `index` must lack an entry that is committed here."""
    if index < log.first_index:  # the entry was compacted, but its term cannot exceed that of a later entry
        return term > (log.term_at(log.first_index) or 0)
    return index <= log.commit and log.term_at(index) != term


def _start_of_term(log: JournalAdapter, index: int) -> int:
    """Returns the first uncommitted index that has the same term as the entry at `index`."""
    term = log.term_at(index)
    while index - 1 > max(log.commit, log.first_index) and log.term_at(index - 1) == term:
        index -= 1
    return index
