"""Commit-confirmed updates: opening, extending, confirming, aborting, and expiry at the deadline.

An update takes a snapshot of each of its spaces. Unless it is confirmed in time, all its spaces are rolled back to
these snapshots, and its keys are restored. Up to 1,024 spaces get their snapshots, and go back, within the entry
itself. For more, the entry adds a bulk operation that each space follows later (node/tables/bulk.py).

The log decides whether the confirmation or the deadline came first: time moves on when an entry begins, and updates
that are due expire before any operation of that entry. If no other entry comes, the leader appends a tick. Going back
swaps page tables and needs no disk space, so nothing on a node (a full disk, rotten pages, a short undo window) can
prevent it.

Replicated time stands still while the cluster is off. Only deadlines of updates count that time too: see
`Updater.count_downtime`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Final, cast

import msgspec
from msgspec import UNSET, UnsetType

from lastgood.api.shares import PARTS, limits_of
from lastgood_server.node.log.commands import (
    EVERY,
    AbortUpdateOp,
    ConfirmUpdateOp,
    ExtendUpdateOp,
    GrowUpdateOp,
    OpenHeldUpdateOp,
    OpenUpdateOp,
    named,
)
from lastgood_server.node.log.levels import BULK_OPERATIONS, DEADLINES_COUNT_DOWNTIME
from lastgood_server.node.log.limits import POSITION_BITS
from lastgood_server.node.log.results import (
    OPEN,
    EventType,
    KeptKeys,
    Refusal,
    Result,
    UpdateInfo,
    UpdatePartRecord,
    unknown_update,
)
from lastgood_server.node.rollback.many_spaces import ManySpaces, made_under
from lastgood_server.node.rollback.revert import Reverter
from lastgood_server.node.snapshots.take import EntryTime, end_recreation, resolve_kind, settle_snapshot
from lastgood_server.node.state.registry import Registry
from lastgood_server.node.state.space import SnapshotState, SpaceState
from lastgood_server.node.writes.catalogue import (
    Catalogue,
    check_label,
    check_reason,
    in_progress,
    is_receiving,
    unknown_space,
)
from lastgood_server.node.writes.keys import KeyChanges, keep
from lastgood_server.node.writes.transact import stale_epoch

DEADLINE_MS_MIN: Final = 10
DEADLINE_MS_MAX: Final = 7 * 86_400_000
NAMED_MAX: Final = 3  # spaces that a notice names
DEADLINE_REASON: Final = "not confirmed before the deadline"
# The `reason` of an open update that was extended by the longest deadline. That is how a cluster of a fleet promises to
# wait for the decision of the first one (sdk/lastgood/fleet/steps.py), and no wall clock may end such a promise.
WAITING_REASON: Final = "waits for a decision"

Slices = Iterator[Result | None]
Covered = tuple[SpaceState, UpdatePartRecord]


class Updater:
    """Handlers of the operations on updates. They yield None between two spaces, and at last the answer.

    All conditions are checked before the first effect, and nothing after that can be refused: all spaces or none.
    """

    def __init__(
        self,
        registry: Registry,
        catalogue: Catalogue,
        reverter: Reverter,
        rolled_back: Callable[[SpaceState], None],
        keys: KeyChanges,
        many: ManySpaces,
    ) -> None:
        """Calls `rolled_back` after each rollback."""
        self.registry = registry
        self.catalogue = catalogue
        self.reverter = reverter
        self.rolled_back = rolled_back
        self.keys = keys
        self.many = many

    @property
    def _moment(self) -> EntryTime:
        return self.catalogue.moment

    # ------------------------------------------------------------ opening

    def open(self, asked: OpenUpdateOp, position: int) -> Slices:
        with_holder = asked if isinstance(asked, OpenHeldUpdateOp) else OpenHeldUpdateOp("", 0)
        prefix = asked.prefix if self.registry.level >= BULK_OPERATIONS else None
        many = 0 if prefix is None else self.registry.count(prefix)
        spaces: list[SpaceState] | Refusal = []
        refused = _check_open(asked, with_holder.keys) or (None if prefix is None else self._beside(prefix))
        if refused is not None:
            spaces = refused
        elif many <= self.registry.limits.update_spaces_max:
            many = 0
            spaces = self._spaces(self._names(asked, with_holder.keys), asked.epoch)
        if isinstance(spaces, Refusal):
            yield spaces
            return
        keys: KeptKeys | Refusal | UnsetType = UNSET
        if with_holder.keys is not None:
            keys = keep(self.registry.kv, with_holder.keys, self.registry.updates.open.values())
        if isinstance(keys, Refusal):
            yield keys
            return
        moment = self._moment
        info = UpdateInfo(
            id=self.registry.updates.seq + 1,
            label=asked.label,
            state=OPEN,
            index=moment.index,
            opened_ms=moment.wall_ms,
            deadline_ms=moment.wall_ms + asked.deadline_ms,
            due_ms=moment.now_ms + asked.deadline_ms,
            parts=(),
            holder=with_holder.holder or UNSET,
            keys=keys,
        )
        parts: list[UpdatePartRecord] = []
        yield from self._cover(info.id, spaces, parts)
        info = msgspec.structs.replace(info, parts=tuple(parts))
        if prefix is not None:
            info = info.wide(prefix=prefix, high=EVERY, spaces=many or UNSET)
            self._add_bulk_snapshot(info, list(zip(spaces, parts, strict=True)))
        self.registry.updates.add(info)
        self._tell(info, info.parts)
        yield _shown(info)

    def _beside(self, prefix: str, low: int = 0, high: int = EVERY, update: int = 0) -> Refusal | None:
        """Refuses an update over all spaces below the prefix if an update other than `update` covers some of them."""
        other = self.registry.updates.beside(prefix, low, high, update)
        return None if other is None else in_progress(other.id, f"spaces that begin with {prefix!r}")

    def _add_bulk_snapshot(
        self,
        info: UpdateInfo,
        covered: Sequence[Covered],
        *,
        low: int = 0,
        high: int = EVERY,
        fence: bool = False,
    ) -> None:
        """Adds a share of the spaces below the update's prefix to it, by a bulk snapshot. `covered`: spaces that have
        their snapshots already. With an empty share the update covers only those. `fence`: the others get new
        epochs."""
        taken = [(space, space.snapshots[part.snapshot]) for space, part in covered]
        uids = tuple(sorted(space.uid for space, _ in covered)) if low == high else ()
        epoch = 0
        if fence and info.spaces is not UNSET and not uids:
            self.registry.counter += 1
            epoch = self.registry.counter
        share = {"uids": uids} if uids else {"low": low, "high": high}
        self.catalogue.add_bulk_snapshot(
            info.prefix or "", taken, reason="update", update=info.id, fence=epoch, **share
        )

    def grow(self, asked: GrowUpdateOp, position: int) -> Slices:
        """Like `extend`, but also adds a share of all spaces below a prefix."""
        registry, info = self.registry, self._find(asked.update)
        if isinstance(info, UpdateInfo) and info.state != OPEN:
            info = _has_ended(info, "extended")
        if isinstance(info, UpdateInfo) and info.prefix not in (UNSET, asked.prefix):
            info = Refusal("conflict", f"update {info.id} is over {info.prefix!r}, not over {asked.prefix!r}")
        if isinstance(info, UpdateInfo) and not 0 <= asked.parts <= PARTS:
            info = Refusal("bad_request", f"a share of {asked.parts}, 0 to {PARTS}")
        if isinstance(info, Refusal):
            yield info
            return
        low = info.high or 0
        high = max(low, limits_of([asked.parts])[0])
        refused = self._beside(asked.prefix, low, high, info.id)
        if refused is not None:
            yield refused
            return
        many = registry.count(asked.prefix)
        names, spaces = asked.spaces, round(many * high / EVERY) or int(high > 0)  # 0 would mean listed spaces
        if info.spaces is UNSET and many <= registry.limits.update_spaces_max:
            share = [name for name in registry.shown_from("", asked.prefix) if named(name, asked.prefix, low, high)]
            names, spaces = [*names, *share], 0
        plain = ExtendUpdateOp(info.id, asked.deadline_ms, names, fence=True, steps=asked.steps, reason=asked.reason)
        grown = info.wide(prefix=asked.prefix, high=high, spaces=spaces or UNSET)
        yield from self._extend(plain, grown, low)

    def extend(self, asked: ExtendUpdateOp, position: int) -> Slices:
        info = self._find(asked.update)
        if isinstance(info, UpdateInfo) and info.state != OPEN:
            info = _has_ended(info, "extended")
        if isinstance(info, Refusal):
            yield info
            return
        if asked.deadline_ms == DEADLINE_MS_MAX and self.registry.level >= DEADLINES_COUNT_DOWNTIME:
            info = msgspec.structs.replace(info, reason=WAITING_REASON)
        yield from self._extend(asked, info, None)

    def _extend(self, asked: ExtendUpdateOp, info: UpdateInfo, low: int | None) -> Slices:
        """Extends an update. `low`: beginning of the share of its prefix that is added."""
        refused = _check_deadline(asked.deadline_ms)
        if refused is not None:
            yield refused
            return
        before = len(info.parts)
        known = {part.space for part in info.parts}  # covering a space twice is no error: it may be a retry
        names = [name for name in asked.spaces if name not in known and not self._has(info, name)]
        spaces = self._spaces(names, None, before=before, update=info.id)
        if isinstance(spaces, Refusal):
            yield spaces
            return
        done = None
        for done in self.keys.run(asked.steps, asked.reason) if asked.steps else ():
            if done is None:
                yield None
        if isinstance(done, Refusal):
            yield done
            return
        parts: list[UpdatePartRecord] = []
        yield from self._cover(info.id, spaces, parts)
        if asked.fence:
            for space in spaces:
                space.epoch += 1
                self.registry.counter += 1
        moment = self._moment
        info = msgspec.structs.replace(
            info,
            parts=info.parts + tuple(parts),
            deadline_ms=max(info.deadline_ms, moment.wall_ms + asked.deadline_ms),
            due_ms=max(info.due_ms, moment.now_ms + asked.deadline_ms),
        )
        if info.prefix is not UNSET:
            high = info.high or 0
            alone, share = list[Covered](), list[Covered]()
            if not self.registry.bulk.of_update(info.id):  # spaces that were added by name before there was a prefix
                alone = [(self._space(part), part) for part in info.parts[:before]]
            for one in zip(spaces, parts, strict=True):
                shared = info.spaces is UNSET and low is not None and named(one[0].name, info.prefix, low, high)
                (share if shared else alone).append(one)
            if alone:
                self._add_bulk_snapshot(info, alone, high=0)
            if low is not None and low < high:
                self._add_bulk_snapshot(info, share, low=low, high=high, fence=asked.fence)
        self.registry.updates.extend(info)
        self._tell(info, info.parts[before:])
        yield _shown(info)

    def _cover(self, identity: int, spaces: list[SpaceState], parts: list[UpdatePartRecord]) -> Iterator[None]:
        """Takes a snapshot of each space, to which the update can go back."""
        for space in spaces:
            yield from space.table.finish_in_slices()
            kind = resolve_kind(space, "auto", self.registry.limits)
            snapshot = self.catalogue.take(space, kind=kind, reason="update", covered=True)
            space.update, space.state = identity, "updating"
            parts.append(UpdatePartRecord(space.name, space.uid, snapshot.id))
            yield None

    def _names(self, asked: OpenUpdateOp, keys: str | None) -> list[str] | Refusal:
        names = asked.spaces
        if names is None and asked.prefix is not None:
            names = list(self.registry.shown_from("", asked.prefix))
        if names or (names is None and keys is not None):
            return names or []
        return Refusal("not_found", f"no space begins with {asked.prefix!r}")

    def _spaces(
        self, names: list[str] | Refusal, epoch: int | None, *, before: int = 0, update: int = 0
    ) -> list[SpaceState] | Refusal:
        """Returns the spaces of these names, in order, or the reason why the update, which covers `before` others,
        can't cover them."""
        if isinstance(names, Refusal):
            return names
        registry, limits = self.registry, self.registry.limits
        names = list(dict.fromkeys(names))
        if before + len(names) > limits.update_spaces_max:
            detail = f"{before + len(names)} spaces in one update, at most {limits.update_spaces_max}"
            return Refusal("bad_request", detail)
        spaces = []
        for name in names:
            space = self.catalogue.find(name)
            if space is None:
                return unknown_space(name)
            if epoch is not None and epoch != space.epoch:
                return stale_epoch(space, epoch)
            if is_receiving(name):
                return Refusal("bad_request", f"a stream arrives in {name!r}: no update can be opened over it")
            spaces.append(space)
        for space in spaces:
            over = registry.updates.covering(space.name)
            if space.update or (over is not None and over.id != update):
                return in_progress(space.update or (over.id if over is not None else 0), f"space {space.name!r}")
        under = registry.updates.open_spaces
        if under + len(spaces) > limits.updates_open_max:
            most = limits.updates_open_max
            return Refusal("rate_limited", f"{under} spaces are under open updates, at most {most} may be")
        return spaces

    # ------------------------------------------------------------ ending

    def confirm(self, asked: ConfirmUpdateOp, position: int, reason: str | None = None) -> Slices:
        info = self._find(asked.update, asked.space, asked.epoch)
        if isinstance(info, UpdateInfo) and info.state not in (OPEN, "confirmed"):
            info = _has_ended(info, "confirmed")
        if isinstance(info, Refusal) or info.state != OPEN:
            yield info
            return
        registry, takes, spaces, changed = self.registry, self._lazy(info), self._in_hand(info), 0
        for space, part in zip(spaces, info.parts, strict=True):
            if space.has_any(takes):
                self._leave(space)
            else:
                changed += space.lvc != space.snapshots[part.snapshot].facts.lvc
                self._release(space, part)
            yield None
        for space in self._covered(info):
            for take, identity in space.taken:
                if take in takes and identity in space.snapshots:
                    self._free(space, space.snapshots[identity])
            end_recreation(space, self._moment, registry.events, back=False)
            if space.gone is not None:
                registry.uncover(space, space.gone)
            yield None
        if info.prefix is not UNSET:
            touched = registry.bulk.touched(takes) if takes else changed
            info = info.wide(touched=touched, made=registry.bulk.made.get(info.id, 0))
        if takes:
            self.many.end(takes, update=info.id, back=False)
        yield self._end(info, "confirmed", info.parts, reason)

    def abort(self, asked: AbortUpdateOp, position: int) -> Slices:
        info = self._find(asked.update, asked.space, asked.epoch)
        if isinstance(info, UpdateInfo) and info.state not in (OPEN, "aborted"):
            info = _has_ended(info, "aborted")
        if isinstance(info, UpdateInfo):
            info = check_reason(asked.reason) or info
        if isinstance(info, Refusal) or info.state != OPEN:
            yield info
            return
        yield from self._go_back(info, "aborted", self._moment.index << POSITION_BITS | position, asked.reason)

    def count_downtime(self, off_ms: int) -> Iterator[None]:
        """Brings the deadlines forward by the time in which the cluster was off, so that they stay what was shown."""
        updates = self.registry.updates
        for _, info in sorted(updates.open.items()):
            if info.reason != WAITING_REASON:
                updates.extend(msgspec.structs.replace(info, due_ms=max(self.registry.now_ms, info.due_ms - off_ms)))
            yield None

    def expire(self) -> Iterator[None]:
        """Rolls back updates whose deadline has come. Runs at the beginning of each entry, before anything else."""
        for info in self.registry.updates.due(self.registry.now_ms):
            for _ in self._go_back(info, "expired", self._moment.index << POSITION_BITS, DEADLINE_REASON):
                yield None

    def _find(self, identity: int, name: str | None = None, epoch: int | None = None) -> UpdateInfo | Refusal:
        """Returns the open or ended update. `name`: a space that it must cover. `epoch`: a condition on that space."""
        space = self.registry.seen_by_update(name) if name is not None else None
        if name is not None and space is None:
            return unknown_space(name)
        if space is not None and epoch is not None and epoch != space.epoch:
            return stale_epoch(space, epoch)
        info = self.registry.updates.find(identity)
        if info is None or (space is not None and not info.over(space.name, space.uid)):
            return unknown_update(identity, name)
        return info

    def _has(self, info: UpdateInfo, name: str) -> bool:
        """Tells whether a bulk snapshot of the update covers that space."""
        bulk, space = self.registry.bulk, self.registry.by_name.get(name)
        return space is not None and any(bulk.operations[take].covers(space) for take in bulk.of_update(info.id))

    def _lazy(self, info: UpdateInfo) -> list[int]:
        """Returns the bulk snapshots to which the spaces go back later; none for an update of few spaces."""
        return [] if info.spaces is UNSET else self.registry.bulk.of_update(info.id)

    def _in_hand(self, info: UpdateInfo) -> list[SpaceState]:
        """Returns the update's spaces. The caller keeps them until the update has ended: a space that was packed and
        opened again in between would count as covered for good, because the update is still open."""
        return [self._space(part) for part in info.parts]

    def _space(self, part: UpdatePartRecord) -> SpaceState:
        space = self.registry.by_uid[part.uid]
        if space.gone is None:
            self.catalogue.find(part.space)
        return space

    def _covered(self, info: UpdateInfo) -> Iterator[SpaceState]:
        """Yields the update's spaces that were deleted since, in the same order on every node."""
        for uid, update in sorted(self.registry.covered.values()):
            if update == info.id:
                yield self.registry.by_uid[uid]

    def _go_back(self, info: UpdateInfo, state: str, key: int, reason: str | None) -> Slices:
        registry, takes, parts = self.registry, self._lazy(info), []
        names, made, back = list[str](), 0, 0
        for space in self._covered(info):
            registry.bring_back(space)
            self.catalogue.tell("space.restored", space, lvc=space.lvc, epoch=space.epoch)
            back += 1
            yield None
        spaces = self._in_hand(info)
        for space, part in zip(spaces, info.parts, strict=True):
            if space.has_any(takes):
                self._leave(space)
                parts.append(part)  # it goes back in its turn
                continue
            registry.changed.add(space.uid)
            target = space.snapshots[part.snapshot]
            end_recreation(space, self._moment, registry.events, back=True, but=target)
            done = self.reverter.to_snapshot(space, target, self._moment, key, reason, update=info.id)
            self.rolled_back(space)
            self._release(space, part)
            parts.append(msgspec.structs.replace(part, rollback=done))
            yield None
        if info.prefix is not UNSET:
            touched = registry.bulk.touched(takes) if takes else sum(_changed(part) for part in parts)
            for space in made_under(registry, info):  # one after the other: together they may be too many objects
                names, made = [*names, space.name][:NAMED_MAX], made + 1
                yield from self.catalogue.set_aside(space, update=info.id)
                yield None
            yield from registry.drop_oldest()
            info = info.wide(touched=touched, made=made)
            if takes:
                info = info.wide(epoch=self.many.end(takes, update=info.id, reason=reason))
        if made or back:
            info = msgspec.structs.replace(info, notice=_told(names, made, back))
        if isinstance(info.keys, KeptKeys):
            yield from self.keys.put_back(info.keys, reason)
        yield self._end(info, state, tuple(parts), reason)

    def _leave(self, space: SpaceState) -> None:
        """Notes that no update covers the space any more."""
        space.update, space.state = 0, "active"
        self.registry.changed.add(space.uid)

    def _release(self, space: SpaceState, part: UpdatePartRecord) -> None:
        """Ends the update for one space, and treats its snapshot like any other."""
        snapshot = space.snapshots[part.snapshot]
        self._leave(space)
        end_recreation(space, self._moment, self.registry.events, back=False, but=snapshot)
        self._free(space, snapshot)

    def _free(self, space: SpaceState, snapshot: SnapshotState) -> None:
        space.set_covered(snapshot, covered=False)
        if not snapshot.pins:
            settle_snapshot(space, snapshot, self._moment, self.registry.events)

    def _end(self, info: UpdateInfo, state: str, parts: tuple[UpdatePartRecord, ...], reason: str | None) -> UpdateInfo:
        moment = self._moment
        ended = msgspec.structs.replace(
            _shown(info), state=state, parts=parts, ended_index=moment.index, ended_ms=moment.wall_ms, reason=reason
        )
        self.registry.updates.end(ended)
        self.registry.bulk.forget_made(ended.id)
        self._tell(ended, ended.parts)
        return ended

    def _tell(self, info: UpdateInfo, parts: Iterable[UpdatePartRecord]) -> None:
        """Adds one event for each of these spaces, so that watchers of a space hear of its updates."""
        moment = self._moment
        event = cast(EventType, f"update.{'opened' if info.state == OPEN else info.state}")
        if info.spaces is not UNSET:
            body = {
                "id": info.id,
                "label": info.label,
                "prefix": info.prefix,
                "deadline_s": (info.deadline_ms - info.opened_ms) / 1000,
                "spaces": info.spaces,
                "touched": info.touched or None,
                "made": info.made or None,
                "reason": info.reason,
            }
            self.registry.events.add(moment.index, event, "", moment.wall_ms, body)
        for part in parts:
            body = {
                "id": info.id,
                "label": info.label,
                "uid": part.uid,
                "snapshot": part.snapshot,
                "deadline_s": (info.deadline_ms - info.opened_ms) / 1000,
                "spaces": len(info.parts),
                "reason": info.reason,
            }
            self.registry.events.add(moment.index, event, part.space, moment.wall_ms, body)


