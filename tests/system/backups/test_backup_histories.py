"""Two clusters share a repository, through recoveries, older disks and killed runs. Rooms of 1 to 200 KB are created,
deleted and recreated throughout, and backups are deleted during runs. Every run restores the state of its moment, or
`verify` fails."""

import asyncio
import json
import random
import shutil
from collections import Counter
from contextlib import ExitStack, suppress
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import NamedTuple

import pytest

import lastgood
from lastgood_server.tools.backups.deleting import delete
from lastgood_server.tools.backups.documents import BackupNotFound, Run
from lastgood_server.tools.backups.parts import open_parts
from lastgood_server.tools.backups.repository import Repository
from lastgood_server.tools.backups.restoring import Chain
from lastgood_server.tools.backups.stored_runs import all_runs
from lastgood_server.tools.local import LocalCluster
from lastgood_server.tools.streams.format import DamagedStream
from lastgood_server.tools.streams.sources import Pages
from tests.system.recovering import recover
from tests.system.users import User
from tests.unit.tools.streams.memory_repository import Memory

pytestmark = [pytest.mark.cluster, pytest.mark.slow]
ROOMS = ("room-a", "room-b", "room-c")
MATCHES = tuple(f"room-match-{number}" for number in range(8))
SCOPES = (("--prefix", ""), ("--prefix", ""), ("--prefix", "room-"), ("room-a",))


class Saved(NamedTuple):
    """Contents of a cluster at the moment of a run."""

    rooms: dict[str, bytes]
    key: bytes | None
    at: datetime


class Site:
    """A cluster of one node, and a copy of its disk."""

    def __init__(self, cluster: LocalCluster, folder: Path) -> None:
        self.cluster, self.user, self.copy = cluster, User(cluster, folder), cluster.folder.with_suffix(".copy")
        self.newest: list[bytes] = []  # room-a at the last complete run on these disks, and at killed ones since
        with self.connect() as store:
            for name in ROOMS:
                store.space(name, create=True).write(0, b"new     ")

    def connect(self) -> lastgood.sync.Store:
        return lastgood.sync.connect(self.cluster.endpoints, timeout_s=60, unreachable_s=60)

    def state(self) -> tuple[dict[str, bytes], bytes | None]:
        with self.connect() as store:
            entry = store.kv.get("db/url")
            return {info.name: store.space(info.name).read() for info in store.spaces()}, entry and entry.value

    def change_disks(self, rng: random.Random) -> str:
        """Goes back to the copy, or makes one and may recover."""
        self.cluster.stop()
        node, how = self.cluster.folder / "n1", "older disk" if self.copy.exists() else rng.choice(["copy", "recover"])
        if how == "older disk":
            shutil.rmtree(node)
            self.copy.rename(node)
        else:
            shutil.copytree(node, self.copy)
        if how == "recover":
            recover(self.cluster, "n1", f"recovered-{rng.randrange(1 << 30)}")
        self.cluster.start()
        self.cluster.wait_ready()
        self.newest = []
        return how


class Busy(Memory):
    """A repository during whose requests the game and the operator are active."""

    def __init__(self, history: History) -> None:
        super().__init__(history.objects, random.Random(0), history.requests)
        self.history = history

    async def _turn(self) -> None:
        await self.history.interfere(0.04)
        await super()._turn()


