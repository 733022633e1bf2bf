"""The context managers that `Store.lock` returns. They wait for a lock, and end their block if it is lost."""

import asyncio
import math
import os
import threading
from contextlib import suppress
from types import TracebackType
from typing import Final, Protocol

from lastgood.api.locks import GetLock
from lastgood.client.locks.fences import HeldLock, enter_block, find_enclosing_lock, leave_block
from lastgood.client.locks.keeper import ENDED_REASON, LockKeeper
from lastgood.client.protocols import Client
from lastgood.client.space import Space, SyncSpace
from lastgood.client.updates import Updater
from lastgood.errors import LastgoodError, Locked, LockLost, NoAnswer, Refused, Unavailable
from lastgood.process.blocking import Blocking, Worker, attribute, blocking

POLL_S: Final = 10.0
RETRY_DELAY_S: Final = 0.2


class _Store(Client, Updater, Protocol):
    """The part of `Store` that this module uses."""

    _lock_keeper: LockKeeper

    async def home(self, space: str) -> _Store: ...
    async def space(self, name: str, *, create: bool = ...) -> Space: ...


class Lock:
    """`async with store.lock("match:17") as lock`: see `Store.lock`.

    >>> async with store.lock("match:17") as lock:
    ...     match = await lock.space(create=True)
    ...     lock.name, lock.token > 0, lock.lost
    ('match:17', True, False)
    """

    def __init__(self, store: _Store, name: str, timeout_s: float | None, holder_s: float) -> None:
        if timeout_s is not None and not timeout_s >= 0:
            raise ValueError(f"timeout must be None or at least 0 seconds, but got {timeout_s!r}")
        self.name = name
        self._store = store
        self._timeout_s = math.inf if timeout_s is None else timeout_s
        self._holder_s = holder_s
        self._held: HeldLock | None = None
        self._is_entered = False
        self._cancel_scope: asyncio.Timeout | None = None
        self._pid = os.getpid()

    def __repr__(self) -> str:
        return f"<lastgood.Lock {self.name}>"

    @property
    def _acquired(self) -> HeldLock:
        if self._held is None:
            raise RuntimeError("enter the lock first: `with store.lock(name) as lock`")
        return self._held

    @property
    def token(self) -> int:
        """A number that is higher for each later holder. Other systems can use it to refuse a former one."""
        return self._acquired.token

    @property
    def lost(self) -> bool:
        """Whether the lock is known to be lost."""
        return self._acquired.lost_reason is not None

    async def space(self, *, create: bool = False) -> Space:
        """Returns a handle to the space of this name. In any task or thread, it writes only while the lock is held."""
        held_lock = self._acquired

        async def open_fenced() -> Space:
            enter_block(held_lock)
            return await self._store.space(self.name, create=create)

        handle = await asyncio.create_task(open_fenced())  # a task has its own context
        handle._held_lock = held_lock
        return handle

    def _begin(self, caller: object) -> None:
        """Refuses the uses that could never succeed. `caller` is the task or thread that enters the block."""
        outer = find_enclosing_lock(self._store, self.name)
        if outer is not None and outer.entered_by is caller and outer.release is None and outer.lost_reason is None:
            raise Locked(f"the caller already holds the lock {self.name!r}, and locks are not reentrant")
        if self._is_entered:
            raise RuntimeError("this object is in use; call store.lock() for each block")
        self._is_entered = True
        self._held = None
        self._pid = os.getpid()

    async def _acquire(self) -> None:
        end_s = asyncio.get_running_loop().time() + self._timeout_s
        self._store = await self._store.home(self.name)
        while self._held is None:
            try:
                self._held = await self._store._lock_keeper.acquire(self.name, self._holder_s)
            except Locked as error:
                if not await self._wait_until_free(error.extra["token"], end_s):
                    raise

    async def _wait_until_free(self, token: int, end_s: float) -> bool:
        """Waits through outages. Waiting never acquires, because a node may still answer a cancelled poll."""
        while token and (remaining_s := end_s - asyncio.get_running_loop().time()) > 0:
            wait_ms = math.ceil(1000 * min(remaining_s, POLL_S, self._store.timing.timeout_s / 2))
            try:
                token = (await self._store.ask(GetLock(name=self.name, index=token, wait=f"{wait_ms}ms"))).token
            except (Unavailable, NoAnswer, Refused) as error:
                if isinstance(error, Refused) and not error.retryable:
                    raise
                await asyncio.sleep(RETRY_DELAY_S)
        return not token

    async def _release(self, held_lock: HeldLock) -> None:
        """Waits for the release for a limited time, after which it continues in the background."""
        release = self._store._lock_keeper.release(held_lock)
        if held_lock.lost_reason is None:
            await asyncio.wait([release], timeout=self._store.timing.unreachable_s)
            if release.done() and not release.cancelled() and release.exception() is None and not release.result():
                held_lock.mark_lost(ENDED_REASON)

    def _end(self, caller: object, error: BaseException | None) -> HeldLock:
        held_lock = self._acquired
        # A generator that yields within the block, or a task that leaves the lock to another, passes the block on to
        # tasks that have nothing to do with it.
        held_lock.has_tasks = not isinstance(error, GeneratorExit) and held_lock.entered_by is caller
        held_lock.interrupt = held_lock.entered_by = None
        leave_block(held_lock)
        self._is_entered = False
        return held_lock

    async def __aenter__(self) -> Lock:
        self._begin(asyncio.current_task())
        try:
            await self._acquire()
            held_lock = self._acquired
            if held_lock.lost_reason is not None:
                await self._release(held_lock)
                raise held_lock.lost_error()
        except BaseException:
            self._is_entered = False
            raise
        cancel_scope = self._cancel_scope = await asyncio.timeout(None).__aenter__()
        held_lock.interrupt = lambda: cancel_scope.reschedule(0)
        held_lock.entered_by = asyncio.current_task()
        enter_block(held_lock)
        return self

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        if (cancel_scope := self._cancel_scope) is None:
            raise RuntimeError("enter the lock first")
        if isinstance(error, GeneratorExit):  # nothing can be awaited, and the event loop may have ended
            held_lock = self._end(None, error)
            with suppress(RuntimeError):
                cancel_scope.reschedule(None)
            with suppress(RuntimeError):
                asyncio.get_running_loop()
                self._store._lock_keeper.release(held_lock)
            return
        held_lock = self._end(asyncio.current_task(), error)
        try:
            await cancel_scope.__aexit__(kind, error, trace)
        except TimeoutError:  # only the loss has cancelled the block
            error = None
        if os.getpid() == self._pid:  # a forked child must not release its parent's lock
            await self._release(held_lock)
            _raise_if_lost(held_lock, error)


