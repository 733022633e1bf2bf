"""Configures the workers of pytest-xdist: hash seed, ports, signals, crashes, and tests that must run alone."""

import fcntl
import os
import signal
import socket
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Final

import pytest
from xdist.scheduler import LoadFileScheduling

from lastgood import testing

# Workers must not share ports, or one could take the port of a node that another has just killed and will restart.
# Commands that tests start use the ranges in tools/local.py.
PORT_RANGES: Final = [range(start, start + 400) for start in range(8_080, 11_600, 400)]


def reserve_ports(reservation: socket.socket) -> range | None:
    """Reserves a range by binding its first port, which also excludes the workers of concurrent runs.

    Returns the other ports of the range, or None if all ranges are taken. Port 10080, which browsers refuse to use, is
    the first of its range and is therefore never returned.
    """
    for ports in PORT_RANGES:
        with suppress(OSError):
            reservation.bind(("127.0.0.1", ports[0]))
            return ports[1:]
    return None


class RunOnceScheduling(LoadFileScheduling):
    """Distributes whole files. The base class would run a test again after it has crashed its worker."""

    def remove_node(self, node):
        for completed_by_test in self.assigned_work[node].values():
            for test, completed in completed_by_test.items():
                if not completed:
                    completed_by_test[test] = True
                    super().remove_node(node)
                    return test
        return super().remove_node(node)


def pytest_xdist_make_scheduler(config: pytest.Config, log) -> RunOnceScheduling | None:
    return RunOnceScheduling(config, log) if config.option.dist == "loadfile" else None


def pytest_xdist_setupnodes() -> None:
    """The iteration order of sets affects a simulation, which must be the same in every run."""
    os.environ["PYTHONHASHSEED"] = "0"


def pytest_configure(config: pytest.Config) -> None:
    os.environ.pop("PYTHONHASHSEED", None)  # Real nodes must agree even though their hashes differ.
    # Both signals must unwind the fixtures, which stop the nodes. A shell's background job starts with SIGINT ignored,
    # and commands that tests interrupt would inherit that.
    for signal_number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(signal_number, signal.default_int_handler)
    if hasattr(config, "workerinput"):
        from lastgood_server.tools import local  # The SDK's tests also run where the server is not installed.

        reservation = socket.socket()
        config.add_cleanup(reservation.close)
        local.FREE_PORTS = testing.PORTS = reserve_ports(reservation) or local.FREE_PORTS


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item) -> Iterator[None]:
    """Keeps all other workers idle during a test of elections. Waiting does not count towards a test's timeout."""
    if not hasattr(item.config, "workerinput"):
        return (yield)
    with Path(item.config.option.basetemp).with_name("workers.lock").open("a") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX if item.get_closest_marker("elections") else fcntl.LOCK_SH)
        try:
            return (yield)
        finally:
            fcntl.flock(lock, fcntl.LOCK_UN)  # Closing is not enough if a fork has inherited the file.
