"""Proves from the types of its values that an object survives a msgpack round trip, without decoding it.

This is five times as fast as decoding, and works for most classes. Objects for which the proof fails are decoded and
compared (`comparison.py`). Values are processed in *columns*, which are lists of values with the same declared type.
"""

import dataclasses
from collections.abc import Callable, Iterator
from datetime import date, datetime
from decimal import Decimal
from enum import Flag
from gc import get_referents
from itertools import chain, groupby
from operator import attrgetter
from types import NoneType
from typing import Any, Final
from uuid import UUID

from msgspec import inspect

from lastgood.encoding.checks.comparison import DEPTH_MAX
from lastgood.encoding.classes.declarations import class_of
from lastgood.encoding.classes.stable_forms import are_naive_or_utc

COLUMN_VALUES_MAX: Final = 4_096  # the number of objects whose children are extracted together
VALUES_PER_STEP: Final = 16_384  # checking this many between two yields takes less than a millisecond
FLOAT_INT_MAX: Final = 2**53  # a float represents every integer up to this one exactly
type DeferredChecks = list[Iterator[bool | None]]
"""Checks that the caller runs incrementally. Each yields None between its steps, and True if it succeeds."""
DEFERRED_CHECK_BYTES_MIN: Final = 256 << 10  # checking a payload of this size takes milliseconds
type Column = list[Any]
type Extractor = Callable[[Column], Column]


class RoundTripProof:
    """The classes that values of one declared type may have, and how to extract and check their children."""

    def __init__(self, *classes: type) -> None:
        self.classes = set(classes)
        self.children: list[tuple[Extractor, RoundTripProof]] = []


SCALAR_TYPES: Final[dict[type, type]] = {
    inspect.NoneType: NoneType,
    inspect.BoolType: bool,
    inspect.IntType: int,
    inspect.FloatType: float,
    inspect.StrType: str,
    inspect.BytesType: bytes,
    inspect.DecimalType: Decimal,
    inspect.UUIDType: UUID,
    inspect.DateType: date,
    inspect.DateTimeType: datetime,
}
COLLECTION_TYPES: Final[dict[type, type]] = {
    inspect.ListType: list,
    inspect.VarTupleType: tuple,
    inspect.SetType: set,
    inspect.FrozenSetType: frozenset,
}


def build_proof(node: inspect.Type, class_proofs: dict[type, RoundTripProof] | None = None) -> RoundTripProof | None:
    """Builds the proof for a type, or returns None if only decoding can check it.

    `class_proofs` holds the classes visited so far, which allows recursive types.
    """
    class_proofs = {} if class_proofs is None else class_proofs
    if isinstance(node, inspect.UnionType):
        return _union_proof([build_proof(member, class_proofs) for member in node.types], class_proofs)
    if isinstance(node, inspect.StructType | inspect.DataclassType):
        return _class_proof(node, class_proofs)
    if isinstance(node, inspect.EnumType):
        return None if issubclass(node.cls, Flag) else RoundTripProof(node.cls)
    constraint_names = [name for name in node.__struct_fields__ if name not in ("item_type", "key_type", "value_type")]
    if any(getattr(node, name) is not None for name in constraint_names):
        return None
    if type(node) in SCALAR_TYPES:
        return RoundTripProof(SCALAR_TYPES[type(node)])
    if isinstance(node, inspect.DictType):
        key_proof = build_proof(node.key_type, class_proofs)
        if key_proof is None or key_proof.children:
            return None
        if key_proof.classes == {str}:
            return _add_children(RoundTripProof(dict), [(_values_with_string_keys, node.value_type)], class_proofs)
        return _add_children(RoundTripProof(dict), [(_keys, node.key_type), (_values, node.value_type)], class_proofs)
    if type(node) in COLLECTION_TYPES:
        return _add_children(RoundTripProof(COLLECTION_TYPES[type(node)]), [(_items, node.item_type)], class_proofs)  # type: ignore[attr-defined]
    return None


def _union_proof(
    proofs: list[RoundTripProof | None], class_proofs: dict[type, RoundTripProof]
) -> RoundTripProof | None:
    """Combines the proofs of a union's members. A member that has children may only be combined with None."""
    if None in proofs:
        return None
    union = RoundTripProof(*chain.from_iterable(member.classes for member in proofs if member is not None))
    for member in proofs:
        # The proof of a recursive class is still incomplete here, so its list of children is shared, not copied.
        if member is not None and (member.children or member in class_proofs.values()):
            union.children = member.children
            return union if len(union.classes - {NoneType}) == 1 else None
    return union


