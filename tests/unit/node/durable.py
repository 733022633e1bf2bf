"""A node's machine on real storage, with a list as its journal: what tests of checkpoint and recovery drive."""

from __future__ import annotations

import gc
import math
from collections.abc import Callable
from random import Random

from lastgood_server.node.checkpoint.checkpointer import Checkpointer
from lastgood_server.node.checkpoint.recovery import open_storage
from lastgood_server.node.log.commands import (
    AbortUpdateOp,
    AdoptOp,
    ConfirmUpdateOp,
    CreateSpaceOp,
    DeleteSnapshotOp,
    DeleteSpaceOp,
    Key,
    OpenSessionOp,
    OpenUpdateOp,
    PinSnapshotOp,
    RaiseLevel,
    RollbackOp,
    Seat,
    StagePart,
    TakeSnapshotsOp,
    Tick,
    Tx,
    encode_command,
)
from lastgood_server.node.log.levels import FIRST, LEVEL, THIS, Build
from lastgood_server.node.log.limits import StateLimits
from lastgood_server.node.machine import SlicedEntry, StateMachine
from lastgood_server.node.pages.heap import HeapSet
from lastgood_server.node.pages.page_table import read_leaves
from lastgood_server.wal.disk import RealDisk
from lastgood_server.wal.undo_log import UndoConfig
from tests.unit.node.rig import HEAP_OPTIONS, reject_lower_level

LIMITS = StateLimits(
    undo_bytes_total=60_000, undo_records_max=20, events_max=30, key_ttl_ms=4_000, session_idle_ms=9_000,
    stage_ttl_ms=5_000, chain_max=4, updates_kept_max=4,
)  # fmt: skip
UNDO = UndoConfig(segment_bytes=16_384, buffer_bytes=4_096)
POLICY = {"dirty_ratio": 0.5, "dirty_pages_min": 4, "lvc_delta": 15, "ring": 4, "undo_bytes": 30_000}


def no_fault(step: str) -> None:
    """Nothing fails."""


class DurableNode:
    """Opens what is in `folder`, replays `log` after the checkpoint. `tasks` wait until `work` runs them.

    On a new node with an empty log, the first entry raises the feature level to `level`, unless that is 1.
    """

    def __init__(
        self,
        folder: str,
        log: list[bytes],
        *,
        disk=None,
        fault: Callable[[str], None] = no_fault,
        checkpoint_folder=None,
        limits: StateLimits = LIMITS,
        build: Build = THIS,
        level: int = LEVEL,
    ) -> None:
        self.log = log
        self.disk = disk or RealDisk()
        self.disk.makedirs(folder)
        self.disk.makedirs(f"{folder}/heap")
        self.heaps = HeapSet(self.disk, f"{folder}/heap", **HEAP_OPTIONS)
        self.storage = open_storage(
            self.disk, folder, self.heaps, undo_config=UNDO, ballast_bytes=0, fault=fault,
            checkpoint_folder=checkpoint_folder, build=build,
        )  # fmt: skip
        self.machine = StateMachine(
            heaps=self.heaps,
            undo=self.storage.undo,
            submit=lambda task: task(),
            monotonic_ms=lambda: 0.0,
            limits=limits,
        )
        self.tasks: list[Callable[[], None]] = []
        self.posted: list[Callable[[], None]] = []
        self.durable: list[int] = []
        self.fatal: list[BaseException] = []
        if self.storage.recovered is not None:
            self.machine.restore(self.storage.recovered)
        self.checkpointer = Checkpointer(
            machine=self.machine, storage=self.storage, term_at=lambda index: 1, submit=self.tasks.append,
            post=self.posted.append, monotonic_ms=lambda: 0.0,
            on_durable=lambda base, seconds: self.durable.append(base.index), on_fatal=self.fatal.append, fault=fault,
        )  # fmt: skip
        self.replayed = len(log) - self.machine.applied_index
        for index in range(self.machine.applied_index, len(log)):
            self._apply(index + 1, log[index])
        self.initial_level = FIRST.level if self.machine.applied_index else level
        if self.initial_level > FIRST.level:
            self.apply(RaiseLevel(THIS._replace(level=level)), now_ms=0)

    def apply(self, *operations, now_ms: int):
        reject_lower_level(operations, self.initial_level)
        raw = encode_command(operations, stamp_ms=now_ms, wall_ms=now_ms + 1_000_000)
        self.log.append(raw)
        return self._apply(len(self.log), raw)

    def _apply(self, index: int, raw: bytes):
        answer = self.machine.apply(index, 1, raw)
        while isinstance(answer, SlicedEntry):
            answer = answer.step(1e9) or answer
        self.machine.poll()
        return answer

    def work(self) -> None:
        """The thread does what waits, and the loop hears of it."""
        while self.tasks or self.posted:
            (self.tasks or self.posted).pop(0)()
        if self.fatal:
            raise self.fatal[0]

    def checkpoint(self) -> bool:
        started = self.checkpointer.start()
        self.work()
        return started

    def close(self) -> None:
        """As a killed process leaves it: nothing more is written, nothing synced."""
        self.storage.store.close()
        self.storage.undo.close()
        self.storage.recovered = None
        gc.collect()


