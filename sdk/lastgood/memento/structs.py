"""Codecs for typed Python values, whose fields are saved by name: `StructCodec` (msgpack) and `JsonCodec`."""

from __future__ import annotations

import threading
import typing
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from copy import copy
from hashlib import blake2b
from typing import Any, ClassVar, Final, Generic, Protocol, TypeAlias, TypeVar

import msgspec
from msgspec import inspect

from lastgood.memento import offenders
from lastgood.memento.defaults import OBJECT_NODES, DefaultsFiller, child_types
from lastgood.memento.frame import (
    FINGERPRINT_BYTES,
    DamagedMemento,
    Incompatible,
    Kind,
    Memento,
    Unsavable,
    check_identity,
)
from lastgood.memento.mirrors import MirrorBuilder, has_fields
from lastgood.memento.offenders import are_identical
from lastgood.memento.proving import Proof, proof_of, prove
from lastgood.names import several

S = TypeVar("S")
Later: TypeAlias = list[Iterator[bool | None]]
LARGE_BYTES: Final = 256 << 10  # to check so much takes milliseconds


class Codec(Protocol[S]):
    """Turns a state into a memento and back. Any object with these two methods is a codec.

    `pack` raises Unsavable, `unpack` Incompatible; neither changes anything.

    >>> codec: lastgood.Codec = lastgood.JsonCodec(dict, name="scores", version=1)
    >>> codec.unpack(codec.pack({"ann": 3}))
    {'ann': 3}
    """

    def pack(self, state: S, /) -> Memento:
        """Returns a memento of the current state."""

    def unpack(self, memento: Memento, /) -> S:
        """Returns a new state from a memento."""


class VersionedCodec:
    """The base of the built-in codecs. It holds the schema's name and versions, and checks which mementos are
    readable.
    """

    _kind: ClassVar[Kind]
    _fingerprint: bytes

    def __init__(self, name: str, version: int, reads_from: int, readable_from: int) -> None:
        """Raises ValueError for an invalid name or version."""
        check_identity(name, version, readable_from)
        check_identity(name, version, reads_from)
        self.name = name
        self.version = version
        self.reads_from = reads_from
        self.readable_from = readable_from

    def _memento(self, payload: bytes) -> Memento:
        return Memento(
            kind=self._kind,
            schema=self.name,
            version=self.version,
            reads_from=self.readable_from,
            fingerprint=self._fingerprint,
            payload=payload,
        )

    def _check_readable(self, memento: Memento) -> None:
        """Raises Incompatible if this schema and version can't read the memento."""
        name, version, stored_version = self.name, self.version, memento.version
        if memento.schema != name or memento.kind != self._kind:
            raise Incompatible(
                f"got a memento of {memento.schema!r} ({memento.kind.name.lower()}), but this code reads {name!r} "
                f"({self._kind.name.lower()})"
            )
        if stored_version < self.reads_from:
            raise Incompatible(
                f"{name}: the memento has version {stored_version}, but version {version} of this code reads only version "
                f"{self.reads_from} and later"
            )
        if version < memento.reads_from:
            raise Incompatible(
                f"{name}: the memento has version {stored_version}, to be read by version {memento.reads_from} or newer; "
                f"this code has version {version}"
            )
        if stored_version == version and memento.fingerprint != self._fingerprint:
            raise Incompatible(
                f"{name}: the memento and this code both have version {version}, but their fields differ "
                f"({memento.fingerprint.hex()[:8]} and {self._fingerprint.hex()[:8]}); increase version= whenever the "
                "fields change"
            )


@contextmanager
def explain_encoding_errors(value: Any, name: str) -> Iterator[Callable[[Any], Any]]:
    """Converts encoding errors in the block to Unsavable, with the path of the cause. Yields the `enc_hook` to use."""
    rejected_values: list[Any] = []

    def reject(child: Any) -> Any:
        rejected_values.append(child)
        raise TypeError(type(child).__qualname__)

    try:
        yield reject
    except (TypeError, ValueError, OverflowError, RecursionError, msgspec.MsgspecError) as error:
        message, path = offenders.explain_error(value, name, error, rejected_values)
        raise Unsavable(message, path=path) from error


