"""Requests and responses for updates, which roll back one or several spaces unless they are confirmed in time.

`operation.py` defines the base classes (`Question` is a read, `Accountable` is a logged change) and `reach`, the access
of restricted tokens.
"""

from typing import Annotated, Literal

from msgspec import UNSET, Meta, Struct, UnsetType, field

from lastgood.api.keys import KEY_STEPS_MAX, KeyStep
from lastgood.api.operation import (
    Accountable,
    Holder,
    Label,
    Limit,
    LostS,
    Names,
    Natural,
    Notice,
    Positive,
    Question,
    Reason,
    Request,
    Role,
    SpaceName,
    SpacePrefix,
    one_of,
    operation,
)
from lastgood.api.rollbacks import RolledBack, Writer
from lastgood.api.spaces import SPACE

DeadlineS = Annotated[float, Meta(ge=0.01, le=604_800)]  # The authoritative bounds are in node/apply/updates.py.


class UpdateHolder(Struct, frozen=True, forbid_unknown_fields=True):
    """The process that keeps an update open. The update is aborted after `lost_s` without a heartbeat.

    The process sends heartbeats with `POST …/hold`, or keeps a stream open with the header `Lastgood-Holder: <id>`.
    After a node failure or a leader change, it gets another 15 s to reach a working node.

    id: Name of the process. Use a new random one at each start.
    lost_s: Seconds without a heartbeat after which the update is rolled back.
    """

    id: Holder
    lost_s: LostS = 1.0


class UpdatePart(Struct, frozen=True):
    """One space of an update, with its snapshot and the result of any rollback.

    snapshot: ID of the snapshot that was taken before the update.
    rollback: Result of the rollback, or null if the space was not rolled back.

    >>> update = await store.updates.open([room.name], label="v2", deadline_s=60)
    >>> update.spaces[0].space == room.name
    True
    >>> (await store.updates.abort(update)).spaces[0].rollback.verified
    True
    """

    space: str
    uid: int
    snapshot: int
    rollback: RolledBack | None = None


class Update(Struct, frozen=True):
    """An update that must be confirmed, or the cluster rolls it back.

    label: Name of the update.
    state: `expired`: the deadline passed without a confirmation, so the cluster rolled back.
    opened: When it was opened (RFC 3339).
    deadline: When the cluster rolls it back unless it is confirmed (RFC 3339).
    spaces: What happened to each of its spaces.
    space: Name of its only space, null when there are several.
    snapshot: ID of the snapshot before the update; null when there are several spaces.
    rollback: Result of the rollback; null if there was none or the update covers several spaces.
    ended: When it was confirmed or rolled back (RFC 3339), null while it is open.
    keys: Prefix of the keys that are rolled back with the spaces, or null.
    prefix: Name prefix of the spaces covered. Absent if the spaces were listed by name.
    count: Number of its spaces, if there are more than 1,024. Then `spaces` is empty.
    touched: Number of spaces changed since the update was opened. Absent if the spaces were listed by name.
    made: Number of spaces created under `prefix` since the update was opened. Its rollback deletes them, unless a
        disk is full.
    epoch: Epoch of the spaces after the rollback, if `spaces` is empty.
    reason: Reason for the rollback. An open update that was extended by the maximum deadline reports `waits for a
        decision`.
    writers: For an aborted update, the connected clients that recently wrote to its spaces. Absent if there are none.
    replaced_ttls: For up to 100 spaces whose deadline the rollback changed, the TTL that was left before it, or
        `never`. An undo must set these again.

    >>> update = await store.updates.open([room.name], label="v2", deadline_s=60)
    >>> update.state, (await store.updates.confirm(update)).state
    ('open', 'confirmed')
    """

    id: int
    label: str
    state: Annotated[str, one_of("open", "confirmed", "aborted", "expired")]
    opened: str
    deadline: str
    spaces: list[UpdatePart]
    space: str | None = None
    snapshot: int | None = None
    rollback: RolledBack | None = None
    ended: str | None = None
    reason: str | None = None
    holder: UpdateHolder | None = None
    keys: str | None = None
    notice: Notice = UNSET
    writers: list[Writer] | UnsetType = UNSET
    prefix: str | UnsetType = UNSET
    count: int | UnsetType = UNSET
    touched: int | UnsetType = UNSET
    made: int | UnsetType = UNSET
    epoch: int | UnsetType = UNSET
    replaced_ttls: dict[str, str] | UnsetType = UNSET


@operation("POST", f"{SPACE}/updates", Role.WRITE, Update, "update_in_progress", status=201, reach="named")
class OpenUpdate(Accountable, kw_only=True):
    """Opens an update of a space: unless it is confirmed in time, the cluster rolls the space back.

    label: Name of the update and of the snapshot that is taken first.
    owner: Token of the space's lock, which must be current. The lock's next acquisition aborts the update.
    """

    space: SpaceName
    label: Label
    deadline_s: DeadlineS
    epoch: Natural | None = None
    holder: UpdateHolder | UnsetType = UNSET
    owner: Positive | UnsetType = UNSET


