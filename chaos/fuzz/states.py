"""Fuzz targets that decode and apply log entries. Apply must not raise an exception for any decodable entry."""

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

COMMAND_SEPARATOR: Final = b"\xff\x00\xff"
STEPS_MAX: Final = 10_000
HEAP_OPTIONS: Final = {"address_bytes": 1 << 26, "extent_bytes": 1 << 16}
SMALL_LIMITS: Final = StateLimits(undo_bytes_total=1 << 20, undo_records_max=64, events_max=64)


def command(raw: bytes) -> None:
    """Checks that a decodable command is unchanged by encoding and decoding it again."""
    for entry in (raw, _with_header(raw)):
        try:
            decoded = decode_command(entry)
        except BadCommand:
            continue
        encoded = encode_command(decoded.operations, stamp_ms=decoded.stamp_ms, wall_ms=decoded.wall_ms)
        decoded_again = decode_command(encoded)
        encoded_again = encode_command(
            decoded_again.operations, stamp_ms=decoded_again.stamp_ms, wall_ms=decoded_again.wall_ms
        )
        # The encoded forms are compared, because NaN is not equal to itself.
        invariant(encoded == encoded_again, "a command must survive a round trip")


def command_applied(raw: bytes) -> None:
    """Applies a sequence of commands to a state machine that already has a space, snapshots and an undo window."""
    machine = _create_machine()
    index = 0
    fuzzed_entries = [_with_header(part) for part in raw.split(COMMAND_SEPARATOR)]
    for entry in [*_SETUP_ENTRIES, *fuzzed_entries]:
        index += 1
        try:
            result = machine.apply(index, 1, entry)
        except BadCommand:
            return  # A node halts at a command that it cannot decode, before that command has any effect.
        # A long entry returns a `SlicedEntry`, which is applied in several short steps.
        steps = 0
        while isinstance(result, SlicedEntry) and steps < STEPS_MAX:
            step_result = result.step(5)
            steps += 1
            if step_result is not None:
                result = step_result
        invariant(not isinstance(result, SlicedEntry), "a sliced entry must finish", steps=steps)
        machine.poll()
    invariant(machine.applied_index == index, "every entry must be applied", applied=machine.applied_index, index=index)


def _create_machine() -> StateMachine:
    disk = SimDisk(seed=1)
    for directory in ("/n", "/n/undo"):
        disk.makedirs(directory)
    clock = iter(range(1 << 62))
    return StateMachine(
        heaps=HeapSet(disk, "/n", **HEAP_OPTIONS),
        undo=UndoLog.open(disk, "/n/undo", UndoConfig(segment_bytes=1 << 18, buffer_bytes=1 << 14)),
        submit=lambda task: task(),
        monotonic_ms=lambda: float(next(clock)),
        limits=SMALL_LIMITS,
    )


def _encode_entry(*operations: LogOperation) -> bytes:
    return encode_command(operations, stamp_ms=1000, wall_ms=2000)


_SETUP_ENTRIES: Final = (
    _encode_entry(InitCluster("c", {"n1": "i1"})),
    _encode_entry(CreateSpaceOp("a", page_size=4096)),
    _encode_entry(Tx("a", [(0, memoryview(b"before"))], tx_id="t1")),
    _encode_entry(TakeSnapshotsOp(spaces=["a"], label="l")),
    _encode_entry(Tx("a", [(5000, memoryview(b"after" * 9)), (1, memoryview(b"x"))], tx_id="t2")),
)


def _with_header(raw: bytes) -> bytes:
    """Prepends a valid command header, whose operation count matches the MessagePack array in `raw`."""
    try:
        count = len(msgspec.msgpack.decode(raw))
    except Exception:
        count = 1
    return HEADER.pack(COMMAND_VERSION, 0, count & 0xFFFF, 1000, 2000) + raw
