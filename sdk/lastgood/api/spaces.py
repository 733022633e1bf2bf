"""Spaces and their bytes: requests and answers."""

from __future__ import annotations

from typing import Annotated, Final, Literal

import msgspec
from msgspec import UNSET, Meta, Struct, UnsetType

from lastgood.api.operation import (
    LISTED_MAX,
    Accountable,
    Holder,
    Label,
    Limit,
    Moment,
    Natural,
    Notice,
    Positive,
    Question,
    Request,
    Role,
    Seated,
    SpaceName,
    SpacePrefix,
    SpaceQuestion,
    TtlS,
    one_of,
    operation,
)

SPACE: Final = "/v1/spaces/{space}"
WAIT_S_MAX: Final = 60.0
PageSize = Literal[4096, 8192, 16384, 32768, 65536]

# ---------------------------------------------------------------- spaces


class Policy(Request, kw_only=True):
    """When snapshots are due, how long things are kept, and whether writes need a condition. A setting that is left
    out gets the server's default, and is not compared with an existing space.

    >>> small = await store.space("small-ring", create=True, policy=lastgood.Policy(ring=4))
    >>> (await small.info()).policy.ring
    4
    >>> await small.delete()
    """

    dirty_ratio: Annotated[float, Meta(gt=0, le=1)] | None = None
    dirty_pages_min: Natural | None = None
    lvc_delta: Positive | None = None
    interval_s: Annotated[float, Meta(ge=0, le=1e9)] | None = None
    ring: Annotated[int, Meta(ge=1, le=65536)] | None = None
    ttl_s: TtlS | UnsetType | None = UNSET  # null: for ever
    undo_bytes: Natural | None = None
    labelled: Annotated[int, Meta(ge=1, le=65536)] | None = None
    conditional: bool | None = None


class PolicyState(Struct, frozen=True):
    """The policy in force.

    >>> (await room.info()).policy.ring
    16
    """

    dirty_ratio: float = 0.15
    dirty_pages_min: int = 16
    lvc_delta: int = 10_000
    interval_s: float = 0
    ring: int = 16
    ttl_s: float | None = None
    undo_bytes: int = 67_108_864
    labelled: int = 64
    conditional: bool = False


class SpaceInfo(Struct, frozen=True):
    """A space at one moment.

    name: Name of the space.
    pages: Pages that hold something.
    state: `updating` while an update waits for its confirmation, `rolling_back` during a rollback.
    dirty_pages: Pages that changed since the last snapshot.
    baseline_dirty_pages: Pages that changed since the last full or hybrid snapshot.
    dirty_ratio: `baseline_dirty_pages` as a share of `pages`.
    baseline: Id of the last full or hybrid snapshot, null if there is none.
    last_snapshot: Id of the newest snapshot, null if there is none.
    undo_from_lvc: Oldest version that the space can roll back to without a snapshot.
    owner: Number of the owner, the only client that may write; null if there is none.

    >>> written = await room.write(0, b"ten bytes.")
    >>> now = await room.info()
    >>> now.size, now.lvc, now.state
    (10, 1, 'active')
    """

    name: str
    uid: int
    page_size: int
    size: int
    pages: int
    lvc: int
    epoch: int
    state: Annotated[str, one_of("active", "updating", "rolling_back")]
    dirty_pages: int
    baseline_dirty_pages: int
    dirty_ratio: float
    baseline: int | None
    last_snapshot: int | None
    undo_from_lvc: int
    policy: PolicyState
    created: str
    max_pages: int | None = None
    owner: int | None = None
    notice: Notice = UNSET


class Fork(Request, kw_only=True):
    """Another space as it was.

    snapshot: The snapshot's id or `@label`, or another moment: a time (RFC 3339), `lvc:N` or `update:LABEL`.
    """

    space: SpaceName
    snapshot: Positive | Moment