class Story:
    """A seeded row of operations of all kinds."""

    def __init__(self, seed: int) -> None:
        self.rng = Random(seed)
        self.now_ms = 1_000
        self.keys = 0
        self.seqs: dict[int, int] = {}

    def step(self, node: DurableNode) -> None:
        rng = self.rng
        self.now_ms += rng.choice([0, 1, 50, 700])
        operations = [self.operation(node) for _ in range(rng.choice([1, 1, 1, 3]))]
        node.apply(*operations, now_ms=self.now_ms)

    def operation(self, node: DurableNode):
        rng = self.rng
        name = rng.choice("abcd")
        chance = rng.random()
        if node.machine.registry.by_name.get(name) is None or chance < 0.03:
            return CreateSpaceOp(name, page_size=rng.choice([4096, 8192]), policy=dict(POLICY), ident=self.ident(node))
        if chance < 0.55:
            return Tx(name, self.writes(), ident=self.ident(node), size=rng.choice([None] * 9 + [5_000, 200_000]))
        if chance < 0.63:
            return self.update(node, name)
        if chance < 0.72:
            label = rng.choice([None, "x", "y"])
            return TakeSnapshotsOp(
                [name], label=label, ttl_ms=rng.choice([None, 3_000]), kind=rng.choice(["auto", "full"])
            )
        if chance < 0.76:
            return PinSnapshotOp(name, str(rng.randint(1, 9)), pin=rng.random() < 0.6)
        if chance < 0.80:
            return DeleteSnapshotOp(name, str(rng.randint(1, 12)))
        if chance < 0.83:
            return AdoptOp(name, rng.choice("abcd"), str(rng.randint(1, 9)))
        if chance < 0.87:
            return RollbackOp(name, snapshot=str(rng.randint(1, 12)))
        if chance < 0.91:
            return RollbackOp(name, to_lvc=max(0, node.machine.registry.by_name[name].lvc - rng.randint(0, 6)))
        if chance < 0.93:
            return DeleteSpaceOp(name)
        if chance < 0.95:
            return OpenSessionOp()
        if chance < 0.98:
            return StagePart(rng.choice("st"), rng.randint(0, 2), self.writes())
        return Tick()

    def update(self, node: DurableNode, name: str):
        """Opens, confirms or aborts one; the deadlines of some pass."""
        rng = self.rng
        known = node.machine.registry.updates.open or [1]
        chance = rng.random()
        if chance < 0.5:
            names = sorted({name, rng.choice("abcd")})
            return OpenUpdateOp("v", rng.choice([100, 5_000, 30_000]), names, ident=self.ident(node))
        if chance < 0.75:
            return ConfirmUpdateOp(rng.choice([*known]), ident=self.ident(node))
        return AbortUpdateOp(rng.choice([*known]), reason=rng.choice([None, "red"]))

    def writes(self) -> list[tuple[int, memoryview]]:
        rng = self.rng
        return [
            (rng.choice([0, 100, 5_000, 70_000, 255 * 4096, 300 * 4096]) + rng.randint(0, 50),
             memoryview(rng.randbytes(rng.choice([1, 40, 900, 9_000]))))
            for _ in range(rng.choice([1, 1, 2]))
        ]  # fmt: skip

    def ident(self, node: DurableNode):
        rng = self.rng
        sessions = sorted(node.machine.registry.idempotency.sessions)
        if rng.random() < 0.2:
            self.keys += rng.choice([0, 1])
            return Key(f"k{self.keys}", b"f" * 16)
        if sessions and rng.random() < 0.3:
            number = rng.choice(sessions)
            seq = self.seqs[number] = self.seqs.get(number, 0) + rng.choice([0, 1])
            return Seat(number, max(1, seq), max(1, seq - rng.randint(0, 3)))
        return None


