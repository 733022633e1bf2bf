"""Models the lifetime of a simulated process, which is running, paused or dead.

All work of a process passes through `Life.run`, which defers it while the process is paused and drops it once the
process is dead. A dead process never runs again; a restart creates a new `Life`. Disk and network operations, called
*effects*, are counted so that a process can be killed between any two of them.
"""

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Any

from lastgood_server.chaos.sim.cluster.clock import NO_NODE, NodeClock, Timeline
from lastgood_server.chaos.sim.disk import PowerCut

Callback = Callable[..., Any]


class Killed(PowerCut):
    """Unwinds the stack of a dead process. It is a BaseException, so that the code under test does not handle it."""


class Life:
    """One simulated process, from its start to its death. `die` must end it when `effects_left` is exhausted."""

    def __init__(self, name: str, timeline: Timeline, clock: NodeClock, die: Callable[[], None]) -> None:
        self.name = name
        self.timeline = timeline
        self.clock = clock
        self.dead = False
        self.paused = False
        self.effects_left: int | None = None  # the number of effects until a scheduled crash, if there is one
        self.loop: asyncio.AbstractEventLoop | None = None
        self._die = die
        self._deferred_calls: deque[tuple[Callback, tuple[Any, ...]]] = deque()

    def effect(self) -> None:
        """Counts an effect that is about to happen. Raises Killed if the process dies first."""
        if self.dead:
            raise Killed(self.name)
        if self.effects_left is not None:
            self.effects_left -= 1
            if self.effects_left < 0:
                self.effects_left = None
                self._die()
                raise Killed(self.name)

    def check(self) -> None:
        """Raises Killed if the process is dead."""
        if self.dead:
            raise Killed(self.name)

    def after(self, delay_s: float, callback: Callback, *args: Any) -> None:
        """Schedules a callback to run in this process after `delay_s` of virtual time."""
        self.timeline.after(delay_s, self.run, callback, *args)

    def run(self, callback: Callback, *args: Any) -> None:
        """Runs a callback in this process. It is deferred if the process is paused, and dropped if it is dead."""
        if self.dead:
            return
        if self.paused:
            self._deferred_calls.append((callback, args))
            return
        timeline = self.timeline
        timeline.running = self.name
        try:
            callback(*args)
        except PowerCut:
            if not self.dead:
                raise
        finally:
            timeline.running = NO_NODE

    def resume(self) -> None:
        """Ends a pause, and runs the deferred work in order."""
        self.paused = False
        deferred_calls = self._deferred_calls
        self._deferred_calls = deque()
        for callback, args in deferred_calls:
            self.timeline.after(0.0, self.run, callback, *args)

    def end(self) -> None:
        self.dead = True
        self._deferred_calls.clear()