def _shown(info: UpdateInfo) -> UpdateInfo:
    """Removes the copies of keys, which only an open update needs."""
    if isinstance(info.keys, KeptKeys):
        info = msgspec.structs.replace(info, keys=KeptKeys(info.keys.prefix))
    return info


def _told(names: list[str], made: int, back: int) -> str:
    """Tells users that spaces made meanwhile were deleted and can be restored, and how many deleted ones have come
    back."""
    told = [f"spaces that had been deleted meanwhile and came back: {back}"] if back else []
    if made:
        some = ", ".join(map(repr, names)) + (", …" if made > len(names) else "")
        told.append(f"{made} spaces that were made meanwhile were deleted: {some}; `lastgood space restore` undoes it")
    return "; ".join(told)


def _changed(part: UpdatePartRecord) -> bool:
    """Tells whether the space had changed before it went back."""
    return part.rollback is not None and part.rollback.from_lvc != part.rollback.to_lvc


def _has_ended(info: UpdateInfo, wanted: str) -> Refusal:
    detail = f"update {info.id} is {info.state}, it can't be {wanted} any more"
    return Refusal("conflict", detail, {"update": info.id, "state": info.state})


def _check_open(asked: OpenUpdateOp, keys: str | None) -> Refusal | None:
    if (asked.spaces is None) == (asked.prefix is None) and (keys is None or asked.spaces is not None):
        return Refusal("bad_request", "exactly one of spaces and prefix is needed")
    refused = check_label(asked.label)
    if refused is not None:
        return refused
    return _check_deadline(asked.deadline_ms)


def _check_deadline(deadline_ms: int) -> Refusal | None:
    if DEADLINE_MS_MIN <= deadline_ms <= DEADLINE_MS_MAX:
        return None
    return Refusal("bad_request", f"deadline_s is {deadline_ms / 1000:g}, 0.01 to {DEADLINE_MS_MAX // 1000}")
