"""A `change` with a newer codec leaves the old fields of a state to its migration."""

from dataclasses import make_dataclass, replace

import pytest

from lastgood import FixedCodec, Incompatible, JsonCodec, StructCodec, Unsavable, hotswap
from lastgood.encoding.codecs.anything import unpack_anything
from lastgood.encoding.preserving.edits import Edit, pack_states, trace_origins
from lastgood.hotswap.swap import start_from_saved

RULES = """
import dataclasses, lastgood

VERSION = "v2"

@dataclasses.dataclass
class Item:
    name: str
    count: int = 0

@dataclasses.dataclass
class Game:
    visits: int
    items: list[Item]
    cents: int = 0
    migrations_applied: int | None = None

CODEC = lastgood.%s(Game, version=2, renamed={"Item.count": "n"})

def tick(game):
    pass
"""
STEP = """
def to_cents(state):
    return state | {"cents": state.pop("coins") * 100 + state["items"][0]["n"]}

MIGRATIONS = lastgood.hotswap.Migrations([to_cents], strict=False)
"""
MIGRATE = """
def migrate(old, from_version):
    return Game(old.visits, [Item(item.name, item.n) for item in old.items], old.coins * 100 + old.items[0].n)
"""
OldItem = make_dataclass("Item", [("name", str), ("n", int)])
OldGame = make_dataclass("Game", [("visits", int), ("items", list[OldItem]), ("coins", int)])
OLD_STATE = OldGame(0, [OldItem("axe", 1)], 5)


def change(memento, codec, function, *, is_hosted=False):
    edit = Edit("room", codec)
    edit.has_lineage_note = is_hosted
    state = edit.unpack(memento)
    origins = trace_origins([edit], [state])
    function(state)
    return pack_states([edit], [state], origins)[0]


def load_rules(tmp_path, text):
    path = tmp_path / "rules.py"
    path.write_text(text)
    return hotswap.load(path)


def visit(game):
    game.visits += 1
    game.items[0] = replace(game.items[0], count=game.items[0].count + 1)


@pytest.mark.parametrize("codec_class", [StructCodec, JsonCodec])
@pytest.mark.parametrize("is_hosted", [False, True])
@pytest.mark.parametrize("migration", [STEP, MIGRATE], ids=["step", "migrate"])
def test_migration_reads_removed_and_renamed_fields_after_changes(tmp_path, codec_class, is_hosted, migration):
    text = RULES % codec_class.__name__ + migration
    if is_hosted and migration == MIGRATE:
        text = text.replace("    migrations_applied: int | None = None\n", "")
    rules = load_rules(tmp_path, text)
    old = codec_class(OldGame, version=1)
    saved = old.pack(OLD_STATE)
    for _ in range(2):
        saved = change(saved, rules.get("CODEC"), visit, is_hosted=is_hosted)
    game = start_from_saved(rules, None, saved, None).state
    assert (game.visits, game.cents, game.items[0].count) == (2, 503, 3)
    assert saved == old.pack(OldGame(2, [OldItem("axe", 3)], 5))


def test_change_that_the_migration_could_overwrite_or_fail_on_is_refused(tmp_path):
    rules = load_rules(tmp_path, RULES % "StructCodec" + STEP)
    stored = StructCodec(OldGame, version=1).pack(OLD_STATE)
    with pytest.raises(Unsavable, match="cannot change room/cents"):
        change(stored, rules.get("CODEC"), lambda game: setattr(game, "cents", 250))
    with pytest.raises(Unsavable, match="cannot add room/items/1"):
        change(stored, rules.get("CODEC"), lambda game: game.items.append(rules.get("Item")("bow")))


def test_codec_that_only_adds_fields_converts_the_state_of_a_host():
    old, new = (make_dataclass("Game", [(name, int, 0) for name in names]) for names in (["gold"], ["gold", "gems"]))
    stored = StructCodec(old, version=1).pack(old(5))
    saved = change(stored, StructCodec(new, version=2), lambda game: setattr(game, "gems", 1), is_hosted=True)
    assert (saved.version, unpack_anything(saved)) == (2, {"gold": 5, "gems": 1})


def test_newer_fixed_codec_does_not_erase_a_field_of_a_host():
    stored = FixedCodec({"hp": "u2", "coins": "u2"}, name="rows", version=1).pack([(1, 5)])
    new = FixedCodec({"hp": "u2"}, name="rows", version=2)
    with pytest.raises(Incompatible, match="'coins'"):
        change(stored, new, lambda rows: None, is_hosted=True)
    assert change(stored, new, lambda rows: None) == new.pack([(1,)])
