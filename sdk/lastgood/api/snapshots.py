"""Snapshots, and rollbacks: requests and answers."""

from __future__ import annotations

from typing import Annotated, Final, Literal

import msgspec
from msgspec import UNSET, Meta, Struct, UnsetType

from lastgood.api.keys import KEY_STEPS_MAX, KeyStep
from lastgood.api.operation import (
    END,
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
    Reason,
    Request,
    Role,
    Seated,
    SnapshotOrLive,
    SnapshotRef,
    SpaceName,
    SpacePrefix,
    SpaceQuestion,
    TtlS,
    one_of,
    operation,
)
from lastgood.api.spaces import SPACE, Fork, Read
from lastgood.api.states import FieldChange

SNAPSHOT: Final = f"{SPACE}/snapshots/{{snapshot}}"
REASONS: Final = (
    "requested", "interval", "dirty_ratio", "lvc_delta", "chain", "first", "rollback", "update", "import", "moment",
)  # fmt: skip

# ---------------------------------------------------------------- snapshots


class Snapshot(Struct, frozen=True):
    """An immutable point of a space.

    space: Name of the space that it was taken of.
    label: Name that it was given, null if none.
    reason: Why it was taken: on request, by a rule of the policy, before a rollback or update, or for a `moment` that
        many spaces roll back to.
    base: Id of the snapshot that it is a difference to, null for a full one.
    root: Checksum over all of its pages, null while it is computed.
    pages: Pages that hold something.
    dirty_pages: Pages that changed since `base`.
    bytes: `dirty_pages` × page size.
    expires: When it is deleted (RFC 3339), null for never.
    pins: Holders that keep it. It is not deleted while there is one.

    >>> before = await room.snapshot("v2.3.0")
    >>> before.id, before.label, before.kind, before.pins
    (1, 'v2.3.0', 'full', [])
    """

    id: int
    label: str | None
    space: str
    uid: int
    kind: Annotated[str, one_of("incremental", "hybrid", "full")]
    reason: Annotated[str, one_of(*REASONS)]
    base: int | None
    lvc: int
    epoch: int
    root: str | None
    size: int
    pages: int
    dirty_pages: int
    bytes: int
    index: int
    created: str
    expires: str | None
    pins: list[str]
    notice: Notice = UNSET


@operation("POST", f"{SPACE}/snapshots", Role.WRITE, Snapshot, status=201, reach="named")
class CreateSnapshot(Seated, kw_only=True):
    """Takes a snapshot and answers when its checksum is known.

    kind: `auto` lets the cluster choose; `full` begins a new baseline; `import` is as auto, and neither `ring` nor
        `labelled` removes it until the next import.
    """

    space: SpaceName
    label: Label | None = None
    kind: Literal["auto", "incremental", "full", "import"] = "auto"
    ttl_s: TtlS | None = None
    pin: bool = False
    epoch: Natural | None = None


class Cut(Struct, frozen=True):
    """Snapshots of many spaces at one log index.

    snapshots: One of each space, if there are at most 1,024; else it is empty.
    spaces: How many spaces there are snapshots of. Absent where `snapshots` has them all.

    >>> cut = await store.snapshot_many([room.name], label="all")
    >>> [one.label for one in cut.snapshots]
    ['all']
    """

    index: int
    snapshots: list[Snapshot]
    notice: Notice = UNSET
    spaces: int | UnsetType = UNSET


@operation("POST", "/v1/snapshots", Role.WRITE, Cut, "not_found", status=201, reach="named")
class CreateSnapshots(Seated, kw_only=True):
    """Takes snapshots of many spaces at the same moment."""

    spaces: Annotated[list[SpaceName], Meta(min_length=1, max_length=10_000)] | None = None
    prefix: SpacePrefix | None = None
    label: Label | None = None
    ttl_s: TtlS | None = None
    pin: bool = False


@operation("GET", f"{SPACE}/snapshots", Role.READ, list[Snapshot], reach="named")
class ListSnapshots(SpaceQuestion, kw_only=True):
    """Lists the snapshots of a space, newest first."""

    limit: Limit = 100
    before: Positive | None = None


