"""Tasks and threads that load and save through one handle."""

import asyncio
import dataclasses
import gc
import threading
import weakref
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from itertools import batched, starmap
from typing import Any
from unittest.mock import Mock, create_autospec

import msgspec
import numpy
import pytest

import lastgood
from lastgood.client.saving import reachability, shared_handles
from lastgood.encoding.layout.placing import STATE_HEADER
from tests.unit.sdk.conftest import PATIENT
from tests.unit.sdk.fake_cluster import FakeCluster
from tests.unit.sdk.unreliable_space import Doubtful


@dataclasses.dataclass
class Guild:
    coins: int
    motto: str = ""


async def in_another_task(call: Callable[[], Awaitable[Any]]) -> Any:
    async def run() -> Any:
        return await call()

    return await asyncio.create_task(run())


async def set_coins(room: lastgood.Space, coins: int) -> None:
    state = await room.load()
    state["coins"] = coins
    await room.save(state)


@pytest.mark.parametrize("motto", ["", "x" * 50_000], ids=["small", "large"])
@pytest.mark.parametrize("kind", [None, Guild])
async def test_one_of_ten_concurrent_requests_saves(room: lastgood.Space, kind: Any, motto: str) -> None:
    await room.save(Guild(0, motto))
    all_loaded = asyncio.Barrier(10)

    async def donate() -> None:
        state = await room.load(kind)
        await all_loaded.wait()
        (vars(state) if kind else state)["coins"] += 1
        await room.save(state)

    outcomes = await asyncio.gather(*(donate() for _ in range(10)), return_exceptions=True)
    assert outcomes.count(None) == (await room.load())["coins"] == 1
    assert {type(outcome) for outcome in outcomes if outcome} == {lastgood.Conflict}


def test_threads_that_retry_lose_no_update(url: str) -> None:
    with lastgood.sync.connect(url, timing=PATIENT) as store:
        room = store.space("room", create=True)
        room.save({"coins": 0})
        all_loaded = threading.Barrier(5, timeout=60)

        def donate(_: int) -> None:
            state = room.load()
            all_loaded.wait()
            while True:
                state["coins"] += 1
                try:
                    room.save(state)
                    return
                except lastgood.Conflict:
                    state = room.load()

        with ThreadPoolExecutor(5) as pool:
            list(pool.map(donate, range(5)))
        assert room.load() == {"coins": 5}


@pytest.mark.parametrize("writer", ["another handle", "change", "rollback"])
async def test_load_by_another_task_does_not_validate_an_outdated_object(room: lastgood.Space, writer: str) -> None:
    await room.save({"coins": 7})
    state = await room.load()
    state["coins"] = -1
    await room.save(state)
    other = await room.store.space(room.name)
    if writer == "another handle":
        await other.save({"coins": 7})
    elif writer == "change":
        await room.change(lambda stored: stored.update(coins=7))
    else:
        await other.rollback(lvc=1)
    await in_another_task(room.load)
    for _ in range(2):
        with pytest.raises(lastgood.Conflict, match="has changed since this object was loaded"):
            await room.save(state)
        assert await room.store.get(room.name) == {"coins": 7}


async def test_object_is_checked_by_every_handle_of_its_space_and_by_no_other(room: lastgood.Space) -> None:
    await room.save({"coins": 0})
    state = await room.load()
    await (await room.store.space(room.name)).save(state)
    await room.change(lambda stored: stored.update(coins=1))
    with pytest.raises(lastgood.Conflict):
        await (await room.store.space(room.name)).save(state)
    other = await room.store.space("other", create=True)
    await other.save({"coins": 2})
    await other.save(state)
    await room.delete()
    await (await room.store.space(room.name, create=True)).save(state)


@pytest.mark.parametrize("refreshes_in_place", [False, True])
async def test_two_refused_tasks_do_not_outdate_each_other_by_loading(
    room: lastgood.Space, refreshes_in_place: bool
) -> None:
    await room.save({"coins": 0})
    game = await room.load()
    await room.change(lambda stored: stored.update(coins=1))
    step = asyncio.Barrier(2)

    async def play(is_saver: bool) -> None:
        with pytest.raises(lastgood.Conflict):
            await room.save(game)
        await step.wait()
        if not is_saver:
            await step.wait()
        loaded = await room.load()
        game.update(loaded)
        if is_saver:
            await step.wait()
        await step.wait()
        if is_saver:
            await room.save(game if refreshes_in_place else loaded)

    await asyncio.gather(play(True), play(False))