@operation("PUT", SPACE, Role.WRITE, SpaceInfo, "conflict", status=(201, 200), reach="named")
class PutSpace(Seated, kw_only=True):
    """Creates a space, or answers with the one that exists if it has the same settings.

    from: Begin with the content of this snapshot.
    label: Take a first snapshot of that content in the same step, with this name.
    """

    space: SpaceName
    page_size: PageSize | None = None
    max_pages: Positive | None = None
    policy: Policy | None = None
    from_: Fork | None = msgspec.field(name="from", default=None)
    label: Label | None = None


@operation("PATCH", SPACE, Role.WRITE, SpaceInfo, reach="named")
class PatchSpace(Accountable, kw_only=True):
    """Changes a space's policy; settings that are left out keep their values."""

    space: SpaceName
    policy: Policy
    epoch: Natural | None = None


@operation("GET", "/v1/spaces", Role.READ, list[SpaceInfo], reach="named")
class ListSpaces(Question, kw_only=True):
    """Lists the spaces in order of their names.

    after: Return only spaces whose names come after this one.
    prefix: Return only spaces whose names begin with this.
    """

    limit: Limit = 100
    after: str | None = None
    prefix: SpacePrefix | None = None


class ListedSpace(Struct, frozen=True):
    """A space as a list shows it.

    name: Name of the space.
    state: `updating` while an update waits for its confirmation, `rolling_back` during a rollback.
    size: Length of its content in bytes.
    undo_from_lvc: Oldest version that the space can roll back to without a snapshot.
    last_snapshot: Id of the newest snapshot, null if there is none.
    changed: When it was changed last (RFC 3339), null if it never was or that is not kept.

    >>> (listed,) = (await store.browse(room.name)).spaces
    >>> listed.lvc, listed.changed
    (0, None)
    """

    name: str
    state: Annotated[str, one_of("active", "updating", "rolling_back")]
    size: int
    lvc: int
    undo_from_lvc: int
    last_snapshot: int | None
    created: str
    changed: str | None


class SpacesFound(Struct, frozen=True):
    """One page of the spaces that match a search.

    count: How many there are.
    spaces: The requested page, sorted.

    >>> written = await room.write(0, b"new")
    >>> found = await store.browse(sort="changed", limit=1)
    >>> found.count > 0, found.spaces[0].name == room.name
    (True, True)
    """

    count: int
    spaces: list[ListedSpace]


@operation("GET", "/v1/catalogue", Role.READ, SpacesFound, reach="closed")
class BrowseSpaces(Question, kw_only=True):
    """Lists spaces in an order of your choice, and tells how many there are.

    Sorted by size or change, only the first 1,000 are available. With many spaces the order may be a few seconds old.

    contains: Return only spaces whose names have this in them.
    sort: By `name`; or the largest first (`size`), or the most recently changed first (`changed`).
    from: Place of the first one.
    only: `misplaced`: in a fleet, only spaces of this cluster that belong in another one.
    """

    contains: str = ""
    sort: Literal["name", "size", "changed"] = "name"
    from_: Natural = msgspec.field(name="from", default=0)
    limit: Limit = 100
    only: Literal["misplaced"] | None = None


class DeletedSpace(Struct, frozen=True):
    """A space that was deleted and can be restored.

    name: Name that the space had.
    size: Length of its content in bytes.
    deleted: When it was deleted (RFC 3339).
    until: When it is removed for good (RFC 3339); earlier if the disk space is needed.
    update: Id of the update whose end deleted it, null if a client deleted it.
    held_by: Id of the open update that brings it back unless it is confirmed, null if there is none.
    undo: If a rollback of many spaces deleted it, the label that undoes that one, as long as it is kept.

    >>> await room.delete()
    >>> [one.name == room.name async for one in store.deleted_spaces(room.name)]
    [True]
    >>> back = await store.restore_space(room.name)
    >>> (await back.info()).uid == room.uid
    True
    """

    name: str
    uid: int
    size: int
    deleted: str
    until: str
    update: int | None = None
    held_by: int | None = None
    undo: str | None = None


