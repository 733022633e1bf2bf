"""Results of applying an operation: `Refusal`, or one of the typed results below. They hold replicated facts only.

Local facts (durations, roots that a thread computes, slots) must not be here, because results are kept in the
idempotency table, which is part of the replicated state. Field names are those of the HTTP contract.
"""

from __future__ import annotations

from enum import Enum
from typing import Any, Final, Literal, TypeAlias

import msgspec
from msgspec import UNSET, Struct, UnsetType

from lastgood_server.node.log.commands import HolderRecord, named

LABELLED_DEFAULT: Final = 64
OPEN: Final = "open"
Notice: TypeAlias = (
    str | UnsetType
)  # names the labelled snapshots that the operation pushed out, see node/snapshots/take.py


class Refusal(Struct, tag="refused"):
    """A decision without effect. `code` is a key of `lastgood.codes.CODES`; `detail` names value and limit."""

    code: str
    detail: str
    extra: dict[str, Any] | None = None  # further members of the problem document, e.g. oldest_lvc


class TxDone(Struct, tag="tx", gc=False):
    """`log_seq` is that of the transaction's last before-image."""

    lvc: int
    epoch: int
    log_seq: int
    tx_id: str


class JointDone(Struct, tag="joint"):
    """`versions` has the name, uid, epoch and new LVC of each space of a `JointTx`."""

    tx_id: str
    versions: list[tuple[str, int, int, int]]


class BasicPolicy(Struct, frozen=True):
    """Policy of a space: when snapshots are due and how long things are kept. Bounds: `node.snapshots.policy`.

    Without `labelled`, as below level UPDATE_HOLDERS, labelled snapshots count in the ring of requested ones.
    """

    dirty_ratio: float = 0.15
    dirty_pages_min: int = 16
    lvc_delta: int = 10_000
    interval_s: float = 0
    ring: int = 16
    ttl_s: float | None = None
    undo_bytes: int = 67_108_864
    labelled: int | UnsetType = UNSET


class PolicyRecord(BasicPolicy, frozen=True):
    """The policy with the members of later levels, which checkpoints store apart: see `KeptPolicy`."""

    conditional: int | UnsetType = UNSET  # 1, from level CONDITIONAL_POLICY on: writes without a condition are refused


class SpaceRecord(Struct, tag="space"):
    """One space as the HTTP contract shows it. Times are wall milliseconds, rendered by the API."""

    name: str
    uid: int
    page_size: int
    max_pages: int
    size: int
    pages: int
    lvc: int
    epoch: int
    state: str
    dirty_pages: int
    baseline_dirty_pages: int
    dirty_ratio: float
    baseline: int | None
    last_snapshot: int | None
    undo_from_lvc: int
    policy: PolicyRecord
    created_ms: int
    owner: int | UnsetType = UNSET


class SpaceDone(Struct, tag="space_done"):
    created: bool
    info: SpaceRecord
    notice: Notice = UNSET


class SnapshotInfo(Struct, tag="snapshot", gc=False):
    """One snapshot without its root, which is derived: ask `StateMachine.root_of`. Not tracked by the garbage
    collector, like the images of node/state/image.py."""

    id: int
    label: str | None
    space: str
    uid: int
    kind: str  # incremental | hybrid | full
    reason: str  # requested | interval | dirty_ratio | lvc_delta | chain | first | rollback | update | import
    base: int | None
    lvc: int
    epoch: int
    size: int
    pages: int
    dirty_pages: int
    bytes: int
    index: int
    created_ms: int
    expires_ms: int | None  # wall clock, for display
    pins: list[str]
    notice: Notice = UNSET
    # LVC that a rollback right after it brought back; from level UNDONE_CHANGE_COUNTS on
    led_to: int | UnsetType = UNSET
    # it has a label and was taken of all spaces below this; from level STABLE_BULK_LABELS on
    prefix: str | UnsetType = UNSET


class SnapshotsDone(Struct, tag="snapshots"):
    """The snapshots taken. `spaces`: how many, if there are too many to list."""

    index: int
    snapshots: list[SnapshotInfo]
    notice: Notice = UNSET
    spaces: int | UnsetType = UNSET


