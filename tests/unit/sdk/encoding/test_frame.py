"""The bytes of a memento match docs/internals/format.md, and any corruption is detected."""

import copy
from pathlib import Path
from zlib import crc32

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

import lastgood
from lastgood.encoding.frame import FIXED_HEADER_BYTES, MEMENTO_BYTES_MAX, Kind, Memento, memento_size

GOLDEN = Path(__file__).parents[3] / "golden" / "sdk"


def made(payload: bytes = b"payload", version: int = 3) -> Memento:
    return Memento(
        kind=Kind.OWN, schema="game", version=version, fingerprint=bytes(range(16)), payload=payload, reads_from=2
    )


def test_memento_matches_golden_file():
    assert (GOLDEN / "memento.bin").read_bytes() == bytes(made()), "written differently now: that needs a new format"


def test_golden_file_matches_documented_layout():
    """docs/internals/format.md read by a second implementation."""
    raw = (GOLDEN / "memento.bin").read_bytes()
    assert raw[:8] == b"LGMM" + bytes([1, 5]) + (4).to_bytes(2, "big")
    assert [int.from_bytes(raw[at : at + 4], "big") for at in (8, 12)] == [3, 2]
    assert int.from_bytes(raw[16:24], "big") == 7 and raw[24:40] == bytes(range(16))
    assert raw[40:44] == crc32(b"gamepayload").to_bytes(4, "big")
    assert raw[44:48] == crc32(raw[:44]).to_bytes(4, "big")
    assert raw[48:] == b"gamepayload"


def test_memento_has_value_semantics():
    one, same, other = made(), made(), made(b"other")
    assert one == same and hash(one) == hash(same) and one != other and one != bytes(one)
    assert copy.deepcopy(one) is one and copy.copy(one) is one
    assert Memento.from_bytes(bytes(one)) == one == Memento.from_bytes(memoryview(bytes(one) + b"behind it"))
    assert (one.schema, one.version, one.reads_from, len(one), bytes(one.payload)) == ("game", 3, 2, 59, b"payload")
    assert repr(one) == "<lastgood.Memento game version 3, 59 bytes>"


@pytest.mark.parametrize("name", ["version", "_frame", "new"])
def test_memento_is_immutable(name: str):
    one = made()
    with pytest.raises(AttributeError, match="immutable"):
        setattr(one, name, 7)
    with pytest.raises(AttributeError, match="immutable"):
        delattr(one, name)
    with pytest.raises(TypeError):
        one.payload[0] = 1


def test_bit_flips_and_truncation_are_detected():
    raw = bytes(made())
    for at in range(len(raw)):
        for bit in (1, 128):
            damaged = raw[:at] + bytes([raw[at] ^ bit]) + raw[at + 1 :]
            with pytest.raises(lastgood.DamagedMemento):
                Memento.from_bytes(damaged)
    for length in range(len(raw)):
        with pytest.raises(lastgood.DamagedMemento):
            Memento.from_bytes(raw[:length])


@settings(derandomize=True, max_examples=300)
@given(st.binary(max_size=100), st.booleans())
def test_arbitrary_bytes_raise_damaged_memento(raw: bytes, begun: bool):
    raw = bytes(made())[:20] + raw if begun else raw
    with pytest.raises(lastgood.DamagedMemento):
        Memento.from_bytes(raw)


def test_error_reports_newer_format():
    raw = bytearray(bytes(made()))
    raw[4] = 2
    with pytest.raises(lastgood.DamagedMemento, match="format 2; this version of the library reads format 1"):
        Memento.from_bytes(raw)


def test_error_reports_unknown_codec():
    raw = bytearray(bytes(made()))
    raw[5] = 99
    raw[44:48] = crc32(raw[:44]).to_bytes(4, "big")
    with pytest.raises(lastgood.DamagedMemento, match="99 is not a valid Kind"):
        Memento.from_bytes(raw)


def test_size_and_identity_limits_are_enforced():
    with pytest.raises(lastgood.Unsavable, match=f"the limit is {MEMENTO_BYTES_MAX}"):
        made(bytes(MEMENTO_BYTES_MAX - FIXED_HEADER_BYTES - 3))
    assert len(made(bytes(MEMENTO_BYTES_MAX - FIXED_HEADER_BYTES - 4))) == MEMENTO_BYTES_MAX
    with pytest.raises(ValueError, match="reads_from=2 version=1"):
        made(version=1)
    with pytest.raises(ValueError, match="1 to 128 bytes"):
        Memento(kind=Kind.OWN, schema="", version=1, fingerprint=bytes(16), payload=b"")
    with pytest.raises(ValueError, match="15 bytes, expected 16"):
        Memento(kind=Kind.OWN, schema="x", version=1, fingerprint=bytes(15), payload=b"")
    assert memento_size(bytes(made())) == len(made())
