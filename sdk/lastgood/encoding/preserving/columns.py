"""Saves a state that has undeclared fields in many objects, without running Python code for each of them.

The declared fields of the new state are written into the decoded stored state. A *column* has all values at one place
of the declared type, such as the items of all players, and a *row* is the stored map of one object. The objects of a
state and their rows are listed in the same order, so a list of the loaded objects is all that a save needs.

This works for dataclasses and Structs in lists, dicts and optional fields, if writing the loaded state changes nothing.
Other states are traced and rebuilt object by object, with the same result (`origins.py`, `rebuilding.py`).
A `node` is msgspec's description of a type.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from itertools import chain, compress, islice, repeat
from operator import attrgetter, is_, is_not, itemgetter, setitem
from typing import Any, ClassVar, Final, NamedTuple

import msgspec
from msgspec import inspect

from lastgood.encoding import exact
from lastgood.encoding.classes.declarations import class_of
from lastgood.encoding.classes.defaults import child_types
from lastgood.encoding.classes.pydantic_dataclasses import is_pydantic_dataclass
from lastgood.encoding.codecs.anything import decode_exact_state
from lastgood.encoding.frame import Kind, Memento
from lastgood.encoding.preserving.inheritance import Matcher
from lastgood.encoding.preserving.origins import Origin, Path, decode_scalar
from lastgood.encoding.preserving.outlines import may_hold_objects

_CLASS_NODES: Final = (inspect.StructType, inspect.DataclassType)
_SEQUENCE_NODES: Final = (inspect.ListType, inspect.VarTupleType)
_ENCODERS: Final[dict[Kind, Callable[[Any], bytes]]] = {Kind.STRUCT: msgspec.msgpack.encode, Kind.JSON: exact.encode}
_DECODERS: Final[dict[Kind, Callable[[Any], Any]]] = {
    Kind.STRUCT: msgspec.msgpack.decode,
    Kind.JSON: msgspec.json.Decoder(float_hook=msgspec.Raw).decode,  # keeps the text of numbers without parsing it
}


class _Irregular(Exception):
    """A type or a value cannot be processed in columns."""


class _Column(NamedTuple):
    node: Any
    values: list[Any]
    paths: list[Path] | None = None


@dataclass(slots=True)
class ObjectColumns:
    """The objects of a loaded state. None stands for the state itself, which must not be kept alive."""

    name: str
    root: Any
    encoding: Kind
    objects: list[Any]
    has_members: ClassVar = True  # as in `CompactOrigins`

    @classmethod
    def of(cls, name: str, root: Any, stored: Memento, state: Any) -> ObjectColumns | None:
        """Returns None if the state must be traced, or if only its top level has undeclared fields."""
        if (encode := _ENCODERS.get(stored.kind)) is None:
            return None
        with suppress(_Irregular, KeyError, AttributeError, TypeError):
            objects = _objects_of(root, state)
            stored_data = decode_exact_state(stored)
            columns = list(_columns(_Column(root, [stored_data]), is_stored=True))
            nested_columns = columns[1:] if isinstance(root, _CLASS_NODES) else columns
            rows = _values_of(columns)
            if len(rows) == len(objects) and any(map(_has_undeclared, nested_columns)):
                payload = encode(stored_data)
                if encode(_write(root, [state], iter(rows))[0]) == payload:
                    return cls(name, root, stored.kind, [None if item is state else item for item in objects])
        return None

    def merge(self, stored: Memento, state: Any) -> tuple[bytes, ObjectColumns] | None:
        """Returns the payload and the objects of a new state, or None if it is irregular. Raises Unsavable."""
        with suppress(_Irregular, AttributeError, TypeError):
            objects = _objects_of(self.root, state)
            stored_data = _DECODERS[self.encoding](stored.payload)
            rows = _values_of(_columns(_Column(self.root, [stored_data]), is_stored=True))
            loaded = [state, *self.objects[1:]] if self.objects and self.objects[0] is None else self.objects
            if len(objects) != len(loaded) or not all(map(is_, objects, loaded, strict=True)):
                rows = self._rows_of(objects, state, dict(zip(map(id, loaded), rows, strict=True)), loaded, stored_data)
            payload = _ENCODERS[self.encoding](_write(self.root, [state], iter(rows))[0])
            if objects and objects[0] is state:
                objects[0] = None
            return payload, ObjectColumns(self.name, self.root, self.encoding, objects)
        return None

    def _rows_of(
        self, objects: list[Any], state: Any, rows_by_id: dict[int, Any], loaded: list[Any], stored_data: Any
    ) -> list[Any]:
        """Returns the row of each object or of its predecessor, or else an empty one."""
        object_ids = list(map(id, objects))
        rows = list(map(rows_by_id.get, object_ids))
        new_indexes = list(compress(range(len(rows)), map(is_, rows, repeat(None))))
        inherited = {}
        if new_indexes and (removed_ids := rows_by_id.keys() - object_ids):
            columns = self._stored_columns(stored_data)
            loaded_paths = dict(zip(map(id, loaded), chain(*(column.paths or () for column in columns)), strict=True))
            removed = list(self._origins(columns, loaded, removed_ids))
            inherited = Matcher(removed, loaded_paths).match({self.name: state}, objects, {})
        for index in new_indexes:
            rows[index] = inherited[object_ids[index]].stored if object_ids[index] in inherited else {}
        return rows

    def expand(self, stored_data: Any) -> Iterator[Origin]:
        """Yields the origins that tracing would have found."""
        return self._origins(self._stored_columns(stored_data), self.objects, set(map(id, self.objects)))

    def _stored_columns(self, stored_data: Any) -> list[_Column]:
        return list(_columns(_Column(self.root, [stored_data], [(self.name,)]), is_stored=True))

    def _origins(self, columns: list[_Column], loaded: list[Any], wanted_ids: set[int]) -> Iterator[Origin]:
        remaining = iter(loaded)
        for node, rows, paths in columns:
            declared_names = _stored_names(node)
            instances = list(islice(remaining, len(rows)))
            is_wanted = map(wanted_ids.__contains__, map(id, instances))
            for instance, row, path in compress(zip(instances, rows, paths or (), strict=True), is_wanted):
                undeclared = {name: item for name, item in row.items() if name not in declared_names}
                yield Origin(instance, node, path, self.encoding, row, undeclared, {}, {}, {})


def _stored_names(node: Any) -> set[Any]:
    return {field.encode_name for field in node.fields} | ({getattr(node, "tag_field", None)} - {None})


def _has_undeclared(column: _Column) -> bool:
    return max(map(len, column.values)) > len(_stored_names(column.node))


def _objects_of(root: Any, state: Any) -> list[Any]:
    return _values_of(_columns(_Column(root, [state]), is_stored=False))


def _values_of(columns: Any) -> list[Any]:
    return list(chain.from_iterable(column.values for column in columns))


def _columns(column: _Column, *, is_stored: bool) -> Iterator[_Column]:
    """Yields the columns of objects, or of rows, within a column. Parents come first. Raises _Irregular."""
    node, values, paths = column
    if not values or not may_hold_objects(node):
        return
    if isinstance(node, _CLASS_NODES):
        if getattr(node, "array_like", False) or is_pydantic_dataclass(class_of(node.cls)):
            raise _Irregular
        _require_types(values, dict if is_stored else class_of(node.cls))
        yield column
        for field in node.fields:
            if may_hold_objects(field.type):
                members = list(map(itemgetter(field.encode_name) if is_stored else attrgetter(field.name), values))
                member_paths = paths and [(*path, field.encode_name) for path in paths]
                yield from _columns(_Column(field.type, members, member_paths), is_stored=is_stored)
    else:
        yield from _columns(_contents(column), is_stored=is_stored)


def _contents(column: _Column) -> _Column:
    """Returns the values within a column of containers or optional values. Raises _Irregular."""
    node, values, paths = column
    if isinstance(node, inspect.Metadata):
        return _Column(node.type, values, paths)
    options = [option for _, option in child_types(node) if not isinstance(option, inspect.NoneType)]
    if isinstance(node, inspect.UnionType) and len(options) == 1:
        is_present = list(map(is_not, values, repeat(None)))
        return _Column(options[0], list(compress(values, is_present)), paths and list(compress(paths, is_present)))
    if isinstance(node, _SEQUENCE_NODES):
        _require_types(values, list, tuple)
        paths = paths and _member_paths(paths, map(range, map(len, values)))
        return _Column(node.item_type, list(chain.from_iterable(values)), paths)
    if isinstance(node, inspect.DictType) and not may_hold_objects(node.key_type):
        _require_types(values, dict)
        if paths and not isinstance(node.key_type, inspect.StrType):  # JSON has all keys as text
            paths = _member_paths(paths, ([decode_scalar(node.key_type, key) for key in keys] for keys in values))
        elif paths:
            paths = _member_paths(paths, values)
        return _Column(node.value_type, list(chain.from_iterable(map(dict.values, values))), paths)
    raise _Irregular


def _member_paths(paths: list[Path], steps: Iterable[Iterable[Any]]) -> list[Path]:
    return [path + step for path, own_steps in zip(paths, steps, strict=True) for step in zip(own_steps, strict=True)]


def _require_types(values: list[Any], *classes: type) -> None:
    if not set(map(type, values)).issubset(classes):
        raise _Irregular


def _write(node: Any, values: list[Any], rows: Iterator[Any]) -> list[Any]:
    """Returns a column with rows in place of its objects. `rows` has the order of `_columns`, and they are modified."""
    if not values or not may_hold_objects(node):
        return values
    if isinstance(node, _CLASS_NODES):
        own_rows = list(islice(rows, len(values)))
        if isinstance(node, inspect.StructType) and node.tag_field is not None:
            deque(map(setitem, own_rows, repeat(node.tag_field), repeat(node.tag)), maxlen=0)
        for field in node.fields:
            members = _write(field.type, list(map(attrgetter(field.name), values)), rows)
            deque(map(setitem, own_rows, repeat(field.encode_name), members), maxlen=0)
        return own_rows
    item_node, items, _ = _contents(_Column(node, values))
    written = iter(_write(item_node, items, rows))
    if isinstance(node, inspect.DictType):
        return [dict(zip(keys, written, strict=False)) for keys in values]
    if isinstance(node, _SEQUENCE_NODES):
        return [list(islice(written, len(sequence))) for sequence in values]
    is_optional = isinstance(node, inspect.UnionType)
    return [None if value is None and is_optional else next(written) for value in values]
