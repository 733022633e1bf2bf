"""Events and transfers: requests and answers."""

from __future__ import annotations

from typing import Annotated, Any, Final, Literal

import msgspec
from msgspec import UNSET, Meta, Struct, UnsetType

from lastgood.api.operation import (
    READ,
    Holder,
    Limit,
    Natural,
    Positive,
    Question,
    Reason,
    Request,
    Role,
    SpaceName,
    one_of,
    operation,
)
from lastgood.api.snapshots import RolledBack

# ---------------------------------------------------------------- events


class Event(Struct, frozen=True):
    """Something that happened. `seq` is None for a node's own events; `facts` are the members beyond the named ones.

    >>> before = await room.snapshot("good")
    >>> async for event in store.events(space=room.name, after=0):
    ...     event.type, event.space == room.name
    ...     break
    ('snapshot.created', True)
    """

    type: str
    seq: int | None
    index: int | None
    space: str | None
    at: str | None
    facts: dict[str, Any]


def event_of(members: dict[str, Any]) -> Event:
    """An event from its JSON object."""
    named = ("type", "seq", "index", "space", "at")
    facts = {name: value for name, value in members.items() if name not in named}
    return Event(
        type=str(members.get("type")),
        seq=members.get("seq"),
        index=members.get("index"),
        space=members.get("space"),
        at=members.get("at"),
        facts=facts,
    )


class Rollback(RolledBack, frozen=True, kw_only=True):
    """A rollback, as its event reports it. `update`: id of the update whose end it was, or None. `by`: name of the
    token that asked for it, or None.

    With `seq` 0 its event is no longer kept: only `epoch` and `lvc` are known, as they are now.

    >>> begun, before = room.epoch, await room.snapshot("good")
    >>> done = await room.rollback(before, reason="just so")
    >>> async for back in room.rollbacks(since_epoch=begun):
    ...     back.reason, back.epoch == done.epoch
    ...     break
    ('just so', True)
    """

    space: str
    uid: int
    reason: str | None = None
    update: int | None = None
    by: str | None = None
    seq: int
    at: str | None = None


def rollback_of(event: Event) -> Rollback:
    """Members of a `rollback.confirmed` event."""
    return msgspec.convert({**event.facts, "space": event.space, "seq": event.seq, "at": event.at}, Rollback)


class EventBody(Struct):
    """Members of every event. Further members depend on `type`.

    type: What happened, as `snapshot.created` or `rollback.confirmed`.
    space: Name of the space that it happened to, null if to none.
    index: Index of the log entry that made it happen, null for a node's own events.
    at: When it happened (RFC 3339).
    seq: Number of the event, to resume from; a node's own events have none.
    node: Id of the node whose own event it is.
    by: Name of the token that asked for what happened, if there was one.
    program: Name of the program that asked for it, if one did.
    address: Address of that program.
    """

    index: int | None
    type: str
    space: str | None
    at: str
    seq: int | UnsetType = UNSET
    node: str | UnsetType = UNSET
    by: str | UnsetType = UNSET
    program: str | UnsetType = UNSET
    address: str | UnsetType = UNSET


@operation("GET", "/v1/events", Role.READ, list[EventBody], "gone", *READ, content="events", reach="named")
class GetEvents(Request, kw_only=True):
    """Returns events, or follows them as server-sent events if `Accept` asks for that.

    index: Return only events after this `seq`.
    wait: How long to wait for an event if there is none yet, as `500ms` or `10s`; over HTTP 50 s at most.
    space: Only events of this space.
    types: Only events of these types, separated by commas.
    last_event_id: The last event that a client of server-sent events has seen; it gets those after it.
    """

    index: Natural | None = None
    wait: str | None = None
    space: SpaceName | None = None
    types: str | None = None
    limit: Limit = 100
    last_event_id: str | None = None
    sse: bool = False


# ---------------------------------------------------------------- transfers

