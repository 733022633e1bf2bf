"""Rollbacks of many spaces to one moment: all spaces below a prefix, or all of an update. One entry decides, and each
space follows later (node/tables/bulk.py)."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Callable, Generator, Iterator
from functools import partial
from itertools import chain
from typing import Any, Final, NamedTuple

from msgspec import UNSET
from msgspec.structs import replace

from lastgood_server.node.log.commands import (
    EVERY,
    BulkSnapshotOp,
    PastMoment,
    PrepareSpacesOp,
    RecallSpacesOp,
    Replacement,
    RollbackSpacesOp,
    Tx,
    writes_of,
)
from lastgood_server.node.log.levels import CUTS, DELETED_PARTS, INVERSE, NAMES, OWN_UPDATE, SELECTIVE, UNDONE
from lastgood_server.node.log.results import NoResult, Refusal, Result, SnapshotsDone, SpacesRolledBack, UpdateInfo
from lastgood_server.node.rollback.catch_up import brief, live, resolved
from lastgood_server.node.rollback.count import Counted, changes_since
from lastgood_server.node.snapshots.take import (
    PREPARING_MS,
    UPDATE,
    before_update,
    expire_snapshot,
    hint_at_time,
    snapshot_older_state,
    trim_rings,
    unknown_snapshot,
)
from lastgood_server.node.state.registry import PREPARED_TTL, Registry
from lastgood_server.node.state.space import MOMENT, SnapshotState, SpaceState
from lastgood_server.node.tables.bulk import NO_ONE, BulkEnd, BulkOperation, BulkSnapshot, BulkWayBack
from lastgood_server.node.undo.window import NoBook
from lastgood_server.node.writes.catalogue import Catalogue, check_reason, in_progress
from lastgood_server.node.writes.keys import KeyChanges
from lastgood_server.node.writes.transact import apply_slices, check_pages

LOOKED_AT_A_SLICE: Final = 256
SORTED_A_SLICE: Final = 4_096
AWAITED_BYTES_MAX: Final = 64 << 20  # of packed states that wait for their spaces; the rest are applied at once
CUT_SPACES_MAX: Final = 16_384  # before level WIDE, one entry took snapshots of at most so many spaces
NAMED_MAX: Final = 100  # deleted spaces that an answer names
LISTED_MAX: Final = 65_536  # most spaces that a rollback lists as changed, for its undo
TOO_LATE: Final = Refusal("rate_limited", "too much has happened to these spaces since this began: try it again")


class Plan(NamedTuple):
    """Result of planning a rollback of many spaces: what it changes, or would change in a dry run.

    `takes`: the bulk snapshots to go back to. If there are none, snapshots were taken one by one: `listed`, with their
    ids. `back`: uids of the spaces that go back.
    """

    takes: list[BulkSnapshot]
    listed: list[tuple[SpaceState, int]]
    back: list[int]
    changed: int
    writes: int
    made: list[int]  # uids, because there may be too many for objects
    restored: list[int]


class ManySpaces:
    """Takes and ends bulk snapshots, for rollbacks of many spaces and for updates."""

    def __init__(self, registry: Registry, catalogue: Catalogue, keys: KeyChanges) -> None:
        self.registry = registry
        self.catalogue = catalogue
        self.keys = keys

    def bulk_snapshot(self, asked: BulkSnapshotOp, position: int) -> Result:
        """Takes a bulk snapshot that a `RollbackSpacesOp` will name soon."""
        placed = {**self.catalogue.placed(), "counter": asked.counter}
        self.registry.add_bulk(BulkSnapshot(prefix=asked.prefix, reason=MOMENT, ttl_ms=PREPARING_MS, **placed))
        return SnapshotsDone(self.catalogue.moment.index, [], spaces=self.registry.count(asked.prefix))

    def recall(self, asked: RecallSpacesOp | PrepareSpacesOp, position: int) -> Iterator[Result | None]:
        """Replaces the spaces' snapshots of that bulk snapshot by older states: all, or none."""
        registry = self.registry
        stage = asked.stage or "" if isinstance(asked, RecallSpacesOp) else ""
        staged = registry.stages.collect(stage, asked.stage_parts if isinstance(asked, RecallSpacesOp) else 0)
        take = registry.bulk.at(asked.snapshot_index)
        if take is None or isinstance(staged, Refusal):
            yield staged if isinstance(staged, Refusal) else TOO_LATE
            return
        found, waiting = [], list[Replacement]()
        may_wait = registry.bulk.bytes_awaited < AWAITED_BYTES_MAX
        for recalled in asked.spaces:
            known = registry.look_up(recalled.uid)
            if known is not None and known.gone is None:
                over = [operation for operation in registry.bulk.since(known.seen) if operation.covers(known)]
                if isinstance(recalled, Replacement) and may_wait and over == [take] and known.lvc == recalled.base:
                    waiting.append(recalled)
                    yield None
                    continue
                if registry.level < NAMES or over != [take]:  # else the bulk snapshot has the right state
                    self.catalogue.find(known.name)
            space = registry.by_uid.get(recalled.uid)
            then = None if space is None else at_bulk_snapshot(registry, space, take.seq)
            if space is None or then is None or then.lvc != recalled.base:
                yield TOO_LATE
                return
            if isinstance(recalled, Replacement):
                writes = writes_of(recalled, space.page_size)
            else:
                writes = staged + recalled.writes
            then.lvc = recalled.lvc - 1  # no other page can have that version
            tx = Tx(space.name, [], size=recalled.size)
            for _ in check_pages(then, tx, writes):  # checks all pages before any effect
                yield None
            found.append((space, then, tx, writes))
            yield None
        if waiting and take.seq not in registry.bulk.waiting:
            registry.set_timer(take.now_ms + PREPARING_MS, PREPARED_TTL, take.seq)
        registry.bulk.replace(take, waiting)
        book = NoBook(registry.book.log, registry.limits)
        for space, then, tx, writes in found:
            for _ in apply_slices(then, tx, writes, book, self.catalogue.moment, position):
                yield None
            self._keep_then(space, then, take.seq)
            yield None
        registry.stages.drop(stage)
        yield NoResult()

    def _keep_then(self, space: SpaceState, then: SpaceState, take: int) -> None:
        """Replaces the snapshot that the space has of bulk snapshot `take` by the state `then`."""
        registry, moment = self.registry, self.catalogue.moment
        if space.gone is None:
            space.seen = registry.bulk.seq
        before = dict(space.taken).get(take)
        space.taken = tuple(pair for pair in space.taken if pair[0] != take)
        if before is None:  # it was deleted before the bulk snapshot
            registry.bulk.note(take, space.uid)
        elif not space.snapshots[before].pins:
            expire_snapshot(space, before, moment, registry.events, "ttl")
        snapshot = snapshot_older_state(space, then, moment, registry.events, registry.limits)
        space.remember(take, snapshot.id, registry.bulk.operations)
        registry.watch_ttl(space, snapshot)
        registry.changed.add(space.uid)
        trim_rings(space, moment, registry.events)  # last, as 0.3.0 does: `taken` still lists what this drops

    def end(
        self,
        takes: list[int],
        *,
        prefix: str | None = None,
        update: int = 0,
        back: bool = True,
        reason: str | None = None,
        only: tuple[int, ...] | None = None,
    ) -> int:
        """Ends these bulk snapshots: for all spaces, for those below `prefix`, or for the uids in `only`. With `back`,
        spaces that have changed since are rolled back to them. Returns the new epoch of the spaces, or 0 if their
        epochs stay."""
        registry, fence = self.registry, 0
        if back:
            registry.counter += 1
            fence = registry.counter
        for take in map(registry.bulk.operations.__getitem__, takes):
            if only != () and (over := self._within(take, prefix)) is not None:
                over["uids"] = only or over["uids"]
                facts: dict[str, Any] = {"update": update, "back": back, "reason": reason, "fence": fence}
                registry.add_bulk(BulkEnd(to=(take.seq,), **over, **facts, **self.catalogue.placed()))
        return fence

    def _within(self, take: BulkOperation, prefix: str | None) -> dict[str, Any] | None:
        """Returns the fields of a bulk operation that covers the spaces of `take`, or only those below `prefix`; None
        if there are none."""
        over = {"prefix": take.prefix if prefix is None else prefix, "low": take.low, "high": take.high}
        if not take.uids or prefix is None:
            return {**over, "uids": take.uids}
        by_uid = self.registry.by_uid
        uids = tuple(uid for uid in take.uids if uid in by_uid and by_uid[uid].name.startswith(prefix))
        return {**over, "uids": uids} if uids else None

    def roll_back(self, asked: RollbackSpacesOp, position: int) -> Iterator[Result | None]:
        """Rolls all spaces back, or none."""
        registry, catalogue, moment = self.registry, self.catalogue, self.catalogue.moment
        if (refused := check_reason(asked.reason)) is not None:
            yield refused
            return
        plan: Plan | Refusal | None = None
        for plan in plan_of(registry, asked):
            if plan is None:
                yield None
        if isinstance(plan, Plan) and asked.fence is not None:
            other = registry.updates.beside(asked.fence, 0, EVERY, 0)
            plan = plan if other is None else in_progress(other.id, f"spaces that begin with {asked.fence!r}")
        if not isinstance(plan, Plan):
            yield plan
            return
        keys: Result | None = None
        for keys in self.keys.run(asked.steps, asked.reason) if asked.steps else ():
            if keys is None:
                yield None
        if isinstance(keys, Refusal):
            yield keys
            return
        for uid in () if plan.takes else plan.restored:  # first, because the bulk snapshot below must cover them
            registry.bring_back(registry.by_uid[uid])
        takes = plan.takes or [(yield from self._bulk_snapshot_of(asked.prefix, plan.listed))]
        undo = f"before-rollback-{catalogue.fleet_step(asked.ident) or registry.bulk.seq + 1}"
        left: Callable[..., BulkSnapshot] = BulkSnapshot
        if registry.level >= INVERSE and len(plan.back) + len(plan.made) + len(plan.restored) <= LISTED_MAX:
            changed = tuple(sorted({*plan.back, *plan.made}.difference(() if plan.takes else plan.restored)))
            left = partial(BulkWayBack, changed=changed, returned=tuple(plan.restored))
        for take in takes:
            if (over := self._within(take, asked.prefix)) is not None:
                registry.add_bulk(left(reason="rollback", label=undo, **over, **catalogue.placed()))
        deleted = [registry.by_uid[uid].name for uid in plan.made[:NAMED_MAX]]
        for uid in plan.made:
            yield from catalogue.set_aside(registry.by_uid[uid])
            yield None
        for uid in plan.restored if plan.takes else ():
            registry.bring_back(registry.by_uid[uid])
            yield None
        yield from registry.drop_oldest()
        inverse = plan.takes and changed_by(plan.takes) is not None
        only = tuple(sorted({*plan.back, *plan.restored})) if inverse else None
        epoch = self.end([take.seq for take in takes], prefix=asked.prefix, reason=asked.reason, only=only)
        if asked.fence is not None:
            registry.add_bulk(BulkEnd(to=(), back=False, prefix=asked.fence, fence=epoch, **catalogue.placed()))
        counts: dict[str, Any] = {"changed": plan.changed, "writes": plan.writes, "made": len(plan.made)}
        done = SpacesRolledBack(
            index=moment.index, prefix=asked.prefix, to=asked.to, restored=len(plan.restored), undo=undo, epoch=epoch,
            **counts,
        )  # fmt: skip
        body: dict[str, Any] = {
            "prefix": asked.prefix,
            "to": asked.to,
            **counts,
            "restored": done.restored,
            "undo": undo,
        }
        if deleted and registry.level >= SELECTIVE:
            done.deleted = body["deleted"] = deleted
        registry.events.add(
            moment.index, "spaces.rolled_back", "", moment.wall_ms, {**body, "epoch": epoch, "reason": asked.reason}
        )
        yield done

    def _bulk_snapshot_of(
        self, prefix: str | None, listed: list[tuple[SpaceState, int]]
    ) -> Generator[None, None, BulkSnapshot]:
        """Makes one bulk snapshot of snapshots that were taken one by one."""
        taken = []
        for number, (space, identity) in enumerate(listed, 1):
            self.catalogue.find(space.name)
            taken.append((space, space.snapshots[identity]))
            if number % LOOKED_AT_A_SLICE == 0:
                yield None
        whole = prefix is not None and self.registry.count(prefix) == len(taken)  # else some stay as they are
        uids = () if whole else tuple(sorted(space.uid for space, _ in taken))
        return self.catalogue.add_bulk_snapshot(prefix or "", taken, reason="rollback", uids=uids)


