"""The hash that splits names into weighted buckets, called *shares*, such as a service's users among its versions.

It must never change, or users would be sent back to versions that they have already left. The hash and its ranges match
NGINX's `split_clients`, so that both choose the same version for a user.
"""

import struct
from collections.abc import Sequence
from functools import lru_cache
from typing import Final

PARTS: Final = 10_000  # The total of all shares, which are measured in parts of 0.01 % (basis points).
_MURMUR_FACTOR: Final = 0x5BD1E995
_UINT32_MAX: Final = 0xFFFFFFFF


@lru_cache(maxsize=4_096)  # A user's requests tend to arrive in quick succession.
def hash_of(name: str) -> int:
    """Returns the 32-bit MurmurHash2 of the UTF-8 encoded name, with seed 0."""
    encoded = name.encode("utf-8", "surrogatepass")
    size = len(encoded)
    word_format, lane_format, lane_mask = _word_layouts(size // 4)
    # Each word gets a 64-bit lane of one large integer, because mixing them all together is faster than a loop.
    mixed_words = (
        int.from_bytes(lane_format.pack(*word_format.unpack_from(encoded)), "little") * _MURMUR_FACTOR & lane_mask
    )
    mixed_words = (mixed_words ^ ((mixed_words >> 24) & lane_mask)) * _MURMUR_FACTOR & lane_mask
    digest = size
    for word in lane_format.unpack(mixed_words.to_bytes(lane_format.size, "little")):
        digest = (digest * _MURMUR_FACTOR & _UINT32_MAX) ^ word
    if size % 4:
        tail = int.from_bytes(encoded[word_format.size :], "little")
        digest = (digest ^ tail) * _MURMUR_FACTOR & _UINT32_MAX
    digest = (digest ^ (digest >> 13)) * _MURMUR_FACTOR & _UINT32_MAX
    return digest ^ (digest >> 15)


@lru_cache(maxsize=64)
def _word_layouts(word_count: int) -> tuple[struct.Struct, struct.Struct, int]:
    """Returns the layouts of adjacent 32-bit words and of 64-bit lanes, and a mask for the low half of each lane."""
    return (
        struct.Struct(f"<{word_count}I"),
        struct.Struct(f"<{word_count}Q"),
        int.from_bytes(b"\xff\xff\xff\xff\0\0\0\0" * word_count, "little"),
    )


def limits_of(weights: Sequence[int]) -> list[int]:
    """Returns the upper bound of each share's hash range. A name belongs to the first share that ends above its hash.

    `weights` holds the sizes of the shares, at most `PARTS` in total. Each is rounded as in NGINX. If they add up to
    100 %, the last bound is above all hashes, as with `*` in NGINX.
    """
    upper_bounds = []
    total_weight = 0
    upper_bound = 0
    for weight in weights:
        total_weight += weight
        upper_bound += weight * _UINT32_MAX // PARTS
        upper_bounds.append(_UINT32_MAX + 1 if total_weight == PARTS else upper_bound)
    return upper_bounds
