"""The transport of PySyncObj (the *engine*). It completes outgoing messages, and delays those that need a sync.

A vote or a successful acknowledgement stays in the peer's outbox until the journal is synced up to the log sequence
number (LSN) that it had when the message was queued. Later messages wait behind it to preserve their order.

messages.py describes the keys of the messages.
"""

from collections.abc import Callable
from dataclasses import dataclass
from typing import Final

from pysyncobj.transport import Transport

from lastgood_server.cluster.consensus.core_state import CoreState
from lastgood_server.cluster.consensus.elections import PreVote
from lastgood_server.cluster.consensus.messages import AppendResponse, EngineMessage, LeaderRequest, OrderedMessage
from lastgood_server.cluster.consensus.progress import PeerNode, Progress
from lastgood_server.cluster.consensus.rewinds import RewindDetector, promised_index_of
from lastgood_server.wal.checks import FailStop, InvariantViolation

OUTBOX_MESSAGES_MAX: Final = 4_096  # the connection is closed if more messages wait for a sync


@dataclass(slots=True)
class AppendContext:
    """Describes the request that the engine is handling, so that its response can be completed and corrected."""

    seq: int
    verified_index: int | None = None  # the highest index known to match the leader's log
    hint: int | None = None  # after a mismatch, the nextIndex with which the leader should retry
    acknowledges_nothing: bool = False  # true if the message compared no entries


class Wire(Transport):  # type: ignore[misc]  # the library has no types
    """Implements PySyncObj's Transport on top of the peers' outboxes."""

    ready = True  # replaces a property of the library, which is read twice per tick

    def __init__(self, core: CoreState, prevote: PreVote, rewind_detector: RewindDetector) -> None:
        super().__init__(None, None, None)
        self._core = core
        self._prevote = prevote
        self._rewind_detector = rewind_detector
        self.append_to: Callable[[Progress, EngineMessage], None]  # `ReplicationFlow.append_to`; set by the core
        self.append_context: AppendContext | None = None  # set while the engine handles a leader's request

    def send(self, node: PeerNode, message: EngineMessage) -> bool:
        """Sends a message for the engine, which is the only caller. Returns False if the peer is disconnected."""
        core = self._core
        peer = core.peers[node.id]
        if peer.connection_id is None:
            return False
        kind = message["type"]
        if kind == "append_entries":
            self.append_to(peer, message)
        elif kind == "next_node_idx":
            self._send_response(peer, self.append_context or AppendContext(0), message)
        elif kind in ("request_vote", "response_vote"):
            vote = message | {"inc": core.settings.incarnation}
            self._prevote.on_vote_queued(core.journal.log.lsn)
            self._queue(peer, core.journal.log.lsn, vote)
        elif kind == "timeout_now":
            self._queue(peer, 0, message)
        else:
            raise FailStop("the engine sent a message of an unknown type", type=kind)
        return True

    def _send_response(self, peer: Progress, context: AppendContext, message: EngineMessage) -> None:
        next_index = message["next_node_idx"]
        success = message["success"]
        reset = message["reset"]
        if success and context.verified_index is not None:
            next_index = context.verified_index + 1  # acknowledge only entries that were compared
        if reset and context.hint is not None:
            next_index = context.hint
        compared_logs = not context.acknowledges_nothing
        self.acknowledge(
            peer, context.seq, next_index, success=success and compared_logs, reset=reset and compared_logs
        )

    def acknowledge(self, peer: Progress, seq: int, next_index: int, *, success: bool, reset: bool = False) -> None:
        """Responds to the leader's request `seq`. A successful response waits until the journal is synced."""
        core = self._core
        response: AppendResponse = {
            "type": "next_node_idx",
            "term": core.journal.term,
            "echo": seq,
            "next_node_idx": next_index,
            "success": success,
            "reset": reset,
            "inc": core.settings.incarnation,
        }
        if core.unsent_status is not None:
            response["news"] = core.unsent_status
            core.unsent_status = None
        self._queue(peer, core.journal.log.lsn if success else 0, response)

    def _queue(self, peer: Progress, required_lsn: int, message: OrderedMessage) -> None:
        core = self._core
        promised_index = promised_index_of(message)
        if promised_index is not None:
            self._rewind_detector.record_own_promise(message["term"], promised_index)
        peer.outbox.append((required_lsn, message))
        self.flush(peer)
        if len(peer.outbox) > OUTBOX_MESSAGES_MAX and peer.connection_id is not None:
            core.io.hang_up(peer.id, peer.connection_id, "our disk has been at work for too long")

    def queue(self, peer: Progress, message: LeaderRequest) -> None:
        """Sends a leader's request after the messages that are already in the outbox."""
        self.require_leader()
        if peer.connection_id is not None:
            self._queue(peer, self.lsn_required_for_appends(), message)

    def require_leader(self) -> None:
        """Halts this node unless it is the leader.

        Followers would treat the sender of an append as the leader of its term, and replace acknowledged entries.
        """
        if not self._core.engine.is_leader:
            raise InvariantViolation("only a leader may send appends", term=self._core.engine.term)

    def lsn_required_for_appends(self) -> int:
        """Returns the LSN that must be durable before other nodes learn of this leader's term and commit index.

        Normally this is 0, because a quorum has synced both. A sole voter, however, is elected and commits before it
        has synced anything. After a power failure, it could otherwise lead twice in the same term.
        """
        core = self._core
        may_be_unsynced = core.engine.is_sole_voter or core.engine.commit > core.journal.durable_index
        return core.journal.log.lsn if may_be_unsynced else 0

    def flush(self, peer: Progress) -> None:
        """Sends the messages at the front of the outbox whose journal records are durable."""
        durable_lsn = self._core.journal.log.durable_lsn
        outbox = peer.outbox
        while outbox and peer.connection_id is not None:
            required_lsn, message = outbox[0]
            if required_lsn > durable_lsn:
                break
            outbox.popleft()
            self._core.io.send(peer.id, peer.connection_id, message)
