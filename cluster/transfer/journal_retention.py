"""Decides how much of its journal a leader retains for followers that receive a snapshot transfer. It performs no I/O.

After a transfer, a follower needs the entries that were written in the meantime. Without them it would need another
transfer, and under heavy load it might never catch up. These entries are therefore retained beyond `journal_bytes_max`,
first while the transfer makes progress and then until the follower has received them. Retention ends if the follower
stalls or the leader runs short of disk space.
"""

from collections.abc import Container, Iterable
from typing import Final, NamedTuple

from lastgood_server.cluster.consensus.replica import PeerStatus
from lastgood_server.wal.journal import RaftJournal

FOLLOWER_STALL_S: Final = 30.0  # A follower may stall for this long, which is enough for a restart.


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
            peer_id: need for peer_id, need in needs.items() if need and now - need.progressed_at < FOLLOWER_STALL_S
        }
        excess_bytes = max(0, journal.bytes_allocated - journal.config.bytes_max)
        if spare_bytes <= excess_bytes:
            self._needs = {}
        return min((need.first_index for need in self._needs.values()), default=None)

    def _need_of(self, peer: PeerStatus, is_receiver: bool, now: float) -> FollowerNeed | None:
        """Returns a follower's updated need. Without progress, it returns the previous one, which will expire."""
        previous = self._needs.get(peer.id)
        if not peer.installing:
            # The follower is receiving entries. They are retained until it has reached the leader's checkpoint.
            match_index = peer.match_index or 0
            if previous is None or match_index >= self._journal.base:
                return None
            return FollowerNeed(match_index, now) if match_index > previous.first_index else previous

        status = peer.follower_status
        transfer = None if status is None else status.copy
        if status is not None and transfer is not None and status.copy_is_stuck:
            # A wait for disk space is likely to be long, whereas reconnecting may succeed soon.
            return None if transfer.state == "waiting" else previous
        if transfer is None and not is_receiver:  # Receivers of release 0.4 do not report their transfers.
            return previous
        first_index = self._journal.first_index if previous is None else previous.first_index
        transfer_index = (transfer and transfer.index) or 0
        return FollowerNeed(max(first_index, transfer_index), now)
