"""A host keeps its unsaved ticks unless another client has changed the state, and counts those that it loses."""

from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

import lastgood
from lastgood import hotswap
from tests.unit.sdk.fake_cluster import FakeCluster
from tests.unit.sdk.hotswap.hosts import NEVER_S, PATIENT, swap
from tests.unit.sdk.turns import turned
from tests.unit.sdk.unreliable_space import Doubtful


@dataclass
class Farm:
    money: int
    ticks: int


@pytest.fixture
def rules(tmp_path: Path) -> Path:
    path = tmp_path / "rules.py"
    path.write_text("def tick(state):\n    state['ticks'] += 1\n")
    return path


@pytest.fixture
def host(rules: Path, room: lastgood.Space) -> hotswap.Host:
    return hotswap.Host(hotswap.load(rules), {"ticks": 0, "money": 0}, room=room, limits=PATIENT, save_every_s=NEVER_S)


def change_nothing(state: Any) -> None:
    pass


@pytest.mark.parametrize("kind", [None, Farm], ids=["same encoding", "other order of fields"])
async def test_change_without_effect_discards_no_tick(host: hotswap.Host, room: lastgood.Space, kind: Any) -> None:
    async with host:
        for ticks in (1, 2):
            await host.tick()
            await room.change(change_nothing, kind)
            await host._room_sync.save()
            assert await room.load() == host.state == {"ticks": ticks, "money": 0}
        await host.tick()
        await room.change(change_nothing, kind)
    assert (await room.load())["ticks"] == 3
    assert (host.health.reloads, host.health.lost_ticks) == (0, 0)


async def test_idle_host_does_not_save_after_a_change_without_effect(host: hotswap.Host, room: lastgood.Space) -> None:
    async with host:
        await room.change(change_nothing)
        lvc = (await room.info()).lvc
        await host._room_sync.save()
        assert (await room.info()).lvc == lvc and host.health.reloads == 0


async def test_change_without_effect_does_not_fail_a_swap(
    host: hotswap.Host, room: lastgood.Space, rules: Path
) -> None:
    async with host:
        await host.tick()
        await room.change(change_nothing)
        outcome, _ = await swap(host, rules)
        assert outcome.live, outcome.trace


@pytest.mark.parametrize("money", [250, False], ids=["another value", "an equal value of another type"])
async def test_real_change_wins_and_the_loss_is_counted(host: hotswap.Host, room: lastgood.Space, money: int) -> None:
    async with host:
        await host.tick()
        await host._room_sync.save()
        for _ in range(3):
            await host.tick()
        await room.change(lambda state: state.update(money=money))
        await host._room_sync.save()
        assert host.state["ticks"] == 1 and repr(host.state["money"]) == repr(money)
        assert (host.health.reloads, host.health.lost_ticks) == (1, 3)


async def test_change_that_reverts_a_save_with_unknown_outcome_wins(host: hotswap.Host, room: lastgood.Space) -> None:
    async with host:
        await host.tick()
        host._room_sync._state_saver.memory._space = Doubtful(room, tx=["applied"])
        with pytest.raises(lastgood.UnknownOutcome):
            await host._room_sync.save()
        await room.change(lambda state: state.update(ticks=0))
    assert (await room.load())["ticks"] == 0


async def test_rollback_to_the_same_state_discards_the_unsaved_ticks(
    host: hotswap.Host, room: lastgood.Space, cluster: FakeCluster
) -> None:
    async with host:
        await host.tick()
        rollback = cluster.op_postRollback(room.name, lvc=1)
        cluster.events.append(turned(1, rollback["epoch"], room.uid) | {"from_lvc": 1, "to_lvc": 1, "update": None})
        await host._room_sync.save()
        assert host.state["ticks"] == 0
        assert (host.health.reloads, host.health.lost_ticks) == (1, 1)


async def test_host_that_loses_every_race_keeps_its_state(
    host: hotswap.Host, room: lastgood.Space, cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    write = cluster.op_postTx

    def write_after_another_client(**arguments: Any) -> Any:
        write(room.name, size=len(cluster.spaces[room.name].content))
        return write(**arguments)

    async with host:
        await host.tick()
        with monkeypatch.context() as patch, pytest.raises(hotswap.HotswapError, match="all 20 attempts"):
            patch.setattr(cluster, "op_postTx", write_after_another_client)
            await host._room_sync.save()
    assert (await room.load())["ticks"] == 1
