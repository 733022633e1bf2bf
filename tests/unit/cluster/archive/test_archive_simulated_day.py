"""Simulates a day of a service on three archives, and then reads random moments from each node.

The service has a thousand quiet rooms, three games that save 0.8 MB per second, and a shop in SQLite. Nodes crash, one
is replaced, and a disk fills up. Each read must return the state of that moment, or be refused with the nearest
moments.
"""

import asyncio
import random
import re
import sqlite3
import time
from bisect import bisect_right
from collections import Counter
from pathlib import Path
from types import SimpleNamespace
from typing import NamedTuple

import numpy as np
import pytest

from lastgood.api.moments import AtTime, AtVersion, parse_moment
from lastgood_server.cluster.answer import Answer, ProblemError, rfc3339
from lastgood_server.cluster.archive.archivist import Archivist
from lastgood_server.cluster.archive.peers import PeerHistory
from lastgood_server.cluster.service.reading.barrier import Barrier
from lastgood_server.cluster.service.reading.data import DataReads
from lastgood_server.cluster.service.reading.metadata import MetadataReads
from lastgood_server.cluster.service.reading.reads import Reads
from lastgood_server.node.archive.sampling import SAMPLE_INTERVAL_MS_MAX
from lastgood_server.node.log.commands import CreateSpaceOp, DeleteSpaceOp, Tx
from lastgood_server.wal.disk import RealDisk
from tests.archives import open_archive
from tests.unit.cluster.archive.archiving import HOUR_MS, Inline, digest, give_up_gaps
from tests.unit.cluster.service.parts import built
from tests.unit.node.rig import Rig

PAGE = 4096
PLAYER = np.dtype([("name", "S16"), ("gold", ">i4"), ("hp", "u1"), ("at", ">f8", 2), ("items", ">u2", 8)])
PLAYERS = 15_000  # 0.8 MB
MINUTE_S = 60


class Day(NamedTuple):
    """How much of it is played. Nothing happens between bursts, which go over the turn of a minute."""

    quiet: int
    games: int
    bursts: int  # an hour
    burst_s: int
    archive_bytes: int
    moments: int


class Machine:
    """The state, which is equal on all nodes. Each looks by itself at what has changed."""

    def __init__(self, machine) -> None:
        self._machine, self.changed, self.first_new_entry_ms = machine, set(), 0

    def __getattr__(self, name: str):
        return getattr(self._machine, name)

    def take_changes(self) -> set[int]:
        changed, self.changed, self.first_new_entry_ms = self.changed, set(), 0
        return changed

    def has_uncollected_changes(self, uid: int) -> bool:
        return uid in self.changed


class Node:
    """One archive, and the reads that it answers, with what others know."""

    def __init__(self, service: Service, name: str, folder: Path) -> None:
        self.service, self.name, self.folder = service, name, folder / name
        self.folder.mkdir()
        self.disk = SimpleNamespace(total_bytes=1 << 40, needed_bytes=0, free_bytes=1 << 40)
        self.start()

    def start(self) -> None:
        service, self.machine = self.service, Machine(self.service.rig.machine)
        self.archive = open_archive(self.folder)
        self.archivist = Archivist(
            member=self.name, machine=self.machine, undo=service.rig.undo, archive=self.archive,
            bytes_max=service.day.archive_bytes,
            disks=SimpleNamespace(local_disk=self.disk), threads=Inline(), post=lambda work: work(), now=lambda: 0.0,
            work_s=lambda: 0.0, wall_ms=lambda: service.wall_ms,
        )  # fmt: skip
        replica = SimpleNamespace(
            configuration=(), state_invalid=False, installing=False, job_running=False, now=time.monotonic,
            read_barrier=lambda then: then(1), peers=lambda: [node for node in service.nodes if node is not self],
            connected_peer_ids=["n1", "n2", "n3", "n4"], leader=None, has_recent_contact=lambda peer: True,
        )  # fmt: skip
        self.id = self.name
        host = SimpleNamespace(
            machine=self.machine, archivist=self.archivist, replica=replica,
            config=SimpleNamespace(request_timeout_ms=1e6, repair_wait_ms=0),
            feed=SimpleNamespace(wall_ms=lambda: service.wall_ms), peer_history=PeerHistory(replica, lambda: service),
        )  # fmt: skip
        barrier = built(Barrier, host)
        self.reads = built(Reads, host, barrier, asyncio.ensure_future)
        self.data_reads = built(DataReads, host, barrier, self.reads)
        self.metadata_reads = built(MetadataReads, host, barrier, self.reads, None)

    def crash(self) -> None:
        """What SQLite has not committed is lost, and what waited in memory."""
        left = {path: path.read_bytes() for path in self.folder.iterdir()}
        self.archivist.stop()
        for path, content in left.items():
            path.write_bytes(content)
        self.start()


