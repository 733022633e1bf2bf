"""Raft's InstallSnapshot, for followers that need compacted entries and for nodes whose own state is invalid.

The leader sends only the *base* of its checkpoint: its log position and digest. The follower fetches the data with a
snapshot transfer (cluster/transfer). The receiving node is in one of three states:

- Idle: no snapshot is needed.
- Fetching: `_requested_base` is set, and a transfer is running. There is at most one at a time.
- Installed: the state machine has the snapshot at `_installed_base`, but the log does not continue from it yet.

PySyncObj learns of a snapshot only after it is verified, durable and installed. Until then, the node is an ordinary
lagging follower (see defects S1, S3, S15 and S17 in docs/internals/raft.md).
"""

from typing import TYPE_CHECKING, Final

from msgspec.structs import astuple

from lastgood_server.cluster.consensus.log_matching import contradicts
from lastgood_server.cluster.consensus.messages import InstallSnapshot
from lastgood_server.cluster.consensus.progress import LONG_AGO, Progress
from lastgood_server.cluster.consensus.seams import Base
from lastgood_server.cluster.consensus.wire import AppendContext
from lastgood_server.wal.checks import FailStop
from lastgood_server.wal.journal import TERMS_KEPT

if TYPE_CHECKING:
    from lastgood_server.cluster.consensus.core import ConsensusCore

# How long a leader with an invalid state at least tries to transfer leadership before it steps down.
STEP_DOWN_AFTER_S: Final = 2.0


