"""Versions of a little game as source text, written to files by the tests."""

import queue
from pathlib import Path
from typing import Any

import lastgood


class Gate:
    """What hanging plugins wait for; `reached` once one does.

    A host interrupts such a plugin with an asynchronous exception, which could leave the lock of an `Event` held.
    """

    def __init__(self) -> None:
        self.reached = self._is_set = False
        self._waiters = list[queue.SimpleQueue]()

    def is_set(self) -> bool:
        return self._is_set

    def set(self) -> None:
        self._is_set = True
        for waiter in self._waiters:
            waiter.put(None)

    def wait(self) -> None:
        self._waiters.append(waiter := queue.SimpleQueue())
        self.reached = True
        if not self._is_set:
            waiter.get()


COUNTER = lastgood.JsonCodec(dict[str, Any], name="counter", version=1)

GOOD = """
VERSION = "v2"

def tick(state, *moves):
    state["turn"] += 1
    state["by"] = VERSION
    return f"{state['turn']} of {VERSION}"
"""

BAD_TICK_3 = """
ticks = 0

def tick(state, *moves):
    global ticks
    ticks += 1
    state["turn"] += 1000
    if ticks == 3:
        raise RuntimeError("boom")
    return f"{state['turn']} of {VERSION}"
"""

CORRUPTS = """
def tick(state, *moves):
    state["turn"] = -1
    return "0 of v2"

def invariant(state):
    return state["turn"] >= 0
"""

SPINS = """
def tick(state, *moves):
    state["turn"] = 10_000
    while True:
        state["turn"] += 1
"""

WAITS = """
import builtins

def tick(state, *moves):
    state["turn"] = 10_000
    builtins.lastgood_test_gate.wait()
"""


def write(folder: Path, name: str, source: str, version: str = "v2") -> Path:
    """A plugin's file."""
    path = folder / name
    path.write_text(source.replace("v2", version))
    return path


def good(folder: Path, name: str = "good.py", version: str = "v2", more: str = "") -> Path:
    """A version without faults, with `more` behind it."""
    return write(folder, name, GOOD + more, version)


def start() -> dict[str, Any]:
    return {"turn": 0}