def encoded(format_module: Any, value: Any, name: str) -> bytes:
    """Encodes a value with `msgspec.msgpack` or `msgspec.json`. Raises Unsavable with the path of a value that can't
    be encoded."""
    with explain_encoding_errors(value, name) as reject:
        payload: bytes = format_module.encode(value, enc_hook=reject)
    if format_module is msgspec.json and b"null" in payload:
        path = offenders.find_not_finite(value, name)
        if path is not None:
            raise Unsavable(f"{path} is not a finite number, so JSON cannot represent it", path=path)
    return payload


class _TypedCodec(VersionedCodec, Generic[S]):
    """The base of StructCodec and JsonCodec, which differ only in their format."""

    _format: ClassVar[Any]
    """Module of msgspec for the format."""

    def __init__(
        self,
        kind: type[S] | Any,
        *,
        name: str | None = None,
        version: int,
        exclude: Collection[str] | str = (),
        renamed: Mapping[str, str | tuple[str, ...]] | None = None,
        reads_from: int = 1,
        readable_from: int = 1,
        checked: bool = True,
    ) -> None:
        """Creates a codec for `kind`, which is a dataclass, a msgspec Struct, or a container type of these.

        - `name`: the name of the schema, by default the class name in lower case.
        - `version`: the version of the schema. Increase it whenever the fields change.
        - `exclude`: fields that are not saved, such as `Player.lock`. They are loaded with their defaults.
        - `renamed`: `{"Player.hp": "health"}` reads the field `health` of an older memento as `hp`.
        - `reads_from`: the oldest version that this code can read.
        - `readable_from`: the oldest version of the code that may read what this version writes.
        - `checked`: whether `pack` verifies that its result can be restored. Disabling this saves time.

        Raises Unsavable for a field whose type cannot be encoded, and ValueError for an invalid name.
        """
        if has_fields(type(kind)):
            raise ValueError(f"pass the class {type(kind).__name__}, not an instance of it")
        name = name if name is not None else getattr(kind, "__name__", "").lower()
        super().__init__(name, version, reads_from, readable_from)
        self.kind = kind
        self._checked = checked
        self._excluded = frozenset(several(exclude))
        self._mirrors = MirrorBuilder(self._excluded)
        self._mirror = self._mirrors.mirror_of(kind)
        self._root = root = describe_type(self._mirror.saved_type, self.name)
        if self._kind is Kind.JSON:
            reject_bytes_fields(root, self.name)
        self._fingerprint = fingerprint(root)
        self._renames = FieldRenamer(root, renamed or {})
        self._defaults = DefaultsFiller(root)
        self._requires_exact_class = isinstance(kind, type)
        self._decode = self._format.Decoder(self._mirror.saved_type).decode
        self._proof: Proof | None = None
        if self._kind is Kind.STRUCT and self._mirror.to_mirror is None:  # else the class itself is made again
            self._proof = proof_of(root)

    # ------------------------------------------------------------ saving

    def pack(self, state: S) -> Memento:
        """Packs a state. Raises Unsavable with the path of a value that cannot be encoded or would be loaded
        differently.
        """
        return self.pack_soon(state, None)

    def pack_soon(self, state: S, later: Later | None) -> Memento:
        """Like `pack`, but appends the slow check of a large state to `later` instead of running it.

        The memento is then valid only if that check yields True.
        """
        if self._requires_exact_class and type(state) is not self.kind:
            raise Unsavable(f"{self.name} must be a {self.kind.__name__}, got {type(state).__qualname__}")
        saved_state = state
        if self._mirror.to_mirror is not None:
            try:
                saved_state = self._mirror.to_mirror(state)
            except (TypeError, AttributeError) as error:
                raise Unsavable(f"{self.name} is not of the declared types: {error}") from error
        payload = encoded(self._format, saved_state, self.name)
        if self._defaults.fill(saved_state):
            payload = encoded(self._format, saved_state, self.name)
        if self._checked and self._proof is not None:
            proof_steps = prove(saved_state, self._proof)
            if later is not None and len(payload) >= LARGE_BYTES:
                later.append(proof_steps)
            elif not any(proof_steps):
                self._check_round_trip(saved_state, payload)
        elif self._checked:
            self._check_round_trip(saved_state, payload)
        return self._memento(payload)

    def _check_round_trip(self, saved_state: Any, payload: bytes) -> None:
        """Decodes `payload`, and raises Unsavable if the result differs from `saved_state`."""
        mirror = self._mirror
        try:
            loaded_state = self._decode(payload)
        except msgspec.MsgspecError as error:
            raise Unsavable(f"{self.name} is not of the declared types: {self._error_text(error)}") from error
        if mirror.from_mirror is not None and mirror.to_mirror is not None:
            try:
                loaded_state = mirror.to_mirror(mirror.from_mirror(loaded_state))  # as `__post_init__` changes it
            except Exception as error:
                raise Unsavable(f"{self.name} cannot be reconstructed: {type(error).__name__}: {error}") from error
        with explain_encoding_errors(saved_state, self.name):
            if are_identical(saved_state, loaded_state):
                return
        difference = offenders.find_difference(saved_state, loaded_state, self.name)
        if difference is not None:
            path, message = difference
            raise Unsavable(f"{path}: {message}", path=path)

    # ------------------------------------------------------------ reading

    def unpack(self, memento: Memento) -> S:
        """Decodes a new state. Raises DamagedMemento, or Incompatible with the field and the versions."""
        self._check_readable(memento)
        try:
            if self._renames and self._may_have_old_names(memento):
                plain_data = self._renames(self._format.decode(memento.payload))
                saved_state = self._decode(self._format.encode(plain_data))
            else:
                saved_state = self._decode(memento.payload)
        except msgspec.ValidationError as error:
            raise Incompatible(
                f"{self._error_text(error)}: the memento has version {memento.version}, but this code has version "
                f"{self.version}"
            ) from error
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
            raise DamagedMemento(f"{self.name}: the payload can't be read: {error}") from error
        from_mirror = self._mirror.from_mirror
        state: S = saved_state if from_mirror is None else from_mirror(saved_state)
        return state

    def _may_have_old_names(self, memento: Memento) -> bool:
        if memento.version != self.version:
            return memento.version < self.version
        # A `change` by an older codec keeps the version, but the objects that it adds have the old names.
        payload = bytes(memento.payload)
        return any(name.encode() in payload for names in self._renames.new_names_by_class.values() for name in names)

    def _error_text(self, error: Exception) -> str:
        """Returns msgspec's message, with the schema name in place of the `$` that denotes the root."""
        return str(error).replace("`$", f"`{self.name}")


