"""Raft's InstallSnapshot, for followers that need compacted entries and for nodes whose own state is invalid.

The leader sends only the *base* of its checkpoint: its log position and digest. The follower fetches the data with a
snapshot transfer (cluster/transfer). The receiving node is in one of three states:

- Idle: no snapshot is needed.
- Fetching: `_fetching` is set, and a transfer is running. There is at most one at a time.
- Installed: the state machine has the snapshot at `_installed_base`, but the log does not continue from it yet.

The engine learns of a snapshot only after it is verified, durable and installed. Until then, the node is an ordinary
lagging follower (see S1, S3, S15 and S17 in docs/raft.md).
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec.structs import astuple

from lastgood_server.cluster.consensus.engine import Progress
from lastgood_server.cluster.consensus.log_matching import contradicts
from lastgood_server.cluster.consensus.seams import (
    Base,
    Message,
)
from lastgood_server.cluster.consensus.wire import AppendContext
from lastgood_server.wal.checks import FailStop
from lastgood_server.wal.journal import TERMS_KEPT

if TYPE_CHECKING:
    from lastgood_server.cluster.consensus.core import ConsensusCore

HAND_OVER_S: Final = 2.0  # a leader without a state tries for so long to hand over the leadership, then steps down


class Installer:
    """Offers snapshots to followers on the leader, and installs snapshots on the other nodes."""

    def __init__(self, core: ConsensusCore) -> None:
        self._core = core
        self._fetching: Base | None = None
        self._offer_term = 0  # term of the leader that offered it
        self._installed_base: Base | None = None  # the base that the machine has, but not yet the log
        self._step_down_at: float | None = None
        self._hand_over_requested_at = -1e9

    @property
    def fetching(self) -> Base | None:
        return self._fetching

    def copy_state_from(self, source: str, index: int) -> None:
        """Fetches a snapshot that includes entry `index`, which this node cannot apply.

        The local state remains valid during the transfer.
        """
        if self._fetching is None:
            self._fetching = Base(index, 0, 0, 0, b"")
            self._core.io.fetch(self._fetching, source, self._on_fetched)

    # ---------------------------------------------------------------- an invalid state
    def copy_state_again(self) -> None:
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
        elif self._fetching is None and (not core.applier.job_running or core.applier.job_awaits_repair):
            log = core.journal.log
            self._fetching = Base(max(1, log.first_index, log.base), 0, 0, 0, b"")
            core.io.fetch(self._fetching, core.engine.leader or "", self._on_fetched)

    def _hand_over(self) -> None:
        """Transfers leadership, because a leader with an invalid state cannot serve requests.

        If no follower catches up in time, the leader steps down and leaves the choice to an election.
        """
        core, now = self._core, self._core.io.now()
        if self._step_down_at is None:
            self._step_down_at = now + HAND_OVER_S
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
            return core.flow.send_heartbeat(peer)
        base = core.machine.checkpoint_base()
        if base is None or base.index < core.journal.first_index:
            raise FailStop("the journal was cut before the checkpoint was durable", first=core.journal.first_index)
        peer.snapshot_offered_at = now
        peer.last_sent_index = base.index
        message: Message = {"type": "install", "term": core.engine.term, "seq": peer.next_seq()}
        message["first"] = core.journal.first_index
        message["terms"] = core.journal.log.terms.newest(TERMS_KEPT)
        return core.wire.queue(peer, message | {"base": list(astuple(base)), "commit_index": core.visible_commit()})

    # ---------------------------------------------------------------- the follower's side
    def on_install(self, peer: Progress, message: Message) -> None:
        """Handles the offer of a checkpoint. The sender leads in this node's term or a newer one."""
        core = self._core
        base = Base(*message["base"])
        journal = core.journal
        if contradicts(journal, base.index, base.term):
            return core.rewind_detector.on_contradicted(peer, base.index)
        # The leader's log may begin after the last entry that is committed here, but it may know the term of that
        # entry.
        ours = journal.term_at(journal.commit)
        theirs = next((term for first, term in reversed(message.get("terms", [])) if first <= journal.commit), ours)
        if ours is not None and theirs != ours:
            return core.rewind_detector.on_contradicted(peer, journal.commit)
        if base.index <= max(journal.commit, core.engine.applied) or journal.term_at(base.index) == base.term:
            # Log matching: a log that has this entry has everything before it.
            return core.deliver_append(
                peer, message, AppendContext(message["seq"], verified_index=base.index), (), base.index
            )
        known = max(journal.commit, core.engine.applied)
        if self._installed_base is None and message.get("first", base.index) <= known:
            # This offer was sent before an earlier install ended, and names a newer checkpoint that is not needed.
            return core.deliver_append(peer, message, AppendContext(message["seq"], verified_index=known), (), known)
        core.on_heartbeat(peer, message)
        if self._installed_base is not None:
            return self._attach_log(peer)
        if self._fetching is None:
            self._fetching, self._offer_term = base, message["term"]
            core.io.fetch(base, peer.id, self._on_fetched)
        elif not self._core.state_invalid and base.index < self._fetching.index and message["term"] > self._offer_term:
            # The node that offered the newer one does not lead any more, and may be lost with its disk: perhaps no
            # other has it.
            self._fetching, self._offer_term = base, message["term"]
            core.io.fetch(base, peer.id, self._on_fetched)
        return None

    def _on_fetched(self, base: Base) -> None:
        """Handles a completed transfer. The log is attached now if possible, and otherwise on a later offer or tick."""
        core = self._core
        self._fetching = None
        if base.index <= core.engine.applied and not self._core.state_invalid:
            return
        self._installed_base = base
        core.applier.on_state_replaced()
        if base.term > core.journal.term:
            # The node that sent the state follows a newer leader than this one has heard of. The leader known here has
            # other entries there, or none:
            # tests/unit/cluster/consensus/test_core.py::test_a_state_from_a_newer_term_is_not_the_old_leaders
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
        base, self._installed_base = self._installed_base, None
        if base is None or (base.index <= core.engine.applied and not self._core.state_invalid):
            return
        core.engine.dump.base = base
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
            core.engine.dump.base = None
        # The engine ignores every error while loading, and acknowledges anyway: S3.
        if core.engine.applied != base.index or core.journal.last_index < base.index:
            raise FailStop("a snapshot did not load", index=base.index, applied=core.engine.applied)
        if self._core.state_invalid:
            self._core.state_invalid, self._step_down_at = False, None
            core.membership.restore()
