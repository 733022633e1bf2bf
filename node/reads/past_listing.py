"""Determines which spaces a listing at a past moment covers, and pins their states.

A label is resolved by node/rollback/resolve.py, so it means the same as in a rollback of the prefix. `space.gone`
describes the deletion of a space, and is None while the space exists. `registry.deleted_spaces` lists the deleted
spaces that can still be restored.
"""

from collections.abc import Generator, Iterator
from itertools import islice
from typing import Final, Literal

from lastgood.api.listing_cursor import ListingMoment, MomentKind
from lastgood.api.moments import UPDATE_TARGET_PREFIX
from lastgood_server.node.log.results import NoTargetReason, Refusal, SnapshotInfo
from lastgood_server.node.reads.at_time import existed_at
from lastgood_server.node.reads.changed_since import is_unchanged
from lastgood_server.node.reads.pinned import InHistory, PinnedVersion, SmallSpace, pin_live, pin_snapshot
from lastgood_server.node.reads.reader import Reader
from lastgood_server.node.reads.small_spaces import read_small, read_small_snapshot
from lastgood_server.node.rollback.catch_up import find_metadata, resolved
from lastgood_server.node.rollback.resolve import (
    PER_SPACE_TARGETS_MAX,
    BulkTarget,
    PerSpaceTarget,
    ResolvedMoment,
    refuse_unknown_moment,
    resolve,
)
from lastgood_server.node.snapshots.labels import find_update_snapshot, unknown_snapshot
from lastgood_server.node.state.space import denoted_by_label
from lastgood_server.node.state.space_cache import DeletedName, SpaceMetadata
from lastgood_server.node.tables.bulk import BulkSnapshot

DELETIONS_PER_SLICE: Final = 1_024

# A snapshot, the current state, the history, the reason why the state is unreadable, or None if there was no space.
type _Location = SnapshotInfo | Literal[NoTargetReason.UNCHANGED] | InHistory | str | None
type NameWithUids = tuple[str, list[int]]  # a name, with the existing and the deleted spaces that have it


