"""Declared migrations in hosts and back ends, and the doubts of `migrate`."""

from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

import lastgood
from lastgood import hotswap
from lastgood.encoding.layout import small
from tests.unit.sdk.fake_cluster import FakeCluster
from tests.unit.sdk.hotswap.games import PLAIN, Game, typed

FIELD = "migrations_applied"
STEP = "MIGRATIONS = lastgood.hotswap.Migrations([lambda state: state | {'gold': state['gold'] * 100}])\n"
MIGRATE = "def migrate(old, version):\n    (old if type(old) is dict else vars(old))['gold'] += 1\n    return old\n"
COUNTED = "gold: int = 17; migrations_applied: int | None = None"


@pytest.fixture
def game(tmp_path: Path, room: lastgood.Space) -> Game:
    return Game(tmp_path, room)


def version(name: str, more: str = "") -> str:
    return f"VERSION = {name!r}\n{PLAIN}{more}"


@pytest.mark.parametrize("at_swap", [False, True])
@pytest.mark.parametrize("is_typed", [False, True])
async def test_migrate_runs_first_and_only_without_the_field(game: Game, at_swap: bool, is_typed: bool) -> None:
    old, new = (typed("gold: int = 17", 1), typed(COUNTED, 2)) if is_typed else (PLAIN, PLAIN)
    sources = [f"VERSION = {name!r}\n{new}{STEP}{MIGRATE}" for name in ("v2", "other")]
    async with game.host(old) as host:
        for source in sources * at_swap:
            assert not (await game.swap(host, source)).warnings
    for source in sources:
        await game.start(source)
        assert await game.room.load() == {"gold": 1800, FIELD: 1}


async def test_older_rules_are_refused_with_the_ways_out(game: Game) -> None:
    async with game.host(PLAIN + STEP) as host:
        outcome = await game.swap(host, PLAIN, live=False)
        assert "take_back" in outcome.error and "newer steps" in outcome.error
    with pytest.raises(lastgood.Incompatible, match="roll the space back"):
        await game.start(PLAIN)
    assert await game.room.load() == {"gold": 17, FIELD: 1}


async def test_running_host_detects_the_loss_of_field_and_lineage(game: Game, cluster: FakeCluster) -> None:
    def put(state: dict[str, int]) -> None:
        content = small.content_of(state)
        cluster.op_postTx("room", writes=[{"offset": 0, "data": content}], size=len(content))

    async with game.host(PLAIN + STEP) as host:
        put({"gold": 5})
        for _ in range(2):
            with pytest.raises(lastgood.Incompatible, match="dropped"):
                await host._room_sync.save()
        outcome = await game.swap(host, PLAIN + STEP, live=False)
        assert f"dropped the field {FIELD}" in outcome.error and "StaleEpoch" not in outcome.error
        assert await game.room.load() == {"gold": 5}
        put({"gold": 5, FIELD: 1})
        await host._room_sync.save()
        assert host.state == {"gold": 5, FIELD: 1}
        await game.swap(host, PLAIN + STEP)


async def test_apply_can_be_the_function_of_a_change(room: lastgood.Space) -> None:
    migrations = hotswap.Migrations([lambda state: {"cents": state["coins"] * 100}], strict=False)
    await room.save({"coins": 5})
    with pytest.raises(TypeError, match="in place"):
        await room.change(lambda state: migrations.apply(dict(state)))
    await room.change(migrations.apply)
    assert await room.load() == {"cents": 500, FIELD: 1}


async def test_plain_save_keeps_the_record_of_the_field(game: Game) -> None:
    await game.start(PLAIN + STEP)
    await (await game.room.store.space(game.room.name)).put({"gold": 5})
    with pytest.raises(lastgood.Incompatible, match="dropped"):
        await game.start(PLAIN + STEP)

    def pay(state: dict[str, int]) -> None:
        hotswap.Migrations([dict]).apply(state)

    with pytest.raises(lastgood.Incompatible, match="dropped"):
        await game.room.change(pay)


