"""Consensus core of one node, without I/O: takes messages, connections and ticks; returns messages and outcomes.

A host uses only `ConsensusCore`. It calls `advance` after each everyday message (EVERYDAY), `tick` after any other, and
`tick` on a timer too. It writes to disk what `journal` has buffered, and then calls `on_durable`.
"""

from __future__ import annotations

import heapq
from collections import Counter, deque
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final, TypeAlias

import msgspec
from msgspec.structs import astuple
from pysyncobj.transport import Transport

from lastgood_server.cluster.consensus.engine import FOLLOWER, LEADER, Engine, PeerNode, Progress
from lastgood_server.cluster.consensus.journal_adapter import SNAPSHOT, JournalAdapter
from lastgood_server.cluster.consensus.seams import (
    ApplyJob,
    Base,
    CoreIO,
    CoreSettings,
    Declined,
    Done,
    EntryCommitted,
    Message,
    News,
    NotLeader,
    NotSubmitted,
    Outcome,
    ReadDone,
    ReplicatedMachine,
    Unknown,
)
from lastgood_server.node.log.commands import (
    CONFIGURE_HEAD,
    RAISE_HEAD,
    BadCommand,
    Configure,
    InitCluster,
    RequestId,
    configuration_of,
    decode_command,
    encode_command,
    level_of,
)
from lastgood_server.node.log.levels import require_level
from lastgood_server.node.log.members import MEMBERS_MAX, Configuration, MemberRecord
from lastgood_server.node.pages.damage import LocalCorruption
from lastgood_server.node.pages.heap import HeapFull
from lastgood_server.wal.checks import Corrupt, FailStop, InvariantViolation, invariant
from lastgood_server.wal.journal import TERMS_KEPT, RaftJournal

if TYPE_CHECKING:
    from lastgood_server.cluster.consensus.engine import PeerNode, Progress


# ------------------------------------------------------------------
# The core itself.

# Messages that only a leader sends; they have a term and a sequence number.
FROM_LEADER: Final = frozenset({"append_entries", "install", "beat"})
EVERYDAY: Final = frozenset({"append_entries", "next_node_idx", "beat", "ping", "pong", "read_ask", "read_answer"})
"""Messages after which nobody begins or ends to lead, join or install: the timers need not be looked at."""
COMMIT_NEWS_S: Final = 0.005
# Writing the commit index takes an fdatasync of its own, so this waits for further entries that could carry it.
COMMIT_KEPT_S: Final = 0.1


class ConsensusCore:
    """Raft member without I/O. All methods run on one thread. FailStop and InvariantViolation must end the process."""

    # Read from the journal at once while applying; a tick that runs out of time reads the rest again.
    apply_bytes = 64 * 1024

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
        self.settings, self.machine, self.io = settings, machine, io
        # All nodes that this one has been in contact with, members or not.
        self.peers = {peer: Progress(peer) for peer in settings.peers}
        self.addresses: Mapping[str, tuple[str, str, str]] = {}  # raft, bulk, http addresses from this node's own file
        self.wall_ms: Callable[[], int] = lambda: 0  # for display
        self.on_members: Callable[[], None] | None = None  # called when members or contacts change
        self.stats: Counter[str] = Counter()
        self._base = machine.checkpoint_base()
        if not state_invalid:
            self._meet_checkpoint(log, self._base)
        self.journal = JournalAdapter(log, message_bytes=settings.message_bytes)
        self.rewind_detector = RewindDetector(self)
        self.membership, self.changes = Membership(self), Changes(self)
        self.wire, self.flow, self.prevote = Wire(self), ReplicationFlow(self), PreVote(self)
        self.proposals, self.applier = Proposals(self), ApplyQueue(self)
        self.reads, self.installer = ReadIndex(self), Installer(self)
        self.installer.state_invalid = state_invalid
        covered = log.base if state_invalid else self._base.index if self._base is not None else 1
        self.journal.setRaftCommitIndex(max(covered, log.committed))
        nodes = [peer.node for peer in self.peers.values()]
        self.engine = Engine(self, self.journal, PeerNode(settings.node_id), nodes)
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
        self.full = False  # no command that takes disk space can be applied: another node should lead
        self.news: News | None = None  # report about this node; sent to the leader with the next acknowledgement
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

    def peer(self, peer_id: str) -> Progress:
        """Progress of that node; a new one if it is not known yet."""
        found = self.peers.get(peer_id)
        if found is None:
            found = self.peers[peer_id] = Progress(peer_id)
        return found

    # ---------------------------------------------------------------- state
    @property
    def role(self) -> str:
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

    def visible_commit(self) -> int:
        """Index of the last entry that is committed and, on a leader, also on its own disk. A sole voter is a majority,
        but has to wait for its own fsync too."""
        commit = self.engine.commit
        if commit > self.journal.durable_index and self.engine.is_leader:
            return min(commit, max(self.journal.durable_index, self.engine.applied))
        return commit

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

    def has_committed_in_its_term(self) -> bool:
        commit = self.visible_commit()
        return self.journal.term_at(commit) == self.engine.term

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
            if peer.out:
                self.wire.flush(peer)
        self.flow.on_durable()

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
            self.engine.heard_from_leader()
        elif peer.inflight_bytes and self.engine.is_leader and self.membership.follows(peer):
            now = self.io.now()
            if now - peer.progress_at < self.settings.unanswered_s:
                self.engine.heard_from(peer.node, now)

    # ---------------------------------------------------------------- dispatch
    def _dispatch(self, peer: Progress, cid: int, message: Message) -> None:
        kind = message["type"]
        if kind == "ping":
            return self._on_ping(peer, message)
        if kind == "pong":
            return self.reads.on_pong(peer, message) if self.membership.counts(peer) else None
        promised = _promise(message)
        if promised is not None:
            self.rewind_detector.note(peer, message["term"], promised)
        if kind in FROM_LEADER:
            self._from_leader(peer, message)
        elif kind == "next_node_idx":
            self._on_ack(peer, cid, message)
        elif kind == "request_vote":
            # A learner votes too when asked: the candidate knows it as a voter, and decides whether its vote counts.
            forgetful = self.membership.is_known_by_another_disk(peer, message["inc"])
            if self.membership.lost_disk is None and not forgetful:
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
            if self.membership.lost_disk is None and not self.installer.state_invalid:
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
            or self.installer.state_invalid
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
    def put(self, peer: Progress, message: Message) -> None:
        """Sends a message that promises nothing durable, ahead of those that wait for this node's disk."""
        if peer.cid is not None:
            self.io.send(peer.id, peer.cid, message)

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
                and 0 < peer.commit_sent < commit
                and not peer.inflight
                and now >= peer.room_at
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
            if role == LEADER and (seen[0] != LEADER or term != seen[2]):
                self.proposals.on_role_lost()
            if (role, leader) != seen[:2] or role == LEADER:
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


# ------------------------------------------------------------------
# Elections.
#
# A member wins if it is the first to hear no leader for an election timeout, and its log is as new as those of a
# majority. A member lets others go first if its disk is full, or if a member with a newer log asks for votes. PreVote:
# a member asks whether it could win before it raises its term, so that a node that was cut off can't disrupt the
# cluster. The engine counts the votes.

LONG_AGO: Final = -1e9
LOST_HEARTBEATS: Final = 4  # heartbeats to wait after the election timer has fired; less than a second election timeout


