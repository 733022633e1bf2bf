"""Declares each operation of the API once, on the struct of its request.

    @operation("GET", "/v1/spaces/{space}/snapshots/{snapshot}", Role.READ, Snapshot)
    class GetSnapshot(Request, kw_only=True): ...

The client's calls are derived from it, and so are the node's routes, type checks, stream operations and OpenAPI
document. So they can't disagree. Members are strict where they are decoded: nothing unknown, no wrong type. Binary
members are bytes: base64 in JSON, bin in msgpack. Defaults are not sent, so that an older node gets no member that it
does not know.
"""

from __future__ import annotations

import enum
import re
from collections.abc import Callable
from dataclasses import dataclass
from functools import cached_property
from types import UnionType
from typing import Annotated, Any, ClassVar, Final, Literal, TypeVar, get_args, get_origin

import msgspec
from msgspec import UNSET, Meta, UnsetType

JSON_BYTES_MAX: Final = 2 * 1024 * 1024
DATA_BYTES_MAX: Final = 1024 * 1024
TX_BYTES_MAX: Final = 64 * 1024 * 1024
TX_RANGES_MAX: Final = 16_384
READ_PAGES_BYTES_MAX: Final = 1024 * 1024
STREAM_OPEN_MAX: Final = 1024
TRACEPARENT: Final = "traceparent"
"""On a stream no operation, but the W3C trace contexts of requests in the same message, by their numbers."""
STREAM_MESSAGE_BYTES_MAX: Final = 4 * 1024 * 1024
HEADER_BYTES_MAX: Final = 8 * 1024
# Most items of a list in a request. A longer one is refused by its announced length, before millions of small objects
# are decoded on the loop. 64 MiB have 16,384 pages.
LISTED_MAX: Final = 65_536

Natural = Annotated[int, Meta(ge=0, le=2**63 - 1)]
Positive = Annotated[int, Meta(ge=1, le=2**63 - 1)]
# The end of the text in Python and in JSON Schema alike: `$` lets a trailing newline through, `\Z` is unknown to ECMA.
REST: Final = "{key}"  # in a path: all that is left of it, slashes too
END: Final = r"(?![\s\S])"
_NAME: Final = r"[A-Za-z0-9][A-Za-z0-9._-]{0,127}"
_SPACE_NAME: Final = r"[A-Za-z0-9~][A-Za-z0-9._:~-]{0,127}"
_REFERENCE: Final = r"[1-9][0-9]{0,17}|@[\s\S]{1,128}"
_RECEIVING: Final = r"\.receive-[0-9a-f]{32}"  # name of a space that receives a stream, see files/hidden_spaces.py
_HOST: Final = r"(?:\[[0-9A-Fa-f:.]{2,45}\]|[A-Za-z0-9](?:[A-Za-z0-9._-]{0,251}[A-Za-z0-9])?)"
HOLDER: Final = (
    "Lastgood-Holder"  # a header of the stream: the process that it belongs to, under which it holds updates
)
CLUSTER: Final = "Lastgood-Cluster"
"""A header: which cluster a client works with, as a node has told it. `?`: that is not known yet."""
NODE: Final = "Lastgood-Node"
"""A header of answers to requests with CLUSTER: the node's id, and the last term in which it may have been led."""
FLEET: Final = "Lastgood-Fleet"
"""A header of the stream, from nodes of a fleet: index of its map, the key FLEET_MAP. `?`: that is not known yet."""
FLEET_KEYS: Final = "fleet/"
FLEET_MAP: Final = "fleet/map"
APPLIED_KEYS: Final = "applied/route/"
"""Prefix of the keys in which `lastgood apply` notes the file that it last applied to each route."""
FLEET_STEP: Final = "fleet-step-"
"""Idempotency keys `fleet-step-NUMBER-…` mark one cluster's part of a step over a fleet. The prefix may be without
spaces in that cluster, and a rollback names its undo `before-rollback-fleet-NUMBER`, as in all other clusters."""
HOLDER_PATTERN: Final = f"^{_NAME}{END}"


class Names(enum.Enum):
    """Marks a field that names data. A restricted token must allow a prefix of the field's value."""

    SPACE = enum.auto()
    SPACES = enum.auto()  # by a prefix
    KEYS = enum.auto()  # one, or by a prefix
    ROUTE = enum.auto()


