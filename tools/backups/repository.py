"""Backups of spaces in a folder or bucket: finds them, notes which are being made, and deletes old ones.

    spaces/<space>/<id>/part-… digests-… backup.json      a backup; backup.json is written last and makes it valid
    intents/<space>/<id>.json                              a client is making this backup, or was killed meanwhile
    runs/<runs>/<id>.json                                  a run: its cluster, its backups and its keys (`runs.py`)
    doomed/<space>/<id>.json                               a client is deleting the backups named here

Any number of clients may work at once, without locks or conditional writes. The storage must only list an object
once it was stored. A client that makes a backup stores an intent, which names the base, before it checks whether
the base is being deleted. A client that deletes stores its mark before it checks whether a backup builds on what it
deletes. So at least one of the two notices the other. The same holds for a run and the backups that it names.
"""

from __future__ import annotations

import re
import secrets
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence, Set
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from typing import Any, Final, NamedTuple, TypeVar

import msgspec
from blake3 import blake3
from isal.isal_zlib import crc32
from msgspec import UNSET, UnsetType

import lastgood
from lastgood.files import in_parallel
from lastgood_server.node.tables.lineage import JUMP
from lastgood_server.node.writes.catalogue import SPACE_BYTES_DEFAULT
from lastgood_server.tools.backups.objects import Found, NoObject, Objects, ObjectTooLarge
from lastgood_server.tools.backups.parts import part_name, parts_of
from lastgood_server.tools.streams.format import FRAME_BYTES, DamagedStream, NewerStream

STALE: Final = timedelta(days=7)
"""After so long an unfinished backup counts as abandoned. Streams that arrive in a cluster are kept for as long."""
PUT_MAX: Final = timedelta(days=1)
"""Longer than any upload of a single object."""
AT_ONCE: Final = 8  # objects read or deleted at a time
T = TypeVar("T")
Needed = Callable[[str], Awaitable[Set[str]]]
"""Returns the ids of the backups of a space that runs name now."""


class BackupList(NamedTuple):
    """Backups of a space, oldest state first whatever the clocks said, and those that can't be read: by id, with the
    reason."""

    backups: list[Backup]
    damaged: dict[str, DamagedStream]


class _Seen(NamedTuple):
    """Objects of a space at one moment: backups, backups that are being made, and by id those of both that can't be
    read."""

    backups: list[Backup]
    working: list[Intent]
    unreadable: dict[str, DamagedStream]

    def free(self, old: set[str], half: set[str]) -> tuple[set[str], set[str]]:
        """Returns which of these finished and unfinished backups can be deleted because nothing needs them."""
        there = {one.id for one in self.backups}
        bases = {one.base for one in self.working if one.base is not None}
        needed = closure((there - old) | bases, {one.id: one.base for one in self.backups})
        busy = there | {one.id for one in self.working} | self.unreadable.keys()
        return set() if self.unreadable else old - needed, half - busy


class NoBackup(Exception):
    """The backup does not exist."""


class StillNeeded(NoBackup):
    """The backup can't be deleted, because others build on it."""


class SeveralSpaces(NoBackup):
    """There are backups of different spaces with the same name, and it is not clear which one is meant."""


