"""Tracks the cluster's members, and the *incarnation* that identifies the data directory of each.

A new cluster passes through three states (see "Bootstrapping" in docs/internals/raft.md):
1. Bootstrapping: the log has no configuration, and the voters are those in the configuration file.
2. Initialized: the first command lists the initial members and their incarnations.
3. Open: a second command records that every initial member has synced the first. Only now may clients write.

After that, `Configure` entries change one member at a time (see member_changes.py).

Invariants:
- The newest configuration in the log is in effect as soon as it is appended. Truncating it restores the previous one.
- Votes and acknowledgements count only if they come from the recorded incarnation, because a node that returns with an
  empty disk has lost its earlier ones. Every member of an open cluster can recognize such a node.
- A configuration that was only reported by a peer never defines the quorum.
- Only an open cluster has checkpoints.

A peer reports its incarnation and its configuration in its *hello*, the first frame of each connection.
"""

from collections.abc import Iterable
from typing import Final

from lastgood_server.cluster.consensus.core_state import CoreState
from lastgood_server.cluster.consensus.engine import RaftRole
from lastgood_server.cluster.consensus.progress import Progress
from lastgood_server.cluster.consensus.proposals import Proposals
from lastgood_server.node.log.commands import (
    CONFIGURE_COMMAND_PREFIX,
    RAISE_LEVEL_COMMAND_PREFIX,
    BadCommand,
    InitCluster,
    configuration_of,
    decode_command,
    required_build_of,
)
from lastgood_server.node.log.levels import require_level
from lastgood_server.node.log.members import Configuration, MemberRecord
from lastgood_server.wal.checks import FailStop, invariant

# The first bytes of the commands that take effect as soon as they are appended.
EFFECTIVE_ON_APPEND: Final = (CONFIGURE_COMMAND_PREFIX, RAISE_LEVEL_COMMAND_PREFIX)


class SecondCluster(Exception):
    """Raised to stop a node that has bootstrapped a second cluster with the ID of the one that it belongs to."""


