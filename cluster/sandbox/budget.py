"""Divides the memory that a node's control group leaves free among the node's sandboxes.

The kernel must never have to enforce the group's limit, because Kubernetes then kills the whole container. Each task
therefore runs with a *grant*, which its process cannot exceed. The need of a task is unknown in advance, so it starts
with part of the free memory, and is restarted with a larger `Share` if that is not enough.

Free swap space counts as free memory. The soft limit, `memory.high`, applies only to large tasks, and only if the
group cannot swap: the kernel would then stall the whole node.

Without a limit, there are no grants and no task waits.
"""

import asyncio
import subprocess
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from enum import Enum, IntEnum, auto
from typing import Final, NamedTuple
from weakref import WeakSet

from lastgood_server.cluster.telemetry.logs import get_log
from lastgood_server.cluster.telemetry.memory_usage import (
    MemoryLimit,
    control_groups,
    free_swap_bytes,
    memory_limits,
    process_memory,
)

# The headroom is never granted. It is for the growth of the node during a task, and for the cached pages of its code.
HEADROOM_BYTES_MIN: Final = 16 << 20
HEADROOM_DIVISOR: Final = 32  # this fraction of the limit is added to the minimum
START_BYTES: Final = 24 << 20  # a process needs about this much before its first task
TASK_BYTES_MIN: Final = 8 << 20
SHORT_TASK_RESERVE_BYTES: Final = START_BYTES + TASK_BYTES_MIN
# The input of a small task. A save of 256 KiB also reads the stored state, whose pages may be half empty.
SMALL_TASK_BYTES_MAX: Final = 1 << 20
WAIT_S_MAX: Final = 20.0
REVIEW_INTERVAL_S: Final = 0.1
LIMITS_CACHE_S: Final = 1.0  # a limit can change while the node is running

_log: Final = get_log("cluster.sandbox")


class Workload(IntEnum):
    """The kind of tasks that a sandbox runs, in the order of their duration."""

    SHORT = auto()  # saves and loads of small states
    LONG = auto()  # saves, loads and diffs of large states
    BACKGROUND = auto()  # searches, queries and undos of repairs


class Share(Enum):
    """How much of the free memory a task is granted, in the order of its attempts."""

    HALF = auto()  # other tasks run concurrently
    MOST = auto()  # enough remains for a short task
    ALL = auto()


class Usage(NamedTuple):
    """The memory of the control group that has the least of it free."""

    limit_bytes: int
    used_bytes: int
    free_swap_bytes: int

    @property
    def headroom_bytes(self) -> int:
        return HEADROOM_BYTES_MIN + self.limit_bytes // HEADROOM_DIVISOR

    @property
    def free_bytes(self) -> int:
        """The memory that may be granted. It is negative if part of the headroom is in use."""
        return self.limit_bytes + self.free_swap_bytes - self.headroom_bytes - self.used_bytes


@dataclass(eq=False)
class Account:
    """What the budget knows about one sandbox. Sizes refer to the private memory of its process."""

    workload: Workload
    bytes_max: int  # no grant exceeds this
    stop: Callable[[], None]  # ends the process, and sets `process` to None
    process: subprocess.Popen[bytes] | None = None
    granted_bytes: int | None = None  # the size to which the process may grow
    has_task: bool = False  # ending the process would interrupt a task
    is_small: bool = False  # the soft limit does not apply to its current or last task
    was_evicted: bool = False  # the budget has killed the process during its task

    @property
    def used_bytes(self) -> int:
        return 0 if self.process is None else process_memory(self.process.pid).private_bytes

    @property
    def is_idle(self) -> bool:
        return self.process is not None and not self.has_task


class _Request(NamedTuple):
    account: Account
    share: Share
    granted: asyncio.Future[bool]