def _raise_if_lost(held_lock: HeldLock, error: BaseException | None) -> None:
    """Replaces the outcome of a block, unless the program is being stopped."""
    if held_lock.lost_reason is not None and isinstance(error, Exception | None) and not isinstance(error, LockLost):
        raise held_lock.lost_error() from error


class SyncLock(Blocking):
    """`with store.lock("match:17") as lock`: see `lastgood.Store.lock`.

    The block is not interrupted if the lock is lost, so check `lost`. LockLost is raised at its end.

    >>> with sync_store.lock("match:18", timeout=5) as lock:
    ...     match = lock.space(create=True)
    ...     lock.name, lock.token > 0, lock.lost
    ('match:18', True, False)
    """

    _wrapped: Lock
    name: str = attribute("name")
    token: int = attribute("token")
    lost: bool = attribute("lost")
    space = blocking(Lock.space, SyncSpace)

    def __init__(self, worker: Worker, lock: Lock) -> None:
        self._worker = worker
        self._wrapped = lock

    def __enter__(self) -> SyncLock:
        lock = self._wrapped
        lock._begin(threading.current_thread())
        try:
            self._worker.run(lock._acquire)
            lock._acquired.entered_by = threading.current_thread()
            enter_block(lock._acquired)
            return self
        except BaseException as error:
            lock._is_entered = False
            if not isinstance(error, LastgoodError):
                self._release_in_background()  # Ctrl-C or a signal handler may have interrupted a successful call
            raise

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        lock = self._wrapped
        try:
            held_lock = lock._end(threading.current_thread(), error)
            with suppress(RuntimeError):  # the client is closed, or belongs to the parent of this process
                self._worker.run(lambda: lock._release(held_lock))
        except BaseException:  # the call was interrupted, possibly before the release had started
            self._release_in_background()
            raise
        _raise_if_lost(held_lock, error)

    def _release_in_background(self) -> None:
        lock = self._wrapped

        async def release() -> None:
            if lock._held is not None and not lock._is_entered:
                await lock._release(lock._held)

        lock._is_entered = False
        with suppress(RuntimeError):  # the client is closed
            self._worker.start(release)
