"""The state that a space holds, as JSON: for programs without this library, and for operators."""

from __future__ import annotations

from typing import Annotated, Any, Final

import msgspec
from msgspec import UNSET, Meta, Struct, UnsetType

from lastgood.api.operation import (
    Limit,
    Moment,
    Natural,
    Question,
    Role,
    Seated,
    SpaceName,
    SpacePrefix,
    SpaceQuestion,
    operation,
)
from lastgood.api.spaces import SPACE, Written

PAST: Final = ("outside_window", "storage_full", "unsupported_media_type")


@operation("GET", f"{SPACE}/state", Role.READ, Any, *PAST, status=(200, 304), content="value", reach="named")
class GetState(SpaceQuestion, kw_only=True):
    """Returns the state that was saved in a space, or a part of it.

    at: The moment: a time (RFC 3339), a snapshot's id, `@label`, `lvc:N` or `update:LABEL`; without it, now.
    path: The part, as a JSON pointer like `/players/3/gold`; without it, the whole state.
    """

    at: Moment | None = None
    path: str = ""
    if_none_match: str | None = None


@operation("PUT", f"{SPACE}/state", Role.WRITE, Written, "conflict", body="value", reach="named")
class PutState(Seated, kw_only=True):
    """Makes any JSON value the state of a space; only pages that differ are written.

    data: The new state, any JSON value.
    tx_id: A name for this save, which `GET …/moment` shows. If it is a UUID or 32 hex digits, a repeat with the same
        `If-Match` and state gets the first answer.
    """

    space: SpaceName
    data: bytes
    epoch: Natural | None = None
    if_match: str | None = None
    owner: Natural | UnsetType = UNSET
    tx_id: Annotated[str, Meta(min_length=1, max_length=128)] | None = None


class FieldChange(Struct, frozen=True):
    """A field that differs.

    path: JSON pointer of the field.
    before: Its value at the first moment, left out where it was not there.
    after: Its value at the second moment, left out where it was not there.
    item_path: The path with list items named by a field (`/inv/id=sword-9`), which finds them at any index. Absent if
        it has no such item.
    """

    path: str
    before: Any = UNSET
    after: Any = UNSET
    item_path: str | UnsetType = UNSET


class StateDiff(Struct, frozen=True):
    """Fields that differ between two moments, in their order.

    changes: The fields.
    more: Whether there are more than were asked for.
    """

    changes: list[FieldChange]
    more: bool


@operation("GET", f"{SPACE}/state/diff", Role.READ, StateDiff, *PAST, content="value", reach="named")
class DiffState(SpaceQuestion, kw_only=True):
    """Returns the fields of a state that differ between two moments.

    from: The first moment: a time (RFC 3339), a snapshot's id, `@label`, `lvc:N`, `update:LABEL` or `live`.
    to: The second moment, in the same form.
    """

    from_: Moment = msgspec.field(name="from")
    to: Moment = "live"
    limit: Limit = 100


class ChangedSpace(Struct, frozen=True):
    """A space that was changed within some time.

    count: Number of changes that were made.
    changes: Some of the fields that differ between the beginning and the end of that time. Only of the first spaces.
    more: Whether more fields differ.
    deleted: Whether it was deleted within that time. Another space may have its name now.
    restored: Whether it was restored within that time, after a deletion before it.
    """

    space: str
    count: int
    changes: list[FieldChange] = []
    more: bool = False
    deleted: bool = False
    restored: bool = False


class ChangedBy(Struct, frozen=True):
    """Changes that one program made in many spaces within some time.

    by: Name of its token, null if there was none or it is not known any more.
    program: Name of the program, null if it is not known any more.
    count: Number of changes that it made.
    spaces: Number of spaces that it made them in.
    example: One of these, with fields that it has changed there.
    first: Time of its first change within that time (RFC 3339), null if that is not known any more.
    last: Time of its last one.
    """

    by: str | None
    program: str | None
    count: int
    spaces: int
    example: ChangedSpace
    first: str | None = None
    last: str | None = None


class Changes(Struct, frozen=True):
    """Changes of many spaces within some time.

    count: Number of changes that were made, in all.
    changed: Number of spaces that were changed, deleted or restored.
    seen: Number of spaces that were looked at.
    spaces: The first 1,000 of those: deleted ones first, then the one with most changes.
    authors: Authors of the changes in the first 10,000 of these spaces, the most active first. With `changed_by`: those
        that it matches in all spaces, and an entry without names for changes whose author is not known any more.
    deleted: Number of spaces that were deleted, as far as they can still be restored.
    other_authors: With `changed_by`: up to 1,000 other programs and tokens that have changed these spaces since.
    """

    count: int
    changed: int
    seen: int
    spaces: list[ChangedSpace]
    authors: list[ChangedBy]
    deleted: int = 0
    other_authors: list[str] | UnsetType = UNSET


