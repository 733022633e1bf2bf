"""Resolves a label or an update for many spaces: which spaces it is about, and which snapshot it means in each.

Apply, dry runs and rollbacks of chosen spaces all ask here, so `@good` has one meaning. Nothing is changed, and nothing
falls back to another meaning. "There was nothing" and "it is no longer known" are different refusals: see `none` and
`lost`. Generators yield None where other work may run.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Generator, Iterator
from itertools import chain, islice
from typing import Final, NamedTuple, TypeAlias

from msgspec import UNSET
from msgspec.structs import replace

from lastgood_server.node.log.commands import UPDATE, is_undo
from lastgood_server.node.log.levels import (
    DELETION_HISTORY,
    SCOPED_UPDATE_LABELS,
    STABLE_BULK_LABELS,
    UPDATE_RESTORES_DELETED,
)
from lastgood_server.node.log.results import Refusal, SnapshotInfo, Spared, UpdateInfo
from lastgood_server.node.rollback.catch_up import brief, resolved
from lastgood_server.node.snapshots.take import REMOVED_MAX, before_update, hint_at_time, unknown_snapshot
from lastgood_server.node.state.registry import Registry
from lastgood_server.node.state.space import SpaceState
from lastgood_server.node.state.space_cache import SpaceFacts
from lastgood_server.node.tables.bulk import BulkReplacePart, BulkSnapshot, BulkWayBack, is_away

LOOKED_AT_A_SLICE: Final = 256
APART_MAX: Final = 16_384  # spaces that can go back to snapshots of their own


Target: TypeAlias = SnapshotInfo | Spared | Refusal


def part_undone(registry: Registry, to: str) -> str | None:
    """Returns the part that the rollback with this undo label has changed; None if it changed whole states, or was
    made below level ROLLBACK_HISTORY."""
    following = (registry.bulk.operations.get(take.seq + 1) for take in registry.bulk.labelled(to[1:], None))
    return next((one.only for one in following if isinstance(one, BulkReplacePart) and is_undo(to)), None)


def none(registry: Registry, detail: str) -> Refusal:
    """Refuses a rollback because there certainly is nothing to roll back. A fleet passes over such a cluster. Released
    clients of a fleet tell that by some of these words."""
    return Refusal("not_found", detail, {"known": True} if registry.level >= STABLE_BULK_LABELS else None)


def lost(registry: Registry, detail: str) -> Refusal:
    """Refuses a rollback because its moment may have existed and is no longer kept."""
    return Refusal("not_found", detail, {"known": False} if registry.level >= STABLE_BULK_LABELS else None)


class Together(NamedTuple):
    """A moment at which bulk snapshots were taken. `only`: for an undo, the uids of the spaces that its rollback
    changed or deleted; `returned`: those that it restored."""

    to: str
    takes: list[BulkSnapshot]
    only: set[int] | None = None
    returned: frozenset[int] = frozenset()

    def target(self, registry: Registry, space: SpaceFacts) -> Target:
        """Returns the snapshot that the space goes back to."""
        if self.only is not None and space.uid not in self.only:
            return Spared.RESTORED if space.uid in self.returned else Spared.NOT_COVERED
        over = [take for take in self.takes if take.covers(space)]
        if not over:
            return Spared.MADE_LATER if self.is_about(space.name) else Spared.NOT_COVERED
        if space.seen < over[0].seq and not registry.bulk.reverts(space):
            return Spared.UNCHANGED
        return self.snapshot_of(brief(registry, space.uid) or space) or self.gone(registry, space.name)

    def listed(self) -> set[int] | None:
        """Returns the uids of the spaces that the moment is about; None if it is about a prefix."""
        if self.only is None and all(take.uids for take in self.takes):
            return {uid for take in self.takes for uid in take.uids}
        return None if self.only is None else self.only | self.returned

    def is_about(self, name: str) -> bool:
        """Tells whether a space of that name would be covered if it had existed."""
        return any(take.could_cover(name) for take in self.takes)

    def snapshot_of(self, space: SpaceFacts) -> SnapshotInfo | None:
        seqs = [take.seq for take in self.takes]
        return next(
            (space.snapshots[one].facts for take, one in space.taken if take in seqs and one in space.snapshots), None
        )

    def gone(self, registry: Registry, name: str, *, hint: bool = True) -> Refusal:
        detail = f"the snapshot of {name!r} at {self.to!r} is gone: it has had newer ones"
        return lost(registry, f"{detail}. {hint_at_time(self.takes[0].wall_ms)}" if hint else detail)

    def deleted(self, registry: Registry, prefix: str) -> Generator[None, None, dict[int, str]]:
        """Returns uid and name of the spaces below the prefix that existed then and are deleted now."""
        found, names = dict[int, str](), set[str]()
        since = registry.gone[bisect_left(registry.gone, (self.takes[0].now_ms, 0, "")) :]
        for number, uid in enumerate([uid for _, uid, name in since if name.startswith(prefix)], 1):
            space = registry.by_uid.get(uid)
            if space is not None and space.gone is not None and (self.only is None or uid in self.only):
                was_there = any(space.gone.followed >= take.seq and take.covers(space) for take in self.takes)
                # Below level DELETION_HISTORY, several deleted spaces may seem to have had the name. The first one had
                # it.
                if was_there and (registry.level < DELETION_HISTORY or space.name not in names):
                    names.add(space.name)
                    found[uid] = space.name
            if number % LOOKED_AT_A_SLICE == 0:
                yield None
        return found


class Apart(NamedTuple):
    """A moment of which each space has a snapshot of its own, without a bulk snapshot that is kept.

    `update`: its id or label, empty for a `@label`. `each`: it is the label of updates over named spaces, and means
    the newest one of each space. `joint`: one of the snapshots, if all were taken by one entry with a prefix.
    """

    to: str
    info: UpdateInfo | None = None
    update: str = ""
    each: bool = False
    hint: str = ""
    joint: SnapshotInfo | None = None

    def target(self, registry: Registry, space: SpaceState) -> Target:
        """Returns the snapshot that the space goes back to."""
        space = resolved(registry, space)
        if self.each and not _may_have_had(registry, space, self.update):
            return Spared.NOT_COVERED
        if self.update:
            found = before_update(registry, space, self.update)
            if not isinstance(found, Refusal):
                return found.facts
            is_lost = self.each or (self.info is not None and self.info.over(space.name, space.uid))
            return (
                lost(registry, found.detail + self.hint) if is_lost else replace(found, detail=found.detail + self.hint)
            )
        if self.joint is not None:
            same = (one for one in _labelled(space, self.to) if one.index == self.joint.index)
            detail = f"the snapshot of {space.name!r} at {self.to!r} is gone. {hint_at_time(self.joint.created_ms)}"
            return next(same, None) or (lost(registry, detail) if self._was_there(space) else Spared.MADE_LATER)
        if (snapshot := space.find(self.to)) is not None:
            return snapshot.facts
        return lost(registry, unknown_snapshot(space, self.to).detail) if space.knows(self.to) else Spared.UNLABELLED

    def _was_there(self, space: SpaceState) -> bool:
        """Tells whether the space had a snapshot of that moment, or may have had one."""
        if self.joint is None:
            return space.knows(self.to)
        if any(one.index == self.joint.index for one in _labelled(space, self.to)):
            return True
        at_ms = self.joint.created_ms
        return space.created_ms < at_ms and not is_away(space.away, lambda _, event_ms: event_ms <= at_ms)

    def newest_ms(self, registry: Registry, prefix: str) -> Generator[None, None, int]:
        """Returns when the newest snapshot of the label was taken below the prefix; 0 if no space is deleted."""
        found, is_needed = 0, self.info is None and any(name.startswith(prefix) for _, _, name in registry.gone)
        for space in _living_below(registry, prefix) if is_needed else ():
            found = max([found, *(one.created_ms for one in _labelled(space, self.to))])
            yield None
        return found

    def deleted(self, registry: Registry, prefix: str, since_ms: int) -> Generator[None, None, dict[int, str]]:
        """Returns uid and name of the spaces below the prefix that had such a snapshot and are deleted now. `since_ms`:
        when the newest of the other spaces' snapshots was taken."""
        if self.info is not None:
            return _deleted_parts(registry, self.info, prefix, each=self.each)
        found: dict[str, int] = {}
        since_ms = since_ms if self.joint is None else self.joint.created_ms
        for number, space in enumerate(
            _deleted_below(registry, prefix) if registry.level >= STABLE_BULK_LABELS else (), 1
        ):
            if space.gone is not None and space.gone.at_ms >= since_ms and self._was_there(space):
                found[space.name] = space.uid
            if number % LOOKED_AT_A_SLICE == 0:
                yield None
        return _by_uid(found)


