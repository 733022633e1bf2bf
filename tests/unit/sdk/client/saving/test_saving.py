"""`Space.save` and `Space.load`: round trips, conflicts, and rejection of stale states."""

import asyncio
import dataclasses
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import numpy
import pytest

import lastgood
from tests.unit.sdk.fake_cluster import FakeCluster
from tests.unit.sdk.fake_node import FakeNode
from tests.unit.sdk.unreliable_space import Doubtful


@dataclasses.dataclass
class Player:
    gold: int
    joined: datetime
    items: set[str] = dataclasses.field(default_factory=set)


@dataclasses.dataclass
class Game:
    players: dict[str, Player]
    tick: int = 0


GAME = Game({"ann": Player(3, datetime(2026, 1, 2, tzinfo=UTC), {"sword"})}, 7)


async def test_saved_values_round_trip(room: lastgood.Space) -> None:
    with pytest.raises(lastgood.NotFound, match="nothing has been saved"):
        await room.load()
    assert await room.load(default=None) is None
    await room.save(GAME)
    assert await room.load(Game) == GAME
    assert (await room.load())["players"]["ann"]["gold"] == 3
    for value in ([1, {"a": None}], "text", b"bytes", {1: 2.5}, 17):
        await room.put(value)
        assert await room.load() == value


LARGE = {str(number): [number, "text" * 10] for number in range(8_000)}


async def test_large_saves_yield_to_other_tasks_and_keep_their_order(room: lastgood.Space) -> None:
    """Sets stay sets all the same, and saves keep their order."""
    turns = 0

    async def count() -> None:
        nonlocal turns
        while True:
            await asyncio.sleep(0)
            turns += 1

    states = [{}, LARGE, LARGE | {"items": {1, 2}}, LARGE | {"items": [1]}, LARGE | {"last": (1,)}]
    counting = asyncio.create_task(count())
    await asyncio.gather(*map(room.save, states))
    counting.cancel()
    assert turns > len(states)
    found = [await room.load(at=f"lvc:{lvc}") for lvc in range(1, 6)]
    assert found == [*states[:4], LARGE | {"last": [1]}]


async def test_a_large_state_with_sets_is_saved_as_it_was_at_the_call(room: lastgood.Space) -> None:
    """Not in the middle of a payment, and not without the set that it had."""
    state = LARGE | {"gold": {"ann": 17, "bob": 0}, "lots": [[{"ann"}]]}
    for _ in range(2):
        saving = asyncio.ensure_future(room.save(state))
        await asyncio.sleep(0)
        state["gold"]["ann"], lots = 0, state.pop("lots")
        await saving
        assert await room.load() == state | {"gold": {"ann": 17, "bob": 0}, "lots": [[{"ann"}]]}
        state["gold"]["ann"], state["lots"] = 17, lots


async def test_write_accepts_a_memento(room: lastgood.Space) -> None:
    memento = lastgood.StructCodec(Game, version=1).pack(GAME)
    await room.write(0, memento)
    assert await room.read() == bytes(memento)


async def test_arrays_round_trip(room: lastgood.Space) -> None:
    for array in (numpy.arange(12.0).reshape(3, 4), numpy.zeros(5, [("hp", "<u2"), ("at", "<f8", (2,))])):
        await room.put(array)
        back = await room.load()
        assert back.dtype == array.dtype and numpy.array_equal(back, array)


async def test_unsavable_value_and_raw_content_raise_descriptive_errors(room: lastgood.Space) -> None:
    with pytest.raises(lastgood.Unsavable, match=r"value\['a'\]\[1\] is a module"):
        await room.save({"a": [1, dataclasses]})
    await room.write(0, b"something else")
    with pytest.raises(lastgood.Incompatible, match="not a saved state"):
        await (await room.store.space(room.name)).load()