class PastSpaces:
    """Finds the spaces under a prefix at a past moment. `label` is `@LABEL`, `update:LABEL`, or empty for a time.

    The methods whose names end in `_slices` are long reads: see `Reader`.
    """

    def __init__(self, reader: Reader, prefix: str, label: str) -> None:
        self._reader = reader
        self._prefix = prefix
        self._label = label

    def resolve_time(self, at_ms: int) -> ListingMoment:
        """Limits a time to that of the newest log entry, because later entries would appear in only some pages."""
        return ListingMoment(MomentKind.TIME, max(0, min(at_ms, self._reader.registry.clock.wall_ms or at_ms)))

    def resolve_label_in_slices(self) -> Iterator[ListingMoment | Refusal | None]:
        target = yield from resolve(self._reader.registry, self._label, self._prefix)
        if isinstance(target, PerSpaceTarget) and target.update and not target.update.overlaps_prefix(self._prefix):
            target = yield from refuse_unknown_moment(self._reader.registry, self._label, self._prefix)
        if isinstance(target, Refusal):
            yield target
        elif self._label.startswith(UPDATE_TARGET_PREFIX):
            yield ListingMoment(MomentKind.NEWEST, _opened_ms(target), self._reader.registry.applied_index)
        elif isinstance(target, BulkTarget):
            yield ListingMoment(MomentKind.ENTRY, target.snapshots[0].wall_ms, target.snapshots[0].index)
        elif target.prefix_snapshot is not None:
            yield ListingMoment(MomentKind.ENTRY, target.prefix_snapshot.created_ms, target.prefix_snapshot.index)
        else:
            moment = yield from self._resolve_individual_labels()
            yield moment

    def _resolve_individual_labels(self) -> Generator[None, None, ListingMoment | Refusal]:
        """Resolves a label that was never given to the whole prefix. Deleted spaces count only if no other has it."""
        registry = self._reader.registry
        if (space_count := registry.count(self._prefix)) > PER_SPACE_TARGETS_MAX:
            detail = (
                f"no snapshot {self._label!r} of all {space_count} spaces that begin with {self._prefix!r} is "
                f"retained; specify the prefix that it was taken of, or one with at most {PER_SPACE_TARGETS_MAX} spaces"
            )
            return Refusal("not_found", detail)
        existing_uids = [registry.spaces.uids[name] for name in registry.visible_names_from("", self._prefix)]
        deleted_uids = [uid for _, uid, name in registry.deleted_spaces if self._is_selected(name)]
        for uids in (existing_uids, deleted_uids[-PER_SPACE_TARGETS_MAX:]):
            moments: list[ListingMoment] = []
            for uid in uids:
                snapshots = self._labelled_snapshots(uid)
                moments += [ListingMoment(MomentKind.NEWEST, info.created_ms, info.index) for info in snapshots[-1:]]
                yield None
            if moments:
                return max(moments, key=lambda moment: moment.log_index)
        return (yield from refuse_unknown_moment(registry, self._label, self._prefix))

    def list_names_in_slices(self, after: str, count: int) -> Iterator[list[NameWithUids] | None]:
        """Finds the next `count` names of existing or deleted spaces, in order."""
        registry = self._reader.registry
        # Both lists are copied in one step, so that a concurrent deletion or restoration cannot hide a space.
        names = islice(registry.visible_names_from(f"{after}\0", self._prefix), count)
        uids_by_name = {name: [registry.spaces.uids[name]] for name in names}
        deletions = registry.deleted_spaces[:]
        for start in range(0, len(deletions), DELETIONS_PER_SLICE):
            last_name = max(uids_by_name) if len(uids_by_name) == count else None
            for _, uid, name in deletions[start : start + DELETIONS_PER_SLICE]:
                if name > after and (last_name is None or name <= last_name) and self._is_selected(name):
                    uids_by_name.setdefault(name, []).append(uid)
            uids_by_name = dict(sorted(uids_by_name.items())[:count])
            yield None
        yield list(uids_by_name.items())

    def pin(
        self, name: str, uids: list[int], moment: ListingMoment
    ) -> SmallSpace | PinnedVersion | InHistory | Refusal | None:
        """Pins the state that a name had at the moment. Returns None if none of the spaces `uids` existed then."""
        registry = self._reader.registry
        for space in filter(None, map(registry.metadata_of, uids)):
            if (location := self._locate_space(space, moment)) is None:
                continue
            key = name if space.gone is None else DeletedName(name, space.uid)
            if isinstance(location, SnapshotInfo):
                state_and_root = read_small_snapshot(registry, key, str(location.id))
                return state_and_root[0] if state_and_root else pin_snapshot(registry, key, str(location.id))
            if isinstance(location, NoTargetReason):
                return read_small(registry, key) or pin_live(registry, key, freeze=True)
            return Refusal("not_found", location) if isinstance(location, str) else location
        return None

    def _locate_space(self, space: SpaceMetadata, moment: ListingMoment) -> _Location:
        registry = self._reader.registry
        if moment.kind is MomentKind.ENTRY and (target := self._bulk_target(moment.log_index)) is not None:
            return self._locate_in_bulk_snapshot(space, target)
        log_time = registry.clock.position_at(moment.at_ms)
        if space.gone is not None and not existed_at(space, log_time):
            return None  # any snapshot that it has with this label belongs to another moment
        if self._label.startswith(UPDATE_TARGET_PREFIX):
            return self._locate_before_update(space, moment)
        if moment.kind is not MomentKind.TIME:
            oldest_index = moment.log_index if moment.kind is MomentKind.ENTRY else 0
            for info in reversed(self._labelled_snapshots(space.uid)):
                if oldest_index <= info.index <= moment.log_index:
                    return info
        if not existed_at(space, log_time):
            return None
        if moment.kind is not MomentKind.TIME:
            return self._explain_missing_snapshot(space)
        is_current = is_unchanged(registry, space, log_time) and not registry.bulk.has_pending_rollback(space)
        return NoTargetReason.UNCHANGED if is_current else InHistory(moment.at_ms)

    def _locate_before_update(self, space: SpaceMetadata, moment: ListingMoment) -> _Location:
        registry = self._reader.registry
        update = self._label.removeprefix(UPDATE_TARGET_PREFIX)
        snapshot = find_update_snapshot(registry, resolved(registry, registry.by_uid[space.uid]), update)
        if isinstance(snapshot, Refusal):
            reason = snapshot.detail
        elif snapshot.facts.index > moment.log_index:
            reason = f"another update {update!r} began during the listing"
        else:
            return snapshot.facts
        return reason if existed_at(space, registry.clock.position_at(moment.at_ms)) else None

    def _bulk_target(self, index: int) -> BulkTarget | None:
        """Returns the bulk snapshots with the label that a log entry took, or None if they are no longer recorded."""
        snapshots = [
            operation
            for operation in self._reader.registry.bulk.operations.values()
            if operation.index == index and isinstance(operation, BulkSnapshot) and operation.label == self._label[1:]
        ]
        return BulkTarget(self._label, snapshots) if snapshots else None

    def _locate_in_bulk_snapshot(self, space: SpaceMetadata, target: BulkTarget) -> _Location:
        registry = self._reader.registry
        first_snapshot = target.snapshots[0]
        if space.gone is not None and space.gone.caught_up_bulk_seq < first_snapshot.seq:
            return None  # it was deleted earlier
        outcome = target.target(registry, space)
        if isinstance(outcome, SnapshotInfo) or outcome is NoTargetReason.UNCHANGED:
            return outcome
        if isinstance(outcome, Refusal):
            return outcome.detail
        # The undo snapshot of a selective rollback does not cover all spaces that existed.
        log_time = registry.clock.position_at(first_snapshot.wall_ms)
        was_skipped = outcome is NoTargetReason.NOT_COVERED and existed_at(space, log_time)
        return self._explain_missing_snapshot(space) if was_skipped else None

    def _explain_missing_snapshot(self, space: SpaceMetadata) -> str:
        if self._labelled_snapshots(space.uid):
            return f"the snapshots {self._label!r} of space {space.name!r} were taken at other moments"
        registry = self._reader.registry
        return unknown_snapshot(resolved(registry, registry.by_uid[space.uid]), self._label).detail

    def _labelled_snapshots(self, uid: int) -> list[SnapshotInfo]:
        """Returns the snapshots of a space that have the label, oldest first."""
        space = find_metadata(self._reader.registry, uid)
        snapshots = () if space is None else space.snapshots.values()
        return denoted_by_label(snapshots, self._label[1:], self._reader.registry.level)

    def _is_selected(self, name: str) -> bool:
        """Applies the rule of `Registry.visible_names_from` to the name of a deleted space."""
        return name.startswith(self._prefix) if self._prefix else not name.startswith(".")


def _opened_ms(target: ResolvedMoment) -> int:
    """Returns the time at which the update of a resolved `update:LABEL` began."""
    if isinstance(target, BulkTarget):
        return target.snapshots[0].wall_ms
    return 0 if target.update is None else target.update.opened_ms
