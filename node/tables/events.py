"""Replicated events for watchers. They are numbered without gaps, and kept in two bounded rings."""

from __future__ import annotations

from bisect import bisect_left
from collections import deque
from collections.abc import Callable
from itertools import islice
from typing import Any, Final

from lastgood.api.operation import Author
from lastgood_server.node.log.levels import KEEP_BULK_ROLLBACK_EVENTS
from lastgood_server.node.log.results import EventRecord, EventType, Refusal
from lastgood_server.node.tables.lineage import recoveries
from lastgood_server.node.tables.rows import NUMBER, Names, Rows

# An event's row is named by its number and its ring: 0 for `snapshot.*`, 1 for all others.
RINGS: Final = Names(
    lambda name: bytes([name & 1]) + NUMBER.encode(name >> 1), lambda key: NUMBER.decode(key[1:]) << 1 | key[0]
)
SPARED_MAX: Final = 16  # decides in apply: see `EventBook._pop`


class EventBook:
    """The newest `events_max` of `snapshot.*`, and as many of all others. `seq` counts from 1 over both."""

    def __init__(self, events_max: int) -> None:
        self.events_max = events_max
        self.seq = 0  # of the newest event
        self.snapshot_ring: deque[EventRecord] = deque()
        self.other_ring: deque[EventRecord] = deque()
        self.dropped: dict[str, int] = {}  # type -> seq of the newest one of it that is no longer kept
        self.listener: Callable[[EventRecord], None] | None = None
        self.by: int | str | None = None  # author of the next events: see `Registry.made_by`
        self.author_of: Callable[[int], Author | None] = lambda number: None
        self.level: Callable[[], int] = lambda: 1  # the cluster's feature level
        self.table = Rows[int, EventRecord](self._find, self._names, lambda: self.seq << 1 | 1)

    def add(self, index: int, type_: EventType, space: str, at_ms: int, body: dict[str, Any]) -> None:
        """Appends an event and tells the listener."""
        if type(self.by) is int and (author := self.author_of(self.by)) is not None:
            named = {} if author.token is None else {"by": author.token}
            body = {**body, **named, "program": author.program, "address": author.address}
        elif type(self.by) is str:
            body = {**body, "by": self.by}
        self.seq += 1
        event = EventRecord(self.seq, index, type_, space, at_ms, body)
        ring = self.snapshot_ring if type_.startswith("snapshot.") else self.other_ring
        ring.append(event)
        number = int(ring is self.other_ring)
        self.table.changed.add(self.seq << 1 | number)
        if len(ring) > self.events_max:
            oldest = self._pop(ring)
            self.dropped[oldest.type] = oldest.seq
            self.table.changed.add(oldest.seq << 1 | number)
        if self.listener is not None:
            self.listener(event)

    def _pop(self, ring: deque[EventRecord]) -> EventRecord:
        """Removes the oldest event, but spares a few rollbacks of many spaces: each names its undo, and the events of
        its own spaces may fill the ring."""
        if ring[0].type == "spaces.rolled_back" and self.level() >= KEEP_BULK_ROLLBACK_EVENTS:
            for place, event in enumerate(islice(ring, min(SPARED_MAX, self.events_max // 2) + 1)):
                if event.type != "spaces.rolled_back":
                    del ring[place]
                    return event
        return ring.popleft()

    def after(
        self, seq: int, *, types: frozenset[str] | None = None, space: str | None = None, limit: int = 1000
    ) -> list[EventRecord] | Refusal:
        """Events with a number above `seq`, in order. `gone` if one of the asked types was dropped there, or if the
        reader has seen events that were lost in a recovery.

        seq 0 means "from the oldest kept" and is never gone.
        """
        if seq > 0:
            for type_, dropped in self.dropped.items():
                if dropped > seq and (types is None or type_ in types):
                    return Refusal(
                        "gone", f"events after {seq} are no longer kept: {type_} up to {dropped} was dropped"
                    )
            if recoveries(seq) < recoveries(self.seq) and not self._has_reached(seq):
                return Refusal("gone", f"event {seq} was lost when the cluster was recovered: read the state again")
        merged = self._merge(seq)
        wanted = (
            event
            for event in merged
            if (types is None or event.type in types) and (space is None or event.space == space)
        )
        return list(islice(wanted, limit))

    def _has_reached(self, seq: int) -> bool:
        """Tells whether a kept event has that number, or a higher one from before the next recovery."""
        return any(recoveries(event.seq) == recoveries(seq) for event in self._merge(seq - 1)[:1])

    def _merge(self, seq: int) -> list[EventRecord]:
        """Returns all kept events above `seq`, ascending. Looks only at the newest ones of each ring."""
        found: list[EventRecord] = []
        for ring in (self.snapshot_ring, self.other_ring):
            part = []
            for event in reversed(ring):
                if event.seq <= seq:
                    break
                part.append(event)
            found.extend(part)
        found.sort(key=_seq_of)
        return found

    # ------------------------------------------------------------ freezing and recovery

    def _find(self, name: int) -> EventRecord | None:
        ring = self.other_ring if name & 1 else self.snapshot_ring
        if not ring or not ring[0].seq <= (seq := name >> 1) <= ring[-1].seq:
            return None
        low, high = max(0, len(ring) - 1 - (ring[-1].seq - seq)), min(len(ring) - 1, seq - ring[0].seq)
        found = ring[bisect_left(ring, seq, low, high, key=_seq_of)]  # each look into a deque is slow
        return found if found.seq == seq else None

    def _names(self) -> list[int]:
        return [event.seq << 1 | ring for ring in (0, 1) for event in (self.snapshot_ring, self.other_ring)[ring]]

    def restore(self, rows: dict[int, EventRecord], seq: int, dropped: dict[str, int]) -> None:
        """Loads the events of a checkpoint."""
        self.seq, self.dropped = seq, dict(dropped)
        for name in sorted(rows):
            (self.other_ring if name & 1 else self.snapshot_ring).append(rows[name])


def _seq_of(event: EventRecord) -> int:
    return event.seq


class _NoEvents(EventBook):
    def add(self, index: int, type_: EventType, space: str, at_ms: int, body: dict[str, Any]) -> None:
        """Discards the event."""


NO_EVENTS: Final = _NoEvents(1)  # for changes of copies that are only read