class Repository:
    """Repository of backups in a folder or bucket."""

    def __init__(self, objects: Objects) -> None:
        self.objects = objects
        self._known: dict[Found, Backup] = {}  # by their documents, which never change
        self._named: dict[str, Backup] = {}  # those and others, by name

    # ------------------------------------------------------------ looking

    async def spaces(self) -> list[str]:
        """Lists the names of all spaces that have objects here."""
        found = {one.name.split("/")[1] async for one in self.objects.find("spaces/") if one.name.count("/") >= 3}
        return sorted(found)

    async def backups(self, space: str) -> list[Backup]:
        """Returns the backups of a space that can be read, in the order of `shelf`."""
        return (await self.shelf(space)).backups

    async def shelf(self, space: str) -> BackupList:
        """Reads the backups of a space. One that can't be read does not hide the others."""
        there = [one async for one in self.objects.find(f"spaces/{space}/") if one.name.endswith("/backup.json")]
        # A run needs this list several times, and after a year there are thousands of documents, so each is read once.
        fresh, damaged = await self.read_all([one.name for one in there if one not in self._known], Backup)
        read = {f"{one.prefix}backup.json": one for one in fresh}
        self._known |= {one: read[one.name] for one in there if one.name in read}
        self._named |= read
        found = [self._known[one] for one in there if one in self._known]
        backups = sorted(found, key=lambda one: (one.life, one.lvc, one.snapshot, one.id))
        return BackupList(backups, {name.split("/")[2]: error for name, error in damaged.items()})

    async def backup(
        self,
        space: str,
        identity: str | None,
        living: Origin | None = None,
        *,
        owner: Owner | None = None,
        runs: Iterable[Run] = (),
    ) -> Backup:
        """Returns one backup, by default the newest. If several spaces or clusters have backups of that name, those of
        the `living` space and of the cluster `owner` are meant. `runs`: the last ones.

        Raises NoBackup, SeveralSpaces, and DamagedStream if the backup can't be read, or an unreadable one may be
        newer.
        """
        backups, damaged = await self.shelf(space)
        if identity is not None:
            backups = [one for one in backups if one.id == identity]
            damaged = {one: error for one, error in damaged.items() if one == identity}
        else:
            newest = newest_of_each(backups, runs)
            meant = [key for key in newest if key[0] == living] or list(newest)
            meant = [key for key in meant if owner and key[1] and owner.has(key[1])] or meant
            backups = list({newest[key].id: newest[key] for key in meant}.values())
            if len(backups) > 1:
                raise self._several(space, {key: newest[key] for key in meant})
        later = max((one for one in damaged if not backups or one > backups[-1].id), default=None)
        if later is not None:
            other = f"; it may be the newest one: name another, as {space}@{backups[-1].id}" if backups else ""
            raise DamagedStream(f"{damaged[later]}{other}")
        if not backups:
            what = f"no backup {identity} of {space}" if identity is not None else f"no backup of {space}"
            raise NoBackup(f"{self.objects.place} has {what}")
        return backups[-1]

    def _several(self, space: str, newest: Mapping[tuple[Origin, Owner | None], Backup]) -> SeveralSpaces:
        names = ", ".join(
            f"{space}@{one.id} (created {one.born}{f', cluster {of.name}' if of else ''})"
            for (_, of), one in newest.items()
        )
        return SeveralSpaces(
            f"{self.objects.place} has backups of {len(newest)} different spaces named {space}; "
            f"name the one that you mean: {names}"
        )

    def chain(self, backup: Backup, backups: Sequence[Backup]) -> list[Backup]:
        """Returns the backup with all backups that it builds on, the full one first. Raises NoBackup."""
        by_id = {one.id: one for one in backups}
        chain = [backup]
        while (base := chain[-1].base) is not None:
            found = by_id.get(base)
            if found is None or found.root != chain[-1].base_root or found in chain:
                lost = f"{chain[-1].id} of {backup.space} builds on {base}, which is gone or damaged"
                raise NoBackup(f"{self.objects.place}: {lost}")
            chain.append(found)
        return chain[::-1]

    async def lineage(self, space: str, identity: str) -> list[Backup]:
        """Returns the same as `chain`, but only reads the needed documents: histories are long.

        Only the backup itself is sure to exist now; a client that deletes a chain deletes it before those that it
        builds on. Raises NoBackup, DamagedStream.
        """
        if not await self.is_there(space, identity):
            raise NoBackup(f"{self.objects.place} has no backup {identity} of {space}")
        found: list[Backup] = []
        step: str | None = identity
        while step is not None:
            name = f"{prefix_of(space, step)}backup.json"
            if name not in self._named:
                read, damaged = await self.read_all([name], Backup)
                for error in damaged.values():
                    raise error
                if not read:
                    raise NoBackup(f"{self.objects.place} has no {name}")
                self._named[name] = read[0]
            one = self._named[name]
            step = one.base if one not in found else None
            found.append(one)
        return self.chain(found[0], found)

    async def whole_lineage(self, space: str, identity: str) -> list[Backup]:
        """Returns the same as `lineage`, if all objects of the chain are there. Only `verify`
        reads them. Raises NoBackup, DamagedStream."""
        chain = await self.lineage(space, identity)
        sizes = {one.name: one.nbytes async for one in self.objects.find(f"spaces/{space}/")}
        for one in chain:
            if lost := {f"{one.prefix}backup.json", *one.parts, *one.table_names} - sizes.keys():
                raise NoBackup(f"{self.objects.place} has no {min(lost)}")
        return chain

    async def look_up(self, space: str, identity: str) -> Backup | None:
        """Returns a backup if it exists now and can be read, else None."""
        name = f"{prefix_of(space, identity)}backup.json"
        found, _ = await self.read_all([name], Backup)
        if not found:
            return None
        self._named[name] = found[0]
        return found[0]

    async def is_there(self, space: str, identity: str) -> bool:
        """Tells whether a backup exists now."""
        name = f"{prefix_of(space, identity)}backup.json"
        return bool([one async for one in self.objects.find(name) if one.name == name])

    async def intents(self, space: str) -> list[Intent]:
        """Returns the intents: backups that are being made, or were begun. Leaves out those that can't be read."""
        return (await self._intents(space))[0]

    async def _intents(self, space: str) -> tuple[list[Intent], dict[str, DamagedStream]]:
        names = [one.name async for one in self.objects.find(f"intents/{space}/")]
        found, damaged = await self.read_all(names, Intent)
        return found, {name.split("/")[2].removesuffix(".json"): error for name, error in damaged.items()}

    async def doomed(self, space: str) -> set[str]:
        """Returns the ids of backups that are being deleted. Marks that can't be read are ignored: their clients
        have ended."""
        return {identity for mark in (await self._marks(space))[0] for identity in mark.ids}

    async def _marks(self, space: str) -> tuple[list[Doom], dict[str, DamagedStream]]:
        return await self.read_all([one.name async for one in self.objects.find(f"doomed/{space}/")], Doom)

    async def read_all(self, names: Sequence[str], kind: type[T]) -> tuple[list[T], dict[str, DamagedStream]]:
        """Reads the documents with these names. Returns them, and the errors of damaged ones. Skips those deleted
        meanwhile."""
        found: list[T] = []
        damaged: dict[str, DamagedStream] = {}

        async def read(name: str) -> None:
            try:
                found.append(decode_document(name, await self.objects.get(name), kind))
            except NoObject:
                pass
            except DamagedStream as error:
                damaged[name] = error
            except ObjectTooLarge as error:
                damaged[name] = DamagedStream(str(error))

        await in_parallel(names, AT_ONCE, read)
        return found, damaged

    # ------------------------------------------------------------ making

    async def begin(self, intent: Intent) -> bool:
        """Announces a backup that is being made. Returns False if it or its base is deleted: then make another one."""
        await self.say(intent)
        return await self.stays(intent.space, intent.id, intent.base)

    async def say(self, intent: Intent) -> None:
        """Stores the intent of a backup, with the time at which a client was working on it."""
        await self.objects.put(self._intent(intent.space, intent.id), seal_document(msgspec.json.encode(intent)))

    async def stays(self, space: str, identity: str, base: str | None) -> bool:
        """Tells whether neither this backup, which is being made, nor any that it builds on is being deleted."""
        doomed = await self.doomed(space)  # read first: a mark is removed after the backups that it names
        if base is None:
            return identity not in doomed
        try:
            chain = await self.lineage(space, base)
        except (NoBackup, DamagedStream):
            return False
        return not doomed & {identity, *(one.id for one in chain)}

    async def commit(self, backup: Backup, objects: Set[str]) -> None:
        """Makes the backup valid: all its `objects` are stored. Raises NoBackup, and it stays invalid, if one of them
        or its base was deleted meanwhile.

        That happens if another client took this one for dead.
        """
        if not await self.is_there(backup.space, backup.id):  # unless another client has finished it
            name = f"{backup.prefix}backup.json"
            await self.objects.put(name, seal_document(msgspec.json.encode(backup)))
            # Checked only now: a client that begins to delete later finds the backup, and the base that it needs.
            stays = await self.stays(backup.space, backup.id, backup.base)
            lost = {name, *objects} - {one.name async for one in self.objects.find(backup.prefix)}
            if lost or not stays:
                await self.objects.delete(name)
                what = min(lost) if lost else f"{backup.id} or what it builds on"
                raise NoBackup(f"{self.objects.place}: {what} was deleted while it was needed: run again")
            self._named[name] = backup
        await self.objects.delete(self._intent(backup.space, backup.id))

    async def give_up(self, intent: Intent) -> None:
        """Removes the intent of a backup that won't be finished. The next `prune` deletes its parts."""
        await self.objects.delete(self._intent(intent.space, intent.id))

    def _intent(self, space: str, identity: str) -> str:
        return f"intents/{space}/{identity}.json"

    # ------------------------------------------------------------ deleting

    async def prune(
        self,
        origin: Origin,
        keep: Keep,
        now: datetime,
        *,
        made: str | None = None,
        owner: Owner | None = None,
        needed: Needed | None = None,
    ) -> list[str]:
        """Deletes old backups of this space by the rules in `keep`, and unfinished ones that were abandoned. Returns
        the ids.

        It never deletes the backup that was just `made`, one that is `needed` by a run, nor any on which one builds
        that stays or is being made. Other spaces with this name, and clusters other than `owner`, have their own rules.

        Raises DamagedStream, and deletes no backup, if a backup or an intent can't be read: it may need any of the
        others, and might be repaired.
        """
        space = origin.space
        lying = await self._lying(space)
        seen = await self._look(space, now)
        own = [one for one in seen.backups if one.origin == origin and (owner is None or one.may_be_of(owner))]
        old = {one.id for one in own}
        old -= kept([Dated(one.id, moment_of(one.created), one.base) for one in own], keep, made)
        if old and needed is not None:
            old -= closure(set(await needed(space)), {one.id: one.base for one in seen.backups})
        unreadable = seen.unreadable if old else {}
        old, half = seen.free(old, lying)
        if old or half:
            old = await self.delete_free(space, old, now, needed, half)
        await self._tidy(space, now)
        for identity, error in unreadable.items():
            raise DamagedStream(f"no old backup was deleted, as {identity} may build on any: {error}")
        return [one.id for one in reversed(seen.backups) if one.id in old]

    async def deletable(self, space: str, identity: str | None, now: datetime) -> set[str]:
        """Returns the id of one backup, or those of all of the only space with this name, for `delete_free`.

        Raises NoBackup, SeveralSpaces, DamagedStream, and StillNeeded if others build on it.
        """
        seen = await self._look(space, now)
        # A recovered cluster has the same spaces as its predecessor.
        one_cluster = next((one.owner for one in seen.backups if one.owner), None)
        is_one_space = len({one.origin for one in seen.backups}) == 1
        chosen = await self.backup(space, identity, owner=one_cluster if is_one_space else None)
        old = {one.id for one in seen.backups if one.origin == chosen.origin and identity in (None, one.id)}
        if seen.free(old, set())[0] != old:
            raise StillNeeded(f"another backup of {space} builds on {chosen.id}, or may do so: nothing was deleted")
        return old

    async def delete_free(
        self, space: str, old: set[str], now: datetime, needed: Needed | None, unfinished: Set[str] = frozenset()
    ) -> set[str]:
        """Deletes finished and unfinished backups, except those that turn out to be needed. Returns the ids of the
        finished ones."""
        half = set(unfinished)
        mark = Doom(version=VERSION, id=new_id(now), space=space, ids=sorted(old | half), begun=rfc3339(now))
        name = f"doomed/{space}/{mark.id}.json"
        await self.objects.put(name, seal_document(msgspec.json.encode(mark)))
        # Checked only now: a client that began earlier is seen here, and one that begins later sees the mark.
        seen = await self._look(space, now)
        free, rest = seen.free(old - set(await needed(space) if needed and old else ()), half)
        if (free, rest) != (old, half):
            mark = msgspec.structs.replace(mark, ids=sorted(free | rest))
            await self.objects.put(name, seal_document(msgspec.json.encode(mark)))
        # A backup is deleted before those that it builds on, so an interrupted deletion leaves no chain without its
        # beginning.
        for identity in [*rest, *(one.id for one in reversed(seen.backups) if one.id in free)]:
            await self._delete(space, identity)
        await self.objects.delete(name)
        return free

    async def _lying(self, space: str) -> set[str]:
        """Returns the ids of all backups and intents, finished or not. Ignores objects with other names."""
        names = [one.name async for one in self.objects.find(f"spaces/{space}/")]
        names += [one.name async for one in self.objects.find(f"intents/{space}/")]
        return {found for name in names if is_id(found := name.split("/")[2].removesuffix(".json"))}

    async def _look(self, space: str, now: datetime) -> _Seen:
        intents, unreadable = await self._intents(space)  # read first: an intent is removed after its backup is valid
        backups, damaged = await self.shelf(space)
        working = [one for one in intents if now - moment_of(one.begun) <= STALE]
        return _Seen(backups, working, damaged | unreadable)

    async def _delete(self, space: str, identity: str) -> None:
        prefix = prefix_of(space, identity)
        await self.objects.delete(f"{prefix}backup.json")  # first: without it the backup is invalid
        await in_parallel([one.name async for one in self.objects.find(prefix)], AT_ONCE, self.objects.delete)
        await self.objects.delete(self._intent(space, identity))

    async def _tidy(self, space: str, now: datetime) -> None:
        """Removes leftovers of killed clients: intents of finished backups, old marks, partly written files."""
        whole = {one.id for one in await self.backups(space)}
        for intent in await self.intents(space):
            if intent.id in whole:
                await self.give_up(intent)
        marks, damaged = await self._marks(space)
        old = [f"doomed/{space}/{one.id}.json" for one in marks if now - moment_of(one.begun) > STALE]
        for name in [*old, *damaged]:
            await self.objects.delete(name)
        for kind in ("spaces", "intents", "doomed"):
            await self.objects.sweep(f"{kind}/{space}/", now - PUT_MAX)


