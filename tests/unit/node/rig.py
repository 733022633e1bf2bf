"""A state machine on a simulated disk, with helpers that apply operations and read the results."""

from lastgood_server.chaos.sim.disk import SimDisk
from lastgood_server.node.log.commands import LogOperation, RaiseLevel, encode_command
from lastgood_server.node.log.levels import FIRST_BUILD, LEVEL, THIS_BUILD
from lastgood_server.node.log.limits import StateLimits
from lastgood_server.node.log.results import Outcome
from lastgood_server.node.machine import SlicedEntry, StateMachine
from lastgood_server.node.pages.heap import HeapSet
from lastgood_server.wal.undo_log import UndoConfig, UndoLog

HEAP_OPTIONS = {"address_bytes": 1 << 28, "extent_bytes": 1 << 18}


def reject_lower_level(operations: tuple[LogOperation, ...], initial_level: int) -> None:
    """Apply ignores a lower level, so a test of old behaviour would otherwise test the current one unnoticed."""
    if operations and isinstance(operations[0], RaiseLevel):
        assert operations[0].build.level >= initial_level, f"the node started at level {initial_level}: pass `level=`"


class Rig:
    """A state machine whose `apply` completes each entry.

    Replicated time is `now_ms`; wall time is `clock_ahead_ms` later.
    The first entry raises the feature level to `level`. With `level=1`, the log starts empty.
    """

    def __init__(
        self, *, disk=None, folder="/n", limits: StateLimits | None = None, level: int = LEVEL, **heap_options: int
    ) -> None:
        self.disk = disk if disk is not None else SimDisk()
        self.disk.makedirs(folder)
        self.disk.makedirs(folder + "/undo")
        self.heaps = HeapSet(self.disk, folder, **HEAP_OPTIONS | heap_options)
        self.undo = UndoLog.open(self.disk, folder + "/undo", UndoConfig(segment_bytes=1 << 20, buffer_bytes=1 << 16))
        self.clock_ms = 0.0
        self.machine = StateMachine(
            heaps=self.heaps, undo=self.undo, submit=lambda task: task(), monotonic_ms=self._tick, limits=limits
        )
        self.index = 0
        self.now_ms = 1000
        self.clock_ahead_ms = 3_600_000
        self.raws: list[bytes] = []
        self.initial_level = level
        if level > FIRST_BUILD.level:
            self.apply(RaiseLevel(THIS_BUILD._replace(level=level)))

    def _tick(self) -> float:
        self.clock_ms += 1.0
        return self.clock_ms

    def apply(self, *operations: LogOperation) -> list[Outcome]:
        reject_lower_level(operations, self.initial_level)
        return self.apply_raw(
            encode_command(operations, stamp_ms=self.now_ms, wall_ms=self.now_ms + self.clock_ahead_ms)
        )

    def apply_raw(self, raw: bytes, steps: list[int] | None = None) -> list[Outcome]:
        self.index += 1
        self.raws.append(raw)
        answer = self.machine.apply(self.index, 1, raw)
        if isinstance(answer, SlicedEntry):
            outcomes = None
            while outcomes is None:
                outcomes = answer.step(2)
                if steps is not None:
                    steps.append(1)
            answer = outcomes
        self.machine.poll()
        return answer

    def one(self, operation: LogOperation) -> Outcome:
        (outcome,) = self.apply(operation)
        return outcome

    def bytes_of(self, name: str, **options) -> bytes:
        return self.machine.read(name, 0, None, **options).data

    def root(self, uid: int, identity: int) -> bytes:
        found: list[bytes] = []
        assert self.machine.on_root(uid, identity, found.append)
        self.machine.poll()
        (root,) = found
        return root
