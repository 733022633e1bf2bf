"""An undo restores what the repair changed, preserves later changes, and skips the space if the two conflict."""

from datetime import UTC, datetime
from decimal import Decimal
from zoneinfo import ZoneInfo

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lastgood import Leave
from lastgood.client.repair.undo import undo_change
from lastgood.encoding import exact

NOON = datetime(2027, 1, 5, 12, tzinfo=ZoneInfo("Europe/Berlin"))
TEN = Decimal(10)
RESCALED = Decimal("10.00")


def items(ids, **more):
    return [{"id": one, **more} for one in ids]


@pytest.mark.parametrize(
    ("old", "new", "now", "right"),
    [
        ({"a": 1, "b": 1}, {"a": 2, "b": 1}, {"a": 2, "b": 5, "c": 1}, {"a": 1, "b": 5, "c": 1}),
        ({"a": 1, "b": 1}, {"b": 1, "c": 1}, {"b": 2, "c": 1}, {"a": 1, "b": 2}),
        (items("a"), items("ab"), items("cb"), items("c")),
        (items("abc"), items("ac"), items("xacy"), items("xabcy")),
        (items("ab"), [], items("c"), items("abc")),
        (items("aa"), items("a"), items("ab"), items("aab")),
        (items("ba"), items("ab"), items("abc"), items("bac")),
        (items("a", hp=1), items("a", hp=2), [None, *items("a", hp=2, x=1)], [None, *items("a", hp=1, x=1)]),
        (["axe"], ["axe", "sword"], ["sword", "ring", "bow"], ["ring", "bow"]),
        ([1, 2, 3], [1, 9, 3], [9, 9, 3], [9, 2, 3]),
        ((1, 2), (1, 3), (5, 3), (5, 2)),
        ({1, 2}, {2, 3}, {3, 4}, {1, 4}),
        # A program that saves an equal value has not changed the field again.
        ({"a": 3, "b": TEN}, {"a": TEN, "b": TEN}, {"a": RESCALED, "b": RESCALED}, {"a": 3, "b": RESCALED}),
        ({"at": None}, {"at": NOON}, {"at": NOON.astimezone(UTC)}, {"at": None}),
        ([TEN, 3], [TEN], [RESCALED], [TEN, 3]),
        ([3, TEN, 1], [TEN, TEN, 1], [RESCALED, TEN, 2], [3, TEN, 2]),
        # A repair that changed only the digits does not conflict with later changes.
        ({"a": TEN, "b": TEN}, {"a": RESCALED, "b": RESCALED}, {"a": 7, "b": RESCALED}, {"a": 7, "b": TEN}),
        (items("ab", hp=TEN), items("ab", hp=RESCALED), items("b", hp=RESCALED), items("b", hp=TEN)),
    ],
)
def test_later_changes_are_preserved(old, new, now, right):
    assert repr(undo_change(old, new, now, [])) == repr(right)


@pytest.mark.parametrize(
    ("old", "new", "now", "why"),
    [
        ({"ann": {"gold": 9}}, {"ann": {"gold": 1}}, {"ann": {"gold": 2}}, "ann/gold has changed.*--add"),
        ({"ann": {"gold": 9}}, {"ann": {"gold": 1}}, {}, "ann has changed"),
        ({"a": False}, {"a": True}, {"a": 1}, "a has changed"),
        (items("a"), items("ab"), items("ac"), "gone"),
        (items("a"), items("ab", hp=1), items("ab", hp=2), "has changed"),
        (items("ab"), items("a"), items("acb"), "is back"),
        (items("abc"), items("cab"), items("bcad"), "another order"),
    ],
)
def test_field_that_has_changed_again_skips_the_space(old, new, now, why):
    with pytest.raises(Leave, match=why):
        undo_change(old, new, now, [("bob", "gold")])


