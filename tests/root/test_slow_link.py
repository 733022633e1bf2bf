"""A link of 10 Mbit/s that loses packets or queues them: no election, and installs get most of what it can carry."""

from __future__ import annotations

import pytest

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


@pytest.mark.parametrize("name", ["incompressible", "packed", "far", "deep"])
def test_an_install_over_it(inside, name):
    inside("tests.root.slow_link", name, "cuts", "switch")
