"""A memento of another schema version is either read correctly, or rejected with the field and the versions."""

from dataclasses import field, make_dataclass
from typing import Any

import msgspec
import pydantic
import pytest

import lastgood
from lastgood.encoding.classes.renames import newest_codecs
from lastgood.encoding.codecs.anything import unpack_anything

CODECS = [lastgood.StructCodec, lastgood.JsonCodec]
pytestmark = pytest.mark.parametrize("make", CODECS)


def player(**fields: Any) -> Any:
    """A version of the class `Player`; a value (type, default) has a default."""
    rows = [(name, *kind) if isinstance(kind, tuple) else (name, kind) for name, kind in fields.items()]
    return make_dataclass("Player", rows)


OLD = player(name=str, health=int)


def carried(make: Any, old: Any, new: Any, state: Any, old_version: int = 1, **options: Any) -> Any:
    """`state`, saved by the old code and read by the new one."""
    return make(new, version=2, **options).unpack(make(old, version=old_version).pack(state))


def test_added_field_gets_its_default(make: Any) -> None:
    new = player(name=str, health=int, mana=(int, 50))
    assert carried(make, OLD, new, OLD("Ann", 7)) == new("Ann", 7, 50)


def test_added_field_without_default_is_incompatible(make: Any) -> None:
    new = player(name=str, health=int, mana=int)
    with pytest.raises(
        lastgood.Incompatible, match=r"missing required field `mana`.* version 1, but this code has version 2"
    ):
        carried(make, OLD, new, OLD("Ann", 7))


def test_removed_field_is_dropped(make: Any) -> None:
    new = player(name=str)
    assert carried(make, OLD, new, OLD("Ann", 7)) == new("Ann")


def test_renamed_field_is_read_from_its_old_name(make: Any) -> None:
    new = player(name=str, hp=int)
    assert carried(make, OLD, new, OLD("Ann", 7), renamed={"Player.hp": ("health", "life")}) == new("Ann", 7)
    with pytest.raises(lastgood.Incompatible, match="missing required field `hp`"):
        carried(make, OLD, new, OLD("Ann", 7))


def test_renames_apply_in_nested_containers(make: Any) -> None:
    new = player(name=str, hp=int)
    shapes: list[tuple[Any, Any, Any]] = [
        (list[OLD], list[new], lambda one: [one, one]),
        (dict[str, OLD], dict[str, new], lambda one: {"a": one}),
        (tuple[int, OLD], tuple[int, new], lambda one: (1, one)),
        (tuple[OLD, ...], tuple[new, ...], lambda one: (one, one)),
        (list[OLD | None], list[new | None], lambda one: [None, one]),
        (dict[int, list[OLD] | int], dict[int, list[new] | int], lambda one: {1: 2, 3: [one]}),
    ]
    for old_kind, new_kind, build in shapes:
        saved = make(old_kind, name="all", version=1).pack(build(OLD("Ann", 7)))
        read = make(new_kind, name="all", version=2, renamed={"Player.hp": "health"}).unpack(saved)
        assert read == build(new("Ann", 7))


def test_renames_apply_in_tagged_structs(make: Any) -> None:
    sword = msgspec.defstruct("Sword", [("power", int)], tag=True)
    shield = msgspec.defstruct("Shield", [("power", int)], tag=True)
    new = msgspec.defstruct("Sword", [("force", int)], tag=True)
    saved = make(list[sword | shield], name="items", version=1).pack([sword(3), shield(4)])
    read = make(list[new | shield], name="items", version=2, renamed={"Sword.force": "power"}).unpack(saved)
    assert read == [new(3), shield(4)]


def test_new_field_name_takes_precedence_over_old(make: Any) -> None:
    both = player(name=str, health=int, hp=int)
    new = player(name=str, hp=int)
    assert carried(make, both, new, both("Ann", 7, 8), renamed={"Player.hp": "health"}) == new("Ann", 8)


