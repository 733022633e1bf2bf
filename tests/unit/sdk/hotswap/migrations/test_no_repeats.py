"""A reordered list, a new state and an unchanged `migrate` do not convert a state twice."""

import operator
from collections.abc import Callable
from dataclasses import dataclass
from decimal import Decimal
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import lastgood
from lastgood.hotswap import Migrations
from tests.unit.sdk.hotswap.games import PLAIN, Game, typed

FIELD = "migrations_applied"
STEPS = """
def to_cents(state): return state | {"gold": state["gold"] * 100}
def add_rank(state): return state | {"rank": 0}
MIGRATIONS = lastgood.hotswap.Migrations([%s])
"""
CENTS = "def migrate(old, _): return {'gold': old['gold'] * 100} if type(old) is dict else Game(old.gold * 100)\n"


@pytest.fixture
def game(tmp_path: Path, room: lastgood.Space) -> Game:
    return Game(tmp_path, room)


def to_cents(state: dict[str, Any]) -> dict[str, Any]:
    return state | {"gold": state["gold"] * 100}


def add_rank(state: dict[str, Any]) -> dict[str, Any]:
    return state | {"rank": 0}


@dataclass
class Farm:
    gold: int
    migrations_applied: int | None = None


# ---------------------------------------------------------------- the order of steps


@pytest.mark.parametrize("first_count", [0, 1])
@pytest.mark.parametrize("merged", [[add_rank, to_cents], [add_rank], [lambda state: state, to_cents]])
async def test_back_end_refuses_another_step_in_the_place_of_the_last(
    room: lastgood.Space, first_count: int, merged: list[Callable[[Any], Any]]
) -> None:
    await room.put({"gold": 5 * 100**first_count, FIELD: first_count})
    await room.change(Migrations([to_cents]).apply)
    await room.put(await room.load())
    await room.change(lambda state: state.update(gold=501))
    with pytest.raises(lastgood.Incompatible, match=r"was to_cents \(number 1\)"):
        await room.change(Migrations(merged).apply)
    await room.change(Migrations([to_cents, add_rank]).apply)
    assert await room.load() == {"gold": 501, "rank": 0, FIELD: 2}


@pytest.mark.parametrize("is_typed", [False, True])
@pytest.mark.parametrize("writer", ["store.put", "space.put", "save", "load, apply, save"])
async def test_saves_outside_change_record_and_check_the_last_step(
    room: lastgood.Space, writer: str, is_typed: bool
) -> None:
    migrations, merged = Migrations([to_cents]), Migrations([add_rank, to_cents])
    state = Farm(500, 1) if is_typed else {"gold": 500}
    if writer == "store.put":
        await room.store.put(room.name, migrations.new(state), if_absent=True)
    elif writer == "space.put":
        await room.put(migrations.new(state))
    elif writer == "save":
        await room.save(migrations.new(state))
    else:
        await room.put(state if is_typed else {"gold": 5, FIELD: 0})
        await room.save(migrations.apply(await room.load(Farm) if is_typed else await room.load()))
    with pytest.raises(lastgood.Incompatible, match="was to_cents"):
        await room.change(merged.apply)
    with pytest.raises(lastgood.Incompatible, match="was to_cents"):
        await room.save(merged.apply(merged.apply(await room.load())))
    await room.save(Migrations([to_cents, add_rank]).apply(await room.load()))
    assert await room.load() == {"gold": 500, "rank": 0, FIELD: 2}


async def test_new_state_replaces_the_record_of_another_list(room: lastgood.Space) -> None:
    await room.put(Migrations([add_rank]).new({"gold": 5}))
    migrations = Migrations([to_cents])
    await room.put(migrations.apply(migrations.new({"gold": 500})))
    assert await room.change(migrations.apply) == {"gold": 500, FIELD: 1}


async def test_advice_leads_to_a_list_for_the_states_of_both_builds(game: Game) -> None:
    older_room = await game.room.store.space("older", create=True)
    await older_room.change(Migrations([to_cents]).apply, default={"gold": 5, FIELD: 0})
    await game.start(PLAIN + STEPS % "add_rank, to_cents")
    with pytest.raises(lastgood.Incompatible, match=r"wrap step 2 .* lambda state: add_rank\(state\)"):
        await game.start(PLAIN + STEPS % "to_cents, add_rank")
    assert (await game.start(PLAIN + STEPS % "to_cents, lambda state: add_rank(state)"))["gold"] == 17
    corrected = Migrations([to_cents, lambda state: add_rank(state)])
    assert await older_room.change(corrected.apply) == {"gold": 500, "rank": 0, FIELD: 2}