SpaceName = Annotated[str, Meta(pattern=f"^(?:{_SPACE_NAME}|{_RECEIVING}){END}"), Names.SPACE]
SpacePrefix = Annotated[str, Meta(max_length=512), Names.SPACES]
KeyName = Annotated[str, Names.KEYS]
KeyPrefix = Annotated[str, Meta(max_length=512), Names.KEYS]  # no key is longer
ServiceName = Annotated[str, Meta(pattern=f"^(?:{_NAME}|{_RECEIVING}){END}"), Names.ROUTE]
Holder = Annotated[str, Meta(pattern=HOLDER_PATTERN)]
SnapshotRef = Annotated[str, Meta(pattern=f"^(?:{_REFERENCE}){END}")]
SnapshotOrLive = Annotated[str, Meta(pattern=f"^(?:live|{_REFERENCE}){END}")]
IdempotencyKey = Annotated[str, Meta(pattern=r"^[\x21-\x7e]{1,128}" + END)]
MemberId = Annotated[str, Meta(pattern=r"^[A-Za-z0-9][A-Za-z0-9._-]{0,63}" + END)]
Address = Annotated[str, Meta(pattern=f"^{_HOST}:[0-9]{{1,5}}{END}")]
Url = Annotated[str, Meta(pattern=f"^https?://{_HOST}(?::[0-9]{{1,5}})?{END}")]
Label = Annotated[str, Meta(min_length=1, max_length=128)]
Moment = Annotated[str, Meta(min_length=1, max_length=192)]  # docs/rollback.md, "Moments"
Reason = Annotated[str, Meta(max_length=1024)]
Notice = str | UnsetType  # labelled snapshots that this request pushed out, and how to keep one; left out if none
TtlS = Annotated[float, Meta(ge=1, le=1e9)]
Limit = Annotated[int, Meta(ge=1, le=1000)]
Consistency = Literal["linearizable", "stale"]

# Place of these members in HTTP. Session numbers exist only on the stream, and `sse` comes from `Accept`.
HEADERS: Final = {
    "idempotency_key": "Idempotency-Key",
    "range": "Range",
    "if_match": "If-Match",
    "if_none_match": "If-None-Match",
    "last_event_id": "Last-Event-ID",
}
HIDDEN: Final = frozenset({"session", "seq", "ack", "sse", "by", "author", "made_from", "within"})

READ: Final = ("no_leader", "installing", "unknown_outcome")
CHANGE: Final = ("gone", "unsupported_media_type", "idempotency_conflict", "skipped", *READ, "storage_full")

Body = Literal["none", "json", "tx", "value", "raw"]  # value: any JSON, not validated
# consul: JSON as Consul writes it, and plain-text errors
Content = Literal["json", "value", "consul", "bytes", "text", "events", "nothing", "websocket"]
# What a token that is limited to prefixes may do with an operation:
#   anyone      it names no data
#   named       it must name something, and all its names must be the token's
#   update      also all that the update `id` covers must be the token's
#   filtered    the answer has only what is the token's
#   translated  the request that it becomes is judged
#   closed      nothing, as for an operation that does not say
Reaches = Literal["anyone", "named", "update", "filtered", "translated", "closed"]
R = TypeVar("R", bound="type[Request]")


def one_of(*values: str) -> Meta:
    """The known values of a text in an answer. For the document only: a newer node may know more."""
    return Meta(extra_json_schema={"enum": list(values)})


class Role(enum.IntEnum):
    """Permissions of a token. A higher role includes the lower ones; NOBODY may access only the probes."""

    NOBODY = 0
    READ = 1
    WRITE = 2
    ADMIN = 3


class Request(msgspec.Struct, omit_defaults=True, forbid_unknown_fields=True, kw_only=True):
    """Base of all requests: path, query, header and body members together."""

    operation: ClassVar[Operation]


class Question(Request, kw_only=True):
    """A read-only request, which a node may also serve from its local state."""

    consistency: Consistency = "linearizable"


class SpaceQuestion(Question, kw_only=True):
    """A read-only request for one space."""

    space: SpaceName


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
    """Base of requests without members."""


