"""Backups of a cluster's keys and values, as they were at the end of a run.

    keys/<cluster>/<id>/part-…  keys.json      a backup; keys.json is written last and makes it valid

Keys are few and small compared to spaces, so each backup has all of them. A run without a change names the last.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import datetime
from typing import Any, Final, NamedTuple

import msgspec
from blake3 import blake3
from msgspec import UNSET

import lastgood
from lastgood.answers import Found, KeyChange, KeyEntry
from lastgood.api.fleet import is_map
from lastgood.api.keys import KEY_STEPS_MAX
from lastgood.api.operation import APPLIED_KEYS, FLEET_KEYS, FLEET_MAP
from lastgood.connection.calls import if_there
from lastgood.requests import KeyStep, ListKeys
from lastgood_server.tools.backups.documents import (
    VERSION,
    NoBackup,
    Owner,
    Run,
    decode_document,
    ended_by,
    moment_of,
    next_id,
    seal_document,
)
from lastgood_server.tools.backups.repository import Repository
from lastgood_server.tools.backups.retention import Dated, Keep, kept
from lastgood_server.tools.streams.format import DamagedStream

FOLDER: Final = "keys/"
PART_BYTES: Final = 8 << 20
STEPS_BYTES: Final = 512 << 10  # values restored in one request
READ_TRIES_MAX: Final = 5
CHANGES_ASKED: Final = (2, 8, 32, 128, 512, 1000)  # few at first, because each comes with its value
_ROW_BYTES: Final = 32
_Rows = list[tuple[str, bytes, int]]  # key, value, flags


class KeysBackup(msgspec.Struct, frozen=True, kw_only=True):
    """Content of keys.json. `index`: that of the newest change of any key. `parts`: digests of the objects with the
    keys."""

    version: int
    id: str
    space: str
    cluster: str
    cluster_key: str = ""
    index: int
    keys: int
    parts: list[str]

    @property
    def owner(self) -> Owner:
        return Owner(self.cluster, self.cluster_key)

    @property
    def prefix(self) -> str:
        return f"{FOLDER}{self.space}/{self.id}/"

    @property
    def part_names(self) -> list[str]:
        return [f"{self.prefix}part-{number:05}" for number in range(len(self.parts))]


class Saved(NamedTuple):
    """The newest backup, and whether this run has made it."""

    backup: KeysBackup
    fresh: bool


class Restored(NamedTuple):
    """Number of keys that were restored, and the names of others that exist with another value."""

    written: int
    differ: list[str]


def _folder(cluster: str) -> str:
    return blake3(cluster.encode(), derive_key_context="lastgood 2026 backup keys v1").hexdigest(8)


async def _shelf(repository: Repository, folder: str = "") -> tuple[list[KeysBackup], dict[str, DamagedStream]]:
    """Returns the backups that can be read, oldest first, and the errors of the others by the name of their object."""
    names = [one.name async for one in repository.objects.find(f"{FOLDER}{folder}") if one.name.endswith("/keys.json")]
    found, damaged = await repository.read_all(names, KeysBackup)
    return sorted(found, key=lambda one: one.id), damaged


async def save(
    store: lastgood.Store, repository: Repository, owner: Owner, now: datetime, *, anew: bool = False
) -> Saved | None:
    """Backs up all keys, unless the last backup has them and not `anew`. Returns None if there never were keys."""
    folder = _folder(owner.folder)
    before, _ = await _shelf(repository, f"{folder}/")
    try:
        found = await if_there(_read_all(store))
    except lastgood.Forbidden:
        raise lastgood.Forbidden("a backup run reads all keys, so it requires an unrestricted token") from None
    if found is not None and any(one.key == FLEET_MAP and is_map(one.value) for one in found.entries):
        found = Found(found.index, [one for one in found.entries if not one.key.startswith(FLEET_KEYS)])
    if found is None or not (before or found.entries):  # also if the nodes are of an older release
        return None
    cut = _cut([(one.key, one.value, one.flags) for one in found.entries], PART_BYTES)
    parts = [blake3(msgspec.msgpack.encode(rows)).hexdigest(16) for rows in cut]
    if before and before[-1].parts == parts and not anew and await _is_whole(repository, before[-1]):
        return Saved(before[-1], False)
    made = KeysBackup(
        version=VERSION,
        id=next_id(now, before[-1].id if before else None),
        space=folder,
        cluster=owner.name,
        cluster_key=owner.key,
        index=found.index,
        keys=len(found.entries),
        parts=parts,
    )
    for name, rows in zip(made.part_names, cut, strict=True):
        await repository.objects.put(name, msgspec.msgpack.encode(rows))
    await repository.objects.put(f"{made.prefix}keys.json", seal_document(msgspec.json.encode(made)))
    return Saved(made, True)


async def _read_all(store: lastgood.Store) -> Found:
    """Returns all keys as of one moment, even if they fill several responses and keep changing."""
    for _ in range(READ_TRIES_MAX):
        with suppress(lastgood.TooLarge):
            return await store.kv.list("")
        with suppress(lastgood.TooLarge):
            if (found := await _read_while_changing(store)) is not None:
                return found
    raise lastgood.TooLarge("the keys change faster than they can be read; run the command again")


async def _read_while_changing(store: lastgood.Store) -> Found | None:
    """Reads the keys page by page, and after each page applies the changes that were made in the meantime. Returns None
    if there were too many. The indexes of single keys are not meaningful."""
    page: Found = await store.ask(ListKeys(prefix="", after=""))
    index, entries = page.index, {entry.key: entry for entry in page.entries}
    while page.entries:
        page = await store.ask(ListKeys(prefix="", after=page.entries[-1].key))
        entries |= {entry.key: entry for entry in page.entries}
        if page.index != index:
            if (changes := await _changes_after(store, index)) is None:
                return None
            index = page.index
            for change in changes:
                index = max(index, change.index)
                if change.value is None:
                    entries.pop(change.key, None)
                else:
                    entries[change.key] = KeyEntry(change.key, change.value, change.flags, 0, 0)
    return Found(index, [entries[key] for key in sorted(entries)])


async def _changes_after(store: lastgood.Store, index: int) -> list[KeyChange] | None:
    """Returns all changes of keys after `index`, oldest first, or None if one response cannot hold them."""
    for limit in CHANGES_ASKED:
        changes = await store.kv.history("", limit=limit)
        if changes and changes[-1].index <= index:
            return [change for change in reversed(changes) if change.index > index]
    return None


async def _is_whole(repository: Repository, saved: KeysBackup) -> bool:
    return set(saved.part_names) <= {one.name async for one in repository.objects.find(saved.prefix)}


async def prune(repository: Repository, made: KeysBackup, keep: Keep, runs: Iterable[Run]) -> None:
    """Deletes the backups of a cluster's keys that neither the rules nor these runs keep."""
    shelf, _ = await _shelf(repository, f"{made.space}/")
    stay = kept([Dated(one.id, moment_of(one.id[:16]), None) for one in shelf], keep, made.id)
    stay |= {found.id for run in runs if (found := _of_run(shelf, run)) is not None}
    for old in [one for one in shelf if one.id not in stay]:
        for name in (f"{old.prefix}keys.json", *old.part_names):
            await repository.objects.delete(name)


