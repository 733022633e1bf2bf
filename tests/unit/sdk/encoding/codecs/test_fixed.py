"""FixedCodec and ArrayCodec produce the same bytes, preserve values, and match fields by name across versions."""

from pathlib import Path
from typing import Any

import numpy
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import lastgood
from lastgood.encoding.frame import Memento

GOLDEN = Path(__file__).parents[4] / "golden" / "sdk"
FIELDS = {"id": "u4", "hp": "i2", "x": "f4", "y": "f8", "name": "S8", "alive": "?"}
ROWS = [(1, -5, 1.5, 2.25, b"Ann", True), (2**32 - 1, 300, -0.5, 1e300, b"", False)]


def codec(fields: Any = FIELDS, version: int = 1, **options: Any) -> lastgood.FixedCodec:
    return lastgood.FixedCodec(fields, name="players", version=version, **options)


def arrays(fields: Any = FIELDS, version: int = 1, **options: Any) -> lastgood.ArrayCodec:
    return lastgood.ArrayCodec(fields, name="players", version=version, **options)


def test_rows_match_golden_file() -> None:
    raw = (GOLDEN / "memento-fixed-rows.bin").read_bytes()
    assert raw == bytes(codec().pack(ROWS)), "written differently now: that needs a new format"
    assert codec().unpack(Memento.from_bytes(raw)) == ROWS


def test_tuples_and_arrays_have_the_same_bytes() -> None:
    players = numpy.array(ROWS, arrays().dtype)
    saved = arrays().pack(players)
    assert saved == codec().pack(ROWS)
    back = arrays().unpack(saved)
    assert back.tolist() == players.tolist() and back.flags.writeable
    assert arrays().unpack(arrays().pack(players[:0])).tolist() == codec().unpack(codec().pack([])) == []
    assert arrays().unpack(arrays().pack(players[::-1])).tolist() == players[::-1].tolist()


@settings(derandomize=True, max_examples=100)
@given(
    st.lists(
        st.tuples(
            st.integers(0, 2**32 - 1),
            st.integers(-(2**15), 2**15 - 1),
            st.floats(width=32, allow_nan=False),
            st.floats(allow_nan=False),
            st.binary(max_size=8).filter(lambda text: not text.endswith(b"\0")),
            st.booleans(),
        )
    )
)
def test_arbitrary_rows_round_trip(rows: list[Any]) -> None:
    assert codec().unpack(codec().pack(rows)) == rows


@pytest.mark.parametrize(
    ("at", "value", "words"),
    [
        (5, "x", r"players\[1\].alive is 'x', which does not fit \?"),
        (5, None, r"players\[1\].alive is None, which does not fit \?"),
        (0, 2**32, r"players\[1\].id is 4294967296, which does not fit u4"),
        (0, -1, r"players\[1\].id is -1"),
        (1, 1.5, r"players\[1\].hp is 1.5"),
        (2, "x", r"players\[1\].x is 'x'"),
        (2, 1e300, r"players\[1\].x is 1e\+300"),
        (4, b"123456789", r"players\[1\].name has 9 bytes; it must have at most 8"),
        (4, b"1\0", r"must not end in a zero byte"),
        (4, "Ann", r"players\[1\].name is 'Ann'"),
    ],
)
def test_value_that_does_not_fit_its_field_is_rejected(at: int, value: Any, words: str) -> None:
    row = [*ROWS[1]]
    row[at] = value
    with pytest.raises(lastgood.Unsavable, match=words):
        codec().pack([ROWS[0], row])


def test_wrong_row_length_or_dtype_is_rejected() -> None:
    with pytest.raises(lastgood.Unsavable, match=r"players\[0\] has 2 values for 6 fields"):
        codec().pack([(1, 2)])
    for wrong in (numpy.zeros(3), numpy.zeros((2, 2), arrays().dtype)):
        with pytest.raises(lastgood.Unsavable, match="players is an array of"):
            arrays().pack(wrong)