def at_bulk_snapshot(registry: Registry, space: SpaceState, take: int) -> SpaceState | None:
    """Returns the state that the space had at that bulk snapshot, as a copy that may be changed: the present state if
    it has not changed since. None if its snapshot is gone."""
    identity = dict(space.taken).get(take)
    if identity is None:
        now, epoch = live(registry, space)
        return space.with_content(now, epoch, now.table.freeze(), now.context())
    snapshot = space.snapshots.get(identity)
    if snapshot is None:
        return None
    return space.with_content(snapshot.facts, snapshot.facts.epoch, snapshot.leaves, snapshot.after)


def changed_by(takes: list[BulkSnapshot]) -> set[int] | None:
    """If these snapshots were left by a rollback, returns the uids of the spaces that it changed or deleted. Returns
    None for other snapshots, or if the spaces are not known."""
    left = [take for take in takes if isinstance(take, BulkWayBack)]
    return {uid for take in left for uid in take.changed} if left else None


def _returned(takes: list[BulkSnapshot]) -> Iterator[int]:
    return (uid for take in takes if isinstance(take, BulkWayBack) for uid in take.returned)


def made_under(registry: Registry, info: UpdateInfo) -> Iterator[SpaceState]:
    """Yields the spaces that were made below the prefix of an update while it was open."""
    takes = [registry.bulk.operations[take] for take in registry.bulk.of_update(info.id)]
    for space in registry.made_since(takes):
        if info.covers(space.name) and not any(take.covers(space) for take in takes):
            yield space


