"""Saves of a realistic game write little more than what changed.

The game belongs to the server package, so these tests cannot be in `tests/unit/sdk`.
"""

import random

import msgspec
import pytest

from lastgood_server.chaos.game_day.game import Game
from tests.unit.sdk.encoding.layout.placed_space import PAGE, Space

ENCODINGS = [msgspec.json.encode, msgspec.msgpack.encode]


@pytest.mark.parametrize("encode", ENCODINGS)
@pytest.mark.parametrize(
    ("nbytes", "saves", "written_bytes_max"),
    [
        (20_000, 500, 1_200),
        pytest.param(20_000, 10_000, 1_200, marks=pytest.mark.slow),
        pytest.param(200_000, 10_000, 2_500, marks=pytest.mark.slow),
    ],
)
def test_saves_of_a_game_stay_small(encode, nbytes, saves, written_bytes_max):
    game, space = Game(1, nbytes), Space()
    space.save(encode(game.state))
    for _ in range(2):
        assert sum(space.save(encode(game.step())) for _ in range(saves // 2)) / (saves // 2) <= written_bytes_max


@pytest.mark.parametrize("encode", ENCODINGS)
def test_saves_stay_small_while_players_join_and_leave(encode):
    game, others, space, rng = Game(1, 60_000), Game(2, 100_000).state["players"], Space(), random.Random(1)
    game.state = {"events": game.state.pop("events"), **game.state}  # so that the list advances before all players
    space.save(encode(game.state))
    written_bytes = 0
    for player in others[:300]:
        players = game.state["players"]
        players.pop(rng.randrange(len(players)))
        players.insert(rng.choice([0, len(players), rng.randrange(len(players))]), player)
        written_bytes += space.save(encode(game.step()))
    assert written_bytes / 300 <= 3_500


@pytest.mark.parametrize("encode", ENCODINGS)
def test_state_is_compact_only_while_everything_changes(encode):
    game, space = Game(1, 20_000), Space()
    space.save(encode(game.state))
    for _ in range(20):
        payload = encode(game.step(active_players=1_000))
        assert space.save(payload) <= len(payload) + 200
    written_bytes = [space.save(encode(game.step())) for _ in range(20)]
    assert sum(written_bytes[2:]) / 18 <= 1_500


def test_removed_data_does_not_stay_in_the_space():
    game, space = Game(1, 20_000), Space()
    space.save(msgspec.json.encode(game.state))
    while len(players := game.state["players"]) > 1:
        secret = players.pop(len(players) // 2)["id"].encode()
        space.save(msgspec.json.encode(game.state))
        assert secret not in space.content


def test_state_is_compact_if_its_cells_would_exceed_the_size_of_the_space():
    game, space = Game(1, 20_000), Space(size_max=6 * PAGE)
    for _ in range(100):
        space.save(msgspec.json.encode(game.step()))
        assert len(space.content) <= 6 * PAGE