@operation("GET", SNAPSHOT, Role.READ, Snapshot, reach="named")
class GetSnapshot(SpaceQuestion, kw_only=True):
    """Returns one snapshot."""

    snapshot: SnapshotRef


@operation("DELETE", SNAPSHOT, Role.WRITE, None, "pinned", "update_in_progress", status=204, reach="named")
class DeleteSnapshot(Accountable, kw_only=True):
    """Deletes a snapshot, unless it is pinned."""

    space: SpaceName
    snapshot: SnapshotRef
    epoch: Natural | None = None


@operation("POST", f"{SNAPSHOT}/pin", Role.WRITE, Snapshot, reach="named")
class PinSnapshot(Seated, kw_only=True):
    """Pins a snapshot for a holder, so that it is not deleted.

    holder: Name of the pin's holder. The snapshot stays until each holder has unpinned it.
    """

    space: SpaceName
    snapshot: SnapshotRef
    holder: Holder = "default"
    epoch: Natural | None = None


@operation("POST", f"{SNAPSHOT}/unpin", Role.WRITE, Snapshot, reach="named")
class UnpinSnapshot(PinSnapshot, kw_only=True):
    """Removes the pin of a holder from a snapshot."""


# ---------------------------------------------------------------- their bytes


@operation("GET", f"{SNAPSHOT}/data", Role.READ, Read, status=(200, 206, 304), content="bytes", reach="named")
class GetSnapshotData(SpaceQuestion, kw_only=True):
    """Returns bytes of a snapshot, which never change."""

    snapshot: SnapshotRef
    offset: Natural | None = None
    length: Natural | None = None
    range: str | None = None
    if_match: str | None = None
    if_none_match: str | None = None


@operation("GET", f"{SNAPSHOT}/digests", Role.READ, Read, content="bytes", reach="named")
class GetDigests(SpaceQuestion, kw_only=True):
    """Returns checksums of a snapshot's pages as binary rows.

    docs/format.md describes the rows.

    from: Number of the first leaf; a leaf stands for 256 pages.
    limit: Return at most so many leaves.
    """

    snapshot: SnapshotRef
    from_: Natural = msgspec.field(name="from", default=0)
    limit: Annotated[int, Meta(ge=1, le=240)] = 240


@operation("GET", f"{SNAPSHOT}/pages", Role.READ, Read, "range_not_satisfiable", content="bytes", reach="named")
class ReadPages(SpaceQuestion, kw_only=True):
    """Returns scattered pages of a snapshot, one after the other.

    ranges: Page numbers, as `3,8-11`, in ascending order; together at most 1 MiB.
    """

    snapshot: SnapshotRef
    ranges: Annotated[
        str, Meta(pattern=f"^[0-9]{{1,12}}(?:-[0-9]{{1,12}})?(?:,[0-9]{{1,12}}(?:-[0-9]{{1,12}})?){{0,255}}{END}")
    ]


class SpaceContent(Struct, frozen=True):
    """All bytes of a small space at one version.

    data: The bytes, null if they are more than 256 KiB or no longer kept.
    root: Their checksum.
    lvc: Their version, 0 if it is no longer kept.
    snapshot: Id of the snapshot that they are from, null if none.
    epoch: Present epoch of the space, null if that was deleted.
    holders: Who has pinned any snapshot of the space.
    """

    data: bytes | None
    root: str | None
    lvc: int
    snapshot: int | None
    epoch: int | None
    holders: list[str]


@operation("GET", "/v1/contents", Role.READ, list[SpaceContent | None], reach="closed")
class ReadContents(Question, kw_only=True):
    """Returns the bytes of many small spaces as they were after one log entry.

    The answer has the order of `uids`, and null for a space that was not there. It ends early after 1 MiB.

    uids: Up to 256 uids of this cluster's spaces, as `3,8,11`. They may be deleted ones.
    index: Index of the entry, as a snapshot tells it.
    at_ms: Time of the entry in milliseconds since 1970. With it the bytes come from the undo log.
    label: With this instead they come from the snapshots that the entry took.
    """

    uids: Annotated[str, Meta(pattern=f"^[0-9]{{1,19}}(?:,[0-9]{{1,19}}){{0,255}}{END}")]
    index: Natural
    at_ms: Natural | None = None
    label: Label | None = None