def unchecked(codec: Codec[S]) -> Codec[S]:
    """Returns a copy of a typed codec that skips the slow round-trip check. Other codecs are returned unchanged."""
    if not isinstance(codec, _TypedCodec):
        return codec
    unchecked_codec = copy(codec)
    unchecked_codec._checked = False
    return unchecked_codec


class StructCodec(_TypedCodec[S]):
    """Saves dataclasses and msgspec Structs as msgpack: compact, fast, fields by name.

    Newer code reads old mementos and older code new ones. Fields may be added with a default, removed, renamed
    (`renamed=`) or widened (`int` to `float`, `str` to `str | None`). Other changes are Incompatible.

    >>> @dataclasses.dataclass
    ... class Game:
    ...     score: int
    ...     lock: object = dataclasses.field(default_factory=threading.Lock)
    >>> codec = lastgood.StructCodec(Game, version=1, exclude=["Game.lock"])
    >>> codec.unpack(codec.pack(Game(score=7))).score
    7
    """

    _kind = Kind.STRUCT
    _format: ClassVar[Any] = msgspec.msgpack


class JsonCodec(_TypedCodec[S]):
    """Saves as StructCodec does, but in JSON: larger and slower, readable by any tool. Refuses NaN, infinity and bytes.

    >>> codec = lastgood.JsonCodec(dict[str, int], name="scores", version=1)
    >>> bytes(codec.pack({"ann": 3}).payload)
    b'{"ann":3}'
    """

    _kind = Kind.JSON
    _format: ClassVar[Any] = msgspec.json


# ------------------------------------------------------------------
# Schema of a codec's type: can it be saved by name, what is its fingerprint, which fields had other names.
#
# Works on msgspec's description of the types (`msgspec.inspect`), so a class is known by its fields, not by its name.

_POSITIONAL_ERROR: Final = (
    "is saved by position, so a field that is added or moved would be misread: use a dataclass or Struct"
)


