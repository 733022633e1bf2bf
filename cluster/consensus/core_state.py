"""State that the parts of the consensus core share. It names none of them: each is given the others that it uses."""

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
        self._term_opened = (0, 0)  # term and index of the command of `open_term`

    def peer(self, peer_id: str) -> Progress:
        """Progress of that node; a new one if it is not known yet."""
        found = self.peers.get(peer_id)
        if found is None:
            found = self.peers[peer_id] = Progress(peer_id)
        return found

    def visible_commit(self) -> int:
        """Index of the last entry that is committed and, on a leader, also on its own disk. A sole voter is a majority,
        but has to wait for its own fsync too."""
        commit = self.engine.commit
        if commit > self.journal.durable_index and self.engine.is_leader:
            return min(commit, max(self.journal.durable_index, self.engine.applied))
        return commit

    def has_committed_in_its_term(self) -> bool:
        commit = self.visible_commit()
        return self.journal.term_at(commit) == self.engine.term and (self.engine.term, commit) >= self._term_opened

    def put(self, peer: Progress, message: Message) -> None:
        """Sends a message that promises nothing durable, ahead of those that wait for this node's disk."""
        if peer.cid is not None:
            self.io.send(peer.id, peer.cid, message)
