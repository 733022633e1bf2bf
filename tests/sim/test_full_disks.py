"""A cluster keeps a leader and responds as documented with any mix of healthy, tight, full and stopped nodes."""

import pytest

from lastgood_server.chaos.sim.cluster.full_disks import combinations, run_full_disks


def test_reads_deletes_and_rollbacks_work_with_three_full_disks_of_five():
    assert run_full_disks(0, ("healthy", "healthy", "full", "full", "full")) == []


@pytest.mark.slow
@pytest.mark.parametrize("conditions", [*combinations(3), *combinations(5)], ids="-".join)
@pytest.mark.parametrize("seed", [pytest.param(0, id="long journal"), pytest.param(1, id="short journal")])
def test_cluster_responds_as_documented(seed, conditions):
    assert run_full_disks(seed, conditions) == []
