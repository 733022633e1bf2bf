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
from lastgood.memento.defaults import OBJECTS, Defaults, parts
from lastgood.memento.frame import (
    FINGERPRINT_BYTES,
    DamagedMemento,
    Incompatible,
    Kind,
    Memento,
    Unsavable,
    check_identity,
)
from lastgood.memento.mirrors import Mirrors, has_fields
from lastgood.memento.offenders import same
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


class Versioned:
    """Schema of a codec: its name and versions, and the check of which mementos it may read."""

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
        name, version, there = self.name, self.version, memento.version
        if memento.schema != name or memento.kind != self._kind:
            raise Incompatible(
                f"got a memento of {memento.schema!r} ({memento.kind.name.lower()}), but this code reads {name!r} "
                f"({self._kind.name.lower()})"
            )
        if there < self.reads_from:
            raise Incompatible(
                f"{name}: the memento has version {there}, but version {version} of this code reads only version "
                f"{self.reads_from} and later"
            )
        if version < memento.reads_from:
            raise Incompatible(
                f"{name}: the memento has version {there}, to be read by version {memento.reads_from} or newer; "
                f"this code has version {version}"
            )
        if there == version and memento.fingerprint != self._fingerprint:
            raise Incompatible(
                f"{name}: the memento and this code both have version {version}, but their fields differ "
                f"({memento.fingerprint.hex()[:8]} and {self._fingerprint.hex()[:8]}); increase version= whenever the "
                "fields change"
            )


@contextmanager
def named(value: Any, name: str) -> Iterator[Callable[[Any], Any]]:
    """Turns errors of encoding within the block into Unsavable with the path of the value. Yields the `enc_hook` to
    use."""
    stuck: list[Any] = []

    def refuse(inner: Any) -> Any:
        stuck.append(inner)
        raise TypeError(type(inner).__qualname__)

    try:
        yield refuse
    except (TypeError, ValueError, OverflowError, RecursionError, msgspec.MsgspecError) as error:
        words, path = offenders.reason(value, name, error, stuck)
        raise Unsavable(words, path=path) from error


def encoded(form: Any, value: Any, name: str) -> bytes:
    """Encodes a value with `msgspec.msgpack` or `msgspec.json`. Raises Unsavable with the path of a value that can't
    be encoded."""
    with named(value, name) as refuse:
        payload: bytes = form.encode(value, enc_hook=refuse)
    if form is msgspec.json and b"null" in payload:
        path = offenders.find_not_finite(value, name)
        if path is not None:
            raise Unsavable(f"{path} is not a finite number, so JSON cannot represent it", path=path)
    return payload


