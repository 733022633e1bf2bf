"""`backup restore --all` restores everything that it safely can, and fails if it leaves a space out."""

import re

import pytest

import lastgood
from lastgood_server.tools.backups import packing
from tests.system.backed_up_game import Game
from tests.system.contract_client import Client

pytestmark = pytest.mark.cluster


@pytest.fixture(params=["packed", "standalone"], autouse=True)
def layout(request, monkeypatch):
    monkeypatch.setattr(packing, "PACKING_THRESHOLD_SPACES", 1 if request.param == "packed" else 1_000)


@pytest.fixture
def store(user):
    with lastgood.sync.connect(user.endpoints) as store:
        yield store


def lose(store, *games):
    for game in games:
        store.delete_many(prefix=game.prefix, force=True)


def open_update(user, **scope):
    request = {"label": "v2", "deadline_s": 600, **scope}
    return Client({"n1": user.endpoints[0]}).good("POST", "/v1/updates", request)["id"]


def advised_options(output):
    return re.findall(r"with (--prefix [\w-]+(?: --replace)?)", output)[-1].split()


def turns(store, game):
    return {info.name.removeprefix(game.prefix): store.get(info.name)["turn"] for info in store.spaces(game.prefix)}


@pytest.mark.parametrize("options", [[], ["--replace"]])
def test_missing_spaces_of_separate_runs_are_restored_and_the_others_are_named(user, store, options):
    players, rooms = Game(user), Game(user)
    players.play(1, [0, 1, 2])
    players.backup("create", players.name(2))
    store.space(players.name(2)).delete()
    rooms.play(1, [0])
    for game in (players, rooms):
        game.back_up()
    lose(store, players, rooms)
    players.play(2, [1])
    output = rooms.backup("restore", "--all", *options)
    assert (turns(store, players), turns(store, rooms)) == ({"0": 1, "1": 2}, {"0": 1})
    assert f"newer backup of {players.name(1)}" in output
    rooms.backup("restore", "--all", *advised_options(output))
    assert turns(store, players) == {"0": 1, "1": 1}


def test_missing_space_of_an_overlapping_run_fails_the_restore(user, store):
    game = Game(user)
    game.play(1, [0, 1])
    game.back_up()
    game.backup("create", game.name(0))
    game.backup("restore", "--all")
    lose(store, game)
    failure = game.backup("restore", "--all", code=1)
    assert turns(store, game) == {"0": 1} and f"not restored: {game.name(1)}" in failure
    game.backup("restore", "--all", *advised_options(failure))
    assert turns(store, game) == {"0": 1, "1": 1}


def test_newer_backup_by_name_takes_precedence_over_an_older_prefix(user, store):
    shops, players = Game(user), Game(user)
    shops.play(1, [0, 1])
    shops.back_up()
    store.space(shops.name(1)).delete()
    shops.play(2, [0])
    shops.backup("create", shops.name(0))
    players.play(1, [0])
    players.back_up()
    lose(store, shops, players)
    failure = shops.backup("restore", "--all", code=1)
    assert (turns(store, shops), turns(store, players)) == ({"0": 2}, {"0": 1})
    shops.backup("restore", re.findall(r"by its name, as in ([\w@-]+)", failure)[-1])
    assert turns(store, shops) == {"0": 2, "1": 1}


def test_drill_tests_the_spaces_of_a_newer_run_whether_or_not_they_exist(user, store):
    game = Game(user)
    game.play(1, [0])
    game.backup("create", "--prefix", "")
    game.play(2, [0, 1])
    game.back_up()
    for _ in range(2):
        assert f"all of {game.name(1)} came back" in game.backup("restore", "--all", "--drill")
        lose(store, game)
    failure = game.backup("restore", "--all", code=1)
    game.backup("restore", "--all", *advised_options(failure))
    assert turns(store, game) == {"0": 2, "1": 2}


def test_prefix_that_never_had_a_space_fails_every_run_but_spares_the_others(user, store):
    players, rooms = Game(user), Game(user)
    options = "--prefix", players.prefix, "--prefix", rooms.prefix
    for turn in (1, 2):
        players.play(turn, [turn])
        assert f"no space begins with {rooms.prefix!r}" in players.backup("create", *options, code=1)
        lose(store, players)
        players.backup("restore", "--all")
        assert turns(store, players)[str(turn)] == turn
    rooms.play(1, [0])
    for _ in range(2):
        players.backup("create", *options)
        store.space(rooms.name(0), create=True).delete()


def test_several_prefixes_make_one_run(user, store):
    players, rooms, others = games = Game(user), Game(user), Game(user)
    for game in games:
        game.play(1, [0, 1])
    players.back_up("--prefix", rooms.prefix)
    store.space(players.name(1)).delete()
    rooms.play(2, [0])
    assert rooms.saved("--prefix", players.prefix, "--prefix", rooms.name(0)) == {rooms.name(0)}
    assert players.backup("list").count(f"--prefix '{players.prefix}'") == 2
    lose(store, *games)
    players.backup("restore", "--all", "--prefix", rooms.prefix)
    assert [turns(store, game) for game in games] == [{}, {"0": 2, "1": 1}, {}]
    players.backup("restore", "--all")
    assert (turns(store, players), turns(store, others)) == ({"0": 1}, {})


@pytest.mark.parametrize("selection", ["names", "prefix"])
@pytest.mark.parametrize("is_separate", [False, True])
def test_only_what_an_unconfirmed_update_had_changed_is_skipped(user, store, selection, is_separate):
    game = Game(user)
    game.play(1, [0, 1, 2, 3])
    names = [game.name(number) for number in (1, 2, 3)]
    update_id = open_update(user, **({"spaces": names} if selection == "names" else {"prefix": game.prefix}))
    game.play(2, [2])
    store.space(game.name(3)).delete()
    game.back_up()
    user.run("update", "abort", update_id)
    if is_separate:
        other_game = Game(user)
        other_game.play(1, [0])
        other_game.back_up()
    lose(store, game)
    for options in (["--drill"], []):
        output = game.backup("restore", "--all", *options, code=1)
        assert re.findall(r"^(\S+): skipped,", output, re.MULTILINE) == [game.name(2), game.name(3)]
    assert turns(store, game) == {"0": 1, "1": 1}
    game.backup("restore", "--all", "--unconfirmed")
    assert turns(store, game) == {"0": 1, "1": 1, "2": 2}


@pytest.mark.parametrize("is_changed", [False, True])
@pytest.mark.parametrize("selection", [["--all"], ["--keys", ""]])
def test_keys_of_an_unconfirmed_update_are_skipped_only_if_they_had_changed(user, store, is_changed, selection):
    game = Game(user)
    covered_key, other_key = f"{game.prefix}/covered/limit", f"{game.prefix}/other"
    for key in (covered_key, other_key):
        store.kv.put(key, "good")
    game.play(1, [0])
    update_id = open_update(user, spaces=[game.name(0)], keys=f"{game.prefix}/covered/")
    if is_changed:
        store.kv.put(covered_key, "bad")
    game.back_up()
    user.run("update", "abort", update_id)
    lose(store, game)
    store.kv.delete(f"{game.prefix}/", recurse=True)
    for options in (["--drill"], []):
        game.backup("restore", *selection, *options, code=int(is_changed))
    restored_keys = [entry.key for entry in store.kv.list(f"{game.prefix}/").entries]
    assert restored_keys == ([other_key] if is_changed else [covered_key, other_key])
    assert turns(store, game) == ({"0": 1} if selection == ["--all"] else {})
