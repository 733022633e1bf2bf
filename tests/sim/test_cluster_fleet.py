"""Steps over two clusters, by the SDK's own code, while nodes and clients die."""

from __future__ import annotations

import pytest

from lastgood_server.chaos.sim.cluster.fleet import run_fleet
from tests.effort import first


@pytest.mark.parametrize("seed", first(6, range(40)))
def test_a_step_reaches_both_clusters_or_none(seed: int) -> None:
    assert not run_fleet(seed).violations


def test_clusters_of_three_nodes() -> None:
    verdict = run_fleet(0, 3)
    assert not verdict.violations
    assert verdict.counts["steps"]  # in some seeds nothing is up for long enough
