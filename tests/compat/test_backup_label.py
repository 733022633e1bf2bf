"""A backup by 0.11.0 finds its own snapshots, although their label now denotes those of the user."""

import asyncio
import os
import subprocess
from pathlib import Path

import pytest

import lastgood
from lastgood.files import in_parallel
from lastgood_server.node.log.levels import UNHIDDEN_BACKUP_LABELS
from lastgood_server.tools.backups.cut import SNAPSHOTS_PER_RESPONSE_MAX
from lastgood_server.tools.local import LocalCluster
from tests.compat.releases import environ_of
from tests.system.users import COMMAND, User
from tests.waiting import PATIENT_QUEUE

NAMES = [f"world-{number}" for number in range(SNAPSHOTS_PER_RESPONSE_MAX + 6)]
LARGE_BYTES = 256 << 10  # too large for a pack, so that the backup has to look up each snapshot


async def label_and_change(endpoints: list[str]) -> None:
    async with lastgood.connect(endpoints) as store:
        while (await store.cluster()).cluster_version < UNHIDDEN_BACKUP_LABELS:
            await asyncio.sleep(0.05)

        async def prepare(name: str) -> None:
            world = await store.space(name, create=True)
            await world.write(LARGE_BYTES, b"old")
            await world.snapshot("backup")
            await world.write(LARGE_BYTES, b"new")

        await in_parallel(NAMES, 16, prepare)


async def contents(endpoints: list[str], at: str | None = None) -> set[bytes]:
    async with lastgood.connect(endpoints) as store:
        return {await (await store.space(name)).read(LARGE_BYTES, 3, at=at) for name in NAMES}


@pytest.mark.cluster
@pytest.mark.slow
def test_old_backup_of_many_large_spaces_stores_their_current_content(tmp_path: Path) -> None:
    repository = str(tmp_path / "backups")
    with LocalCluster.create(tmp_path / "source", nodes=1, settings=PATIENT_QUEUE).up() as cluster:
        asyncio.run(label_and_change(cluster.endpoints))
        environ = os.environ | User(cluster, tmp_path).environ | environ_of("0.11.0")
        command = [*COMMAND, "backup", "create", repository, "--prefix", "world-"]
        subprocess.run(command, env=environ, stdout=subprocess.DEVNULL, check=True)
        assert asyncio.run(contents(cluster.endpoints, at="backup")) == {b"old"}
        User(cluster, tmp_path).run("delete", "--prefix", "world-")
        User(cluster, tmp_path).run("backup", "restore", repository, "--all")
        assert asyncio.run(contents(cluster.endpoints)) == {b"new"}
