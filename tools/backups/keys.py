"""Backups of a cluster's keys and values, as they were at the end of a run.

    keys/<cluster>/<id>/part-…  keys.json      a backup; keys.json is written last and makes it valid

Keys are few and small compared to spaces, so each backup has all of them. A run that finds no change adds none.
"""

from __future__ import annotations

from collections.abc import AsyncIterator
from datetime import datetime
from typing import Any, Final, NamedTuple

import msgspec
from blake3 import blake3

import lastgood
from lastgood.answers import Found
from lastgood.api.fleet import is_map
from lastgood.api.keys import KEY_STEPS_MAX
from lastgood.api.operation import APPLIED_KEYS, FLEET_KEYS, FLEET_MAP
from lastgood.connection.calls import if_there
from lastgood.requests import KeyStep
from lastgood_server.tools.backups.repository import (
    VERSION,
    Dated,
    Keep,
    Owner,
    Repository,
    decode_document,
    ended_by,
    kept,
    moment_of,
    new_id,
    owner_among,
    seal_document,
)
from lastgood_server.tools.streams.format import DamagedStream

FOLDER: Final = "keys/"
PART_BYTES: Final = 8 << 20
STEPS_BYTES: Final = 512 << 10  # values restored in one request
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


async def owner_of(store: lastgood.Store) -> Owner:
    """Returns the cluster that backups are of; of a fleet, its first one."""
    fleet = await store.fleet()
    return Owner.of(await (store if fleet is None else fleet.first).cluster())


async def save(
    store: lastgood.Store, repository: Repository, keep: Keep, now: datetime, *, anew: bool = False
) -> Saved | None:
    """Backs up all keys if any has changed, or if `anew`, and deletes old backups. Returns None if there never were
    keys."""
    owner = await owner_of(store)
    folder = _folder(owner.folder)
    before, _ = await _shelf(repository, f"{folder}/")
    found = await if_there(store.kv.list(""))
    if found is not None and any(one.key == FLEET_MAP and is_map(one.value) for one in found.entries):
        found = Found(found.index, [one for one in found.entries if not one.key.startswith(FLEET_KEYS)])
    if found is None or not (before or found.entries):  # also if the nodes are of an older release
        return None
    if before and before[-1].index == found.index and not anew:
        return Saved(before[-1], False)
    identity = new_id(now)
    parts: list[str] = []
    for rows in _cut([(one.key, one.value, one.flags) for one in found.entries], PART_BYTES):
        body = msgspec.msgpack.encode(rows)
        await repository.objects.put(f"{FOLDER}{folder}/{identity}/part-{len(parts):05}", body)
        parts.append(blake3(body).hexdigest(16))
    made = KeysBackup(
        version=VERSION,
        id=identity,
        space=folder,
        cluster=owner.name,
        cluster_key=owner.key,
        index=found.index,
        keys=len(found.entries),
        parts=parts,
    )
    await repository.objects.put(f"{made.prefix}keys.json", seal_document(msgspec.json.encode(made)))
    stay = kept([Dated(one.id, moment_of(one.id[:16]), None) for one in (*before, made)], keep, identity)
    for old in [one for one in before if one.id not in stay]:
        await repository.objects.delete(f"{old.prefix}keys.json")
        for number in range(len(old.parts)):
            await repository.objects.delete(f"{old.prefix}part-{number:05}")
    return Saved(made, True)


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


async def newest(
    repository: Repository, cluster: str | None, living: Owner, at: datetime | None = None
) -> KeysBackup | None:
    """Returns the newest backup of a cluster's keys, see `owner_among`. `at`: the newest at that time. Raises
    SeveralSpaces, and DamagedStream if an unreadable one may be newer."""
    shelf, damaged = await _shelf(repository)
    found: KeysBackup | None = None
    if any(cluster is None or cluster in one.owner for one in shelf):
        owner = owner_among([one.owner for one in shelf], cluster, living, repository.objects.place)
        own = [one for one in shelf if owner.has(one.owner) and (at is None or ended_by(one.id, at))]
        found = own[-1] if own else None
    for name, error in damaged.items():
        folder, _, identity = name.removeprefix(FOLDER).removesuffix("/keys.json").partition("/")
        is_newer = found is None or (folder == found.space and identity > found.id)
        if is_newer and (at is None or ended_by(identity, at)):
            raise DamagedStream(f"{error}; it may have the keys that you mean: delete it to use the one before")
    return found


async def read(repository: Repository, saved: KeysBackup) -> AsyncIterator[_Rows]:
    """Yields all keys of a backup, part by part. Raises DamagedStream, NoObject."""
    for number, digest in enumerate(saved.parts):
        name = f"{saved.prefix}part-{number:05}"
        body = await repository.objects.get(name)
        if blake3(body).hexdigest(16) != digest:
            raise DamagedStream(f"{name} does not have the bytes that keys.json says")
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
