"""Acquires, keeps and releases the locks that one client holds in one cluster.

Acquisitions and releases run in background tasks until their outcome is known, even if the caller is cancelled.
Otherwise a live process could keep a lock of which it knows nothing.

All locks with the same `holder_s` share a *lease*, and one heartbeat renews them all. The cluster keeps a lease for at
least `holder_s` after a heartbeat arrives. The holder counts from when it *sent* the last acknowledged one, and gives
up earlier, so neither the distance nor a proxy can make it outlast its lease.
"""

import asyncio
import math
from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from contextvars import Context
from dataclasses import dataclass, field
from typing import Final

from msgspec import UNSET

from lastgood.api.locks import AcquireLock, HoldLock, LeaseState, LockAcquired, LockHolder, ReleaseLock
from lastgood.client.locks.fences import HeldLock
from lastgood.client.updates import Updater, retry_until_known
from lastgood.connection.calls import ClientClosed, none_if_not_found
from lastgood.errors import LastgoodError, Locked, NotFound, UnknownOutcome
from lastgood.process.background import shielded

CALLS_MAX: Final = 256  # leaves room on the connection for heartbeats and saves
HEARTBEAT_S: Final = 0.5
HEARTBEAT_GAP_MIN_S: Final = 0.05
GIVE_UP_MIN_S: Final = 6.0  # longer than an election
CHECK_INTERVAL_S: Final = 0.2
PAUSE_S: Final = 1.0  # an event loop that is this late was paused or blocked, and could not send heartbeats
GRACE_AFTER_PAUSE_S: Final = 2.0
ENDED_REASON: Final = "it was broken, or the cluster considered its holder dead"


def _give_up_s(holder_s: float) -> float:
    return max(GIVE_UP_MIN_S, holder_s * 2 / 3)


@dataclass(eq=False)
class _Lease:
    id: int
    name: str  # that of its first lock
    holder_s: float
    confirmed_s: float  # when the last acknowledged request was sent
    locks: dict[int, HeldLock] = field(default_factory=dict)  # by token
    broken_count: int = 0
    needs_list: bool = False  # whether the next heartbeat must request the cluster's list of the locks
    tasks: tuple[asyncio.Task[None], ...] = ()