@operation("GET", "/v1/deleted", Role.READ, list[DeletedSpace], reach="named")
class ListDeletedSpaces(Question, kw_only=True):
    """Lists the spaces that were deleted and can be restored, newest first.

    prefix: Return only spaces whose names begin with this.
    from: Place of the first one.
    uid: Return only the space with this uid.
    """

    limit: Limit = 100
    from_: Natural = msgspec.field(name="from", default=0)
    prefix: SpacePrefix = ""
    uid: Natural | None = None


@operation("POST", f"{SPACE}/restore", Role.WRITE, SpaceInfo, "conflict", reach="named")
class RestoreSpace(Accountable, kw_only=True):
    """Brings back the space of that name that was deleted last, with all of its snapshots.

    uid: The one to bring back, where several of that name were deleted.
    """

    space: SpaceName
    uid: Natural | None = None


@operation("GET", SPACE, Role.READ, SpaceInfo, reach="named")
class GetSpace(SpaceQuestion, kw_only=True):
    """Returns the size, version, settings and state of a space.

    holder: Holder id of the caller. If another holder has an update open on the space, the answer waits until that
        holder proves to be alive or the update ends. So the caller never loads the writes of a dead process.
    """

    holder: Holder | None = None


@operation("DELETE", SPACE, Role.WRITE, None, "conflict", "pinned", "update_in_progress", status=204, reach="named")
class DeleteSpace(Accountable, kw_only=True):
    """Deletes a space with its snapshots and undo log."""

    space: SpaceName
    epoch: Natural | None = None
    if_match: str | UnsetType = UNSET


@operation(
    "DELETE", "/v1/fleet/copies/{space}", Role.ADMIN, None, "pinned", "update_in_progress", status=204, reach="closed"
)
class DeleteCopy(Accountable, kw_only=True):
    """Deletes a space for good, because another cluster of the fleet has it. No rollback brings it back.

    `lastgood fleet create --split` calls this after it has compared the copies.
    """

    space: SpaceName
    epoch: Natural | None = None


class Owned(Struct, frozen=True):
    """Owner of a space: its only writer from `epoch` on.

    owner: Number of the owner, which each of its writes names; null if the space has no owner.

    >>> mine = await room.take_over()
    >>> mine.owner == mine.epoch == room.epoch
    True
    >>> late = await store.space(room.name)
    >>> await late.write(0, b"from a worker that was replaced")
    Traceback (most recent call last):
    lastgood.errors.StaleEpoch: stale_epoch: ...
    """

    owner: int | None
    epoch: int
    lvc: int


@operation("POST", f"{SPACE}/owner", Role.WRITE, Owned, reach="named")
class TakeOver(Accountable, kw_only=True):
    """Makes the caller the owner of a space: writes without the new owner's number are refused.

    The space gets a new epoch. A rollback leaves the owner as it is. If there was an owner, a guard of another process
    is aborted, because its end would roll back what the new owner writes. A guard over a prefix stays open if it is of
    another program than the former owner.

    leave: Remove the owner instead, so that any client may write. With `epoch` it removes no later owner.
    holder: Id of the caller as a holder of updates. Its own guard stays open.
    """

    space: SpaceName
    epoch: Natural | None = None
    leave: bool = False
    holder: Holder | UnsetType = UNSET
    # Set by a node: the prefixes of a limited token. A guard that covers other spaces too stays open.
    within: tuple[str, ...] | UnsetType = UNSET


# ---------------------------------------------------------------- changes


class SpaceVersion(Struct, frozen=True):
    """The present version of a space.

    name: Name of the space.
    state: `updating` while an update waits for its confirmation, `deleted` where there is no such space; else `active`.

    >>> written = await room.write(0, b"new")
    >>> async for now in room.watch():
    ...     print(now.lvc, now.state)
    ...     break
    1 active
    """

    name: str
    uid: int
    epoch: int
    lvc: int
    state: str


