"""Measures the cost of each test: `pytest -p tests.costs …` appends one line per test to the file named by COSTS.

A line gives the CPU seconds of this process and its descendants, including nodes, followed by the elapsed seconds,
which depend on the load of the machine. The first test of a file or session also pays for the shared fixtures.
"""

import ctypes
import os
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

import pytest

from lastgood_server.cluster.storage.directory_lock import process_ids

FILE: Final = Path(os.environ.get("COSTS", "costs.txt")).absolute()
TICKS: Final = os.sysconf("SC_CLK_TCK")
PR_SET_CHILD_SUBREAPER: Final = 36


def spent(item: pytest.Item, *, is_last: bool) -> int:
    """Ticks of this process and of those that it waited for; with real nodes also of all that live below it."""
    if item.get_closest_marker("cluster") is None and not is_last:
        return int(sum(os.times()[:4]) * TICKS)
    ticks, below = {}, {}
    for process in process_ids():
        try:
            fields = Path(f"/proc/{process}/stat").read_text().rpartition(")")[2].split()
        except OSError:  # The process has just exited, and its parent inherits its CPU time.
            continue
        ticks[process] = sum(map(int, fields[11:15]))
        below.setdefault(int(fields[1]), []).append(process)
    found = [os.getpid()]
    for process in found:  # The list grows during the loop.
        found += below.get(process, [])
    return sum(ticks.get(process, 0) for process in found)


@pytest.hookimpl(wrapper=True)
def pytest_runtest_protocol(item: pytest.Item, nextitem: pytest.Item | None) -> Iterator[object]:
    ctypes.CDLL(None).prctl(PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)  # Orphans remain descendants of this process.
    is_last = nextitem is None  # Its teardown reaps processes that earlier tests have used.
    before, began = spent(item, is_last=is_last), time.monotonic()
    result = yield
    with FILE.open("a") as file:
        cpu_s = (spent(item, is_last=is_last) - before) / TICKS
        file.write(f"{cpu_s:.2f} {time.monotonic() - began:.1f} {item.nodeid}\n")
    return result
