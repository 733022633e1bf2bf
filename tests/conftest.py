"""Which tests run and in which order files are begun, and which examples hypothesis draws: the same ones in every run,
new ones with HYPOTHESIS_PROFILE=random (as `make fuzz` does)."""

from __future__ import annotations

import gc
import os
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Final

import pytest
from hypothesis import HealthCheck, settings

from tests.by_chance import LISTED, ByChance
from tests.effort import FULL

# Of all processes that tests start. No certificates of the system are read: only pip talks to the outside, and each
# of thousands of nodes and commands would take a tenth of a second for them.
if os.path.isfile(os.environ.get("SSL_CERT_FILE", "")):
    os.environ.setdefault("PIP_CERT", os.environ["SSL_CERT_FILE"])
os.environ["SSL_CERT_FILE"] = os.devnull
# Nor is a machine asked for credentials of its own, at the address where clouds give them out.
os.environ["AWS_EC2_METADATA_DISABLED"] = "true"

# What a run finds must not depend on luck: a change is judged by the same examples as the one before it.
# Nor on the speed of the machine.
settings.register_profile("random", print_blob=True, deadline=None, suppress_health_check=[HealthCheck.too_slow])
settings.register_profile("same", settings.get_profile("random"), derandomize=True)
settings.load_profile(os.environ.get("HYPOTHESIS_PROFILE", "same"))


SHARED: Final = ("contract_cluster", "lastgood_cluster")  # three nodes each, that files of tests share
LONG: Final = ("test_sqlite_suites.py", "test_played_day.py", "test_going_back.py", "test_alerts.py")  # minutes each


class SharedClusters:
    """Ends shared clusters at the first file that has no use for them; the next one that wants one gets a new one.

    pytest would let them live to the end of the session: eighteen idle nodes take a quarter of two processors.
    """

    def __init__(self) -> None:
        self._files: dict[str, set[Path]] = {name: set() for name in SHARED}
        self._living: dict[str, Callable[[], object]] = {}  # what ends each

    def pytest_collection_modifyitems(self, items: list[pytest.Item]) -> None:
        """Files with real nodes first, LONG, `tests/root` and `tests/install` before all: with several processes short
        ones fill up the end. Those that share a cluster come last of them, one after the other."""
        for item in items:
            for name in SHARED:
                if name in getattr(item, "fixturenames", ()):
                    self._files[name].add(item.path)
        sharing = set().union(*self._files.values())

        def place(item: pytest.Item) -> int:
            if item.path.parent.name in ("root", "install") or item.path.name in LONG:
                return 0
            return 3 if item.get_closest_marker("cluster") is None else 1 + (item.path in sharing)

        items.sort(key=place)

    def pytest_fixture_setup(self, fixturedef: pytest.FixtureDef[object], request: pytest.FixtureRequest) -> None:
        if fixturedef.argname in SHARED:
            self._living[fixturedef.argname] = partial(fixturedef.finish, request)

    def pytest_runtest_setup(self, item: pytest.Item) -> None:
        for name in SHARED:
            if name in self._living and item.path not in self._files[name]:
                self._living.pop(name)()


def pytest_configure(config: pytest.Config) -> None:
    config.pluginmanager.register(SharedClusters())
    config.pluginmanager.register(ByChance(LISTED, config.rootpath))


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(config: pytest.Config, items: list[pytest.Item]) -> None:
    """What is marked `full` waits for TESTS=full: tests/effort.py."""
    waiting = [] if FULL else [item for item in items if item.get_closest_marker("full")]
    if waiting:
        config.hook.pytest_deselected(items=waiting)
        items[:] = [item for item in items if not item.get_closest_marker("full")]


def pytest_collection_finish() -> None:
    """What was imported and collected stays. Simulated nodes ask the collector for garbage after each restart, and it
    would walk a million objects of five thousand tests each time."""
    gc.collect()
    gc.freeze()
