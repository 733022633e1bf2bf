"""Snapshots between members: a follower that needs entries that the journal no longer has gets the state of a
checkpoint.

The leader only names the checkpoint (its base). The follower copies the state by other means. The engine learns of it
when everything is verified, durable and in the machine; until then the node is just a follower that lags, in terms of
Raft (S1, S3, S15, S17).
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
from lastgood_server.cluster.consensus.wire import Answering
from lastgood_server.wal.checks import FailStop
from lastgood_server.wal.journal import TERMS_KEPT

if TYPE_CHECKING:
    from lastgood_server.cluster.consensus.core import ConsensusCore

HAND_OVER_S: Final = 2.0  # a leader without a state tries for so long to hand over the leadership, then steps down


class Installer:
    """Offers checkpoints to followers, and replaces this node's state by another one's. One copy at a time."""

    def __init__(self, core: ConsensusCore) -> None:
        self._core = core
        self._fetching: Base | None = None
        self._offered_in = 0  # term of the leader that offered it
        self._ready: Base | None = None  # the base that the machine has, but not yet the log
        self._leave_at: float | None = None
        self._asked_at = -1e9

    @property
    def fetching(self) -> Base | None:
        return self._fetching

    def copy_state_from(self, source: str, index: int) -> None:
        """Copies a state that has entry `index`, which this node can't apply. Its own state stays valid until then."""
        if self._fetching is None:
            self._fetching = Base(index, 0, 0, 0, b"")
            self._core.io.fetch(self._fetching, source, self._fetched)

    # ---------------------------------------------------------------- an invalid state
    def copy_state_again(self) -> None:
        """Discards the machine's state, so that another one is copied and the journal applied to it.

        The journal is whole, so this node goes on voting and acknowledging. It does not stand for election, apply or
        answer.
        """
        self._core.state_invalid = True
        self._ready = None  # it belonged to the discarded state
        self._core.reads.close()
        self.advance()

    def advance(self) -> None:
        """Replaces an invalid state: copies one, and then connects the log to it. Called in every tick."""
        if not self._core.state_invalid:
            return
        core = self._core
        if core.engine.is_leader:
            self._hand_over()
        elif self._ready is not None:
            if core.journal.term_at(self._ready.index) == self._ready.term:
                self.load(None)
        elif self._fetching is None and (not core.applier.job_running or core.applier.job_waits):
            log = core.journal.log
            self._fetching = Base(max(1, log.first_index, log.base), 0, 0, 0, b"")
            core.io.fetch(self._fetching, core.engine.leader or "", self._fetched)

    def _hand_over(self) -> None:
        """Hands the leadership over, because a leader without a state can't answer. If no follower has caught up in
        time, it steps down, and an election decides."""
        core, now = self._core, self._core.io.now()
        if self._leave_at is None:
            self._leave_at = now + HAND_OVER_S
        if now >= self._leave_at and core.membership.followers:
            self._leave_at = None
            core.engine.bump(core.membership.followers[0].node, core.engine.term + 1)
        elif now - self._asked_at > 4 * core.settings.heartbeat_s:
            self._asked_at = now
            core.transfer()

    # ---------------------------------------------------------------- the leader's side
    def is_needed_by(self, peer: Progress) -> bool:
        core = self._core
        return core.engine.is_leader and core.engine.next_index.get(peer.node, 0) <= core.journal.first_index

    def offer(self, peer: Progress) -> None:
        """Offers this node's checkpoint to a follower. Repeated about once per heartbeat until the follower has it."""
        core = self._core
        now = core.io.now()
        if now - peer.snapshot_offered_at < core.settings.heartbeat_s:
            return core.flow.heartbeat(peer)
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
            return core.deliver_append(peer, message, Answering(message["seq"], verified=base.index), (), base.index)
        known = max(journal.commit, core.engine.applied)
        if self._ready is None and message.get("first", base.index) <= known:
            # This offer was sent before an earlier install ended, and names a newer checkpoint that is not needed.
            return core.deliver_append(peer, message, Answering(message["seq"], verified=known), (), known)
        core.on_heartbeat(peer, message)
        if self._ready is not None:
            return self.load(peer)
        if self._fetching is None:
            self._fetching, self._offered_in = base, message["term"]
            core.io.fetch(base, peer.id, self._fetched)
        elif not self._core.state_invalid and base.index < self._fetching.index and message["term"] > self._offered_in:
            # The node that offered the newer one does not lead any more, and may be lost with its disk: perhaps no
            # other has it.
            self._fetching, self._offered_in = base, message["term"]
            core.io.fetch(base, peer.id, self._fetched)
        return None

    def _fetched(self, base: Base) -> None:
        """Takes note that the machine has the state at `base`. The log follows at once, or with the leader's next
        message."""
        core = self._core
        self._fetching = None
        if base.index <= core.engine.applied and not self._core.state_invalid:
            return
        self._ready = base
        core.applier.jumped()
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
            self.load(leader)
        core.settle()

    def load(self, peer: Progress | None) -> None:
        """Makes the log begin at the base that the machine has. `peer`: the leader of this term; None if the log has
        the base."""
        core = self._core
        base, self._ready = self._ready, None
        if base is None or (base.index <= core.engine.applied and not self._core.state_invalid):
            return
        core.engine.dump.base = base
        message = {"type": "append_entries", "term": core.journal.term, "commit_index": base.index, "serialized": True}
        core.wire.answering = Answering(0, verified=base.index)
        try:
            if core.journal.term_at(base.index) == base.term:
                core.engine.applied = base.index  # the log continues from there and keeps all its entries
                core.journal.setRaftCommitIndex(base.index)
                core.engine.commit = max(core.engine.commit, base.index)
            elif peer is not None:
                with core.journal.install(base):
                    core.engine.receive(peer.node, message)
        finally:
            core.wire.answering = None
            core.engine.dump.base = None
        # The engine ignores every error while loading, and acknowledges anyway: S3.
        if core.engine.applied != base.index or core.journal.last_index < base.index:
            raise FailStop("a snapshot did not load", index=base.index, applied=core.engine.applied)
        if self._core.state_invalid:
            self._core.state_invalid, self._leave_at = False, None
            core.membership.restore()
