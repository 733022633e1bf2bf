"""Runs the scripts and commands of the recipes in docs/bad-deploy.md."""

import os
import re
import subprocess
import sys
import time
from datetime import timedelta
from pathlib import Path

import pytest

import lastgood.sync

pytestmark = [pytest.mark.cluster, pytest.mark.slow]
GUIDE = Path(__file__).parents[3] / "docs" / "bad-deploy.md"


def follow_recipe(heading, cluster, directory, since, until):
    section = GUIDE.read_text(encoding="utf-8").partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    for name, source in re.findall(r"```python\n# (\S+)\n(.*?)```", section, re.S):
        (directory / name).write_text(source)
    (commands,) = re.findall(r"```sh\n(.*?)```", section, re.S)
    environment = os.environ | {
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "LASTGOOD_ENDPOINTS": cluster.endpoints[0],
        "SINCE": since,
        "UNTIL": until,
    }
    subprocess.run(["sh", "-ec", commands], cwd=directory, env=environment, check=True)


def moment(store):
    now = store.when(timedelta())
    time.sleep(0.01)
    return now.isoformat()


def state(item_ids, gold=0):
    return {"gold": gold, "items": [{"id": item_id} for item_id in item_ids]}


def save_rooms(store, item_ids_by_room, gold=0):
    for number, item_ids in item_ids_by_room.items():
        store.space(f"room-{number}", create=True).save(state(item_ids, gold))


def test_deleted_rooms_get_back_all_their_progress(started, tmp_path):
    cluster = started()
    with lastgood.sync.connect(cluster.endpoints) as store:
        save_rooms(store, {17: "a", 18: "x"}, gold=10)
        since = moment(store)
        for item_ids_by_room in ({17: "ab", 18: "xy"}, {17: "c", 18: "z"}):
            save_rooms(store, item_ids_by_room, gold=20)
            moment(store)
            for number in item_ids_by_room:
                store.space(f"room-{number}").delete()
        until = moment(store)
        save_rooms(store, {17: "d"}, gold=1)
        follow_recipe("Deleted rooms", cluster, tmp_path, since, until)
        assert [room.state for room in store.states("room-")] == [state("dabc", 41), state("zxy", 40)]


def test_duplicates_are_removed_after_they_were_traded_onwards(started, tmp_path):
    cluster = started()
    with lastgood.sync.connect(cluster.endpoints) as store:
        save_rooms(store, {1: "abcde", 2: "", 3: "x", 4: "y"})
        since = moment(store)
        save_rooms(store, {1: "abcde", 2: "abcd"}, gold=1)
        until = moment(store)
        # The giver sells `a`, the recipient sells `b`, and both sell `c` to the same room.
        save_rooms(store, {1: "bde", 2: "ad", 3: "xab", 4: "ycc"})
        follow_recipe("Damage across rooms", cluster, tmp_path, since, until)
        assert [room.state for room in store.states("room-")] == [*map(state, ("e", "ad", "xb", "yc"))]
