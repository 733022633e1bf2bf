"""Released nodes do not report when a space was created or restored, so idle spaces cannot be selected there."""

from datetime import timedelta

import pytest

import lastgood
from lastgood_server.tools.local import LocalCluster
from tests.compat.releases import environ_of


@pytest.mark.cluster
@pytest.mark.parametrize("release", ["0.8.0", "0.9.0"])
async def test_only_idle_is_refused_on_released_nodes(release, tmp_path):
    with LocalCluster.create(tmp_path / "c", nodes=1, env=environ_of(release)).up() as cluster:
        async with lastgood.connect(cluster.endpoints) as store:
            for name in ("s:closed", "s:open", "s:pinned"):
                await store.put(name, {"closed": name != "s:open"})
            await (await store.space("s:pinned")).snapshot(pin=True)
            for dry_run in (True, False):
                with pytest.raises(lastgood.BadRequest, match=r"release 0\.10\.0 or later"):
                    await store.delete_many(prefix="s:", idle=timedelta(milliseconds=1), dry_run=dry_run)
            assert (await store.delete_many(prefix="s:", dry_run=True)).labelled is None
            preview = await store.delete_many(prefix="s:", where="closed != 1", dry_run=True)
            assert (preview.deleted, preview.skipped) == (["s:open"], {"undecidable": 2})
            result = await store.delete_many(prefix="s:", where="closed = true")
            assert (result.deleted, result.skipped, result.restorable) == (["s:closed"], {"pinned": 1}, 1)
            assert [info.name async for info in store.spaces("s:")] == ["s:open", "s:pinned"]
