"""Makes checkpoints of this node for others: freezes the state on the thread that applies the log, and encodes it in
another.

A sent checkpoint is the state at the last applied index, frozen when a receiver asks. All of it is committed, so it is
as good as the newest durable checkpoint, and saves the receiver the entries in between. Further receivers get the same
one as long as a transfer uses it.
"""

from __future__ import annotations

import os
import tempfile
import weakref
from collections.abc import Callable, Sequence
from functools import partial
from typing import Final

import numpy as np

from lastgood_server.cluster.telemetry.logs import get_log
from lastgood_server.cluster.threads import REAL_THREADS, Threads
from lastgood_server.cluster.transfer.local_pages import PinnedPages
from lastgood_server.cluster.transfer.manifest import (
    CHUNK_BYTES,
    CHUNK_ROW,
    LEAF_ROW,
    META,
    PAGE_SHIFTS,
    UNDO,
    LeafEntries,
    Manifest,
    build_manifest,
    chunk_digest,
    entries_of,
)
from lastgood_server.cluster.transfer.state_wire import LeafBook, encode_state
from lastgood_server.cluster.transfer.undo_chunks import UndoChunk, encode_refs, read_pieces, undo_chunks
from lastgood_server.cluster.transfer.wire import OnLoop
from lastgood_server.node.checkpoint.checkpointer import ContentDigest
from lastgood_server.node.machine import StateMachine
from lastgood_server.node.pages.heap import RottenSlot
from lastgood_server.node.pages.page_table import Leaf
from lastgood_server.node.state.image import FrozenState
from lastgood_server.node.undo.record import Pieces
from lastgood_server.wal.checks import Corrupt, invariant

# ------------------------------------------------------------------
# Stores the chunks of a checkpoint that is being sent, in a file without a name.

PAGE_BYTES_MIN: Final = 1 << min(PAGE_SHIFTS)


class SpoolFile:
    """File without a name, which disappears with the process. Any thread may read while one writes.

    Uses a bare descriptor: a file object in a reference cycle could be collected before its owner, with a warning.
    """

    def __init__(self, folder: str) -> None:
        self._fd = -1
        try:
            self._fd = os.open(folder, os.O_TMPFILE | os.O_RDWR | os.O_CLOEXEC, 0o600)
        except OSError:  # not supported by every file system
            self._fd, path = tempfile.mkstemp(prefix="spool-", dir=folder)
            os.unlink(path)

    def write_at(self, raw: bytes, offset: int) -> None:
        invariant(self._fd >= 0, "a spool is written while it is open", offset=offset)
        rest = memoryview(raw)
        while rest:
            written = os.pwrite(self._fd, rest, offset)
            rest, offset = rest[written:], offset + written

    def read_at(self, nbytes: int, offset: int) -> bytes:
        invariant(self._fd >= 0, "a spool is read while it is open", offset=offset)
        return os.pread(self._fd, nbytes, offset)

    def close(self) -> None:
        """Frees the disk space. May be called again."""
        fd, self._fd = self._fd, -1
        if fd >= 0:
            os.close(fd)


def spool_in(folder: str) -> Callable[[], SpoolFile]:
    return partial(SpoolFile, folder)


class Spool:
    """Chunks of one checkpoint in an unnamed file, so that a large undo window does not stay in memory."""

    def __init__(self, file: SpoolFile) -> None:
        self._file = file  # open as long as the checkpoint is in use
        self._places: list[tuple[int, int]] = []
        self._pages: dict[int, tuple[int, list[int]]] = {}  # chunk -> page size, offsets of whole pages
        self._end = 0
        self.rows = bytearray()

    def add_meta(self, raw: bytes) -> None:
        for at in range(0, len(raw), CHUNK_BYTES):
            self._write(META, raw[at : at + CHUNK_BYTES])

    def add_undo(self, chunk: UndoChunk) -> None:
        """Adds undo records, in order and after the meta chunks."""
        if chunk.pages:
            self._pages[len(self._places)] = chunk.page_size, chunk.pages
        self._write(UNDO, chunk.raw)

    def _write(self, purpose: int, raw: bytes) -> None:
        self._file.write_at(raw, self._end)
        self._places.append((self._end, len(raw)))
        self._end += len(raw)
        row = np.zeros((), CHUNK_ROW)
        row["digest"] = np.frombuffer(chunk_digest(raw), np.uint8)
        row["raw_bytes"], row["purpose"] = len(raw), purpose
        self.rows += row.tobytes()

    def close(self) -> None:
        self._file.close()

    __del__ = close

    def read(self, number: int) -> bytes:
        offset, nbytes = self._places[number]
        return self._file.read_at(nbytes, offset)

    def refs(self, number: int) -> bytes:
        """Returns a chunk with digests in place of its whole pages: the receiver may have some of them. Any thread."""
        return encode_refs(self.read(number), *self._pages.get(number, (PAGE_BYTES_MIN, [])))


# ------------------------------------------------------------------
# Makes checkpoints, and chooses one to send.

log = get_log("cluster.transfer")

TRIES_MAX: Final = 5
BUSY_RETRY_S: Final = 0.01