@pytest.mark.parametrize(("old", "new", "now", "right"), [(90, 9, 12, 93), (2**70, 1, 2, 2**70 + 1), (1.5, 1, 2, 2.5)])
def test_delta_of_the_repair_is_subtracted_from_a_counter(old, new, now, right):
    for kind in (lambda one: one, Decimal):
        states = [{"players": items("a", gold=kind(gold))} for gold in (old, new, now)]
        assert undo_change(*states, [("players", "*", "gold")]) == {"players": items("a", gold=kind(right))}


@given(st.lists(st.sampled_from(["stays", "added", "removed", "found", "used"]), max_size=9))
def test_undo_of_list_changes_matches_a_model(fates):
    def having(*some):
        return items(at for at, fate in enumerate(fates) if fate in some)

    found = undo_change(
        having("stays", "removed", "used"), having("stays", "added", "used"), having("stays", "added", "found"), []
    )
    assert sorted(found, key=lambda item: item["id"]) == having("stays", "removed", "found")


@pytest.mark.parametrize(
    ("numbers", "right"),
    [("[1234567890123456.78,0.01,5.02]", "1234567890123461.79"), ("[0.3,0.1,0.1000]", "0.3"), ("[3,2.0,7]", "8.0")],
)
def test_counter_is_not_rounded(numbers, right):
    assert undo_change(*exact.decode(numbers), [()]) == exact.decode(right)


@pytest.mark.parametrize("numbers", ["[1e-99999,1,2]", "[1e308,-1e308,0.5]"])
def test_unrepresentable_counter_skips_the_space(numbers):
    with pytest.raises(Leave, match="the sum"):
        undo_change(*exact.decode(numbers), [()])


COUNTERS = [("*",), ("*", "gold"), ("*", "1")]
PLAYERS = {
    "numbers": lambda rank, number, gold: gold,
    "maps": lambda rank, number, gold: {"gold": gold},
    "ranked": lambda rank, number, gold: {"rank": rank + 1, "leads": rank == 0, "gold": gold},
    "levels": lambda rank, number, gold: {"level": 7 + number, "gold": gold},
    "rows": lambda rank, number, gold: [f"player {number}", gold],
}


@pytest.mark.parametrize("shape", PLAYERS)
@pytest.mark.parametrize(
    "golds",
    [
        [(900, 50), (90, 50), (90, 120)],
        [(900, 50), (90, 50), (95, 120)],
        [(900, 50), (50, 50), (20, 50)],
        [(900, 50), (10, 50), (10, 55)],
    ],
    ids=["overtaken", "both earn", "tied", "sorted by the repair"],
)
def test_a_sorted_list_without_ids_is_skipped(shape, golds):
    rankings = [sorted(enumerate(version), key=lambda player: -player[1]) for version in golds]
    lists = [[PLAYERS[shape](rank, *player) for rank, player in enumerate(ranking)] for ranking in rankings]
    with pytest.raises(Leave):
        undo_change(*lists, COUNTERS)


@pytest.mark.parametrize(
    ("shape", "golds"),
    [
        ("maps", [(900, 50), (90, 50), (95, 50), (905, 50)]),
        ("numbers", [(190, 150), (90, 50), (120, 95), (220, 195)]),
        ("levels", [(900, 50), (90, 50), (95, 120), (905, 120)]),
        ("rows", [(900, 50), (90, 50), (95, 120), (905, 120)]),
    ],
)
def test_items_without_ids_are_undone_if_they_cannot_be_confused(shape, golds):
    *lists, expected = [[PLAYERS[shape](0, *player) for player in enumerate(version)] for version in golds]
    assert undo_change(*lists, COUNTERS) == expected


def test_counter_can_be_a_decimal_that_a_class_stores_as_text():
    old, new, now = ({"balance": amount} for amount in ("5.00", "8.50", "9.50"))
    assert undo_change(old, new, now, [("balance",)]) == {"balance": "6.00"}
    with pytest.raises(Leave, match="specify it with --add"):
        undo_change(old, new, now, [])
    with pytest.raises(Leave, match=r"since the repair$"):
        undo_change(old, new, {"balance": "none"}, [("balance",)])
