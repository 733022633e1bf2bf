"""A data directory keeps its identity across crashes, and a new directory gets a new incarnation."""

from contextlib import suppress

import pytest

from lastgood_server.chaos.sim.disk import PowerCut, SimDisk
from lastgood_server.cluster.identity import WrongFolder, load_or_create, stage
from lastgood_server.wal.checks import Corrupt


def identity(disk: SimDisk, node_id: str = "a", cluster_id: str = "test") -> str:
    return load_or_create(disk, "/node", cluster_id=cluster_id, node_id=node_id).incarnation


def test_incarnation_is_stable_and_differs_between_disks() -> None:
    disk = SimDisk(seed=1)
    assert identity(disk) == identity(disk) != identity(SimDisk(seed=2))


@pytest.mark.parametrize("effects", range(12))
def test_identity_survives_a_power_cut_at_any_point(effects: int) -> None:
    disk = SimDisk(seed=effects)
    disk.cut_after = effects
    known = None
    try:
        known = identity(disk)
    except PowerCut:
        pass
    disk.cut_after = None
    disk.power_cut()
    disk.restart()
    assert known is None or identity(disk) == known
    assert identity(disk) == identity(disk)


@pytest.mark.parametrize("effects", range(12))
@pytest.mark.parametrize("seed", range(4))
def test_identity_from_a_killed_start_survives_a_later_power_cut(effects: int, seed: int) -> None:
    disk = SimDisk(seed=seed)
    disk.cut_after = effects
    with suppress(PowerCut):
        identity(disk)
    disk.kill()  # the process only: what it wrote is in the cache
    known = identity(disk)
    disk.power_cut()
    disk.restart()
    assert identity(disk) == known


@pytest.mark.parametrize("second", range(8))
@pytest.mark.parametrize("seed", range(8))
def test_staged_identity_survives_two_power_cuts(second: int, seed: int) -> None:
    """The journal has the staged identity in it by then."""
    disk = SimDisk(seed=seed)
    first = stage(disk, "/node", cluster_id="test", node_id="a").incarnation
    disk.power_cut()
    disk.restart()
    disk.cut_after = disk.effects + second
    with suppress(PowerCut):
        stage(disk, "/node", cluster_id="test", node_id="a")
    disk.cut_after = None
    disk.power_cut()
    disk.restart()
    assert stage(disk, "/node", cluster_id="test", node_id="a").incarnation == first


def test_directory_of_another_node_or_cluster_is_refused() -> None:
    disk = SimDisk(seed=1)
    identity(disk)
    with pytest.raises(WrongFolder, match="node a of cluster test, but this is node b"):
        identity(disk, node_id="b")
    with pytest.raises(WrongFolder, match=r"cluster other\. If `lastgood recover` created cluster test"):
        identity(disk, cluster_id="other")


def test_corrupt_identity_file_is_detected() -> None:
    disk = SimDisk(seed=1)
    identity(disk)
    disk.flip("/node/identity", 20)
    with pytest.raises(Corrupt, match="/node/identity"):
        identity(disk)