class PinnedCheckpoint:
    """Checkpoint that is being sent. `leaves[i]` is the leaf with id i of `manifest`."""

    def __init__(
        self, manifest: Manifest, leaves: Sequence[Leaf], chunks: Spool, threads: Threads = REAL_THREADS
    ) -> None:
        self.manifest = manifest
        self.chunks = chunks
        self.pages = PinnedPages(manifest.index, leaves, threads)
        self._leaves = leaves

    def entries(self, leaf_id: int) -> LeafEntries:
        return entries_of(self._leaves[leaf_id])


class _Served:
    """Weak reference to the last checkpoint, for further receivers while a transfer still uses it."""

    def __init__(self) -> None:
        self.checkpoint: Callable[[], PinnedCheckpoint | None] = lambda: None


class StateSource:
    """Makes and shares the checkpoints that this node sends. `term_at`: terms in the journal, on the thread that
    applies it."""

    def __init__(
        self,
        *,
        machine: StateMachine,
        on_loop: OnLoop,
        term_at: Callable[[int], int | None],
        open_spool: Callable[[], SpoolFile],
        threads: Threads = REAL_THREADS,
        is_invalid: Callable[[], bool] = lambda: False,
    ) -> None:
        """`open_spool` makes a file without a name, for data that is too large for memory. `is_invalid`: the state is
        known to be wrong."""
        self._machine = machine
        self._on_loop = on_loop
        self._term_at = term_at
        self._open_spool = open_spool
        self._threads = threads
        self._lock = threads.lock()
        self._is_invalid = is_invalid
        self._served = _Served()
        self.steps = 0  # grows while a checkpoint is being made, which shows progress to waiting receivers

    def _step(self) -> None:
        self.steps += 1

    def choose(self, index_min: int) -> PinnedCheckpoint | None:
        """Returns a checkpoint of at least `index_min` or None. Blocks: not for the loop."""
        with self._lock:
            if self._is_invalid():
                return None
            served = self._served
            pinned = served.checkpoint()
            if pinned is not None and pinned.manifest.index >= index_min:
                return pinned
            for attempt in range(TRIES_MAX):
                try:
                    pinned = self._make(index_min)
                    break
                except (Corrupt, RottenSlot) as error:
                    # An undo segment may have been copied forward and dropped since the freeze, so a new one is tried.
                    log.warning("transfer.source_failed", attempt=attempt, reason=str(error))
            else:
                return None
            if self._is_invalid() or served is not self._served:  # may have changed meanwhile
                return None
            if pinned is not None:
                served.checkpoint = weakref.ref(pinned)
            return pinned

    def forget(self) -> None:
        """Stops sharing earlier checkpoints with new receivers. Runs on the loop, so it must not take the lock: its
        holder may wait for the loop."""
        self._served = _Served()

    def _make(self, index_min: int) -> PinnedCheckpoint | None:
        if self._machine.applied_index < max(index_min, 1):
            return None
        frozen, prev_term = self._freeze()
        try:
            spool = Spool(self._open_spool())
            try:
                return self._encode(frozen, prev_term, spool)
            except BaseException:
                spool.close()
                raise
        finally:
            self._on_loop(self._end_reading)

    def _encode(self, frozen: FrozenState, prev_term: int, spool: Spool) -> PinnedCheckpoint:
        meta, book = frozen.meta, LeafBook(self._step)
        spool.add_meta(encode_state(frozen, book))
        for chunk in undo_chunks(frozen, self._read_pieces):
            spool.add_undo(chunk)
        manifest = build_manifest(
            index=meta.applied_index,
            term=meta.applied_term,
            prev_index=meta.applied_index - 1,
            prev_term=prev_term,
            content=ContentDigest().of(frozen),
            leaves=np.frombuffer(b"".join(book.rows), LEAF_ROW),
            chunks=np.frombuffer(bytes(spool.rows), CHUNK_ROW),
        )
        return PinnedCheckpoint(manifest, book.leaves, spool, self._threads)

    def _freeze(self) -> tuple[FrozenState, int]:
        while True:
            found: tuple[FrozenState, int] | None = self._on_loop(self._freeze_some)
            if found is not None:
                return found
            if self._machine.busy:
                self._threads.event().wait(BUSY_RETRY_S)
            else:
                self._step()

    def _freeze_some(self) -> tuple[FrozenState, int] | None:
        """Freezes the state, on the thread that applies the log. Returns None if more preparation is needed, or an
        entry is half applied. The state's undo records are kept until `_end_reading`, however much is written.
        """
        machine = self._machine
        if machine.busy or machine.prepare_freeze(whole=True):
            return None
        index = machine.applied_index
        prev_term = self._term_at(index - 1) if index > 1 else 0
        invariant(prev_term is not None, "the journal keeps the entry before the last applied one", index=index)
        frozen = machine.freeze(whole=True)
        machine.registry.book.log.readers += 1
        return frozen, prev_term or 0

    def _end_reading(self) -> None:
        self._machine.registry.book.log.readers -= 1

    def _read_pieces(self, wanted: list[tuple[int, Pieces]]) -> dict[int, bytes]:
        self._step()
        return read_pieces(self._machine, self._on_loop, wanted)
