"""Questions about updates: which are open or known, and which spaces they cover."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from itertools import chain, islice
from typing import Final

from msgspec import UNSET

from lastgood_server.node.log.results import OPEN, Refusal, UpdateInfo, UpdatePartRecord, unknown_update
from lastgood_server.node.reads.at_time import change
from lastgood_server.node.reads.reader import Reader
from lastgood_server.node.rollback.catch_up import resolved
from lastgood_server.node.snapshots.take import before_update
from lastgood_server.node.state.registry import Registry
from lastgood_server.node.state.space import SpaceState
from lastgood_server.node.writes.catalogue import in_progress, unknown_space

LAST_CHANGES: Final = 8  # among which a former owner's write is looked for


class UpdateReader(Reader):
    """Of the updates that have ended, only the newest are known."""

    @property
    def open(self) -> Mapping[int, UpdateInfo]:
        return self.registry.updates.open

    @property
    def newest_id(self) -> int:
        return self.registry.updates.seq

    def find(self, identity: int) -> UpdateInfo | None:
        return self.registry.updates.find(identity)

    def known(self) -> Iterator[UpdateInfo]:
        """Yields the open updates, and then the ended ones."""
        return chain(self.open.values(), self.registry.updates.ended.values())

    def is_forgotten(self, identity: int) -> bool:
        return identity <= self.newest_id and self.find(identity) is None

    def newest(
        self, name: str | None, *, before: int | None = None, limit: int = 100, only_open: bool = False
    ) -> list[UpdateInfo] | Refusal:
        """Returns updates that cover that space, or all, newest first, only those with ids below `before`."""
        updates = self.registry.updates
        if name is None:
            return updates.newest(sorted(updates.open) if only_open else None, before=before, limit=limit)
        space = self.registry.seen_by_update(name)
        if space is None:
            return unknown_space(name)
        ids = [one for one in updates.over(space.name, space.uid) if not only_open or one in updates.open]
        return updates.newest(ids, before=before, limit=limit)

    def one(self, identity: int, name: str | None) -> UpdateInfo | Refusal:
        """Returns one update. It must cover that space, if one is named."""
        space = self.registry.seen_by_update(name) if name is not None else None
        if name is not None and space is None:
            return unknown_space(name)
        info = self.registry.updates.find(identity)
        if info is None or (space is not None and not info.over(space.name, space.uid)):
            return unknown_update(identity, name)
        return info

    def parts(self, identity: int, *, start: int = 0, limit: int = 100) -> list[UpdatePartRecord] | Refusal:
        """Returns spaces of an update with the snapshots that it took."""
        info, registry = self.registry.updates.find(identity), self.registry
        if info is None:
            return unknown_update(identity, None)
        if info.spaces is UNSET:
            return list(info.parts[start : start + limit])
        takes = registry.bulk.of_update(identity)
        uids = chain.from_iterable(registry.bulk.taken[take] for take in takes)
        parts = []
        for uid in islice(uids, start, start + limit):
            space = registry.by_uid.get(uid)
            for take, snapshot in () if space is None else space.taken:
                if space is not None and take in takes:
                    parts.append(UpdatePartRecord(space.name, uid, snapshot))
        return parts

    def counted(self, info: UpdateInfo) -> UpdateInfo:
        """Adds the present counts to an open update."""
        if info.state != OPEN or info.prefix is UNSET:
            return info
        bulk = self.registry.bulk
        if info.spaces is UNSET:
            spaces = [(self.registry.by_uid[part.uid], part.snapshot) for part in info.parts]
            touched = sum(space.lvc != space.snapshots[before].facts.lvc for space, before in spaces)
        else:
            touched = bulk.touched(bulk.of_update(info.id))
        return info.wide(touched=touched, made=bulk.made.get(info.id, 0))

    def over(self, name: str) -> UpdateInfo | None:
        """Returns the open update that covers a space."""
        space = self.registry.by_name.get(name)
        return None if space is None else self.open.get(self.registry.update_over(space))

    def guard_of_former_owner(self, name: str) -> UpdateInfo | None:
        """Returns the update that a process held over the space when it got its present owner, unless it is over a
        prefix and of another program than the former owner: such a one guards the change of owners."""
        registry = self.registry
        space = registry.by_name.get(name)
        update = None if space is None else self.open.get(space.update) or registry.updates.covering(name)
        if space is None or update is None or update.holder is UNSET or update.keys:
            return None
        for take in map(registry.bulk.operations.__getitem__, registry.bulk.of_update(update.id)):
            holder = registry.authors.get(take.by) if isinstance(take.by, int) else None
            writer = registry.authors.get(_last_writer(registry, space))
            if holder is not None and writer is not None and holder.program != writer.program:
                return None
        before = before_update(registry, resolved(registry, space), str(update.id))
        is_later = not isinstance(before, Refusal) and before.facts.epoch >= space.owner
        return None if is_later else update

    def uncovered_slices(self, uids: Iterable[int]) -> Iterator[Refusal | bool | None]:
        """Checks that no open update covers these spaces."""
        registry = self.registry
        for uid in uids if self.open else ():
            space = registry.by_uid.get(uid)
            if space is not None and (update := registry.update_over(space)):
                yield in_progress(update, f"space {space.name!r}")
                return
            yield None
        yield True


def _last_writer(registry: Registry, space: SpaceState) -> int:
    """Returns the author of the newest write to the space; 0 if it is not known."""
    records = (change(registry, space.window, space.lvc - back) for back in range(LAST_CHANGES))
    return next((record.author for record in records if record is not None and record.rollback is None), 0)
