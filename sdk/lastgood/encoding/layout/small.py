"""The fast path for a *small state*: a plain value, in msgpack or JSON, that shares one page with its header.

It converts directly between a value and the content of its space, without creating a Memento or a layout. The bytes are
identical to those that `lay_out_state` produces after `pack_plain` or `pack_json_text`, as
tests/unit/sdk/encoding/layout/test_small.py verifies.
"""

from collections.abc import Callable
from gc import get_referents
from struct import Struct
from typing import Any, Final
from zlib import crc32

import msgspec

from lastgood.encoding import frame
from lastgood.encoding.codecs.anything import VALUE_SCHEMA
from lastgood.encoding.codecs.plain import LOSSLESS_TYPES, NO_SCHEMA
from lastgood.encoding.layout import placing

BYTES_MAX: Final = 4096  # the whole content must fit into the smallest page
PAYLOAD_OFFSET: Final = 128
PAYLOAD_BYTES_MAX: Final = BYTES_MAX - PAYLOAD_OFFSET
DEPTH_MAX: Final = 32  # more deeply nested values take the general path
GAP_BYTES_MAX: Final = 256  # rewriting this many unchanged bytes after the header costs less than a second write

_NAME: Final = VALUE_SCHEMA.encode()
_NAME_CRC: Final = crc32(_NAME)
_PLAIN_TYPES: Final = frozenset({*LOSSLESS_TYPES, int, dict, list, tuple})
_MEMENTO_HEADER_BYTES: Final = frame.FIXED_HEADER_BYTES + len(_NAME)
_PAGE_BITS: Final = PAYLOAD_OFFSET.bit_length() - 1
_MSGPACK: Final = int(frame.Kind.STRUCT)
_JSON: Final = int(frame.Kind.JSON)
_KIND_OFFSET: Final = placing.STATE_HEADER.size + len(frame.MAGIC) + 1
_PADDING: Final = bytes(PAYLOAD_OFFSET - placing.STATE_HEADER.size - _MEMENTO_HEADER_BYTES - placing.RUN_BYTES)
# Both headers end with their own checksum, which is computed from the other fields and appended afterwards.
_pack_state_header: Final = Struct(placing.STATE_HEADER.format[:-1]).pack
_pack_memento_header: Final = Struct(frame.FIXED_HEADER.format[:-1]).pack
_pack_crc_name_and_run: Final = Struct(f">I{len(_NAME)}sII").pack
_encode: Final = msgspec.msgpack.Encoder().encode
_DECODERS: Final = {_MSGPACK: msgspec.msgpack.Decoder().decode, _JSON: msgspec.json.Decoder().decode}
_int_from_bytes: Final = int.from_bytes


def content_of(value: Any) -> bytes | None:
    """Returns the content of a space that holds `value`; None if the value is not small and plain."""
    if type(value) not in _PLAIN_TYPES:
        return None
    try:
        payload = _encode(value)
    except TypeError, ValueError, OverflowError, RecursionError:
        return None
    if len(payload) > PAYLOAD_BYTES_MAX or not _is_plain(value):
        return None
    return _header(payload, _MSGPACK) + payload


def content_from_json(json: bytes, crc32: Callable[..., int] = crc32) -> bytes:
    """Returns the content of a space that holds `json`, which must be valid and at most PAYLOAD_BYTES_MAX long."""
    return _header(json, _JSON, crc32) + json


def payload_of(content: bytes, crc32: Callable[..., int] = crc32) -> bytes | None:
    """Returns the encoded value, or None unless `content` is a small state with correct checksums."""
    if not PAYLOAD_OFFSET < len(content) <= BYTES_MAX or (kind := content[_KIND_OFFSET]) not in _DECODERS:
        return None
    payload = content[PAYLOAD_OFFSET:]
    return payload if content.startswith(_header(payload, kind, crc32)) else None


def is_json_state(content: bytes | memoryview) -> bool:
    """Returns whether the header of a state of any size declares it to be JSON."""
    return len(content) > _KIND_OFFSET and content[_KIND_OFFSET] == _JSON


def value_of(content: bytes) -> Any:
    """Decodes a content that `payload_of` has accepted. Raises DecodeError, ValueError, RecursionError."""
    return _DECODERS[content[_KIND_OFFSET]](content[PAYLOAD_OFFSET:])


def content_if_small(layout: placing.StateLayout) -> bytes | None:
    """Returns the content of a space that holds `layout`, or None if it is not a small state."""
    if layout.first_page or layout.size > BYTES_MAX:
        return None
    content = layout.header.ljust(PAYLOAD_OFFSET, b"\0") + layout.memento.payload
    return None if payload_of(content) is None else content


def writes(new: bytes, old: bytes | None) -> list[tuple[int, bytes]]:
    """Returns the writes that turn the small state `old` into `new`.

    They cover the header, and the payload from its first to its last change. Without `old`, they cover everything.
    """
    if not old:
        return [(0, new)]
    if new == old:
        return []
    stop = _end_of_change(new, old) if len(new) == len(old) else len(new)
    gap_end = PAYLOAD_OFFSET + GAP_BYTES_MAX + 1
    if stop > gap_end and old.startswith(new[PAYLOAD_OFFSET:gap_end], PAYLOAD_OFFSET):
        changed_bits = _int_from_bytes(new[gap_end:stop], "little") ^ _int_from_bytes(old[gap_end:stop], "little")
        if changed_bits:
            lowest_changed_bit = (changed_bits & -changed_bits).bit_length() - 1
            start = gap_end + lowest_changed_bit // 8
            return [(0, new[:PAYLOAD_OFFSET]), (start, new[start:stop])]
    return [(0, new[:stop])]


def _end_of_change(new: bytes, old: bytes) -> int:
    """Returns the offset after the last byte that differs, and at least PAYLOAD_OFFSET."""
    start = PAYLOAD_OFFSET
    stop = len(new)
    while stop - start > 128:  # bisect first, because comparing bytes is much faster than converting them to integers
        middle = (start + stop) // 2
        if new[middle:stop] == old[middle:stop]:
            stop = middle
        else:
            start = middle
    changed_bits = _int_from_bytes(new[start:stop], "little") ^ _int_from_bytes(old[start:stop], "little")
    return start + (changed_bits.bit_length() + 7) // 8


def _header(payload: bytes, kind: int, crc32: Callable[..., int] = crc32) -> bytes:
    """Returns everything that precedes the payload. Both schema versions are 1, and there is one run, in page 1."""
    length = len(payload)
    checksum = crc32(payload, _NAME_CRC)
    memento_header = _pack_memento_header(
        frame.MAGIC, frame.FORMAT, kind, len(_NAME), 1, 1, length, NO_SCHEMA, checksum
    )
    header_tail = memento_header + _pack_crc_name_and_run(crc32(memento_header), _NAME, 1, length)
    state_header = _pack_state_header(placing.MAGIC, placing.FORMAT, _PAGE_BITS, _MEMENTO_HEADER_BYTES, 1, 0, length)
    return b"".join((state_header, crc32(header_tail, crc32(state_header)).to_bytes(4, "big"), header_tail, _PADDING))


def _is_plain(value: Any) -> bool:
    """Returns whether msgpack preserves the value.

    The value must have been encoded already, which rules out cycles and integers of more than 64 bits.
    """
    layer = [value]
    for _ in range(DEPTH_MAX):
        if not (layer := get_referents(*layer)):
            return True
        if not _PLAIN_TYPES.issuperset(map(type, layer)):
            return False
    return False
