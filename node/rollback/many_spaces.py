"""Applies the log operations that roll back all spaces under a prefix, or all spaces of an update, to one moment.

One entry plans the rollback (planning.py) and records it as bulk operations (node/tables/bulk.py), which are applied to
each space later (catch_up.py). A refused rollback changes nothing.

A rollback to a time takes three steps, because apply cannot read the archive:

1. `BulkSnapshotOp` takes a bulk snapshot of the current states.
2. `PrepareSpacesOp` and `RecallSpacesOp` replace the snapshots of changed spaces with their older states.
3. `RollbackSpacesOp` rolls back to that bulk snapshot.

Generators yield None where other work may run, and finally the result of the operation.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Generator, Iterator
from functools import partial
from itertools import islice
from typing import Any, Final, NamedTuple

from msgspec import UNSET

from lastgood_server.node.log.commands import (
    EVERY,
    UNDO,
    BulkSnapshotOp,
    PastMoment,
    PrepareSpacesOp,
    RecallSpacesOp,
    Replacement,
    RequestId,
    RollbackSpacesOp,
    Tx,
    writes_of,
)
from lastgood_server.node.log.levels import (
    DELETION_HISTORY,
    EXACT_BULK_UNDO,
    OLD_LABEL_ROLLBACK,
    OWNER_INHERITANCE,
    RESTORE_CONFLICT_CHECK,
    SELECTIVE_ROLLBACK,
    STABLE_BULK_LABELS,
    UNDONE_CHANGE_COUNTS,
)
from lastgood_server.node.log.results import (
    NoResult,
    Refusal,
    Result,
    SnapshotInfo,
    SnapshotsDone,
    SpacesRolledBack,
    Spared,
    UpdateInfo,
)
from lastgood_server.node.rollback.catch_up import find_metadata, live_view, resolved
from lastgood_server.node.rollback.count import SpaceHistory, changes_since
from lastgood_server.node.rollback.resolve import (
    PER_SPACE_TARGETS_MAX,
    SPACES_PER_SLICE,
    BulkTarget,
    PerSpaceTarget,
    refuse_expired,
    refuse_nonexistent,
    resolve,
)
from lastgood_server.node.snapshots.take import (
    PREPARING_MS,
    expire_snapshot,
    hint_at_time,
    snapshot_older_state,
    trim_rings,
    unknown_snapshot,
)
from lastgood_server.node.state.registry import PREPARED_TTL, Registry
from lastgood_server.node.state.space import MOMENT, SpaceState
from lastgood_server.node.tables.bulk import NO_ONE, BulkEnd, BulkOperation, BulkSnapshot, BulkWayBack
from lastgood_server.node.undo.window import NoBook
from lastgood_server.node.writes.catalogue import Catalogue, check_reason, in_progress
from lastgood_server.node.writes.keys import KeyChanges
from lastgood_server.node.writes.transact import apply_slices, check_pages

CLASSIFIED_PER_SLICE: Final = 4_096
DEFERRED_BYTES_MAX: Final = 64 << 20  # of packed states that wait for their spaces; the rest are applied at once
REPORTED_NAMES_MAX: Final = 100  # deleted spaces that an answer names
UNDO_LIST_SPACES_MAX: Final = 65_536  # most spaces that a rollback lists as changed, for its undo
TOO_LATE: Final = Refusal("rate_limited", "too much has happened to these spaces since this began: try it again")


class BulkRollbackPlan(NamedTuple):
    """Result of planning a rollback of many spaces: what it changes, or would change in a dry run.

    `takes`: the bulk snapshots to go back to. If there are none, snapshots were taken one by one: `listed`, with their
    ids. `back`: uids of the spaces that go back. `targets`: the version that each goes back to, unless its state was
    prepared.
    """

    takes: list[BulkSnapshot]
    listed: list[tuple[SpaceState, int]]
    back: list[int]
    changed: int
    writes: int
    made: list[int]  # uids, because there may be too many for objects
    restored: list[int]
    targets: dict[int, int]


class ManySpaces:
    """Takes and ends bulk snapshots, for rollbacks of many spaces and for updates."""

    def __init__(self, registry: Registry, catalogue: Catalogue, keys: KeyChanges) -> None:
        self.registry = registry
        self.catalogue = catalogue
        self.keys = keys

    def bulk_snapshot(self, request: BulkSnapshotOp, position: int) -> Result:
        """Takes the temporary bulk snapshot that a later `RollbackSpacesOp` refers to."""
        entry_fields = {**self.catalogue.placed(), "counter": request.counter}
        self.registry.add_bulk(BulkSnapshot(prefix=request.prefix, reason=MOMENT, ttl_ms=PREPARING_MS, **entry_fields))
        return SnapshotsDone(self.catalogue.moment.index, [], spaces=self.registry.count(request.prefix))

    def recall(self, request: RecallSpacesOp | PrepareSpacesOp, position: int) -> Iterator[Result | None]:
        """Replaces the snapshots that belong to a bulk snapshot with older states, for all listed spaces or none.

        If a space has not changed since the bulk snapshot, its `Replacement` can be deferred until the space catches
        up.
        """
        registry = self.registry
        stage = request.stage or "" if isinstance(request, RecallSpacesOp) else ""
        staged_writes = registry.stages.collect(
            stage, request.stage_parts if isinstance(request, RecallSpacesOp) else 0
        )
        bulk_snapshot = registry.bulk.at(request.snapshot_index)
        if bulk_snapshot is None or isinstance(staged_writes, Refusal):
            yield staged_writes if isinstance(staged_writes, Refusal) else TOO_LATE
            return
        checked_spaces, deferred_replacements = [], list[Replacement]()
        may_wait = registry.bulk.bytes_awaited < DEFERRED_BYTES_MAX
        for older in request.spaces:
            known = registry.look_up(older.uid)
            if known is not None and known.gone is None:
                over = [operation for operation in registry.bulk.since(known.seen) if operation.covers(known)]
                if isinstance(older, Replacement) and may_wait and over == [bulk_snapshot] and known.lvc == older.base:
                    deferred_replacements.append(older)
                    yield None
                    continue
                if registry.level < DELETION_HISTORY or over != [
                    bulk_snapshot
                ]:  # else the bulk snapshot has the right state
                    self.catalogue.find(known.name)
            space = registry.by_uid.get(older.uid)
            state = None if space is None else at_bulk_snapshot(registry, space, bulk_snapshot.seq)
            if space is None or state is None or state.lvc != older.base:
                yield TOO_LATE
                return
            if isinstance(older, Replacement):
                writes = writes_of(older, space.page_size)
            else:
                writes = staged_writes + older.writes
            state.lvc = older.lvc - 1  # no other page can have that version
            tx = Tx(space.name, [], size=older.size)
            for _ in check_pages(state, tx, writes):  # checks all pages before any effect
                yield None
            checked_spaces.append((space, state, tx, writes))
            yield None
        if deferred_replacements and bulk_snapshot.seq not in registry.bulk.waiting:
            registry.set_timer(bulk_snapshot.now_ms + PREPARING_MS, PREPARED_TTL, bulk_snapshot.seq)
        registry.bulk.replace(bulk_snapshot, deferred_replacements)
        book = NoBook()
        for space, state, tx, writes in checked_spaces:
            for _ in apply_slices(state, tx, writes, book, self.catalogue.moment, position):
                yield None
            self._replace_snapshot(space, state, bulk_snapshot.seq)
            yield None
        registry.stages.drop(stage)
        yield NoResult()

    def _replace_snapshot(self, space: SpaceState, older_state: SpaceState, bulk_seq: int) -> None:
        """Replaces the space's snapshot for the bulk snapshot `bulk_seq` with `older_state`."""
        registry, entry = self.registry, self.catalogue.moment
        if space.gone is None:
            space.seen = registry.bulk.seq
        previous_id = dict(space.taken).get(bulk_seq)
        space.taken = tuple(pair for pair in space.taken if pair[0] != bulk_seq)
        if previous_id is None:  # it was deleted before the bulk snapshot
            registry.bulk.note(bulk_seq, space.uid)
        elif not space.snapshots[previous_id].pins:
            expire_snapshot(space, previous_id, entry, registry.events, "ttl")
        snapshot = snapshot_older_state(space, older_state, entry, registry.events, registry.limits)
        space.remember(bulk_seq, snapshot.id, registry.bulk.operations)
        registry.watch_ttl(space, snapshot)
        registry.changed.add(space.uid)
        trim_rings(space, entry, registry.events)  # last, as 0.3.0 does: `taken` still lists what this drops

    def end(
        self,
        bulk_seqs: list[int],
        *,
        prefix: str | None = None,
        update: int = 0,
        back: bool = True,
        reason: str | None = None,
        only: tuple[int, ...] | None = None,
    ) -> int:
        """Ends bulk snapshots for all of their spaces, for those under `prefix`, or for `only_uids`.

        If `back` is true, changed spaces are rolled back and the new epoch is returned. Otherwise, the snapshots are
        only released and the result is 0.
        """
        registry, fence = self.registry, 0
        if back:
            registry.counter += 1
            fence = registry.counter
        for take in map(registry.bulk.operations.__getitem__, bulk_seqs):
            if only != () and (over := self._scope_fields(take, prefix)) is not None:
                over["uids"] = only or over["uids"]
                facts: dict[str, Any] = {"update": update, "back": back, "reason": reason, "fence": fence}
                registry.add_bulk(BulkEnd(to=(take.seq,), **over, **facts, **self.catalogue.placed()))
        return fence

    def _scope_fields(self, snapshot: BulkOperation, prefix: str | None) -> dict[str, Any] | None:
        """Returns the fields with which a new bulk operation covers the spaces of `snapshot` under `prefix`.

        Returns None if `snapshot` lists its spaces and none of them is under the prefix.
        """
        scope = {"prefix": snapshot.prefix if prefix is None else prefix, "low": snapshot.low, "high": snapshot.high}
        if not snapshot.uids or prefix is None:
            return {**scope, "uids": snapshot.uids}
        by_uid = self.registry.by_uid
        uids = tuple(uid for uid in snapshot.uids if uid in by_uid and by_uid[uid].name.startswith(prefix))
        return {**scope, "uids": uids} if uids else None

    def roll_back(self, request: RollbackSpacesOp, position: int) -> Iterator[Result | None]:
        """Rolls all spaces back, or none."""
        registry, catalogue, moment = self.registry, self.catalogue, self.catalogue.moment
        if (refused := check_reason(request.reason)) is not None:
            yield refused
            return
        plan: BulkRollbackPlan | Refusal | None = None
        for plan in plan_rollback(registry, request):
            if plan is None:
                yield None
        if isinstance(plan, BulkRollbackPlan) and request.fence is not None:
            other = registry.updates.beside(request.fence, 0, EVERY, 0)
            plan = plan if other is None else in_progress(other.id, f"spaces that begin with {request.fence!r}")
        if not isinstance(plan, BulkRollbackPlan):
            yield plan
            return
        keys: Result | None = None
        for keys in self.keys.run(request.steps, request.reason) if request.steps else ():
            if keys is None:
                yield None
        if isinstance(keys, Refusal):
            yield keys
            return
        for uid in () if plan.takes else plan.restored:  # first, because the bulk snapshot below must cover them
            registry.bring_back(registry.by_uid[uid])
        takes = plan.takes or [(yield from self._combine_snapshots(request.prefix, plan.listed))]
        undo = undo_label(catalogue, request.ident)
        left: Callable[..., BulkSnapshot] = BulkSnapshot
        if (
            registry.level >= EXACT_BULK_UNDO
            and len(plan.back) + len(plan.made) + len(plan.restored) <= UNDO_LIST_SPACES_MAX
        ):
            changed = tuple(sorted({*plan.back, *plan.made}.difference(() if plan.takes else plan.restored)))
            left = partial(BulkWayBack, changed=changed, returned=tuple(plan.restored))
        for take in takes:
            if (over := self._scope_fields(take, request.prefix)) is not None:
                registry.add_bulk(left(reason="rollback", label=undo, **over, **catalogue.placed()))
        deleted = [registry.by_uid[uid].name for uid in plan.made[:REPORTED_NAMES_MAX]]
        owners: dict[str, int] = {}  # of the spaces that give up their names
        for uid in plan.made:
            if plan.restored and registry.level >= OWNER_INHERITANCE:
                owners[registry.by_uid[uid].name] = registry.by_uid[uid].owner
            yield from catalogue.set_aside(registry.by_uid[uid])
            yield None
        for uid in plan.restored if plan.takes else ():
            space = registry.by_uid[uid]
            space.owner = owners.get(space.name, space.owner)
            registry.bring_back(space)
            yield None
        yield from registry.drop_oldest()
        inverse = any(isinstance(take, BulkWayBack) for take in plan.takes)
        only = tuple(sorted({*plan.back, *plan.restored})) if inverse else None
        epoch = self.end([take.seq for take in takes], prefix=request.prefix, reason=request.reason, only=only)
        if request.fence is not None:
            registry.add_bulk(BulkEnd(to=(), back=False, prefix=request.fence, fence=epoch, **catalogue.placed()))
        counts: dict[str, Any] = {"changed": plan.changed, "writes": plan.writes, "made": len(plan.made)}
        done = SpacesRolledBack(
            index=moment.index, prefix=request.prefix, to=request.to, restored=len(plan.restored), undo=undo, epoch=epoch,
            **counts,
        )  # fmt: skip
        body: dict[str, Any] = {
            "prefix": request.prefix,
            "to": request.to,
            **counts,
            "restored": done.restored,
            "undo": undo,
        }
        if deleted and registry.level >= SELECTIVE_ROLLBACK:
            done.deleted = body["deleted"] = deleted
        registry.events.add(
            moment.index, "spaces.rolled_back", "", moment.wall_ms, {**body, "epoch": epoch, "reason": request.reason}
        )
        yield done

    def _combine_snapshots(
        self, prefix: str | None, own_snapshots: list[tuple[SpaceState, int]]
    ) -> Generator[None, None, BulkSnapshot]:
        """Combines snapshots that were taken individually into one bulk snapshot."""
        snapshots = []
        for count, (space, snapshot_id) in enumerate(own_snapshots, 1):
            self.catalogue.find(space.name)
            snapshots.append((space, space.snapshots[snapshot_id]))
            if count % SPACES_PER_SLICE == 0:
                yield None
        covers_prefix = prefix is not None and self.registry.count(prefix) == len(
            snapshots
        )  # else some stay as they are
        uids = () if covers_prefix else tuple(sorted(space.uid for space, _ in snapshots))
        return self.catalogue.add_bulk_snapshot(prefix or "", snapshots, reason="rollback", uids=uids)


