"""Defines the memento, an immutable and opaque saved state, and its errors.

This module owns the format that format.md describes under "Memento". A serialized memento, or *frame*, consists of
a header (the fixed fields and the schema name) and a payload, which only its codec understands. The golden file is
tests/golden/sdk/memento.bin.
"""

from collections.abc import Callable
from enum import IntEnum
from struct import Struct
from typing import Final
from zlib import crc32

import msgspec
from msgspec.structs import force_setattr, replace

from lastgood.errors import LastgoodError

# magic format codec name_bytes version reads_from payload_bytes fingerprint payload_crc header_crc
FIXED_HEADER: Final = Struct(">4sBBHIIQ16sII")
MAGIC: Final = b"LGMM"
FORMAT: Final = 1
FIXED_HEADER_BYTES: Final = 48
FINGERPRINT_BYTES: Final = 16
NAME_BYTES_MAX: Final = 128
VERSION_MAX: Final = 0xFFFF_FFFF
MEMENTO_BYTES_MAX: Final = 64 * 1024 * 1024 - 4096
"""The largest memento that fits into one transaction together with a label."""
_HEADER_CRC_OFFSET: Final = FIXED_HEADER_BYTES - 4
_PLAIN_WITH_SCHEMA_CODE: Final = 7
"""Is stored for `Kind.PLAIN` with a fingerprint, so that release 0.13.0 refuses the state. Given the usual code, its
repairs would write a JSON payload, and its `change` would drop the version."""
_JSON_FORM_CODE: Final = 8  # the same, with `is_from_json`

type Crc32 = Callable[..., int]  # a function that is compatible with `zlib.crc32`

if FIXED_HEADER.size != FIXED_HEADER_BYTES:
    raise RuntimeError("the fixed header of a memento must have 48 bytes, as in docs/internals/format.md")


class Kind(IntEnum):
    """Identifies the encoding of a memento's payload. `OWN` is for user-defined codecs.

    >>> lastgood.JsonCodec(dict, name="scores", version=1).pack({"ann": 3}).kind.name
    'JSON'
    """

    STRUCT = 1
    JSON = 2
    PROTOBUF = 3
    FIXED = 4
    OWN = 5
    PLAIN = 6


