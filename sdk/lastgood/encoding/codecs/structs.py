"""Codecs for typed Python values, whose fields are saved by name: `StructCodec` (msgpack) and `JsonCodec`.

A codec serializes a state as a *memento* (`frame.py`). It saves a class with excluded fields through a *mirror* class
that lacks them (`mirrors.py`). A *proof* shows without decoding that a state would be restored exactly (`proving.py`).
"""

from collections.abc import Collection, Mapping
from contextlib import suppress
from copy import copy
from datetime import datetime
from functools import cached_property
from types import NoneType, UnionType
from typing import Any, ClassVar, Protocol, TypeAliasType, Union, _SpecialForm, get_args, get_origin

import msgspec
from msgspec.structs import replace

from lastgood.api.names import ensure_list
from lastgood.encoding.checks import diagnostics
from lastgood.encoding.checks.comparison import are_identical
from lastgood.encoding.checks.diagnostics import explain_encoding_errors
from lastgood.encoding.checks.nested_objects import find_unstored_field
from lastgood.encoding.checks.proving import (
    DEFERRED_CHECK_BYTES_MIN,
    DeferredChecks,
    RoundTripProof,
    build_proof,
    prove_round_trip,
)
from lastgood.encoding.classes.declarations import explain_recursive_alias
from lastgood.encoding.classes.defaults import DefaultsFiller
from lastgood.encoding.classes.fingerprints import fingerprint, possible_fingerprints
from lastgood.encoding.classes.mirrors import MirrorBuilder, build_mirror, has_fields
from lastgood.encoding.classes.renames import FieldRenamer, record_codec, report_two_names
from lastgood.encoding.classes.schema import describe_type, reject_bytes_fields
from lastgood.encoding.classes.stable_forms import (
    ONLY_SETS,
    UNSTABLE_TYPES,
    declared_unstable_types,
    find_unstable_types,
    has_named_zones,
    may_have_timestamps,
    nodes_within,
    to_stable_form,
)
from lastgood.encoding.codecs.json_form import convert_plain, decode_plain, encode_json_form
from lastgood.encoding.codecs.plain import NO_SCHEMA, encode_with_zones, unpack_plain
from lastgood.encoding.frame import DamagedMemento, Incompatible, Kind, Memento, Unsavable, check_name_and_versions

# Type checkers cannot derive a result type from these, such as `A | B`. A class is deliberately not among them, so that
# a function for the wrong class matches no overload.
type TypeExpression = UnionType | _SpecialForm | TypeAliasType


class Codec[S](Protocol):
    """Turns a state into a memento and back. Any object with these two methods is a codec.

    `pack` raises Unsavable and `unpack` raises Incompatible. Neither modifies its argument.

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

    def __init__(
        self,
        name: str,
        version: int,
        reads_from: int,
        readable_from: int | None,
        renamed: Mapping[str, Any] | None = None,
    ) -> None:
        """Raises ValueError for an invalid name or version."""
        if readable_from is None:
            check_name_and_versions(name, version, 1)
            readable_from = _default_readable_from(name, version) if renamed else 1
        check_name_and_versions(name, version, readable_from)
        check_name_and_versions(name, version, reads_from)
        self.name = name
        self._alternative_name = name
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

    def _has_own_fields(self, memento: Memento) -> bool:
        """Returns whether the fingerprint shows that a memento has the fields of this codec."""
        return memento.fingerprint == self._fingerprint

    def _has_other_fields(self, memento: Memento) -> bool:
        """Returns whether the fingerprint shows that it has other fields. If it shows neither, decoding decides."""
        return not self._has_own_fields(memento)

    def _check_readable(self, memento: Memento) -> None:
        """Raises Incompatible if this schema and version can't read the memento."""
        name = self.name
        version = self.version
        stored_version = memento.version
        if memento.schema not in (name, self._alternative_name) or memento.kind != self._kind:
            raise Incompatible(
                f"got a memento of {memento.schema!r} ({memento.kind.name.lower()}), but this code reads {name!r} "
                f"({self._kind.name.lower()})"
            )
        if stored_version < self.reads_from:
            raise Incompatible(
                f"{name}: the memento has version {stored_version}, but version {version} of this code reads "
                f"only version {self.reads_from} and later"
            )
        if version < memento.reads_from:
            raise Incompatible(
                f"{name}: the memento has version {stored_version}, to be read by version {memento.reads_from} "
                f"or newer; this code has version {version}. If the newer version has only renamed fields, give this "
                f"codec the reverse renamed=, version={stored_version + 1} and readable_from={stored_version + 1}"
            )
        if stored_version == version and self._has_other_fields(memento):
            raise self._other_fields_error(f"{memento.fingerprint.hex()[:8]} and {self._fingerprint.hex()[:8]}")

    def _other_fields_error(self, evidence: str) -> Incompatible:
        return Incompatible(
            f"{self.name}: the memento and this code both have version {self.version}, but their fields differ "
            f"({evidence}); increase version= whenever the fields change"
        )