class SpacesWatched(Struct, frozen=True):
    """Spaces that have changed.

    index: Send it back to wait for the next change.
    spaces: Spaces that have changed since the given `index`. Null if that is no longer known: list all spaces then.

    >>> now = await store.watched(room.name)
    >>> written = await room.write(0, b"new")
    >>> [one.lvc for one in (await store.watched(room.name, index=now.index)).spaces]
    [1]
    """

    index: int
    spaces: list[SpaceVersion] | None


@operation("GET", "/v1/watch", Role.READ, SpacesWatched, "rate_limited", reach="named")
class WatchSpaces(Question, kw_only=True):
    """Tells which spaces have changed; with `index`, waits until one has.

    If a space changes often, only its newest version is reported.

    space: The one space to watch.
    prefix: Watch all spaces whose names begin with this.
    index: Wait for a change after this `index` of an earlier answer.
    wait: How long to wait at most, as `500ms`, `10s` or `5m`.
    """

    space: SpaceName | None = None
    prefix: SpacePrefix | None = None
    index: Natural | None = None
    wait: str = "5m"


# ---------------------------------------------------------------- bytes


class Written(Struct, frozen=True):
    """A committed transaction: the space's version right after it.

    log_seq: Number of its last before-image, null if it replaced nothing.

    >>> await room.write(0, b"ten bytes.")
    Written(lvc=1, epoch=..., log_seq=1, tx_id='...')
    """

    lvc: int
    epoch: int
    log_seq: int | None = None
    tx_id: str | None = None


@operation("PUT", f"{SPACE}/data", Role.WRITE, Written, reach="named")
class PutData(Seated, kw_only=True):
    """Writes bytes at an offset, all of them or none.

    data: The bytes to write.
    """

    space: SpaceName
    offset: Natural
    data: bytes
    epoch: Natural | None = None
    if_match: str | None = None
    owner: Natural | UnsetType = UNSET


class Write(Struct, forbid_unknown_fields=True):
    """One range of a transaction.

    data: The bytes to write there; base64 in JSON.
    """

    offset: Natural
    data: bytes


class If(Request, kw_only=True):
    """Conditions of a transaction.

    pages: The version that each of these pages must have, by its number: `{"7": 41}`.
    """

    lvc: Natural | None = None
    epoch: Natural | None = None
    pages: Annotated[dict[str, Natural], Meta(max_length=LISTED_MAX)] | None = None


@operation("POST", f"{SPACE}/tx", Role.WRITE, Written, "conflict", body="tx", reach="named")
class PostTx(Seated, kw_only=True):
    """Writes many ranges of a space, in order, all of them or none.

    writes: The ranges to write.
    size: Make the content this long, after the writes.
    tx_id: A name for the transaction, which the undo log shows.
    turn: Name of a holder as for `takeTurn`: write under its write lease, or refuse if another holder has the lease.
    """

    space: SpaceName
    writes: Annotated[list[Write], Meta(max_length=LISTED_MAX)] = msgspec.field(default_factory=list)
    size: Natural | None = None
    if_: If | None = msgspec.field(name="if", default=None)
    epoch: Natural | None = None
    if_match: str | None = None
    owner: Natural | UnsetType = UNSET
    tx_id: Annotated[str, Meta(min_length=1, max_length=128)] | None = None
    turn: Holder | UnsetType = UNSET
    # Set by a node: digest of the request that has become this transaction, to compare it under its idempotency key.
    made_from: Annotated[bytes, Meta(min_length=16, max_length=16)] | UnsetType = UNSET


class Read(Struct, frozen=True):
    """Bytes of one version. `size` is the space's (None if the answer lacks it); `data` ends where it does.

    settled: Whether no update is open over the space. Only told for the present state, and on the stream.

    >>> written = await room.write(0, b"0123456789")
    >>> got = await room.read_version(2, 3)
    >>> got.data, got.lvc
    (b'234', 1)
    """

    data: bytes
    offset: int = 0
    size: int | None = None
    lvc: int | None = None
    epoch: int | None = None
    index: int | None = None
    uid: int | None = None
    etag: str | None = None
    settled: bool | UnsetType = UNSET


