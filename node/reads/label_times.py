"""Finds when the snapshots that a label denotes were taken, and which spaces have newer snapshots with that label.

Pending bulk operations are never replayed, because that takes milliseconds for each idle space. Their records show
which snapshots a space has yet to receive.
"""

from collections.abc import Generator, Iterable
from itertools import chain, islice
from typing import Final, NamedTuple

from lastgood_server.node.rollback.resolve import PER_SPACE_TARGETS_MAX, BulkTarget, ResolvedMoment
from lastgood_server.node.state.registry import Registry
from lastgood_server.node.state.space import TEMPORARY, denoted_by_label, is_backup_label
from lastgood_server.node.state.space_cache import SpaceMetadata
from lastgood_server.node.tables.bulk import BulkSnapshot

SPACES_PER_SLICE: Final = 16
SAMPLED_NAMES_MAX: Final = PER_SPACE_TARGETS_MAX  # all spaces of a rollback to individual snapshots


class LabelTimes(NamedTuple):
    """The times of the oldest and the newest snapshot that a rollback restores, or 0 if there is none."""

    first_ms: int = 0
    last_ms: int = 0
    relabelled_names: tuple[str, ...] = ()  # the spaces that have a newer snapshot with the label


class _Taken(NamedTuple):
    log_index: int
    at_ms: int


def find_label_times(
    registry: Registry, moment: ResolvedMoment, uids: Iterable[int], prefix: str
) -> Generator[None, None, LabelTimes]:
    """Examines those of the spaces that exist and are under the prefix."""
    label = moment.to[1:]
    common = None  # the snapshot that was taken of all spaces together
    if isinstance(moment, BulkTarget):
        common = _Taken(moment.snapshots[0].index, moment.snapshots[0].wall_ms)
    elif moment.prefix_snapshot is not None:
        common = _Taken(moment.prefix_snapshot.index, moment.prefix_snapshot.created_ms)
    newer_bulk_snapshots = [
        snapshot for snapshot in _bulk_snapshots(registry, label) if common is None or snapshot.index > common.log_index
    ]
    times_ms = set() if common is None else {common.at_ms}
    relabelled_names = set()
    for count, uid in enumerate(uids, 1):
        space = registry.metadata_of(uid)
        is_selected = space is not None and space.gone is None and space.name.startswith(prefix)
        newest = _newest_snapshot(space, label, newer_bulk_snapshots, registry.level) if space and is_selected else None
        if space is not None and newest is not None:
            if common is None:
                times_ms.add(newest.at_ms)
            elif newest.log_index > common.log_index and not _is_newer_space(space, moment, common):
                relabelled_names.add(space.name)
        if count % SPACES_PER_SLICE == 0:
            yield None
    return LabelTimes(min(times_ms, default=0), max(times_ms, default=0), tuple(sorted(relabelled_names)))


def _is_newer_space(space: SpaceMetadata, moment: ResolvedMoment, common: _Taken) -> bool:
    """Returns whether a space was created after the snapshot of all spaces, so that its own labels are irrelevant."""
    if isinstance(moment, BulkTarget):
        return space.uid > moment.snapshots[0].counter
    is_in_snapshot = any(snapshot.facts.index == common.log_index for snapshot in space.snapshots.values())
    return not is_in_snapshot and space.created_ms >= common.at_ms


def candidate_uids(registry: Registry, moment: ResolvedMoment, prefix: str) -> Iterable[int]:
    """Returns the spaces to examine for a rollback of a whole prefix, without visiting millions of idle ones."""
    if isinstance(moment, BulkTarget) and (listed_uids := moment.listed_uids()) is not None:
        return sorted(listed_uids)
    if not isinstance(moment, BulkTarget) or registry.count(prefix) <= SAMPLED_NAMES_MAX:
        return _first_uids(registry, prefix, SAMPLED_NAMES_MAX)
    snapshot = moment.snapshots[0]
    examples = [
        newer.uids or _first_uids(registry, max(prefix, newer.prefix, key=len), SPACES_PER_SLICE)
        for newer in _bulk_snapshots(registry, moment.to[1:])
        if newer.index > snapshot.index
    ]
    # A space that has taken its own snapshot since then has caught up with this one.
    return chain(*examples, registry.bulk.taken.get(snapshot.seq, ()))


def _first_uids(registry: Registry, prefix: str, count: int) -> list[int]:
    return [registry.spaces.uids[name] for name in islice(registry.visible_names_from("", prefix), count)]


def _bulk_snapshots(registry: Registry, label: str) -> list[BulkSnapshot]:
    """Returns the retained bulk snapshots with this label, newest first, except for those of backups."""
    ignored_reason = TEMPORARY if is_backup_label(label, registry.level) else ""
    return [
        operation
        for operation in reversed(registry.bulk.operations.values())
        if isinstance(operation, BulkSnapshot) and operation.label == label and operation.reason != ignored_reason
    ]


def _newest_snapshot(space: SpaceMetadata, label: str, bulk_snapshots: list[BulkSnapshot], level: int) -> _Taken | None:
    for pending in bulk_snapshots:
        if pending.seq > space.seen and pending.covers(space):
            return _Taken(pending.index, pending.wall_ms)
    infos = denoted_by_label(space.snapshots.values(), label, level)
    return max((_Taken(info.index, info.created_ms) for info in infos), default=None)
