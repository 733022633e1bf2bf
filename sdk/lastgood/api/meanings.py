"""Meanings of the members of requests and answers, for the OpenAPI document.

A name that means the same everywhere is described here. What is special to one request or answer stands in its
docstring, as a paragraph of lines `name: meaning`, and takes precedence.
"""

from __future__ import annotations

import inspect
import re
from typing import Final

import msgspec

from lastgood.api.operation import Request

ANY: Final = {
    "applied_index": "Index of the last log entry that the node has applied.",
    "bulk": "Address (`host:port`) from which other nodes copy this node's state.",
    "codec": "How pages are compressed on the way.",
    "created": "When it was created (RFC 3339).",
    "deadline_s": "Seconds from now. If the update is not confirmed by then, the cluster rolls it back.",
    "direction": "`in` if the node or client receives, `out` if it sends.",
    "conditional": "Refuse writes without `If-Match`, `if` or `epoch`: they could bring a bad state back.",
    "dirty_pages_min": "Take no automatic snapshot for `dirty_ratio` before so many pages have changed.",
    "dirty_ratio": "Take a snapshot when this share of the pages has changed.",
    "done_bytes": "Bytes that have arrived and are verified.",
    "epoch": "Epoch of the space. Each rollback gives it a higher one.",
    "from_lvc": "Version that the rollback left.",
    "holder": "The process that keeps the update open; null if only the deadline ends it.",
    "http": "URL of the node's HTTP API.",
    "id": "Its id.",
    "index": "Index of the entry in the cluster's log.",
    "interval_s": "Take a snapshot every so many seconds, if something has changed; 0: never.",
    "kind": "`full`: a new baseline on request; `hybrid`: one that the cluster made; `incremental`: a difference.",
    "label": "Name of the snapshot, which `@label` finds.",
    "left_snapshot": "Id of the snapshot that keeps the state before the rollback.",
    "leader": "Id of the node that leads, null if there is none.",
    "length": "Number of bytes.",
    "log_seq": "Number of a before-image in the space's undo log.",
    "labelled": "How many labelled snapshots to keep, those of updates included.",
    "lvc": "Version of the space. Each transaction and each rollback adds 1.",
    "lvc_delta": "Take a snapshot after so many transactions.",
    "max_pages": "The most pages that the space may grow to.",
    "notice": "Which labelled snapshots were removed to make room for this one, and how to keep them. Absent if none.",
    "offset": "Position of the first byte.",
    "page_size": "Bytes of a page.",
    "peer": "The other side: a node, or where a client's stream goes or comes from.",
    "policy": "When snapshots are taken, and how long they are kept.",
    "raft": "Address (`host:port`) for Raft messages.",
    "ranges": "Runs of changed pages: the first page and how many.",
    "reason": "The reason that the client gave.",
    "resumes": "How often the transfer was interrupted and resumed.",
    "ring": "How many requested snapshots to keep, and how many automatic ones.",
    "size": "Length of the space's content in bytes.",
    "snapshot": "Id of the snapshot.",
    "space": "Name of the space.",
    "term": "Number of the leader's term, which each election raises.",
    "to_lvc": "Version whose content the rollback brought back.",
    "total_bytes": "Bytes to transfer in all.",
    "ttl_s": "Delete the snapshot after so many seconds; null: never.",
    "tx_id": "Name of the transaction: yours, or one that the cluster gave it.",
    "uid": "Number of the space. A later space of the same name has another one.",
    "owner": "Number of the space's owner, if it has one: see `POST …/owner`.",
    "undo_bytes": "Bytes of before-images to keep, so that the space can roll back to any version in them.",
    "wire_bytes": "Bytes that crossed the network, after compression.",
}

ASKED: Final = {
    "before": "Return only entries older than this id, the last one of the previous page.",
    "consistency": "`linearizable` shows every change that was acknowledged before the request; `stale` returns what "
    "the asked node has, also without a leader.",
    "epoch": "Refuse with `stale_epoch` unless this is the space's epoch.",
    "holder": "The process that keeps the update open. It must keep showing that it is alive.",
    "id": "Id of the update.",
    "idempotency_key": "A key of your own for this change. A repetition with the same key is applied once and gets the "
    "first answer. Keys are kept for an hour.",
    "if": "Refuse with `conflict` unless these conditions hold.",
    "if_match": "Refuse with `precondition_failed` unless this `ETag` of an earlier answer still holds; `*`: any.",
    "if_none_match": "Answer 304 without a body if this `ETag` of an earlier answer still holds.",
    "length": "How many bytes to read; to the end without it.",
    "limit": "Return at most so many entries. A `Link` header leads to the others.",
    "lvc": "Version that the space must have.",
    "pin": "Keep the snapshot until it is unpinned.",
    "prefix": "All spaces whose names begin with this.",
    "range": "The bytes to read, as `bytes=0-99`; instead of `offset` and `length`.",
    "reason": "A reason, which is recorded in the event.",
    "snapshot": "The snapshot: its id or `@label`.",
    "spaces": "Names of the spaces; or give `prefix`.",
}
"""Names that only requests have, or that mean something else in a request than in an answer."""

_LINE: Final = re.compile(r"^(\w+): (.+(?:\n {4}.+)*)", re.MULTILINE)


def meanings(struct: type[msgspec.Struct]) -> dict[str, str]:
    """The meaning of each member by its name in JSON. Members without a description are left out."""
    found = ANY | (ASKED if issubclass(struct, Request) else {})
    for kind in reversed(struct.__mro__):
        found |= {name: " ".join(text.split()) for name, text in _LINE.findall(_text(kind))}
    return {name: found[name] for name in struct.__struct_encode_fields__ if name in found}


def about(struct: type[msgspec.Struct]) -> str:
    """Returns its docstring after the first line, without the lines of members and the examples."""
    rest = _text(struct).partition("\n")[2]
    return "\n\n".join(" ".join(part.split()) for part in rest.split("\n\n") if part and not _LINE.match(part.strip()))


def _text(kind: type) -> str:
    return inspect.cleandoc(kind.__doc__ or "").partition("\n>>> ")[0]
