"""Declares each operation of the API once, on the struct of its request.

    @operation("GET", "/v1/spaces/{space}/snapshots/{snapshot}", Role.READ, Snapshot)
    class GetSnapshot(Request, kw_only=True): ...

The client's calls and the node's routes, validation, stream operations and OpenAPI document are all derived from this
declaration, so they cannot disagree. Decoding rejects unknown fields and wrong types. Binary fields are base64 in JSON
and `bin` in MessagePack. Default values are not sent, so an older node receives new fields only if they are used.

Programs can import this module's top-level names from `lastgood.api.requests`, so they cannot be renamed.

The base classes of requests are `Question` (a read), `Nothing` (no fields), `Seated` (a change that can be retried
safely), `Signed` (a change whose events name its author) and `Accountable` (one that is also logged).
"""

import enum
import re
from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property
from types import UnionType
from typing import Annotated, Any, ClassVar, Final, Literal, get_args, get_origin

import msgspec
from msgspec import UNSET, Meta, UnsetType

JSON_BYTES_MAX: Final = 2 * 1024 * 1024
DATA_BYTES_MAX: Final = 1024 * 1024
TX_BYTES_MAX: Final = 64 * 1024 * 1024
TX_RANGES_MAX: Final = 16_384
READ_PAGES_BYTES_MAX: Final = 1024 * 1024
STREAM_OPEN_MAX: Final = 1024  # requests in flight on one stream
TRACEPARENT: Final = "traceparent"
"""A pseudo-operation on the stream, which maps the IDs of requests in the same message to their W3C trace contexts."""
STREAM_MESSAGE_BYTES_MAX: Final = 4 * 1024 * 1024
HEADER_BYTES_MAX: Final = 8 * 1024
# The maximum length of a list in a request. A longer one is rejected by its declared length, before millions of small
# objects are decoded on the event loop. For comparison, the largest transaction covers 16,384 pages.
LISTED_MAX: Final = 65_536

Natural = Annotated[int, Meta(ge=0, le=2**63 - 1)]
Positive = Annotated[int, Meta(ge=1, le=2**63 - 1)]
REST: Final = "{key}"  # the placeholder that matches the rest of a path, including slashes
# Matches the end of the text in both Python and JSON Schema. `$` permits a trailing newline, and ECMAScript lacks `\Z`.
END: Final = r"(?![\s\S])"
_NAME: Final = r"[A-Za-z0-9][A-Za-z0-9._-]{0,127}"
_SPACE_NAME: Final = r"[A-Za-z0-9~][A-Za-z0-9._:~-]{0,127}"
_SNAPSHOT_REFERENCE: Final = rf"[1-9][0-9]{{0,17}}|@[\s\S]{{1,128}}|(?!@|(?:[0-9]+|live|latest){END})[\s\S]{{1,128}}"
_RECEIVING_SPACE_NAME: Final = r"\.receive-[0-9a-f]{32}"  # receives a snapshot stream; see files/hidden_spaces.py
_HOST: Final = r"(?:\[[0-9A-Fa-f:.]{2,45}\]|[A-Za-z0-9](?:[A-Za-z0-9._-]{0,251}[A-Za-z0-9])?)"

HOLDER: Final = "Lastgood-Holder"
"""The handshake header with the ID under which a stream's client process holds updates."""
CLUSTER: Final = "Lastgood-Cluster"
"""The header with a cluster's identity, or `?` if it is not known yet. A client echoes the value that it received."""
NODE: Final = "Lastgood-Node"
"""The response header with the node's ID and the last term in which it may have known a leader. It is sent only if the
request has the `CLUSTER` header."""
FLEET: Final = "Lastgood-Fleet"
"""The handshake header in which a fleet's node sends the index of the key `FLEET_MAP`, or `?` if it is unknown."""

FLEET_KEYS: Final = "fleet/"  # the prefix of the keys that a fleet uses
FLEET_MAP: Final = "fleet/map"
APPLIED_KEYS: Final = "applied/route/"
"""The prefix of the keys in which `lastgood apply` records the file that it last applied to each route."""
FLEET_STEP: Final = "fleet-step-"
"""An idempotency key of the form `fleet-step-NUMBER-…` marks one cluster's part of a fleet-wide step. The request may
name a prefix that matches no space in that cluster. If it is a rollback, its undo label is
`before-rollback-fleet-NUMBER` in every cluster."""
HOLDER_PATTERN: Final = f"^{_NAME}{END}"


