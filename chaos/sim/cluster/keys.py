"""Keys and values as the log has them, worked out on plain dicts, and clients that change, roll back and read them.

Part of the truth (`truth.py`): the node's own book is only compared with it.
"""

from __future__ import annotations

from collections.abc import Generator
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from lastgood_server.node.log.commands import ExtendUpdateOp, KvOp, KvStep, RollbackKvOp, RollbackSpacesOp
from lastgood_server.node.log.results import KvDone, KvRolledBack, Refusal
from lastgood_server.node.machine import StateMachine

if TYPE_CHECKING:
    from lastgood_server.chaos.sim.cluster.clients import SimClient
    from lastgood_server.chaos.sim.cluster.truth import Truth

RULE: Final = "6 keys"
FRESH: Final = -1  # index of what is changed now
NAMES: Final = ("a/1", "a/2", "a/3", "b/1", "b/2")
PREFIXES: Final = ("", "a/", "b/", "a/1")


class Value(NamedTuple):
    value: bytes
    index: int  # of its newest change


State = dict[str, Value]


class KeysTruth:
    """All states that the keys ever had, by the index of the change that made each."""

    def __init__(self, truth: Truth) -> None:
        self._truth = truth
        self.newest = 1
        self.states: dict[int, State] = {1: {}}

    @property
    def now(self) -> State:
        return self.states[self.newest]

    def operation(self, index: int, operation: Any, outcome: Any) -> None:
        """One operation that was decided now."""
        if isinstance(operation, KvOp):
            state, touched = _after(self.now, operation.steps)
            if (state is None) != isinstance(outcome, Refusal) and getattr(outcome, "code", "conflict") == "conflict":
                self._bad(index, f"{operation.steps} on {self.now} answered {outcome}")
            if isinstance(outcome, KvDone) and state is not None:
                self._become(index, state, outcome.index, touched=touched)
        elif isinstance(operation, RollbackKvOp) and isinstance(outcome, KvRolledBack):
            prefix, then = operation.prefix, self._at(operation.index)
            state = {key: one for key, one in self.now.items() if not key.startswith(prefix)}
            for key, one in then.items():
                if key.startswith(prefix):
                    there = self.now.get(key)
                    state[key] = there if there and there.value == one.value else Value(one.value, FRESH)
            self._become(index, state, outcome.index, touched=state != self.now)
        elif isinstance(operation, RollbackSpacesOp | ExtendUpdateOp) and not isinstance(outcome, Refusal):
            state, touched = _after(self.now, operation.steps)
            if state is None:
                self._bad(index, f"{operation.steps} on {self.now} happened with {type(operation).__name__}")
            elif touched:
                self._become(index, state, max(index, self.newest + 1), touched=True)

    def _at(self, index: int) -> State:
        return self.states[max(known for known in self.states if known <= index)]

    def _become(self, index: int, state: State, at: int, *, touched: bool) -> None:
        if at <= self.newest if touched else at != self.newest:
            self._bad(index, f"changed is {touched}, and the index went from {self.newest} to {at}")
        self.states[at] = {key: Value(one.value, at) if one.index == FRESH else one for key, one in state.items()}
        self.newest = at

    def look(self, index: int, machine: StateMachine) -> None:
        """After the entry the node's book says the same."""
        rows = machine.registry.kv.below("")
        found = {key: Value(row.value, row.modify_index) for key, row in rows if row.value is not None}
        if found != self.now:
            self._bad(index, f"keys are {found}, the log says {self.now}")

    def _bad(self, index: int, text: str) -> None:
        self._truth.bad(RULE, f"entry {index}: {text}")


def _after(state: State, steps: list[KvStep]) -> tuple[State | None, bool]:
    """Returns the state after the steps (None if one fails), and whether any step changed something."""
    state, fine, touched = dict(state), True, False
    for step in steps:
        there = state.get(step.key)
        stands = 0 if there is None else there.index
        fine = fine and (step.verb not in ("cas", "check-index") or stands == step.index)
        fine = fine and (step.verb != "check-not-exists" or there is None)
        before = dict(state)
        if step.verb == "delete":
            state.pop(step.key, None)
        elif step.verb == "delete-tree":
            state = {key: one for key, one in state.items() if not key.startswith(step.key)}
        elif step.verb in ("set", "cas") and (there is None or there.value != step.value):
            state[step.key] = Value(step.value, FRESH)
        touched = touched or state != before
    return (state if fine else None), touched


# ---------------------------------------------------------------- clients


def use_keys(client: SimClient) -> Generator[Any, Any, None]:
    """Reads all keys, then changes some by what it has read, or brings a prefix back."""
    rng, work = client.rng, client.work
    truth, acked = work.checker.truth.keys, work.keys_acked
    found = yield from client.ask_any("listKeys", {"prefix": ""})
    known = {}
    if found is not None:
        entries = {one["key"]: one for one in found["entries"]}
        shown = {key: Value(one["value"], one["modify_index"]) for key, one in entries.items()}
        known = {key: one.index for key, one in shown.items()}
        if found["index"] < acked or truth.states.get(found["index"]) != shown:
            work.checker.bad(RULE, f"read {shown} at {found['index']}, {acked} was acknowledged before")
    if rng.random() < 0.2:
        args = {"prefix": rng.choice(PREFIXES), "index": rng.choice(sorted(truth.states)[-9:])}
        outcome, answer = yield from client.settle("postKeysRollback", args)
    else:
        steps = [_step(client, known) for _ in range(rng.choice((1, 1, 2, 4)))]
        outcome, answer = yield from client.settle("postKeys", {"steps": steps})
    if outcome == "ok":
        work.checker.counts["keys"] += 1
        work.keys_acked = max(work.keys_acked, answer.body["index"])


def _step(client: SimClient, known: dict[str, int]) -> dict[str, Any]:
    rng, key = client.rng, client.rng.choice(NAMES)
    value = b"%d" % client.work.value()
    draw = rng.random()
    if draw < 0.4:
        return {"verb": "set", "key": key, "value": value}
    if draw < 0.75:
        return {"verb": "cas", "key": key, "value": value, "index": known.get(key, 0)}
    verb = rng.choice(("delete", "delete-tree", "check-not-exists"))
    return {"verb": verb, "key": rng.choice(PREFIXES[1:]) if verb == "delete-tree" else key}
