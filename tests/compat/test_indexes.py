"""During a rolling upgrade, an index cannot be created, and no node returns an unordered listing for `order_by`."""

from decimal import Decimal
from pathlib import Path

import pytest
from click.testing import CliRunner

import lastgood
from lastgood_server.tools.cli.main import cli
from lastgood_server.tools.local import LocalCluster
from tests.compat.releases import LAST, LEVELS, environ_of
from tests.system.contract_client import get
from tests.system.users import make_leader
from tests.waiting import PATIENT, until

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


def test_indexes_are_refused_until_all_nodes_are_upgraded(tmp_path: Path) -> None:
    released = LocalCluster.create(tmp_path / "c", settings=PATIENT, env=environ_of(LAST))
    with released.up():
        upgraded = LocalCluster(released.folder)

        def upgrade(node_id: str) -> None:
            released.stop([node_id])
            upgraded.start([node_id])
            upgraded.wait_ready()

        upgrade("n1")
        with lastgood.sync.connect(released.endpoints) as store:
            for name, rating in (("player:ann", 2), ("player:bob", 1)):
                store.put(name, {"rating": rating})
            make_leader(store, "n2")
            with pytest.raises(lastgood.Refused, match="runs a release that does not support this"):
                store.create_index("player:", "rating")
            make_leader(store, "n1")
            with pytest.raises(lastgood.Conflict, match=r"an index needs feature level 14.*n2 runs 0\.13\.0"):
                store.create_index("player:", "rating")
            assert store.indexes() == []
            until(lambda: all(node.safe_to_restart for node in store.cluster().nodes))

        for url in released.endpoints:
            assert get(f"{url}/v1/states?prefix=player:&order_by=rating")[0] == 400
            with lastgood.sync.connect(url) as store, pytest.raises(lastgood.BadRequest):
                list(store.states("player:", order_by="rating"))

        upgrade("n2")
        upgrade("n3")
        with lastgood.sync.connect(released.endpoints) as store:
            until(lambda: store.cluster().cluster_version > LEVELS[LAST])
            store.create_index("player:", "rating")
            assert [row.space for row in store.states("player:", order_by="rating")] == ["player:bob", "player:ann"]
        upgraded.stop()


def test_released_nodes_form_a_fleet_and_refuse_typed_literals(tmp_path: Path) -> None:
    first, second = (LocalCluster.create(tmp_path / name, nodes=1, env=environ_of(LAST)) for name in "ab")
    with first.up(), second.up():
        result = CliRunner().invoke(cli, ["fleet", "create", f"a={first.endpoints[0]}", f"b={second.endpoints[0]}"])
        assert result.exit_code == 0, result.output
        with lastgood.sync.connect(first.endpoints) as store:
            store.put("order:1", {"price": 5})
            with pytest.raises(lastgood.BadRequest):
                list(store.states("order:", t"price != {Decimal(5)}"))
