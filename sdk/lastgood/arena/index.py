"""Files `a` and `b` of an arena: which frame holds which page in each snapshot. This module owns their bytes.

A file begins with a complete state, that of the oldest snapshot in the ring. A record follows for each later event.
When the file has grown enough, the present state is written to the other file, whose header is written last and makes
it valid. So at any moment one of them is complete. Table in docs/format.md.
"""

from __future__ import annotations

import os
import struct
import zlib
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from typing import Final

import msgspec
import numpy as np
import numpy.typing as npt

from lastgood.arena.errors import ArenaDamaged
from lastgood.arena.history import History, LocalSnapshot, Table
from lastgood.files.durable import write_at

NAMES: Final = ("a", "b")
MAGIC: Final = b"LGAI"
VERSION: Final = 1
HEADER: Final = struct.Struct(">4sHHQQQQIII")  # magic version zero generation owner pages next page_size state_crc crc
HEADER_BYTES: Final = 4096
RECORD: Final = struct.Struct(">IBBHQQQI")  # crc kind zero label_bytes number floor at_ns pages
RECORD_BYTES: Final = 36
POSITION: Final = struct.Struct(">QQQ8x")  # uid epoch lvc zero
SUM: Final = struct.Struct("<II")  # frame crc
SNAPSHOT, ROLLBACK, FLOOR, COMMITTED, AMENDED = 1, 2, 3, 4, 5
_BODY_BYTES: Final = {SNAPSHOT: 0, ROLLBACK: 8, FLOOR: 0, COMMITTED: POSITION.size, AMENDED: 0}  # and 8 a page
LOG_BYTES_MIN: Final = 1 << 20

if HEADER.size != 52 or RECORD.size != RECORD_BYTES:
    raise ImportError("docs/format.md, files of an arena")


class Position(msgspec.Struct, frozen=True):
    """State that the cluster has: all changes up to `number` are in version `lvc` of space `uid`, in `epoch`."""

    uid: int
    epoch: int
    lvc: int
    number: int

    def pack(self) -> bytes:
        return POSITION.pack(self.uid, self.epoch, self.lvc)


@dataclass
class State:
    """State that an arena needs again after a restart.

    `changed`: for each page the number of the snapshot or rollback that last changed it. `next_number`: number of the
    next one. `floor`: the oldest snapshot that is still complete for sure. `owner`: random number of the arena.
    `sums`: checksums of frames (`frame_sums`); the last one of a frame counts. Releases up to 0.5.0 wrote none.
    """

    history: History
    changed: npt.NDArray[np.uint64]
    owner: int
    next_number: int = 1
    floor: int = 0
    position: Position | None = None
    sums: bytearray = field(default_factory=bytearray)

    def note(self, snapshot: LocalSnapshot, pages: npt.NDArray[np.int64], frames: Table, amends: bool) -> list[int]:
        """Applies the record of a snapshot. Returns the freed frames."""
        free: list[int] = []
        if amends:
            free = self.history.amend(snapshot, pages, frames)
        else:
            self.history.add(snapshot, pages, frames)
        # A later rollback may have changed the page, whose record is no longer there.
        self.changed[pages] = np.maximum(self.changed[pages], np.uint64(snapshot.number))
        self.next_number = snapshot.number + 1
        return free

    def check_frames(self, read: Callable[[int], bytes]) -> None:
        """Checks the frames of all snapshots, and notes the checksums that were missing. Raises ArenaDamaged."""
        recorded = dict(SUM.iter_unpack(self.sums))
        used = self.history.frames()
        found = frame_sums(used[used > 0].tolist(), read)
        if wrong := sum(recorded.get(frame, crc) != crc for frame, crc in SUM.iter_unpack(found)):
            raise ArenaDamaged(f"file pages: {wrong} of {len(found) // SUM.size} pages have a wrong checksum")
        self.sums = bytearray(found)

    def trim_sums(self) -> None:
        """Keeps only the checksums that count, of frames that are in use."""
        newest_first = np.frombuffer(bytes(self.sums), dtype="<u4").reshape(-1, 2)[::-1]
        frames, places = np.unique(newest_first[:, 0], return_index=True)
        self.sums = bytearray(newest_first[places[np.isin(frames, self.history.frames())]].tobytes())


def frame_sums(frames: Iterable[int], read: Callable[[int], bytes | memoryview]) -> bytes:
    """Returns each frame with the checksum of its content, as the index stores them."""
    return b"".join([SUM.pack(frame, zlib.crc32(read(frame))) for frame in frames])