async def test_refreshed_object_outdates_the_one_that_it_was_refreshed_from(room: lastgood.Space) -> None:
    await room.save({"coins": 0})
    game = await room.load()
    await room.change(lambda stored: stored.update(coins=1))
    with pytest.raises(lastgood.Conflict):
        await room.save(game)
    loaded = await room.load()
    game["coins"] = loaded["coins"] + 1
    await room.save(game)
    with pytest.raises(lastgood.Conflict):
        await room.save(loaded)


async def test_save_with_unknown_outcome_outdates_other_objects_but_can_be_retried(room: lastgood.Space) -> None:
    await room.save({"coins": 0})
    first, second = await room.load(), await room.load()
    first["coins"] = 1
    room._state_saver.memory._space = Doubtful(room, tx=["applied"])
    with pytest.raises(lastgood.UnknownOutcome):
        await room.save(first)
    with pytest.raises(lastgood.Conflict):
        await in_another_task(lambda: room.save(second))
    await room.save(first)
    assert await room.load() == {"coins": 1}


async def test_spectator_does_not_outdate_an_object_whose_save_had_an_unknown_outcome(room: lastgood.Space) -> None:
    await room.save({"coins": 0})
    game = await room.load()
    room._state_saver.memory._space = Doubtful(room, tx=["applied"])
    with pytest.raises(lastgood.UnknownOutcome):
        await room.save(game)
    await in_another_task(room.load)
    game["coins"] = 1
    await room.save(game)
    assert await room.load() == {"coins": 1}


async def test_save_with_unknown_outcome_does_not_affect_a_new_space_of_that_name(room: lastgood.Space) -> None:
    for coins in range(3):
        await room.save({"coins": coins})
    room._state_saver.memory._space = Doubtful(room, tx=["applied"])
    with pytest.raises(lastgood.UnknownOutcome):
        await room.save({"coins": 0})
    await room.load()
    await room.delete()
    await (await room.store.space(room.name, create=True)).save({"coins": 5})
    await set_coins(room, 6)
    assert await room.load() == {"coins": 6}


async def test_readers_and_savers_of_the_same_object_do_not_conflict(room: lastgood.Space) -> None:
    state = await room.load(default={"coins": 0})
    for _ in range(3):
        state["coins"] += 1
        await in_another_task(lambda: room.save(state))
        await in_another_task(room.load)
        await room.save(state)
    assert await room.load() == {"coins": 3}


async def test_refused_save_outdates_nothing(room: lastgood.Space, cluster: Any) -> None:
    await room.save({"coins": 0})
    state, other = await room.load(), await room.load()
    cluster.refuse = ["storage_full"]
    with pytest.raises(lastgood.StorageFull):
        await in_another_task(lambda: room.save(other))
    await room.save(state)
    assert await room.load() == {"coins": 0}


async def test_new_objects_and_shared_constants_never_conflict(room: lastgood.Space) -> None:
    """New dicts reuse the addresses of those that the program has dropped."""

    async def replace_state(number: int) -> None:
        await room.load(default=None)
        await room.save({"coins": number})
        await room.save(number % 2)

    for number in range(40):
        await asyncio.create_task(replace_state(number))
    assert await room.load() == 1


async def test_constants_can_be_saved_repeatedly_even_if_one_was_a_default(room: lastgood.Space) -> None:
    opened, closed = {"coins": 1}, {"coins": 0}
    await room.load(default=opened)
    for constant in (opened, closed, opened, closed, opened):
        await in_another_task(lambda constant=constant: room.save(constant))
        assert await room.load() == constant
        await in_another_task(lambda: set_coins(room, 5))


async def test_saved_copy_does_not_outdate_its_original(room: lastgood.Space) -> None:
    await room.save({"coins": 0})
    game = await room.load()
    await room.save(dict(game))
    game["coins"] = 1
    await in_another_task(lambda: room.save(game))
    assert await room.load() == {"coins": 1}


