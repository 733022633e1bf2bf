"""Measures one node with very many small spaces: memory, starts, and how long a step blocks all other work.

It drives one state machine on real files in this process, as a node does, without a network. At 1,000,000 spaces, three
nodes and a client would measure the machine more than the program.
"""

import argparse
import gc
import random
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from benchmarks.harness import made_folder, resident_mib
from lastgood_server.cluster.node_main import GC_THRESHOLDS
from lastgood_server.node.checkpoint.checkpointer import Checkpointer
from lastgood_server.node.checkpoint.recovery import open_storage
from lastgood_server.node.log.commands import (
    AbortUpdateOp,
    Audit,
    CreateSpaceOp,
    LogOperation,
    OpenUpdateOp,
    RaiseLevel,
    TakeSnapshotsOp,
    Tick,
    Tx,
    encode_command,
)
from lastgood_server.node.log.levels import THIS_BUILD
from lastgood_server.node.log.limits import StateLimits
from lastgood_server.node.machine import SlicedEntry, StateMachine
from lastgood_server.node.pages.heap import HeapSet
from lastgood_server.node.state.audit import Auditor
from lastgood_server.wal.disk import RealDisk
from lastgood_server.wal.undo_log import UndoConfig

OBJECT = b'{"name": "player", "gold": 17, "hp": 100, "pos": [1.5, 2.5], "items": ["sword", "shield", "rope", "lamp"]}'
AT_ONCE = 64  # writes of one entry
WRITES = 51_200  # of each measure: about as many as a node takes between two checkpoints
CHANGED = 10_000  # spaces, while an update is open over all
LIMITS = StateLimits(spaces_max=10_000_000)
SLICE_MS = 5.0  # in which a node's loop works on a long entry before it looks at everything else


class Node:
    """A machine with its files. `longest_ms`: of the ticks that the loop took since `told`, by what it did."""

    def __init__(self, folder: str) -> None:
        gc.disable()
        disk = RealDisk()
        disk.makedirs(f"{folder}/heap")
        self.heaps = HeapSet(disk, f"{folder}/heap")
        self.storage = open_storage(disk, folder, self.heaps, undo_config=UndoConfig())
        self.posted: list[Callable[[], object]] = []
        self.tasks: list[Callable[[], object]] = []
        self.machine = StateMachine(
            heaps=self.heaps,
            undo=self.storage.undo,
            submit=self.tasks.append,
            post=self.posted.append,
            monotonic_ms=lambda: time.monotonic() * 1000,
            limits=LIMITS,
        )
        if self.storage.recovered_state is not None:
            self.machine.restore(self.storage.recovered_state)
        self.digests: list[bytes | None] = []
        self.machine.audit_with(
            Auditor(self.tasks.append, self.posted.append, lambda _, digest: self.digests.append(digest))
        )
        self.checkpointer = Checkpointer(
            machine=self.machine,
            storage=self.storage,
            term_at=lambda index: 1,
            submit=self.tasks.append,
            post=self.posted.append,
            monotonic_ms=lambda: time.monotonic() * 1000,
            on_durable=lambda base, seconds: None,
            on_fatal=self._fatal,
        )
        self.index = self.machine.applied_index
        self.now_ms = max(1_000, self.machine.now_ms)
        self.longest_ms: dict[str, float] = {}
        gc.collect()
        gc.freeze()
        gc.set_threshold(*GC_THRESHOLDS)
        gc.enable()

    @staticmethod
    def _fatal(error: BaseException) -> None:
        raise error

    def tick(self, what: str, step: Callable[[], Any]) -> Any:
        """One tick of the loop."""
        began = time.thread_time()  # leaves out the load of other processes
        found = step()
        self.longest_ms[what] = max(self.longest_ms.get(what, 0.0), (time.thread_time() - began) * 1000)
        return found

    def apply(self, what: str, *operations: LogOperation) -> None:
        self.index += 1
        self.now_ms += 1
        raw = encode_command(operations, stamp_ms=self.now_ms, wall_ms=self.now_ms + 10**12)
        answer = self.tick(what, lambda: self.machine.apply(self.index, 1, raw))
        while isinstance(answer, SlicedEntry):
            answer = self.tick(what, partial(answer.step, SLICE_MS)) or answer
        self.work()

    def work(self) -> None:
        """Threads do what waits for them, and the loop hears of it."""
        while self.tasks or self.posted:
            if self.tasks:
                self.tasks.pop(0)()
            else:
                self.tick("what threads have done", self.posted.pop(0))

    def checkpoint(self) -> None:
        while self.tick("checkpoint", self.machine.prepare_freeze):
            pass
        self.tick("checkpoint", self.checkpointer.start)
        self.work()


