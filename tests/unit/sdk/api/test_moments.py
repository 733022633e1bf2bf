"""The text of moments in requests, responses and log entries."""

import pytest

from lastgood.api.moments import AtDeletion, AtLabel, AtSnapshot, AtTime, AtVersion, BeforeUpdate, Live, parse_moment

TEXTS = {
    "live": Live(),
    "lvc:0": AtVersion(0),
    "17": AtSnapshot(17),
    "@good": AtLabel("good"),
    "@live": AtLabel("live"),
    "@lvc:3": AtLabel("lvc:3"),
    "@a=2026-12-21T14:05:00.000Z": AtLabel("a=2026-12-21T14:05:00.000Z"),
    "update:v2=2026-12-21T14:05:00.000Z": BeforeUpdate("v2=2026-12-21T14:05:00.000Z"),
    "2026-12-21T14:05:00.007Z": AtTime(1_797_861_900_007),
    "0001-01-01T00:00:00.000Z": AtTime(-62_135_596_800_000),
    "10m ago=2026-12-21T14:05:00.000Z": AtTime(1_797_861_900_000, unless=AtLabel("10m ago")),
    "deleted:9": AtDeletion(9),
}


@pytest.mark.parametrize("text", TEXTS)
def test_text_and_type_convert_into_each_other(text):
    assert parse_moment(text) == TEXTS[text]
    assert str(TEXTS[text]) == text


@pytest.mark.parametrize("text", ["", "good", "0", "@", "@17", "@@good", "update:", "lvc:-1", "version:3", "14:05"])
def test_other_text_is_not_a_moment(text):
    assert parse_moment(text) is None


@pytest.mark.parametrize(
    ("suffix", "is_undo", "undoes_groups"),
    [
        ("11", True, False),
        ("b11", True, False),
        ("fleet-4", True, False),
        ("groups-c0a28157", True, True),
        ("friday", False, False),
        ("11-again", False, False),
        ("groups-of-players", False, False),
        ("", False, False),
    ],
)
def test_only_generated_labels_are_undos(suffix, is_undo, undoes_groups):
    label = AtLabel(f"before-rollback-{suffix}")
    assert (label.is_undo, label.undoes_groups) == (is_undo, undoes_groups)


@pytest.mark.parametrize(
    "text",
    [
        "2026-12-21T14:05:00Z",
        "2026-12-21t14:05:00z",  # RFC 3339, 5.6
        "2026-12-21 15:05:00+01:00",
        "2026-12-21T15:05:00 01:00",  # a query string with a bare +
        "2026-12-21T15:05:00+0100",
        "2026-12-21 08:05-0600",
    ],
)
def test_common_time_formats_are_accepted(text: str) -> None:
    assert parse_moment(text) == AtTime(1_797_861_900_000)


@pytest.mark.parametrize("text", ["0001-01-01T00:00:00+10:00", "9999-12-31T23:59:59-10:00", "2026-02-30T00:00:00Z"])
def test_invalid_time_is_rejected(text: str) -> None:
    assert parse_moment(text) is None
