"""A host with a room keeps its state in memory consistent with the cluster, even if a swap fails."""

import asyncio
from pathlib import Path
from typing import Any

import pytest

import lastgood
from lastgood import hotswap
from lastgood.hotswap import Host, Phase, Reason, state_sync
from tests.unit.sdk.fake_cluster import FakeCluster
from tests.unit.sdk.hotswap import plugins
from tests.unit.sdk.hotswap.hosts import NEVER_S, PATIENT, limits, swap
from tests.unit.sdk.turns import turned

RULES = (
    plugins.GOOD
    + """
def new_state():
    return {"turn": 0, "by": ""}

def invariant(state):
    return state["turn"] >= 0
"""
)
"""The tests save when they want to."""


def made(folder: Path, room: lastgood.Space, source: str = RULES, version: str = "v1", **options: Any) -> Host:
    code = hotswap.load(plugins.write(folder, f"{version}.py", source, version), name="rules")
    return Host(code, room=room, **{"limits": PATIENT, "save_every_s": NEVER_S, **options})


async def test_restarted_game_resumes_from_the_saved_state(tmp_path: Path, room: lastgood.Space) -> None:
    async with made(tmp_path, room) as host:
        assert await room.load() == {"turn": 0, "by": ""}
        assert [await host.tick() for _ in range(3)][-1] == "3 of v1"
    assert await room.load() == {"turn": 3, "by": "v1"}
    async with made(tmp_path, room) as host:
        assert await host.tick() == "4 of v1"


async def test_state_is_saved_periodically_only_if_it_changed(tmp_path: Path, room: lastgood.Space) -> None:
    async with made(tmp_path, room, save_every_s=0.001) as host:
        turn = 0
        while turn < 3:
            await host.tick()
            turn = (await room.load())["turn"]
        before = (await room.info()).lvc
        while (await room.load()) != host.state:
            await asyncio.sleep(0)
        for _ in range(20):  # nothing changes, nothing is written
            await asyncio.sleep(0.002)
        assert (await room.info()).lvc <= before + 1


async def test_a_failed_version_leaves_the_room_as_it_was_at_the_switch(tmp_path: Path, room: lastgood.Space) -> None:
    bad = plugins.write(tmp_path, "bad.py", "VERSION = 'v2'\n" + plugins.BAD_TICK_3)
    async with made(tmp_path, room) as host:
        await host.tick()
        swapping = asyncio.ensure_future(host.swap(bad))
        while not (await host.tick()).endswith("v2"):
            pass
        kept = await room.load()
        assert host.state["turn"] == kept["turn"] + 1000
        await host._room_sync.save()
        assert await room.load() == kept, "nothing of a version on probation is saved"
        said = [await host.tick()]
        while not swapping.done():
            said.append(await host.tick())
        outcome = await swapping
        assert outcome.reason is Reason.TICK and outcome.guard_error is None
        assert next(one for one in said if one.endswith("v1")) == f"{kept['turn'] + 1} of v1"
        assert [one.state for one in await room.store.updates.list(space=room.name)] == ["aborted"]
        await host._room_sync.save()
        assert await room.load() == host.state


async def test_a_good_version_is_confirmed_with_its_state(tmp_path: Path, room: lastgood.Space) -> None:
    async with made(tmp_path, room) as host:
        outcome, _ = await swap(host, plugins.good(tmp_path))
        assert outcome.live and (await room.load())["by"] == "v2"
        (update,) = await room.store.updates.list(space=room.name)
        assert (update.state, update.label) == ("confirmed", "v2")


async def test_conflict_at_the_switch_keeps_the_old_version(tmp_path: Path, room: lastgood.Space) -> None:
    """Somebody else has saved meanwhile: the switch is refused, and the host takes over what is there."""
    async with made(tmp_path, room) as host:
        other = await room.store.space(room.name)
        await other.put({"turn": 500, "by": "hand"})
        outcome, said = await swap(host, plugins.good(tmp_path))
        assert outcome.reason is Reason.SWITCH and "conflict" in str(outcome.error) and said[-1].endswith("v1")
        await host._room_sync.save()
        assert host.state == {"turn": 500, "by": "hand"} and await host.tick() == "501 of v1"