async def test_load_after_rollback_returns_the_restored_state(room: lastgood.Space) -> None:
    await room.save({"score": 1})
    await room.snapshot("good")
    await room.save({"score": -1})
    with pytest.raises(lastgood.Incompatible):
        await room.load(Game)
    await room.rollback("good")
    state = await room.load()
    assert state == {"score": 1}
    await room.save({"score": 2}, base=state)
    assert [await room.load(at=at) for at in ("@good", "good", "snapshot:1", "lvc:2")] == [{"score": 1}] * 3 + [
        {"score": -1}
    ]


async def test_save_conflicts_with_another_writer(room: lastgood.Space) -> None:
    other = await room.store.space(room.name)
    await room.save({"by": "me"})
    for _ in range(2):
        with pytest.raises(lastgood.Conflict):
            await other.save({"by": "other"})
    state = await other.load()
    assert state == {"by": "me"}
    await other.save({"by": "other"}, base=state)
    with pytest.raises(lastgood.Conflict):
        await room.save({"by": "me again"})


@pytest.mark.parametrize("fate", ["applied", "lost"])
async def test_own_save_with_unknown_outcome_causes_no_conflict(room: lastgood.Space, fate: str) -> None:
    await room.save({"tick": 1})
    room._state_saver.memory._space = Doubtful(room, tx=[fate])
    with pytest.raises(lastgood.UnknownOutcome):
        await room.save({"tick": 2})
    await room.save({"tick": 3})
    assert await room.store.get(room.name) == {"tick": 3}
    room._state_saver.memory._space = Doubtful(room, tx=[fate])
    with pytest.raises(lastgood.UnknownOutcome):
        await room.save({"tick": 4})
    other = await room.store.space(room.name)
    await other.put({"tick": 5})
    with pytest.raises(lastgood.Conflict):
        await room.save({"tick": 6})


async def test_consecutive_unknown_outcomes_cause_no_conflict(room: lastgood.Space) -> None:
    """The first of them was applied, so the second was not; nobody said so."""
    await room.save({"tick": 1})
    room._state_saver.memory._space = Doubtful(room, tx=["applied", "lost"])
    for tick in (2, 3):
        with pytest.raises(lastgood.UnknownOutcome):
            await room.save({"tick": tick})
    await room.save({"tick": 4})
    assert await room.load() == {"tick": 4}


@pytest.mark.parametrize("way", ["guard", "guard of two", "rollback"])
async def test_save_after_rollback_is_rejected_until_the_state_is_loaded(room: lastgood.Space, way: str) -> None:
    """The handle itself goes on in the new epoch: an autosaver on it must not, until the state was loaded."""
    other = await room.store.space("other", create=True)
    await room.save({"gold": 17})
    good = await room.snapshot("good")
    await room.save(bad := {"gold": -1})
    if way == "rollback":
        await room.rollback(good)
    else:
        await room.rollback(good)
        bad = await room.load()
        guard = room.guard("v2", 30) if way == "guard" else room.store.guard([room, other], label="v2", deadline_s=30)
        with pytest.raises(ZeroDivisionError):
            async with guard:
                bad["gold"] = -1
                await room.save(bad)
                raise ZeroDivisionError
    for write in (room.save, room.put) * 2:
        with pytest.raises(lastgood.StaleEpoch):
            await write(bad)
    state = await room.load()
    assert state == {"gold": 17}
    await room.save({"gold": 18}, base=state)
    with pytest.raises(lastgood.StaleEpoch):
        await room.save(bad)
    await room.write(0, b"bytes, tx, snapshots and guards need no state")


async def test_space_restored_from_backup_is_not_overwritten(cluster: FakeCluster) -> None:
    """It is another one under that name. Made anew without content, it is the program's to fill."""
    cluster.identity = ["aa 0 aa games"]
    node = FakeNode(cluster, 0)
    await node.start()
    async with lastgood.connect(node.url) as store:
        room = await store.space("room", create=True)
        await room.save({"gold": 17})
        backup = await store.space("backup", create=True, fork=await room.snapshot())
        await room.save(bad := {"gold": -1})
        await room.delete()
        await store.space("room", create=True, fork=await backup.snapshot())
        for write in (lastgood.Space.save, lastgood.Space.put):
            with pytest.raises(lastgood.StaleEpoch):
                await write(await store.space("room"), bad)
        again = await store.space("room")
        assert await again.load() == {"gold": 17}
        await again.put({"gold": 18})
        await again.delete()
        await (await store.space("room", create=True)).save({"gold": 0})
    await node.stop()