async def test_record_of_a_back_end_does_not_fix_the_schema(room: lastgood.Space) -> None:
    def to_decimal(state: dict[str, Any]) -> dict[str, Any]:
        return state | {"gold": Decimal(state["gold"])}

    await room.change(Migrations([to_cents]).apply, Farm, default=Farm(500, 1))
    await room.change(Migrations([to_cents, to_decimal]).apply)
    assert type((await room.load())["gold"]) is Decimal
    await room.put({"gold": {1}, FIELD: 2})
    assert await room.load() == {"gold": {1}, FIELD: 2}


async def test_record_with_another_number_is_ignored(room: lastgood.Space) -> None:
    await room.change(Migrations([to_cents, add_rank]).apply, default={"gold": 5, FIELD: 0})
    await room.change(lambda state: state.update({FIELD: 1}))  # a repair
    await room.change(Migrations([to_cents, dict]).apply)
    assert await room.load() == {"gold": 500, "rank": 0, FIELD: 2}


async def test_renamed_and_unnamed_steps_are_accepted(room: lastgood.Space) -> None:
    def renamed(state: dict[str, Any]) -> dict[str, Any]:
        return to_cents(state)

    renamed.__name__ = "to_cents"
    for step in (to_cents, renamed, partial(to_cents), to_cents, lambda state: to_cents(state)):
        await room.change(Migrations([step]).apply, default={"gold": 5, FIELD: 0})
    assert await room.load() == {"gold": 500, FIELD: 1}


def scale(state: dict[str, Any], factor: int) -> dict[str, Any]:
    return state | {"gold": state["gold"] * factor}


def closure_of(factor: int, setting: Any = None) -> Callable[[Any], Any]:
    def step(state: dict[str, Any]) -> dict[str, Any]:
        return scale(state, factor) if setting != "off" else state

    return step


def applying(function: Callable[[int], int]) -> Callable[[Any], Any]:
    return lambda state: state | {"gold": function(state["gold"])}


@dataclass(slots=True)
class Scale:
    factor: int

    def __call__(self, state: dict[str, Any]) -> dict[str, Any]:
        return scale(state, self.factor)


FACTORIES: dict[str, Callable[[int], Any]] = {
    "closure": closure_of,
    "lambda": lambda factor: lambda state: scale(state, factor),
    "default": lambda factor: lambda state, factor=factor: scale(state, factor),
    "partial": lambda factor: partial(scale, factor=factor),
    "instance": Scale,
    "method": lambda factor: Scale(factor).__call__,
    "function": lambda factor: applying({10: lambda gold: gold * 10, 3: lambda gold: gold * 3}[factor]),
    "built-in method": lambda factor: applying(factor.__mul__),
    "methodcaller": lambda factor: applying(operator.methodcaller("__mul__", factor)),
}


@pytest.mark.parametrize("factory", FACTORIES)
@pytest.mark.parametrize("deployed", [[10], [10, 10]], ids=str)
async def test_steps_of_one_factory_are_told_apart(room: lastgood.Space, factory: str, deployed: list[int]) -> None:
    async def migrate(factors: list[int]) -> int:
        migrations = Migrations(map(FACTORIES[factory], factors))
        return (await room.change(migrations.apply, default={"gold": 1, FIELD: 0}))["gold"]

    gold = await migrate(deployed)
    for place in range(len(deployed)):
        with pytest.raises(lastgood.Incompatible, match=f"number {len(deployed)}.* as number {len(deployed) + 1}"):
            await migrate([*deployed[:place], 3, *deployed[place:]])
    assert await migrate(deployed) == gold
    assert await migrate([*deployed, 10, 3]) == gold * 30


async def test_steps_with_different_built_in_functions_are_told_apart(room: lastgood.Space) -> None:
    multiply, add = (applying(partial(function, 100)) for function in (operator.mul, operator.add))
    await room.change(Migrations([multiply]).apply, default={"gold": 5, FIELD: 0})
    with pytest.raises(lastgood.Incompatible, match="as number 2"):
        await room.change(Migrations([add, multiply]).apply)