class PreVote:
    """Asks the other voters before the engine may stand for election, and answers their questions."""

    def __init__(self, core: ConsensusCore) -> None:
        self._core = core
        self._round = 0
        self._granted: set[str] | None = None
        self._ask_again_at = LONG_AGO
        self._yielded = False
        self._made_way = False  # has let members with free disk space go first
        self._missed_since: float | None = None  # when the election timer had fired; None once a leader is heard
        self._back_at = LONG_AGO  # this node lets others lead until then
        self.leader_heard_at = LONG_AGO

    def stand_back(self) -> None:
        """Lets other members lead first, although this node's log may be the newest."""
        core = self._core
        self._back_at = core.io.now() + 3 * core.settings.election_max_s
        core.engine.postpone_election(self._back_at)

    def leader_is_alive(self) -> None:
        self.leader_heard_at = self._core.io.now()
        self._granted = None
        self._yielded = self._made_way = False
        self._missed_since = None

    def leader_is_gone(self) -> None:
        """Forgets the leader as soon as its connection closes, so that this node grants other members' questions at
        once."""
        self.leader_heard_at = LONG_AGO

    def may_stand(self) -> bool:
        """Tells whether this node may stand for election now. Asked in every tick after the election timer has
        fired."""
        core = self._core
        self._give_up_leader()
        if not core.membership.may_stand or core.installer.state_invalid:
            return False
        if core.membership.is_majority(()) or core.engine.transfer_asked:
            return True
        if self._granted is not None and core.membership.is_majority(self._granted):
            self._granted = None
            # Terms follow the clock, so a new term is higher than any that a restored disk has forgotten. No term is
            # used twice, and this leader can't overwrite entries that another node committed in a forgotten term.
            core.engine.skip_terms(core.wall_ms())
            return True
        now = core.io.now()
        if core.full and not self._made_way:
            # Only once for each lost leader: if all disks are full, or only this node has the whole log, it has to
            # lead. It still asks earlier than a leader that stepped down because the others had no disk space
            # (`ConsensusCore.tick`).
            self._made_way = True
            core.engine.postpone_election(now + core.settings.election_max_s)
            return False
        if now >= self._ask_again_at:
            self._ask(now)
        return False

    def _give_up_leader(self) -> None:
        """Forgets a leader that was not heard for a while. Without a majority no node stands for election, and the
        engine would name a dead leader for ever.

        A normal election takes less than this grace period, so clients see only one change.
        """
        core = self._core
        if core.engine.leader is None:
            return
        now = core.io.now()
        if self._missed_since is None:
            self._missed_since = now
        elif now - self._missed_since > LOST_HEARTBEATS * core.settings.heartbeat_s:
            core.engine.forget_leader()

    def _ask(self, now: float) -> None:
        core = self._core
        self._round += 1
        self._granted = set()
        self._ask_again_at = now + 2 * core.settings.heartbeat_s + 4 * core.settings.heartbeat_s * core.io.random()
        log = core.journal
        for peer in core.membership.followers:
            if peer.id not in core.membership.voters:
                continue
            message = {"type": "prevote", "round": self._round, "term": log.term}
            core.put(peer, message | {"last_index": log.last_index, "last_term": log.last_term})

    def on_ask(self, peer: Progress, message: Message) -> None:
        core = self._core
        if core.engine.leader == peer.id:  # a candidate does not lead any more: it hears no majority
            core.engine.forget_leader()
        if core.membership.lost_disk is not None:
            return
        log = core.journal
        silent = core.io.now() - self.leader_heard_at > core.settings.election_min_s
        theirs, ours = (message["last_term"], message["last_index"]), (log.last_term, log.last_index)
        behind, ahead = theirs < ours, theirs > ours
        leaderless = silent and not core.engine.is_leader
        granted = leaderless and not behind and message["term"] + 1 >= log.term
        now = core.io.now()
        if leaderless and behind and self._granted is None and not core.full and now >= self._back_at:
            # The asking member may win with the vote of an older copy of a disk. But it lets a newer log go first, if
            # that asks.
            core.engine.hurry_election(now)
            self.may_stand()
        if granted and not self._yielded and (ahead or peer.id > core.settings.node_id):
            # Two candidates at once split the votes and wait for another timeout. This node gives way only once for
            # each lost leader, so that a member that keeps asking and can't win causes no delay.
            self._yielded = True
            self._granted = None
            core.engine.postpone_election(core.io.now() + 3 * core.settings.heartbeat_s)
        core.put(peer, {"type": "prevote_answer", "round": message["round"], "granted": granted, "term": log.term})

    def on_answer(self, peer: Progress, message: Message) -> None:
        if message["term"] > self._core.journal.term:
            self._core.engine.bump(peer.node, message["term"])
        elif message["granted"] and self._granted is not None and message["round"] == self._round:
            self._granted.add(peer.id)


# ------------------------------------------------------------------
# Replication on the leader: which follower gets an append now, and what its answer means. The engine decides what to
# send. Members whose window is full, or that need a snapshot, are hidden from it meanwhile.

DISK_FULL_REFUSALS_MAX: Final = 6  # refused appends in a row; takes 2.5 s, in which a checkpoint would have freed space


