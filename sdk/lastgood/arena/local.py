"""Memory with a ring of snapshots that survives a SIGKILL of its process. Does not know the cluster.

The live memory is private. A snapshot copies the pages written since the last one to free frames of the pool, and
records which frame holds which page (`index.py`). The replaced frames stay as before-images. A rollback copies the
frames of changed pages back. So the cost of both depends on what was written, not on the size.
"""

from __future__ import annotations

import ctypes
import logging
import mmap
import os
import secrets
import threading
import time
from array import array
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager, suppress
from types import TracebackType
from typing import Any, Final, Self, TypeVar

import numpy as np
import numpy.typing as npt

from lastgood import linux
from lastgood.arena.errors import ArenaBusy, ArenaDamaged, ArenaError, ArenaFull
from lastgood.arena.folder import Folder
from lastgood.arena.history import History, Holds, LocalSnapshot
from lastgood.arena.index import Index, State, frame_sums
from lastgood.arena.kernel import CompareTracker, KernelTracker, Tracker, choose, differing, put_back, save
from lastgood.arena.settings import Settings
from lastgood.arena.views import Record, check_view, typed
from lastgood.process.forks import opening, own

T = TypeVar("T")


class Gate:
    """Lock between writers and snapshots: many threads may be in `steady()`, but `with gate:` is exclusive.

    A thread that waits for exclusive access keeps new ones out of `steady()`. Every wait ends after `wait_s` with
    ArenaBusy.
    """

    def __init__(self, wait_s: float) -> None:
        self.wait_s = wait_s
        self.lock = threading.Lock()
        """Held during exclusive access. On its own it is enough for work that does not touch the memory."""
        self._changed = threading.Condition(self.lock)
        self._inside: list[int] = []
        self._waiting = 0

    def __enter__(self) -> None:
        self.lock.acquire()
        try:
            if self._inside:
                self._wait_alone()
        except BaseException:  # Ctrl-C too: `__exit__` is not called then
            self.lock.release()
            raise

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.lock.release()

    def _wait_alone(self) -> None:
        """Waits until no thread is in `steady()`. The caller holds the lock before and after."""
        if threading.get_ident() in self._inside:
            raise ArenaError("this thread is inside steady(), so a snapshot or rollback would deadlock")
        self._waiting += 1
        try:
            if not self._changed.wait_for(lambda: not self._inside, self.wait_s):
                raise ArenaBusy(f"a steady() block ran for more than {self.wait_s} s")
        finally:
            self._waiting -= 1
            self._changed.notify_all()

    @contextmanager
    def steady(self) -> Iterator[None]:
        """Keeps snapshots and rollbacks out of the block. A thread may enter it again."""
        me = threading.get_ident()
        with self.lock:
            if self._waiting and me not in self._inside:
                free = self._changed.wait_for(lambda: not self._waiting, self.wait_s)
                if not free:
                    raise ArenaBusy(f"a snapshot or rollback waited for more than {self.wait_s} s")
            self._inside.append(me)
        try:
            yield
        finally:
            with self.lock:
                self._inside.remove(me)
                if self._waiting:
                    self._changed.notify_all()


_log = logging.getLogger("lastgood.arena")


