"""Patches that each remove one safety check of the consensus adapter, so that tests can show that it is necessary.

The product has no switches for these checks, and a removal lasts until the `Patches` are undone. The *engine* is
PySyncObj. S1 and S2 refer to its defects in docs/internals/raft.md.
"""

from collections.abc import Callable
from typing import Any, Final

from lastgood_server.chaos.sim.cluster.patches import Patches
from lastgood_server.cluster.consensus.core import ConsensusCore
from lastgood_server.cluster.consensus.core_state import CoreState
from lastgood_server.cluster.consensus.elections import PreVote
from lastgood_server.cluster.consensus.install import Installer
from lastgood_server.cluster.consensus.journal_adapter import JournalAdapter
from lastgood_server.cluster.consensus.member_changes import MembershipChanger
from lastgood_server.cluster.consensus.membership import Membership
from lastgood_server.cluster.consensus.read_index import ReadIndex
from lastgood_server.cluster.consensus.replication import ReplicationFlow
from lastgood_server.cluster.consensus.rewinds import RewindDetector
from lastgood_server.cluster.consensus.wire import AppendContext, Wire
from lastgood_server.node.log.commands import configuration_of
from lastgood_server.node.log.members import Configuration

type Removal = Callable[[Patches], None]
UNREACHABLE_INDEX: Final = 1 << 60  # higher than any real log index


# ---------------------------------------------------------------------- durability
def send_before_durable(patches: Patches) -> None:
    """Sends votes and acknowledgements before they are durable."""
    queue = Wire._queue
    patches.set(Wire, "_queue", lambda self, peer, required_lsn, message: queue(self, peer, 0, message))
    # A power cut now loses acknowledged records, which the detector would treat as a disk fault.
    disable_rewind_detector(patches)


def count_leader_before_durable(patches: Patches) -> None:
    """Lets the leader count itself towards the quorum before the entry is durable on its own disk."""
    on_success = ReplicationFlow._on_success

    def assume_durable(self: ReplicationFlow, peer: Any, connection_id: int, message: Any) -> None:
        with Patches() as temporary_patches:
            temporary_patches.set(self._core.journal, "durable_index", UNREACHABLE_INDEX)
            on_success(self, peer, connection_id, message)

    patches.set(ReplicationFlow, "_on_success", assume_durable)
    patches.set(CoreState, "visible_commit_index", lambda self: self.engine.commit)
    disable_rewind_detector(patches)


def keep_votes_in_memory(patches: Patches) -> None:
    """Keeps the term and the vote only in memory."""

    def set_in_memory_only(self: JournalAdapter, term: int, vote: str | None) -> None:
        self.term = term
        self._vote = vote

    patches.set(JournalAdapter, "setCurrentTerm", set_in_memory_only)
    disable_rewind_detector(patches)


def disable_rewind_detector(patches: Patches) -> None:
    """Lets a node vote and acknowledge even if its journal has lost records that other nodes remember."""
    patches.set(RewindDetector, "on_witness", lambda self, peer, message: None)


# ---------------------------------------------------------------------- the log
def truncate_without_conflict(patches: Patches) -> None:
    """Lets the engine truncate everything after prevLogIdx, even if no terms conflict (S2)."""
    deliver = ConsensusCore.deliver_append

    def deliver_unchanged(self: ConsensusCore, peer: Any, message: Any, context: AppendContext, *rest: Any) -> None:
        if message["type"] == "append_entries" and not context.acknowledges_nothing:
            self._pass_to_engine(peer, message, context)
        else:
            deliver(self, peer, message, context, *rest)

    patches.set(ConsensusCore, "deliver_append", deliver_unchanged)


def trust_incomplete_snapshot(patches: Patches) -> None:
    """Passes a snapshot to the engine before it is durable. The engine then trusts its first chunk (S1)."""
    on_install = Installer.on_install

    def notify_engine_early(self: Installer, peer: Any, message: Any) -> None:
        chunk = {"type": "append_entries", "serialized": None}
        self._core.engine.receive(peer.node, chunk | {key: message[key] for key in ("term", "commit_index")})
        on_install(self, peer, message)

    patches.set(Installer, "on_install", notify_engine_early)


# ---------------------------------------------------------------------- validation of messages
def accept_acks_of_any_term(patches: Patches) -> None:
    """Counts acknowledgements from other terms."""
    on_ack = ReplicationFlow.on_ack
    on_success = ReplicationFlow._on_success
    on_new_term = ReplicationFlow._on_new_term

    def accept_any_term(self: ReplicationFlow, peer: Any, connection_id: int, message: Any) -> None:
        on_ack(self, peer, connection_id, message | {"term": self._core.journal.term})

    def ignore_acks_beyond_log(self: ReplicationFlow, peer: Any, connection_id: int, message: Any) -> None:
        core = self._core
        if message["next_node_idx"] - 1 <= core.journal.last_index or not core.engine.is_leader:
            on_success(self, peer, connection_id, message)

    def keep_deferred_acks(self: ReplicationFlow) -> None:
        deferred = self._deferred_acks
        on_new_term(self)
        self._deferred_acks = deferred

    patches.set(ReplicationFlow, "on_ack", accept_any_term)
    patches.set(ReplicationFlow, "_on_success", ignore_acks_beyond_log)
    patches.set(ReplicationFlow, "_on_new_term", keep_deferred_acks)


