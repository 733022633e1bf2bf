"""The table of states frees those that the program has dropped, and keeps all others."""

import asyncio
import gc
import weakref
from itertools import batched, starmap
from typing import Any
from unittest.mock import Mock

import msgspec
import pytest

import lastgood
from lastgood.client.saving import known_states, reachability
from tests.unit.sdk.conftest import PATIENT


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
    for name, value in vars(known_states._KnownStates()).items():
        monkeypatch.setattr(known_states.known_states, name, value)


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
@pytest.mark.parametrize("call", ["get", "change", "save", "put"])
async def test_discarded_states_of_other_calls_are_freed(room: lastgood.Space, call: str) -> None:
    async def use_state() -> Any:
        if call in ("save", "put"):
            await getattr(room, call)(state := {"motto": "x" * 20_000})
            return state
        return await (room.store.get(room.name) if call == "get" else room.change(lambda _: None))

    await room.save({"motto": "x" * 20_000})
    guests = [weakref.ref(add_guest(await use_state(), refers_back=False)) for _ in range(20)]
    assert sum(guest() is not None for guest in guests) <= 2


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
    await room.put({"coins": 1})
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
            await room.put({"coins": 5})
            with pytest.raises(lastgood.Conflict):
                await room.save(game)
