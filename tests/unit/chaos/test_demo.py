"""The demo's game, its corruption of a file, and the results of its steps."""

import copy
import json
import os
import random
import shlex

import click
import pytest

from lastgood_server.chaos.demo.game import PRICE, Game
from lastgood_server.chaos.demo.recording import asciicast_lines
from lastgood_server.chaos.demo.stage import DemoStage, StepResult, command_lines
from lastgood_server.chaos.demo.steps import PAGE, ROUNDS, corrupting_writes
from lastgood_server.chaos.demo.story import remove_user_settings


def test_settings_of_clients_and_nodes_are_removed():
    environ = {"PATH": "/bin", "LASTGOOD_TOKEN_FILE": "admin.token", "LASTGOOD_LEVEL_MAX": "3"}
    assert remove_user_settings(environ) == ["LASTGOOD_LEVEL_MAX", "LASTGOOD_TOKEN_FILE"]
    assert environ == {"PATH": "/bin"}


def test_long_command_fits_the_terminal_and_can_be_pasted():
    words = ["lastgood", "rollback", "--prefix", "arena-", "--where", "gold < 0", "--by", "arena 1.1", "--dry-run"]
    lines = command_lines(words, 40)
    assert max(map(len, lines)) <= 40
    assert shlex.split("\n".join(lines).replace("\\\n", "")) == ["$", *words]


def test_recording_has_the_text_of_the_run_and_refuses_long_lines():
    output = "1. A step.\n   $ lastgood get \\\n       --json\n   ok   it holds\n\nevery check held: 1 of 1"
    _, *frames = map(json.loads, asciicast_lines(output))
    assert len(frames) == 2
    assert click.unstyle("".join(text for _, _, text in frames)).replace("\r", "") == output
    with pytest.raises(ValueError, match="81 columns"):
        list(asciicast_lines("x" * 81))


def test_game_is_deterministic_and_only_v3_creates_debts():
    played = []
    for _ in range(2):
        game = Game()
        worth = game.worth
        for version, rounds in ROUNDS.items():
            before = copy.deepcopy(game.state["players"])
            if version != "v1":
                game.update(version)
            for _ in range(rounds):
                game.round()
            debts = {
                number: player["gold"] for number, player in enumerate(game.state["players"]) if player["gold"] < 0
            }
            assert bool(debts) == (version == "v3")
            assert all(before[number]["gold"] == gold + PRICE for number, gold in debts.items())
            assert game.worth == worth
        played.append(game.state)
    assert played[0] == played[1]


@pytest.mark.parametrize("size", [0, 1, 4095, 4096, 4097, 300_000, 3_000_000])
def test_corrupting_writes_change_file_within_its_size(tmp_path, size):
    path = tmp_path / "file"
    path.write_bytes(random.Random(size).randbytes(size))
    writes = corrupting_writes(size, random.Random(1))
    with open(path, "r+b") as file:
        for offset, chunk in writes:
            assert offset % PAGE == 0 and 0 < len(chunk) <= PAGE
            os.pwrite(file.fileno(), chunk, offset)
    assert path.read_bytes() != random.Random(size).randbytes(size)
    assert path.stat().st_size == max(1, size)
    assert len(writes) <= 201


def test_step_passes_only_if_it_has_checks_and_all_pass():
    good, bad = StepResult("a"), StepResult("b")
    good.add_check("it holds", True)
    for held in (True, False):
        bad.add_check("all of them", held)
    assert (good.holds, bad.holds, StepResult("nothing").holds) == (True, False, False)


async def test_exception_in_step_is_printed_and_fails_demo(tmp_path):
    lines = []
    stage = DemoStage(tmp_path, None, None, None, None, lines.append)

    async def act(_stage, shown):
        shown.add_check("this is so", True)
        assert lines == ["", "1. It begins."]  # said before anything is done
        raise RuntimeError("the node is gone")

    await stage.step("It begins.", act)
    assert not stage.holds
    assert lines[2:] == ["   ok   this is so", "   FAIL RuntimeError: the node is gone"]
