"""One life of a simulated process, from its start to its end. Its callbacks do nothing afterwards.

All work of a process passes through `Life.run`, which defers it during a pause and drops it after death. Effects (disk,
network) are counted, so that a process can be killed between any two of them.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Any

from lastgood_server.chaos.sim.cluster.clock import NodeClock, Timeline
from lastgood_server.chaos.sim.disk import PowerCut

Act = Callable[..., Any]


class Killed(PowerCut):
    """The process is gone. A BaseException: no handler of the code under test goes on after it."""


class Life:
    """`die` is called when the last allowed effect is done; it must end the life."""

    def __init__(self, name: str, timeline: Timeline, clock: NodeClock, die: Callable[[], None]) -> None:
        self.name = name
        self.timeline = timeline
        self.clock = clock
        self.dead = False
        self.paused = False
        self.effects_left: int | None = None
        self.loop: asyncio.AbstractEventLoop | None = None
        self._die = die
        self._waiting: deque[tuple[Act, tuple[Any, ...]]] = deque()

    def effect(self) -> None:
        """Before each effect. Raises Killed instead when the process dies there."""
        if self.dead:
            raise Killed(self.name)
        if self.effects_left is not None:
            self.effects_left -= 1
            if self.effects_left < 0:
                self.effects_left = None
                self._die()
                raise Killed(self.name)

    def check(self) -> None:
        """Raises Killed when the process is gone."""
        if self.dead:
            raise Killed(self.name)

    def after(self, delay_s: float, act: Act, *args: Any) -> None:
        """`act` in the process, in `delay_s` of virtual time."""
        self.timeline.after(delay_s, self.run, act, *args)

    def run(self, act: Act, *args: Any) -> None:
        """`act` in the process, now; when it goes on if it is paused; never if it is dead."""
        if self.dead:
            return
        if self.paused:
            self._waiting.append((act, args))
            return
        timeline = self.timeline
        timeline.running = self.name
        try:
            act(*args)
        except PowerCut:
            if not self.dead:
                raise
        finally:
            timeline.running = "-"

    def resume(self) -> None:
        """Ends a pause, and runs the deferred work in order."""
        self.paused = False
        waiting, self._waiting = self._waiting, deque()
        for act, args in waiting:
            self.timeline.after(0.0, self.run, act, *args)

    def end(self) -> None:
        self.dead = True
        self._waiting.clear()