async def test_step_may_capture_other_values_in_another_process(room: lastgood.Space) -> None:
    for factors, setting in ([10], "first"), ([10], object()), ([10, 10], "third"), ([10, 10, 3], room):
        migrations = Migrations([closure_of(factor, setting) for factor in factors])
        await room.change(migrations.apply, default={"gold": 1, FIELD: 0})
    assert await room.load() == {"gold": 300, FIELD: 3}


async def test_host_tells_the_steps_of_one_factory_apart(game: Game) -> None:
    rules = PLAIN + "def scale(n): return lambda state: state | {'gold': state['gold'] * n}\n" + STEPS
    await game.start(PLAIN)
    await game.start(rules % "scale(100)")
    with pytest.raises(lastgood.Incompatible, match="as number 2"):
        await game.start(rules % "scale(2), scale(100)")
    assert (await game.start(rules % "scale(100)"))["gold"] == 1700  # the deploy is reverted
    assert (await game.start(rules % "scale(100), scale(2)"))["gold"] == 3400


@pytest.mark.parametrize("first", ["new host", "migrating host", "back end"])
async def test_hosts_and_back_ends_share_the_record(game: Game, first: str) -> None:
    if first == "back end":
        await game.room.change(Migrations([to_cents]).apply, default={"gold": 17, FIELD: 1})
    else:
        if first == "migrating host":
            await game.start(PLAIN)
        await game.start(PLAIN + STEPS % "to_cents")
    gold = (await game.room.load())["gold"]
    with pytest.raises(lastgood.Incompatible, match="was to_cents"):
        await game.start(PLAIN + STEPS % "add_rank, to_cents")
    with pytest.raises(lastgood.Incompatible, match="was to_cents"):
        await game.room.change(Migrations([add_rank, to_cents]).apply)
    async with game.host(PLAIN + STEPS % "to_cents") as host:
        assert "was to_cents" in (await game.swap(host, STEPS % "add_rank, to_cents", live=False)).error
        await game.swap(host, STEPS % "to_cents, add_rank")
        assert host.state == {"gold": gold, "rank": 0, FIELD: 2}


# ---------------------------------------------------------------- states without a number


async def test_state_without_a_number_needs_strict_false(game: Game) -> None:
    with pytest.raises(lastgood.Incompatible, match="strict=False"):
        await game.room.change(Migrations([to_cents]).apply, default={"gold": 500})
    await game.room.put({"gold": 5})
    with pytest.raises(lastgood.Incompatible, match="strict=False"):
        await game.start(PLAIN + STEPS % "to_cents")
    assert Migrations([]).apply({"gold": 5}) == {"gold": 5, FIELD: 0}
    assert await game.room.change(Migrations([to_cents], strict=False).apply) == {"gold": 500, FIELD: 1}


@pytest.mark.parametrize("step", [to_cents, lambda state: to_cents(state)])
async def test_back_end_migrates_a_state_from_before_the_steps_once(game: Game, step: Callable[[Any], Any]) -> None:
    await game.start(PLAIN)
    assert await game.room.change(Migrations([step]).apply) == {"gold": 1700, FIELD: 1}
    await game.room.put({"gold": 1700})
    with pytest.raises(lastgood.Incompatible, match="has no field"):
        await game.room.change(Migrations([step]).apply)


async def test_strict_false_migrates_a_state_that_a_put_has_reset(room: lastgood.Space) -> None:
    for _ in range(2):
        await room.put({"gold": 5})
        assert await room.change(Migrations([to_cents], strict=False).apply) == {"gold": 500, FIELD: 1}


# ---------------------------------------------------------------- a `migrate` that stays in the file


async def run_versions(game: Game, sources: list[str], *, at_swap: bool) -> Any:
    """Returns the gold after all versions have run."""
    async with game.host(sources[0]) as host:
        for source in sources[1:] * at_swap:
            assert all("skipped migrate" in warning for warning in (await game.swap(host, source)).warnings)
    for source in sources[1:] * (not at_swap):
        await game.start(source)
    return (await game.room.load())["gold"]


@pytest.mark.parametrize("at_swap", [False, True])
@pytest.mark.parametrize("state", [PLAIN, typed("gold: int = 17", 1)], ids=["plain", "typed"])
@pytest.mark.parametrize("names", [["v2", "v3", "v2", "v1", "v4"], ["v2", "f3a9c1", "0b7e44"]])
async def test_unchanged_migrate_runs_once(game: Game, at_swap: bool, state: str, names: list[str]) -> None:
    sources = [f"VERSION = {name!r}\n{state}{CENTS * (name != 'v1')}" for name in ["v1", *names]]
    assert await run_versions(game, sources, at_swap=at_swap) == 1700