@pytest.mark.parametrize("write", [lastgood.Space.save, lastgood.Space.put])
async def test_load_does_not_validate_an_earlier_stale_save(room: lastgood.Space, write: Any) -> None:
    await room.save({"gold": 17})
    await room.snapshot("good")
    await room.save(bad := {"gold": -1})
    await room.rollback("good")
    loading = asyncio.ensure_future(room.load())
    await asyncio.sleep(0)
    with pytest.raises(lastgood.StaleEpoch):
        await write(room, bad)
    bad = await loading
    await room.rollback("good")
    late = write(room, bad)  # as `asyncio.wait_for` and `create_task` have it: it starts later
    assert await room.load() == {"gold": 17}
    with pytest.raises(lastgood.StaleEpoch):
        await late
    assert await room.load() == {"gold": 17}


async def test_failed_load_leaves_the_state_stale(room: lastgood.Space) -> None:
    """The program still has the bad state in memory."""
    await room.save({"players": {}})
    await room.snapshot("good")
    await room.save({"players": -1})
    await room.rollback("good")
    with pytest.raises(lastgood.Incompatible):
        await room.load(list[int])
    await room.rollback(lvc=0)
    with pytest.raises(lastgood.NotFound):
        await room.load()
    with pytest.raises(lastgood.StaleEpoch):
        await room.save({"players": -1})
    assert await room.load(default="new") == "new"
    await room.save({"players": {}})


async def test_pending_save_conflicts_after_loading_another_writers_state(room: lastgood.Space) -> None:
    await room.save({"by": "me"})
    other = await room.store.space(room.name)
    await other.put({"by": "other"})
    late = room.save({"by": "me again"})
    assert await room.load() == {"by": "other"}
    with pytest.raises(lastgood.Conflict):
        await late
    late = room.save({"by": "me again"}, base=await room.load())
    assert await room.load() == {"by": "other"}  # which it knows
    await late


async def test_resync_allows_a_put_but_no_save_of_an_outdated_state(room: lastgood.Space) -> None:
    await room.save(old := {"gold": 17})
    await room.snapshot("good")
    await room.rollback("good")
    await room.resync()
    with pytest.raises(lastgood.Conflict):
        await room.save(old)
    await room.put({"gold": 18})
    assert await room.load() == {"gold": 18}


async def test_block_of_rolled_back_guard_cannot_save(room: lastgood.Space) -> None:
    """The deadline or an operator has ended its update, and the version that failed still runs."""
    await room.save({"gold": 17})
    with pytest.raises(lastgood.UpdateRolledBack):
        async with room.guard("v2", 30) as update:
            await room.save({"gold": -1})
            await room.store.updates.abort(update.id)
            state = await room.load()
            assert state == {"gold": 17}
            for write in (room.save, room.put):
                with pytest.raises(lastgood.StaleEpoch):
                    await write(state)
    assert await room.load() == {"gold": 17}
    await room.put({"gold": 18})


@pytest.mark.parametrize("over", ["handle", "name", "prefix"])
async def test_block_of_rolled_back_guard_cannot_write_through_a_new_handle(room: lastgood.Space, over: str) -> None:
    await room.save({"gold": 17})
    guards = {
        "handle": lambda: room.guard("v2", 30),
        "name": lambda: room.store.guard(room.name, label="v2", deadline_s=30),
        "prefix": lambda: room.store.guard(prefix=room.name, label="v2", deadline_s=30),
    }
    with pytest.raises(lastgood.UpdateRolledBack):
        async with guards[over]() as update:
            await room.store.updates.abort(update.id)
            for attempt in ("put", "write"):
                new = await room.store.space(room.name)
                with pytest.raises(lastgood.StaleEpoch):
                    await (new.put({"gold": -1}) if attempt == "put" else new.write(0, b"bad"))
                with pytest.raises(lastgood.StaleEpoch, match=r"update 1 \('v2'\) was rolled back, so its block"):
                    await new.resync()  # as who writes bytes does, and an arena
    last = await room.store.space(room.name)
    with pytest.raises(lastgood.StaleEpoch):
        await last.put({"gold": -1})
    assert await last.load() == {"gold": 17}
    await (await room.store.space(room.name)).put({"gold": 18})


