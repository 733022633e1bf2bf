"""Takes checkpoints, which are durable images of the state machine at one log index, while writes continue.

Only one checkpoint runs at a time. Recovery relies on the order of its three phases:

1. The event loop freezes the state, which only takes references.
2. A worker thread hashes the state, syncs the heaps and the undo log, and commits one LMDB transaction.
3. The event loop releases the slots and undo segments of the previous checkpoint, and lets the journal be compacted.

Whenever the power fails, the newest committed checkpoint therefore refers only to unmodified slots and to undo records
that still exist.

An *install* uses the same phases to replace the state with one that a snapshot transfer has received.
"""

from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from typing import Any, Final

import msgspec

from lastgood_server.node.checkpoint.ballast import Ballast
from lastgood_server.node.checkpoint.content_digest import ContentDigest
from lastgood_server.node.checkpoint.row_index import CheckpointPlan, RowIndex
from lastgood_server.node.checkpoint.rows import STATE, U64_PAIR, WINDOW, WindowRow, decode, verify_and_strip_checksum
from lastgood_server.node.checkpoint.store import CheckpointBackend, CheckpointDiskFull, Row, no_fault
from lastgood_server.node.machine import StateMachine
from lastgood_server.node.state.image import Base, FrozenState
from lastgood_server.node.state.packed import AnyImage, Packed
from lastgood_server.node.state.packed_batches import stored_images
from lastgood_server.node.state.registry import Registry
from lastgood_server.node.undo.compaction import UndoCompactor
from lastgood_server.node.undo.record import stored_pieces
from lastgood_server.wal.checks import FailStop, invariant
from lastgood_server.wal.undo_log import OFFSET_BITS, UndoLog, UndoSyncJob

Task = Callable[[], None]

INLINE_FREE_SPACES_MAX: Final = 1_000  # freeing more spaces would block the event loop, so a thread does it


@dataclass
class Storage:
    """The persistent storage of one state machine, as returned by `recovery.open_storage`.

    `base` identifies the newest durable checkpoint. `recovered_state` holds its state until a machine has taken it
    over.
    """

    store: CheckpointBackend
    undo: UndoLog
    ballast: Ballast  # the emergency reserve of disk space
    row_index: RowIndex
    base: Base | None
    recovered_state: FrozenState | None
    incarnation_row: Row | None = None  # identifies the data directory to which the checkpoint file belongs


class CheckpointRun:
    """A checkpoint, or an install, that is in progress."""

    def __init__(
        self, frozen: FrozenState, base: Base, undo_sync_job: UndoSyncJob, dead_segments: list[int], started_ms: float
    ) -> None:
        self.frozen = frozen
        self.base = base  # the log position and digest that identify this checkpoint
        self.mark = undo_sync_job  # the undo log must be synced up to its `tail` before the commit
        self.dead_segments = dead_segments  # undo segments that can be dropped after the commit
        self.started_ms = started_ms
        # The worker thread sets these two, and the checkpointer adopts them after the commit.
        self.row_index: RowIndex | None = None
        self.content_digest: ContentDigest | None = None
        self.rewrites_file = False  # whether all rows are written to a new file


class InstallRun(CheckpointRun):
    """The installation of another node's state. `commit_install` builds the new registry and compactor."""

    registry: Registry
    compactor: UndoCompactor