Resolved: TypeAlias = Together | Apart


def resolve(registry: Registry, to: str, prefix: str | None) -> Generator[None, None, Resolved | Refusal]:
    """Resolves `@label` or `update:LABEL` for the spaces below the prefix. Without a prefix the moment says which
    spaces it is about."""
    if to.startswith(UPDATE):
        return (yield from _update(registry, to, prefix))
    takes, is_exact = registry.bulk.labelled(to[1:], prefix), registry.level >= STABLE_BULK_LABELS
    joint = None
    if is_exact and prefix is not None and registry.bulk.has_dropped(takes[0].seq if takes else 0):
        joint = yield from _newest_joint(registry, to, prefix)
    if takes and (joint is None or joint.index <= takes[0].index):
        left = [take for take in takes if isinstance(take, BulkWayBack)]
        changed = {uid for take in left for uid in take.changed} if left else None
        return Together(to, takes, changed, frozenset(uid for take in left for uid in take.returned))
    if is_exact and is_undo(to) and registry.bulk.has_dropped(0) and not registry.bulk.prefixes(to[1:]):
        return lost(registry, f"it is no longer known what the rollback of {to!r} has changed: name its time instead")
    if prefix is not None:
        return Apart(to, joint=joint)
    detail = f"no snapshots {to!r} were taken of many spaces at once: name a prefix"
    if is_exact and registry.bulk.has_dropped(0):
        return lost(registry, f"{to!r} is not among the newest snapshots of many spaces: name a prefix")
    return none(registry, detail)