# ------------------------------------------------------------------
# Rules for which backups to keep. Pure: they depend on the given backups and rules, not on a clock.


@dataclass(frozen=True)
class Keep:
    """Numbers of backups to keep: the `last` ones, and the newest one of each of the latest hours, days, weeks and
    months with a backup. If all are 0, everything is kept."""

    last: int = 0
    hourly: int = 0
    daily: int = 0
    weekly: int = 0
    monthly: int = 0

    @property
    def everything(self) -> bool:
        return not (self.last or self.hourly or self.daily or self.weekly or self.monthly)


class Dated(NamedTuple):
    """A backup: its id, the time of its snapshot (UTC), and the backup that it builds on."""

    id: str
    at: datetime
    base: str | None


_PERIODS: Final[Mapping[str, Callable[[datetime], tuple[int, ...]]]] = {
    "hourly": lambda at: (at.year, at.month, at.day, at.hour),
    "daily": lambda at: (at.year, at.month, at.day),
    "weekly": lambda at: at.isocalendar()[:2],
    "monthly": lambda at: (at.year, at.month),
}


def kept(backups: Sequence[Dated], keep: Keep, made: str | None = None) -> set[str]:
    """Returns the ids of the backups to keep, with all that they build on.

    `backups` are in order from oldest to newest, though their times may not ascend. The newest one is always kept, and
    also the one just `made`, with the one before it.
    """
    newest_first = backups[::-1]
    if keep.everything:
        return {one.id for one in newest_first}
    wanted = {one.id for one in newest_first[: max(1, keep.last)]}
    if made is not None:  # with the one before: a backup made after an error must not push out the last good one
        wanted |= {made, *[one.id for one in newest_first if one.id != made][:1]}
    for name, period in _PERIODS.items():
        seen: set[tuple[int, ...]] = set()
        for one in newest_first:
            if len(seen) >= getattr(keep, name):
                break
            if period(one.at) not in seen:
                seen.add(period(one.at))
                wanted.add(one.id)
    return closure(wanted, {one.id: one.base for one in backups})


