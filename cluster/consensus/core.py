"""Consensus core of one node, without I/O: takes messages, connections and ticks; returns messages and outcomes.

A host uses only `ConsensusCore`. It calls `advance` after each everyday message (EVERYDAY), `tick` after any other, and
`tick` on a timer too. It writes to disk what `journal` has buffered, and then calls `on_durable`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Sequence
from typing import Any, Final

from lastgood_server.cluster.consensus.applying import ApplyQueue
from lastgood_server.cluster.consensus.core_state import CoreState
from lastgood_server.cluster.consensus.elections import PreVote
from lastgood_server.cluster.consensus.engine import Engine, Overrides, Progress, RaftRole
from lastgood_server.cluster.consensus.install import Installer
from lastgood_server.cluster.consensus.journal_adapter import SNAPSHOT, JournalAdapter
from lastgood_server.cluster.consensus.log_matching import Contradicted, Deliver, decide
from lastgood_server.cluster.consensus.member_changes import Changes
from lastgood_server.cluster.consensus.membership import Membership
from lastgood_server.cluster.consensus.proposals import Proposals
from lastgood_server.cluster.consensus.read_index import ReadIndex
from lastgood_server.cluster.consensus.replication import ReplicationFlow
from lastgood_server.cluster.consensus.rewinds import RewindDetector, promise_of
from lastgood_server.cluster.consensus.seams import (
    Base,
    CoreIO,
    CoreSettings,
    Done,
    Message,
    ReadDone,
    ReplicatedMachine,
)
from lastgood_server.cluster.consensus.wire import Answering, Wire
from lastgood_server.node.log.members import Configuration
from lastgood_server.wal.checks import FailStop
from lastgood_server.wal.journal import RaftJournal

# Messages that only a leader sends; they have a term and a sequence number.
FROM_LEADER: Final = frozenset({"append_entries", "install", "beat"})
FROM_MEMBER: Final = FROM_LEADER | {"ping", "prevote", "request_vote"}  # of leaders and candidates
EVERYDAY: Final = frozenset({"append_entries", "next_node_idx", "beat", "ping", "pong", "read_ask", "read_answer"})
"""Messages after which nobody begins or ends to lead, join or install: the timers need not be looked at."""
COMMIT_NEWS_S: Final = 0.005
# Writing the commit index takes an fdatasync of its own, so this waits for further entries that could carry it.
COMMIT_KEPT_S: Final = 0.1


class ConsensusCore(CoreState):
    """Raft member without I/O. All methods run on one thread. FailStop and InvariantViolation must end the process."""

    def __init__(
        self,
        settings: CoreSettings,
        log: RaftJournal,
        machine: ReplicatedMachine,
        io: CoreIO,
        *,
        state_invalid: bool = False,
    ) -> None:
        """`state_invalid`: the journal is whole, but the state is lost. The node copies another one's before it applies
        anything."""
        self.stats: Counter[str] = Counter()
        self._base = machine.checkpoint_base()
        if not state_invalid:
            self._meet_checkpoint(log, self._base)
        journal = JournalAdapter(log, message_bytes=settings.message_bytes)
        super().__init__(settings, journal, machine, io, state_invalid=state_invalid)
        # The parts, lowest first. Each sees this object as a `CoreState`; only the installer needs all of it.
        self.proposals = Proposals(self)
        self.membership = Membership(self, self.proposals)
        self.changes = Changes(self, self.membership, self.propose)
        self.rewind_detector = RewindDetector(self, self.membership)
        self.prevote = PreVote(self, self.membership)
        self.applier = ApplyQueue(self, self.membership, self.proposals, self.lost_state)
        self.wire = Wire(self, self.prevote, self.rewind_detector)
        self.flow = ReplicationFlow(self, self.membership, self.rewind_detector, self.wire)
        self.reads = ReadIndex(self, self.membership, self.prevote, self.applier, self.flow)
        self.installer = Installer(self)
        # Where a lower part calls a higher one.
        self.proposals.send_now = self.flow.send_now
        self.wire.append_to = self.flow.append_to
        self.flow.installer = self.installer
        overrides = Overrides(
            lambda: self.prevote.may_stand(), self.applier.run, self.flow.send_appends, self.proposals.drain
        )
        covered = log.base if state_invalid else self._base.index if self._base is not None else 1
        self.journal.setRaftCommitIndex(max(covered, log.committed))
        nodes = [peer.node for peer in self.peers.values()]
        self.engine = Engine(settings, io, journal, nodes, self.wire, overrides)
        self.engine.applied = max(1, covered)
        self.membership.restore()
        self.journal.observer = self.membership
        self._voters: tuple[int, set[str]] = (0, set())
        self._commit_news = (0, 0.0)  # commit index, and when it was first seen
        self._seen = (self.engine.role, self.engine.leader, self.engine.term)
        self._standing = self.engine.standing
        self._depth = 0
        self.on_role_change: Callable[[], None] | None = None
        # Whether there is disk space to apply this command.
        self.has_room: Callable[[bytes], bool] = lambda _command: True
        # Gets a member's digest of its state at an index.
        self.on_audit: Callable[[str, int, bytes], None] | None = None
        # The others' last known leader, while this node neither votes nor acknowledges.
        self.unfollowed: str | None = None
        # Called after damage was met while applying; None: the node halts.
        self.on_state_lost: Callable[[Exception], None] | None = None

    @staticmethod
    def _meet_checkpoint(log: RaftJournal, base: Base | None) -> None:
        """Reconciles journal and checkpoint at a restart, whenever the power failed.

        A checkpoint can be ahead of the journal: a copied state was installed, but the reset of the journal was lost.
        All entries of such a journal are covered by the checkpoint, or were never committed.
        """
        if log.last_index < 1:
            if base is not None:
                _begin_at(log, base)
            return
        if base is None:
            if log.first_index > 1:
                raise FailStop("the journal begins after the state", first=log.first_index)
            return
        if log.first_index > base.index:
            raise FailStop("the journal begins after the checkpoint", first=log.first_index, checkpoint=base.index)
        if log.term_at(base.index) != base.term:
            _begin_at(log, base)

    # ---------------------------------------------------------------- state
    @property
    def role(self) -> RaftRole:
        return self.engine.role

    @property
    def term(self) -> int:
        return self.engine.term

    @property
    def leader(self) -> str | None:
        return self.engine.leader

    @property
    def commit_index(self) -> int:
        return self.visible_commit()

    @property
    def applied_index(self) -> int:
        return self.engine.applied

    @property
    def accepting_writes(self) -> bool:
        return self.membership.accepting_writes

    @property
    def has_work(self) -> bool:
        """True if a tick has something to do at once: entries to apply, commands to journal, or followers that can take
        more."""
        return self.engine.behind or bool(self.proposals.queue) or (self.flow.left and self.flow.may_go_on)

    def does_not_acknowledge(self, peer: Progress) -> bool:
        """True for a follower that acknowledges nothing to this leader: not yet on this connection, or not for longer
        than the leader's step-down timeout."""
        silent_s = self.io.now() - min(self.engine.answered_at(peer.node), peer.progress_at)
        return peer.probing or silent_s > self.settings.fallback_s

    # ---------------------------------------------------------------- events
    def advance(self) -> None:
        """Goes on after a message, a proposal or a sync: applies committed entries, journals proposals, and
        replicates."""
        self._depth += 1
        try:
            self.applier.run()
            if self.proposals.queue:
                self.proposals.drain()
            if self.flow.left and self.flow.may_go_on:
                self.flow.send_now()
        finally:
            self._depth -= 1
        self.settle()

    def tick(self) -> None:
        """Does the same as `advance`, and everything that depends on time. Cheap when there is nothing to do."""
        self._depth += 1
        try:
            self.engine.tick()
            self.installer.advance()
            if self.engine.is_leader:
                self.membership.advance()
                self.changes.advance()
                if self.flow.is_refused():  # the next leader judges disk space by its own disk
                    self.engine.step_down()
                    self.prevote.stand_back()
            self.proposals.drain()
            if self.engine.is_leader and self.flow.has_room():
                self.flow.send_now()
            self._tell_commit()
        finally:
            self._depth -= 1
        self.settle()

    def on_connect(
        self, peer_id: str, cid: int, incarnation: str | None = None, members: Configuration | None = None
    ) -> None:
        """Begins a connection after a valid hello. `members`: the configuration that the peer sent with it."""
        peer = self.peer(peer_id)
        if peer.cid is not None and peer.cid != cid:
            self.on_disconnect(peer_id, peer.cid)
        peer.connected(cid, incarnation, members)
        self.flow.left = True
        self.membership.on_told(members)
        self.rewind_detector.tell(peer)
        self.wire._onNodeConnected(peer.node)
        self.settle()

    def on_disconnect(self, peer_id: str, cid: int) -> None:
        """Ends connection `cid`. If it was the leader's, this node stands for election sooner."""
        peer = self.peer(peer_id)
        if peer.cid != cid:
            return
        peer.disconnected()
        self.wire._onNodeDisconnected(peer.node)
        self.flow.forget(peer_id)
        self.reads.on_disconnect(peer_id)
        if self.engine.leader == peer_id:
            self.prevote.leader_is_gone()
            self.engine.hurry_election(self.io.now() + self.settings.hurry_s * self.io.random())
        self.settle()

    def on_durable(self) -> None:
        """Sends messages that waited for the journal to be durable, after `durable_lsn` has grown."""
        self.journal.note_durable()
        if self.engine.votes_alone:  # no other node will acknowledge anything
            self.engine.advance_commit()
        for peer in self.peers.values():
            if peer.outbox:
                self.wire.flush(peer)
        self.flow.on_durable()
        self.prevote.on_durable()

    def on_raw(self, peer_id: str, cid: int, message: Message) -> None:
        """Handles one message of connection `cid`. Messages come in the order in which they were sent."""
        peer = self.peers.get(peer_id) or self.peer(peer_id)
        if cid != peer.cid:
            self.stats["old_connection_dropped"] += 1
            return
        kind = message["type"]
        if kind == "append_entries" and self._append_more(peer, message):
            return
        if kind == "next_node_idx" and message["success"] and message["term"] == self.journal.term:  # no role changes
            self.rewind_detector.note(peer, message["term"], message["next_node_idx"] - 1)
            self.flow.on_ack(peer, cid, message)
            return
        self._depth += 1
        try:
            self._dispatch(peer, cid, message)
        finally:
            self._depth -= 1
        self.settle()

    def propose(self, command: bytes, done: Done) -> None:
        """Replicates one command; see Proposals. A leader has journalled and sent it when this returns."""
        self.proposals.propose(command, done)
        if self._depth == 0:
            self.proposals.drain()

    def open_term(self, command: bytes) -> None:
        """Journals a command that every write and every read of this term comes after. For a leader that was just
        elected. Does nothing in a cluster that is not open yet."""
        if self.membership.opened_at is not None:
            self.proposals.propose(command, lambda outcome: None)
            self.proposals.drain()
            self._term_opened = self.engine.term, self.journal.log.last_index

    def read_index(self, done: ReadDone) -> None:
        """Calls `done(index)` once everything acknowledged before this call is applied here; `done(None)` if no node
        can tell."""
        self.reads.read(done)

    def checkpointed(self, base: Base) -> None:
        """Takes note of a durable checkpoint at `base`: the journal may drop older entries, and keeps those that it may
        need."""
        if self.journal.first_index < base.index <= self.engine.applied:
            self.journal.log.compact_to(base.index)

    def tell_audit(self, index: int, digest: bytes) -> None:
        """Tells all members this node's digest of the state at `index`."""
        for peer in self.membership.followers:
            self.put(peer, {"type": "audit", "index": index, "digest": digest})

    def lost_state(self, error: Exception) -> None:
        """Replaces this node's state after it met damaged bytes while applying. Raises `error` if no other node has the
        state."""
        if self.on_state_lost is None or not self.membership.followers:
            raise error
        self.installer.copy_state_again()
        self.on_state_lost(error)

    def transfer(self, to: str | None = None) -> str | None:
        """Asks a voter that has caught up to take over the leadership: `to` if given, else one with free disk space
        first.

        Returns its id, None if there is none. The caller has to stop proposing first.
        """
        last = self.journal.last_index
        for peer in sorted(self.membership.followers, key=lambda peer: peer.news is not None and peer.news.disk.full):
            caught_up = peer.cid is not None and self.engine.match_index.get(peer.node) == last
            if to in (None, peer.id) and caught_up and self.membership.counts(peer) and self.engine.transfer(peer.node):
                return peer.id
        return None

    def on_life(self, peer_id: str, in_message: bool) -> None:
        """Counts arriving bytes of a peer as a sign of life: on a slow line with deep buffers a message may take
        seconds.

        `in_message`: the bytes belong to an incomplete message. A follower then counts its leader as heard. Pings don't
        count, because a leader that stepped down sends them too. The leader counts a follower that has not answered
        yet, because it may still be receiving; but only for a bounded time.
        """
        peer = self.peer(peer_id)
        if in_message and self.engine.leader == peer_id:
            self.prevote.leader_is_alive()
            self.engine.restart_election_timer()
        elif peer.inflight_bytes and self.engine.is_leader and self.membership.follows(peer):
            now = self.io.now()
            if now - peer.progress_at < self.settings.unanswered_s:
                self.engine.heard_from(peer.node, now)

    # ---------------------------------------------------------------- dispatch
    def _dispatch(self, peer: Progress, cid: int, message: Message) -> None:
        kind = message["type"]
        if kind in FROM_MEMBER and not self.membership.is_member(peer):
            # If it has become one since its hello, the next hello shows that.
            self.stats["not_a_member_dropped"] += 1
            return self.io.hang_up(peer.id, cid, f"{peer.id} leads or stands for election, and is no member")
        if kind == "ping":
            return self._on_ping(peer, message)
        if kind == "pong":
            return self.reads.on_pong(peer, message) if self.membership.counts(peer) else None
        promised = promise_of(message)
        if promised is not None:
            self.rewind_detector.note(peer, message["term"], promised)
        if kind in FROM_LEADER:
            self._from_leader(peer, message)
        elif kind == "next_node_idx":
            self._on_ack(peer, cid, message)
        elif kind == "request_vote":
            # A learner votes too when asked: the candidate knows it as a voter, and decides whether its vote counts.
            if self.membership.lost_disk is None:
                self.engine.receive(peer.node, message)
        elif kind == "response_vote":
            self._on_vote(peer, message)
        elif kind == "prevote":
            self.prevote.on_ask(peer, message)
        elif kind == "prevote_answer":
            if self.membership.counts(peer):
                self.prevote.on_answer(peer, message)
        elif kind == "read_ask":
            self.reads.on_ask(peer, message)
        elif kind == "read_answer":
            self.reads.on_answer(peer, message)
        elif kind == "timeout_now":
            if self.membership.lost_disk is None and not self.state_invalid:
                self.engine.receive(peer.node, message)
        elif kind == "witness":
            self.rewind_detector.on_told(peer, message)
        elif kind == "audit":
            if self.on_audit is not None and self.membership.follows(peer):
                self.on_audit(peer.id, message["index"], message["digest"])
        elif kind == "term_hint":
            if message["term"] > self.journal.term:
                self.engine.bump(peer.node, message["term"])
        else:
            self.stats["unknown_message"] += 1
        return None

    def _from_leader(self, peer: Progress, message: Message) -> None:
        if message["term"] < self.journal.term:
            return self.put(peer, {"type": "term_hint", "term": self.journal.term})
        if self.membership.lost_disk is not None:
            self.unfollowed = peer.id
            return None
        self.membership.on_leader()
        self.prevote.leader_is_alive()
        if message["type"] == "append_entries":
            return self._on_append(peer, message)
        if message["type"] == "install":
            return self.installer.on_install(peer, message)
        return self.on_heartbeat(peer, message)

    def _append_more(self, peer: Progress, message: Message) -> bool:
        """Journals and acknowledges entries that directly follow this node's last one, the usual case. Returns False if
        the message needs the general way."""
        journal, entries, term = self.journal, message["entries"], message["term"]
        log = journal.log
        if (
            not entries
            or message["prevLogIdx"] != log.last_index
            or message["prevLogTerm"] != log.last_term
            or term != journal.term
            or self.state_invalid
            or self.membership.heard is not None
            or self.membership.lost_disk is not None
            or not self.engine.hears(peer.node, self.io.now())
            or not self._have_room_for(entries)
        ):
            return False
        self.prevote.leader_is_alive()
        self.rewind_detector.note(peer, term, message["commit_index"])
        for command, index, entry_term in entries:
            journal.add(command, index, entry_term)
        self.engine.learn_commit(min(message["commit_index"], log.last_index))
        self.wire.acknowledge(peer, message["seq"], log.last_index + 1, success=True)
        return True

    def _on_append(self, peer: Progress, message: Message) -> None:
        about = Answering(message["seq"])
        found = decide(self.journal, message["prevLogIdx"], message["prevLogTerm"], message["entries"])
        if isinstance(found, Contradicted):
            return self.rewind_detector.on_contradicted(peer, found.index)
        if isinstance(found, Deliver):
            if not self._have_room_for(found.entries):
                self.stats["append_without_room"] += 1
                self.append_refused_at = self.io.now()
                # A follower without disk space stops acknowledging, but counts as alive.
                return self.on_heartbeat(peer, message)
            about.verified = found.verified
            return self.deliver_append(peer, message, about, found.entries, found.verified, found.prev)
        about.hint = found.hint
        return self._to_engine(peer, message | {"commit_index": 0}, about)

    def _have_room_for(self, entries: Sequence[Any]) -> bool:
        return not [command for command, _, _ in entries if len(command) > 1 and not self.has_room(command)]

    def on_heartbeat(self, peer: Progress, message: Message) -> None:
        self.deliver_append(peer, message, Answering(message["seq"], acknowledges_nothing=True), (), 0)

    def deliver_append(
        self,
        peer: Progress,
        message: Message,
        about: Answering,
        entries: Sequence[Any],
        commit_cap: int,
        prev: int | None = None,
    ) -> None:
        """Passes an append to the engine in a form that it can't misread. `prev` None: this node's last entry."""
        if prev is None:
            prev = self.journal.last_index
        append = {
            "type": "append_entries",
            "term": message["term"],
            "entries": entries,
            "prevLogIdx": prev,
            "prevLogTerm": self.journal.term_at(prev),
            "commit_index": min(message.get("commit_index", 0), commit_cap),
        }
        self._to_engine(peer, append, about)

    def _to_engine(self, peer: Progress, message: Message, about: Answering) -> None:
        self.wire.answering = about
        try:
            self.engine.receive(peer.node, message)
        finally:
            self.wire.answering = None

    def _on_ack(self, peer: Progress, cid: int, message: Message) -> None:
        if message["term"] > self.journal.term:
            self.engine.bump(peer.node, message["term"])
        self.flow.on_ack(peer, cid, message)

    def _on_vote(self, peer: Progress, message: Message) -> None:
        if not self.membership.counts(peer, message["inc"]) or message["term"] != self.journal.term:
            self.stats["vote_dropped"] += 1
            return
        if self._voters[0] != message["term"]:
            self._voters = (message["term"], set())
        if peer.id not in self._voters[1]:  # the engine counts messages, not voters
            self._voters[1].add(peer.id)
            self.engine.receive(peer.node, message)

    def _on_ping(self, peer: Progress, message: Message) -> None:
        term = message["term"]
        if term < self.journal.term:
            return self.put(peer, {"type": "term_hint", "term": self.journal.term})
        if self.membership.lost_disk is not None:
            return None
        if term > self.journal.term:
            self.engine.bump(peer.node, term)
        elif self.engine.hears(peer.node, self.io.now()):
            self.prevote.leader_is_alive()
        return self.put(peer, {"type": "pong", "term": term, "round": message["round"]})

    # ---------------------------------------------------------------- after every event
    def _tell_commit(self) -> None:
        """Tells the commit index to followers and to the own journal. Usually the next entries carry it; this sends it
        alone if none come soon."""
        commit, now = self.engine.commit, self.io.now()
        if commit != self._commit_news[0]:
            self._commit_news = (commit, now)
            return
        quiet_s = now - self._commit_news[1]
        if quiet_s >= COMMIT_KEPT_S and self.journal.log.has_unrecorded_commit:
            self.journal.log.record_commit()
        if (
            quiet_s >= COMMIT_NEWS_S
            and self.engine.is_leader
            and any(
                peer.cid is not None
                and 0 < peer.sent_commit_index < commit
                and not peer.inflight
                and now >= peer.retry_append_at
                # A follower that needs a snapshot gets no appends: it would never learn of the commit, and all others
                # would be told again at every tick.
                and not self.installer.is_needed_by(peer)
                for peer in self.membership.followers
            )
        ):
            self.flow.send_now()

    def settle(self) -> None:
        """Reacts to a new role, leader or term after an event, and then lets reads go on."""
        if self._depth:
            return
        engine = self.engine
        if engine.standing != self._standing:
            role, leader, term = self._seen
            self._standing = engine.standing
            seen = self._seen = (engine.role, engine.leader, engine.term)
            if role == RaftRole.LEADER and (seen[0] != RaftRole.LEADER or term != seen[2]):
                self.proposals.on_role_lost()
            if (role, leader) != seen[:2] or role == RaftRole.LEADER:
                self.reads.fail()
            if self.on_role_change is not None:
                self.on_role_change()
        if self.reads.waits:
            self.reads.advance()


def _begin_at(log: RaftJournal, base: Base) -> None:
    """Makes the journal begin at the checkpoint. If its term is newer than the journal's, the node had not durably
    promised anything in that term (make sim: kill, seed 7)."""
    if log.term < base.term:
        log.set_term(base.term, None)
    log.reset([(SNAPSHOT, base.index, base.term)])