def undo_label(catalogue: Catalogue, request_id: RequestId | None) -> str:
    """Returns the label for the snapshots with which the next bulk rollback can be undone."""
    return f"{UNDO}{catalogue.fleet_step(request_id) or catalogue.registry.bulk.seq + 1}"


def at_bulk_snapshot(registry: Registry, space: SpaceState, bulk_seq: int) -> SpaceState | None:
    """Returns a modifiable copy of the space as of a bulk snapshot, or None if that state is no longer retained."""
    snapshot_id = dict(space.taken).get(bulk_seq)
    if snapshot_id is None:
        current, epoch = live_view(registry, space)
        return space.with_content(current, epoch, current.table.freeze(), current.context())
    snapshot = space.snapshots.get(snapshot_id)
    if snapshot is None:
        return None
    return space.with_content(snapshot.facts, snapshot.facts.epoch, snapshot.leaves, snapshot.after)


def made_under(registry: Registry, update: UpdateInfo) -> Iterator[SpaceState]:
    """Yields the spaces that were created under the prefix of an update while it was open."""
    snapshots = [registry.bulk.operations[seq] for seq in registry.bulk.of_update(update.id)]
    for space in registry.made_since(snapshots):
        if update.covers(space.name) and not any(snapshot.covers(space) for snapshot in snapshots):
            yield space