class SandboxBudget:
    """Grants memory to tasks. Use it only on the event loop's thread."""

    def __init__(self, root: str = "/", *, wait_s_max: float = WAIT_S_MAX) -> None:
        """`root` is the directory that contains `proc` and `sys`."""
        self.accounts: WeakSet[Account] = WeakSet()
        self.wait_s_max = wait_s_max
        self._root = root
        self._waiting: list[_Request] = []
        self._limits: list[MemoryLimit] = []
        self._may_swap = False
        self._was_exhausted = False
        self._limits_expire_s = 0.0
        self._review_timer: asyncio.TimerHandle | None = None

    def used_bytes(self) -> int:
        """Returns the private memory of all sandbox processes."""
        return sum(account.used_bytes for account in self.accounts)

    def node_bytes(self) -> int:
        """Returns the private memory of the node, including its sandbox processes."""
        return process_memory().private_bytes + self.used_bytes()

    def limit_bytes(self) -> int | None:
        """Returns the lowest limit of the node's control groups, or None if there is none."""
        return min((limit.nbytes for limit in self._current_limits()), default=None)

    def report_shortage(self, *, is_small: bool) -> str:
        """Logs that a request was refused for lack of memory, and returns the detail of the error."""
        usage = self._usage(self._limits_for(is_small=is_small)) or Usage(0, 0, 0)
        free_bytes = max(0, usage.free_bytes + self.used_bytes())
        _log.warning("sandbox.memory_limit", limit_bytes=usage.limit_bytes, free_bytes=free_bytes)
        return (
            f"the node's memory limit of {usage.limit_bytes >> 20} MiB leaves {free_bytes >> 20} MiB free, "
            "which is too little for this request; raise the limit"
        )

    def check_exhaustion(self) -> bool:
        """Returns whether not even the smallest sandbox fits. Logs a warning when that becomes the case."""
        usage = self._usage(self._limits_for(is_small=True))
        is_exhausted = usage is not None and usage.free_bytes + self.used_bytes() < START_BYTES
        if usage is not None and is_exhausted and not self._was_exhausted:
            _log.warning("sandbox.no_memory", limit_bytes=usage.limit_bytes, used_bytes=usage.used_bytes)
        self._was_exhausted = is_exhausted
        return is_exhausted

    def spare_bytes(self) -> int | None:
        """Returns the memory that would be free without any sandbox, or None if there is no limit."""
        usage = self._usage(self._current_limits())
        return None if usage is None else usage.free_bytes + self.used_bytes()

    def oom_kill_count(self) -> int:
        """Returns a number that increases whenever the kernel kills a process of the group for lack of memory."""
        return sum(group.oom_kill_count() for group in control_groups(self._root))

    async def acquire(self, account: Account, share: Share) -> bool:
        """Waits for a grant, and records it in the account. Returns False if the wait times out.

        The grant may be too small for the task, if no other task holds memory that it could wait for.
        """
        if not self._current_limits():
            return True
        request = _Request(account, share, asyncio.get_running_loop().create_future())
        self._waiting.append(request)
        try:
            self._review()
            if not request.granted.done():
                await asyncio.wait([request.granted], timeout=self.wait_s_max)
            return request.granted.done() and request.granted.result()
        finally:
            if not request.granted.done():
                self._waiting.remove(request)

    def release(self, account: Account) -> None:
        """Ends the account's grant, or its wait for one."""
        account.granted_bytes = None
        for request in [request for request in self._waiting if request.account is account]:
            self._waiting.remove(request)
            request.granted.set_result(False)
        if self._waiting:
            self._review()

    def make_room(self, nbytes: int, *, is_small: bool = False) -> bool:
        """Ends sandbox processes as necessary, so that the node itself can allocate `nbytes`.

        Returns False if the node would come too close to the limit even without any sandbox.
        """
        soft_limits = [limit for limit in self._limits_for(is_small=is_small) if limit.is_soft]
        large_accounts = [account for account in self.accounts if not account.is_small]
        is_within_hard_limits = self._make_room_within(self._limits_for(is_small=True), nbytes, [*self.accounts])
        return is_within_hard_limits and self._make_room_within(soft_limits, nbytes, large_accounts)

    def _make_room_within(self, limits: Iterable[MemoryLimit], nbytes: int, evictable: list[Account]) -> bool:
        usage = self._usage(limits)
        if usage is None:
            return True
        missing_bytes = nbytes - usage.free_bytes - usage.headroom_bytes // 2
        if missing_bytes <= 0:
            return True
        if nbytes and missing_bytes > sum(account.used_bytes for account in evictable):
            return False
        for account in sorted(evictable, key=lambda account: (account.has_task, -account.used_bytes)):
            if missing_bytes > 0 and account.process is not None:
                missing_bytes -= account.used_bytes
                _evict(account, account.process)
        return missing_bytes <= 0

    def _current_limits(self) -> list[MemoryLimit]:
        if time.monotonic() >= self._limits_expire_s:
            limits = memory_limits(self._root)
            self._may_swap = bool(limits) and free_swap_bytes(self._root) > 0
            self._limits = [limit for limit in limits if not (limit.is_soft and self._may_swap)]
            self._limits_expire_s = time.monotonic() + LIMITS_CACHE_S
        return self._limits

    def _limits_for(self, *, is_small: bool) -> list[MemoryLimit]:
        return [limit for limit in self._current_limits() if not (limit.is_soft and is_small)]

    def _usage(self, limits: Iterable[MemoryLimit]) -> Usage | None:
        swap_bytes = free_swap_bytes(self._root) if self._may_swap else 0
        usages = [
            Usage(limit.nbytes, limit.group.unreclaimable_bytes() or self.node_bytes(), swap_bytes) for limit in limits
        ]
        return min(usages, key=lambda usage: usage.free_bytes, default=None)

    def _review(self) -> None:
        """Takes back memory if the node has grown, and admits waiting tasks. It recurs while sandboxes have memory."""
        self.make_room(0)
        is_first = True
        for request in [*self._waiting]:
            if (is_first or self._may_overtake(request.account)) and self._try_grant(request.account, request.share):
                self._waiting.remove(request)
                request.granted.set_result(True)
            else:
                is_first = False
        if self._review_timer is not None:
            self._review_timer.cancel()
        has_processes = any(account.process is not None for account in self.accounts)
        if self._limits and (has_processes or self._running()):
            self._review_timer = asyncio.get_running_loop().call_later(REVIEW_INTERVAL_S, self._review)

    def _running(self) -> list[Account]:
        return [account for account in self.accounts if account.granted_bytes is not None]

    def _may_overtake(self, account: Account) -> bool:
        """Returns whether a slower task is running, for which the earlier requests have to wait in any case."""
        return any(running.workload > account.workload for running in self._running())

    def _try_grant(self, account: Account, share: Share) -> bool:
        """Grants memory and returns True, unless the task has to wait for running ones."""
        is_alone = not self._running()
        if share is not Share.HALF and not is_alone:
            return False
        needed_bytes = TASK_BYTES_MIN + (START_BYTES if account.process is None else 0)
        wanted_bytes = needed_bytes if share is Share.HALF else account.bytes_max
        if account.workload is Workload.BACKGROUND:
            wanted_bytes += self._short_task_bytes()
        available_bytes = self._stop_idle_processes(wanted_bytes, keep=account)
        if available_bytes is None:  # no limit applies to this task
            return True
        if available_bytes < wanted_bytes and not is_alone:
            return False
        left_bytes = {
            Share.HALF: max(available_bytes // 2, self._short_task_bytes()),
            Share.MOST: self._short_task_bytes(),
            Share.ALL: 0,
        }[share]
        growth_bytes = min(available_bytes, max(needed_bytes, available_bytes - left_bytes))
        account.granted_bytes = min(account.bytes_max, account.used_bytes + max(0, growth_bytes))
        account.has_task = True
        return True

    def _short_task_bytes(self) -> int:
        """Returns the memory that must remain available, so that a short task can run without waiting."""
        is_started = any(account.workload is Workload.SHORT and account.is_idle for account in self.accounts)
        return 2 * TASK_BYTES_MIN if is_started else SHORT_TASK_RESERVE_BYTES

    def _stop_idle_processes(self, wanted_bytes: int, *, keep: Account) -> int | None:
        """Stops idle processes until `wanted_bytes` are available, or none is left. Returns the available bytes."""
        idle_accounts = [account for account in self.accounts if account.is_idle and account is not keep]
        idle_accounts.sort(key=lambda account: account.workload)
        while True:
            available_bytes = self.available_bytes(is_small=keep.is_small)
            if available_bytes is None or available_bytes >= wanted_bytes or not idle_accounts:
                return available_bytes
            if available_bytes + self.used_bytes() < START_BYTES:  # It is futile, and small tasks may still run.
                return available_bytes
            idle_accounts.pop().stop()

    def available_bytes(self, *, is_small: bool = False) -> int | None:
        """Returns the free memory that has not been granted, or None if there is no limit."""
        # The processes are measured before the group, so that concurrent growth is counted twice instead of missed.
        unused_bytes = sum(max(0, (account.granted_bytes or 0) - account.used_bytes) for account in self._running())
        usage = self._usage(self._limits_for(is_small=is_small))
        return None if usage is None else usage.free_bytes - unused_bytes


def _evict(account: Account, process: subprocess.Popen[bytes]) -> None:
    if account.has_task:
        account.was_evicted = True
        process.kill()  # the task notices this, and cleans up
        process.wait()
    else:
        account.stop()


NODE_BUDGET: Final = SandboxBudget()
"""The budget of this process. There is only one, because the limit applies to the process and all of its children."""