@pytest.mark.parametrize("at_swap", [False, True])
@pytest.mark.parametrize(
    ("second", "third"),
    [
        (PLAIN + CENTS, PLAIN + CENTS.replace("* 100", "* 10 * 10")),
        (typed("gold: int = 17", 1, CENTS), typed("gold: int = 17; rank: int = 0", 2, CENTS)),
        (PLAIN + "def migrate(old, version): return {'gold': old['gold'] * 100} if version else old",) * 2,
        (PLAIN + "def migrate(old, version): return {'gold': (lambda: version and old['gold'] * 100)()}",) * 2,
        (PLAIN + "def migrate(old, _, *, origin): return {'gold': origin and old['gold'] * 100}",) * 2,
        (PLAIN + "def migrate(*args): return {'gold': args[1] and args[0]['gold'] * 100}",) * 2,
        tuple(
            typed(f"gold: int = 17; def up(self): return Game({product})", 1, "def migrate(old, _): return Game().up()")
            for product in ("1700", "170_000")
        ),
    ],
    ids=["code", "schema", "from_version", "closure", "origin", "variadic", "method"],
)
async def test_migrate_runs_again_if_it_may_differ(game: Game, at_swap: bool, second: str, third: str) -> None:
    first = typed("gold: int = 17", 1) if "CODEC" in second else PLAIN
    sources = [f"VERSION = {number}\n{source}" for number, source in enumerate([first, second, third], 1)]
    assert await run_versions(game, sources, at_swap=at_swap) == 170_000


@pytest.mark.parametrize("second_version", [1, 2])
async def test_migrate_counts_only_if_it_has_run(game: Game, second_version: int) -> None:
    """A restart under the same `VERSION` does not migrate."""
    await game.start(f"VERSION = 1\n{PLAIN}")
    await game.start(f"VERSION = {second_version}\n{PLAIN}{CENTS}")
    assert await game.start(f"VERSION = 3\n{PLAIN}{CENTS}") == {"gold": 1700}


def versions_of(template: str, second: str, third: str) -> list[str]:
    """Returns a version without `migrate`, and two that differ where the template has `@@`."""
    sources = ["", template.replace("@@", second), template.replace("@@", third)]
    return [f"VERSION = {number}\n{PLAIN}{source}\n" for number, source in enumerate(sources, 1)]


ADD_PRICES = "\ndef migrate(old, _): return {'gold': old['gold'] + sum(%s)}"
CHANGED_USES = {
    "dataclass": "@dataclass\nclass Prices:\n a: int = @@" + ADD_PRICES % "vars(Prices()).values()",
    "enum": "class Price(enum.IntEnum):\n a = @@" + ADD_PRICES % "Price",
    "base": "class A:\n def __init__(self): self.a = @@\nclass B(A): pass" + ADD_PRICES % "vars(B()).values()",
    "decorator": "ALL = []\ndef price(f): ALL.append(f)\n@price\ndef a(): return @@" + ADD_PRICES % "f() for f in ALL",
    "class decorator": "ALL = []\ndef price(c): ALL.append(c.a)\n@price\nclass A: a = @@" + ADD_PRICES % "ALL",
    "call": "ALL = {}\ndef put(n): ALL[n] = 0\ndef declare(n): put(n)\nfor n in [@@]: declare(n)" + ADD_PRICES % "ALL",
    "argument": "ALL = []\ndef declare(table, n): table.append(n)\ndeclare(ALL, @@)" + ADD_PRICES % "ALL",
    "method": "class T(list):\n def put(self, n): self.append(n)\nALL = T()\nALL.put(@@)" + ADD_PRICES % "ALL",
}
UNRELATED_CHANGES = {
    "update": "class Monster:\n def update(self): return @@\n"
    "def migrate(old, _): old.update(gold=old['gold'] * 100); return old",
    "get": "class Shop:\n def get(self): return @@\ndef migrate(old, _): return {'gold': old.get('gold') * 100}",
    "other method": "class A:\n def move(self): return @@\n" + CENTS.replace("100}", "100 * bool(A())}"),
    "field name": "def rate(): return @@\nclass A: rate = 100\n" + CENTS.replace("100}", "A().rate}"),
    "reader": "R = [100]\ndef scaled(n): return R[0] * n\nX = scaled(@@)\n" + CENTS.replace("100}", "R[0]}"),
    "decorator": "import functools\n@functools.cache\ndef a(): return @@\n@functools.cache\ndef rate(): return 100\n"
    + CENTS.replace("100}", "rate()}"),
}