def resolve_named(registry: Registry, to: str) -> Generator[None, None, Resolved | Refusal]:
    """Resolves a moment for spaces that are named without a prefix: as for a rollback of each one alone."""
    if to.startswith(UPDATE):
        return Apart(to, update=to.removeprefix(UPDATE))
    return (yield from resolve(registry, to, None)) if is_undo(to) else Apart(to)


def never_had(registry: Registry, to: str, prefix: str) -> Generator[None, None, Refusal]:
    """Refuses a label or an update of which the spaces below the prefix show nothing."""
    is_sure = to.startswith(UPDATE) and not registry.updates.may_have_forgotten(0)
    if not is_sure and (yield from _may_have_lost(registry, prefix, to)):
        return lost(registry, f"{to!r} is not known for the prefix {prefix!r}; if there was one, it is no longer kept")
    return none(registry, f"there is no {to!r} over spaces below {prefix!r}")


def _update(registry: Registry, to: str, prefix: str | None) -> Generator[None, None, Resolved | Refusal]:
    is_own = registry.level >= SCOPED_UPDATE_LABELS
    info = registry.updates.named(to.removeprefix(UPDATE), prefix if is_own else None)
    if info is None and registry.level >= STABLE_BULK_LABELS:
        return (yield from never_had(registry, to, prefix or ""))
    if info is None:
        below = f" over spaces below {prefix!r}" if prefix and is_own else ""
        return Refusal("not_found", f"there is no {to!r}{below}, or it ended long ago")
    takes = registry.bulk.takes(registry.bulk.of_update(info.id), prefix)
    is_whole = registry.level < STABLE_BULK_LABELS or _has_all_snapshots(registry, info)
    if takes and is_whole:
        return Together(to, takes)
    if not is_whole and info.spaces is not UNSET:
        return lost(registry, f"the snapshots of update {info.id} are no longer kept. {hint_at_time(info.opened_ms)}")
    if prefix is not None and is_own:
        if info.prefix is UNSET and to == UPDATE + info.label:
            return Apart(to, info, info.label, each=True)
        if info.prefix is not UNSET and not prefix.startswith(info.prefix):
            return Apart(
                to, info, str(info.id), hint=f". Update {info.id} was over the prefix {info.prefix!r}: name that one"
            )
    return Apart(to, info, str(info.id))


def _has_all_snapshots(registry: Registry, info: UpdateInfo) -> bool:
    """Tells whether all bulk snapshots of an update over a prefix are kept. A release has one for each share."""
    takes = registry.bulk.takes(registry.bulk.of_update(info.id), None)
    shares = sum(take.high - take.low for take in takes if not take.uids)
    named = (any(take.may_cover(part.uid, part.space) for take in takes) for part in info.parts)
    return info.prefix is UNSET or (shares >= (info.high or 0) and all(named))


def _labelled(space: SpaceFacts, to: str) -> Iterator[SnapshotInfo]:
    return (one.facts for one in space.snapshots.values() if one.facts.label == to[1:])


