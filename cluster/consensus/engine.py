"""The wrapper around PySyncObj, called the *engine*. No other file accesses the library's private state.

The engine maintains roles, terms and votes, and handles appends that do not simply extend a follower's log. Ordinary
appends and commits bypass it (see `ConsensusCore._try_fast_append` and `Engine.advance_commit`).

`Overrides` replaces four of its behaviours:
- A node campaigns only after PreVote.
- Apply runs in bounded time slices, and executes each command once.
- Appends are subject to flow control, and members that need a snapshot receive none.
- Commands are never forwarded to the leader.
"""

from collections.abc import Callable
from enum import StrEnum
from typing import Any, Final, NamedTuple

from pysyncobj.config import SyncObjConf
from pysyncobj.transport import Transport

from lastgood_server.cluster.consensus import guard
from lastgood_server.cluster.consensus.journal_adapter import JournalAdapter
from lastgood_server.cluster.consensus.progress import LONG_AGO, PeerNode
from lastgood_server.cluster.consensus.seams import (
    APPEND_BATCH_BYTES,
    Base,
    CoreIO,
    CoreSettings,
    WireMessage,
)
from lastgood_server.wal.checks import FailStop


class RaftRole(StrEnum):
    """The role of a node in the current term. The values appear in the API, in logs and in metrics."""

    FOLLOWER = "follower"
    CANDIDATE = "candidate"
    LEADER = "leader"


_ROLES: Final = (RaftRole.FOLLOWER, RaftRole.CANDIDATE, RaftRole.LEADER)  # indexed by PySyncObj's state number
UNREACHABLE_THRESHOLD: Final = 1 << 60  # a compaction threshold that is never reached


class SerializerStub:
    """Replaces the engine's Serializer, which writes and loads snapshots ("dumps").

    lastgood has its own checkpoints, so a dump is only the log position of a state that is already installed.
    """

    def __init__(self) -> None:
        self.base: Base | None = None

    def checkSerializing(self) -> tuple[int, None]:
        return 0, None  # always NOT_SERIALIZING

    def cancelTransmisstion(self, _node: object) -> None: ...  # the library's spelling

    def serialize(self, *_: object) -> None:
        raise FailStop("the engine must not write its own snapshot")

    def getTransmissionData(self, _node: object) -> None:
        raise FailStop("the engine must not send its own snapshot")

    def setTransmissionData(self, serialized: object) -> bool:
        return serialized is not None and self.base is not None

    def deserialize(self) -> tuple[Any, ...]:
        """Returns (state, last entry, previous entry, members). Only the entries are used."""
        if self.base is None:
            raise FailStop("the engine must not load a snapshot that has not been installed")
        entry = (b"", self.base.index, self.base.term)
        return None, entry, entry, ()


class Overrides(NamedTuple):
    """Functions that the engine calls in place of its own."""

    may_campaign: Callable[[], bool]
    apply: Callable[[], None]
    send_appends: Callable[[Callable[[], None]], None]  # receives the engine's original method
    append_proposals: Callable[[], None]