class Installer:
    """Offers snapshots to followers on the leader, and installs snapshots on the other nodes."""

    def __init__(self, core: ConsensusCore) -> None:
        self._core = core
        self._requested_base: Base | None = None
        self._offer_term = 0  # the term of the leader that offered `_requested_base`
        self._installed_base: Base | None = None
        self._step_down_at: float | None = None
        self._hand_over_requested_at = LONG_AGO

    @property
    def requested_base(self) -> Base | None:
        return self._requested_base

    def fetch_snapshot_from(self, source: str, index: int) -> None:
        """Fetches a snapshot that includes entry `index`, which this node cannot apply.

        The local state remains valid during the transfer.
        """
        if self._requested_base is None:
            self._requested_base = _any_base_from(index)
            self._core.io.fetch(self._requested_base, source, self._on_fetched)

    # ---------------------------------------------------------------- replacing an invalid state
    def discard_and_fetch_state(self) -> None:
        """Marks the state as invalid, so that a snapshot is fetched and the journal is replayed on it.

        The journal is intact, so this node continues to vote and acknowledge. It does not campaign, apply entries or
        serve reads.
        """
        self._core.state_invalid = True
        self._installed_base = None  # it belonged to the discarded state
        self._core.reads.close()
        self.advance()

    def advance(self) -> None:
        """Takes the next step in replacing an invalid state. It is called on every tick."""
        if not self._core.state_invalid:
            return
        core = self._core
        if core.engine.is_leader:
            self._hand_over()
        elif self._installed_base is not None:
            if core.journal.term_at(self._installed_base.index) == self._installed_base.term:
                self._attach_log(None)
        elif self._requested_base is None and (not core.applier.job_running or core.applier.job_awaits_repair):
            log = core.journal.log
            self._requested_base = _any_base_from(max(1, log.first_index, log.base))
            core.io.fetch(self._requested_base, core.engine.leader or "", self._on_fetched)

    def _hand_over(self) -> None:
        """Transfers leadership, because a leader with an invalid state cannot serve requests.

        If no follower catches up in time, the leader steps down and leaves the choice to an election.
        """
        core = self._core
        now = core.io.now()
        if self._step_down_at is None:
            self._step_down_at = now + max(STEP_DOWN_AFTER_S, core.settings.election_max_s)
        if now >= self._step_down_at and core.membership.followers:
            self._step_down_at = None
            core.engine.adopt_term(core.membership.followers[0].node, core.engine.term + 1)
        elif now - self._hand_over_requested_at > 4 * core.settings.heartbeat_s:
            self._hand_over_requested_at = now
            core.transfer_leadership()

    # ---------------------------------------------------------------- the leader's side
    def is_needed_by(self, peer: Progress) -> bool:
        """True on the leader if the follower's next entry has been compacted."""
        core = self._core
        return core.engine.is_leader and core.engine.next_index.get(peer.node, 0) <= core.journal.first_index

    def offer(self, peer: Progress) -> None:
        """Offers this node's checkpoint to a follower, at most once per heartbeat interval."""
        core = self._core
        now = core.io.now()
        if now - peer.snapshot_offered_at < core.settings.heartbeat_s:
            return core.replication.send_heartbeat(peer)
        base = core.machine.checkpoint_base()
        if base is None or base.index < core.journal.first_index:
            raise FailStop(
                "the journal was compacted before the checkpoint was durable", first=core.journal.first_index
            )
        peer.snapshot_offered_at = now
        peer.last_sent_index = base.index
        request: InstallSnapshot = {
            "type": "install",
            "term": core.engine.term,
            "seq": peer.next_seq(),
            "first": core.journal.first_index,
            "terms": core.journal.log.terms.newest(TERMS_KEPT),
            "base": list(astuple(base)),
            "commit_index": core.visible_commit_index(),
        }
        # The follower receives no entries until its transfer ends, but may need a changed address for that transfer.
        members = core.membership.configuration_for_hello(peer.id)
        if members is not None and members.number > (peer.reported_members.number if peer.reported_members else 0):
            request["members"] = members
        return core.wire.queue(peer, request)

    # ---------------------------------------------------------------- the follower's side
    def on_install(self, peer: Progress, message: InstallSnapshot) -> None:
        """Handles a snapshot offer from the leader of the current term or a newer one."""
        core = self._core
        base = Base(*message["base"])
        journal = core.journal
        if contradicts(journal, base.index, base.term):
            return core.rewind_detector.on_contradicted(peer, base.index)
        if self._contradicts_last_commit(message):
            return core.rewind_detector.on_contradicted(peer, journal.commit)
        committed_index = max(journal.commit, core.engine.applied)
        if base.index <= committed_index or journal.term_at(base.index) == base.term:
            # By the Log Matching Property, a log that has this entry also has all earlier ones.
            return self._acknowledge_offer(peer, message, base.index)
        if self._installed_base is None and message["first"] <= committed_index:
            # The offer was sent before an earlier installation ended. The leader's log now suffices to catch up.
            return self._acknowledge_offer(peer, message, committed_index)
        core.membership.on_peer_configuration(message.get("members"))
        core.on_heartbeat(peer, message)
        if self._installed_base is not None:
            return self._attach_log(peer)
        if self._should_fetch(base, message["term"]):
            self._requested_base = base
            self._offer_term = message["term"]
            core.io.fetch(base, peer.id, self._on_fetched)
        return None

    def _contradicts_last_commit(self, offer: InstallSnapshot) -> bool:
        """True if the leader has a different term for the last entry that is committed on this node.

        The leader may still know that term even if it has compacted the entry.
        """
        journal = self._core.journal
        own_term = journal.term_at(journal.commit)
        for first_index, leader_term in reversed(offer["terms"]):
            if first_index <= journal.commit:
                return own_term is not None and leader_term != own_term
        return False

    def _acknowledge_offer(self, leader: Progress, offer: InstallSnapshot, match_index: int) -> None:
        """Responds that the logs already match up to `match_index`, so that no snapshot is needed."""
        context = AppendContext(offer["seq"], verified_index=match_index)
        self._core.deliver_append(leader, offer, context, (), match_index)

    def _should_fetch(self, base: Base, offer_term: int) -> bool:
        if self._requested_base is None:
            return True
        # Accept an older snapshot from a newer leader. The previous leader may have failed along with its disk, and
        # may have been the only node with the newer snapshot.
        return (
            not self._core.state_invalid and base.index < self._requested_base.index and offer_term > self._offer_term
        )

    def _on_fetched(self, base: Base) -> None:
        """Handles a completed transfer. The log is attached now if possible, and otherwise on a later offer or tick."""
        core = self._core
        self._requested_base = None
        if base.index <= core.engine.applied and not self._core.state_invalid:
            return
        self._installed_base = base
        core.applier.on_state_replaced()
        if base.term > core.journal.term:
            # The snapshot's source follows a newer leader than this node does. The snapshot must not be acknowledged
            # to the old leader, which has a different entry at that index, or none.
            core.engine.learn_term(base.term)
        if self._core.state_invalid:
            self.advance()
            return
        leader = core.peers.get(core.engine.leader or "")
        if leader is not None and not core.engine.is_leader:
            self._attach_log(leader)
        core.finish_event()

    def _attach_log(self, leader: Progress | None) -> None:
        """Makes the log continue from the installed snapshot.

        `leader` is the leader of the current term. It may be None if the log contains the snapshot's last entry.
        """
        core = self._core
        base = self._installed_base
        self._installed_base = None
        if base is None or (base.index <= core.engine.applied and not self._core.state_invalid):
            return
        core.engine.serializer.base = base
        message = {"type": "append_entries", "term": core.journal.term, "commit_index": base.index, "serialized": True}
        core.wire.append_context = AppendContext(0, verified_index=base.index)
        try:
            if core.journal.term_at(base.index) == base.term:
                core.engine.applied = base.index  # the log continues from there and keeps all its entries
                core.journal.setRaftCommitIndex(base.index)
                core.engine.commit = max(core.engine.commit, base.index)
            elif leader is not None:
                with core.journal.install(base):
                    core.engine.receive(leader.node, message)
        finally:
            core.wire.append_context = None
            core.engine.serializer.base = None
        # The engine ignores errors while it loads a snapshot, and acknowledges it anyway (defect S3 in raft.md).
        if core.engine.applied != base.index or core.journal.last_index < base.index:
            raise FailStop("a snapshot did not load", index=base.index, applied=core.engine.applied)
        if self._core.state_invalid:
            self._core.state_invalid = False
            self._step_down_at = None
            core.membership.restore()


def _any_base_from(index: int) -> Base:
    """Returns a base that requests any snapshot that includes entry `index`."""
    return Base(index, 0, 0, 0, b"")