def describe_type(declared_type: Any, name: str) -> inspect.Type:
    """Returns msgspec's description of a type. Raises Unsavable, which names a field whose type can't be encoded."""
    try:
        root = inspect.type_info(declared_type)
    except NameError as error:
        raise Unsavable(f"{name}: {error}: the fields' types must be known where the codec is made") from error
    except TypeError as error:
        path, unsupported_type, field = _find_unsupported_type(declared_type, name)
        # `threading.Lock` was a function named allocate_lock before Python 3.13.
        type_name = (
            "Lock"
            if unsupported_type is threading.Lock
            else getattr(unsupported_type, "__qualname__", repr(unsupported_type))
        )
        raise _unserializable_error(path, type_name, field) from error
    for path, node, field in _walk(root, name, "", ()):
        _check_savable(path, node, field)
    return root


def _find_unsupported_type(declared_type: Any, path: str, field: str = "") -> tuple[str, Any, str]:
    """Returns (path, type, Class.field) of the innermost declared type that msgspec can't describe."""
    if isinstance(declared_type, type) and hasattr(declared_type, "__annotations__"):
        hints = typing.get_type_hints(declared_type, include_extras=True)
        children = [(f"{path}.{name}", child, f"{declared_type.__name__}.{name}") for name, child in hints.items()]
    else:
        children = [(f"{path}[]", child, field) for child in typing.get_args(declared_type)]
    for child_path, child, name in children:
        try:
            inspect.type_info(child)
        except TypeError:
            return _find_unsupported_type(child, child_path, name)
    return path, declared_type, field


def _unserializable_error(path: str, type_name: str, field: str) -> Unsavable:
    advice = f"leave it out with exclude=[{field!r}]" if field else "declare a different type"
    return Unsavable(f"{path} is of type {type_name}, which cannot be serialized: {advice}", path=path)


def _check_savable(path: str, node: inspect.Type, field: str) -> None:
    if isinstance(node, inspect.CustomType | inspect.RawType | inspect.ExtType):
        raise _unserializable_error(path, getattr(node, "cls", type(node)).__qualname__, field)
    if isinstance(node, inspect.NamedTupleType):
        raise Unsavable(f"{path}: {node.cls.__name__} {_POSITIONAL_ERROR}", path=path)
    if isinstance(node, inspect.StructType):
        if node.array_like:
            raise Unsavable(f"{path}: {node.cls.__name__} (array_like) {_POSITIONAL_ERROR}", path=path)
        if node.cls.__struct_config__.omit_defaults:
            # A value that equals the default is left out today, and would later be read as a changed default.
            raise Unsavable(
                f"{path}: {node.cls.__name__} has omit_defaults: a default that changes would change old values"
            )


def reject_bytes_fields(root: inspect.Type, name: str) -> None:
    """Raises Unsavable if a type contains bytes.

    JSON stores bytes as text, so old values would be misread after a field changed between str and bytes.
    """
    for path, node, _ in _walk(root, name, "", ()):
        if isinstance(node, inspect.BytesType | inspect.ByteArrayType | inspect.MemoryViewType):
            raise Unsavable(
                f"{path} has type bytes, which JSON cannot distinguish from a string; use StructCodec", path=path
            )


def _walk(
    node: inspect.Type, path: str, field: str, ancestor_ids: tuple[int, ...]
) -> Iterator[tuple[str, inspect.Type, str]]:
    """Yields `node` and all types within it, each with its path and its enclosing field (`Class.field`, or "")."""
    if id(node) in ancestor_ids:
        return
    yield path, node, field
    for step, child in child_types(node):
        owner = f"{node.cls.__name__}{step}" if isinstance(node, OBJECT_NODES) else field
        yield from _walk(child, path + step, owner, (*ancestor_ids, id(node)))


def fingerprint(root: inspect.Type) -> bytes:
    """Returns a digest of the field names, types, constraints and required flags. It ignores class names and
    defaults.
    """
    return blake2b(msgspec.json.encode(_canonical_form(root, [])), digest_size=FINGERPRINT_BYTES).digest()


