"""The safety checks of the consensus adapter, each with a patch that removes it. The simulation must then find a bug.

The product has no switch for them. A patch lasts until the `Patches` are undone.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final, TypeAlias

from lastgood_server.chaos.sim.cluster.patches import Patches
from lastgood_server.cluster.consensus.core import ConsensusCore
from lastgood_server.cluster.consensus.core_state import CoreState
from lastgood_server.cluster.consensus.elections import PreVote
from lastgood_server.cluster.consensus.install import Installer
from lastgood_server.cluster.consensus.journal_adapter import JournalAdapter
from lastgood_server.cluster.consensus.member_changes import Changes
from lastgood_server.cluster.consensus.membership import Membership
from lastgood_server.cluster.consensus.read_index import ReadIndex
from lastgood_server.cluster.consensus.replication import ReplicationFlow
from lastgood_server.cluster.consensus.rewinds import RewindDetector
from lastgood_server.cluster.consensus.wire import AppendContext, Wire
from lastgood_server.node.log.commands import configuration_of
from lastgood_server.node.log.members import Configuration

Removal: TypeAlias = Callable[[Patches], None]
EVERYTHING: Final = 1 << 60  # an index that no log reaches


# ---------------------------------------------------------------------- promises
def barrier(patches: Patches) -> None:
    """Votes and acknowledgements leave only when what they promise is on the disk."""
    queue = Wire._queue
    patches.set(Wire, "_queue", lambda self, peer, needs_lsn, message: queue(self, peer, 0, message))
    rewind_detector(patches)  # promises are broken now without any damage, which is not what it is for


def self_durable(patches: Patches) -> None:
    """The leader counts itself only when its own disk has the entry."""
    on_success = ReplicationFlow._on_success

    def counted(self: ReplicationFlow, peer: Any, cid: int, message: Any) -> None:
        with Patches() as briefly:
            briefly.set(self._core.journal, "durable_index", EVERYTHING)
            on_success(self, peer, cid, message)

    patches.set(ReplicationFlow, "_on_success", counted)
    patches.set(CoreState, "visible_commit", lambda self: self.engine.commit)
    rewind_detector(patches)


def votes(patches: Patches) -> None:
    """Term and vote are journalled."""

    def forgotten(self: JournalAdapter, term: int, vote: str | None) -> None:
        self.term, self._vote = term, vote

    patches.set(JournalAdapter, "setCurrentTerm", forgotten)
    rewind_detector(patches)


def rewind_detector(patches: Patches) -> None:
    """A node whose journal has less than others remember neither votes nor acknowledges."""
    patches.set(RewindDetector, "on_witness", lambda self, peer, message: None)


# ---------------------------------------------------------------------- the log
def lazy_truncate(patches: Patches) -> None:
    """Truncated is only where terms really conflict. The engine cuts whatever follows prevLogIdx (S2)."""
    deliver = ConsensusCore.deliver_append

    def as_sent(self: ConsensusCore, peer: Any, message: Any, about: AppendContext, *rest: Any) -> None:
        if message["type"] == "append_entries" and not about.acknowledges_nothing:
            self._pass_to_engine(peer, message, about)
        else:
            deliver(self, peer, message, about, *rest)

    patches.set(ConsensusCore, "deliver_append", as_sent)


def install_gate(patches: Patches) -> None:
    """A snapshot reaches the engine only when all of it is durable. The engine believes its first chunk (S1)."""
    on_install = Installer.on_install

    def ungated(self: Installer, peer: Any, message: Any) -> None:
        chunk = {"type": "append_entries", "serialized": None}
        self._core.engine.receive(peer.node, chunk | {key: message[key] for key in ("term", "commit_index")})
        on_install(self, peer, message)

    patches.set(Installer, "on_install", ungated)


# ---------------------------------------------------------------------- validation of messages
def terms(patches: Patches) -> None:
    """An acknowledgement of another term is dropped."""
    on_ack, on_success, on_new_term = ReplicationFlow.on_ack, ReplicationFlow._on_success, ReplicationFlow._on_new_term

    def of_any_term(self: ReplicationFlow, peer: Any, cid: int, message: Any) -> None:
        on_ack(self, peer, cid, message | {"term": self._core.journal.term})

    def within_the_log(self: ReplicationFlow, peer: Any, cid: int, message: Any) -> None:
        core = self._core
        if message["next_node_idx"] - 1 <= core.journal.last_index or not core.engine.is_leader:
            on_success(self, peer, cid, message)

    def remembering(self: ReplicationFlow) -> None:
        deferred = self._deferred
        on_new_term(self)
        self._deferred = deferred

    patches.set(ReplicationFlow, "on_ack", of_any_term)
    patches.set(ReplicationFlow, "_on_success", within_the_log)
    patches.set(ReplicationFlow, "_on_new_term", remembering)


def epochs(patches: Patches) -> None:
    """A message of an older connection is dropped."""
    on_message, on_ack = ConsensusCore.on_message, ReplicationFlow.on_ack

    def of_any_connection(self: ConsensusCore, peer_id: str, cid: int, message: Any) -> None:
        on_message(self, peer_id, self.peer(peer_id).connection_id, message)  # type: ignore[arg-type]  # None: there is none now

    patches.set(ConsensusCore, "on_message", of_any_connection)
    patches.set(
        ReplicationFlow, "on_ack", lambda self, peer, cid, message: on_ack(self, peer, peer.connection_id, message)
    )
    patches.set(ReplicationFlow, "forget", lambda self, peer_id: None)


def incarnations(patches: Patches) -> None:
    """Votes and acknowledgements of another data folder under the same id are dropped."""
    follows = Membership.follows

    def whatever_disk(self: Membership, peer: Any, incarnation: str | None = None) -> bool:
        member = self.configuration.find(peer.id) if self.configuration is not None else None
        return follows(self, peer, incarnation if member is None else member.incarnation)

    patches.set(Membership, "follows", whatever_disk)
    patches.set(Membership, "is_member", lambda self, peer: True)
    patches.set(Membership, "_explain_lost_disk", lambda self: self.rewound)


def read_round(patches: Patches) -> None:
    """A linearizable read waits until a majority has answered a ping."""
    patches.set(ReadIndex, "_ping", ReadIndex._close_round)


def prevote(patches: Patches) -> None:
    """A member asks whether it could win before it stands."""
    may_campaign = PreVote.may_campaign

    def unasked(self: PreVote) -> bool:
        self._granted = set(self._membership.voters)
        return may_campaign(self)

    patches.set(PreVote, "may_campaign", unasked)


# ---------------------------------------------------------------------- members
def learners(patches: Patches) -> None:
    """Learners count in no majority."""
    enforce = Membership._activate_configuration

    def all_count(self: Membership) -> None:
        with Patches() as briefly:
            briefly.set(Configuration, "voters", property(lambda found: frozenset(found.incarnations)))
            enforce(self)

    patches.set(Membership, "_activate_configuration", all_count)


def change_gate(patches: Patches) -> None:
    """A change is appended only when the one before it, and an entry of the term, are committed."""
    why_not_now = Changes._leader_refusal

    def hasty(self: Changes) -> Any:
        with Patches() as briefly:
            briefly.set(self._core, "has_committed_in_its_term", lambda: True)
            return why_not_now(self)

    patches.set(Changes, "_leader_refusal", hasty)
    patches.set(Changes, "_is_settled", lambda self: not self._proposing)


def config_at_once(patches: Patches) -> None:
    """A configuration is in force as soon as it is appended, not when it is applied."""
    note, on_applied = Membership._inspect_entry, Membership.on_applied
    on_truncate, on_reset = Membership.on_truncate, Membership.on_reset

    def late(self: Membership) -> list[tuple[int, bytes]]:
        found: list[tuple[int, bytes]] = self.__dict__.setdefault("late", [])
        return found

    def noted(self: Membership, index: int, command: bytes) -> bool:
        if self.configuration is None or configuration_of(command) is None:
            return note(self, index, command)
        late(self).append((index, command))
        return False

    def applied(self: Membership, index: int) -> None:
        while late(self) and late(self)[0][0] <= index:
            note(self, *late(self).pop(0))
            self._activate_configuration()
        on_applied(self, index)

    def truncated(self: Membership, index: int) -> None:
        late(self)[:] = [entry for entry in late(self) if entry[0] < index]
        on_truncate(self, index)

    def reset(self: Membership, index: int) -> None:
        late(self).clear()
        on_reset(self, index)

    for name, patch in (
        ("_inspect_entry", noted),
        ("on_applied", applied),
        ("on_truncate", truncated),
        ("on_reset", reset),
    ):
        patches.set(Membership, name, patch)
