"""Members and the data folders of each: the configurations in the log, which count as soon as they are appended.

The cluster's first command names the initial members with the incarnations of their data folders. `Configure` entries
replace it, one member at a time (`Changes`). A member that comes with an empty disk under an old id has forgotten its
votes and acknowledgements, so they must not count. And no client may write before every initial member has the first
command on disk, so that such a member can be recognised. docs/raft.md, "Configurations".
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Final

from lastgood_server.cluster.consensus.core_state import CoreState
from lastgood_server.cluster.consensus.engine import Progress, RaftRole
from lastgood_server.cluster.consensus.proposals import Proposals
from lastgood_server.node.log.commands import (
    CONFIGURE_HEAD,
    RAISE_HEAD,
    BadCommand,
    InitCluster,
    configuration_of,
    decode_command,
    level_of,
)
from lastgood_server.node.log.levels import require_level
from lastgood_server.node.log.members import Configuration, MemberRecord
from lastgood_server.wal.checks import FailStop, invariant

HEEDED: Final = (CONFIGURE_HEAD, RAISE_HEAD)  # first bytes of commands that count as soon as they are appended


class SecondCluster(Exception):
    """Raised to end a node that has founded a cluster beside the one that it belongs to."""


class Membership:
    """Configurations of the cluster's members. The newest one in the log is in force; truncating the log undoes it.

    A checkpoint is taken only of an open cluster, so it implies `opened`.
    """

    def __init__(self, core: CoreState, proposals: Proposals) -> None:
        self._core = core
        self._proposals = proposals
        self._row: list[tuple[int, Configuration]] = []  # (index, configuration), from the newest committed one on
        # Newer configuration reported by another member; decides about connections only.
        self.heard: Configuration | None = None
        self._view: MemberRecord | None = None  # this node's record in the newest known configuration
        self.rewound: str | None = None  # what `RewindDetector` has found, with the remedy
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
        self._listens_until = core.io.now() + core.settings.founding_wait_s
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

    def is_member(self, peer: Progress) -> bool:
        """True if this node may follow the peer or vote for it: a configuration that may be in force records its data
        folder. This node's log can lag, so a newer one from a hello counts too."""
        if peer.id in self._disks and self._disks[peer.id] == peer.incarnation:
            return True
        known = [configuration for _, configuration in self._row]
        oldest = known[0].number if known else -1
        known += [told for told in (self.heard, peer.reported_members) if told is not None and told.number > oldest]
        if any(configuration.records(peer.id, peer.incarnation) for configuration in known):
            return True
        return self.founds and peer.id in self._core.settings.peers

    @property
    def founds(self) -> bool:
        """True if this node takes part in founding a cluster: it has no configuration, and has heard of none but a
        first one that names it. That cluster can't have opened, because this node lacks its first entry."""
        settings, heard = self._core.settings, self.heard
        if self._row or settings.join or self._core.state_invalid:
            return False
        return heard is None or (heard.number == 0 and heard.records(settings.node_id, settings.incarnation))

    @property
    def listens(self) -> bool:
        """True while an empty node waits for members of an existing cluster to call, before it founds one."""
        return not self._row and self._core.io.now() < self._listens_until

    @property
    def may_lead(self) -> bool:
        """True for a founder, and for a voter whose configuration records this data folder. A replaced member that has
        copied only the beginning of the log finds its name there, with the folder that it had then."""
        settings, found = self._core.settings, self.configuration
        if self.lost_disk is not None or self.outside is not None:
            return False
        if found is None:
            return self.founds
        return settings.node_id in self.voters and found.records(settings.node_id, settings.incarnation)

    def lets_stand(self, granted: set[str]) -> bool:
        """True if these pre-votes are enough: a majority, but all founders for a new cluster. The one that is missing
        may have a cluster already, which the others are to join."""
        return self.is_majority(granted) if self._row else granted.issuperset(self._core.settings.peers)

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
            elif self._core.state_invalid and (later := configuration_of(command)) is not None:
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
            self._core.peer(awaited[0]).hello_received = False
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
        both. If that knows this node by another data folder, this node has to hear it."""
        if peer in self.contacts():
            return True
        if told is None or (self.configuration is not None and told.number <= self.configuration.number):
            return False
        return told.records(peer, incarnation) and told.find(self._core.settings.node_id) is not None

    def on_told(self, told: Configuration | None) -> None:
        """Takes note of another member's configuration, from its hello or its refusal. Raises SecondCluster."""
        known = self.heard or self.configuration
        if told is None:
            return
        kinder = known is self.heard and self._view is None and told.find(self._core.settings.node_id) is not None
        if known is None or told.number > known.number or (kinder and told.number == known.number):
            self.heard = told
            self.resign()
            self._tell()
            self._require_one_cluster(told)

    def _require_one_cluster(self, told: Configuration) -> None:
        """Halts a node that has founded a cluster with the id of one that knows it by another data folder. To step
        down is not enough: at its next start it would lead again."""
        me, incarnation, own = self._core.settings.node_id, self._core.settings.incarnation, self.configuration
        known = told.find(me)
        if own is None or known is None or known.incarnation in ("", incarnation) or not own.records(me, incarnation):
            return
        if not any(told.records(member.id, member.incarnation) for member in own.members):
            raise SecondCluster(
                f"cluster {self._core.settings.cluster_id} has the members {', '.join(told.incarnations)}, and knows "
                f"{me} by another data directory; this directory holds a second cluster of that name. Move the "
                f"directory away, set `join = true`, and replace the member: `lastgood members remove {me}`, then "
                f"`lastgood members add {me} …`. If this is the cluster to keep, stop the other nodes instead"
            )

    def resign(self) -> None:
        """Steps down if this node must not lead. It may lead already: if all founders have lost their disks, they can
        have elected it before a later member was heard."""
        self._look()
        if not self.may_lead and self._core.engine.role != RaftRole.FOLLOWER:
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
        if self.rewound is not None:
            return self.rewound
        if view is None or view.incarnation in ("", settings.incarnation):
            return None
        return (
            f"The cluster knows {settings.node_id} by another data directory (incarnation {view.incarnation}, this one "
            f"is {settings.incarnation}): votes and acknowledgements of the old one are gone, so this node neither "
            "votes nor acknowledges. Stop it and put the old data directory back; or, if that is lost, `lastgood "
            f"members remove {settings.node_id}` and then `lastgood members add {settings.node_id} …`: it joins as a "
            "new incarnation."
        )

    @property
    def outside(self) -> str | None:
        """Reason why this node is no member at present, with the remedy. None for a member, and for a founder that has
        heard of no configuration yet."""
        settings = self._core.settings
        unknown = self.heard is None and self.configuration is None
        if self._view is not None or (unknown and (not settings.join or self._core.state_invalid)):
            return None
        name = settings.node_id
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
        return self._applied_open and core.engine.is_leader and self.lost_disk is None and not core.state_invalid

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
            if len(seen) == len(self.followers) and self.founds:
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
        self._proposals.propose(command, done)


def _init_of(command: bytes) -> dict[str, str] | None:
    try:
        operations = decode_command(command).operations
    except BadCommand:
        return None
    if operations and isinstance(operations[0], InitCluster):
        return operations[0].incarnations
    return None
