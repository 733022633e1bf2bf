"""A save removes a field that a validator passes on only if the model holds its value."""

from typing import Any

import pytest

pytest.importorskip("pydantic")
from pydantic import BaseModel, model_validator

import lastgood


class Player(BaseModel):
    gold: int = 0
    rank: int = 0

    @model_validator(mode="before")
    @classmethod
    def derive_rank(cls, fields: Any) -> Any:
        rules: dict[str, Any] = {
            "gems": lambda gems: int(gems > 100),
            "tier": lambda tier: int(tier == "gold"),
            "stats": lambda stats: stats["rank"],
            "stars": lambda stars: stars * 10,
            "rank_text": int,
        }
        for name in rules.keys() & fields.keys():
            return fields | {"rank": rules[name](fields[name])}
        return fields


@pytest.mark.parametrize(
    "undeclared", [{"gems": 500}, {"gems": 100}, {"gems": 5}, {"tier": "gold"}, {"stats": {"rank": 1, "wins": 9}}]
)
async def test_field_that_a_validator_only_reads_is_never_dropped(room: lastgood.Space, undeclared: Any) -> None:
    await room.save({"gold": 1, "rank": 0} | undeclared)
    player = await room.load(Player)
    player.gold = 2
    await room.save(player)
    player.rank = 7
    with pytest.raises(lastgood.Unsavable, match=f"{next(iter(undeclared))!r}.*Declare the field"):
        await room.save(player)
    assert (await room.load()).items() >= undeclared.items()


@pytest.mark.parametrize("undeclared", [{"stars": 2}, {"rank_text": "2"}, {"stats": {"rank": 1}}])
async def test_converted_field_is_dropped_once_the_model_has_another_value(
    room: lastgood.Space, undeclared: Any
) -> None:
    await room.save({"gold": 1, "chat": "hi"} | undeclared)
    player = await room.load(Player)
    player.rank = 7
    await room.save(player)
    assert await room.load() == {"gold": 1, "chat": "hi", "rank": 7}
