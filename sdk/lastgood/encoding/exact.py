"""Decodes and encodes JSON so that every number keeps its exact value, even if a float cannot represent it."""

import operator
from collections.abc import Callable
from decimal import Decimal, InvalidOperation
from gc import get_referents
from itertools import repeat
from typing import Any, Final

import msgspec


def _comparison(compare: Callable[[Any, Any], bool]) -> Callable[[Number, object], Any]:
    def method(self: Number, other: object) -> Any:
        if not isinstance(other, int | float):
            return NotImplemented
        if isinstance(other, float) and float(self) != float(other):  # rounding keeps the order
            return compare(float(self), float(other))
        return compare(to_decimal(self), to_decimal(other))

    return method


class Number(float):
    """A JSON number that retains its text, because a float would round it or format it differently, as with `19.90`.

    It compares by its exact value. A plain float is compared as the decimal number that its `repr` shows.
    """

    __slots__ = ("text",)
    text: str

    def __repr__(self) -> str:
        return self.text

    __eq__ = _comparison(operator.eq)
    __ne__ = _comparison(operator.ne)
    __lt__ = _comparison(operator.lt)
    __le__ = _comparison(operator.le)
    __gt__ = _comparison(operator.gt)
    __ge__ = _comparison(operator.ge)
    __hash__ = float.__hash__


NUMBER_TYPES: Final = (int, float, Number)  # the types of numbers, without `bool`
_CONTAINER_TYPES: Final = frozenset({dict, list, tuple, set, frozenset})


def parse_number(text: str) -> float:
    """Parses a number with a fraction or an exponent."""
    nearest_float = float(text)
    if repr(nearest_float) == text and "e" not in text:
        return nearest_float
    number = Number(nearest_float)
    number.text = text
    return number


def exceeds_float_precision(value: Any) -> bool:
    """Returns whether a value is a number that a float would round."""
    return type(value) is Number and value != float(value)


def is_printed_float(number: float) -> bool:
    """Returns whether a number is only a float that was written with 17 or more digits, as C and PHP do."""
    value = to_decimal(number)
    digit_counts = 17, max(17, len(value.as_tuple().digits))
    return any(value == Decimal(f"{float(number):.{count}g}") for count in digit_counts)


def has_long_numbers(json: bytes | memoryview) -> bool:
    """Returns whether a float would round a number of the JSON text that has a fraction or an exponent."""
    texts: list[str] = []
    msgspec.json.Decoder(float_hook=texts.append).decode(json)
    shortest_texts = encode([*map(float, texts)]).decode()[1:-1].split(",")
    return any(map(exceeds_float_precision, map(parse_number, set(texts).difference(shortest_texts))))


def to_decimal(number: float) -> Decimal:
    try:
        return Decimal(repr(number) if isinstance(number, float) else number)
    except InvalidOperation:  # its exponent has more than 18 digits
        return Decimal(float(number))


def as_raw(value: Any) -> msgspec.Raw:
    """The `enc_hook` that writes a Number as its original text. Raises TypeError for any other value."""
    if type(value) is not Number:
        raise TypeError(f"JSON cannot represent {type(value).__qualname__}")
    return msgspec.Raw(value.text)


def decoder[T](target_type: type[T]) -> Callable[[bytes], T]:
    """Returns a function that decodes JSON as `target_type`. Numbers are exact wherever that type declares `Any`."""
    return msgspec.json.Decoder(target_type, float_hook=parse_number).decode


decode: Final = msgspec.json.Decoder(float_hook=parse_number).decode
encode: Final = msgspec.json.Encoder(enc_hook=as_raw).encode


def encode_if_lossless(value: Any) -> bytes | None:
    """Returns the JSON text of a value, or None if decoding that text would give a different value."""
    try:
        text = encode(value)
        return text if decode(text) == value else None
    except msgspec.MsgspecError, TypeError, ValueError, RecursionError:
        return None


def depth_and_numbers(state: Any) -> tuple[int, list[Number]]:
    """Returns the nesting depth of decoded data, and every Number in it."""
    depth = 0
    layer = [state]
    numbers = list[Number]()
    while layer:
        if Number in map(type, layer):
            numbers += [value for value in layer if type(value) is Number]
        depth += 1
        layer = get_referents(*[value for value in layer if type(value) in _CONTAINER_TYPES])
    return depth, numbers


def convert_numbers(value: Any, convert: Callable[[Number], Any]) -> Any:
    """Returns a copy of decoded data, in which each Number is converted."""
    cls = type(value)
    if cls not in _CONTAINER_TYPES:
        return convert(value) if cls is Number else value
    converted_items = map(convert_numbers, value.values() if cls is dict else value, repeat(convert))
    return dict(zip(value, converted_items, strict=True)) if cls is dict else cls(converted_items)