def _canonical_form(node: inspect.Type, ancestor_ids: list[int]) -> Any:
    """Describes a type as JSON data. Its digest is stored in mementos, so the result must never change."""
    if id(node) in ancestor_ids:
        return f"up {len(ancestor_ids) - ancestor_ids.index(id(node))}"
    ancestor_ids.append(id(node))
    try:
        type_name = type(node).__name__.removesuffix("Type").lower()
        if isinstance(node, OBJECT_NODES):
            # A dataclass, a Struct and a TypedDict with the same fields have the same bytes.
            fields = sorted(
                [field.encode_name, _canonical_form(field.type, ancestor_ids), field.required] for field in node.fields
            )
            return ["object", fields, repr(getattr(node, "tag", None)), getattr(node, "tag_field", None)]
        if isinstance(node, inspect.UnionType):
            return [
                "union",
                sorted((_canonical_form(member, ancestor_ids) for member in node.types), key=msgspec.json.encode),
            ]
        if isinstance(node, inspect.EnumType):
            return ["enum", sorted(repr(member.value) for member in node.cls)]
        if isinstance(node, inspect.LiteralType):
            return ["literal", sorted(map(repr, node.values))]
        child_forms = [_canonical_form(member, ancestor_ids) for _, member in child_types(node)]
        constraints = [
            [name, repr(value)]
            for name in node.__struct_fields__
            if name not in ("item_type", "item_types", "key_type", "value_type")
            and (value := getattr(node, name)) is not None
        ]
        return [type_name, child_forms, constraints]
    finally:
        ancestor_ids.pop()


class FieldRenamer:
    """Renames fields of older mementos: `{"Player.hp": ("health",)}` reads `health` as `hp`."""

    def __init__(self, root: inspect.Type, renamed: Mapping[str, str | tuple[str, ...]]) -> None:
        self._root = root
        self.new_names_by_class: dict[str, dict[str, str]] = {}
        classes: list[Any] = [node for _, node, _ in _walk(root, "", "", ()) if isinstance(node, OBJECT_NODES)]
        fields_by_name = {f"{node.cls.__name__}.{field.name}": field for node in classes for field in node.fields}
        for name, old_names in renamed.items():
            if name not in fields_by_name:
                raise ValueError(
                    f"renamed: there is no field {name}; the fields are {', '.join(sorted(fields_by_name)) or 'none'}"
                )
            class_name = name.partition(".")[0]
            for old_name in (old_names,) if isinstance(old_names, str) else old_names:
                if any(
                    old_name == fields_by_name[key].encode_name
                    for key in fields_by_name
                    if key.startswith(f"{class_name}.")
                ):
                    raise ValueError(
                        f"renamed: {old_name!r} is a current field of {class_name}, so it can't be an old name of {name}"
                    )
                self.new_names_by_class.setdefault(class_name, {})[old_name] = fields_by_name[name].encode_name

    def __bool__(self) -> bool:
        return bool(self.new_names_by_class)

    def __call__(self, plain_data: Any) -> Any:
        """Returns untyped decoded data with the current field names."""
        return self._rename_within(self._root, plain_data)

    def _rename_within(self, node: Any, value: Any) -> Any:
        if isinstance(node, inspect.UnionType):
            for member in node.types:
                tag_field = getattr(member, "tag_field", None)
                # At most one type of the union fits this kind of value. The others leave it as it is.
                if tag_field is None or (
                    isinstance(value, dict) and value.get(tag_field) == getattr(member, "tag", None)
                ):
                    value = self._rename_within(member, value)
        elif isinstance(value, dict):
            if isinstance(node, OBJECT_NODES):
                return self._rename_fields(node, value)
            if isinstance(node, inspect.DictType):
                return {key: self._rename_within(node.value_type, child) for key, child in value.items()}
        elif isinstance(value, list):
            if isinstance(node, inspect.TupleType):
                if len(value) == len(node.item_types):
                    return [
                        self._rename_within(item_type, child)
                        for item_type, child in zip(node.item_types, value, strict=True)
                    ]
            elif hasattr(node, "item_type"):
                return [self._rename_within(node.item_type, item) for item in value]
        return value

    def _rename_fields(self, node: Any, value: dict[Any, Any]) -> dict[Any, Any]:
        new_names = self.new_names_by_class.get(node.cls.__name__, {})
        types = {field.encode_name: field.type for field in node.fields}
        fields = {key: child for key, child in value.items() if key not in new_names}
        for old_name, new_name in new_names.items():
            if old_name in value:
                fields.setdefault(new_name, value[old_name])  # if both names are there, today's wins
        return {key: self._rename_within(types[key], child) if key in types else child for key, child in fields.items()}
