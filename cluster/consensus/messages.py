"""The 16 Raft message types.

At run time, messages are plain dictionaries, which frames.py encodes and validates. Their keys and `type` values are
part of the wire format, and several come from PySyncObj. Comments give the name in the Raft paper where it differs.
The paper's leaderId and candidateId are implied by the connection. Unless noted, `term` is the sender's currentTerm.

An *incarnation* is the ID of a node's data directory (see membership.py).
"""

from collections.abc import Sequence
from typing import Any, Literal, NotRequired, TypedDict

from lastgood_server.cluster.consensus.seams import FollowerStatus
from lastgood_server.node.log.members import Configuration


class AppendEntries(TypedDict):
    """The leader's request to append entries. Without entries, it still compares the logs and advances the commit."""

    type: Literal["append_entries"]
    term: int
    seq: int  # numbers the leader's requests on one connection
    prevLogIdx: int  # prevLogIndex
    prevLogTerm: int
    entries: Sequence[tuple[bytes, int, int]]  # (command, index, term)
    commit_index: int  # leaderCommit


class InstallSnapshot(TypedDict):
    """The leader's offer of a snapshot. The follower fetches the data over a separate connection."""

    type: Literal["install"]
    term: int
    seq: int
    base: list[Any]  # the fields of a `Base`, beginning with lastIncludedIndex and lastIncludedTerm
    commit_index: int  # leaderCommit
    first: int  # the oldest prevLogIndex from which the leader can still replicate
    terms: Sequence[Sequence[int]]  # (first index, term) of the most recent terms in the leader's log
    members: NotRequired[Configuration]  # the leader's configuration, if it is newer than that in the follower's hello


class Heartbeat(TypedDict):
    """Restarts the election timer of a follower that cannot accept entries. It compares and commits nothing."""

    type: Literal["beat"]
    term: int
    seq: int


class AppendResponse(TypedDict):
    """A follower's response to any `LeaderRequest`.

    If neither `success` nor `reset` is set, it shows only that the follower is alive.
    """

    type: Literal["next_node_idx"]
    term: int
    echo: int  # the `seq` of the request
    next_node_idx: int  # matchIndex + 1 on success, or the nextIndex to try after a mismatch
    success: bool
    reset: bool  # the logs do not match, so the leader must reset nextIndex
    inc: str | None  # the sender's incarnation; None in a compact frame, which implies the one in the hello
    news: NotRequired[FollowerStatus]  # the follower's status report


class RequestVote(TypedDict):
    """A candidate's request for a vote."""

    type: Literal["request_vote"]
    term: int
    last_log_index: int  # lastLogIndex
    last_log_term: int  # lastLogTerm
    inc: str  # the sender's incarnation


class Vote(TypedDict):
    """A response to `RequestVote` with voteGranted set. A denied request gets no response."""

    type: Literal["response_vote"]
    term: int
    inc: str  # the sender's incarnation


class PreVoteRequest(TypedDict):
    """Asks whether the receiver would vote for the sender in a later term."""

    type: Literal["prevote"]
    term: int
    round: int  # numbers the sender's attempts
    last_index: int  # lastLogIndex
    last_term: int  # lastLogTerm


class PreVoteResponse(TypedDict):
    """Grants or denies a pre-vote. Unlike a vote, it is not persisted and does not bind the sender."""

    type: Literal["prevote_answer"]
    term: int
    round: int  # copied from the request
    granted: bool  # voteGranted


class TimeoutNow(TypedDict):
    """Transfers leadership: the receiver campaigns immediately, without PreVote."""

    type: Literal["timeout_now"]
    term: int


class TermHint(TypedDict):
    """Informs a deposed leader of the newer term."""

    type: Literal["term_hint"]
    term: int


class Ping(TypedDict):
    """The leader's request to confirm its term. It needs no disk access, and overtakes queued messages."""

    type: Literal["ping"]
    term: int
    round: int  # the ReadIndex round, or 0 if the ping only prevents timeouts


class Pong(TypedDict):
    """Confirms that the sender knows no newer term than that of the `Ping`."""

    type: Literal["pong"]
    term: int
    round: int  # copied from the ping


class ReadIndexRequest(TypedDict):
    """A follower's request for the index that it must apply before it serves a linearizable read."""

    type: Literal["read_ask"]
    id: int


class ReadIndexResponse(TypedDict):
    """The response to the `ReadIndexRequest` with the same ID."""

    type: Literal["read_answer"]
    id: int
    index: int | None  # readIndex, or None if the sender could not confirm that it is the leader


class Witness(TypedDict):
    """The highest term and index that the receiver has promised to the sender (see rewinds.py)."""

    type: Literal["witness"]
    term: int  # the term of the promise
    index: int


class AuditDigest(TypedDict):
    """The digest of the sender's state after it applied the entry at `index`."""

    type: Literal["audit"]
    index: int
    digest: bytes


type LeaderRequest = AppendEntries | InstallSnapshot | Heartbeat
# These pass through a peer's outbox, where they may wait for a sync. All others are sent immediately.
type OrderedMessage = LeaderRequest | AppendResponse | RequestVote | Vote | TimeoutNow
type RaftMessage = (
    OrderedMessage
    | PreVoteRequest
    | PreVoteResponse
    | TermHint
    | Ping
    | Pong
    | ReadIndexRequest
    | ReadIndexResponse
    | Witness
    | AuditDigest
)
# A dictionary that PySyncObj has built. It still lacks the fields that lastgood adds, such as `seq` and `inc`.
type EngineMessage = Any