def _deleted_below(registry: Registry, prefix: str) -> Iterator[SpaceState]:
    uids = [uid for _, uid, name in registry.gone if name.startswith(prefix)]
    return (space for uid in uids if (space := registry.by_uid.get(uid)) is not None)


def _living_below(registry: Registry, prefix: str) -> Iterator[SpaceState]:
    """Yields the first APART_MAX spaces below the prefix."""
    names = list(islice(registry.shown_from("", prefix), APART_MAX))
    return (space for name in names if (space := registry.by_name.get(name)) is not None)


def _newest_joint(registry: Registry, to: str, prefix: str) -> Generator[None, None, SnapshotInfo | None]:
    """Finds the newest snapshot of that label that was taken together with all spaces below the prefix. Any space that
    still has one tells of it, also when the bulk snapshot is no longer kept."""
    found = None
    for space in chain(_living_below(registry, prefix), islice(_deleted_below(registry, prefix), APART_MAX)):
        for one in _labelled(space, to):
            if one.prefix is not UNSET and prefix.startswith(one.prefix) and (found is None or one.index > found.index):
                found = one
        yield None
    return found


def _may_have_lost(registry: Registry, prefix: str, to: str) -> Generator[None, None, bool]:
    """Tells whether a space below the prefix may have had that label or update, which is forgotten."""
    bulk, many = registry.bulk, registry.count(prefix)
    if many > APART_MAX or (many and _may_have_missed(registry)):
        return many <= APART_MAX or to.startswith(UPDATE) or bulk.has_dropped(0)
    for one in bulk.operations.values() if to.startswith(UPDATE) else ():
        overlaps = one.prefix.startswith(prefix) or prefix.startswith(one.prefix)
        if overlaps and isinstance(one, BulkSnapshot) and one.update and registry.updates.find(one.update) is None:
            return True
    for space in chain(_living_below(registry, prefix), islice(_deleted_below(registry, prefix), APART_MAX)):
        if to.startswith(UPDATE):
            if _may_have_had(registry, space, ""):
                return True
        elif space.knows(to) or len(space.removed) >= REMOVED_MAX:
            return True
        yield None
    return False


def _may_have_had(registry: Registry, space: SpaceState, label: str) -> bool:
    """Tells whether an update of that label covered the space, or one whose label is forgotten."""
    known = registry.updates.over(space.name, space.uid)
    if any(info is not None and info.label == label for info in map(registry.updates.find, known)):
        return True
    taken = sum(one.facts.reason == "update" for one in space.snapshots.values())
    if registry.level < STABLE_BULK_LABELS:
        return taken > len(known)
    if not registry.updates.may_have_forgotten(space.created_ms):
        return False
    # Only its snapshot tells of a forgotten update, unless that was dropped or never taken.
    may_drop = space.policy.ttl_s is not None or len(space.ring("labelled")) >= (space.policy.labelled or 0)
    kept = (not isinstance(before_update(registry, space, str(identity)), Refusal) for identity in known)
    return may_drop or _may_have_missed(registry) or taken > sum(kept)


def _may_have_missed(registry: Registry) -> bool:
    """Tells whether a bulk snapshot may have been dropped before a space got its snapshot. Only with many spaces does
    one get it late."""
    return len(registry.by_uid) > registry.limits.update_spaces_max and registry.bulk.has_dropped(0)


def _deleted_parts(registry: Registry, info: UpdateInfo, prefix: str, *, each: bool) -> dict[int, str]:
    """Returns an update's deleted spaces below the prefix whose names are free. `each`: of all updates with its
    label."""
    if registry.level < UPDATE_RESTORES_DELETED:
        return {}
    found: dict[str, int] = {}
    for one in [one for one in registry.updates.ended.values() if one.label == info.label] if each else [info]:
        for part in one.parts:
            is_free = part.space.startswith(prefix) and part.space not in registry.spaces.uids
            space = registry.by_uid.get(part.uid) if is_free else None
            # From level STABLE_BULK_LABELS on, one whose snapshot is gone is not passed over, but refuses the rollback.
            can_go = space is not None and (part.snapshot in space.snapshots or registry.level >= STABLE_BULK_LABELS)
            if can_go and part.space not in registry.covered:
                found[part.space] = max(part.uid, found.get(part.space, 0))
    return _by_uid(found)


def _by_uid(uids: dict[str, int]) -> dict[int, str]:
    return dict(sorted((uid, name) for name, uid in uids.items()))
