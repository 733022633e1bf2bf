"""Received pages on their way to the disk."""

from __future__ import annotations

from threading import Lock

import numpy as np

from lastgood_server.cluster.transfer.progress_file import (
    ProgressFile,
    ProgressRecord,
    encode_durable,
)
from lastgood_server.cluster.transfer.slot_pool import (
    SlotPool,
)
from lastgood_server.node.checkpoint.store import NoRoom


class FreshPages:
    """Pages that are verified and written to their slots, but not yet durable."""

    def __init__(self, progress: ProgressFile, lock: Lock, syncing: Lock) -> None:
        """`lock`: held for each append to `progress`. `syncing`: held for a whole sync."""
        self._progress = progress
        self._lock = lock
        self._syncing = syncing
        self._waiting: list[tuple[SlotPool, np.ndarray]] = []  # not yet being written to disk
        self._writing: list[tuple[SlotPool, np.ndarray]] = []  # already being written; used under `syncing`
        self.nbytes = 0  # of all these pages

    def add(self, pool: SlotPool, ordinals: np.ndarray) -> None:
        if len(ordinals):
            with self._lock:
                self._waiting.append((pool, ordinals))
                self.nbytes += len(ordinals) * pool.heap.page_size

    def forget(self) -> None:
        self._waiting.clear()
        self._writing.clear()
        self.nbytes = 0

    def write_back(self) -> None:
        """Starts writing received pages to disk, so that the disk is always busy and a sync takes little time. Raises
        OSError."""
        with self._syncing:
            self._start_writing()

    def _start_writing(self) -> None:
        with self._lock:
            fresh, self._waiting = self._waiting, []
        for pool, ordinals in joined_by_pool(fresh).items():
            pool.heap.write_back_slots(pool.slots[ordinals])
        # Only after write-back succeeded: the system reports an error once, and the sync after it would succeed.
        self._writing += fresh

    def sync(self) -> list[int]:
        """Syncs the pages, then appends and syncs the record that lists them. Returns the page sizes that have more
        durable pages now.

        After an OSError the transfer has to stop.
        """
        with self._syncing:  # a second caller finds the pages of the first one durable
            self._start_writing()
            done, self._writing = joined_by_pool(self._writing), []
            for pool in done:
                pool.heap.sync()
            try:
                with self._lock:
                    for pool, ordinals in done.items():
                        self._progress.append(ProgressRecord.DURABLE, *encode_durable(pool.heap.page_size, ordinals))
            except NoRoom:  # these pages are not requested again: tests/unit/cluster/transfer/test_no_room.py
                self._writing = list(done.items())
                raise
            self._progress.sync()
            # A plan may be replacing these columns by longer ones: marks in the old ones would be lost.
            with self._lock:
                for pool, ordinals in done.items():
                    pool.durable[ordinals] = True
                    self.nbytes -= len(ordinals) * pool.heap.page_size
            return [pool.heap.page_size for pool in done]


def joined_by_pool(pages: list[tuple[SlotPool, np.ndarray]]) -> dict[SlotPool, np.ndarray]:
    parts: dict[SlotPool, list[np.ndarray]] = {}
    for pool, ordinals in pages:
        parts.setdefault(pool, []).append(ordinals)
    return {pool: np.concatenate(several) for pool, several in parts.items()}