async def test_version_with_an_unsavable_state_is_not_confirmed(tmp_path: Path, room: lastgood.Space) -> None:
    more = "\nmade = tick\n\ndef tick(state):\n    state['lock'] = object()\n    return made(state)\n"
    async with made(tmp_path, room) as host:
        outcome, _ = await swap(host, plugins.good(tmp_path, more=more))
        assert outcome.reason is Reason.CONFIRM and "['lock'] is an object" in str(outcome.error)
        assert host.version == "v1" and "lock" not in host.state


LATE = """
def new_state():
    return {"turn": 0, "gold": 0}

def tick(state, what="work"):
    state["turn"] += 1
    if what == "raise":
        raise RuntimeError("boom")
    state["gold"] += -1000 if what == "steal" else 1
    return state["turn"]

def buy(state, price):
    if price > state["gold"]:
        raise RuntimeError(f"only {state['gold']} gold")

def invariant(state):
    return state["gold"] >= 0

VERSION = "v2"
"""


async def test_failed_tick_after_probation_is_counted_and_returns_none(tmp_path: Path, room: lastgood.Space) -> None:
    async with made(tmp_path, room, LATE) as host:
        assert [await host.tick(what) for what in ("work", "raise", "work")] == [1, None, 3]
        assert (host.health.failures, host.health.error) == (1, "RuntimeError: boom")
        await host._room_sync.save()
        await host.tick()
        host._room_sync.next_check_at = 0.0
        assert await host.tick("steal") is None, "the invariant is looked at"
        assert host.state == {"turn": 3, "gold": 2}, "the last good state"
        assert (host.health.failures, host.health.error) == (2, "invariant returned False")
        host._room_sync.next_check_at = float("inf")
        await host.tick("steal")
        await host._room_sync.save()
        assert await room.load() == host.state == {"turn": 3, "gold": 2}, "what is saved is looked at in any case"
        with pytest.raises(TypeError):
            await host.call("no_such_function")
        with pytest.raises(RuntimeError, match="only 2 gold"):
            await host.call("buy", 5)
        assert host.health.failures == 3, "a refusal is none"
    with pytest.raises(hotswap.HotswapError, match="closed"):
        await host.__aenter__()


async def test_take_back_restores_the_previous_version_and_state(tmp_path: Path, room: lastgood.Space) -> None:
    async with made(tmp_path, room) as host:
        with pytest.raises(hotswap.HotswapError, match="no version to roll back to"):
            await host.take_back()
        assert host.way_back is None
        await host.tick()
        outcome, said = await swap(host, plugins.good(tmp_path))
        assert outcome.live
        turn = sum(one.endswith("v1") for one in said) + 1
        for _ in range(130):
            await host.tick()
        way = host.way_back
        assert way is not None and (way.version, way.ticks) == ("v1", host.state["turn"] - turn)
        assert f"{way.ticks} ticks of play since then are lost" in str(way)
        assert (await host.take_back()).ticks == way.ticks
        assert host.version == "v1" and host.way_back is None
        assert host.state == await room.load() == {"turn": turn, "by": "v1"}
        assert await host.tick() == f"{turn + 1} of v1"
        assert (await swap(host, plugins.good(tmp_path)))[0].live


async def test_take_back_can_be_repeated_over_several_versions(tmp_path: Path, room: lastgood.Space) -> None:
    """A bad one may be noticed when good ones have followed it."""
    async with made(tmp_path, room) as host:
        for version in ("bad", "v3", "v4"):
            assert (await swap(host, plugins.good(tmp_path, f"{version}.py", version)))[0].live
        back = [await host.take_back() for _ in range(3)]
        assert [way.version for way in back] == ["v3", "bad", "v1"]
        assert all(way.ticks > 0 for way in back), "those of the versions between were played too"
        assert host.way_back is None and (await host.tick()).endswith("of v1")


async def test_take_back_is_rejected_during_probation(tmp_path: Path, room: lastgood.Space) -> None:
    async with made(tmp_path, room) as host:
        await swap(host, plugins.good(tmp_path))
        swapping = asyncio.ensure_future(host.swap(plugins.good(tmp_path, "third.py", "v3")))
        while host.phase is not Phase.PROBATION:
            await host.tick()
        with pytest.raises(hotswap.SwapInProgress, match="a swap is probation"):
            await host.take_back()
        await host.close()
        assert (await swapping).reason is Reason.CANCELLED
    assert (await room.load())["by"] == host.version == "v2"


