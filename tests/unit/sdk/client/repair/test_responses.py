"""Values that a script or function has not touched stay exactly as they were, whatever its language does to JSON."""

import json
from datetime import UTC, datetime
from decimal import Decimal
from uuid import UUID

import pytest
from hypothesis import given
from hypothesis import strategies as st

from lastgood import Leave
from lastgood.client.repair.responses import ScriptResponse, restore_types
from lastgood.client.repair.saved import SavedState
from lastgood.encoding.codecs.anything import pack_json_text
from lastgood.encoding.codecs.plain import pack_plain
from lastgood.encoding.layout.small import content_from_json

NOON = datetime(2026, 12, 21, 12, tzinfo=UTC)
LONG = 2**60 + 1


def saved(value):
    return SavedState(bytes(pack_plain(value, "value", exact=True)))


def as_javascript(text):
    """Reads JSON as a language with one kind of number does, and sorts keys as Go does."""

    def number(digits):
        found = float(digits)
        return int(Decimal(repr(found))) if found.is_integer() and abs(found) < 1e21 else found

    return json.loads(text, parse_int=number, parse_float=number, object_pairs_hook=lambda pairs: dict(sorted(pairs)))


def answered(now, change, before=None, *, read=json.loads, step=None):
    """Returns the state after a script has called `change(now, before, step)`."""
    states = [saved(now), saved(now if before is None else before)]
    sent = [state.json for state in (*states, saved(step))]
    values = [*map(read, sent)]
    change(*values)
    answer = ScriptResponse(json.dumps(values[0]).encode(), [json.dumps(values[1]).encode()])
    return restore_types(answer, states, lambda: sent)


def exactly(value):
    """A text that differs for 1, 1.0 and True, and for another order of keys."""
    if isinstance(value, dict):
        return repr([(exactly(key), exactly(inner)) for key, inner in value.items()])
    if isinstance(value, list | tuple | set):
        texts = [*map(exactly, value)]
        return f"{type(value).__name__}{sorted(texts) if isinstance(value, set) else texts}"
    return repr(value)


SCALARS = st.one_of(
    st.none(),
    st.booleans(),
    st.integers(-3, 3),
    st.integers(-(2**70), 2**70),
    st.floats(),
    st.sampled_from(
        [1.0, -0.0, 1e17, "1.10", Decimal("1.10"), NOON, UUID(int=7), b"\xff\x00", "YWJj", {1, 2}, (1, b"x")]
    ),
    st.text(max_size=3),
)
VALUES = st.recursive(
    SCALARS,
    lambda inner: (
        st.lists(inner, max_size=4)
        | st.dictionaries(st.text(max_size=2), inner, max_size=4)
        | st.dictionaries(st.integers(0, 9), inner, max_size=4)
    ),
    max_leaves=12,
)


@pytest.mark.parametrize("read", [json.loads, as_javascript])
@given(rest=VALUES, items=st.lists(VALUES, max_size=3))
def test_changing_a_field_and_prepending_an_item_preserves_all_other_values(read, rest, items):
    def change(now, *_):
        now["gold"] -= 9
        now["inv"].insert(0, {"id": "new"})

    inv = [{"id": number, "of": item} for number, item in enumerate(items)]
    found = answered({"rest": rest, "gold": 10, "inv": inv}, change, read=read)
    assert exactly(found) == exactly({"rest": rest, "gold": 1, "inv": [{"id": "new"}, *inv]})


@pytest.mark.parametrize("read", [json.loads, as_javascript])
def test_values_copied_from_before_keep_their_original_types(read):
    sword = {"id": LONG, "won": NOON, "price": Decimal("1.10"), "weight": 2.0, "runes": {3: b"\xff"}, "at": (1, 2)}
    before = {"ann": {"inv": [sword], "since": NOON}, "bob": {"inv": []}}

    def change(now, before, _):
        now["ann"]["since"] = before["ann"]["since"]
        now["bob"]["inv"] += before["ann"]["inv"]

    found = answered({"ann": {"inv": []}, "bob": {"inv": []}}, change, before, read=read)
    assert exactly(found) == exactly({"ann": {"inv": [], "since": NOON}, "bob": {"inv": [sword]}})


def test_item_copied_from_a_step_keeps_its_long_id_and_gets_the_types_of_similar_items():
    def change(now, _, step):
        now["inv"] += step["inv"]

    known, other = {"id": 7, "won": NOON, "weight": 2.0}, {"id": LONG, "won": NOON.replace(hour=1), "weight": 3.0}
    found = answered({"inv": [known]}, change, read=as_javascript, step={"inv": [other]})
    assert exactly(found) == exactly({"inv": [known, other]})
    with pytest.raises(Leave, match=f"rounds numbers.*{LONG} or {LONG + 1}"):
        answered({"inv": []}, change, read=as_javascript, step={"inv": [{"id": LONG}, {"id": LONG + 1}]})


def test_changed_values_keep_their_types():
    def change(now, *_):
        now.update(speed=3, gold=4, price="2.50", at=[1, 5], seen=[1, 2, 3])
        now["players"]["8"] = "bob"

    old = {"speed": 2.5, "gold": 40, "price": Decimal(1), "at": (1.0, 2.0), "seen": {1}, "players": {7: "ann"}}
    new = {"speed": 3.0, "gold": 4, "price": Decimal("2.50"), "at": (1.0, 5.0), "seen": {1, 2, 3}}
    assert exactly(answered(old, change, read=as_javascript)) == exactly(new | {"players": {7: "ann", 8: "bob"}})