def plan_of(registry: Registry, asked: RollbackSpacesOp) -> Iterator[Plan | Refusal | None]:
    """Plans a rollback of many spaces and changes nothing, for the log and for dry runs. In slices: None, and at last
    the plan or a refusal."""
    info = None
    if asked.then is not None:
        yield from _prepared(registry, asked, asked.then)
        return
    if asked.to.startswith(UPDATE):
        info = registry.updates.named(
            asked.to.removeprefix(UPDATE), asked.prefix if registry.level >= OWN_UPDATE else None
        )
        if info is None:
            below = f" over spaces below {asked.prefix!r}" if asked.prefix and registry.level >= OWN_UPDATE else ""
            yield Refusal("not_found", f"there is no {asked.to!r}{below}, or it ended long ago")
            return
        takes = registry.bulk.takes(registry.bulk.of_update(info.id), asked.prefix)
    else:
        takes = registry.bulk.labelled(asked.to[1:], asked.prefix)
    if takes:
        yield from _by_bulk_snapshot(registry, asked, takes, takes)
    else:
        yield from _listed(registry, asked, info)


def restores_namesakes(registry: Registry, plan: Plan | Refusal) -> bool:
    """Tells whether the plan restores two spaces of one name, as it may below level NAMES."""
    restored = set(plan.restored if isinstance(plan, Plan) else ())
    names = [name for _, uid, name in registry.gone if uid in restored]
    return len(set(names)) < len(names)