def _of_run(shelf: Sequence[KeysBackup], run: Run) -> KeysBackup | None:
    """Finds the keys of a run. Older releases did not name them, but saved them right before the run ended."""
    own = [one for one in shelf if run.owner.has(one.owner)]
    found = [one for one in own if (one.id <= run.id if run.keys is UNSET else one.id == run.keys)]
    return found[-1] if found else None


async def of_run(repository: Repository, run: Run) -> KeysBackup | None:
    """Returns the keys of a run; None if it has none, or an older release's are gone. Raises NoBackup,
    DamagedStream."""
    if run.keys is None:
        return None
    if run.keys is UNSET:
        shelf, damaged = await _shelf(repository)
        found = _of_run(shelf, run)
        _raise_if_newer(damaged, found, run.owner, lambda identity: identity <= run.id)
        return found
    shelf, damaged = await _shelf(repository, f"{_folder(run.owner.folder)}/{run.keys}/")
    for error in damaged.values():
        raise error
    if not shelf or not await _is_whole(repository, shelf[0]):
        raise NoBackup(f"{repository.objects.place}: the keys of run {run.id} are missing (backup {run.keys})")
    return shelf[0]


async def owners(repository: Repository) -> set[Owner]:
    """Returns the clusters that have backups of keys."""
    return {one.owner for one in (await _shelf(repository))[0]}


