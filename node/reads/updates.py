"""Queries of updates and of the spaces that they cover.

A method whose name ends in `_slices` is a generator that yields None where other work may run, and finally its result.
A bulk operation is recorded once for many spaces, and applied to each of them later. `space.taken` pairs the sequence
number (seq) of each bulk snapshot with the ID of the space's own snapshot. `bulk.taken` maps each seq to the uids of
those spaces. `resolved` returns a space with its pending bulk operations applied.
"""

from collections.abc import Iterable, Iterator, Mapping
from itertools import chain, islice
from typing import Final

from msgspec import UNSET

from lastgood_server.node.log.results import (
    FORGOTTEN_UPDATE_HINT,
    OPEN,
    Refusal,
    UpdateInfo,
    UpdatePartRecord,
    unknown_update,
)
from lastgood_server.node.reads.at_time import read_small_record
from lastgood_server.node.reads.reader import Reader
from lastgood_server.node.rollback.catch_up import resolved
from lastgood_server.node.snapshots.labels import find_update_snapshot
from lastgood_server.node.state.registry import Registry
from lastgood_server.node.state.space import SpaceState
from lastgood_server.node.writes.catalogue import unknown_space, update_in_progress_refusal

RECENT_CHANGES_MAX: Final = 8  # changes that are searched for the last write of a former owner


class UpdateReader(Reader):
    """Reads the open updates and the most recently ended ones. Older updates are not retained."""

    @property
    def open(self) -> Mapping[int, UpdateInfo]:
        return self.registry.updates.open

    @property
    def newest_id(self) -> int:
        return self.registry.updates.seq

    def find(self, update_id: int) -> UpdateInfo | None:
        return self.registry.updates.find(update_id)

    def retained_updates(self) -> Iterator[UpdateInfo]:
        """Yields the open updates, and then the ended ones."""
        return chain(self.open.values(), self.registry.updates.ended.values())

    def is_forgotten(self, update_id: int) -> bool:
        """Returns whether the ID has been assigned, but its update is no longer retained."""
        return update_id <= self.newest_id and self.find(update_id) is None

    def list_newest(
        self,
        name: str | None,
        *,
        before: int | None = None,
        limit: int = 100,
        only_open: bool = False,
        resolves_labels: bool = False,
    ) -> list[UpdateInfo] | Refusal:
        """Lists the updates with IDs below `before`, newest first.

        `name` restricts them to those covering that space. For `resolves_labels`, see `UpdateTable.newest`.
        """
        updates = self.registry.updates
        if name is None:
            open_ids = sorted(updates.open) if only_open else None
            return updates.newest(open_ids, before=before, limit=limit, resolves_labels=resolves_labels)
        space = self.registry.find_covered_or_existing(name)
        if space is None:
            return unknown_space(name)
        update_ids = [
            update_id
            for update_id in updates.ids_covering(space.name, space.uid)
            if not only_open or update_id in updates.open
        ]
        return updates.newest(update_ids, before=before, limit=limit)

    def get_or_refuse(self, update_id: int, name: str | None) -> UpdateInfo | Refusal:
        """Returns an update by ID. If `name` is given, the update must cover that space."""
        space = self.registry.find_covered_or_existing(name) if name is not None else None
        if name is not None and space is None:
            return unknown_space(name)
        update = self.registry.updates.find(update_id)
        if update is None or (space is not None and not update.includes_space(space.name, space.uid)):
            return unknown_update(update_id, name, FORGOTTEN_UPDATE_HINT if self.is_forgotten(update_id) else "")
        return update

    def parts(self, update_id: int, *, start: int = 0, limit: int = 100) -> list[UpdatePartRecord] | Refusal:
        """Lists the spaces of an update, each with the snapshot that the update took of it."""
        registry = self.registry
        update = registry.updates.find(update_id)
        if update is None:
            return unknown_update(update_id, None)
        if update.spaces is UNSET:  # `parts` lists all of its spaces
            return list(update.parts[start : start + limit])
        bulk_seqs = registry.bulk.snapshot_seqs_for_update(update_id)
        snapshotted_uids = chain.from_iterable(registry.bulk.taken[seq] for seq in bulk_seqs)
        parts = []
        for uid in islice(islice(snapshotted_uids, start, None), limit):
            space = registry.metadata_of(uid)
            if space is None:
                continue
            for seq, snapshot_id in space.taken:
                if seq in bulk_seqs:
                    parts.append(UpdatePartRecord(space.name, uid, snapshot_id))
        return parts

    def with_current_counts(self, update: UpdateInfo) -> UpdateInfo:
        """Adds the current numbers of modified and created spaces to an open update over a prefix."""
        if update.state != OPEN or update.prefix is UNSET:
            return update
        bulk = self.registry.bulk
        if update.spaces is UNSET:  # `parts` lists all of its spaces
            spaces = [(self.registry.by_uid[part.uid], part.snapshot) for part in update.parts]
            modified_count = sum(space.lvc != space.snapshots[snapshot_id].facts.lvc for space, snapshot_id in spaces)
        else:
            modified_count = bulk.materialized_count(bulk.snapshot_seqs_for_update(update.id))
        return update.with_prefix_fields(touched=modified_count, made=bulk.created_counts.get(update.id, 0))

    def open_update_covering(self, name: str) -> UpdateInfo | None:
        """Returns the open update that covers a space."""
        space = self.registry.by_name.get(name)
        return None if space is None else self.open.get(self.registry.update_over(space))

    def guard_of_former_owner(self, name: str) -> UpdateInfo | None:
        """Returns the open update that already covered the space when its current owner took over, if any.

        The update must have a *holder*, a process that keeps it open, and must cover no keys. An update of a prefix is
        ignored if it was opened by a different program than the former owner's, because such an update guards the
        change of ownership itself.
        """
        registry = self.registry
        space = registry.by_name.get(name)
        if space is None:
            return None
        update = self.open.get(space.update) or registry.updates.covering(name)
        if update is None or update.holder is UNSET or update.keys:
            return None
        for seq in registry.bulk.snapshot_seqs_for_update(update.id):
            author = registry.bulk.operations[seq].by
            holder = registry.authors.get(author) if isinstance(author, int) else None
            writer = registry.authors.get(_last_writer(registry, space))
            if holder is not None and writer is not None and holder.program != writer.program:
                return None
        snapshot = find_update_snapshot(registry, resolved(registry, space), str(update.id))
        # An owner is identified by the epoch in which it took over.
        began_after_takeover = not isinstance(snapshot, Refusal) and snapshot.facts.epoch >= space.owner
        return None if began_after_takeover else update

    def check_no_open_update_in_slices(self, uids: Iterable[int]) -> Iterator[Refusal | bool | None]:
        """Checks that no open update covers these spaces. The result is True or a refusal."""
        registry = self.registry
        if not self.open:
            yield True
            return
        for uid in uids:
            space = registry.by_uid.get(uid)
            if space is not None and (update_id := registry.update_over(space)):
                yield update_in_progress_refusal(update_id, f"space {space.name!r}")
                return
            yield None
        yield True


def _last_writer(registry: Registry, space: SpaceState) -> int:
    """Returns the author of the newest write to the space, or 0 if it is unknown."""
    records = (
        read_small_record(registry, space.window, space.lvc - distance) for distance in range(RECENT_CHANGES_MAX)
    )
    return next((record.author for record in records if record is not None and record.rollback is None), 0)
