"""Members that apply the same entries, with real archives and wire formats, but without threads or sockets."""

import asyncio
import itertools
import random
from collections import Counter
from types import SimpleNamespace

import msgspec

from lastgood.api.moments import Live
from lastgood.api.operation import Author
from lastgood_server.cluster.answer import Answer, ProblemError
from lastgood_server.cluster.archive.filling import GapFiller
from lastgood_server.cluster.archive.peers import PeerHistory
from lastgood_server.cluster.archive.serving import HistoryServer
from lastgood_server.cluster.service.reading.barrier import Barrier
from lastgood_server.cluster.service.reading.data import DataReads
from lastgood_server.cluster.service.reading.metadata import MetadataReads
from lastgood_server.cluster.service.reading.reads import Reads
from lastgood_server.cluster.service.saved.states import StateReadHandlers
from lastgood_server.cluster.telemetry.metrics import Metrics
from lastgood_server.cluster.transfer.rate_limit import TokenBucket
from lastgood_server.node.archive.retention_tiers import MINUTE_MS
from lastgood_server.node.log.commands import Authored, CreateSpaceOp, Tx
from lastgood_server.node.log.levels import LEVEL
from lastgood_server.node.log.results import Refusal
from tests.unit.cluster.archive.archiving import World, digest
from tests.unit.cluster.service.parts import built

ROOMS = {"small": 900, "room": 20_000}
WORLD = {"world": 400_000}
COMPLETE = ["complete"] * 3
DAY_S = 86_400
AUTHORS = [Author(None, "game", "::1"), Author(None, "shop", "::1")]


class Member(World):
    """`is_up`: its archivist runs. `is_reachable`: other members can ask it."""

    def __init__(self, members: Members, name: str, **options) -> None:
        self.members, self.id, self.is_reachable, self.metrics = members, name, True, Metrics()
        self.leader, self.configuration = None, ()
        self.state_invalid = self.installing = self.job_running = False
        (members.directory / name).mkdir()
        super().__init__(members.directory / name, **options)

    def open(self) -> None:
        super().open()
        self.is_up, self.peer_history = True, PeerHistory(self, lambda: self.members)
        parts = self.parts = SimpleNamespace(
            machine=self.rig.machine, archivist=self.archivist, replica=self, peer_history=self.peer_history,
            config=SimpleNamespace(id=self.id, request_timeout_ms=1e6, repair_wait_ms=0), metrics=self.metrics,
            feed=SimpleNamespace(wall_ms=lambda: self.wall_ms), bucket=TokenBucket(0, self.now),
            peers=self.peer_history, is_caught_up=lambda: True, wall_ms=lambda: self.wall_ms,
        )  # fmt: skip
        barrier = built(Barrier, parts)
        self.reads = built(Reads, parts, barrier, asyncio.ensure_future)
        self.data_reads = built(DataReads, parts, barrier, self.reads)
        self.metadata_reads = built(MetadataReads, parts, barrier, self.reads, None)
        self.states = built(StateReadHandlers, parts, None, self.reads, None, None)
        self.server, self.filler = built(HistoryServer, parts, self.reads), built(GapFiller, parts)

    # The member is its own replica.

    def now(self) -> float:
        """Advances with each call, so that consecutive events have different times, as on a real node."""
        return self.rig.now_ms / 1000 + next(self.members.clock_reads) / 1e6

    def read_barrier(self, then) -> None:
        then(1)

    def peers(self) -> list[Member]:
        return [member for member in self.members.all if member is not self]

    @property
    def connected_peer_ids(self) -> list[str]:
        return [member.id for member in self.peers() if member.is_up and member.is_reachable]

    def has_recent_contact(self, peer: str) -> bool:
        return peer in self.connected_peer_ids

    async def stop(self) -> None:
        await self.archivist.finish()
        self.archivist.stop()
        self.is_up = False

    def return_by_transfer(self) -> None:
        self.miss()
        self.open()

    async def replace(self) -> None:
        await self.stop()
        self.delete_archive()
        self.open()

    async def walk(self, name: str, consistency: str = "linearizable") -> list[int]:
        """Returns the versions that a search visits, and checks the content of each."""
        live = pinned = await self.reads.pin(name, Live(), consistency)
        lvcs = []
        while steps := await self.reads.steps_back_from(pinned, consistency=consistency):
            content = bytearray(pinned.read(0, pinned.size))
            for step in steps:
                for page, part in step.pages:
                    content = content.ljust(page * 4096, b"\0")
                    content[page * 4096 : (page + 1) * 4096] = part.ljust(4096, b"\0")
                content = content[: step.size].ljust(step.size, b"\0")
                assert digest(content) == self.members.versions[name][step.lvc].digest, (self.id, name, step.lvc)
                lvcs.append(step.lvc)
            pinned = await self.reads.step_back_to(live, lvcs[-1], consistency)
        return lvcs

    async def authors(self, name: str) -> Counter:
        (authors,) = await self.reads.authors([(name, 0, len(self.members.versions[name]) - 1)])
        return Counter({program: own.changes for (_, program), own in authors.items()})

    async def has(self, name: str, at_ms: int, slack_ms: int = 0) -> bool:
        """Tells whether its own archive has the state of that time, and checks that state."""
        versions, lvc = self.members.versions[name], await self.archivist.lvc_at(name, at_ms)
        if isinstance(lvc, Refusal):
            return False
        assert versions[lvc].at_ms <= at_ms and all(at_ms - slack_ms < later.at_ms for later in versions[lvc + 1 :])
        assert digest(await self.version(name, lvc)) == versions[lvc].digest
        return True


