"""A cluster that lost its quorum is recovered from one node, and the lost machines later boot with their old data."""

from contextlib import closing, suppress
from pathlib import Path

import apsw
import pytest

import lastgood
import lastgood.sqlite
import lastgood.sync
from lastgood_server.cluster.storage.halt_file import HALT_FILE
from lastgood_server.tools.local import LocalCluster
from lastgood_server.tools.probe import wait_until
from tests.system.contract_client import get
from tests.system.recovering import recover
from tests.system.users import metric
from tests.waiting import until

pytestmark = pytest.mark.cluster
PATIENCE_S = 60


@pytest.fixture
def games(started) -> LocalCluster:
    return started(nodes=3)


def test_lost_machines_halt_and_clients_stay_with_the_successor(games: LocalCluster) -> None:
    with lastgood.sync.connect(games.endpoints, timeout_s=PATIENCE_S, unreachable_s=PATIENCE_S) as store:
        room = store.space("room", create=True)
        room.save({"gold": 1})
        with closing(lastgood.sqlite.connect(store, "shop.db")) as shop:
            shop.execute("create table item (name)")
            shop.execute("insert into item values ('axe')")
            until(lambda: get(f"{games.endpoints[2]}/v1/spaces/shop.db")[0] == 200)  # n3 has all that is acknowledged
            games.kill("n1")
            games.kill("n2")
            games.stop()
            recover(games, "n3", "games-2")
            games.start(["n3"])
            assert room.load() == {"gold": 1}
            room.put({"gold": 17})
            with pytest.raises(apsw.ReadOnlyError):  # as after a rollback: the last changes may be missing
                shop.execute("insert into item values ('bow')")
            shop.execute("insert into item values ('bow')")

            games.start(["n1", "n2"])
            halted = [Path(games.node(node_id).data, HALT_FILE) for node_id in ("n1", "n2")]
            assert wait_until(lambda: games.running() == ["n3"], timeout_s=PATIENCE_S)
            assert all("recovered as games-2, which n3 serves" in reason.read_text() for reason in halted)
            with pytest.raises(lastgood.Unavailable), lastgood.sync.connect(games.endpoints[:2], timeout_s=1) as late:
                late.space("room")

            for reason in halted:  # and somebody starts them again, while the successor is away
                reason.unlink()
            games.stop(["n3"])
            games.start(["n1", "n2"])
            games.wait_ready(node_ids=["n1", "n2"])
            with lastgood.sync.connect(games.endpoints) as new:  # it knows no better, until there is a successor
                new.space("room").load()
                games.start(["n3"])
                assert wait_until(lambda: games.running() == ["n3"], timeout_s=PATIENCE_S)
                assert new.space("room").load() == {"gold": 17}
            assert room.load() == {"gold": 17}
            assert shop.execute("select name from item").fetchall() == [("axe",), ("bow",)]


@pytest.mark.slow
def test_active_quorum_keeps_serving_alongside_a_successor(games: LocalCluster) -> None:
    """An operator has recovered a node that was only partitioned."""
    games.stop(["n3"])
    with lastgood.sync.connect(games.endpoints[:2], timeout_s=PATIENCE_S, unreachable_s=PATIENCE_S) as store:
        room = store.space("room", create=True)
        room.save({"gold": 1})
        recover(games, "n3", "games-2")
        games.start(["n3"])

        def told(endpoint: str) -> list[lastgood.OtherCluster]:
            with suppress(lastgood.LastgoodError), lastgood.sync.connect(endpoint) as asked:
                return asked.cluster().others
            return []

        successor = [lastgood.OtherCluster("games-2", True, ["n3"])]
        assert wait_until(lambda: all(told(url) == successor for url in games.endpoints[:2]), timeout_s=PATIENCE_S)
        assert wait_until(
            lambda: any(one.nodes == ["n1", "n2"] for one in told(games.endpoints[2])), timeout_s=PATIENCE_S
        )
        until(lambda: all(metric(url, "other_clusters") == 1 for url in games.endpoints))  # above, the leader has told
        for node_id in ("n1", "n2"):  # an upgrade, say
            games.stop([node_id])
            games.restart(node_id)
            room.save({"gold": 2})
            games.wait_ready(node_ids=["n1", "n2"])
        assert sorted(games.running()) == ["n1", "n2", "n3"] and room.load() == {"gold": 2}