async def test_host_follows_a_rollback_by_another_client(tmp_path: Path, room: lastgood.Space) -> None:
    async with made(tmp_path, room) as host:
        good = await room.snapshot("good")
        await host.tick()
        await host._room_sync.save()
        await (await room.store.space(room.name)).rollback(good)
        await host.tick()
        await host._room_sync.save()
        assert host.state == {"turn": 0, "by": ""} and await host.tick() == "1 of v1"
    assert await room.load() == {"turn": 1, "by": "v1"}


async def test_idle_game_follows_a_rollback(tmp_path: Path, room: lastgood.Space) -> None:
    async with made(tmp_path, room) as host:
        good = await room.snapshot("good")
        await host.tick()
        await host._room_sync.save()
        await (await room.store.space(room.name)).rollback(good)
        assert (await room.load())["turn"] == 0  # by a page of the same program, which is not the game
        await host._room_sync.save()
        assert host.state == {"turn": 0, "by": ""}


async def test_rejected_state_of_another_client_is_not_overwritten(tmp_path: Path, room: lastgood.Space) -> None:
    async with made(tmp_path, room) as host:
        other = await room.store.space(room.name)
        await other.load()
        await other.put({"gems": 7})
        for _ in range(2):
            await host.tick()
            with pytest.raises(hotswap.BrokenRule):
                await host._room_sync.save()
        assert await other.load() == {"gems": 7}
        await other.put({"turn": 5, "by": ""})
        await host._room_sync.save()
        assert host.state["turn"] == 5