class ReplicationFlow:
    """Send windows and acknowledgements of all followers. An entry counts only once it is on the leader's own disk
    too."""

    def __init__(self, core: ConsensusCore) -> None:
        self._core = core
        self._aside: list[Progress] | None = None  # followers hidden from the engine while it sends
        # Peer -> index, cid, newest acknowledgement beyond what is on the leader's own disk.
        self._deferred: dict[str, tuple[int, int, Message]] = {}
        self._term = -1  # term for which the followers' progress is counted
        self.left = True  # some follower may not have been sent everything yet

    # ---------------------------------------------------------------- out
    def send_appends(self, engine_sends: Callable[[], None]) -> None:
        """Lets the engine send to every follower that can take more, at its timer; the others get a heartbeat."""
        core = self._core
        if self._aside is not None or self._sent_alike():
            return  # called by the engine while it sends: it looks at every follower anyway
        if self._term != core.journal.term:
            self._on_new_term()
        self.left = True
        connected = core.engine.connected
        self._aside = []
        for peer in core.membership.followers:
            if peer.cid is None:
                continue
            if peer.inflight_bytes:
                self._ping(peer)
            if core.installer.is_needed_by(peer):
                core.installer.offer(peer)
            elif peer.is_full(core.settings.window_bytes) or core.io.now() < peer.room_at:
                self.heartbeat(peer)
            else:
                continue
            self._set_aside(peer)
        try:
            engine_sends()
        finally:
            aside, self._aside = self._aside, None
            for peer in aside:
                if peer.cid is not None:
                    connected.add(peer.node)

    def _sent_alike(self) -> bool:
        """Sends the same appends to all followers, up to the end of the log. Returns False if they need different ones,
        or did not get all."""
        journal = self._core.journal
        if self._aside is not None or self._term != journal.term:
            return False
        sent = self._send_alike()
        while sent is not None and sent <= journal.log.last_index:
            sent = self._send_alike()
        self.left = sent is None
        return not self.left

    def _send_alike(self) -> int | None:
        """Sends one append to all followers, encoded once: mostly all of them need the same entries, or only a
        heartbeat.

        Returns the next index to send; None if followers differ, so that the engine has to decide for each one.
        """
        core = self._core
        engine, journal, now, window = core.engine, core.journal, core.io.now(), core.settings.window_bytes
        first, peers = 0, []
        for peer in core.membership.followers:
            if peer.cid is None:
                continue
            following = engine.next_index[peer.node]
            if peer.out or peer.is_full(window) or now < peer.room_at or first not in (0, following):
                return None
            first = following
            peers.append(peer)
        if first <= journal.first_index or core.wire.needed_alone():
            return None  # no follower is connected, or they need a snapshot
        entries = journal.log.entries(first, journal.log.last_index + 1, core.settings.message_bytes)
        term, commit, size = journal.term, engine.commit, 0
        for entry in entries:
            size += len(entry[0])
        following = first + len(entries)
        core.rewind_detector.promises(term, commit)
        to = []
        for peer in peers:
            if peer.inflight_bytes:
                self._ping(peer)
            to.append((peer.id, peer.cid or 0, peer.on_its_way(size, following - 1 if entries else None, commit, now)))
            engine.next_index[peer.node] = following
        message = {
            "type": "append_entries",
            "term": term,
            "commit_index": commit,
            "entries": entries,
            "prevLogIdx": first - 1,
            "prevLogTerm": journal.term_at(first - 1),
        }
        core.io.send_to_all(to, message)
        engine.appends_sent(now)
        return following

    def send_now(self) -> None:
        """Sends to every follower what it can take now. Leader only."""
        if not self._sent_alike():
            self._core.engine.send_appends()

    def _set_aside(self, peer: Progress) -> None:
        self._core.engine.connected.discard(peer.node)
        if self._aside is not None:
            self._aside.append(peer)

    def append_to(self, peer: Progress, message: Message) -> None:
        """Sends one append of the engine: numbers it and counts it against the follower's window. Refuses the engine's
        own chunks and dumps."""
        core = self._core
        if "transmission" in message or "serialized" in message:
            raise FailStop("the engine sends chunks or a dump", keys=sorted(message))
        if message["prevLogIdx"] is None:
            return self.heartbeat(peer)
        entries = message["entries"]
        size, last = sum(len(entry[0]) for entry in entries), entries[-1][1] if entries else None
        seq = peer.on_its_way(size, last, message["commit_index"], core.io.now())
        core.wire.queue(peer, message | {"seq": seq})
        if peer.is_full(core.settings.window_bytes):
            self._set_aside(peer)
        return None

    def heartbeat(self, peer: Progress) -> None:
        """Sends a heartbeat. It restarts the follower's election timer, but compares and commits nothing."""
        core = self._core
        now = core.io.now()
        if now - peer.heartbeat_at >= core.settings.heartbeat_s / 2:
            peer.heartbeat_at = now
            core.wire.queue(peer, {"type": "beat", "term": core.engine.term, "seq": peer.next_seq()})

    def _ping(self, peer: Progress) -> None:
        """Sends a ping, which overtakes a large message on its way, so that neither side takes the other for dead."""
        core = self._core
        now = core.io.now()
        if now - peer.ping_at >= core.settings.heartbeat_s:
            peer.ping_at = now
            core.put(peer, {"type": "ping", "term": core.engine.term, "round": 0})

    # ---------------------------------------------------------------- answers
    def waits_for_us(self, peer: Progress) -> bool:
        """True if that follower has acknowledged entries that the leader's own disk does not have yet."""
        return peer.id in self._deferred

    def on_ack(self, peer: Progress, cid: int, message: Message) -> None:
        """Handles a follower's answer to an append, heartbeat or install. It is deferred until the leader's own disk
        has the entry too."""
        core = self._core
        journal = core.journal
        if cid != peer.cid or not core.membership.follows(peer, message["inc"]):
            return
        if message["term"] != journal.term:
            return
        now = core.io.now()
        answered_bytes = peer.answered(message["echo"], now)
        if "news" in message:
            peer.news = message["news"]
            peer.ahead_ms = message["news"].wall_ms - core.wall_ms()
        if message["success"]:
            peer.disk_full_refusals = 0
            self._on_success(peer, cid, message)
        elif message["reset"]:
            self.left = True
            self._on_reject(peer, message)
        else:
            self.left = True
            if answered_bytes:
                peer.has_no_room(now)
            core.engine.receive(peer.node, message)

    def _on_success(self, peer: Progress, cid: int, message: Message) -> None:
        core = self._core
        if not core.engine.is_leader:
            return
        index, journal = message["next_node_idx"] - 1, core.journal
        if index > journal.log.last_index:
            raise FailStop("an acknowledgement beyond the log", index=index, last=journal.last_index)
        durable = journal.durable_index
        if index > durable:
            deferred = self._deferred.get(peer.id)
            if deferred is None or deferred[0] < index:
                self._deferred[peer.id] = (index, cid, message)
            if durable <= core.engine.match_index[peer.node]:
                return  # nothing new counts; and a leader whose disk hangs must not stay in office by this answer
            index = durable
        peer.probing = False
        core.engine.acknowledged(peer.node, index, core.io.now())
        if index > core.engine.commit:
            core.engine.advance_commit()
        if peer.hi is not None and peer.hi > index:  # entries on their way are not sent again: S2c
            core.engine.next_index[peer.node] = peer.hi + 1

    def _on_reject(self, peer: Progress, message: Message) -> None:
        core = self._core
        if message["echo"] <= peer.floor:
            message = message | {"reset": False}  # answers a message sent before the last step back
        else:
            peer.step_back()
            message = message | {"next_node_idx": min(message["next_node_idx"], core.journal.last_index + 1)}
        core.engine.receive(peer.node, message)

    def on_durable(self) -> None:
        """Counts deferred acknowledgements, after more entries became durable on this node."""
        if not self._deferred:
            return
        deferred, self._deferred = self._deferred, {}
        for peer_id, (_, cid, message) in deferred.items():
            self.on_ack(self._core.peers[peer_id], cid, message)

    def is_refused(self) -> bool:
        """True if most voters lack disk space for their next entries. Nothing can be committed then, not even a delete.
        It can once one of these voters leads."""
        core = self._core
        refusing = {peer.id for peer in core.membership.followers if peer.disk_full_refusals >= DISK_FULL_REFUSALS_MAX}
        return bool(refusing) and 2 * len(refusing & core.membership.voters) > len(core.membership.voters)

    def forget(self, peer_id: str) -> None:
        """Drops deferred acknowledgements of a closed connection."""
        self._deferred.pop(peer_id, None)

    def _on_new_term(self) -> None:
        self._term, self.left = self._core.journal.term, True
        for peer in self._core.membership.followers:
            peer.restart_progress()
        self._deferred = {}

    @property
    def may_go_on(self) -> bool:
        """True if followers that were not sent everything can take more now."""
        return self._core.engine.is_leader and self.has_room()

    def has_room(self) -> bool:
        """True if some follower can take entries that it was not sent yet."""
        core = self._core
        last = core.journal.last_index
        for peer in core.membership.followers:
            if (
                peer.cid is not None
                and core.engine.next_index[peer.node] <= last
                and not peer.is_full(core.settings.window_bytes)
                and core.io.now() >= peer.room_at
                and not core.installer.is_needed_by(peer)
            ):
                return True
        return False


# ------------------------------------------------------------------
# Commands from proposal to outcome. Each `done` is called exactly once, also if the leader is lost.


class CommandTooLarge(ValueError):
    """Raised for a command of a size that can't be proposed: above a quarter of the append batch (finding S7), or below
    2 bytes."""


class Proposals:
    """Commands that wait to be journalled, and callbacks of those that wait to be applied."""

    def __init__(self, core: ConsensusCore) -> None:
        self._core = core
        self.queue: deque[tuple[bytes, Done]] = deque()
        self._pending: dict[int, tuple[int, int, Done]] = {}  # index -> (term, bytes, done)
        self.bytes = 0  # size of all queued and pending commands

    def __len__(self) -> int:
        return len(self.queue) + len(self._pending)

    @property
    def undecided(self) -> int:
        """Commands that are queued, or journalled but not committed. The next leader may not have them."""
        commit = self._core.commit_index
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
        self._core.flow.send_now()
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


# ------------------------------------------------------------------
# Applies every committed command once, in order, and a few at a time, so that heartbeats never wait for it.


# Errors of this node only. Other nodes may have applied and acknowledged the entry, so no node may skip it.
OWN_TROUBLE: Final = (BadCommand, FailStop, HeapFull, MemoryError, OSError)


def _unappliable(index: int, error: Exception) -> InvariantViolation:
    """Makes the error that halts all nodes at this entry. cluster/storage/folder_lock.py finds the entry's number in
    this text."""
    return InvariantViolation(f"entry {index} can't be applied: {type(error).__name__}: {error}")


