"""Decides which steps of a request may be refused when a queue is full, and which must wait.

A request can take thousands of *steps*, such as long reads, each of which needs a slot. If a full queue could refuse
every step, a crowd would make all long requests fail halfway. A queue therefore refuses only the first step that a
request brings to it. Later steps wait for a limited time, and hold no slot of that queue meanwhile.

Each request also belongs to a *lane*. Lanes have separate queues for long reads (reading/slicer.py), so that no number
of ordinary reads can refuse or hold up a report, and no number of reports can do so to a rollback.

The state is a context variable. The service starts each request in an empty context, and the tasks that the request
creates inherit it. It must not be used in callbacks, which may run in the context of another request.
"""

from contextvars import ContextVar
from dataclasses import dataclass, field
from enum import Enum, auto


class Lane(Enum):
    ORDINARY = auto()
    REPORTS = auto()  # lists of changes, the history of the cluster, and dry runs
    ROLLBACKS = auto()


@dataclass(slots=True)
class Admission:
    """Records which queues have accepted one request."""

    lane: Lane = Lane.ORDINARY
    _is_admitted_everywhere: bool = False
    _entered_queues: set[object] = field(default_factory=set)

    def try_enter(self, queue: object, *, is_full: bool) -> bool:
        """Returns whether a step may wait in a queue. If it may, so may all later steps of the request."""
        if is_full and not self._is_admitted_everywhere and queue not in self._entered_queues:
            return False
        self._entered_queues.add(queue)
        return True

    def admit_everywhere(self) -> None:
        """Lets all further steps wait. Only for a request that has committed, or that another limit has accepted."""
        self._is_admitted_everywhere = True


_CURRENT: ContextVar[Admission] = ContextVar("admission")


def begin_request(lane: Lane) -> None:
    """Assigns the current task's request to a lane. Call it before the request's first step."""
    _CURRENT.set(Admission(lane))


def current_admission() -> Admission:
    """Returns the state of the current task's request."""
    if _CURRENT.get(None) is None:
        begin_request(Lane.ORDINARY)
    return _CURRENT.get()