@pytest.mark.parametrize("is_stored", [True, False], ids=["copy of a state", "copy of a default"])
@pytest.mark.parametrize("is_concurrent", [True, False])
async def test_copies_conflict_like_their_originals(
    room: lastgood.Space, caplog: pytest.LogCaptureFixture, is_concurrent: bool, is_stored: bool
) -> None:
    if is_stored:
        await room.save(Guild(0))
    all_loaded = asyncio.Barrier(5 if is_concurrent else 1)

    async def donate() -> None:
        guild = await room.load(Guild, default=Guild(0))
        await all_loaded.wait()
        guild.coins += 1
        await room.save(dataclasses.replace(guild))

    if is_concurrent:
        outcomes = await asyncio.gather(*(donate() for _ in range(5)), return_exceptions=True)
        assert [type(outcome) for outcome in outcomes if outcome] == [lastgood.Conflict] * 4
    else:
        for _ in range(5):
            await in_another_task(donate)
    assert (await room.load(Guild)).coins == (1 if is_concurrent else 5)
    assert caplog.messages == []


async def test_tasks_that_save_one_new_object_cause_no_warning(
    room: lastgood.Space, caplog: pytest.LogCaptureFixture
) -> None:
    state = {"coins": 0}
    for _ in range(3):
        state["coins"] += 1
        await in_another_task(lambda: room.save(state))
    assert (await room.load(), caplog.messages) == ({"coins": 3}, [])


async def test_load_of_a_mocked_handle_is_awaitable() -> None:
    room = create_autospec(lastgood.Space, instance=True)
    room.load.return_value = {"coins": 1}
    assert await room.load() == {"coins": 1}


# ---------------------------------------------------------------- Defaults


@pytest.mark.parametrize("extra", [None, numpy.zeros(2)], ids=["plain", "with an array"])
async def test_default_is_copied(room: lastgood.Space, extra: Any) -> None:
    new_player = {"items": [], "extra": extra}
    (await room.load(default=new_player))["items"].append("hat")
    assert new_player["items"] == []


@pytest.mark.parametrize("default", [object(), {"lock": threading.Lock()}], ids=["sentinel", "uncopyable"])
async def test_default_without_an_equal_copy_is_returned_itself(room: lastgood.Space, default: Any) -> None:
    assert await room.load(default=default) is default


# ---------------------------------------------------------------- Restored disks


@pytest.mark.parametrize("motto", ["x" * 1_000, "x" * 50_000], ids=["small", "large"])
@pytest.mark.parametrize("is_reconnected", [False, True])
async def test_save_is_refused_if_its_version_number_denotes_other_content(
    room: lastgood.Space, cluster: FakeCluster, motto: str, is_reconnected: bool
) -> None:
    await room.save({"coins": 0, "motto": motto})
    space = cluster.spaces[room.name]
    image = space.lvc, space.content
    await room.save({"coins": 0, "motto": "lost" + motto})
    space.lvc, space.content = image
    room.store.stream.disconnect()
    if is_reconnected:
        with pytest.raises(lastgood.Conflict):
            await room.save({"coins": 1, "motto": "lost" + motto})
    async with lastgood.connect(cluster.urls) as other_store:
        await set_coins(await other_store.space(room.name), 7)
    with pytest.raises(lastgood.Conflict, match="disks were restored"):
        await room.save({"coins": 1, "motto": "lost" + motto})
    assert await room.load() == {"coins": 7, "motto": motto}
    await set_coins(room, 8)