class Diff(Struct, frozen=True):
    """Differences between two states.

    pages_changed: Number of pages that differ.
    bytes_changed: Number of bytes that differ.

    >>> before = await room.snapshot()
    >>> written = await room.write(4096, b"changed")
    >>> await room.diff(before)
    Diff(pages_changed=1, bytes_changed=7, ranges=[(1, 1)])
    """

    pages_changed: int
    bytes_changed: int
    ranges: list[tuple[int, int]]


@operation("GET", f"{SPACE}/snapshots/{{a}}/diff/{{b}}", Role.READ, Diff, reach="named")
class DiffSnapshots(SpaceQuestion, kw_only=True):
    """Returns which pages differ between two snapshots, or between a snapshot and the present state.

    a: The first snapshot: its id or `@label`.
    b: The second one, or `live` for the present state.
    """

    a: SnapshotRef
    b: SnapshotOrLive


# ---------------------------------------------------------------- rollbacks


class Writer(Struct, frozen=True):
    """A client that is connected and has written to the space lately.

    client: How it names itself: the SDK tells program, process id and host, others their `User-Agent`.
    address: Where it connects from.
    wrote: When it last wrote, to a few seconds (RFC 3339).
    """

    client: str
    address: str
    wrote: str


class Overwritten(Struct, frozen=True):
    """Changes by one program that a rollback overwrites, good or bad.

    by: Name of its token, null if there was none.
    program: Name of the program. Null for changes whose author is no longer known, or was not looked up because there
        are too many.
    count: Number of changes.
    """

    by: str | None
    program: str | None
    count: int


class RolledBack(Struct, frozen=True):
    """A rollback that happened.

    snapshot: Id of the snapshot that it rolled back to, null if a version was named.
    pages_reverted: Number of pages that it changed.
    verified: Whether the content was compared with its checksums.
    took_ms: Milliseconds that it took, null in the answer to a repeated request.
    writers: Connected clients that have written to the space lately, newest first. Absent if there are none.
    undone: How many changes it rolled back, without earlier rollbacks. Absent below feature level 4.
    authors: Who made these changes, the one with most first. Only the newest are looked up; a dry run looks further.

    >>> before = await room.snapshot("good")
    >>> written = await room.write(0, b"bad")
    >>> done = await room.rollback(before, reason="it was bad")
    >>> done.pages_reverted, done.verified, await room.read(0, 3)
    (1, True, b'')
    """

    lvc: int
    epoch: int
    from_lvc: int
    to_lvc: int
    snapshot: int | None
    left_snapshot: int | None
    pages_reverted: int
    verified: bool
    took_ms: float | None = None
    notice: Notice = UNSET
    writers: list[Writer] | UnsetType = UNSET
    undone: int | UnsetType = UNSET
    authors: list[Overwritten] | UnsetType = UNSET


class DryRun(Struct, frozen=True):
    """Changes that a rollback would make.

    pages_changed: Number of pages that it would change.
    dry_run: Always true: nothing has happened.
    to_lvc: Version that it would go back to. Absent if another space had the name then.
    undone: How many changes it would roll back, without earlier rollbacks.
    authors: Who made these changes, the one with most first. Absent if there are none.

    >>> before = await room.snapshot()
    >>> written = await room.write(0, b"changed")
    >>> found = await room.rollback_dry_run(before)
    >>> found.pages_changed, found.ranges, found.undone
    (1, [(0, 1)], 1)
    """

    pages_changed: int
    ranges: list[tuple[int, int]]
    dry_run: bool = True
    to_lvc: int | UnsetType = UNSET
    undone: int | UnsetType = UNSET
    authors: list[Overwritten] | UnsetType = UNSET


class RollbackIf(Request, kw_only=True):
    """Conditions of a rollback."""

    lvc: Natural | None = None
    epoch: Natural | None = None


