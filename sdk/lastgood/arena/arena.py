"""Arenas for programs: `Arena` (asyncio) and `SyncArena` (blocking)."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

from lastgood.arena.errors import ArenaError
from lastgood.arena.link import ArenaLink, Committed, Loaded
from lastgood.arena.linked import LinkedArena
from lastgood.arena.settings import Settings
from lastgood.space import Space
from lastgood.sync import Space as SyncSpace


class Arena(LinkedArena):
    """Memory whose written pages the kernel reports, with a ring of local snapshots, and a space that it is committed
    to.

        arena = lastgood.Arena(room, size=64 << 20, path="/var/lib/game/arena")
        players = arena.array(0, dtype=PLAYER, count=10_000)  # a NumPy view, no copies
        good = arena.snapshot("v2.3.0")   # local, in microseconds; with a path it survives this process
        await arena.commit()              # the pages touched since the last commit, in one transaction
        arena.rollback(good)              # in place: every view shows the old bytes
        await arena.load()                # what is in the cluster, after somebody rolled back there

    For the settings see `Settings`. Raises ValueError for wrong ones, ArenaBusy if another process owns `path`,
    ArenaDamaged if the files there can't be used, TrackingUnavailable for `tracking="kernel"` if the kernel refuses.
    """

    def __init__(
        self, space: Space | None, size: int, *, clock: Callable[[], int] = time.time_ns, **settings: Any
    ) -> None:
        super().__init__(size, Settings(**settings), clock, has_space=space is not None)
        self.space = space
        try:
            self._link = ArenaLink(self, space) if space is not None else None
        except BaseException:
            self.close()
            raise

    def _linked(self) -> ArenaLink:
        if self._link is None:
            raise ArenaError("this arena is not linked to a space")
        return self._link

    async def commit(self, *, wait: bool = True) -> Committed:
        """Sends the pages that changed since the last commit to the space. When this returns, a majority has them on
        disk.

        Up to 64 MiB are one atomic transaction, more become several. `wait=False` returns at once: the present content
        is sent in the background, with at most one more commit waiting, and the next call raises any error. Raises
        Conflict if another client wrote to the space, StaleEpoch if it was rolled back (nothing happened; call
        `load()`), UnknownOutcome (the next commit finds out by itself), ArenaFull.
        """
        return await self._linked().commit(wait)

    async def flush(self) -> None:
        """Waits until the cluster has everything that was committed. Raises the error that stopped it."""
        await self._linked().flush()

    async def load(self) -> Loaded:
        """Replaces the arena's content by that of the space. Uncommitted changes are lost.

        For a new process, where it reads all pages, and after a StaleEpoch or Conflict, where it reads those that have
        changed. The new content is also a local snapshot. Raises ArenaBusy if other threads keep writing, ArenaError
        if the space is larger than the arena.
        """
        return await self._linked().load()


class SyncArena(LinkedArena):
    """Blocking twin of `Arena`: every method returns when the outcome is known."""

    def __init__(
        self, space: SyncSpace, size: int, *, clock: Callable[[], int] = time.time_ns, **settings: Any
    ) -> None:
        super().__init__(size, Settings(**settings), clock, has_space=True)
        self.space = space
        self._run = space._worker.run

        async def link() -> ArenaLink:
            return ArenaLink(self, space._twin)

        try:
            self._link = self._run(link)
        except BaseException:
            self.close()
            raise

    def commit(self, *, wait: bool = True) -> Committed:
        """See `Arena.commit`."""
        return self._run(lambda: self._link.commit(wait))

    def flush(self) -> None:
        """See `Arena.flush`."""
        self._run(self._link.flush)

    def load(self) -> Loaded:
        """See `Arena.load`."""
        return self._run(self._link.load)