@pytest.mark.parametrize(("old", "new"), [(5.0, 5), (5, 5.0), (10**18 + 9, 10**18), (1, True), (0, False), (2, None)])
def test_script_that_distinguishes_two_values_can_change_one_into_the_other(old, new):
    found = answered({"turn": 1, "gold": old}, lambda now, *_: now.update(gold=new))
    assert exactly(found) == exactly({"turn": 1, "gold": new})


@pytest.mark.parametrize("read", [json.loads, as_javascript])
@pytest.mark.parametrize(
    ("before", "now", "response", "stored"),
    [
        (1999, 19.99, 1999, 1999),
        (4050, 60.49, 6049, 6049),
        (1999, 1999.0, 1999, 1999),
        (None, 19.99, 1999, 1999),
        (2.5, 7.5, 5, 5.0),
        (2.0, 0, 2.0, 2.0),
        ({1, 2}, [], [1, 2], {1, 2}),
        ({1, 2}, [3], [1, 2, 3], {1, 2, 3}),
        ([2, 1], {3}, [2, 1, 1], [2, 1, 1]),
        ({7: (1, 2)}, {"7": []}, {"7": [1, 2]}, {7: (1, 2)}),
        (Decimal("1.10"), "bad", "2.20", Decimal("2.20")),
    ],
)
def test_a_corrupted_type_does_not_override_the_repair(read, before, now, response, stored):
    def state(value):
        return {"turn": 1, "items": [{"id": "a", "field": value}]}

    def change(now, *_):
        now["items"][0]["field"] = read(json.dumps(response))

    assert exactly(answered(state(now), change, state(before), read=read)) == exactly(state(stored))


def test_an_untouched_field_keeps_a_type_that_has_changed_since_before():
    before, now = {"gold": 1, "x": 0, "speed": 1.0, "at": (1.0, 2)}, {"gold": 9, "x": 3.0, "speed": 1, "at": [3.0, 2]}
    repaired = answered(now, lambda now, *_: now.update(gold=1), before, read=as_javascript)
    assert exactly(repaired) == exactly(now | {"gold": 1})


def test_state_whose_keys_collide_in_json_is_skipped():
    with pytest.raises(Leave, match="keys 1 and '1'"):
        saved({"gold": 1, "items": [({1: "a", "1": "b"},)]}).check_fits_json()


POT, SHARE = "1234567890123456.78", "33.333333333333333333333333333"


def text(json):
    return SavedState(bytes(pack_json_text(json.encode())))


def repaired(now, before, answer, echoed):
    states = [text(now), text(before)]
    found = restore_types(ScriptResponse(answer.encode(), echoed), states, lambda: [state.json for state in states])
    return bytes(states[0].pack_value(found).payload).decode()


@pytest.mark.parametrize("read", [json.loads, as_javascript])
@pytest.mark.parametrize("is_function", [False, True])
def test_long_fractions_survive_code_that_rounds_them(read, is_function):
    now, before = f'{{"pot":{POT},"tiny":1e-400,"n":[1.0000000000000000001,19.90],"share":0.5}}', f'{{"share":{SHARE}}}'
    state = read(now)
    state |= {"share": read(before)["share"], "moved": state["pot"], "n": [*state["n"], 0.25]}
    right = f'{{"pot":{POT},"tiny":1e-400,"n":[1.0000000000000000001,19.90,0.25],"share":{SHARE},"moved":{POT}}}'
    assert repaired(now, before, json.dumps(state), None if is_function else []) == right


def test_a_script_with_decimals_changes_the_last_digit():
    answer = f'{{"pot":{POT[:-1]}9}}'
    assert repaired(f'{{"pot":{POT}}}', "{}", answer, []) == answer


def test_ambiguous_rounded_fraction_skips_the_space():
    with pytest.raises(Leave, match=f"may be {POT} or {POT[:-1]}9"):
        repaired("{}", f"[{POT},{POT[:-1]}9]", f'{{"pot":{float(POT)}}}', [])


@pytest.mark.parametrize("digits", [14, 15], ids=["Lua", "Perl"])
def test_floats_keep_the_digits_that_a_language_does_not_print(digits):
    def read(text):
        return json.loads(text, parse_float=lambda number: float(f"{float(number):.{digits}g}"))

    now = {"seen": 1700000000.1234567, "way": [{"x": 1 / 3}, {"x": 2 / 3}], "price": 0.1 + 0.2}
    new = answered(now, lambda now, *_: now.update(price=0.3), read=read)
    assert exactly(new) == exactly(now | {"price": 0.3})
    new = answered(now, lambda now, *_: now.update(seen=round(now["seen"], 5)))  # on purpose, with all digits
    assert new == now | {"seen": 1700000000.12346}


def test_digits_within_a_string_are_not_read_as_a_number():
    state = {"hosts": "[100.100.100.100.1]", "id": 0}
    repaired = answered(state, lambda now, before, step: now.update(id=step), read=as_javascript, step=[LONG])
    assert repaired == state | {"id": [LONG]}


def test_state_with_an_undecodable_payload_is_skipped():
    with pytest.raises(Leave, match="can't be read"):
        SavedState(content_from_json(b"{invalid")).check_fits_json()