@operation(
    "GET",
    f"{SPACE}/data",
    Role.READ,
    Read,
    "outside_window",
    "storage_full",
    status=(200, 206, 304),
    content="bytes",
    reach="named",
)
class GetData(SpaceQuestion, kw_only=True):
    """Returns bytes of a space, as they are now or were at an earlier moment.

    at_lvc: Return the bytes as they were right after this version.
    at: Return the bytes of this moment: a time (RFC 3339), `lvc:N` or `update:LABEL`.
    """

    offset: Natural | None = None
    length: Natural | None = None
    at_lvc: Natural | None = None
    at: Moment | None = None
    range: str | None = None
    if_match: str | None = None
    if_none_match: str | None = None


class Then(Struct, frozen=True):
    """Version of a space at a moment.

    lvc: Version that it had: `lvc:N` names the same state again, on the node that was asked.
    snapshot: Id of the snapshot that the moment was named by, null for a time or a version.
    at: When that version was made (RFC 3339), null if that is not known any more.
    tx_id: Name of the transaction that made it, null for a rollback, or if it is not known any more.
    by: Name of the token that it was made with, null if there was none or it is not known any more.
    program: Name of the program that made it, null if it is not known any more.
    address: Address of that program, null if it is not known any more.

    >>> saved = await room.save({"gold": 17})
    >>> (await room.moment(f"lvc:{saved.lvc}")).lvc == saved.lvc
    True
    """

    lvc: int
    epoch: int
    size: int
    snapshot: int | None
    at: str | None = None
    tx_id: str | None = None
    by: str | None = None
    program: str | None = None
    address: str | None = None


@operation("GET", f"{SPACE}/moment", Role.READ, Then, "outside_window", "storage_full", reach="named")
class GetMoment(SpaceQuestion, kw_only=True):
    """Returns which version a space had at a moment, or names the nearest moments that are kept.

    at: The moment: a time (RFC 3339), a snapshot's id, `@label`, `lvc:N` or `update:LABEL`.
    """

    at: Moment


class Reach(Struct, frozen=True):
    """The oldest time that a space can roll back to, at each resolution (RFC 3339); null where nothing is kept.

    change: As it was after each change.
    second: As it was at each second.
    minute: As it was at each minute.
    hour: As it was at each hour.
    day: As it was on each day.

    >>> reach = await room.reach()
    >>> reach.change <= (await room.info()).created
    True
    """

    change: str | None
    second: str | None
    minute: str | None
    hour: str | None
    day: str | None


@operation("GET", f"{SPACE}/reach", Role.READ, Reach, reach="named")
class GetReach(SpaceQuestion, kw_only=True):
    """Returns how far back a space can be read and rolled back."""


class PageState(Struct, frozen=True):
    """One page of a space.

    page: Number of the page, from 0 up.
    version: Version of the space that changed it last, 0 for never.
    digest: Checksum of the page, null while it is not computed.
    dirty: Whether it has changed since the last snapshot.

    >>> written = await room.write(4096, b"on the second page")
    >>> [(page.page, page.version) async for page in room.pages()]
    [...(1, 1)]
    """

    page: int
    version: int
    digest: str | None
    dirty: bool


@operation("GET", f"{SPACE}/pages", Role.READ, list[PageState], reach="named")
class GetPages(SpaceQuestion, kw_only=True):
    """Lists the pages that hold something, with version and checksum.

    from: Number of the first page.
    """

    from_: Natural = msgspec.field(name="from", default=0)
    limit: Limit = 100


