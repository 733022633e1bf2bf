"""Runs the scripts and commands of the recipes in examples/repairs/README.md."""

import os
import re
import shutil
import subprocess
import sys
import time
from datetime import timedelta
from pathlib import Path

import pytest

import lastgood.sync

pytestmark = [pytest.mark.cluster, pytest.mark.slow]
EXAMPLES = Path(__file__).parents[3] / "examples" / "repairs"


def follow_recipe(heading, cluster, directory, since, until, options=""):
    recipes = (EXAMPLES / "README.md").read_text(encoding="utf-8")
    section = recipes.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    for name in re.findall(r"\]\((\w+\.py)\)", section):
        shutil.copy(EXAMPLES / name, directory)
    (commands,) = re.findall(r"```sh\n(.*?)```", section, re.S)
    environment = os.environ | {
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
        "LASTGOOD_ENDPOINTS": cluster.endpoints[0],
        "SINCE": since,
        "UNTIL": until,
    }
    subprocess.run(["sh", "-ec", f"{commands.rstrip()} {options}"], cwd=directory, env=environment, check=True)


def moment(store):
    now = store.when(timedelta())
    time.sleep(0.01)
    return now.isoformat()


def state(item_ids, gold=0):
    return {"gold": gold, "items": [{"id": item_id} for item_id in item_ids]}


def save_rooms(store, item_ids_by_room, gold=0):
    for number, item_ids in item_ids_by_room.items():
        store.space(f"room-{number}", create=True).put(state(item_ids, gold))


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


GAME = """
class IllegalRequest(Exception):
    pass

def handle(state, request):
    if state["gold"] + request["gold"] < 0:
        raise IllegalRequest("not enough gold")
    state["gold"] += request["gold"]
"""


def test_replay_corrects_old_and_new_rooms_and_skips_those_that_it_cannot_replay(started, tmp_path, capfd):
    cluster = started()
    (tmp_path / "game.py").write_text(GAME)
    with lastgood.sync.connect(cluster.endpoints) as store:
        for name in ("old", "overspent", "edited", "closed"):
            store.put(f"room-{name}", {"gold": 10})
        since = moment(store)
        store.put("room-new", {"gold": 0})
        for name, price in {"old": 5, "new": 5, "overspent": 50, "edited": 5, "closed": 5}.items():
            room = store.space(f"room-{name}")
            gold = room.load()["gold"] + 100  # ten times the reward
            room.put({"gold": gold, "request": {"id": 1, "gold": 10}})
            room.put({"gold": gold - price, "request": {"id": 2, "gold": -price}})
        store.put("room-edited", store.space("room-edited").load() | {"gold": 7})
        store.space("room-closed").delete()
        with pytest.raises(subprocess.CalledProcessError):
            follow_recipe("Replay the requests", cluster, tmp_path, since, "")
        golds = {room.space: room.state["gold"] for room in store.states("room-")}
    assert golds == {"room-old": 15, "room-new": 5, "room-overspent": 60, "room-edited": 7}
    assert re.findall(r"skipped (\S+): a (request|save)", capfd.readouterr().out) == [
        ("room-edited", "save"),
        ("room-overspent", "request"),
    ]


def test_replay_passes_over_repairs_and_rollbacks_only_if_they_were_undone(started, tmp_path, capfd):
    cluster = started()
    (tmp_path / "game.py").write_text(GAME)
    names = ["room-repair", "room-field", "room-whole", "room-edited", "room-kept-repair", "room-kept-rollback"]
    with lastgood.sync.connect(cluster.endpoints) as store:
        for name in names:
            store.put(name, {"gold": 10})
        since = moment(store)
        for name in names:
            store.put(name, {"gold": 110, "request": {"id": 1, "gold": 10}})
        midway = moment(store)
        for name in names:
            store.put(name, {"gold": 105, "request": {"id": 2, "gold": -5}})
        for name in ("room-repair", "room-kept-repair"):
            store.repair(name, lambda room: room["now"] | {"gold": 1}, names=[name], since=since)
        store.undo_repair("room-repair")
        for _ in range(2):
            store.rollback(to=store.rollback(names=["room-field"], where="gold > 100", only="gold").undo)
        store.rollback(to=store.rollback(names=["room-whole", "room-edited"], to=midway).undo)
        store.put("room-edited", store.space("room-edited").load() | {"gold": 7})
        store.rollback(names=["room-kept-rollback"], to=midway)
        with pytest.raises(subprocess.CalledProcessError):
            follow_recipe("Replay the requests", cluster, tmp_path, since, "", "--rolled-back-too")
        assert [store.space(name).load()["gold"] for name in names] == [15, 15, 15, 7, 1, 110]
    assert re.findall(r"skipped (.+?): a (repair|save)", capfd.readouterr().out) == [
        ("room-edited", "save"),
        ("room-kept-repair, room-kept-rollback", "repair"),
    ]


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