def test_newer_version_may_reuse_an_old_name(make: Any, caplog: pytest.LogCaptureFixture) -> None:
    second, third = player(hp=int), player(hp=int, health=str)
    saved = make(third, version=3).pack(third(7, "poisoned"))
    assert make(second, version=2, renamed={"Player.hp": "health"}).unpack(saved) == second(7)
    assert caplog.messages == []


@pytest.mark.parametrize("wrap", [lambda one: one, lambda one: {"a": [None, one]}, lambda one: (1, one)])
def test_older_code_reads_a_renamed_field_with_the_reverse_rename(make: Any, wrap: Any) -> None:
    def codec(cls: Any, version: int, **options: Any) -> Any:
        kind = {dict: dict[str, list[cls | None]], tuple: tuple[int, cls]}.get(type(wrap(None)), cls)
        return make(kind, name="player", version=version, **options)

    old, new = player(banned=(bool, False)), player(blocked=(bool, False))
    save = codec(new, 2, renamed={"Player.blocked": "banned"}, readable_from=1).pack
    assert codec(old, 1, renamed={"Player.banned": "blocked"}).unpack(save(wrap(new(True)))) == wrap(old(True))


DEFAULTS_AND_VALUES = [(int, 5, 3), (bool, False, True), (str | None, None, "Dr")]


@pytest.mark.parametrize(("old_version", "options"), [(1, {}), (4, {"readable_from": 5})])
@pytest.mark.parametrize(("kind", "default", "value"), DEFAULTS_AND_VALUES)
def test_reverted_code_never_loads_the_default_of_a_renamed_field(make, kind, default, value, old_version, options):
    old, new = player(banned=(kind, default)), player(blocked=(kind, default))
    codec = make(list[new], version=old_version + 1, renamed={"Player.blocked": "banned"}, **options)
    saved, next_version = codec.pack([new(value)]), old_version + 2
    with pytest.raises(lastgood.Incompatible, match=f"version={next_version} and readable_from={next_version}"):
        make(list[old], version=old_version).unpack(saved)
    with pytest.raises(lastgood.Incompatible, match=r"lacks Player\.banned"):
        unpack_anything(saved, list[old])
    advised = make(list[old], version=next_version, readable_from=next_version, renamed={"Player.banned": "blocked"})
    assert advised.unpack(saved) == [old(value)]


def test_rename_of_an_unknown_version_is_refused(make):
    with pytest.raises(ValueError, match="readable_from=3 if this version renames a field"):
        make(player(hp=int), version=3, renamed={"Player.hp": "health"})


def test_deploy_after_a_rename_can_be_reverted(make):
    renamed = {"Player.hp": "health"}
    second, third = player(hp=int, lives=(int, 3)), player(hp=int, xp=int)
    saved = make(third, version=3, renamed=renamed, readable_from=2).pack(third(7, 900))
    assert make(second, version=2, renamed=renamed).unpack(saved) == second(7)


def test_class_with_another_name_is_a_view_of_a_state_with_renamed_fields(make):
    new, view = player(hp=int), make_dataclass("Wallet", [("gems", int, 0)])
    assert unpack_anything(make(new, version=2, renamed={"Player.hp": "health"}).pack(new(7)), view) == view(0)


@pytest.mark.parametrize(("kind", "default", "value"), DEFAULTS_AND_VALUES)
def test_field_may_be_removed_while_another_of_its_type_is_added(
    make: Any, kind: Any, default: Any, value: Any
) -> None:
    reader, writer = player(name=str, missing=(kind, default)), player(name=str, undeclared=kind)
    saved = make(writer, version=2).pack(writer("Ann", value))
    assert make(reader, version=1).unpack(saved) == unpack_anything(saved, reader) == reader("Ann", default)


def test_widened_type_is_converted(make: Any) -> None:
    new = player(name=(str | None), health=float)
    assert carried(make, OLD, new, OLD("Ann", 7)) == new("Ann", 7.0)


