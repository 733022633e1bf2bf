"""Determines on the leader whether followers without disk space keep the log from being committed.

A leader admits an entry according to its own disk. A follower that has no space for it is *blocked*: it stores no later
entry either, not even a delete. The same holds for a follower whose snapshot transfer is stuck.
"""

from collections.abc import Callable, Sequence
from typing import Final, NamedTuple

from lastgood_server.cluster.consensus.progress import Progress

# After this many consecutive refusals, a follower counts as blocked. The backoff adds up to 2.5 s, within which a
# checkpoint would have freed space.
DISK_FULL_REFUSALS_MAX: Final = 6


class Blockage(NamedTuple):
    """The voters that are blocked for lack of disk space, and the consequence for the cluster."""

    blocked_ids: tuple[str, ...] = ()
    prevents_commit: bool = False  # the other connected voters are no quorum
    # A blocked voter that the others can elect. As the leader, it discards the entries that it lacks, and refuses
    # further writes that do not fit. Without a successor, only more disk space or more nodes can help.
    successor: Progress | None = None


def find_blockage(voting_followers: Sequence[Progress], needs_snapshot: Callable[[Progress], bool]) -> Blockage:
    """Assesses the voters other than the leader. `needs_snapshot` tells if a follower's next entry is compacted."""
    connected = [peer for peer in voting_followers if peer.connection_id is not None]
    receivers = [peer for peer in connected if needs_snapshot(peer)]
    # A follower that needs a snapshot is sent no entries, so its refusals may predate the freeing of space.
    refusing = [
        peer for peer in connected if peer.disk_full_refusals >= DISK_FULL_REFUSALS_MAX and peer not in receivers
    ]
    blocked = refusing + [peer for peer in receivers if peer.transfer_lacks_disk_space]
    if not blocked:
        return Blockage()
    # A transfer that waits for a peer is no shortage of space, but its receiver also stores nothing and still votes.
    stalled_count = len(refusing) + sum(peer.has_stuck_transfer for peer in receivers)
    storing_count = len(connected) + 1 - stalled_count
    quorum = (len(voting_followers) + 1) // 2 + 1

    def can_lead(candidate: Progress) -> bool:
        log_end = candidate.next_index_at_refusal
        longer_count = sum(peer.next_index_at_refusal > log_end for peer in refusing)
        equal_count = sum(peer.next_index_at_refusal == log_end for peer in refusing)
        wins_election = stalled_count - longer_count >= quorum
        # A leader that cannot commit its own log serves no reads, whereas the current one still does.
        commits_its_log = storing_count + longer_count + equal_count >= quorum
        return wins_election and commits_its_log

    successor = next(filter(can_lead, refusing), None)
    return Blockage(tuple(peer.id for peer in blocked), storing_count < quorum, successor)