def show(name: str, value: float, unit: str) -> None:
    print(f"{name}: {value:.4g} {unit}", flush=True)


def names(count: int) -> Iterator[list[str]]:
    for first in range(0, count, AT_ONCE):
        yield [f"player-{number:07d}" for number in range(first, min(first + AT_ONCE, count))]


def fill(folder: str, count: int) -> None:
    """Makes the spaces, each with an object, writes to them, and stops with a checkpoint."""
    node = Node(folder)
    before_mb = resident_mib()
    node.apply("level", RaiseLevel(THIS_BUILD))
    began, applied_bytes = time.process_time(), 0
    for some in names(count):
        node.apply("making spaces", *map(CreateSpaceOp, some))
        node.apply("writes", *[Tx(name, [(0, memoryview(OBJECT))]) for name in some])
        if node.machine.applied_bytes - applied_bytes > 16 << 20:
            node.checkpoint()
            applied_bytes = node.machine.applied_bytes
    node.checkpoint()
    show("make_and_write_each", (time.process_time() - began) * 1e6 / count, "us")
    gc.collect()
    show("memory_each", (resident_mib() - before_mb) * 1024 / count, "KB")
    use(node, count)


def use(node: Node, count: int) -> None:
    """Writes to a hundred of the spaces and to all of them; checkpoints and audits."""
    rng = random.Random(1)
    node.apply("audit", Audit())
    for label, many in (("100", 100), ("10000", 10_000), ("all", count)):
        began, written = time.process_time(), 0
        for _ in range(WRITES // AT_ONCE):
            chosen = [f"player-{rng.randrange(many):07d}" for _ in range(AT_ONCE)]
            node.apply("writes", *[Tx(name, [(0, memoryview(OBJECT))]) for name in chosen])
            written += len(chosen)
        node.apply("audit", Audit())  # where many spaces change, nodes compare their states as seldom as that
        node.checkpoint()
        show(f"write_to_{label}", (time.process_time() - began) * 1e6 / written, "us")
    began = time.perf_counter()
    for _ in range(20):
        node.tick("list", lambda: node.machine.list_spaces(after=f"player-{rng.randrange(count):07d}", limit=100))
    show("list_of_100", (time.perf_counter() - began) * 50, "ms")
    take_back(node, count)
    for what, longest_ms in sorted(node.longest_ms.items()):
        show(f"longest_tick_{what.replace(' ', '_')}", longest_ms, "ms")
    node.checkpoint()


def take_back(node: Node, count: int) -> None:
    """An update over all spaces: some thousand of them are changed, and go back."""
    changed = random.Random(2).sample(range(count), min(CHANGED, count // 2))
    node.apply("open update", OpenUpdateOp("v2", 600_000, prefix="player-"))
    for first in range(0, len(changed), AT_ONCE):
        some = changed[first : first + AT_ONCE]
        node.apply("first writes", *[Tx(f"player-{number:07d}", [(0, memoryview(OBJECT))]) for number in some])
    node.apply("abort update", AbortUpdateOp(node.machine.registry.updates.seq))
    began = time.process_time()
    while node.machine.registry.bulk.pending:
        node.apply("settling", Tick())
    show(f"settle_{len(changed)}", time.process_time() - began, "s")
    node.apply("snapshot of all", TakeSnapshotsOp(prefix="player-", label="good"))


def reopen(folder: str, count: int) -> None:
    """A start after a clean stop."""
    before_mb, began = resident_mib(), time.perf_counter()
    node = Node(folder)
    show("start", time.perf_counter() - began, "s")
    show("start_memory_each", (resident_mib() - before_mb) * 1024 / count, "KB")
    use(node, count)


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m benchmarks spaces", description=(__doc__ or "").split("\n")[0])
    parser.add_argument("--count", type=int, default=100_000, help="how many spaces (default %(default)s)")
    parser.add_argument("--folder", type=made_folder, default=None, help="where the data goes")
    parser.add_argument("--part", choices=("fill", "reopen"), help="only that, on what --folder holds")
    given = parser.parse_args(arguments)
    if given.part is not None:
        {"fill": fill, "reopen": reopen}[given.part](given.folder, given.count)
        return 0
    with tempfile.TemporaryDirectory(dir=given.folder) as folder:
        for part in ("fill", "reopen"):  # each in a process of its own, as a node's lives are
            print(f"# {part}, {given.count} spaces", flush=True)
            words = ["-m", "benchmarks", "spaces", "--part", part, "--count", str(given.count), "--folder", folder]
            subprocess.run([sys.executable, *words], check=True)
    return 0