def encode_payload(format_module: Any, value: Any, name: str) -> bytes:
    """Encodes a value with `msgspec.msgpack` or `msgspec.json`. Raises Unsavable with the path of a value that can't
    be encoded."""
    with explain_encoding_errors(value, name) as reject:
        payload: bytes = format_module.encode(value, enc_hook=reject)
    if format_module is msgspec.json and b"null" in payload:
        path = diagnostics.find_non_finite(value, name)
        if path is not None:
            raise Unsavable(f"{path} is not a finite number, so JSON cannot represent it", path=path)
    return payload


def _default_readable_from(name: str, version: int) -> int:
    """Returns the version in which a codec with `renamed` has got its new names. Raises ValueError if that is unknown.

    A memento has no room for the renames, so older code can only be kept from loading the defaults of those fields.
    """
    if version > 2:
        raise ValueError(
            f"{name}: renamed= needs readable_from=, because older code would load the default of a renamed field. "
            f"Pass the version of the latest rename, which is readable_from={version} if this version renames a field"
        )
    return version


class _TypedCodec[S](VersionedCodec):
    """The base of StructCodec and JsonCodec, which differ only in their format."""

    _format: ClassVar[Any]
    """Either `msgspec.msgpack` or `msgspec.json`."""

    def __init__(
        self,
        kind: type[S] | TypeExpression,
        *,
        name: str | None = None,
        version: int,
        exclude: Collection[str] | str = (),
        renamed: Mapping[str, str | tuple[str, ...]] | None = None,
        reads_from: int = 1,
        readable_from: int | None = None,
        checked: bool = True,
    ) -> None:
        """Creates a codec for `kind`, which is a dataclass, a msgspec Struct, or a container type of these.

        - `name`: the name of the schema, by default the class name in lower case.
        - `version`: the version of the schema. Increase it whenever the fields change.
        - `exclude`: fields that are not saved, such as `Player.lock`. They are loaded with their defaults.
        - `renamed`: `{"Player.hp": "health"}` reads the field `health` of another version's memento as `hp`.
        - `reads_from`: the oldest version that this code can read.
        - `readable_from`: the oldest version of the code that may read what this version writes. With `renamed`, pass
          the version of the latest rename; only versions 1 and 2 may omit it.
        - `checked`: whether `pack` verifies that its result can be restored. Disabling this saves time.

        Raises Unsavable for a field whose type cannot be encoded, and ValueError for an invalid name.
        """
        if has_fields(type(kind)):
            raise ValueError(f"pass the class {type(kind).__name__}, not an instance of it")
        default_name = getattr(kind, "__name__", "").lower()
        super().__init__(default_name if name is None else name, version, reads_from, readable_from, renamed)
        if name is None and get_origin(kind) is Union and len(get_args(kind)) == 2 and NoneType in get_args(kind):
            # Python 3.14 renamed `Optional`, so release 0.12.0 has stored both names.
            self.name, self._alternative_name = "optional", "union"
        self.kind: Any = kind
        self._checked = checked
        self._excluded = frozenset(ensure_list(exclude))
        try:
            self._mirrors, self._mirror = build_mirror(kind, self._excluded)
            self._root = root = describe_type(self._mirror.saved_type, self.name)
        except RecursionError:
            if problem := explain_recursive_alias(kind):
                raise Unsavable(f"{self.name}: {problem}") from None
            raise
        if self._kind is Kind.JSON:
            reject_bytes_fields(root, self.name)
        self._fingerprint = fingerprint(root)
        self._renames = FieldRenamer(root, renamed or {})
        record_codec(self.name, version, self._renames)
        self._defaults = DefaultsFiller(root)
        declared_types = declared_unstable_types(root)
        self._declares_sets = set in declared_types
        if self._kind is Kind.STRUCT:
            self._can_hold_times = datetime in declared_types
        else:  # a time within `Any` would be loaded from JSON as a string, so it is refused
            self._can_hold_times = msgspec.inspect.DateTimeType in map(type, nodes_within(root))
        self._requires_exact_class = isinstance(kind, type)
        self._decode = self._format.Decoder(self._mirror.saved_type).decode
        self._proof: RoundTripProof | None = None
        # With a mirror, loading calls the original class's constructor, whose effects a proof cannot predict.
        if self._kind is Kind.STRUCT and self._mirror.to_mirror is None:
            self._proof = build_proof(root)

    @cached_property
    def _possible_fingerprints(self) -> set[bytes] | None:
        """The digests that any release on any Python may have stored for these fields, or None if they are unknown."""
        digests = possible_fingerprints(self._root)
        if digests is not None and self._excluded:
            with suppress(ValueError, Unsavable):  # older releases could not create this codec
                older_type = MirrorBuilder(self._excluded, resolves_types=False).mirror_of(self.kind).saved_type
                digests.update(possible_fingerprints(describe_type(older_type, self.name)) or ())
        return digests

    def _has_own_fields(self, memento: Memento) -> bool:
        return super()._has_own_fields(memento) or memento.fingerprint in (self._possible_fingerprints or ())

    def _has_other_fields(self, memento: Memento) -> bool:
        return super()._has_other_fields(memento) and self._possible_fingerprints is not None

    def pack(self, state: S) -> Memento:
        """Packs a state. Raises Unsavable with the path of a value that cannot be encoded or would be loaded
        differently.
        """
        return self.pack_soon(state, None)

    def pack_soon(self, state: S, later: DeferredChecks | None, *, is_implicit: bool = False) -> Memento:
        """Like `pack`, but appends the slow check of a large state to `later` instead of running it.

        The memento is then valid only if that check yields True. A state with a named zone is stored as plain values,
        the only encoding that keeps the name. `is_implicit` says that the program has passed no codec. Such a state
        then has no fingerprint, so that release 0.13.0 can load it with its class.
        """
        if self._requires_exact_class and type(state) is not self.kind:
            raise Unsavable(f"{self.name} must be a {self.kind.__name__}, got {type(state).__qualname__}")
        saved_state = state
        if self._mirror.to_mirror is not None:
            try:
                saved_state = self._mirror.to_mirror(state)
            except (TypeError, AttributeError) as error:
                raise Unsavable(f"{self.name} is not of the declared types: {error}") from error
        payload = encode_payload(self._format, saved_state, self.name)
        if self._defaults.fill(saved_state):
            payload = encode_payload(self._format, saved_state, self.name)
        is_proven = False  # a proof also rules out zones, which saves the search for them
        if self._checked and self._proof is not None:
            proof_steps = prove_round_trip(saved_state, self._proof)
            if later is not None and len(payload) >= DEFERRED_CHECK_BYTES_MIN:
                later.append(proof_steps)
                is_proven = True
            else:
                is_proven = any(proof_steps)
        is_json = self._kind is Kind.JSON
        may_have_zones = not is_proven and self._can_hold_times and (is_json or may_have_timestamps(payload))
        if may_have_zones or self._declares_sets:
            unstable_types = find_unstable_types([saved_state], UNSTABLE_TYPES if may_have_zones else ONLY_SETS)
            has_zones = datetime in unstable_types and (is_implicit or has_named_zones(saved_state))
            if has_zones and (memento := self._pack_with_zones(saved_state)):
                return replace(memento, fingerprint=NO_SCHEMA) if is_implicit else memento
            if set in unstable_types or (unstable_types and not is_json):
                with explain_encoding_errors(saved_state, self.name):
                    payload = self._format.encode(to_stable_form(saved_state))
        if self._checked and not is_proven:
            self._check_round_trip(saved_state, payload)
        return self._memento(payload)

    def _pack_with_zones(self, saved_state: Any) -> Memento | None:
        """Returns None if plain values cannot represent the state, as when the keys of a dict are objects."""
        is_json = self._kind is Kind.JSON
        try:
            payload = bytes((encode_json_form if is_json else encode_with_zones)(saved_state, self.name))
            self._check_round_trip(saved_state, payload, Kind.PLAIN)
        except Unsavable:
            return None
        return self._memento(payload)._as_plain(payload, is_from_json=is_json)

    def is_plain_form(self, memento: Memento) -> bool:
        """Returns whether a memento holds this codec's class as plain values; see `pack_soon`."""
        is_from_class = self._kind is Kind.STRUCT and memento.schema == self.name
        return memento.kind is Kind.PLAIN and (memento.fingerprint != NO_SCHEMA or is_from_class)

    def _check_round_trip(self, saved_state: Any, payload: bytes, kind: Kind | None = None) -> None:
        """Decodes `payload`, and raises Unsavable if the result differs from `saved_state`."""
        mirror = self._mirror
        try:
            loaded_state = decode_plain(payload, mirror.saved_type) if kind is Kind.PLAIN else self._decode(payload)
        except (msgspec.MsgspecError, Incompatible) as error:
            raise Unsavable(f"{self.name} is not of the declared types: {self._error_text(error)}") from error
        if mirror.from_mirror is not None and mirror.to_mirror is not None:
            try:
                loaded_state = mirror.to_mirror(mirror.from_mirror(loaded_state))  # applies `__post_init__`
            except Exception as error:
                raise Unsavable(f"{self.name} cannot be reconstructed: {type(error).__name__}: {error}") from error
        with explain_encoding_errors(saved_state, self.name):
            if are_identical(saved_state, loaded_state):
                return
        difference = diagnostics.find_difference(saved_state, loaded_state, self.name)
        if difference is not None:
            path, message = difference
            raise Unsavable(f"{path}: {message}", path=path)

    def unpack(self, memento: Memento) -> S:
        """Decodes a new state. Raises DamagedMemento, or Incompatible with the field and the versions."""
        is_plain = self.is_plain_form(memento)
        lacks_fingerprint = is_plain and memento.fingerprint == NO_SCHEMA
        digest = self._fingerprint if lacks_fingerprint else memento.fingerprint
        self._check_readable(replace(memento, kind=self._kind, fingerprint=digest) if is_plain else memento)
        # A newer version may have reused an old name for another field.
        on_two_names = None if memento.version > self.version else report_two_names
        try:
            if is_plain:
                plain_data = unpack_plain(memento.payload)
                plain_data = self._renames(plain_data, on_two_names) if self._renames else plain_data
                saved_state = convert_plain(plain_data, self._mirror.saved_type)
                may_have_other_fields = lacks_fingerprint and memento.version == self.version
                if may_have_other_fields and (field := find_unstored_field(saved_state, plain_data)):
                    raise self._other_fields_error(f"the memento lacks {field}")
            elif self._renames and self._may_have_old_names(memento):
                plain_data = self._renames(self._format.decode(memento.payload), on_two_names)
                saved_state = self._decode(self._format.encode(plain_data))
            else:
                saved_state = self._decode(memento.payload)
        except msgspec.ValidationError as error:
            raise Incompatible(
                f"{self._error_text(error)}: the memento has version {memento.version}, but this code has version "
                f"{self.version}"
            ) from error
        except (msgspec.MsgspecError, ValueError, RecursionError) as error:
            raise DamagedMemento(f"{self.name}: the payload can't be read: {error}") from error
        self._defaults.complete_pydantic_dataclasses(saved_state)
        from_mirror = self._mirror.from_mirror
        state: S = saved_state if from_mirror is None else from_mirror(saved_state)
        return state

    def _may_have_old_names(self, memento: Memento) -> bool:
        if memento.version < self.version:
            return True
        # A `change` by an older codec keeps the version, but the objects that it adds have the old names.
        payload = bytes(memento.payload)
        return any(name.encode() in payload for names in self._renames.new_names_by_class.values() for name in names)

    def _error_text(self, error: Exception) -> str:
        """Returns msgspec's message, with the schema name in place of the `$` that denotes the root."""
        return str(error).replace("`$", f"`{self.name}")


def without_round_trip_check[S](codec: Codec[S]) -> Codec[S]:
    """Returns a copy of a typed codec that skips the slow round-trip check. Other codecs are returned unchanged."""
    if not isinstance(codec, _TypedCodec):
        return codec
    unchecked_codec = copy(codec)
    unchecked_codec._checked = False
    return unchecked_codec


class StructCodec[S](_TypedCodec[S]):
    """Saves dataclasses and msgspec Structs as msgpack: compact, fast, fields by name.

    Fields may be added with a default, removed, renamed (`renamed=`) or widened (`int` to `float`, `str` to
    `str | None`). Other changes are Incompatible. Older code reads new mementos too, unless a field was renamed.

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


class JsonCodec[S](_TypedCodec[S]):
    """Saves as StructCodec does, but in JSON: larger and slower, readable by any tool. Refuses NaN, infinity and bytes.

    JSON cannot hold the zone of a time, so a state that has a `ZoneInfo` is stored as msgpack.

    >>> codec = lastgood.JsonCodec(dict[str, int], name="scores", version=1)
    >>> bytes(codec.pack({"ann": 3}).payload)
    b'{"ann":3}'
    """

    _kind = Kind.JSON
    _format: ClassVar[Any] = msgspec.json
