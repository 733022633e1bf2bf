"""Corrects the engine's messages before they are sent: adds sequence number and term, and makes them wait for the disk.

A vote or an acknowledgement stays in its connection's queue until the journal is durable up to the promised entry.
Later messages wait behind it, to keep their order.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from pysyncobj.transport import Transport

from lastgood_server.cluster.consensus.core_state import CoreState
from lastgood_server.cluster.consensus.elections import PreVote
from lastgood_server.cluster.consensus.engine import PeerNode, Progress
from lastgood_server.cluster.consensus.rewinds import RewindDetector, promise_of
from lastgood_server.cluster.consensus.seams import (
    Message,
)
from lastgood_server.wal.checks import FailStop, InvariantViolation

WAITING_MAX: Final = 4_096  # messages on one connection that wait for this node's disk


@dataclass(slots=True)
class Answering:
    """Message that the engine is handling, for its answer: the sequence number, and what `decide` has found."""

    seq: int
    verified: int | None = None  # highest index that was compared
    hint: int | None = None
    acknowledges_nothing: bool = False  # true if the message compared no entries


class Wire(Transport):  # type: ignore[misc]  # the library has no types
    """Transport that the engine sends through (its argument `transport=`)."""

    ready = True  # the library has a property, which it reads twice in every tick

    def __init__(self, core: CoreState, prevote: PreVote, rewind_detector: RewindDetector) -> None:
        super().__init__(None, None, None)
        self._core = core
        self._prevote = prevote
        self._rewind_detector = rewind_detector
        self.append_to: Callable[[Progress, Message], None]  # sends an append of the engine; set by the core
        self.answering: Answering | None = None

    def send(self, node: PeerNode, message: Message) -> bool:
        """Sends a message of the engine, which is the only caller. Returns False if there is no connection."""
        core = self._core
        peer = core.peers[node.id]
        if peer.cid is None:
            return False
        kind = message["type"]
        if kind == "append_entries":
            self.append_to(peer, message)
        elif kind == "next_node_idx":
            self._answer(peer, self.answering or Answering(0), message)
        elif kind in ("request_vote", "response_vote"):
            vote = message | {"inc": core.settings.incarnation}
            self._prevote.voted(core.journal.log.lsn)
            self._queue(peer, core.journal.log.lsn, vote)
        elif kind == "timeout_now":
            self._queue(peer, 0, message)
        else:
            raise FailStop("the engine sends what the adapter does not know", type=kind)
        return True

    def _answer(self, peer: Progress, about: Answering, message: Message) -> None:
        index, success, reset = message["next_node_idx"], message["success"], message["reset"]
        if success and about.verified is not None:
            index = about.verified + 1  # acknowledge only entries that were compared
        if reset and about.hint is not None:
            index = about.hint
        counts = not about.acknowledges_nothing
        self.acknowledge(peer, about.seq, index, success=success and counts, reset=reset and counts)

    def acknowledge(self, peer: Progress, seq: int, index: int, *, success: bool, reset: bool = False) -> None:
        """Answers the append, heartbeat or install `seq`. `index`: the entry that should come next."""
        core = self._core
        answer: Message = {
            "type": "next_node_idx",
            "term": core.journal.term,
            "echo": seq,
            "next_node_idx": index,
            "success": success,
            "reset": reset,
            "inc": core.settings.incarnation,
        }
        if core.news is not None:
            answer["news"], core.news = core.news, None
        self._queue(peer, core.journal.log.lsn if success else 0, answer)

    def _queue(self, peer: Progress, needs_lsn: int, message: Message) -> None:
        core = self._core
        promised = promise_of(message)
        if promised is not None:
            self._rewind_detector.promises(message["term"], promised)
        peer.outbox.append((needs_lsn, message))
        self.flush(peer)
        if len(peer.outbox) > WAITING_MAX and peer.cid is not None:
            core.io.hang_up(peer.id, peer.cid, "our disk has been at work for too long")

    def queue(self, peer: Progress, message: Message) -> None:
        """Sends an append, heartbeat or install. It does not depend on this node's disk, but goes after messages that
        wait already."""
        self.require_leader()
        if peer.cid is not None:
            self._queue(peer, self.needed_alone(), message)

    def require_leader(self) -> None:
        """Halts a node that is about to speak as the leader and is none: followers would take it for that of its
        term, and replace acknowledged entries."""
        if not self._core.engine.is_leader:
            raise InvariantViolation("only a leader sends appends", term=self._core.engine.term)

    def needed_alone(self) -> int:
        """LSN that must be durable before other nodes hear of this one's term and commits. 0 if a majority has them.

        A sole voter is a majority by itself: the engine elects it and commits before its disk has anything.
        tests/unit/cluster/consensus/test_findings_alone.py
        """
        core = self._core
        alone = core.engine.votes_alone or core.engine.commit > core.journal.durable_index
        return core.journal.log.lsn if alone else 0

    def flush(self, peer: Progress) -> None:
        """Sends the messages whose entries are durable. Called when a message was queued or more became durable."""
        durable, out, io = self._core.journal.log.durable_lsn, peer.outbox, self._core.io
        while out and out[0][0] <= durable and peer.cid is not None:
            io.send(peer.id, peer.cid, out.popleft()[1])