def _prepared(registry: Registry, asked: RollbackSpacesOp, then: PastMoment) -> Iterator[Plan | Refusal | None]:
    """Plans a rollback to a time. Spaces that changed after the leader had resolved it go back to the bulk snapshot
    taken then."""
    take = registry.bulk.at(then.snapshot_index)
    if then.snapshot_index and take is None:
        yield TOO_LATE
        return
    # Stands for a bulk snapshot before all others. Spaces that were deleted then and restored since stay.
    past = BulkSnapshot(seq=0, prefix=asked.prefix or "", counter=then.counter, index=0, now_ms=then.now_ms, wall_ms=0)
    yield from _by_bulk_snapshot(registry, asked, [] if take is None else [take], [past])


def _by_bulk_snapshot(
    registry: Registry, asked: RollbackSpacesOp, takes: list[BulkSnapshot], then: list[BulkSnapshot]
) -> Iterator[Plan | Refusal | None]:
    """Plans a rollback to bulk snapshots. `takes`: the targets. `then`: the bulk snapshots that decide which spaces
    existed."""
    below = asked.prefix or ""
    for take in then:
        within = take.prefix if asked.prefix is None else asked.prefix
        if take.uids:
            named = (
                registry.update_over(space) for uid in take.uids if (space := registry.by_uid.get(uid)) is not None
            )
            update = max(named, default=0)
        else:
            other = registry.updates.beside(within, take.low, take.high, 0)
            update = 0 if other is None else other.id
        if update:
            yield in_progress(update, f"spaces that begin with {within!r}" if within else "some of its spaces")
            return

    def there(space: SpaceState) -> bool:
        return any(take.covers(space) for take in then)

    def could(space: SpaceState) -> bool:
        return any(take.could_cover(space.name) for take in then)

    made, restored, named_then = dict[int, None](), list[int](), set[str]()
    only = changed_by(then)
    since = registry.made_since(then) if only is None else registry.living(_returned(then))
    for number, space in enumerate(() if asked.keep_new else since, 1):
        if space.name.startswith(below) and (only is not None or (could(space) and not there(space))):
            made[space.uid] = None
        if number % LOOKED_AT_A_SLICE == 0:
            yield None
    gone_since = registry.gone[bisect_left(registry.gone, (then[0].now_ms, 0, "")) :]
    for number, uid in enumerate([uid for _, uid, name in gone_since if name.startswith(below)], 1):
        space = registry.by_uid[uid]
        before = [take for take in then if space.gone and space.gone.followed >= take.seq]
        # Below level NAMES, several deleted spaces may seem to have had the name. The first one had it.
        if only is not None and uid not in only:
            continue
        if any(take.covers(space) for take in before) and (registry.level < NAMES or space.name not in named_then):
            named_then.add(space.name)
            heir = registry.spaces.uids.get(space.name)  # the space that has its name now
            if heir is None or not asked.keep_new:
                restored.append(uid)
                made |= {} if heir is None else {heir: None}
        if number % LOOKED_AT_A_SLICE == 0:
            yield None
    seqs, back, bulk = [take.seq for take in takes], set(restored), registry.bulk
    waiting = [bulk.waiting.get(seq, NO_ONE) for seq in seqs]  # for what was prepared
    changed, writes = sum(one.changed for one in waiting), sum(one.writes for one in waiting)
    goes, followed, prepared = list[int](), list[int](), bulk.replacements.get
    for seq in seqs:
        for number, uid in enumerate(bulk.taken[seq], 1):
            if only is None or uid in only:
                (goes if seq in prepared(uid, ()) else followed).append(uid)
            if number % SORTED_A_SLICE == 0:
                yield None
    # Spaces that have yet to follow an earlier rollback have changed too, but have no snapshot so far.
    pending = bulk.reverting(below) if registry.level >= INVERSE and only is None else ()
    behind = set(only or ()).union(*(bulk.taken[work.take][work.place :] for work in pending))
    behind = behind.difference(back, goes, followed)
    for number, uid in enumerate([*followed, *sorted(behind)], 1):
        if number % LOOKED_AT_A_SLICE == 0:
            yield None
        now = brief(registry, uid)
        if now is None or not now.name.startswith(below) or (now.gone is not None and uid not in back):
            continue
        found = [identity for take, identity in now.taken if take in seqs and identity in now.snapshots]
        if not found and uid in behind:
            continue
        if not found:
            gone = f"the snapshot of {now.name!r} at {asked.to!r} is gone: it has had newer ones"
            yield Refusal("not_found", gone if asked.then is not None else f"{gone}. {hint_at_time(then[0].wall_ms)}")
            return
        lvc = now.snapshots[found[0]].facts.lvc
        if now.lvc != lvc:
            goes.append(uid)
        undone = _undone(registry, now, lvc)
        changed, writes = changed + (undone is not None), writes + (undone or 0)
    yield Plan(takes, [], goes, changed, writes, list(made), restored)