@operation(
    "POST",
    f"{SPACE}/rollback",
    Role.WRITE,
    RolledBack | DryRun,
    "conflict",
    "update_in_progress",
    "outside_window",
    reach="named",
)
class PostRollback(Accountable, kw_only=True):
    """Brings a space back to a snapshot, to a version, or to before an update.

    to: The moment: a snapshot's id or `@label`, or any other as in `at`. Give either this, `lvc`, `update` or `at`.
    lvc: The version to roll back to. `undo_from_lvc` of the space is the oldest.
    update: Label or id of an update over the space, however it ended; of several with that label the newest.
    dry_run: Only tell what would change.
    at: The moment: a time (RFC 3339), or any of the others as `17`, `@good`, `lvc:1042` and `update:v2`.
    """

    space: SpaceName
    to: Positive | Moment | None = None
    lvc: Natural | None = None
    if_: RollbackIf | None = msgspec.field(name="if", default=None)
    epoch: Natural | None = None
    reason: Reason | None = None
    dry_run: bool = False
    update: Positive | Label | UnsetType = UNSET
    at: Moment | UnsetType = UNSET


class SpaceMended(Struct, frozen=True):
    """One space of a rollback of only what is bad.

    lvc: Version that it, or a part of it, rolled back to.
    at: End of the time in which the space had that version (RFC 3339).
    changes: Some of the fields that differ, as they were before and after the rollback.
    more: Whether there are more of these.
    """

    space: str
    lvc: int
    at: str | None
    changes: list[FieldChange]
    more: bool


class SpacesRolledBack(Struct, frozen=True):
    """Result of a rollback of many spaces, or of its dry run.

    prefix: All spaces whose names begin with this, null for those of an update.
    changed: Number of spaces that had changed since.
    writes: Number of changes that were undone in them, good or bad. With `only`: those that changed a value which went
        back.
    made: Number of spaces that were created after the moment, and so were deleted; `lastgood space restore` brings them
        back.
    restored: Number of spaces that had been deleted since and are back.
    undo: Label of the snapshots that undo this rollback, null if nothing has happened.
    epoch: Epoch that all of them have now, null if nothing has happened.
    dry_run: True for a dry run: nothing has changed.
    took_ms: Milliseconds that it took, null where nothing has happened.
    writers: Connected clients that have written to these spaces lately, newest first. Absent if there are none.
    to: What they rolled back to: a label, an update, or a time (RFC 3339).
    earlier: Number of spaces of which only a state from before that time was kept. Only with `or_before`.
    deleted: Names of the first of these spaces that were deleted. Absent if none was.
    seen: Number of spaces that were looked at. Only for a selective rollback, like `spaces` and `without`.
    spaces: The first 10,000 of those that rolled back.
    without: Selected spaces that stay unchanged, with the reason or the members that have no good value. After 10,000
        the last item counts the others.
    authors: Who made the changes that `writes` counts, the one with most first. Absent if there are none.
    at_most: True if `writes` may be too high, because not each change could be looked at. Absent otherwise.
    only: The part of the states that rolled back, also if an undo has not named it. Absent for whole states.
    prefixes: Of a dry run to a `@label` without a prefix: all that have this label, newest first. The first rolls back.
    missing: From the SDK in a fleet: the clusters that have not rolled back, with the reason. Absent if all have.
    other_authors: With `changed_by`: up to 1,000 other programs and tokens that have changed these spaces since.
    unknown_paths: Paths of `where` at which no state has a value to compare. Absent if there are none.
    notice: A warning that spaces which were deleted since may no longer be kept. Usually absent.

    >>> cut = await store.snapshot_many(prefix=room.name, label="good")
    >>> written = await room.write(0, b"bad")
    >>> done = await store.rollback(prefix=room.name, to="@good")
    >>> done.changed, await room.read(0, 3)
    (1, b'')
    """

    prefix: str | None
    changed: int
    writes: int
    made: int
    restored: int
    undo: str | None = None
    epoch: int | None = None
    dry_run: bool = False
    took_ms: float | None = None
    writers: list[Writer] | UnsetType = UNSET
    to: str | None = None
    earlier: int | UnsetType = UNSET
    deleted: list[str] | UnsetType = UNSET
    seen: int | UnsetType = UNSET
    spaces: list[SpaceMended] | UnsetType = UNSET
    without: list[str] | UnsetType = UNSET
    prefixes: list[str] | UnsetType = UNSET
    missing: dict[str, str] | UnsetType = UNSET
    other_authors: list[str] | UnsetType = UNSET
    unknown_paths: list[str] | UnsetType = UNSET
    notice: str | UnsetType = UNSET
    authors: list[Overwritten] | UnsetType = UNSET
    at_most: bool | UnsetType = UNSET
    only: str | UnsetType = UNSET


