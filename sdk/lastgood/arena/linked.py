"""Extends the local arena with the operations that commits (`link.py`) and reader processes (`leases.py`) need.

Both *hold* (pin) a snapshot while they use it. The frames of a pinned snapshot are not reused, even if the snapshot
leaves the ring. Snapshots and rollbacks are numbered in one sequence, and each page records the number of its last
change.

See `history.py` for frames, tables and the ring. The names of the public methods and their arguments are part of the
released interface.
"""

import os
from collections.abc import Callable, Container
from dataclasses import dataclass

import msgspec
import numpy as np
import numpy.typing as npt

from lastgood.arena.errors import ArenaError, ArenaFull, LeaseRefused
from lastgood.arena.history import FrameTable, LocalSnapshot
from lastgood.arena.index import CommitPosition
from lastgood.arena.leases import LeaseServer
from lastgood.arena.local import LocalArena
from lastgood.arena.settings import Settings
from lastgood.arena.wire import SOCKET_FILE_NAME, Checksums, page_checksums
from lastgood.process.forks import fork_lock


@dataclass(frozen=True)
class PinnedSnapshot:
    """A snapshot that is pinned for a commit until `end_hold`, with the pages in which the cluster may differ from it.

    `last_change` has the number of the last change of each of `pages`. `change_number` is the number of the arena's
    newest change when the snapshot was pinned.
    """

    number: int
    change_number: int
    table: FrameTable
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
            socket_path = path or os.path.join(self._settings.path or "", SOCKET_FILE_NAME)
            with fork_lock:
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
        return self._state.arena_id

    @property
    def mark(self) -> int:
        """The number of the newest change, which is a snapshot or a rollback."""
        return self._state.next_number - 1

    @property
    def position(self) -> CommitPosition | None:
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
            last_change = self._state.last_change
            position = self._state.position
            committed_number = position.number if position is not None else 0
            pages = np.flatnonzero(last_change > np.uint64(committed_number)).astype(np.int64)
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

    def held_table(self, number: int) -> FrameTable:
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

    def frames_bytes(self, table: FrameTable, first: int, count: int) -> bytes:
        """Reads pages of a pinned snapshot. Raises ArenaError if the arena is closed: its next owner may overwrite
        the frames."""
        if self._closed_reason:
            raise ArenaError(f"this arena is {self._closed_reason}")
        return self._pool.frames[table[first : first + count]].tobytes()

    def note_committed(self, position: CommitPosition) -> None:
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

    def take_over(self, fetched: dict[int, bytes], since: int, position: CommitPosition) -> LocalSnapshot | None:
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
                # Writing an identical page would create a needless before-image.
                if self._mapping[page * size : (page + 1) * size] != content:
                    self.memory[page * size : (page + 1) * size] = content
            self.generation += 1
            snapshot = self._take_snapshot(None)
            # If the snapshot includes a concurrent write, it counts as uncommitted, so the next commit sends its pages.
            copied_pages = np.flatnonzero(self._state.last_change == np.uint64(snapshot.number)).tolist()
            matches_cluster = all(
                self.frames_bytes(self._history.table, page, 1) == fetched.get(page) for page in copied_pages
            )
            committed_number = snapshot.number if matches_cluster else snapshot.number - 1
            self._state.position = msgspec.structs.replace(position, number=committed_number)
            if self._index is not None:
                self._index.record_commit(self._state.position, self._floor)
            return snapshot