class Membership:
    """Decides, from the configurations in the log, who may connect, vote and lead."""

    def __init__(self, core: CoreState, proposals: Proposals) -> None:
        self._core = core
        self._proposals = proposals
        # (log index, configuration) of the last applied configuration and of all later ones.
        self._configurations: list[tuple[int, Configuration]] = []
        # A configuration that a peer has reported and that is newer than any in the local log.
        self.newer_peer_configuration: Configuration | None = None
        self._own_record: MemberRecord | None = None  # this node's record in the newest known configuration
        self.rewound: str | None = None  # the message of `RewindDetector` if it has found an outdated disk
        # Why this node neither votes nor acknowledges although its ID is a member's, and how to fix that.
        self.lost_disk_reason: str | None = None
        # The index of the command that opened the cluster, or 0 if a checkpoint includes it.
        self.opening_index: int | None = None
        self._has_applied_opening = False  # whether this node has applied that command
        self._pending_bootstrap_step = ""  # "init" or "open" while that proposal has no outcome
        self.voters: frozenset[str] = frozenset()
        self._incarnations: dict[str, str] = {}  # incarnation of each member that has one recorded
        # The ID of a learner whose incarnation is still unknown, and the index of the configuration that lists it.
        self._awaited_learner: tuple[str, int] | None = None
        self.followers: list[Progress] = []  # the other members whose incarnation is recorded, by id
        self._bootstrap_at = core.io.now() + core.settings.bootstrap_wait_s
        self._activate_configuration()

    def restore(self) -> None:
        """Loads the configurations from the checkpoint and from later journal entries (defect S18 in raft.md)."""
        core = self._core
        journal = core.journal
        base = core.machine.checkpoint_base()
        configuration = core.machine.members()
        if configuration is not None:
            self._configurations = [(core.machine.applied_index, configuration)]
            self.opening_index = 0
            self._has_applied_opening = True
        elif base is not None:
            raise FailStop("the checkpoint has no membership configuration")
        next_index = max(journal.first_index, base.index + 1 if base is not None else 0)
        while next_index <= journal.last_index:
            for command, entry_index, _ in journal.log.entries(
                next_index, journal.last_index + 1, core.journal_read_bytes
            ):
                self._inspect_entry(entry_index, command)
                next_index = entry_index + 1
        self._activate_configuration()

    # ---------------------------------------------------------------- the current configuration
    @property
    def configuration(self) -> Configuration | None:
        """The newest configuration in the log, or None before the cluster's first command."""
        if not self._configurations:
            return None
        _, configuration = self._configurations[-1]
        return configuration

    @property
    def configuration_index(self) -> int:
        """The log index of the newest configuration, or 0 if there is none."""
        if not self._configurations:
            return 0
        index, _ = self._configurations[-1]
        return index

    @property
    def recorded(self) -> dict[str, str] | None:
        """The recorded incarnation of each member, or None before the cluster's first command."""
        configuration = self.configuration
        return None if configuration is None else configuration.incarnations

    def is_majority(self, others: Iterable[str]) -> bool:
        """True if this node and `others` are more than half of the voters."""
        return 2 * len(self.voters & {self._core.settings.node_id, *others}) > len(self.voters)

    def is_valid_voter(self, peer: Progress, incarnation: str | None = None) -> bool:
        """True if the peer is a voter and has the recorded incarnation (see `follows`)."""
        return peer.id in self.voters and self.follows(peer, incarnation)

    def follows(self, peer: Progress, incarnation: str | None = None) -> bool:
        """True if the peer is a voter or learner with the recorded incarnation, so that its acknowledgements count.

        `incarnation` is the one in the peer's message. It defaults to the one in the peer's hello.
        """
        if not self._configurations:
            return peer.id in self._core.settings.peers
        peer_incarnation = peer.incarnation if incarnation is None else incarnation
        return peer_incarnation is not None and self._incarnations.get(peer.id) == peer_incarnation

    def is_member(self, peer: Progress) -> bool:
        """True if this node may follow the peer or vote for it.

        The peer's incarnation must be in a configuration that may be in effect. The local log can lag, so a newer
        configuration from a hello counts too.
        """
        if peer.id in self._incarnations and self._incarnations[peer.id] == peer.incarnation:
            return True
        configurations = [configuration for _, configuration in self._configurations]
        oldest_number = configurations[0].number if configurations else -1
        configurations += [
            peer_configuration
            for peer_configuration in (self.newer_peer_configuration, peer.reported_members)
            if peer_configuration is not None and peer_configuration.number > oldest_number
        ]
        if any(configuration.has_incarnation(peer.id, peer.incarnation) for configuration in configurations):
            return True
        return self.is_bootstrapping and peer.id in self._core.settings.peers

    @property
    def is_bootstrapping(self) -> bool:
        """True if this node takes part in bootstrapping a cluster.

        That requires a log without a configuration. Peers may have reported only an initial configuration that includes
        this node: that cluster cannot be open yet, because this node lacks its first command.
        """
        settings = self._core.settings
        peer_configuration = self.newer_peer_configuration
        if self._configurations or settings.join or self._core.state_invalid:
            return False
        return peer_configuration is None or (
            peer_configuration.number == 0
            and peer_configuration.has_incarnation(settings.node_id, settings.incarnation)
        )

    @property
    def is_waiting_to_bootstrap(self) -> bool:
        """True while an empty node gives the members of an existing cluster time to connect."""
        return not self._configurations and self._core.io.now() < self._bootstrap_at

    @property
    def may_lead(self) -> bool:
        """True for a bootstrapping node, and for a voter whose incarnation is in the current configuration.

        The ID is not enough. A replaced member that has received only the start of the log finds its ID there, but with
        its previous incarnation.
        """
        settings = self._core.settings
        configuration = self.configuration
        if self.lost_disk_reason is not None or self.non_member_reason is not None:
            return False
        if configuration is None:
            return self.is_bootstrapping
        return settings.node_id in self.voters and configuration.has_incarnation(settings.node_id, settings.incarnation)

    def has_enough_prevotes(self, granted_by: set[str]) -> bool:
        """True if a quorum has granted pre-votes or, in a new cluster, if all initial members have.

        A missing initial member might already have a cluster, which the others should join.
        """
        return (
            self.is_majority(granted_by) if self._configurations else granted_by.issuperset(self._core.settings.peers)
        )

    # ---------------------------------------------------------------- changes to the log
    def on_append(self, index: int, command: bytes) -> None:
        may_affect_membership = self.opening_index is None or command[:4] in EFFECTIVE_ON_APPEND
        if may_affect_membership and self._inspect_entry(index, command):
            self._activate_configuration()

    def _inspect_entry(self, index: int, command: bytes) -> bool:
        """Inspects an entry, and returns True if it changes the current configuration.

        Raises NewerLevel if the entry raises the feature level above what this build supports.
        """
        if len(command) == 1:  # the engine's no-op or a snapshot placeholder
            return False
        required_build = required_build_of(command)
        if required_build is not None:
            require_level(required_build, self._core.settings.build)
        if not self._configurations:
            incarnations = _initial_incarnations(command)
            if incarnations is not None:
                self._configurations.append((index, Configuration.initial(incarnations)))
            elif self._core.state_invalid and (operation := configuration_of(command)) is not None:
                # The state is lost, and the initial configuration has been compacted.
                self._configurations.append((index, operation.configuration))
            return bool(self._configurations)
        if self.opening_index is None:
            self.opening_index = index
        operation = configuration_of(command)
        if operation is None or index <= self.configuration_index:
            return False
        self._configurations.append((index, operation.configuration))
        return True

    def on_truncate(self, index: int) -> None:
        if self.opening_index is not None and self.opening_index >= index:
            self.opening_index = None
        if self._configurations and self.configuration_index >= index:
            self._configurations = [
                (entry_index, configuration)
                for entry_index, configuration in self._configurations
                if entry_index < index
            ]
            self._activate_configuration()

    def on_reset(self, index: int) -> None:
        """Loads the configuration from the state machine after a snapshot has replaced the log."""
        configuration = self._core.machine.members()
        invariant(configuration is not None, "an installed state must list the members", index=index)
        self._configurations = [(index, configuration)]  # type: ignore[list-item]  # checked above
        self.opening_index = 0
        self._has_applied_opening = True
        self._activate_configuration()

    def on_applied(self, index: int) -> None:
        if not self._has_applied_opening and self.opening_index is not None and index >= self.opening_index:
            self._has_applied_opening = True
        dropped_any = False
        while len(self._configurations) > 1:
            superseding_index, _ = self._configurations[1]
            if superseding_index > index:
                break
            del self._configurations[0]
            dropped_any = True
        if dropped_any:
            self._notify_host()  # removed members are no longer contacts

    def _activate_configuration(self) -> None:
        """Puts the newest configuration into effect for elections, commits and reads."""
        core = self._core
        configuration = self.configuration
        own_id = core.settings.node_id
        if configuration is None:
            self.voters = frozenset({own_id, *core.settings.peers})
            self._incarnations = {}
            peer_ids = sorted(core.settings.peers)
        else:
            self.voters = configuration.voters
            self._incarnations = {
                member_id: incarnation for member_id, incarnation in configuration.incarnations.items() if incarnation
            }
            peer_ids = [member_id for member_id in self._incarnations if member_id != own_id]
        if (
            self.newer_peer_configuration is not None
            and configuration is not None
            and configuration.number >= self.newer_peer_configuration.number
        ):
            self.newer_peer_configuration = None
        self._refresh_own_status()
        self.followers = [core.peer(member_id) for member_id in peer_ids]
        self._require_fresh_hello(configuration)
        if hasattr(core, "engine"):  # it does not exist yet while this object is constructed
            node_incarnations = {
                core.peer(member_id).node: self._incarnations.get(member_id, "") for member_id in peer_ids
            }
            core.engine.set_members(
                {node: incarnation for node, incarnation in node_incarnations.items() if node.id in self.voters},
                {node: incarnation for node, incarnation in node_incarnations.items() if node.id not in self.voters},
            )
        self._notify_host()

    def _require_fresh_hello(self, configuration: Configuration | None) -> None:
        """Ensures that a new learner's incarnation is taken only from a hello that arrives after it was added.

        An older connection may belong to the dead process that the learner replaces, if a partition hid its exit.
        """
        learner = None if configuration is None else configuration.joining
        if learner is None or learner.incarnation:
            self._awaited_learner = None
        elif self._awaited_learner != (learner.id, self.configuration_index):
            self._core.peer(learner.id).hello_received = False
            self._awaited_learner = (learner.id, self.configuration_index)

    def _notify_host(self) -> None:
        if self._core.on_contacts_changed is not None:
            self._core.on_contacts_changed()

    # ---------------------------------------------------------------- connections and reports from peers
    def contacts(self) -> dict[str, MemberRecord | None]:
        """Returns the members to which this node keeps connections.

        These are the members of the current configuration, of the previous one until the change is applied, and of a
        newer one that a peer has reported. Before the cluster's first command, the peers in the configuration file are
        included, with None as their record.
        """
        core = self._core
        contacts: dict[str, MemberRecord | None] = {}
        for _, configuration in self._configurations:
            contacts.update({member.id: member for member in configuration.members})
        if not self._configurations:
            contacts.update(dict.fromkeys(core.settings.peers))
        if self.newer_peer_configuration is not None:
            contacts.update({member.id: member for member in self.newer_peer_configuration.members})
        contacts.pop(core.settings.node_id, None)
        return contacts

    def configuration_for_hello(self, peer_id: str) -> Configuration | None:
        """Returns the configuration to send to a peer. Its removal is hidden until it can no longer be undone."""
        for _, configuration in reversed(self._configurations):
            if configuration.find(peer_id) is not None:
                return configuration
        return self.configuration

    def admits(self, peer: str, incarnation: str, peer_configuration: Configuration | None) -> bool:
        """True if `peer` may connect: it is a contact, or reports a newer configuration that includes both nodes.

        That configuration may list another incarnation of this node, which this node needs to find out.
        """
        if peer in self.contacts():
            return True
        if peer_configuration is None or (
            self.configuration is not None and peer_configuration.number <= self.configuration.number
        ):
            return False
        return (
            peer_configuration.has_incarnation(peer, incarnation)
            and peer_configuration.find(self._core.settings.node_id) is not None
        )

    def is_superseded(
        self, peer: str, incarnation: str, peer_configuration: Configuration | None, *, is_at_named_address: bool
    ) -> bool:
        """True if a hello has a member's ID, but comes from a data directory that must not take that member's place.

        `is_at_named_address` is true if this node has dialled the address that `members add` named.
        """
        settings = self._core.settings
        newest = self.newer_peer_configuration
        if newest is None or not newest.has_incarnation(settings.node_id, settings.incarnation):
            newest = self.configuration  # a report without this data directory may come from another cluster
        record = None if newest is None else newest.find(peer)
        if newest is None or record is None or record.incarnation == incarnation:
            return False
        if peer_configuration is not None and peer_configuration.number > newest.number:
            return False  # this node may have missed the replacement
        if peer_configuration is not None and peer_configuration.number < newest.number:
            is_added_again = not record.incarnation and is_at_named_address
            return not is_added_again
        # A node that has lost its disk may connect in order to forward requests, unless it would displace the member.
        progress = self._core.peer(peer)
        return progress.connection_id is not None and progress.incarnation == record.incarnation

    def on_peer_configuration(self, peer_configuration: Configuration | None) -> None:
        """Handles the configuration in a peer's hello or refusal. Raises SecondCluster."""
        if peer_configuration is None:
            return
        if self._supersedes_known_configuration(peer_configuration):
            self.newer_peer_configuration = peer_configuration
            self.step_down_if_ineligible()
            self._notify_host()
            self._require_one_cluster(peer_configuration)

    def _supersedes_known_configuration(self, peer_configuration: Configuration) -> bool:
        newest = self.newer_peer_configuration or self.configuration
        if newest is None or peer_configuration.number > newest.number:
            return True
        # Of two reports with the same number, prefer the one that includes this node.
        was_reported_absent = newest is self.newer_peer_configuration and self._own_record is None
        includes_this_node = peer_configuration.find(self._core.settings.node_id) is not None
        return peer_configuration.number == newest.number and was_reported_absent and includes_this_node

    def _require_one_cluster(self, peer_configuration: Configuration) -> None:
        """Halts this node if it has bootstrapped a cluster while an existing one lists its earlier incarnation.

        Stepping down would not be enough, because the node would become the leader again after a restart.
        """
        settings = self._core.settings
        own_id = settings.node_id
        configuration = self.configuration
        reported_record = peer_configuration.find(own_id)
        if reported_record is None or reported_record.incarnation in ("", settings.incarnation):
            return
        if configuration is None or not configuration.has_incarnation(own_id, settings.incarnation):
            return
        if not any(
            peer_configuration.has_incarnation(member.id, member.incarnation) for member in configuration.members
        ):
            member_ids = ", ".join(peer_configuration.incarnations)
            advice = (
                "this directory holds a second cluster of that name. Move the directory away, set `join = true`, and "
                f"replace the member: `lastgood members remove {own_id}`, then `lastgood members add {own_id} …`"
            )
            if reported_record.since:  # it looks the same if every member that this node knew has been replaced
                advice = (
                    f"this node has been replaced, or has bootstrapped a second cluster of that name. If {own_id} runs "
                    "on another machine, leave this one stopped. Otherwise, move the directory away, set "
                    "`join = true`, and replace the member"
                )
            raise SecondCluster(
                f"cluster {settings.cluster_id} has the members {member_ids}, and knows {own_id} by another data "
                f"directory; {advice}. If this is the cluster to keep, stop the other nodes instead"
            )

    def step_down_if_ineligible(self) -> None:
        """Re-evaluates this node's status, and steps down if it must not lead.

        It may already be the leader: if all initial members have lost their disks, they can elect it before a member
        that was added later connects.
        """
        self._refresh_own_status()
        if not self.may_lead and self._core.engine.role != RaftRole.FOLLOWER:
            self._core.engine.step_down()

    def on_leader_contact(self) -> None:
        """Forgets a reported configuration without this node, because a leader sends only to members."""
        if (
            self.newer_peer_configuration is not None
            and self.non_member_reason is not None
            and self.newer_peer_configuration.find(self._core.settings.node_id) is None
        ):
            self.newer_peer_configuration = None
            self._refresh_own_status()
            self._notify_host()

    def _refresh_own_status(self) -> None:
        newest = self.newer_peer_configuration or self.configuration
        self._own_record = None if newest is None else newest.find(self._core.settings.node_id)
        self.lost_disk_reason = self._explain_lost_disk()

    @property
    def is_replaced(self) -> bool:
        """True if this data directory is a member in its own log, but a newer configuration lists another one."""
        settings = self._core.settings
        record = self._own_record
        if self.configuration is None or record is None or record.incarnation in ("", settings.incarnation):
            return False
        return self.configuration.has_incarnation(settings.node_id, settings.incarnation)

    def _explain_lost_disk(self) -> str | None:
        settings = self._core.settings
        record = self._own_record
        if self.is_replaced:
            return (
                f"This node has been replaced: {settings.node_id} was removed from the cluster, and added again with "
                "another data directory. This node neither votes nor serves. Stop it, and do not start it again."
            )
        if self.rewound is not None:
            return self.rewound
        if record is None or record.incarnation in ("", settings.incarnation):
            return None
        return (
            f"The cluster knows {settings.node_id} by another data directory (incarnation {record.incarnation}, this "
            f"one is {settings.incarnation}): votes and acknowledgements of the old one are gone, so this node neither "
            "votes nor acknowledges. Stop it and put the old data directory back; or, if that is lost, `lastgood "
            f"members remove {settings.node_id}` and then `lastgood members add {settings.node_id} …`: it joins as a "
            "new incarnation."
        )

    @property
    def non_member_reason(self) -> str | None:
        """Why this node is currently not a member, and how to fix that.

        It is None for a member, and for a node that knows no configuration and is not waiting to join.
        """
        settings = self._core.settings
        knows_no_configuration = self.newer_peer_configuration is None and self.configuration is None
        waits_to_join = settings.join and not self._core.state_invalid
        if self._own_record is not None or (knows_no_configuration and not waits_to_join):
            return None
        name = settings.node_id
        if self.configuration is not None:
            return (
                f"{name} was removed from the cluster: it neither votes nor serves. Stop it, or add it again with "
                f"`lastgood members add {name} …`."
            )
        return f"{name} is not a member yet: run `lastgood members add {name} …` against the cluster to let it join."

    # ---------------------------------------------------------------- opening the cluster
    @property
    def accepting_writes(self) -> bool:
        """True if the cluster is open, and this node is its leader and has an intact disk and state."""
        core = self._core
        return (
            self._has_applied_opening
            and core.engine.is_leader
            and self.lost_disk_reason is None
            and not core.state_invalid
        )

    @property
    def is_open(self) -> bool:
        """True once this node has applied the command that opens the cluster."""
        return self._has_applied_opening

    def advance(self) -> None:
        """Proposes the next command that bootstraps a new cluster. It is called on every tick of the leader."""
        core = self._core
        if self._has_applied_opening or self._pending_bootstrap_step or not core.has_committed_in_its_term():
            return
        if self.configuration is None:
            peer_incarnations = {peer.id: peer.incarnation for peer in self.followers if peer.incarnation is not None}
            if len(peer_incarnations) == len(self.followers) and self.is_bootstrapping:
                incarnations = {core.settings.node_id: core.settings.incarnation} | peer_incarnations
                self._propose("init", core.io.build_init_command(dict(sorted(incarnations.items()))))
        elif self.opening_index is None and self._is_durable_on_all(self.configuration_index):
            self._propose("open", core.io.build_opening_command())

    def _is_durable_on_all(self, index: int) -> bool:
        core = self._core
        return core.journal.durable_index >= index and all(
            self.is_valid_voter(peer) and core.engine.match_index.get(peer.node, 0) >= index for peer in self.followers
        )

    def _propose(self, step: str, command: bytes) -> None:
        def on_outcome(_outcome: object) -> None:
            self._pending_bootstrap_step = ""

        self._pending_bootstrap_step = step
        self._proposals.propose(command, on_outcome)


def _initial_incarnations(command: bytes) -> dict[str, str] | None:
    """Returns the members' incarnations if this is the cluster's first command, and otherwise None."""
    try:
        operations = decode_command(command).operations
    except BadCommand:
        return None
    if operations and isinstance(operations[0], InitCluster):
        return operations[0].incarnations
    return None