class _TypedCodec(Versioned, Generic[S]):
    """Base of both codecs, which differ only in the format."""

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
        """`kind`: a dataclass, a msgspec Struct, or a container type of these.

        `name`: name of the schema, by default the class's in lower case. `version`: raise it with every change of the
        fields. `exclude`: fields that are not saved, such as `Player.lock`; they come back with their defaults.
        `renamed`: `{"Player.hp": "health"}` reads `health` of an older memento as `hp`. `reads_from`: the oldest
        version that this code understands. `readable_from`: the oldest version of the code that may read what this one
        writes. `checked`: `pack` decodes its result and compares it, so that it can be restored for sure; False saves
        that time. Raises Unsavable, which names a field whose type can't be encoded, and ValueError for invalid names.
        """
        if has_fields(type(kind)):
            raise ValueError(f"pass the class {type(kind).__name__}, not an instance of it")
        name = name if name is not None else getattr(kind, "__name__", "").lower()
        super().__init__(name, version, reads_from, readable_from)
        self.kind = kind
        self._checked = checked
        self._excluded = frozenset(several(exclude))
        self._mirrors = Mirrors(self._excluded)
        self._mirror = self._mirrors.of(kind)
        self._root = root = type_of(self._mirror.kind, self.name)
        if self._kind is Kind.JSON:
            refuse_bytes(root, self.name)
        self._fingerprint = fingerprint(root)
        self._renames = Renames(root, renamed or {})
        self._defaults = Defaults(root)
        self._exact = isinstance(kind, type)
        self._decode = self._format.Decoder(self._mirror.kind).decode
        self._proof: Proof | None = None
        if self._kind is Kind.STRUCT and self._mirror.freeze is None:  # else the class itself is made again
            self._proof = proof_of(root)

    # ------------------------------------------------------------ saving

    def pack(self, state: S) -> Memento:
        """Packs a state. Raises Unsavable with the path of a value that can't be encoded or would not come back as
        it was."""
        return self.pack_soon(state, None)

    def pack_soon(self, state: S, later: Later | None) -> Memento:
        """`pack`, but `later` gets the check of a large state, which takes long: the memento is right if it yields
        True."""
        if self._exact and type(state) is not self.kind:
            raise Unsavable(f"{self.name} must be a {self.kind.__name__}, got {type(state).__qualname__}")
        saved = state
        if self._mirror.freeze is not None:
            try:
                saved = self._mirror.freeze(state)
            except (TypeError, AttributeError) as error:
                raise Unsavable(f"{self.name} is not of the declared types: {error}") from error
        payload = encoded(self._format, saved, self.name)
        if self._defaults.fill(saved):
            payload = encoded(self._format, saved, self.name)
        if self._checked and self._proof is not None:
            proof = prove(saved, self._proof)
            if later is not None and len(payload) >= LARGE_BYTES:
                later.append(proof)
            elif not any(proof):
                self._check(saved, payload)
        elif self._checked:
            self._check(saved, payload)
        return self._memento(payload)

    def _check(self, saved: Any, payload: bytes) -> None:
        mirror = self._mirror
        try:
            back = self._decode(payload)
        except msgspec.MsgspecError as error:
            raise Unsavable(f"{self.name} is not of the declared types: {self._words(error)}") from error
        if mirror.thaw is not None and mirror.freeze is not None:
            try:
                back = mirror.freeze(mirror.thaw(back))  # as `__post_init__` changes it
            except Exception as error:
                raise Unsavable(f"{self.name} cannot be reconstructed: {type(error).__name__}: {error}") from error
        with named(saved, self.name):
            if same(saved, back):
                return
        found = offenders.difference(saved, back, self.name)
        if found is not None:
            path, words = found
            raise Unsavable(f"{path}: {words}", path=path)

    # ------------------------------------------------------------ reading

    def unpack(self, memento: Memento) -> S:
        """Returns a new state from a memento. Raises Incompatible, which names field and versions, and
        DamagedMemento."""
        self._check_readable(memento)
        try:
            if self._renames and self._may_have_old_names(memento):
                plain = self._renames(self._format.decode(memento.payload))
                saved = self._decode(self._format.encode(plain))
            else:
                saved = self._decode(memento.payload)
        except msgspec.ValidationError as error:
            raise Incompatible(
                f"{self._words(error)}: the memento has version {memento.version}, but this code has version "
                f"{self.version}"
            ) from error
        except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
            raise DamagedMemento(f"{self.name}: the payload can't be read: {error}") from error
        thaw = self._mirror.thaw
        back: S = saved if thaw is None else thaw(saved)
        return back

    def _may_have_old_names(self, memento: Memento) -> bool:
        if memento.version != self.version:
            return memento.version < self.version
        # A `change` by an older codec keeps the version, but the objects that it adds have the old names.
        payload = bytes(memento.payload)
        return any(name.encode() in payload for names in self._renames.of.values() for name in names)

    def _words(self, error: Exception) -> str:
        return str(error).replace("`$", f"`{self.name}")


def unchecked(codec: Codec[S]) -> Codec[S]:
    """Returns the codec without the check of what it packs, which takes most of the time. Codecs of users stay as
    they are."""
    if not isinstance(codec, _TypedCodec):
        return codec
    quick = copy(codec)
    quick._checked = False
    return quick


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

