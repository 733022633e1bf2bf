"""Arena that the cluster and readers copy from: snapshots that are pinned while in use, and the changes since one."""

from __future__ import annotations

import array
import fcntl
import os
import selectors
import socket
import struct
import threading
from collections.abc import Callable, Container
from dataclasses import dataclass
from typing import Final

import msgspec
import numpy as np
import numpy.typing as npt

from lastgood import linux
from lastgood.arena import wire
from lastgood.arena.errors import ArenaError, ArenaFull, LeaseRefused, NoSuchSnapshot
from lastgood.arena.history import LocalSnapshot, Table
from lastgood.arena.index import Position
from lastgood.arena.local import LocalArena
from lastgood.arena.settings import Settings
from lastgood.arena.wire import SOCKET, Sums, page_sums
from lastgood.process.forks import opening


@dataclass(frozen=True)
class HeldRanges:
    """A pinned snapshot, with the pages in which the cluster may differ from it. It stays until `end_hold`.

    `moved`: for each of `pages` the number at which it last changed. `mark`: see `LinkedArena.mark`.
    """

    number: int
    mark: int
    table: Table
    pages: npt.NDArray[np.int64]
    moved: npt.NDArray[np.uint64]

    def pages_since(self, number: int) -> npt.NDArray[np.int64]:
        """Returns the pages that changed after `number`, which must not be older than what the cluster had at that
        time."""
        return self.pages[self.moved > np.uint64(number)]


class LinkedArena(LocalArena):
    """Arena whose snapshots others can read."""

    def __init__(self, size: int, settings: Settings, clock: Callable[[], int], *, has_space: bool = False) -> None:
        self._leases: Leases | None = None
        super().__init__(size, settings, clock, has_space=has_space)

    # ------------------------------------------------------------ readers

    def serve(self, path: str | None = None) -> Leases:
        """Lets other processes of this user read snapshots (`lastgood.arena.attach`), until the arena is closed.

        `path`: of the Unix socket, by default `socket` in the arena's folder. A second call returns the same object.
        Raises ValueError if there is neither a folder nor a path, OSError if the socket can't be made.
        """
        if self._closed:
            raise ArenaError(f"this arena is {self._closed}")
        if self._leases is None:
            if path is None and self._settings.path is None:
                raise ValueError("an arena that is only in memory needs a path for its socket")
            where = path or os.path.join(self._settings.path or "", SOCKET)
            with opening:
                self._leases = Leases(self, where, self._settings.leases_max)
        return self._leases

    def close(self) -> None:
        if self._leases is not None:
            self._leases.close()
        super().close()

    def _forked(self) -> None:
        super()._forked()
        if self._leases is not None:
            self._leases.abandon()

    @property
    def owner(self) -> int:
        """Random number of the arena, drawn when it was made. Stays the same after a restart."""
        return self._state.owner

    @property
    def mark(self) -> int:
        """Number of the newest change. All pages last changed at this number or before."""
        return self._state.next_number - 1

    @property
    def position(self) -> Position | None:
        """Newest state that the cluster has confirmed; None before the first commit or load."""
        return self._state.position

    def _take_for_commit(self) -> LocalSnapshot:
        """Returns the newest snapshot, or a new one if anything was written since.

        The next snapshot replaces one that was made for a commit, so commits don't push others out of the ring.
        """
        written = self._written()
        newest = self._history.snapshots[-1]
        self._carry(written)
        if len(written) == 0:
            return newest
        taken = self._take(None)
        self._passing = taken.number
        return taken

    def hold_for_commit(self) -> HeldRanges:
        """Pins a snapshot of the present content until `end_hold`."""
        with self._gate:
            taken = self._take_for_commit()
            self._holds.add(taken.number, self._history.table.copy())
            changed, known = self._state.changed, self._state.position
            pages = np.flatnonzero(changed > np.uint64(known.number if known is not None else 0)).astype(np.int64)
            table = self._holds.table(taken.number)
            return HeldRanges(taken.number, self.mark, table, pages, changed[pages])

    def hold_snapshot(self, which: int | str | None, among: Container[int] | None) -> LocalSnapshot:
        """Pins a snapshot of the ring until `end_hold`. `among`: allow only these numbers.

        Raises NoSuchSnapshot, LeaseRefused.
        """
        with self._gate.lock:
            if self._closed:
                raise ArenaError(f"this arena is {self._closed}")
            place = self._history.find(which)
            taken = self._history.snapshots[place]
            if among is not None and taken.number not in among:
                leases = self._settings.leases_max
                raise LeaseRefused(f"readers hold {leases} different snapshots, which is the limit (leases_max)")
            self._holds.add(taken.number, self._history.table_of(place))
            return taken

    def held_table(self, number: int) -> Table:
        """Returns the frames of the pages of a pinned snapshot."""
        return self._holds.table(number)

    def held_sums(self, number: int) -> Sums:
        """Returns the checksums of the pages of a pinned snapshot."""
        return page_sums(self._pool.frames, self._holds.table(number))

    @property
    def frames_max(self) -> int:
        """Number of frames in the file, used or not."""
        return self._pool.frames_max

    def open_frames(self) -> int:
        """Opens the file of frames for reading. The caller must close the descriptor."""
        return os.open(f"/proc/self/fd/{self._folder.pages}", os.O_RDONLY | os.O_CLOEXEC)

    def end_hold(self, number: int) -> None:
        """Removes one pin of that snapshot."""
        with self._gate.lock:
            free = self._holds.end(number)
            if not self._closed:
                self._pool.give(free)

    def frames_bytes(self, table: Table, first: int, count: int) -> bytes:
        """Reads pages of a pinned snapshot. Raises ArenaError if the arena is closed: its next owner may overwrite
        the frames."""
        if self._closed:
            raise ArenaError(f"this arena is {self._closed}")
        return self._pool.frames[table[first : first + count]].tobytes()

    def note_committed(self, position: Position) -> None:
        """Notes the state that the cluster has. If that can't be recorded, the only cost is a request after a
        restart."""
        with self._gate.lock:
            if position == self._state.position:
                return
            self._state.position = position
            if self._index is not None and not self._closed:
                try:
                    self._index.committed(position, self._floor)
                except OSError as error:
                    raise ArenaFull(f"the commit could not be recorded: {error}") from error

    def changes_since(self, number: int) -> npt.NDArray[np.int64]:
        """Returns the pages that have, or may have, changed after `number`. For -1 all pages with content."""
        with self._gate.lock:
            return self._changes_since(number)

    def _changes_since(self, number: int) -> npt.NDArray[np.int64]:
        written = np.asarray(self._written(), dtype=np.int64)
        self._carry(written)
        if number < 0:
            return np.union1d(np.flatnonzero(self._history.table), written).astype(np.int64)
        return np.union1d(np.flatnonzero(self._state.changed > np.uint64(number)), written).astype(np.int64)

    def take_over(self, fetched: dict[int, bytes], since: int, position: Position) -> LocalSnapshot | None:
        """Replaces the content by that of the cluster. `fetched` has all pages that differ from snapshot `since`.

        Returns None, and changes nothing, if another page was written meanwhile. `generation` is odd while this writes.
        """
        with self._gate:
            if not all(page in fetched for page in self._changes_since(since).tolist()):
                return None
            self.generation += 1
            size = self.page_size
            for page, content in fetched.items():
                if self._mapping[page * size : (page + 1) * size] != content:  # or it would need a before-image
                    self.memory[page * size : (page + 1) * size] = content
            self.generation += 1
            taken = self._take(None)
            # A write of another thread may have got into the snapshot. The next commit then sends its pages.
            copied = np.flatnonzero(self._state.changed == np.uint64(taken.number)).tolist()
            pure = all(self.frames_bytes(self._history.table, page, 1) == fetched.get(page) for page in copied)
            self._state.position = msgspec.structs.replace(position, number=taken.number if pure else taken.number - 1)
            if self._index is not None:
                self._index.committed(self._state.position, self._floor)
            return taken


