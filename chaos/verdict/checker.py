"""A linearizability checker: Wing and Gong's backtracking search, with Lowe's memoization.

It searches for a sequential order of the operations that explains every response under a `Model`. Each operation takes
effect at one instant between its call and its return. An operation with an unknown outcome takes effect at any instant
after its call, or never. The verdict is `ok` if such an order exists, `violation` if none exists, and `unknown` if the
step limit was reached. An unknown verdict never counts as a pass.

The search is exponential in the number of unknown outcomes. To prune it, a model can give each operation a *ceiling*,
the highest version at which it can take effect. An order that exceeds the ceiling of a pending operation is abandoned
immediately.

An `Op` with an unknown outcome has `outcome == "info"`, as in Jepsen.
"""

from collections.abc import Hashable, Sequence
from dataclasses import dataclass
from typing import Any, Literal, Protocol

from lastgood_server.chaos.verdict.history import Op

STEPS_MAX = 2_000_000


class Model(Protocol):
    """The sequential specification of an object. Its states are hashable, and equal states must behave identically."""

    def step(self, state: Any, op: Op) -> Hashable | None:
        """Returns the state after `op`, or None if `op` cannot have had its outcome in `state`."""

    def version(self, state: Any) -> int:
        """Returns a number that no operation decreases."""

    def ceiling(self, op: Op) -> int | None:
        """Returns the highest version at which an operation with a known outcome can take effect, or None for any."""


@dataclass(frozen=True)
class Verdict:
    """The result of a search.

    `order` is the order that explains the history, or else the longest partial order. `stuck` contains the operations
    that could not be placed after it.
    """

    verdict: Literal["ok", "violation", "unknown"]
    steps: int
    order: tuple[Op, ...] = ()
    stuck: tuple[Op, ...] = ()

    @property
    def ok(self) -> bool:
        return self.verdict == "ok"


class _Event:
    """The call or the return of an operation with a known outcome, in a doubly linked list ordered by time."""

    __slots__ = ("index", "next", "prev", "return_event")

    def __init__(self, index: int) -> None:
        self.index = index
        self.return_event: _Event | None = None  # set for a call, and None for a return
        self.prev: _Event | None = None
        self.next: _Event | None = None


