"""Extends the local arena with the operations that commits (`link.py`) and reader processes (`leases.py`) need.

Both *hold* (pin) a snapshot while they use it. The frames of a pinned snapshot are not reused, even if the snapshot
leaves the ring. Snapshots and rollbacks are numbered in one sequence, and each page records the number of its last
change.
"""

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
from lastgood.arena.wire import SOCKET, Checksums, page_checksums
from lastgood.process.forks import opening


@dataclass(frozen=True)
class PinnedSnapshot:
    """A snapshot that is pinned for a commit until `end_hold`, with the pages in which the cluster may differ from it.

    `last_change` has the number of the last change of each of `pages`. `mark` is the number of the arena's newest
    change when the snapshot was pinned.
    """

    number: int
    mark: int
    table: Table
    pages: npt.NDArray[np.int64]
    last_change: npt.NDArray[np.uint64]

    def pages_since(self, number: int) -> npt.NDArray[np.int64]:
        """Returns the pages that changed after `number`, which must not precede the arena's position when this was
        pinned.
        """
        return self.pages[self.last_change > np.uint64(number)]


class LinkedArena(LocalArena):
    """An arena whose snapshots can be committed to a cluster and read by other processes."""

    def __init__(self, size: int, settings: Settings, clock: Callable[[], int], *, has_space: bool = False) -> None:
        self._lease_server: LeaseServer | None = None
        super().__init__(size, settings, clock, has_space=has_space)

    # ------------------------------------------------------------ readers

    def serve(self, path: str | None = None) -> LeaseServer:
        """Lets other processes of this user read snapshots (`lastgood.arena.attach`) until the arena is closed.

        `path` is the Unix socket, by default `socket` in the arena's directory. A second call returns the same server.
        Raises ValueError if there is neither a directory nor a path, and OSError if the socket cannot be created.
        """
        if self._closed_reason:
            raise ArenaError(f"this arena is {self._closed_reason}")
        if self._lease_server is None:
            if path is None and self._settings.path is None:
                raise ValueError("an arena that is only in memory needs a path for its socket")
            socket_path = path or os.path.join(self._settings.path or "", SOCKET)
            with opening:
                self._lease_server = LeaseServer(self, socket_path, self._settings.leases_max)
        return self._lease_server

    def close(self) -> None:
        if self._lease_server is not None:
            self._lease_server.close()
        super().close()

    def _forked(self) -> None:
        super()._forked()
        if self._lease_server is not None:
            self._lease_server.abandon()

    @property
    def owner(self) -> int:
        """The random ID of the arena, which persists across restarts."""
        return self._state.owner

    @property
    def mark(self) -> int:
        """The number of the newest change, which is a snapshot or a rollback."""
        return self._state.next_number - 1

    @property
    def position(self) -> Position | None:
        """Newest state that the cluster has confirmed; None before the first commit or load."""
        return self._state.position

    def _snapshot_for_commit(self) -> LocalSnapshot:
        """Returns the newest snapshot, or a new one if anything was written since.

        The next snapshot replaces one that was made for a commit, so commits don't push others out of the ring.
        """
        dirty_pages = self._take_dirty_pages()
        newest = self._history.snapshots[-1]
        self._requeue_dirty_pages(dirty_pages)
        if len(dirty_pages) == 0:
            return newest
        snapshot = self._take_snapshot(None)
        self._commit_snapshot_number = snapshot.number
        return snapshot

    def hold_for_commit(self) -> PinnedSnapshot:
        """Pins a snapshot of the present content until `end_hold`."""
        with self._gate:
            snapshot = self._snapshot_for_commit()
            self._pins.add(snapshot.number, self._history.table.copy())
            last_change, known = self._state.last_change, self._state.position
            pages = np.flatnonzero(last_change > np.uint64(known.number if known is not None else 0)).astype(np.int64)
            table = self._pins.table(snapshot.number)
            return PinnedSnapshot(snapshot.number, self.mark, table, pages, last_change[pages])

    def hold_snapshot(self, which: int | str | None, among: Container[int] | None) -> LocalSnapshot:
        """Pins the snapshot with the number or label `which` until `end_hold`. Raises NoSuchSnapshot.

        If `among` is given, a snapshot whose number is not in it raises LeaseRefused.
        """
        with self._gate.lock:
            if self._closed_reason:
                raise ArenaError(f"this arena is {self._closed_reason}")
            ring_index = self._history.find(which)
            snapshot = self._history.snapshots[ring_index]
            if among is not None and snapshot.number not in among:
                leases_max = self._settings.leases_max
                raise LeaseRefused(f"readers hold {leases_max} different snapshots, which is the limit (leases_max)")
            self._pins.add(snapshot.number, self._history.table_of(ring_index))
            return snapshot

    def held_table(self, number: int) -> Table:
        """Returns the frames of the pages of a pinned snapshot."""
        return self._pins.table(number)

    def held_sums(self, number: int) -> Checksums:
        """Returns the checksums of the pages of a pinned snapshot."""
        return page_checksums(self._pool.frames, self._pins.table(number))

    @property
    def frames_max(self) -> int:
        """Number of frames in the file, used or not."""
        return self._pool.frames_max

    def open_frames(self) -> int:
        """Opens the file of frames for reading. The caller must close the descriptor."""
        return os.open(f"/proc/self/fd/{self._directory.pages_fd}", os.O_RDONLY | os.O_CLOEXEC)

    def end_hold(self, number: int) -> None:
        """Removes one pin of that snapshot."""
        with self._gate.lock:
            unpinned_frames = self._pins.remove(number)
            if not self._closed_reason:
                self._pool.free(unpinned_frames)

    def frames_bytes(self, table: Table, first: int, count: int) -> bytes:
        """Reads pages of a pinned snapshot. Raises ArenaError if the arena is closed: its next owner may overwrite
        the frames."""
        if self._closed_reason:
            raise ArenaError(f"this arena is {self._closed_reason}")
        return self._pool.frames[table[first : first + count]].tobytes()

    def note_committed(self, position: Position) -> None:
        """Records how far the arena is committed. Raises ArenaFull, but a missing record only costs a request after a
        restart.
        """
        with self._gate.lock:
            if position == self._state.position:
                return
            self._state.position = position
            if self._index is not None and not self._closed_reason:
                try:
                    self._index.record_commit(position, self._floor)
                except OSError as error:
                    raise ArenaFull(f"the commit could not be recorded: {error}") from error

    def changes_since(self, number: int) -> npt.NDArray[np.int64]:
        """Returns the pages that may have changed after change `number`, or all pages with content if it is -1."""
        with self._gate.lock:
            return self._changes_since(number)

    def _changes_since(self, number: int) -> npt.NDArray[np.int64]:
        dirty_pages = np.asarray(self._take_dirty_pages(), dtype=np.int64)
        self._requeue_dirty_pages(dirty_pages)
        if number < 0:
            return np.union1d(np.flatnonzero(self._history.table), dirty_pages).astype(np.int64)
        return np.union1d(np.flatnonzero(self._state.last_change > np.uint64(number)), dirty_pages).astype(np.int64)

    def take_over(self, fetched: dict[int, bytes], since: int, position: Position) -> LocalSnapshot | None:
        """Replaces the content with the cluster's state at `position`, and returns a snapshot of it.

        `fetched` maps page numbers to their content in the cluster. If it lacks a page that changed locally after
        change `since`, this returns None and changes nothing. `generation` is odd while the memory is written.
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
            snapshot = self._take_snapshot(None)
            # A write of another thread may have got into the snapshot. The next commit then sends its pages.
            copied_pages = np.flatnonzero(self._state.last_change == np.uint64(snapshot.number)).tolist()
            matches_cluster = all(
                self.frames_bytes(self._history.table, page, 1) == fetched.get(page) for page in copied_pages
            )
            self._state.position = msgspec.structs.replace(
                position, number=snapshot.number if matches_cluster else snapshot.number - 1
            )
            if self._index is not None:
                self._index.record_commit(self._state.position, self._floor)
            return snapshot


# ------------------------------------------------------------------
# Serves readers: a thread grants leases over a Unix socket. A lease ends when its socket closes.
#
# A lease protects a snapshot without a time limit: its frames are not reused. So leases are only granted if there is
# room for the worst case: `leases_max` different snapshots, each as large as the arena, and up to `CONNECTIONS_MAX`
# connections. Other readers are refused, with the limit. The owner never has to wait.

CONNECTIONS_MAX: Final = 256
_CREDENTIALS: Final = struct.Struct("iII")
_CODES_BY_ERROR: Final[dict[type[Exception], str]] = {NoSuchSnapshot: "no_such_snapshot", LeaseRefused: "lease_refused"}


@dataclass
class _Lease:
    """A snapshot that readers use: the descriptor of its table, and the number of readers."""

    fd: int
    reader_count: int = 0


class LeaseServer:
    """Serves the readers of one arena on the socket at `path`. Pages that they have mapped remain valid after
    `close`.
    """

    def __init__(self, arena: LinkedArena, path: str, leases_max: int) -> None:
        """Raises OSError if the socket can't be made. Replaces a socket that a dead owner left behind."""
        self.path = path
        self._owns_path = True
        self._arena = arena
        self._leases_max = leases_max
        self._leases_by_snapshot: dict[int, _Lease] = {}
        self._snapshot_by_reader: dict[socket.socket, int] = {}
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
        return {number: lease.reader_count for number, lease in list(self._leases_by_snapshot.items())}

    def close(self) -> None:
        """Refuses new readers, and ends all leases. Idempotent."""
        if self._wake_write >= 0:
            os.write(self._wake_write, b"x")
            self._thread.join()
            self._close_all()

    def abandon(self) -> None:
        """Closes the descriptors in a forked child. The thread and the name of the socket belong to the parent."""
        self._owns_path = False
        self._close_all()

    def _close_all(self) -> None:
        for reader in list(self._snapshot_by_reader):
            reader.close()
        self._snapshot_by_reader.clear()
        self._listener.close()
        self._selector.close()
        for lease in self._leases_by_snapshot.values():
            os.close(lease.fd)
        self._leases_by_snapshot.clear()
        for fd in (self._wake_read, self._wake_write):
            if fd >= 0:
                os.close(fd)
        self._wake_read = self._wake_write = -1
        if self._owns_path and os.path.exists(self.path):
            os.unlink(self.path)

    # ------------------------------------------------------------ the thread

    def _run(self) -> None:
        """The main loop of the server thread. All of the following methods run on that thread."""
        while True:
            for key, _ in self._selector.select():
                if key.fd == self._wake_read:
                    self._disconnect_all()
                    return
                if key.fileobj is self._listener:
                    self._accept()
                elif isinstance(key.fileobj, socket.socket):
                    self._on_readable(key.fileobj)

    def _accept(self) -> None:
        try:
            reader, _ = self._listener.accept()
        except OSError:
            return  # the reader has left
        reader.setblocking(False)
        if len(self._snapshot_by_reader) >= CONNECTIONS_MAX:
            self._refuse(reader, LeaseRefused(f"{CONNECTIONS_MAX} readers are connected, which is the limit"))
            reader.close()
            return
        credentials = reader.getsockopt(socket.SOL_SOCKET, linux.SO_PEERCRED, _CREDENTIALS.size)
        _pid, uid, _gid = _CREDENTIALS.unpack(credentials)
        if uid not in (0, os.getuid()):
            self._refuse(reader, LeaseRefused(f"the arena belongs to user {os.getuid()}, not user {uid}"))
            reader.close()
            return
        self._snapshot_by_reader[reader] = -1
        self._selector.register(reader, selectors.EVENT_READ)

    def _on_readable(self, reader: socket.socket) -> None:
        """Handles a lease request. The end of the stream, or a second message, ends the connection and its lease."""
        try:
            message = reader.recv(wire.MESSAGE_BYTES_MAX)
        except BlockingIOError:
            return
        except OSError:
            message = b""
        if not message or self._snapshot_by_reader[reader] >= 0:
            self._disconnect(reader)
            return
        try:
            request = wire.decode(message)
            if not isinstance(request, wire.LeaseRequest):
                raise ArenaError("expected a request from the reader, got a response")
            self._grant(reader, request)
        except (ArenaError, OSError) as error:
            self._refuse(reader, error)
            self._disconnect(reader)

    def _grant(self, reader: socket.socket, request: wire.LeaseRequest) -> None:
        arena = self._arena
        snapshot = arena.hold_snapshot(
            request.snapshot, None if len(self._leases_by_snapshot) < self._leases_max else self._leases_by_snapshot
        )
        number = snapshot.number
        try:
            lease = self._leases_by_snapshot.get(number)
            if lease is None:
                fd = wire.create_table_file(arena.held_table(number), arena.held_sums(number))
                lease = self._leases_by_snapshot[number] = _Lease(fd)
            lease.reader_count += 1
        except BaseException:
            arena.end_hold(number)
            raise
        self._snapshot_by_reader[reader] = number
        page_count = arena.size // arena.page_size
        grant = wire.Grant(number, snapshot.label, snapshot.at_ns, arena.page_size, page_count, arena.frames_max)
        frames_fd = arena.open_frames()
        try:
            # The lock belongs to this opened file, which lives as long as the reader's mapping. It shows the next owner
            # that the frames are still read (test_a_new_owner_leaves_old_readers_their_bytes).
            fcntl.flock(frames_fd, fcntl.LOCK_SH)
            descriptors = array.array("i", [frames_fd, lease.fd])
            reader.sendmsg([wire.encode(grant)], [(socket.SOL_SOCKET, socket.SCM_RIGHTS, descriptors)])
        finally:
            os.close(frames_fd)

    def _refuse(self, reader: socket.socket, error: Exception) -> None:
        code = _CODES_BY_ERROR.get(type(error), "arena_error")
        try:
            reader.send(wire.encode(wire.LeaseRefusal(code, str(error)[:1024])))
        except OSError:
            pass  # the reader has left

    def _disconnect(self, reader: socket.socket) -> None:
        number = self._snapshot_by_reader.pop(reader)
        self._selector.unregister(reader)
        reader.close()
        if number >= 0:
            lease = self._leases_by_snapshot[number]
            lease.reader_count -= 1
            if lease.reader_count == 0:
                del self._leases_by_snapshot[number]
                os.close(lease.fd)
            self._arena.end_hold(number)

    def _disconnect_all(self) -> None:
        for reader in list(self._snapshot_by_reader):
            self._disconnect(reader)
