"""Small files that hold one line of JSON and a line with its CRC-32 (format.md, "Small files")."""

from contextlib import closing

import msgspec
from isal.isal_zlib import crc32

from lastgood_server.wal.checks import Corrupt
from lastgood_server.wal.disk import Disk


def encode(value: object) -> bytes:
    body = msgspec.json.encode(value)
    return body + b"\n%08x\n" % crc32(body)


def read[T](disk: Disk, path: str, value_type: type[T], description: str) -> T | None:
    """Returns the value in a file, or None if the file is missing. Raises Corrupt, which quotes `description`."""
    try:
        file = disk.open(path)
    except FileNotFoundError:
        return None
    with closing(file):
        content = file.pread(file.size(), 0)
    body, _, checksum_line = content.partition(b"\n")
    expected_checksum = b"%08x" % crc32(body)
    if checksum_line.strip() != expected_checksum:
        raise Corrupt(path, len(body) + 1, expected_checksum.decode(), checksum_line.strip().decode(errors="replace"))
    try:
        return msgspec.json.decode(body, type=value_type)
    except (msgspec.MsgspecError, UnicodeDecodeError) as error:
        raise Corrupt(path, 0, description, str(error)) from error
