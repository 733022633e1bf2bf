"""Parsing and evaluation of conditions, and the errors for invalid ones."""

import operator
import random
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from zoneinfo import ZoneInfo

import pytest

from lastgood_server.cluster.sandbox.where import ConditionError, is_query, parse

SIGNS = {"<": operator.lt, "<=": operator.le, "==": operator.eq, "!=": operator.ne, ">=": operator.ge, ">": operator.gt}


def draw(rng: random.Random, names: list[str], depth: int = 0):
    """A condition as text, and as a function that gives None where a field is missing."""
    if depth < 3 and rng.random() < 0.5:
        word, terms = rng.choice(["and", "or"]), [draw(rng, names, depth + 1) for _ in range(rng.choice([2, 3]))]

        def both(state):
            found = [judge(state) for _, judge in terms]
            if word == "or":
                return True if any(found) else None if None in found else False
            return False if False in found else None if None in found else True

        return "(" + f" {word} ".join(text for text, _ in terms) + ")", both
    name, sign, value = rng.choice(names), rng.choice(list(SIGNS)), rng.randrange(-2, 3)
    return (
        f"{name}{rng.choice(['', ' '])}{sign} {value}",
        lambda state: SIGNS[sign](state[name], value) if name in state else None,
    )


@pytest.mark.parametrize("seed", range(50))
def test_random_conditions_match_evaluation_in_python(seed: int) -> None:
    rng = random.Random(seed)
    for _ in range(100):
        text, judge = draw(rng, ["gold", "level", "hp"])
        state = {name: rng.randrange(-3, 4) for name in ("gold", "level", "hp") if rng.random() < 0.8}
        found = judge(state)
        assert parse(text).judge(state) == ({} if found is None else {(): found}), (text, state)
        each = text
        for name in ("gold", "level", "hp"):
            each = each.replace(name, f"players/*/{name}")
        players = {number: {name: rng.randrange(-3, 4) for name in ("gold", "level", "hp")} for number in range(4)}
        wanted = {number: judge(player) for number, player in players.items()}
        assert {key: bad for (key,), bad in parse(each).judge({"players": players}).items()} == wanted


@pytest.mark.parametrize(
    ("text", "state", "wanted"),
    [
        ("gold < 0", {"gold": None}, None),
        ("gold < 0", {"gold": "-3"}, True),
        ("gold < 0", {"gold": "-3 coins"}, None),
        ('gold < "5.00"', {"gold": 4}, True),
        ("gold == null", {"gold": None}, True),
        ("open == true", {"open": 1}, False),
        ("open = true", {"open": True}, True),
        ("open > 0", {"open": True}, None),
        ("state == broken", {"state": "broken"}, True),
        ("state == 'half broken'", {"state": "half broken"}, True),
        ('"my room/gold" < 0', {"my room": {"gold": -1}}, True),
        ("items/1 > 5", {"items": [1, 9]}, True),
        ("/a~1b < 0", {"a/b": -1}, True),
        ("at < 2026-01-01", {"at": datetime(2025, 5, 5, tzinfo=UTC)}, True),
        ("gold == NaN", {"gold": "NaN"}, True),
        ("größe > 1.5", {"größe": 2}, True),
        ("a < 1", [], None),
        ("gold <> 1e3 AND gold <> 5", {"gold": 1000}, False),
        ("gold != NULL", {"gold": None}, False),
        ("gold < true", {"gold": 0}, None),
        ("gold < 0", {"gold": "-Infinity"}, True),
        ("gold < 0", {"gold": Decimal("-0.5")}, True),
        ("gold != 0.1", {"gold": Decimal("0.10")}, False),
        ("version != 2.3", {"version": "2.3"}, None),
        ('gold != "17"', {"gold": 17}, None),
        ("gold != 17", {"gold": "junk"}, True),
        ("version = 2.3.1", {"version": "2.3.1"}, True),
        ("turn = ann", {"turn": "ann", "ann": 3}, True),
    ],
)
def test_comparisons_give_the_expected_verdict_for_each_value_type(
    text: str, state: object, wanted: bool | None
) -> None:
    assert parse(text).judge(state).get(()) is wanted


BERLIN = ZoneInfo("Europe/Berlin")