_BY_POSITION: Final = (
    "is saved by position, so a field that is added or moved would be misread: use a dataclass or Struct"
)


def type_of(kind: Any, name: str) -> inspect.Type:
    """Returns msgspec's description of a type. Raises Unsavable, which names a field whose type can't be encoded."""
    try:
        root = inspect.type_info(kind)
    except NameError as error:
        raise Unsavable(f"{name}: {error}: the fields' types must be known where the codec is made") from error
    except TypeError as error:
        path, declared, field = _undescribed(kind, name)
        # `threading.Lock` was a function named allocate_lock before Python 3.13.
        called = "Lock" if declared is threading.Lock else getattr(declared, "__qualname__", repr(declared))
        raise _no_bytes(path, called, field) from error
    for path, node, field in _walk(root, name, "", ()):
        _check_savable(path, node, field)
    return root


def _undescribed(kind: Any, path: str, field: str = "") -> tuple[str, Any, str]:
    """Returns (path, type, Class.field) of the innermost declared type that msgspec can't describe."""
    if isinstance(kind, type) and hasattr(kind, "__annotations__"):
        hints = typing.get_type_hints(kind, include_extras=True)
        inside = [(f"{path}.{name}", inner, f"{kind.__name__}.{name}") for name, inner in hints.items()]
    else:
        inside = [(f"{path}[]", inner, field) for inner in typing.get_args(kind)]
    for where, inner, name in inside:
        try:
            inspect.type_info(inner)
        except TypeError:
            return _undescribed(inner, where, name)
    return path, kind, field


def _no_bytes(path: str, kind: str, field: str) -> Unsavable:
    advice = f"leave it out with exclude=[{field!r}]" if field else "declare a different type"
    return Unsavable(f"{path} is of type {kind}, which cannot be serialized: {advice}", path=path)


def _check_savable(path: str, node: inspect.Type, field: str) -> None:
    if isinstance(node, inspect.CustomType | inspect.RawType | inspect.ExtType):
        raise _no_bytes(path, getattr(node, "cls", type(node)).__qualname__, field)
    if isinstance(node, inspect.NamedTupleType):
        raise Unsavable(f"{path}: {node.cls.__name__} {_BY_POSITION}", path=path)
    if isinstance(node, inspect.StructType):
        if node.array_like:
            raise Unsavable(f"{path}: {node.cls.__name__} (array_like) {_BY_POSITION}", path=path)
        if node.cls.__struct_config__.omit_defaults:
            # A value that equals the default is left out today, and would later be read as a changed default.
            raise Unsavable(
                f"{path}: {node.cls.__name__} has omit_defaults: a default that changes would change old values"
            )


def refuse_bytes(root: inspect.Type, name: str) -> None:
    """Raises Unsavable if a type contains bytes: JSON has only text, so after a change between str and bytes an old
    value would be misread."""
    for path, node, _ in _walk(root, name, "", ()):
        if isinstance(node, inspect.BytesType | inspect.ByteArrayType | inspect.MemoryViewType):
            raise Unsavable(
                f"{path} has type bytes, which JSON cannot distinguish from a string; use StructCodec", path=path
            )


def _walk(node: inspect.Type, path: str, field: str, above: tuple[int, ...]) -> Iterator[tuple[str, inspect.Type, str]]:
    """Yields each type inside, with its path and the field that it belongs to as `Class.field` ("" for none)."""
    if id(node) in above:
        return
    yield path, node, field
    for step, inner in parts(node):
        owner = f"{node.cls.__name__}{step}" if isinstance(node, OBJECTS) else field
        yield from _walk(inner, path + step, owner, (*above, id(node)))


def fingerprint(root: inspect.Type) -> bytes:
    """Returns a digest of names, types, constraints and which fields are required; not of class names or defaults."""
    return blake2b(msgspec.json.encode(_described(root, [])), digest_size=FINGERPRINT_BYTES).digest()


