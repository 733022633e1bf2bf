"""History on real nodes that fall behind, are replaced, or are the only ones left."""

import json
import shlex
import sys
from contextlib import closing

import pytest

import lastgood.sqlite
import lastgood.sync
from tests.system.histories import SHORT_JOURNAL, Rooms, history_of, outrun_the_journal
from tests.system.users import User
from tests.waiting import PATIENT, until

pytestmark = [pytest.mark.cluster, pytest.mark.promise(of="history")]
SEARCH = ("rollback", "--prefix", "room-", "--where", "gold < 0", "--only", "gold")
COUNT_STEPS = """
import json, sys
for case in map(json.loads, sys.stdin):
    print(json.dumps(case | {"now": {"steps": len(case["steps"])}}), flush=True)
"""


@pytest.mark.slow
def test_gap_is_skipped_and_reported_until_its_only_holder_returns(started, tmp_path):
    cluster = started(nodes=3, settings=PATIENT | SHORT_JOURNAL)
    settings = cluster.folder / "n2" / "node.toml"
    settings.write_text("archive_bytes = 0\n" + settings.read_text())
    cluster.stop(["n2"])
    cluster.start(["n2"])
    cluster.wait_ready(timeout_s=60)
    (tmp_path / "count.py").write_text(COUNT_STEPS)
    with lastgood.sync.connect(cluster.endpoints, timeout_s=60) as store:
        rooms = Rooms(store)
        rooms.save(10, 20)
        since = rooms.moment()
        rooms.await_on(cluster.node("n3"))
        cluster.stop(["n3"])
        rooms.save(100, 500)
        in_gap = rooms.moment()
        rooms.save(-1, -1, -1)
        outrun_the_journal(store)
        rooms.await_on(cluster.node("n2"))
        cluster.stop(["n1"])
        cluster.start(["n3"])
        until(lambda: history_of(cluster.node("n3")).get("waiting_for") == ["n1"], "n3 waits for n1", timeout_s=90)
        user = User(cluster, tmp_path, LASTGOOD_ENDPOINTS=cluster.node("n3").http)
        repair = (
            "repair",
            "count",
            "--prefix",
            "room-",
            "--since",
            since,
            "--or-before",
            "--steps",
            "--run",
            f"{shlex.quote(sys.executable)} count.py",
        )
        changed = ("changed", "--prefix", "room-", "--since", since)
        for command in (SEARCH, repair, changed):
            assert "reachable member" in user.run(*command, code=1), command
        assert user.invoke("log", "room-5", "gold").exit_code
        with lastgood.sync.connect(cluster.node("n3").http) as lagging:
            with pytest.raises(lastgood.Unavailable):
                list(lagging.states("room-", at=in_gap))
            with pytest.raises(lastgood.Incomplete, match="reachable member"):
                lagging.changed("room-", since=since)
        assert {space.load()["gold"] for space in rooms.spaces.values()} == {-1}

        cluster.start(["n1"])
        until(lambda: history_of(cluster.node("n3")).get("state") == "complete", "n3 fills its gap", timeout_s=90)
        cluster.stop(["n1"])
        cluster.wait_ready(timeout_s=60, node_ids=["n2", "n3"])
        assert rooms.missing_on(cluster.node("n3")) == []
        for node in ("n2", "n3"):
            planned = User(cluster, tmp_path, LASTGOOD_ENDPOINTS=cluster.node(node).http).json(*SEARCH, "--dry-run")
            assert {row["lvc"] for row in planned["spaces"]} == {4} and not planned["without"], json.dumps(planned)
        user.run(*repair)
        assert [space.load() for space in rooms.spaces.values()] == [{"steps": 5}] * len(rooms.spaces)


@pytest.mark.slow
def test_new_member_receives_the_history_of_rooms_and_databases(started):
    cluster = started(nodes=1, settings=PATIENT | SHORT_JOURNAL)
    url = cluster.endpoints[0]
    with lastgood.sync.connect(url, timeout_s=60) as store:
        rooms, moments = Rooms(store), {}
        store.space("shop.db", create=True, policy={"undo_bytes": 1})
        with closing(lastgood.sqlite.connect(url, "shop.db")) as db:
            db.execute("create table items(price, picture); insert into items values (0, randomblob(900000))")
            for price in range(1, 5):
                db.execute("update items set price = ?", (price,))
                rooms.save(price)
                moments[price] = rooms.moment(pause_s=1.1)
        outrun_the_journal(store)
        new = cluster.node(cluster.add_node())
        store.add_member(new.id, raft=new.raft, bulk=new.bulk, http=new.http)
        cluster.start([new.id])
        until(lambda: store.member(new.id).role == "voter" and history_of(new).get("state") == "complete", timeout_s=90)
        assert history_of(new)["copied_bytes"]
        store.remove_member("n1")
    cluster.stop(["n1"])
    assert rooms.missing_on(new) == []
    for price, moment in moments.items():
        with closing(lastgood.sqlite.connect(new.http, "shop.db", at=moment)) as db:
            assert db.execute("select price from items").get == price
