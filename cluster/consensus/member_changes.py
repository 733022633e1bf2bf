"""Changes of members, on the leader: one member at a time, and new ones begin as learners.

A change is appended only once an entry of the current term and the previous change are committed. A new member is a
learner without an incarnation. Its first hello names that, and when its log has nearly caught up, it becomes a voter.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import msgspec

from lastgood_server.cluster.consensus.core_state import CoreState
from lastgood_server.cluster.consensus.engine import Progress
from lastgood_server.cluster.consensus.membership import Membership
from lastgood_server.cluster.consensus.seams import (
    Declined,
    Done,
    EntryCommitted,
    NotLeader,
    NotSubmitted,
    Outcome,
)
from lastgood_server.node.log.commands import (
    Configure,
    RequestId,
    encode_command,
)
from lastgood_server.node.log.members import MEMBERS_MAX, Configuration, MemberRecord

UNSETTLED: Final = NotSubmitted("the change before is not committed yet")


class Changes:
    """Adds, updates and removes members. `done` gets EntryCommitted once the change is permanent, or the reason why
    it was not made."""

    def __init__(self, core: CoreState, membership: Membership, propose: Callable[[bytes, Done], None]) -> None:
        self._core = core
        self._membership = membership
        self._replicate = propose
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
            return done(
                Declined("conflict", f"{member.id} is a member, with other addresses: update it, or remove it first")
            )
        busy = _clash(member, taken) or self._why_busy(None)
        if busy is not None:
            return done(busy)
        if len(found.members) >= MEMBERS_MAX:
            return done(Declined("conflict", f"the cluster has {MEMBERS_MAX} members, that is the limit"))
        learner = msgspec.structs.replace(member, incarnation="", voter=False, since=found.number + 1)
        return self._append(taken.with_member(learner), done, request_id)

    def update(self, addresses: MemberRecord, done: Done, request_id: RequestId | None = None) -> None:
        """Gives the member `addresses.id` these addresses, which from then on come before those in any node's file. A
        learner is no obstacle: it may need them to catch up."""
        refusal = self._why_not_now()
        if refusal is not None or not self._settled():
            return done(refusal or UNSETTLED)
        found = self._with_addresses(self._configuration)
        known = found.find(addresses.id)
        if known is None:
            return done(Declined("not_found", f"there is no member {addresses.id!r}; there are {_names(found)}"))
        moved = msgspec.structs.replace(
            known, raft=addresses.raft, bulk=addresses.bulk, http=addresses.http, since=found.number + 1
        )
        clash = _clash(moved, found)
        return done(clash) if clash is not None else self._append(found.with_member(moved), done, request_id)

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
        found = self._membership.configuration
        learner = None if found is None else found.joining
        if learner is None or found is None or not self._settled():
            return
        peer = core.peers.get(learner.id)
        if peer is None or peer.cid is None or peer.incarnation is None:
            return
        if not learner.incarnation and not peer.hello_received:
            core.io.hang_up(peer.id, peer.cid, "it joins anew")
        elif not learner.incarnation and _founded_another(peer, found):
            core.io.hang_up(
                peer.id,
                peer.cid,
                f"the directory of {peer.id} founded a cluster of its own: stop it, set `join = true`, and start it "
                "with an empty directory",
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
        known = self._membership.follows(peer) and match >= self._membership.configured_at
        return known and behind <= core.settings.promote_lag_entries

    # ---------------------------------------------------------------- what must hold first
    @property
    def _configuration(self) -> Configuration:
        found = self._membership.configuration
        return found if found is not None else Configuration(0, ())

    def _settled(self) -> bool:
        """True if no change is under way: an entry of this term and the newest configuration are committed."""
        core = self._core
        known = core.has_committed_in_its_term() and self._membership.configured_at <= core.visible_commit()
        return known and not self._proposing

    def _why_not_now(self) -> Outcome | None:
        core = self._core
        if not core.engine.is_leader:
            return NotLeader(core.engine.leader)
        if not self._membership.accepting_writes:
            return NotSubmitted("the cluster is not open yet")
        if not core.has_committed_in_its_term():
            return NotSubmitted("the leader is new and has not committed an entry of its term yet")
        if not self._membership.is_majority(peer.id for peer in self._answering()):
            voters = len(self._membership.voters)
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
            for peer in self._membership.followers
            if peer.cid is not None and self._membership.counts(peer) and core.engine.answered_at(peer.node) >= since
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
        self._replicate(command, ended)


def _ignore(_outcome: Outcome) -> None:
    """Ignores the outcome of a change: the next tick checks again."""


def _clash(member: MemberRecord, found: Configuration) -> Declined | None:
    for other in found.members:
        if other.id != member.id and {member.raft, member.bulk, member.http} & {other.raft, other.bulk, other.http}:
            return Declined("conflict", f"an address of {member.id} is that of member {other.id}")
    return None


def _names(found: Configuration) -> str:
    return ", ".join(member.id for member in found.members)


def _founded_another(peer: Progress, found: Configuration) -> bool:
    """True for a learner that has founded a cluster of its own, which happens if it starts without `peers`.

    Its log would begin like this cluster's, with other commands at the same indexes and terms.
    """
    told = peer.reported_members
    own = told.find(peer.id) if told is not None else None
    if told is None or own is None or own.incarnation != peer.incarnation:
        return False
    ours = found.incarnations.items()
    return not any(item in ours for item in told.incarnations.items() if item[0] != peer.id)
