"""The cluster, its members, and what a node says of itself: requests and answers."""

from __future__ import annotations

from typing import Annotated, Any

import msgspec
from msgspec import UNSET, Struct, UnsetType

from lastgood.api.events import Transfer
from lastgood.api.operation import (
    READ,
    Accountable,
    Address,
    MemberId,
    Natural,
    Nothing,
    Question,
    Request,
    Role,
    Seated,
    Url,
    one_of,
    operation,
)

# ---------------------------------------------------------------- the cluster


class DiskStatus(Struct, frozen=True):
    """The disk that a node keeps its data on.

    path: The node's data directory.
    free_bytes: Free bytes that the node may use.
    total_bytes: Size of the file system.
    needed_bytes: The node refuses writes if less than this is free. The value is lower if deleted data has left
        reusable room.
    full: Whether free space was below `needed_bytes` within the last two seconds.
    full_in_s: Seconds until the disk is full at the present rate; null if it is not filling up, or was not observed for
        long enough.

    >>> disk = next(node.disk for node in (await store.cluster()).nodes if node.disk)
    >>> disk.full, disk.needed_bytes < disk.free_bytes < disk.total_bytes
    (False, True)
    """

    path: str
    free_bytes: int
    total_bytes: int
    needed_bytes: int
    full: bool
    full_in_s: float | None = None


class NodeStatus(Struct, frozen=True):
    """One node as the cluster sees it.

    role: What the node does: lead, follow, stand for election, or learn without a vote.
    reachable: Whether the leader hears from it.
    match_index: Index up to which its log is known to be the leader's.
    lag_entries: Log entries that it is behind.
    state: `installing` while it gets a transfer, `repairing` while it replaces damaged pages.
    version: Release that it runs, null where that is not known.
    level: Highest feature level that it supports.
    disk: Its disk, as reported to the leader within the last seconds; null without a report.
    clock_ahead_s: How far its clock is ahead of those of most nodes; null without a report.
    safe_to_restart: Whether the others can store writes without it; null without an answer from a leader.
    unanswered: Its addresses that don't answer other members although it runs, in words.
    copy: The copy of another node's state that it is getting, as reported to the leader; null if there is none.

    >>> sorted((node.id, node.role) for node in (await store.cluster()).nodes)
    [('n1', '...'), ('n2', '...'), ('n3', '...')]
    """

    id: str
    http: str | None = None
    raft: str | None = None
    bulk: str | None = None
    role: Annotated[str, one_of("leader", "follower", "candidate", "learner")] | None = None
    reachable: bool | None = None
    match_index: int | None = None
    lag_entries: int | None = None
    state: Annotated[str, one_of("ready", "installing", "repairing", "down")] | None = None
    version: str | None = None
    level: int = 1
    disk: DiskStatus | None = None
    clock_ahead_s: float | None = None
    safe_to_restart: bool | None = None
    unanswered: list[str] = []
    copy: Transfer | None = None


class OtherCluster(Struct, frozen=True):
    """Another running cluster with the same history: `lastgood recover` made one from the other.

    cluster_id: Its id.
    successor: True if it was recovered from this cluster, false if this cluster was recovered from it.
    nodes: Its nodes that were heard from in the last 15 seconds.

    >>> (await store.cluster()).others
    []
    """

    cluster_id: str
    successor: bool
    nodes: list[str]


class ClusterStatus(Struct, frozen=True):
    """The cluster as its leader sees it, or as the asked node does when there is no leader.

    cluster_id: Id of the cluster, the same for all of its nodes.
    commit_index: Index of the last log entry that a majority has on disk.
    nodes: All members.
    cluster_version: Feature level that all members agreed on.
    refused_full: Requests that the leader refused within five minutes because too few disks had room.
    refused_busy: Requests that it refused within five minutes because there were too many.
    archive_s: For how many seconds back it has each second of all spaces, at most a day; null without an archive.
    archive_space: The space that limits this time, because it has a large share of the archive; else null.
    tokens_differ: Nodes whose token file differs from the majority's. A token may then work on some nodes only.
    identity: Unique key of the cluster, even among clusters of the same name; empty until the cluster is open.
    others: Running clusters that were recovered from this one, or the reverse. Only one of the two can stay.
    archive_changes_s: Like `archive_s`, for each change.
    archive_changes_space: The space that limits this time, because it writes so much; else null.
    archive_minutes_s: Like `archive_s`, for each minute, and at most 7 days.
    archive_minutes_space: The space that limits this time, because it has a large share of the archive; else null.
    tokens_refused: Nodes that can't use their token file, and go on with the tokens that they had before.

    >>> status = await store.cluster()
    >>> len(status.nodes), status.commit_index >= status.applied_index
    (3, True)
    """

    cluster_id: str
    leader: str | None
    term: int
    commit_index: int
    applied_index: int
    nodes: list[NodeStatus]
    cluster_version: int = 1
    refused_full: int = 0
    refused_busy: int = 0
    archive_s: int | None = None
    archive_space: str | None = None
    tokens_differ: list[str] = []
    identity: str = ""
    others: list[OtherCluster] = []
    archive_changes_s: int | None = None
    archive_changes_space: str | None = None
    archive_minutes_s: int | None = None
    archive_minutes_space: str | None = None
    tokens_refused: list[str] = []