async def test_only_the_first_save_after_a_reconnection_reads(
    room: lastgood.Space, cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    reads = Mock(wraps=cluster.op_getData)
    monkeypatch.setattr(cluster, "op_getData", reads)
    for read_count in (0, 1):
        for coins in range(3):
            await room.save({"coins": coins, "motto": "x" * 50_000})
        assert [read.kwargs["length"] for read in reads.call_args_list] == [STATE_HEADER.size] * read_count
        room.store.stream.disconnect()


# ---------------------------------------------------------------- Memory


class Lobby(msgspec.Struct):
    motto: str
    guest: Any = None


class Guest:
    """Can be referenced weakly, unlike a dict or a Struct, and so shows whether its state has been freed."""

    lobby: Any = None


def add_guest(state: Any, *, refers_back: bool) -> Guest:
    guest = Guest()
    if refers_back:  # through a second cycle, which reference counts alone would not resolve
        guest.lobby = {"state": state, "guest": guest, "greet": lambda: state}
    if isinstance(state, dict):
        state["guest"] = guest
    else:
        state.guest = guest
    return guest


@pytest.fixture
def empty_table(monkeypatch: pytest.MonkeyPatch) -> None:
    """The table of the process schedules its sweeps by what earlier tests have left in it."""
    for name, value in vars(shared_handles._LoadedObjects()).items():
        monkeypatch.setattr(shared_handles.loaded_objects, name, value)


@pytest.mark.usefixtures("empty_table")
@pytest.mark.parametrize(
    ("kind", "refers_back", "load_count"),
    [
        (None, False, 10),
        (Lobby, False, 10),
        (Lobby, True, 100),
        pytest.param(None, True, 10_000, marks=pytest.mark.slow),
    ],
)
async def test_discarded_loads_are_freed(room: lastgood.Space, kind: Any, refers_back: bool, load_count: int) -> None:
    await room.save(Lobby("x" * 20_000))
    guests = [weakref.ref(add_guest(await room.load(kind), refers_back=refers_back)) for _ in range(load_count)]
    gc.collect()
    assert sum(guest() is not None for guest in guests) <= (20 if refers_back else 1)


@pytest.mark.usefixtures("empty_table")
async def test_discarded_states_that_refer_to_each_other_are_freed(room: lastgood.Space) -> None:
    await room.save({"motto": "x" * 20_000})

    async def load_pair() -> Guest:
        first, second = await room.load(), await room.load()
        first["rival"], second["rival"] = second, first
        return add_guest(first, refers_back=False)

    guests = [weakref.ref(await load_pair()) for _ in range(50)]
    gc.collect()
    assert sum(guest() is not None for guest in guests) <= 20


@pytest.mark.usefixtures("empty_table")
async def test_state_that_is_reachable_only_through_a_member_is_still_checked(room: lastgood.Space) -> None:
    await room.save({"motto": "x" * 20_000})
    guest = add_guest(await room.load(), refers_back=True)
    for _ in range(50):
        add_guest(await room.load(), refers_back=True)
    await set_coins(room, 1)
    guest.lobby["state"].pop("guest")
    with pytest.raises(lastgood.Conflict):
        await room.save(guest.lobby["state"])


@pytest.mark.usefixtures("empty_table")
@pytest.mark.parametrize("world_is", ["loaded", "grown and saved", "part of each profile"])
async def test_small_calls_do_not_search_a_large_state(
    room: lastgood.Space, monkeypatch: pytest.MonkeyPatch, world_is: str
) -> None:
    world = await room.load(default={})
    world["units"] = [[[number]] for number in range(35_000)]
    await room.save(world)
    if world_is == "loaded":
        world = await room.load()
    lobby = await room.store.space("lobby", create=True)
    await lobby.save({"motto": "x" * 100})
    searched = Mock(wraps=reachability._is_data)
    monkeypatch.setattr(reachability, "_is_data", searched)
    profiles = []
    for _ in range(100):
        profiles.append(profile := await lobby.load())
        await lobby.save(profile)
        profile["world"] = world if world_is == "part of each profile" else None
        assert searched.call_count < 20
        searched.reset_mock()


@pytest.mark.usefixtures("empty_table")
@pytest.mark.parametrize("grows", [False, True])
async def test_large_cycles_are_freed_between_small_loads(room: lastgood.Space, grows: bool) -> None:
    lobby = await room.store.space("lobby", create=True)
    await lobby.save({"motto": ""})
    guests = []
    for _ in range(40):
        await room.store.put(room.name, {"seats": [0] * (0 if grows else 40_000)})
        state = await (handle := await room.store.space(room.name)).load()
        state["seats"] = [0] * 40_000
        await handle.save(state)
        guests.append(weakref.ref(add_guest(state, refers_back=False)))
        state["seats"] = [state] * 40_000
        await lobby.load()
    gc.collect()
    assert sum(guest() is not None for guest in guests) <= 20


@pytest.mark.slow
async def test_ten_thousand_live_rooms_are_all_checked_without_a_needless_conflict(url: str) -> None:
    async def open_room(number: int) -> tuple[lastgood.Space, Any]:
        room = await store.space(f"room-{number}", create=True)
        await room.save({"coins": 0, "motto": "x" * 20_000})
        return room, await room.load()

    async def autosave(room: lastgood.Space, game: Any) -> None:
        game["coins"] += 1
        await room.save(game)

    async with lastgood.connect(url, timing=PATIENT) as store:
        games = []
        for numbers in batched(range(10_000), 50, strict=True):
            games += await asyncio.gather(*map(open_room, numbers))
        for batch in batched(games, 50, strict=True):
            await asyncio.gather(*starmap(autosave, batch))
        for room, game in games[::100]:
            await set_coins(room, 5)
            with pytest.raises(lastgood.Conflict):
                await room.save(game)
