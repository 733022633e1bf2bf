"""Tells which cluster a state belongs to. Names are not enough: many clusters are called `lastgood`.

`lastgood recover` makes another cluster from the same data. That cluster remembers its ancestor, so that clients switch
to it and never back. Members that were thought lost learn of the recovery when they start again.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

import msgspec
from blake3 import blake3

ANCESTORS_MAX: Final = 16
# A recovered cluster adds this to each counter: a million numbers a second for twelve days. JSON's largest exact
# integer, 2^53, allows 8,191 such jumps.
JUMP: Final = 1 << 40


def recoveries(number: int) -> int:
    """Returns how many recoveries the cluster had behind it when one of its counters had that value."""
    return number // JUMP


class Ancestor(NamedTuple):
    """A cluster that was recovered as another one. `incarnations`: those of its members' data folders."""

    key: str
    name: str
    incarnations: tuple[str, ...]


class Lineage(NamedTuple):
    """Identity and ancestors of a cluster. `key` tells it from every other one; empty before the first recovery: see
    `key_of`."""

    key: str = ""
    ancestors: tuple[Ancestor, ...] = ()  # oldest first, the newest ANCESTORS_MAX

    def recovered(self, before: Ancestor, key: str) -> Lineage:
        """Returns the lineage of the successor, which has another key."""
        return Lineage(key, (*self.ancestors, before)[-ANCESTORS_MAX:])

    def replaced(self, incarnation: str, members: Iterable[str]) -> Ancestor | None:
        """Returns the newest ancestor to which this data folder belonged, unless it belongs to one of today's
        `members`."""
        if not incarnation or incarnation in members:
            return None
        return next((one for one in reversed(self.ancestors) if incarnation in one.incarnations), None)


def key_of(name: str, incarnations: Mapping[str, str]) -> str:
    """Returns the key of a cluster that was never recovered. Its first entry draws an incarnation for each member,
    which makes it unique."""
    facts = msgspec.msgpack.encode((name, sorted(incarnations.items())))
    return blake3(facts, derive_key_context="lastgood 2026 cluster key v1").hexdigest(8)
