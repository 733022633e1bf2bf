"""A fixture that disables a safeguard, so that tests can show that it is necessary."""

from collections.abc import Iterator
from typing import Any

import pytest

from lastgood_server.chaos.sim.cluster.guards import Removal
from lastgood_server.chaos.sim.cluster.patches import Patches


@pytest.fixture
def without(request: Any) -> Iterator[Removal | None]:
    """The test runs without this guard, if its parameter names one."""
    with Patches() as patches:
        if request.param is not None:
            request.param(patches)
        yield request.param
