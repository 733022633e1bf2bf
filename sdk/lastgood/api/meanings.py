"""Descriptions of the fields of requests and responses, for the OpenAPI document.

Fields that mean the same everywhere are described here. A struct can add or override descriptions in its docstring,
with a paragraph of `name: meaning` lines.
"""

import inspect
import re
from typing import Final

import msgspec

from lastgood.api.operation import Request

COMMON_DESCRIPTIONS: Final = {
    "applied_index": "Index of the last log entry that the node has applied.",
    "bulk": "Address (`host:port`) for snapshot transfers from this node.",
    "codec": "Compression codec for pages in transit.",
    "created": "When it was created (RFC 3339).",
    "deadline_s": "Seconds from now. If the update is not confirmed by then, the cluster rolls it back.",
    "direction": "`in` if the node or client receives, `out` if it sends.",
    "conditional": "Refuse writes without `If-Match`, `if` or `epoch`, which could reintroduce a bad state.",
    "dirty_pages_min": "Minimum number of dirty pages for `dirty_ratio` to trigger a snapshot.",
    "dirty_ratio": "Take a new baseline snapshot when this fraction of pages is dirty.",
    "done_bytes": "Bytes received and verified.",
    "during_update": (
        "Refuse with `precondition_failed` to add the space unless an open update with this label covers its name, so "
        "that the update's rollback removes it."
    ),
    "epoch": "Epoch of the space, which increases with each rollback.",
    "from_lvc": "Version before the rollback.",
    "holder": "The process that keeps the update open; null if only the deadline ends it.",
    "http": "URL of the node's HTTP API.",
    "id": "Unique identifier.",
    "index": "Index of the entry in the cluster's log.",
    "interval_s": "Seconds between periodic snapshots, which are taken only if the space changed; 0 disables them.",
    "kind": "`full` is a verified baseline, `hybrid` a baseline that is a delta, and `incremental` any other delta.",
    "label": "Label of the snapshot, for use as a moment.",
    "left_snapshot": "ID of the snapshot that keeps the state before the rollback.",
    "leader": "ID of the leader, or null if there is none.",
    "length": "Number of bytes.",
    "log_seq": "Number of a before-image in the space's undo log.",
    "labelled": "Number of labelled snapshots to keep, including those taken for updates.",
    "lvc": "Version of the space. Each transaction and each rollback adds 1.",
    "lvc_delta": "Take a snapshot after this many transactions.",
    "max_pages": "Maximum size of the space in pages.",
    "notice": "Which snapshots were removed to make room for this one, and how to keep them. Absent if none.",
    "offset": "Position of the first byte.",
    "one_sided": "Atomic saves that this rollback undoes in only some of their spaces. Absent if none were found.",
    "authors_complete": "False if the report ended before all `authors` were looked up. Absent otherwise.",
    "one_sided_complete": "False if not all undone changes could be examined for `one_sided`. Absent otherwise.",
    "page_size": "Page size in bytes.",
    "peer": "The remote node, or the source or destination of a client's stream.",
    "policy": "When snapshots are taken, and how long they are kept.",
    "raft": "Address (`host:port`) for Raft messages.",
    "ranges": "Ranges of changed pages, each as a first page and a count.",
    "reason": "The reason that the client gave.",
    "resumes": "Number of times the transfer was interrupted and resumed.",
    "ring": "Number of snapshots to keep, counted separately for requested and automatic snapshots.",
    "size": "Length of the space's content in bytes.",
    "snapshot": "ID of the snapshot.",
    "space": "Name of the space.",
    "term": "Raft term, which increases with each election.",
    "to_lvc": "Version that the rollback restored.",
    "total_bytes": "Total bytes to transfer.",
    "ttl_s": "Seconds until the snapshot expires, or null for no expiry.",
    "tx_id": "Name of the transaction, supplied by the client or assigned by the cluster.",
    "uid": "Unique number of the space. A later space with the same name has a different UID.",
    "owner": (
        "Number of the space's owner (see `POST …/owner`), or token of its lock. The request is refused with "
        "`stale_epoch` unless it is current."
    ),
    "undo_bytes": "Bytes of before-images to keep, so that the space can roll back to any version in them.",
    "wire_bytes": "Bytes that crossed the network, after compression.",
}

REQUEST_DESCRIPTIONS: Final = {
    "before": "Return only entries older than this id, the last one of the previous page.",
    "consistency": (
        "`linearizable` includes every previously acknowledged write. `stale` returns the responding node's local "
        "state, even without a leader."
    ),
    "epoch": "Refuse with `stale_epoch` unless this is the space's epoch.",
    "holder": "The process that keeps the update open. It must send heartbeats.",
    "id": "ID of the update.",
    "idempotency_key": (
        "A unique key that you choose for this write. A retry with the same key is not applied again and receives the "
        "original response. Keys are retained for an hour."
    ),
    "if": "Refuse with `conflict` unless these conditions hold.",
    "if_match": "Refuse with `precondition_failed` unless this `ETag` is still current. `*` matches any version.",
    "if_none_match": "Return 304 without a body if this `ETag` is still current.",
    "length": "Number of bytes to read. By default, reads to the end.",
    "limit": "Maximum number of entries to return. The `Link` header points to the next page.",
    "lvc": "Version that the space must have.",
    "pin": "Keep the snapshot until it is unpinned.",
    "prefix": "Select all spaces with this name prefix.",
    "range": "Byte range to read, such as `bytes=0-99`. An alternative to `offset` and `length`.",
    "reason": "A reason, which is recorded in the event.",
    "snapshot": "The snapshot: its ID or label.",
    "spaces": "Names of the spaces. Specify either this or `prefix`.",
    "uid": "Refuse with `gone` unless the request reads the space with this UID, and not another one with its name.",
}
"""Fields that only requests have, or whose meaning in a request differs from that in a response."""

# Matches `name: meaning`, including any indented continuation lines.
_FIELD_LINE: Final = re.compile(r"^(\w+): (.+(?:\n {4}.+)*)", re.MULTILINE)


def field_descriptions(struct: type[msgspec.Struct]) -> dict[str, str]:
    """Returns the description of each field that has one, keyed by the field's name in JSON."""
    descriptions = COMMON_DESCRIPTIONS | (REQUEST_DESCRIPTIONS if issubclass(struct, Request) else {})
    for base_class in reversed(struct.__mro__):
        field_lines = _FIELD_LINE.findall(_docstring_without_examples(base_class))
        descriptions |= {name: " ".join(text.split()) for name, text in field_lines}
    return {name: descriptions[name] for name in struct.__struct_encode_fields__ if name in descriptions}


def long_description(struct: type[msgspec.Struct]) -> str:
    """Returns a struct's docstring without its first line, its field descriptions and its examples."""
    _, _, details = _docstring_without_examples(struct).partition("\n")
    paragraphs = [text for text in details.split("\n\n") if text and not _FIELD_LINE.match(text.strip())]
    return "\n\n".join(" ".join(paragraph.split()) for paragraph in paragraphs)


def _docstring_without_examples(cls: type) -> str:
    return inspect.cleandoc(cls.__doc__ or "").partition("\n>>> ")[0]
