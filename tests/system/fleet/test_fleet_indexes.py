"""In a fleet, every cluster has every index."""

import pytest

import lastgood
from tests.system.recovering import recover
from tests.system.users import PATIENCE_S, SOON_DOWN, User
from tests.waiting import until

pytestmark = [pytest.mark.cluster, pytest.mark.slow]
PLAYERS = [f"player:{number}" for number in range(12)]


def add_players(store: lastgood.sync.Store) -> None:
    for rating, name in enumerate(PLAYERS):
        store.put(name, {"rating": rating})


def fields_by_cluster(user: User) -> list[list[list[str]]]:
    return [[index["fields"] for index in user.json("index", "list", "--cluster", name)] for name in "ab"]


def test_changes_reach_all_clusters_and_a_partial_change_is_reported(started, tmp_path):
    first, second = started(), started()
    user = User(first, tmp_path)
    user.run("index", "create", "player:", "rating")
    user.run("fleet", "create", f"a={first.endpoints[0]}", f"b={second.endpoints[0]}")
    assert fields_by_cluster(user) == [[["rating"]]] * 2

    with lastgood.sync.connect(first.endpoints, timing=SOON_DOWN) as store:
        add_players(store)
        store.create_index("player:", "email")
        assert fields_by_cluster(user) == [[["email", "rating"]]] * 2
        until(lambda: [(index.ready, index.spaces) for index in store.indexes()] == [(True, len(PLAYERS))])

        second.stop()
        with pytest.raises(lastgood.Unavailable, match="cluster b is down"):
            store.create_index("player:", "level")
    second.start()
    second.wait_ready()

    with lastgood.sync.connect(first.endpoints) as store:
        (index,) = store.indexes()
        assert not index.ready and "cluster b does not index level" in index.error
        store.create_index("player:", "level")
        until(lambda: store.indexes()[0].ready)
        store.delete_index("player:", "email", "level")
        assert fields_by_cluster(user) == [[["rating"]]] * 2
    user.run("index", "delete", "player:")
    assert fields_by_cluster(user) == [[], []]


def test_index_survives_a_split(started, tmp_path):
    cluster = started(nodes=2)
    with lastgood.sync.connect(cluster.endpoints) as store:
        store.create_index("player:", "rating")
        add_players(store)
    cluster.stop()
    for name, node_id in zip("ab", cluster.ids, strict=True):
        recover(cluster, node_id, f"games-{name}")
    cluster.start()
    cluster.wait_ready()
    user = User(cluster, tmp_path)
    user.run("fleet", "create", f"a={cluster.endpoints[0]}", f"b={cluster.endpoints[1]}", "--split")

    assert fields_by_cluster(user) == [[["rating"]]] * 2
    with lastgood.sync.connect(cluster.endpoints[1], timeout_s=PATIENCE_S) as store:
        assert [row.space for row in store.states("player:", order_by="-rating")] == PLAYERS[::-1]
