"""Membership changes on the leader, one member at a time.

A new member passes through three states, each of which is a configuration in the log:
1. A learner without an *incarnation* (the ID of its data directory), which receives no entries yet.
2. A learner with the incarnation that it reported on connecting. It catches up with the log.
3. A voter, once it has nearly caught up.

A change is appended only after both the previous change and an entry of the current term have been committed.
"""

from collections.abc import Callable
from typing import Final

import msgspec

from lastgood_server.cluster.consensus.core_state import CoreState
from lastgood_server.cluster.consensus.membership import Membership
from lastgood_server.cluster.consensus.progress import Progress
from lastgood_server.cluster.consensus.seams import (
    EntryCommitted,
    MemberChangeDeclined,
    NotLeader,
    NotSubmitted,
    Outcome,
    OutcomeCallback,
)
from lastgood_server.node.log.commands import Configure, RequestId, encode_command
from lastgood_server.node.log.members import MEMBERS_MAX, Configuration, MemberRecord

PREVIOUS_CHANGE_PENDING: Final = NotSubmitted("the previous change is not committed yet")


class MembershipChanger:
    """Adds, updates and removes members.

    Each `done` callback receives EntryCommitted once the change is committed, or else the reason for the failure.
    """

    def __init__(
        self, core: CoreState, membership: Membership, propose: Callable[[bytes, OutcomeCallback], None]
    ) -> None:
        self._core = core
        self._membership = membership
        self._replicate = propose
        self._proposing = False

    # ---------------------------------------------------------------- requests from operators
    def add(self, member: MemberRecord, done: OutcomeCallback, request_id: RequestId | None = None) -> None:
        """Adds `member` as a learner. If it exists with the same addresses, this succeeds immediately with index 0."""
        refusal = self._leader_refusal()
        if refusal is not None:
            return done(refusal)
        configuration = self._configuration
        with_addresses = self._with_addresses(configuration)
        existing = with_addresses.find(member.id)
        if existing is not None:
            has_same_addresses = (existing.raft, existing.bulk, existing.http) == (
                member.raft,
                member.bulk,
                member.http,
            )
            if has_same_addresses:
                # Until the entry that added the member is committed, it can be lost with its leader.
                return done(EntryCommitted(0, None) if self._is_ready_for_change() else PREVIOUS_CHANGE_PENDING)
            return done(
                MemberChangeDeclined(
                    "conflict", f"{member.id} is a member, with other addresses: update it, or remove it first"
                )
            )
        conflict = _address_conflict(member, with_addresses) or self._conflicting_change(None)
        if conflict is not None:
            return done(conflict)
        if len(configuration.members) >= MEMBERS_MAX:
            return done(MemberChangeDeclined("conflict", f"the cluster has {MEMBERS_MAX} members, which is the limit"))
        learner = msgspec.structs.replace(member, incarnation="", voter=False, since=configuration.number + 1)
        return self._append(with_addresses.with_member(learner), done, request_id)

    def update(self, addresses: MemberRecord, done: OutcomeCallback, request_id: RequestId | None = None) -> None:
        """Sets the addresses of member `addresses.id`. They take precedence over every node's configuration file.

        This is allowed while a learner joins, because the learner may need the new addresses to catch up.
        """
        refusal = self._leader_refusal()
        if refusal is not None or not self._is_ready_for_change():
            return done(refusal or PREVIOUS_CHANGE_PENDING)
        configuration = self._with_addresses(self._configuration)
        member = configuration.find(addresses.id)
        if member is None:
            return done(
                MemberChangeDeclined(
                    "not_found", f"there is no member {addresses.id!r}; there are {_member_ids(configuration)}"
                )
            )
        updated_member = msgspec.structs.replace(
            member, raft=addresses.raft, bulk=addresses.bulk, http=addresses.http, since=configuration.number + 1
        )
        conflict = _address_conflict(updated_member, configuration)
        if conflict is not None:
            return done(conflict)
        return self._append(configuration.with_member(updated_member), done, request_id)

    def remove(self, member_id: str, done: OutcomeCallback, request_id: RequestId | None = None) -> None:
        """Removes a member. For the leader itself, it declines with `leads`: leadership must be transferred first."""
        refusal = self._leader_refusal()
        if refusal is not None:
            return done(refusal)
        configuration = self._configuration
        member = configuration.find(member_id)
        if member is None and not self._is_ready_for_change():
            return done(PREVIOUS_CHANGE_PENDING)
        if member is None:
            return done(
                MemberChangeDeclined(
                    "not_found", f"there is no member {member_id!r}; there are {_member_ids(configuration)}"
                )
            )
        conflict = self._conflicting_change(member_id)
        if conflict is not None:
            return done(conflict)
        if member.voter:
            conflict = self._quorum_conflict(member_id)
            if conflict is not None:
                return done(conflict)
        if member_id == self._core.settings.node_id:
            return done(MemberChangeDeclined("leads", f"{member_id} leads"))
        return self._append(self._with_addresses(configuration).without(member_id), done, request_id)

    # ---------------------------------------------------------------- promotion of learners
    def advance(self) -> None:
        """Moves a joining learner to its next state when it is ready. It is called on every tick of the leader."""
        core = self._core
        configuration = self._membership.configuration
        learner = None if configuration is None else configuration.joining
        if learner is None or configuration is None or not self._is_ready_for_change():
            return
        peer = core.peers.get(learner.id)
        if peer is None or peer.connection_id is None or peer.incarnation is None:
            return
        if not learner.incarnation and not peer.hello_received:
            # This connection predates the learner's addition (see `Membership._require_fresh_hello`).
            core.io.hang_up(peer.id, peer.connection_id, "it joins anew")
        elif not learner.incarnation and _has_bootstrapped_another_cluster(peer, configuration):
            core.io.hang_up(
                peer.id,
                peer.connection_id,
                f"the directory of {peer.id} founded a cluster of its own: stop it, set `join = true`, and start it "
                "with an empty directory",
            )
        elif not learner.incarnation:
            identified_learner = msgspec.structs.replace(learner, incarnation=peer.incarnation)
            self._append(configuration.with_member(identified_learner), _ignore_outcome)
        elif self._has_nearly_caught_up(peer):
            self._append(configuration.with_member(msgspec.structs.replace(learner, voter=True)), _ignore_outcome)

    def _has_nearly_caught_up(self, peer: Progress) -> bool:
        core = self._core
        match_index = core.engine.match_index.get(peer.node, 0)
        lag_entries = core.journal.last_index - match_index
        has_configuration = self._membership.follows(peer) and match_index >= self._membership.configuration_index
        return has_configuration and lag_entries <= core.settings.promote_lag_entries

    # ---------------------------------------------------------------- preconditions
    @property
    def _configuration(self) -> Configuration:
        configuration = self._membership.configuration
        return configuration if configuration is not None else Configuration(0, ())

    def _is_ready_for_change(self) -> bool:
        """True if no change is in progress, and an entry of the current term is committed."""
        core = self._core
        is_committed = (
            core.has_committed_in_its_term() and self._membership.configuration_index <= core.visible_commit_index()
        )
        return is_committed and not self._proposing

    def _leader_refusal(self) -> Outcome | None:
        """Returns the reason why this node cannot make any membership change now, or None."""
        core = self._core
        if not core.engine.is_leader:
            return NotLeader(core.engine.leader)
        if not self._membership.accepting_writes:
            return NotSubmitted("the cluster is not open yet")
        if not core.has_committed_in_its_term():
            return NotSubmitted("the leader is new and has not committed an entry of its term yet")
        if not self._membership.is_majority(peer.id for peer in self._responsive_voters()):
            voter_count = len(self._membership.voters)
            return NotSubmitted(f"no majority of the {voter_count} voters is responding")
        return None

    def _conflicting_change(self, id_to_remove: str | None) -> MemberChangeDeclined | None:
        """Returns a refusal if another change is in progress. A joining learner does not block its own removal."""
        learner = self._configuration.joining
        if learner is not None and learner.id != id_to_remove:
            return MemberChangeDeclined(
                "conflict", f"another change is in progress: {learner.id} is joining; wait for it or remove it"
            )
        if not self._is_ready_for_change():
            return MemberChangeDeclined("conflict", "another change is in progress: it is not committed yet")
        return None

    def _quorum_conflict(self, member_id: str) -> MemberChangeDeclined | None:
        """Returns a refusal if removing this voter would leave the cluster without a responsive quorum."""
        remaining_ids = self._configuration.voters - {member_id}
        if not remaining_ids:
            return MemberChangeDeclined("conflict", f"{member_id} is the last voter")
        responsive_ids = {peer.id for peer in self._responsive_voters()} | {self._core.settings.node_id}
        responsive_ids &= remaining_ids
        if 2 * len(responsive_ids) > len(remaining_ids):
            return None
        return MemberChangeDeclined(
            "conflict",
            f"removing {member_id} would leave no majority of responsive voters "
            f"(voters: {', '.join(sorted(remaining_ids))}; responsive: {', '.join(sorted(responsive_ids)) or 'none'}). "
            "Remove an unresponsive member first",
        )

    def _responsive_voters(self) -> list[Progress]:
        """Returns the connected voters that have responded within the maximum election timeout."""
        core = self._core
        cutoff = core.io.now() - core.settings.election_max_s
        return [
            peer
            for peer in self._membership.followers
            if peer.connection_id is not None
            and self._membership.is_valid_voter(peer)
            and core.engine.last_response_at(peer.node) >= cutoff
        ]

    # ---------------------------------------------------------------- proposing a configuration
    def _with_addresses(self, configuration: Configuration) -> Configuration:
        """Fills in the initial members' addresses from the configuration file, for nodes that join later."""
        members = []
        for member in configuration.members:
            addresses = self._core.addresses.get(member.id)
            if not member.raft and addresses is not None:
                raft, bulk, http = addresses
                member = msgspec.structs.replace(member, raft=raft, bulk=bulk, http=http)
            members.append(member)
        return Configuration(configuration.number, tuple(members))

    def _append(self, configuration: Configuration, done: OutcomeCallback, request_id: RequestId | None = None) -> None:
        def on_outcome(outcome: Outcome) -> None:
            self._proposing = False
            done(outcome)

        self._proposing = True
        command = encode_command([Configure(configuration, request_id)], stamp_ms=0, wall_ms=self._core.wall_ms())
        self._replicate(command, on_outcome)


def _ignore_outcome(_outcome: Outcome) -> None:
    """Ignores the outcome of a change: the next tick checks again."""


def _address_conflict(member: MemberRecord, configuration: Configuration) -> MemberChangeDeclined | None:
    for other in configuration.members:
        if other.id != member.id and {member.raft, member.bulk, member.http} & {other.raft, other.bulk, other.http}:
            return MemberChangeDeclined("conflict", f"an address of {member.id} is that of member {other.id}")
    return None


def _member_ids(configuration: Configuration) -> str:
    return ", ".join(member.id for member in configuration.members)


def _has_bootstrapped_another_cluster(peer: Progress, configuration: Configuration) -> bool:
    """True if a learner has bootstrapped a cluster of its own, which happens if it starts without `peers`.

    Its log would seem to match this cluster's, but have different commands at the same indexes and terms.
    """
    peer_configuration = peer.reported_members
    if peer_configuration is None:
        return False
    peer_record = peer_configuration.find(peer.id)
    if peer_record is None or peer_record.incarnation != peer.incarnation:
        return False
    shared_members = peer_configuration.incarnations.items() & configuration.incarnations.items()
    return all(member_id == peer.id for member_id, _ in shared_members)
