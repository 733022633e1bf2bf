"""The rules for saves: bases, `put`, defaults and unknown outcomes."""

import asyncio
import copy
import dataclasses
import enum
import gc
import threading
from collections.abc import Awaitable, Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext, suppress
from decimal import Decimal
from functools import partial
from typing import Any
from unittest.mock import AsyncMock, Mock, create_autospec

import numpy
import pytest

import lastgood
from lastgood.client.saving.bases import Base
from lastgood.encoding.layout.placing import STATE_HEADER
from tests.unit.sdk.conftest import PATIENT
from tests.unit.sdk.fake_cluster import FakeCluster
from tests.unit.sdk.unreliable_space import Doubtful

pytestmark = pytest.mark.usefixtures("identified_cluster")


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
        await other.put({"coins": 7})
    elif writer == "change":
        await room.change(lambda stored: stored.update(coins=7))
    else:
        await other.rollback(lvc=1)
    await in_another_task(room.load)
    for _ in range(2):
        with pytest.raises(lastgood.StaleEpoch if writer == "rollback" else lastgood.Conflict):
            await room.save(state)
        assert await room.store.get(room.name) == {"coins": 7}


async def test_object_has_a_base_for_each_space_and_every_handle_checks_it(room: lastgood.Space) -> None:
    await room.save({"coins": 0})
    state = await room.load()
    await (await room.store.space(room.name)).save(state)
    await room.change(lambda stored: stored.update(coins=1))
    with pytest.raises(lastgood.Conflict):
        await (await room.store.space(room.name)).save(state)
    other = await room.store.space("other", create=True)
    await other.save(state)
    await set_coins(other, 2)
    with pytest.raises(lastgood.Conflict):
        await other.save(state)
    with pytest.raises(lastgood.MissingBase):
        other.save(await room.load())


async def test_value_without_a_base_is_refused_at_the_call(room: lastgood.Space) -> None:
    await room.save({"coins": 0})
    state = await room.load()
    past_state = await room.load(at="lvc:1")
    for handle in (room, await room.store.space(room.name)):
        for value in (dict(state), past_state, 5):
            with pytest.raises(lastgood.MissingBase, match=r"space room: .*save\(value, base=state\).*put\(value\)"):
                handle.save(value)
        with pytest.raises(lastgood.MissingBase, match="base= is not a current state"):
            handle.save(state, base=past_state)
    assert not issubclass(lastgood.MissingBase, lastgood.LastgoodError)
    assert (await room.save(state)).lvc == 2


@pytest.mark.parametrize("way", ["load", "past load", "change", "known state", "base"])
async def test_handle_that_has_loaded_cannot_replace_its_last_save(room: lastgood.Space, way: str) -> None:
    await room.save(first := {"coins": 0})
    match way:
        case "load":
            await room.load()
        case "past load":
            await room.load(at="lvc:1")
        case "change":
            await room.change(lambda _: None)
        case "known state":
            await room.save(await room.store.get(room.name))
        case "base":
            await room.save({"coins": 1}, base=first)
    with pytest.raises(lastgood.MissingBase):
        room.save({"coins": 2})


async def test_any_value_fills_a_space_that_a_load_has_found_empty(room: lastgood.Space) -> None:
    await room.save({"coins": 0})
    await room.tx(size=0)
    with pytest.raises(lastgood.NotFound):
        await room.load()
    outcomes = await asyncio.gather(room.save({"coins": 1}), room.save({"coins": 2}), return_exceptions=True)
    assert (type(outcomes[1]), await room.load()) == (lastgood.Conflict, {"coins": 1})


@dataclasses.dataclass(eq=False)
class Purse:
    coins: int


@pytest.mark.parametrize(
    "make",
    [Guild, Purse, lambda coins: numpy.full(2, coins), lambda coins: (coins,)],
    ids=["eq", "no eq", "array", "tuple"],
)
async def test_old_base_stays_current_only_if_it_equals_the_value(room: lastgood.Space, make: Any) -> None:
    await room.save(base := make(0))
    for _ in range(2):
        await room.save(make(0), base=base)
    await room.save(successor := make(1), base=base)
    with pytest.raises(lastgood.Conflict, match=r"own save.*the saved value is the next base"):
        await room.save(make(2), base=base)
    await room.save(make(2), base=successor)


