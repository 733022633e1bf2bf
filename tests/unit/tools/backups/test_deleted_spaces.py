"""A space that is deleted during a run is skipped only if the cluster no longer has its content."""

from types import SimpleNamespace

import pytest

import lastgood
from lastgood_server.tools.backups.cut import RunSnapshotter
from lastgood_server.tools.backups.packing import SmallSpacePacker
from tests.unit.tools.streams.memory_repository import NOW


class FailingCluster:
    def __init__(self, error: Exception) -> None:
        self._error = error

    async def home(self, name: str) -> FailingCluster:
        return self

    async def ask(self, request: object) -> None:
        raise self._error


async def save_deleted(error: Exception) -> list:
    cluster = FailingCluster(error)
    snapshotter = RunSnapshotter(cluster)
    snapshotter.indexes[cluster] = 7
    packer = SmallSpacePacker(
        cluster, None, SimpleNamespace(next_id=str), None, {"room": SimpleNamespace(name="room", uid=1)}
    )
    return await packer.save_deleted(snapshotter, {"room"}, NOW)


@pytest.mark.parametrize("error_type", [lastgood.RateLimited, lastgood.NoLeader, lastgood.NoAnswer])
async def test_transient_error_fails_the_run(error_type: type[Exception]) -> None:
    with pytest.raises(error_type):
        await save_deleted(error_type("try again"))


async def test_space_without_content_is_skipped() -> None:
    assert await save_deleted(lastgood.NotFound("no such snapshot")) == []