def closure(ids: set[str], base_of: Mapping[str, str | None]) -> set[str]:
    """Returns the ids with all backups that they build on."""
    found: set[str] = set()
    for one in ids:
        step: str | None = one
        while step is not None and step not in found:
            found.add(step)
            step = base_of.get(step)
    return found


# ------------------------------------------------------------------
# Documents of a repository (docs/format.md, "backups"): their content, names and order.

VERSION: Final = 1
_CHECK_BYTES: Final = 10
_ID: Final = re.compile(r"[0-9]{8}T[0-9]{6}Z-[0-9a-f]{8}")


class Origin(NamedTuple):
    """Identifies a space among all that ever had its name, in any cluster: by its uid, and the time when it was
    created."""

    space: str
    uid: int
    born: str


class Owner(NamedTuple):
    """Cluster to which backups belong. Releases before 0.4.0 stored only its name, which other clusters may have
    too."""

    name: str
    key: str

    @classmethod
    def of(cls, cluster: lastgood.ClusterStatus) -> Owner:
        return cls(cluster.cluster_id, cluster.identity.partition(" ")[0])

    @property
    def folder(self) -> str:
        """Name to derive folder names from."""
        return self.key or self.name

    def has(self, other: Owner) -> bool:
        """Tells whether backups of `other` belong to this cluster too, as far as that is known."""
        return self == other or self == (other.name, "") or other == (self.name, "")

    def __str__(self) -> str:
        return f"{self.name} ({self.key})" if self.key else self.name


