"""Parsing of times around daylight saving changes, and encoding of program names."""

import time
from collections.abc import Iterator
from datetime import UTC, datetime

import pytest

import lastgood
from lastgood.api.names import common_prefix, encode_program_name
from lastgood.conventions.moments import parse_time_expression, to_moment


@pytest.fixture(autouse=True)
def berlin(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setenv("TZ", "CET-1CEST,M3.5.0,M10.5.0/3")
    time.tzset()
    yield
    monkeypatch.undo()
    time.tzset()


def meant(text: str, now: str) -> str:
    """In UTC, as `now` is."""
    found = parse_time_expression(text, datetime.fromisoformat(f"{now}+00:00").astimezone())
    assert found is not None
    return f"{found.astimezone(UTC):%Y-%m-%d %H:%M}"


@pytest.mark.parametrize(
    ("text", "now", "right"),
    [
        ("02:30", "2026-10-25 01:45", "2026-10-25 01:30"),  # 2:45 for the second time
        ("02:30", "2026-10-25 01:10", "2026-10-25 00:30"),  # 2:10 for the second time: only the first has passed
        ("02:30", "2026-10-25 00:45", "2026-10-25 00:30"),  # 2:45 for the first time
        ("02:30", "2026-10-25 00:10", "2026-10-25 00:30"),  # 2:10 for the first time: still to come
        ("2026-10-25 02:30", "2026-10-25 09:00", "2026-10-25 01:30"),
        ("2026-10-25T02:30:00.5", "2026-10-25 09:00", "2026-10-25 01:30"),
        ("2026-10-25T02:30+02:00", "2026-10-25 09:00", "2026-10-25 00:30"),
        ("yesterday 02:30", "2026-10-26 09:00", "2026-10-25 01:30"),
        ("yesterday", "2026-10-25 09:00", "2026-10-24 08:00"),  # at the same time of day
        ("24h ago", "2026-10-25 09:00", "2026-10-24 09:00"),
        ("03:30", "2026-03-29 02:00", "2026-03-29 01:30"),
    ],
)
def test_ambiguous_time_means_its_latest_past_occurrence(text: str, now: str, right: str) -> None:
    assert meant(text, now) == right


@pytest.mark.parametrize("text", ["02:30", "2026-03-29 02:30", "2026-03-29T02:30:00.5"])
@pytest.mark.parametrize("now", ["2026-03-29 00:00", "2026-03-29 09:00"])
def test_time_skipped_by_daylight_saving_is_rejected(text: str, now: str) -> None:
    with pytest.raises(lastgood.BadRequest, match="2026-03-29 02:30 does not exist"):
        meant(text, now)


def test_different_names_of_programs_stay_different_in_ascii() -> None:
    given = ["计费.py", "结算.py", "计" * 40 + "a", "计" * 40 + "b", "game 2.3 (50%)"]
    found = [encode_program_name(name, 100) for name in given]
    assert len(set(found)) == 5 and all(one.isascii() and len(one) <= 100 for one in found) and found[-1] == given[-1]


def test_formatting_a_moment_twice_keeps_its_label_and_time() -> None:
    text = str(to_moment("1s ago"))
    assert text.startswith("1s ago=") and str(to_moment(text)) == text


@pytest.mark.parametrize(
    ("names", "prefix"),
    [
        ([], ""),
        (["a"], "a"),
        (["room-1", "room-12"], "room-1"),
        (["room-2", "room-10", "rook"], "roo"),
        (["a", "b"], ""),
    ],
)
def test_common_prefix_is_the_longest_one(names: list[str], prefix: str) -> None:
    assert common_prefix(names) == prefix