@operation("GET", "/v1/cluster", Role.READ, ClusterStatus, reach="anyone")
class GetCluster(Nothing):
    """Returns the state of the cluster and of its nodes."""


class ClusterTime(Struct, frozen=True):
    """A time by the clock of the cluster.

    at: The time (RFC 3339).
    """

    at: str


@operation("GET", "/v1/time", Role.READ, ClusterTime, "outside_window", reach="anyone")
class GetTime(Request, kw_only=True):
    """Returns what the clock of the cluster shows, or what it showed some time ago.

    This is the leader's clock. Log entries carry its time, and past moments are named by it.

    ago_ms: So many milliseconds ago.
    """

    ago_ms: Natural = 0


class Member(Struct, frozen=True):
    """A member of the cluster.

    role: A `learner` copies the log and becomes a `voter` by itself once it has caught up.
    incarnation: Number of its data directory, null until that is known.

    >>> me = [node for node in (await store.cluster()).nodes if node.id == "n1"][0]
    >>> (await store.add_member("n1", raft=me.raft, bulk=me.bulk, http=me.http)).role
    'voter'
    >>> (await store.update_member("n1", raft=me.raft, bulk=me.bulk, http=me.http)).http == me.http
    True
    """

    id: str
    http: str
    raft: str
    bulk: str
    role: Annotated[str, one_of("voter", "learner")]
    incarnation: str | None = None


@operation("GET", "/v1/cluster/members/{id}", Role.READ, Member, "not_found", reach="closed")
class GetMember(Question, kw_only=True):
    """Returns one member: whether it votes yet, and whether its data directory is known.

    id: Id of the member.
    """

    id: MemberId


@operation("POST", "/v1/cluster/members", Role.ADMIN, Member, "conflict", status=(201, 200), reach="closed")
class AddMember(Accountable, kw_only=True):
    """Adds a member as a learner, which becomes a voter by itself once it has caught up.

    All other nodes must reach the member under these addresses.

    id: Id of the new member, as in its configuration.
    """

    id: MemberId
    raft: Address
    bulk: Address
    http: Url


@operation("PUT", "/v1/cluster/members/{id}", Role.ADMIN, Member, "not_found", "conflict", reach="closed")
class UpdateMember(Accountable, kw_only=True):
    """Gives a member other addresses; it keeps its data and its vote.

    From then on they come before those in the settings of any node.

    id: Id of the member.
    """

    id: MemberId
    raft: Address
    bulk: Address
    http: Url


@operation("DELETE", "/v1/cluster/members/{id}", Role.ADMIN, None, "not_found", "conflict", status=204, reach="closed")
class RemoveMember(Accountable, kw_only=True):
    """Removes a member; a leader hands the leadership over first.

    id: Id of the member.
    """

    id: MemberId


class SafeRestart(Struct, frozen=True):
    """A node that can be restarted now: the others can store writes meanwhile.

    >>> (await store.safe_to_restart("n1")).id
    'n1'
    """

    id: str


@operation(
    "GET",
    "/v1/cluster/members/{id}/safe-to-restart",
    Role.READ,
    SafeRestart,
    "not_found",
    "conflict",
    *READ,
    reach="closed",
)
class SafeToRestart(Request, kw_only=True):
    """Returns 200 when the others can store writes while this node restarts, else 409 with the reason.

    id: The node that is to be restarted.
    """

    id: MemberId