class Names(enum.Enum):
    """Marks a field that names data. A restricted token must allow its name, or a prefix of its value."""

    SPACE = enum.auto()
    SPACES = enum.auto()  # a prefix of space names
    KEY = enum.auto()
    KEYS = enum.auto()  # a prefix of keys
    ROUTE = enum.auto()


SpaceName = Annotated[str, Meta(pattern=f"^(?:{_SPACE_NAME}|{_RECEIVING_SPACE_NAME}){END}"), Names.SPACE]
SpacePrefix = Annotated[str, Meta(max_length=512), Names.SPACES]
KeyName = Annotated[str, Names.KEY]
KeyPrefix = Annotated[str, Meta(max_length=512), Names.KEYS]  # limited to the maximum length of a key
ServiceName = Annotated[str, Meta(pattern=f"^(?:{_NAME}|{_RECEIVING_SPACE_NAME}){END}"), Names.ROUTE]
Holder = Annotated[str, Meta(pattern=HOLDER_PATTERN)]
SnapshotRef = Annotated[str, Meta(pattern=f"^(?:{_SNAPSHOT_REFERENCE}){END}")]
SnapshotOrLive = Annotated[str, Meta(pattern=f"^(?:live|{_SNAPSHOT_REFERENCE}){END}")]
LATEST: Final = "latest"  # the newest snapshot of a space that is not temporary
SnapshotOrLatest = Annotated[str, Meta(pattern=f"^(?:{LATEST}|{_SNAPSHOT_REFERENCE}){END}")]
IdempotencyKey = Annotated[str, Meta(pattern=r"^[\x21-\x7e]{1,128}" + END)]
MemberId = Annotated[str, Meta(pattern=r"^[A-Za-z0-9][A-Za-z0-9._-]{0,63}" + END)]
Address = Annotated[str, Meta(pattern=f"^{_HOST}:[0-9]{{1,5}}{END}")]
Url = Annotated[str, Meta(pattern=f"^https?://{_HOST}(?::[0-9]{{1,5}})?{END}")]
Label = Annotated[str, Meta(min_length=1, max_length=128)]
Moment = Annotated[str, Meta(min_length=1, max_length=192)]  # docs/rollback.md, "Moments"
Reason = Annotated[str, Meta(max_length=1024)]
Notice = str | UnsetType  # reports the snapshots that the request evicted, if any, and how to keep them
TtlS = Annotated[float, Meta(ge=1, le=1e9)]
# Seconds of silence after which a holder is lost. With a lower minimum, a busy machine would be considered dead.
LostS = Annotated[float, Meta(ge=0.5, le=3_600)]
Limit = Annotated[int, Meta(ge=1, le=1000)]
Consistency = Literal["linearizable", "stale"]

# The fields that HTTP carries in headers, with the names of those headers.
HEADERS: Final = {
    "idempotency_key": "Idempotency-Key",
    "range": "Range",
    "if_match": "If-Match",
    "if_none_match": "If-None-Match",
    "last_event_id": "Last-Event-ID",
}
# The fields that HTTP clients cannot set. `session`, `seq` and `ack` exist only on the stream, `sse` is derived from
# the `Accept` header, and nodes set the others.
HIDDEN: Final = frozenset({"session", "seq", "ack", "sse", "by", "author", "made_from", "within", "within_exact"})

# The error codes that any linearizable read, and any change, can return.
READ: Final = ("no_leader", "installing", "unknown_outcome")
CHANGE: Final = ("gone", "unsupported_media_type", "idempotency_conflict", "skipped", *READ, "storage_full")