class RollbackDone(Struct, tag="rollback"):
    lvc: int
    epoch: int
    from_lvc: int
    to_lvc: int
    snapshot: int | None  # the target, None when an LVC was named
    left_snapshot: int
    pages_reverted: int
    verified: bool
    notice: Notice = UNSET
    undone: int | UnsetType = UNSET  # changes, without earlier rollbacks; from level UNDONE_CHANGE_COUNTS on

    @property
    def changes(self) -> int:
        """Number of changes undone. Below level UNDONE_CHANGE_COUNTS it is derived from the LVCs."""
        return self.from_lvc - self.to_lvc if isinstance(self.undone, UnsetType) else self.undone


class UpdatePartRecord(Struct, array_like=True, frozen=True):
    """One space of a commit-confirmed update, and the snapshot that was taken of it when the update was opened."""

    space: str
    uid: int
    snapshot: int
    rollback: RollbackDone | None = None  # once it was aborted or expired


class KeptKeys(Struct, array_like=True, frozen=True):
    """The keys that an update covers. `rows`: all of them as they were; empty once the update has ended."""

    prefix: str
    rows: dict[str, KvRow] = msgspec.field(default_factory=dict)


class UpdateInfo(Struct, tag="update", frozen=True):
    """One commit-confirmed update. `due_ms` is its deadline in replicated time, which decides; the other times are wall
    clock, for display. `index` and `ended_index` are those of the entries that opened and ended it.
    """

    id: int
    label: str
    state: str  # open, confirmed, aborted or expired
    index: int
    opened_ms: int
    deadline_ms: int
    due_ms: int
    parts: tuple[UpdatePartRecord, ...]
    ended_index: int | None = None
    ended_ms: int | None = None
    reason: str | None = None  # of an abort
    holder: HolderRecord | UnsetType = UNSET  # unset keeps the bytes of releases without holders
    keys: KeptKeys | UnsetType = UNSET
    notice: Notice = UNSET

    # Fields that only a `WideUpdateInfo` has. If this struct had them as members, its bytes would be different, even
    # where they are unset, and nodes of older releases compare digests of these bytes.

    @property
    def prefix(self) -> str | UnsetType:
        return UNSET

    @property
    def high(self) -> int | UnsetType:
        return UNSET

    @property
    def spaces(self) -> int | UnsetType:
        return UNSET

    @property
    def touched(self) -> int | UnsetType:
        return UNSET

    @property
    def made(self) -> int | UnsetType:
        return UNSET

    @property
    def epoch(self) -> int | UnsetType:
        return UNSET

    def wide(self, **facts: Any) -> WideUpdateInfo:
        """Returns the same update with fields of `WideUpdateInfo`."""
        if isinstance(self, WideUpdateInfo):
            return msgspec.structs.replace(self, **facts)
        return WideUpdateInfo(**{name: getattr(self, name) for name in UpdateInfo.__struct_fields__}, **facts)

    def over(self, name: str, uid: int) -> bool:
        """Tells whether it covers, or covered, that space."""
        return any(part.uid == uid for part in self.parts) or self.covers(name)

    def meets(self, prefix: str) -> bool:
        """Tells whether it may cover, or have covered, spaces below that prefix."""
        if self.prefix is not UNSET and (prefix.startswith(self.prefix) or self.prefix.startswith(prefix)):
            return True
        return any(part.space.startswith(prefix) for part in self.parts)

    def covers(self, name: str) -> bool:
        """Tells whether spaces of that name belong to it because of their prefix."""
        return self.prefix is not UNSET and named(name, self.prefix, 0, self.high or 0)


class WideUpdateInfo(UpdateInfo, tag="wide_update", frozen=True):
    """An update over all spaces below `prefix` whose name has a hash below `high`.

    If there are more than a few, `parts` does not list them: `spaces` has their number, and `epoch` is the epoch of all
    of them after they went back. Once it has ended, `touched` counts the spaces changed meanwhile, and `made` those
    made meanwhile.
    """

    prefix: str | UnsetType = UNSET
    high: int | UnsetType = UNSET
    spaces: int | UnsetType = UNSET
    touched: int | UnsetType = UNSET
    made: int | UnsetType = UNSET
    epoch: int | UnsetType = UNSET


AnyUpdate: TypeAlias = UpdateInfo | WideUpdateInfo


class SpacesRolledBack(Struct, tag="spaces_turned"):
    """All spaces below `prefix` are as they were at `to`. `changed`: spaces that went back, by `writes` changes in all;
    `made`: spaces deleted because they did not exist then; `restored`: deleted spaces that came back. `undo`: label of
    the state before this. `epoch`: the new epoch of all. `deleted`: names of the first of those `made`."""

    index: int
    prefix: str | None
    to: str
    changed: int
    writes: int
    made: int
    restored: int
    undo: str
    epoch: int
    deleted: list[str] | UnsetType = UNSET


