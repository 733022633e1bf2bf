"""The good versions of the arena server preserve its invariant, and the bad versions fail as documented."""

import random

import pytest

from examples.arena_server import world
from examples.arena_server.versions import v1, v2, v3, v4, v6
from lastgood.hotswap import BrokenRule


def played(version, memory, ticks, players=300, seed=1):
    chance = random.Random(seed)
    for _ in range(ticks):
        keys = chance.sample(range(1, players + 1), players - 5)
        steps = {key: (chance.randint(-1, 1), chance.randint(-1, 1)) for key in chance.sample(keys, 30)}
        version.tick(memory, keys, steps)
        world.invariant(memory)
    return world.arrays(memory)


@pytest.fixture
def memory():
    return memoryview(bytearray(world.SIZE))


def test_trades_conserve_total_gold(memory):
    for version, ticks in ((v1, 200), (v2, 200)):
        head, players = played(version, memory, ticks)
        gold = players["gold"][players["key"] != 0]
        assert (
            len(gold) == 300
            and gold.sum() == head["minted"] == 300 * world.INITIAL_GOLD
            and len(set(gold.tolist())) > 3
        )
        v2.migrate(memory, "v1")
    assert head["tick"] == 400


def test_disconnected_player_is_retained_for_a_minute(memory):
    v1.tick(memory, [5, 6], {5: (1, 1)})
    _, players = world.arrays(memory)
    before = players[players["key"] == 5].copy()
    for _ in range(world.OFFLINE_TICKS_MAX):
        v1.tick(memory, [6], {})
    assert (players["key"] == 5).sum() == 1 and players["gold"][players["key"] == 5] == before["gold"]
    v1.tick(memory, [6], {})
    assert (players["key"] == 5).sum() == 0
    world.invariant(memory)


def test_full_room_preserves_the_invariant(memory):
    v1.tick(memory, list(range(1, world.SLOTS + 100)), {})
    assert (world.arrays(memory)[1]["key"] != 0).all()
    world.invariant(memory)


@pytest.mark.parametrize(("version", "error"), [(v3, KeyError), (v4, BrokenRule)])
def test_bad_versions_raise_their_expected_errors(memory, version, error):
    with pytest.raises(error):
        played(version, memory, 20)


def test_bad_migration_raises(memory):
    with pytest.raises(ZeroDivisionError):
        v6.migrate(memory, "v2")