class ApplyQueue:
    """Applies committed entries to the machine. A long one runs as a job in slices; it counts as applied, and the next
    one begins, when the job is done."""

    def __init__(self, core: ConsensusCore) -> None:
        self._core = core
        self._job: tuple[int, int, ApplyJob] | None = None  # index, term, job
        self.paused = False  # a copied state is being installed: entries applied now would be missing in it

    @property
    def job_running(self) -> bool:
        """True while the machine is between two versions. A job that waits for a repair has paused between two
        operations."""
        return self._job is not None and not self.job_waits

    @property
    def has_more(self) -> bool:
        """True if another tick at once is useful. For a job that waits for a repair the regular ticks are enough."""
        if self._job is not None:
            return not self.job_waits
        core = self._core
        may_go_on = core.engine.behind and not self.paused and not core.installer.state_invalid
        return may_go_on and core.engine.applied < core.visible_commit()

    @property
    def job_waits(self) -> bool:
        """True if the running job has to wait until a page is repaired."""
        return self._job is not None and bool(getattr(self._job[2], "waiting", False))

    def run(self) -> None:
        """Applies one bounded slice: at most `apply_entries_max` entries, for about `apply_budget_s`."""
        core = self._core
        engine = core.engine
        if self._job is not None and not self._step_job():
            return
        following, limit = engine.applied + 1, core.visible_commit()
        if following > limit or self.paused or core.installer.state_invalid:
            return
        settings, log = core.settings, core.journal.log
        ends_at, stop = core.io.now() + settings.apply_budget_s, min(limit + 1, following + settings.apply_entries_max)
        while following < stop:
            for command, index, term in log.entries(following, stop, core.apply_bytes):
                if index != following:
                    raise InvariantViolation("entries apply in order", index=index, following=following)
                self._apply(index, term, command)
                following += 1
                # Checked after every entry: one may have a thousand operations, and hundreds wait after a restart.
                # tests/unit/cluster/consensus/test_core.py::test_a_turn_that_applies_ends_in_time
                if self._job is not None or core.installer.state_invalid or core.io.now() > ends_at:
                    return

    def _apply(self, index: int, term: int, command: bytes) -> None:
        core = self._core
        if len(command) == 1 or index <= core.machine.applied_index:
            # The engine's own entries, and those that the checkpoint covers.
            self._applied(index, term, None)
            return
        try:
            result = core.machine.apply(index, term, command)
        except (LocalCorruption, Corrupt) as error:
            self._lost(error)
            return
        except OWN_TROUBLE:
            raise
        except Exception as error:
            raise _unappliable(index, error) from error
        if result is None:
            raise InvariantViolation("apply answers every command", index=index)
        if hasattr(result, "step"):
            self._job = (index, term, result)
            self._step_job()
        else:
            self._applied(index, term, result)

    def _step_job(self) -> bool:
        invariant(self._job is not None, "a job to step")
        index, term, job = self._job  # type: ignore[misc]
        try:
            result = job.step(self._core.settings.job_budget_ms)
        except (LocalCorruption, Corrupt) as error:
            self._lost(error)
            return False
        except OWN_TROUBLE:
            raise
        except Exception as error:
            raise _unappliable(index, error) from error
        if result is None:
            return False
        self._job = None
        self._applied(index, term, result)
        return True

    def _lost(self, error: Exception) -> None:
        """Copies another node's state, because this one's is damaged and an entry is half applied."""
        self._job = None
        self._core.lost_state(error)

    def _applied(self, index: int, term: int, result: Any) -> None:
        core = self._core
        core.engine.applied = index
        core.membership.on_applied(index)
        core.proposals.complete(index, term, result)

    def jumped(self) -> None:
        """Drops the running job after another state was installed."""
        self._job = None


# ------------------------------------------------------------------
# Linearizable reads without log entries: the leader's commit index, after a majority has confirmed its term.
#
# One round of pings serves all callers that came before it was sent; later ones share the next round. A follower asks
# the leader, with one question at a time for all its callers.

UNAPPLIED_S_MAX: Final = 30.0  # how long a read waits for this node to apply the entries that it needs


class ReadIndex:
    """Finds the index that a linearizable read needs. Calls `done(index)` once it is applied here, or `done(None)` if
    no node can tell now."""

    def __init__(self, core: ConsensusCore) -> None:
        self._core = core
        self._waiting: list[ReadDone] = []  # callers for the next round or question
        self._round = 0
        self._round_index = 0
        self._round_open = False
        self._round_callers: list[ReadDone] = []
        self._round_pongs: set[str] = set()
        self._pinged_at = -1e9
        self._asked: str | None = None  # the leader that has the open question
        self._question = 0
        self._asked_at = 0.0
        self._unapplied: list[tuple[int, int, float, ReadDone]] = []  # heap: index, order, time of arrival, done
        self._unapplied_since = 0.0  # not later than the arrival of the oldest of these
        self._order = 0
        self._waits_since = 0.0  # when the newest of these came

    # ---------------------------------------------------------------- callers
    def read(self, done: ReadDone) -> None:
        """Adds a caller to the next round. May call `done` at once."""
        core = self._core
        if not core.engine.is_leader and core.engine.leader is None:
            return done(None)
        self._waiting.append(done)
        return self.advance()

    @property
    def waits(self) -> bool:
        """True if `advance` has anything to do."""
        return bool(self._waiting or self._unapplied or self._round_open or self._asked is not None)

    def advance(self) -> None:
        """Starts the next round or question if it can, and answers callers that are ready. Called after every event."""
        core = self._core
        if self._unapplied:
            self._release()
            self._give_up()
        if core.engine.is_leader:
            if self._waiting and not self._round_open and core.has_committed_in_its_term():
                self._start_round()
            elif self._round_open and core.membership.is_majority(self._round_pongs):
                self._close_round()  # it waited for a member that was removed meanwhile
            elif self._round_open and core.io.now() - self._pinged_at > core.settings.heartbeat_s:
                self._ping()
        elif self._waiting and self._asked is None:
            self._ask()
        elif self._asked is not None and core.io.now() - self._asked_at > core.settings.read_timeout_s:
            self.fail()

    def fail(self) -> None:
        """Answers all callers with None, because the role or the leader changed. They ask again."""
        callers = self._round_callers + self._waiting
        self._round_callers, self._waiting = [], []
        self._round_open, self._asked = False, None
        for done in callers:
            done(None)

    def close(self) -> None:
        """Answers all callers with None when the node stops, also those whose index is known but not yet applied."""
        unapplied, self._unapplied = self._unapplied, []
        self.fail()
        for _, _, _, done in unapplied:
            done(None)

    def on_disconnect(self, peer_id: str) -> None:
        if self._asked == peer_id:
            self.fail()

    # ---------------------------------------------------------------- the leader's round
    def _start_round(self) -> None:
        core = self._core
        self._round += 1
        self._round_index = core.visible_commit()
        self._round_callers, self._waiting = self._waiting, []
        self._round_pongs = set()
        self._round_open = True
        if core.membership.is_majority(()):
            return self._close_round()
        return self._ping()

    def _ping(self) -> None:
        core = self._core
        self._pinged_at = core.io.now()
        for peer in core.membership.followers:
            if peer.id not in self._round_pongs:
                core.put(peer, {"type": "ping", "term": core.engine.term, "round": self._round})

    def on_pong(self, peer: Progress, message: Message) -> None:
        """Counts a follower that was still in the leader's term when it got the ping. With a majority of these, no
        other leader was elected before the ping was sent."""
        core = self._core
        if message["term"] != core.engine.term or not core.engine.is_leader:
            return
        if not core.flow.waits_for_us(peer):  # a leader whose disk hangs must not stay in office by answering reads
            core.engine.heard_from(peer.node, core.io.now())
        if self._round_open and message["round"] == self._round:
            self._round_pongs.add(peer.id)
            if core.membership.is_majority(self._round_pongs):
                self._close_round()

    def _close_round(self) -> None:
        callers, self._round_callers = self._round_callers, []
        self._round_open = False
        for done in callers:
            self._when_applied(self._round_index, done)
        if self._waiting:
            self._start_round()

    # ---------------------------------------------------------------- a follower's question
    def _ask(self) -> None:
        core = self._core
        leader = core.peers.get(core.engine.leader or "")
        if leader is None or leader.cid is None:
            return self.fail()
        self._question += 1
        self._asked, self._asked_at = leader.id, core.io.now()
        self._round_callers, self._waiting = self._waiting, []
        return core.put(leader, {"type": "read_ask", "id": self._question})

    def on_ask(self, peer: Progress, message: Message) -> None:
        """Answers a follower with the index. An append that carries the commit index goes first."""
        core, cid, question = self._core, peer.cid, message["id"]

        def answer(index: int | None) -> None:
            if peer.cid != cid:
                return
            if index is not None and peer.commit_sent < index:
                core.flow.send_now()
            core.put(peer, {"type": "read_answer", "id": question, "index": index})

        if core.engine.is_leader:
            self._waiting.append(answer)
            self.advance()
        else:
            answer(None)

    def on_answer(self, peer: Progress, message: Message) -> None:
        if self._asked != peer.id or message["id"] != self._question:
            return
        callers, self._round_callers = self._round_callers, []
        self._asked = None
        index = message["index"]
        for done in callers:
            if index is None:
                done(None)
            else:
                self._when_applied(index, done)

    # ---------------------------------------------------------------- applied here
    def _when_applied(self, index: int, done: ReadDone) -> None:
        core = self._core
        if core.engine.applied >= index and not core.applier.job_running and not core.installer.state_invalid:
            done(index)
        else:
            self._order += 1
            now = self._waits_since = core.io.now()
            if not self._unapplied:
                self._unapplied_since = now
            heapq.heappush(self._unapplied, (index, self._order, now, done))

    def _give_up(self) -> None:
        """Answers reads that may never get their entries: the node is not told of commits (it was removed or cut off),
        or it has no disk space for entries."""
        core, now = self._core, self._core.io.now()
        heard_at = max(core.prevote.leader_heard_at, self._waits_since)
        cut_off = not core.engine.is_leader and now - heard_at > core.settings.read_timeout_s
        if not cut_off and now - self._unapplied_since <= UNAPPLIED_S_MAX:
            return
        late = [entry for entry in self._unapplied if cut_off or now - entry[2] > UNAPPLIED_S_MAX]
        self._unapplied = [entry for entry in self._unapplied if not cut_off and now - entry[2] <= UNAPPLIED_S_MAX]
        heapq.heapify(self._unapplied)
        self._unapplied_since = min((entry[2] for entry in self._unapplied), default=now)
        for entry in late:
            entry[3](None)

    def _release(self) -> None:
        if self._core.applier.job_running or self._core.installer.state_invalid:
            return  # the machine is between two states: tests/sim/test_consensus_slice.py
        applied = self._core.engine.applied
        while self._unapplied and self._unapplied[0][0] <= applied:
            index, _, _, done = heapq.heappop(self._unapplied)
            done(index)


