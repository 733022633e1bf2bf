"""Decides how much of its journal a leader retains for followers that receive a snapshot transfer. It performs no I/O.

After a transfer, a follower needs the entries that were written in the meantime. Without them it would need another
transfer, and under heavy load it might never catch up. These entries are therefore retained beyond `journal_bytes_max`,
first while the transfer makes progress and then until the follower has received them. Retention ends if the follower
stalls or the leader runs short of disk space.
"""

from __future__ import annotations

from collections.abc import Container, Iterable
from typing import Final, NamedTuple

from lastgood_server.cluster.consensus.replica import PeerStatus
from lastgood_server.wal.journal import RaftJournal

PATIENCE_S: Final = 30.0  # A follower may stall for this long, which is enough for a restart.


class FollowerNeed(NamedTuple):
    """The first entry that a follower may need, and the time of its last progress."""

    first_index: int
    progressed_at: float


class JournalRetention:
    """Tracks which journal entries each follower still needs. It is used only on the event loop."""

    def __init__(self, journal: RaftJournal) -> None:
        self._journal = journal
        self._needs: dict[str, FollowerNeed] = {}

    def first_needed(
        self, followers: Iterable[PeerStatus], receivers: Container[str], *, spare_bytes: int, now: float
    ) -> int | None:
        """Returns the index of the first entry to retain, or None if the journal's normal limit applies.

        `receivers` are the nodes to which this node is sending a state. `spare_bytes` is the free disk space that
        writes do not need. Entries beyond the limit are retained only while they occupy less than that.
        """
        journal = self._journal
        needs = {peer.id: self._need_of(peer, peer.id in receivers, now) for peer in followers}
        self._needs = {
            peer_id: need for peer_id, need in needs.items() if need and now - need.progressed_at < PATIENCE_S
        }
        if spare_bytes <= max(0, journal.bytes_allocated - journal.config.bytes_max):
            self._needs = {}
        return min((need.first_index for need in self._needs.values()), default=None)

    def _need_of(self, peer: PeerStatus, served: bool, now: float) -> FollowerNeed | None:
        need, news = self._needs.get(peer.id), peer.news
        if not peer.installing:  # it gets entries: kept until it has all that a checkpoint covers
            match = peer.match_index or 0
            if need is None or match >= self._journal.base:
                return None
            return FollowerNeed(match, now) if match > need.first_index else need
        copy = None if news is None else news.copy
        if news is not None and copy is not None and news.copy_is_stuck:
            return None if copy.state == "waiting" else need  # waiting for room takes long, a new connection may not
        if copy is None and not served:  # nodes of 0.4 don't report their copies
            return need
        first_index = self._journal.first_index if need is None else need.first_index
        return FollowerNeed(max(first_index, (copy and copy.index) or 0), now)
