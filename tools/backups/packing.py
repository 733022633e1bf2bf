"""The small spaces of a run: chooses them, reads them from the nodes in bulk, and stores the changed ones in packs."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Mapping, Sequence, Set
from datetime import datetime
from functools import partial
from random import Random
from typing import Final

import lastgood
from lastgood.answers import SpaceContent
from lastgood.connection.calls import if_there
from lastgood.requests import DeleteSnapshot, ReadContents
from lastgood_server.node.pages.digest import root_of_data
from lastgood_server.tools.backups.begin import Begun, Made, begin_full, holder_of, let_go_abandoned
from lastgood_server.tools.backups.cut import LABEL, Cutter
from lastgood_server.tools.backups.documents import VERSION, Packed, Run, facts_of, moment_of, rfc3339
from lastgood_server.tools.backups.objects import StorageFailed
from lastgood_server.tools.backups.pack_format import Content
from lastgood_server.tools.backups.packs import ID_CHARS, Packs, PackWriter
from lastgood_server.tools.backups.progress import Counted, told
from lastgood_server.tools.backups.repository import Repository
from lastgood_server.tools.backups.runs import Scope
from lastgood_server.tools.streams.outgoing import WrongPage, stored_policy
from lastgood_server.tools.streams.sinks import Progress

SMALL_BYTES_MAX: Final = 128 << 10  # nodes send twice as much, for spaces that have just grown
CHANGED_MIN: Final = 16  # fewer get objects of their own, which every release reads
CHECKED_BYTES: Final = 256 << 20  # of packs with unchanged spaces, in one run
ASKED_MAX: Final = 256  # spaces in one request
Outcome = Begun | Made | Exception


class Packing:
    """Call `choose`, take the snapshots, then call `save`. `spaces`: those chosen. `infos`: all spaces of the run;
    those that have come or gone before its moment are added or removed. `needs_snapshots`: the undo log was not
    enough, so the run has to begin again."""

    def __init__(
        self,
        store: lastgood.Store,
        repository: Repository,
        packs: Packs,
        scope: Scope,
        infos: dict[str, lastgood.SpaceInfo],
    ) -> None:
        self._store, self._repository, self._packs, self._scope, self._infos = store, repository, packs, scope, infos
        self.spaces: set[str] = set()
        self.needs_snapshots = False
        self._same: dict[str, Made] = {}

    async def choose(self, last: Run | None, begun: Set[str], chance: Random, *, anew: bool) -> None:
        """`begun`: spaces with an unfinished backup, which is finished as it was begun."""
        small = {name for name, info in self._infos.items() if info.size <= SMALL_BYTES_MAX} - begun
        if not (len(small) >= CHANGED_MIN or self._packs.names) or not await self._can_read(small):
            return
        held = {} if last is None or anew else last.spaces
        alike = {name for name in small if name in held and held[name].facts == facts_of(self._infos[name])}
        apart = {name for name in alike if held[name].depth}
        changed = small - apart
        if not anew:
            checked = self._packs.sample(CHECKED_BYTES, chance)  # what a damaged pack has cost is saved anew
            async for one in self._packs.find({name: held[name].backup for name in alike - apart}, checked):
                self._same[one.space] = Made(one, False, True)
            changed -= self._same.keys()
            await self._go_on(changed, "" if last is None else last.id)
        self.spaces = set(self._same)
        if len(changed) >= CHANGED_MIN:
            # Each unchanged space with objects of its own costs every run some requests.
            self.spaces = small if len(apart) >= CHANGED_MIN else small - apart

    async def _can_read(self, names: Set[str]) -> bool:
        """Tells whether the nodes read in bulk. Those before 0.6.0 don't."""
        asked = ReadContents(uids="0", index=0, label=LABEL)
        return all([await if_there(home.ask(asked)) for home in {await self._store.home(name) for name in names}])

    async def _go_on(self, names: Set[str], after: str) -> None:
        """Finds backups of the present state that killed runs have stored since the run `after`. An older one must
        not be reused after a return to older disks, because the backups of the lost changes would seem newer."""

        def is_present(one: Packed) -> bool:
            if one.id <= after or one.space not in names or one.space in self._same:
                return False
            info = self._infos[one.space]
            return (one.uid, one.born, one.lvc, one.max_pages) == (info.uid, info.created, info.lvc, info.max_pages)

        async for index in self._packs.indexes(among=lambda pack: pack[:ID_CHARS] > after):
            for one, content in await self._packs.contents(index, filter(is_present, index.living())):
                if isinstance(content, Content) and content.policy == stored_policy(self._infos[one.space].policy):
                    self._same[one.space] = Made(one, True)

    async def save(
        self, cutter: Cutter, now: datetime, progress: Progress, tell: Callable[[str, Outcome], None]
    ) -> None:
        """Stores the spaces, and tells what became of each. One that has grown large is only begun. Raises
        StorageFailed, LastgoodError."""
        if not self.spaces:
            return
        new: Mapping[str, lastgood.SpaceInfo] = {}
        if self._scope.prefix is not None:
            new = {one.name: one async for one in self._store.spaces(self._scope.prefix) if self._is_new(one)}
        writer, failure = PackWriter(self._packs, now), None
        counted = Counted(writer.id.encode(), sum(self._infos[name].size for name in self.spaces))
        async with told(self._store, "backup", counted, self._packs.objects.place, progress, codec="zstd") as teller:

            def stored(backups: list[Packed]) -> None:
                for one in backups:
                    counted.moved.nbytes += one.bytes
                    tell(one.space, Made(one, False))

            missing, done_bytes = set(self.spaces), 0
            infos = [*(self._infos[name] for name in self.spaces), *new.values()]
            async for info, found in self._read(cutter, infos, by_undo=cutter.by_undo):
                if found.data is None and cutter.by_undo:
                    self.needs_snapshots = True
                    break
                name = info.name
                self._infos[name] = info
                missing.discard(name)
                done_bytes += len(found.data or b"")
                teller.progress(done_bytes, max(done_bytes, counted.bytes_in_all))
                if failure is not None:
                    continue  # reading on deletes the other snapshots
                try:
                    if (outcome := await self._unless_packed(info, found, now)) is not None:
                        tell(name, outcome)
                    else:
                        stored(await self._add(writer, cutter, info, found, now))
                except lastgood.LastgoodError as error:
                    tell(name, error)
                except StorageFailed as error:
                    failure = error
            if failure is not None:
                raise failure
            stored(await writer.flush())
        for name in sorted(missing | (new.keys() & cutter.failed.keys())):
            if not self.needs_snapshots and (why := await self._why_missing(name, cutter)) is not None:
                self.needs_snapshots = cutter.by_undo
                if not cutter.by_undo:
                    tell(name, why)

    async def save_deleted(self, cutter: Cutter, names: Set[str], now: datetime) -> list[Packed]:
        """Stores spaces that were deleted after the moment, and returns their backups. The nodes can still serve the
        snapshot of a deleted space, but only in bulk, and therefore only up to 256 KiB."""
        writer, backups = PackWriter(self._packs, now), list[Packed]()
        async for info, found in self._read(cutter, [self._infos[name] for name in names], by_undo=False):
            if found.data is not None and root_of_data(found.data, info.page_size).hex() == found.root:
                backups += await self._add(writer, cutter, info, found, now)
        return backups + await writer.flush()

    def _is_new(self, info: lastgood.SpaceInfo) -> bool:
        known = self._infos.get(info.name)
        return known is None or (known.uid != info.uid and info.name in self.spaces)

    async def _why_missing(self, name: str, cutter: Cutter) -> Exception | None:
        """Returns None for a space below the run's prefix that was deleted before the moment."""
        why = cutter.failed.get(name) or lastgood.NotFound(
            f"the snapshot of {name!r} no longer exists; run the command again"
        )
        if self._scope.prefix is None or name not in self._infos or not isinstance(why, lastgood.NotFound):
            return why
        now = await if_there(self._store.space_info(name))
        if now is not None and now.uid == self._infos[name].uid:
            return why
        del self._infos[name]
        return None

    async def _unless_packed(self, info: lastgood.SpaceInfo, found: SpaceContent, now: datetime) -> Outcome | None:
        """Returns what becomes of a space; None if it goes into the pack."""
        same, repository = self._same.get(info.name), self._repository
        if found.holders and found.epoch is not None and (holder := holder_of(repository)) in found.holders:
            await let_go_abandoned(repository, await self._store.space(info.name), holder, now)
        if found.data is None:
            handle = await self._store.space(info.name)
            if handle.uid != info.uid:
                return lastgood.NotFound(f"space {info.name!r} was deleted during the backup; run the command again")
            return await begin_full(
                repository, handle, await handle.get_snapshot(found.snapshot or 0), self._scope.cluster
            )
        # With older disks a cluster counts the same LVCs again.
        if same and (same.backup.uid, same.backup.lvc, same.backup.root) == (info.uid, found.lvc, found.root):
            return same
        if (root := root_of_data(found.data, info.page_size).hex()) != found.root:
            return WrongPage(f"the content of {info.name} has root {root}, expected {found.root}")
        return None

    async def _read(
        self, cutter: Cutter, infos: Sequence[lastgood.SpaceInfo], *, by_undo: bool
    ) -> AsyncIterator[tuple[lastgood.SpaceInfo, SpaceContent]]:
        """Yields the states of the moment, and deletes the snapshots whose bytes have come."""
        homes: dict[lastgood.Store, list[lastgood.SpaceInfo]] = {}
        for info in sorted(infos, key=lambda one: one.name):
            if info.name not in cutter.failed:
                homes.setdefault(await self._store.home(info.name), []).append(info)
        for home, left in homes.items():
            if home not in (cutter.times if by_undo else cutter.indexes):
                self.needs_snapshots |= by_undo
                continue
            at_ms = round(moment_of(cutter.times[home]).timestamp() * 1000) if by_undo else None
            asked = partial(ReadContents, index=cutter.indexes[home], at_ms=at_ms, label=None if by_undo else LABEL)
            while left:
                uids = ",".join(str(info.uid) for info in left[:ASKED_MAX])
                try:
                    answer = await home.ask(asked(uids=uids))
                except lastgood.LastgoodError as error:  # other clusters of a fleet may work
                    cutter.failed |= {info.name: error for info in left}
                    break
                found = [(info, one) for info, one in zip(left, answer, strict=False) if one is not None]
                del left[: len(answer)]
                deletes = [
                    home.ask(DeleteSnapshot(space=info.name, snapshot=str(one.snapshot), epoch=one.epoch))
                    for info, one in found
                    if one.snapshot and one.data is not None and one.epoch is not None
                ]
                await asyncio.gather(*deletes, return_exceptions=True)  # if this fails, they expire
                for pair in found:
                    yield pair

    async def _add(
        self, writer: PackWriter, cutter: Cutter, info: lastgood.SpaceInfo, found: SpaceContent, now: datetime
    ) -> list[Packed]:
        """Adds a space to the pack, and returns the backups that were stored just now."""
        created = cutter.times.get(await self._store.home(info.name)) or rfc3339(now)
        owner, size = self._scope.cluster, len(found.data or b"")
        backup = Packed(
            version=VERSION, id=writer.id, space=info.name, uid=info.uid, born=info.created, life=1,
            snapshot=found.snapshot or 0, label=LABEL, lvc=found.lvc, epoch=info.epoch, created=created,
            finished=rfc3339(now), root=found.root or "", base=None, base_root=None, page_size=info.page_size,
            size=size, pages=-(-size // info.page_size), bytes=0, tables=0, cluster=owner.name, cluster_key=owner.key,
            max_pages=info.max_pages,
        )  # fmt: skip
        return await writer.add(backup, Content(stored_policy(info.policy), found.data or b""))