# ------------------------------------------------------------------
# Snapshots between members: a follower that needs entries that the journal no longer has gets the state of a
# checkpoint.
#
# The leader only names the checkpoint (its base). The follower copies the state by other means. The engine learns of it
# when everything is verified, durable and in the machine; until then the node is just a follower that lags, in terms of
# Raft (S1, S3, S15, S17).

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
        # The machine's state is invalid: this node applies nothing to it, does not answer from it, and does not lead.
        self.state_invalid = False

    @property
    def fetching(self) -> Base | None:
        return self._fetching

    # ---------------------------------------------------------------- an invalid state
    def copy_state_again(self) -> None:
        """Discards the machine's state, so that another one is copied and the journal applied to it.

        The journal is whole, so this node goes on voting and acknowledging. It does not stand for election, apply or
        answer.
        """
        self.state_invalid = True
        self._ready = None  # it belonged to the discarded state
        self._core.reads.close()
        self.advance()

    def advance(self) -> None:
        """Replaces an invalid state: copies one, and then connects the log to it. Called in every tick."""
        if not self.state_invalid:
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
        if now - peer.asked_install_at < core.settings.heartbeat_s:
            return core.flow.heartbeat(peer)
        base = core.machine.checkpoint_base()
        if base is None or base.index < core.journal.first_index:
            raise FailStop("the journal was cut before the checkpoint was durable", first=core.journal.first_index)
        peer.asked_install_at = now
        peer.hi = base.index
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
        elif not self.state_invalid and base.index < self._fetching.index and message["term"] > self._offered_in:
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
        if base.index <= core.engine.applied and not self.state_invalid:
            return
        self._ready = base
        core.applier.jumped()
        if base.term > core.journal.term:
            # The node that sent the state follows a newer leader than this one has heard of. The leader known here has
            # other entries there, or none:
            # tests/unit/cluster/consensus/test_core.py::test_a_state_from_a_newer_term_is_not_the_old_leaders
            core.engine.learn_term(base.term)
        if self.state_invalid:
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
        if base is None or (base.index <= core.engine.applied and not self.state_invalid):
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
        if self.state_invalid:
            self.state_invalid, self._leave_at = False, None
            core.membership.restore()


# ------------------------------------------------------------------
# Decides what a follower does with an append: a pure function of its log, before the engine sees the message.
#
# The engine truncates after `prevLogIdx` even if the entries match (S2), takes the commit index without comparing logs
# (S1), and answers a mismatch with a hint that may never converge (S14, S16). So it gets only new entries.


@dataclass(frozen=True, slots=True)
class Deliver:
    """Decision to pass `entries` to the engine, which follow `prev`. Entries up to `verified` were compared with the
    leader's: only these may be acknowledged and committed."""

    prev: int
    entries: Sequence[Any]
    verified: int


@dataclass(frozen=True, slots=True)
class Reject:
    """Decision to refuse, because the logs differ at `prev`. The leader should go on at `hint`."""

    hint: int


@dataclass(frozen=True, slots=True)
class Contradicted:
    """Decision to stop following: the leader lacks the entry that is committed here at `index`, or has another one."""

    index: int


Decision: TypeAlias = Deliver | Reject | Contradicted


def decide(log: JournalAdapter, prev: int, prev_term: int, entries: Sequence[Any]) -> Decision:
    """Decides about an append of `entries` (command, index, term), which follow the entry (`prev`, `prev_term`)."""
    first, last = log.first_index, log.last_index
    top = entries[-1][1] if entries else prev
    if prev < first:
        # Compacted entries were committed, so the leader's log has the same.
        _, index, term = entries[min(first - prev, len(entries)) - 1] if entries else (b"", prev, prev_term)
        if contradicts(log, index, term):
            return Contradicted(index)
        if top <= first:
            return Deliver(last, (), top)
        entries = entries[first - prev :]
        prev, prev_term = first, log.term_at(first) or 0
    if prev > last:
        return Reject(last + 1)
    if contradicts(log, prev, prev_term):
        return Contradicted(prev)
    if log.term_at(prev) != prev_term:
        return Reject(_start_of_term(log, prev))
    new = 0
    while new < len(entries) and entries[new][1] <= last and log.term_at(entries[new][1]) == entries[new][2]:
        new += 1
    if new == len(entries):
        return Deliver(last, (), top)  # all known: nothing may be truncated
    if entries[new][1] <= log.commit:
        return Contradicted(entries[new][1])
    return Deliver(entries[new][1] - 1, entries[new:] if new else entries, top)


def contradicts(log: JournalAdapter, index: int, term: int) -> bool:
    """True if a log that has an entry of `term` at `index` must lack an entry that is committed here."""
    if index < log.first_index:  # terms never decrease in a log, and that of the first entry here is known
        return term > (log.term_at(log.first_index) or 0)
    return index <= log.commit and log.term_at(index) != term


def _start_of_term(log: JournalAdapter, index: int) -> int:
    """First index of the term that `index` has in the log, but none before the commit index."""
    term = log.term_at(index)
    while index - 1 > max(log.commit, log.first_index) and log.term_at(index - 1) == term:
        index -= 1
    return index


# ------------------------------------------------------------------
# Corrects the engine's messages before they are sent: adds sequence number and term, and makes them wait for the disk.
#
# A vote or an acknowledgement stays in its connection's queue until the journal is durable up to the promised entry.
# Later messages wait behind it, to keep their order.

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

    def __init__(self, core: ConsensusCore) -> None:
        super().__init__(None, None, None)
        self._core = core
        self.answering: Answering | None = None

    def send(self, node: PeerNode, message: Message) -> bool:
        """Sends a message of the engine, which is the only caller. Returns False if there is no connection."""
        core = self._core
        peer = core.peers[node.id]
        if peer.cid is None:
            return False
        kind = message["type"]
        if kind == "append_entries":
            core.flow.append_to(peer, message)
        elif kind == "next_node_idx":
            self._answer(peer, self.answering or Answering(0), message)
        elif kind in ("request_vote", "response_vote"):
            vote = message | {"inc": core.settings.incarnation}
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
        promised = _promise(message)
        if promised is not None:
            core.rewind_detector.promises(message["term"], promised)
        peer.out.append((needs_lsn, message))
        self.flush(peer)
        if len(peer.out) > WAITING_MAX and peer.cid is not None:
            core.io.hang_up(peer.id, peer.cid, "our disk has been at work for too long")

    def queue(self, peer: Progress, message: Message) -> None:
        """Sends a message that does not depend on this node's disk, but after those that wait already."""
        if peer.cid is not None:
            self._queue(peer, self.needed_alone(), message)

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
        durable, out, io = self._core.journal.log.durable_lsn, peer.out, self._core.io
        while out and out[0][0] <= durable and peer.cid is not None:
            io.send(peer.id, peer.cid, out.popleft()[1])


# ------------------------------------------------------------------
# Detects a disk that was set back, by promises that its node has forgotten.
#
# A journal that was replaced by an older copy, or has lost its last segment, looks whole from inside. But each member
# remembers what every other one has promised from a durable journal: votes and acknowledgements with their term, and a
# leader's commit index. It sends that record first on each new connection. A member that has less than it once promised
# stops voting and acknowledging.
#
# These records are only in memory. If all members were down at once, one with an older disk may win a majority without
# entries that it had acknowledged. A member that still has them knows from its own journal that they were committed. It
# keeps them and does not follow that majority.

TERMS_MAX: Final = 64  # terms remembered of this run; the oldest are forgotten