LinkState = Annotated[str, one_of("healthy", "waiting", "retransmitting", "packed", "limited")]


class TransferPeer(Struct, frozen=True):
    """One peer of an incoming transfer: the state of the connection to it, and the bytes of pages that came from it.

    peer: Id of the node.
    state: What the connection does: `source` sends pages. `joining` and `helping` come from older nodes only.
    done_bytes: Bytes of pages that came from this peer.
    link: Always `healthy`; older nodes told more.
    """

    peer: str
    state: Annotated[str, one_of("down", "greeting", "idle", "wanting", "source", "joining", "helping")]
    done_bytes: int
    link: LinkState = "healthy"


class TransferLinkChange(Struct, frozen=True):
    """A link of an incoming transfer went over into another state, as older nodes tell it.

    at: When it happened (RFC 3339).
    before: State that it left.
    after: State that it is in since then.
    reason: What made it change.
    limit_bytes_per_s: Limit of the rate after it, null if there is none.
    """

    at: str | None
    peer: str
    before: LinkState
    after: LinkState
    reason: Annotated[str, one_of("timed out", "broken", "connected", "caught up", "queueing", "calm")]
    limit_bytes_per_s: int | None = None


class TransferLink(Struct, frozen=True):
    """Always `healthy`, without changes; older nodes told more.

    state: How well the connection does.
    changes: The latest changes of this state.
    """

    state: LinkState
    changes: tuple[TransferLinkChange, ...] = ()


class Transfer(Struct, frozen=True):
    """A running or lately finished transfer of the asked node.

    purpose: What is transferred, and why.
    state: How far it is; one that is `retrying` goes on where it stopped.
    resent_bytes: Bytes that were sent more than once because of interruptions.
    rate_bytes_per_s: Present rate.
    limit_bytes_per_s: Limit of the rate, null if there is none.
    started: When it began (RFC 3339).
    eta_s: Seconds that it will still take at this rate.
    peers: Nodes that the state comes from.
    link: Always `healthy`.
    index: Index of the log that an incoming state is of.
    lag_entries: Log entries that the node was behind.
    reason: Why it does not go on, or failed.

    >>> [transfer.state for transfer in await store.transfers() if transfer.done_bytes < 0]
    []
    """

    id: str
    purpose: str
    peer: str | None
    direction: Annotated[str, one_of("in", "out")]
    state: Annotated[str, one_of("waiting", "running", "retrying", "done", "failed")]
    total_bytes: int | None
    done_bytes: int
    resent_bytes: int = 0
    resumes: int = 0
    codec: Annotated[str, one_of("raw", "lz4", "zstd")] | None = None
    rate_bytes_per_s: float | None = None
    limit_bytes_per_s: float | None = None
    started: str | None = None
    eta_s: float | None = None
    peers: tuple[TransferPeer, ...] = ()
    link: TransferLink | None = None
    wire_bytes: int = 0
    index: int | None = None
    lag_entries: int | None = None
    reason: str | None = None


@operation("PUT", "/v1/transfers/{id}", Role.WRITE, Transfer, reach="closed")
class TellTransfer(Request, kw_only=True):
    """Tells a node how far the client is with a stream that it sends or receives, at least every 15 s.

    id: Id that the client gave to the stream.
    purpose: What the stream is for; `backup-run` is the end of a run that has backed up all spaces below a prefix.
    prefix: Of a run of backups: what the names of its spaces begin with. Empty: all spaces.
    state: How it stands.
    reason: Why it failed.
    """

    id: Holder
    purpose: Literal["send", "receive", "backup", "restore", "backup-run"]
    direction: Literal["in", "out"]
    total_bytes: Natural
    done_bytes: Natural
    state: Literal["running", "done", "failed"] = "running"
    peer: Annotated[str, Meta(max_length=256)] | None = None
    codec: Literal["raw", "lz4", "zstd"] = "raw"
    resumes: Natural = 0
    wire_bytes: Natural = 0
    reason: Reason | None = None
    prefix: Annotated[str, Meta(max_length=128)] = ""


