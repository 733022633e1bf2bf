"""Several paths are rolled back together, from the same version."""

from contextlib import closing

import apsw
import pytest

from lastgood.api.names import join_paths
from lastgood_server.cluster.sandbox.last_good import do
from lastgood_server.cluster.sandbox.process import SandboxTaskError
from lastgood_server.cluster.sandbox.tasks import Check, SpaceSearchJob
from tests.unit.cluster.sandbox.jobs import PAGE, job_of, mended, saved
from tests.unit.cluster.service.rollback.leader import state_of


def roll_back(states, where, *paths):
    """`states` begins with the newest."""
    restoration, content = mended(job_of([*map(saved, states)]), where, join_paths(paths))
    return restoration, state_of(content)


@pytest.mark.parametrize("padding", ["", "x" * 2_000])
def test_each_member_gets_all_paths_from_its_own_last_good_version(padding):
    def room(*players):
        return {
            "players": [{"id": name, "gold": gold, "items": items} for name, gold, items in players],
            "log": padding,
        }

    states = [
        room(("cy", 7, ["map"]), ("bob", -1, []), ("ann", -2, [])),
        room(("ann", -1, []), ("bob", 4, ["axe"]), ("cy", 6, [])),
        room(("ann", 3, ["sword"]), ("bob", 2, []), ("cy", 5, [])),
    ]
    _, state = roll_back(states, "players/*/gold < 0", "players/*/gold", "players/*/items")
    assert state == room(("cy", 7, ["map"]), ("bob", 4, ["axe"]), ("ann", 3, ["sword"]))


def test_version_must_be_good_in_all_compared_paths():
    states = [{"gold": -1, "hp": -1, "turn": 3}, {"gold": 9, "hp": -1, "turn": 2}, {"gold": 8, "hp": 5, "turn": 1}]
    assert roll_back(states, "gold < 0 or hp < 0", "gold", "hp")[1] == {"gold": 8, "hp": 5, "turn": 3}


def test_overlapping_paths_are_accepted():
    states = [{"bag": {"gold": -1, "gems": 0}, "turn": 2}, {"bag": {"gold": 5, "gems": 1}, "turn": 1}]
    assert roll_back(states, "bag/gold < 0", "bag/gold", "bag")[1] == states[1] | {"turn": 2}


def test_path_that_the_good_version_lacks_is_reported():
    restoration, state = roll_back([{"gold": -1, "pet": "cat"}, {"gold": 5}], "gold < 0", "gold", "pet", "typo")
    assert state == {"gold": 5, "pet": "cat"}
    assert restoration.skipped_members.text == "pet (that part did not exist at that moment)"
    assert restoration.missing_paths == ["typo"]


def test_paths_that_select_different_members_are_refused():
    only = join_paths(["players/*/gold", "round"])
    with pytest.raises(SandboxTaskError, match="roll them back separately"):
        do(Check("players/*/gold < 0", only))
    assert do(Check("round > 99", only)) == do(Check(None, only)) == b""


def test_foreign_keys_are_checked_after_all_tables():
    with closing(apsw.Connection(":memory:")) as db:
        db.execute("create table users (id integer primary key); create table orders (user references users)")
        db.execute("insert into users values (1); insert into orders values (1)")
        good = db.serialize("main")
        db.execute("update users set id = 2; update orders set user = 2")
        job = SpaceSearchJob(db.serialize("main"), PAGE, [], good)
        for table in ("users", "orders"):
            assert "would refer to rows of users" in mended(job, None, table)[0].skip_reason.text
        db.deserialize("main", mended(job, None, join_paths(["users", "orders"]))[1])
        assert db.execute("select id, user from users, orders").fetchall() == [(1, 1)]
