"""Backups report what a restore or a retention rule would otherwise lose or duplicate silently."""

import re
import time

import pytest

from tests.system.backed_up_game import Game

pytestmark = pytest.mark.cluster


def warnings_in(output: str) -> str:
    return "\n".join(line for line in output.splitlines() if line.startswith("warning: "))


def test_open_update_is_named_with_the_last_run_before_it(user):
    game = Game(user)
    game.play(1, [0, 1])
    game.back_up()
    time.sleep(1)  # --at has a resolution of one second.

    def open_update(space, label):
        return user.json("update", "open", space, "--label", label, "--deadline", "10m")["id"]

    user.run("update", "confirm", open_update(game.name(0), "confirmed"))
    user.run("space", "create", "unrelated")
    open_update("unrelated", "elsewhere")
    update_id = open_update(game.name(0), "v2")
    game.play(2, [0, 1])
    game.back_up()
    user.run("update", "abort", update_id)

    listing = game.backup("list")
    good_run, bad_run = re.findall(r"^(\d{8}T\S+) .*--prefix", listing, re.MULTILINE)
    for output in (
        listing,
        game.backup("restore", game.name(0), "--drill", code=1),
        game.backup("restore", "--all", "--drill", code=1),
    ):
        warning = warnings_in(output)
        assert f"the update 'v2' (update {update_id}," in warning and bad_run in warning
        assert "elsewhere" not in warning and "'confirmed'" not in warning
    assert warnings_in(game.backup("restore", game.name(1), "--drill")) == ""
    assert warnings_in(game.backup("restore", "--all", "--prefix", game.name(1), "--drill")) == ""

    assert f"The last run before that is {good_run}" in warnings_in(listing)
    advice = warnings_in(listing).rpartition("restore it with ")[2].split()
    assert warnings_in(game.backup("restore", *advice, "--prefix", game.prefix, "--replace")) == ""
    assert game.turns([0, 1]) == [1, 1]


def test_run_warns_when_it_deletes_runs_that_were_made_without_rules(user):
    game = Game(user)

    def run(turn, *rules):
        game.play(turn, [0])
        return warnings_in(game.backup("run", "--prefix", game.prefix, *rules))

    assert [run(turn) for turn in range(3)] == [""] * 3
    assert "deleted 2 runs made without retention rules" in run(3, "--keep-last", 1)
    assert "deleted 1 run made" in run(4, "--keep-last", 1)
    assert run(5, "--keep-last", 1) == ""


def test_replacing_restore_names_the_spaces_created_after_the_run(user):
    game = Game(user)
    game.play(1, [0])
    game.back_up()
    game.play(2, [0, "buyer"])
    warning = warnings_in(game.backup("restore", "--all", "--replace"))
    assert "has kept 1 space created after run" in warning and warning.endswith(f": {game.name('buyer')}")
    assert game.turns([0, "buyer"]) == [1, 2]
