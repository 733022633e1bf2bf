"""A follower's log matching produces the same log as a direct implementation of the Raft paper."""

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from lastgood_server.cluster.consensus.log_matching import AcceptAppend, CommitConflict, RejectAppend, decide


class Log:
    """Terms of entries from `first` on; everything up to `commit` is committed."""

    def __init__(self, terms: list[int], first: int, commit: int) -> None:
        self.terms, self.first_index, self.commit = terms, first, commit

    @property
    def last_index(self) -> int:
        return self.first_index + len(self.terms) - 1

    def term_at(self, index: int) -> int | None:
        return self.terms[index - self.first_index] if self.first_index <= index <= self.last_index else None


def paper(terms: list[int], prev: int, prev_term: int, entries: list[tuple[bytes, int, int]]) -> list[int] | None:
    """AppendEntries of the paper over a log that begins at 1: terms afterwards, None for a rejection."""
    if prev > len(terms) or (prev > 0 and terms[prev - 1] != prev_term):
        return None
    terms = list(terms)
    for _, index, term in entries:
        if index <= len(terms) and terms[index - 1] != term:
            del terms[index - 1 :]
        if index > len(terms):
            terms.append(term)
    return terms


def engine(terms: list[int], prev: int, entries: Any) -> list[int]:
    """What the engine does with a delivered append: cut behind prev, add."""
    return terms[:prev] + [term for _, _, term in entries]


@given(
    shared=st.lists(st.integers(1, 2), min_size=1, max_size=8).map(sorted),
    ours=st.lists(st.integers(3, 4), max_size=5).map(sorted),
    theirs=st.lists(st.integers(5, 6), max_size=8).map(sorted),
    numbers=st.tuples(st.integers(0, 100), st.integers(0, 100), st.integers(0, 100)),
)
@settings(max_examples=500)
def test_resulting_log_matches_the_papers_algorithm(
    shared: list[int], ours: list[int], theirs: list[int], numbers: tuple[int, int, int]
) -> None:
    follower, leader = shared + ours, shared + theirs
    commit = 1 + numbers[0] % len(shared)
    first = 1 + numbers[1] % commit
    prev = 1 + numbers[2] % len(leader)
    count = (numbers[0] + numbers[1]) % (len(leader) - prev + 1)
    entries = [(b"", index, leader[index - 1]) for index in range(prev + 1, prev + 1 + count)]
    found = decide(Log(follower[first - 1 :], first, commit), prev, leader[prev - 1], entries)
    wanted = paper(follower, prev, leader[prev - 1], entries)
    if isinstance(found, RejectAppend):
        assert wanted is None and commit <= found.hint <= max(prev, len(follower) + 1)
        return
    assert wanted is not None
    after = engine(follower, found.prev_index, found.entries) if found.entries else follower
    assert after == wanted
    assert found.verified_index == prev + count and after[: found.verified_index] == leader[: found.verified_index]


def test_rejection_hints_converge_on_the_last_matching_entry() -> None:
    follower, leader = [1, 1, 1, 2, 2, 2, 2, 3, 3], [1, 1, 1, 4, 4, 4, 4, 4, 4, 4]
    log, prev, probes = Log(follower, 1, 2), len(leader), 0
    while isinstance(found := decide(log, prev, leader[prev - 1], []), RejectAppend):
        prev, probes = found.hint - 1, probes + 1
    assert isinstance(found, AcceptAppend) and prev == 3 and probes <= 3


@pytest.mark.parametrize(("prev", "prev_term", "entries"), [(3, 9, []), (2, 1, [(b"", 3, 9)])])
def test_leader_that_contradicts_a_committed_entry_is_not_followed(prev: int, prev_term: int, entries: Any) -> None:
    assert decide(Log([1, 1, 1, 1], 1, 3), prev, prev_term, entries) == CommitConflict(3)


@pytest.mark.parametrize(
    ("prev", "prev_term", "entries"), [(1, 1, [(b"", 2, 3)]), (2, 3, []), (1, 1, [(b"", 2, 1), (b"", 3, 3)])]
)
def test_newer_term_in_the_compacted_range_is_a_contradiction(prev: int, prev_term: int, entries: Any) -> None:
    """What was compacted away can't be compared, but terms don't go back: such a leader has another log."""
    log = Log([2, 2, 2], 3, 5)
    assert isinstance(decide(log, prev, prev_term, entries), CommitConflict)
    older = [(command, index, min(term, 2)) for command, index, term in entries]
    assert isinstance(decide(log, prev, min(prev_term, 2), older), AcceptAppend)
