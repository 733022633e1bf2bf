"""An asyncio event loop in virtual time, one for each life of a process. The real host code runs on it.

Ready callbacks run in the order in which they were asked for; a tick of the loop runs those that were ready when it
began, as asyncio does. A tick costs a little time, so that code which always asks for another one does not stop the
clock. `stall` makes the loop late: its thread was busy, with a blocking write for instance.
"""

from __future__ import annotations

import asyncio
import contextvars
from asyncio.events import _get_running_loop, _set_running_loop
from collections import deque
from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

import msgspec

from lastgood_server.chaos.sim.cluster.life import Killed, Life

if TYPE_CHECKING:
    from lastgood_server.chaos.sim.cluster.network import SimNetwork

TICK_S: Final = 0.00002
UNWOUND_MAX: Final = 100  # awaits in the finally blocks of one coroutine


class Ready(msgspec.Struct, eq=False):
    """A callback that waits for its turn. As much of asyncio.Handle as is used."""

    callback: Callable[..., Any]
    args: tuple[Any, ...]
    context: contextvars.Context | None
    when_s: float
    gone: bool = False

    def cancel(self) -> None:
        self.gone = True
        self.args = ()

    def cancelled(self) -> bool:
        return self.gone

    def when(self) -> float:
        return self.when_s


class NodeLoop(asyncio.AbstractEventLoop):
    """See the module. Times are those of the node's own clock."""

    def __init__(self, life: Life, network: SimNetwork, timer_s: float = 0.0) -> None:
        """`timer_s`: timers fire only at multiples of it. An idle node then costs a fraction."""
        self.life = life
        self._timer_s = timer_s
        self.network = network
        self.failed: Callable[[BaseException], None] | None = None  # gets unhandled exceptions
        self._ready: deque[Ready] = deque()
        self._tasks: dict[asyncio.Task[Any], None] = {}  # held, so that none goes before its time
        self._timers: dict[int, list[Ready]] = {}  # by the multiple of `timer_s` at which they fire
        self._tick_asked = False
        self._late_until_s = 0.0
        self._timeline = life.timeline
        self._clock = life.clock
        self._run, self._my_tick, self._when_due = life.run, self._tick, self._due

    # ---------------------------------------------------------------- time and ticks
    def time(self) -> float:
        return self._clock.monotonic()

    def call_soon(self, callback: Any, *args: Any, context: Any = None) -> Any:
        handle = Ready(callback, args, context, 0.0)
        self._ready.append(handle)
        if not self._tick_asked:
            self._ask_tick()
        return handle

    call_soon_threadsafe = call_soon

    def call_later(self, delay: float, callback: Any, *args: Any, context: Any = None) -> Any:
        clock = self._clock
        handle = Ready(callback, args, context, clock.monotonic() + delay)
        if self._timer_s and delay > 0.0:
            return self._at_next_timer(handle, delay)
        self._timeline.after(delay / clock.rate if delay > 0.0 else 0.0, self._run, self._when_due, handle)
        return handle

    def _at_next_timer(self, handle: Ready, delay: float) -> Ready:
        number = int(handle.when_s / self._timer_s) + 1
        if number not in self._timers:
            self._timers[number] = []
            late_s = number * self._timer_s - handle.when_s
            self._timeline.after((delay + late_s) / self._clock.rate, self._run, self._all_due, number)
        self._timers[number].append(handle)
        return handle

    def _all_due(self, number: int) -> None:
        self._ready.extend(sorted(self._timers.pop(number), key=Ready.when))
        if not self._tick_asked:
            self._go_on()

    def call_at(self, when: float, callback: Any, *args: Any, context: Any = None) -> Any:
        return self.call_later(when - self.time(), callback, *args, context=context)

    def _due(self, handle: Ready) -> None:
        if not handle.gone:
            self._ready.append(handle)
            if not self._tick_asked:
                self._go_on()

    def _ask_tick(self) -> None:
        self._tick_asked = True
        timeline = self._timeline
        late_s = self._late_until_s - timeline.now
        timeline.after(late_s if late_s > TICK_S else TICK_S, self._run, self._my_tick)

    def stall(self, seconds: float) -> None:
        """The loop's thread is busy for so long."""
        self._late_until_s = max(self._late_until_s, self._timeline.now) + seconds

    def _go_on(self) -> None:
        """The next tick, as the last act of an event: at once where nothing happens before it."""
        timeline = self._timeline
        if self._late_until_s <= timeline.now and not self.life.paused and timeline.leap(TICK_S):
            self._tick()
        else:
            self._ask_tick()

    def _tick(self) -> None:
        timeline, life, ready = self._timeline, self.life, self._ready
        if self._late_until_s > timeline.now + TICK_S:
            self._ask_tick()
            return
        self._tick_asked = True  # the code below sees later `call_soon`s
        _set_running_loop(self)
        try:
            while True:
                for _ in range(len(ready)):
                    handle = ready.popleft()
                    if handle.gone:
                        continue
                    try:
                        if handle.context is not None:
                            handle.context.run(handle.callback, *handle.args)
                        else:
                            handle.callback(*handle.args)
                    except Exception as error:
                        if self.failed is not None and not life.dead:
                            self.failed(error)
                    if life.dead:
                        return
                if not ready or self._late_until_s > timeline.now or life.paused or not timeline.leap(TICK_S):
                    break
        finally:
            _set_running_loop(None)
        self._tick_asked = False
        if ready:
            self._ask_tick()

    # ---------------------------------------------------------------- futures and tasks
    def create_future(self) -> asyncio.Future[Any]:
        return asyncio.Future(loop=self)

    def create_task(self, coro: Any, *, name: str | None = None, context: Any = None) -> asyncio.Task[Any]:
        task = asyncio.Task(coro, loop=self, name=name or "task", context=context)
        self._tasks[task] = None
        task.add_done_callback(self._forget)
        return task

    def _forget(self, task: asyncio.Task[Any]) -> None:
        self._tasks.pop(task, None)

    def end(self) -> None:
        """Unwinds the coroutines of a dead process now, and not at garbage collection."""
        outer_loop = _get_running_loop()
        _set_running_loop(self)  # a `finally` block may start further tasks, which must be unwound as well
        unwound_count = 0
        while new_tasks := list(self._tasks)[unwound_count:]:
            unwound_count += len(new_tasks)
            for task in new_tasks:
                self._unwind(task.get_coro())
        _set_running_loop(outer_loop)
        self._ready.clear()

    def _unwind(self, coro: Any) -> None:
        for _ in range(UNWOUND_MAX):
            try:
                coro.throw(Killed(self.life.name))
            except BaseException:
                break

    def get_debug(self) -> bool:
        return False

    def is_running(self) -> bool:
        return not self.life.dead

    def is_closed(self) -> bool:
        return self.life.dead

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        error = context.get("exception")
        if self.failed is not None and not self.life.dead and isinstance(error, Exception):
            self.failed(error)

    # ---------------------------------------------------------------- network
    async def create_server(self, protocol_factory: Any, host: Any = None, port: Any = None, **options: Any) -> Any:
        return self.network.serve(self, protocol_factory, (host, port))

    async def create_connection(self, protocol_factory: Any, host: Any = None, port: Any = None, **options: Any) -> Any:
        return await self.network.dial(self, protocol_factory, (host, port))
