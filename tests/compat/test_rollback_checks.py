"""During a rolling upgrade, a rollback is checked whichever release its client and its leader have."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

import lastgood.sync
from lastgood_server.tools.local import LocalCluster
from tests.compat.releases import LAST, change, environ_of, today
from tests.system.contract_client import Client
from tests.system.rollbacks import selections as cases
from tests.system.users import User
from tests.waiting import PATIENT

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

RELEASED_PROGRAM = """
import sys, lastgood.sync
assert ".whl" in lastgood.__file__
with lastgood.sync.connect(sys.argv[1]) as store:
    room = store.space("player-ann")
    assert room.rollback("snapshot:1").snapshot == 1
    room.snapshot("good")
    store.put("player-ann", {"gold": -1})
    assert store.rollback(prefix="player-", to="good", shared_snapshot=True).changed == 1
    store.put("player-ann", {"gold": -1})
    assert store.rollback(where="gold < 0", all=True).changed == 1
"""


def test_upgraded_node_checks_in_place_of_a_released_leader(tmp_path: Path) -> None:
    made = LocalCluster.create(tmp_path / "c", nodes=3, settings=PATIENT, env=environ_of(LAST))
    with made.up() as old, today(old) as new, lastgood.sync.connect(old.endpoints) as store:
        api = Client({node.id: node.http for node in old.nodes})
        leader = api.good("GET", "/v1/cluster")["leader"]
        follower = next(node_id for node_id in old.ids if node_id != leader)
        change(new, follower)
        user = User(old, tmp_path)
        user.endpoints = [old.node(follower).http]
        for prepare, explanation, remedy in [
            (cases.empty_prefix_with_a_label_like_an_undo, "an empty prefix", {"all": True}),
            (cases.outdated_label, "--shared-snapshot", {"shared_snapshot": True}),
            (cases.sold_sword, "would split trades", {"split_trades": True}),
        ]:
            for roll_back, client in ((cases.through_python, store), (cases.through_http, user)):
                options = prepare(store)
                assert explanation in roll_back(client, options).text
                assert store.get("player-ann")["gold"] < 0
                assert roll_back(client, options | remedy).report["changed"] == 1
        cases.damage(store)
        assert cases.through_python(store, {"prefix": "player-", "to": "good"}).report["changed"] == 1
        several_paths = {"prefix": "player-", "to": "good", "only": ["gold", "items"]}
        assert "need feature level 14" in cases.through_http(user, several_paths).text

        # The command is upgraded with its node, and a leader of 0.13.0 sends no reason codes.
        store.put("player-ann", {"gold": -1, "migrations_applied": 2})
        output = user.run("rollback", "--prefix", "player-", "--to", "good", "--only", "gold", code=1)
        assert "not rolled back: player-ann" in output
        assert api.good("GET", "/v1/cluster")["leader"] == leader


def test_released_client_sends_numbers_and_empty_prefixes(tmp_path: Path) -> None:
    with (
        LocalCluster.create(tmp_path / "c", nodes=1).up() as cluster,
        lastgood.sync.connect(cluster.endpoints) as store,
    ):
        cases.damage(store)
        command = [sys.executable, "-P", "-c", RELEASED_PROGRAM, cluster.endpoints[0]]
        done = subprocess.run(command, env=os.environ | environ_of(LAST), capture_output=True, text=True, timeout=60)
        assert done.returncode == 0, done.stderr
        assert store.get("player-ann") == cases.GOOD


def test_released_node_refuses_the_rollback_of_one_key_with_a_workaround(tmp_path: Path) -> None:
    with (
        LocalCluster.create(tmp_path / "c", nodes=1, env=environ_of(LAST)).up() as cluster,
        lastgood.sync.connect(cluster.endpoints) as store,
    ):
        store.kv.put("cfg/limit", "good")
        good_index = store.kv.list("cfg/limit").index
        store.kv.put("cfg/limit", "bad")
        with pytest.raises(lastgood.BadRequest, match="recurse=True"):
            store.kv.rollback("cfg/limit", good_index)
        assert store.kv.rollback("cfg/limit", good_index, recurse=True).keys == 1