class Leadership(Struct, frozen=True):
    """The leader and its term.

    >>> leader = (await store.cluster()).leader
    >>> (await store.move_leader(leader)).leader == leader
    True
    """

    leader: str
    term: int


@operation("GET", "/v1/cluster/leader", Role.READ, Leadership, *READ, reach="anyone")
class GetLeader(Request, kw_only=True):
    """Returns the leader that the asked node knows, without asking any other node.

    after_term: With `wait`, the answer comes as soon as the node knows a leader of a later term.
    wait: How long to wait for that at most, as `500ms` or `10s`; over HTTP 50 s at most.
    """

    after_term: Natural = 0
    wait: str | None = None


@operation("POST", "/v1/cluster/leader", Role.ADMIN, Leadership, "not_found", "conflict", *READ, reach="closed")
class MoveLeader(Request, kw_only=True):
    """Moves the leadership to a member that has caught up.

    This is not in the log, so no key can make it happen only once.

    id: The member that is to lead; without it, one that has all of the log.
    """

    id: MemberId | None = None


class KeptUpdate(Struct, frozen=True):
    """An update that ends as confirmed, because it can't be rolled back.

    id: Number of the update.
    label: Its label; empty if the cluster has forgotten the update.
    """

    id: int
    label: str


class SkippedEntry(Struct, frozen=True):
    """Result of skipping a log entry that can't be applied.

    entry: Index of the entry.
    action: `skip`; `copy` of a state; `skipped_before`; or `none`, because it is applied and no member is halted.
    halted: Members that go on now.
    operations: Number of the entry's operations.
    named: Kind and space of the first 20.
    not_rolled_back: Updates whose changes stay.
    """

    entry: int
    action: Annotated[str, one_of("skip", "copy", "skipped_before", "none")]
    halted: list[str] = []
    operations: int = 0
    named: list[str] = []
    not_rolled_back: list[KeptUpdate] = []


@operation("POST", "/v1/cluster/skips", Role.ADMIN, SkippedEntry, "conflict", *READ, "storage_full", reach="closed")
class SkipEntry(Request, kw_only=True):
    """Lets all members go on without a log entry at which they have halted.

    It is refused if a member has applied the entry. It may be repeated.

    entry: Index of the entry.
    copy: Keep the entry: halted members copy the state of one that has applied it.
    without: Members that can't tell whether they have applied the entry. What they acknowledged of it is lost.
    all_updates: End every open update without a rollback, not only the one whose rollback failed.
    dry_run: Only tell what would happen.
    """

    entry: Annotated[int, msgspec.Meta(ge=1, le=2**63 - 1)]
    copy: bool = False
    without: Annotated[list[MemberId], msgspec.Meta(max_length=64)] = msgspec.field(default_factory=list)
    all_updates: bool = False
    dry_run: bool = False


# ---------------------------------------------------------------- one node


class Check(Struct):
    """One check of `/livez` or `/readyz`.

    name: What was checked.
    ok: Whether it holds.
    detail: What is wrong, or what was found.
    """

    name: str
    ok: bool
    detail: str | None = None


@operation("GET", "/livez", Role.NOBODY, list[Check], status=(200, 503), reach="anyone")
class GetLivez(Nothing):
    """Tells whether this process is alive."""


@operation("GET", "/readyz", Role.NOBODY, list[Check], status=(200, 503), reach="anyone")
class GetReadyz(Nothing):
    """Tells whether this node can serve: it knows a leader, has caught up and gets no transfer."""


@operation("GET", "/metrics", Role.READ, content="text", reach="anyone")
class GetMetrics(Nothing):
    """Returns the Prometheus metrics of this node."""


@operation("GET", "/openapi.json", Role.READ, dict[str, Any], reach="anyone")
class GetOpenapi(Nothing):
    """Returns this document."""


