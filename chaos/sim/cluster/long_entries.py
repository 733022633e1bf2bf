"""Entries that take long to apply, as a rollback of a large space does. The simulation's data are too small for it."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from lastgood_server.chaos.sim.cluster.loop import NodeLoop

SLICE_S: Final = 0.02  # for which a step keeps the loop busy


class LongEntry:
    """A job that spends `seconds` of the node's time, and then applies the entry."""

    def __init__(self, loop: NodeLoop, seconds: float, apply: Callable[[], Any]) -> None:
        self._loop, self._left_s, self._apply = loop, seconds, apply
        self._job: Any = None  # if the entry is a job of its own

    @property
    def waiting(self) -> bool:
        return bool(getattr(self._job, "waiting", False))

    def step(self, budget_ms: float) -> Any:
        if self._left_s > 0:
            self._left_s -= SLICE_S
            self._loop.stall(SLICE_S)
            return None
        if self._job is None:
            result = self._apply()
            if isinstance(result, list):
                return result
            self._job = result
        return self._job.step(budget_ms)


class LongEntries:
    """Makes the next entry of one process long, once `next_s` is set."""

    def __init__(self, machine: Any, loop: NodeLoop) -> None:
        self.next_s = 0.0
        self._loop, self._apply = loop, machine.apply
        machine.apply = self._begin

    def _begin(self, index: int, term: int, raw: bytes) -> Any:
        seconds, self.next_s = self.next_s, 0.0
        if not seconds:
            return self._apply(index, term, raw)
        return LongEntry(self._loop, seconds, partial(self._apply, index, term, raw))
