import asyncio
import socket
import time
from collections.abc import Iterator
from typing import Any, Final

import pytest

TURN_S_MAX: Final = 0.0005


@pytest.fixture
async def steady_clock() -> None:
    """Hides machine load from the test's event loop, for tests with short timeouts and both peers on that loop.

    The clock counts the time spent waiting for timers, plus at most TURN_S_MAX per loop iteration. A timeout therefore
    expires only if no response arrives, and never because the process stalled while one was in flight.
    """
    loop: Any = asyncio.get_running_loop()  # it ends with the test, so nothing is put back
    select = loop._selector.select
    now = looked_at = time.monotonic()

    def turn(timeout: float | None) -> Any:
        nonlocal now, looked_at
        events = select(timeout)
        waited_s = 0.0 if events or timeout is None else timeout
        before, looked_at = looked_at, time.monotonic()
        now += min(looked_at - before, waited_s + TURN_S_MAX)
        return events

    loop._selector.select, loop.time = turn, lambda: now


@pytest.fixture
def refusing_port() -> Iterator[int]:
    """A loopback port that refuses connections. It is bound, so that no other process can listen on it."""
    with socket.socket() as bound_socket:
        bound_socket.bind(("127.0.0.1", 0))
        yield bound_socket.getsockname()[1]


@pytest.fixture
def level() -> int:
    """The feature level at which a `rig` fixture starts. A test of old behaviour parametrizes it."""
    from lastgood_server.node.log.levels import LEVEL  # The SDK's tests also run without the server package.

    return LEVEL


@pytest.fixture(autouse=True)
def reports_have_no_deadline(monkeypatch):
    """The report of a rollback must not depend on the load of the machine."""
    monkeypatch.setattr("lastgood_server.cluster.service.rollback.deadline.REPORT_S_MAX", 3_600)
