"""Recovered, restored and split clusters keep the deadlines of their spaces, and count the time that has passed."""

import time
from datetime import UTC, datetime, timedelta

import pytest

import lastgood
import lastgood.sync
from lastgood.conventions.fleet_map import new_map
from lastgood_server.tools.cli.extensions.fleets import fleet_split
from tests.system.recovering import recover, restore, save
from tests.system.users import PATIENCE_S, User
from tests.waiting import until

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


def connect(*endpoints: str) -> lastgood.sync.Store:
    return lastgood.sync.connect(endpoints, timeout_s=PATIENCE_S, unreachable_s=PATIENCE_S)


def deadlines(store: lastgood.sync.Store) -> dict[str, str | None]:
    return {info.name: info.expires for info in store.spaces()}


@pytest.mark.parametrize("is_restored", [False, True])
def test_new_cluster_counts_the_time_since_the_old_one_stopped(started, tmp_path, is_restored):
    cluster = started()
    with connect(*cluster.endpoints) as store:
        for name, ttl in (("long", "1h"), ("kept", "1h"), ("short", "12s")):
            store.put(name, {}, ttl=ttl)
        store.expire("kept", None)
        expected = deadlines(store)
    if is_restored:
        save(cluster, tmp_path / "save")
    cluster.stop()
    time.sleep(max(0, (datetime.fromisoformat(expected.pop("short")) - datetime.now(UTC)).total_seconds()) + 1)
    if is_restored:
        restore(tmp_path / "save", cluster, "new")
    else:
        recover(cluster, "n1", "new")
        cluster.start()
        cluster.wait_ready()
    with connect(*cluster.endpoints) as store:
        with pytest.raises(lastgood.NotFound):
            store.space_info("short")
        assert deadlines(store) == expected
        assert [(space.name, space.expired) for space in store.deleted_spaces()] == [("short", True)]


def test_sessions_may_expire_during_a_split(started, tmp_path, monkeypatch):
    cluster = started(nodes=2)
    urls = dict(zip("ab", cluster.endpoints, strict=True))
    home = new_map({name: f"{name}:1" for name in urls}).home
    names = [f"session:{number}" for number in range(40)]
    at_home, in_copy, while_compared, while_deleted, extended, *_ = (name for name in names if home(name) == "b")
    with connect(*cluster.endpoints) as store:
        for name in names:
            store.put(name, {}, ttl="1h")
        expected = deadlines(store)
        until(lambda: len({node.match_index for node in store.cluster().nodes}) == 1, "the follower lags")
    cluster.stop()
    for name, node in zip(urls, cluster.ids, strict=True):
        recover(cluster, node, name)
    cluster.start()
    cluster.wait_ready()
    user = User(cluster, tmp_path)
    command = ["fleet", "create", *(f"{name}={url}" for name, url in urls.items()), "--split"]

    with connect(urls["a"]) as copy, connect(urls["b"]) as original:

        def expire_now(store, name):
            store.expire(name, "1ms")
            until(lambda: name not in deadlines(store), "the session has not expired")

        copy.expire(extended, None)
        assert f"{extended!r} of cluster a is not the same" in user.run(*command, code=1)
        expire_now(copy, extended)
        expire_now(original, at_home)
        assert f"has the space {at_home!r}" in user.run(*command, code=1)  # its deadline is not near

        monkeypatch.setattr(fleet_split, "EXPIRY_SKEW_MAX", timedelta(hours=2))
        expire_now(copy, in_copy)
        are_identical, delete_copy = fleet_split._are_identical, fleet_split._delete_copy
        pending = {while_deleted}

        async def expire_then_compare(space, *args):
            if space.name == while_compared:
                expire_now(copy, space.name)
            return await are_identical(space, *args)

        async def expire_then_delete(store, info):
            if info.name == while_deleted and info.name in pending:
                pending.remove(info.name)
                expire_now(copy, info.name)
            await delete_copy(store, info)

        monkeypatch.setattr(fleet_split, "_are_identical", expire_then_compare)
        monkeypatch.setattr(fleet_split, "_delete_copy", expire_then_delete)
        user.run(*command)

    del expected[at_home]
    with connect(urls["a"]) as fleet:
        assert deadlines(fleet) == expected
        assert [space.name for space in fleet.deleted_spaces()] == [at_home]