@operation("POST", "/v1/updates", Role.WRITE, Update, "not_found", "update_in_progress", status=201, reach="named")
class OpenUpdates(Accountable, kw_only=True):
    """Opens one update of several spaces, which are all confirmed or all rolled back.

    label: Name of the update and of the snapshots that are taken first.
    keys: Also roll back keys with this prefix. If set, the update may start without any spaces.
    owners: Tokens of the locks of its spaces, by name. They must be current. The next acquisition of one of them
        aborts the update.
    """

    spaces: Annotated[list[SpaceName], Meta(min_length=1, max_length=1_024)] | None = None
    prefix: SpacePrefix | None = None
    label: Label
    deadline_s: DeadlineS
    holder: UpdateHolder | UnsetType = UNSET
    keys: Annotated[str, Meta(min_length=1, max_length=511), Names.KEYS] | UnsetType = UNSET
    owners: dict[SpaceName, Positive] | UnsetType = UNSET


@operation("GET", "/v1/updates", Role.READ, list[Update], reach="filtered")
class ListUpdates(Question, kw_only=True):
    """Lists the updates, newest first.

    state: Return only open updates.
    shared: For a limited token, also return the updates that cover other data in addition to its spaces, without the
        fields that describe that data. The token cannot end them.
    """

    limit: Limit = 100
    before: Positive | None = None
    state: Literal["open"] | UnsetType = UNSET
    shared: bool | UnsetType = UNSET


@operation("GET", f"{SPACE}/updates", Role.READ, list[Update], reach="named")
class ListSpaceUpdates(ListUpdates, kw_only=True):
    """Lists the updates of a space, newest first."""

    space: SpaceName
    uid: Natural | None = None


@operation("GET", "/v1/updates/{id}", Role.READ, Update, "not_found", reach="update")
class GetUpdate(Question, kw_only=True):
    """Returns one update."""

    id: Positive


@operation("GET", "/v1/updates/{id}/spaces", Role.READ, list[UpdatePart], "not_found", reach="update")
class ListUpdateSpaces(Question, kw_only=True):
    """Lists an update's spaces that have a pre-update snapshot. For a large update, these are the changed spaces.

    from: Offset of the first result.
    """

    id: Positive
    from_: Natural = field(name="from", default=0)
    limit: Limit = 100


@operation("GET", f"{SPACE}/updates/{{id}}", Role.READ, Update, reach="update")
class GetSpaceUpdate(GetUpdate, kw_only=True):
    """Returns one update of a space."""

    space: SpaceName
    uid: Natural | None = None


@operation(
    "POST", "/v1/updates/{id}/extend", Role.WRITE, Update, "not_found", "conflict", "update_in_progress", reach="update"
)
class ExtendUpdate(Accountable, kw_only=True):
    """Adds spaces to an open update and extends its deadline.

    spaces: Spaces to add. Those that the update covers already are skipped.
    deadline_s: Seconds from now until the cluster rolls the update back. The deadline is never shortened.
    prefix: Instead of `spaces`, add `percent` of the spaces with this prefix. They always get new epochs.
    percent: Percentage of spaces to add. A higher percentage includes all spaces of a lower one.
    fence: Give these spaces new epochs, so that writes with the old ones are refused.
    steps: Changes of keys, applied atomically with the extension.
    """

    id: Positive
    spaces: Annotated[list[SpaceName], Meta(max_length=1_024)] = field(default_factory=list)
    deadline_s: DeadlineS
    fence: bool = False
    steps: Annotated[list[KeyStep], Meta(max_length=KEY_STEPS_MAX)] = field(default_factory=list)
    reason: Reason | None = None
    prefix: SpacePrefix | UnsetType = UNSET
    percent: Annotated[float, Meta(ge=0, le=100)] = 100


@operation("POST", "/v1/updates/{id}/confirm", Role.WRITE, Update, "not_found", "conflict", reach="update")
class ConfirmUpdate(Accountable, kw_only=True):
    """Confirms an update for all of its spaces. The operation is idempotent."""

    id: Positive


@operation("POST", f"{SPACE}/updates/{{id}}/confirm", Role.WRITE, Update, "conflict", reach="update")
class ConfirmSpaceUpdate(ConfirmUpdate, kw_only=True):
    """Confirms an update of this space for all spaces that it covers. The operation is idempotent."""

    space: SpaceName
    epoch: Natural | None = None


@operation("POST", "/v1/updates/{id}/hold", Role.WRITE, Update, "not_found", "conflict", "no_leader", reach="update")
class HoldUpdate(Request, kw_only=True):
    """Sends a heartbeat for the holder of an open update. Call it at intervals shorter than `lost_s`."""

    id: Positive


@operation("POST", f"{SPACE}/updates/{{id}}/hold", Role.WRITE, Update, "conflict", "no_leader", reach="update")
class HoldSpaceUpdate(HoldUpdate, kw_only=True):
    """Sends the holder's heartbeat for an open update of this space."""

    space: SpaceName


@operation("POST", "/v1/updates/{id}/abort", Role.WRITE, Update, "not_found", "conflict", reach="update")
class AbortUpdate(Accountable, kw_only=True):
    """Aborts an update and rolls back all of its spaces."""

    id: Positive
    reason: Reason | None = None


@operation("POST", f"{SPACE}/updates/{{id}}/abort", Role.WRITE, Update, "conflict", reach="update")
class AbortSpaceUpdate(AbortUpdate, kw_only=True):
    """Aborts an update of this space and rolls back all spaces that it covers."""

    space: SpaceName
    epoch: Natural | None = None
