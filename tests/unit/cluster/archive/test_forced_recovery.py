"""History stays exact across `lastgood recover`, even if the changes before it had not been archived yet."""

import random

import pytest

from lastgood_server.node.archive import runs
from lastgood_server.node.log.commands import RefoundOp, Tx
from lastgood_server.node.log.results import Refusal
from tests.unit.cluster.archive.archiving import World, digest

STEP_MS = 5_000  # longer than the interval for which a sample may represent a state


@pytest.fixture
def world(tmp_path):
    world = World(tmp_path)
    yield world
    world.archivist.stop()


def write(world, rng, size, count):
    for _ in range(count):
        world.rig.now_ms += STEP_MS
        new_size = size - rng.randrange(50)
        world.change("room", Tx("room", [(rng.randrange(size - 100), rng.randbytes(40))], size=new_size))


async def recover_while_clients_save(world, size, later_writes, recoveries=1):
    """The node's first period ends early in the replay of its journal, and the next one after the recovery."""
    rng = random.Random(size)
    world.create("room")
    world.write("room", 0, rng.randbytes(size))
    await world.go_on()
    write(world, rng, size, 3)
    for number in range(recoveries):
        world.rig.now_ms += STEP_MS
        world.rig.apply(RefoundOp(f"recovered-{number}", f"key-{number}"))
        write(world, rng, size, later_writes)
    await world.go_on(60)


@pytest.mark.parametrize("size", [300, 20_000, 600_000])
@pytest.mark.parametrize(("later_writes", "recoveries"), [(0, 1), (2, 1), (2, 2)])
async def test_every_moment_before_a_recovery_is_exact(world, size, later_writes, recoveries):
    await recover_while_clients_save(world, size, later_writes, recoveries)
    for at_ms, expected in world.was["room"][1:]:
        state = await world.at("room", at_ms + STEP_MS // 2)
        assert not isinstance(state, Refusal), state
        assert digest(state) == expected


async def test_changes_that_cannot_be_rebuilt_are_refused_instead_of_replaced_by_a_later_state(world, monkeypatch):
    monkeypatch.setattr(runs, "state_before", lambda *_: None)
    await recover_while_clients_save(world, 300, later_writes=2)
    is_readable = [await world.check("room", at_ms + STEP_MS // 2) for at_ms, _ in world.was["room"][2:]]
    assert is_readable == [False, False, False, True, True]


@pytest.mark.parametrize("recoveries", [1, 2])
@pytest.mark.parametrize("afterwards", ["idle", "saved", "saved during a gap", "recovered again"])
async def test_member_that_joins_after_a_recovery_reads_every_earlier_moment(cluster_of, recoveries, afterwards):
    members = cluster_of({"small": 300, "room": 20_000, "world": 400_000}, count=2)
    _, member = members.all
    await members.play(2)
    await members.wait(60)
    moments = {
        name: [(version.at_ms + 50, version.digest) for version in versions[2:]]
        + [(members.wall_ms - 10_000, versions[-1].digest)]
        for name, versions in members.versions.items()
    }
    members.apply(*(RefoundOp(f"recovered-{number}", f"key-{number}") for number in range(recoveries)))
    await members.wait(10)
    await member.replace()
    assert await members.fill() == ["complete", "complete"]
    if afterwards == "saved":
        await members.play(1)
    elif afterwards == "saved during a gap":
        await member.stop()
        await members.play(1)
        member.return_by_transfer()
    elif afterwards == "recovered again":
        members.apply(RefoundOp("recovered-again", "key"))
    await members.wait(60)
    assert await members.fill() == ["complete", "complete"]
    for reader in members.all:
        for name, expected_states in moments.items():
            for at_ms, expected in expected_states:
                state = await reader.at(name, at_ms)
                assert not isinstance(state, Refusal), (reader.id, state)
                assert digest(state) == expected, (reader.id, name, at_ms)