async def test_ticks_continue_while_saves_fail(
    tmp_path: Path, room: lastgood.Space, cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Ticks go on, and the next save that succeeds says that all is well."""
    full = lastgood.StorageFull("no room")

    async def refuse(*_: Any) -> None:
        raise full

    async with made(tmp_path, room, save_every_s=0.001) as host:
        with monkeypatch.context() as broken:
            broken.setattr(type(room._state_saver), "save", refuse)
            while host.health.save_error is None:
                await host.tick()
            assert "no room" in host.health.save_error
            outcome, _ = await swap(host, plugins.good(tmp_path))
            assert outcome.reason is Reason.SWITCH and "no room" in str(outcome.error) and host.version == "v1"
        while host.health.save_error is not None:
            await host.tick()


async def test_new_version_migrates_the_saved_state_at_startup(tmp_path: Path, room: lastgood.Space) -> None:
    """Its `migrate` is given the saved state, and the version that saved it."""
    async with made(tmp_path, room) as host:
        await host.tick()
    more = "\ndef migrate(state, version):\n    return {'turn': state['turn'], 'from': version}\n"
    for _ in range(2):
        async with made(tmp_path, room, RULES + more, "v3") as host:
            assert host.state["from"] == "v1"
            await host._room_sync.save()


async def test_typed_state_is_saved_only_if_its_codec_can_decode_it(tmp_path: Path, room: lastgood.Space) -> None:
    source = """
import dataclasses, lastgood
VERSION = "v2"

@dataclasses.dataclass
class Game:
    turn: int = 0

def tick(game, by=1):
    game.turn += by

new_state = Game
"""
    with pytest.raises(lastgood.Unsavable, match="state of v1: a Game comes back as a dict"):
        async with made(tmp_path, room, source):
            pass
    async with made(tmp_path, room, source + "CODEC = lastgood.StructCodec(Game, version=1)") as host:
        await host.tick()
        await host._room_sync.save()
        await host.tick(0.5)  # a float where whole numbers are declared could not be loaded again
        with pytest.raises(lastgood.Incompatible):
            await host._room_sync.save()
        assert await room.load() == {"turn": 1}
        host.state.turn = 2
    assert await room.load() == {"turn": 2}


SLOW = "\nimport time\nmade = tick\n\ndef tick(state):\n    time.sleep(0.02)\n    return made(state)\n"


async def test_slow_version_is_rolled_back(tmp_path: Path, room: lastgood.Space) -> None:
    async with made(tmp_path, room, limits=limits(probation_ticks=20, budget_s=0.01)) as host:
        outcome, said = await swap(host, plugins.good(tmp_path, more=SLOW))
        assert (outcome.reason, outcome.phase, host.version) == (Reason.SLOW, Phase.PROBATION, "v1")
        assert outcome.error is not None and outcome.error.endswith("their budget is 10.0 ms")
        assert said[-1] == f"{host.state['turn']} of v1"


async def test_invalid_host_arguments_are_rejected(tmp_path: Path, room: lastgood.Space) -> None:
    with pytest.raises(TypeError, match="either room or guard"):
        made(tmp_path, room, guard=lambda version: room.guard(version, 5))
    with pytest.raises(ValueError, match="save_every_s is 0"):
        made(tmp_path, room, save_every_s=0)
    with pytest.raises(ValueError, match="budget_s needs a probation of 10 ticks, but probation_ticks is 5"):
        limits(budget_s=1)
    with pytest.raises(hotswap.HotswapError, match="the state is not loaded yet"):
        await made(tmp_path, room).tick()
    with pytest.raises(hotswap.HotswapError, match="defines no new_state"):
        async with made(tmp_path, room, plugins.GOOD):
            pass
    code = hotswap.load(plugins.good(tmp_path))
    with pytest.raises(hotswap.HotswapError, match="this host has no room"):
        _ = Host(code, {}, codec=plugins.COUNTER).health


async def test_idle_game_loads_a_save_by_another_client(tmp_path: Path, room: lastgood.Space) -> None:
    """Otherwise it would notice the save by its next move, and lose that move."""
    async with made(tmp_path, room) as host:
        await (await room.store.space(room.name)).put({"turn": 500, "by": "hand"})
        await host._room_sync.save()
        assert await host.tick() == "501 of v1"
    assert await room.load() == {"turn": 501, "by": "v1"}


async def test_failed_reload_does_not_overwrite_a_rollback(
    tmp_path: Path, room: lastgood.Space, cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def fail(*_: Any) -> None:
        raise lastgood.Unavailable("no node gave events")

    async with made(tmp_path, room) as host:
        good = await room.snapshot("good")
        await host.tick()
        done = await (await room.store.space(room.name)).rollback(good)
        cluster.events = [turned(1, done.epoch, room.uid)]
        with monkeypatch.context() as broken, pytest.raises(lastgood.Unavailable):
            broken.setattr(state_sync, "last_rollback", fail)
            await host._room_sync.save()
        await host._room_sync.save()
        assert host.state == await room.load() == {"turn": 0, "by": ""}


async def test_retried_reload_does_not_mistake_a_save_for_an_old_rollback(
    tmp_path: Path, room: lastgood.Space, cluster: FakeCluster
) -> None:
    async with made(tmp_path, room) as host:
        done = await room.rollback(await room.snapshot())
        cluster.events = [turned(1, done.epoch, room.uid) | {"to_lvc": done.to_lvc}]
        await host._room_sync.save()
        assert (await swap(host, plugins.good(tmp_path, more=RULES.removeprefix(plugins.GOOD))))[0].live
        other = await room.store.space(room.name)
        await other.load()
        await other.put({"turn": -1, "by": "hand"})
        await host.tick()
        with pytest.raises(hotswap.BrokenRule):
            await host._room_sync.save()
        await other.put({"turn": 5, "by": "hand"})
        await host._room_sync.save()
        assert await host.tick() == "6 of v2"


async def test_the_undo_of_a_rollback_returns_to_the_build_that_saved_the_state(
    tmp_path: Path, room: lastgood.Space, cluster: FakeCluster
) -> None:
    """Both builds have the same VERSION, so only their sources distinguish them."""
    async with made(tmp_path, room) as host:
        other, old, target = await room.store.space(room.name), host._game.code, await room.snapshot()
        assert (await swap(host, plugins.good(tmp_path, "fixed.py", "v1", more="FIXED = True")))[0].live
        new = host._game.code
        for code in (old, new, old):
            done = await other.rollback(target)
            cluster.events += [turned(len(cluster.events) + 1, done.epoch, room.uid) | {"to_lvc": done.to_lvc}]
            await host._room_sync.save()
            assert host._game.code is code and (host.way_back is None) == (code is old)
            target = f"snapshot:{done.left_snapshot}"