class KvFound(Struct, array_like=True, frozen=True):
    key: str
    row: KvRow


class KvDone(Struct, tag="kv"):
    """`found`: what the steps read or wrote, in their order. `index`: that of the newest change of any key."""

    index: int
    found: list[KvFound]


class KvRolledBack(Struct, tag="kv_turned"):
    """`keys` keys are as they were at `to_index`, by the change of `index`."""

    index: int
    to_index: int
    keys: int


class SessionDone(Struct, tag="session"):
    session: int
    window: int
    idle_ms: int


class NoResult(Struct, tag="done"):
    """Success without further facts: deletes, ticks, staged parts."""


Result: TypeAlias = (
    Refusal
    | TxDone
    | JointDone
    | SpaceDone
    | SnapshotInfo
    | SnapshotsDone
    | RollbackDone
    | SpacesRolledBack
    | UpdateInfo
    | WideUpdateInfo
    | KvDone
    | KvRolledBack
    | SessionDone
    | NoResult
)


class Replayed(Struct):
    """The earlier result of a request with the same idempotency key or session sequence number."""

    result: Result


Outcome: TypeAlias = Result | Replayed


# ------------------------------------------------------------ what reads answer


class ReadResult(Struct):
    """Bytes of one version of a space. `size` is that of the space (or snapshot), not of `data`.

    A read whose offset lies beyond `size` is refused `range_not_satisfiable`; one that ends beyond it is cut.
    """

    data: bytes
    offset: int
    size: int
    uid: int
    epoch: int
    lvc: int
    snapshot: int | None = None


class PageRow(Struct):
    """One page of the live table. `digest` is None if the page was not hashed since its last change."""

    page: int
    version: int
    digest: bytes | None
    dirty: bool


class WalRow(Struct):
    """One record of the undo window. `kind`: `write` (a before-image), `size` (the size was set), `rollback`.

    For `size`: offset = the new size, length = 0, before = None. For `rollback`: from_lvc, to_lvc, snapshot and
    left_snapshot are set, offset and length are 0.
    """

    log_seq: int
    kind: str
    tx_id: str | None
    lvc: int
    epoch: int
    index: int
    offset: int
    length: int
    before: bytes | None
    size_before: int
    before_crc: int | None
    after_crc: int | None
    at_ms: int
    from_lvc: int | None = None
    to_lvc: int | None = None
    snapshot: int | None = None
    left_snapshot: int | None = None
    author: int = 0  # node/tables/authors.py


class VersionRow(Struct):
    """The change that made one version of the undo window. `kind`: `write` or `rollback`; only the latter has `to_lvc`
    and `snapshot`."""

    lvc: int
    epoch: int
    kind: str
    tx_id: str | None
    bytes: int
    size: int
    at_ms: int
    to_lvc: int | None = None
    snapshot: int | None = None
    author: int = 0  # node/tables/authors.py


class KvRow(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """One key. Without a value, it was deleted at `modify_index`."""

    value: bytes | None
    flags: int
    create_index: int
    modify_index: int


def unknown_update(identity: int, space: str | None) -> Refusal:
    where = "" if space is None else f" over space {space!r}"
    return Refusal("not_found", f"there is no update {identity}{where}, or it ended long ago")


# Filters of events take these (cluster/api/checks.py).
EventType = Literal[
    "kv.rollback",
    "member.added",
    "member.removed",
    "node.away",
    "rollback.confirmed",
    "route.changed",
    "snapshot.created",
    "snapshot.deleted",
    "snapshot.expired",
    "space.changed",
    "space.deleted",
    "space.restored",
    "spaces.rolled_back",
    "update.aborted",
    "update.confirmed",
    "update.expired",
    "update.opened",
]


class EventRecord(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """One event. `at_ms` is wall time of the leader that stamped the command; `body` are the members of its type."""

    seq: int
    index: int
    type: str
    space: str
    at_ms: int
    body: dict[str, Any]


class Spared(Enum):
    """Reason why a space has no snapshot to go back to, although nothing was lost."""

    UNCHANGED = "it has not changed since"
    NOT_COVERED = "the moment is not about it"
    MADE_LATER = "it was made later"
    RESTORED = "the rollback has restored it"
    UNLABELLED = "it never had a snapshot of that label"
