"""Runs an archivist without threads, and compares the states that it returns with the expected ones."""

import sqlite3
from contextlib import closing, nullcontext
from hashlib import blake2b
from pathlib import Path
from types import SimpleNamespace

from lastgood_server.cluster.archive.archivist import Archivist
from lastgood_server.cluster.archive.sample_sweep import SampleSweep
from lastgood_server.cluster.archive.sweep import Sweep
from lastgood_server.node.archive.gaps import GapKind
from lastgood_server.node.archive.runs import ChangesDatabase
from lastgood_server.node.log.commands import CreateSpaceOp, Tx
from lastgood_server.node.log.levels import LEVEL
from lastgood_server.node.log.results import Refusal
from tests.archives import open_archive
from tests.unit.node.rig import Rig

HOUR_MS = 3_600_000


def digest(content: bytes) -> bytes:
    return blake2b(content, digest_size=8).digest()


async def give_up_gaps(archivist: Archivist, now_ms: int) -> None:
    """Looks for other members that could fill the gaps, and finds none."""
    sweep = Sweep(archivist, SimpleNamespace(members=[], storing_copy=nullcontext), None, 0, now_ms)
    await sweep.fill_changes(GapKind.CHANGES)
    await SampleSweep(sweep, {}).run()


class Inline:
    """Threads that do at once what they are asked for."""

    def pool(self, workers, *, name):
        return SimpleNamespace(submit=lambda work: work(), shutdown=lambda: None)


class World:
    """A node whose clock goes on by hand, its archive, and what each space was when."""

    def __init__(
        self,
        folder,
        *,
        undo_bytes: int = 0,
        total_bytes: int = 1 << 40,
        limits=None,
        age_ms_max=None,
        changes_ms=24 * HOUR_MS,
        level=LEVEL,
    ) -> None:
        self.detail_retention_ms = changes_ms
        self.rig, self.age_ms_max = Rig(limits=limits, level=level), age_ms_max
        self.rig.now_ms = 497_000 * HOUR_MS  # the wall clock is an hour ahead
        self.policy = {"undo_bytes": undo_bytes}
        self.folder, self.path = folder, f"{folder}/archive.sqlite"
        self.disk = SimpleNamespace(total_bytes=total_bytes, needed_bytes=0, free_bytes=total_bytes)
        self.was: dict[str, list[tuple[int, bytes]]] = {}  # name -> from when on it had which digest
        self.large: set[str] = set()  # spaces that have been
        self.open()

    def open(self) -> None:
        """As after a start of the node."""
        self.archive = open_archive(self.folder)
        self.archivist = Archivist(
            member="n1", machine=self.rig.machine, undo=self.rig.undo, archive=self.archive, bytes_max=None,
            disks=SimpleNamespace(local_disk=self.disk), threads=Inline(), post=lambda work: work(), now=lambda: 0.0,
            work_s=lambda: 0.0, wall_ms=lambda: self.wall_ms, age_ms_max=self.age_ms_max,
            changes_ms=self.detail_retention_ms,
        )  # fmt: skip

    def files(self) -> dict[Path, bytes]:
        """Returns the archive's files as a crash would leave them now."""
        return {path: path.read_bytes() for path in Path(self.folder).glob("*.sqlite*")}

    def kill(self, left: dict[Path, bytes] | None = None) -> None:
        """Loses what waited in memory, and what SQLite has not committed. `open` starts the node again."""
        left = left or self.files()
        self.archivist.stop()
        for path, content in left.items():
            path.write_bytes(content)

    def delete_archive(self) -> None:
        for path in self.files():
            path.unlink()

    async def give_up_gaps(self) -> None:
        await give_up_gaps(self.archivist, self.wall_ms)
        await self.go_on(0)

    def miss(self) -> None:
        """Loses the undo records that the archive does not have, as if the state had come as a copy. Before `open`."""
        with closing(ChangesDatabase(sqlite3.connect(f"{self.folder}/changes.sqlite"))) as runs:
            runs.record(runs.progress._replace(position=self.rig.undo.tail))

    @property
    def wall_ms(self) -> int:
        return self.rig.now_ms + self.rig.clock_ahead_ms

    def create(self, *names: str) -> None:
        self.rig.apply(*(CreateSpaceOp(name, policy=self.policy) for name in names))
        for name in names:
            self.was[name] = [(self.wall_ms, digest(b""))]

    def change(self, name: str, *operations) -> None:
        self.rig.apply(*operations)
        self.note(name)

    def note(self, *names: str) -> None:
        for name in names:
            content = self.rig.bytes_of(name)
            self.was[name].append((self.wall_ms, digest(content)))
            self.large |= {name} if len(content) > 4096 else set()

    def write(self, name: str, offset: int, data: bytes) -> None:
        self.change(name, Tx(name, [(offset, data)]))

    async def go_on(self, seconds: int = 1) -> None:
        self.rig.now_ms += 1_000 * seconds
        self.rig.undo.durable_tail = self.rig.undo.tail  # the rig's state survives a kill
        await self.archivist.tick()

    async def at(self, name: str, at_ms: int) -> bytes | Refusal:
        lvc = await self.archivist.lvc_at(name, at_ms)
        return lvc if isinstance(lvc, Refusal) else await self.version(name, lvc)

    async def version(self, name: str, lvc: int) -> bytes:
        if lvc == self.rig.machine.space(name).lvc:
            return self.rig.bytes_of(name)
        read = self.rig.machine.read(name, 0, None, at_lvc=lvc)
        if not isinstance(read, Refusal):
            return read.data
        pinned = await self.archivist.pin(name, lvc)
        assert pinned is not None, f"LVC {lvc} of {name} was promised"
        return pinned.read(0, pinned.size)

    def could_be(self, name: str, at_ms: int) -> set[bytes]:
        """Digests of what it was at that time; if it was large, also in the two seconds before."""
        rows = self.was[name]
        ends = [*(at for at, _ in rows[1:]), 1 << 62]
        near_ms = 2_000 * (name in self.large)
        return {body for (start, body), end in zip(rows, ends, strict=True) if start <= at_ms and at_ms - near_ms < end}

    async def check(self, name: str, at_ms: int) -> bool:
        """Whether it is kept; if it is, it must be right."""
        found = await self.at(name, at_ms)
        if isinstance(found, Refusal):
            assert found.code == "outside_window", found
            return False
        assert digest(found) in self.could_be(name, at_ms), f"{name} at {at_ms}"
        return True