class _Search:
    """The state of one search.

    `_stack` holds the operations that have been *placed* in the order so far, and `_state` is their result. The event
    list holds exactly the *pending* operations: those with a known outcome that are not placed. An operation can be
    placed next only if it was called before the first return in that list.
    """

    def __init__(self, ops: Sequence[Op], model: Model, initial: Hashable, steps_max: int) -> None:
        self._ops = ops
        self._model = model
        self._steps_max = steps_max
        self._state = initial
        self._placed_mask = 0  # bit i is set if operation i is placed
        self._pending_count = sum(1 for op in ops if op.outcome != "info")
        self._head = _link_events(ops)
        self._unknown_indexes = [index for index, op in enumerate(ops) if op.outcome == "info"]
        self._unknown_indexes.sort(key=lambda index: ops[index].called)
        ceilings = [(model.ceiling(op), index) for index, op in enumerate(ops) if op.outcome != "info"]
        self._ceilings = sorted((ceiling, index) for ceiling, index in ceilings if ceiling is not None)
        self._next_ceiling = 0  # the position in `_ceilings` of the first pending operation
        # Each item is (operation index, call event, previous state, previous `_next_ceiling`).
        self._stack: list[tuple[int, _Event | None, Hashable, int]] = []
        self._visited: set[tuple[int, Hashable]] = set()  # (placed mask, state)
        self._longest_order: list[int] = []
        self._stuck: set[int] = set()
        self._exceeded_ceilings: set[int] = set()  # the operations whose ceilings the latest attempts exceeded
        self.steps = 0

    def run(self) -> Verdict:
        """At each depth, tries the operations with a known outcome, then the unknown ones, and then backtracks."""
        event: _Event | None = self._head.next  # the next call to try, or the first return if all have been tried
        unknown_position = 0  # the next position in `_unknown_indexes` to try
        while self._pending_count:
            if self.steps > self._steps_max:
                return self._verdict("unknown")
            if event is not None and event.return_event is not None:
                was_placed = self._try_place(event.index, event)
                event = self._head.next if was_placed else event.next
            elif self._try_place_unknown(unknown_position, self._first_return_time(event)):
                event = self._head.next
                unknown_position = 0
            else:
                self._record_dead_end(event)
                if not self._stack:
                    return self._verdict("violation")
                event, unknown_position = self._backtrack()
        return self._verdict("ok")

    def _try_place_unknown(self, first_position: int, latest_call: float) -> bool:
        """Places the first possible unknown operation from `first_position` on that was called by `latest_call`."""
        for position in range(first_position, len(self._unknown_indexes)):
            index = self._unknown_indexes[position]
            if self._ops[index].called > latest_call:
                break
            is_placed = self._placed_mask >> index & 1
            if not is_placed and self._try_place(index, None):
                return True
        return False

    def _first_return_time(self, event: _Event | None) -> float:
        """Returns the time of the first return at or after `event`."""
        while event is not None and event.return_event is not None:
            event = event.next
        if event is None:
            return float("inf")
        returned = self._ops[event.index].returned
        return float("inf") if returned is None else returned

    def _try_place(self, index: int, event: _Event | None) -> bool:
        """Appends an operation to the order, unless the model or a ceiling forbids it, or the result was visited."""
        self.steps += 1
        next_state = self._model.step(self._state, self._ops[index])
        if next_state is None:
            return False
        placed_mask = self._placed_mask | 1 << index
        next_ceiling = self._next_ceiling
        while next_ceiling < len(self._ceilings):
            ceiling, limiting_index = self._ceilings[next_ceiling]
            is_pending = not placed_mask >> limiting_index & 1
            if is_pending:
                if self._model.version(next_state) > ceiling:
                    self._exceeded_ceilings.add(limiting_index)
                    return False
                break
            next_ceiling += 1
        key = (placed_mask, next_state)
        if key in self._visited:
            return False
        self._visited.add(key)
        self._exceeded_ceilings.clear()
        self._stack.append((index, event, self._state, self._next_ceiling))
        self._state = next_state
        self._placed_mask = placed_mask
        self._next_ceiling = next_ceiling
        if event is not None:
            self._pending_count -= 1
            _unlink(event)
        return True

    def _backtrack(self) -> tuple[_Event | None, int]:
        """Removes the last placed operation. Returns the `event` and `unknown_position` at which `run` continues."""
        index, event, self._state, self._next_ceiling = self._stack.pop()
        self._placed_mask &= ~(1 << index)
        if event is not None:
            self._pending_count += 1
            _relink(event)
            return event.next, 0
        first_return = self._head.next
        while first_return is not None and first_return.return_event is not None:
            first_return = first_return.next
        return first_return, self._unknown_indexes.index(index) + 1

    def _record_dead_end(self, event: _Event | None) -> None:
        """Retains the longest order so far and the operations that block it, as evidence for a violation."""
        if len(self._stack) >= len(self._longest_order):
            if len(self._stack) > len(self._longest_order):
                self._stuck.clear()
            self._longest_order = [index for index, _, _, _ in self._stack]
            if self._exceeded_ceilings:
                self._stuck |= self._exceeded_ceilings
            elif event is not None:
                self._stuck.add(event.index)
        self._exceeded_ceilings.clear()

    def _verdict(self, verdict: Literal["ok", "violation", "unknown"]) -> Verdict:
        order = [index for index, _, _, _ in self._stack] if verdict == "ok" else self._longest_order
        stuck = () if verdict == "ok" else tuple(self._ops[index] for index in sorted(self._stuck))
        return Verdict(verdict, self.steps, tuple(self._ops[index] for index in order), stuck)


def check(ops: Sequence[Op], model: Model, initial: Hashable, *, steps_max: int = STEPS_MAX) -> Verdict:
    """Checks the history of one object. `ops` may include failed operations only if the model can explain failures."""
    return _Search(list(ops), model, initial, steps_max).run()


def _link_events(ops: Sequence[Op]) -> _Event:
    """Links the calls and returns in time order, and returns the sentinel head of the list.

    At equal times, calls come first. The operations then count as concurrent, which permits more orders.
    """
    rows: list[tuple[float, int, int, _Event]] = []  # (time, 0 for a call or 1 for a return, operation index, event)
    for index, op in enumerate(ops):
        if op.outcome == "info":
            continue
        if op.returned is None or op.returned < op.called:
            raise ValueError(f"operation {index} is {op.outcome} but never returned")
        call = _Event(index)
        return_event = _Event(index)
        call.return_event = return_event
        rows.append((op.called, 0, index, call))
        rows.append((op.returned, 1, index, return_event))
    rows.sort(key=lambda row: row[:3])
    head = _Event(-1)
    last = head
    for *_, event in rows:
        last.next = event
        event.prev = last
        last = event
    return head


def _unlink(call: _Event) -> None:
    """Removes a call and its return from the list. They keep their own pointers, so that `_relink` can restore them."""
    for event in (call, call.return_event):
        if event is not None and event.prev is not None:
            event.prev.next = event.next
            if event.next is not None:
                event.next.prev = event.prev


def _relink(call: _Event) -> None:
    for event in (call.return_event, call):
        if event is not None and event.prev is not None:
            event.prev.next = event
            if event.next is not None:
                event.next.prev = event
