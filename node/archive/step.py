"""Deltas, authors and older states of a space, for readers. A reader may be another process, so this
module does not load the node's storage."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Final, NamedTuple, TypeVar

import msgspec

if TYPE_CHECKING:
    from lastgood_server.node.archive.deltas import StateRef

K = TypeVar("K")
STEPS_MAX: Final = 1_024  # told at once


class Back(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """Delta from the state of `newer_lvc`, made at `newer_ms`, to that of `lvc`, with the pages that differ, for
    readers of consecutive states."""

    newer_lvc: int
    newer_ms: int
    tx_id: str | None  # that made the newer one, where it is known
    lvc: int
    size: int
    pages: list[tuple[int, bytes]]  # zeros follow a content that is shorter than its page
    author: int = 0  # author of the newer state (node/tables/authors.py), 0 if unknown

    @property
    def nbytes(self) -> int:
        nbytes = 0
        for _, content in self.pages:  # mostly one, for which `sum` takes four times as long
            nbytes += len(content)
        return nbytes


class Authored(msgspec.Struct, frozen=True, gc=False):
    """Changes of one author: how many, the oldest and the newest version, and when these were made; 0 if unknown."""

    changes: int
    oldest: int
    newest: int
    first_ms: int
    last_ms: int

    def __or__(self, other: Authored) -> Authored:
        first = self if self.oldest <= other.oldest else other
        last = self if self.newest > other.newest else other
        return Authored(self.changes + other.changes, first.oldest, last.newest, first.first_ms, last.last_ms)


def add_authors(authors: dict[K, Authored], more: Iterable[tuple[K, Authored]]) -> None:
    """Adds other changes of the same space."""
    for author, new in more:
        authors[author] = authors[author] | new if author in authors else new


class OlderState(NamedTuple):
    """An older state: these pages, and all others as in `base`."""

    base: StateRef
    lvc: int
    epoch: int
    size: int
    pages: dict[int, bytes]