class Index:
    """Writes and reads the two files. `durable`: records are synced to disk before a call returns."""

    def __init__(self, fds: tuple[int, int], *, page_size: int, durable: bool) -> None:
        self._fds = fds
        self._page_size = page_size
        self._durable = durable
        self._current = 0
        self._generation = 0
        self._tail = 0
        self._tail_max = 0

    # ------------------------------------------------------------ writing

    def snapshot(
        self, taken: LocalSnapshot, floor: int, pages: bytes, frames: bytes, amends: bool = False, sums: bytes = b""
    ) -> None:
        """Records a snapshot in which `pages` moved to `frames` (u32 little-endian). Snapshots below `floor` may be
        gone.

        `amends`: it replaces the newest one. `sums`: `frame_sums` of `frames`.
        """
        label = taken.label.encode() if taken.label else b""
        kind, generation = AMENDED if amends else SNAPSHOT, self._generation
        record = _record(generation, kind, taken.number, floor, taken.at_ns, label, len(pages) // 4, pages + frames)
        self._write(_sums_record(generation, taken.number, floor, sums) + record)

    def rollback(self, number: int, target: int, floor: int) -> None:
        """Records a rollback to snapshot `target`, which dropped all newer ones. `number` is that of the rollback."""
        self._append(ROLLBACK, number, floor, target.to_bytes(8, "big"))

    def floor(self, number: int, floor: int) -> None:
        """Records that snapshots below `floor` are gone, and all others complete."""
        self._append(FLOOR, number, floor, b"")

    def committed(self, position: Position, floor: int) -> None:
        """Records the state that the cluster has."""
        self._append(COMMITTED, position.number, floor, position.pack())

    def _append(self, kind: int, number: int, floor: int, body: bytes) -> None:
        self._write(_record(self._generation, kind, number, floor, 0, b"", 0, body))

    def _write(self, records: bytes) -> None:
        fd = self._fds[self._current]
        try:
            tail = write_at(fd, records, self._tail)
        except OSError:
            os.ftruncate(fd, self._tail)  # half a record, followed by a whole one, would count as damage
            raise
        if self._durable:
            os.fdatasync(fd)
        self._tail = tail

    @property
    def full(self) -> bool:
        """Whether the file has grown enough for `rewrite`."""
        return self._tail > self._tail_max

    def rewrite(self, state: State) -> None:
        """Writes the whole state to the other file, and continues there. After an OSError the present file stays
        valid."""
        other, generation = 1 - self._current, self._generation + 1
        fd, history = self._fds[other], state.history
        whole = history.table_of(0).astype("<u4").tobytes() + state.changed.astype("<u8").tobytes()
        state.trim_sums()
        os.ftruncate(fd, 0)
        tail = write_at(fd, whole, HEADER_BYTES)
        for record in _records(state, generation):
            tail = write_at(fd, record, tail)
        if self._durable:
            os.fdatasync(fd)
        sizes = (len(history.table), state.next_number, self._page_size)
        head = HEADER.pack(MAGIC, VERSION, 0, generation, state.owner, *sizes, zlib.crc32(whole), 0)[:-4]
        write_at(fd, head + zlib.crc32(head).to_bytes(4, "big"), 0)
        if self._durable:
            os.fdatasync(fd)
        self._current, self._generation, self._tail = other, generation, tail
        self._tail_max = tail + max(LOG_BYTES_MIN, 2 * tail)

    # ------------------------------------------------------------ reading

    def read(self, make: Callable[[], History]) -> State | None:
        """Reads the newest state in the files, None if there is none. Raises ArenaDamaged. Writes nothing."""
        best: tuple[int, int, bytes] | None = None
        for place, fd in enumerate(self._fds):
            content = _content(fd)
            generation = self._check_header(content, NAMES[place])
            if generation is not None and (best is None or generation > best[0]):
                best = (generation, place, content)
        if best is None:
            return None
        self._generation, self._current, content = best
        state, self._tail = _replay(content, self._generation, make(), NAMES[self._current])
        self._tail_max = 0  # the bytes after the tail can't be trusted, so a rewrite comes first
        return state

    def _check_header(self, content: bytes, name: str) -> int | None:
        """Returns the generation of a complete file, None for an unfinished one. Raises ArenaDamaged."""
        head = content[: HEADER.size]
        if len(content) < HEADER_BYTES or not any(head):
            return None
        magic, version, _zero, generation, _owner, _pages, _next, page_size, _state_crc, crc = HEADER.unpack(head)
        if magic != MAGIC or zlib.crc32(head[:-4]) != crc:
            raise ArenaDamaged(f"file {name}: its header is damaged")
        if version != VERSION:
            raise ArenaDamaged(f"file {name} has version {version}, but this library supports version {VERSION}")
        if page_size != self._page_size:
            raise ArenaDamaged(f"file {name} has pages of {page_size} bytes, not {self._page_size}")
        return int(generation)


def _record(
    generation: int, kind: int, number: int, floor: int, at_ns: int, label: bytes, pages: int, body: bytes
) -> bytes:
    rest = RECORD.pack(0, kind, 0, len(label), number, floor, at_ns, pages)[4:] + label + body
    return zlib.crc32(rest, generation & 0xFFFFFFFF).to_bytes(4, "big") + rest


def _sums_record(generation: int, number: int, floor: int, sums: bytes) -> bytes:
    """Puts checksums into a record of the floor, whose body older releases skip. They refuse an unknown kind."""
    return _record(generation, FLOOR, number, floor, 0, b"", len(sums) // SUM.size, sums) if sums else b""


def _forward(history: History) -> list[Table]:
    """Returns for each entry the frames that its pages moved to."""
    table = history.table.copy()
    found: list[Table] = []
    for entry in reversed(history.entries):
        found.append(table[entry.pages])
        table[entry.pages] = entry.before
    return found[::-1]


def _records(state: State, generation: int) -> Iterator[bytes]:
    """Yields the records that lead from the oldest snapshot to the present state."""
    history, at = state.history, state.position
    moved = [(np.empty(0, dtype=np.int64), np.empty(0, dtype=np.uint32))]
    moved += [
        (np.asarray(entry.pages), frames) for entry, frames in zip(history.entries, _forward(history), strict=True)
    ]
    yield _sums_record(generation, state.next_number, state.floor, bytes(state.sums))
    for taken, (pages, frames) in zip(history.snapshots, moved, strict=True):
        body = pages.astype("<u4").tobytes() + frames.astype("<u4").tobytes()
        label = (taken.label or "").encode()
        yield _record(generation, SNAPSHOT, taken.number, state.floor, taken.at_ns, label, len(pages), body)
    if at is not None:
        yield _record(generation, COMMITTED, at.number, state.floor, 0, b"", 0, at.pack())


def _content(fd: int) -> bytes:
    """Reads the whole file, in parts: one read returns at most 2 GiB."""
    size, at = os.fstat(fd).st_size, 0
    pieces: list[bytes] = []
    while piece := os.pread(fd, size - at, at):
        pieces.append(piece)
        at += len(piece)
    return b"".join(pieces)


def _replay(content: bytes, generation: int, history: History, name: str) -> tuple[State, int]:
    """Applies all records up to the first incomplete one. Returns the state, and where that record begins."""
    *_, owner, pages, next_number, _page_size, state_crc, _crc = HEADER.unpack_from(content)
    if pages != len(history.table):
        raise ArenaDamaged(f"file {name} belongs to an arena with {pages} pages, not {len(history.table)}")
    start = HEADER_BYTES + 12 * pages
    if zlib.crc32(content[HEADER_BYTES:start]) != state_crc:
        raise ArenaDamaged(f"file {name}: its table is damaged")
    history.table[:] = np.frombuffer(content, dtype="<u4", count=pages, offset=HEADER_BYTES)
    changed = np.frombuffer(content, dtype="<u8", count=pages, offset=HEADER_BYTES + 4 * pages).astype(np.uint64)
    state = State(history=history, changed=changed, owner=owner)
    at = start
    while (size := _whole_record(content, at, generation)) is not None:
        _repeat(state, memoryview(content)[at : at + size])
        at += size
    # A killed process or a power cut leaves at most one incomplete record at the end. If others follow, it is damaged.
    if any(_whole_record(content, later, generation) for later in range(at + 1, len(content) - RECORD_BYTES + 1)):
        raise ArenaDamaged(f"file {name}: the record at {at} is damaged and others follow")
    if not history.snapshots:
        raise ArenaDamaged(f"file {name} holds no snapshot")
    while len(history.snapshots) > 1 and history.snapshots[0].number < state.floor:
        history.drop_oldest()
    # Only now: the ring may be smaller than when a recorded rollback went back in it.
    history.make_room(0, more=0)
    state.next_number = max(state.next_number, next_number)
    return state, at


def _repeat(state: State, record: memoryview) -> None:
    _, kind, _, label_bytes, number, state.floor, at_ns, count = RECORD.unpack_from(record)
    body = record[RECORD_BYTES + label_bytes :]
    history = state.history
    if kind in (SNAPSHOT, AMENDED):
        label = bytes(record[RECORD_BYTES : RECORD_BYTES + label_bytes]).decode() or None
        moved = np.frombuffer(body, dtype="<u4", count=count).astype(np.int64)
        frames = np.frombuffer(body, dtype="<u4", count=count, offset=4 * count).astype(np.uint32)
        if count > 1:  # releases up to 0.5.0 could name a page twice; its last frame counts
            moved, last = np.unique(moved[::-1], return_index=True)
            frames = frames[::-1][last]
        taken = LocalSnapshot(number=number, label=label, at_ns=at_ns, pages=count)
        state.note(taken, moved, frames, kind == AMENDED)
    elif kind == ROLLBACK:
        pages, _free = history.go_back(history.find(int.from_bytes(body, "big")))
        state.changed[pages] = number
        state.next_number = number + 1
    elif kind == FLOOR:
        state.sums += body
    elif kind == COMMITTED:
        uid, epoch, lvc = POSITION.unpack(body)
        state.position = Position(uid=uid, epoch=epoch, lvc=lvc, number=number)


def _whole_record(content: bytes, at: int, generation: int) -> int | None:
    """Returns the length of the record at `at`, None if it is not complete."""
    if at + RECORD_BYTES > len(content) or content[at + 4] not in _BODY_BYTES or content[at + 5]:
        return None
    crc, kind, _, label_bytes, _, _, _, count = RECORD.unpack_from(content, at)
    stop = at + RECORD_BYTES + label_bytes + 8 * count + _BODY_BYTES[kind]
    if stop > len(content) or zlib.crc32(memoryview(content)[at + 4 : stop], generation & 0xFFFFFFFF) != crc:
        return None
    return int(stop - at)
