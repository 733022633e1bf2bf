"""The command is upgraded with its node, so it can meet a leader of 0.13.0, which sends no reason codes."""

from pathlib import Path

import pytest

import lastgood.sync
from lastgood_server.tools.local import LocalCluster
from tests.compat.releases import LAST, environ_of
from tests.system.users import User

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


def test_withheld_value_fails_the_command_with_a_released_leader(tmp_path: Path) -> None:
    with LocalCluster.create(tmp_path / "c", nodes=1, env=environ_of(LAST)).up() as cluster:
        with lastgood.sync.connect(cluster.endpoints) as store:
            store.put("room-1", {"gold": 17, "migrations_applied": 1})
            store.snapshot_many(prefix="room-", label="good")
            store.put("room-1", {"gold": -1, "migrations_applied": 2})
        output = User(cluster, tmp_path).run("rollback", "--prefix", "room-", "--to", "good", "--only", "gold", code=1)
        assert "not rolled back: room-1" in output