def accept_replaced_connections(patches: Patches) -> None:
    """Accepts messages from connections that have been replaced."""
    on_message = ConsensusCore.on_message
    on_ack = ReplicationFlow.on_ack

    def accept_any_connection(self: ConsensusCore, peer_id: str, connection_id: int, message: Any) -> None:
        # The current connection ID is None while the peer is disconnected.
        on_message(self, peer_id, self.peer(peer_id).connection_id, message)  # type: ignore[arg-type]

    patches.set(ConsensusCore, "on_message", accept_any_connection)
    patches.set(
        ReplicationFlow,
        "on_ack",
        lambda self, peer, connection_id, message: on_ack(self, peer, peer.connection_id, message),
    )
    patches.set(ReplicationFlow, "forget", lambda self, peer_id: None)


def ignore_incarnations(patches: Patches) -> None:
    """Counts the votes and acknowledgements of a node that has a member's ID but a different data directory."""
    follows = Membership.follows

    def follows_any_incarnation(self: Membership, peer: Any, incarnation: str | None = None) -> bool:
        member = self.configuration.find(peer.id) if self.configuration is not None else None
        return follows(self, peer, incarnation if member is None else member.incarnation)

    patches.set(Membership, "follows", follows_any_incarnation)
    patches.set(Membership, "is_member", lambda self, peer: True)
    patches.set(Membership, "_explain_lost_disk", lambda self: self.rewound)


def read_without_quorum(patches: Patches) -> None:
    """Serves linearizable reads without confirming the leadership with a quorum."""
    patches.set(ReadIndex, "_ping", ReadIndex._close_round)


def skip_prevote(patches: Patches) -> None:
    """Lets a member start an election without first asking whether it could win."""
    may_campaign = PreVote.may_campaign

    def assume_all_granted(self: PreVote) -> bool:
        self._prevotes_received = set(self._membership.voters)
        return may_campaign(self)

    patches.set(PreVote, "may_campaign", assume_all_granted)


# ---------------------------------------------------------------------- members
def count_learners_as_voters(patches: Patches) -> None:
    """Counts learners towards the quorum."""
    activate = Membership._activate_configuration

    def activate_with_all_voting(self: Membership) -> None:
        with Patches() as temporary_patches:
            temporary_patches.set(
                Configuration, "voters", property(lambda configuration: frozenset(configuration.incarnations))
            )
            activate(self)

    patches.set(Membership, "_activate_configuration", activate_with_all_voting)


def allow_overlapping_changes(patches: Patches) -> None:
    """Appends a membership change before the previous change and an entry of the current term are committed."""
    leader_refusal = MembershipChanger._leader_refusal

    def assume_committed_in_term(self: MembershipChanger) -> Any:
        with Patches() as temporary_patches:
            temporary_patches.set(self._core, "has_committed_in_its_term", lambda: True)
            return leader_refusal(self)

    patches.set(MembershipChanger, "_leader_refusal", assume_committed_in_term)
    patches.set(MembershipChanger, "_is_ready_for_change", lambda self: not self._proposing)


def activate_configuration_on_apply(patches: Patches) -> None:
    """Activates a configuration only when it is applied, instead of as soon as it is appended."""
    inspect_entry = Membership._inspect_entry
    on_applied = Membership.on_applied
    on_truncate = Membership.on_truncate
    on_reset = Membership.on_reset

    def deferred_entries(self: Membership) -> list[tuple[int, bytes]]:
        """Returns the (index, command) of each configuration that has been appended but not applied."""
        entries: list[tuple[int, bytes]] = self.__dict__.setdefault("late", [])
        return entries

    def defer_configuration(self: Membership, index: int, command: bytes) -> bool:
        if self.configuration is None or configuration_of(command) is None:
            return inspect_entry(self, index, command)
        deferred_entries(self).append((index, command))
        return False

    def activate_applied(self: Membership, index: int) -> None:
        while deferred_entries(self) and deferred_entries(self)[0][0] <= index:
            inspect_entry(self, *deferred_entries(self).pop(0))
            self._activate_configuration()
        on_applied(self, index)

    def drop_truncated(self: Membership, index: int) -> None:
        deferred_entries(self)[:] = [entry for entry in deferred_entries(self) if entry[0] < index]
        on_truncate(self, index)

    def drop_all(self: Membership, index: int) -> None:
        deferred_entries(self).clear()
        on_reset(self, index)

    patches.set(Membership, "_inspect_entry", defer_configuration)
    patches.set(Membership, "on_applied", activate_applied)
    patches.set(Membership, "on_truncate", drop_truncated)
    patches.set(Membership, "on_reset", drop_all)