# ------------------------------------------------------------------
# Serves readers: a thread grants leases over a Unix socket. A lease ends when its socket closes.
#
# A lease protects a snapshot without a time limit: its frames are not reused. So leases are only granted if there is
# room for the worst case: `leases_max` different snapshots, each as large as the arena, and up to `CONNECTIONS_MAX`
# connections. Other readers are refused, with the limit. The owner never has to wait.

CONNECTIONS_MAX: Final = 256
_CREDENTIALS: Final = struct.Struct("iII")
_CODES: Final[dict[type[Exception], str]] = {NoSuchSnapshot: "no_such_snapshot", LeaseRefused: "lease_refused"}


@dataclass
class _Granted:
    """A snapshot that readers use: the descriptor of its table, and the number of readers."""

    fd: int
    readers: int = 0


class Leases:
    """Serves the readers of one arena on the socket at `path`. `close()` ends it; mapped pages stay valid for the
    readers."""

    def __init__(self, arena: LinkedArena, path: str, leases_max: int) -> None:
        """Raises OSError if the socket can't be made. Replaces a socket that a dead owner left behind."""
        self.path = path
        self._path_is_ours = True
        self._arena = arena
        self._leases_max = leases_max
        self._granted: dict[int, _Granted] = {}
        self._holding: dict[socket.socket, int] = {}
        self._selector = selectors.DefaultSelector()
        self._listener = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        self._listener.setblocking(False)
        self._wake_read, self._wake_write = os.pipe()
        os.set_blocking(self._wake_read, False)
        os.set_blocking(self._wake_write, False)
        try:
            if os.path.exists(path):
                os.unlink(path)
            self._listener.bind(path)
            os.chmod(path, 0o600)
            self._listener.listen(64)
        except BaseException:
            self._close_all()
            raise
        self._selector.register(self._listener, selectors.EVENT_READ)
        self._selector.register(self._wake_read, selectors.EVENT_READ)
        self._thread = threading.Thread(target=self._run, name="lastgood-arena-readers", daemon=True)
        self._thread.start()

    def holders(self) -> dict[int, int]:
        """Returns the number of connections for each leased snapshot."""
        return {number: granted.readers for number, granted in list(self._granted.items())}

    def close(self) -> None:
        """Refuses new readers, and ends all leases. Idempotent."""
        if self._wake_write >= 0:
            os.write(self._wake_write, b"x")
            self._thread.join()
            self._close_all()

    def abandon(self) -> None:
        """Closes the descriptors in a forked child. The thread and the name of the socket belong to the parent."""
        self._path_is_ours = False
        self._close_all()

    def _close_all(self) -> None:
        for reader in list(self._holding):
            reader.close()
        self._holding.clear()
        self._listener.close()
        self._selector.close()
        for granted in self._granted.values():
            os.close(granted.fd)
        self._granted.clear()
        for fd in (self._wake_read, self._wake_write):
            if fd >= 0:
                os.close(fd)
        self._wake_read = self._wake_write = -1
        if self._path_is_ours and os.path.exists(self.path):
            os.unlink(self.path)

    # ------------------------------------------------------------ the thread

    def _run(self) -> None:
        while True:
            for key, _ in self._selector.select():
                if key.fd == self._wake_read:
                    self._end_all()
                    return
                if key.fileobj is self._listener:
                    self._accept()
                elif isinstance(key.fileobj, socket.socket):
                    self._hear(key.fileobj)

    def _accept(self) -> None:
        try:
            reader, _ = self._listener.accept()
        except OSError:
            return  # the reader has left
        reader.setblocking(False)
        if len(self._holding) >= CONNECTIONS_MAX:
            self._refuse(reader, LeaseRefused(f"{CONNECTIONS_MAX} readers are connected, which is the limit"))
            reader.close()
            return
        credentials = reader.getsockopt(socket.SOL_SOCKET, linux.SO_PEERCRED, _CREDENTIALS.size)
        _pid, uid, _gid = _CREDENTIALS.unpack(credentials)
        if uid not in (0, os.getuid()):
            self._refuse(reader, LeaseRefused(f"the arena belongs to user {os.getuid()}, not user {uid}"))
            reader.close()
            return
        self._holding[reader] = -1
        self._selector.register(reader, selectors.EVENT_READ)

    def _hear(self, reader: socket.socket) -> None:
        """Handles a message of a reader: its request for a lease, or the end of the connection, which ends the
        lease."""
        try:
            message = reader.recv(wire.MESSAGE_BYTES_MAX)
        except BlockingIOError:
            return
        except OSError:
            message = b""
        if not message or self._holding[reader] >= 0:
            self._drop(reader)
            return
        try:
            asked = wire.decode(message)
            if not isinstance(asked, wire.Ask):
                raise ArenaError("expected a request from the reader, got a response")
            self._grant(reader, asked)
        except (ArenaError, OSError) as error:
            self._refuse(reader, error)
            self._drop(reader)

    def _grant(self, reader: socket.socket, asked: wire.Ask) -> None:
        arena = self._arena
        taken = arena.hold_snapshot(asked.snapshot, None if len(self._granted) < self._leases_max else self._granted)
        number = taken.number
        try:
            granted = self._granted.get(number)
            if granted is None:
                fd = wire.make_table(arena.held_table(number), arena.held_sums(number))
                granted = self._granted[number] = _Granted(fd)
            granted.readers += 1
        except BaseException:
            arena.end_hold(number)
            raise
        self._holding[reader] = number
        pages = arena.size // arena.page_size
        grant = wire.Grant(number, taken.label, taken.at_ns, arena.page_size, pages, arena.frames_max)
        frames = arena.open_frames()
        try:
            # The lock belongs to this opened file, which lives as long as the reader's mapping. It shows the next owner
            # that the frames are still read (test_a_new_owner_leaves_old_readers_their_bytes).
            fcntl.flock(frames, fcntl.LOCK_SH)
            descriptors = array.array("i", [frames, granted.fd])
            reader.sendmsg([wire.encode(grant)], [(socket.SOL_SOCKET, socket.SCM_RIGHTS, descriptors)])
        finally:
            os.close(frames)

    def _refuse(self, reader: socket.socket, error: Exception) -> None:
        code = _CODES.get(type(error), "arena_error")
        try:
            reader.send(wire.encode(wire.LeaseRefusal(code, str(error)[:1024])))
        except OSError:
            pass  # the reader has left

    def _drop(self, reader: socket.socket) -> None:
        number = self._holding.pop(reader)
        self._selector.unregister(reader)
        reader.close()
        if number >= 0:
            granted = self._granted[number]
            granted.readers -= 1
            if granted.readers == 0:
                del self._granted[number]
                os.close(granted.fd)
            self._arena.end_hold(number)

    def _end_all(self) -> None:
        for reader in list(self._holding):
            self._drop(reader)