class Memento(msgspec.Struct, frozen=True, kw_only=True):
    """A saved state: immutable, opaque, with the name, version and fingerprint of its schema and a checksum.

    A codec creates a memento with `pack` and reads it with `unpack`; other code treats it as opaque. Mementos are equal
    if their bytes are equal. Use `bytes(memento)` to serialize one and `Memento.from_bytes` to deserialize it.

    >>> saved = lastgood.JsonCodec(dict, name="scores", version=1).pack({"ann": 3})
    >>> saved
    <lastgood.Memento scores version 1, 63 bytes>
    >>> lastgood.Memento.from_bytes(bytes(saved)) == saved
    True
    """

    kind: Kind
    schema: str
    """Name of the saved type, such as `game`."""
    version: int
    """Version of the schema in the code that made the memento."""
    fingerprint: bytes
    """Digest of the schema's fields and types, shared by all mementos of one version."""
    payload: bytes | memoryview
    """Encoded state, for the codec."""
    reads_from: int = 1
    """Lowest version of the code that may read the memento."""
    is_from_json: bool = False
    """Whether a payload of plain values stands in for JSON, which cannot hold the zones of its times."""

    def __post_init__(self) -> None:
        """Raises ValueError for an invalid name or version, Unsavable above MEMENTO_BYTES_MAX."""
        check_name_and_versions(self.schema, self.version, self.reads_from)
        if len(self.fingerprint) != FINGERPRINT_BYTES:
            raise ValueError(f"the fingerprint has {len(self.fingerprint)} bytes, expected {FINGERPRINT_BYTES}")
        if len(self) > MEMENTO_BYTES_MAX:
            raise Unsavable(f"the memento of {self.schema!r} has {len(self)} bytes; the limit is {MEMENTO_BYTES_MAX}")
        if not isinstance(self.payload, memoryview):  # a view lets codecs slice it without copying
            force_setattr(self, "payload", memoryview(bytes(self.payload)))

    @property
    def _has_json_form(self) -> bool:
        return self.kind is Kind.JSON or self.is_from_json

    def _as_plain(self, payload: bytes | memoryview, *, is_from_json: bool) -> Memento:
        return replace(self, kind=Kind.PLAIN, payload=memoryview(payload), is_from_json=is_from_json)

    @classmethod
    def from_bytes(cls, frame: bytes | bytearray | memoryview) -> Memento:
        """Decodes a memento. Bytes after its end are ignored. Raises DamagedMemento."""
        size = memento_size(frame)
        view = memoryview(bytes(frame))[:size]
        name_bytes = FIXED_HEADER.unpack_from(view)[3]
        payload_offset = FIXED_HEADER_BYTES + name_bytes
        return cls._from_parts(bytes(view[:payload_offset]), view[payload_offset:], crc32)

    @classmethod
    def _from_parts(cls, header: bytes, payload: memoryview, crc_of: Crc32) -> Memento:
        """Verifies and decodes a memento from its header and its payload, without copying the payload."""
        check_payload(header, payload, crc_of)
        _, _, kind_code, _, version, reads_from, _, fingerprint, _, _ = FIXED_HEADER.unpack_from(header)
        try:
            return cls(
                kind=Kind.PLAIN if kind_code in (_PLAIN_WITH_SCHEMA_CODE, _JSON_FORM_CODE) else Kind(kind_code),
                schema=header[FIXED_HEADER_BYTES:].decode(),
                version=version,
                fingerprint=fingerprint,
                payload=payload,
                reads_from=reads_from,
                is_from_json=kind_code == _JSON_FORM_CODE,
            )
        except ValueError as error:
            raise DamagedMemento(f"this version of the library can't read the memento: {error}") from error

    def __bytes__(self) -> bytes:
        return b"".join((encode_memento_header(self), self.payload))

    def __len__(self) -> int:
        return FIXED_HEADER_BYTES + len(self.schema.encode()) + len(self.payload)

    def __reduce__(self) -> tuple[Callable[[bytes], Memento], tuple[bytes]]:
        return Memento.from_bytes, (bytes(self),)

    def __copy__(self) -> Memento:
        return self

    def __deepcopy__(self, memo: object) -> Memento:
        return self

    def __repr__(self) -> str:
        return f"<lastgood.Memento {self.schema} version {self.version}, {len(self)} bytes>"


def encode_memento_header(memento: Memento, crc_of: Crc32 = crc32) -> bytes:
    """Returns the bytes of a memento before its payload."""
    name = memento.schema.encode()
    payload = memento.payload
    kind_code: int = memento.kind
    if kind_code == Kind.PLAIN and any(memento.fingerprint):
        kind_code = _JSON_FORM_CODE if memento.is_from_json else _PLAIN_WITH_SCHEMA_CODE
    fields = (kind_code, len(name), memento.version, memento.reads_from, len(payload), memento.fingerprint)
    header: bytes = FIXED_HEADER.pack(MAGIC, FORMAT, *fields, crc_of(payload, crc_of(name)), 0)[:_HEADER_CRC_OFFSET]
    return b"".join((header, crc32(header).to_bytes(4, "big"), name))


def check_name_and_versions(schema: str, version: int, reads_from: int) -> None:
    """Raises ValueError if the name or a version of a schema is out of bounds."""
    for number in (version, reads_from):
        if not isinstance(number, int):
            raise ValueError(f"a schema version must be a positive integer, got {number!r:.80}")
    size = len(schema.encode())
    if not 0 < size <= NAME_BYTES_MAX:
        raise ValueError(f"a schema name must have 1 to {NAME_BYTES_MAX} bytes, but {schema[:40]!r} has {size}")
    if not 1 <= reads_from <= version <= VERSION_MAX:
        raise ValueError(f"need 1 <= reads_from <= version <= {VERSION_MAX}: reads_from={reads_from} version={version}")


