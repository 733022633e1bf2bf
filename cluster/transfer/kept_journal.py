"""Decides how much of its journal a leader keeps for followers that copy a state. No I/O.

After a copy the follower needs the entries that were written meanwhile. Without them it has to copy again, and beside
many writes it would never end. So they are kept beyond `journal_bytes_max`: as long as the copy makes progress, and
then until the follower has them.
"""

from __future__ import annotations

from collections.abc import Container, Iterable
from typing import Final, NamedTuple

from lastgood_server.cluster.consensus.replica import PeerStatus
from lastgood_server.wal.journal import RaftJournal

PATIENCE_S: Final = 30.0  # without progress; enough for a restart of the follower


class Need(NamedTuple):
    """First entry that a follower may need, and when it last made progress."""

    first: int
    moved_at: float


class KeptJournal:
    """Needs of the followers of one journal. Loop thread."""

    def __init__(self, journal: RaftJournal) -> None:
        self._journal = journal
        self._needs: dict[str, Need] = {}

    def first_needed(
        self, followers: Iterable[PeerStatus], served: Container[str], *, spare_bytes: int, now: float
    ) -> int | None:
        """Returns the first entry to keep; None if the usual bound is enough.

        `served`: nodes to which this one sends a state. `spare_bytes`: free disk space that writes don't need. The
        entries beyond the bound may take as much as they leave of it.
        """
        journal = self._journal
        needs = {peer.id: self._need_of(peer, peer.id in served, now) for peer in followers}
        self._needs = {name: need for name, need in needs.items() if need and now - need.moved_at < PATIENCE_S}
        if spare_bytes <= max(0, journal.bytes_allocated - journal.config.bytes_max):
            self._needs = {}
        return min((need.first for need in self._needs.values()), default=None)

    def _need_of(self, peer: PeerStatus, served: bool, now: float) -> Need | None:
        need, news = self._needs.get(peer.id), peer.news
        if not peer.installing:  # it gets entries: kept until it has all that a checkpoint covers
            match = peer.match_index or 0
            if need is None or match >= self._journal.base:
                return None
            return Need(match, now) if match > need.first else need
        copy = None if news is None else news.copy
        if news is not None and copy is not None and news.copy_is_stuck:
            return None if copy.state == "waiting" else need  # waiting for room takes long, a new connection may not
        if copy is None and not served:  # nodes of 0.4 don't report their copies
            return need
        first = self._journal.first_index if need is None else need.first
        return Need(max(first, (copy and copy.index) or 0), now)
