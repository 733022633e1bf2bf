"""Simulates entries that are slow to apply, like the rollback of a space that is larger than any simulated one."""

from collections.abc import Callable
from functools import partial
from typing import Any, Final

from lastgood_server.chaos.sim.cluster.loop import NodeLoop

SLICE_S: Final = 0.02  # how long each step blocks the event loop


class LongEntry:
    """A job that spends `seconds` of the node's time, and then applies the entry."""

    def __init__(self, loop: NodeLoop, seconds: float, apply: Callable[[], Any]) -> None:
        self._loop = loop
        self._remaining_s = seconds
        self._apply = apply
        self._job: Any = None  # set if the real apply also runs in several steps

    @property
    def waiting(self) -> bool:
        return bool(getattr(self._job, "waiting", False))

    def step(self, budget_ms: float) -> Any:
        """Returns the list of the entry's outcomes, or None if more steps are needed."""
        if self._remaining_s > 0:
            self._remaining_s -= SLICE_S
            self._loop.stall(SLICE_S)
            return None
        if self._job is None:
            outcomes_or_job = self._apply()
            if isinstance(outcomes_or_job, list):
                return outcomes_or_job
            self._job = outcomes_or_job
        return self._job.step(budget_ms)


class LongEntries:
    """Wraps a state machine's apply. Setting `next_s` makes the next entry take that many seconds."""

    def __init__(self, machine: Any, loop: NodeLoop) -> None:
        self.next_s = 0.0
        self._loop = loop
        self._apply = machine.apply
        machine.apply = self._apply_with_delay

    def _apply_with_delay(self, index: int, term: int, raw: bytes) -> Any:
        seconds = self.next_s
        self.next_s = 0.0
        if not seconds:
            return self._apply(index, term, raw)
        return LongEntry(self._loop, seconds, partial(self._apply, index, term, raw))