def looks_like_memento(prefix: bytes) -> bool:
    """Returns whether `prefix` begins with the magic number of a memento."""
    return prefix[:4] == MAGIC


def check_payload(header: bytes, payload: bytes | memoryview, crc_of: Crc32) -> None:
    """Raises DamagedMemento unless the payload has the length and the checksum that `header` declares."""
    size = memento_size(header)
    if len(header) + len(payload) != size:
        raise DamagedMemento(f"a memento of {size} bytes ends after {len(header) + len(payload)} bytes")
    payload_crc = FIXED_HEADER.unpack_from(header)[-2]
    if crc_of(payload, crc_of(header[FIXED_HEADER_BYTES:])) != payload_crc:
        raise DamagedMemento(f"checksum mismatch in a memento of {size} bytes")


def memento_size(prefix: bytes | bytearray | memoryview) -> int:
    """Returns the total length of a memento, given at least its fixed header. Raises DamagedMemento."""
    if len(prefix) < FIXED_HEADER_BYTES:
        raise DamagedMemento(f"not a memento: got {len(prefix)} bytes, but the header alone needs {FIXED_HEADER_BYTES}")
    header = bytes(prefix[:FIXED_HEADER_BYTES])
    magic, format_version, _, name_bytes, _, _, payload_bytes, _, _, header_crc = FIXED_HEADER.unpack(header)
    if magic != MAGIC:
        raise DamagedMemento(f"not a memento: the data begins with {bytes(magic)!r}, expected {MAGIC!r}")
    if format_version != FORMAT:
        raise DamagedMemento(
            f"the memento has format {format_version}; this version of the library reads format {FORMAT}"
        )
    if crc32(header[:_HEADER_CRC_OFFSET]) != header_crc:
        raise DamagedMemento("checksum mismatch in the memento header")
    size: int = FIXED_HEADER_BYTES + name_bytes + payload_bytes
    if size > MEMENTO_BYTES_MAX:
        raise DamagedMemento(f"the memento has {size} bytes; the limit is {MEMENTO_BYTES_MAX}")
    return size


class MementoError(LastgoodError):
    """Base class of memento errors. Nothing was changed.

    >>> issubclass(lastgood.Unsavable, lastgood.MementoError)
    True
    """


class Unsavable(MementoError):
    """The state contains a value that can't be encoded. `path` says where, such as `game.players[3].lock`.

    >>> lastgood.JsonCodec(dict, name="scores", version=1).pack({"ann": [1, threading.Lock()]})
    Traceback (most recent call last):
    lastgood.encoding.frame.Unsavable: scores['ann'][1] is a lock (_thread.lock): list its field in exclude=
    """

    def __init__(self, detail: str, *, path: str | None = None) -> None:
        super().__init__(detail)
        self.path = path


class Incompatible(MementoError):
    """The memento is intact, but has a different schema or an incompatible version. The message identifies the field
    and the versions.

    >>> old = lastgood.JsonCodec(dict[str, int], name="scores", version=1).pack({"ann": 3})
    >>> lastgood.JsonCodec(dict[str, str], name="scores", version=2).unpack(old)
    Traceback (most recent call last):
    lastgood.encoding.frame.Incompatible: Expected `str`, got `int` - ...: the memento has version 1, ...
    """


class DamagedMemento(MementoError):
    """The data is corrupt or is not a memento: a length or checksum is wrong.

    >>> lastgood.Memento.from_bytes(b"something else" * 10)
    Traceback (most recent call last):
    lastgood.encoding.frame.DamagedMemento: not a memento: the data begins with b'some', expected b'LGMM'
    """