def everything(node: DurableNode) -> dict[str, object]:
    """All replicated state as plain values, without what is local (slots, blobs, positions, roots)."""
    machine = node.machine
    registry = machine.registry
    spaces = {}
    for name, space in sorted(registry.by_name.items()):
        snapshots = {}
        for identity, snapshot in space.snapshots.items():
            size = snapshot.facts.size
            body = read_leaves(space.heap, snapshot.leaves, 0, size) if size else b""
            snapshots[identity] = (snapshot.info(), snapshot.after, snapshot.due_ms, body, rows(snapshot.leaves))
        spaces[name] = (
            space.info(), space.context(), space.interval_due_ms, space.snapshot_seq, space.snapshot_lvc, space.log_seq,
            machine.read(name, 0, None).data, rows(space.table.leaves), snapshots, space.labels,
            {name: ids[:] for name, ids in space.filed.items() if ids}, space.removed, space.last_change(),
            [(entry.key, entry.counted) for entry in map(space.window.entry, range(len(space.window)))],
            {lvc: rows(leaves) for lvc, leaves in space.window.retained.items()}, machine.wal(name, limit=1000),
        )  # fmt: skip
    book = registry.idempotency
    return {
        "meta": (registry.applied_index, registry.now_ms, registry.counter, registry.cluster_id, registry.limits),
        "spaces": spaces,
        "keys": [(key, row.fingerprint, row.result, row.due_ms) for key, row in book.keys.items()],
        "sessions": {number: (s.ack, s.used_ms, s.results) for number, s in sorted(book.sessions.items())},
        "stages": {name: (stage.due_ms, stage.parts) for name, stage in sorted(registry.stages.stages.items())},
        "updates": (
            registry.updates.seq,
            registry.updates.chain,
            machine.of_updates.newest(None),
            registry.updates.next_due_ms,
        ),
        "events": (registry.events.seq, registry.events.dropped, machine.events(0, limit=10_000)),
        "undo": (registry.book.bytes, registry.book.retained_bytes, registry.book.meta),
        "bulk": {name: bytes(registry.bulk.table.find(name)) for name in registry.bulk.table.names()},
        "followed": {
            uid: (s.seen, s.taken, s.gone, s.before, s.window.first_lvc) for uid, s in registry.by_uid.items()
        },
    }


def rows(leaves) -> dict[int, tuple[object, ...]]:
    """Versions, marks and presence of each leaf that says anything."""
    found = {}
    for number, leaf in sorted(leaves.items()):
        row = (leaf.versions.tolist(), leaf.marks.tolist(), (leaf.slots != 0).tolist())
        if any(row[0]) or any(row[1]) or any(row[2]):
            found[number] = row
    return found


def same(found: DurableNode, expected: DurableNode) -> None:
    left, right = everything(found), everything(expected)
    for part in left:
        assert left[part] == right[part], part


class Looks(dict):
    """Counts the blobs that somebody looks at."""

    count = 0
    lowest = math.inf

    def __getitem__(self, number):
        self._look(number)
        return super().__getitem__(number)

    def get(self, number):
        self._look(number)
        return super().get(number)

    def _look(self, number):
        self.count += 1
        if number in self:
            self.lowest = min(self.lowest, number)

    def items(self):
        for item in super().items():
            self.count += 1
            yield item
