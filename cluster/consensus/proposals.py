"""Tracks commands from their proposal to their outcome.

A command is first *queued*, and then *pending* from when it is appended to the log until it is applied. Its `done`
callback is called exactly once, even if leadership is lost.
"""

from collections import deque
from collections.abc import Callable
from typing import Any

from lastgood_server.cluster.consensus.core_state import CoreState
from lastgood_server.cluster.consensus.seams import EntryCommitted, NotLeader, NotSubmitted, OutcomeCallback, Unknown


class CommandTooLarge(ValueError):
    """Raised for a command of more than `command_bytes_max` (defect S7 in raft.md) or fewer than 2 bytes."""


class Proposals:
    """Appends proposed commands to the leader's log, and reports their outcomes."""

    def __init__(self, core: CoreState) -> None:
        self._core = core
        self.send_now: Callable[[], None]  # sends new entries to the followers; set by the core
        self.queue: deque[tuple[bytes, OutcomeCallback]] = deque()
        self._pending: dict[int, tuple[int, int, OutcomeCallback]] = {}  # index -> (term, bytes, done)
        self.bytes = 0  # size of all queued and pending commands

    def __len__(self) -> int:
        return len(self.queue) + len(self._pending)

    @property
    def uncommitted_count(self) -> int:
        """The number of commands that are not committed yet, and that the next leader might therefore lack."""
        commit = self._core.visible_commit_index()
        return len(self.queue) + sum(index > commit for index in self._pending)

    def check_size(self, command: bytes) -> None:
        """Raises CommandTooLarge if the size is invalid. One-byte entries are reserved for Raft's own use."""
        bytes_max = self._core.settings.command_bytes_max
        if not 1 < len(command) <= bytes_max:
            raise CommandTooLarge(f"the command has {len(command)} bytes, but must have 2 to {bytes_max}")

    def propose(self, command: bytes, done: OutcomeCallback) -> None:
        """Queues a command, or immediately calls `done` with NotLeader or NotSubmitted. Raises CommandTooLarge."""
        settings = self._core.settings
        self.check_size(command)
        if not self._core.engine.is_leader:
            done(NotLeader(self._core.engine.leader))
        elif self.bytes + len(command) > settings.pending_bytes_max:
            done(NotSubmitted("overloaded"))
        else:
            self.bytes += len(command)
            self.queue.append((command, done))

    def drain(self) -> None:
        """Appends all queued commands to the log, and sends them to the followers."""
        if not self.queue:
            return None
        engine = self._core.engine
        journal = self._core.journal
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
        """Reports the outcome of the proposal at `index`, if any, after the entry with this `term` was applied."""
        proposal = self._pending.pop(index, None)
        if proposal is None:
            return
        proposal_term, size_bytes, done = proposal
        self.bytes -= size_bytes
        if proposal_term == term:
            done(EntryCommitted(index, result))
        else:
            done(Unknown("another leader's entry took this place in the log"))

    def on_role_lost(self) -> None:
        """Fails all proposals after a loss of leadership. Pending ones may still be committed; queued ones cannot."""
        pending = self._pending
        self._pending = {}
        queue = self.queue
        self.queue = deque()
        self.bytes = 0
        leader = self._core.engine.leader
        for _, _, done in pending.values():
            done(Unknown("leadership was lost before the command was committed"))
        for _, done in queue:
            done(NotLeader(leader))