class StorageReport(Struct):
    """Progress of one check of a node's storage. The segment of the journal that is being written is not read.

    node: Id of the node.
    pass: Number of the check since the node started.
    state: Whether a check has ever run, is running or is done.
    whole: Whether everything that was read is intact; null until the check is done.
    applied_index: Index of the log at which the check began.
    pages: Pages that were read.
    page_bytes: Bytes of these pages.
    pages_unhashed: Pages that changed since the last checkpoint, so that there is nothing yet to compare them with.
    pages_rotten: Pages that were damaged. They are repaired from other nodes.
    journal_segments: Files of the journal that were read.
    journal_frames: Records in them.
    journal_bytes: Bytes of these records.
    undo_records: Records of the undo log that were read.
    undo_bytes: Bytes of these records.
    rows: Rows of the checkpoint that were read.
    row_bytes: Bytes of these rows.
    damages: Damage that is left, in words.
    """

    node: str
    pass_: int = msgspec.field(name="pass")
    state: Annotated[str, one_of("none", "running", "done")]
    whole: bool | None
    applied_index: int
    pages: int
    page_bytes: int
    pages_unhashed: int
    pages_rotten: int
    journal_segments: int
    journal_frames: int
    journal_bytes: int
    undo_records: int
    undo_bytes: int
    rows: int
    row_bytes: int
    damages: list[str]


@operation("POST", "/v1/verify", Role.ADMIN, StorageReport, status=202, reach="closed")
class PostVerify(Nothing):
    """Begins to read and check everything that the asked node has stored."""


@operation("GET", "/v1/verify", Role.READ, StorageReport, reach="closed")
class GetVerify(Nothing):
    """Returns what the newest check of the asked node's storage has read and found."""


class TokenInfo(Struct, frozen=True):
    """The caller, as the node sees it.

    name: Name of the token, null where none is needed.
    role: What it may do.
    spaces: Prefixes of the spaces that it is limited to. Absent, like `keys`, for a token without limits.
    keys: Prefixes of the keys that it is limited to.
    """

    name: str | None
    role: Annotated[str, one_of("read", "write", "admin")]
    spaces: list[str] | UnsetType = UNSET
    keys: list[str] | UnsetType = UNSET


@operation("GET", "/v1/token", Role.READ, TokenInfo, content="value", reach="anyone")
class GetToken(Nothing):
    """Returns the name, the role and the limits of the token that came with the request."""


# ---------------------------------------------------------------- the stream


class SessionOpened(Struct, frozen=True):
    """A session, in which each change has a number of its own and is applied once.

    session: Number of the session.
    window: How far above `ack` the number of a change may be.
    idle_s: The session ends after so many seconds without a change.
    """

    session: int
    window: int
    idle_s: float


@operation("POST", "/v1/sessions", Role.WRITE, SessionOpened, id="postSession", status=201, reach="anyone")
class OpenSession(Seated, kw_only=True):
    """Opens a session for a client of the stream."""


@operation("GET", "/v1/stream", Role.READ, id="stream", status=101, content="websocket", reach="anyone")
class OpenStream(Nothing):
    """Opens a WebSocket on which many operations are under way at once, in msgpack."""


# ---------------------------------------------------------------- what a node remembers of itself


class NodeSample(Struct, frozen=True):
    """Figures of a node at one moment.

    at: When that was (RFC 3339).
    snapshot_s: 99th percentile of snapshot durations since the previous sample, in seconds; null if there were none.
    rollback_success: Share of the rollbacks of the last five minutes that succeeded.
    memory_bytes: Memory that the node took, without pages of files.
    changes: Number of changes of all spaces since the sample before, not counting those that the node replayed after
        its start.
    """

    at: str
    snapshot_s: float | None
    rollback_success: float
    memory_bytes: int
    changes: int = 0


class BackedUp(Struct, frozen=True):
    """A run of backups that had saved all of its spaces.

    prefix: What their names begin with. Empty: all spaces.
    at: When the node heard of it (RFC 3339).
    """

    prefix: str
    at: str


class NodeSamples(Struct, frozen=True):
    """Samples of a node's last hour, or of the time since its start.

    samples: One for every ten seconds, oldest first.
    snapshots: How many snapshots it has timed since its start; the leader times them.
    snapshots_failed: How many failed.
    snapshot_s: 99th percentile of their durations, in seconds; null if there were none.
    memory_limit_bytes: Memory that it may take.
    backups: The last complete backup run that was reported to this node, for each prefix.
    """

    samples: list[NodeSample]
    snapshots: int
    snapshots_failed: int
    snapshot_s: float | None
    memory_limit_bytes: int
    backups: list[BackedUp]


@operation("GET", "/v1/samples", Role.READ, NodeSamples, reach="closed")
class ListSamples(Request, kw_only=True):
    """Returns samples of the asked node's last hour."""