@pytest.mark.parametrize(
    ("stored", "comparison", "expected"),
    [
        (Decimal("45.00"), '< "5.00"', False),
        (Decimal("120"), '> "5e0"', True),
        (Decimal("-2"), '< "-1"', True),
        (Decimal("1.50"), '!= "1.5"', False),
        (Decimal("-Infinity"), '< "-1"', True),
        (Decimal("NaN"), '> "5"', None),
        (Decimal("sNaN"), '= "5"', False),
        (Decimal("NaN"), '= "NaN"', True),
        (Decimal("45.00"), '< "5,00"', None),
        (Decimal("45.00"), '< "5e99999999999999999999"', None),
        (Decimal("45.00"), '!= "junk"', True),
        (datetime(2027, 1, 1, 12, 30, tzinfo=BERLIN), '< "2027-01-01T12:00:00Z"', True),
        (datetime(2027, 1, 1, 12, 30, tzinfo=BERLIN), "< 2027-01-01T12:00:00z", True),
        (datetime(2027, 1, 1, 12, 30, tzinfo=BERLIN), '> "2027-01-01 13:00"', False),
        (datetime(2027, 1, 1, 12, 30, tzinfo=BERLIN), "< 2027-02", True),
        (datetime(2026, 10, 25, 2, 30, fold=1, tzinfo=BERLIN), '= "2026-10-25T01:30Z"', True),
        (datetime(2027, 1, 1, 0, 0, 0, 500_000, tzinfo=UTC), '< "2027-01-01T00:00:00Z"', False),
        (datetime(2027, 1, 1, 11), '< "2027-01-01 12:00Z"', True),
        (date(2027, 1, 1), '< "2027-01-01T00:00:00Z"', False),
        (datetime(2027, 1, 1, 11), "< '2028'", True),
        (datetime(2027, 1, 1, 11), '< "last week"', None),
        (datetime(2027, 1, 1, 11), '> "14:05"', None),
        (date(2027, 1, 1), "< yesterday", None),
        (time(9), '< "now"', None),
        (time(9), '= "09:00"', True),
        (timedelta(seconds=900), '< "PT1000S"', True),
        (timedelta(seconds=900), '< "soon"', None),
    ],
)
def test_stored_decimals_and_times_are_compared_by_value(
    stored: object, comparison: str, expected: bool | None
) -> None:
    condition = parse(f"a {comparison}")
    assert condition.judge({"a": stored}).get(()) is expected
    assert condition.judge_strictly({"a": stored}) is expected


@pytest.mark.parametrize(
    ("stored", "comparison", "expected"),
    [
        ("45.00", '< "5.00"', False),
        ("4.50", '< "10.00"', True),
        ("45.00", '> "5"', True),
        ("45", "> 5", True),
        ("5.0", '< "5.00"', False),
        ("-5", '< "-3"', True),
        ("45", '> "5"', None),
        ("45", '> "40"', True),
        ("+33123456789", '>= "+49"', None),
        ("12345e78", '< "80000000"', None),
        ("12345678", '< "8abc"', True),
        ("20261231", '< "202701"', None),
        ("45 gold", '< "5.00"', True),
        ("2.10", '!= "2.1"', True),
        ("2027-01-05 18:00:00", '< "2027-01-05T09:00:00"', False),
        ("2027-01-05T08:00:00", '> "2027-01-05 12:30"', False),
        ("2027-01-01T11:00:00-05:00", '< "2027-01-01T12:00:00Z"', False),
        ("2027-01-01T11:00:00+01:00", '< "2027-01-01T12:00:00Z"', True),
        ("2027-01-01T11:00:00-05:00", '< "2027-01-01T12:00:00"', True),
        ("2027-01-01T11:00:00Z", '< "last week"', None),
        ("2027-01-05T08:00:00", '> "2027-01-05 9:00"', None),
        ("never", '> "2027-01-05"', None),
        ("", '< "2027-01-05"', None),
        ("2027-01-01", '< "20270101"', False),
        ("20261231", '< "2027-01-01"', True),
        ("20270105-0099", '> "20270105-0001"', True),
        ("2027-01-01", '< "2027-02"', True),
        ("2027-01", '< "2027-02"', True),
        ("2027-01-01", '> ""', True),
        ("23:00", '< "24:00"', True),
        ("9:00", '< "10:00"', None),
        ("ann", '< "bob"', True),
        ("NaN", '> "5"', None),
        ("sNaN", "!= true", True),
    ],
)
def test_text_is_ordered_by_the_value_that_it_spells(stored: str, comparison: str, expected: bool | None) -> None:
    condition = parse(f"a {comparison}")
    assert condition.judge({"a": stored}).get(()) is expected
    assert condition.judge_strictly({"a": stored}) is expected


@pytest.mark.parametrize(
    ("stored", "text", "verdict", "strict_verdict"),
    [
        ("true", "a != true", True, None),
        ("False", "a = false", False, None),
        (1, "a != true", True, None),
        (Decimal("0.0"), "a != false", True, None),
        (True, 'a != "1"', True, None),
        (False, "a != 0.0", True, None),
        ("false", "a != true", True, True),
        (2, "a != true", True, True),
        (True, "a = true", True, True),
        (datetime(2027, 1, 1, tzinfo=UTC), "a != false", True, True),
        ("true", "a != true or a = 'true'", True, True),
        ("true", "a != true and a = 'x'", False, False),
        ([True, "true"], "a/* != true", True, None),
        ([False, "true"], "a/* != true", True, True),
        ([{"b": True}, {}], "a/*/b != true", False, False),
        ([0, 0], "a/* != 0", False, False),
        ([], "a/* != 0", None, None),
    ],
)
def test_deletion_does_not_decide_by_the_spelling_of_a_boolean(
    stored: object, text: str, verdict: bool | None, strict_verdict: bool | None
) -> None:
    assert max(parse(text).judge({"a": stored}).values(), default=None) is verdict
    assert parse(text).judge_strictly({"a": stored}) is strict_verdict


