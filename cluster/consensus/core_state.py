"""The state that all components of the consensus core share.

It refers to none of them. Each component receives the others that it uses as arguments.
"""

from collections.abc import Callable, Mapping

from lastgood_server.cluster.consensus.engine import Engine
from lastgood_server.cluster.consensus.journal_adapter import JournalAdapter
from lastgood_server.cluster.consensus.messages import RaftMessage
from lastgood_server.cluster.consensus.progress import Progress
from lastgood_server.cluster.consensus.seams import CoreIO, CoreSettings, FollowerStatus, ReplicatedMachine


class CoreState:
    """Settings, journal, engine and peers of one Raft member."""

    engine: Engine  # created last, because it calls the components
    # The size of one journal read during apply. If a tick runs out of time, the next one reads the remainder again.
    journal_read_bytes = 64 * 1024

    def __init__(
        self,
        settings: CoreSettings,
        journal: JournalAdapter,
        machine: ReplicatedMachine,
        io: CoreIO,
        *,
        state_invalid: bool,
    ) -> None:
        self.journal = journal
        self.settings = settings
        self.machine = machine
        self.io = io
        # All nodes that this one has been in contact with, members or not.
        self.peers = {peer: Progress(peer) for peer in settings.peers}
        # Member ID -> its Raft, bulk and HTTP addresses in this node's configuration file.
        self.addresses: Mapping[str, tuple[str, str, str]] = {}
        self.wall_ms: Callable[[], int] = lambda: 0  # for timestamps and new terms, never for timeouts
        self.on_contacts_changed: Callable[[], None] | None = None  # called when `Membership.contacts` may have changed
        # While the state is invalid (corrupt or diverged), this node does not apply entries, serve reads or campaign.
        self.state_invalid = state_invalid
        self.is_disk_full = False  # the disk is too full for commands that need space, so another node should lead
        self.append_refused_at = float("-inf")  # when this node last refused entries for lack of disk space
        # This node's status, which the next acknowledgement carries to the leader.
        self.unsent_status: FollowerStatus | None = None
        self._term_opening_entry = (0, 0)  # (term, index) of the command that `open_term` appended

    def peer(self, peer_id: str) -> Progress:
        """Returns the `Progress` of a node, which is created on first use."""
        progress = self.peers.get(peer_id)
        if progress is None:
            progress = self.peers[peer_id] = Progress(peer_id)
        return progress

    def visible_commit_index(self) -> int:
        """Returns the index of the last entry that is committed and, on a leader, also durable locally.

        A sole voter is a quorum, so the engine commits its entries before they are synced.
        """
        commit_index = self.engine.commit
        if commit_index > self.journal.durable_index and self.engine.is_leader:
            return min(commit_index, max(self.journal.durable_index, self.engine.applied))
        return commit_index

    def has_committed_in_its_term(self) -> bool:
        """True once an entry of the current term is committed, including the command of `open_term` if any."""
        commit_index = self.visible_commit_index()
        return (
            self.journal.term_at(commit_index) == self.engine.term
            and (self.engine.term, commit_index) >= self._term_opening_entry
        )

    def send_immediately(self, peer: Progress, message: RaftMessage) -> None:
        """Sends a message that does not depend on the journal, ahead of those that wait for a sync."""
        if peer.connection_id is not None:
            self.io.send(peer.id, peer.connection_id, message)
