"""Finds out whether the spaces that a rollback deletes can be restored, and which ones an undo cannot restore."""

from collections.abc import Iterator
from functools import cache
from typing import Final

from lastgood.api.names import name_group
from lastgood_server.node.log.levels import UNDOABLE_DELETIONS
from lastgood_server.node.log.results import DeletionReport
from lastgood_server.node.state import registry as limits
from lastgood_server.node.state.registry import Registry
from lastgood_server.node.tables.bulk import BulkDeletingUndoSnapshot, BulkLargeUndoSnapshot, BulkUndoSnapshot

UIDS_PER_SLICE: Final = 256


def preview_deletions(registry: Registry, uids: list[int]) -> Iterator[DeletionReport | None]:
    """Predicts what happens if a rollback deletes these spaces. Yields None between slices."""
    page_bytes = 0
    deadlines_ms = []
    for count, uid in enumerate(uids, 1):
        if (deadline := registry.deadlines.get(uid)) is not None and not registry.is_overdue(uid):
            deadlines_ms.append(deadline.due_ms)
        if (counters := registry.spaces.counters(uid)) is not None:
            page_bytes += counters.pages * registry.spaces.page_size(uid)
        if count % UIDS_PER_SLICE == 0:
            yield None
    is_too_large = (
        registry.level < UNDOABLE_DELETIONS and registry.covered_bytes + page_bytes > limits.DELETED_BYTES_MAX
    )
    # Spaces with a deadline are evicted before earlier deletions that have a later deadline, or none.
    eviction_count = len(registry.deleted_spaces) + len(uids) - registry.deleted_spaces_max
    are_displaced = bool(deadlines_ms) and eviction_count > registry.eviction_order.count_before(min(deadlines_ms))
    is_lossy = is_too_large or are_displaced or are_too_many(registry, len(uids))
    yield DeletionReport(page_bytes, _describe_limit(registry, len(uids)) if is_lossy else None)


def describe_deletions(registry: Registry, undo_label: str, deleted_count: int) -> DeletionReport:
    """Reports on the spaces that a rollback has just deleted. The size omits those that are already lost."""
    seqs = [snapshot.seq for snapshot in registry.bulk.labelled(undo_label[1:], None)]
    retained = [registry.rollback_deletions[seq] for seq in seqs if seq in registry.rollback_deletions]
    is_lossy = sum(len(deletions.uids) for deletions in retained) < deleted_count
    page_bytes = sum(deletions.page_bytes for deletions in retained)
    return DeletionReport(page_bytes, _describe_limit(registry, deleted_count) if is_lossy else None)


def are_too_many(registry: Registry, deleted_count: int) -> bool:
    return len(registry.covered_deletions) + deleted_count > registry.deleted_spaces_max


def may_be_too_many(registry: Registry, deleted_count: int) -> bool:
    """Returns False if the cluster would retain that many deleted spaces, whichever deadlines they have."""
    causes_evictions = len(registry.deleted_spaces) + deleted_count > registry.deleted_spaces_max
    return are_too_many(registry, deleted_count) or (causes_evictions and registry.deadlines.space_count > 0)


def _describe_limit(registry: Registry, deleted_count: int) -> str:
    if registry.level >= UNDOABLE_DELETIONS or are_too_many(registry, deleted_count):
        return f"the cluster retains only {registry.deleted_spaces_max:,} deleted spaces"
    return (
        f"below feature level {UNDOABLE_DELETIONS}, the cluster retains only {limits.DELETED_BYTES_MAX >> 20:,} MiB of "
        "deleted spaces"
    )


def find_lost_names(registry: Registry, undo_label: str, prefix: str) -> Iterator[list[str] | None]:
    """Finds the spaces that a rollback changed or deleted, and that have since been removed permanently.

    A space whose name is no longer known is reported as `uid N`, unless the prefix may exclude it. Overdue spaces are
    omitted, because the undo would not restore them anyway.
    """
    lost_names: dict[int, str] = {}

    @cache
    def were_all_overdue(group: str, since_ms: int) -> bool:
        has_purges = any(purge.deleted_ms >= since_ms for purge in registry.purges.under(group))
        return has_purges and registry.newest_purge_ms(group) < since_ms

    for snapshot in registry.bulk.labelled(undo_label[1:], None):
        name_by_uid = {}
        if isinstance(snapshot, BulkDeletingUndoSnapshot | BulkLargeUndoSnapshot):
            name_by_uid = dict(snapshot.deleted_names)
        affected_uids = snapshot.changed if isinstance(snapshot, BulkUndoSnapshot) else tuple(name_by_uid)
        for count, uid in enumerate(affected_uids, 1):
            name = name_by_uid.get(uid, snapshot.prefix)
            is_removed = uid not in registry.by_uid and name.startswith(prefix)
            if is_removed and not were_all_overdue(name_group(name), snapshot.wall_ms):
                lost_names[uid] = name_by_uid.get(uid, f"uid {uid}")
            if count % UIDS_PER_SLICE == 0:
                yield None
    yield sorted(lost_names.values())