@dataclasses.dataclass(frozen=True)
class Account:
    id: int
    coins: int = dataclasses.field(compare=False)


@pytest.mark.parametrize("make", [partial(Account, 1), lambda coins: [Account(1, coins)]], ids=["state", "member"])
async def test_field_that_equality_ignores_outdates_the_base(room: lastgood.Space, make: Any) -> None:
    await room.save(base := make(0))
    await room.save(make(0), base=base)
    await room.save(make(5), base=base)
    with pytest.raises(lastgood.Conflict):
        await room.save(make(7), base=base)


@dataclasses.dataclass
class Party:
    members: set[int]
    scores: dict[str, int]


@pytest.mark.parametrize("cls", [dict, Party])
async def test_equal_copy_in_another_order_keeps_its_base_current(room: lastgood.Space, cls: Any) -> None:
    await room.save(base := cls(members={0, 8}, scores={"ann": 1, "bob": 2}))
    await room.save(cls(members={8, 0}, scores={"bob": 2, "ann": 1}), base=base)
    assert (await room.save(base)).lvc == 3


@pytest.mark.parametrize("fate", ["answered", "applied", "lost"])
async def test_autosave_that_follows_the_advice_of_missing_base_loses_nothing(room: lastgood.Space, fate: str) -> None:
    await room.save(Guild(0))
    state = await room.load()
    guild = Guild(**state)
    with pytest.raises(lastgood.MissingBase, match="the saved value is the next base"):
        room.save(dataclasses.asdict(guild))
    room._state_saver.memory._space = Doubtful(room, tx=[fate])
    for guild.coins in range(1, 5):
        base, state = state, dataclasses.asdict(guild)
        with suppress(lastgood.UnknownOutcome):
            await room.save(state, base=base)
    assert await room.load(Guild) == Guild(4)


async def test_base_of_another_class_stays_current(room: lastgood.Space) -> None:
    guild = await room.load(Guild, default=Guild(0))
    for guild.coins in range(3):
        await room.save(dataclasses.asdict(guild), base=guild)
    assert await room.load(Guild) == Guild(2)


@pytest.mark.parametrize("is_own", [True, False])
async def test_conflict_says_whether_the_program_has_caused_it(room: lastgood.Space, is_own: bool) -> None:
    await room.save({"coins": 0})
    state = await room.load()
    await (set_coins(await room.store.space(room.name), 1) if is_own else room.tx(size=len(await room.read())))
    for _ in range(2):  # the node refuses the first save, and the client the second
        with pytest.raises(lastgood.Conflict, match=r"use change\(\)") as refusal:
            await room.save(state)
        assert ("own save" in str(refusal.value)) == is_own
        await room.load()


Door = enum.StrEnum("Door", "OPEN SHUT")


@pytest.mark.parametrize(
    ("first", "second"), [(0, 1), ("a", "b"), (None, 1.5), (Door.OPEN, Door.SHUT), (Decimal(0), Decimal(1)), ((), 1)]
)
async def test_base_without_an_identity_is_compared_by_value(room: lastgood.Space, first: Any, second: Any) -> None:
    other = await room.store.space(room.name)
    await room.save(first, base=await room.load(default=first))
    await other.save(first, base=first)
    await room.save(second, base=first)
    with pytest.raises(lastgood.Conflict):
        await other.save(second, base=first)
    assert await room.load() == second


@pytest.mark.parametrize("read", ["load", "new handle"])
@pytest.mark.parametrize(
    "snapshot", [lambda game: game, copy.copy, lambda game: game | {"at": 1}], ids=["object", "copy", "changed copy"]
)
async def test_third_refusal_of_a_refreshed_object_says_what_to_write(
    room: lastgood.Space, read: str, snapshot: Any
) -> None:
    game = await room.load(default={"coins": 0})
    await (await room.store.space(room.name)).put({"coins": 1})
    for error in (lastgood.Conflict, lastgood.Conflict, lastgood.MissingBase):
        with pytest.raises(error, match="base=fresh" if error is lastgood.MissingBase else "base="):
            await room.save(snapshot(game), base=game)
        room = await room.store.space(room.name) if read == "new handle" else room
        game.update(fresh := await room.load())
    await room.save(game, base=fresh)
    game["coins"] += 1
    await room.save(game)
    with pytest.raises(lastgood.Conflict):
        await room.save(fresh)


