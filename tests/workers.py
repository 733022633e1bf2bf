"""Configures the workers of pytest-xdist: their hash seed, their ports, and what happens when one crashes."""

from __future__ import annotations

import os
from typing import Final

import pytest
from xdist.scheduler import LoadFileScheduling

from lastgood import testing

# Workers must not share ports, or one could take the port of a node that another has just killed and will restart.
# Commands that tests start use the ranges in tools/local.py.
PORTS: Final = range(8_000, 12_000)


def ports_of_worker(number: int, worker_count: int) -> range:
    size = len(PORTS) // worker_count
    return PORTS[number % worker_count * size :][:size]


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
    if worker := getattr(config, "workerinput", None):
        from lastgood_server.tools import local  # The SDK's tests also run where the server is not installed.

        number = int(worker["workerid"].removeprefix("gw"))
        local.FREE_PORTS = testing.PORTS = ports_of_worker(number, worker["workercount"])