@pytest.mark.parametrize(
    ("text", "told"),
    [
        ("", "character 1, where it ends"),
        ("gold", "character 5, where it ends"),
        ("gold <", "character 7, where it ends"),
        ("gold < 0 gems < 0", "character 10, where there is 'gems'"),
        ("(gold < 0", "')' is expected"),
        ("gold ~ 3", "character 6, where there is '~'"),
        ("a/*/x < 1 or b/*/x < 1", "the same collection"),
        ("gold != 1,000", "a number as in JSON"),
        ('seen < "30d ago"', "a time such as"),
        ("gold > .5", "a number as in JSON"),
        ("(" * 250 + "gold < 0" + ")" * 250, "more than 64 levels"),
        ("region in [1, 2]", "a list such as"),
        ("region in (eu us)", "',' or ')' is expected at character 15"),
        ("region in (eu", "character 14, where it ends"),
        ("region in (,)", "a value"),
        ("region in ((1))", "a value"),
        ("gold in (1,000)", "a number as in JSON"),
        ("region not in (eu)", "where there is 'not'"),
        ("a/*/x in () or b/*/x < 1", "the same collection"),
        (f"a in ({'1,' * 250}) or b in ({'1,' * 251})", "more than 500 values; split"),
        ("x" * 5_000, "the limit is 4096"),
        (f"a in ({'1234567890,' * 400})", "4096.; split a long list"),
        ('a = decimal("NaN")', "a finite decimal"),
        ('a = decimal("1e99999999")', "a finite decimal"),
        ('a = time("20270105")', "in ISO 8601"),
        ("a = time()", "a value"),
        ('a = time("12:00"', "')' is expected"),
    ],
)
def test_syntax_error_reports_its_location(text: str, told: str) -> None:
    with pytest.raises(ConditionError, match=told.replace("(", r"\(").replace(")", r"\)")):
        parse(text)


@pytest.mark.parametrize(
    ("word", "code"),
    [
        ("\u201copen\u201d", "201C"),
        ("\u201eopen\u201c", "201E"),
        ("\u2018open\u2019", "2018"),
        ("\u22125", "2212"),
        ("\u20135", "2013"),
        ("open\u200b", "200B"),
        ("\ufeffopen", "FEFF"),
    ],
)
def test_word_that_an_editor_has_altered_must_be_quoted(word, code):
    for condition in (f"status != {word}", f"{word} != 1"):
        with pytest.raises(ConditionError, match=f"U.{code}.*straight quotes"):
            parse(condition)
    assert parse(f'"{word}" == "{word}"').judge({word: word}) == {(): True}


@pytest.mark.parametrize("word", ["d\u2019Arc", "1990\u20131999", "\xc5sa"])
def test_typographic_character_within_a_word_needs_no_quotes(word):
    assert parse(f"name\xa0==\xa0{word}\xa0").judge({"name": word}) == {(): True}


@pytest.mark.parametrize(
    "text", ["p/*/hp != most", "p/*/hp > p/*/most", "p/ann/hp = limit", "fw != wanted", "fw != p/bob/fw"]
)
def test_comparison_with_a_field_name_is_rejected(text: str) -> None:
    with pytest.raises(ConditionError, match="is a field"):
        parse(text).judge({"p": {"ann": {"hp": 5, "most": 5}}, "limit": 5, "fw": "v1", "wanted": "v1"})


def test_sql_queries_are_distinguished_from_conditions() -> None:
    assert is_query("select * from players where gold < 0") and is_query(" WITH x AS (select 1) select * from x")
    assert not any(map(is_query, ["selected < 3", "select < 3", "with = 4", "values in (1)", "gold < 0"]))


@pytest.mark.parametrize(
    ("text", "equivalent"),
    [
        ('region in ("eu", "us")', 'region = "eu" or region = "us"'),
        ("region IN(eu,'u,s',)", "region = eu or region = 'u,s'"),
        ("a in (1,2.50,true,null) and b = x,y", "(a = 1 or a = 2.50 or a = true or a = null) and b = x,y"),
        ('(p/*/a in (")")) or in in (in, or)', 'p/*/a = ")" or (in = in or in = or)'),
    ],
)
def test_in_is_the_or_of_equalities(text: str, equivalent: str) -> None:
    assert parse(text) == parse(equivalent)


def test_empty_list_matches_no_state() -> None:
    for state in {"a": 1}, {"a": None}, {"a": [1]}, {}:
        assert parse("a in ()").judge(state) == {(): False}
        assert parse("a/* in ()").judge_strictly(state) is False
    assert parse("a in () or b = 1").judge({"b": 1}) == {(): True}