def plan_rollback(registry: Registry, request: RollbackSpacesOp) -> Iterator[BulkRollbackPlan | Refusal | None]:
    """Plans a rollback of many spaces and changes nothing, for the log and for dry runs. In slices: None, and at last
    the plan or a refusal."""
    if request.then is not None:
        yield from _plan_to_time(registry, request, request.then)
        return
    moment = yield from resolve(registry, request.to, request.prefix)
    if isinstance(moment, BulkTarget):
        yield from _plan_bulk(registry, request, moment, moment)
    elif isinstance(moment, PerSpaceTarget):
        yield (yield from _plan_per_space(registry, request, moment))
    else:
        yield moment


def restores_namesakes(registry: Registry, plan: BulkRollbackPlan | Refusal) -> bool:
    """Tells whether the plan restores two spaces of one name, as it may below level DELETION_HISTORY."""
    restored = set(plan.restored if isinstance(plan, BulkRollbackPlan) else ())
    names = [name for _, uid, name in registry.gone if uid in restored]
    return len(set(names)) < len(names)


def _plan_to_time(
    registry: Registry, request: RollbackSpacesOp, then: PastMoment
) -> Iterator[BulkRollbackPlan | Refusal | None]:
    """Plans a rollback to a time. Spaces that changed after the leader had resolved it go back to the bulk snapshot
    taken then."""
    take = registry.bulk.at(then.snapshot_index)
    if then.snapshot_index and take is None:
        yield TOO_LATE
        return
    # Stands for a bulk snapshot before all others. Spaces that were deleted then and restored since stay.
    past = BulkSnapshot(
        seq=0, prefix=request.prefix or "", counter=then.counter, index=0, now_ms=then.now_ms, wall_ms=0
    )
    if take is not None and registry.level >= RESTORE_CONFLICT_CHECK and (yield from _was_any_restored(registry, take)):
        yield TOO_LATE
        return
    yield from _plan_bulk(
        registry, request, BulkTarget(request.to, [] if take is None else [take]), BulkTarget(request.to, [past])
    )


