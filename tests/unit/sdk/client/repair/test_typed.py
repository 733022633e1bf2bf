"""A typed repair may put objects from the past in the place of those that a faulty deploy wrote."""

from copy import deepcopy
from dataclasses import dataclass, replace
from typing import Any
from unittest.mock import Mock

import pytest

from lastgood.client.repair.outcome import Leave
from lastgood.client.repair.saved import SavedState
from lastgood.client.repair.typed import TypedFunction
from lastgood.encoding.codecs.anything import pack_anything, unpack_anything


@dataclass
class Wallet:
    gold: int


@dataclass
class Item:
    id: int
    name: str


@dataclass
class Player:
    wallet: Wallet
    weapon: Item
    items: list[Item]


BEFORE = {"wallet": {"gold": 9}, "weapon": {"id": 1, "name": "bow"}, "items": [{"id": 2, "name": "cap"}]}
NOW = {
    "wallet": {"gold": 0, "gems": 5},
    "weapon": {"id": 7, "name": "junk", "rune": 1},
    "items": [{"id": 8, "name": "junk", "rune": 2}],
}


async def repair(function: Any, before: Any = BEFORE) -> Any:
    past, now = (SavedState(bytes(pack_anything(state))) for state in (before, NOW))
    history = Mock(space="p0", deleted=[], packed_steps=lambda: None)
    repaired = await TypedFunction(function, Player).repair(history, [past, now], now, has_plain_steps=False)
    return repaired and unpack_anything(repaired)


@pytest.mark.parametrize("take", [lambda value: value, deepcopy], ids=["same", "copy"])
@pytest.mark.parametrize("before", [BEFORE, BEFORE | {"items": [{"id": 2, "name": "cap", "color": "red"}]}])
async def test_past_items_replace_unrelated_ones_with_undeclared_fields(take: Any, before: Any) -> None:
    repaired = await repair(lambda record: replace(record["now"], items=take(record["before"].items)), before)
    assert repaired == NOW | {"items": before["items"]}


async def test_past_state_inherits_only_the_fields_of_the_same_objects() -> None:
    assert await repair(lambda record: record["before"]) == BEFORE | {"wallet": {"gold": 9, "gems": 5}}


async def test_new_stranger_skips_the_space_with_advice_for_a_repair() -> None:
    with pytest.raises(Leave, match=r"'rune'.*type=dict"):
        await repair(lambda record: replace(record["now"], weapon=Item(3, "axe")))