async def test_requests_that_share_a_base_may_retry_with_a_change(room: lastgood.Space) -> None:
    await room.save(shared := {"coins": 0})
    for _ in range(4):
        await room.change(lambda state: state.update(coins=state["coins"] + 1))
        await room.load()
        with pytest.raises(lastgood.Conflict):
            await room.save({"coins": -1}, base=shared)


async def test_refusals_without_a_load_stay_conflicts(room: lastgood.Space) -> None:
    game = await room.load(default={"coins": 0})
    await room.put({"coins": 1})
    for _ in range(4):
        with pytest.raises(lastgood.Conflict):
            await room.save(game)
        await room.store.get(room.name)
        await room.change(lambda _: None)


@pytest.mark.parametrize("is_frozen", [False, True], ids=["they retry", "it is frozen"])
async def test_refusals_of_requests_that_share_a_base_stay_conflicts(room: lastgood.Space, is_frozen: bool) -> None:
    make = partial(Account, 1) if is_frozen else Guild
    await room.save(shared := make(0))
    await room.save(make(1), base=shared)
    for coins in range(2, 7):
        if not is_frozen:
            shared.coins = -coins  # like the time of the last request
        with pytest.raises(lastgood.Conflict):
            await room.save(make(coins), base=shared)
        fresh = await room.load(type(shared))
        if not is_frozen:
            await room.save(make(coins), base=fresh)


async def test_third_refusal_in_a_chain_of_copies_says_what_to_write(room: lastgood.Space) -> None:
    await room.save(state := {"coins": 0})
    await room.rollback(lvc=0)
    for error in (lastgood.StaleEpoch, lastgood.StaleEpoch, lastgood.MissingBase):
        base, state = state, {"coins": state["coins"] + 1}
        with pytest.raises(error, match="base="):
            await room.save(state, base=base)
        await room.load(default=None)


@pytest.mark.parametrize("obstacle", [None, "state", "load", "rollback"])
async def test_state_of_a_deleted_space_fills_only_an_untouched_successor(
    room: lastgood.Space, monkeypatch: pytest.MonkeyPatch, obstacle: str | None
) -> None:
    await room.store.put(room.name, {"coins": 1})
    state = await room.store.get(room.name)
    await room.delete()
    successor = await room.store.space(room.name, create=True)
    if obstacle == "state":
        await room.store.put(room.name, {"coins": 2})
    elif obstacle == "load":
        await successor.load(default=None)
    elif obstacle == "rollback":
        monkeypatch.setattr("lastgood.client.saving.saver.was_deleted_by_rollback", AsyncMock(return_value=True))
    with pytest.raises(lastgood.StaleEpoch) if obstacle else nullcontext():
        await successor.save(state)
    assert (await room.store.get(room.name) == state) == (obstacle is None)


async def test_handle_that_fills_a_successor_with_a_constant_may_replace_its_last_save(room: lastgood.Space) -> None:
    start, end = {"turn": 0}, {"turn": 2}
    for _ in range(3):
        await room.delete()
        room = await room.store.space(room.name, create=True)
        for state in (start, {"turn": 1}, start, end):
            await room.save(state)
        assert await room.store.get(room.name) == {"turn": 2}


async def test_advice_for_a_refused_constant_works_in_an_empty_space(room: lastgood.Space) -> None:
    await room.save(start := {"turn": 0})
    await room.rollback(lvc=0)
    assert await room.load(default=None) is None
    for error in (lastgood.StaleEpoch, lastgood.StaleEpoch, lastgood.MissingBase):
        with pytest.raises(error, match=r"load\(default="):
            await room.save(start)
        await room.load(default=None)
    await room.save(await room.load(default=start))


# ---------------------------------------------------------------- Put


async def test_put_overwrites_other_writers_and_hidden_fields(room: lastgood.Space) -> None:
    other = await room.store.space(room.name)
    await other.put({"coins": 0, "gems": 5, "migrations_applied": 1})
    guild = await room.load(Guild)
    await other.put({"coins": 1, "map": "x" * 9_000})
    await room.put(guild)
    await room.save(guild)
    assert await other.load() == {"coins": 0, "motto": ""}


async def test_concurrent_puts_all_succeed(room: lastgood.Space) -> None:
    states = [{"map": [number] * 3_000 * (number % 3)} for number in range(8)]
    handles = [await room.store.space(room.name) for _ in states]
    results = await asyncio.gather(*map(lastgood.Space.put, handles, states, strict=True))
    assert [await room.load(at=result) for result in results] == states