def _class_proof(
    node: inspect.StructType | inspect.DataclassType, class_proofs: dict[type, RoundTripProof]
) -> RoundTripProof | None:
    if node.cls in class_proofs:
        return class_proofs[node.cls]
    cls = class_of(node.cls)
    if hasattr(cls, "__post_init__"):  # it may modify the decoded values
        return None
    if dataclasses.is_dataclass(cls) and not all(field.init for field in dataclasses.fields(cls)):
        return None
    class_proofs[node.cls] = proof = RoundTripProof(cls)
    return _add_children(proof, [(_field_extractor(field.name), field.type) for field in node.fields], class_proofs)


def _add_children(
    parent: RoundTripProof, children: list[tuple[Extractor, inspect.Type]], class_proofs: dict[type, RoundTripProof]
) -> RoundTripProof | None:
    for extract, node in children:
        proof = build_proof(node, class_proofs)
        if proof is None:
            return None
        parent.children.append((extract, proof))
    return parent


def _field_extractor(name: str) -> Extractor:
    get = attrgetter(name)
    return lambda column: list(map(get, column))


def _items(column: Column) -> Column:
    """Extracts the items of lists, tuples or sets, three times as fast as a loop."""
    return get_referents(*column)


def _values_with_string_keys(column: Column) -> Column:
    """Extracts the values of dicts. Raises TypeError unless all keys have exactly the type `str`.

    `get_referents` omits the keys only in that case, so the number of referents reveals any other key.
    """
    values = get_referents(*column)
    if len(values) != sum(map(len, column)):
        raise TypeError("all keys must be strings")
    return values


def _keys(column: Column) -> Column:
    return list(chain.from_iterable(column))


def _values(column: Column) -> Column:
    return list(chain.from_iterable(map(dict.values, column)))


def split_into_columns(values: Column) -> list[Column]:
    """Cuts values into columns of at most COLUMN_VALUES_MAX."""
    if 0 < len(values) <= COLUMN_VALUES_MAX:
        return [values]
    return [values[start : start + COLUMN_VALUES_MAX] for start in range(0, len(values), COLUMN_VALUES_MAX)]


def prove_round_trip(value: Any, proof: RoundTripProof) -> Iterator[bool | None]:
    """Periodically yields None so that the caller can pause, and finally yields whether the proof holds for `value`."""
    pending: list[tuple[int, Extractor, Column, RoundTripProof]] = [(0, list, [value], proof)]
    values_since_yield = 0
    while pending:
        depth, extract, parents, proof = pending.pop()
        if values_since_yield > VALUES_PER_STEP:
            values_since_yield = 0
            yield None
        try:
            column = extract(parents)
        except AttributeError, TypeError:  # a field was deleted, or a dict has a key that is not a string
            yield False
            return
        values_since_yield += len(column)
        # If only one class is expected, grouping is faster than adding the type of every value to a set.
        classes = {cls for cls, _ in groupby(column, type)} if len(proof.classes) == 1 else set(map(type, column))
        has_allowed_types = classes <= proof.classes or _are_exact_floats(column, classes, proof)
        has_inexact_times = datetime in classes and not _are_exact_datetimes(column, classes)
        if depth > DEPTH_MAX or not has_allowed_types or has_inexact_times:
            yield False
            return
        if proof.children:
            if NoneType in classes:
                column = [item for item in column if item is not None]
            pending += [
                (depth + 1, extract, part, child_proof)
                for part in split_into_columns(column)
                for extract, child_proof in proof.children
            ]
    yield True


def _are_exact_floats(column: Column, classes: set[type], proof: RoundTripProof) -> bool:
    """Whether all values of an undeclared type are integers that a float holds exactly."""
    if float not in proof.classes or not classes <= proof.classes | {int}:
        return False
    return all(-FLOAT_INT_MAX <= item <= FLOAT_INT_MAX for item in column if type(item) is int)


def _are_exact_datetimes(column: Column, classes: set[type]) -> bool:
    """Whether msgpack can store all these times exactly. It lacks `fold`, and offsets with seconds."""
    times = column if len(classes) == 1 else [item for item in column if type(item) is datetime]
    return are_naive_or_utc(times) and not any(map(attrgetter("fold"), times))
