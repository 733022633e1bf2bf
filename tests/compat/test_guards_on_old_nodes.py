"""A guard's block can create and restore spaces on released nodes, which do not know the condition `during_update`."""

import pytest

import lastgood
from lastgood_server.tools.local import LocalCluster
from tests.compat.releases import environ_of, releases_since
from tests.tiers import slow_except_ends


@pytest.mark.cluster
@pytest.mark.parametrize("release", slow_except_ends(releases_since("0.5.0")))
async def test_guarded_block_adds_spaces_on_released_nodes(release, tmp_path):
    with LocalCluster.create(tmp_path / "c", nodes=1, env=environ_of(release)).up() as cluster:
        async with lastgood.connect(cluster.endpoints) as store:
            await store.space("room-1", create=True)
            await (await store.space("room-2", create=True)).delete()
            async with store.guard(prefix="room-", label="v2", deadline_s=600, holder_s=60):
                await store.restore_space("room-2")
                await store.space("room-3", create=True)
            with pytest.raises(lastgood.UpdateRolledBack):
                async with store.guard(prefix="room-", label="v3", deadline_s=600, holder_s=60) as guard:
                    await store.updates.abort(guard.id)
                    await store.space("room-4", create=True)
            assert [info.name async for info in store.spaces("room-")] == ["room-1", "room-2", "room-3"]