@pytest.mark.parametrize("at_swap", [False, True])
@pytest.mark.parametrize("name", CHANGED_USES)
async def test_migrate_runs_again_if_code_that_it_uses_has_changed(game: Game, at_swap: bool, name: str) -> None:
    assert await run_versions(game, versions_of(CHANGED_USES[name], "100", "2000"), at_swap=at_swap) == 2117


@pytest.mark.parametrize("at_swap", [False, True])
@pytest.mark.parametrize("name", UNRELATED_CHANGES)
async def test_unrelated_change_does_not_repeat_migrate(game: Game, at_swap: bool, name: str) -> None:
    assert await run_versions(game, versions_of(UNRELATED_CHANGES[name], "1", "2"), at_swap=at_swap) == 1700


async def test_skip_is_reported_with_a_way_to_run_migrate(game: Game, caplog: pytest.LogCaptureFixture) -> None:
    await run_versions(game, versions_of(CENTS, "", ""), at_swap=False)
    assert "v3 skipped migrate" in caplog.text
    async with game.host(f"VERSION = 3\n{PLAIN}{CENTS}") as host:
        [warning] = (await game.swap(host, f"VERSION = 4\n{PLAIN}{CENTS}")).warnings
        assert "check from_version, which is 'v3'" in warning
        await game.swap(host, "VERSION = 5\ndef migrate(old, version): return {'gold': 1} if version == 'v4' else old")
        assert host.state == {"gold": 1}


@pytest.mark.parametrize(
    "fields", ["gold: int = @@", "gold: int = 17; def bit_length(self): return @@"], ids=["default", "method"]
)
async def test_change_that_migrate_may_or_may_not_use_is_refused(game: Game, fields: str) -> None:
    def rules(version: int, number: str, body: str) -> str:
        migrate = f"def migrate(old, from_version): return {body}" if body else ""
        return f"VERSION = {version}\n" + typed(fields.replace("@@", number), 1, migrate)

    to_cents = "Game(old.gold * 100) if old.gold.bit_length() else old"
    await game.start(rules(1, "17", ""))
    await game.start(rules(2, "17", to_cents))
    with pytest.raises(lastgood.Incompatible, match="check from_version, which is 'v2'"):
        await game.start(rules(3, "18", to_cents))
    async with game.host(rules(2, "17", to_cents)) as host:
        assert "could repeat or miss" in (await game.swap(host, rules(3, "18", to_cents), live=False)).error
        await game.swap(host, rules(3, "18", "Game(old.gold * (100 if from_version == 'v1' else 1))"))
        assert host.state.gold == 1700


def rules_with_method(version: str, result: int) -> str:
    migrate = "def migrate(old, _): return Game(old.gold * 100) if old.gold.bit_length() else old"
    return f"VERSION = {version!r}\n" + typed(f"gold: int = 17; def bit_length(self): return {result}", 1, migrate)


async def test_start_with_a_changed_method_and_an_unknown_order_is_refused(game: Game) -> None:
    await game.start(rules_with_method("f3a9c1", 1))
    with pytest.raises(lastgood.Incompatible, match="make migrate check from_version, which is 'f3a9c1'"):
        await game.start(rules_with_method("0b7e44", 2))
    await game.start(
        rules_with_method("0b7e44", 2).replace("old, _): return", "old, from_version): return from_version and")
    )
    await game.start(rules_with_method("f3a9c1", 1))  # the deploy is reverted
    assert (await game.room.load())["gold"] == 1700


async def test_reverted_deploy_starts_with_a_state_that_the_newer_one_created(game: Game) -> None:
    for version, result in ("v3", 2), ("v2", 1), ("v2", 1), ("v3", 2):
        await game.start(rules_with_method(version, result))
        assert (await game.room.load())["gold"] == 17


@pytest.mark.parametrize(("version", "is_refused"), [("v2", False), ("f3a9c1", True)])
async def test_swap_with_a_changed_method_needs_an_older_version(game: Game, version: str, is_refused: bool) -> None:
    async with game.host(rules_with_method("v3", 2)) as host:
        await game.swap(host, rules_with_method(version, 1), live=not is_refused)
        assert host.state.gold == 17
