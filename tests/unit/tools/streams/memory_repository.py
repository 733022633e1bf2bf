"""Provides an in-memory repository whose clients can be interleaved, paused and killed, and sample backups."""

import asyncio
import random
from collections.abc import AsyncIterator
from datetime import UTC, datetime, timedelta

from lastgood_server.tools.backups.documents import VERSION, Backup, Intent, Origin, rfc3339
from lastgood_server.tools.backups.objects import ObjectExists, ObjectInfo, ObjectNotFound
from lastgood_server.tools.backups.repository import Repository
from lastgood_server.tools.backups.retention import RetentionRules

NOW = datetime(2026, 3, 1, tzinfo=UTC)
LAST = RetentionRules(last=1)
SPACE = Origin("a", 1, "then")


class Killed(Exception):
    pass


class Memory:
    """Objects of a bucket whose requests take their turns by chance, and a client that dies after so many of them."""

    location = "memory"

    def __init__(self, kept: dict[str, bytes], chance: random.Random, requests: int = 10_000) -> None:
        self.kept = kept
        self.chance = chance
        self.requests = requests

    async def _turn(self) -> None:
        self.requests -= 1
        if self.requests < 0:
            raise Killed
        for _ in range(self.chance.randrange(6)):
            await asyncio.sleep(0)

    async def put(self, name: str, body: bytes) -> None:
        await self._turn()
        self.kept[name] = body

    async def create(self, name: str, body: bytes) -> None:
        await self._turn()
        if name in self.kept:
            raise ObjectExists(name)
        self.kept[name] = body

    async def get(self, name: str) -> bytes:
        await self._turn()
        if name not in self.kept:
            raise ObjectNotFound(name)
        return self.kept[name]

    async def find(self, prefix: str) -> AsyncIterator[ObjectInfo]:
        await self._turn()
        for name in sorted(self.kept):
            if name.startswith(prefix) and name in self.kept:
                yield ObjectInfo(name, len(self.kept[name]))

    async def delete(self, name: str) -> None:
        await self._turn()
        self.kept.pop(name, None)

    async def sweep(self, prefix: str, before: datetime) -> None:
        pass

    async def close(self) -> None:
        pass


class Halting(Memory):
    """Stops before its first request that begins so, as `delete spaces/`, until it may go on."""

    def __init__(self, kept: dict[str, bytes], before: str) -> None:
        super().__init__(kept, random.Random(1))
        self.before = before
        self.reached, self.may_go_on = asyncio.Event(), asyncio.Event()

    async def _halt(self, request: str) -> None:
        if request.startswith(self.before):
            self.reached.set()
            await self.may_go_on.wait()

    async def find(self, prefix: str) -> AsyncIterator[ObjectInfo]:
        await self._halt(f"find {prefix}")
        async for one in super().find(prefix):
            yield one

    async def delete(self, name: str) -> None:
        await self._halt(f"delete {name}")
        await super().delete(name)


def at(number: int) -> datetime:
    return NOW - timedelta(days=40) + timedelta(hours=number)


def identity(number: int) -> str:
    return f"{at(number).strftime('%Y%m%dT%H%M%SZ')}-{number:08x}"


def backup(number: int, base: int | None) -> Backup:
    return Backup(
        version=VERSION, id=identity(number), space="a", uid=1, born="then", life=1, snapshot=number,
        label="backup", lvc=number, epoch=1,
        created=rfc3339(at(number)), finished=rfc3339(at(number)), root=f"{number:032x}",
        base=None if base is None else identity(base), base_root=None if base is None else f"{base:032x}",
        page_size=4096, size=4096, pages=1, bytes=1, tables=1,
    )  # fmt: skip


def intent(number: int, base: int | None, begun: datetime = NOW) -> Intent:
    return Intent(
        version=VERSION, id=identity(number), space="a", uid=1, snapshot=number, root=f"{number:032x}",
        base=None if base is None else identity(base), begun=rfc3339(begun),
    )  # fmt: skip


async def store(repository: Repository, one: Backup) -> None:
    objects = (f"{one.prefix}part-00000000", f"{one.prefix}digests-00000000")
    for name in objects:
        await repository.objects.put(name, b"x")
    await repository.commit(one, set(objects))


async def filled(count: int) -> dict[str, bytes]:
    """A full backup and a row of incremental ones."""
    kept: dict[str, bytes] = {}
    repository = Repository(Memory(kept, random.Random(0)))
    for number in range(count):
        await store(repository, backup(number, number - 1 if number % 4 else None))
    return kept


async def intact(kept: dict[str, bytes]) -> list[Backup]:
    repository = Repository(Memory(kept, random.Random(0)))
    backups = await repository.backups("a")
    for one in backups:
        for below in repository.chain(one, backups):
            assert f"{below.prefix}part-00000000" in kept, f"{one.id} builds on {below.id}, which is not whole"
    return backups


async def build(repository: Repository, number: int) -> None:
    """What `make` does with a repository."""
    backups = await repository.backups("a")
    ids_marked_for_deletion = await repository.ids_marked_for_deletion("a")
    base = next((one.snapshot for one in reversed(backups) if one.id not in ids_marked_for_deletion), None)
    if not await repository.try_announce(intent(number, base)):
        await repository.remove_intent(intent(number, base))
        base = None
        assert await repository.try_announce(intent(number, None))
    await store(repository, backup(number, base))