def _was_any_restored(registry: Registry, take: BulkOperation) -> Generator[None, None, bool]:
    """Tells whether a space was restored since that bulk snapshot, and so has passed it without a snapshot."""
    deleted = registry.gone[bisect_left(registry.gone, (take.now_ms, 0, "")) :]
    for number, uid in enumerate([*registry.returned, *(uid for _, uid, _ in deleted)], 1):
        space = registry.look_up(uid)
        if space is not None and space.seen >= take.seq and take.seq not in dict(space.taken) and take.covers(space):
            return True
        if number % SPACES_PER_SLICE == 0:
            yield None
    return False


def _plan_bulk(
    registry: Registry, request: RollbackSpacesOp, moment: BulkTarget, existed: BulkTarget
) -> Iterator[BulkRollbackPlan | Refusal | None]:
    """Plans a rollback to bulk snapshots. `moment` has the targets, `existed` decides which spaces existed."""
    below, takes, then, only = request.prefix or "", moment.takes, existed.takes, existed.only
    for take in then:
        within = take.prefix if request.prefix is None else request.prefix
        if take.uids:
            meant = below if registry.level >= STABLE_BULK_LABELS else ""  # older releases refuse for other spaces too
            listed = filter(None, map(registry.by_uid.get, take.uids))
            update = max((registry.update_over(space) for space in listed if space.name.startswith(meant)), default=0)
        else:
            other = registry.updates.beside(within, take.low, take.high, 0)
            update = 0 if other is None else other.id
        if update:
            yield in_progress(update, f"spaces that begin with {within!r}" if within else "some of its spaces")
            return
    made, restored = dict[int, None](), list[int]()
    since = (
        registry.made_since(then)
        if only is None
        else registry.living(uid for take in then for uid in getattr(take, "returned", ()))
    )
    for number, space in enumerate(() if request.keep_new else since, 1):
        is_new = only is not None or (existed.is_about(space.name) and not any(take.covers(space) for take in then))
        if is_new and space.name.startswith(below):
            made[space.uid] = None
        if number % SPACES_PER_SLICE == 0:
            yield None
    for uid, name in (yield from existed.deleted(registry, below)).items():
        heir = registry.spaces.uids.get(name)  # the space that has its name now
        if heir is None or not request.keep_new:
            restored.append(uid)
            made |= {} if heir is None else {heir: None}
    seqs, back, bulk = [take.seq for take in takes], set(restored), registry.bulk
    waiting = [bulk.waiting.get(seq, NO_ONE) for seq in seqs]  # for what was prepared
    changed, writes = sum(one.changed for one in waiting), sum(one.writes for one in waiting)
    targets: dict[int, int] = {}
    goes, followed, prepared = list[int](), list[int](), bulk.replacements.get
    for seq in seqs:
        for number, uid in enumerate(bulk.taken[seq], 1):
            state = prepared(uid, {}).get(seq)
            if (only is None or uid in only) and (
                state is None or _is_changed_by_rollback(registry, True, state.undone)
            ):
                (followed if state is None else goes).append(uid)
            if number % CLASSIFIED_PER_SLICE == 0:
                yield None
    # Spaces that have yet to follow an earlier rollback have changed too, but have no snapshot so far.
    pending = bulk.reverting(below) if registry.level >= EXACT_BULK_UNDO and only is None else ()
    behind = set(only or ()).union(*(bulk.taken[work.take][work.place :] for work in pending))
    behind = behind.difference(back, goes, followed)
    for number, uid in enumerate([*followed, *sorted(behind)], 1):
        if number % SPACES_PER_SLICE == 0:
            yield None
        now = find_metadata(registry, uid)
        if now is None or not now.name.startswith(below) or (now.gone is not None and uid not in back):
            continue
        target = moment.snapshot_of(now)
        is_due = registry.level >= STABLE_BULK_LABELS and now.gone is None and any(take.covers(now) for take in takes)
        if target is None and uid in behind and not is_due:
            continue
        if target is None:
            yield moment.gone(registry, now.name, hint=request.then is None)
            return
        undone = _count_undone(registry, now, target.lvc)
        if _is_changed_by_rollback(registry, now.lvc != target.lvc, undone):
            goes.append(uid)
            targets[uid] = target.lvc
        changed, writes = changed + (undone is not None), writes + (undone or 0)
    yield BulkRollbackPlan(takes, [], goes, changed, writes, list(made), restored, targets)


