"""The fast path for small states writes and reads the same bytes as the general path."""

from datetime import UTC, datetime
from decimal import Decimal
from enum import IntEnum

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from lastgood import DamagedMemento
from lastgood.encoding.codecs.anything import pack_anything, unpack_anything
from lastgood.encoding.layout import small
from lastgood.encoding.layout.placing import decode_layout, lay_out_state

VALUES = st.recursive(
    st.none() | st.booleans() | st.integers(-(2**63), 2**64 - 1) | st.floats(allow_nan=False) | st.binary(max_size=400),
    lambda inner: (
        st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=4) | st.integers(0, 9), inner, max_size=3)
    ),
    max_leaves=8,
)


def after(old: bytes, writes: list[tuple[int, bytes]], size: int) -> bytes:
    content = bytearray(old.ljust(size, b"\0"))
    for offset, block in writes:
        assert block and offset + len(block) <= size
        content[offset : offset + len(block)] = block
    return bytes(content[:size])


@settings(max_examples=60)
@given(VALUES)
def test_bytes_match_general_path(value):
    placed, writes = lay_out_state(pack_anything(value), 4096)
    content = small.content_of(value)
    assert [(0, content)] == writes and content == small.content_if_small(placed)
    assert small.payload_of(content) == decode_layout(content).memento.payload
    assert small.value_of(content) == value


def test_writes_transform_any_state_into_any_other():
    filler = bytes(range(200)) * 5
    values = [[head, filler, tail] for head in (0, 1, 300) for tail in (b"", b"\0", b"\0\0\0", b"ab", b"ac", 0)]
    contents = [small.content_of(value) for value in (*values, filler, filler + b"\0", 0)]
    for old in contents:
        for new in contents:
            assert after(old, small.writes(new, old), len(new)) == new
    far = small.writes(small.content_of([0, filler, b"ac"]), small.content_of([0, filler, b"ab"]))
    assert [len(block) for _, block in far] == [small.PAYLOAD_OFFSET, 1]


@pytest.mark.parametrize(
    "inner",
    [{1}, Decimal(1), 2**64, IntEnum("Team", "RED").RED, bytearray(1), datetime.now(UTC), bytes(4000), "\ud83d"],
)
def test_lossy_values_fall_back_to_general_path(inner):
    assert small.content_of(inner) is small.content_of({"players": [{"ann": inner}]}) is None


def test_every_corrupt_byte_is_detected():
    content = small.content_of({"gold": 17})
    for at in range(len(content)):
        assert small.payload_of(content[:at] + bytes([content[at] ^ 1]) + content[at + 1 :]) is None
    assert small.payload_of(content + b"\0") is small.payload_of(content[:-1]) is None


def test_undecodable_payload_is_reported_as_damaged():
    with pytest.raises(DamagedMemento, match="can't be read"):
        unpack_anything(decode_layout(small.content_from_json(b"{invalid")).memento, None)
