"""Commands: bytes of a log entry, decoded and applied. Apply never raises, whatever was committed."""

from __future__ import annotations

from typing import Final

import msgspec

from lastgood_server.chaos.sim.disk import SimDisk
from lastgood_server.node.log.commands import (
    COMMAND_VERSION,
    HEADER,
    BadCommand,
    CreateSpaceOp,
    InitCluster,
    LogOperation,
    TakeSnapshotsOp,
    Tx,
    decode_command,
    encode_command,
)
from lastgood_server.node.log.limits import StateLimits
from lastgood_server.node.machine import SlicedEntry, StateMachine
from lastgood_server.node.pages.heap import HeapSet
from lastgood_server.wal.checks import invariant
from lastgood_server.wal.undo_log import UndoConfig, UndoLog

STEPS_MAX: Final = 10_000
HEAP_OPTIONS: Final = {"address_bytes": 1 << 26, "extent_bytes": 1 << 16}
SMALL: Final = StateLimits(undo_bytes_total=1 << 20, undo_records_max=64, events_max=64)


def command(raw: bytes) -> None:
    for whole in (raw, _sealed(raw)):
        try:
            found = decode_command(whole)
        except BadCommand:
            continue
        again = encode_command(found.operations, stamp_ms=found.stamp_ms, wall_ms=found.wall_ms)
        twice = decode_command(again)
        once_more = encode_command(twice.operations, stamp_ms=twice.stamp_ms, wall_ms=twice.wall_ms)
        invariant(again == once_more, "a command is what it says")  # as bytes: NaN is not equal to itself


def command_applied(raw: bytes) -> None:
    """One input is a row of commands on a machine that has a space, two snapshots and a window already."""
    machine = _machine()
    index = 0
    for entry in [*_SETTING, *(_sealed(part) for part in raw.split(b"\xff\x00\xff"))]:
        index += 1
        try:
            answer = machine.apply(index, 1, entry)
        except BadCommand:
            return  # of another version: the node stops before any effect
        steps = 0
        while isinstance(answer, SlicedEntry) and steps < STEPS_MAX:
            found = answer.step(5)
            steps += 1
            if found is not None:
                answer = found
        invariant(not isinstance(answer, SlicedEntry), "a job ends", steps=steps)
        machine.poll()
    invariant(machine.applied_index == index, "every entry is applied", applied=machine.applied_index, index=index)


def _machine() -> StateMachine:
    disk = SimDisk(seed=1)
    for folder in ("/n", "/n/undo"):
        disk.makedirs(folder)
    clock = iter(range(1 << 62))
    return StateMachine(
        heaps=HeapSet(disk, "/n", **HEAP_OPTIONS),
        undo=UndoLog.open(disk, "/n/undo", UndoConfig(segment_bytes=1 << 18, buffer_bytes=1 << 14)),
        submit=lambda task: task(),
        monotonic_ms=lambda: float(next(clock)),
        limits=SMALL,
    )


def _command(*operations: LogOperation) -> bytes:
    return encode_command(operations, stamp_ms=1000, wall_ms=2000)


_SETTING: Final = (
    _command(InitCluster("c", {"n1": "i1"})),
    _command(CreateSpaceOp("a", page_size=4096)),
    _command(Tx("a", [(0, memoryview(b"before"))], tx_id="t1")),
    _command(TakeSnapshotsOp(spaces=["a"], label="l")),
    _command(Tx("a", [(5000, memoryview(b"after" * 9)), (1, memoryview(b"x"))], tx_id="t2")),
)


def _sealed(raw: bytes) -> bytes:
    """The header is put right for as many operations as msgpack says there are."""
    try:
        count = len(msgspec.msgpack.decode(raw))
    except Exception:
        count = 1
    return HEADER.pack(COMMAND_VERSION, 0, count & 0xFFFF, 1000, 2000) + raw