async def test_put_is_refused_under_the_conditional_policy(room: lastgood.Space) -> None:
    await room.put(state := {"coins": 0})
    await room.set_policy({"conditional": True})
    for handle in (room, await room.store.space(room.name)):
        with pytest.raises(lastgood.PreconditionRequired, match="base=state"):
            await handle.put(state)
    await room.save(state)


@pytest.mark.parametrize("has_loaded", [False, True])
async def test_put_obeys_a_policy_that_another_handle_has_set(room: lastgood.Space, has_loaded: bool) -> None:
    await room.put({"coins": 9})
    older = await room.store.space(room.name)
    await room.set_policy({"conditional": True})
    if has_loaded:
        await older.load()
    with pytest.raises(lastgood.PreconditionRequired):
        await older.put({"coins": -1})


# ---------------------------------------------------------------- Unknown outcomes


@pytest.mark.parametrize("fate", ["applied", "lost"])
@pytest.mark.parametrize("retry", ["same call", "value", "as a base"])
async def test_derived_value_with_an_unknown_outcome_needs_no_load(room: lastgood.Space, fate: str, retry: str) -> None:
    base, value = await room.load(default={"coins": 0}), {"coins": 1}
    room._state_saver.memory._space = Doubtful(room, tx=[fate])
    with pytest.raises(lastgood.UnknownOutcome):
        await room.save(value, base=base)
    if fate == "applied":
        with pytest.raises(lastgood.Conflict):
            await room.save({"coins": 9}, base=base)
    await room.save(dict(value) if retry == "as a base" else value, base=base if retry == "same call" else value)
    assert await room.load() == value


@pytest.mark.parametrize("fate", ["applied", "lost"])
async def test_put_with_an_unknown_outcome_can_be_saved_again(room: lastgood.Space, fate: str) -> None:
    await room.save(await room.load(default={"coins": 0}))
    room._state_saver.memory._space = Doubtful(room, tx=[fate])
    with pytest.raises(lastgood.UnknownOutcome):
        await room.put(value := {"coins": 1})
    await room.save(value)
    assert await room.load() == value


@pytest.mark.parametrize("fates", [["applied"] * 3, ["applied", "lost", "applied"]], ids=["applied", "mixed"])
async def test_host_continues_after_consecutive_unknown_outcomes(room: lastgood.Space, fates: list[str]) -> None:
    saver = room._new_state_saver()
    await saver.load(None, None, None)
    saver.memory._space = Doubtful(room)

    async def conflict_or_fate(*args: Any, **options: Any) -> Any:
        is_current = options["if_lvc"] == (await room.info()).lvc
        return await (doubtful if is_current else room).tx(*args, **options)

    doubtful = Doubtful(room, tx=list(fates))
    saver.memory._space.tx = conflict_or_fate
    for coins in range(len(fates)):
        with pytest.raises(lastgood.UnknownOutcome):
            await saver.save({"coins": coins}, None, saver.claim_own_version())
    await saver.save({"coins": 9}, None, saver.claim_own_version())
    assert await room.load() == {"coins": 9}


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


# ---------------------------------------------------------------- Tasks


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


async def test_refused_base_does_not_outdate_a_current_object(room: lastgood.Space) -> None:
    await room.save(game := {"coins": 0})
    fresh = await room.load()
    game["coins"] = 1
    await room.save(game, base=fresh)
    game["coins"] = 2
    with pytest.raises(lastgood.Conflict):
        await room.save(game, base=fresh)
    await room.save(game)
    assert await room.load() == {"coins": 2}


async def test_chain_of_refused_copies_does_not_keep_their_bases(room: lastgood.Space) -> None:
    state = await room.load(default=Guild(0))
    await room.put(Guild(-1))
    for coins in range(1, 100):
        base, state = state, Guild(coins)
        with pytest.raises(lastgood.Conflict):
            await room.save(state, base=base)
    gc.collect()
    assert sum(type(held) is Base and held.space == room._key for held in gc.get_objects()) < 10


async def test_new_object_does_not_inherit_the_base_of_a_freed_one(room: lastgood.Space) -> None:
    """New dicts reuse the addresses of those that the program has dropped."""
    await room.save({"motto": "x" * 20_000})
    for number in range(40):
        await room.load()
        with pytest.raises(lastgood.MissingBase):
            room.save({"coins": number})


