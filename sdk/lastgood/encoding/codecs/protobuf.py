"""Codec for messages of the `protobuf` library, which is only imported when the codec is used.

The payload has a table of its fields' types, which protobuf's own bytes lack: docs/internals/format.md, "Protobuf".
"""

import struct
from hashlib import blake2b
from typing import Any, Final

import msgspec

from lastgood.encoding.codecs.structs import VersionedCodec
from lastgood.encoding.frame import FINGERPRINT_BYTES, DamagedMemento, Incompatible, Kind, Memento, Unsavable

# Fields of one message by number: (type, repeated, index of the inner message in the table, or -1).
Fields = dict[int, tuple[str, bool, int]]

_PREFIX: Final = struct.Struct("<I")  # table_bytes
_TYPE_NAMES: Final = (  # in the order of protobuf's type numbers, which start at 1
    "double", "float", "int64", "uint64", "int32", "fixed64", "fixed32", "bool", "string", "group", "message", "bytes",
    "uint32", "enum", "sfixed32", "sfixed64", "sint32", "sint64",
)  # fmt: skip
# For each type, the types that decode its bytes to the same values. A later version may change a field to one of these.
_WIDER_TYPES: Final = {
    "bool": "int32 int64 uint32 uint64", "enum": "int32 int64", "int32": "int64", "uint32": "int64 uint64",
    "sint32": "sint64",
}  # fmt: skip


class ProtobufCodec[M](VersionedCodec):
    """Codec for protobuf messages, which identifies fields by number. Requires `lastgood[protobuf]`.

    Unknown fields of a newer memento are kept and written again. If a field's number now has another type, protobuf
    would silently misread or drop it. This codec raises Incompatible, unless the new type is wider.

    >>> from google.protobuf.struct_pb2 import Struct
    >>> codec = lastgood.ProtobufCodec(Struct, name="scores", version=1)
    >>> scores = Struct()
    >>> scores.update({"ann": 3})
    >>> codec.unpack(codec.pack(scores))["ann"]
    3.0
    """

    _kind = Kind.PROTOBUF

    def __init__(
        self, message: type[M], *, name: str | None = None, version: int, reads_from: int = 1, readable_from: int = 1
    ) -> None:
        """Takes a generated `message` class. `name` defaults to its lowercase name. See StructCodec for the rest."""
        try:
            from google.protobuf import message as library
        except ImportError as error:
            raise ImportError("ProtobufCodec needs protobuf: pip install 'lastgood[protobuf]'") from error
        descriptor: Any = getattr(message, "DESCRIPTOR", None)
        if descriptor is None:
            raise ValueError(f"{message!r} is not a protobuf message class")
        super().__init__(name if name is not None else descriptor.name.lower(), version, reads_from, readable_from)
        self.message = message
        self._errors = (library.DecodeError, library.EncodeError)
        self._messages = _collect_descriptors(descriptor)
        self._fields = _build_field_table(self._messages)
        self._table = msgspec.msgpack.encode(self._fields)
        self._fingerprint = blake2b(self._table, digest_size=FINGERPRINT_BYTES).digest()

    def pack(self, state: M) -> Memento:
        """Packs a message. Raises Unsavable for another class, or if a required field is not set."""
        if type(state) is not self.message:
            raise Unsavable(f"{self.name} must be a {self.message.__name__}, got {type(state).__qualname__}")
        message: Any = state
        try:
            content = message.SerializeToString(deterministic=True)
        except self._errors as error:
            raise Unsavable(f"{self.name}: {error}") from error
        return self._memento(b"".join((_PREFIX.pack(len(self._table)), self._table, content)))

    def unpack(self, memento: Memento) -> M:
        """Decodes a new message. Raises DamagedMemento, or Incompatible with the field and the versions."""
        self._check_readable(memento)
        payload = memento.payload
        message: Any = self.message()
        try:
            (table_bytes,) = _PREFIX.unpack_from(payload)
            message_offset = _PREFIX.size + table_bytes
            if memento.fingerprint != self._fingerprint:
                self._check_types(
                    msgspec.msgpack.decode(payload[_PREFIX.size : message_offset], type=list[Fields]), memento
                )
            message.ParseFromString(bytes(payload[message_offset:]))
        except (struct.error, IndexError, msgspec.MsgspecError, *self._errors) as error:
            raise DamagedMemento(f"{self.name}: the payload can't be read: {error}") from error
        state: M = message
        return state

    def _check_types(self, stored_fields: list[Fields], memento: Memento) -> None:
        """Raises Incompatible for a field whose stored values would be misread."""
        pending = [(self.name, 0, 0)]  # the path of a message, and its indexes in the stored and the current table
        visited_pairs = set()
        while pending:
            path, old_index, new_index = pending.pop()
            if (old_index, new_index) in visited_pairs:
                continue
            visited_pairs.add((old_index, new_index))
            for number in stored_fields[old_index].keys() & self._fields[new_index].keys():
                old_type, was_repeated, old_child_index = stored_fields[old_index][number]
                new_type, is_repeated, new_child_index = self._fields[new_index][number]
                name = f"{path}.{self._messages[new_index].fields_by_number[number].name}"
                is_type_compatible = old_type == new_type or new_type in _WIDER_TYPES.get(old_type, "").split()
                if was_repeated != is_repeated or not is_type_compatible:
                    raise Incompatible(
                        f"{name} was {_describe_field(old_type, was_repeated)}, which does not fit "
                        f"{_describe_field(new_type, is_repeated)}: the memento has version "
                        f"{memento.version}, but this code has version {self.version}"
                    )
                if new_child_index >= 0:
                    pending.append((name, old_child_index, new_child_index))


def _collect_descriptors(root: Any) -> list[Any]:
    """Returns the descriptors of a message and of all messages inside it, each once."""
    descriptors = {root.full_name: root}
    pending = [root]
    while pending:
        children = [field.message_type for field in pending.pop().fields if field.message_type is not None]
        new_descriptors = {child.full_name: child for child in children if child.full_name not in descriptors}
        descriptors |= new_descriptors
        pending += new_descriptors.values()
    return list(descriptors.values())


def _build_field_table(messages: list[Any]) -> list[Fields]:
    """Returns the field table that is stored in the payload. Like protobuf's own encoding, it has no field names."""
    indexes_by_name = {message.full_name: index for index, message in enumerate(messages)}
    return [
        {
            field.number: (
                _TYPE_NAMES[field.type - 1],
                field.is_repeated,
                -1 if field.message_type is None else indexes_by_name[field.message_type.full_name],
            )
            for field in sorted(message.fields, key=lambda field: field.number)
        }
        for message in messages
    ]


def _describe_field(type_name: str, is_repeated: bool) -> str:
    return f"repeated {type_name}" if is_repeated else type_name