class Service:
    """Three nodes, and what each space was when."""

    def __init__(self, folder: Path, day: Day) -> None:
        self.day, self.rig = day, Rig(disk=RealDisk(), folder=str(folder / "state"), address_bytes=1 << 30)
        self.rig.now_ms = 497_000 * HOUR_MS
        self.was: dict[str, list[tuple[int, bytes]]] = {}  # name -> from when on it had which digest
        self.nodes: list[Node] = []
        self.nodes += [Node(self, f"n{number}", folder) for number in (1, 2, 3)]

    @property
    def wall_ms(self) -> int:
        return self.rig.now_ms + HOUR_MS

    def apply(self, *operations) -> None:
        self.rig.apply(*operations)
        self.rig.raws.clear()  # gigabytes
        changed = self.rig.machine.take_changes()
        for node in self.nodes:
            node.machine.changed |= changed
            node.machine.first_new_entry_ms = node.machine.first_new_entry_ms or self.wall_ms

    def create(self, names: list[str], undo_bytes: int) -> None:
        self.apply(*(CreateSpaceOp(name, policy={"undo_bytes": undo_bytes}) for name in names))
        self.was |= {name: [(self.wall_ms, digest(b""))] for name in names}

    def save(self, name: str, writes: list[tuple[int, bytes]], content: bytes) -> None:
        self.apply(Tx(name, [(at, memoryview(block)) for at, block in writes], size=len(content)))
        self.was[name].append((self.wall_ms, digest(content)))

    async def go_on(self, seconds: int = 1) -> None:
        self.rig.now_ms += 1_000 * seconds
        self.rig.undo.durable_tail = self.rig.undo.tail  # the state survives a crash
        for node in self.nodes:
            await node.archivist.tick()

    def call(self, peer: str, op: str, args, reply) -> None:
        """What one node asks another one."""
        if op == "getCluster":
            reply(Answer(200, {"applied_index": self.rig.machine.applied_index}))
            return
        if op == "readHistory":  # as from a member of 0.6.0
            reply(Answer(404, None))
            return
        member = next(node for node in self.nodes if node.name == peer)
        handlers = {"getMoment": member.metadata_reads.get_moment, "getData": member.data_reads.get_data}
        asked = handlers[op](args, lambda answer: reply(sent(answer)))

        async def answer() -> None:
            try:
                await asked
            except ProblemError as refused:
                reply(refused.answer)

        self.asked = asyncio.ensure_future(answer())

    def could_be(self, name: str, at_ms: int) -> set[bytes]:
        """Digests of what it was at that time, or in the two seconds before."""
        rows = self.was[name]
        first = max(0, bisect_right(rows, at_ms - SAMPLE_INTERVAL_MS_MAX, key=lambda row: row[0]) - 1)
        return {body for _, body in rows[first : bisect_right(rows, at_ms, key=lambda row: row[0])]}

    async def check(self, node: Node, name: str, at_ms: int) -> bool:
        """Whether it is kept. If not, the nearest moments are told, and those can be read."""
        try:
            pinned = await node.reads.pin(name, AtTime(at_ms), "linearizable")
        except ProblemError as refused:
            body = refused.answer.body
            assert body["code"] == "outside_window", body
            near = [body[end] for end in ("before_lvc", "after_lvc") if body.get(end) is not None]
            assert near and re.search("the nearest ", body["detail"]), body
            for lvc in near:
                found = await node.reads.pin(name, AtVersion(lvc), "linearizable")
                assert digest(found.read(0, found.size)) == self.was[name][lvc][1], f"lvc:{lvc} of {name}, {body}"
            return False
        assert digest(pinned.read(0, pinned.size)) in self.could_be(name, at_ms), f"{name} at {rfc3339(at_ms)}"
        return True


def sent(answer: Answer) -> Answer:
    """As it comes from another node."""
    body = answer.body
    if isinstance(body, dict):
        return answer
    return Answer(answer.status, {name: getattr(body, name) for name in body.__struct_fields__})


class Game:
    """Everybody moves all the time, and some find gold."""

    def __init__(self, rng: np.random.Generator) -> None:
        self.rng, self.players = rng, np.zeros(PLAYERS, PLAYER)
        self.players["name"] = [f"player {number}" for number in range(PLAYERS)]
        self.players["items"] = rng.integers(900, size=(PLAYERS, 8))

    def save(self) -> bytes:
        self.players["at"] += self.rng.normal(size=(PLAYERS, 2))
        self.players["gold"][self.rng.integers(PLAYERS, size=100)] += 1
        return self.players.tobytes()