@operation("GET", "/v1/transfers", Role.READ, list[Transfer], reach="closed")
class ListTransfers(Request, kw_only=True):
    """Lists the transfers of the asked node, newest first.

    before: Number that the page before ended with, as its `Link` says.
    """

    limit: Limit = 100
    before: Positive | None = None


# ------------------------------------------------------------------
# Activity history of a cluster, for people: the request and its answer.


class HappeningStep(Struct, frozen=True):
    """One step of something that took a while.

    at: When it was made (RFC 3339).
    what: What it did.
    by: Name of the token that asked for it, null if no client did.
    """

    at: str
    what: str
    by: str | None = None


class TouchedSpace(Struct, frozen=True):
    """A space that something happened to.

    back: Id of the snapshot that undoes the action, null if there is none.
    """

    space: str
    back: int | None = None


class Happening(Struct, frozen=True):
    """One entry of the activity history: an action of a client, or a fault.

    at: When it was last heard of (RFC 3339).
    began: When it began.
    kind: What it was.
    what: What happened, in words.
    state: `open`: in progress; `done`; `back`: something was rolled back; `trouble`: a fault, present or past.
    by: Name of the token that asked for it, null if no client did.
    reason: Why.
    spaces: How many spaces it touched.
    named: The first of these.
    undone: How many changes of spaces it undid.
    steps: How it went, oldest first.
    update: Id of the update that it was, null if it was none.
    service: Name of the service whose route it moved, null if it moved none.
    undo: For a rollback of many spaces, the label that undoes it; null if it has been undone.
    only: The part of the spaces that rolled back. Absent if all of them did.
    program: Name of the program that asked for it, null if none did or it is not known any more.
    address: Address of that program.

    >>> before = await room.snapshot("good")
    >>> done = await room.rollback(before, reason="the scores were wrong")
    >>> newest = (await store.history())[0]
    >>> newest.what == f"{room.name} was rolled back", newest.state, newest.reason
    (True, 'back', 'the scores were wrong')
    """

    at: str
    began: str
    kind: Annotated[str, one_of("release", "update", "rollback", "deletion", "route", "keys", "member", "node")]
    what: str
    state: Annotated[str, one_of("open", "done", "back", "trouble")]
    by: str | None = None
    reason: str | None = None
    spaces: int = 0
    named: list[TouchedSpace] = []
    undone: int = 0
    steps: list[HappeningStep] = []
    update: int | None = None
    service: str | None = None
    undo: str | None = None
    only: str | UnsetType = UNSET
    program: str | None = None
    address: str | None = None


NAMED: Final = 5  # spaces that a Happening names


def rollback_text(facts: dict[str, Any], named: list[TouchedSpace]) -> str:
    """Returns `what` of a Happening for the facts of an event `spaces.rolled_back`.

    The wording is fixed: released SDKs find the parts of a fleet's rollback by this text (`fleet/history.py`).
    """
    what = f"{facts['changed']:,} space{'' if facts['changed'] == 1 else 's'}" + (
        f" below {facts['prefix']!r}" if facts["prefix"] else ""
    )
    if facts["changed"] == 1 and named:
        what = named[0].space
    did = f"{only} of {what} went back" if (only := facts.get("only")) else f"{what} went back"
    if deleted := facts.get("deleted"):
        more = f" and {facts['made'] - NAMED:,} more" if facts["made"] > NAMED else ""
        did += f", and deleted were {', '.join(deleted[:NAMED])}{more}"
    if restored := facts.get("restored"):
        did += f", and {restored:,} deleted came back"
    return did


@operation("GET", "/v1/history", Role.READ, list[Happening], reach="closed")
class ListHistory(Question, kw_only=True):
    """Tells what happened lately, newest first: releases, updates, rollbacks, and troubles of nodes.

    limit: At most so many.
    """

    limit: Limit = 100