def _undone(registry: Registry, space: Counted, lvc: int) -> int | None:
    """See `changes_since`."""
    return changes_since(space, lvc) if registry.level >= UNDONE else (space.lvc - lvc or None)


def _may_have_had(registry: Registry, space: SpaceState, label: str) -> bool:
    """Tells whether an update of that label covered the space, or one whose label is forgotten."""
    known = [registry.updates.find(identity) for identity in registry.updates.over(space.name, space.uid)]
    taken = sum(one.facts.reason == "update" for one in space.snapshots.values())
    return taken > len(known) or any(info is not None and info.label == label for info in known)


def _deleted_parts(registry: Registry, info: UpdateInfo, prefix: str, *, each: bool) -> list[int]:
    """Returns the uids of an update's deleted spaces below the prefix that can go back, and whose names are free.
    `each`: of all updates with its label."""
    if registry.level < DELETED_PARTS:
        return []
    found: dict[str, int] = {}
    for one in [one for one in registry.updates.ended.values() if one.label == info.label] if each else [info]:
        for part in one.parts:
            is_free = part.space.startswith(prefix) and part.space not in registry.spaces.uids
            space = registry.by_uid.get(part.uid) if is_free else None
            if space is not None and part.snapshot in space.snapshots and part.space not in registry.covered:
                found[part.space] = max(part.uid, found.get(part.space, 0))
    return sorted(found.values())