class LocalArena:
    """Memory of `size` bytes with snapshots. Any thread may read and write it; see `steady` and `generation`.

    `generation` is odd while a rollback copies bytes back, even otherwise, and different after each rollback. So a
    reader that found it even, and the same afterwards, has read a consistent state.
    """

    def __init__(
        self, size: int, settings: Settings, clock: Callable[[], int] = time.time_ns, *, has_space: bool = False
    ) -> None:
        settings.check(size)
        self.size = size
        self.page_size = settings.page_size
        self.generation = 0
        self.recovered: LocalSnapshot | None = None
        """Snapshot that was found in `path` and is now in memory; None if nothing usable is stored there."""
        self._settings = settings
        self._clock = clock
        self._durable = settings.durable
        self._has_space = has_space
        self._gate = Gate(settings.wait_s)
        self._carried: npt.NDArray[np.int64] | None = None
        self._freed: list[int] = []
        self._passing = -1
        """Number of a snapshot made only for a commit. The next snapshot replaces it in the ring."""
        self._closed = ""
        self._torn = False
        self._tracker: Tracker
        with opening:
            self._folder = Folder(settings.path)
            own(self)
        try:
            self._open()
        except BaseException:
            self._release()
            raise

    def _open(self) -> None:
        settings, pages = self._settings, self.size // self.page_size
        # Live memory is private: writes since the last snapshot are not meant to survive the process.
        self._mapping = mmap.mmap(-1, self.size, flags=mmap.MAP_PRIVATE | mmap.MAP_ANONYMOUS)
        with suppress(OSError):  # a kernel without huge pages refuses it
            self._mapping.madvise(linux.MADV_NOHUGEPAGE)  # a huge page would be tracked and copied as a whole
        self.memory = memoryview(self._mapping)
        """The live bytes, writable. `array` makes NumPy arrays over them."""
        self._live: npt.NDArray[np.uint8] = np.frombuffer(self._mapping, dtype=np.uint8).reshape(pages, self.page_size)
        found = self._read_index(pages)
        self._leave_to_readers(found)
        highest = int(found.history.frames().max()) if found is not None else 0  # the limits may have been larger
        frames_max = max(settings.frames_max(self.size), highest + 1)
        self._pool = Pool(self._folder.pages, self.page_size, frames_max, highest)
        if found is None:
            history = self._empty_history(pages)
            history.snapshots.append(LocalSnapshot(number=0, label=None, at_ns=self._clock(), pages=0))
            found = State(history=history, changed=np.zeros(pages, dtype=np.uint64), owner=secrets.randbits(63))
        else:
            self._take_up(found)
        self._holds = Holds(self._pool.frames_max)
        self._state = found
        self._history = found.history
        self._changed = found.changed.data
        self._floor = found.floor
        if self._index is not None:
            self._rewrite()
            if self._durable:
                self._folder.sync()
        address = ctypes.addressof(ctypes.c_char.from_buffer(self._mapping))
        self._tracker = choose(
            settings.tracking,
            lambda: KernelTracker(address, self.size, self.page_size),
            lambda: CompareTracker(self._live, self._pool.frames, self._history.table),
        )

    def _empty_history(self, pages: int) -> History:
        return History(pages, self._settings.ring, self._settings.ring_frames(self.size))

    def _read_index(self, pages: int) -> State | None:
        self._index: Index | None = None
        if self._folder.index is None:
            return None
        self._index = Index(self._folder.index, page_size=self.page_size, durable=self._durable)
        found = self._index.read(lambda: self._empty_history(pages))
        if found is not None:
            fd, size = self._folder.pages, self.page_size
            try:
                found.check_frames(lambda frame: os.pread(fd, size, frame * size).ljust(size, b"\0"))
            except ArenaDamaged as error:
                if self._durable or not self._has_space:
                    raise
                # Files that were never synced are not meant to survive a power failure. An arena that begins anew
                # can't commit to a space with content before it has loaded it.
                _log.warning("arena.files_discarded: %s: %s, as after a power failure", self._settings.path, error)
                return None
        return found

    def _leave_to_readers(self, found: State | None) -> None:
        """Copies the frames that are needed if readers still use those of the last owner, and leaves the old ones to
        them."""
        if self._folder.looked_at():
            used = found.history.frames() if found is not None else np.empty(0, dtype=np.uint32)
            self._folder.renew_pages(np.unique(used).tolist(), self.page_size, durable=self._durable)

    def _take_up(self, found: State) -> None:
        """Restores the memory from the newest snapshot of the last process."""
        history = found.history
        self._pool.reserve(history.frames())
        put_back(self._live, self._pool.frames, history.table, np.flatnonzero(history.table).astype(np.int64))
        if found.next_number > 1 or found.position is not None:  # else the last process only opened the files
            self.recovered = history.snapshots[-1]

    # ------------------------------------------------------------ views

    def array(self, offset: int, dtype: npt.DTypeLike, count: int | tuple[int, ...]) -> npt.NDArray[Any]:
        """Returns a NumPy array over the live bytes at `offset`. Raises ValueError if it does not fit or holds
        objects."""
        return typed(self._mapping, self.size, offset, dtype, count)

    def record(self, offset: int, layout: str) -> Record:
        """Returns access to fields of a `struct` layout at `offset`: `.get()` and `.set(…)`. ValueError if it does
        not fit."""
        return Record(self.memory, offset, layout)

    def wrote(self, offset: int, nbytes: int) -> None:
        """Reports a write by a device, which the kernel's tracking does not see. Call it after the write.

        For memory that was pinned before the last snapshot: registered buffers of io_uring, or O_DIRECT during a
        snapshot. The next snapshot, rollback and commit then check these pages. Raises ValueError if they do not fit.
        """
        stop = offset + check_view(self.size, offset, np.uint8, nbytes)
        pages = np.arange(offset // self.page_size, -(-stop // self.page_size), dtype=np.int64)
        with self._gate.lock:
            self._carried = pages if self._carried is None else np.union1d(self._carried, pages)

    # ------------------------------------------------------------ snapshots

    @property
    def tracking(self) -> str:
        """How written pages are found: `kernel` or `compare`."""
        return self._tracker.kind

    def steady(self) -> AbstractContextManager[None]:
        """Keeps snapshots and rollbacks out of a block, for threads that write or read several pages that belong
        together.

        A program that writes and takes snapshots on the same thread does not need it. Raises ArenaBusy after `wait_s`.
        """
        return self._gate.steady()

    def snapshots(self) -> list[LocalSnapshot]:
        """Lists the snapshots in the ring, newest first."""
        with self._gate:
            return list(reversed(self._history.snapshots))

    def snapshot(self, label: str | None = None) -> LocalSnapshot:
        """Takes a snapshot of the memory. Copies each page written since the last one. A full ring drops its oldest.

        Each page is copied as it is at some moment during the call. To get pages that belong together, pause the
        writers or let them write inside `steady()`. Raises ArenaFull; the next snapshot then includes the same pages.
        """
        if label is not None:
            check_label(label)
        with self._gate:
            return self._take(label)

    def _take(self, label: str | None) -> LocalSnapshot:
        pages = self._written()
        amends = self._history.snapshots[-1].number == self._passing
        try:
            if isinstance(pages, list) and not amends:
                taken = self._take_few(label, pages)
            else:
                taken = self._take_many(label, np.asarray(pages, dtype=np.int64), amends)
        except (ArenaError, OSError, MemoryError):
            self._carry(pages)
            raise
        self._torn = False
        return taken

    def _take_few(self, label: str | None, pages: list[int]) -> LocalSnapshot:
        """Does the same as `_take_many` without arrays, which would cost more than copying a page."""
        history, pool, size = self._history, self._pool, self.page_size
        self._make_room(len(pages))
        frames: list[int] = []
        taken = LocalSnapshot(self._state.next_number, label, self._clock(), len(pages))
        try:
            target, source = pool.view, self.memory
            for page in pages:
                frame = self._with_room(pool.take_one)
                frames.append(frame)
                target[frame * size : (frame + 1) * size] = source[page * size : (page + 1) * size]
            if self._index is not None:
                self._record(taken, array("I", pages).tobytes(), frames)
        except BaseException:
            pool.give(frames)
            raise
        history.add_few(taken, pages, frames)
        number, changed = taken.number, self._changed
        for page in pages:
            changed[page] = number
        self._state.next_number = number + 1
        return taken

    def _take_many(self, label: str | None, pages: npt.NDArray[np.int64], amends: bool) -> LocalSnapshot:
        """Copies `pages` into a new snapshot. `amends`: it replaces the newest one."""
        self._make_room(len(pages), amends)
        taken = LocalSnapshot(self._state.next_number, label, self._clock(), len(pages))
        frames = self._with_room(lambda: self._pool.take(len(pages)))
        try:
            save(self._pool.frames, frames, self._live, pages)
            if self._index is not None:
                self._record(taken, pages.astype("<u4").tobytes(), frames.tolist(), amends)
        except BaseException:
            self._pool.give(frames.tolist())
            raise
        self._give(self._state.note(taken, pages, frames, amends))
        return taken

    def _record(self, taken: LocalSnapshot, pages: bytes, frames: list[int], amends: bool = False) -> None:
        """Records the snapshot, which survives this process from then on. Raises ArenaFull."""
        index, history = self._index, self._history
        if index is None:
            return
        # The next snapshot may overwrite frames that only the oldest one of a full ring needs, before it has its own
        # record.
        kept, full = history.snapshots, len(history.snapshots) + (not amends) >= history.ring
        floor = kept[0].number if not full else kept[1].number if len(kept) > 1 else taken.number
        sums = frame_sums(frames, self._pool.content)
        try:
            if self._durable:
                os.fdatasync(self._folder.pages)
            index.snapshot(taken, floor, pages, array("I", frames).tobytes(), amends, sums)
        except OSError as error:
            raise ArenaFull(f"the snapshot could not be recorded: {error}") from error
        self._state.sums += sums
        self._floor = floor

    def _make_room(self, count: int, amends: bool = False) -> None:
        """Drops old snapshots to stay within the limits of the ring, and rewrites the index if it has grown enough."""
        if self._index is not None and self._index.full:
            self._rewrite()
        if free := self._history.make_room(count, 0 if amends else 1):
            self._dropped(free)

    def _give(self, free: list[int]) -> None:
        """Frees frames that no snapshot in the ring needs, unless they are pinned."""
        self._pool.give(self._holds.keep(free))

    def _dropped(self, free: list[int]) -> None:
        """Frees the frames of dropped snapshots, after recording that these are gone: a restart must not look for them.

        Raises ArenaFull.
        """
        self._freed.extend(free)
        oldest = self._history.snapshots[0].number
        if self._index is not None and oldest > self._floor:
            try:
                self._index.floor(self._state.next_number, oldest)
            except OSError as error:
                raise ArenaFull(f"no old snapshot could be dropped: {error}") from error
            self._floor = oldest
        freed, self._freed = self._freed, []
        self._give(freed)

    def _with_room(self, take: Callable[[], T]) -> T:
        """Calls `take`, and drops old snapshots while the file system is full. Raises ArenaFull if that is not
        enough."""
        while True:
            try:
                return take()
            except ArenaFull:
                if not self._history.entries:
                    raise
            self._dropped(list(self._history.drop_oldest()))

    def _rewrite(self) -> None:
        self._state.floor = self._floor
        if self._index is not None:
            try:
                self._index.rewrite(self._state)
            except OSError as error:
                raise ArenaFull(f"the index could not be rewritten: {error}") from error

    def _written(self) -> list[int] | npt.NDArray[np.int64]:
        """Returns the pages that differ, or may differ, from the newest snapshot. They are reported once, so the caller
        must copy or `_carry` them.

        Until then an exception such as KeyboardInterrupt would lose them. `_torn` notes that.
        """
        if self._closed:
            raise ArenaError(f"this arena is {self._closed}")
        if self._torn:
            raise ArenaError("this arena was interrupted in the middle of a snapshot or rollback: open it again")
        self._torn = True
        return self._look()

    def _look(self) -> list[int] | npt.NDArray[np.int64]:
        pages = self._tracker.written()
        if self._carried is not None:
            pages = np.union1d(self._carried, np.asarray(pages, dtype=np.int64))
            self._carried = None
        return pages

    def _carry(self, pages: list[int] | npt.NDArray[np.int64]) -> None:
        """Keeps these pages for the next look. Ends what `_written` began."""
        if len(pages):
            self._carried = np.asarray(pages, dtype=np.int64)
        self._torn = False

    # ------------------------------------------------------------ going back

    def rollback(self, to: LocalSnapshot | int | str | None = None) -> LocalSnapshot:
        """Restores the memory from a snapshot of the ring: given itself, its number or label; None for the newest.

        Newer snapshots are dropped. Views stay valid and show the restored bytes. Raises NoSuchSnapshot, ArenaFull.
        """
        with self._gate:
            return self._go_back(to)

    def _go_back(self, to: LocalSnapshot | int | str | None) -> LocalSnapshot:
        history, state, frames = self._history, self._state, self._pool.frames
        place = history.find(to)
        target, written = history.snapshots[place], np.asarray(self._written(), dtype=np.int64)
        if place < len(history.snapshots) - 1:
            try:
                self._record_rollback(target)
            except ArenaError:
                self._carry(written)
                raise
            state.next_number += 1
        self.generation += 1
        moved, free = history.go_back(place)
        state.changed[moved] = state.next_number - 1
        put_back(self._live, frames, history.table, np.union1d(written, moved))
        self.generation += 1
        self._give(free)
        # The rollback's own writes don't count as changes, but writes of other threads during it do.
        seen = np.asarray(self._look(), dtype=np.int64)
        self._carry(differing(self._live, frames, history.table, seen))
        return target

    def _record_rollback(self, target: LocalSnapshot) -> None:
        index = self._index
        if index is None:
            return
        self._floor = min(self._floor, target.number)
        try:
            index.rollback(self._state.next_number, target.number, self._floor)
        except OSError as error:
            raise ArenaFull(f"the rollback could not be recorded: {error}") from error

    # ------------------------------------------------------------ life

    def close(self) -> None:
        """Ends the tracking and closes the files. Views stay valid, as ordinary memory. Idempotent.

        On a full disk the oldest snapshot of a full ring may be lost, as after a SIGKILL; this is logged.
        """
        with self._gate:
            if self._closed:
                return
            self._closed = "closed"
            try:
                if self._index is not None:  # no snapshot is being taken, so the oldest is complete too
                    self._index.floor(self._state.next_number, self._history.snapshots[0].number)
            except OSError as error:
                # Everything else is recorded: tests/unit/sdk/arena/test_index.py::test_closing_when_full
                _log.warning("arena.oldest_may_be_lost: %s", error)
            finally:
                self._release()

    def _forked(self) -> None:
        """Closes the arena in a forked child, which has a copy of the memory but does not own the files."""
        self._closed = "closed in this process, which is a fork of the owner"
        self._gate = Gate(self._gate.wait_s)
        self._release()

    def _release(self) -> None:
        if hasattr(self, "_tracker"):
            self._tracker.forget()
        self._folder.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


def check_label(label: str) -> None:
    """Raises ValueError for an invalid label."""
    if not 0 < len(label) <= 128 or label.startswith("@") or label.isdigit():
        raise ValueError(
            f"a label must have 1 to 128 characters and must not be a number or start with @, got {label!r}"
        )


# ------------------------------------------------------------------
# Frames: places for one page each, in a file that the owner and the readers map. A frame in use is never overwritten.
#
# Frame 0 is all zeros, and stands for every page that was never written. The frame freed last is reused first, so the
# file only grows to what was in use at the same time.

GROW_BYTES: Final = 1 << 20

Frames = npt.NDArray[np.uint32]


class Pool:
    """Allocates frames in the file `fd`, at most `frames_max`. The caller closes `fd`. Not thread-safe."""

    def __init__(self, fd: int, page_size: int, frames_max: int, used: int = 0) -> None:
        """Keeps the frames up to `used` that are in the file already."""
        self.fd = fd
        self.page_size = page_size
        self.frames_max = frames_max
        os.ftruncate(fd, (used + 1) * page_size)
        os.ftruncate(fd, frames_max * page_size)  # sparse: only `_grow` takes room
        self.memory = mmap.mmap(fd, frames_max * page_size)
        self.view = memoryview(self.memory)
        self.frames: npt.NDArray[np.uint8] = np.frombuffer(self.memory, dtype=np.uint8).reshape(frames_max, page_size)
        self._free: list[int] = []
        self._taken = bytearray()
        """1 for each frame that is in use."""
        self._grown = 0
        self._grow(1)
        self.frames[0] = 0  # a power failure may have left anything
        self._free.clear()
        self._free.extend(range(self._grown - 1, 0, -1))

    def reserve(self, used: npt.NDArray[np.uint32]) -> None:
        """Marks exactly the frames in `used` as taken, after a restart. Raises ArenaFull, ArenaDamaged."""
        highest = int(used.max(initial=0))
        if highest >= self._grown:
            self._grow(highest + 1 - self._grown)
        owners = np.bincount(used, minlength=self._grown)
        owners[0] = 1
        if owners.max() > 1:
            raise ArenaDamaged(f"the index assigns frame {owners.argmax()} to {owners.max()} pages")
        self._taken = bytearray(owners.astype(np.uint8))
        self._free = np.flatnonzero(owners == 0)[::-1].tolist()

    def content(self, frame: int) -> memoryview:
        """Returns the bytes of a frame, without a copy."""
        return self.view[frame * self.page_size : (frame + 1) * self.page_size]

    def take_one(self) -> int:
        """Takes a free frame. Raises ArenaFull if the file can't grow."""
        if not self._free:
            self._grow(1)
        frame = self._free.pop()
        self._taken[frame] = 1
        return frame

    def take(self, count: int) -> Frames:
        """Takes free frames, in ascending order. Raises ArenaFull, and takes none, if the file can't grow."""
        if count > len(self._free):
            self._grow(count - len(self._free))
        taken = np.array(self._free[len(self._free) - count :], dtype=np.uint32)
        del self._free[len(self._free) - count :]
        taken.sort()
        np.frombuffer(self._taken, dtype=np.uint8)[taken] = 1
        return taken

    def give(self, frames: Sequence[int]) -> None:
        """Frees frames. Ignores frame 0. Raises RuntimeError for one that is free: two pages would come to share it."""
        taken, free = self._taken, self._free
        for frame in filter(None, frames):
            if not taken[frame]:
                raise RuntimeError(f"frame {frame} of the arena is freed twice")
            taken[frame] = 0
            free.append(frame)

    def _grow(self, count: int) -> None:
        """Allocates disk space before it is used. So a full file system raises ArenaFull here, not SIGBUS at the
        first write."""
        step = max(1, GROW_BYTES // self.page_size)
        stop = min(self.frames_max, self._grown + max(count, step))
        if stop - self._grown < count:
            raise ArenaFull(f"{self.frames_max} frames of {self.page_size} bytes are in use")
        start = self._grown
        try:
            os.posix_fallocate(self.fd, start * self.page_size, (stop - start) * self.page_size)
        except OSError as error:
            raise ArenaFull(f"cannot allocate {(stop - start) * self.page_size} more bytes: {error}") from error
        self._grown = stop
        self._taken.extend(bytes(stop - start))
        self._free[:0] = range(stop - 1, start - 1, -1)  # older frames are used first