async def test_handle_that_has_never_loaded_may_alternate_constants(room: lastgood.Space) -> None:
    opened, closed = {"coins": 1}, {"coins": 0}
    for constant in (opened, closed, opened, opened, closed):
        await in_another_task(lambda constant=constant: room.save(constant))
        assert await room.store.get(room.name) == constant
    with pytest.raises(lastgood.Conflict):
        await (await room.store.space(room.name)).save(opened)


async def test_saved_copy_does_not_outdate_its_original(room: lastgood.Space) -> None:
    await room.save({"coins": 0})
    game = await room.load()
    await room.save(dict(game), base=game)
    game["coins"] = 1
    await in_another_task(lambda: room.save(game))
    assert await room.load() == {"coins": 1}


@pytest.mark.parametrize("is_stored", [True, False], ids=["copy of a state", "copy of a default"])
@pytest.mark.parametrize("is_concurrent", [True, False])
async def test_copies_conflict_like_their_originals(room: lastgood.Space, is_concurrent: bool, is_stored: bool) -> None:
    if is_stored:
        await room.save(Guild(0))
    all_loaded = asyncio.Barrier(5 if is_concurrent else 1)

    async def donate() -> None:
        guild = await room.load(Guild, default=Guild(0))
        await all_loaded.wait()
        guild.coins += 1
        await room.save(dataclasses.replace(guild), base=guild)

    if is_concurrent:
        outcomes = await asyncio.gather(*(donate() for _ in range(5)), return_exceptions=True)
        assert [type(outcome) for outcome in outcomes if outcome] == [lastgood.Conflict] * 4
    else:
        for _ in range(5):
            await in_another_task(donate)
    assert (await room.load(Guild)).coins == (1 if is_concurrent else 5)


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


@pytest.mark.parametrize("read", ["load", "get"])
@pytest.mark.parametrize("default", [{"coins": 0}, (0, 0)])
async def test_only_one_copy_of_a_default_fills_the_space(room: lastgood.Space, read: str, default: Any) -> None:
    read_state = room.load if read == "load" else partial(room.store.get, room.name)
    first, second = await read_state(default=default), await read_state(default=default)
    await room.save(first)
    with pytest.raises(lastgood.Conflict):
        await room.save(second)


@pytest.mark.parametrize("default", [object(), dataclasses.MISSING, threading.Lock()], ids=["object", "class", "lock"])
async def test_sentinel_default_is_returned_itself(room: lastgood.Space, default: Any) -> None:
    assert await room.load(default=default) is default


@pytest.mark.parametrize("member", [object(), threading.Lock(), Purse(0)], ids=["sentinel", "lock", "no eq"])
async def test_default_without_an_equal_copy_is_not_shared(room: lastgood.Space, member: Any) -> None:
    default = {"bag": [], "member": member}
    state = await room.load(default=default)
    state["bag"].append("sword")
    assert default["bag"] == []
    assert (state["member"] is member) != isinstance(member, Purse)


async def test_callback_in_a_default_keeps_its_object_unless_that_is_copied(room: lastgood.Space) -> None:
    class Listener:
        def __init__(self) -> None:
            self.events = []

        def notify(self) -> None: ...

    server, member = Listener(), Listener()
    state = await room.load(default={"outer": server.notify, "member": member, "inner": member.notify})
    assert state["outer"].__self__ is server
    assert state["inner"].__self__ is state["member"] is not member


@pytest.mark.parametrize("read", ["load", "get"])
@pytest.mark.parametrize("default", [object(), ...], ids=["object", "ellipsis"])
async def test_only_one_value_from_a_shared_default_is_saved(room: lastgood.Space, read: str, default: Any) -> None:
    other = await room.store.space(room.name)
    for handle in (room, other):
        await (handle.load(default=default) if read == "load" else room.store.get(room.name, default=default))
    await room.save(["ann"], base=default)
    for handle in (room, other):
        with pytest.raises(lastgood.Conflict):
            await handle.save(["bob"], base=default)


async def test_default_without_eq_of_one_load_stays_current(room: lastgood.Space) -> None:
    purse = await room.load(Purse, default=Purse(0))
    for purse.coins in range(3):
        await room.save(dataclasses.asdict(purse), base=purse)
    assert await room.load() == {"coins": 2}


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