class Checkpointer:
    """Takes the checkpoints of one state machine. Its methods run on the event loop unless noted otherwise.

    `submit` runs a task on a worker thread, and `post` runs one on the event loop. `on_durable(base, seconds)` is
    called after each checkpoint, when the journal may be compacted up to `base.index`. `on_fatal` receives errors that
    must stop the process. `fault` is called with the name of each step, so that tests can inject failures.

    `term_at(index)` returns the term of a journal entry, or None if the journal does not know it.
    """

    def __init__(
        self,
        *,
        machine: StateMachine,
        storage: Storage,
        term_at: Callable[[int], int | None],
        submit: Callable[[Task], object],
        post: Callable[[Task], object],
        monotonic_ms: Callable[[], float],
        on_durable: Callable[[Base, float], None],
        on_fatal: Callable[[BaseException], None],
        fault: Callable[[str], None] = no_fault,
    ) -> None:
        self.machine = machine
        self.storage = storage
        self.running = False  # whether a checkpoint, an install or a read of rows has exclusive use of the store
        self.failures = 0  # the number of checkpoints that have failed on a full disk since startup
        self._term_at = term_at
        self._submit = submit
        self._post = post
        self._monotonic_ms = monotonic_ms
        self._on_durable = on_durable
        self._on_fatal = on_fatal
        self._fault = fault
        self._content_digest = ContentDigest(
            storage.recovered_state.space_digests.copy() if storage.recovered_state is not None else None
        )
        # Holds superseded space images, so that their slots are not reused while the durable checkpoint needs them.
        self._needed: list[object] = []
        storage.recovered_state = None
        undo_index = machine.registry.undo_index
        blobs = ((blob_no, blob.pieces) for blob_no, blob in undo_index.blobs.items())
        self._compactor = UndoCompactor(storage.undo, blobs, undo_index.next_blob_no)
        self._dead_segments: set[int] = set()  # undo segments to drop
        self._last_run_failed = False
        self.needs_rewrite = False  # set if stored rows are corrupt, so that the next checkpoint writes a new file

    @property
    def base(self) -> Base | None:
        """The newest durable checkpoint."""
        return self.storage.base

    # ------------------------------------------------------------ taking checkpoints

    def start(self) -> bool:
        """Starts a checkpoint. Returns False if one is running or nothing has been applied since the last one.

        This must not be called while an entry is partly applied. The checkpoint ends by calling `on_durable` or, on a
        full disk, by incrementing `failures`.
        """
        index = self.machine.applied_index
        base = self.storage.base
        is_up_to_date = base is not None and base.index >= index and not self.needs_rewrite
        if self.running or index == 0 or is_up_to_date:
            return False
        prev_term = self._term_at(index - 1) if index > 1 else 0
        invariant(prev_term is not None, "the journal must retain the entry before the last applied one", index=index)
        started_ms = self._monotonic_ms()
        self._compactor.compact(self.machine.registry.undo_index)
        frozen = self.machine.freeze()
        self._needed += frozen.replaced  # the images that this freeze has superseded
        frozen.replaced.clear()
        if self.needs_full_state:
            frozen = self.machine.freeze(whole=True)
        undo = self.storage.undo
        base = Base(index, frozen.meta.applied_term, index - 1, prev_term or 0, b"")  # the worker computes the digest
        dead_segments = [segment for segment in undo.dead_segments() if segment not in self._dead_segments]
        run = CheckpointRun(frozen, base, undo.prepare_sync(), dead_segments, started_ms)
        run.rewrites_file = self.needs_rewrite
        self.needs_rewrite = False
        self.running = True
        self._submit(lambda: self._work(run))
        return True

    def _work(self, run: CheckpointRun) -> None:
        """Writes the checkpoint on the worker thread, and posts exactly one outcome to the event loop."""
        try:
            self._make_durable(run)
        except CheckpointDiskFull:
            self._post(lambda: self._on_disk_full(run))
        except BaseException as error:
            fatal_error = error  # Python unbinds `error` before the callback runs
            self._post(lambda: self._on_fatal(fatal_error))
        else:
            self._post(lambda: self._finish(run))

    def _make_durable(self, run: CheckpointRun, *, replace: bool = False) -> None:
        """Hashes, syncs and commits the state of `run`. With `replace`, all previously stored rows are discarded."""
        self._fault("frozen")
        storage = self.storage
        content_digest = run.content_digest = ContentDigest() if replace else self._content_digest
        digest = content_digest.compute(run.frozen)
        if not run.base.digest:  # an install already has the digest from its sender
            run.base = msgspec.structs.replace(run.base, digest=digest)
        self._fault("hashed")
        try:
            heaps = self.machine.registry.heaps
            heaps.write_back()
            heaps.sync()
        except OSError as error:
            raise FailStop("the heaps cannot be made durable", error=str(error)) from error
        self._fault("heaps synced")
        storage.undo.sync(run.mark)
        self._fault("undo synced")
        replace = replace or run.rewrites_file
        row_index = RowIndex(storage.row_index.next_leaf_id) if replace else storage.row_index
        plan = CheckpointPlan(
            row_index, run.frozen, content_digest.packed_digests, self._read_window_columns, replace=replace
        )
        self._commit(plan, run)
        plan.apply_to_row_index()
        run.row_index = row_index

    def _commit(self, plan: CheckpointPlan, run: CheckpointRun) -> None:
        store = self.storage.store
        ballast = self.storage.ballast
        write = store.rewrite_file if run.rewrites_file else store.write

        def get_changes() -> Iterator[tuple[str, Iterable[Row] | None]]:
            yield from plan.tables(run.base, run.mark.tail)
            if run.rewrites_file and self.storage.incarnation_row is not None:
                yield STATE, [self.storage.incarnation_row]

        try:
            write(get_changes)
        except CheckpointDiskFull:
            if not ballast.held_bytes:
                raise
            ballast.release()  # the reserve exists for this case, because a checkpoint frees more space than it uses
            write(get_changes)
        ballast.refill()

    def _read_window_columns(self, uid: int, first_lvc: int) -> tuple[bytes, ...]:
        store = self.storage.store
        key = U64_PAIR.pack(uid, first_lvc)
        row = store.get(WINDOW, key)
        invariant(row is not None, "a chunk in the row index must have a stored row", uid=uid, start=first_lvc)
        columns: tuple[bytes, ...] = decode(
            verify_and_strip_checksum(store.path, WINDOW, key, row or b""), WindowRow, store.path
        ).columns
        return columns

    def _finish(self, run: CheckpointRun) -> None:
        """Releases the previous checkpoint. This must not happen before the new one is committed."""
        storage = self.storage
        storage.base = run.base
        storage.undo.durable_tail = run.mark.tail
        old_images = self._needed
        self._needed = []
        self._free_in_thread_if_large(old_images, len(old_images))
        del old_images
        storage.row_index = run.row_index or storage.row_index
        self._content_digest = run.content_digest or self._content_digest
        self._last_run_failed = False
        self.running = False
        self._dead_segments.update(run.dead_segments)
        self.drop_dead_undo_segments()
        self._fault("released")
        self._on_durable(run.base, (self._monotonic_ms() - run.started_ms) / 1000)

    def compact_undo_log(self) -> None:
        """Compacts the undo log between checkpoints. This must not be called while an entry is partly applied."""
        self._compactor.compact_if_large(self.machine.registry.undo_index)

    def drop_dead_undo_segments(self) -> None:
        """Drops undo segments that no checkpoint needs, unless a reader or the archive needs them."""
        if self._dead_segments and (unused_ids := self.storage.undo.select_unreferenced(self._dead_segments)):
            self.storage.undo.drop(sorted(unused_ids))
            self._compactor.forget(unused_ids)
            self._dead_segments -= unused_ids

    def drop_undo_since(self, tail: int) -> None:
        """Drops the dead undo segments that a failed install has created after the log position `tail`.

        No checkpoint may have started since the log ended at `tail`.
        """
        # The high bits of a position are its segment ID, so the shift gives the start of the segment.
        self._dead_segments.update(
            segment_id for segment_id in self.storage.undo.dead_segments() if segment_id << OFFSET_BITS >= tail
        )
        self.drop_dead_undo_segments()

    def _free_in_thread_if_large(self, last_references: list[Any], space_count: int) -> None:
        """Lets a worker thread free many spaces. A few are simply freed when the caller discards the list."""
        if space_count > INLINE_FREE_SPACES_MAX:
            self._submit(last_references.clear)

    @property
    def needs_full_state(self) -> bool:
        """Whether the next checkpoint must write the entire state instead of only the changes."""
        return self._last_run_failed or self.needs_rewrite

    def begin_read(self) -> bool:
        """Prevents checkpoints until `end_read`, so that rows can be read. Returns False if one is running."""
        if self.running:
            return False
        self.running = True
        return True

    def end_read(self) -> None:
        self.running = False

    def _on_disk_full(self, run: CheckpointRun) -> None:
        """Abandons a checkpoint. The next one must write the entire state, because freezing reset change tracking."""
        self._last_run_failed = True
        self.needs_rewrite = self.needs_rewrite or run.rewrites_file
        self.running = False
        self.failures += 1

    # ------------------------------------------------------------ installs

    def begin_install(self, frozen: FrozenState, *, prev_index: int, prev_term: int, digest: bytes) -> InstallRun:
        """Starts to install another node's state, whose pages and undo records are already in this node's files.

        Pass the result to `commit_install` on a worker thread, and then to `finish_install` on the event loop.

        `prev_index` and `prev_term` identify the entry before the state's last one. `digest` is its content digest.
        """
        invariant(not self.running, "only one checkpoint may run at a time")
        invariant(frozen.whole, "an installed state must be complete", index=frozen.meta.applied_index)
        self.running = True
        for page_size in {_page_size(image) for image in stored_images(frozen.spaces).values()}:
            self.machine.registry.heaps.get(page_size)
        base = Base(frozen.meta.applied_index, frozen.meta.applied_term, prev_index, prev_term, digest)
        return InstallRun(frozen, base, self.storage.undo.prepare_sync(), [], self._monotonic_ms())

    def commit_install(self, run: InstallRun) -> None:
        """Commits the received state as the newest checkpoint, on a worker thread.

        On CheckpointDiskFull, nothing has changed.

        No entry may be applied until `finish_install`. After a crash, the node restarts with the new state if the
        commit has completed, and with the old state otherwise.
        """
        self._make_durable(run, replace=True)
        if run.content_digest is not None:
            run.frozen.space_digests.update(run.content_digest.packed_digests)
        run.compactor = UndoCompactor(self.storage.undo, run.frozen.blobs.items(), run.frozen.meta.next_blob_number)
        run.registry = self.machine.rebuild(run.frozen)

    def finish_install(self, run: InstallRun) -> None:
        """Switches the machine to the installed state, and releases the old state."""
        old_registry_holder = [self.machine.registry]  # a list, which a worker can clear to free the registry
        self.machine.replace(run.frozen, run.registry)
        self._free_in_thread_if_large(old_registry_holder, len(old_registry_holder[0].by_uid))
        self.storage.undo.set_live_records(
            piece for pieces in run.frozen.blobs.values() for piece in stored_pieces(pieces)
        )
        run.dead_segments = self.storage.undo.dead_segments()
        self._compactor = run.compactor
        self._finish(run)

    def abort_install(self) -> None:
        """Continues with the old state after `commit_install` has found the disk full."""
        self.running = False


def _page_size(image: AnyImage) -> int:
    return image.heap.page_size if isinstance(image, Packed) else image.meta.page_size