class Members:
    """`versions`: by space, the time, author and digest of each version. `tamper` may change each response."""

    def __init__(self, directory, sizes: dict[str, int], *, seed=0, count=3, level=LEVEL, undo_bytes=0, **options):
        self.directory, self.sizes, self.rng = directory, sizes, random.Random(seed)
        self.clock_reads = itertools.count()
        self.all = [Member(self, f"n{number + 1}", level=level, **options) for number in range(count)]
        self.tamper, self._tasks = lambda args, answer: answer, set()
        self.apply(*(CreateSpaceOp(name, policy={"undo_bytes": undo_bytes}) for name in sizes))
        self.versions = {name: [SimpleNamespace(at_ms=self.wall_ms, digest=digest(b""))] for name in sizes}
        for name, size in sizes.items():
            self.change(Tx(name, [(0, self.rng.randbytes(size))]))

    @property
    def wall_ms(self) -> int:
        return self.all[0].wall_ms

    def apply(self, *operations) -> None:
        for member in self.all:
            assert not any(isinstance(outcome, Refusal) for outcome in member.rig.apply(*operations))

    def change(self, operation) -> None:
        operation.ident = Authored(author := self.rng.choice(AUTHORS))
        self.apply(operation)
        made = digest(self.all[0].rig.bytes_of(operation.space))
        self.versions[operation.space].append(SimpleNamespace(at_ms=self.wall_ms, program=author.program, digest=made))

    async def play(self, turns: int, seconds: int = 7) -> None:
        """Changes each space twice in each turn. The members sample and end their periods at different versions."""
        for _ in range(turns):
            for half in range(2):
                for name, size in self.sizes.items():
                    self.change(Tx(name, [(self.rng.randrange(size - 40), self.rng.randbytes(40))]))
                for member in self.all:
                    member.rig.now_ms += 101
                    if member.is_up and not half and self.rng.random() < 0.3:
                        await member.go_on(0)
                        await member.archivist.recorder.end_period()
            await self.wait(0)
            await self.wait(seconds)

    async def wait(self, seconds: int) -> None:
        for member in self.all:
            member.rig.now_ms += 1_000 * seconds
            member.rig.apply()
            if member.is_up:
                await member.go_on(0)

    async def fill(self) -> list[str]:
        """Lets the members fetch what they can, and returns their states."""
        running = [member for member in self.all if member.is_up]
        for _ in range(12):
            await self.wait(1)
            for member in running:
                await member.filler.tick()
            if not {*(states := [member.filler.status().state for member in running])} & {"checking", "copying"}:
                break
        return states

    def every_version(self, name: str) -> list[int]:
        return [*range(len(self.versions[name]) - 2, -1, -1)]

    def authors(self, name: str) -> Counter:
        return Counter(version.program for version in self.versions[name][1:])

    def call(self, peer: str, op: str, args, reply) -> None:
        member = next(member for member in self.all if member.id == peer)
        args = msgspec.msgpack.decode(msgspec.msgpack.encode(args), type=type(args))

        def send(answer: Answer) -> None:
            reply(self.tamper(args, Answer(answer.status, msgspec.msgpack.decode(msgspec.msgpack.encode(answer.body)))))

        async def serve() -> None:
            handlers = {
                "readHistory": member.server.read_history,
                "getMoment": member.metadata_reads.get_moment,
                "getData": member.data_reads.get_data,
                "logState": member.states.log_state,
            }
            try:
                await handlers[op](args, send)
            except ProblemError as refused:
                send(refused.answer)
            except Exception:
                send(Answer(500, None))
                raise

        if op == "getCluster":
            send(Answer(200, {"applied_index": member.rig.machine.applied_index}))
        else:
            self._tasks.add(asyncio.ensure_future(serve()))

    def close(self) -> None:
        for member in self.all:
            member.archivist.stop()
        for task in self._tasks:
            task.result()


async def with_gap(members, member, turns=6, seconds=7):
    await members.play(3)
    await member.stop()
    await members.play(turns, seconds)
    member.return_by_transfer()
    await members.play(3)


async def assert_has_everything(members, member):
    for peer in member.peers():
        peer.is_reachable = False
    for name in members.sizes:
        assert await member.walk(name) == members.every_version(name)
        assert await member.authors(name) == members.authors(name)
    for peer in member.peers():
        peer.is_reachable = True


async def assert_has_each_minute(members, member, until_ms):
    for name, versions in members.versions.items():
        for at_ms in range(versions[0].at_ms + MINUTE_MS, until_ms, MINUTE_MS):
            assert await member.has(name, at_ms, slack_ms=2_000), (member.id, name, at_ms - versions[0].at_ms)