async def test_back_end_does_not_repeat_steps_after_the_field_was_dropped(game: Game) -> None:
    def pay(state):
        hotswap.Migrations([lambda data: {"gold": data["gold"] * 100}]).apply(state)

    await game.start(PLAIN + STEP)
    await (await game.room.store.space(game.room.name)).put({"gold": 5})
    with pytest.raises(lastgood.Incompatible, match="dropped"):
        await game.room.change(pay)


@dataclass
class Farm:
    gold: int
    map: str


@dataclass
class FarmWithConstant(Farm):
    migrations_applied = 1  # not a field


@dataclass
class CountingFarm(Farm):
    migrations_applied: int | None = None


@pytest.mark.parametrize("size", [0, 10_000])
async def test_handle_that_loaded_a_number_refuses_to_drop_it(room: lastgood.Space, size: int) -> None:
    stored = {"gold": 500, "map": "x" * size, FIELD: 1}
    await room.save(stored)
    farm = await room.load(Farm)
    objects = (FarmWithConstant(5, ""), CountingFarm(5, ""), CountingFarm(5, "", 0))
    for state in (*objects, {"gold": 5}, {"old": {FIELD: 1}}, [FIELD]):
        with pytest.raises(lastgood.Unsavable, match=f"{FIELD} = 1"):
            await room.save(state, base=await room.load())
    with pytest.raises(lastgood.Unsavable, match=FIELD):
        await room.save(farm, codec=lastgood.JsonCodec(Farm, version=2))
    with pytest.raises(lastgood.Unsavable, match=FIELD):
        await room.change(dict.clear)
    other = await room.store.space("other", create=True)
    with pytest.raises(lastgood.Unsavable, match=FIELD):
        await room.store.change([other, room], lambda states: states[1].clear(), default={})
    await room.save(farm)
    assert await room.load() == stored

    await room.save(counting_farm := await room.load(CountingFarm))
    with pytest.raises(lastgood.Unsavable, match=FIELD):
        await room.save(Farm(5, ""), base=counting_farm)
    await room.save(stored | {FIELD: 0}, base=counting_farm)
    await room.save(Farm(5, ""), base=await room.load())
    assert FIELD not in await room.load()


async def test_strict_host_refuses_a_state_without_a_number_but_creates_one(game: Game) -> None:
    strict = PLAIN + STEP.replace("}])", "}], strict=True)")
    async with game.host(PLAIN) as host:
        assert "has no field" in (await game.swap(host, strict, live=False)).error
    with pytest.raises(lastgood.Incompatible, match="has no field"):
        await game.start(strict)
    await game.start(PLAIN + "MIGRATIONS = lastgood.hotswap.Migrations([])\n")
    assert await game.start(strict) == {"gold": 1700, FIELD: 1}
    empty_room = await game.room.store.space("empty", create=True)
    async with hotswap.Host(hotswap.load(game.path), {"gold": 3}, room=empty_room) as host:
        assert host.state == {"gold": 3, FIELD: 1}


async def test_host_warns_if_a_writer_lowers_the_number(game: Game) -> None:
    async with game.host(PLAIN + STEP) as host:
        await game.room.put(await game.room.load() | {FIELD: 0})
        await host._room_sync.save()
        assert host.state["gold"] == 1700 and "ran again" in host.health.warning


async def test_refused_new_state_is_not_saved(game: Game) -> None:
    with pytest.raises(lastgood.Incompatible):
        await game.start("def new_state(): return {'migrations_applied': 3}\n")
    assert await game.room.load(default=None) is None


async def test_rules_cannot_reset_the_number(game: Game) -> None:
    async with game.host(typed(COUNTED, 1, STEP + "def tick(state): state.__init__()")) as host:
        await host.tick()
        assert "MIGRATIONS.new" in host.health.error
    assert await game.room.load() == {"gold": 17, FIELD: 1}


