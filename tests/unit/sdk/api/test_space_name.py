"""Names for arbitrary keys. Stored data depends on them, so they must never change."""

from itertools import product

import pytest

from lastgood import space_key, space_name
from lastgood.api.names import is_space_name


@pytest.mark.parametrize(
    ("key", "name"),
    [("user:42", "user:42"), ("a@b.c", "a~40b.c"), (":1:x", "~3A1:x"), ("~é/", "~7E~C3~A9~2F"), ("a" * 128, "a" * 128)],
)
def test_known_names(key, name):
    assert (space_name(key), space_name(key.encode()), space_key(name)) == (name, name, key)


def test_short_keys_round_trip():
    for key in map("".join, product("a40~%.-\n\0😀", repeat=3)):
        assert is_space_name(space_name(key))
        assert space_key(space_name(key)) == key


def test_long_key_ends_in_its_sha256():
    name = space_name("a" * 1_000_000)  # a test vector of FIPS 180-2
    assert (name, space_key(name)) == ("a" * 94 + "~~cdc76e5c9914fb9281a1c7e284d73e67", None)


@pytest.mark.parametrize("name", ["", "~", "~61", "~2f", "~FF", "a%40"])
def test_other_names_have_no_key(name):
    assert space_key(name) is None


def test_empty_key_is_rejected():
    with pytest.raises(ValueError, match="empty"):
        space_name("")
