"""A reordered list, a new state and an unchanged `migrate` do not convert a state twice."""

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
    with pytest.raises(lastgood.Incompatible, match="dropped"):
        await game.room.change(Migrations([step]).apply)


# ---------------------------------------------------------------- a `migrate` that stays in the file


async def run_versions(game: Game, sources: list[str], *, at_swap: bool) -> Any:
    """Returns the gold after all versions have run."""
    async with game.host(sources[0]) as host:
        for source in sources[1:] * at_swap:
            assert not (await game.swap(host, source)).warnings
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