async def test_excluded_fields_survive_steps(game: Game) -> None:
    options, connection = "exclude=['Game.sock']", object()
    async with game.host(typed("gold: int = 17; sock: object = None", 1, "", options)) as host:
        host.state.sock = connection
        await game.swap(host, typed(COUNTED + "; sock: object = None", 2, STEP, options))
        assert (host.state.gold, host.state.sock) == (1700, connection)


async def test_shared_objects_do_not_override_a_step(game: Game) -> None:
    async with game.host(PLAIN) as host:
        host.state["other"] = host.state["gold"] = [1]
        assert (await game.swap(host, PLAIN + STEP)).warnings
        assert host.state == {"gold": [1] * 100, "other": [1], FIELD: 1}


@pytest.mark.parametrize("source", [typed("gold: int = 17", 1), "def new_state(): return [1]\n"])
async def test_state_that_cannot_hold_the_field(game: Game, source: str) -> None:
    with pytest.raises(lastgood.LastgoodError, match="cannot hold the field migrations_applied"):
        await game.start(source + STEP)


async def test_existing_rules_may_use_both_names(game: Game) -> None:
    source = "MIGRATIONS = [print]\ndef new_state(): return {'migrations_applied': ['cents']}\n"
    assert await game.start(source) == {FIELD: ["cents"]}


@pytest.mark.parametrize("count", [2, -1, True, "1", 0.5])
def test_apply_rejects_higher_and_invalid_numbers(count: Any) -> None:
    with pytest.raises(lastgood.Incompatible, match=FIELD):
        hotswap.Migrations([dict]).apply({FIELD: count})


def test_failed_step_leaves_the_state_unchanged() -> None:
    state = {"items": [1]}
    with pytest.raises(TypeError, match=r"step 1 .* returned None"):
        hotswap.Migrations([lambda data: data["items"].clear()], strict=False).apply(state)
    assert state == {"items": [1]}


def mentioning(name: str) -> str:
    return f"def migrate(old, version):\n    assert version != {name!r} or old\n    return old\n"


@pytest.mark.parametrize("following", ["v2", "v3"])
@pytest.mark.parametrize(
    ("older", "is_edited", "doubt"), [("v1-hotfix", False, "older or newer"), ("v1", True, "edited"), ("v1", False, "")]
)
async def test_doubt_in_an_idle_room(game: Game, older: str, is_edited: bool, doubt: str, following: str) -> None:
    await game.start(version("v2", MIGRATE))
    await game.start(version(older))
    if is_edited:
        await game.room.put(await game.room.load() | {"gold": 3})
    await game.start(version(older))
    if doubt:
        before = await game.room.read()
        with pytest.raises(lastgood.Incompatible, match=f"{doubt}.* mention '{older}'"):
            await game.start(version(following, MIGRATE))
        assert await game.room.read() == before
    async with game.host(version(following, mentioning(older) if doubt else MIGRATE)) as host:
        expected = doubt or ("v3 skipped migrate" if following == "v3" else None)
        assert expected in host.health.warning if expected else host.health.warning is None
        warnings = (await game.swap(host, version("v4", MIGRATE))).warnings
        assert [warning.partition(",")[0] for warning in warnings] == ([] if doubt else ["v4 skipped migrate"])


async def test_doubt_after_an_edit_under_a_running_host(game: Game) -> None:
    async with game.host(version("v2", MIGRATE)) as host:
        await game.swap(host, version("v1"))
        await game.room.put(await game.room.load() | {"gold": 3})
        await host._room_sync.save()
        outcome = await game.swap(host, version("v3", MIGRATE), live=False)
        assert "mention 'v1'" in outcome.error and host.state == await game.room.load() == {"gold": 3}
        outcome = await game.swap(host, version("v3", mentioning("v1")))
        assert "edited" in host.health.warning and outcome.warnings == (host.health.warning,)