class WalRecord(Struct, frozen=True):
    """One before-image or one rollback of the undo log.

    kind: What happened: bytes were written, the size changed, or the space was rolled back.
    before: The bytes that were there before; base64 in JSON.
    size_before: Length of the space's content before it.
    before_crc: Checksum of the bytes before.
    after_crc: Checksum of the bytes after.
    at: When it happened (RFC 3339).
    snapshot: Id of the snapshot that a rollback restored, null if a version was named.
    by: Name of the token that it was made with, null if there was none or it is not known any more.
    program: Name of the program that made it, null if it is not known any more.
    address: Address of that program, null if it is not known any more.

    >>> first, second = await room.write(0, b"one"), await room.write(0, b"two")
    >>> [(record.log_seq, record.offset, record.before) async for record in room.wal()]
    [(1, 0, b'...'), (2, 0, b'one')]
    """

    log_seq: int
    lvc: int
    epoch: int
    kind: Annotated[str, one_of("write", "size", "rollback")] | None = None
    tx_id: str | None = None
    index: int | None = None
    offset: int | None = None
    length: int | None = None
    before: bytes | None = None
    size_before: int | None = None
    before_crc: int | None = None
    after_crc: int | None = None
    at: str | None = None
    from_lvc: int | UnsetType = UNSET  # only a rollback has these four
    to_lvc: int | UnsetType = UNSET
    snapshot: int | UnsetType | None = UNSET
    left_snapshot: int | UnsetType = UNSET
    by: str | None = None
    program: str | None = None
    address: str | None = None


@operation("GET", f"{SPACE}/wal", Role.READ, list[WalRecord], "gone", reach="named")
class GetWal(SpaceQuestion, kw_only=True):
    """Lists the undo log of a space, oldest first, at most 8 MiB in one answer.

    from_seq: Begin with the record that has this `log_seq`.
    """

    from_seq: Natural = 0
    limit: Limit = 100


class Version(Struct, frozen=True):
    """A change that the undo log or the archive has: a transaction or a rollback.

    kind: What made the version.
    tx_id: Name of the transaction, null for a rollback.
    bytes: Number of bytes that were written.
    at: When it happened (RFC 3339).
    to_lvc: Version whose content a rollback brought back, else null.
    snapshot: Id of the snapshot that a rollback restored, else null.
    by: Name of the token that it was made with, null if there was none or it is not known any more.
    program: Name of the program that made it, null if it is not known any more.
    address: Address of that program, null if it is not known any more.
    """

    lvc: int
    epoch: int
    kind: Annotated[str, one_of("write", "rollback")]
    tx_id: str | None
    bytes: int
    size: int
    at: str
    to_lvc: int | None = None
    snapshot: int | None = None
    by: str | None = None
    program: str | None = None
    address: str | None = None


@operation("GET", f"{SPACE}/versions", Role.READ, list[Version], reach="named")
class ListVersions(SpaceQuestion, kw_only=True):
    """Lists the versions that the undo log and the archive have, newest first, without their bytes.

    before: Return only versions below this one.
    step: Return only every nth version, for an overview of a long time.
    """

    limit: Limit = 100
    before: Positive | None = None
    step: Positive = 1


class Turn(Struct, frozen=True):
    """Whether the caller has the write lease of a space, and the space's present version.

    taken: The caller has the lease, until the space gets a new version or the caller is silent for most of a second.
    """

    taken: bool
    lvc: int
    epoch: int
    uid: int
    size: int


@operation("POST", f"{SPACE}/turn", Role.WRITE, Turn, "rate_limited", "no_leader", reach="named")
class TakeTurn(Request, kw_only=True):
    """Waits for the write lease of a space, which orders SQL transactions; other writers are not blocked.

    holder: Name of the caller. Use a new random one for each transaction.
    state: `writing` renews the lease; send it several times a second. `ended` releases the lease, or leaves the queue.
    wait_s: Seconds after which the answer comes at the latest; if it comes earlier without the lease, ask again.
    waited_s: Seconds since the holder first asked, from which a new leader restores its place in the queue.
    """

    space: SpaceName
    holder: Holder
    state: Literal["waiting", "writing", "ended"] = "waiting"
    wait_s: Annotated[float, Meta(ge=0, le=WAIT_S_MAX)] = WAIT_S_MAX
    waited_s: Annotated[float, Meta(ge=0, le=1e6)] = 0.0