class Shop:
    """A database that sells things."""

    def __init__(self, rng: random.Random) -> None:
        self.rng, self.sql, self.image = rng, sqlite3.connect(":memory:"), b""
        self.sql.execute("create table item(id integer primary key, name text, stock integer, price real)")
        self.sql.execute("create table sold(at text, item integer references item, many integer)")
        self.sql.execute("create index sold_by_item on sold(item)")
        items = ((f"item {number}", 1_000, rng.random()) for number in range(5_000))
        self.sql.executemany("insert into item(name, stock, price) values(?, ?, ?)", items)

    def sell(self) -> tuple[list[tuple[int, bytes]], bytes]:
        """The pages that a commit writes, and the file."""
        with self.sql:
            for _ in range(3):
                item = self.rng.randrange(1, 5_001)
                self.sql.execute("insert into sold values(datetime(), ?, 1)", (item,))
                self.sql.execute("update item set stock = stock - 1 where id = ?", (item,))
        before, now = self.image, self.sql.serialize()
        self.image = now
        return [
            (at, now[at : at + PAGE])
            for at in range(0, len(now), PAGE)
            if now[at : at + PAGE] != before[at : at + PAGE]
        ], now


async def play(folder: Path, day: Day, seed: int = 24) -> None:
    """At each moment at least one node was well: whatever is no game is kept."""
    rng, service = random.Random(seed), Service(folder, day)
    quiet = [f"quiet-{number}" for number in range(day.quiet)]
    games = {f"game-{number}": Game(np.random.default_rng(number)) for number in range(day.games)}
    service.create(quiet, 200_000)
    service.create([*games, "shop"], 4 << 20)
    shop, golds = Shop(rng), dict.fromkeys(quiet, b"")
    start_ms = service.wall_ms
    for hour in range(24):
        for minute in sorted(rng.sample(range(1, 59), day.bursts)):
            before_s = (start_ms + hour * HOUR_MS - service.wall_ms) // 1_000 + minute * MINUTE_S - day.burst_s // 2
            await service.go_on(max(1, before_s))
            for _ in range(day.burst_s):
                for name, game in games.items():
                    content = game.save()
                    service.save(name, [(0, content)], content)
                for name in rng.sample(quiet, 3):
                    golds[name] = b"gold=%d" % rng.randrange(10**9)
                    service.save(name, [(0, golds[name])], golds[name])
                service.save("shop", *shop.sell())
                await service.go_on()
        if hour in (3, 9, 15, 21):
            service.nodes[hour // 6 % 3].crash()
        if hour in (5, 6):  # it has room again an hour later
            service.nodes[0].disk.needed_bytes = (1 << 40) * (hour == 5)
        if hour == 13:
            service.nodes[2].archivist.stop()
            service.nodes[2] = Node(service, "n4", folder)
    shop.sql.close()
    for node in service.nodes:  # these members cannot fill gaps, so each moment is fetched when it is read
        await give_up_gaps(node.archivist, service.wall_ms)
    kept, refused = Counter[str](), []
    for turn in range(day.moments):
        kind = rng.choice(["quiet", "game", "shop"])
        name = {"quiet": rng.choice(quiet), "game": rng.choice(list(games)), "shop": "shop"}[kind]
        near_ms, _ = rng.choice(service.was[name])
        at_ms = rng.choice([near_ms + rng.randrange(-2_000, 2_000), rng.randrange(start_ms, service.wall_ms)])
        node, at_ms = service.nodes[turn % 3], min(max(at_ms, start_ms), service.wall_ms)
        if await service.check(node, name, at_ms):
            kept[kind] += 1
        else:
            refused.append((kind, name, rfc3339(at_ms), node.name))
    costs = [row for row in refused if row[0] != "game"]
    assert not costs, "a busy space costs a quiet one nothing"
    assert refused and kept["game"]
    for node in service.nodes:
        node.archivist.stop()


async def test_new_node_reads_deleted_space_with_reused_name_from_peer(tmp_path):
    service = Service(tmp_path, Day(quiet=0, games=0, bursts=0, burst_s=0, archive_bytes=8 << 20, moments=0))
    for game in (b"old", b"new"):
        service.create(["room"], 0)
        for turn in range(9):
            await service.go_on()
            service.save("room", [(0, b"%s %d" % (game, turn))], b"%s %d" % (game, turn))
        await service.go_on()
        if game == b"old":
            then = rfc3339(service.wall_ms - 6_000)
            service.apply(DeleteSpaceOp("room"))
    service.nodes[2].archivist.stop()
    service.nodes[2] = Node(service, "n4", tmp_path)
    for node in service.nodes:
        pinned = await node.reads.pin("room", parse_moment(then), "linearizable")
        assert pinned.read(0, pinned.size) == b"old 3"
    for node in service.nodes:
        node.archivist.stop()


@pytest.mark.slow
async def test_history_is_correct_after_day_of_light_load(tmp_path):
    await play(tmp_path, Day(quiet=50, games=1, bursts=1, burst_s=4, archive_bytes=8 << 20, moments=100))


@pytest.mark.slow
@pytest.mark.timeout(1_200)  # minutes of computing, beside other tests
async def test_history_is_correct_after_day_of_heavy_load(tmp_path):
    await play(tmp_path, Day(quiet=1_000, games=3, bursts=2, burst_s=6, archive_bytes=70 << 20, moments=1_000))
