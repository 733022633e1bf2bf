"""Checks the JSON of a new state, and makes the text that is stored: the same without whitespace between its tokens,
and with U+FFFD for half a character. Numbers keep their digits."""

from __future__ import annotations

import re
from collections.abc import Callable
from contextlib import suppress
from gc import get_referents
from math import isinf
from typing import Any, Final

import msgspec

from lastgood.memento.comparison import DEPTH_MAX
from lastgood_server.cluster.units import check_names

SHORT_BYTES_MAX: Final = 4096
BLOCK_BYTES: Final = 500  # an integer with twice as many digits fills one of these, and takes long to convert
AT_ONCE_BYTES_MAX: Final = 6 << 10  # the usual text of this length takes 0.05 ms; the slowest, of `5e-324`, 5 ms
SEARCH_BYTES_MAX: Final = 16 << 20  # for the field of an error, which takes seconds then
DIGITS_MAX: Final = 4_300  # of an integer: Python reads no longer one
TOO_MANY_DIGITS: Final = (
    f"the state contains an integer of more than {DIGITS_MAX:,} digits, which cannot be converted to JSON; "
    "load the state with the Python SDK, and save the integer as bytes or a string"
)

_HIGH, _LOW = rb"[dD][89abAB][0-9a-fA-F]{2}", rb"[dD][c-fC-F][0-9a-fA-F]{2}"
_HALVES: Final = re.compile(rb"\\u(?:%b(?!\\u%b)|(?<!\\u%b\\u)%b)" % (_HIGH, _LOW, _HIGH, _LOW)).sub
_TOKENS: Final = re.compile(rb'"(?:[^"\\]++|\\.)*+"?|[\[\]{},:]|[^\[\]{},:"\s]+', re.DOTALL).finditer
_AT_BYTE: Final = re.compile(r"(?:JSON is malformed: )?(.*) \(byte (\d+)\)").fullmatch

_decode: Final = msgspec.json.Decoder().decode
_encode: Final = msgspec.json.Encoder().encode


def checked_at_once(json: bytes) -> bytes | None:
    """Returns the text to store. Returns None if it is long, unusual or wrong."""
    if len(json) > AT_ONCE_BYTES_MAX:
        return None
    try:
        value = _decode(json)
        again = _encode(value)
    except (ValueError, RecursionError):
        return None
    if _is_too_deep(json, value):
        return None
    if again == json:  # most clients write what msgspec would, and then this proves the rest
        return json
    return None if _may_repeat(json, again) else _compact(json)


def checked(json: bytes) -> bytes:
    """Returns the text to store. Raises ValueError, which names the field."""
    json = without_halves(json)
    try:
        value = _decode(json)
        again = _encode(value)
    except RecursionError:
        raise _too_deep(json) from None
    except ValueError as error:
        raise _wrong(json, error) from None
    if _is_too_deep(json, value):
        raise _too_deep(json)
    if again == json:
        return json
    if _may_repeat(json, again):
        check_names(json.decode())
    return _compact(json)


def without_halves(json: bytes) -> bytes:
    """Replaces each escaped surrogate that lacks its other half. No byte changes its position."""
    if b"\\" not in json or b"\0" in json:  # the second is no JSON
        return json
    return _HALVES(rb"\\ufffd", json.replace(b"\\\\", b"\0\0")).replace(b"\0\0", b"\\\\")


def _is_too_deep(json: bytes, value: Any) -> bool:
    if len(json) <= 2 * DEPTH_MAX:
        return False
    level = [value]
    return all(level := get_referents(*level) for _ in range(DEPTH_MAX))


def _may_repeat(json: bytes, again: bytes) -> bool:
    """Tells whether a name may stand twice in an object: then `again`, the JSON of its value, lacks a colon."""
    colons = json.count(b":")
    if b"\\" in json:
        colons += json.count(rb"\u003a") + json.count(rb"\u003A")
    return colons != again.count(b":")


def _compact(json: bytes) -> bytes:
    has_spaces = b" " in json or b"\n" in json or b"\t" in json or b"\r" in json
    return msgspec.json.format(json, indent=-1) if has_spaces else json


# ------------------------------------------------------------------
# Errors.


def exceeds_digits(error: ValueError) -> bool:
    """Tells whether Python refused to print an integer of more than DIGITS_MAX digits, which the SDK can save."""
    return "integer string conversion" in str(error)


def _wrong(json: bytes, error: ValueError) -> ValueError:
    if isinstance(error, msgspec.ValidationError):
        where = _field(json, lambda token, _: _is_out_of_range(token[0]))
        return ValueError(f"a number is out of range{where}: at most 1.8e308, or an integer of {DIGITS_MAX} digits")
    words, at = "unexpected end of input", len(json)
    if (told := _AT_BYTE(str(error))) is not None:
        words, at = told[1], int(told[2])
    elif isinstance(error, UnicodeDecodeError):
        try:
            json.decode()  # that error counts from the beginning of a string
        except UnicodeDecodeError as first:
            words, at = "it is not UTF-8", first.start
    where = _field(json, lambda token, _: token.end() > at)
    return ValueError(f"the JSON is malformed{where} (byte {at}): {words}")


def _is_out_of_range(token: bytes) -> bool:
    with suppress(ValueError):
        return len(token) >= DIGITS_MAX if token.lstrip(b"-").isdigit() else isinf(float(token))
    return False


def _too_deep(json: bytes) -> ValueError:
    where = _field(json, lambda _, depth: depth >= DEPTH_MAX)
    return ValueError(f"the JSON is nested too deep{where}: at most {DEPTH_MAX} levels")


def _field(json: bytes, is_wrong: Callable[[re.Match[bytes], int], bool]) -> str:
    """Returns ` in players/ann/gold` for the first token that is wrong at its depth, or for the end of the text. Empty
    at the top level."""
    path: list[bytes | int] = []  # the name or index in each open object or list; empty before a name is known
    last = b""
    for token in _TOKENS(json):
        if token.start() > SEARCH_BYTES_MAX:
            return ""
        if is_wrong(token, len(path)):
            break
        if token[0] in b"{[":
            path.append(b"" if token[0] == b"{" else 0)
        elif path and token[0] in b"}]":
            path.pop()
        elif path and token[0] == b",":
            path[-1] = path[-1] + 1 if isinstance(path[-1], int) else b""
        elif path and token[0] == b":" and path[-1] == b"":
            path[-1] = last
        last = token[0]
    names = [_name(one) for one in path if one != b""]
    return f" in {'/'.join(names)[:200]}" if names else ""


def _name(step: bytes | int) -> str:
    with suppress(ValueError):
        return str(step if isinstance(step, int) else msgspec.json.decode(step))
    return "?"
