"""Hash that assigns names to shares. It must never change: users would be sent back to versions that they have left.

Hash and limits are those of NGINX's `split_clients`, so that both choose the same version for a user.
"""

from __future__ import annotations

import struct
from collections.abc import Sequence
from functools import lru_cache
from typing import Final

PARTS: Final = 10_000  # the steps of a share: 0.01 %
_FACTOR: Final = 0x5BD1E995
_MASK: Final = 0xFFFFFFFF


@lru_cache(maxsize=4_096)  # requests of one user come close together
def hash_of(name: str) -> int:
    """Returns 32 bits: MurmurHash2 of the name's UTF-8, with seed 0."""
    raw = name.encode("utf-8", "surrogatepass")
    found = size = len(raw)
    words, lanes, mask = _layout(size >> 2)
    # All words are mixed within one large number, 64 bits apart, which is quicker than one after the other.
    mixed = int.from_bytes(lanes.pack(*words.unpack_from(raw)), "little") * _FACTOR & mask
    mixed = (mixed ^ mixed >> 24 & mask) * _FACTOR & mask
    for word in lanes.unpack(mixed.to_bytes(lanes.size, "little")):
        found = found * _FACTOR & _MASK ^ word
    if size & 3:
        found = (found ^ int.from_bytes(raw[words.size :], "little")) * _FACTOR & _MASK
    found = (found ^ found >> 13) * _FACTOR & _MASK
    return found ^ found >> 15


@lru_cache(maxsize=64)
def _layout(words: int) -> tuple[struct.Struct, struct.Struct, int]:
    """Returns the layout of so many 32-bit words in a text, their layout 64 bits apart, and a mask for the latter."""
    return (
        struct.Struct(f"<{words}I"),
        struct.Struct(f"<{words}Q"),
        int.from_bytes(b"\xff\xff\xff\xff\0\0\0\0" * words, "little"),
    )


def limits_of(parts: Sequence[int]) -> list[int]:
    """Returns the limit of each share: a name belongs to the first share whose limit is above its hash.

    The shares are at most PARTS together. Each is rounded as in NGINX. If they add up to 100 %, the last limit is
    above all hashes, as with `*` in NGINX.
    """
    limits, taken, last = [], 0, 0
    for part in parts:
        taken += part
        last += part * _MASK // PARTS
        limits.append(_MASK + 1 if taken == PARTS else last)
    return limits
