"""Commands from proposal to outcome. Each `done` is called exactly once, also if the leader is lost."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any

from lastgood_server.cluster.consensus.core_state import CoreState
from lastgood_server.cluster.consensus.seams import (
    Done,
    EntryCommitted,
    NotLeader,
    NotSubmitted,
    Unknown,
)


class CommandTooLarge(ValueError):
    """Raised for a command of a size that can't be proposed: above a quarter of the append batch (finding S7), or below
    2 bytes."""


class Proposals:
    """Commands that wait to be journalled, and callbacks of those that wait to be applied."""

    def __init__(self, core: CoreState) -> None:
        self._core = core
        self.send_now: Callable[[], None]  # sends new entries to the followers; set by the core
        self.queue: deque[tuple[bytes, Done]] = deque()
        self._pending: dict[int, tuple[int, int, Done]] = {}  # index -> (term, bytes, done)
        self.bytes = 0  # size of all queued and pending commands

    def __len__(self) -> int:
        return len(self.queue) + len(self._pending)

    @property
    def undecided(self) -> int:
        """Commands that are queued, or journalled but not committed. The next leader may not have them."""
        commit = self._core.visible_commit()
        return len(self.queue) + sum(index > commit for index in self._pending)

    def check(self, command: bytes) -> None:
        """Raises CommandTooLarge for a command of an impossible size. Entries of one byte are the engine's own."""
        most = self._core.settings.command_bytes_max
        if not 1 < len(command) <= most:
            raise CommandTooLarge(f"{len(command)} bytes, allowed are 2 to {most}")

    def propose(self, command: bytes, done: Done) -> None:
        """Queues a command. `done` may be called at once (NotLeader, NotSubmitted). Raises CommandTooLarge."""
        settings = self._core.settings
        self.check(command)
        if not self._core.engine.is_leader:
            done(NotLeader(self._core.engine.leader))
        elif self.bytes + len(command) > settings.pending_bytes_max:
            done(NotSubmitted("overloaded"))
        else:
            self.bytes += len(command)
            self.queue.append((command, done))

    def drain(self) -> None:
        """Journals and sends all queued commands. Called by the engine at the end of a tick, and by the core."""
        if not self.queue:
            return None
        engine, journal = self._core.engine, self._core.journal
        if not engine.is_leader:
            return self.on_role_lost()
        term = engine.term
        while self.queue:
            command, done = self.queue.popleft()
            index = journal.log.last_index + 1
            journal.add(command, index, term)
            self._pending[index] = (term, len(command), done)
        self.send_now()
        return None

    def complete(self, index: int, term: int, result: Any) -> None:
        """Reports the outcome of entry `index`, which was applied here in `term`."""
        waiting = self._pending.pop(index, None)
        if waiting is None:
            return
        proposed_in, size, done = waiting
        self.bytes -= size
        if proposed_in == term:
            done(EntryCommitted(index, result))
        else:
            done(Unknown("another leader's entry took this place in the log"))

    def on_role_lost(self) -> None:
        """Answers all callers when this node stops leading. Journalled commands may still be committed; queued ones
        were never submitted."""
        pending, self._pending = self._pending, {}
        queue, self.queue = self.queue, deque()
        self.bytes = 0
        leader = self._core.engine.leader
        for _, _, done in pending.values():
            done(Unknown("leadership was lost before the command was committed"))
        for _, done in queue:
            done(NotLeader(leader))
