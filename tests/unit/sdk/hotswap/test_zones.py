"""A host keeps the zones of times through saves, restarts, swaps and migrations."""

from pathlib import Path

import pytest

import lastgood
from tests.unit.sdk.hotswap.games import Game

RULES = """
import dataclasses, datetime, zoneinfo, lastgood.hotswap
VERSION = {version}
@dataclasses.dataclass
class Farm:
    gold: int = 17
    harvest: datetime.datetime = datetime.datetime(2027, 3, 27, tzinfo=zoneinfo.ZoneInfo("Europe/Berlin"))
    migrations_applied: int | None = None
    {new_field}
CODEC = lastgood.{codec}(Farm, version={codec_version})
def new_state(): return Farm()
def tick(state): pass
def invariant(state): return state.harvest.tzinfo == zoneinfo.ZoneInfo("Europe/Berlin")
"""
MIGRATE = "def migrate(old, _): old.gold *= 100; return %s\n"
STEPS = "MIGRATIONS = lastgood.hotswap.Migrations([lambda state: state | {'gold': state['gold'] * %d}])\n"
MIGRATIONS = {
    "migrate": MIGRATE % "Farm(old.gold, old.harvest)",
    "step": STEPS % 100,
    "both": MIGRATE % "old" + STEPS % 1,
}


@pytest.mark.parametrize("codec", ["StructCodec", "JsonCodec"])
@pytest.mark.parametrize("migration", MIGRATIONS)
@pytest.mark.parametrize("at_swap", [False, True])
async def test_host_keeps_the_zone(
    tmp_path: Path, room: lastgood.Space, codec: str, migration: str, at_swap: bool
) -> None:
    def rules(version: int) -> str:
        new_field, code = ("rank: int = 0", MIGRATIONS[migration]) if version > 1 else ("", "")
        return RULES.format(version=version, codec=codec, codec_version=min(version, 2), new_field=new_field) + code

    game = Game(tmp_path, room)
    await game.start(rules(1))
    async with game.host(rules(1)) as host:
        if at_swap:
            await game.swap(host, rules(2))
    await room.change(lambda state: state.update(gold=state["gold"] * 2))
    for version in 2, 3:
        async with game.host(rules(version)) as host:
            assert (host.state.gold, str(host.state.harvest.tzinfo)) == (3400, "Europe/Berlin")
