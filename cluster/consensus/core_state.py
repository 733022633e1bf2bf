"""The state that all components of the consensus core share.

It refers to none of them. Each component receives the others that it uses as arguments.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping

from lastgood_server.cluster.consensus.engine import Engine, Progress
from lastgood_server.cluster.consensus.journal_adapter import JournalAdapter
from lastgood_server.cluster.consensus.seams import CoreIO, CoreSettings, Message, News, ReplicatedMachine


class CoreState:
    """Settings, journal, engine and peers of one Raft member."""

    engine: Engine  # made last, because it calls the parts
    # Read from the journal at once while applying; a tick that runs out of time reads the rest again.
    apply_bytes = 64 * 1024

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
        self.settings, self.machine, self.io = settings, machine, io
        # All nodes that this one has been in contact with, members or not.
        self.peers = {peer: Progress(peer) for peer in settings.peers}
        self.addresses: Mapping[str, tuple[str, str, str]] = {}  # raft, bulk, http addresses from this node's own file
        self.wall_ms: Callable[[], int] = lambda: 0  # for display
        self.on_members: Callable[[], None] | None = None  # called when members or contacts change
        # The machine's state is invalid: this node applies nothing to it, does not answer from it, and does not lead.
        self.state_invalid = state_invalid
        self.full = False  # no command that takes disk space can be applied: another node should lead
        self.append_refused_at = float("-inf")  # when it last had no disk space for the leader's entries
        self.news: News | None = None  # report about this node; sent to the leader with the next acknowledgement
        self._term_opening_entry = (0, 0)  # term and index of the command of `open_term`

    def peer(self, peer_id: str) -> Progress:
        """Returns the `Progress` of a node, which is created on first use."""
        progress = self.peers.get(peer_id)
        if progress is None:
            progress = self.peers[peer_id] = Progress(peer_id)
        return progress

    def visible_commit(self) -> int:
        """Returns the index of the last entry that is committed and, on a leader, also durable locally.

        A sole voter is a quorum, so the engine commits its entries before they are synced.
        """
        commit = self.engine.commit
        if commit > self.journal.durable_index and self.engine.is_leader:
            return min(commit, max(self.journal.durable_index, self.engine.applied))
        return commit

    def has_committed_in_its_term(self) -> bool:
        """True once an entry of the current term is committed, including the command of `open_term` if any."""
        commit = self.visible_commit()
        return (
            self.journal.term_at(commit) == self.engine.term and (self.engine.term, commit) >= self._term_opening_entry
        )

    def send_immediately(self, peer: Progress, message: Message) -> None:
        """Sends a message that promises nothing durable, ahead of those that wait for this node's disk."""
        if peer.connection_id is not None:
            self.io.send(peer.id, peer.connection_id, message)