@dataclass(frozen=True, eq=False)
class Operation:
    """An API operation. `answer` is the response type or None; `statuses` are its success codes, the usual first.

    `errors` lists error codes in addition to those implied by the request's fields.
    """

    id: str
    method: str
    path: str
    role: Role
    args: type[Request]
    answer: Any
    statuses: tuple[int, ...]
    content: Content
    body: Body
    own_errors: tuple[str, ...]
    reach: Reaches | None

    @cached_property
    def members(self) -> tuple[str, ...]:
        """Names of the members that HTTP requests have."""
        return tuple(name for name in self.args.__struct_encode_fields__ if name not in HIDDEN)

    @cached_property
    def headers(self) -> dict[str, str]:
        """Members that are headers, with their names."""
        return {name: HEADERS[name] for name in self.members if name in HEADERS}

    @cached_property
    def query(self) -> tuple[str, ...]:
        """Members in the query: all where there is no JSON body, else the epoch."""
        path = re.findall(r"{(\w+)}", self.path)
        others = {*path, *self.headers, *self.families}
        rest = [name for name in self.members if name not in others]
        if self.body in ("json", "tx"):
            return ("epoch",) if "epoch" in rest else ()
        return tuple(name for name in rest if name != "data")

    @cached_property
    def families(self) -> frozenset[str]:
        """Members that are many parameters in the query: `attr` has those that begin with `attr.`."""
        return frozenset(
            field.encode_name for field in msgspec.structs.fields(self.args) if field.type == dict[str, str]
        )

    @cached_property
    def errors(self) -> tuple[str, ...]:
        """Codes that it may answer, beside those that any operation may."""
        follow = {
            "not_found": "{space}" in self.path,
            "idempotency_conflict": "idempotency_key" in self.members and not self.changing,
            "stale_epoch": "epoch" in self.members,
            "precondition_failed": "if_match" in self.members,
            "precondition_required": "if_match" in self.members and self.changing and self.body != "none",
            "range_not_satisfiable": "range" in self.members,
            "unsupported_media_type": self.body != "none",
        }
        shared = CHANGE if self.changing else READ if "consistency" in self.members else ()
        return tuple(dict.fromkeys((*(code for code, does in follow.items() if does), *self.own_errors, *shared)))

    @cached_property
    def changing(self) -> bool:
        """True for an operation that takes an Idempotency-Key."""
        return issubclass(self.args, Seated)

    @property
    def accountable(self) -> bool:
        """True if nodes log the operation with its author."""
        return self.role is Role.ADMIN or issubclass(self.args, Accountable)

    @property
    def authored(self) -> bool:
        """True if nodes record the author of the operation."""
        return self.accountable or self.changing

    @property
    def as_it_came(self) -> bool:
        """The HTTP body is the member `data`."""
        return self.body in ("raw", "value")

    @property
    def stream(self) -> bool:
        """Offered on /v1/stream."""
        only_http = self.body == "value" or self.content in ("value", "consul", "websocket")
        return self.path.startswith("/v1/") and not only_http

    @property
    def paged(self) -> bool:
        """Answers may carry Link rel=next."""
        return get_origin(self.answer) is list and "limit" in self.members

    @property
    def summary(self) -> str:
        return (self.args.__doc__ or "").partition("\n")[0]

    @cached_property
    def answers(self) -> tuple[Any, ...]:
        """The types that the body may have."""
        if self.answer is None:
            return ()
        return get_args(self.answer) if isinstance(self.answer, UnionType) else (self.answer,)

    @cached_property
    def decode(self) -> Callable[[Any], Any]:
        """From msgpack, as the stream has it, to the first of `answers`."""
        return msgspec.msgpack.Decoder(self.answers[0]).decode if self.answers else _nothing


def _nothing(_body: Any) -> None:
    """A 204."""


OPERATIONS: Final[list[Operation]] = []
"""All that there are, once `lastgood.api` is imported."""


def operation(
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
    """Declares the operation that a struct asks for. `id`: the struct's name by default, with a small letter.

    Its docstring begins with what the operation does, in one sentence, and tells what its members mean, where
    `meanings.py` does not. Without `body`: JSON where the method has one, raw
    bytes where they are a member `data`.
    """

    def declare(args: R) -> R:
        if body is not None:
            sent = body
        elif method not in ("POST", "PUT", "PATCH") or issubclass(args, Nothing):
            sent = "none"
        else:
            sent = "raw" if "data" in args.__struct_fields__ else "json"
        args.operation = Operation(
            id=id or args.__name__[0].lower() + args.__name__[1:],
            method=method,
            path=path,
            role=role,
            args=args,
            answer=answer,
            statuses=status if isinstance(status, tuple) else (status,),
            content="nothing" if status == 204 else content,
            body=sent,
            own_errors=errors,
            reach=reach,
        )
        OPERATIONS.append(args.operation)
        return args

    return declare