class Backup(msgspec.Struct, frozen=True, kw_only=True):
    """Content of backup.json. `base`: the backup that this one builds on, null for a full one.

    Roots are in hex, times in RFC 3339. `born`: when the space was created. `life`: see `life_of`.
    """

    version: int
    id: str
    space: str
    uid: int
    born: str
    life: int
    snapshot: int
    label: str | None
    lvc: int
    epoch: int
    created: str
    finished: str
    root: str
    base: str | None
    base_root: str | None
    page_size: int
    size: int
    pages: int
    bytes: int
    tables: int
    cluster: str = ""  # this and the following are missing before 0.5.0
    cluster_key: str = ""
    max_pages: int | None = None

    @property
    def owner(self) -> Owner | None:
        return Owner(self.cluster, self.cluster_key) if self.cluster else None

    def may_be_of(self, cluster: Owner) -> bool:
        return self.owner is None or cluster.has(self.owner)

    @property
    def parts(self) -> list[str]:
        """Names of the objects of its stream."""
        frames = -(-self.pages // (FRAME_BYTES // self.page_size))
        return [part_name(self.prefix, number) for number in range(parts_of(frames))]

    @property
    def table_names(self) -> list[str]:
        return [table_name(self.prefix, number) for number in range(self.tables)]

    @property
    def prefix(self) -> str:
        return prefix_of(self.space, self.id)

    @property
    def origin(self) -> Origin:
        return Origin(self.space, self.uid, self.born)


class Intent(msgspec.Struct, frozen=True, kw_only=True):
    """Announces a backup that is being made: its snapshot, and the backup that it builds on."""

    version: int
    id: str
    space: str
    uid: int
    snapshot: int
    root: str
    base: str | None
    begun: str

    def is_of(self, snapshot: lastgood.Snapshot) -> bool:
        """Tells whether the intent means exactly this snapshot: one of another cluster may have the same id."""
        return self.id == backup_id(snapshot, self.base)


class SpaceInRun(NamedTuple):
    """Backup that has the state of a space. `depth`: its number of backups, with all that it builds on. `facts`: see
    `facts_of`."""

    backup: str
    depth: int
    facts: str


class Gone(NamedTuple):
    """A space that had a backup in an earlier run, and was missing in a later one, first at `since`."""

    space: str
    backup: str
    since: str


class Run(msgspec.Struct, frozen=True, kw_only=True):
    """Result of a run of backups: the backups of all its spaces, as of one moment, and that of the keys.

    `prefix`: prefix of these spaces, null if they were named. `space`: folder of the runs by the same cluster over the
    same spaces. `keep`: the rules by which old runs were deleted. `keys`: id of the backup of the keys, null if the
    cluster had none; missing before 0.5.0. `deleted`: spaces whose backups were deleted on request.
    """

    version: int
    id: str
    space: str
    cluster: str
    cluster_key: str = ""
    prefix: str | None
    keep: tuple[int, ...]
    spaces: dict[str, SpaceInRun]
    gone: list[Gone] = []
    keys: str | UnsetType | None = UNSET
    deleted: list[str] = []

    @property
    def name(self) -> str:
        """Name of its object."""
        return f"runs/{self.space}/{self.id}.json"

    @property
    def owner(self) -> Owner:
        return Owner(self.cluster, self.cluster_key)


class Doom(msgspec.Struct, frozen=True, kw_only=True):
    """Names backups that a client is deleting. The mark is removed only by that client, or when it expires, because two
    clients may delete the same backup."""

    version: int
    id: str
    space: str
    ids: list[str]
    begun: str


def prefix_of(space: str, identity: str) -> str:
    return f"spaces/{space}/{identity}/"


def table_name(prefix: str, number: int) -> str:
    return f"{prefix}digests-{number:08d}"


def backup_id(snapshot: lastgood.Snapshot, base: str | None) -> str:
    """Returns the id for a backup of this snapshot on this base, the same for every client.

    No other backup gets this id, so all parts under it belong to one stream. Two snapshots of the same state in the
    same second have different ids.
    """
    facts = (snapshot.space, snapshot.uid, snapshot.id, snapshot.lvc, snapshot.created, snapshot.root, base)
    identity = blake3(msgspec.msgpack.encode(facts), derive_key_context="lastgood 2026 backup id v1")
    return f"{moment_of(snapshot.created).strftime('%Y%m%dT%H%M%SZ')}-{identity.hexdigest(4)}"


def facts_of(info: lastgood.SpaceInfo) -> str:
    """Returns a digest that changes whenever a new backup of the space would differ."""
    policy = msgspec.structs.asdict(info.policy)
    if not policy["conditional"]:
        del policy["conditional"]  # so that the backups of releases before 0.5 still count
    limit = () if info.max_pages in (None, SPACE_BYTES_DEFAULT // info.page_size) else (info.max_pages,)  # the same
    facts = (info.uid, info.created, info.lvc, info.page_size, policy, *limit)
    return blake3(msgspec.msgpack.encode(facts), derive_key_context="lastgood 2026 backup facts v1").hexdigest(8)


def runs_name(cluster: str, prefix: str | None, spaces: Sequence[str]) -> str:
    """Returns the folder for runs over these spaces."""
    facts = (cluster, prefix, sorted(spaces) if prefix is None else None)
    return blake3(msgspec.msgpack.encode(facts), derive_key_context="lastgood 2026 backup runs v1").hexdigest(8)


def new_id(now: datetime) -> str:
    """Returns a new id for a run or a deletion. The ids sort by time."""
    return f"{now.strftime('%Y%m%dT%H%M%SZ')}-{now.microsecond:05x}{secrets.token_hex(2)[:3]}"


def next_id(now: datetime, last: str | None) -> str:
    """Returns a new id that sorts after the last one, also if the clock was set back."""
    identity = new_id(now)
    return identity if last is None or identity > last else new_id(moment_of(last[:16]) + timedelta(seconds=1))


def ended_by(name: str, at: datetime) -> bool:
    """Tells whether a run or a backup of keys with that id was made by `at`."""
    return is_id(name[:25]) and moment_of(name[:16]) <= at


def is_id(text: str) -> bool:
    return _ID.fullmatch(text) is not None


def owner_among(found: Iterable[Owner], asked: str | None, living: Owner, place: str) -> Owner:
    """Returns the cluster whose backups are meant: the one `asked` for by name or key, else the `living` one if it has
    backups, else the only one.

    Raises NoBackup, SeveralSpaces.
    """
    known = set(found)
    known -= {one for one in known if not one.key and any(one != other and other.has(one) for other in known)}
    meant = {one for one in known if asked in one} if asked else {one for one in known if living.has(one)} or known
    if len(meant) == 1:
        return meant.pop()
    there = f"{place} has backups of these clusters: {', '.join(sorted(map(str, known))) or 'none'}"
    raise SeveralSpaces(f"{there}; name one with --cluster") if meant else NoBackup(f"{there}; not of {asked}")


def newest_of_each(backups: Sequence[Backup], runs: Iterable[Run]) -> dict[tuple[Origin, Owner | None], Backup]:
    """Returns the newest of these backups of one name, for each space and cluster: that of the cluster's last run, or a
    later one of a run that failed. LVCs alone don't tell: they jump with a recovery, and go back with older disks.

    `backups`: in the order of `Repository.shelf`.
    """
    by_id = {one.id: one for one in backups}
    found: dict[tuple[Origin, Owner | None], Backup] = {}
    for run in sorted(runs, key=lambda one: one.id):
        held = run.spaces.get(backups[0].space) if backups else None
        if held is not None and (ran := by_id.get(held.backup)) is not None:
            found.pop((ran.origin, run.owner._replace(key="")), None)  # an older release wrote only the name
            later = (one for one in backups if one.may_be_of(run.owner) and _follows(one, ran))
            found[ran.origin, run.owner] = [ran, *later][-1]
    of_runs = list(found)
    for one in backups:
        if not any(origin == one.origin and owner and one.may_be_of(owner) for origin, owner in of_runs):
            found[one.origin, one.owner] = one
    with_owner = {origin for origin, owner in found if owner is not None}
    return {(origin, owner): one for (origin, owner), one in found.items() if owner or origin not in with_owner}


def _follows(later: Backup, earlier: Backup) -> bool:
    """Tells whether both the counters and the clock say that a backup is of a later state of the same space."""
    counted = (later.lvc, later.snapshot) > (earlier.lvc, earlier.snapshot) and later.lvc // JUMP == earlier.lvc // JUMP
    return later.origin == earlier.origin and counted and moment_of(later.created) >= moment_of(earlier.created)


def life_of(backups: Sequence[Backup], uid: int, born: str) -> int:
    """Returns the number of a space's life among the backups with its name: that of its other backups, or a new one.

    Within a life LVCs never decrease, while clocks may. A space that was made anew, perhaps in another cluster after
    the first was lost, counts LVCs from 0 again. Its backups are newer all the same.
    """
    same = [one.life for one in backups if (one.uid, one.born) == (uid, born)]
    return max(same) if same else max((one.life for one in backups), default=0) + 1


def moment_of(text: str) -> datetime:
    """Parses a time in RFC 3339. Raises DamagedStream."""
    try:
        return datetime.fromisoformat(text).astimezone(UTC)
    except (ValueError, OverflowError) as error:  # a time zone can push it beyond the last year
        raise DamagedStream(f"{text!r} is no time") from error


def rfc3339(at: datetime) -> str:
    return at.astimezone(UTC).strftime("%Y-%m-%dT%H:%M:%SZ")


def seal_document(body: bytes) -> bytes:
    """Appends a checksum. Without it, a damaged number in backup.json would go unnoticed, and numbers decide which
    backup is newest."""
    return body + b"\n%08x\n" % crc32(body)


def decode_document(name: str, raw: bytes, kind: type[T]) -> T:
    """Decodes a Backup, an Intent, a Run or a Doom from the object `name`. Raises DamagedStream, NewerStream."""
    body = raw[:-_CHECK_BYTES]
    if seal_document(body) != raw:
        raise DamagedStream(f"{name} does not have the bytes that its check says")
    try:
        version = msgspec.json.decode(body, type=dict[str, Any]).get("version")
        if version != VERSION:
            raise NewerStream(f"{name} has version {version}, known is {VERSION}")
        found: Any = msgspec.json.decode(body, type=kind)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise DamagedStream(f"{name}: {error}") from error
    if not is_id(found.id) or f"/{found.space}/{found.id}" not in f"/{name}":
        raise DamagedStream(f"{name} says that it is {found.id!r} of {found.space!r}")
    return found  # type: ignore[no-any-return]