def test_changed_type_is_incompatible(make: Any) -> None:
    new = player(name=str, health=str)
    with pytest.raises(lastgood.Incompatible) as refused:
        carried(make, OLD, new, OLD("Ann", 7))
    assert str(refused.value) == (
        "Expected `str`, got `int` - at `player.health`: the memento has version 1, but this code has version 2"
    )


def test_older_code_reads_a_newer_memento(make: Any) -> None:
    new = player(name=str, health=int, mana=(int, 50))
    saved = make(new, version=2).pack(new("Ann", 7, 60))
    assert make(OLD, version=1).unpack(saved) == OLD("Ann", 7)


def test_readable_from_rejects_older_code(make: Any) -> None:
    """A field that the old code does not know may be lost there; only the new code can know whether that is bad."""
    new = player(name=str, hp=(int, 100))
    saved = make(new, version=3, readable_from=2).pack(new("Ann", 7))
    with pytest.raises(
        lastgood.Incompatible, match="version 3, to be read by version 2 or newer; this code has version 1"
    ):
        make(player(name=str, health=(int, 100)), version=1).unpack(saved)
    assert make(new, version=2).unpack(saved) == new("Ann", 7)


def test_reads_from_rejects_older_mementos(make: Any) -> None:
    with pytest.raises(
        lastgood.Incompatible, match="has version 1, but version 2 of this code reads only version 2 and later"
    ):
        carried(make, OLD, OLD, OLD("Ann", 7), reads_from=2)


def test_same_version_with_different_fields_is_incompatible(make: Any) -> None:
    new = player(name=str, health=int, mana=(int, 50))
    saved = make(OLD, version=2).pack(OLD("Ann", 7))
    with pytest.raises(lastgood.Incompatible, match="both have version 2, but their fields differ"):
        make(new, version=2).unpack(saved)


def test_different_schema_name_or_codec_is_incompatible(make: Any) -> None:
    saved = make(OLD, version=1).pack(OLD("Ann", 7))
    with pytest.raises(lastgood.Incompatible, match=r"a memento of 'player' .* reads 'npc'"):
        make(OLD, name="npc", version=1).unpack(saved)
    other = CODECS[1 - CODECS.index(make)]
    with pytest.raises(lastgood.Incompatible, match=r"struct|json"):
        other(OLD, version=1).unpack(saved)


def test_fingerprint_depends_only_on_fields(make: Any) -> None:
    def mark(kind: Any) -> str:
        return make(kind, name="p", version=1)._fingerprint.hex()

    one = mark(player(a=int, b=(list[str], field(default_factory=list))))
    assert one == mark(player(a=int, b=(list[str], field(default_factory=lambda: ["x"]))))
    assert one == mark(make_dataclass("Other", [("a", int), ("b", list[str], field(default_factory=list))]))
    assert one == mark(msgspec.defstruct("S", [("a", int), ("b", list[str], [])]))
    different = [
        player(a=int),
        player(a=int, b=list[str]),
        player(a=int, c=(list[str], field(default_factory=list))),
        player(a=float, b=(list[str], field(default_factory=list))),
        player(a=int, b=(list[int], field(default_factory=list))),
        player(a=int, b=(set[str], field(default_factory=set))),
        player(a=(int | None), b=(list[str], field(default_factory=list))),
    ]
    assert len({one, *map(mark, different)}) == 8
    # The same in every process and release, or old mementos of the same version are refused.
    assert one == "b85678306390de59838e41b75194c32c"


def test_failed_restore_leaves_state_unchanged(make: Any) -> None:
    class Scores:
        codec = make(dict[str, int], name="scores", version=2, reads_from=2)

        def __init__(self) -> None:
            self.by_name = {"ann": 1}

        def restore(self, memento: lastgood.Memento) -> None:
            self.by_name = self.codec.unpack(memento)

    scores = Scores()
    old = make(dict[str, int], name="scores", version=1).pack({"bob": 2})
    with pytest.raises(lastgood.Incompatible):
        scores.restore(old)
    assert scores.by_name == {"ann": 1}


