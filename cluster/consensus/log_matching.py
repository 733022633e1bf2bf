"""Decides what a follower does with an append: a pure function of its log, before the engine sees the message.

The engine truncates after `prevLogIdx` even if the entries match (S2), takes the commit index without comparing logs
(S1), and answers a mismatch with a hint that may never converge (S14, S16). So it gets only new entries.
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
    """Decision to pass `entries` to the engine, which follow `prev`. Entries up to `verified` were compared with the
    leader's: only these may be acknowledged and committed."""

    prev: int
    entries: Sequence[Any]
    verified: int


@dataclass(frozen=True, slots=True)
class Reject:
    """Decision to refuse, because the logs differ at `prev`. The leader should go on at `hint`."""

    hint: int


@dataclass(frozen=True, slots=True)
class Contradicted:
    """Decision to stop following: the leader lacks the entry that is committed here at `index`, or has another one."""

    index: int


Decision: TypeAlias = Deliver | Reject | Contradicted


def decide(log: JournalAdapter, prev: int, prev_term: int, entries: Sequence[Any]) -> Decision:
    """Decides about an append of `entries` (command, index, term), which follow the entry (`prev`, `prev_term`)."""
    first, last = log.first_index, log.last_index
    top = entries[-1][1] if entries else prev
    if prev < first:
        # Compacted entries were committed, so the leader's log has the same.
        _, index, term = entries[min(first - prev, len(entries)) - 1] if entries else (b"", prev, prev_term)
        if contradicts(log, index, term):
            return Contradicted(index)
        if top <= first:
            return Deliver(last, (), top)
        entries = entries[first - prev :]
        prev, prev_term = first, log.term_at(first) or 0
    if prev > last:
        return Reject(last + 1)
    if contradicts(log, prev, prev_term):
        return Contradicted(prev)
    if log.term_at(prev) != prev_term:
        return Reject(_start_of_term(log, prev))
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
    """First index of the term that `index` has in the log, but none before the commit index."""
    term = log.term_at(index)
    while index - 1 > max(log.commit, log.first_index) and log.term_at(index - 1) == term:
        index -= 1
    return index