@operation(
    "POST",
    "/v1/rollbacks",
    Role.WRITE,
    SpacesRolledBack,
    "not_found",
    "conflict",
    "update_in_progress",
    "outside_window",
    "too_large",
    reach="named",
)
class PostRollbacks(Accountable, kw_only=True):
    """Brings many spaces back to one moment, all or none.

    prefix: All spaces whose names begin with this; without it those of the update, or of the newest `@label`.
    to: `@label` of snapshots that were taken of all of them, or any other moment as in `at`. Give either this, `update`
        or `at`.
    update: Label or id of an update over them, however it ended; of several with that label the newest. If the spaces
        below `prefix` had updates of their own with that label, each rolls back to its newest one.
    dry_run: Only tell what would change.
    keep_new: Leave spaces that were made since as they are, instead of deleting them.
    fence: Give new epochs to all spaces whose names begin with this, so that writes with an old one are refused.
    steps: Changes of keys, applied atomically with the rollback.
    at: The moment: a time (RFC 3339), `@label` or `update:LABEL`. For a time, at most 131,072 spaces and 1 GiB of pages
        may have changed since.
    or_before: If a space's state at that time is no longer kept, use its latest earlier state. Without this option the
        whole rollback is refused.
    where: Roll back only spaces that match: a condition on their states, such as `players/*/gold < 0`, or a query that
        returns rows of a SQLite database. Without a moment, each gets its own newest state that does not match.
        With this, `only`, `changed_by` or `names` no space is deleted or restored.
    only: Roll back only this part of the states, `players/*/gold`, or one table of a SQLite database.
    changed_by: Roll back only spaces that this program or token has changed since.
    names: Roll back only these spaces.
    """

    prefix: SpacePrefix | None = None
    to: Moment | None = None
    update: Positive | Label | UnsetType = UNSET
    reason: Reason | None = None
    dry_run: bool = False
    keep_new: bool = False
    fence: SpacePrefix | None = None
    steps: Annotated[list[KeyStep], Meta(max_length=KEY_STEPS_MAX)] = msgspec.field(default_factory=list)
    at: Moment | UnsetType = UNSET
    or_before: bool = False
    where: Annotated[str, Meta(min_length=1, max_length=4_096)] | UnsetType = UNSET
    only: Annotated[str, Meta(min_length=1, max_length=4_096)] | UnsetType = UNSET
    changed_by: Annotated[str, Meta(min_length=1, max_length=256)] | UnsetType = UNSET
    names: Annotated[list[SpaceName], Meta(min_length=1, max_length=LISTED_MAX)] | UnsetType = UNSET


@operation("POST", f"{SPACE}/adopt", Role.WRITE, RolledBack, "conflict", "update_in_progress", reach="named")
class PostAdopt(Accountable, kw_only=True):
    """Replaces the content of a space by a snapshot of another space; a rollback undoes that.

    from: The snapshot to take the content from.
    label: Take a snapshot of the result in the same step, with this name.
    owner: Number of the space's owner, if it has one.
    """

    space: SpaceName
    from_: Fork = msgspec.field(name="from")
    if_: RollbackIf | None = msgspec.field(name="if", default=None)
    epoch: Natural | None = None
    reason: Reason | None = None
    label: Label | None = None
    owner: Natural | UnsetType = UNSET
