"""Finds out whether the spaces that a rollback deletes can be restored, and which ones an undo cannot restore."""

from collections.abc import Iterator
from typing import Final

from lastgood_server.node.log.levels import UNDOABLE_DELETIONS
from lastgood_server.node.log.results import DeletionReport
from lastgood_server.node.state import registry as limits
from lastgood_server.node.state.registry import Registry
from lastgood_server.node.tables.bulk import BulkDeletingUndoSnapshot, BulkLargeUndoSnapshot, BulkUndoSnapshot

UIDS_PER_SLICE: Final = 256


def preview_deletions(registry: Registry, uids: list[int]) -> Iterator[DeletionReport | None]:
    """Predicts what happens if a rollback deletes these spaces. Yields None between slices."""
    page_bytes = 0
    for count, uid in enumerate(uids, 1):
        if (counters := registry.spaces.counters(uid)) is not None:
            page_bytes += counters.pages * registry.spaces.page_size(uid)
        if count % UIDS_PER_SLICE == 0:
            yield None
    is_too_large = (
        registry.level < UNDOABLE_DELETIONS and registry.covered_bytes + page_bytes > limits.DELETED_BYTES_MAX
    )
    is_lossy = is_too_large or are_too_many(registry, len(uids))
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


def _describe_limit(registry: Registry, deleted_count: int) -> str:
    if registry.level >= UNDOABLE_DELETIONS or are_too_many(registry, deleted_count):
        return f"the cluster retains only {registry.deleted_spaces_max:,} deleted spaces"
    return (
        f"below feature level {UNDOABLE_DELETIONS}, the cluster retains only {limits.DELETED_BYTES_MAX >> 20:,} MiB of "
        "deleted spaces"
    )


def find_lost_names(registry: Registry, undo_label: str, prefix: str) -> Iterator[list[str] | None]:
    """Finds the spaces that a rollback changed or deleted, and that have since been removed permanently.

    A space whose name is no longer known is reported as `uid N`, unless the prefix may exclude it.
    """
    lost_names: dict[int, str] = {}
    for snapshot in registry.bulk.labelled(undo_label[1:], None):
        name_by_uid = {}
        if isinstance(snapshot, BulkDeletingUndoSnapshot | BulkLargeUndoSnapshot):
            name_by_uid = dict(snapshot.deleted_names)
        affected_uids = snapshot.changed if isinstance(snapshot, BulkUndoSnapshot) else tuple(name_by_uid)
        for count, uid in enumerate(affected_uids, 1):
            if uid not in registry.by_uid and name_by_uid.get(uid, snapshot.prefix).startswith(prefix):
                lost_names[uid] = name_by_uid.get(uid, f"uid {uid}")
            if count % UIDS_PER_SLICE == 0:
                yield None
    yield sorted(lost_names.values())
