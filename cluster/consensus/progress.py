"""The state that a node keeps for each other member: its connection, and the progress of replication to it."""

import zlib
from collections import deque
from typing import Final

from pysyncobj.node import Node

from lastgood_server.cluster.consensus.messages import RaftMessage
from lastgood_server.cluster.consensus.seams import FollowerStatus
from lastgood_server.node.log.members import Configuration

LONG_AGO: Final = -1e9  # the monotonic time of an event that has not happened yet
DISK_FULL_RETRY_S: Final = 0.05
DISK_FULL_RETRY_MAX_S: Final = 1.0


class PeerNode(Node, int):  # type: ignore[misc]  # the library has no types
    """Identifies a member in PySyncObj (the *engine*).

    It is also an int, because it is a dictionary key on the hot path and ints are hashed without a Python call. The
    hash is the same in every process, so the engine's sets have a reproducible order in the simulation.
    """

    def __new__(cls, id: str) -> PeerNode:
        return int.__new__(cls, 1 + zlib.crc32(id.encode()))

    __hash__ = int.__hash__

    def __eq__(self, other: object) -> bool:
        return self is other or (isinstance(other, Node) and bool(self.id == other.id))


class Progress:
    """The connection to another member and, on the leader, the state of log replication to that member.

    Raft's nextIndex and matchIndex are `Engine.next_index` and `Engine.match_index`. This class adds pipelining and
    flow control. The leader first *probes* with one AppendEntries request at a time until it finds where the logs
    match. It then *replicates*: it sends requests without waiting for responses until the window is full.

    Each request has a sequence number (`seq`), which its response repeats. Sizes count the bytes of commands, and
    fields ending in `_at` are monotonic times in seconds.

    Invariants:
    - Sequence numbers increase within a connection, and responses arrive in the same order. A response therefore
      settles all earlier requests too.
    - `last_acked_seq` and `stale_reject_seq` never exceed `last_sent_seq`.
    - `inflight` is ordered by sequence number, and `inflight_bytes` is the sum of its sizes.
    - The fields that `reset` sets are valid for one connection and one term.
    - A message leaves `outbox` in order, and only after the journal record that it depends on is durable. It is never
      sent on a later connection.
    """

    __slots__ = (
        "clock_ahead_ms",
        "connection_id",
        "disk_full_refusals",
        "follower_status",
        "heartbeat_at",
        "hello_received",
        "id",
        "incarnation",
        "inflight",
        "inflight_bytes",
        "last_acked_seq",
        "last_sent_index",
        "last_sent_seq",
        "next_index_at_refusal",
        "node",
        "outbox",
        "ping_at",
        "probing",
        "progress_at",
        "reported_members",
        "retry_append_at",
        "sent_commit_index",
        "snapshot_offered_at",
        "stale_reject_seq",
    )

    def __init__(self, peer_id: str) -> None:
        self.id = peer_id
        self.node = PeerNode(peer_id)
        self.connection_id: int | None = None  # id of the current connection, or None while disconnected
        self.incarnation: str | None = None  # identifies the member's data directory
        self.reported_members: Configuration | None = None  # the configuration in its hello message
        self.hello_received = False  # whether it has sent a hello since it was last added as a member
        self.outbox: deque[tuple[int, RaftMessage]] = deque()  # (journal LSN that must be durable first, message)
        self.last_sent_seq = 0
        self.reset()

    def on_connect(self, connection_id: int, incarnation: str | None, reported_members: Configuration | None) -> None:
        self.connection_id = connection_id
        self.incarnation = incarnation
        self.reported_members = reported_members
        self.hello_received = True
        self.outbox.clear()
        self.last_sent_seq = 0
        self.reset()

    def on_disconnect(self) -> None:
        self.connection_id = None
        self.outbox.clear()

    def reset(self) -> None:
        """Resets the replication state for a new connection or a new term."""
        self.stale_reject_seq = 0  # rejections up to this number predate the current probe and must not move nextIndex
        self.last_sent_index: int | None = None  # highest log index sent since probing last began
        self.last_acked_seq = 0
        self.inflight: deque[tuple[int, int]] = deque()  # (seq, bytes) of each append that awaits a response
        self.inflight_bytes = 0
        self.progress_at = LONG_AGO  # the last response, or the last append sent while no bytes were in flight
        self.probing = True
        self.sent_commit_index = 0  # leaderCommit of the last append
        self.heartbeat_at = LONG_AGO
        self.snapshot_offered_at = LONG_AGO
        self.ping_at = LONG_AGO
        self.follower_status: FollowerStatus | None = None  # the member's latest status report
        self.clock_ahead_ms = 0  # the member's wall clock minus this node's
        self.disk_full_refusals = 0  # consecutive appends that it refused for lack of disk space
        self.next_index_at_refusal = 0  # where its log ended at the last such refusal
        self.retry_append_at = LONG_AGO  # end of the backoff after such a refusal

    @property
    def has_stuck_transfer(self) -> bool:
        """Whether the member reports that its snapshot transfer is waiting for disk space or for a peer."""
        return self.follower_status is not None and self.follower_status.copy_is_stuck

    @property
    def transfer_lacks_disk_space(self) -> bool:
        """Whether the member reports that its snapshot transfer is waiting for disk space."""
        transfer = None if self.follower_status is None else self.follower_status.copy
        return self.has_stuck_transfer and transfer is not None and transfer.state == "waiting"

    def next_seq(self) -> int:
        self.last_sent_seq += 1
        return self.last_sent_seq

    def record_append(self, size_bytes: int, last_index: int | None, commit_index: int, now: float) -> int:
        """Records an append as in flight and returns its sequence number. An empty append has no `last_index`."""
        if not self.inflight_bytes:
            self.progress_at = now
        self.last_sent_seq += 1
        self.inflight.append((self.last_sent_seq, size_bytes))
        self.inflight_bytes += size_bytes
        if last_index is not None:
            self.last_sent_index = last_index
        self.sent_commit_index = commit_index
        return self.last_sent_seq

    def record_response(self, seq: int, now: float) -> int:
        """Removes all appends up to `seq` from the window and returns their total size."""
        self.progress_at = now
        self.last_acked_seq = max(self.last_acked_seq, seq)
        bytes_before = self.inflight_bytes
        while self.inflight and self.inflight[0][0] <= seq:
            _, size_bytes = self.inflight.popleft()
            self.inflight_bytes -= size_bytes
        return bytes_before - self.inflight_bytes

    def record_disk_full(self, next_index: int, now: float) -> None:
        """Backs off exponentially after the follower has refused entries for lack of disk space."""
        self.next_index_at_refusal = next_index
        self.disk_full_refusals = min(self.disk_full_refusals + 1, 16)
        self.retry_append_at = now + min(DISK_FULL_RETRY_MAX_S, DISK_FULL_RETRY_S * 2.0**self.disk_full_refusals)

    def become_probe(self) -> None:
        """Returns to probing after a log mismatch. The appends still in flight will be rejected too."""
        self.stale_reject_seq = self.last_sent_seq
        self.last_sent_index = None
        self.inflight.clear()
        self.inflight_bytes = 0
        self.probing = True

    def is_full(self, window_bytes: int) -> bool:
        """True if the next append must wait for a response."""
        return self.inflight_bytes >= window_bytes or (self.probing and bool(self.inflight))