def _is_changed_by_rollback(registry: Registry, has_other_lvc: bool, undone: int | None) -> bool:
    """Tells whether a rollback changes a space, so that its undo has to. One that an earlier rollback has brought to
    the same state has another LVC all the same."""
    return undone is not None if registry.level >= STABLE_BULK_LABELS else has_other_lvc


def _count_undone(registry: Registry, space: SpaceHistory, lvc: int) -> int | None:
    """See `changes_since`."""
    return changes_since(space, lvc) if registry.level >= UNDONE_CHANGE_COUNTS else (space.lvc - lvc or None)


def _plan_per_space(
    registry: Registry, request: RollbackSpacesOp, moment: PerSpaceTarget
) -> Generator[None, None, BulkRollbackPlan | Refusal]:
    """Plans a rollback to snapshots of single spaces. Every space that the moment is about must have one."""
    info, below, is_exact = moment.info, request.prefix or "", registry.level >= STABLE_BULK_LABELS
    if request.prefix is not None or info is None:
        names = list(islice(registry.shown_from("", below), PER_SPACE_TARGETS_MAX + 1))
    else:
        living = registry.spaces.uids
        names = [part.space for part in info.parts if living.get(part.space) == part.uid]  # others were deleted since
    wide = registry.level >= OLD_LABEL_ROLLBACK and info is None
    if len(names) > (PER_SPACE_TARGETS_MAX if wide or moment.each else registry.limits.update_spaces_max):
        many = len(names) if request.prefix is None else registry.count(below)
        detail = f"no snapshot {request.to!r} was taken of all {many} spaces that begin with {request.prefix!r}"
        return refuse_expired(registry, detail) if registry.bulk.has_dropped(0) else Refusal("not_found", detail)
    found = _PerSpacePlanner()
    for name in names:
        if (space := registry.by_name.get(name)) is not None and (refused := found.add(registry, moment, space, wide)):
            return refused
        yield None
    deleted = yield from moment.deleted(registry, below, max(found.taken.values(), default=0))
    restored = [uid for uid, name in deleted.items() if name not in registry.spaces.uids]
    for uid in restored:
        if deleted[uid] in registry.covered:
            return in_progress(registry.covered[deleted[uid]][1], f"space {deleted[uid]!r}")
        if (space := registry.by_uid.get(uid)) is not None and (refused := found.add(registry, moment, space, False)):
            return refused
        yield None
    if not names and not restored:  # a bulk snapshot without names would cover all spaces
        gone = f"all spaces of {request.to!r} were deleted since"
        return refuse_nonexistent(
            registry, gone if request.prefix is None else f"no space begins with {request.prefix!r}"
        )
    if moment.each and not found.listed:
        return refuse_nonexistent(registry, f"all spaces of {request.to!r} below {request.prefix!r} were deleted since")
    for space in found.late:  # which was made since, or never had one
        if not found.listed or (moment.joint is None and space.created_ms <= max(found.taken.values())):
            return unknown_snapshot(resolved(registry, space), request.to)
        if not request.keep_new:
            return _refuse_created_later(space.name, request.to, [*found.taken.values()])
    if is_exact and info is not None and info.prefix is not UNSET and request.prefix is None and not request.keep_new:
        parts = {*names}
        for name in registry.shown_from("", info.prefix):
            if name not in parts and info.covers(name):
                return _refuse_created_later(name, request.to, [info.opened_ms])
    return BulkRollbackPlan([], found.listed, [*found.goes], found.changed, found.writes, [], restored, found.goes)


