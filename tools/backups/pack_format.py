"""Encodes and decodes packs (docs/internals/format.md, "Packs"), without performing any I/O.

A pack holds the backups of many small spaces. It has two compressed sections: the index, and then the contents.
"""

from collections.abc import Sequence
from struct import Struct
from typing import Final, NamedTuple

import msgspec
import zstandard

from lastgood_server.node.pages.digest import make_domain_hasher
from lastgood_server.tools.backups.documents import PackedBackup
from lastgood_server.tools.streams.format import DamagedStream, NewerStream, StoredPolicy
from lastgood_server.wal.checks import invariant

MAGIC: Final = b"LGPK"
VERSION: Final = 1
VERSION_WITH_DEADLINES: Final = 2  # only for an index; releases that would lose the deadlines refuse it
SECTION_HEADER: Final = Struct(">4sHI16s")  # magic, version, body length, digest
invariant(SECTION_HEADER.size == 26, "docs/internals/format.md, packs", size=SECTION_HEADER.size)
PACK_BYTES: Final = 8 << 20  # a pack is full at this `weight`
INDEX_ENTRY_BYTES: Final = 512
SECTION_BYTES_MAX: Final = 4 * PACK_BYTES  # before compression
_digest: Final = make_domain_hasher("lastgood 2026 backup pack v1")


class Content(NamedTuple):
    """The policy and the data of one space in a pack."""

    policy: StoredPolicy
    data: bytes


PackItem = tuple[PackedBackup, Content]


def weight(backup: PackedBackup) -> int:
    """Returns the approximate uncompressed size of a backup, including its index entry."""
    return INDEX_ENTRY_BYTES + backup.size


def encode_pack(items: Sequence[PackItem]) -> tuple[list[PackedBackup], bytes, bytes]:
    """Returns the backups, the encoded index and the encoded pack. Sets each backup's `bytes` to its share."""
    contents = _encode_section([content for _, content in items])
    total_weight = sum(weight(backup) for backup, _ in items)
    backups = [
        msgspec.structs.replace(backup, bytes=len(contents) * weight(backup) // total_weight) for backup, _ in items
    ]
    version = VERSION_WITH_DEADLINES if any(backup.expires for backup in backups) else VERSION
    index = _encode_section([list(backup.stored_fields().values()) for backup in backups], version)
    return backups, index, index + contents


def index_section(pack: bytes) -> bytes:
    """Returns the index section of a pack, without verifying it."""
    if len(pack) < SECTION_HEADER.size:
        return pack
    _, _, body_bytes, _ = SECTION_HEADER.unpack_from(pack)
    return pack[: SECTION_HEADER.size + body_bytes]


def decode_index(raw: bytes) -> list[PackedBackup]:
    """Returns the backups listed in an index section. Raises DamagedStream or NewerStream."""
    return _decode_section(raw, list[PackedBackup])


def decode_pack(raw: bytes) -> list[PackItem]:
    """Returns each backup of a pack with its content. Raises DamagedStream or NewerStream."""
    index = index_section(raw)
    backups = decode_index(index)
    contents = _decode_section(raw[len(index) :], list[Content])
    if [backup.size for backup in backups] != [len(content.data) for content in contents]:
        raise DamagedStream("its contents do not match its index")
    return list(zip(backups, contents, strict=True))


def seal_section(body: bytes, version: int = VERSION) -> bytes:
    """Prepends the section header, whose digest covers the version and the body."""
    return SECTION_HEADER.pack(MAGIC, version, len(body), _digest((version.to_bytes(2), body))) + body


def _encode_section(rows: object, version: int = VERSION) -> bytes:
    return seal_section(zstandard.compress(msgspec.msgpack.encode(rows)), version)


def _decode_section[T](raw: bytes, section_type: type[T]) -> T:
    version = int.from_bytes(raw[4:6])
    body = raw[SECTION_HEADER.size :]
    if seal_section(body, version) != raw:
        raise DamagedStream("its contents do not match its digest")
    if version not in (VERSION, VERSION_WITH_DEADLINES):
        raise NewerStream(f"it has unsupported version {version}, expected at most {VERSION_WITH_DEADLINES}")
    try:
        nbytes = zstandard.frame_content_size(body)
        if not 0 <= nbytes <= SECTION_BYTES_MAX:
            raise DamagedStream(f"it has a section of {nbytes} bytes; the limit is {SECTION_BYTES_MAX}")
        return msgspec.msgpack.decode(zstandard.decompress(body), type=section_type)
    except (zstandard.ZstdError, msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise DamagedStream(str(error)) from error
