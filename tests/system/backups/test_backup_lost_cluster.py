"""A cluster is lost, and is installed again with the same name and the same backup repository (docs/recovery.md)."""

import pytest

import lastgood
from lastgood_server.tools import local
from tests.system.backed_up_game import Game
from tests.system.users import User

pytestmark = pytest.mark.cluster


@pytest.fixture(autouse=True)
def same_cluster_name(monkeypatch):
    write_node = local.write_node
    monkeypatch.setattr(
        local, "write_node", lambda root, row, rows, _, *rest: write_node(root, row, rows, "games", *rest)
    )
    monkeypatch.setattr(local.LocalCluster, "cluster_id", "games")


def back_up(game) -> str:
    """Makes a backup, and returns the key of the cluster."""
    return game.back_up().popitem()[1]["cluster_key"]


@pytest.mark.parametrize("room_count", [20, pytest.param(4, marks=pytest.mark.slow)])
def test_restore_and_erasure_distinguish_the_lost_and_the_new_cluster(started, tmp_path, room_count):
    rooms = range(room_count)
    game = Game(User(started(), tmp_path))
    game.play(1, rooms)
    game.user.run("kv", "put", "season", "1")
    lost_key = back_up(game)
    game.user = User(started(), tmp_path)
    game.play(0, [0, "new"])
    game.user.run("kv", "put", "season", "0")
    new_key = back_up(game)

    for options in ((), ("--replace",), ("--prefix", game.prefix)):
        assert f"add --cluster {lost_key}" in game.backup("restore", "--all", *options, code=1)
    for options in (("--all", "--drill"), ("--keys", ""), (game.name(0), "--drill")):
        assert lost_key in game.backup("restore", *options)
    assert "warning" not in game.backup("restore", "--all", "--cluster", new_key)
    game.each(["new"], lambda room: room.delete())
    assert lost_key in game.backup("restore", "--all"), "its own backups remain usable"

    game.backup("restore", "--all", "--cluster", lost_key, "--replace")
    assert game.turns([*rooms, "new"]) == [1] * room_count + [0]
    with lastgood.sync.connect(game.user.endpoints) as store:
        assert store.kv.get("season").value == b"1"
    back_up(game)
    game.backup("restore", "--all")

    player = game.name(3)

    def clusters_with_player():
        return [backup["cluster_key"] for backup in game.user.json("backup", "list", "repo", player)]

    for options in ((), ("--recreated-too",), ("--cluster", "games"), ("--cluster", "misspelled")):
        refusal = game.backup("delete", player, *options, code=1)
        assert lost_key in refusal and new_key in refusal
    game.backup("delete", player, "--cluster", "", code=2)
    assert clusters_with_player() == [lost_key, new_key]
    assert f"--cluster {new_key}" in game.backup("delete", player, "--cluster", lost_key)
    game.backup("delete", player, "--cluster", lost_key, code=1)
    assert clusters_with_player() == [new_key]
    assert f"all of {player} came back" in game.backup("restore", "--all", "--drill")
    assert "warning" not in game.backup("delete", player, "--recreated-too", "--cluster", new_key)
    game.backup("list", player, code=1)
    game.backup("verify")
