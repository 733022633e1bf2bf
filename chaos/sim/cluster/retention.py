"""Checks what the bounded tables of authors and events evict, against the rules of docs/internals/bounds.md."""

from collections import Counter
from collections.abc import Callable
from typing import Final

from lastgood.api.operation import Author
from lastgood_server.node.log.commands import Authored, Command, Configure
from lastgood_server.node.log.levels import AUTHOR_LAST_USE, DELETION_EVENT_RING
from lastgood_server.node.machine import StateMachine
from lastgood_server.node.tables import authors

RULE: Final = "2 retention"


class RetentionTruth:
    """Follows the log on whichever node applies an entry first. `bad(invariant, text)` receives each violation."""

    def __init__(self, bad: Callable[[str, str], None]) -> None:
        self._bad = bad
        self._level = 1  # before the current entry
        self._authors: dict[int, Author] = {}  # every number that has been assigned
        self._retained_numbers: set[int] = set()
        # number -> how many authors had appeared before and after the entry of its last request
        self._last_uses: dict[int, tuple[int, int]] = {}
        self._dropped_events: dict[str, int] = {}

    def entry(self, index: int, command: Command, machine: StateMachine) -> None:
        self._check_authors(index, command, machine)
        self._check_events(index, machine)
        self._level = machine.registry.level

    def _check_authors(self, index: int, command: Command, machine: StateMachine) -> None:
        table = machine.registry.authors
        count_before = max(self._authors, default=0)
        for number, author in table.table.rows.items():
            if self._authors.setdefault(number, author) != author:
                self._bad(RULE, f"entry {index} reuses the number {number} of {self._authors[number]} for {author}")
        evicted_numbers = self._retained_numbers - table.table.rows.keys()
        self._retained_numbers = set(table.table.rows)
        if self._level < AUTHOR_LAST_USE:
            return
        # The evictions are judged by earlier entries, because they may precede the requests of this one.
        evicted_use = max((self._last_uses.get(number, (0, 0))[0] for number in evicted_numbers), default=0)
        for operation in command.operations:
            request_id = operation.request_id if isinstance(operation, Configure) else getattr(operation, "ident", None)
            if isinstance(request_id, Authored):
                used = request_id.author
                self._last_uses[used if isinstance(used, int) else table.numbers.get(used, 0)] = count_before, table.seq
        precision = max(1, authors.AUTHORS_MAX // 100)
        for number in self._retained_numbers:
            _, last_use = self._last_uses.get(number, (0, 0))
            if last_use + precision <= evicted_use:
                self._bad(RULE, f"entry {index} evicts the authors {evicted_numbers}, but {number} was silent longer")

    def _check_events(self, index: int, machine: StateMachine) -> None:
        """An event is evicted only by `events_max` others of its group."""
        events = machine.registry.events
        evicted_types = [name for name, seq in events.dropped.items() if self._dropped_events.get(name) != seq]
        self._dropped_events = dict(events.dropped)
        if self._level < DELETION_EVENT_RING or not evicted_types:
            return
        counts = Counter(_group_of(event.type) for ring in events.rings for event in ring)
        for event_type in evicted_types:
            if (count := counts[_group_of(event_type)]) < events.events_max:
                self._bad(RULE, f"entry {index} evicts an event {event_type}, although its group has only {count}")


def _group_of(event_type: str) -> str:
    if event_type.startswith("snapshot."):
        return "snapshots"
    return "deletions" if event_type in ("space.deleted", "space.restored") else "others"