class LockKeeper:
    """Sends the requests for the locks of one client. Event loop only."""

    def __init__(self, store: Updater) -> None:
        self._store = store
        self._slots = asyncio.Semaphore(CALLS_MAX)
        self._leases: dict[int, _Lease] = {}
        self._busy_names = Counter[str]()  # the cluster may rightly list these, although `_leases` lacks them
        self._break_count = 0  # how many heartbeats have reported broken locks
        self._is_closed = False

    def close(self) -> None:
        """Ends all blocks. A lock whose block does not end in time is free only after `holder_s`."""
        self._is_closed = True
        cancelled_locks = []
        for lease in list(self._leases.values()):
            for held_lock in lease.locks.values():
                if held_lock.entered_by is asyncio.current_task():
                    held_lock.interrupt = None  # it would interrupt the closing
                elif held_lock.interrupt is not None:
                    cancelled_locks.append(held_lock)
            self._lose(lease, "its client was closed")
        if cancelled_locks:
            self._store.background.start(_wait_until_released(cancelled_locks))

    # ------------------------------------------------------------ acquiring

    async def acquire(self, name: str, holder_s: float) -> HeldLock:
        """Tries once. Raises Locked."""
        await self._slots.acquire()
        acquisition = self._store.background.start(self._acquire(name, holder_s))
        acquisition.add_done_callback(lambda _: self._slots.release())
        try:
            return await shielded(acquisition)
        except asyncio.CancelledError, UnknownOutcome:
            self._store.background.start(self._release_abandoned(acquisition, name, holder_s))
            raise

    async def _release_abandoned(self, acquisition: asyncio.Task[HeldLock], name: str, holder_s: float) -> None:
        try:
            held_lock = await acquisition
        except UnknownOutcome:
            held_lock = await retry_until_known(lambda: self._acquire(name, holder_s), math.inf)
        await self.release(held_lock)

    async def _acquire(self, name: str, holder_s: float) -> HeldLock:
        self._busy_names[name] += 1
        try:
            while True:
                break_count, sent_s = self._break_count, _now()
                acquired = await self._send_acquisition(name, holder_s)
                try:
                    sent_s = await self._renew_if_late(name, acquired.lease, holder_s, sent_s)
                except NotFound:  # the lease has ended before the response arrived
                    continue
                except LastgoodError:
                    self._start_release(name, acquired.token)
                    raise
                if self._is_closed:
                    await self._start_release(name, acquired.token)
                    raise ClientClosed("the client was closed")
                lease = self._leases.get(acquired.lease) or self._start_lease(acquired.lease, name, holder_s, sent_s)
                lease.needs_list |= break_count != self._break_count  # this lock may be among the broken ones
                held_lock = lease.locks[acquired.token] = HeldLock(self._store, name, acquired.token, lease.id)
                lease.confirmed_s = max(lease.confirmed_s, sent_s)
                return held_lock
        finally:
            self._mark_idle([name])

    async def _send_acquisition(self, name: str, holder_s: float) -> LockAcquired:
        """Replaces a lock that an earlier call with an unknown outcome has left to this holder."""
        while True:
            try:
                acquired: LockAcquired = await self._store.ask(
                    AcquireLock(name=name, holder=LockHolder(self._store.holder, holder_s))
                )
            except Locked as error:
                token, lease = error.extra["token"], self._leases.get(error.extra.get("lease", 0))
                is_known = self._busy_names[name] > 1 or (lease is not None and token in lease.locks)
                if "lease" not in error.extra or is_known:
                    raise
                await none_if_not_found(self._store.ask(ReleaseLock(name=name, token=token)))
            else:
                return acquired

    async def _renew_if_late(self, name: str, lease_id: int, holder_s: float, sent_s: float) -> float:
        """Keeps a block from starting on a late response, whose promise has run out. Returns the new `sent_s`."""
        while _now() - sent_s > _give_up_s(holder_s) / 2:
            sent_s = _now()
            await self._store.ask(HoldLock(name=name, lease=lease_id, holder=self._store.holder, broken=0))
        return sent_s

    def _mark_idle(self, names: Iterable[str]) -> None:
        for name in names:
            self._busy_names[name] -= 1
            if not self._busy_names[name]:
                del self._busy_names[name]

    # ------------------------------------------------------------ releasing

    def release(self, held_lock: HeldLock) -> asyncio.Task[bool]:
        """Releases a lock once, even a lost one, which the cluster may still have. False means that it was lost."""
        if held_lock.release is None:
            lease = self._leases.get(held_lock.lease)
            if lease is not None and lease.locks.pop(held_lock.token, None) is not None and not lease.locks:
                self._stop_lease(lease)
            held_lock.release = self._start_release(held_lock.name, held_lock.token)
        return held_lock.release

    def _start_release(self, name: str, token: int) -> asyncio.Task[bool]:
        self._busy_names[name] += 1
        return self._store.background.start(self._release(name, token))

    async def _release(self, name: str, token: int) -> bool:
        attempt_count = 0

        async def send() -> None:
            nonlocal attempt_count
            attempt_count += 1
            async with self._slots:
                await self._store.ask(ReleaseLock(name=name, token=token))

        try:
            await retry_until_known(send, math.inf)
        except NotFound:
            return attempt_count > 1  # an earlier attempt may have released it
        finally:
            self._mark_idle([name])
        return True

    # ------------------------------------------------------------ heartbeats

    def _start_lease(self, lease_id: int, name: str, holder_s: float, sent_s: float) -> _Lease:
        lease = self._leases[lease_id] = _Lease(lease_id, name, holder_s, sent_s)
        duties = self._send_heartbeats(lease), self._give_up_if_cut_off(lease)
        lease.tasks = tuple(asyncio.create_task(duty, context=Context()) for duty in duties)
        return lease

    def _stop_lease(self, lease: _Lease) -> None:
        self._leases.pop(lease.id, None)
        for task in lease.tasks:
            task.cancel()

    def _lose(self, lease: _Lease, reason: str) -> None:
        self._stop_lease(lease)
        for held_lock in lease.locks.values():
            held_lock.mark_lost(reason)

    async def _give_up_if_cut_off(self, lease: _Lease) -> None:
        give_up_s = _give_up_s(lease.holder_s)
        grace_until_s = 0.0
        while (checked_s := _now()) <= max(lease.confirmed_s + give_up_s, grace_until_s):
            await asyncio.sleep(CHECK_INTERVAL_S)
            has_had_grace = grace_until_s >= lease.confirmed_s + give_up_s
            if _now() - checked_s > PAUSE_S and not has_had_grace:
                grace_until_s = _now() + GRACE_AFTER_PAUSE_S
        # A later lock may revive the lease. These must then not count as unknown while their blocks are still ending.
        names = [held_lock.name for held_lock in lease.locks.values()]
        self._busy_names.update(names)
        asyncio.get_running_loop().call_at(lease.confirmed_s + lease.holder_s, self._mark_idle, names)
        self._lose(lease, f"the cluster has not responded for {give_up_s:.1f} s")

    async def _send_heartbeats(self, lease: _Lease) -> None:
        interval_s = min(HEARTBEAT_S, lease.holder_s / 3)
        sent_s = lease.confirmed_s
        with suppress(RuntimeError):  # the process has forked, and the client is the parent's
            while lease.locks:
                await asyncio.sleep(max(HEARTBEAT_GAP_MIN_S, sent_s + interval_s - _now()))
                sent_s = _now()
                try:
                    await self._send_heartbeat(lease)
                except NotFound:
                    self._lose(lease, ENDED_REASON)
                    return
                except LastgoodError:
                    lease.needs_list = True
                else:
                    lease.confirmed_s = max(lease.confirmed_s, sent_s)
            self._stop_lease(lease)

    async def _send_heartbeat(self, lease: _Lease) -> None:
        newest_token = max(lease.locks)
        broken_count = None if lease.needs_list else lease.broken_count
        lease.needs_list = False
        request = HoldLock(name=lease.name, lease=lease.id, holder=self._store.holder, broken=broken_count)
        state: LeaseState = await self._store.ask(request, timeout_s=_give_up_s(lease.holder_s) * 2 / 3)
        if state.locks is not UNSET:
            self._reconcile(lease, state.locks, newest_token)
        if state.broken != lease.broken_count:
            lease.broken_count = state.broken
            self._break_count += 1
            lease.needs_list |= max(lease.locks, default=0) > newest_token
        lease.needs_list |= abs(state.count - len(lease.locks)) > len(self._busy_names)

    def _reconcile(self, lease: _Lease, tokens: dict[str, int], newest_token: int) -> None:
        """Compares the cluster's list with the known locks. Those after `newest_token` may be newer than the list."""
        for token, held_lock in list(lease.locks.items()):
            if token <= newest_token and tokens.get(held_lock.name) != token:
                del lease.locks[token]
                held_lock.mark_lost("it was broken")
        for name, token in tokens.items():
            if token not in lease.locks and name not in self._busy_names:
                self._start_release(name, token)


def _now() -> float:
    return asyncio.get_running_loop().time()


async def _wait_until_released(locks: list[HeldLock]) -> None:
    for held_lock in locks:
        while held_lock.release is None or not held_lock.release.done():
            await asyncio.sleep(HEARTBEAT_GAP_MIN_S)
