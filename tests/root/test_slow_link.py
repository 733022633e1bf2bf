"""On a lossy or congested 10 Mbit/s link, snapshot transfers use most of the bandwidth and cause no election."""

import pytest

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


@pytest.mark.parametrize("name", ["incompressible", "packed", "far", "deep"])
def test_snapshot_transfer_completes_over_a_slow_link(inside, name):
    inside("tests.root.slow_link", name, "cuts", "switch")