def _listed(registry: Registry, asked: RollbackSpacesOp, info: UpdateInfo | None) -> Iterator[Plan | Refusal | None]:
    """Plans a rollback to snapshots that were taken one by one. Every space that is asked for must have one.

    Below a prefix, the label of updates over named spaces means the newest one of each space. Spaces without one stay.
    """
    update, each, hint = "" if info is None else str(info.id), False, ""
    if info is not None and asked.prefix is not None and registry.level >= OWN_UPDATE:
        if info.prefix is UNSET and asked.to == UPDATE + info.label:
            update, each = info.label, True
        elif info.prefix is not UNSET and not asked.prefix.startswith(info.prefix):
            hint = f". Update {info.id} was over the prefix {info.prefix!r}: name that one"
    if asked.prefix is not None:
        names = list(registry.shown_from("", asked.prefix))
    elif info is not None:
        living = registry.spaces.uids
        names = [part.space for part in info.parts if living.get(part.space) == part.uid]  # others were deleted since
    else:
        yield Refusal("not_found", f"no snapshots {asked.to!r} were taken of many spaces at once: name a prefix")
        return
    restored = [] if info is None else _deleted_parts(registry, info, asked.prefix or "", each=each)
    if not names and not restored:  # a bulk snapshot without names would cover all spaces
        deleted = f"all spaces of {asked.to!r} were deleted since"
        yield Refusal("not_found", deleted if asked.prefix is None else f"no space begins with {asked.prefix!r}")
        return
    wide = registry.level >= CUTS and info is None
    if len(names) > (CUT_SPACES_MAX if wide or each else registry.limits.update_spaces_max):
        detail = f"no snapshot {asked.to!r} was taken of all {len(names)} spaces that begin with {asked.prefix!r}"
        yield Refusal("not_found", detail)
        return
    listed, goes, late, taken = [], list[int](), list[SpaceState](), dict[int, int]()
    changed = writes = 0
    for found in chain((registry.by_name[name] for name in names), map(registry.by_uid.__getitem__, restored)):
        space = resolved(registry, found)
        if each and not _may_have_had(registry, space, update):
            yield None
            continue
        if other := registry.update_over(found):
            yield in_progress(other, f"space {space.name!r}")
            return
        target = before_update(registry, space, update) if update else space.find(asked.to)
        if target is None and wide and not space.knows(asked.to):
            late.append(space)
            yield None
            continue
        if not isinstance(target, SnapshotState):
            yield unknown_snapshot(space, asked.to) if target is None else replace(target, detail=target.detail + hint)
            return
        taken[target.facts.index] = target.facts.created_ms
        listed.append((found, target.id))
        if space.lvc != target.facts.lvc:
            goes.append(space.uid)
        undone = _undone(registry, space, target.facts.lvc)
        changed, writes = changed + (undone is not None), writes + (undone or 0)
        yield None
    if each and not listed:
        yield Refusal("not_found", f"all spaces of {asked.to!r} below {asked.prefix!r} were deleted since")
        return
    for space in late:  # which was made since, or never had one
        if space.created_ms <= max(taken.values(), default=space.created_ms):
            yield unknown_snapshot(space, asked.to)
            return
        if not asked.keep_new:
            detail = f"space {space.name!r} was made after the snapshots {asked.to!r}: keep_new (--keep-new) leaves it"
            then = f". {hint_at_time(*taken.values())}" if len(taken) == 1 else ""
            yield Refusal("not_found", f"{detail}{then}")
            return
    yield Plan([], listed, goes, changed, writes, [], restored)