def test_fields_are_matched_by_name_across_versions() -> None:
    """Added, removed, renamed, moved and wider, both ways."""
    new_fields = {"name": "S16", "life": "i4", "id": "u8", "mana": "f4", "x": "f8", "alive": "u1"}
    options: Any = {"renamed": {"life": "hp"}, "defaults": {"mana": 50}}
    saved = codec().pack(ROWS)
    wanted = [(b"Ann", -5, 1, 50, 1.5, 1), (b"", 300, 2**32 - 1, 50, -0.5, 0)]
    assert codec(new_fields, 2, **options).unpack(saved) == wanted
    assert arrays(new_fields, 2, **options).unpack(saved).tolist() == wanted
    newer = codec({"x": "f4", "more": "u1", "id": "u2"}, 2).pack([(1.5, 9, 7)])
    assert codec({"id": "u4", "x": "f8"}).unpack(newer) == [(7, 1.5)]


@pytest.mark.parametrize("make", [codec, arrays])
@pytest.mark.parametrize(
    ("old", "new"), [("u4", "u2"), ("i4", "u8"), ("u8", "i8"), ("f8", "f4"), ("S8", "S4"), ("f4", "i8")]
)
def test_narrowed_field_is_incompatible(make: Any, old: str, new: str) -> None:
    saved = codec({"a": old}).pack([])
    with pytest.raises(lastgood.Incompatible) as refused:
        make({"a": new}, 2).unpack(saved)
    assert str(refused.value) == (
        f"players.a was {old}, which does not fit {new}: the memento has version 1, but this code has version 2"
    )


@pytest.mark.parametrize("make", [codec, arrays])
def test_missing_field_or_unsupported_version_is_incompatible(make: Any) -> None:
    saved = codec().pack(ROWS)
    with pytest.raises(lastgood.Incompatible, match=r"players.mana is not in the memento and has no default"):
        make({"mana": "f4"}, 2).unpack(saved)
    with pytest.raises(lastgood.Incompatible, match="both have version 1"):
        make({"id": "u4"}).unpack(saved)
    with pytest.raises(lastgood.Incompatible, match="reads only version 2 and later"):
        make(FIELDS, 2, reads_from=2).unpack(saved)
    with pytest.raises(lastgood.Incompatible, match="this code has version 1"):
        make(FIELDS, 1).unpack(codec(FIELDS, 2, readable_from=2).pack(ROWS))


@pytest.mark.parametrize("cut", [0, 7, 12, -1])
def test_truncated_payload_is_rejected(cut: int) -> None:
    saved = codec().pack(ROWS)
    wrong = Memento(
        kind=saved.kind, schema="players", version=1, fingerprint=saved.fingerprint, payload=bytes(saved.payload)[:cut]
    )
    with pytest.raises(lastgood.DamagedMemento):
        codec().unpack(wrong)


def test_invalid_field_definitions_are_rejected() -> None:
    for fields, words in [
        ({}, "0 fields"),
        ({"a": "i3"}, "'i3' is not a valid field type"),
        ({"a": "S5000"}, "S5000"),
        ({"a": "S0"}, "S0"),
    ]:
        with pytest.raises(ValueError, match=words):
            codec(fields)
    with pytest.raises(ValueError, match="there is no field b"):
        codec({"a": "u1"}, renamed={"b": "a"})
    with pytest.raises(ValueError, match="257 fields"):
        codec({f"f{number}": "u1" for number in range(257)})


def test_reverted_code_never_loads_the_default_of_a_renamed_field() -> None:
    saved = codec({"blocked": "?"}, 2, renamed={"blocked": "banned"}).pack([(True,)])
    with pytest.raises(lastgood.Incompatible, match="renamed="):
        codec({"banned": "?"}, defaults={"banned": False}).unpack(saved)
    assert codec({"banned": "?"}, 3, renamed={"banned": "blocked"}, readable_from=3).unpack(saved) == [(True,)]