@operation(
    "GET", "/v1/changes", Role.READ, Changes, "not_found", "outside_window", "unsupported_media_type", reach="named"
)
class GetChanges(Question, kw_only=True):
    """Tells which spaces were changed within some time, how often, and some of what differs.

    prefix: All spaces whose names begin with this.
    since: Beginning of that time (RFC 3339).
    until: End of that time (RFC 3339); without it, now.
    limit: Number of spaces of which fields are compared.
    changed_by: Only changes by this program or token. Fields are compared from its first change to its last.
    """

    prefix: SpacePrefix = ""
    since: Moment
    until: Moment | None = None
    limit: Limit = 20
    changed_by: Annotated[str, Meta(min_length=1, max_length=256)] | UnsetType = UNSET


class FieldValue(Struct, frozen=True):
    """A value that a field of a state has had.

    lvc: Version that brought it; where not every version is kept, the first one that has it.
    at: When that came (RFC 3339), null for the oldest state that is kept: the field may have had the value before.
    value: The value, left out where the field was not there.
    tx_id: Name of the transaction, null if it is not known any more, or if the space was rolled back.
    by: Name of the token that it was made with, null if there was none or it is not known any more.
    program: Name of the program that made it, null if it is not known any more.
    address: Address of that program, null if it is not known any more.

    >>> first, second = await room.save({"gold": 17}), await room.save({"gold": -1})
    >>> [one.value async for one in room.log("gold")]
    [-1, 17]
    """

    lvc: int
    at: str | None
    value: Any = UNSET
    tx_id: str | None = None
    by: str | None = None
    program: str | None = None
    address: str | None = None


class FieldLog(Struct, frozen=True):
    """Values that a field has had, newest first.

    values: The values.
    next: Version to go on from with `from=lvc:N`, null if there are no older states. There may be more without a value
        in this answer.
    anchor: Pass this on together with `from=lvc:N`. Absent unless the path leads through a list.
    """

    values: list[FieldValue]
    next: int | None
    anchor: int | UnsetType = UNSET


@operation("GET", f"{SPACE}/state/log", Role.READ, FieldLog, *PAST, content="value", reach="named")
class LogState(SpaceQuestion, kw_only=True):
    """Returns the values that a field of a state has had, newest first, as far as the space can be read.

    path: The field as a JSON pointer, `/players/3/gold`, or a row of a database: `/table/key`, `/table/key/column`.
    from: The moment to look back from: a time (RFC 3339), a snapshot's id, `@label`, `lvc:N` or `update:LABEL`.
    anchor: Version in which the indexes of the path name items of lists; by default that of `from`. The log follows
        these items wherever they were.
    after: End at this version: list only the values that later ones brought.
    """

    path: str = ""
    from_: Moment = msgspec.field(name="from", default="live")
    limit: Limit = 100
    anchor: Natural | UnsetType = UNSET
    after: Natural | None = None


# ------------------------------------------------------------------
# SQL on the database that a space holds, for programs without SQLite and for operators.

QUERY_CHARS_MAX: Final = 100_000
Scalar = str | int | float | bool | None


class Rows(Struct, frozen=True):
    """Result of a query.

    columns: Names of the columns.
    rows: The rows, each a list of values; blobs are base64.
    more: Whether there are more rows than the answer may have.
    took_ms: Milliseconds that the query took.
    """

    columns: list[str]
    rows: list[list[Any]]
    more: bool
    lvc: int
    took_ms: float


@operation("POST", f"{SPACE}/sql", Role.READ, Rows, *PAST, "too_large", content="value", reach="named")
class PostSql(SpaceQuestion, kw_only=True):
    """Runs one read-only SQL statement on the SQLite database in a space.

    query: The statement. It may take 10 s and 512 MiB of memory.
    params: Values for its parameters: a list, or an object for named ones.
    at: The moment: a time (RFC 3339), a snapshot's id, `@label`, `lvc:N` or `update:LABEL`; without it, now.
    limit: The most rows to return; an answer has at most 8 MiB.
    """

    query: Annotated[str, Meta(min_length=1, max_length=QUERY_CHARS_MAX)]
    params: list[Scalar] | dict[str, Scalar] = msgspec.field(default_factory=list)
    at: Moment | None = None
    limit: Limit = 100