# The format of a request body. `value` is arbitrary JSON that is not validated.
Body = Literal["none", "json", "tx", "value", "raw"]
# The format of a response body. `consul` is JSON in Consul's format, with errors in plain text.
Content = Literal["json", "value", "consul", "bytes", "text", "events", "nothing", "websocket"]
# The access that a token which is restricted to prefixes has to an operation:
#   anyone      It is allowed, because it refers to no data.
#   named       The request must name some data, and the token must cover all of it.
#   update      The token must also cover everything that the update `id` covers.
#   filtered    The response contains only what the token covers.
#   translated  The request is translated into other requests, which are checked instead.
#   closed      It is denied, as is any operation that declares no `reach`.
Reaches = Literal["anyone", "named", "update", "filtered", "translated", "closed"]


def one_of(*values: str) -> Meta:
    """Documents the known values of a string in a response. They are not enforced, because newer nodes may add more."""
    return Meta(extra_json_schema={"enum": list(values)})


class Role(enum.IntEnum):
    """Permissions of a token. A higher role includes the lower ones; NOBODY may access only the probes."""

    NOBODY = 0
    READ = 1
    WRITE = 2
    ADMIN = 3


class Request(msgspec.Struct, omit_defaults=True, forbid_unknown_fields=True, kw_only=True):
    """Base class of all requests. One struct holds the path, query, header and body fields."""

    operation: ClassVar[Operation]


class Question(Request, kw_only=True):
    """A read-only request, which a node may also serve from its local state."""

    consistency: Consistency = "linearizable"


class SpaceQuestion(Question, kw_only=True):
    """A read-only request for one space."""

    space: SpaceName
    uid: Natural | None = None


