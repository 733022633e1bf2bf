"""Proves by its types that an object comes back from msgpack as it is, without decoding it.

That takes a fifth of the time. Most classes have only fields that a proof exists for; the others, and whatever is not
proved, are decoded and compared (`offenders.same`).
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterator
from datetime import UTC, date, datetime
from decimal import Decimal
from enum import Flag
from gc import get_referents
from itertools import chain, groupby
from operator import attrgetter
from types import NoneType
from typing import Any, Final, TypeAlias
from uuid import UUID

from msgspec import inspect

from lastgood.memento.offenders import DEPTH_MAX

COLUMN_MAX: Final = 4_096  # objects that are looked into together
STEP_VALUES: Final = 16_384  # looked at between two pauses, in less than a millisecond
FLOAT_INT_MAX: Final = 2**53  # up to here each integer is a float, too
Column: TypeAlias = list[Any]
Take: TypeAlias = Callable[[Column], Column]


class Proof:
    """Classes that values of one declared type may have, and the same for the values inside them."""

    def __init__(self, *kinds: type) -> None:
        self.kinds = set(kinds)
        self.inside: list[tuple[Take, Proof]] = []


ATOMS: Final[dict[type, type]] = {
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
ROWS: Final[dict[type, type]] = {
    inspect.ListType: list,
    inspect.VarTupleType: tuple,
    inspect.SetType: set,
    inspect.FrozenSetType: frozenset,
}


def proof_of(node: inspect.Type, known: dict[type, Proof] | None = None) -> Proof | None:
    """Returns None for a type that only decoding can check. `known`: proofs of the classes around it."""
    known = {} if known is None else known
    if isinstance(node, inspect.UnionType):
        return _of_union([proof_of(one, known) for one in node.types])
    if isinstance(node, inspect.StructType | inspect.DataclassType):
        return _of_class(node, known)
    if isinstance(node, inspect.EnumType):
        return None if issubclass(node.cls, Flag) else Proof(node.cls)
    bounds = [name for name in node.__struct_fields__ if name not in ("item_type", "key_type", "value_type")]
    if any(getattr(node, name) is not None for name in bounds):
        return None
    if type(node) in ATOMS:
        return Proof(ATOMS[type(node)])
    if isinstance(node, inspect.DictType):
        keys = proof_of(node.key_type, known)
        if keys is None or keys.inside:
            return None
        if keys.kinds == {str}:
            return _with(Proof(dict), [(_values_by_text, node.value_type)], known)
        return _with(Proof(dict), [(_keys, node.key_type), (_values, node.value_type)], known)
    if type(node) in ROWS:
        return _with(Proof(ROWS[type(node)]), [(_items, node.item_type)], known)  # type: ignore[attr-defined]
    return None


def _of_union(proofs: list[Proof | None]) -> Proof | None:
    """At most one type of the union may contain other values. Every value but None is then checked as that type."""
    if None in proofs:
        return None
    made = Proof(*chain.from_iterable(one.kinds for one in proofs if one is not None))
    made.inside = [each for one in proofs if one is not None for each in one.inside]
    return made if len(made.kinds - {NoneType}) == 1 or not made.inside else None


def _of_class(node: inspect.StructType | inspect.DataclassType, known: dict[type, Proof]) -> Proof | None:
    kind = node.cls
    if kind in known:
        return known[kind]
    if hasattr(kind, "__post_init__"):  # which may change what is decoded
        return None
    if dataclasses.is_dataclass(kind) and not all(field.init for field in dataclasses.fields(kind)):
        return None
    known[kind] = made = Proof(kind)
    return _with(made, [(_field(field.name), field.type) for field in node.fields], known)


def _with(made: Proof, inside: list[tuple[Take, inspect.Type]], known: dict[type, Proof]) -> Proof | None:
    for take, node in inside:
        proof = proof_of(node, known)
        if proof is None:
            return None
        made.inside.append((take, proof))
    return made


def _field(name: str) -> Take:
    get = attrgetter(name)
    return lambda column: list(map(get, column))


def _items(column: Column) -> Column:
    """Takes the items of lists, tuples or sets, in a third of the time of a loop."""
    return get_referents(*column)


def _values_by_text(column: Column) -> Column:
    """Takes the values of dicts likewise. Raises TypeError for a dict whose keys are not all exactly of type `str`:
    then the keys come too."""
    found = get_referents(*column)
    if len(found) != sum(map(len, column)):
        raise TypeError("keys that are no text")
    return found


def _keys(column: Column) -> Column:
    return list(chain.from_iterable(column))


def _values(column: Column) -> Column:
    return list(chain.from_iterable(map(dict.values, column)))


def columns(values: Column) -> list[Column]:
    """Cuts values into columns of at most COLUMN_MAX."""
    if 0 < len(values) <= COLUMN_MAX:
        return [values]
    return [values[at : at + COLUMN_MAX] for at in range(0, len(values), COLUMN_MAX)]


def prove(value: Any, proof: Proof) -> Iterator[bool | None]:
    """Yields None now and then, and at last whether the value is proved to come back."""
    todo: list[tuple[int, Take, Column, Proof]] = [(0, list, [value], proof)]
    looked = 0
    while todo:
        depth, take, around, proof = todo.pop()
        if looked > STEP_VALUES:
            looked = 0
            yield None
        try:
            column = take(around)
        except (AttributeError, TypeError):  # a field was deleted, or a dict has other keys
            yield False
            return
        looked += len(column)
        # Where one type is declared, groups find it quicker than a set does.
        kinds = {kind for kind, _ in groupby(column, type)} if len(proof.kinds) == 1 else set(map(type, column))
        right = kinds <= proof.kinds or _are_floats(column, kinds, proof)
        if depth > DEPTH_MAX or not right or (datetime in kinds and not _are_plain(column)):
            yield False
            return
        if proof.inside:
            if NoneType in kinds:
                column = [each for each in column if each is not None]
            todo += [(depth + 1, take, part, inner) for part in columns(column) for take, inner in proof.inside]
    yield True


def _are_floats(column: Column, kinds: set[type], proof: Proof) -> bool:
    """Whether all values of an undeclared type are integers that a float holds exactly."""
    if float not in proof.kinds or not kinds <= proof.kinds | {int}:
        return False
    return all(-FLOAT_INT_MAX <= each <= FLOAT_INT_MAX for each in column if type(each) is int)


def _are_plain(column: Column) -> bool:
    """Whether msgpack can store all these times exactly. It lacks `fold`, and offsets with seconds."""
    times = [each for each in column if type(each) is datetime]
    return all(each.tzinfo in (None, UTC) and not each.fold for each in times)
