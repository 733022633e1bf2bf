"""The SDK's newer spellings work on released nodes, or are refused without a change."""

from contextlib import suppress
from pathlib import Path

import pytest

import lastgood
from lastgood_server.tools.local import LocalCluster
from tests.compat.releases import LAST, environ_of, releases_since
from tests.tiers import slow_except


@pytest.mark.cluster
@pytest.mark.parametrize("release", slow_except([LAST], releases_since("0.2.0")))
async def test_released_nodes_never_ignore_only_or_dry_run(release: str, tmp_path: Path) -> None:
    with LocalCluster.create(tmp_path / "c", nodes=1, env=environ_of(release)).up() as cluster:
        async with lastgood.connect(cluster.endpoints) as store:
            cave = await store.space("cave", create=True)
            for version in (1, 2, 3):
                await cave.save({"gold": version, "turn": version})
                if version == 2:
                    await cave.snapshot("version:1")
            turns = [(await cave.load(at=moment))["turn"] for moment in ("snapshot:1", "version:1", "version:3")]
            assert turns == [2, 2, 3]

            assert (await cave.rollback(to="snapshot:1", dry_run=True)).pages_changed == 1
            with suppress(lastgood.BadRequest, lastgood.NotFound):
                await cave.rollback(to="snapshot:1", only="gold", dry_run=True)
            with suppress(lastgood.BadRequest, lastgood.NotFound):
                await store.rollback("cave", to="version:1", dry_run=True)
            assert (await cave.info()).lvc == 3

            if release not in releases_since("0.4.0"):
                with pytest.raises((lastgood.BadRequest, lastgood.NotFound)):
                    await cave.rollback(to="snapshot:1", only="gold")
                assert await cave.load() == {"gold": 3, "turn": 3}
            else:
                await cave.rollback(to="snapshot:1", only="gold")
                assert await cave.load() == {"gold": 2, "turn": 3}