@pytest.mark.parametrize("around", ["alone", "list", "dict", "optional", "field"])
def test_a_field_that_came_from_its_default_is_saved(make: Any, around: str) -> None:
    def kind(*more: Any) -> Any:
        inner: Any = make_dataclass("Player", [("gold", int), *more], frozen=True)
        kinds = {"list": list[inner], "dict": dict[str, tuple[int, inner]], "optional": list[inner | None]}
        return {**kinds, "alone": inner, "field": make_dataclass("Game", [("ann", inner)])}[around]

    def state(ann: Any) -> Any:
        states = {"list": [ann], "dict": {"ann": (1, ann)}, "optional": [None, ann]}
        return {**states, "alone": ann, "field": {"ann": ann}}[around]

    kinds = [kind(), kind(("lives", int, 3)), kind(("lives", int, 5))]
    one, two, three = (make(each, name="game", version=at) for at, each in enumerate(kinds, 1))
    loaded = two.unpack(one.pack(msgspec.convert(state({"gold": 17}), kinds[0])))
    assert msgspec.to_builtins(three.unpack(two.pack(loaded))) == state({"gold": 17, "lives": 3})


def test_class_is_a_version_of_the_schema_whose_name_differs_in_case(make):
    old, new = player(banned=(bool, False)), player(blocked=bool)
    saved = make(new, name="Player", version=2, renamed={"Player.blocked": "banned"}).pack(new(True))
    with pytest.raises(lastgood.Incompatible, match=r"lacks Player\.banned"):
        unpack_anything(saved, old)


class PlayerOut(pydantic.BaseModel):
    banned: bool = False


class EitherName(pydantic.BaseModel):
    banned: bool = pydantic.Field(False, validation_alias=pydantic.AliasChoices("banned", "blocked"))


@pytest.mark.parametrize(
    "view", [PlayerOut, pydantic.RootModel[PlayerOut], make_dataclass("Summary", [("banned", bool, False)])]
)
def test_view_in_a_reverted_deploy_never_loads_the_default_of_a_renamed_field(make, view):
    new = player(blocked=bool, games=int)
    saved = make(list[new], name="roster", version=2, renamed={"Player.blocked": "banned"}).pack([new(True, 7)])
    del newest_codecs["roster"]  # the older deploy is another process
    make(list[player(banned=bool)], name="roster", version=1)
    with pytest.raises(lastgood.Incompatible, match=r"lacks \w+\.banned"):
        unpack_anything(saved, list[view])
    assert unpack_anything(saved, list[EitherName])[0].banned
    make(list[player(banned=bool)], name="roster", version=3, readable_from=3, renamed={"Player.banned": "blocked"})
    with pytest.raises(lastgood.Incompatible, match="read it with the codec that has renamed="):
        unpack_anything(saved, list[view])


def test_model_with_the_name_of_the_schema_never_loads_the_default_of_a_renamed_field(make):
    new = player(blocked=bool)
    saved = make(new, version=2, renamed={"Player.blocked": "banned"}).pack(new(True))
    with pytest.raises(lastgood.Incompatible, match=r"lacks Player\.banned"):
        unpack_anything(saved, pydantic.create_model("Player", banned=(bool, False)))
    assert unpack_anything(saved, pydantic.create_model("Player", blocked=(bool, False))).blocked


@pytest.mark.parametrize(
    "view", [PlayerOut, pydantic.RootModel[PlayerOut], make_dataclass("Summary", [("banned", bool, False)])]
)
def test_view_with_an_old_name_never_loads_the_default_beside_the_codec_that_renamed_it(make, view):
    new = player(blocked=bool, games=int)
    saved = make(list[new], name="squad", version=2, renamed={"Player.blocked": "banned"}).pack([new(True, 7)])
    with pytest.raises(lastgood.Incompatible, match=r"lacks \w+\.banned"):
        unpack_anything(saved, list[view])
    assert unpack_anything(saved, list[EitherName])[0].banned
    assert unpack_anything(saved, list[make_dataclass("Record", [("games", int), ("wins", int, 0)])])[0].games == 7