def _cut(rows: _Rows, most: int) -> list[_Rows]:
    """Splits rows into lists of about `most` bytes."""
    runs: list[_Rows] = []
    size = most
    for row in rows:
        if size >= most:
            runs.append([])
            size = 0
        runs[-1].append(row)
        size += len(row[0]) + len(row[1]) + _ROW_BYTES
    return runs


async def newest(repository: Repository, owner: Owner, at: datetime | None = None) -> KeysBackup | None:
    """Returns the newest backup of a cluster's keys. `at`: the newest at that time. Raises DamagedStream if an
    unreadable one may be newer."""

    def is_in_time(identity: str) -> bool:
        return at is None or ended_by(identity, at)

    shelf, damaged = await _shelf(repository)
    own = [one for one in shelf if owner.has(one.owner) and is_in_time(one.id)]
    found = own[-1] if own else None
    _raise_if_newer(damaged, found, owner, is_in_time)
    return found


def _raise_if_newer(
    damaged: Mapping[str, DamagedStream], found: KeysBackup | None, owner: Owner, is_in_time: Callable[[str], bool]
) -> None:
    """Raises the error of an unreadable backup of this cluster that would have been chosen instead."""
    for name, error in damaged.items():
        folder, _, identity = name.removeprefix(FOLDER).removesuffix("/keys.json").partition("/")
        is_own = folder in (_folder(owner.folder), _folder(owner.name))
        if is_own and is_in_time(identity) and (found is None or identity > found.id):
            raise DamagedStream(
                f"{error}; it may contain the requested keys, so delete it if you want to use the previous backup"
            )


async def read(repository: Repository, saved: KeysBackup) -> AsyncIterator[_Rows]:
    """Yields all keys of a backup, part by part. Raises DamagedStream, NoObject."""
    for name, digest in zip(saved.part_names, saved.parts, strict=True):
        body = await repository.objects.get(name)
        if blake3(body).hexdigest(16) != digest:
            raise DamagedStream(f"{name} does not match the checksum in keys.json")
        rows: Any = msgspec.msgpack.decode(body, type=_Rows)
        yield rows


async def check(repository: Repository) -> AsyncIterator[tuple[str, str | None]]:
    """Reads each backup of keys. Yields its name, and what is wrong with it."""
    async for one in repository.objects.find(FOLDER):
        if one.name.endswith("/keys.json"):
            problem = None
            try:
                saved: KeysBackup = decode_document(one.name, await repository.objects.get(one.name), KeysBackup)
                count = sum([len(rows) async for rows in read(repository, saved)])
                problem = None if count == saved.keys else f"{count} keys of {saved.keys}"
            except Exception as error:
                problem = str(error)
            yield one.name.removesuffix("/keys.json"), problem


async def restore(
    store: lastgood.Store, repository: Repository, saved: KeysBackup, prefix: str, *, replace: bool, drill: bool
) -> Restored:
    """Restores the keys with a prefix. A key that exists with another value stays, unless `replace` is given.

    The keys of a fleet stay in any case. So do those of `lastgood apply`, or it would apply a bad file again.
    """
    in_fleet = (entry := await store.kv.get(FLEET_MAP)) is not None and is_map(entry.value)
    there = {one.key: (one.value, one.flags) for one in (await store.kv.list(prefix)).entries}
    written, differ = 0, list[str]()
    async for rows in read(repository, saved):
        missing: _Rows = []
        for key, value, flags in rows:
            stays = (in_fleet and key.startswith(FLEET_KEYS)) or (key in there and key.startswith(APPLIED_KEYS))
            if not key.startswith(prefix) or stays or there.get(key) == (value, flags):
                continue
            if key in there and not replace:
                differ.append(key)
            else:
                missing.append((key, value, flags))
        written += len(missing)
        for run in _cut(missing, STEPS_BYTES) if not drill else ():
            for at in range(0, len(run), KEY_STEPS_MAX):
                await store.kv.txn(KeyStep("set", *row) for row in run[at : at + KEY_STEPS_MAX])
    return Restored(written, differ)
