"""One space and its snapshots in memory: replicated facts, and the leaves by reference."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Container
from itertools import chain
from typing import TYPE_CHECKING, Final, TypeAlias

from msgspec import UNSET, Struct
from msgspec.structs import replace

from lastgood_server.node.log.levels import FAIR_EVICTION, SNAPSHOT_THINNING
from lastgood_server.node.log.limits import RING_MAX
from lastgood_server.node.log.results import PolicyRecord, SnapshotInfo, SpaceRecord
from lastgood_server.node.pages.heap import Heap
from lastgood_server.node.pages.page_table import Leaves, Table
from lastgood_server.node.state.image import (
    Before,
    Gone,
    LastChange,
    PastRollback,
    RemovedLabel,
    SnapshotImage,
    SnapshotMeta,
)
from lastgood_server.node.tables.bulk import Absences
from lastgood_server.node.tables.log_clock import Stamp
from lastgood_server.node.undo.record import Context
from lastgood_server.node.undo.window import UndoWindow

if TYPE_CHECKING:
    from lastgood_server.node.state.packed import Packed, Row

Left: TypeAlias = "tuple[Packed, Row, bytes]"  # a packed row, its fixed part, and its immutable fields

TIMED_REASONS = frozenset({"interval", "first"})
MOMENT: Final = "moment"  # `reason` of snapshots that a bulk rollback to a time prepares as its targets
NO_PINS: Final = frozenset[str]()
RINGS: Final = ("requested", "automatic", "rollback", "timed")
AUTOMATIC_REASONS = TIMED_REASONS | {"dirty_ratio", "lvc_delta", "chain", "rollback", "update"}


class SnapshotState(Struct, gc=False, eq=False):
    """An immutable snapshot of a space. Only `pins`, `covered` and the root, which a thread computes, change
    afterwards.

    `after` is the space's dirtiness right after it was taken, which a rollback restores. `due_ms` is replicated time.
    `covered`: an open update needs it, so it neither expires nor counts in a ring, and can't be deleted. There are many
    of these objects, so the garbage collector does not track them: it would stop everything to look at them.
    """

    facts: SnapshotInfo  # facts from when it was taken; `pins` may be outdated there
    leaves: Leaves
    after: Context
    due_ms: int | None
    covered: bool = False
    pins: frozenset[str] = NO_PINS
    root: bytes | None = None
    dropped: bool = False  # it was dropped, so hashing it is useless
    _image: SnapshotImage | None = None

    def __post_init__(self) -> None:
        if self.facts.pins:
            self.pins = frozenset(self.facts.pins)

    @property
    def id(self) -> int:
        return self.facts.id

    @property
    def automatic(self) -> bool:
        return self.facts.reason in AUTOMATIC_REASONS

    def twin(self) -> SnapshotState:
        """Returns a copy that may be changed."""
        twin = SnapshotState(self.facts, self.leaves, self.after, self.due_ms, covered=self.covered)
        twin.pins, twin.root = self.pins, self.root
        return twin

    @property
    def timed(self) -> bool:
        return self.facts.reason in TIMED_REASONS

    def info(self) -> SnapshotInfo:
        """Returns the facts with the present pins."""
        info = self.facts
        if not self.pins and not info.pins:
            return info
        fields = {name: getattr(info, name) for name in SnapshotInfo.__struct_fields__}
        fields["pins"] = sorted(self.pins)
        return SnapshotInfo(**fields)

    def image(self) -> SnapshotImage:
        """Returns the frozen image; the same object as before while neither pins nor root have changed."""
        image = self._image
        if image is None or image.meta.root is not self.root or frozenset(image.meta.facts.pins) != self.pins:
            meta = SnapshotMeta(self.info(), self.after, self.due_ms, self.root)
            image = self._image = SnapshotImage(meta, self.leaves)
        return image


class Watchable:
    """Allows weak references, which tell whether an object is still in use."""

    __slots__ = ("__weakref__",)


class SpaceState(Watchable):
    """One space. Mutable; only apply changes it. Dirtiness is kept in plain attributes (see `Context`) for speed.

    `left`: the parts that small writes don't need are still packed there, and missing here
    (node/state/partly_unpacked.py).
    """

    __slots__ = (
        "away",
        "baseline",
        "baseline_dirty_pages",
        "baseline_interval",
        "before",
        "chain",
        "changed",
        "created_ms",
        "dirty_pages",
        "epoch",
        "filed",
        "forked_from",
        "gone",
        "heap",
        "interval",
        "interval_due_ms",
        "labels",
        "last_snapshot",
        "left",
        "log_seq",
        "lvc",
        "max_pages",
        "name",
        "owner",
        "page_size",
        "pages",
        "pinned",
        "policy",
        "removed",
        "rollbacks",
        "seen",
        "size",
        "snapshot_lvc",
        "snapshot_seq",
        "snapshots",
        "state",
        "table",
        "taken",
        "transactions",
        "uid",
        "update",
        "window",
    )

    def __init__(
        self,
        *,
        name: str,
        uid: int,
        heap: Heap,
        max_pages: int,
        policy: PolicyRecord,
        created_ms: int,
        window: UndoWindow,
        leaves: Leaves | None = None,
    ) -> None:
        self.left: Left | None = None
        self.name = name
        self.uid = uid
        self.heap = heap
        self.page_size = heap.page_size
        self.max_pages = max_pages
        self.policy = policy
        self.created_ms = created_ms
        self.window = window
        self.table = Table(heap, leaves)
        self.epoch = uid
        self.lvc = 0
        self.changed: Stamp | None = None  # the newest change, unless that was below level LAST_CHANGE_TIMES
        self.size = 0
        self.pages = 0
        self.log_seq = 0  # of the last record; counts from 1
        self.state = "active"
        self.update = 0  # id of the open update, 0 = none
        self.owner = 0  # the only writer, 0 = any client may write. Rollbacks don't change it
        self.forked_from: tuple[str, str] | None = None
        self.interval_due_ms: int | None = None
        self.snapshot_seq = 0  # id of the newest snapshot ever taken
        self.snapshot_lvc = -1  # LVC of the newest snapshot ever taken
        self.snapshots: dict[int, SnapshotState] = {}  # living ones, ascending
        self.labels: dict[str, list[int]] = {}  # ids of living snapshots with that label, ascending
        self.removed: tuple[RemovedLabel, ...] = ()  # the newest ones, oldest first
        self.rollbacks: tuple[PastRollback, ...] = ()  # likewise, from level ROLLBACK_HISTORY on
        # Ids of living snapshots, ascending: unpinned ones by ring (those of updates count as `labelled`), and all that
        # imports took. The newest of an import is in no ring. Most spaces have no snapshots, and so no lists.
        self.filed: dict[str, list[int]] = {}
        self.pinned = 0  # living snapshots with a pin
        self.seen = 0  # number of the newest bulk operation that it has followed, see node/tables/bulk.py
        self.taken: tuple[tuple[int, int], ...] = ()  # number of a bulk snapshot, and the snapshot that it took here
        self.gone: Gone | None = None  # it was deleted, and can come back
        self.away: Absences = ()  # ascending
        self.before: Before | None = None  # it was deleted and made again while an update is open over it
        self.set_context(Context())

    def twin(self) -> SpaceState:
        """Returns an independent copy that may be changed. Its undo window has no records."""
        twin: SpaceState = object.__new__(SpaceState)
        for name in SpaceState.__slots__:
            setattr(twin, name, getattr(self, name))
        twin.table = Table(self.heap, self.table.freeze())
        twin.window = UndoWindow(self.uid, self.window.first_lvc)
        twin.snapshots = {identity: snapshot.twin() for identity, snapshot in self.snapshots.items()}
        twin.labels = {label: list(ids) for label, ids in self.labels.items()}
        twin.filed = {name: list(ids) for name, ids in self.filed.items()}
        return twin

    def with_content(
        self, facts: SnapshotInfo | SpaceState, epoch: int, leaves: Leaves, context: Context
    ) -> SpaceState:
        """Returns a copy with another content and nothing but that: no snapshots, no undo records. `facts`: of the
        content."""
        then = SpaceState(
            name=self.name, uid=self.uid, heap=self.heap, max_pages=self.max_pages, policy=self.policy,
            created_ms=self.created_ms, window=UndoWindow(self.uid, 0), leaves=leaves,
        )  # fmt: skip
        then.lvc, then.epoch, then.size, then.pages = facts.lvc, epoch, facts.size, facts.pages
        then.set_context(context)
        return then

    def remember(self, operation: int, snapshot: int, operations: Container[int]) -> None:
        """Notes the `snapshot` that the bulk snapshot `operation` took here. `operations`: those that are kept."""
        self.forget_taken(operations)
        self.taken = (*self.taken, (operation, snapshot))

    def forget_taken(self, operations: Container[int]) -> None:
        """Forgets snapshots whose bulk snapshot is no longer kept, or that are gone themselves."""
        self.taken = tuple(pair for pair in self.taken if pair[0] in operations and pair[1] in self.snapshots)

    def has_any(self, operations: Container[int]) -> bool:
        """Tells whether one of these bulk snapshots took a snapshot here."""
        return any(operation in operations for operation, _ in self.taken)

    def last_change(self) -> LastChange | None:
        return None if self.changed is None else (*self.changed, self.window.evicted)

    def context(self) -> Context:
        """Returns the present dirtiness."""
        return Context(
            self.interval,
            self.baseline_interval,
            self.last_snapshot,
            self.baseline,
            self.dirty_pages,
            self.baseline_dirty_pages,
            self.transactions,
            self.chain,
        )

    def set_context(self, context: Context) -> None:
        """Sets the dirtiness."""
        (
            self.interval,
            self.baseline_interval,
            self.last_snapshot,
            self.baseline,
            self.dirty_pages,
            self.baseline_dirty_pages,
            self.transactions,
            self.chain,
        ) = context

    def info(self) -> SpaceRecord:
        """Returns the space as the HTTP contract shows it."""
        return SpaceRecord(
            name=self.name,
            uid=self.uid,
            page_size=self.page_size,
            max_pages=self.max_pages,
            size=self.size,
            pages=self.pages,
            lvc=self.lvc,
            epoch=self.epoch,
            state=self.state,
            dirty_pages=self.dirty_pages,
            baseline_dirty_pages=self.baseline_dirty_pages,
            dirty_ratio=self.baseline_dirty_pages / self.pages if self.pages else 0.0,
            baseline=self.baseline or None,
            last_snapshot=self.last_snapshot or None,
            undo_from_lvc=self.window.from_lvc,
            policy=self.policy,
            created_ms=self.created_ms,
            owner=self.owner or UNSET,
        )

    def find(self, ref: str) -> SnapshotState | None:
        """Returns the living snapshot with that decimal id or `@label`."""
        if ref.startswith("@"):
            ids = self.labels.get(ref[1:])
            return self.snapshots[ids[-1]] if ids else None
        return self.snapshots.get(int(ref)) if ref.isascii() and ref.isdigit() and len(ref) < 20 else None

    def knows(self, ref: str) -> bool:
        """Tells whether there is a snapshot of that `@label`, or was one lately."""
        return self.find(ref) is not None or any(f"@{removed.label}" == ref for removed in self.removed)

    def add_snapshot(self, snapshot: SnapshotState) -> None:
        """Files a snapshot, whose id must be the highest, under its label and ring."""
        identity = snapshot.id
        self.snapshots[identity] = snapshot
        label = snapshot.facts.label
        if label is not None:
            self.labels.setdefault(label, []).append(identity)
        if snapshot.pins:
            self.pinned += 1
        if snapshot.facts.reason == "import":
            imports = self.filed.setdefault("imports", [])
            imports.append(identity)
            for older in imports[-2:-1]:
                self._file(self.snapshots[older])
        elif not (snapshot.dropped or snapshot.pins or snapshot.covered):
            self.filed.setdefault(self._ring_of(snapshot), []).append(identity)

    def drop_snapshot(self, snapshot: SnapshotState) -> None:
        """Forgets a snapshot. Its leaves stay only as long as something else refers to them."""
        identity = snapshot.id
        snapshot.dropped = True
        del self.snapshots[identity]
        label = snapshot.facts.label
        if label is not None:
            ids = self.labels[label]
            ids.remove(identity)
            if not ids:
                del self.labels[label]
        if snapshot.pins:
            self.pinned -= 1
        self._file(snapshot)
        if snapshot.facts.reason == "import":
            imports = self.filed["imports"]
            imports.remove(identity)
            for newest in imports[-1:]:
                self._file(self.snapshots[newest])

    def set_pins(self, snapshot: SnapshotState, pins: frozenset[str]) -> None:
        """Sets the holders, which also decides whether the snapshot counts in its ring."""
        self.pinned += bool(pins) - bool(snapshot.pins)
        snapshot.pins = pins
        self._file(snapshot)

    def set_covered(self, snapshot: SnapshotState, *, covered: bool) -> None:
        """Notes whether an open update needs the snapshot."""
        snapshot.covered = covered
        self._file(snapshot)

    def cover_before(self) -> None:
        """Marks all snapshots from before the space was created again as needed by the open update."""
        newest = 0 if self.before is None else self.before.snapshots
        for snapshot in self.snapshots.values() if newest else ():
            if snapshot.id <= newest:
                self.set_covered(snapshot, covered=True)

    def bound_labelled(self, least: int) -> None:
        """Gives labelled snapshots and those of updates a bound of their own: at least `least`, and the present
        number."""
        counted = sorted(chain.from_iterable(map(self.ring, RINGS)))
        self.policy = replace(self.policy, labelled=least)
        for name in RINGS:
            self.filed.pop(name, None)
        for identity in counted:
            self._file(self.snapshots[identity])
        self.policy = replace(
            self.policy, labelled=min(RING_MAX, max(least, self.policy.ring, len(self.ring("labelled"))))
        )

    def ring(self, name: str) -> list[int]:
        """Returns the ids of the snapshots in a ring. Must not be changed."""
        return self.filed.get(name, [])

    def rings(self, level: int) -> list[list[int]]:
        """Returns the rings that the policy's `ring` bounds, each by itself. Automatic snapshots shared one below level
        FAIR_EVICTION, and those of rollbacks had none of their own below SNAPSHOT_THINNING."""
        requested, automatic, left, timed = map(self.ring, RINGS)
        if level >= SNAPSHOT_THINNING:
            return [requested, automatic, left, timed, self.ring(MOMENT)]
        if level >= FAIR_EVICTION:
            return [requested, sorted(automatic + left), timed, self.ring(MOMENT)]
        return [requested, sorted(automatic + left + timed)]

    def _ring_of(self, snapshot: SnapshotState) -> str:
        facts = snapshot.facts
        if self.policy.labelled is not UNSET and (facts.label is not None or facts.reason == "update"):
            return "labelled"
        if snapshot.timed:
            return "timed"
        if facts.reason in (MOMENT, "rollback"):
            return facts.reason
        return "automatic" if snapshot.automatic else "requested"

    def _file(self, snapshot: SnapshotState) -> None:
        """Adds the snapshot to its ring or removes it."""
        kept = snapshot.dropped or snapshot.pins or snapshot.covered or snapshot.id in self.ring("imports")[-1:]
        name = self._ring_of(snapshot)
        counts, ring = not kept, self.ring(name)
        at = bisect_left(ring, snapshot.id)
        there = at < len(ring) and ring[at] == snapshot.id
        if counts and not there:
            ring.insert(at, snapshot.id)
            self.filed[name] = ring
        elif there and not counts:
            del ring[at]