async def test_guard_does_not_affect_another_cluster(room: lastgood.Space) -> None:
    """Whose updates have the same numbers as those of another one."""
    node = FakeNode(FakeCluster(), 0)
    await node.start()
    try:
        async with lastgood.connect(node.url) as store:
            other = await store.space(room.name, create=True)
            await store.updates.abort(await store.updates.open([other.name], label="v1", deadline_s=60))
            async with room.store.guard(all=True, label="v2", deadline_s=60):
                await (await store.space(other.name)).save({"gold": 17})
    finally:
        await node.stop()


async def test_guarded_block_can_load_and_save_after_an_import(
    room: lastgood.Space, cluster: FakeCluster, tmp_path: Path
) -> None:
    """The space is another one then, in a new epoch, and its update is still open."""
    await room.save({"gold": 17})
    await room.export_file(tmp_path / "good")
    with pytest.raises(ZeroDivisionError):
        async with room.guard("v2", 30):
            await room.save({"gold": -1})
            await (await room.store.space(room.name)).import_file(tmp_path / "good")
            with pytest.raises(lastgood.StaleEpoch):
                await room.save({"gold": -2})
            state = await room.load()
            assert state == {"gold": 17}
            await room.save({"gold": -3}, base=state)
            raise ZeroDivisionError
    assert await room.load() == {"gold": 17}


async def test_load_adopts_the_epoch_of_another_clients_rollback(room: lastgood.Space) -> None:
    await room.save({"gold": 17})
    await room.snapshot("good")
    await room.save({"gold": -1})
    other = await room.store.space(room.name)
    await other.rollback("good")
    with pytest.raises(lastgood.StaleEpoch):
        await room.save({"gold": -2})
    with pytest.raises(lastgood.StaleEpoch):
        await room.write(0, b"too")
    assert await room.load(at="good") == {"gold": 17}
    with pytest.raises(lastgood.StaleEpoch):
        await room.put({"gold": -2})
    assert await room.load() == {"gold": 17}
    async with room.guard("v2", 30):
        await room.put({"gold": 18})


@pytest.mark.parametrize("again", [{"tick": 2}, {"tick": 3}], ids=["the same", "another"])
@pytest.mark.parametrize("first", [True, False], ids=["first", "later"])
async def test_cancelled_save_does_not_block_later_saves(room: lastgood.Space, first: bool, again: object) -> None:
    if not first:
        await room.save({"tick": 1})
    for turns in range(12):  # of the event loop, before its caller gives up
        save = asyncio.ensure_future(room.save({"tick": 2}))
        for _ in range(turns):
            await asyncio.sleep(0)
        save.cancel()
        await asyncio.wait({save})
        await room.save(again)
        assert await room.store.get(room.name) == again


async def test_save_from_another_event_loop_fails_before_sending(room: lastgood.Space) -> None:
    """A web framework that runs each request in a loop of its own, with one client for all."""

    async def request() -> None:
        await room.save({"gold": 1})

    with pytest.raises(RuntimeError, match="belongs to another event loop"):
        await asyncio.to_thread(asyncio.run, request())
    assert await room.load(default=None) is None


async def test_load_rebinds_the_handle_to_a_recreated_space(room: lastgood.Space) -> None:
    await room.save({"turn": 1})
    await room.delete()
    new = await room.store.space(room.name, create=True)
    await new.save({"turn": 50})
    assert await room.load() == {"turn": 50} and room.uid == new.uid
    good = await room.snapshot()
    await room.put({"turn": -1})
    await room.rollback(good)
    assert await room.load() == {"turn": 50}