class Author(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """Author of a change: the token's name (None without authentication) and the program's self-reported name."""

    token: str | None
    program: str
    address: str


class Seated(Request, kw_only=True):
    """A change. It may have an idempotency key, or a sequence number in a session (stream only).

    `seq` is its sequence number in `session`, and the client has received every response below `ack`. These are set
    when the request is first sent. The receiving node sets `author`, overriding any value from the client.
    """

    idempotency_key: IdempotencyKey | None = None
    session: Positive | None = None
    seq: Positive | None = None
    ack: Positive | None = None
    author: Author | UnsetType = UNSET


class Signed(Seated, kw_only=True):
    """A change whose events record its author.

    `by` is the name of the author's token. The receiving node sets it, overriding any value from the client.
    """

    by: str | UnsetType = UNSET


class Accountable(Signed, kw_only=True):
    """A change that is also written to the node's log, with its author, for operators."""


class Nothing(Request, kw_only=True):
    """Base class of requests without fields."""


@dataclass(frozen=True, eq=False)
class Operation:
    """An API operation, as declared with `operation`."""

    id: str
    method: str
    path: str
    role: Role  # the minimum role of the caller's token
    args: type[Request]
    answer: Any  # the response type, or None
    statuses: tuple[int, ...]  # the success statuses, the usual one first
    content: Content
    body: Body
    own_errors: tuple[str, ...]  # error codes in addition to those that the request's fields imply
    reach: Reaches | None  # the access that a token which is restricted to prefixes has

    @cached_property
    def http_fields(self) -> tuple[str, ...]:
        """The names of the request fields that HTTP clients can set."""
        return tuple(name for name in self.args.__struct_encode_fields__ if name not in HIDDEN)

    @cached_property
    def headers(self) -> dict[str, str]:
        """Maps each field that is sent as a header to the name of that header."""
        return {name: HEADERS[name] for name in self.http_fields if name in HEADERS}

    @cached_property
    def query(self) -> tuple[str, ...]:
        """The fields that are sent as query parameters. If the body carries the fields, only `epoch` is one."""
        path_fields = re.findall(r"{(\w+)}", self.path)
        fields_sent_elsewhere = {*path_fields, *self.headers, *self.dictionary_fields}
        remaining_fields = [name for name in self.http_fields if name not in fields_sent_elsewhere]
        if self.body in ("json", "tx"):
            return ("epoch",) if "epoch" in remaining_fields else ()
        return tuple(name for name in remaining_fields if name != "data")

    @cached_property
    def dictionary_fields(self) -> frozenset[str]:
        """The dictionary fields, which collect several query parameters. For example, `attr` collects `attr.*`."""
        return frozenset(
            field.encode_name for field in msgspec.structs.fields(self.args) if field.type == dict[str, str]
        )

    @cached_property
    def errors(self) -> tuple[str, ...]:
        """The error codes that this operation can return, in addition to those that every operation can."""
        is_implied = {
            "not_found": "{space}" in self.path,
            "gone": self.reads_one_space,
            "idempotency_conflict": "idempotency_key" in self.http_fields and not self.changing,
            "stale_epoch": "epoch" in self.http_fields,
            "precondition_failed": "if_match" in self.http_fields or "during_update" in self.http_fields,
            "precondition_required": "if_match" in self.http_fields and self.changing and self.body != "none",
            "range_not_satisfiable": "range" in self.http_fields,
            "unsupported_media_type": self.body != "none",
        }
        codes = [code for code, applies in is_implied.items() if applies]
        codes += self.own_errors
        if self.changing:
            codes += CHANGE
        elif "consistency" in self.http_fields:
            codes += READ
        return tuple(dict.fromkeys(codes))

    @cached_property
    def changing(self) -> bool:
        """True if the operation is a change that accepts an idempotency key or a sequence number."""
        return issubclass(self.args, Seated)

    @cached_property
    def reads_one_space(self) -> bool:
        """True if the operation reads one space, whose uid the request can name."""
        return "{space}" in self.path and issubclass(self.args, Question)

    @property
    def is_logged(self) -> bool:
        """True if nodes log the operation with its author."""
        return self.role is Role.ADMIN or issubclass(self.args, Accountable)

    @property
    def records_author(self) -> bool:
        """True if nodes record the author of the operation."""
        return self.is_logged or self.changing

    @property
    def has_unparsed_body(self) -> bool:
        """True if the HTTP body is passed on unparsed, as the field `data`."""
        return self.body in ("raw", "value")

    @property
    def stream(self) -> bool:
        """True if the operation is available on the WebSocket at /v1/stream."""
        is_http_only = self.body == "value" or self.content in ("value", "consul", "websocket")
        return self.path.startswith("/v1/") and not is_http_only

    @cached_property
    def is_paginated(self) -> bool:
        """True if a response can have a `Link` header that points to the next page."""
        has_cursor_in_body = self.id in ("listStates", "listAllSnapshots", "logState")
        return has_cursor_in_body or (get_origin(self.answer) is list and "limit" in self.http_fields)

    @property
    def summary(self) -> str:
        return (self.args.__doc__ or "").partition("\n")[0]

    @cached_property
    def response_types(self) -> tuple[Any, ...]:
        """The possible types of the response body."""
        if self.answer is None:
            return ()
        return get_args(self.answer) if isinstance(self.answer, UnionType) else (self.answer,)

    @cached_property
    def decode(self) -> Callable[[Any], Any]:
        """The function that decodes a MessagePack response from the stream as the first type in `response_types`."""
        return msgspec.msgpack.Decoder(self.response_types[0]).decode if self.response_types else _decode_empty_body


def _decode_empty_body(_body: Any) -> None:
    """Ignores the body of a response that has no declared type, such as a 204."""


def operation[R: type[Request]](
    method: str,
    path: str,
    role: Role,
    answer: Any = None,
    *errors: str,
    id: str | None = None,
    status: int | tuple[int, ...] = 200,
    content: Content = "json",
    body: Body | None = None,
    reach: Reaches | None = None,
) -> Callable[[R], R]:
    """Declares an operation on the struct of its request. `answer` is the response type.

    `id` defaults to the struct's name with a lowercase first letter. If the request has a body, `body` defaults to raw
    bytes for a struct with a `data` field, and to JSON otherwise.

    The struct's docstring begins with a one-sentence summary, and describes any field that `meanings.py` does not.
    """

    def declare(request_type: R) -> R:
        if body is not None:
            body_format = body
        elif method not in ("POST", "PUT", "PATCH") or issubclass(request_type, Nothing):
            body_format = "none"
        else:
            body_format = "raw" if "data" in request_type.__struct_fields__ else "json"
        request_type.operation = Operation(
            id=id or request_type.__name__[0].lower() + request_type.__name__[1:],
            method=method,
            path=path,
            role=role,
            args=request_type,
            answer=answer,
            statuses=status if isinstance(status, tuple) else (status,),
            content="nothing" if status == 204 else content,
            body=body_format,
            own_errors=errors,
            reach=reach,
        )
        return request_type

    return declare