def _described(node: inspect.Type, above: list[int]) -> Any:
    if id(node) in above:
        return f"up {len(above) - above.index(id(node))}"
    above.append(id(node))
    try:
        kind = type(node).__name__.removesuffix("Type").lower()
        if isinstance(node, OBJECTS):
            # A dataclass, a Struct and a TypedDict with the same fields have the same bytes.
            fields = sorted([field.encode_name, _described(field.type, above), field.required] for field in node.fields)
            return ["object", fields, repr(getattr(node, "tag", None)), getattr(node, "tag_field", None)]
        if isinstance(node, inspect.UnionType):
            return ["union", sorted((_described(one, above) for one in node.types), key=msgspec.json.encode)]
        if isinstance(node, inspect.EnumType):
            return ["enum", sorted(repr(one.value) for one in node.cls)]
        if isinstance(node, inspect.LiteralType):
            return ["literal", sorted(map(repr, node.values))]
        inner = [_described(one, above) for _, one in parts(node)]
        limits = [
            [name, repr(value)]
            for name in node.__struct_fields__
            if name not in ("item_type", "item_types", "key_type", "value_type")
            and (value := getattr(node, name)) is not None
        ]
        return [kind, inner, limits]
    finally:
        above.pop()


class Renames:
    """Renames fields of older mementos: `{"Player.hp": ("health",)}` reads `health` as `hp`."""

    def __init__(self, root: inspect.Type, renamed: Mapping[str, str | tuple[str, ...]]) -> None:
        self._root = root
        self.of: dict[str, dict[str, str]] = {}
        classes: list[Any] = [node for _, node, _ in _walk(root, "", "", ()) if isinstance(node, OBJECTS)]
        known = {f"{one.cls.__name__}.{field.name}": field for one in classes for field in one.fields}
        for name, old in renamed.items():
            if name not in known:
                raise ValueError(
                    f"renamed: there is no field {name}; the fields are {', '.join(sorted(known)) or 'none'}"
                )
            owner = name.partition(".")[0]
            for one in (old,) if isinstance(old, str) else old:
                if any(one == known[key].encode_name for key in known if key.startswith(f"{owner}.")):
                    raise ValueError(
                        f"renamed: {one!r} is a current field of {owner}, so it can't be an old name of {name}"
                    )
                self.of.setdefault(owner, {})[one] = known[name].encode_name

    def __bool__(self) -> bool:
        return bool(self.of)

    def __call__(self, plain: Any) -> Any:
        """Takes a decoded value, without types. Returns it with today's field names."""
        return self._read(self._root, plain)

    def _read(self, node: Any, value: Any) -> Any:
        if isinstance(node, inspect.UnionType):
            for one in node.types:
                tag_field = getattr(one, "tag_field", None)
                # At most one type of the union fits this kind of value. The others leave it as it is.
                if tag_field is None or (isinstance(value, dict) and value.get(tag_field) == getattr(one, "tag", None)):
                    value = self._read(one, value)
        elif isinstance(value, dict):
            if isinstance(node, OBJECTS):
                return self._read_object(node, value)
            if isinstance(node, inspect.DictType):
                return {key: self._read(node.value_type, inner) for key, inner in value.items()}
        elif isinstance(value, list):
            if isinstance(node, inspect.TupleType):
                if len(value) == len(node.item_types):
                    return [self._read(one, inner) for one, inner in zip(node.item_types, value, strict=True)]
            elif hasattr(node, "item_type"):
                return [self._read(node.item_type, one) for one in value]
        return value

    def _read_object(self, node: Any, value: dict[Any, Any]) -> dict[Any, Any]:
        names = self.of.get(node.cls.__name__, {})
        types = {field.encode_name: field.type for field in node.fields}
        found = {key: inner for key, inner in value.items() if key not in names}
        for old, today in names.items():
            if old in value:
                found.setdefault(today, value[old])  # if both names are there, today's wins
        return {key: self._read(types[key], inner) if key in types else inner for key, inner in found.items()}
