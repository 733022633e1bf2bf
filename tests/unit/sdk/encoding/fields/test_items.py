"""Matching of list items between two versions of a state."""

import random

import pytest

from lastgood.encoding.fields.differences import diff_fields
from lastgood.encoding.fields.items import match_list_items


def seats(field: str, *values: object, chips: int) -> list:
    """None is a hole, and `...` an item without that field."""
    return [one and {"chips": chips} | ({} if one is ... else {field: one}) for one in values]


@pytest.mark.parametrize("field", ["id", "uuid", "name", "playerId", "nick"])
@pytest.mark.parametrize(
    ("old", "new", "places"),
    [
        (["ann", "bob", None], ["bob", "ann", None], [1, 0, 2]),
        ([None, "ann", "bob"], ["bob", None, "ann"], [2, 0, 1]),
        ([..., "ann", "bob"], [..., "bob", "ann"], [None, 2, 1]),
        (["ann", "bob", ...], [..., "ann", "bob"], [None, 0, 1]),
        (["ann", "bob", "cy"], [..., "ann", "bob"], [None, 0, 1]),
        (["ann", "bob", "bot", "bot"], ["bob", "ann", "bot", "bot"], [1, 0, None, None]),
        (["ann", "bob", "cy"], ["bob", "ann", "cy", "cy"], [1, 0, None, None]),
        (["cy", "cy", "ann", "bob"], ["cy", "bob", "ann"], [None, 3, 2]),
    ],
)
def test_empty_slots_and_missing_or_duplicate_ids_do_not_affect_other_items(
    field: str, old: list, new: list, places: list
) -> None:
    found = match_list_items(seats(field, *new, chips=-1), seats(field, *old, chips=5), "chips")
    assert found is not None and found.old_indexes == places
    assert found.unclear == {at for at, place in enumerate(places) if place is None}


@pytest.mark.parametrize(
    ("old", "new", "places"),
    [
        ([{"id": 1, "n": 1}], [{"n": 2}], [None]),  # a guest has taken the seat
        ([{"n": 1}], [{"id": 1, "n": 2}], [None]),
        ([{"name": "ann"}, {"name": "bob"}], [{"id": 1, "name": "bob"}, {"id": 2, "name": "ann"}], [1, 0]),
        ([{"id": 1}, {"name": "bot", "n": 1}], [{"name": "bot", "n": 2}, {"id": 1}], [1, 0]),
        ([{"id": 1, "as": "x"}, {"id": 2, "as": "y"}], [{"as": "x"}, {"id": 2, "as": "y"}], [None, 1]),
        ([{"aId": 1, "as": "x"}, {"aId": 2, "as": "y"}], [{"as": "x"}, {"aId": 2, "as": "y"}], [None, 1]),
        ([{"id": b"a"}, {"id": 0.5}], [{"id": 0.5}, {"id": b"a"}], [1, 0]),
        ([{"id": 1}, {"n": 1}, {"n": 2}], [{"n": 2}, {"n": 3}, {"id": 1}], [2, None, 0]),  # one has not changed
    ],
)
def test_items_without_ids_are_never_matched_by_position(old: list, new: list, places: list) -> None:
    found = match_list_items(new, old, "n")
    assert found is not None and found.old_indexes == places


@pytest.mark.parametrize("own", ["uid", "instanceId"])
def test_instance_id_takes_precedence_over_a_duplicated_id(own: str) -> None:
    old = [{"id": "potion", own: 1}, {"id": "potion", own: 2}, {"id": "sword", own: 3}]
    found = match_list_items([old[1] | {"n": 1}, old[0] | {"n": 1}, {"id": "sword", own: 4}], old)
    assert found is not None and found.old_indexes == [1, 0, None]


def test_lists_without_identifying_fields_are_not_matched() -> None:
    assert (
        match_list_items([{"turn": "yes"}, {"turn": "no"}, {"turn": "no"}], [{"turn": "no"}] * 2 + [{"turn": "yes"}])
        is None
    )
    assert match_list_items([1, None], [None, 1]) is None


def test_diff_of_a_list_with_empty_slots_reports_only_changed_items() -> None:
    def paths(old: list, new: list) -> list[str]:
        return [one.path for one in diff_fields(old, new, 9)[0]]

    ann, bob, guest = {"id": "ann", "n": 1}, {"id": "bob", "n": 1}, {"n": 1}
    assert paths([ann, bob, None, guest], [bob, ann | {"n": 2}, None, guest]) == ["/1/n"]
    assert paths([ann, None, guest], [ann, bob, {"n": 2}]) == ["/1", "/2/n"]
    assert paths([ann, bob], [None, bob]) == ["/0"]


def test_random_lists_match_one_to_one_and_differ_only_if_unequal() -> None:
    rng = random.Random(1)

    def item() -> object:
        fields = rng.sample(["id", "uid", "name", "teamId", "as", "n"], rng.randrange(4))
        return rng.choice([None, 7, *[{name: rng.choice([1, 2, "a", "b", None]) for name in sorted(fields)}] * 5])

    for _ in range(3_000):
        old = [item() for _ in range(rng.randrange(5))]
        new = [one if rng.random() < 0.7 else item() for one in rng.sample(old, len(old))]
        places = [place for place in getattr(match_list_items(new, old), "old_indexes", []) if place is not None]
        assert len(places) == len(set(places)), (old, new)
        assert bool(diff_fields(old, new, 1)[0]) is (old != new), (old, new)