class Engine:
    """Wraps one SyncObj, and exposes its private state as properties and methods."""

    def __init__(
        self,
        settings: CoreSettings,
        io: CoreIO,
        journal: JournalAdapter,
        other_nodes: list[PeerNode],
        wire: Transport,
        overrides: Overrides,
    ) -> None:
        own_node = PeerNode(settings.node_id)
        module = guard.load_engine(now=io.now, random=io.random, journal=journal)
        self.serializer = SerializerStub()
        self._own_node = own_node
        self._journal = journal
        self._incarnations: dict[PeerNode, str] = {}
        # `raw` is the library's SyncObj.
        self.raw: Any = _engine_class(module, io, journal, overrides)(
            own_node,
            other_nodes,
            transport=wire,
            conf=SyncObjConf(
                autoTick=False,
                useFork=False,
                dynamicMembershipChange=False,
                commandsWaitLeader=False,
                appendEntriesUseBatch=True,
                appendEntriesBatchSizeBytes=APPEND_BATCH_BYTES,
                appendEntriesPeriod=settings.heartbeat_s,
                raftMinTimeout=settings.election_min_s,
                raftMaxTimeout=settings.election_max_s,
                connectionTimeout=max(3.5, settings.election_max_s),
                leaderFallbackTimeout=settings.quorum_timeout_s,
                logCompactionMinEntries=UNREACHABLE_THRESHOLD,
                logCompactionMinTime=UNREACHABLE_THRESHOLD,
            ),
        )
        self.raw._SyncObj__serializer = self.serializer
        # The paper's nextIndex and matchIndex.
        self.next_index: dict[PeerNode, int] = self.raw._SyncObj__raftNextIndex
        self.match_index: dict[PeerNode, int] = self.raw._SyncObj__raftMatchIndex
        self.tick: Callable[[], None] = self.raw._onTick

    # ---------------------------------------------------------------- state
    @property
    def raw_state(self) -> tuple[object, object, object]:
        """The role, leader and term in the library's representation, for detecting changes cheaply."""
        raw = self.raw
        return raw._SyncObj__raftState, raw._SyncObj__raftLeader, raw._SyncObj__raftCurrentTerm

    @property
    def role(self) -> RaftRole:
        return _ROLES[self.raw._SyncObj__raftState]

    @property
    def is_leader(self) -> bool:
        return _ROLES[self.raw._SyncObj__raftState] is RaftRole.LEADER

    @property
    def is_sole_voter(self) -> bool:
        """True if this node is the leader and the only voter."""
        return self.is_leader and not self.raw._SyncObj__otherNodes

    @property
    def term(self) -> int:
        return int(self.raw._SyncObj__raftCurrentTerm)

    @property
    def leader(self) -> str | None:
        node = self.raw._SyncObj__raftLeader
        return None if node is None else str(node.id)

    @property
    def commit(self) -> int:
        """The commit index."""
        return int(self.raw._SyncObj__raftCommitIndex)

    @commit.setter
    def commit(self, index: int) -> None:
        self.raw._SyncObj__raftCommitIndex = index

    @property
    def applied(self) -> int:
        """The index of the last applied entry."""
        return int(self.raw._SyncObj__raftLastApplied)

    @applied.setter
    def applied(self, index: int) -> None:
        self.raw._SyncObj__raftLastApplied = index

    @property
    def has_unapplied(self) -> bool:
        """True if a committed entry has not been applied yet. Even an idle node reads this several times per tick."""
        raw = self.raw
        return bool(raw._SyncObj__raftCommitIndex > raw._SyncObj__raftLastApplied)

    @property
    def connected(self) -> set[PeerNode]:
        nodes: set[PeerNode] = self.raw._SyncObj__connectedNodes
        return nodes

    @property
    def takeover_requested(self) -> bool:
        """True if the leader has sent TimeoutNow to this node, to transfer its leadership."""
        return bool(self.raw._SyncObj__transferInProgress)

    # ---------------------------------------------------------------- actions
    def receive(self, node: PeerNode, message: WireMessage) -> None:
        self.raw._SyncObj__onMessageReceived(node, message)

    def advance_commit(self) -> None:
        """Applies Raft's commit rule on the leader, without waiting for the engine's next tick.

        It commits up to the highest entry that a quorum has, provided that the entry is from the current term. Terms
        never decrease in a log, so if that entry is from an older term, all earlier ones are too.
        """
        raw = self.raw
        journal = self._journal
        match_indexes = sorted(map(raw._SyncObj__raftMatchIndex.__getitem__, raw._SyncObj__otherNodes))
        # The followers from the median upward form a quorum together with the leader.
        quorum_index = match_indexes[len(match_indexes) // 2] if match_indexes else journal.last_index
        if (
            quorum_index > raw._SyncObj__raftCommitIndex
            and journal.term_at(quorum_index) == raw._SyncObj__raftCurrentTerm
        ):
            raw._SyncObj__raftCommitIndex = raw._SyncObj__leaderCommitIndex = quorum_index
            journal.setRaftCommitIndex(quorum_index)

    def adopt_term(self, node: PeerNode, term: int) -> None:
        """Becomes a follower in a higher term, by simulating a vote request from `node` that cannot be granted."""
        self.receive(node, {"type": "request_vote", "term": term, "last_log_index": -1, "last_log_term": -1})

    def accept_leader_contact(self, node: PeerNode, now: float) -> bool:
        """Restarts the election timer and returns True if `node` is this follower's leader.

        It returns False for any other node, and after the leader has sent TimeoutNow.
        """
        raw = self.raw
        if (
            self.role is not RaftRole.FOLLOWER
            or raw._SyncObj__raftLeader is not node
            or raw._SyncObj__transferInProgress
        ):
            return False
        raw._SyncObj__raftElectionDeadline = now + raw._SyncObj__generateRaftTimeout()
        return True

    def learn_commit(self, index: int) -> None:
        """Adopts the leader's commit index. The local log must match the leader's up to `index`."""
        self.raw._SyncObj__leaderCommitIndex = index
        if index > self.raw._SyncObj__raftCommitIndex:
            self.raw._SyncObj__raftCommitIndex = index
            self._journal.setRaftCommitIndex(index)

    def record_ack(self, node: PeerNode, index: int, now: float) -> None:
        """Records on the leader that a follower has acknowledged all entries up to `index` in this term."""
        raw = self.raw
        raw._SyncObj__lastResponseTime[node] = now
        if index > raw._SyncObj__raftMatchIndex[node]:
            raw._SyncObj__raftMatchIndex[node] = index
            raw._SyncObj__raftNextIndex[node] = index + 1

    def learn_term(self, term: int) -> None:
        """Moves to `term`, without knowing its leader."""
        self.adopt_term(self._own_node, term)

    def set_min_campaign_term(self, term: int) -> None:
        """Makes the next campaign use at least `term`. Call it immediately before the node becomes a candidate."""
        self.raw._SyncObj__raftCurrentTerm = max(self.raw._SyncObj__raftCurrentTerm, term - 1)

    def step_down(self) -> None:
        """Becomes a follower by moving to the next term, in which this node has never been the leader."""
        self.learn_term(self.term + 1)

    def forget_leader(self) -> None:
        """Clears the known leader but keeps the term, so that the same leader is recognized if it returns."""
        self.raw._SyncObj__raftLeader = None

    def send_appends(self) -> None:
        self.raw._SyncObj__sendAppendEntries()

    def postpone_heartbeat(self, now: float) -> None:
        """Postpones the engine's next heartbeat, after all followers were sent an append without the engine."""
        self.raw._SyncObj__newAppendEntriesTime = now + self.raw.conf.appendEntriesPeriod

    def restart_election_timer(self) -> None:
        """Restarts the election timer, unless the leader has asked this node to take over."""
        if not self.takeover_requested:
            self.raw._SyncObj__raftElectionDeadline = (
                self.raw._lastgood_now() + self.raw._SyncObj__generateRaftTimeout()
            )

    def hurry_election(self, deadline: float) -> None:
        """Makes the election timer expire no later than `deadline`."""
        self.raw._SyncObj__raftElectionDeadline = min(self.raw._SyncObj__raftElectionDeadline, deadline)

    def postpone_election(self, deadline: float) -> None:
        self.raw._SyncObj__raftElectionDeadline = max(self.raw._SyncObj__raftElectionDeadline, deadline)

    def last_response_at(self, node: PeerNode) -> float:
        """Returns, on the leader, the time of a follower's last response in this term."""
        return float(self.raw._SyncObj__lastResponseTime.get(node, LONG_AGO))

    def set_members(self, voters: dict[PeerNode, str], learners: dict[PeerNode, str]) -> None:
        """Sets the other members and their incarnations. A member's progress is reset if its incarnation changes.

        An incarnation is the ID of a member's data directory.

        Voters count in elections and commits. Learners, which the library calls read-only nodes, only receive entries.
        """
        raw = self.raw
        incarnations = voters | learners
        for node, old_incarnation in self._incarnations.items():
            if incarnations.get(node) != old_incarnation:
                raw._SyncObj__raftNextIndex.pop(node, None)
                raw._SyncObj__raftMatchIndex.pop(node, None)
                raw._SyncObj__lastResponseTime.pop(node, None)
        for node in incarnations:
            raw._SyncObj__raftNextIndex.setdefault(node, raw._SyncObj__getCurrentLogIndex() + 1)
            raw._SyncObj__raftMatchIndex.setdefault(node, 0)
            raw._SyncObj__lastResponseTime.setdefault(node, raw._lastgood_now())
        raw._SyncObj__otherNodes = set(voters)
        raw._SyncObj__readonlyNodes = set(learners)
        self._incarnations = incarnations

    def record_contact(self, node: PeerNode, now: float) -> None:
        """Records that a member is responsive. A leader steps down unless it has recent contact with a quorum."""
        if self.is_leader:
            self.raw._SyncObj__lastResponseTime[node] = now

    def transfer_leadership(self, node: PeerNode) -> bool:
        """Sends TimeoutNow to `node`. Returns False if it has not caught up, or if this node is not the leader."""
        error_codes: list[int] = []
        self.raw.transferLeadership(node, lambda _result, error: error_codes.append(error))
        return error_codes == [0]


def _engine_class(module: Any, io: CoreIO, journal: JournalAdapter, overrides: Overrides) -> Any:
    """Creates a subclass of the SyncObj in this core's private copy of the library."""
    may_campaign, apply, send_appends, append_proposals = overrides

    class HardenedSyncObj(module.SyncObj):  # type: ignore[misc]  # made at run time, see guard.load_engine
        _lastgood_now = staticmethod(io.now)

        def _SyncObj__getCurrentLogIndex(self) -> int:
            return journal.log.last_index  # called a dozen times for every entry

        def _SyncObj__getEntries(self, index: int, count: int | None = None, bytes_max: int | None = None) -> Any:
            """Omits the command if a single entry is requested, because the engine then needs only the term.

            A new leader requests every entry that might be committed in this way. Those can be all entries since the
            last checkpoint, which would take too long to read from disk.
            """
            if count != 1:
                return super()._SyncObj__getEntries(index, count, bytes_max)
            term = journal.log.term_at(index)
            return [] if term is None else [(b"", index, term)]

        def _SyncObj__connectedToAnyone(self) -> bool:
            """Hooks in PreVote. The engine calls this only after an election timeout, and campaigns if it is true."""
            return may_campaign()

        def _SyncObj__applyLogEntries(self) -> bool:
            apply()
            return False  # the next append carries the commit index, or the next tick of the core does

        def _SyncObj__doApplyCommand(self, command: bytes) -> None:
            raise FailStop("the engine must not apply commands itself", length=len(command))

        def _SyncObj__sendAppendEntries(self) -> None:
            send_appends(super()._SyncObj__sendAppendEntries)

        def _checkCommandsToApply(self) -> None:
            append_proposals()

        def _SyncObj__tryLogCompaction(self) -> None: ...  # the core compacts the journal after its own checkpoints

        def _applyCommand(self, command: bytes, callback: object, commandType: object = None) -> None:
            raise FailStop("commands must not enter the engine's own queue", length=len(command))

    return HardenedSyncObj
