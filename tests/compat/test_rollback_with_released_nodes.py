"""A rollback keeps its meaning between a client and a node of which only one has been upgraded."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

import lastgood.sync
from lastgood_server.tools.local import LocalCluster
from tests.compat.releases import LAST, environ_of
from tests.system.repair_scene import now
from tests.system.rollbacks import selections as cases

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

RELEASED_PROGRAM = """
import sys, lastgood.sync
assert ".whl" in lastgood.__file__
with lastgood.sync.connect(sys.argv[1]) as store:
    report = store.rollback(prefix="player-", where="gold < 0")
    assert report.changed == 1 and report.one_sided, report
"""


def test_client_checks_in_place_of_a_released_node(tmp_path: Path) -> None:
    made = LocalCluster.create(tmp_path / "c", nodes=1, env=environ_of(LAST))
    with made.up() as cluster, lastgood.sync.connect(cluster.endpoints) as store:
        cases.damage(store)
        assert store.rollback(prefix="player-", to="good").changed == 1
        for target in ({"to": now(store)}, {"where": "gold < 0"}):
            store.put("player-ann", {"gold": -1})
            undo = store.rollback(prefix="player-", **target).undo
            assert store.get("player-ann") == cases.GOOD
            assert store.rollback(to=undo).changed == 1
        for prepare, explanation, remedy in [
            (cases.outdated_label, "--shared-snapshot", {"shared_snapshot": True}),
            (cases.sold_sword, "would split trades", {"split_trades": True}),
        ]:
            options = prepare(store)
            assert explanation in cases.through_python(store, options).text
            assert store.get("player-ann")["gold"] < 0
            assert cases.through_python(store, options | remedy).report["changed"] == 1
        for gold in (1, -1):
            for name in ("guest-ann", "guest-bob"):
                store.put(name, {"gold": gold})
        report = store.rollback(prefix="guest-", where="gold < 0", group_size=1)
        assert (report.changed, report.groups, report.one_sided_complete) == (2, 2, False)


def test_released_client_is_only_warned_of_a_split_trade(tmp_path: Path) -> None:
    with (
        LocalCluster.create(tmp_path / "c", nodes=1).up() as cluster,
        lastgood.sync.connect(cluster.endpoints) as store,
    ):
        cases.sold_sword(store)
        command = [sys.executable, "-P", "-c", RELEASED_PROGRAM, cluster.endpoints[0]]
        done = subprocess.run(command, env=os.environ | environ_of(LAST), capture_output=True, text=True, timeout=60)
        assert done.returncode == 0, done.stderr
