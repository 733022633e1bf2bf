"""Waits for real nodes. The time limit only detects hangs, and fails the test with TimeoutError."""

import asyncio
import inspect
import time
from collections.abc import Callable
from functools import partial
from typing import Any, Final

PAUSE_S: Final = 0.02
# A busy machine can stall a node or its disk for three seconds. With these settings, that causes no election and no
# refusal of writes.
PATIENT_QUEUE: Final = {"queue_age_ms_max": 10_000}
PATIENT: Final = {"election_ms_min": 4_000, "election_ms_max": 4_500, "leader_fallback_ms": 8_000} | PATIENT_QUEUE
# The same settings for nodes that `lastgood up` starts.
PATIENT_ENVIRON: Final = {f"LASTGOOD_{name.upper()}": str(value) for name, value in PATIENT.items()}


def until(condition: Callable[[], Any], what: str | Callable[[], str] = "it did not happen", *, timeout_s=60.0) -> Any:
    """Returns what `condition` does as soon as it is true."""
    deadline = time.monotonic() + timeout_s
    while not (found := condition()):
        if time.monotonic() > deadline:
            raise TimeoutError(what() if callable(what) else what)
        time.sleep(PAUSE_S)
    return found


async def eventually(condition: Callable[[], Any], what: str = "it did not happen", *, timeout_s=60.0) -> Any:
    """The same beside other tasks. A condition that is no coroutine runs in a thread."""
    ask = condition if inspect.iscoroutinefunction(condition) else partial(asyncio.to_thread, condition)
    deadline = time.monotonic() + timeout_s
    while not (found := await ask()):
        if time.monotonic() > deadline:
            raise TimeoutError(what)
        await asyncio.sleep(PAUSE_S)
    return found
