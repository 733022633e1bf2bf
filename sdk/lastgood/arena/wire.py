"""Messages between the owner and the readers of an arena, over a Unix socket (SOCK_SEQPACKET). This module owns their
bytes.

A reader sends one `Ask`. The owner answers with one `Grant` and two descriptors, or with one `LeaseRefusal`. The lease
lasts until the reader's socket is closed; for a dead process the kernel does that. Table in docs/format.md.
"""

from __future__ import annotations

import fcntl
import os
from typing import Any, Final

import msgspec
import numpy as np
import numpy.typing as npt

from lastgood import linux
from lastgood.arena.errors import ArenaDamaged, ArenaError
from lastgood.arena.folder import memory_file
from lastgood.arena.history import Table
from lastgood.files.durable import write_at

VERSION: Final = 1
MESSAGE_BYTES_MAX: Final = 4096
SOCKET: Final = "socket"
"""Name of the socket in an arena's folder."""

_CHUNK_PAGES: Final = 64
_GOLDEN: Final = 0x9E3779B97F4A7C15

Sums = npt.NDArray[np.uint64]


class Ask(msgspec.Struct, tag="ask", frozen=True):
    """Requests a lease of a snapshot, by number or label; None for the newest."""

    version: int
    snapshot: int | str | None = None


class Grant(msgspec.Struct, tag="grant", frozen=True):
    """Grants a lease. Two descriptors come with it, to be mapped read-only: the frames and the table."""

    number: int
    label: str | None
    at_ns: int
    page_size: int
    pages: int
    frames: int


class LeaseRefusal(msgspec.Struct, tag="refusal", frozen=True):
    """Refuses a lease. `code` is `no_such_snapshot`, `lease_refused` or `arena_error`."""

    code: str
    detail: str


Said = Ask | Grant | LeaseRefusal
_encode: Final = msgspec.msgpack.Encoder().encode
_decode: Final = msgspec.msgpack.Decoder(Said).decode


def encode(said: Said) -> bytes:
    """Encodes a message. Raises ArenaError if it is too long, which only a label can cause."""
    message = _encode(said)
    if len(message) > MESSAGE_BYTES_MAX:
        raise ArenaError(f"the message has {len(message)} bytes; the limit is {MESSAGE_BYTES_MAX}")
    return message


def decode(message: bytes) -> Said:
    """Decodes a message. Raises ArenaError for other bytes, and for a message of a newer version."""
    try:
        said: Said = _decode(message)
    except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError) as error:
        raise ArenaError(f"invalid arena message: {error}") from error
    if isinstance(said, Ask) and said.version != VERSION:
        raise ArenaError(f"the reader uses protocol version {said.version}, but the owner supports version {VERSION}")
    return said


def _weights(words: int) -> npt.NDArray[np.uint64]:
    """Returns an odd number for each word of a page (splitmix64), so that any changed word changes the checksum."""
    state = np.arange(1, words + 1, dtype=np.uint64) * np.uint64(_GOLDEN)
    state = (state ^ (state >> np.uint64(30))) * np.uint64(0xBF58476D1CE4E5B9)
    state = (state ^ (state >> np.uint64(27))) * np.uint64(0x94D049BB133111EB)
    odd: npt.NDArray[np.uint64] = (state ^ (state >> np.uint64(31))) | np.uint64(1)
    return odd


def page_sums(frames: npt.NDArray[np.uint8], table: Table) -> Sums:
    """Returns a 64-bit checksum for each page: its little-endian words times `_weights`, modulo 2^64."""
    words = frames.view(np.dtype("<u8"))
    weights = _weights(words.shape[1])
    sums = np.zeros(len(table), dtype=np.uint64)
    for start in range(0, len(table), _CHUNK_PAGES):
        some = table[start : start + _CHUNK_PAGES]
        if some.any():
            np.dot(words[some], weights, out=sums[start : start + len(some)])
    return sums


def make_table(table: Table, sums: Sums) -> int:
    """Writes table and checksums to a sealed descriptor: u32 for each page, then u64 for each page, little-endian."""
    fd = memory_file("lastgood-lease")
    try:
        write_at(fd, table.astype("<u4").tobytes() + sums.astype("<u8").tobytes(), 0)
        seal(fd)
    except BaseException:
        os.close(fd)
        raise
    return fd


def seal(fd: int) -> None:
    """Seals a descriptor, so that nobody can change its content any more."""
    seals = linux.F_SEAL_SHRINK | linux.F_SEAL_GROW | linux.F_SEAL_WRITE | linux.F_SEAL_SEAL
    fcntl.fcntl(fd, linux.F_ADD_SEALS, seals)


def read_table(content: Any, pages: int, frames: int) -> tuple[Table, Sums]:
    """Decodes table and checksums. Raises ArenaDamaged if they don't fit the grant."""
    if len(content) != 12 * pages:
        raise ArenaDamaged(f"invalid page table: {len(content)} bytes for {pages} pages")
    table = np.frombuffer(content, dtype="<u4", count=pages)
    sums = np.frombuffer(content, dtype="<u8", count=pages, offset=4 * pages)
    if int(table.max(initial=0)) >= frames:
        raise ArenaDamaged(f"a page refers to frame {int(table.max())}, but there are only {frames} frames")
    return table.astype(np.uint32), sums.astype(np.uint64)