class RewindDetector:
    """Highest (term, index) that each peer has promised, and a check of what the others remember of this node.

    `broken`: the reason why this node neither votes nor acknowledges, with the remedy; None if all is well.
    """

    def __init__(self, core: ConsensusCore) -> None:
        self._core = core
        self._seen: dict[str, tuple[str, int, int]] = {}  # peer -> incarnation, term, index in that term
        log = core.journal
        self._start_term = log.term
        # Term -> highest index promised in this run; begins with the journal's end at start.
        self._promised = {log.term: log.last_index}
        self.broken: str | None = None

    # ---------------------------------------------------------------- of others
    def note(self, peer: Progress, term: int, index: int) -> None:
        """Remembers a promise. The peer sent it only after its journal was durable up to `index`."""
        seen, known = (peer.incarnation or "", term, index), self._seen.get(peer.id)
        if known is None or known[0] != seen[0] or known < seen:
            self._seen[peer.id] = seen

    def tell(self, peer: Progress) -> None:
        """Tells a peer, first of all on a new connection, what this node remembers of it."""
        incarnation, term, index = self._seen.get(peer.id, ("", 0, 0))
        if term and incarnation == peer.incarnation:
            self._core.put(peer, {"type": "witness", "term": term, "index": index})

    # ---------------------------------------------------------------- of ourselves
    def promises(self, term: int, index: int) -> None:
        """Remembers a promise of this node, which is sent once the journal is durable up to `index`."""
        known = self._promised.get(term)
        if known is None or known < index:
            self._promised[term] = index
            if len(self._promised) > TERMS_MAX:
                del self._promised[min(self._promised)]
                self._start_term = min(self._promised)

    def on_told(self, peer: Progress, message: Message) -> None:
        """Compares what another member remembers of this node with what it has promised in this run, and with its
        journal at start. If something is missing, the disk was set back."""
        core = self._core
        term, index = message["term"], message["index"]
        if self.broken is not None or term < self._start_term:
            return
        have = self._promised.get(term)
        if have is not None and index <= have:
            return
        name, log = core.settings.node_id, core.journal
        self.broken = (
            f"The journal of {name} is an older one, or its end is missing: {peer.id} heard it promise term {term} up "
            f"to entry {index}, but it began with term {self._start_term} and has entries up to {log.last_index}. "
            "Votes and acknowledgements since then are lost, so this node neither votes nor acknowledges. Nothing else "
            "is lost as long as a majority of the members is whole. Stop it and put the newest data folder back; or, "
            f"if that is gone, `lastgood members remove {name}` and then `lastgood members add {name} …` with an empty "
            "folder."
        )
        core.membership.resign()

    def on_contradicted(self, leader: Progress, index: int) -> None:
        """Stops following a leader whose log lacks the entry that is committed here at `index`, or has another one."""
        name, core = self._core.settings.node_id, self._core
        self.broken = (
            f"{leader.id} leads, and lacks what {name} knows to be committed at entry {index}: acknowledged writes are "
            "lost on the other members, which were started from older copies of their disks. "
            f"{name} still has them, and neither votes nor acknowledges. To go back to what it has, stop all nodes and "
            f"run `lastgood recover` on its data folder. To go on with what the others have, `lastgood members remove "
            f"{name}` and then `lastgood members add {name} …` with an empty folder."
        )
        core.membership.resign()


def _promise(message: Message) -> int | None:
    """Index up to which this message promises the sender's journal to be durable. None if it promises nothing."""
    kind = message["type"]
    if kind == "next_node_idx":
        return int(message["next_node_idx"]) - 1 if message["success"] else None
    if kind == "append_entries":
        return int(message["commit_index"])  # committed entries are on the leader's own disk
    return 0 if kind in ("request_vote", "response_vote") else None


# ------------------------------------------------------------------
# Members and the data folders of each: the configurations in the log, which count as soon as they are appended.
#
# The cluster's first command names the initial members with the incarnations of their data folders. `Configure` entries
# replace it, one member at a time (`Changes`). A member that comes with an empty disk under an old id has forgotten its
# votes and acknowledgements, so they must not count. And no client may write before every initial member has the first
# command on disk, so that such a member can be recognised. docs/raft.md, "Configurations".


HEEDED: Final = (CONFIGURE_HEAD, RAISE_HEAD)  # first bytes of commands that count as soon as they are appended