class History:
    """Plays it. The repository is in memory, and the clock of the runs goes on by a minute for each."""

    def __init__(self, sites: list[Site], rng: random.Random, monkeypatch: pytest.MonkeyPatch) -> None:
        *self.sites, self.spare = sites
        self.rng, self.objects, self.requests = rng, dict[str, bytes](), 1 << 30
        self.now = datetime.now(UTC).replace(microsecond=0) - timedelta(hours=5)
        self.saved: dict[str, Saved] = {}  # by the name of the run's object
        self.is_damaged = False
        monkeypatch.setattr("lastgood_server.tools.cli.backups.backup_run.now_utc", lambda: self.now)
        monkeypatch.setattr("lastgood_server.tools.cli.backups.backup_report.open_objects", lambda *_: Busy(self))
        self.game: lastgood.sync.Store | None = None  # connected during a run
        self.site, self.moment = self.sites[0], self.sites[0].state()
        self.closed: set[str] = set()  # during the present run
        self.to_erase: list[str] = []  # rooms whose backups are deleted during the present run
        self.erased: set[str] = set()
        self.counts = Counter[str]()
        self.traffic_rng = random.Random(rng.random())  # its use depends on timing, which must not change the steps
        take = lastgood.Store.snapshot_many

        async def take_between_changes(store: lastgood.Store, *args, **options) -> lastgood.Cut:
            for _ in range(3):
                await self.interfere(0.3)
            cut = await take(store, *args, **options)
            self.moment = self.site.state()
            await self.interfere(0.7)
            return cut

        monkeypatch.setattr(lastgood.Store, "snapshot_many", take_between_changes)

    def play(self, store: lastgood.sync.Store) -> None:
        """Creates, changes, deletes or recreates a room. None of this may fail."""
        name = self.traffic_rng.choice(MATCHES)
        action = self.traffic_rng.choice(["change", "delete", "recreate"]) if list(store.spaces(name)) else "create"
        self.counts[action] += 1
        if action in ("delete", "recreate"):
            store.space(name).delete()
            self.closed.add(name)
        if action != "delete":
            self.fill(store, name)

    def fill(self, store: lastgood.sync.Store, name: str) -> None:
        size = self.traffic_rng.choice([1_000, 5_000, 100_000, 150_000, 200_000])
        store.space(name, create=True).tx([(0, self.traffic_rng.randbytes(size))], size=size)

    async def interfere(self, probability: float) -> None:
        if self.game is None or self.traffic_rng.random() >= probability:
            return
        self.play(self.game)
        if self.to_erase and self.traffic_rng.random() < 0.4:
            names, self.to_erase = self.to_erase, []
            await asyncio.gather(*map(self.erase, names))

    async def erase(self, name: str) -> None:
        self.erased.add(name)
        with suppress(BackupNotFound, DamagedStream):
            await delete(Repository(Memory(self.objects, self.traffic_rng)), name, None, self.now)
            self.counts["erase"] += 1

    def runs(self) -> dict[str, Run]:
        async def read() -> dict[str, Run]:
            return {name: run async for name, run in all_runs(Repository(Memory(self.objects, random.Random(0))))}

        return asyncio.run(read())

    def step(self) -> None:
        rng, site = self.rng, self.rng.choices(self.sites, [3, 1])[0]
        if rng.random() < 0.2:
            print(site.change_disks(rng))
        elif rng.random() < 0.08 and (full := self.full_backups()):
            lost = self.traffic_rng.choice(full).removesuffix("backup.json")
            for name in [name for name in self.objects if name.startswith(lost)]:
                del self.objects[name]
            self.is_damaged = True
        with site.connect() as store:
            for name in rng.sample(ROOMS, rng.choice([0, 1, 2, 3])):
                store.space(name).write(0, rng.randbytes(8))
            if site is self.sites[0] and rng.random() < 0.5:  # the other cluster has no keys
                store.kv.put("db/url", rng.randbytes(8))
            for _ in range(4):
                self.play(store)
            idle = [info.name for info in store.spaces("room-idle-")]
            for name in set(idle) & self.erased:
                store.space(name).delete()
            idle = [name for name in idle if name not in self.erased]
            for _ in range(2 - len(idle)):
                self.fill(store, f"room-idle-{self.traffic_rng.randrange(1 << 30)}")
            self.to_erase = idle if rng.random() < 0.5 else []
        self.back_up(site)

    def full_backups(self) -> list[str]:
        documents = {name: raw for name, raw in sorted(self.objects.items()) if name.endswith("backup.json")}
        return [name for name, raw in documents.items() if json.loads(raw.splitlines()[0])["base"] is None][-3:] + [
            name for name in sorted(self.objects) if name.endswith(".pack")
        ][-3:]

    def back_up(self, site: Site) -> None:
        scope, is_killed = self.rng.choice(SCOPES), self.rng.random() < 0.3
        self.now += timedelta(minutes=1)
        self.site, self.moment, self.closed = site, site.state(), set()
        rooms_before, before, erased_before = set(self.moment[0]), self.runs(), set(self.erased)
        self.requests = self.rng.randrange(self.rng.choice([30, 120])) if is_killed else 1 << 30
        rules = "--keep-last", 2, "--full-every", 2, "--keep-deleted", "3min"
        with site.connect() as self.game:
            done = site.user.invoke("backup", "run", "repo", *scope, *rules)
        self.game, self.requests, saved = None, 1 << 30, Saved(*self.moment, self.now)
        print(self.now, self.sites.index(site), scope, "killed" * is_killed, done.output)
        is_killed |= self.erased != erased_before and "run the command again" in done.output
        assert is_killed or done.exit_code == 0, (done.exception, done.stderr)
        for name, run in self.runs().items():
            if name not in before:
                self.saved[name], site.newest = saved, []
                assert self.contents(run) == {space: saved.rooms[space] for space in run.spaces}, "a new run is whole"
                required = rooms_before - self.closed - self.erased if run.prefix is not None else {"room-a"}
                assert required <= run.spaces.keys() and self.erased.issuperset(run.deleted)
                assert len(self.objects[name]) < 400 + 100 * len(saved.rooms), "its size depends only on its rooms"
                self.counts["saved after deletion"] += len(self.closed & run.spaces.keys())
        site.newest += [saved.rooms["room-a"]] if site.newest or not is_killed else []
        if site.newest and not self.is_damaged:
            site.user.run("backup", "restore", "repo", "room-a", "--space", "copy", "--replace")
            with site.connect() as store:
                assert store.space("copy").read() in site.newest, "the newest backup of this cluster"
                store.space("copy").delete()

    def contents(self, run: Run) -> dict[str, bytes | None]:
        """Returns the content of each backup of a run, None where its chain is broken."""

        async def read(space: str, identity: str) -> bytes | None:
            repository = Repository(Memory(self.objects, random.Random(0)))
            async for items in (await repository.packs(run.space)).read({space: identity}, {}):
                for _, content in items:
                    return content.data
            if not await repository.exists(space, identity):
                return None
            found = {one.id: one for one in await repository.backups(space)}
            chain = [found[identity]]
            while chain[0].base in found:
                chain.insert(0, found[chain[0].base])
            if chain[0].base is not None:
                return None
            source = Chain([await open_parts(repository.objects, one.prefix) for one in chain])
            content, page_size = bytearray(), source.header.page_size
            async for item in source.items(0):
                content = content.ljust(item.size, b"\0")
                if isinstance(item, Pages):
                    pages = (page for first, count in item.frame.runs for page in range(first, first + count))
                    for at, page in enumerate(pages):
                        data = item.frame.data[at * page_size : (at + 1) * page_size]
                        content[page * page_size : (page + 1) * page_size] = data
                del content[item.size :]
            return bytes(content)

        return {space: asyncio.run(read(space, held.backup)) for space, held in run.spaces.items()}

    def check(self) -> None:
        runs, broken = self.runs(), set()
        for name, run in runs.items():
            for space, content in self.contents(run).items():
                assert content in (None, self.saved[name].rooms[space]), f"{space} of {name} is wrong"
                broken |= {name} if content is None else set()
        assert self.is_damaged or not broken, f"retention has deleted backups of {broken}"
        if runs and (broken or not self.is_damaged):
            self.spare.user.run("backup", "verify", "repo", code=1 if broken else 0)
        if whole := sorted(name for name, run in runs.items() if run.prefix == "" and name not in broken):
            name = self.traffic_rng.choice(whole)
            saved = self.saved[name]
            with self.spare.connect() as store:
                store.kv.delete("db/url")
                for info in list(store.spaces("room-match-")) + list(store.spaces("room-idle-")):
                    store.space(info.name).delete()
            which = "--cluster", runs[name].cluster_key, "--at", (saved.at + timedelta(seconds=30)).isoformat()
            self.spare.user.run("backup", "restore", "repo", "--all", "--replace", *which)
            rooms = {space: saved.rooms[space] for space in runs[name].spaces}
            assert self.spare.state() == (rooms, saved.key), f"spaces and keys of {name}"


@pytest.mark.parametrize(("seed", "packed_from"), [(0, 16), (4, 2), (5, 1)])
def test_every_run_restores_its_exact_state(
    seed: int, packed_from: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("lastgood_server.tools.backups.packing.PACKING_THRESHOLD_SPACES", packed_from)
    with ExitStack() as stack:
        clusters = [stack.enter_context(LocalCluster.create(tmp_path / name, nodes=1).up()) for name in "abc"]
        history = History([Site(cluster, tmp_path) for cluster in clusters], random.Random(seed), monkeypatch)
        for _ in range(20):
            history.step()
            history.check()
        assert any(name.endswith(".pack") for name in history.objects) or packed_from > len(ROOMS)
        assert all(history.counts[event] for event in ("create", "delete", "recreate", "erase", "saved after deletion"))