def _refuse_created_later(name: str, to: str, taken_ms: list[int]) -> Refusal:
    detail = f"space {name!r} was made after the snapshots {to!r}: keep_new (--keep-new) leaves it"
    return Refusal("not_found", f"{detail}. {hint_at_time(*taken_ms)}" if len(taken_ms) == 1 else detail)


class _PerSpacePlanner:
    """Spaces with snapshots of their own, as far as they are planned."""

    def __init__(self) -> None:
        self.listed: list[tuple[SpaceState, int]] = []
        self.goes: dict[int, int] = {}  # uid -> the version that it goes back to
        self.late: list[SpaceState] = []  # without a snapshot of the label
        self.taken: dict[int, int] = {}  # index of each entry that took a snapshot -> its wall time
        self.changed = self.writes = 0

    def add(self, registry: Registry, moment: PerSpaceTarget, space: SpaceState, may_be_late: bool) -> Refusal | None:
        """Plans one space. Returns the refusal of the whole rollback if it can't go back."""
        now = resolved(registry, space)
        target = moment.target(registry, now)
        if target is Spared.NOT_COVERED:
            return None
        if other := registry.update_over(space):
            return in_progress(other, f"space {space.name!r}")
        if isinstance(target, Spared) and may_be_late:
            self.late.append(space)
            return None
        if not isinstance(target, SnapshotInfo):
            return target if isinstance(target, Refusal) else unknown_snapshot(now, moment.to)
        self.taken[target.index] = target.created_ms
        self.listed.append((space, target.id))
        undone = _count_undone(registry, now, target.lvc)
        if _is_changed_by_rollback(registry, now.lvc != target.lvc, undone):
            self.goes[space.uid] = target.lvc
        self.changed, self.writes = self.changed + (undone is not None), self.writes + (undone or 0)
        return None