class Membership:
    """Configurations of the cluster's members. The newest one in the log is in force; truncating the log undoes it.

    A checkpoint is taken only of an open cluster, so it implies `opened`.
    """

    def __init__(self, core: ConsensusCore) -> None:
        self._core = core
        self._row: list[tuple[int, Configuration]] = []  # (index, configuration), from the newest committed one on
        # Newer configuration reported by another member; decides about connections only.
        self.heard: Configuration | None = None
        self._view: MemberRecord | None = None  # this node's record in the newest known configuration
        self.lost_disk: str | None = None
        """Why this node neither votes nor acknowledges although its id is a member's, and what to do."""
        self.opened_at: int | None = None  # index of the first command after the cluster's first
        self._applied_open = False
        self._proposed = ""  # "init" or "open" while that proposal has no outcome
        self.voters: frozenset[str] = frozenset()
        self._disks: dict[str, str] = {}  # incarnation of each member that has one recorded
        # Member that joins with an unknown data folder, and the index of the entry that added it.
        self._awaited: tuple[str, int] | None = None
        self.followers: list[Progress] = []  # the other members whose incarnation is recorded, by id
        self._enforce()

    def restore(self) -> None:
        """Loads the configurations at start, from the checkpoint and from later entries of the journal (S18)."""
        core = self._core
        log = core.journal
        base, found = core.machine.checkpoint_base(), core.machine.members()
        if found is not None:
            self._row = [(core.machine.applied_index, found)]
            self.opened_at, self._applied_open = 0, True
        elif base is not None:
            raise FailStop("a checkpoint that does not know the members")
        index = max(log.first_index, base.index + 1 if base is not None else 0)
        while index <= log.last_index:
            for command, at, _ in log.log.entries(index, log.last_index + 1, core.apply_bytes):
                self._note(at, command)
                index = at + 1
        self._enforce()

    # ---------------------------------------------------------------- what is in force
    @property
    def configuration(self) -> Configuration | None:
        """Newest configuration in the log; None before the cluster's first command."""
        return self._row[-1][1] if self._row else None

    @property
    def configured_at(self) -> int:
        """Index of the entry with the newest configuration."""
        return self._row[-1][0] if self._row else 0

    @property
    def recorded(self) -> dict[str, str] | None:
        """Incarnation of each member; None before the cluster's first command."""
        found = self.configuration
        return None if found is None else found.incarnations

    def is_majority(self, others: Iterable[str]) -> bool:
        """True if this node and `others` are more than half of the voters."""
        return 2 * len(self.voters & {self._core.settings.node_id, *others}) > len(self.voters)

    def counts(self, peer: Progress, incarnation: str | None = None) -> bool:
        """True if votes of this peer count: it is a voter, and its data folder is the recorded one. `incarnation`: of
        the folder, if the message named one; else that of the connection counts."""
        return peer.id in self.voters and self.follows(peer, incarnation)

    def follows(self, peer: Progress, incarnation: str | None = None) -> bool:
        """True if acknowledgements of this peer are taken: it is a member, voter or not, and its data folder is the
        recorded one."""
        if not self._row:
            return peer.id in self._core.settings.peers
        theirs = peer.incarnation if incarnation is None else incarnation
        return theirs is not None and self._disks.get(peer.id) == theirs

    def is_known_by_another_disk(self, peer: Progress, incarnation: str) -> bool:
        """True for a candidate that has another data folder than the one recorded: it has forgotten its promises. False
        for an unknown one, which may know more than this node."""
        found, state_invalid = self.configuration, self._core.installer.state_invalid
        if (
            found is None and state_invalid
        ):  # state and first entry are lost: use the configuration that peers reported; without one, no vote
            found = self.heard
            if found is None:
                return True
        member = found.find(peer.id) if found is not None else None
        return member is not None and member.incarnation not in ("", incarnation)

    @property
    def may_stand(self) -> bool:
        """True if this node may stand for election. A new node that was given the addresses of an existing cluster may
        not: the first member that it reaches answers that it is not a member."""
        return self._core.settings.node_id in self.voters and self.lost_disk is None and self.outside is None

    # ---------------------------------------------------------------- the log's side
    def on_append(self, index: int, command: bytes) -> None:
        if (self.opened_at is None or command[:4] in HEEDED) and self._note(index, command):
            self._enforce()

    def _note(self, index: int, command: bytes) -> bool:
        """Takes note of an entry. Returns True if it changes the configuration in force. Raises NewerLevel if the entry
        raises the feature level above that of this build."""
        if len(command) == 1:
            return False
        raised = level_of(command)
        if raised is not None:
            require_level(raised, self._core.settings.build)
        if not self._row:
            named = _init_of(command)
            if named is not None:
                self._row.append((index, Configuration.initial(named)))
            elif self._core.installer.state_invalid and (later := configuration_of(command)) is not None:
                self._row.append((index, later.configuration))  # the journal no longer has the first one
            return bool(self._row)
        if self.opened_at is None:
            self.opened_at = index
        found = configuration_of(command)
        if found is None or index <= self.configured_at:
            return False
        self._row.append((index, found.configuration))
        return True

    def on_truncate(self, index: int) -> None:
        if self.opened_at is not None and self.opened_at >= index:
            self.opened_at = None
        if self._row and self._row[-1][0] >= index:
            self._row = [kept for kept in self._row if kept[0] < index]
            self._enforce()

    def on_reset(self, index: int) -> None:
        """Takes the members from the machine, after a snapshot has replaced the log."""
        found = self._core.machine.members()
        invariant(found is not None, "an installed state knows the members", index=index)
        self._row = [(index, found)]  # type: ignore[list-item]  # checked above
        self.opened_at, self._applied_open = 0, True
        self._enforce()

    def on_applied(self, index: int) -> None:
        if not self._applied_open and self.opened_at is not None and index >= self.opened_at:
            self._applied_open = True
        if len(self._row) > 1 and self._row[1][0] <= index:
            while len(self._row) > 1 and self._row[1][0] <= index:
                del self._row[0]
            self._tell()  # members that were removed are no contacts any more

    def _enforce(self) -> None:
        """Puts the newest configuration in force, for elections, commits and reads."""
        core, found = self._core, self.configuration
        me = core.settings.node_id
        if found is None:
            self.voters = frozenset({me, *core.settings.peers})
            self._disks = {}
            others = sorted(core.settings.peers)
        else:
            self.voters = found.voters
            self._disks = {name: disk for name, disk in found.incarnations.items() if disk}
            others = [name for name in self._disks if name != me]
        if self.heard is not None and found is not None and found.number >= self.heard.number:
            self.heard = None
        self._look()
        self.followers = [core.peer(name) for name in others]
        self._await_hello(found)
        if hasattr(core, "engine"):
            disks = {core.peer(name).node: self._disks.get(name, "") for name in others}
            core.engine.set_members(
                {node: disk for node, disk in disks.items() if node.id in self.voters},
                {node: disk for node, disk in disks.items() if node.id not in self.voters},
            )
        self._tell()

    def _await_hello(self, found: Configuration | None) -> None:
        """Requires a fresh hello from a member that joins: only one sent after the request to join may name its data
        folder.

        An older connection may belong to the dead process that it replaces, if a network cut hid that it ended.
        """
        joining = None if found is None else found.joining
        awaited = None if joining is None or joining.incarnation else (joining.id, self.configured_at)
        if awaited is not None and awaited != self._awaited:
            self._core.peer(awaited[0]).greeted = False
        self._awaited = awaited

    def _tell(self) -> None:
        if self._core.on_members is not None:
            self._core.on_members()

    # ---------------------------------------------------------------- the others' side
    def contacts(self) -> dict[str, MemberRecord | None]:
        """Members with which this node keeps connections: those of the configuration in force, of the previous one
        until the new one is committed, and of a newer one that another member reported. Before the cluster's first
        command, those of this node's own file."""
        core = self._core
        found: dict[str, MemberRecord | None] = {}
        for _, configuration in self._row:
            found.update({member.id: member for member in configuration.members})
        if not self._row:
            found.update(dict.fromkeys(core.settings.peers))
        if self.heard is not None:
            found.update({member.id: member for member in self.heard.members})
        found.pop(core.settings.node_id, None)
        return found

    def introduction(self, to: str) -> Configuration | None:
        """Configuration to show to `to` on a connection. Its removal is shown only once committed, because it may be
        undone."""
        for _, configuration in reversed(self._row):
            if configuration.find(to) is not None:
                return configuration
        return self.configuration

    def admits(self, peer: str, incarnation: str, told: Configuration | None) -> bool:
        """True if this node accepts a connection with `peer`: it is a contact, or shows a newer configuration that has
        both."""
        if peer in self.contacts():
            return True
        if told is None or (self.configuration is not None and told.number <= self.configuration.number):
            return False
        settings, them = self._core.settings, told.find(peer)
        us = told.find(settings.node_id)
        if them is None or us is None:
            return False
        return them.incarnation == incarnation and us.incarnation in ("", settings.incarnation)

    def on_told(self, told: Configuration | None) -> None:
        """Takes note of another member's configuration, from its hello or its refusal."""
        known = self.heard or self.configuration
        if told is None:
            return
        kinder = known is self.heard and self._view is None and told.find(self._core.settings.node_id) is not None
        if known is None or told.number > known.number or (kinder and told.number == known.number):
            self.heard = told
            self.resign()
            self._tell()

    def resign(self) -> None:
        """Steps down if this node must not vote.

        It may lead already: if most disks were lost, the nodes with empty ones can have elected it. A member with the
        full log would then replace its entries by this node's few.
        """
        self._look()
        if self.lost_disk is not None and self._core.engine.role != FOLLOWER:
            self._core.engine.step_down()

    def on_leader(self) -> None:
        """Forgets a reported configuration without this node, because a leader sends only to members."""
        if self.heard is not None and self.outside is not None and self.heard.find(self._core.settings.node_id) is None:
            self.heard = None
            self._look()
            self._tell()

    def _look(self) -> None:
        newest = self.heard or self.configuration
        self._view = None if newest is None else newest.find(self._core.settings.node_id)
        self.lost_disk = self._why_lost()

    def _why_lost(self) -> str | None:
        settings, view = self._core.settings, self._view
        if self._core.rewind_detector.broken is not None:
            return self._core.rewind_detector.broken
        if view is None or view.incarnation in ("", settings.incarnation):
            return None
        return (
            f"The cluster knows {settings.node_id} by another data folder (incarnation {view.incarnation}, this one is "
            f"{settings.incarnation}): votes and acknowledgements of the old one are gone, so this node neither votes "
            "nor acknowledges. Stop it and put the old data folder back; or, if that is lost, `lastgood members remove "
            f"{settings.node_id}` and then `lastgood members add {settings.node_id} …`: it joins as a new incarnation."
        )

    @property
    def outside(self) -> str | None:
        """Reason why this node is no member at present, with the remedy. None for a member, or if no other node has
        reported a configuration yet."""
        if self._view is not None or (self.heard is None and self.configuration is None):
            return None
        name = self._core.settings.node_id
        if self.configuration is not None:
            return (
                f"{name} was removed from the cluster: it neither votes nor serves. Stop it; or let it join again by "
                f"`lastgood members add {name} …`."
            )
        return f"{name} is not a member yet: run `lastgood members add {name} …` at a member; then it joins by itself."

    # ---------------------------------------------------------------- opening the cluster
    @property
    def accepting_writes(self) -> bool:
        """True if clients may propose commands here: this node leads, and every initial member has the first command on
        disk."""
        core = self._core
        return (
            self._applied_open and core.engine.is_leader and self.lost_disk is None and not core.installer.state_invalid
        )

    @property
    def is_open(self) -> bool:
        """True once this node has applied the command that opens the cluster."""
        return self._applied_open

    def advance(self) -> None:
        """Opens a new cluster, step by step in the leader's ticks."""
        core = self._core
        if self._applied_open or self._proposed or not core.has_committed_in_its_term():
            return
        if self.configuration is None:
            seen = {peer.id: peer.incarnation for peer in self.followers if peer.incarnation is not None}
            if len(seen) == len(self.followers) and self.heard is None:
                incarnations = {core.settings.node_id: core.settings.incarnation} | seen
                self._propose("init", core.io.init_command(dict(sorted(incarnations.items()))))
        elif self.opened_at is None and self._all_have(self.configured_at):
            self._propose("open", core.io.open_command())

    def _all_have(self, index: int) -> bool:
        core = self._core
        return core.journal.durable_index >= index and all(
            self.counts(peer) and core.engine.match_index.get(peer.node, 0) >= index for peer in self.followers
        )

    def _propose(self, what: str, command: bytes) -> None:
        def done(_outcome: object) -> None:
            self._proposed = ""

        self._proposed = what
        self._core.proposals.propose(command, done)


def _init_of(command: bytes) -> dict[str, str] | None:
    try:
        operations = decode_command(command).operations
    except BadCommand:
        return None
    if operations and isinstance(operations[0], InitCluster):
        return operations[0].incarnations
    return None


# ------------------------------------------------------------------
# Changes of members, on the leader: one member at a time, and new ones begin as learners.
#
# A change is appended only once an entry of the current term and the previous change are committed. A new member is a
# learner without an incarnation. Its first hello names that, and when its log has nearly caught up, it becomes a voter.

UNSETTLED: Final = NotSubmitted("the change before is not committed yet")


class Changes:
    """Adds and removes members. `done` gets EntryCommitted once the change is permanent, or the reason why it was not
    made."""

    def __init__(self, core: ConsensusCore) -> None:
        self._core = core
        self._proposing = False

    # ---------------------------------------------------------------- asked for
    def add(self, member: MemberRecord, done: Done, request_id: RequestId | None = None) -> None:
        """Adds `member` as a learner at its addresses. Succeeds at once, with index 0, if it is already a member with
        the same ones."""
        refusal = self._why_not_now()
        if refusal is not None:
            return done(refusal)
        found = self._configuration
        taken = self._with_addresses(found)
        known = taken.find(member.id)
        if known is not None:
            same = (known.raft, known.bulk, known.http) == (member.raft, member.bulk, member.http)
            if same:
                # It is in force, but not permanent: the entry may be lost with its leader.
                return done(EntryCommitted(0, None) if self._settled() else UNSETTLED)
            return done(Declined("conflict", f"{member.id} is a member, with other addresses; remove it first"))
        for other in taken.members:
            if {member.raft, member.bulk, member.http} & {other.raft, other.bulk, other.http}:
                return done(Declined("conflict", f"an address of {member.id} is that of member {other.id}"))
        busy = self._why_busy(None)
        if busy is not None:
            return done(busy)
        if len(found.members) >= MEMBERS_MAX:
            return done(Declined("conflict", f"the cluster has {MEMBERS_MAX} members, that is the limit"))
        learner = msgspec.structs.replace(member, incarnation="", voter=False, since=found.number + 1)
        return self._append(taken.with_member(learner), done, request_id)

    def remove(self, member_id: str, done: Done, request_id: RequestId | None = None) -> None:
        """Removes `member_id`. Answers `leads` for the leader itself: its host has to hand the leadership over
        first."""
        refusal = self._why_not_now()
        if refusal is not None:
            return done(refusal)
        found = self._configuration
        known = found.find(member_id)
        if known is None and not self._settled():
            return done(UNSETTLED)
        if known is None:
            return done(Declined("not_found", f"there is no member {member_id!r}; there are {_names(found)}"))
        busy = self._why_busy(member_id)
        if busy is not None:
            return done(busy)
        if known.voter:
            left = found.voters - {member_id}
            if not left:
                return done(Declined("conflict", f"{member_id} is the last voter"))
            alive = left & ({peer.id for peer in self._answering()} | {self._core.settings.node_id})
            if 2 * len(alive) <= len(left):
                return done(
                    Declined(
                        "conflict",
                        f"without {member_id} the cluster has the voters {', '.join(sorted(left))}, of which only "
                        f"{', '.join(sorted(alive)) or 'none'} answer: no majority. Remove one that does not answer",
                    )
                )
        if member_id == self._core.settings.node_id:
            return done(Declined("leads", f"{member_id} leads"))
        return self._append(self._with_addresses(found).without(member_id), done, request_id)

    # ---------------------------------------------------------------- by itself
    def advance(self) -> None:
        """Records the incarnation of a learner, and makes it a voter when it has nearly caught up. Called in every tick
        of the leader."""
        core = self._core
        found = core.membership.configuration
        learner = None if found is None else found.joining
        if learner is None or found is None or not self._settled():
            return
        peer = core.peers.get(learner.id)
        if peer is None or peer.cid is None or peer.incarnation is None:
            return
        if not learner.incarnation and not peer.greeted:
            core.io.hang_up(peer.id, peer.cid, "it joins anew")
        elif not learner.incarnation and _founded_another(peer, found):
            core.io.hang_up(
                peer.id,
                peer.cid,
                f"the folder of {peer.id} founded a cluster of its own: stop it, name the members in its `peers`, and "
                "start it with an empty folder",
            )
        elif not learner.incarnation:
            named = msgspec.structs.replace(learner, incarnation=peer.incarnation)
            self._append(found.with_member(named), _ignore)
        elif self._is_close(peer):
            self._append(found.with_member(msgspec.structs.replace(learner, voter=True)), _ignore)

    def _is_close(self, peer: Progress) -> bool:
        core = self._core
        match = core.engine.match_index.get(peer.node, 0)
        behind = core.journal.last_index - match
        known = core.membership.follows(peer) and match >= core.membership.configured_at
        return known and behind <= core.settings.promote_lag_entries

    # ---------------------------------------------------------------- what must hold first
    @property
    def _configuration(self) -> Configuration:
        found = self._core.membership.configuration
        return found if found is not None else Configuration(0, ())

    def _settled(self) -> bool:
        """True if no change is under way: an entry of this term and the newest configuration are committed."""
        core = self._core
        known = core.has_committed_in_its_term() and core.membership.configured_at <= core.visible_commit()
        return known and not self._proposing

    def _why_not_now(self) -> Outcome | None:
        core = self._core
        if not core.engine.is_leader:
            return NotLeader(core.engine.leader)
        if not core.membership.accepting_writes:
            return NotSubmitted("the cluster is not open yet")
        if not core.has_committed_in_its_term():
            return NotSubmitted("the leader is new and has not committed an entry of its term yet")
        if not core.membership.is_majority(peer.id for peer in self._answering()):
            voters = len(core.membership.voters)
            return NotSubmitted(f"no majority of the {voters} voters answers")
        return None

    def _why_busy(self, removing: str | None) -> Declined | None:
        joining = self._configuration.joining
        if joining is not None and joining.id != removing:
            return Declined(
                "conflict", f"another change is in progress: {joining.id} is joining; wait for it or remove it"
            )
        if not self._settled():
            return Declined("conflict", "another change is in progress: it is not committed yet")
        return None

    def _answering(self) -> list[Progress]:
        """Voters that have answered lately and whose votes count."""
        core = self._core
        since = core.io.now() - core.settings.election_max_s
        return [
            peer
            for peer in core.membership.followers
            if peer.cid is not None and core.membership.counts(peer) and core.engine.answered_at(peer.node) >= since
        ]

    # ---------------------------------------------------------------- doing it
    def _with_addresses(self, found: Configuration) -> Configuration:
        """Copy of the configuration in which initial members have the addresses of this node's own file, for nodes that
        join later."""
        filled = []
        for member in found.members:
            known = self._core.addresses.get(member.id)
            if not member.raft and known is not None:
                raft, bulk, http = known
                member = msgspec.structs.replace(member, raft=raft, bulk=bulk, http=http)
            filled.append(member)
        return Configuration(found.number, tuple(filled))

    def _append(self, configuration: Configuration, done: Done, request_id: RequestId | None = None) -> None:
        def ended(outcome: Outcome) -> None:
            self._proposing = False
            done(outcome)

        self._proposing = True
        command = encode_command([Configure(configuration, request_id)], stamp_ms=0, wall_ms=self._core.wall_ms())
        self._core.propose(command, ended)


def _ignore(_outcome: Outcome) -> None:
    """Ignores the outcome of a change: the next tick checks again."""


def _names(found: Configuration) -> str:
    return ", ".join(member.id for member in found.members)


def _founded_another(peer: Progress, found: Configuration) -> bool:
    """True for a learner that has founded a cluster of its own, which happens if it starts without `peers`.

    Its log would begin like this cluster's, with other commands at the same indexes and terms.
    """
    told = peer.told
    own = told.find(peer.id) if told is not None else None
    if told is None or own is None or own.incarnation != peer.incarnation:
        return False
    ours = found.incarnations.items()
    return not any(item in ours for item in told.incarnations.items() if item[0] != peer.id)
